"""Converts a part of a file to tablets, column by column, and accounts for every value in it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import pairwise

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.cli.import_export.files.batch import Batch, Origin, Refusal, TableTablet, take_rows
from iotdb_cluster.cli.import_export.files.cells import typed_cells
from iotdb_cluster.cli.import_export.files.plan import Destination, Known, Plan, TargetTable
from iotdb_cluster.cli.import_export.files.records import Cells, quoted, unmarked
from iotdb_cluster.cli.import_export.files.tables import Part
from iotdb_cluster.cli.import_export.files.tags import Groups, group_rows
from iotdb_cluster.cli.import_export.files.values import flags, trimmed
from iotdb_cluster.common.columns import (
    BoolArray,
    ClientType,
    Column,
    DataType,
    Int64Array,
    Tablet,
    TextColumn,
    client_shape,
)
from iotdb_cluster.common.errors import check
from iotdb_cluster.common.limits import INSERTED_TIME_MS_MAX
from iotdb_cluster.common.precision import PER_MS

TABLET_ROWS = 250_000
TABLET_COLUMNS = 1_000
REASON_CELL_CHARS_MAX = 200


@dataclass(kw_only=True)
class PartBatch(Batch):
    """A batch from a file of rows and columns."""

    part: Part
    cells: Cells

    def refusal(self, row: int, reason: str) -> Refusal:
        return self.record_refusal(self.cells.record_of(row), reason)

    def record_refusal(self, record: int, reason: str) -> Refusal:
        line, text = self.part.record(record)
        return Refusal(line, f"Line '{line}'{reason}", text)


def converted(plan: Plan, part: Part, known: Known) -> PartBatch:
    """Convert one part of a file to tablets. A row with an invalid time, tag or value is refused as a whole."""
    cells = part.cells(plan.layout.width)
    batch = PartBatch(part=part, cells=cells, is_refused=np.zeros(len(cells.columns[0]), np.bool_))
    groups = group_rows(cells, plan.tags.places, formulas=plan.formulas)
    times, has_time, _ = plan.clock.read(cells, groups, plan.positions.get(part.line, {}))
    present = np.ones(len(times), np.bool_) if has_time.all() else ~_blank_rows(cells)
    _refuse_times(plan, batch, times, has_time, present)
    tags = {}
    if plan.into is not None:
        tags, groups = _table_tags(plan, plan.into, cells, groups), _by_measurement(plan, cells)
    routes = [plan.destinations(key, known) for key in groups.keys]
    untagged = np.array([route is None for route in routes], np.bool_)[groups.codes]
    names = ", ".join(plan.layout.names[place] for place in plan.tags.places)
    batch.refuse_rows(
        np.flatnonzero(untagged & present),
        lambda row: f": '{', '.join(groups.keys[groups.codes[row]])}' in {names} does not name a series",
    )
    columns, filled = _columns(plan, batch, groups, routes, untagged)
    kept = present & ~batch.is_refused
    _count(plan, batch, present, filled)
    order = np.flatnonzero(kept)
    if len(routes) > 1:
        order = order[np.argsort(groups.codes[order], kind="stable")]
    bounds = np.flatnonzero(np.diff(groups.codes[order], prepend=-1, append=-1)).tolist()
    for start, stop in pairwise(bounds):
        by_device: dict[str, list[Destination]] = {}
        for destination in routes[groups.codes[order[start]]] or ():
            by_device.setdefault(destination.device, []).append(destination)
        for destinations in by_device.values():
            if plan.into is None:
                _add_tablets(batch, destinations, times, columns, order[start:stop])
            else:
                values = [columns[destination.target, destination.kind] for destination in destinations]
                _add_table_rows(batch, plan.into, destinations, times, tags, values, order[start:stop])
    check(
        batch.counts.is_balanced, "the value counts from line %d onward are inconsistent: %s", part.line, batch.counts
    )
    return batch


def _blank_rows(cells: Cells) -> BoolArray:
    """Find rows in which every cell is empty, as spreadsheets leave them below a table."""
    blank = np.ones(len(cells.columns[0]), np.bool_)
    for column in cells.columns:
        blank &= ~flags(pc.not_equal(trimmed(column), ""))
    return blank


def _cell_texts(column: object) -> Callable[[int], str]:
    """Return a function that gives a cell as one short line for a message."""
    texts = unmarked(column)
    return lambda row: repr((texts[row].as_py() or "")[:REASON_CELL_CHARS_MAX])


def _refuse_times(plan: Plan, batch: PartBatch, times: Int64Array, has_time: BoolArray, present: BoolArray) -> None:
    # The server would reject a whole tablet for one time beyond its limit.
    is_late = has_time & (times > min(INSERTED_TIME_MS_MAX * PER_MS[plan.clock.rule.precision], np.iinfo(np.int64).max))
    rows = np.flatnonzero((~has_time & present) | is_late)
    if len(rows):
        text, title = _cell_texts(plan.clock.columns.texts(batch.cells)), " ".join(plan.clock.columns.names)
        problems = "is not a time", "is later than the server accepts (the year 2286)"
        batch.refuse_rows(rows, lambda row: f", column '{title}': {text(row)} {problems[int(is_late[row])]}")


def _columns(
    plan: Plan, batch: PartBatch, groups: Groups, routes: Sequence[list[Destination] | None], untagged: BoolArray
) -> tuple[dict[tuple[int, ClientType], Column], list[BoolArray]]:
    """Convert each value column to every type that its series have. Also return masks of the non-empty cells."""
    series: dict[tuple[int, ClientType], dict[int, Destination]] = {}
    for code, route in enumerate(routes):
        for destination in route or ():
            series.setdefault((destination.target, destination.kind), {})[code] = destination
    filled = [np.zeros(len(untagged), np.bool_) for _ in plan.targets]
    for index, target in enumerate(plan.targets) if untagged.any() else ():
        as_text = typed_cells(batch.cells.columns[target.place], ClientType.TEXT, target.reading, plan.clock.rule)[0]
        filled[index] |= untagged & as_text.mask()
    columns = {}
    for (index, kind), destinations in series.items():
        target = plan.targets[index]
        cells = batch.cells.columns[target.place]
        column, wrong = typed_cells(cells, kind, target.reading, plan.clock.rule)
        is_filled = column.mask() | wrong
        if len(destinations) < len(routes):
            rows = np.isin(groups.codes, list(destinations))
            wrong, is_filled = wrong & rows, is_filled & rows
        if wrong.any():
            batch.refuse_rows(np.flatnonzero(wrong), _conversion_reason(plan, _cell_texts(cells), groups, destinations))
        columns[index, kind] = column
        filled[index] |= is_filled
    return columns, filled


def _conversion_reason(
    plan: Plan, text: Callable[[int], str], groups: Groups, destinations: dict[int, Destination]
) -> Callable[[int], str]:
    def reason(row: int) -> str:
        destination = destinations[int(groups.codes[row])]
        return f", column '{plan.shown(destination)}': {text(row)} can't convert to '{destination.kind.name}'"

    return reason


def _count(plan: Plan, batch: PartBatch, present: BoolArray, filled: Sequence[BoolArray]) -> None:
    """Count a batch's read, empty, rejected and excluded values. Stored values are counted as tablets are added."""
    counts, rows = batch.counts, int(np.count_nonzero(present))
    batch.rows = rows + len(batch.cells.broken)
    counts.read = rows * (len(plan.targets) + len(plan.excluded))
    for is_filled in filled:
        counts.empty += rows - int(np.count_nonzero(is_filled & present))
        counts.rejected += int(np.count_nonzero(is_filled & batch.is_refused))
    for place in plan.excluded:
        excluded = int(np.count_nonzero(flags(pc.not_equal(trimmed(batch.cells.columns[place]), ""))))
        counts.excluded += excluded
        counts.empty += rows - excluded
    other_columns = plan.layout.width - len(plan.targets) - len(plan.excluded)
    for record, fields, reason in batch.cells.broken:
        batch.refusals.append(batch.record_refusal(record, f": {reason}"))
        counts.read += max(1, fields - other_columns)
        counts.rejected += max(1, fields - other_columns)


def _by_measurement(plan: Plan, cells: Cells) -> Groups:
    """Group rows regardless of their device, because all devices of a table have the same columns."""
    devices = len(plan.tags.devices)
    keys, codes = group_rows(cells, plan.tags.places[devices:], formulas=plan.formulas)
    return Groups([("",) * devices + key for key in keys], codes)


def _table_tags(plan: Plan, into: TargetTable, cells: Cells, groups: Groups) -> dict[str, Column]:
    tags = {
        name: Column(DataType.TEXT, TextColumn.full(len(groups.codes), value.encode(errors="replace")))
        for name, value in into.name_tags.items()
    }
    for index, (name, place) in enumerate(zip(into.tags, plan.tags.devices, strict=True)):
        column = tags[name] = Column.of(DataType.TEXT, [key[index] or None for key in groups.keys])[groups.codes]
        texts = cells.columns[place]
        if column.valid is not None and pa.types.is_string(texts.type) and (in_quotes := quoted(texts)) is not None:
            column.valid |= flags(in_quotes)  # "" is not null
    return tags


def _add_table_rows(
    batch: Batch,
    into: TargetTable,
    destinations: Sequence[Destination],
    times: Int64Array,
    tags: dict[str, Column],
    values: list[Column],
    rows: Int64Array,
) -> None:
    schema = [into.columns[name] for name in (*tags, *(destination.measurement for destination in destinations))]
    tablet = TableTablet.of(into.database, into.name, schema, times, [*tags.values(), *values])
    targets = (-1,) * len(tags) + tuple(destination.target for destination in destinations)
    batch.add(tablet if len(rows) == len(times) else take_rows(tablet, rows), Origin(rows, targets))


def _add_tablets(
    batch: Batch,
    destinations: Sequence[Destination],
    times: Int64Array,
    columns: dict[tuple[int, ClientType], Column],
    rows: Int64Array,
) -> None:
    """Add tablets of a size that the server accepts, without empty columns."""
    for start in range(0, len(rows), TABLET_ROWS):
        chosen = rows[start : start + TABLET_ROWS]
        is_all = len(chosen) == len(times)
        filled = []
        for destination in destinations:
            column = columns[destination.target, destination.kind]
            column = column if is_all else column[chosen]
            count = len(column) if column.valid is None else int(np.count_nonzero(column.valid))
            batch.counts.stored += count
            if count:
                filled.append((destination, column))
        for first in range(0, len(filled), TABLET_COLUMNS):
            series, values = zip(*filled[first : first + TABLET_COLUMNS], strict=True)
            shape = client_shape(tuple(each.measurement for each in series), tuple(each.kind for each in series))
            batch.tablets.append(Tablet(series[0].device, shape, times if is_all else times[chosen], list(values)))
            batch.origins.append(Origin(chosen, tuple(each.target for each in series)))
