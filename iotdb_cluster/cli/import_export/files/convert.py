"""Converts a part of a file to tablets, column by column, and accounts for every value in it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import NamedTuple

import numpy as np
import pyarrow.compute as pc

from iotdb_cluster.cli.import_export.files.cells import typed_cells
from iotdb_cluster.cli.import_export.files.counts import Counts
from iotdb_cluster.cli.import_export.files.plan import Destination, Known, Plan
from iotdb_cluster.cli.import_export.files.records import Cells, unmarked
from iotdb_cluster.cli.import_export.files.tables import Part
from iotdb_cluster.cli.import_export.files.tags import Groups, group_rows
from iotdb_cluster.cli.import_export.files.values import flags, trimmed
from iotdb_cluster.common.columns import BoolArray, ClientType, Column, Int64Array, Tablet, client_shape
from iotdb_cluster.common.errors import check
from iotdb_cluster.common.limits import INSERTED_TIME_MS_MAX
from iotdb_cluster.common.precision import PER_MS
from iotdb_cluster.sql.names import shown_path

TABLET_ROWS = 250_000
TABLET_COLUMNS = 1_000
REASON_CELL_CHARS_MAX = 200
# The values of a part that a later value replaces: row numbers, by target number.
Replaced = dict[int, Int64Array]


class Refusal(NamedTuple):
    """A record of which at least one value is not stored."""

    line: int
    reason: str
    record: str


class Origin(NamedTuple):
    """Where the values of a tablet come from: its rows in the part, and the target of each column."""

    rows: Int64Array
    targets: tuple[int, ...]


@dataclass(slots=True)
class Batch:
    """The tablets of a part. `counts.stored` assumes that the server accepts them; `reject` corrects it."""

    part: Part
    cells: Cells
    is_refused: BoolArray
    rows: int = 0  # that are not blank
    counts: Counts = field(default_factory=Counts)
    tablets: list[Tablet] = field(default_factory=list)
    origins: list[Origin] = field(default_factory=list)
    _refusals: dict[int, Refusal] = field(default_factory=dict)

    @property
    def refused(self) -> list[Refusal]:
        """The refused records in the order of the file, each with its first reason."""
        return sorted((self._refusals[record] for record in sorted(self._refusals)), key=lambda refusal: refusal.line)

    def refuse_record(self, record: int, reason: str) -> None:
        line, text = self.part.record(record)
        self._refusals[record] = Refusal(line, f"Line '{line}'{reason}", text)

    def refuse_rows(self, rows: Int64Array, reason: Callable[[int], str]) -> None:
        """`reason` gives the text that follows the line number, for a row."""
        for row in rows[~self.is_refused[rows]].tolist():
            self.refuse_record(self.cells.record_of(row), reason(row))
        self.is_refused[rows] = True

    def reject(self, tablet: int, rows: Int64Array, reason: str) -> None:
        """Record that the server permanently rejected these non-null values of a tablet."""
        self.counts.stored -= len(rows)
        self.counts.rejected += len(rows)
        self.refuse_rows(self.origins[tablet].rows[rows], lambda _: f": {reason}")


def converted(plan: Plan, part: Part, known: Known, replaced: Replaced | None = None) -> Batch:
    """Convert a part. A row with an invalid time, tag or value is refused as a whole."""
    cells = part.cells(plan.layout.width)
    batch = Batch(part, cells, np.zeros(len(cells.columns[0]), np.bool_))
    groups = group_rows(cells, plan.tags.places, formulas=plan.formulas)
    times, has_time, _ = plan.clock.read(cells, groups, plan.positions.get(part.line, {}))
    present = np.ones(len(times), np.bool_) if has_time.all() else ~blank_rows(cells)
    refuse_times(plan, batch, times, has_time, present)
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
    for target, rows in (replaced or {}).items():
        _drop_replaced(batch, columns, target, rows[kept[rows] & filled[target][rows]])
    order = np.flatnonzero(kept)
    if len(routes) > 1:
        order = order[np.argsort(groups.codes[order], kind="stable")]
    bounds = np.flatnonzero(np.diff(groups.codes[order], prepend=-1, append=-1)).tolist()
    for start, stop in pairwise(bounds):
        by_device: dict[str, list[Destination]] = {}
        for destination in routes[groups.codes[order[start]]] or ():
            by_device.setdefault(destination.device, []).append(destination)
        for destinations in by_device.values():
            _add_tablets(batch, destinations, times, columns, order[start:stop])
    check(
        batch.counts.is_balanced, "the value counts from line %d onward are inconsistent: %s", part.line, batch.counts
    )
    return batch


def blank_rows(cells: Cells) -> BoolArray:
    """Find rows in which every cell is empty, as spreadsheets leave them below a table."""
    blank = np.ones(len(cells.columns[0]), np.bool_)
    for column in cells.columns:
        blank &= ~flags(pc.not_equal(trimmed(column), ""))
    return blank


def cell_texts(column: object) -> Callable[[int], str]:
    """Return a function that gives a cell as one short line for a message."""
    texts = unmarked(column)
    return lambda row: repr((texts[row].as_py() or "")[:REASON_CELL_CHARS_MAX])


def refuse_times(plan: Plan, batch: Batch, times: Int64Array, has_time: BoolArray, present: BoolArray) -> None:
    # The server would reject a whole tablet for one time beyond its limit.
    is_late = has_time & (times > min(INSERTED_TIME_MS_MAX * PER_MS[plan.clock.rule.precision], np.iinfo(np.int64).max))
    rows = np.flatnonzero((~has_time & present) | is_late)
    if len(rows):
        text, title = cell_texts(plan.clock.columns.texts(batch.cells)), " ".join(plan.clock.columns.names)
        problems = "is not a time", "is later than the server accepts (the year 2286)"
        batch.refuse_rows(rows, lambda row: f", column '{title}': {text(row)} {problems[int(is_late[row])]}")


def _columns(
    plan: Plan, batch: Batch, groups: Groups, routes: Sequence[list[Destination] | None], untagged: BoolArray
) -> tuple[dict[tuple[int, ClientType], Column], list[BoolArray]]:
    """Convert each target to every type that its series have. Also return which of its cells are not empty."""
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
            batch.refuse_rows(np.flatnonzero(wrong), _conversion_reason(cell_texts(cells), groups, destinations))
        columns[index, kind] = column
        filled[index] |= is_filled
    return columns, filled


def _conversion_reason(
    text: Callable[[int], str], groups: Groups, destinations: dict[int, Destination]
) -> Callable[[int], str]:
    def reason(row: int) -> str:
        _, device, measurement, kind = destinations[int(groups.codes[row])]
        return f", column '{shown_path(f'{device}.{measurement}')}': {text(row)} can't convert to '{kind.name}'"

    return reason


def _count(plan: Plan, batch: Batch, present: BoolArray, filled: Sequence[BoolArray]) -> None:
    """Count everything but the stored values, which are counted in the tablets."""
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
        batch.refuse_record(record, f": {reason}")
        counts.read += max(1, fields - other_columns)
        counts.rejected += max(1, fields - other_columns)


def _drop_replaced(batch: Batch, columns: dict[tuple[int, ClientType], Column], target: int, rows: Int64Array) -> None:
    batch.counts.excluded += len(rows)
    for (index, _), column in columns.items():
        if index == target:
            column.valid = column.mask().copy()
            column.valid[rows] = False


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
