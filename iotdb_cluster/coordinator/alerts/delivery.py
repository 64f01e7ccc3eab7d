"""Sends the messages of all receivers from the leader of the meta group, with one job for each receiver."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from iotdb_cluster.common.findings import Finding
from iotdb_cluster.coordinator.alerts.problems import ProblemWatch
from iotdb_cluster.coordinator.alerts.receiver_health import broken_receivers, receiver_findings
from iotdb_cluster.coordinator.alerts.sender import Sender
from iotdb_cluster.coordinator.alerts.services import AlertServices
from iotdb_cluster.coordinator.jobs.scheduler import RecurringJob
from iotdb_cluster.tables.catalog import Table


class MessageJobs:
    """Provides the scheduler with one job for each receiver, so that a dead one delays no other."""

    def __init__(self, services: AlertServices) -> None:
        self._services = services
        self._node = services.refreshing.node
        self.problems = ProblemWatch(self._node, services.refreshing.scheduler)
        self._senders: dict[str, Sender] = {}
        services.refreshing.scheduler.sources.append(self._jobs)

    def _jobs(self) -> list[RecurringJob]:
        state, now_ms = self._node.meta.state, self._node.world.clock.monotonic_ms()
        alerts = state.tables.alerts() if state.receivers else []
        for alert_id in self._services.event_rounds.keys() - {alert.id for alert in alerts}:
            del self._services.event_rounds[alert_id]
        self._update_senders()

        jobs, has_fault = [], self._has_unreported_fault(alerts)
        for name, sender in self._senders.items():
            if sender.outlet.receiver.is_active and (first := sender.next_task(alerts, has_unreported_fault=has_fault)):
                subject, task = first
                run = partial(sender.run, subject, task)
                jobs.append(RecurringJob(("receiver", name), task.due_ms - now_ms, run, writes=False))
        return jobs

    def _update_senders(self) -> None:
        earlier, self._senders = self._senders, {}
        for receiver in self._node.meta.state.receivers.all() if self._node.meta.leads else ():
            sender = earlier.get(receiver.name)
            if sender is None or sender.outlet.receiver.url != receiver.url:
                sender = Sender(self._services, self.problems, receiver)
            self._senders[receiver.name], sender.outlet.receiver = sender, receiver

    def _has_unreported_fault(self, alerts: list[Table]) -> bool:
        """Return whether a receiver is broken, and only the end of the heartbeats can tell anyone."""
        outlets = (sender.outlet for sender in self._senders.values())
        if any(outlet.receiver.options.wants_problems and outlet.reaches_anyone for outlet in outlets):
            return False
        return bool(broken_receivers(self._node.meta.state.receivers, alerts))

    def warnings(self) -> Iterator[Finding]:
        """Yield the reasons for which messages are not being sent. Only the leader reports them."""
        if not self._node.meta.leads:
            return
        receivers, alerts = self._node.meta.state.receivers, self._node.meta.state.tables.alerts()
        yield from receiver_findings(receivers, alerts)
        has_heartbeats = any(receiver.is_active and receiver.options.heartbeat_ms for receiver in receivers.all())
        if has_heartbeats and self._has_unreported_fault(alerts):
            what = "heartbeats have stopped, because a receiver misses its messages and no other can report that"
            yield Finding.advice(what, "see SHOW RECEIVERS, or set problems=true for a receiver that works")
