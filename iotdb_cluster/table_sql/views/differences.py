"""Computes the writes and deletes that turn the stored rows of a materialized view into the result of its query.

No cell of the result is ever deleted, so readers see either its old value or its new one.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import cache
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.blocks import Devices, Tablet
from iotdb_cluster.common.columns import Column, Int64Array, RowBatch, concat_rows, pick
from iotdb_cluster.common.cutoffs import Cutoffs
from iotdb_cluster.common.limits import INT64_MIN, MIB
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.schema import PathPattern, split_path
from iotdb_cluster.table_sql.views.analysis import RollupPlan
from iotdb_cluster.table_sql.views.counters import HIDDEN_COLUMNS, KEPT_COLUMN
from iotdb_cluster.tables.arrays import are_identical, to_arrow, to_int64
from iotdb_cluster.tables.catalog import Category, Table
from iotdb_cluster.tables.layout import devices_of_tags, field_series
from iotdb_cluster.tables.rows import stored_shape
from iotdb_cluster.tables.writes.deletes import field_patterns

TABLET_BYTES = 2 * MIB
TABLET_DEVICES_MAX = 5_000
PATTERNS_PER_RANGE = 30  # a delete of another time range costs about as much as this many more patterns
SPLIT_ROWS = (0, 8, 64)  # the candidates for the number of rows up to which a range is deleted window by window
_ALL_SERIES = "*"


class RowDifferences(NamedTuple):
    """The rows to write to a view, and the series to delete in each inclusive time range.

    `reduced_times` has the time of each stored row that the deletes remove or take a value from.
    """

    tablets: list[Tablet]
    deletes: dict[tuple[int, int], list[PathPattern]]
    reduced_times: Int64Array


class _RowKeys:
    """Numbers the rows of a view by device and time. Equal `keys` mean the same row, and keys sort by device first."""

    def __init__(self, view: Table, times: Int64Array, tags: Sequence[Column]) -> None:
        groups, examples = group_rows(tags, len(times))
        self.devices = devices_of_tags(view.storage_path, [tag[examples] for tag in tags], len(examples)).names
        encoded = to_arrow(Column(DataType.INT64, times), ClientType.INT64).dictionary_encode()
        self.times, ranks = np.unique(to_int64(encoded.dictionary), return_inverse=True)
        self.keys = groups * len(self.times) + ranks[to_int64(encoded.indices)]

    def gaps(self, removed: Int64Array, kept: Int64Array, low: int, high: int) -> list[list[int]]:
        """Return (device, first time, last time) ranges that have all removed keys but none of the sorted `kept` ones.

        Devices with equal ranges share one delete. The widest ranges are equal if the same windows vanish for many
        devices, and single windows are equal if the removed rows are scattered. The cheapest mix is chosen.
        """
        if not len(removed):
            return []
        count = len(self.times)
        padded, positions, devices = np.concatenate([[-1], kept, [-1]]), kept.searchsorted(removed), removed // count
        before, after = padded[positions], padded[positions + 1]
        firsts = np.where(before // count == devices, self.times[before % count] + 1, low)
        lasts = np.where(after // count == devices, self.times[after % count] - 1, high)
        widest = np.column_stack([devices, firsts, lasts])
        single = np.column_stack([devices, self.times[removed % count], self.times[removed % count]])
        _, numbers, sizes = np.unique(positions + devices, return_inverse=True, return_counts=True)
        mixes = [np.unique(np.where(sizes[numbers, None] <= rows, single, widest), axis=0) for rows in SPLIT_ROWS]
        gaps: list[list[int]] = min(mixes, key=_delete_cost).tolist()
        return gaps

    def runs(self, removed: Int64Array, window_length: int) -> list[list[int]]:
        """Return (device, first time, last time) ranges that have the sorted removed keys, and no other window."""
        devices, ranks = np.divmod(removed, len(self.times))
        times = self.times[ranks]
        is_apart = (np.diff(devices) > 0) | (np.diff(ranks) > 1) | (np.diff(times).view(np.uint64) > window_length)
        is_first = np.append(True, is_apart)
        runs: list[list[int]] = np.column_stack(
            [devices[is_first], times[is_first], times[np.append(is_apart, True)]]
        ).tolist()
        return runs

    def pattern(self, device: int, series: str) -> PathPattern:
        return PathPattern((*split_path(self.devices[device]), series), below=False)


def _delete_cost(ranges: Int64Array) -> int:
    """Estimate the cost of deleting (device, first time, last time) ranges, in patterns."""
    return len(ranges) + PATTERNS_PER_RANGE * len(np.unique(ranges[:, 1:], axis=0))


def _codes(column: Column, kind: ClientType) -> Int64Array:
    return to_int64(to_arrow(column, kind).dictionary_encode(null_encoding="encode").indices)


def group_rows(tags: Sequence[Column], count: int) -> tuple[Int64Array, Int64Array]:
    """Number the distinct combinations of tags in `count` rows. Return each row's number, and a row for each number."""
    groups: Int64Array = _codes(tags[0], ClientType.STRING) if tags else np.zeros(count, np.int64)
    for tag in tags[1:]:
        groups = _codes(Column(DataType.INT64, groups * count + _codes(tag, ClientType.STRING)), ClientType.INT64)
    examples = np.zeros(int(groups.max()) + 1, np.int64)
    examples[groups] = np.arange(count)
    return groups, examples


def _group_cutoffs(plan: RollupPlan, cutoffs: Cutoffs, rows: RowBatch) -> tuple[Int64Array, list[int]]:
    """Group a view's rows by the source's tags. Return each row's group, and each group's cutoff."""
    tags = [rows.columns[index] for index in plan.tag_columns.values()]
    groups, examples = group_rows(tags, len(rows))
    values = [to_arrow(tag[examples], ClientType.STRING).to_pylist() for tag in tags]
    return groups, list(cutoffs.of_groups(list(plan.tag_columns), zip(*values, strict=True) if tags else [()]))


def with_kept_readings(computed: Sequence[RowBatch]) -> list[RowBatch]:
    """Add `KEPT_COLUMN` to the results of a view's query."""
    flags = (Column(DataType.BOOLEAN, np.ones(len(batch), np.bool_)) for batch in computed)
    return [RowBatch(batch.times, [*batch.columns, flag]) for batch, flag in zip(computed, flags, strict=True)]


class StepPolicy(NamedTuple):
    """Decides which stored rows of a view may have a step that cannot be computed again.

    A missing reading before the `cutoffs` counts as expired, and not as deleted. The windows before `recomputed_before`
    are frozen, so their last readings may have been merged. Rows in the `released` windows give up such steps.
    """

    cutoffs: Cutoffs
    recomputed_before: int = INT64_MIN
    released: tuple[int, int] = (1, 0)


def keep_expired_steps(
    plan: RollupPlan, view: Table, policy: StepPolicy, computed: Sequence[RowBatch], stored: Sequence[RowBatch]
) -> tuple[list[RowBatch], Int64Array]:
    """Return the computed rows, but the stored one where a step began at a lost reading, and the times of those."""
    if plan.counters is None or policy.cutoffs.latest == INT64_MIN or not sum(map(len, stored)):
        return list(computed), np.empty(0, np.int64)
    rows = concat_rows([*computed, *stored])
    columns = dict(zip(view.columns, rows.columns, strict=True))
    earliest, has_first = (np.asarray(columns[column].values) for column in HIDDEN_COLUMNS)
    times = np.asarray(columns[view.time].values)
    keys = _RowKeys(view, times, [columns[tag] for tag in view.tags]).keys
    groups, group_cutoffs = _group_cutoffs(plan, policy.cutoffs, rows)
    is_lost = columns[HIDDEN_COLUMNS[0]].mask() & (earliest < np.array(group_cutoffs, np.int64)[groups])
    is_lost &= (times < policy.released[0]) | (times > policy.released[1])
    is_recomputed = times < policy.recomputed_before
    if (kept := columns.get(KEPT_COLUMN)) is not None:
        is_lost &= is_recomputed | ~(kept.mask() & np.asarray(kept.values))

    count = sum(map(len, computed))
    _, new, old = np.intersect1d(keys[:count], keys[count:], return_indices=True)
    old += count
    # Without its step, a row may no longer pass HAVING. A recomputation deletes no frozen row anyway.
    is_stalled = is_lost & ~is_recomputed & plan.counters.has_having
    is_stalled[:count] = False
    # A reading before a cutoff can still exist, and a late row can have replaced it as the previous one.
    is_stalled[old] = is_lost[old] & has_first[new] & (earliest[new] > earliest[old])
    is_result = is_stalled | (np.arange(len(rows)) < count)
    is_result[new] = ~is_stalled[old]
    if kept is not None:
        flags = Column(DataType.BOOLEAN, np.asarray(kept.values) & ~is_stalled, kept.mask() | is_stalled)
        rows = RowBatch(rows.times, [*rows.columns[:-1], flags])
    return [rows[np.flatnonzero(is_result)]], times[is_stalled]


def keep_frozen_rows(
    plan: RollupPlan, cutoffs: Cutoffs, computed: Sequence[RowBatch], stored: Sequence[RowBatch]
) -> list[RowBatch]:
    """Return the stored rows to which an expired source row can have contributed, and all other computed rows."""
    if not sum(map(len, (*computed, *stored))):
        return []
    rows = concat_rows([*computed, *stored])
    groups, group_cutoffs = _group_cutoffs(plan, cutoffs, rows)
    first_unfrozen = np.array(list(map(cache(plan.windows.first_start_from), group_cutoffs)), np.int64)
    times = rows.columns[[column.category for column in plan.columns].index(Category.TIME)].values
    is_stored = np.arange(len(rows)) >= sum(map(len, computed))
    return [rows[np.flatnonzero((np.asarray(times) < first_unfrozen[groups]) == is_stored)]]


def compare_rows(
    view: Table,
    computed: Sequence[RowBatch],
    stored: Sequence[RowBatch],
    low: int,
    high: int,
    window_length: int | None = None,
    has_all_groups: bool = True,
) -> RowDifferences:
    """Compare the query's rows with the view's in the time range [low, high]. Earlier rows are ignored.

    With a `window_length`, the deletes select only rows that are stored. Otherwise they are fewer and wider.
    Unless the comparison `has_all_groups`, they name each device.
    """
    differences = RowDifferences([], {}, np.empty(0, np.int64))
    if not sum(map(len, (*computed, *stored))):
        return differences
    columns = dict(zip(view.columns, concat_rows([*computed, *stored]).columns, strict=True))
    times = np.asarray(columns[view.time].values)
    rows = _RowKeys(view, times, [columns[tag] for tag in view.tags])
    order = np.argsort(rows.keys, kind="stable")  # a stored row directly follows the computed row with its key
    order = order[times[order] >= low]
    keys, is_computed = rows.keys[order], order < sum(map(len, computed))
    pairs = np.flatnonzero(keys[1:] == keys[:-1])
    is_written, is_removed = is_computed.copy(), ~is_computed
    is_written[pairs] = is_removed[pairs + 1] = False

    def delete(series: str, removed: Int64Array, kept: Int64Array) -> None:
        if not len(removed):
            return
        if window_length is None and has_all_groups:
            deletes = _deletes(view, rows, series, removed, kept, (low, high))
        else:
            runs = rows.gaps(removed, kept, low, high) if window_length is None else rows.runs(removed, window_length)
            deletes = ((first, last, rows.pattern(device, series)) for device, first, last in runs)
        for first, last, pattern in deletes:
            differences.deletes.setdefault((first, last), []).append(pattern)

    delete(_ALL_SERIES, keys[is_removed], keys[is_computed])
    is_reduced = is_removed.copy()
    for field in view.fields if len(pairs) else ():
        column = columns[field]
        new, old = column[order[pairs]], column[order[pairs + 1]]
        is_written[pairs] |= new.mask() & ~(old.mask() & are_identical(new, old))
        nulled = pairs[old.mask() & ~new.mask()]  # writing a null does not overwrite a value
        for series in field_series(field):
            delete(series, keys[nulled], keys[is_computed & column.mask()[order]])
        is_reduced[nulled] = True
    fields = RowBatch(times, [columns[field] for field in view.fields])
    differences.tablets.extend(_tablets(view, rows, fields, order[is_written]))
    return differences._replace(reduced_times=times[order[is_reduced]])


def _deletes(
    view: Table, rows: _RowKeys, series: str, removed: Int64Array, kept: Int64Array, bounds: tuple[int, int]
) -> Iterator[tuple[int, int, PathPattern]]:
    """Yield the time ranges and patterns that delete a series at the removed keys, and at none of the kept ones."""
    windows, kept_windows = removed % len(rows.times), np.unique(kept % len(rows.times))
    is_emptied = ~np.isin(windows, kept_windows)  # one wildcard covers any number of devices
    for _, first, last in rows.gaps(np.unique(windows[is_emptied]), kept_windows, *bounds):
        yield from ((first, last, pattern) for pattern in field_patterns(view, series))
    for device, first, last in rows.gaps(removed[~is_emptied], kept, *bounds):
        yield first, last, rows.pattern(device, series)


def _tablets(view: Table, rows: _RowKeys, fields: RowBatch, written: Int64Array) -> Iterator[Tablet]:
    """Yield tablets with the `written` rows of `fields`. They are ordered by device."""
    shape, devices = stored_shape(view.fields), rows.keys[written] // len(rows.times)
    start, rows_max = 0, max(1, TABLET_BYTES * len(fields) // fields.nbytes)
    while start < len(written):
        stop = min(start + rows_max, int(devices.searchsorted(devices[start] + TABLET_DEVICES_MAX)))
        batch, is_first = fields[written[start:stop]], np.diff(devices[start:stop], prepend=-1) > 0
        names = pick(rows.devices, devices[start:stop][is_first])
        index = None if len(names) in (1, len(batch)) else (is_first.cumsum() - 1).astype(np.int32)
        marker = Column(DataType.BOOLEAN, np.ones(len(batch), np.bool_))
        yield Tablet(Devices(names, index), shape, batch.times, [*batch.columns, marker])
        start = stop
