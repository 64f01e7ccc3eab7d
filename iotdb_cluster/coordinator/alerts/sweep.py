"""Computes the spans of some devices in a changed time range. Importing this module loads Arrow."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from iotdb_cluster.alerts.devices import DeviceGroup
from iotdb_cluster.alerts.spans import OPEN, TIME_MAX, EpisodeRules, Readings, Spans, joined, no_spans
from iotdb_cluster.common.columns import BoolArray, Int64Array
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.coordinator.alerts.readings import READ_BYTES_MAX, EvaluatedRows, ReadingSource
from iotdb_cluster.coordinator.alerts.retirements import RetiredDevices
from iotdb_cluster.runtime.world import Pool, Workers
from iotdb_cluster.tables.catalog import Exemption

SHRINKING = 4  # divides the length of a read that has too many rows
GROWTH = 8  # of the time ranges that are read after the changed one
SHORT_TIME_MS = tunable(600_000, tests=(10_000,))  # of an `Evaluation`
ROOM_BYTES_PER_ROW = 128  # a read that leaves this much is small; after `SHRINKING` such reads, the next is longer


@dataclass(frozen=True, slots=True)
class Evaluation:
    """What all devices are evaluated with in one round. Only the readings in [first, last] count.

    Most spans that are open at the end of a change end within the `short_time` after it.
    """

    workers: Workers
    source: ReadingSource
    rules: EpisodeRules
    first: int
    last: int
    short_time: int
    retirements: Sequence[Exemption] = ()
    has_expired_rows: bool = False


class Change(NamedTuple):
    """A time range in which readings may have changed. With `has_removals`, some may be gone.

    If it `knows_short_spans`, the known spans at `low` include those that are no episodes. A fill goes on up to
    `filled_until`, so a known span that ends by then can be removed before the readings after it are evaluated.
    """

    low: int
    high: int
    has_removals: bool = False
    knows_short_spans: bool = False
    filled_until: int = -TIME_MAX


class Limits(NamedTuple):
    """The numbers of readings and of ended spans at which a sweep ends its change with the current read."""

    rows: int
    spans: int


class SweepResult(NamedTuple):
    """The `new` spans that replace the `old` ones. The `lowered` ones have lost their worst value."""

    old: Spans
    new: Spans
    lowered: Spans


class Sweep:
    """Evaluates a group of devices from the start of a change, until each one's state is what it was before.

    `known` are their spans that overlap the change. `later(low, high)` returns those that start in the beginning of a
    later range, and the last time of that beginning. The `limits` can shorten the sweep's `change`, and `row_count` is
    the number of readings in that.
    """

    def __init__(
        self,
        evaluation: Evaluation,
        group: DeviceGroup,
        change: Change,
        known: Spans,
        later: Callable[[int, int], Awaitable[tuple[Spans, int]]],
        limits: Limits | None = None,
    ) -> None:
        self._evaluation = evaluation
        self._rules = evaluation.rules
        self._group = group
        self.change = change
        self._limits = limits
        self.row_count = 0
        self._known = known
        self._later = later
        self._state = no_spans()  # the open spans
        self._ended: list[Spans] = []
        self._retired = RetiredDevices((), group)
        self._has_removals = np.full(len(group), change.has_removals)
        # Whether a field's last value may be another than before the change, although its next rows are the same.
        self._carries_change = self._has_removals & evaluation.source.carries_values

    async def _work(self, function: Callable[..., None], *arguments: object) -> None:
        await self._evaluation.workers.run(function, *arguments, pool=Pool.LONG)

    async def run(self) -> SweepResult:
        change, rules = self.change, self._rules
        await self._work(self._find_retired)
        covering = self._known[self._known["start"] < change.low]
        covering = covering[np.argsort(covering["start"], kind="stable")]
        covering = covering[np.unique(covering["position"], return_index=True)[1]]
        lookback_rows = 0
        if rules.is_silence or not change.knows_short_spans:
            first = max(rules.lookback(change.low), self._evaluation.first)
            async for _, row_count in self._reads(~self._flags(covering), first, change.low - 1):
                self._ended.clear()
                lookback_rows += row_count
        self._state = joined([self._state, _resumed(covering, change.low)])

        await self._read_change(lookback_rows)
        replaced_until = await self._follow()
        if rules.is_silence and self.change.high < self._evaluation.last:
            replaced_until[:] = self.change.high
        return await self._evaluation.workers.run(self._result, covering, replaced_until, pool=Pool.LONG)

    async def _read_change(self, rows_min: int) -> None:
        """Read the change up to the limits. With fewer rows than its look-back, most of the work would be repeated."""
        async for last, row_count in self._reads(np.ones(len(self._group), np.bool_), *self.change[:2]):
            self.row_count += row_count
            if self._limits is None or last == self.change.high:
                continue
            rows_max, spans_max = self._limits
            if self.row_count >= max(rows_max, rows_min) or sum(map(len, self._ended)) >= spans_max:
                self.change = self.change._replace(high=last)
                self._known = self._known[self._known["start"] <= last]
                return

    async def _follow(self) -> Int64Array:
        """Read on after the change, and return for each device the last start of a span that the sweep decides."""
        rules, last = self._rules, self._evaluation.last
        is_unsettled = np.ones(len(self._group), np.bool_)
        replaced_until = np.full(len(self._group), TIME_MAX)
        reached = self.change.high
        length = max(rules.delay, min(self._evaluation.short_time, reached + 1 - self.change.low))
        if reached < last:
            self._settle(reached, is_unsettled, replaced_until)
        while reached < last and is_unsettled.any():
            low, high, length = reached + 1, min(last, reached + length), GROWTH * length
            if not rules.is_silence:
                later, high = await self._later(low, high)
                self._known = joined([self._known, later[is_unsettled[later["position"]]]])
            carried_change = self._carries_change.copy()
            async for reached, _ in self._reads(is_unsettled, low, high):
                if reached < last:
                    self._settle_before_spans(is_unsettled & ~carried_change, low, is_unsettled, replaced_until)
                    self._settle(reached, is_unsettled, replaced_until)
                low, carried_change = reached + 1, self._carries_change.copy()
        return replaced_until

    def _flags(self, spans: Spans) -> BoolArray:
        """Return which devices have any of these spans."""
        flags = np.zeros(len(self._group), np.bool_)
        flags[spans["position"]] = True
        return flags

    def _find_retired(self) -> None:
        self._retired = RetiredDevices(self._evaluation.retirements, self._group)

    async def _reads(self, is_wanted: BoolArray, low: int, high: int) -> AsyncIterator[tuple[int, int]]:
        """Advance some devices through a time range in parts that fit in memory. Yield each one's end and size."""
        source, length = self._evaluation.source, high + 1 - low
        small_reads = 0
        while low <= high and is_wanted.any():
            last = min(high, low + length - 1)
            if (rows := await source.read(self._group, is_wanted, low, last)) is None:
                length = max(1, (last + 1 - low) // SHRINKING)
                small_reads = 0
                continue
            visible = min(last, source.hidden_from - 1)
            lasting = self._known if self._evaluation.has_expired_rows and not self.change.has_removals else no_spans()
            resumptions = await self._retired.resumptions(source, is_wanted, low, visible, lasting)
            # A retirement waits for the hidden windows before it, because one of them can end a span earlier.
            await self._work(self._advance, rows, resumptions, is_wanted, low, min(last, source.hidden_from))
            yield last, len(rows.readings.times)
            low = last + 1
            small_reads += len(rows.readings.times) * ROOM_BYTES_PER_ROW <= READ_BYTES_MAX
            if small_reads >= SHRINKING:
                length *= SHRINKING

    def _advance(
        self, rows: EvaluatedRows, resumptions: Sequence[Readings], is_wanted: BoolArray, low: int, high: int
    ) -> None:
        readings = self._retired.applied(rows.readings, resumptions, is_wanted, low, high)
        spans = self._rules.advance(self._state, readings)
        self._state = spans[spans["end"] == OPEN]
        self._ended.append(spans[spans["end"] != OPEN])
        change = self.change
        if self._evaluation.source.carries_values and high >= change.low:
            if low <= change.high:  # a NaN may have replaced a value
                self._has_removals[rows.nan_positions] = self._carries_change[rows.nan_positions] = True
            times, has_removals = rows.value_times, self._has_removals[rows.last_positions]
            is_changed = (times <= change.high) & (has_removals | (times >= change.low))
            self._carries_change[rows.last_positions] = is_changed.any(axis=0)

    def _settle_before_spans(
        self, may_settle: BoolArray, low: int, is_unsettled: BoolArray, replaced_until: Int64Array
    ) -> None:
        """Settle the devices whose open span began from `low` on, if no known span covers the time before it.

        A device that meets the condition most of the time would otherwise seldom be found between two spans.
        """
        if self._rules.is_silence:
            return
        begun = self._state[(self._state["start"] >= low) & may_settle[self._state["position"]]]
        before = np.full(len(self._group), TIME_MAX)
        before[begun["position"]] = begun["start"] - 1
        times = before[self._known["position"]]
        covering = self._known[(self._known["start"] <= times) & (self._known["end"] > times)]
        covering = covering[covering["end"] > self.change.filled_until]
        is_settled = self._flags(begun) & ~self._flags(covering)
        self._state = self._state[~is_settled[self._state["position"]]]
        replaced_until[is_settled] = before[is_settled]
        is_unsettled &= ~is_settled

    def _settle(self, reached: int, is_unsettled: BoolArray, replaced_until: Int64Array) -> None:
        """Settle the devices whose spans after a time are the known ones, and give their open spans the known ends."""
        rules, state = self._rules, self._state
        covering = self._known[(self._known["start"] <= reached) & (self._known["end"] > reached)]
        by_device = no_spans(len(self._group))
        by_device[covering["position"]] = covering
        known, is_known = by_device[state["position"]], self._flags(covering)[state["position"]]
        if rules.is_silence:
            joins = is_known & (known["start"] == state["start"])
            is_settled = ~self._flags(state[~joins & (state["start"] <= self.change.high)])
        else:
            keeps_worst = (known["worst_time"] > reached) & (known["margin"] > state["margin"])
            # An open span may be an episode only by readings that are dated ahead, whose times are not stored.
            lasted_until = np.where(known["end"] == OPEN, min(reached + 1, rules.now), reached + 1)
            are_episodes = np.maximum(state["start"], known["start"]) + rules.delay <= lasted_until
            joins = is_known & are_episodes & (keeps_worst | (state["margin"] >= known["margin"]))
            joins &= ~self._carries_change[state["position"]]
            for name in ("worst", "worst_time", "margin"):
                state[name] = np.where(joins & keeps_worst, known[name], state[name])
            lasting = covering[covering["end"] > self.change.filled_until]
            is_settled = self._flags(state[joins]) | ~(self._flags(state) | self._flags(lasting) | self._carries_change)
        state["end"] = np.where(joins, known["end"], OPEN)
        state["last_time"] = np.where(joins, np.maximum(known["last_time"], state["last_time"]), state["last_time"])
        self._ended.append(state[joins])
        self._state = state[~is_settled[state["position"]]]
        replaced_until[is_unsettled & is_settled] = reached
        is_unsettled &= ~is_settled

    def _result(self, covering: Spans, replaced_until: Int64Array) -> SweepResult:
        old = self._known[self._known["start"] <= replaced_until[self._known["position"]]]
        new = joined([*self._ended, self._state])
        new = new[new["start"] <= replaced_until[new["position"]]]
        new["device"] = self._group.names[new["position"]]
        new["is_stored"] = self._rules.are_episodes(new)
        new = new[new["is_stored"] | self._rules.are_recent(new)]
        earlier_margins = np.full(len(self._group), -np.inf)
        earlier_margins[covering["position"]] = covering["margin"]
        is_lowered = (new["start"] < self.change.low) & (new["margin"] < earlier_margins[new["position"]])
        return SweepResult(old, new, new[is_lowered & (not self._rules.is_silence)])


def _resumed(spans: Spans, time: int) -> Spans:
    """Return known spans as they were before a time. A worst value that is not before it must be found again."""
    state = spans.copy()
    state["end"] = OPEN
    state["last_time"] = np.where(spans["last_time"] < time, spans["last_time"], spans["start"])
    is_uncertain = spans["worst_time"] >= time
    state["margin"][is_uncertain] = -np.inf
    state["worst"][is_uncertain] = None
    state["worst_time"][is_uncertain] = spans["start"][is_uncertain]
    return state
