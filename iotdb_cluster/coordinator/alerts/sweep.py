"""Computes the spans of some devices in a changed time range. Importing this module loads Arrow."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from iotdb_cluster.alerts.devices import DeviceGroup
from iotdb_cluster.alerts.spans import OPEN, TIME_MAX, EpisodeRules, Readings, Spans, joined, no_spans
from iotdb_cluster.common.columns import BoolArray
from iotdb_cluster.coordinator.alerts.readings import READ_BYTES_MAX, EvaluatedRows, ReadingSource
from iotdb_cluster.runtime.world import Pool, Workers
from iotdb_cluster.tables.catalog import Exemption

SHRINKING = 4  # divides the length of a read that has too many rows
GROWTH = 8  # of the time ranges that are read after the changed one
ROOM_BYTES_PER_ROW = 128  # a read that leaves this much is small; after `SHRINKING` such reads, the next is longer


@dataclass(frozen=True, slots=True)
class Evaluation:
    """What all devices are evaluated with in one round. Only the readings in [first, last] count."""

    workers: Workers
    source: ReadingSource
    rules: EpisodeRules
    first: int
    last: int
    retirements: Sequence[Exemption] = ()


class Change(NamedTuple):
    """A time range in which readings may have changed. With `has_removals`, some may be gone.

    If it `knows_short_spans`, the known spans at `low` include those that are no episodes.
    """

    low: int
    high: int
    has_removals: bool = False
    knows_short_spans: bool = False


class SweepResult(NamedTuple):
    """The `new` spans that replace the `old` ones. The `lowered` ones have lost their worst value."""

    old: Spans
    new: Spans
    lowered: Spans


class Sweep:
    """Evaluates a group of devices from the start of a change, until each one's state is what it was before.

    `known` are their spans that overlap the change, and `later(low, high)` returns those that start in a later range.
    """

    def __init__(
        self,
        evaluation: Evaluation,
        group: DeviceGroup,
        change: Change,
        known: Spans,
        later: Callable[[int, int], Awaitable[Spans]],
    ) -> None:
        self._evaluation = evaluation
        self._rules = evaluation.rules
        self._group = group
        self._change = change
        self._known = known
        self._later = later
        self._state = no_spans()  # the open spans
        self._ended: list[Spans] = []
        self._retired: list[tuple[BoolArray, Exemption]] = []
        # Whether a field's last value may be another than before the change, although its next rows are the same.
        self._carries_change = np.full(len(group), change.has_removals and evaluation.source.carries_values)

    async def _work(self, function: Callable[..., None], *arguments: object) -> None:
        await self._evaluation.workers.run(function, *arguments, pool=Pool.LONG)

    async def run(self) -> SweepResult:
        change, rules, last = self._change, self._rules, self._evaluation.last
        await self._work(self._find_retired)
        covering = self._known[self._known["start"] < change.low]
        covering = covering[np.argsort(covering["start"], kind="stable")]
        covering = covering[np.unique(covering["position"], return_index=True)[1]]
        if rules.is_silence or not change.knows_short_spans:
            is_unknown = ~self._flags(covering)
            await self._read(is_unknown, max(rules.lookback(change.low), self._evaluation.first), change.low - 1)
            self._ended.clear()
        self._state = joined([self._state, _resumed(covering, change.low)])

        is_unsettled = np.ones(len(self._group), np.bool_)
        replaced_until = np.full(len(self._group), TIME_MAX)
        await self._read(is_unsettled, change.low, change.high)
        reached, length = change.high, max(rules.delay, change.high + 1 - change.low)
        while reached < last:
            is_settled = is_unsettled & self._settle(reached)
            replaced_until[is_settled] = change.high if rules.is_silence else reached
            if not (is_unsettled := is_unsettled & ~is_settled).any():
                break
            low, reached, length = reached + 1, min(last, reached + length), GROWTH * length
            if not rules.is_silence:
                self._known = joined([self._known, await self._later(low, reached)])
            await self._read(is_unsettled, low, reached)
        if rules.is_silence and change.high < last:
            replaced_until[:] = change.high
        return await self._evaluation.workers.run(self._result, covering, replaced_until, pool=Pool.LONG)

    def _flags(self, spans: Spans) -> BoolArray:
        """Return which devices have any of these spans."""
        flags = np.zeros(len(self._group), np.bool_)
        flags[spans["position"]] = True
        return flags

    def _find_retired(self) -> None:
        for retirement in self._evaluation.retirements:
            if (devices := self._group.matching(retirement.devices)) is not None:
                self._retired.append((devices, retirement))

    async def _read(self, is_wanted: BoolArray, low: int, high: int) -> None:
        """Advance some devices through a time range, in parts that fit in memory."""
        length = high + 1 - low
        small_reads = 0
        while low <= high and is_wanted.any():
            last = min(high, low + length - 1)
            if (rows := await self._evaluation.source.read(self._group, is_wanted, low, last)) is None:
                length = max(1, (last + 1 - low) // SHRINKING)
                small_reads = 0
                continue
            await self._work(self._advance, rows, is_wanted, low, last)
            low = last + 1
            small_reads += len(rows.readings.times) * ROOM_BYTES_PER_ROW <= READ_BYTES_MAX
            if small_reads >= SHRINKING:
                length *= SHRINKING

    def _advance(self, rows: EvaluatedRows, is_wanted: BoolArray, low: int, high: int) -> None:
        spans = self._rules.advance(self._state, self._without_retired(rows.readings, is_wanted, low, high))
        self._state = spans[spans["end"] == OPEN]
        self._ended.append(spans[spans["end"] != OPEN])
        change = self._change
        if self._evaluation.source.carries_values and high >= change.low:
            is_changed = (rows.value_times <= change.high) & (change.has_removals | (rows.value_times >= change.low))
            self._carries_change[rows.last_positions] = is_changed.any(axis=0)

    def _without_retired(self, readings: Readings, is_wanted: BoolArray, low: int, high: int) -> Readings:
        for is_retired, retirement in self._retired:
            if retirement.start <= high and retirement.end > low:
                times = readings.times
                is_hidden = is_retired[readings.positions] & (times >= retirement.start) & (times < retirement.end)
                positions = np.flatnonzero(is_retired & is_wanted)
                readings = readings.take(~is_hidden).with_resets(positions, np.full(len(positions), retirement.start))
        return readings

    def _settle(self, reached: int) -> BoolArray:
        """Return the devices whose spans after a time are the known ones, and give their open spans the known ends."""
        rules, state = self._rules, self._state
        covering = self._known[(self._known["start"] <= reached) & (self._known["end"] > reached)]
        by_device = no_spans(len(self._group))
        by_device[covering["position"]] = covering
        known, is_known = by_device[state["position"]], self._flags(covering)[state["position"]]
        if rules.is_silence:
            joins = is_known & (known["start"] == state["start"])
            is_settled = ~self._flags(state[~joins & (state["start"] <= self._change.high)])
        else:
            keeps_worst = (known["worst_time"] > reached) & (known["margin"] > state["margin"])
            are_episodes = np.maximum(state["start"], known["start"]) + rules.delay <= reached + 1
            joins = is_known & are_episodes & (keeps_worst | (state["margin"] >= known["margin"]))
            joins &= ~self._carries_change[state["position"]]
            for name in ("worst", "worst_time", "margin"):
                state[name] = np.where(joins & keeps_worst, known[name], state[name])
            is_settled = self._flags(state[joins]) | ~(
                self._flags(state) | self._flags(covering) | self._carries_change
            )
        state["end"] = np.where(joins, known["end"], OPEN)
        state["last_time"] = np.where(joins, np.maximum(known["last_time"], state["last_time"]), state["last_time"])
        self._ended.append(state[joins])
        self._state = state[~is_settled[state["position"]]]
        return is_settled

    def _result(self, covering: Spans, replaced_until: np.ndarray) -> SweepResult:
        old = self._known[self._known["start"] <= replaced_until[self._known["position"]]]
        new = joined([*self._ended, self._state])
        new = new[new["start"] <= replaced_until[new["position"]]]
        new["device"] = self._group.names[new["position"]]
        new["is_stored"] = self._rules.are_episodes(new)
        new = new[new["is_stored"] | self._rules.are_recent(new)]
        earlier_margins = np.full(len(self._group), -np.inf)
        earlier_margins[covering["position"]] = covering["margin"]
        is_lowered = (new["start"] < self._change.low) & (new["margin"] < earlier_margins[new["position"]])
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
