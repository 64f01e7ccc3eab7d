"""Aggregations over groups of neighbouring rows: VARIATION, SESSION, CONDITION and COUNT."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Any, Protocol

import numpy as np

from iotdb_cluster.common.columns import Array, Column, Int64Array, RowBatch, TextColumn
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query.budget import Reservation
from iotdb_cluster.query.expressions.arithmetic import compare
from iotdb_cluster.query.expressions.values import CompiledValue, compute_all, doubles
from iotdb_cluster.query.functions.accumulators import Accumulator
from iotdb_cluster.query.functions.aggregates import AggregateCall
from iotdb_cluster.query.operators.basic import Operator
from iotdb_cluster.query.operators.sorting import collect_rows
from iotdb_cluster.query.operators.sources import CompiledCondition, frame_of, leaf_rows
from iotdb_cluster.query.requests import Steps
from iotdb_cluster.runtime.cancellation import interruption_point
from iotdb_cluster.sql.ast.queries import ByCondition, ByCount, BySession, ByVariation

DROPPED = -1
ROW_WORK_BYTES = 100  # working memory to assign one row to its group and fold it
_LOOK_AHEAD = 64  # rows that are compared with a group's first key at once; doubles while all of them match


class GroupingRule(Protocol):
    """A GROUP BY rule that assigns consecutive rows to groups. It receives batches in time order."""

    symmetric: bool  # whether it finds the same groups from the last row backwards

    def assign(self, times: Int64Array, key: Column | None) -> Int64Array:
        """Return each row's group number, or DROPPED. The numbers ascend across batches."""
        ...

    def keeps(self, sizes: Int64Array) -> Array:
        """Return a mask of the groups that appear in the result, given their row counts."""
        ...


class _BySession:
    symmetric = True

    def __init__(self, rule: BySession) -> None:
        self._gap = rule.gap.total
        self._group = 0
        self._last_time: int | None = None

    def assign(self, times: Int64Array, key: Column | None) -> Int64Array:
        del key
        before = times[0] if self._last_time is None else self._last_time
        groups: Int64Array = self._group + np.cumsum(np.diff(times, prepend=before) > self._gap)
        self._group, self._last_time = int(groups[-1]), int(times[-1])
        return groups

    def keeps(self, sizes: Int64Array) -> Array:
        return sizes > 0


class _ByCount:
    symmetric = False

    def __init__(self, rule: ByCount) -> None:
        self._size, self._ignore_null = rule.size, rule.ignore_null
        self._seen = 0

    def assign(self, times: Int64Array, key: Column | None) -> Int64Array:
        counted = np.ones(len(times), np.bool_) if key is None or not self._ignore_null else key.mask()
        number = self._seen + np.cumsum(counted) - 1
        self._seen += int(np.count_nonzero(counted))
        return np.where(counted, number // self._size, DROPPED)

    def keeps(self, sizes: Int64Array) -> Array:
        is_full: Array = sizes == self._size
        return is_full


class _ByCondition:
    symmetric = True

    def __init__(self, rule: ByCondition) -> None:
        self._rule = rule
        self._group, self._inside = 0, False

    def assign(self, times: Int64Array, key: Column | None) -> Int64Array:
        assigned = np.full(len(times), DROPPED)
        if key is None:
            return assigned
        present = key.mask()
        true = present & np.asarray(key.values)
        considered = np.flatnonzero(present) if self._rule.ignore_null else np.arange(len(times))
        matches = true[considered]
        if not len(considered):
            return assigned
        begins = matches & ~np.concatenate(([self._inside], matches[:-1]))
        groups = self._group + np.cumsum(begins)
        assigned[considered[matches]] = groups[matches]
        self._group, self._inside = int(groups[-1]), bool(matches[-1])
        return assigned

    def keeps(self, sizes: Int64Array) -> Array:
        threshold = Column(DataType.INT64, np.full(len(sizes), self._rule.keep))
        matches = compare(self._rule.op, Column(DataType.INT64, sizes), threshold)
        is_kept: Array = np.asarray(matches.values) & (sizes > 0)
        return is_kept


class _ByVariation:
    """Starts a new group when the key differs from the group's first by more than `delta`. Null is a distinct key."""

    def __init__(self, rule: ByVariation) -> None:
        self._delta, self._ignore_null = rule.delta, rule.ignore_null
        self.symmetric = not rule.delta
        self._group = -1
        self._first_key: Any = None  # the open group's first key; None for null

    def assign(self, times: Int64Array, key: Column | None) -> Int64Array:
        assigned = np.full(len(times), DROPPED)
        if key is None:
            return assigned
        present = key.mask()
        considered = np.flatnonzero(present) if self._ignore_null else np.arange(len(times))
        if not len(considered):
            return assigned
        cells, has_key = key[considered], present[considered]
        exact = isinstance(cells.values, TextColumn) or cells.type is DataType.BOOLEAN or not self._delta
        assigned[considered] = (
            self._group_equal_keys(cells) if exact else self._group_within_delta(doubles(cells), has_key)
        )
        return assigned

    def _group_equal_keys(self, cells: Column) -> Int64Array:
        values = cells.tolist()
        begins = [self._group < 0 or values[0] != self._first_key, *(a != b for a, b in pairwise(values))]
        groups: Int64Array = self._group + np.cumsum(begins)
        self._group, self._first_key = int(groups[-1]), values[-1]
        return groups

    def _group_within_delta(self, numbers: Array, has_key: Array) -> Int64Array:
        assigned = np.empty(len(numbers), np.int64)
        row = 0
        while row < len(numbers):
            interruption_point()
            first = slice(row, row + 1)
            starts_group = self._group < 0 or not self._is_within_delta(numbers[first], has_key[first])[0]
            if starts_group:
                self._group += 1
                self._first_key = float(numbers[row]) if has_key[row] else None
            length = _LOOK_AHEAD
            while True:
                matches = self._is_within_delta(numbers[row : row + length], has_key[row : row + length])
                matches[0] |= starts_group  # NaN and infinity are not within any distance of themselves
                stop = len(matches) if matches.all() else int(np.argmin(matches))
                if stop < len(matches) or row + length >= len(numbers):
                    break
                length *= 2
            assigned[row : row + stop] = self._group
            row += stop
        return assigned

    def _is_within_delta(self, numbers: Array, has_key: Array) -> Array:
        if self._first_key is None:
            return ~has_key
        with np.errstate(invalid="ignore", over="ignore"):  # a distance of NaN or infinity is not within it
            matches: Array = has_key & (np.abs(numbers - self._first_key) <= self._delta)
        return matches

    def keeps(self, sizes: Int64Array) -> Array:
        return sizes > 0


class _FromNewest:
    """Applies a grouping rule from the newest row backwards, for descending queries. It needs all rows at once."""

    symmetric = False

    def __init__(self, rule: GroupingRule) -> None:
        self._rule = rule
        self.keeps = rule.keeps

    def assign(self, times: Int64Array, key: Column | None) -> Int64Array:
        reverse = np.arange(len(times) - 1, -1, -1)
        groups = self._rule.assign(~times[reverse], None if key is None else key[reverse])[reverse]
        return np.where(groups == DROPPED, DROPPED, groups.max() - groups)


def rule_of(grouping: ByVariation | BySession | ByCondition | ByCount) -> GroupingRule:
    match grouping:
        case BySession():
            return _BySession(grouping)
        case ByCount():
            return _ByCount(grouping)
        case ByCondition():
            return _ByCondition(grouping)
    return _ByVariation(grouping)


class GroupRows(Operator):
    """Aggregates groups of consecutive rows. A result row has its group's first time, and the last in column 0."""

    def __init__(
        self, calls: Sequence[AggregateCall], rule: GroupingRule, key: CompiledValue | None,
        condition: CompiledCondition, *, from_newest: bool = False,
    ) -> None:  # fmt: skip
        self.types = (DataType.INT64, *(call.kind.type for call in calls))
        self._calls, self._key = tuple(calls), key
        self._needs_all_rows = from_newest and not rule.symmetric
        self._rule: GroupingRule = _FromNewest(rule) if self._needs_all_rows else rule
        self._accumulators = [Accumulator(call) for call in calls]
        leaves = [leaf for call in calls for leaf in call.leaves] + list(key.leaves if key is not None else ())
        self._leaves, self._source = leaf_rows(tuple(dict.fromkeys(leaves)), condition)
        self._groups = np.zeros((4, 0), np.int64)  # of each unfinished group: number, rows, first and last time
        self._done = False

    def pull(self) -> Steps[RowBatch | None]:
        while not self._done:
            with Reservation("groups in descending order") as reservation:
                rows = yield from (
                    collect_rows(self._source, reservation) if self._needs_all_rows else self._source.pull()
                )
                self._done = rows is None or self._needs_all_rows
                if rows is not None:
                    if self._needs_all_rows:
                        reservation.add(ROW_WORK_BYTES * len(rows))
                    self._add(rows)
                complete = self._groups.shape[1] - (0 if self._done else 1)
                if complete > 0 and len(result := self._finish_groups(complete)):
                    return result
        return None

    def _add(self, rows: RowBatch) -> None:
        frame = frame_of(self._leaves, rows)
        groups = self._rule.assign(rows.times, None if self._key is None else self._key.compute(frame))
        kept = groups != DROPPED
        if not kept.any():
            return
        times, groups = rows.times[kept], groups[kept]
        begin = np.flatnonzero(np.concatenate(([True], groups[1:] != groups[:-1])))
        end = np.append(begin[1:], len(groups))
        numbers, starts, ends = groups[begin], times[begin], times[end - 1]
        for call, accumulator in zip(self._calls, self._accumulators, strict=True):
            columns = compute_all([argument.compute for argument in call.arguments], frame)
            accumulator.add(times, [column[kept] for column in columns], starts, ends, numbers)
        added, earlier = np.stack([numbers, end - begin, starts, ends]), self._groups
        if earlier.shape[1] and earlier[0, -1] == numbers[0]:  # the open group continues
            added[1, 0] += earlier[1, -1]
            added[2, 0] = earlier[2, -1]
            earlier = earlier[:, :-1]
        self._groups = np.concatenate([earlier, added], axis=1)

    def _finish_groups(self, count: int) -> RowBatch:
        """Remove the first `count` groups, and return the result rows of those that the rule keeps."""
        (numbers, sizes, starts, ends), self._groups = self._groups[:, :count], self._groups[:, count:].copy()
        columns = [accumulator.fold.finish(accumulator.take(numbers)) for accumulator in self._accumulators]
        rows = RowBatch(starts, [Column(DataType.INT64, ends), *columns])
        kept = self._rule.keeps(sizes)
        return rows if kept.all() else rows[kept]

    def close(self) -> Steps[None]:
        self._done = True
        yield from self._source.close()
