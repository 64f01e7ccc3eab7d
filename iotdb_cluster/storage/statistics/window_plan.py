"""The windows of an aggregation over stored series, and the states that have been computed for them."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Self

from iotdb_cluster.common.columns import Array, BoolArray, Column, Int64Array, Values
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage.statistics.blocks import block_states, blocks_suffice, inexact_blocks
from iotdb_cluster.storage.statistics.states import Needs, States, window_states
from iotdb_cluster.storage.statistics.sums import round_column


@dataclass(frozen=True, slots=True)
class SeriesWindowPlan:
    """The non-empty time windows of an aggregation, and the statistics to compute for them."""

    kind: DataType
    starts: Int64Array
    ends: Int64Array  # inclusive
    numbers: Int64Array  # index of each window among all, including the empty ones
    needs: Needs
    decimals: int | None
    uses_blocks: bool

    @classmethod
    def of(cls, kind: DataType, starts: Int64Array, ends: Int64Array, needs: Needs, decimals: int | None) -> Self:
        (numbers,) = (ends >= starts).nonzero()
        if len(numbers) < len(starts):
            starts, ends = starts[numbers], ends[numbers]
        return cls(kind, starts, ends, numbers, needs, decimals, blocks_suffice(kind, needs, decimals))

    def windows_of(self, blocks: Array) -> tuple[Int64Array, BoolArray, BoolArray]:
        """Match statistics blocks to windows.

        Returns each block's first window, whether it overlaps any window, and whether it can replace its points.
        """
        first, last = blocks["first_time"], blocks["last_time"]
        window = self.ends.searchsorted(first, "left")
        overlaps = window < self.starts.searchsorted(last, "right")
        usable = (self.starts.take(window, mode="clip") <= first) & (self.ends.take(window, mode="clip") >= last)
        inexact = inexact_blocks(self.kind, self.needs, blocks)
        return window, overlaps, usable if inexact is None else usable & ~inexact


@dataclass(slots=True)
class WindowStateCollector:
    """Collects aggregation states, keyed by `first_key` + window, so that they can be merged in one pass."""

    first_key: int | Int64Array = 0  # key of window 0 for the series that is added next
    states: list[States] = field(default_factory=list)

    def add_blocks(self, plan: SeriesWindowPlan, blocks: Array, windows: Int64Array) -> None:
        """Add statistics blocks, each of which is inside its window."""
        if len(blocks):
            keys = plan.numbers[windows] + self.first_key
            self.states.append(States(keys, block_states(plan.kind, blocks, plan.needs, plan.decimals)))

    def add_points(
        self,
        plan: SeriesWindowPlan,
        times: Int64Array,
        values: Values,
        ranges: tuple[Int64Array, Int64Array, Int64Array],
    ) -> None:
        """Aggregate ascending points by `ranges`: ascending, disjoint (starts, inclusive ends, window indexes)."""
        starts, ends, windows = ranges
        column = round_column(Column(plan.kind, values), plan.decimals if plan.needs else None)
        states = window_states(times, column, starts, ends, plan.needs)
        self.states.append(States(plan.numbers[windows[states.keys]] + self.first_key, states.partials))
