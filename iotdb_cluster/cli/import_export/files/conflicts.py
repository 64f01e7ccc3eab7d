"""Explains why two values have the same series and time, and how to keep both."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from itertools import combinations
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.cli.import_export.files.batch import (
    ImportBatch,
    TableTablet,
    destination_name,
    tag_indexes,
    take_rows,
)
from iotdb_cluster.cli.import_export.files.codes import DOTTED_CODES_MAX, are_dotted_codes
from iotdb_cluster.cli.import_export.files.describe import format_utc_time
from iotdb_cluster.cli.import_export.files.hashes import value_hashes
from iotdb_cluster.cli.import_export.files.options import Options
from iotdb_cluster.cli.import_export.files.overwrites import ValueConflict, ValueLocation
from iotdb_cluster.cli.import_export.files.plan import ImportPlan
from iotdb_cluster.cli.import_export.files.planned_input import InputCell, InputScan, PlannedInput
from iotdb_cluster.cli.import_export.files.records import PartCells, plain_strings
from iotdb_cluster.cli.import_export.files.rounding import is_identifier_name
from iotdb_cluster.cli.import_export.files.tags import is_value_name, tag_strings
from iotdb_cluster.common.blocks import Tablet
from iotdb_cluster.common.columns import Column, TextColumn
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.tables.catalog import Category

_NO_COLUMN = "no column distinguishes the rows: correct the times"
SHOWN_CHARS_MAX = 60  # of a value in a message
CANDIDATES_MAX = 12  # columns that are tried as tags, alone and in pairs


class ChangedValue(NamedTuple):
    """A value of an input that would replace another. `tablet` and `old` have only its row."""

    input: PlannedInput
    position: int
    row: int  # in the batch at `position`; -1 if the format has no records
    tablet: Tablet
    column: int
    old: Column


def explain_conflict(conflict: ValueConflict, count: int, options: Options) -> str:
    """Return the error message for conflicting values: an example, its likely cause and the options that help."""
    first = _read_cell(conflict.first)
    is_same_batch = conflict.first[:2] == conflict.second[:2]
    second = first._replace(row=conflict.second.row) if is_same_batch else _read_cell(conflict.second)
    line, other_line = (cell.batch.refusal(cell.row, "").line for cell in (first, second))
    location = f"{first.input.title}, line {line}, and {second.input.title}, line {other_line},"
    last_wins = ", or use --last-wins if each later value corrects the earlier one, which is then discarded"
    if second.input is first.input:
        location = f"{first.input.title}, lines {line} and {other_line},"
        start = options.block_tag is None and first.input.block_start_between(line, other_line)
        cause = first.input.conflict_cause(first, second, bool(start))
        if start:
            blocks = (
                f"line {start} starts another block of rows. If the line above each header names its device, use "
                "--block-tag NAME=REGEX, as in --block-tag 'inverter=^#(INV\\d+)'; otherwise "
            )
            cause = blocks + ("split the file" if cause == _NO_COLUMN else cause)
            last_wins = ""
    elif second.input.source.path == first.input.source.path:
        cause = "use --sheet-tag NAME to keep the sheets apart, --sheet to import only one"
    else:
        cause = "use --file-tag NAME to keep the files apart"
        if header := first.input.label_of(first, conflict.first.target):
            cause = f"{cause}, use {options.tag_option} {shlex.quote(header)} if that column names the device"
        if options.database is None:
            cause += ", import them with different values of --device"
    when = "" if first.input.is_undated else f" at the same time, {format_utc_time(conflict.time, options.precision)}"
    return (
        f"{count:,} {'value' if count == 1 else 'values'} would be overwritten, so nothing was written: "
        f"{location} give {_series_name(first, conflict.first.target)} "
        f"different values{when}; {cause}{last_wins}"
    )


def explain_change(change: ChangedValue, options: Options) -> str:
    """Return the error message for an input that would change a stored value."""
    tablet, planned = change.tablet, change.input
    where = "" if change.row < 0 else f"in line {_line_of(planned, change.position, change.row)}, "
    when = f" at {format_utc_time(int(tablet.times[0]), options.precision)}"
    if isinstance(tablet, TableTablet) and tablet.categories[change.column] is Category.ATTRIBUTE:
        when = ", an attribute of all the device's rows,"
    old, new = _value_texts(change, options)
    start = f"{planned.title} would change stored values, so nothing was written: {where}"
    if planned.is_undated:
        advice = "use --replace to correct them for all times"
        return f"{start}{series_name(tablet, change.column)} is {new}, but {old} is stored: {advice}"
    return (
        f"{start}{series_name(tablet, change.column)}{when} is {new}, but {old} is stored. If the rows are from "
        f"another device, {planned.separation_advice(tablet.shape.measurements[change.column])}. "
        "If they correct the stored ones, use --replace"
    )


def explain_attribute_conflict(change: ChangedValue, earlier: tuple[PlannedInput, int, int], options: Options) -> str:
    """Return the error message for two values of an attribute. `earlier` has an input, a position and a row."""
    old, new = _value_texts(change, options)
    return (
        f"an attribute would be overwritten, so nothing was written: {series_name(change.tablet, change.column)} is "
        f"{old} in {earlier[0].title}, line {_line_of(*earlier)}, but {new} in {change.input.title}, line "
        f"{_line_of(change.input, change.position, change.row)}. A device has one value for all its rows: to keep "
        "the history, store the column in a field with --rename; to keep only the last value, use --last-wins"
    )


def _line_of(planned: PlannedInput, position: int, row: int) -> int:
    return next(planned.batches(InputScan(start=position))).refusal(row, "").line


def _value_texts(change: ChangedValue, options: Options) -> tuple[str, str]:
    """Format the old and the new value for a message."""

    def text(column: Column) -> str:
        if isinstance(column.values, TextColumn):
            return repr(column.tolist()[0].decode(errors="backslashreplace")[:SHOWN_CHARS_MAX])
        if change.tablet.shape.client_types[change.column] is ClientType.TIMESTAMP:
            return format_utc_time(int(column.values[0]), options.precision)
        return str(column.values[0]).lower()

    return text(change.old), text(change.tablet.columns[change.column])


def separation_advice(plan: ImportPlan, batch: ImportBatch, column: str) -> str:
    """Return how to keep a file's rows apart from stored ones. `column` differs, and `batch` is a sample."""
    headers = [
        plan.targets[target].header
        for tablet, origin in zip(batch.tablets, batch.origins, strict=True)
        for name, target in zip(tablet.shape.measurements, origin.targets, strict=True)
        if name == column and may_name_device(plan, batch, target)
    ]
    if plan.target_table is None:
        return "use another --device" + (f", or {_tag_options(plan, headers[:1])}" if headers else "")
    advice = "add the tag that tells them apart, as with --file-tag NAME"
    return advice + (
        f", or import all files into a new table with {_tag_options(plan, headers[:1])}" if headers else ""
    )


def may_name_device(plan: ImportPlan, batch: ImportBatch, target: int) -> bool:
    """Return whether a value column has recurring text or whole numbers, as a device's name has. Only for advice."""
    if len(plan.targets) < 2 or target < 0 or is_value_name(plan.targets[target].header):
        return False
    tablet, origin = next(pair for pair in zip(batch.tablets, batch.origins, strict=True) if target in pair[1].targets)
    column = tablet.columns[origin.targets.index(target)]
    values = column.present()[1]
    if not isinstance(values, TextColumn) and (values.dtype.kind == "b" or (values != np.floor(values)).any()):
        return False
    return len(np.unique(value_hashes(column)[column.mask()])) <= max(1, len(values) // 2)


def _tag_options(plan: ImportPlan, headers: Sequence[str]) -> str:
    """Return the options that keep the present tags and add these columns."""
    names = [*(plan.layout.names[index] for index in plan.tags.devices), *headers]
    return " ".join(f"{plan.time_reader.options.tag_option} {shlex.quote(name)}" for name in names)


def _read_cell(location: ValueLocation) -> InputCell:
    return InputCell(location.input, next(location.input.batches(InputScan(start=location.position))), location.row)


def _series_name(cell: InputCell, target: int) -> str:
    pairs = zip(cell.batch.tablets, cell.batch.origins, strict=True)
    tablet, origin = next(pair for pair in pairs if target in pair[1].targets and cell.row in pair[1].rows)
    return series_name(take_rows(tablet, np.flatnonzero(origin.rows == cell.row)), origin.targets.index(target))


def series_name(tablet: Tablet, column: int) -> str:
    """Return the name of a column of a tablet for a message, with the tags of its first row."""
    tags = [
        f"{tablet.shape.measurements[index]}={value.decode(errors='replace')!r}"
        for index in tag_indexes(tablet)
        if (value := tablet.columns[index][:1].tolist()[0]) is not None
    ]
    return destination_name(tablet, column) + (f" ({', '.join(tags)})" if tags else "")


def likely_cause(plan: ImportPlan, first: tuple[PartCells, int], second: tuple[PartCells, int], in_blocks: bool) -> str:
    """Return why two rows of one file, each given with the cells of its part, have the same series and time.

    If they are `in_blocks`, those explain it better than a column of numbers that happens to differ.
    """
    parts = [first[0]] if first[0] is second[0] else [first[0], second[0]]
    if plan.is_undated:
        cause = _missing_tags(plan, parts, only_labels=in_blocks).replace("correct the times", "remove one")
        return f"{cause}. If each row applies from a date, import into a new table with --time NAME"
    times = [plain_strings(plan.time_reader.columns.strings(cells))[row].as_py() for cells, row in (first, second)]
    if times[0] != times[1]:
        precision = plan.time_reader.rule.precision
        is_close = times[0].partition(".")[0] == times[1].partition(".")[0] or all(map(str.isdigit, times))
        if precision != "ns" and is_close:
            return (
                f"{times[0]} and {times[1]} differ by less than the server's precision ({precision}): "
                "use a cluster with a finer timestamp_precision"
            )
        return f"{times[0]} and {times[1]} are the same instant at this precision ({precision}): check --zone"
    cause = _missing_tags(plan, parts, only_labels=in_blocks)
    if plan.time_reader.is_repeated_elsewhere(*first):
        zone = plan.time_reader.rule.zone
        return (
            f"{times[0]} was read in {zone}, but occurs twice in regions whose daylight saving time ends then: "
            f"name the file's region, as in --zone Europe/Berlin. If that is not the cause, {cause}"
        )
    return cause


def _missing_tags(plan: ImportPlan, parts: Sequence[PartCells], *, only_labels: bool) -> str:
    """Return which columns would distinguish the conflicting rows of these parts as tags, and the remedy."""
    indexes, remaining = _distinguishing_columns(plan, parts, only_labels=only_labels)
    if not indexes:
        return _NO_COLUMN
    names = [plan.layout.names[index] for index in indexes]
    advice = _tag_options(plan, names)
    subject = f"{' and '.join(names)} {'distinguish' if len(names) > 1 else 'distinguishes'}"
    if remaining:
        return f"{subject} most of the rows: first use {advice}; for the rest, correct the times"
    return f"{subject} the rows: use {advice}"


def _distinguishing_columns(
    plan: ImportPlan, parts: Sequence[PartCells], *, only_labels: bool
) -> tuple[tuple[int, ...], int]:
    """Return the value columns that, as tags, resolve most conflicts of these parts, and the number that remain."""
    columns = {
        index: pa.concat_arrays([tag_strings(cells.columns[index]) for cells in parts])
        for index in range(plan.layout.width)
    }
    key = [columns[index] for index in (*plan.time_reader.columns.all_indexes, *plan.tags.indexes)]
    different_rows = _count_distinct([*key, *(columns[target.column_index] for target in plan.targets)])

    conflicts = different_rows - _count_distinct(key)
    rows = len(key[0])

    def count_matches(index: int, pattern: str) -> int:
        return int(pc.sum(pc.match_substring_regex(columns[index], pattern)).as_py())

    codes_max = min(DOTTED_CODES_MAX, rows // min(2, _count_distinct(key)))  # they recur, given a second time
    codes = {
        target.column_index
        for target in plan.targets
        if pc.count_distinct(columns[target.column_index]).as_py() <= codes_max
        and are_dotted_codes(set(pc.unique(columns[target.column_index]).to_pylist()) - {""})
    }
    candidates = [
        target.column_index
        for target in plan.targets
        if target.header
        and not is_value_name(target.header, state=True)
        and (target.column_index in codes or not count_matches(target.column_index, r"^-?\d*[.,]\d+$"))
        and count_matches(target.column_index, "^$") * 10 < rows
    ]
    sizes = {index: pc.count_distinct(columns[index]).as_py() for index in candidates}
    labels = {
        index
        for index in candidates
        if index in codes
        or count_matches(index, r"\pL")
        or (is_identifier_name(plan.layout.names[index]) and sizes[index] < rows)
    }
    candidates = sorted(
        labels if only_labels else candidates, key=lambda index: (index not in labels, sizes[index], index)
    )
    choices = [indexes for size in (1, 2) for indexes in combinations(candidates[:CANDIDATES_MAX], size)]
    resolved = {}
    for indexes in sorted(choices, key=lambda indexes: not labels.issuperset(indexes)):
        tags = [columns[index] for index in indexes]
        # A column of many different integers is a reading, even if it happens to make the rows unique.
        is_repeated = _count_distinct(tags) <= max(100, rows // 2)
        if len(indexes) < len(plan.targets) and (is_repeated or labels.issuperset(indexes)):
            resolved[indexes] = conflicts - different_rows + _count_distinct([*key, *tags])
            if resolved[indexes] == conflicts and is_repeated and labels.issuperset(indexes):
                return tuple(sorted(indexes)), 0
    best = max(resolved.values(), default=0)
    if 2 * best <= conflicts:
        return (), conflicts
    # A second column often resolves a few more by chance, so the simplest choice that is nearly as good wins.
    indexes = next(indexes for indexes, count in resolved.items() if count >= 0.9 * best)
    return tuple(sorted(indexes)), conflicts - resolved[indexes]


def _count_distinct(columns: Sequence[Any]) -> int:
    codes = np.zeros(len(columns[0]), np.int64)
    for column in columns:
        encoded = pc.dictionary_encode(column)
        codes = np.unique(codes * len(encoded.dictionary) + np.asarray(encoded.indices), return_inverse=True)[1]
    return int(codes.max(initial=-1)) + 1
