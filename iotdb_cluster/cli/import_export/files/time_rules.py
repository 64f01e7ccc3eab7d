"""Decides how the cells of the time column are read: their unit, and whether the day or the month is first."""

from __future__ import annotations

import re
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
)
from iotdb_cluster.cli.import_export.files.day_hours import HOUR_CELL
from iotdb_cluster.cli.import_export.files.headers import is_complete_date, packed_clock_digits
from iotdb_cluster.cli.import_export.files.input_table import InputTable
from iotdb_cluster.cli.import_export.files.layout import FileLayout
from iotdb_cluster.cli.import_export.files.options import DataFileError, Options
from iotdb_cluster.cli.import_export.files.redundant_columns import infer_day_first
from iotdb_cluster.cli.import_export.files.time_reader import TimeColumns
from iotdb_cluster.cli.import_export.files.times import TimeEvidence, TimeRule, add_time_evidence, parse_times
from iotdb_cluster.cli.import_export.files.values import trim_cells
from iotdb_cluster.common.precision import PER_SECOND

_RECENT_SECONDS = (1e9, 2.2e9)  # Unix seconds of 2001 and of 2039
_PER_SECOND = (1, *PER_SECOND.values())


def time_columns_of(table: InputTable, indexes: tuple[int, ...], options: Options) -> TimeColumns:
    """Decide how the cells of these columns are joined into times."""
    names = tuple(table.layout.names[index] for index in indexes)
    time = TimeColumns(indexes, names)
    if len(indexes) == 1 or "%" in (options.time_format or ""):
        return time
    shapes = classify_columns(table.layout)
    has_date_parts = is_complete_date(names[:-1])
    has_date = has_date_parts or (len(indexes) == 2 and shapes[indexes[0]] is CellShape.DATE)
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
    with_seconds = r"^(?:[0-2]?\d[0-5]\d|2[5-9]|[3-5]\d)[0-5]\d(?:\.0)?$"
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


def check_times(layout: FileLayout, time: TimeColumns, options: Options) -> None:
    """Raise `DataFileError` unless at least half of the sampled time cells parse with one of the candidate formats."""
    strings = _sample(layout, time)
    rules = [TimeRule(UTC, day_first=day_first) for day_first in (True, False)]
    if options.time_format and "%" in options.time_format:
        rules = [TimeRule(UTC, pattern=options.time_format)]
    if all(2 * int(parse_times(strings, rule)[1].sum()) < len(strings) for rule in rules):
        name = " and ".join(time.names)
        raise DataFileError(
            f"column {name}: '{strings[0]}' is not in a known time format: use --time for another column, or "
            "--time-format with a pattern such as %d-%b-%Y"
        )


def choose_time_rule(
    layout: FileLayout, time: TimeColumns, evidence: TimeEvidence, zone: tzinfo, options: Options
) -> TimeRule:
    """Choose how to parse a file's times from the evidence and the options. Raise `DataFileError` if ambiguous."""
    name, is_export = " ".join(time.names), is_export_header(layout.names)
    rule = TimeRule(zone, options.precision)
    if options.time_format and "%" in options.time_format:
        return replace(rule, pattern=options.time_format)
    if options.time_format in ("day-first", "month-first"):
        rule = replace(rule, day_first=options.time_format == "day-first")
    elif evidence.is_order_ambiguous:
        by_others = infer_day_first(layout, classify_columns(layout), time.indexes)
        by_steps = (
            True in evidence.evenly_spaced_orders
            if evidence.evenly_spaced_orders is not None and len(evidence.evenly_spaced_orders) == 1
            else None
        )
        if by_others is None and by_steps is None:
            raise DataFileError(
                f"column {name}: {evidence.example} can be read with the day or the month first, and no other row "
                "resolves the ambiguity: use --time-format day-first or month-first"
            )
        rule = replace(rule, day_first=bool(by_steps if by_others is None else by_others))
    elif evidence.second_max > 12 >= evidence.first_max:
        rule = replace(rule, day_first=False)
    if options.time_format not in (None, "day-first", "month-first"):
        return replace(rule, number_unit=options.time_format or "")
    return _number_rule(rule, evidence, name, is_export) if evidence.numbers else rule


def _number_rule(rule: TimeRule, evidence: TimeEvidence, name: str, is_export: bool) -> TimeRule:
    """Infer the unit of numeric times from their magnitude. The default is the server's precision.

    Integers in an exported file get another unit only if all of them are recent dates in that unit.
    """
    is_recent = any(
        _RECENT_SECONDS[0] * ticks_per_second
        <= evidence.smallest
        <= evidence.largest
        < _RECENT_SECONDS[1] * ticks_per_second
        for ticks_per_second in _PER_SECOND
    )
    if is_export and not evidence.fractions and not is_recent:
        return rule
    if evidence.compact == evidence.numbers:
        return replace(rule, compact=True)
    if (
        1000 <= evidence.smallest <= evidence.largest < 3000
        and (evidence.fractions == 0 or evidence.smallest >= 1500)
        and not is_export
    ):
        return replace(rule, number_unit="year")
    sizes = ((1e8, ""), (1e11, "s"), (1e14, "ms"), (1e17, "us"))
    unit = next((unit for size, unit in sizes if evidence.largest < size), "ns")
    is_serial = evidence.smallest >= 20_000 and evidence.largest <= 80_000
    if unit == "" and (evidence.fractions or (is_serial and not is_export)):
        raise DataFileError(
            f"column {name}: cannot infer the time unit of {evidence.largest:g}: use --time-format s, ms, us or ns"
            + (", or excel (days since 1900)" if is_serial else "")
        )
    if unit == rule.precision:
        unit = ""
    if unit and evidence.numbers < evidence.cells:
        raise DataFileError(
            f"column {name} contains both dates and numbers such as {evidence.largest:.0f}: "
            f"use --time-format {unit} if the numbers are timestamps"
        )
    return replace(rule, number_unit=unit)
