"""Sends the messages of all receivers from the leader of the meta group, with one job for each receiver."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from iotdb_cluster.common.findings import Finding
from iotdb_cluster.common.sql_names import sql_name
from iotdb_cluster.common.wording import format_utc
from iotdb_cluster.coordinator.alerts.problems import ProblemWatch
from iotdb_cluster.coordinator.alerts.sender import Sender
from iotdb_cluster.coordinator.alerts.services import AlertServices
from iotdb_cluster.coordinator.jobs.scheduler import RecurringJob

DROPPED_KEPT_MS = 120_000  # for which a dropped receiver still gets the ends of its incidents


class MessageJobs:
    """Provides the scheduler with one job for each receiver, so that a dead one delays no other."""

    def __init__(self, services: AlertServices) -> None:
        self._services = services
        self._node = services.refreshing.node
        self.problems = ProblemWatch(self._node, services.refreshing.scheduler)
        self._create_sender = partial(Sender, services, self.problems)
        self._senders: dict[str, tuple[Sender, float]] = {}  # with the monotonic time at which it last existed
        services.refreshing.scheduler.sources.append(self._jobs)

    def _jobs(self) -> list[RecurringJob]:
        state, now_ms = self._node.meta.state, self._node.world.clock.monotonic_ms()
        alerts = state.tables.alerts() if state.receivers else []
        for alert_id in self._services.event_rounds.keys() - {alert.id for alert in alerts}:
            del self._services.event_rounds[alert_id]
        self._update_senders(now_ms)
        jobs = []
        for name, (sender, _) in self._senders.items():
            receiver = state.receivers.get(name)
            if receiver is not None and not receiver.is_active:
                continue
            subject, task = sender.next_task(alerts, is_dropped=receiver is None) or (None, None)
            if task is not None:
                run = partial(sender.run, subject, task)
                jobs.append(RecurringJob(("receiver", name), task.due_ms - now_ms, run, writes=False))
        return jobs

    def _update_senders(self, now_ms: float) -> None:
        if not self._node.meta.leads:
            self._senders = {}
            return
        for receiver in self._node.meta.state.receivers.all():
            sender, _ = self._senders.get(receiver.name, (None, None))
            if sender is None or sender.outlet.receiver.url != receiver.url:
                sender = self._create_sender(receiver, replaces_url=sender is not None)
            self._senders[receiver.name], sender.outlet.receiver = (sender, now_ms), receiver
        self._senders = {name: item for name, item in self._senders.items() if item[1] + DROPPED_KEPT_MS > now_ms}

    def warnings(self) -> Iterator[Finding]:
        """Yield the reasons for which messages are not being sent. Only the leader reports them."""
        state = self._node.meta.state
        for receiver in state.receivers.all() if self._node.meta.leads else ():
            name = receiver.name
            if receiver.url is None:
                what = f"the receiver {name} gets no messages, because it was restored from a backup"
                change = f"ALTER RECEIVER {sql_name(name)} URL '...'"
                yield Finding.advice(what, f"if this cluster replaces the one that was backed up, run {change}")
            elif receiver.is_paused:
                yield Finding.advice(f"the receiver {name} is paused", f"run ALTER RECEIVER {sql_name(name)} RESUME")
            elif receiver.failing_since_ms:
                what = f"messages to the receiver {name} have failed since {format_utc(receiver.failing_since_ms)}"
                yield Finding.problem(
                    f"{what}: {receiver.error}", f"correct that, and run TEST RECEIVER {sql_name(name)}"
                )
        for alert in state.tables.alerts() if self._node.meta.leads else ():
            names = alert.alert.receivers if alert.alert else ()
            if missing := [name for name in names if state.receivers.get(name) is None]:
                what = f"the alert {alert.full_name} notifies {missing[0]}, which does not exist"
                yield Finding.problem(what, "create that receiver, or replace the alert")
            elif names and alert.alert and alert.alert.is_paused:
                what = f"the alert {alert.full_name} sends no messages, because it was restored from a backup"
                yield Finding.advice(
                    what, f"unless the alert that was backed up is running, run ALTER ALERT {alert.sql_name} RESUME"
                )
