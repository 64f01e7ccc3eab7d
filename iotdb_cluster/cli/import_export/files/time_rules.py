"""Decides how the cells of the time column are read: their unit, and the order of day, month and year."""

from __future__ import annotations

import re
import shlex
from collections.abc import Collection, Sequence
from dataclasses import replace
from datetime import UTC, tzinfo
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.cli.import_export.files.column_roles import (
    CellShape,
    classify_columns,
    is_export_header,
    is_packed_clock,
    sample_cells,
    time_option,
)
from iotdb_cluster.cli.import_export.files.date_orders import OrderChoice, choose_order
from iotdb_cluster.cli.import_export.files.day_hours import HOUR_CELL
from iotdb_cluster.cli.import_export.files.headers import (
    allows_packed_dates,
    declared_categories,
    is_complete_date,
    packed_clock_digits,
    stated_time_units,
)
from iotdb_cluster.cli.import_export.files.input_table import InputTable
from iotdb_cluster.cli.import_export.files.layout import FileLayout
from iotdb_cluster.cli.import_export.files.options import DataFileError, DateOrder, Options
from iotdb_cluster.cli.import_export.files.packed_dates import PackedDate, packed_form
from iotdb_cluster.cli.import_export.files.stated_orders import orders_in_headers, stated_day_after_year
from iotdb_cluster.cli.import_export.files.survey import FileSurvey
from iotdb_cluster.cli.import_export.files.time_reader import TimeColumns
from iotdb_cluster.cli.import_export.files.time_words import TimeWords, day_after_year_pattern, format_advice
from iotdb_cluster.cli.import_export.files.times import (
    LONG_UNITS_S,
    TimeEvidence,
    TimeRule,
    add_time_evidence,
    parse_times,
    recent_unit,
)
from iotdb_cluster.cli.import_export.files.values import trim_cells

_UNIX_TIME_MIN = 1e8  # 1973 in seconds


def time_columns_of(table: InputTable, indexes: tuple[int, ...], options: Options) -> TimeColumns:
    """Decide how the cells of these columns are joined into times."""
    time = replace(_with_clock(table, indexes, options), packed=_packed_date(table.layout, indexes, options))
    cells = trim_cells(_sample(table.layout, time))
    if not options.time_pattern and pc.all(pc.ends_with(cells, "UTC")).as_py():
        return time  # the parser knows this word, and rewriting is slow
    words = TimeWords(" and ".join(time.names), options)
    has_words = pc.any(pc.match_substring_regex(cells, r"[^\d\s:./,+TZ-]")).as_py()
    return replace(time, words=words) if has_words and not words.rewrite(cells).equals(cells) else time


def _packed_date(layout: FileLayout, indexes: tuple[int, ...], options: Options) -> PackedDate | None:
    """Return the form of dates such as 240611 in the first time column. Raise `DataFileError` if they may be months."""
    is_export = is_export_header(layout.names) or declared_categories(layout.names)
    if len(indexes) > 2 or (options.date_order is None and (options.time_format or is_export)):
        return None
    name = layout.names[indexes[0]]
    cells = sample_cells(layout, indexes[0])
    if len(indexes) == 1 and (form := packed_form(cells, has_clock=True)):
        return form
    if len(indexes) == 1 and not (options.date_order or allows_packed_dates(name)):
        return None
    form = packed_form(cells, has_clock=False)
    if options.date_order or not cells:
        return form
    orders = f", or for other dates use --time-format {' or '.join(DateOrder)}" if form else ""
    if len(indexes) == 1 and all(re.fullmatch(r"(?:19|20)\d\d(?:0[1-9]|1[0-2])", cell) for cell in cells):
        raise DataFileError(f"column {name}: {cells[0]} may be a year and a month: use --time-format '%Y%m'{orders}")
    if form and all(re.fullmatch(r"[2-7]\d{4}(?:\.0)?", cell) for cell in cells):
        remedy = "use --time-format excel" if len(indexes) == 1 else "format the column as dates"
        raise DataFileError(f"column {name}: {cells[0]} may be a spreadsheet's day number: {remedy}{orders}")
    return form


def _with_clock(table: InputTable, indexes: tuple[int, ...], options: Options) -> TimeColumns:
    """Return the time columns, with the form of the time of day if it has its own."""
    names = tuple(table.layout.names[index] for index in indexes)
    time = TimeColumns(indexes, names)
    if len(indexes) == 1 or options.time_pattern:
        return time
    shapes = classify_columns(table.layout)
    has_date_parts = is_complete_date(names[:-1])
    is_date = shapes[indexes[0]] is CellShape.DATE or packed_form(
        sample_cells(table.layout, indexes[0]), has_clock=False
    )
    has_date = has_date_parts or (len(indexes) == 2 and is_date)
    if has_date and is_packed_clock(table.layout, indexes[-1]):
        return replace(time, clock_digits=packed_clock_digits(names[-1]) or _clock_digits(table, indexes[-1]))
    if not has_date:
        return time
    first_cells = [[row[index].strip() for row in table.layout.sample if index < len(row)] for index in indexes]
    has_hours = 10 * sum(re.match(HOUR_CELL, cell) is not None for cell in first_cells[-1]) >= 9 * len(first_cells[-1])
    is_compact = not has_date_parts and any(re.fullmatch(r"\d{8}", cell) for cell in first_cells[0])
    has_clock = shapes[indexes[-1]] is CellShape.TIME_OF_DAY
    has_points = has_hours and any(cell.endswith(".0") for cell in first_cells[-1])
    is_joined_as_clock = (has_date_parts and has_clock) or (is_compact and (has_clock or has_hours)) or has_points
    return replace(time, clock_digits=0 if is_joined_as_clock else None, has_hours=has_hours)


def _clock_digits(table: InputTable, index: int) -> int:
    """Tell HHMM from HHMMSS. This reads the whole file, because they look the same just after midnight."""
    with_seconds = r"^(?:[0-2]?\d[0-5]\d|2[5-9]|[3-5]\d)[0-5]\d(?:\.\d+)?$"
    columns = (trim_cells(part.cells(table.layout.width).columns[index]) for part in table.parts(lambda _: None))
    return 6 if any(pc.any(pc.match_substring_regex(cells, with_seconds)).as_py() for cells in columns) else 4


def _sample(layout: FileLayout, time: TimeColumns) -> Any:
    columns = [
        pa.array([row[index] if index < len(row) else "" for row in layout.sample], pa.string())
        for index in time.indexes
    ]
    return time.join(columns)


def needs_zone(layout: FileLayout, time: TimeColumns) -> bool:
    """Return whether most of the sampled times have no UTC offset."""
    evidence = TimeEvidence()
    add_time_evidence(_sample(layout, time), evidence)
    return 2 * (evidence.without_zone + evidence.compact) > evidence.cells


def check_times(layout: FileLayout, time: TimeColumns, excluded: Collection[int], options: Options) -> None:
    """Raise `DataFileError` unless at least half of the sampled time cells parse with one of the candidate formats."""
    used = time.indexes if excluded else range(layout.width)  # the rows of excluded signals have no time
    rows = [row for row in layout.sample if any(row[index].strip() for index in used if index < len(row))]
    layout = replace(layout, sample=rows or layout.sample)
    strings = _sample(layout, time)
    if not options.time_format and (stated := stated_day_after_year(layout, time.indexes)):
        pattern = day_after_year_pattern(trim_cells(strings)[0].as_py() or "")
        raise DataFileError(
            f"column {' and '.join(time.names)}: the header has the day before the month ({stated}): use "
            f"--time-format {shlex.quote(pattern)} if it is right, or --time-format {DateOrder.YEAR} if it is not"
        )
    rules = (TimeRule(UTC, order=order, pattern=_pattern(time, options)) for order in DateOrder)
    if all(2 * int(parse_times(strings, rule)[1].sum()) < len(strings) for rule in rules):
        records = [row for row in layout.sample if len(row) >= layout.width]  # without the notes below a table
        written = _sample(replace(layout, sample=records or layout.sample), TimeColumns(time.indexes, time.names))
        problem = "does not match the pattern" if options.time_pattern else "is not in a known time format"
        raise DataFileError(f"column {' and '.join(time.names)}: '{written[0]}' {problem}: {format_advice(written)}")


def _pattern(time: TimeColumns, options: Options) -> str:
    return options.time_pattern if time.words is None else time.words.pattern


def infer_order(survey: FileSurvey, options: Options) -> OrderChoice | None:
    """Infer the order of a file's dates, unless it is evident or given. Raise `DataFileError` if it is ambiguous."""
    dates = survey.time_evidence.dates
    if not dates or options.date_order or options.time_pattern:
        return None
    time = survey.time
    in_headers = orders_in_headers(survey.table.layout, time.indexes)
    in_columns = {order for comparison in survey.other_dates.values() for order in comparison.orders}
    return choose_order(dates, " ".join(time.names), in_headers, in_columns, is_packed=time.packed is not None)


def choose_time_rule(
    layout: FileLayout, time: TimeColumns, evidence: TimeEvidence, zone: tzinfo, options: Options
) -> TimeRule:
    """Choose the pattern of a file's times, or the unit of its numbers. Raise `DataFileError` if ambiguous."""
    name, is_export = " ".join(time.names), is_export_header(layout.names)
    rule = TimeRule(zone, options.precision, order=options.date_order or DateOrder.DAY)
    if options.time_pattern:
        return replace(rule, pattern=_pattern(time, options))
    if options.time_format and not options.date_order:
        return replace(rule, number_unit=options.time_format)
    if not evidence.numbers:
        return rule
    rule = _number_rule(rule, evidence, name, stated_time_units(layout.headers_of(time.indexes)), is_export)
    if evidence.largest < _UNIX_TIME_MIN and not (rule.compact or rule.number_unit or is_export):
        _check_no_other_date(layout, time, options)
    return rule


def _check_no_other_date(layout: FileLayout, time: TimeColumns, options: Options) -> None:
    """Raise `DataFileError` if small numbers would become times in 1970 although a column seems to have dates."""
    for index, name in enumerate(layout.names):
        cells = sample_cells(layout, index)
        if not cells or (options.time and index not in time.indexes):
            continue
        advice = f"--time-format {options.precision} if the numbers count from 1970"
        is_clock = index not in time.indexes and is_packed_clock(layout, time.indexes[0])
        if is_clock and len(cells[0]) >= 6 and len(set(cells)) < len(cells) and packed_form(cells, has_clock=False):
            advice = f"{time_option(layout, [index, time.indexes[0]])} if it is, or {advice}"
        elif allows_packed_dates(name) and len(cells[0]) >= 5:
            advice += ", or rewrite the dates in a form such as 2024-06-30"
        else:
            continue
        raise DataFileError(f"the times would be in 1970, but {cells[0]} in column {name} may be a date: use {advice}")


def _number_rule(rule: TimeRule, evidence: TimeEvidence, name: str, stated: Sequence[str], is_export: bool) -> TimeRule:
    """Infer the unit of numeric times from their header or their magnitude. The default is the server's precision.

    Integers in an exported file get another unit only if all of them are recent dates in that unit.
    """
    is_recent = bool(recent_unit(evidence))
    if is_export and not evidence.fractions and not is_recent:
        return rule
    if evidence.compact == evidence.numbers:
        return replace(rule, compact=True)
    if (
        1000 <= evidence.smallest <= evidence.largest < 3000
        and (evidence.fractions == 0 or evidence.smallest >= 1500)
        and not (is_export or stated)
    ):
        return replace(rule, number_unit="year")
    usual = _unit_by_magnitude(evidence)
    is_serial = evidence.smallest >= 20_000 and evidence.largest <= 80_000
    units = list(stated) or [usual]
    if is_recent or (usual and units[0] in LONG_UNITS_S):
        units.append(usual)
    if is_serial and "d" in units:
        units.append("excel")
    unit, *others = dict.fromkeys(units)
    if others:
        raise DataFileError(
            f"column {name}: the header gives the unit {unit}, but {evidence.largest:.0f} may be a time in another: "
            f"use --time-format {' or '.join([unit, *others])}"
        )
    if unit == "" and (evidence.fractions or (is_serial and not is_export)):
        raise DataFileError(
            f"column {name}: cannot infer the time unit of {evidence.largest:g}: use --time-format s, ms, us, ns, "
            "min, h or d" + (", or excel (days since 1900)" if is_serial else "")
        )
    if unit == rule.precision:
        unit = ""
    if unit and evidence.numbers < evidence.cells:
        raise DataFileError(
            f"column {name} contains both dates and numbers such as {evidence.largest:.0f}: "
            f"use --time-format {unit} if the numbers are timestamps"
        )
    return replace(rule, number_unit=unit)


def _unit_by_magnitude(evidence: TimeEvidence) -> str:
    """Return the unit in which numeric times are after 1973, or "" if they are too small."""
    sizes = ((_UNIX_TIME_MIN, ""), (1e11, "s"), (1e14, "ms"), (1e17, "us"))
    return next((unit for size, unit in sizes if evidence.largest < size), "ns")
