"""ORDER BY TIME with LIMIT and ALIGN BY DEVICE: reads growing time ranges from one end until there are enough rows.

The ranges are disjoint and each is sorted completely, so estimates only affect the cost, never the result.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import numpy as np

from iotdb_cluster.common.columns import Int64Array, RowBatch
from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.common.time_ranges import Intervals
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query.aggregation.device_states import StatesByKind, states_bytes
from iotdb_cluster.query.budget import scale_to_budget
from iotdb_cluster.query.devices.series_reads import without_rounding
from iotdb_cluster.query.devices.sets import DeviceSelection
from iotdb_cluster.query.operators.basic import Operator
from iotdb_cluster.query.operators.sorting import Sort, SortKey
from iotdb_cluster.query.planner.device_chunks import RowDemand
from iotdb_cluster.query.planner.device_plans import SetPlan
from iotdb_cluster.query.planner.last_rows import CHUNK_SERIES_MAX, CHUNK_TEXT_BYTES
from iotdb_cluster.query.planner.matching import CHUNK_DEVICES_MAX
from iotdb_cluster.query.requests import AggregateOutput, DevicePart, Latest, Needs, Steps

GROWTH = 8  # factor by which the time range grows from one read to the next
TEXT_DEVICES_FIRST = tunable(8, tests=(1,))  # devices in the first read of strings, whose length is still unknown

type SelectionReader = Callable[[DeviceSelection, RowDemand], Operator]
"""A function that returns an operator for the demanded rows of a selection, device by device."""


class _SortedRanges(Operator):
    """Returns the first `limit` rows by reading and sorting one time range after another. `keys[0]` is the time."""

    def __init__(self, read: SelectionReader, selection: DeviceSelection, keys: Sequence[SortKey], limit: int) -> None:
        self._read, self._selection, self._keys = read, selection, keys
        self._descending, self._missing = keys[0].descending, limit
        self._unrestricted = read(selection, RowDemand(windows=(0, 0)))  # never pulled; EXPLAIN shows it
        self._current: Operator | None = None
        self.types = self._unrestricted.types

    def details(self) -> list[str]:
        return [f"{'newest' if self._descending else 'oldest'} first, stops after {self._missing} rows"]

    def _next_range(self) -> Steps[Operator | None]:
        raise NotImplementedError

    def pull(self) -> Steps[RowBatch | None]:
        while self._missing > 0:
            if self._current is None:
                if (source := (yield from self._next_range())) is None:
                    break
                self._current = Sort(source, self._keys, self._missing)
            if (rows := (yield from self._current.pull())) is not None:
                self._missing -= len(rows)
                return rows
            yield from self._current.close()
            self._current = None
        yield from self.close()
        return None

    def close(self) -> Steps[None]:
        self._missing, current, self._current = 0, self._current, None
        if current is not None:
            yield from current.close()


class WindowsInTimeOrder(_SortedRanges):
    """Returns the first rows of a window aggregation in time order. Only HAVING can make a second range necessary."""

    def __init__(
        self, read: SelectionReader, selection: DeviceSelection, keys: Sequence[SortKey], limit: int, windows: int
    ) -> None:
        super().__init__(read, selection, keys, limit)
        self._windows, self._done = windows, 0

    def _next_range(self) -> Steps[Operator | None]:
        yield from ()
        first = self._done
        self._done = min(GROWTH * first or -(-self._missing // len(self._selection)), self._windows)
        if first == self._done:
            return None
        return self._read(self._selection, RowDemand(self._descending, windows=(first, self._done)))


class RowsInTimeOrder(_SortedRanges):
    """Returns the first raw rows of many devices in time order, reading only the ranges that can contain them.

    A *rank* is a timestamp, or its bitwise complement in descending order, so that ranks ascend in either direction.
    """

    def __init__(
        self,
        read: SelectionReader,
        selection: DeviceSelection,
        keys: Sequence[SortKey],
        limit: int,
        plans: Mapping[int, SetPlan],
        intervals: Intervals,
    ) -> None:
        super().__init__(read, selection, keys, limit)
        self._measurements = {number: plan.template.measurements for number, plan in plans.items()}
        self._next_rank, self._last_rank = self._convert(intervals[0][0], intervals[-1][1])  # the unread ranks
        self._lowest_ranks = np.zeros(0, np.int64)  # by device: a lower bound for the ranks of its unread rows
        self._width = 0
        self._missing_before = limit  # rows that were missing when the previous range began

    def _convert(self, low: int, high: int) -> tuple[int, int]:
        """Convert a range of timestamps to ranks, which ascend in the query's sort direction, or the reverse."""
        return (~high, ~low) if self._descending else (low, high)

    def _next_range(self) -> Steps[Operator | None]:
        if self._next_rank > self._last_rank:
            return None
        if self._missing == self._missing_before:  # at the start and after an empty range: skip to the next row
            positions, self._lowest_ranks = yield from self._first_ranks(self._selection, self._next_rank)
            if not len(positions):
                return None
            self._selection, self._next_rank = self._selection.take(positions), int(self._lowest_ranks.min())
        low, self._missing_before = self._next_rank, self._missing
        sufficient_rank = self._last_rank
        if not self._width and self._missing <= len(self._lowest_ranks):  # one row per device may be enough
            sufficient_rank = int(np.partition(self._lowest_ranks, self._missing - 1)[self._missing - 1])
        if self._width > 1:
            self._width *= GROWTH
        else:
            self._width = 1 if sufficient_rank == low else (yield from self._estimate_width())
        high = min(low + self._width - 1, sufficient_rank)
        self._next_rank = high + 1
        # The times of one device are distinct, so only its first rows can be in the result.
        demand = RowDemand(self._descending, per_device=self._missing, span=self._convert(low, high))
        return self._read(self._selection.take(np.flatnonzero(self._lowest_ranks <= high)), demand)

    def _estimate_width(self) -> Steps[int]:
        """Estimate how long a time range must be read to reach the LIMIT, from the first device's sampling interval."""
        first_device = self._selection.take(self._lowest_ranks.argmin(axis=0, keepdims=True))
        first = int(self._lowest_ranks.min())
        _, following = yield from self._first_ranks(first_device, first + 1)
        second = following[0] if len(following) else np.sort(self._lowest_ranks)[len(self._lowest_ranks) // 2]
        return max(1, int(second) - first) * (2 + 3 * self._missing // (2 * len(self._selection)))

    def _first_ranks(self, selection: DeviceSelection, low: int) -> Steps[tuple[Int64Array, Int64Array]]:
        """Find each device's first row at or after `low`. Return the positions of devices with one, and its time.

        Both `low` and the returned times are ranks; see `_convert`.
        """
        ranks, present = np.full(len(selection), INT64_MAX), np.zeros(len(selection), np.bool_)
        sets = self._measurements.values()
        size_max = max(1, min(CHUNK_DEVICES_MAX, scale_to_budget(CHUNK_SERIES_MAX) // max(map(len, sets))))
        has_text = any(item.type is DataType.TEXT for measurements in sets for item in measurements)
        first, size = 0, min(TEXT_DEVICES_FIRST, size_max) if has_text else size_max
        while first < len(selection):
            chunk = selection.by_set(first, first + size)
            parts = without_rounding([self._part(selection, *members) for members in chunk])
            times = self._convert(low, self._last_rank)
            response: StatesByKind = yield Latest(parts, *times, earliest=not self._descending)
            for states in response.values():
                devices, state = states.keys % len(selection), states.partials
                np.minimum.at(ranks, devices, ~state.last_time if self._descending else state.first_time)
                present[devices] = True
            response_bytes = sum(map(states_bytes, response, response.values()))
            fitting = size * scale_to_budget(CHUNK_TEXT_BYTES) // (1 + response_bytes)
            first, size = first + size, max(1, min(size_max, GROWTH * size, fitting))
        return np.flatnonzero(present), ranks[present]

    def _part(self, selection: DeviceSelection, set_number: int, positions: Int64Array) -> DevicePart:
        measurement_set, measurements = selection.sets[set_number], self._measurements[set_number]
        outputs = tuple(
            AggregateOutput(index, Needs.ENDS, index * len(selection)) for index in range(len(measurements))
        )
        names, groups = selection.names(positions), positions.tolist()
        database = measurement_set.database_id, measurement_set.visible_from
        return DevicePart(*database, names, measurements, outputs=outputs, groups=groups)
