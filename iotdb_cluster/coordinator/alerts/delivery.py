"""Sends the messages of all receivers from the leader of the meta group, with one job for each receiver."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Hashable, Iterator
from functools import partial

from iotdb_cluster.alerts.messages import Composer
from iotdb_cluster.common.backoff import Backoff
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.findings import Finding
from iotdb_cluster.common.receiver_records import Receiver
from iotdb_cluster.common.sql_names import sql_name
from iotdb_cluster.common.time_units import DAY_MS
from iotdb_cluster.common.wording import format_utc
from iotdb_cluster.coordinator.alerts.channel import AlertChannel, Task
from iotdb_cluster.coordinator.alerts.problems import ProblemWatch
from iotdb_cluster.coordinator.alerts.receiver_statements import composer_for
from iotdb_cluster.coordinator.alerts.services import AlertServices
from iotdb_cluster.coordinator.jobs.scheduler import RecurringJob
from iotdb_cluster.coordinator.views.jobs import RollupJobs
from iotdb_cluster.meta import commands
from iotdb_cluster.runtime.messengers import DeliveryError, Message, ReceiverKind
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.tables.catalog import Table

logger = logging.getLogger(__name__)

RETRIES = Backoff(1_000, 60_000)
FAILURES_TOLERATED = 1  # in a row, before a receiver is reported as failing
PROBLEM_REMINDER_MS = DAY_MS
ERROR_CHARS_MAX = 500


class _Sender:
    """The state of one receiver on this leader, for as long as its URL stays the same."""

    def __init__(self, services: AlertServices, jobs: RollupJobs, watch: ProblemWatch, receiver: Receiver) -> None:
        self._services = services
        self._node = services.refreshing.node
        self._clock = self._node.world.clock
        self._jobs = jobs
        self._watch = watch
        self.receiver = receiver
        self._repeats = ReceiverKind.of(receiver.url or "") is ReceiverKind.ALERTMANAGER
        self._channels: dict[int, AlertChannel] = {}
        self._failures: dict[Hashable, tuple[int, float]] = {}  # by subject: how many in a row, and the next attempt
        self._has_sent = False  # during the running task
        self._beat_ms = -math.inf
        self._told_checkups = 0

    def next_task(self, alerts: list[Table]) -> tuple[Hashable, Task] | None:
        """Return the task that is due first, with its subject. One that fails does not hold up the others."""
        tasks = [
            (subject, task._replace(due_ms=max(task.due_ms, self._failures.get(subject, (0, -math.inf))[1])))
            for subject, task in self._tasks(alerts)
        ]
        self._failures = {subject: self._failures[subject] for subject, _ in tasks if subject in self._failures}
        return min(tasks, key=lambda item: item[1].due_ms, default=None)

    def _tasks(self, alerts: list[Table]) -> Iterator[tuple[Hashable, Task]]:
        receiver, earlier = self.receiver, self._channels
        self._channels = {}
        for alert in alerts:
            for delivery in alert.alert.deliveries if alert.alert and not alert.alert.is_paused else ():
                if delivery.receiver == receiver.name:
                    channel = earlier.get(alert.id) or AlertChannel(self._services, self._send, self._repeats)
                    self._channels[alert.id] = channel
                    tasks = channel.tasks(alert, delivery, self._jobs.progress.get(alert.id))
                    yield from (((alert.id, position), task) for position, task in enumerate(tasks))
        if receiver.options.heartbeat_ms:
            yield "heartbeat", Task(self._beat_ms + receiver.options.heartbeat_ms, self._send_heartbeat)
        if receiver.options.wants_problems and self._told_checkups != self._watch.checkups:
            yield "problems", Task(-math.inf, self._send_problems)

    async def run(self, subject: Hashable, task: Task) -> None:
        failures = self._failures.pop(subject, (0, 0))[0] + 1
        try:
            try:
                self._has_sent = False
                await task.run()
                if self._has_sent and not self._failures:
                    await self._record_error("")
                return
            except DeliveryError as error:
                if failures > FAILURES_TOLERATED:
                    await self._record_error(str(error))
            except CallerError:
                raise
            except Exception as error:
                self._node.tasks.record_failure(f"receiver {self.receiver.name}", error)
                await self._record_error(f"internal error: {type(error).__name__}")
        except CallerError as error:
            logger.info("a message to the receiver %s will be retried: %s", self.receiver.name, error.message)
        self._failures[subject] = (
            failures,
            self._clock.monotonic_ms() + RETRIES.pause_ms(failures, self._node.world.random),
        )

    async def _record_error(self, error: str) -> None:
        node, receiver = self._node, self._node.meta.state.receivers.named(self.receiver.name)
        if receiver.error == (error := error[:ERROR_CHARS_MAX]) or receiver.url != self.receiver.url:
            return
        if error:
            logger.warning("messages to the receiver %s fail: %s", receiver.name, error)
        since_ms = (receiver.failing_since_ms or self._clock.wall_ms()) if error else 0
        await node.meta.propose(commands.RecordReceiverError(receiver.name, since_ms, error), node.write_deadline())

    async def _send(self, compose: Callable[[Composer], Message]) -> None:
        node = self._node
        message = await node.world.workers.run(compose, composer_for(node, self.receiver), pool=Pool.LONG)
        await node.meta.barrier(node.write_deadline())
        receiver = node.meta.state.receivers.named(self.receiver.name)
        if not (node.meta.leads and receiver.is_active and receiver.url and receiver.url == self.receiver.url):
            raise CallerError(Status.STORAGE_GROUP_NOT_READY, "the receiver or the leader has changed")
        await node.world.messenger.send(receiver.url, message)
        self._has_sent = True

    async def _send_heartbeat(self) -> None:
        """Send a heartbeat, unless the cluster cannot store readings."""
        await self._services.uptime.probe()
        began_ms, interval_ms = self._clock.monotonic_ms(), self.receiver.options.heartbeat_ms
        await self._send(lambda composer: composer.heartbeat(interval_ms))
        self._beat_ms = began_ms

    async def _send_problems(self) -> None:
        """Send the problems if one is new, if the last has ended, or as a reminder."""
        node, receiver, checkups = self._node, self.receiver, self._watch.checkups
        if (problems := self._watch.problems) is not None:
            told_ms = receiver.problems_ms
            is_due = bool(problems) and self._clock.wall_ms() >= told_ms + PROBLEM_REMINDER_MS
            is_news = bool(problems.keys() - set(receiver.problems)) or (bool(receiver.problems) and not problems)
            if bool(problems) if self._repeats else is_news or is_due:
                await self._send(lambda composer: composer.problems(problems))
                told_ms = self._clock.wall_ms() if is_news or is_due else told_ms
            if (sorted(problems), told_ms) != (sorted(receiver.problems), receiver.problems_ms):
                command = commands.RecordToldProblems(receiver.name, sorted(problems), told_ms)
                await node.meta.propose(command, node.write_deadline())
        self._told_checkups = checkups


class MessageJobs:
    """Provides the scheduler with one job for each receiver, so that a dead one delays no other."""

    def __init__(self, services: AlertServices, jobs: RollupJobs) -> None:
        self._services = services
        self._node = services.refreshing.node
        self.problems = ProblemWatch(self._node, services.refreshing.scheduler)
        self._create_sender = partial(_Sender, services, jobs, self.problems)
        self._senders: dict[str, _Sender] = {}
        services.refreshing.scheduler.sources.append(self._jobs)

    def _jobs(self) -> list[RecurringJob]:
        state = self._node.meta.state
        earlier, self._senders = self._senders, {}
        alerts = state.tables.alerts() if state.receivers else []
        for alert_id in self._services.event_rounds.keys() - {alert.id for alert in alerts}:
            del self._services.event_rounds[alert_id]
        jobs = []
        for receiver in state.receivers.all() if self._node.meta.leads else ():
            if not receiver.is_active:
                continue
            sender = earlier.get(receiver.name)
            if sender is None or sender.receiver.url != receiver.url:
                sender = self._create_sender(receiver)
            self._senders[receiver.name], sender.receiver = sender, receiver
            subject, task = sender.next_task(alerts) or (None, None)
            if task is not None:
                delay_ms = task.due_ms - self._node.world.clock.monotonic_ms()
                jobs.append(
                    RecurringJob(
                        ("receiver", receiver.name), delay_ms, partial(sender.run, subject, task), writes=False
                    )
                )
        return jobs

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
