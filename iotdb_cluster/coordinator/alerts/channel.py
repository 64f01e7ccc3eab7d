"""Decides when one receiver gets which message about one alert."""

from __future__ import annotations

import math
from collections.abc import Hashable, Sequence
from functools import partial

from msgspec import structs

from iotdb_cluster.alerts.incidents import FAILURE, withdrawal
from iotdb_cluster.alerts.message_facts import AlertFacts, Episode, State, digest
from iotdb_cluster.alerts.pacing import Pacing, UnjudgedPacing
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.time_units import HOUR_MS
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.coordinator.alerts.alert_record import AlertRecord
from iotdb_cluster.coordinator.alerts.outlet import TURN_MS, Outlet, Task
from iotdb_cluster.coordinator.alerts.services import AlertServices
from iotdb_cluster.coordinator.tables.definitions import change_catalog
from iotdb_cluster.coordinator.views.jobs import RefreshProgress
from iotdb_cluster.rpc.zones import zone_info
from iotdb_cluster.runtime.messengers import ReceiverKind
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.tables.alert_statements import condition_text
from iotdb_cluster.tables.catalog import Delivery, Table
from iotdb_cluster.tables.changes import RecordDelivery

GAP_MS = 15_000  # between two messages, during which further events collect
PAGE_EVENTS_MAX = tunable(2_000, tests=(2,))  # that are read together; no message has more
REPEAT_MS = 120_000  # Alertmanager forgets open alerts when it restarts
FAILURE_MS = 120_000  # for which an alert may fail without a message, unless its error is lasting
REMINDER_MS = 12 * HOUR_MS


def facts_of(node: NodeContext, alert: Table) -> AlertFacts:
    source, rule = node.meta.state.tables.source_of(alert), alert.alert
    chart = None
    if source is not None and rule is not None:
        charted = rule.charted_field(source) or next((field.name for field in source.fields), None)
        chart = {"database": source.database, "table": source.name} | ({"field": charted} if charted else {})
    return AlertFacts(
        alert.database,
        alert.name,
        condition_text(alert, node.settings.timestamp_precision),
        alert.comment,
        rule is not None and rule.is_silence,
        zone_info(alert.derivation.zone if alert.derivation else "Z"),
        [tag.name for tag in alert.tags],
        [tag.name for tag in source.tags] if source else [],
        chart,
        alert.id,
    )


class AlertChannel:
    """The messages of one alert to one receiver. Each is recorded after it was sent, so a new leader may repeat it."""

    def __init__(self, services: AlertServices, outlet: Outlet, alert: Table, delivery: Delivery) -> None:
        self._services = services
        self._node = services.refreshing.node
        self._clock = self._node.world.clock
        self._outlet = outlet
        self._alert = alert
        self._recorded = delivery
        self._number = 0  # of the last event that all recipients have got, except for the lagging ones
        self._lagging: dict[str, int] = {}
        self._adopt(delivery)
        self._knows_failure = delivery.knows_failure
        self._lacks_open = delivery.lacks_open
        self._unjudged = UnjudgedPacing(delivery.unjudged, self._clock.monotonic_ms())
        self._pacing = Pacing(summarizes=not outlet.kind.keeps_incidents)
        self._known = AlertRecord(self._node, outlet, alert.id)
        self._unexplained: set[str] = set()  # the incidents that had no episode or event at the last comparison
        self._announcements: list[Episode] = []  # that have no event, and are still to be sent
        self._read_round: int | None = None  # of `event_rounds`, up to which all events were sent or delayed
        self._delayed_until_ms = math.inf
        self._gap_end_ms = -math.inf
        self._open_due_ms = -math.inf if outlet.kind.keeps_incidents else math.inf
        self._reminder_gap_ms = REPEAT_MS if outlet.kind is ReceiverKind.ALERTMANAGER else REMINDER_MS
        self._reminder_due_ms = self._clock.monotonic_ms() + self._reminder_gap_ms
        self._status_since_ms: int | None = None  # of the failure or recovery that is still to be sent

    def _adopt(self, delivery: Delivery) -> None:
        """Take over a record that is ahead of this channel."""
        if delivery.number > self._number or not self._number:
            names = {digest(name): name for name in self._outlet.recipients}
            self._number = delivery.number
            self._lagging |= {names[key]: number for key, number in delivery.lagging if key in names}

    def tasks(
        self, alert: Table, delivery: Delivery, progress: RefreshProgress | None, hindrance: str | None
    ) -> dict[Hashable, Task]:
        """Return the tasks by their subjects. `hindrance` is why the alert misses rows although it has no error."""
        self._alert, self._recorded = alert, delivery
        self._adopt(delivery)
        now_ms = self._clock.monotonic_ms()
        has_news = self._services.event_rounds[alert.id] != self._read_round
        tasks: dict[Hashable, Task] = {}
        if self._lacks_open:
            tasks["events"] = Task(-math.inf, self._send_open)
        else:
            tasks["events"] = Task(self._gap_end_ms if has_news else self._delayed_until_ms, self._send_events)
            if not has_news:  # an event that is waiting could end one of the open episodes
                tasks["open"] = Task(self._open_due_ms, self._repeat_open)
        tasks |= {("lagging", name): Task(0, partial(self._catch_up, name)) for name in self._lagging}
        if self._as_record() != delivery:
            tasks["record"] = Task(-math.inf, self._record)
        if self._known.is_outdated(alert):
            tasks["names"] = Task(-math.inf, lambda: self._known.update(facts_of(self._node, alert)))
        if progress is not None and (task := self._status_task(progress, hindrance)) is not None:
            tasks["status"] = task
        if (
            progress is not None
            and (due_ms := self._unjudged.due_ms(progress.unjudged.count if progress.unjudged else 0, now_ms))
            < math.inf
        ):
            tasks["unjudged"] = Task(due_ms, partial(self._send_unjudged, progress))
        return tasks

    def _as_record(self) -> Delivery:
        delivery = structs.replace(self._recorded, number=self._number, knows_failure=self._knows_failure)
        if not self._node.meta.state.features.delivery_by_recipient:
            return delivery
        lagging = tuple(sorted((digest(name), number) for name, number in self._lagging.items()))
        return structs.replace(
            delivery, lagging=lagging, lacks_open=self._lacks_open, unjudged=self._unjudged.told_count
        )

    async def _record(self) -> None:
        if (delivery := self._as_record()) != self._recorded:
            change = RecordDelivery(self._alert.database, self._alert.id, delivery)
            await change_catalog(self._node, change, self._node.write_deadline())

    # --- events -------------------------------------------------------------------------------------------------------

    async def _read(self, after: int) -> list[Episode]:
        await self._services.load("news")
        from iotdb_cluster.coordinator.alerts.news import read_events

        return await read_events(self._services, self._alert, after, PAGE_EVENTS_MAX)

    async def _send_events(self) -> None:
        run, rounds = self._node.world.workers.run, self._services.event_rounds[self._alert.id]
        events = await self._read(self._number)
        is_all, now_ms = len(events) < PAGE_EVENTS_MAX, self._clock.wall_ms()
        delay_ms = await run(self._pacing.delay_ms, events, now_ms, pool=Pool.LONG) if events and is_all else 0
        if events and not delay_ms:
            self._expect_incidents()
            began_ms = self._clock.monotonic_ms()
            events = await run(self._pacing.marked, events, now_ms, pool=Pool.LONG)
            if not await self._send_page(events) or not is_all:
                self._read_round, self._gap_end_ms = None, self._clock.monotonic_ms()
                return
            await run(self._pacing.record, events, now_ms, pool=Pool.LONG)
            self._gap_end_ms = began_ms + GAP_MS
        self._read_round, self._delayed_until_ms = rounds, self._clock.monotonic_ms() + (delay_ms or math.inf)

    async def _send_page(self, events: Sequence[Episode]) -> bool:
        """Send events to the recipients that are not lagging, for one turn. Return whether all were sent."""
        facts, turn, count = facts_of(self._node, self._alert), self._node.deadline(TURN_MS), len(events)
        while events and not turn.passed and self._clock.monotonic_ms() >= self._outlet.paused_until_ms:
            recipients = [name for name in self._outlet.recipients if name not in self._lagging]
            sent = await self._known.send_events(facts, events[:count], recipients or self._outlet.recipients)
            self._lagging = dict.fromkeys(sent.missed, self._number) | self._lagging
            self._number = events[sent.length - 1].number
            self._drop_announcements(events[: sent.length])
            count, events = sent.length + sent.length // 4 + 1, events[sent.length :]  # close to what has just fitted
        await self._record()
        return not events

    async def _catch_up(self, recipient: str) -> None:
        """Send a lagging recipient one message with the events that the others have got."""
        events = [event for event in await self._read(self._lagging[recipient]) if event.number <= self._number]
        if events:
            sent = await self._outlet.send_events(facts_of(self._node, self._alert), events, [recipient])
            self._lagging[recipient] = events[sent.length - 1].number
        if not events or self._lagging[recipient] >= self._number:
            del self._lagging[recipient]
        await self._record()

    # --- open episodes ------------------------------------------------------------------------------------------------

    def _expect_incidents(self) -> None:
        """Resume the comparisons of incidents, which stop while there are none."""
        if self._outlet.kind.keeps_incidents:
            self._open_due_ms = min(self._open_due_ms, self._clock.monotonic_ms() + REPEAT_MS)

    async def _read_open(self) -> list[Episode]:
        await self._services.load("news")
        from iotdb_cluster.coordinator.alerts.news import read_open_episodes

        return await read_open_episodes(self._services.refreshing, self._alert)

    def _drop_announcements(self, events: Sequence[Episode]) -> None:
        if self._announcements:
            outdated = {event.id for event in events}
            self._announcements = [episode for episode in self._announcements if episode.id not in outdated]

    async def _announce(self) -> bool:
        """Send the announcements for one turn, and return whether none is left."""
        facts, turn = facts_of(self._node, self._alert), self._node.deadline(TURN_MS)
        count = PAGE_EVENTS_MAX
        while (episodes := self._announcements[:count]) and not turn.passed:
            sent = await self._known.send_events(facts, episodes, self._outlet.recipients)
            self._outlet.keep(episodes[0].id, sent.message, sent.missed)
            del self._announcements[: sent.length]
            count = min(PAGE_EVENTS_MAX, sent.length + sent.length // 4 + 1)
        return not self._announcements

    async def _send_open(self) -> None:
        """Tell a new receiver of the open episodes whose events it will not get."""
        if not self._announcements:
            episodes = await self._read_open()
            waiting = {event.id for event in await self._read(self._number) if event.state is State.OPEN}
            self._announcements = [item._replace(was_told=False) for item in episodes if item.id not in waiting]
        self._lacks_open = not await self._announce()
        await self._record()

    async def _repeat_open(self) -> None:
        has_open = bool(self._announcements) or await self._compare_incidents()
        is_done = await self._announce()
        self._open_due_ms = self._clock.monotonic_ms() + (0 if not is_done else REPEAT_MS if has_open else math.inf)

    async def _compare_incidents(self) -> bool:
        """Announce what makes the incidents agree with the open episodes, and return whether there are any of either.

        Alertmanager gets all open episodes again. An episode can lose its end, for example if that has expired.
        """
        episodes = await self._read_open()
        events = await self._read(self._number)  # second, because an event is stored before its episode
        if len(events) == PAGE_EVENTS_MAX:
            return True
        waiting = {event.id for event in events}
        settled = [episode for episode in episodes if episode.id not in waiting]
        await self._known.reserve(facts_of(self._node, self._alert), settled)
        incidents = self._known.incidents
        if self._outlet.kind is not ReceiverKind.ALERTMANAGER:
            settled = [item for item in settled if item.id in incidents and incidents[item.id].sent_ms is None]

        # A round that was interrupted may still store the episode of an incident, so that must be missing twice.
        unexplained = incidents.keys() - {FAILURE, *waiting, *(episode.id for episode in episodes)}
        lost, self._unexplained = sorted(unexplained & self._unexplained), unexplained
        reason = "the alert no longer has it as an open episode"
        self._announcements = [*settled, *(withdrawal(key, incidents[key], reason) for key in lost)]
        return bool(episodes or unexplained)

    # --- failures -----------------------------------------------------------------------------------------------------

    def _status_task(self, progress: RefreshProgress, hindrance: str | None) -> Task | None:
        if (failure := progress.failure) is not None:
            error, due_ms = failure.message, progress.failing_since_ms + (0 if failure.is_lasting else FAILURE_MS)
        elif hindrance is not None:
            error, due_ms = hindrance, 0
        else:
            may_know = self._knows_failure or FAILURE in self._known.incidents
            has_recovered = may_know and progress.attempted_ms is not None
            return Task(-math.inf, partial(self._send_status, None)) if has_recovered else None
        due_ms = max(due_ms, self._reminder_due_ms) if self._knows_failure else due_ms
        return Task(due_ms, partial(self._send_status, error))

    async def _send_status(self, error: str | None) -> None:
        facts = facts_of(self._node, self._alert)
        since_ms = self._status_since_ms = self._status_since_ms or self._clock.wall_ms()
        if error is not None:
            await self._known.open_failure(facts)
        opening = self._known.incidents.get(FAILURE)
        await self._outlet.announce(facts.id, lambda composer: composer.failure(facts, error, since_ms, opening))
        self._knows_failure, self._status_since_ms = error is not None, None
        self._reminder_due_ms = self._clock.monotonic_ms() + self._reminder_gap_ms
        await self._record()
        if error is None:
            await self._known.end_failure(facts)

    async def _send_unjudged(self, progress: RefreshProgress) -> None:
        if (devices := progress.unjudged) is not None:
            facts = facts_of(self._node, self._alert)
            subject = facts.id, "unjudged"
            await self._outlet.announce(
                subject, lambda composer: composer.unjudged(facts, devices.count, devices.reason)
            )
            self._unjudged.record(devices.count, self._clock.monotonic_ms())
            await self._record()
