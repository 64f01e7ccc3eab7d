"""Decides when one receiver gets which message about one alert."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from functools import partial
from typing import NamedTuple, TypeAlias

from iotdb_cluster.alerts.messages import AlertFacts, Composer, Episode
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.time_units import HOUR_MS
from iotdb_cluster.coordinator.alerts.services import AlertServices
from iotdb_cluster.coordinator.tables.definitions import change_catalog
from iotdb_cluster.coordinator.views.jobs import ViewProgress
from iotdb_cluster.rpc.zones import zone_info
from iotdb_cluster.runtime.messengers import Message
from iotdb_cluster.tables.alert_statements import condition_text
from iotdb_cluster.tables.catalog import Delivery, Table
from iotdb_cluster.tables.changes import RecordDelivery

GAP_MS = 15_000  # between two messages, during which further events collect
LATE_BURST = 5  # messages with only late episodes that are sent at once; then one follows ...
LATE_GAP_MS = 600_000  # ... this often, so that an import sends no flood
REPEAT_MS = 120_000  # Alertmanager forgets open alerts when it restarts
FAILURE_MS = 120_000  # for which an alert may fail without a message, unless its error is lasting
REMINDER_MS = 12 * HOUR_MS

Send: TypeAlias = Callable[[Callable[[Composer], Message]], Awaitable[None]]
"""Composes a message on a worker, and sends it. Raises DeliveryError."""


class Task(NamedTuple):
    """Work that may send a message, and that is due at a monotonic time."""

    due_ms: float
    run: Callable[[], Awaitable[None]]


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
        zone_info(alert.rollup.zone if alert.rollup else "Z"),
        [tag.name for tag in alert.tags],
        [tag.name for tag in source.tags] if source else [],
        chart,
    )


class AlertChannel:
    """The messages of one alert to one receiver. Each is recorded after it was sent, so a new leader may repeat it."""

    def __init__(self, services: AlertServices, send: Send, repeats: bool) -> None:
        self._services = services
        self._node = services.refreshing.node
        self._clock = self._node.world.clock
        self._send = send
        self._read_round: int | None = None  # of `event_rounds`, up to which all events were sent
        self._deferred_round: int | None = None  # at which only late episodes were waiting
        self._number = 0
        self._events_due_ms = -math.inf
        self._late_due_ms = -math.inf
        self._repeat_due_ms = self._clock.monotonic_ms() + REPEAT_MS if repeats else math.inf
        self._reminder_due_ms = self._clock.monotonic_ms() + REMINDER_MS

    def tasks(self, alert: Table, delivery: Delivery, progress: ViewProgress | None) -> list[Task]:
        tasks = []
        rounds = self._services.event_rounds[alert.id]
        if rounds != self._read_round:
            late_due_ms = self._late_due_ms if rounds == self._deferred_round else -math.inf
            tasks.append(Task(max(self._events_due_ms, late_due_ms), partial(self._send_events, alert, delivery)))
        else:  # an event that is waiting could end one of the open episodes
            tasks.append(Task(self._repeat_due_ms, partial(self._repeat_open, alert)))
        if progress is None:
            return tasks
        if (failure := progress.failure) is not None:
            due_ms = progress.failing_since_ms + (0 if failure.is_lasting else FAILURE_MS)
            due_ms = max(due_ms, self._reminder_due_ms) if delivery.knows_failure else due_ms
            tasks.append(Task(due_ms, partial(self._send_failure, alert, delivery, failure.message)))
        elif delivery.knows_failure and progress.attempted_ms is not None:
            tasks.append(Task(-math.inf, partial(self._send_failure, alert, delivery, None)))
        return tasks

    async def _record(self, alert: Table, delivery: Delivery) -> None:
        await change_catalog(
            self._node, RecordDelivery(alert.database, alert.id, delivery), self._node.write_deadline()
        )

    async def _send_episodes(self, alert: Table, episodes: list[Episode]) -> None:
        facts = facts_of(self._node, alert)
        await self._send(lambda composer: composer.episodes(facts, episodes))

    async def _send_events(self, alert: Table, delivery: Delivery) -> None:
        await self._services.load("news")
        from iotdb_cluster.coordinator.alerts.news import read_news

        rounds, now_ms = self._services.event_rounds[alert.id], self._clock.monotonic_ms()
        if (news := await read_news(self._services.refreshing, alert, max(self._number, delivery.number))) is not None:
            is_only_late = all(episode.is_late and not episode.was_told for episode in news.episodes)
            if is_only_late and not news.has_more and now_ms < self._late_due_ms:
                self._deferred_round = rounds
                return
            await self._send_episodes(alert, news.episodes)
            self._number = news.last_number
            if is_only_late and not news.has_more:
                self._late_due_ms = max(self._late_due_ms, now_ms - (LATE_BURST - 1) * LATE_GAP_MS) + LATE_GAP_MS
            self._events_due_ms = now_ms + (0 if news.has_more else GAP_MS)
        if self._number > delivery.number:
            await self._record(alert, Delivery(delivery.receiver, self._number, delivery.knows_failure))
        if news is None or not news.has_more:
            self._read_round = rounds

    async def _repeat_open(self, alert: Table) -> None:
        await self._services.load("news")
        from iotdb_cluster.coordinator.alerts.news import read_open_episodes

        self._repeat_due_ms = self._clock.monotonic_ms() + REPEAT_MS
        for episodes in await read_open_episodes(self._services.refreshing, alert):
            await self._send_episodes(alert, episodes)

    async def _send_failure(self, alert: Table, delivery: Delivery, error: str | None) -> None:
        facts = facts_of(self._node, alert)
        await self._send(lambda composer: composer.failure(facts, error))
        self._reminder_due_ms = self._clock.monotonic_ms() + REMINDER_MS
        await self._record(alert, Delivery(delivery.receiver, delivery.number, error is not None))
