"""Brings the episodes of an alert up to date in one time range, and notes the news. Importing this loads Arrow."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, field

import numpy as np

from iotdb_cluster.alerts.devices import DeviceGroup
from iotdb_cluster.alerts.notices import Events, assign_notices, nearest_closed, separate_keys
from iotdb_cluster.alerts.spans import OPEN, TIME_MAX, Spans, joined, no_spans
from iotdb_cluster.common.columns import BoolArray
from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.time_units import DAY_MS
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.coordinator.alerts.episodes import EpisodeStore
from iotdb_cluster.coordinator.alerts.groups import DeviceGroups
from iotdb_cluster.coordinator.alerts.removed_episodes import RemovedEpisodes
from iotdb_cluster.coordinator.alerts.restored_rows import are_restored
from iotdb_cluster.coordinator.alerts.search import DeviceSearch
from iotdb_cluster.coordinator.alerts.sweep import Change, Evaluation, Limits, Sweep, SweepResult
from iotdb_cluster.meta.undo_selections import Selection
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.table_sql.views.scopes import ALL_GROUPS, GroupScope, ViewLabels
from iotdb_cluster.tables.catalog import AlertRule

SPANS_MAX = tunable(50_000, tests=(2,))  # that a sweep of the past collects before its last read
PRESENT_SPANS_MAX = tunable(200_000, tests=(8,))
NEWS_MS = 7 * DAY_MS  # episodes that ended earlier are history, and cause no message
TIMELY_MS = 120_000  # an episode that is found later than this is late


@dataclass(eq=False, repr=False)
class SliceEvaluator:
    """Evaluates the slices of one round.

    `note` stores events, and `confirm` raises unless this node may still write. `uploading` has the devices whose late
    rows have recently changed an episode, and which may send more. `restored` returns the rows of running undos.
    `postpone(time)` claims the later times that a TTL hides, so that they are evaluated if the TTL is raised.
    """

    _evaluation: Evaluation
    _rule: AlertRule
    _precision: str
    _tag_count: int
    _search: DeviceSearch
    _store: EpisodeStore
    _note: Callable[[Events], Awaitable[None]]
    _confirm: Callable[[], Awaitable[None]]
    _counters: Counter[str]
    _labels: ViewLabels
    _restored: Callable[[], list[Selection]]
    _removed: RemovedEpisodes
    _postpone: Callable[[int], Awaitable[None]]
    uploading: set[str] = field(default_factory=set)

    async def evaluate_present(
        self, change: Change, device_count: int, onsets: set[str] | None, *, is_history: bool
    ) -> None:
        """Evaluate all devices up to the last time, in several slices if they have many spans.

        `onsets` are the result of a search of the change, if there was one. If it `is_history`, its rows preceded the
        alert.
        """
        while change.low <= change.high:
            high = await self._store.loadable_until(ALL_GROUPS, change.low, change.high)
            part = change._replace(high=high)
            reached = await self._evaluate(part, ALL_GROUPS, device_count, is_history, is_past=False, onsets=onsets)
            change = change._replace(low=reached + 1)

    async def evaluate_past(self, change: Change, scope: GroupScope, device_count: int, *, is_history: bool) -> int:
        """Evaluate as much of a change's beginning as is a bounded piece of work, and return its last time."""
        high = await self._store.loadable_until(scope, change.low, change.high)
        return await self._evaluate(change._replace(high=high), scope, device_count, is_history, is_past=True)

    async def _evaluate(
        self,
        change: Change,
        scope: GroupScope,
        device_count: int,
        is_history: bool,
        *,
        is_past: bool,
        onsets: set[str] | None = None,
    ) -> int:
        evaluation, rules = self._evaluation, self._evaluation.rules
        change = change._replace(knows_short_spans=change.low >= self._store.recent)
        lookback = rules.lookback(change.low)
        await self._postpone(lookback)
        visible_lookback = max(lookback, evaluation.first)
        first = change.low if change.knows_short_spans else visible_lookback
        known = await self._store.overlapping(scope, change.low, change.high)
        if onsets is None or not change.knows_short_spans:
            onsets = await self._search.onsets(rules, scope, first, change.high, device_count)
        earliest = visible_lookback if rules.is_silence else first
        names = await self._search.resumed(evaluation.retirements, scope, earliest, change.high)
        names |= await self._search.carrying_values(scope, change.high + 1, evaluation.last)

        def candidates() -> DeviceGroups:
            is_brief = change.knows_short_spans
            return DeviceGroups(names.union(onsets, known["device"]), self._tag_count, is_brief=is_brief)

        groups = await evaluation.workers.run(candidates, pool=Pool.LONG)
        for group in groups:
            own = await self._own(group, known)
            limits = (
                Limits(groups.device_rows_max * len(group), SPANS_MAX)
                if is_past
                else Limits(INT64_MAX, PRESENT_SPANS_MAX)
            )
            sweep = self._sweep(group, change, scope, own[own["start"] <= change.high], limits)
            result = await sweep.run()
            groups.record(group, sweep.row_count)
            change = sweep.change  # the earlier groups have done more, which is harmless
            if len(result.lowered):
                await self._reread(group, result.lowered, change, scope, is_history)
                result = _without(result, group, result.lowered)
            await self._commit(group, result, change, scope, is_history)
        return change.high

    def _sweep(
        self, group: DeviceGroup, change: Change, scope: GroupScope, known: Spans, limits: Limits | None = None
    ) -> Sweep:
        async def later(low: int, high: int) -> tuple[Spans, int]:
            spans, high = await self._store.starting(scope, low, high)
            return await self._own(group, spans), high

        return Sweep(self._evaluation, group, change, known, later, limits)

    async def _own(self, group: DeviceGroup, spans: Spans) -> Spans:
        return await self._evaluation.workers.run(group.own, spans, pool=Pool.LONG)

    async def _reread(
        self, group: DeviceGroup, lowered: Spans, change: Change, scope: GroupScope, is_history: bool
    ) -> None:
        """Evaluate devices from the start of the spans whose worst value was corrected."""
        await self._postpone(start := int(lowered["start"].min()))
        low = max(start, self._evaluation.first)
        wider = change._replace(low=low, knows_short_spans=low >= self._store.recent)
        subgroup = DeviceGroup(group.names[lowered["position"]], self._tag_count)
        known = await self._own(subgroup, await self._store.overlapping(scope, low, change.high))
        await self._commit(subgroup, await self._sweep(subgroup, wider, scope, known).run(), change, scope, is_history)

    async def _commit(
        self, group: DeviceGroup, result: SweepResult, change: Change, scope: GroupScope, is_history: bool
    ) -> None:
        """Store the events and then the episodes. After a failure between the two, the events are found again."""
        old, new, _ = result
        if not (len(old) or len(new)):
            return
        is_live = change.high >= self._evaluation.last
        restored, removed = self._restored(), no_spans()
        if restored and len(new):
            times = int(new["start"].min()), int(new["end"].max())
            removed = await self._own(group, await self._removed.overlapping(*times))
        arguments = group, old, new, is_live, is_history, restored, removed
        events = await self._evaluation.workers.run(self._events, *arguments, pool=Pool.LONG)
        if events.are_found_closed.any():
            latest = await self._store.overlapping(scope, self._evaluation.last, TIME_MAX)
            await self._evaluation.workers.run(lambda: separate_keys(events, joined([latest, new])), pool=Pool.LONG)
        await self._confirm()
        if len(events.episodes):
            await self._note(events)
            await self._confirm()  # a later leader will thus find these events
        await self._removed.keep(old, new, self._evaluation.rules.now - from_ms(NEWS_MS, self._precision))
        self._counters["computed"] += int(new["is_stored"].sum())
        self._counters["written"] += await self._store.replace(scope, group, old, new, self._evaluation.rules.recent)

    def _events(
        self,
        group: DeviceGroup,
        old: Spans,
        new: Spans,
        is_live: bool,
        is_history: bool,
        restored: list[Selection],
        removed: Spans,
    ) -> Events:
        episodes, earlier = new[new["is_stored"]], old[old["is_stored"]]
        if not is_live:
            still_open = set(_open_episodes(earlier))
            self.uploading.update(name for name, start in _open_episodes(episodes) if (name, start) not in still_open)
        are_news = self._are_news(group, episodes, is_live, is_history)
        if len(removed):
            has_returned = nearest_closed(removed, episodes)[1] & (episodes["end"] != OPEN)
            are_news &= ~(has_returned & are_restored(episodes, restored, self._labels))
        events = assign_notices(earlier, episodes, are_news)
        new[new["is_stored"]] = episodes
        return events

    def _are_news(self, group: DeviceGroup, episodes: Spans, is_live: bool, is_history: bool) -> BoolArray:
        """Return which episodes are worth a message, unless they have had one."""
        rule, now = self._rule, self._evaluation.rules.now
        is_open = episodes["end"] == OPEN
        due = episodes["start"] + rule.delay
        is_news: BoolArray = episodes["end"] >= now - from_ms(NEWS_MS, self._precision)
        if is_history:
            is_news &= episodes["end"] >= rule.defined_at
        # In the middle of a backlog, the last reading seems to have lasted until now.
        is_presumed = is_open & (episodes["last_time"] < due) & (due < now - from_ms(TIMELY_MS, self._precision))
        if is_live:
            is_presumed[is_presumed] = [name in self.uploading for name in episodes["device"][is_presumed]]
        for mute in rule.exemptions if len(episodes) else ():
            # Whether an open episode lies within the mute shows only when one of the two ends.
            is_covered = np.where(is_open, mute.end > now, (due >= mute.start) & (episodes["end"] <= mute.end))
            if not mute.is_retirement and is_covered.any() and (is_muted := group.matching(mute.devices)) is not None:
                is_news &= ~(is_covered & is_muted[episodes["position"]])
        is_news &= ~is_presumed & bool(rule.deliveries)
        return is_news


def _open_episodes(episodes: Spans) -> Iterator[tuple[str, int]]:
    still_open = episodes[episodes["end"] == OPEN]
    return zip(still_open["device"], still_open["start"].tolist(), strict=True)


def _without(result: SweepResult, group: DeviceGroup, spans: Spans) -> SweepResult:
    """Return a result without the devices of some spans."""
    is_kept = np.ones(len(group), np.bool_)
    is_kept[spans["position"]] = False
    return SweepResult._make(part[is_kept[part["position"]]] for part in result)
