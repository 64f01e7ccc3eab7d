"""Runs the rounds of one alert: claims its changes, and orders the work. Importing this loads Arrow and sqlglot."""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from functools import cached_property, partial
from typing import NamedTuple

from iotdb_cluster.alerts.notices import Events
from iotdb_cluster.alerts.plan import plan_alert
from iotdb_cluster.alerts.rows import event_columns
from iotdb_cluster.alerts.spans import OPEN, TIME_MAX, EpisodeRules
from iotdb_cluster.cluster.transport import TrackerResponse
from iotdb_cluster.common.errors import CallerError, InvariantViolation
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.time_ranges import ALL_TIME, Intervals, covers, intersect, unite
from iotdb_cluster.common.time_units import HOUR_MS
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.coordinator.alerts.backlog import BacklogRunner, PastWork
from iotdb_cluster.coordinator.alerts.clock import AlertClock, Clock
from iotdb_cluster.coordinator.alerts.dated_attributes import FollowedAttributes, relabeled_changes
from iotdb_cluster.coordinator.alerts.episodes import EpisodeStore
from iotdb_cluster.coordinator.alerts.exemptions import forget_obsolete_exemptions
from iotdb_cluster.coordinator.alerts.interrupted_news import correcting_events
from iotdb_cluster.coordinator.alerts.outbox import Outbox
from iotdb_cluster.coordinator.alerts.permits import Permits
from iotdb_cluster.coordinator.alerts.queries import AlertQueries, job_session
from iotdb_cluster.coordinator.alerts.quiet import QuietPeriod
from iotdb_cluster.coordinator.alerts.readings import ReadingSource
from iotdb_cluster.coordinator.alerts.removed_episodes import RemovedEpisodes
from iotdb_cluster.coordinator.alerts.restored_rows import restored_rows
from iotdb_cluster.coordinator.alerts.retirements import Resumptions
from iotdb_cluster.coordinator.alerts.round_states import EventCheck, Order, Pause
from iotdb_cluster.coordinator.alerts.search import DeviceSearch
from iotdb_cluster.coordinator.alerts.services import AlertServices
from iotdb_cluster.coordinator.alerts.shared_searches import SearchRequest, Seat
from iotdb_cluster.coordinator.alerts.slices import NEWS_MS, SliceEvaluator
from iotdb_cluster.coordinator.alerts.sweep import SHORT_TIME_MS, Change, Evaluation
from iotdb_cluster.coordinator.alerts.ttl_limits import ttl_obstacle
from iotdb_cluster.coordinator.alerts.unjudged import UnjudgedWatch
from iotdb_cluster.coordinator.histories.creation import define_history
from iotdb_cluster.coordinator.tables.dated_attributes import lacks_history
from iotdb_cluster.coordinator.tables.definitions import change_catalog
from iotdb_cluster.coordinator.tables.view_binding import (
    DerivedTableBinding,
    RefreshStopped,
    bind_derived_table,
    frozen_before,
)
from iotdb_cluster.coordinator.views.changes import ViewChanges
from iotdb_cluster.coordinator.views.gaps import Interruption
from iotdb_cluster.coordinator.views.ranges import RefreshResult
from iotdb_cluster.coordinator.views.rests import Rest
from iotdb_cluster.coordinator.views.services import RefreshSuperseded
from iotdb_cluster.coordinator.views.trackers import TrackerClient, ViewClaim
from iotdb_cluster.data.change_tracking import TrackedSource
from iotdb_cluster.rpc.zones import zone_info
from iotdb_cluster.sql import ParseContext
from iotdb_cluster.table_sql.views.scopes import ViewLabels
from iotdb_cluster.tables import changes
from iotdb_cluster.tables.alert_statements import definition_of
from iotdb_cluster.tables.catalog import AlertRule, Exemption, Table
from iotdb_cluster.tables.layout import attribute_key

RECENT_MS = tunable(900_000, tests=(20_000,))  # for which the leader remembers all spans
JITTER_MS = 60_000  # changes of some devices that are this close to the new rows are evaluated with them
CELL_MS = 300_000  # of the trackers' grid
RELOAD_MS = 30_000  # after a takeover or a failure, during which an earlier write may still arrive
UPKEEP_MS = HOUR_MS
PAUSE_MS_PER_DEVICE = 0.5  # each round has a cost for every device, however few its rows
SOURCE_WAIT_MS = 1_000  # between the rounds of an alert whose view has not been refreshed yet
EXPIRY_MARGIN_MS = 120_000  # rows that expire this soon are no longer evaluated


class _Work(NamedTuple):
    """The `claimed` changes of a round, their times before the `live` range, and what stays claimed in their place."""

    claimed: ViewChanges
    derived: ViewChanges
    past: Intervals
    live: Change


class AlertRefresher:
    """Evaluates an alert for as long as its binding stays the same. Create it on a worker: that analyzes conditions."""

    windows = None

    def __init__(self, services: AlertServices, binding: DerivedTableBinding, counters: Counter[str]) -> None:
        node = self._node = services.refreshing.node
        self._services = services
        self.binding = binding
        self._counters = counters
        self._precision = node.settings.timestamp_precision
        alert, zone = binding.table, zone_info(binding.derivation.zone)
        self._rule = _rule_of(binding)
        if obstacle := ttl_obstacle(binding.source_ttls.shortest_ms(binding.source_ttl_ms)):
            raise RefreshStopped(obstacle)
        try:
            self._plan = plan_alert(definition_of(alert), binding.source, ParseContext(zone, precision=self._precision))
        except CallerError as error:
            raise RefreshStopped(f"its condition is no longer valid ({error.message}): replace the alert") from None
        source = self._plan.source
        session = job_session(alert, binding.owner, binding.derivation.zone)
        self._queries = AlertQueries(services.refreshing, session, zone, session.client, source)
        self._trackers = TrackerClient(node, binding.storage_id)
        dated = self._plan.dated_attributes
        self._dates = (
            FollowedAttributes(services.refreshing, services.histories, self._queries, source, dated, self._trackers)
            if dated
            else None
        )
        self._search = DeviceSearch(self._queries, self._plan, self._dates)
        self._search_key = source.id, self._plan.rows.name, binding.owner, binding.derivation.zone
        self._store = EpisodeStore(services.refreshing, self._queries, binding)
        tag_columns = {tag.id: alert.columns.index(own) for tag, own in zip(source.tags, alert.tags, strict=False)}
        self._labels = ViewLabels(source, alert, tag_columns)
        self._permits = Permits(services)
        self._clock = AlertClock(services, self._queries, self._plan, self._rule)
        self._backlog = BacklogRunner(node, self._permits, self._search, self._labels)
        self._quiet = QuietPeriod(node, alert, self._search, self._store)
        self._unjudged = UnjudgedWatch(self._queries, self._plan, alert, self._dates)
        self._resumptions = Resumptions(alert)
        attributes = tuple(attribute_key(column) for column in source.attributes if column in self._plan.used)
        version = binding.version + self._plan.rules_version
        self._tracked = TrackedSource(binding.databases, attributes, self._length(CELL_MS), 0, version)
        self._followed: object = None  # identifies the last claim whose changes have reached what is remembered
        self._reload_until_ms = math.inf
        self._event_check = EventCheck.DUE
        self._uploading: set[str] = set()  # see `SliceEvaluator`
        self._first_evaluated = -TIME_MAX
        self._pause = Pause.TAKEN
        self._order = Order.PAST_FIRST
        self._append_count = 0  # of this round's attempts to store events
        self._upkeep_due_ms = -math.inf
        self._device_count = 0
        self.busy_ms = 0.0

    def _length(self, length_ms: int) -> int:
        return from_ms(length_ms, self._precision)

    def close(self) -> None:
        self._store.forget()
        if self._dates is not None:
            self._dates.close()

    async def refresh(self, _: Interruption) -> RefreshResult:
        """Evaluate the present, and the backlog for a limited time. Raises CallerError or `RefreshSuperseded`."""
        node, clock = self._node, self._node.world.clock
        self.busy_ms = 0
        await self._define_tables()
        began_ms = clock.monotonic_ms()
        self._permits.waited_ms = 0
        try:
            result = await self._round()
            if result.is_complete and not self._rule.is_filled:
                await self._change(changes.RecordFill(*self._identity, self.binding.derivation.revision))
            if self._must_check_events(began_ms) and result.has_present and self._order is Order.PAST_FIRST:
                await self._correct_events()
                self._event_check = EventCheck.PROVISIONAL if began_ms < self._reload_until_ms else EventCheck.DONE
            # The upkeep deletes events, so it waits until they have been checked.
            if clock.monotonic_ms() >= self._upkeep_due_ms and self._event_check is not EventCheck.DUE:
                self._upkeep_due_ms = clock.monotonic_ms() + UPKEEP_MS
                await self._upkeep()
            return result
        except BaseException:
            self._followed = None
            self._quiet.end()
            raise
        finally:
            self.busy_ms = clock.monotonic_ms() - began_ms - self._permits.waited_ms
            if self._append_count and node.meta.leads:
                self._services.event_rounds[self.binding.table.id] += 1
            self._append_count = 0

    def _must_check_events(self, now_ms: float) -> bool:
        if self._event_check is EventCheck.PROVISIONAL:
            return now_ms >= self._reload_until_ms
        return self._event_check is EventCheck.DUE

    @property
    def _identity(self) -> tuple[str, int]:
        return self.binding.table.database, self.binding.table.id

    async def _change(self, change: changes.AnyChange) -> None:
        await change_catalog(self._node, change, self._node.write_deadline())

    def _lacks_history(self) -> bool:
        return lacks_history(self._node.meta.state, self.binding.source, self._plan.dated_attributes)

    async def _define_tables(self) -> None:
        """Give the alert all tags of its source, and its table of events. If that was needed, start again."""
        if self._lacks_history():
            self._quiet.end()
            await define_history(self._node, self.binding.source, self._plan.dated_attributes)
        alert, events = self.binding.table, self.binding.internal_table
        source = self._node.meta.state.tables.current(self.binding.source)
        if len(alert.tags) < len(self.binding.source.tags):
            await self._change(changes.AddAlertTags(*self._identity, tuple(tag.name for tag in source.tags)))
        elif events is None or len(events.tags) != len(alert.tags):
            await self._change(changes.DefineInternalTable(*self._identity, event_columns(alert)))
        else:
            return
        await self._node.meta.settle(self._node.write_deadline())
        raise RefreshSuperseded

    async def _confirm(self) -> None:
        """Raise unless this node still leads the meta group, and what the round has read is still valid."""
        await self._node.meta.barrier(self._node.write_deadline())
        binding = bind_derived_table(self._node.meta.state, self.binding.table)
        if not self._services.refreshing.scheduler.is_active or binding != self.binding:
            raise RefreshSuperseded
        self._rule = _rule_of(binding)
        if frozen_before(self._node, binding.table) > self._first_evaluated:  # the reads may have lacked expired rows
            raise RefreshSuperseded

    def _first_time(self) -> int:
        """Return the time before which a TTL has frozen the episodes."""
        node = self._node
        alert = node.meta.state.tables.current(self.binding.table)
        own = node.valid_from(node.world.clock.wall_ms(), self.binding.table.ttl_ms)
        cutoff = max(frozen_before(node, alert), own, -TIME_MAX)
        # A row that expires during the round must not be taken for a deleted one.
        now = self._length(node.world.clock.wall_ms())
        return cutoff + min(self._length(EXPIRY_MARGIN_MS), max(0, now - cutoff) // 4)

    @property
    def _events_table(self) -> Table:
        if self.binding.internal_table is None:
            raise InvariantViolation("an alert was evaluated without its table of events")
        return self.binding.internal_table

    @cached_property
    def _outbox(self) -> Outbox:
        return Outbox(self._services.refreshing, self.binding.table, self._events_table)

    @cached_property
    def _removed(self) -> RemovedEpisodes:
        return RemovedEpisodes(self._services.refreshing, self.binding.table, self._events_table)

    async def _note(self, events: Events) -> None:
        self._append_count += 1
        await self._outbox.append(events, max((delivery.number for delivery in self._rule.deliveries), default=0))

    async def _correct_events(self) -> None:
        events = await correcting_events(self._node.world.workers, self._queries, self.binding.table, self._outbox)
        if len(events.episodes):
            await self._confirm()
            await self._note(events)

    async def _upkeep(self) -> None:
        alert = self._node.meta.state.tables.current(self.binding.table)
        deliveries = (alert.alert or self._rule).deliveries
        await self._removed.trim(self._length(self._node.world.clock.wall_ms() - NEWS_MS))
        await self._outbox.trim(min((item.common_number for item in deliveries), default=TIME_MAX))
        if self._dates is not None and alert.derivation is not None:
            await self._dates.trim(alert.derivation.expired.earliest, self._confirm)
        await forget_obsolete_exemptions(self._queries, alert, self._plan.source, self._first_time())

    # --- a round ------------------------------------------------------------------------------------------------------

    async def _round(self) -> RefreshResult:
        node = self._node
        slots_version = node.meta.state.members_changed
        responses = await self._trackers.read()
        if (clock := await self._clock.read()) is None:
            with self._permits.waiting():
                await asyncio.sleep(SOURCE_WAIT_MS / 1000)
            return RefreshResult(is_complete=False)
        if is_quiet := self._quiet.lasts(responses, self._first_time(), clock):
            result = RefreshResult(is_complete=True, has_present=True)
        else:
            result = await self._evaluate_changes(responses, slots_version, clock)
        if self._unjudged.is_due:
            async with self._permits.for_present():
                await self._confirm()
                source, count = node.meta.state.tables.current(self.binding.source), self._device_count
                await self._unjudged.update(source, self._rule, self._first_time(), clock, count)
        result.unjudged = self._unjudged.devices
        if is_quiet and not self._unjudged.is_outdated and node.meta.state.features.tracker_checks:
            quiet = self._quiet
            result.rest = Rest(self.binding.storage_id, quiet.claims, quiet.times, self._upkeep_due_ms, self._may_rest)
        return result

    def _may_rest(self) -> bool:
        try:
            binding = bind_derived_table(self._node.meta.state, self.binding.table)
        except CallerError:  # the next round reports it
            return False
        return binding == self.binding and not self._lacks_history() and self._quiet.holds(self._first_time())

    async def _evaluate_changes(
        self, responses: Sequence[TrackerResponse], slots_version: int, clock: Clock
    ) -> RefreshResult:
        self._quiet.end()
        self._unjudged.is_outdated = True
        with self._services.searches.seat(self._search_key) as seat:
            async with self._permits.for_present():
                claim = await self._trackers.claim(self._tracked, self._dates.tracked() if self._dates else ())
                self._first_evaluated = self._first_time()
                inputs = self._quiet.inputs(claim.ids)
                await self._confirm()
                # Changes that were moving between groups with their slots may have been missed.
                is_moving = slots_version != self._node.meta.state.members_changed
                result = RefreshResult(not (is_moving or any(response.is_receiving for response in responses)))
                await self._follow(claim)
                relabeled = (
                    await self._dates.follow(claim, self._first_evaluated)
                    if self._dates
                    else relabeled_changes(claim.relabeled)
                )
            work = self._plan_work(claim, relabeled, clock)
            onsets = await self._shared_search(seat, work.live)
        # An episode that was found in the past is told in a later round.
        has_waiting_news = bool(self._uploading or work.past)
        await self._evaluate(claim, work, onsets, clock, result)
        if not has_waiting_news and self._has_settled(claim, result):
            await self._quiet.begin(inputs, self._rule, self._first_evaluated, clock)
        return result

    def _plan_work(self, claim: ViewClaim, relabeled: ViewChanges, clock: Clock) -> _Work:
        first, now = self._first_evaluated, clock.last_passed
        # The times after `now` stay claimed, so the trackers tell any later leader from where time has passed.
        claimed = claim.changes | relabeled
        low = max(first, self._live_start(claimed, now))
        past = intersect([claimed.times, ((first, low - 1),)]) if first < low else ()
        return _Work(claimed, ViewChanges(((now + 1, TIME_MAX),)) | relabeled, past, Change(low, max(low, clock.last)))

    async def _shared_search(self, seat: Seat, live: Change) -> set[str] | None:
        """Search the present together with other alerts. Return None if the round must search alone."""
        source = self._node.meta.state.tables.current(self.binding.source)
        is_brief = live.low >= self._store.recent and live.high - live.low < self._search.longest_range(
            self._device_count
        )
        if not (is_brief and self._search.can_share(source)):
            return None

        async def run(requests: Sequence[SearchRequest], low: int, high: int) -> list[set[str]]:
            async with self._services.present:
                return await self._search.meeting_each(source, requests, low, high)

        request = SearchRequest(self._plan.search, live.low, live.high, self._dates)
        with self._permits.waiting():
            return await self._services.searches.search(self._search_key, seat, request, run)

    def _has_settled(self, claim: ViewClaim, result: RefreshResult) -> bool:
        """Return whether a round has met no change, and has left nothing for the next one."""
        has_work = self._event_check is not EventCheck.DONE or self._store.recent == OPEN or not result.is_complete
        resumptions = self._resumptions.pending(self._rule.retirements, self._first_evaluated)
        return not (self._plan.is_silence or claim.new_changes.times or has_work or resumptions.by_device)

    async def _evaluate(
        self, claim: ViewClaim, work: _Work, onsets: set[str] | None, clock: Clock, result: RefreshResult
    ) -> None:
        """Evaluate the present and a part of the backlog, and release what is done."""
        claimed, derived, past, live = work
        live_low, now = live.low, clock.last_passed
        recent = max(min(self._store.recent, live_low), now - self._length(RECENT_MS))
        await self._store.forget_before(recent)
        erased_before = max(self.binding.derivation.expired.earliest, -TIME_MAX)
        postponed = claimed.common

        async def postpone(low: int) -> None:
            """Claim hidden times before the episodes that lack their rows are stored, so that a crash loses neither."""
            nonlocal postponed
            low, high = max(low, erased_before), self._first_evaluated - 1
            if low <= high and not covers(postponed, low, high):
                await self._trackers.release(claim, (), derived | ViewChanges(((low, high),)))
                postponed = unite([postponed, ((low, high),)])

        evaluator, retirements = self._evaluator(clock, recent, postpone), self._rule.retirements
        device_count = self._device_count = await self._search.device_count()

        async def evaluate_present() -> None:
            is_history = not self._rule.is_filled and self._store.recent == OPEN
            async with self._permits.for_present():
                await evaluator.evaluate_present(live, device_count, onsets, is_history=is_history)
                await self._store.remember_from(recent, live.high)
            self._pause = Pause.SKIPPED if self._uploading and self._pause is Pause.TAKEN else Pause.TAKEN
            result.pause_ms = 0 if self._pause is Pause.SKIPPED else PAUSE_MS_PER_DEVICE * device_count
            self._uploading.clear()
            result.add_refreshed(live_low, now)
            self._resumptions.record(retirements, ((live_low, now),) if live_low <= now else ())
            result.has_present = True

        order = self._order
        try:
            if order is Order.PRESENT_FIRST:
                await evaluate_present()
            self._order = Order.PAST_FIRST
            backlog = PastWork(evaluator, self._rule, claim, claimed, device_count, result)
            if not await self._evaluate_past(backlog, retirements, past, live_low - 1):
                self._order, result.is_complete = Order.PRESENT_FIRST, False
            if order is Order.PAST_FIRST:
                await evaluate_present()
        except CallerError:
            if result.refreshed:  # without this, frequent faults could keep a long backlog from shrinking
                await self._trackers.release(claim, result.refreshed, derived)
            raise
        # Times that a TTL only hides stay claimed, because a longer TTL shows their rows again.
        erased = (ALL_TIME[0][0], erased_before - 1), (OPEN, ALL_TIME[0][1])
        await self._trackers.release(claim, unite([result.refreshed, erased]), derived)

    async def _evaluate_past(
        self, work: PastWork, retirements: Sequence[Exemption], past: Intervals, high: int
    ) -> bool:
        """Evaluate the `past` changes, and then the resumptions up to `high`. Return whether nothing is left."""
        first = self._first_evaluated
        if past:
            self._resumptions.outdate_after(past[0][0])
            if not await self._backlog.run(work, first, high):
                return False
        pending = self._resumptions.pending(retirements, first)
        if not pending.times or pending.times[0][0] > high:
            return True
        own = RefreshResult(is_complete=True)
        is_done = await self._backlog.run(work._replace(claim=ViewClaim({}), claimed=pending, result=own), first, high)
        self._resumptions.record(retirements, own.refreshed)
        work.result.window_error = work.result.window_error or own.window_error
        return is_done

    def _evaluator(self, clock: Clock, recent: int, postpone: Callable[[int], Awaitable[None]]) -> SliceEvaluator:
        node, plan = self._node, self._plan
        evaluation = Evaluation(
            node.world.workers,
            ReadingSource(self._queries, plan, self._dates, clock.hidden_from),
            EpisodeRules(plan.is_silence, self._rule.delay, clock.now, recent, clock.outages),
            self._first_evaluated,
            clock.last,
            self._length(SHORT_TIME_MS),
            self._rule.retirements,
            has_expired_rows=frozen_before(node, self.binding.table) > INT64_MIN,
        )
        return SliceEvaluator(
            evaluation,
            self._rule,
            self._precision,
            len(plan.source.tags),
            self._search,
            self._store,
            self._note,
            self._confirm,
            self._counters,
            self._labels,
            partial(restored_rows, node, self.binding),
            self._removed,
            postpone,
            self._uploading,
        )

    async def _follow(self, claim: ViewClaim) -> None:
        """Drop or reload what is remembered, if changes of the source or of the episodes may have escaped it."""
        now_ms = self._node.world.clock.monotonic_ms()
        losses = self._node.meta.state.losses[-1:]
        if self._followed != (claim.replaced_ids, losses):
            self._store.forget()
            self._resumptions.outdate_after(-TIME_MAX)
            self._reload_until_ms = now_ms + RELOAD_MS
            self._event_check = EventCheck.DUE
        has_own_changes = any(self._labels.selects_view(change.selectors) for change in claim.new_changes.by_device)
        if has_own_changes or now_ms < self._reload_until_ms:
            await self._store.reload()
        self._followed = claim.ids, losses

    def _live_start(self, claimed: ViewChanges, now: int) -> int:
        """Return the time from which all devices are evaluated in one slice."""
        oldest = now - self._length(RECENT_MS)
        start = min([now, *(max(low, oldest) for low, high in claimed.common if high >= oldest)])
        nearby = ((max(oldest, start - self._length(JITTER_MS)), start),)
        return min([start, *(low for low, _ in intersect([claimed.times, nearby]))])


def _rule_of(binding: DerivedTableBinding) -> AlertRule:
    if (rule := binding.table.alert) is None:
        raise InvariantViolation(f"{binding.table.full_name} is not an alert")
    return rule
