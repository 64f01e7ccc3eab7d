"""Converts a part of a file to tablets, column by column, and accounts for every value in it."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.cli.import_export.files.batch import ImportBatch, RefusedRecord, TableTablet, TabletOrigin, take_rows
from iotdb_cluster.cli.import_export.files.headers import declared_categories
from iotdb_cluster.cli.import_export.files.input_table import InputPart
from iotdb_cluster.cli.import_export.files.plan import ImportPlan, SeriesDestination, SeriesLookup, TargetTable
from iotdb_cluster.cli.import_export.files.records import PartCells, plain_strings, quoted_mask
from iotdb_cluster.cli.import_export.files.tags import RowsByTags, group_rows
from iotdb_cluster.cli.import_export.files.values import (
    CellFormat,
    blank_rows,
    clean_numeric_cells,
    parse_column,
    text_column,
    to_mask,
    trim_cells,
)
from iotdb_cluster.common.blocks import Tablet, client_shape
from iotdb_cluster.common.columns import BoolArray, Column, Int64Array, TextColumn, Values, coded_text
from iotdb_cluster.common.errors import check
from iotdb_cluster.common.value_types import ClientType, DataType

_HEXADECIMAL = r"^(?:0[xX](?P<a>(?:[0-9a-fA-F]{2})*)|[xX]'(?P<b>(?:[0-9a-fA-F]{2})*)')$"
_DATE = r"^[1-9]\d{3}(?:-\d\d-\d\d|\d{4})$"

TABLET_ROWS = 250_000
TABLET_COLUMNS = 1_000
REASON_CELL_CHARS_MAX = 200
_EXACT_TYPES = {pa.float64(): {ClientType.DOUBLE}, pa.int64(): {ClientType.DOUBLE, ClientType.INT64, ClientType.INT32}}


def _typed_cells(cells: Any, data_type: ClientType, cell_format: CellFormat) -> tuple[Column, BoolArray]:
    """Convert cells to a type other than TIMESTAMP. Also return a mask of invalid cells. A BLOB holds raw bytes."""
    if data_type is ClientType.BLOB:
        return _parse_blobs(cells, cell_format)
    if data_type is ClientType.DATE:
        return _parse_dates(clean_numeric_cells(cells, cell_format))
    column, invalid = parse_column(cells, data_type.stored_type, cell_format)
    return column, np.zeros(len(column), np.bool_) if invalid is None else invalid


def _parse_blobs(cells: Any, cell_format: CellFormat) -> tuple[Column, BoolArray]:
    if pa.types.is_binary(cells.type):
        valid = to_mask(pc.is_valid(cells))
        column = text_column(pc.fill_null(cells, b""))
        return Column(column.type, column.values, valid), np.zeros(len(cells), np.bool_)
    cleaned = clean_numeric_cells(cells, cell_format)
    parts = pc.extract_regex(cleaned, _HEXADECIMAL)
    digits = text_column(pc.binary_join_element_wise(pc.struct_field(parts, "a"), pc.struct_field(parts, "b"), ""))
    values = digits.values
    if isinstance(values, TextColumn):
        values = TextColumn((values.offsets - values.offsets[0]) // 2, bytes.fromhex(values.packed().decode()))
    return Column(DataType.TEXT, values, digits.valid), to_mask(pc.is_valid(cleaned)) & ~digits.mask()


def _parse_dates(cleaned: Any) -> tuple[Column, BoolArray]:
    """Parse yyyy-mm-dd or yyyymmdd into the number yyyymmdd. Also return a mask of invalid dates."""
    digits = pc.if_else(pc.match_substring_regex(cleaned, _DATE), pc.replace_substring(cleaned, "-", ""), "0")
    numbers = np.array(pc.cast(pc.fill_null(digits, "0"), pa.int32()), np.int32)
    month, day = numbers // 100 % 100, numbers % 100
    month_start = ((numbers // 10_000 - 1970) * 12 + month - 1).astype("datetime64[M]")
    days_in_month = (
        (month_start + np.timedelta64(1, "M")).astype("datetime64[D]") - month_start.astype("datetime64[D]")
    ).astype(np.int64)
    valid = (month >= 1) & (month <= 12) & (day >= 1) & (day <= days_in_month)
    return Column(DataType.INT32, numbers, valid), to_mask(pc.is_valid(cleaned)) & ~valid


@dataclass(kw_only=True)
class PartBatch(ImportBatch):
    """A batch from a file of rows and columns."""

    part: InputPart
    cells: PartCells

    def refusal(self, row: int, reason: str) -> RefusedRecord:
        return self.record_refusal(self.cells.record_of(row), reason)

    def record_refusal(self, record: int, reason: str) -> RefusedRecord:
        line, text = self.part.record(record)
        return RefusedRecord(line, f"Line '{line}'{reason}", text)


def convert_part(
    plan: ImportPlan, part: InputPart, series_lookup: SeriesLookup, *, may_reuse: bool = False
) -> PartBatch:
    """Convert one part of a file to tablets. A row with an invalid time, tag or value is refused as a whole.

    With `may_reuse`, it uses what the survey has parsed of the whole part. `cells` of the batch may then lack text.
    """
    parsed = plan.parsed.cells(part.line) if may_reuse and plan.parsed is not None else None
    cells = parsed or part.cells(plan.layout.width)
    batch = PartBatch(part=part, cells=cells, is_refused=np.zeros(len(cells.columns[0]), np.bool_))
    groups = group_rows(cells, plan.tags.indexes, formulas=plan.formulas)
    times, has_time, _ = plan.time_reader.read(cells, groups, plan.positions.get(part.line, {}))
    present = used = np.ones(len(times), np.bool_)
    if not has_time.all():
        present = used = ~blank_rows(cells.columns)
        if plan.excluded:  # a row with only tags and excluded values needs no time
            unused = {*plan.excluded, *plan.tags.indexes}
            used = ~blank_rows([column for index, column in enumerate(cells.columns) if index not in unused])
    _refuse_times(plan, batch, times, has_time, used)
    tags = {}
    if plan.target_table is not None:
        tags = _table_tags(plan, plan.target_table, cells, groups)
        if plan.is_undated and plan.tags.devices and not declared_categories(plan.layout.names):
            _refuse_keyless(batch, tags, used)
        groups = _group_by_columns(plan, groups)
    routes = [plan.destinations(key, series_lookup) for key in groups.keys]
    if parsed is not None and not _numbers_suffice(plan, parsed, routes):
        return convert_part(plan, part, series_lookup)
    untagged = np.zeros(len(times), np.bool_)
    if None in routes:
        untagged = np.array([route is None for route in routes], np.bool_)[groups.codes]
    names = ", ".join(plan.layout.names[column_index] for column_index in plan.tags.indexes)
    batch.refuse_rows(
        np.flatnonzero(untagged & used),
        lambda row: f": '{', '.join(groups.keys[groups.codes[row]])}' in {names} does not name a series",
    )
    columns, filled = _convert_columns(plan, batch, times, groups, routes, untagged)
    kept = used & ~batch.is_refused
    _count_values(plan, batch, present, filled)
    order = np.flatnonzero(kept)
    if len(routes) > 1:
        order = order[np.argsort(groups.codes[order], kind="stable")]
        bounds = np.flatnonzero(np.diff(groups.codes[order], prepend=-1, append=-1)).tolist()
    else:
        bounds = [0, len(order)] if len(order) else []
    for start, stop in pairwise(bounds):
        rows = order[start:stop]
        route = routes[groups.codes[rows[0]]] or []
        if plan.target_table is None:
            by_device: dict[str, list[SeriesDestination]] = {}
            for destination in route:
                by_device.setdefault(destination.device, []).append(destination)
            for destinations in by_device.values():
                _add_tablets(batch, destinations, times, columns, rows)
        elif route or not plan.targets or plan.time_reader.options.reference:  # such a table may have only tags
            values = [columns[destination.target, destination.data_type] for destination in route]
            _add_table_rows(batch, plan.target_table, route, times, tags, values, rows)
    check(
        batch.counts.is_balanced, "the value counts from line %d onward are inconsistent: %s", part.line, batch.counts
    )
    return batch


def _numbers_suffice(plan: ImportPlan, cells: PartCells, routes: Sequence[list[SeriesDestination] | None]) -> bool:
    """Return whether the columns that the survey has parsed as numbers convert exactly as their text would."""
    if None in routes:  # cells without a series are counted as text
        return False
    wanted = {(item.target, item.data_type) for route in routes for item in route or ()}
    kinds = ((cells.columns[plan.targets[target].column_index].type, data_type) for target, data_type in wanted)
    return all(kind == pa.string() or data_type in _EXACT_TYPES[kind] for kind, data_type in kinds)


def _cell_formatter(column: object) -> Callable[[int], str]:
    """Return a function that gives a cell as one short line for a message."""
    strings = plain_strings(column)
    return lambda row: repr((strings[row].as_py() or "")[:REASON_CELL_CHARS_MAX])


def _refuse_times(
    plan: ImportPlan, batch: PartBatch, times: Int64Array, has_time: BoolArray, present: BoolArray
) -> None:
    # The server would reject a whole tablet for one time beyond its limit.
    is_late = has_time & (times > plan.time_reader.latest_time)
    rows = np.flatnonzero((~has_time & present) | is_late)
    if len(rows):
        text, title = (
            _cell_formatter(plan.time_reader.columns.strings(batch.cells)),
            " ".join(plan.time_reader.columns.names),
        )
        problems = "is not a time", "is later than the server accepts (the year 2286)"
        batch.refuse_rows(rows, lambda row: f", column '{title}': {text(row)} {problems[int(is_late[row])]}")


def _refuse_keyless(batch: PartBatch, tags: Mapping[str, Column], present: BoolArray) -> None:
    """Refuse the rows of an undated table that no join could find, such as a total below a list."""
    has_key = np.logical_or.reduce([column.mask() for column in tags.values()])
    batch.refuse_rows(np.flatnonzero(present & ~has_key), lambda _: f": it has no {' or '.join(tags)}")


def _convert_columns(
    plan: ImportPlan,
    batch: PartBatch,
    times: Int64Array,
    groups: RowsByTags,
    routes: Sequence[list[SeriesDestination] | None],
    untagged: BoolArray,
) -> tuple[dict[tuple[int, ClientType], Column], list[BoolArray]]:
    """Convert each value column to every type that its series have. Also return masks of the non-empty cells."""
    series: dict[tuple[int, ClientType], dict[int, SeriesDestination]] = {}
    for code, route in enumerate(routes):
        for destination in route or ():
            series.setdefault((destination.target, destination.data_type), {})[code] = destination
    filled = [np.zeros(len(untagged), np.bool_) for _ in plan.targets]
    for index, target in enumerate(plan.targets) if untagged.any() else ():
        as_text = _typed_cells(batch.cells.columns[target.column_index], ClientType.TEXT, target.cell_format)[0]
        filled[index] |= untagged & as_text.mask()
    columns = {}
    for (index, data_type), destinations in series.items():
        target = plan.targets[index]
        cells = batch.cells.columns[target.column_index]
        if data_type is ClientType.TIMESTAMP:
            column, invalid = plan.time_field(target.column_index).convert(batch.cells, target.cell_format, times)
        else:
            column, invalid = _typed_cells(cells, data_type, target.cell_format)
        is_filled = column.mask() | invalid
        if len(destinations) < len(routes):
            rows = np.isin(groups.codes, list(destinations))
            invalid, is_filled = invalid & rows, is_filled & rows
        if invalid.any():
            batch.refuse_rows(
                np.flatnonzero(invalid), _conversion_reason(plan, _cell_formatter(cells), groups, destinations)
            )
        columns[index, data_type] = column
        filled[index] |= is_filled
    return columns, filled


def _conversion_reason(
    plan: ImportPlan, text: Callable[[int], str], groups: RowsByTags, destinations: dict[int, SeriesDestination]
) -> Callable[[int], str]:
    def reason(row: int) -> str:
        destination = destinations[int(groups.codes[row])]
        return (
            f", column '{plan.display_name(destination)}': {text(row)} can't convert to '{destination.data_type.name}'"
        )

    return reason


def _count_values(plan: ImportPlan, batch: PartBatch, present: BoolArray, filled: Sequence[BoolArray]) -> None:
    """Count a batch's values, except the stored ones, which are counted as tablets are added."""
    counts, rows = batch.counts, int(np.count_nonzero(present))
    batch.rows = rows + len(batch.cells.malformed)
    counts.skipped = rows * len(plan.redundant)
    counts.read = rows * (len(plan.targets) + len(plan.excluded)) + counts.skipped
    for is_filled in filled:
        counts.empty += rows - int(np.count_nonzero(is_filled & present))
        counts.rejected += int(np.count_nonzero(is_filled & batch.is_refused))
    for column_index in plan.excluded:
        excluded = int(np.count_nonzero(to_mask(pc.not_equal(trim_cells(batch.cells.columns[column_index]), ""))))
        counts.excluded += excluded
        counts.empty += rows - excluded
    other_columns = plan.layout.width - len(plan.targets) - len(plan.excluded) - len(plan.redundant) - plan.is_undated
    for record, fields, reason in batch.cells.malformed:
        batch.refusals.append(batch.record_refusal(record, f": {reason}"))
        counts.read += max(1, fields - other_columns)
        counts.rejected += max(1, fields - other_columns)


def _group_by_columns(plan: ImportPlan, groups: RowsByTags) -> RowsByTags:
    """Merge the groups whose rows go to the same columns of a table. Each keeps the key of one member."""
    if plan.tags.indexes == plan.tags.devices and not (plan.target_table and plan.target_table.split_columns):
        return RowsByTags(groups.keys[:1], np.zeros(len(groups.codes), np.int64))
    layouts = [plan.layout_key(key) for key in groups.keys]
    members = dict(zip(layouts, groups.keys, strict=True))
    codes = {layout: code for code, layout in enumerate(members)}
    return RowsByTags(list(members.values()), np.array([codes[layout] for layout in layouts], np.int64)[groups.codes])


def _table_tags(plan: ImportPlan, target_table: TargetTable, cells: PartCells, groups: RowsByTags) -> dict[str, Column]:
    tags = {
        name: Column(DataType.TEXT, TextColumn.full(len(groups.codes), value.encode(errors="replace")))
        for name, value in target_table.name_tags.items()
    }
    for index, (name, column_index) in enumerate(zip(target_table.tags, plan.tags.devices, strict=True)):
        values = pa.array([key[index] or None for key in groups.keys], pa.large_string())
        distinct = text_column(values)
        valid = None if distinct.valid is None else distinct.valid.take(groups.codes)
        column = tags[name] = Column(DataType.TEXT, _take_text(distinct.values, groups.codes), valid)
        strings = cells.columns[column_index]
        if (
            column.valid is not None
            and pa.types.is_string(strings.type)
            and (in_quotes := quoted_mask(strings)) is not None
        ):
            column.valid |= to_mask(in_quotes)  # "" is not null
    return tags


def _take_text(distinct: Values, codes: Int64Array) -> Values:
    return coded_text(distinct, codes) if isinstance(distinct, TextColumn) else distinct[codes]


def _add_table_rows(
    batch: ImportBatch,
    target_table: TargetTable,
    destinations: Sequence[SeriesDestination],
    times: Int64Array,
    tags: dict[str, Column],
    values: list[Column],
    rows: Int64Array,
) -> None:
    schema = [
        target_table.columns[name] for name in (*tags, *(destination.measurement for destination in destinations))
    ]
    tablet = TableTablet.of(target_table.database, target_table.name, schema, times, [*tags.values(), *values])
    targets = (-1,) * len(tags) + tuple(destination.target for destination in destinations)
    batch.add(tablet if len(rows) == len(times) else take_rows(tablet, rows), TabletOrigin(rows, targets))


def _add_tablets(
    batch: ImportBatch,
    destinations: Sequence[SeriesDestination],
    times: Int64Array,
    columns: dict[tuple[int, ClientType], Column],
    rows: Int64Array,
) -> None:
    """Add tablets of a size that the server accepts, without empty columns."""
    for start in range(0, len(rows), TABLET_ROWS):
        tablet_rows = rows[start : start + TABLET_ROWS]
        is_all = len(tablet_rows) == len(times)
        filled = []
        for destination in destinations:
            column = columns[destination.target, destination.data_type]
            column = column if is_all else column[tablet_rows]
            count = len(column) if column.valid is None else int(np.count_nonzero(column.valid))
            batch.counts.stored += count
            if count:
                filled.append((destination, column))
        for first in range(0, len(filled), TABLET_COLUMNS):
            series, values = zip(*filled[first : first + TABLET_COLUMNS], strict=True)
            shape = client_shape(
                tuple(output.measurement for output in series), tuple(output.data_type for output in series)
            )
            batch.tablets.append(Tablet(series[0].device, shape, times if is_all else times[tablet_rows], list(values)))
            batch.origins.append(TabletOrigin(tablet_rows, tuple(output.target for output in series)))
