"""Orders the messages of one receiver, and repeats those that fail."""

from __future__ import annotations

import logging
import math
from collections.abc import Hashable
from functools import partial
from typing import NamedTuple

from iotdb_cluster.common.backoff import Backoff
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.receiver_records import Receiver
from iotdb_cluster.common.time_units import DAY_MS
from iotdb_cluster.coordinator.alerts.channel import AlertChannel
from iotdb_cluster.coordinator.alerts.former_alerts import end_former_alerts
from iotdb_cluster.coordinator.alerts.outlet import Outlet, Task
from iotdb_cluster.coordinator.alerts.problems import ProblemWatch
from iotdb_cluster.coordinator.alerts.receiver_statements import record_error
from iotdb_cluster.coordinator.alerts.services import AlertServices
from iotdb_cluster.meta import commands
from iotdb_cluster.runtime.messengers import DeliveryError, FailureKind, ReceiverKind
from iotdb_cluster.tables.catalog import Table

logger = logging.getLogger(__name__)

RETRIES = Backoff(1_000, 60_000)
LASTING_RETRIES = Backoff(10_000, 300_000)  # frequent wrong logins or addresses get a sender blocked
FAILURES_TOLERATED = 1  # that may pass, in a row, before a receiver is reported as failing
PROBLEM_REMINDER_MS = DAY_MS


class _Retry(NamedTuple):
    """The `failures` of a task in a row, and the monotonic time of its next attempt."""

    failures: int = 0
    due_ms: float = -math.inf


class Sender:
    """The state of one receiver on this leader, for as long as its URL stays the same."""

    def __init__(self, services: AlertServices, watch: ProblemWatch, receiver: Receiver) -> None:
        self._services = services
        self._node = services.refreshing.node
        self._clock = self._node.world.clock
        self._jobs = services.jobs
        self._watch = watch
        self.outlet = Outlet(self._node, receiver)
        self._channels: dict[int, AlertChannel] = {}
        self._retries: dict[Hashable, _Retry] = {}  # by subject
        self._beat_ms = -math.inf
        self._told_checkups = 0

    def next_task(self, alerts: list[Table], *, has_unreported_fault: bool) -> tuple[Hashable, Task] | None:
        """Return the task that is due first, with its subject. One that fails does not hold up the others."""
        if self.outlet.recipients:
            tasks = self._alert_tasks(alerts) | self._own_tasks(has_unreported_fault)
        else:  # so an invalid URL is reported before the first episode
            tasks = {"url": Task(-math.inf, self.outlet.check_url)}
        self._retries = {subject: retry for subject, retry in self._retries.items() if subject in tasks}

        def due_ms(subject: Hashable) -> float:
            return max(tasks[subject].due_ms, self._retries.get(subject, _Retry()).due_ms)

        if (first := min(tasks, key=due_ms, default=None)) is None:
            return None
        return first, tasks[first]._replace(due_ms=max(due_ms(first), self.outlet.paused_until_ms))

    def _alert_tasks(self, alerts: list[Table]) -> dict[Hashable, Task]:
        tasks: dict[Hashable, Task] = {}
        earlier, self._channels = self._channels, {}
        for alert in alerts:
            for delivery in alert.alert.deliveries if alert.alert and not alert.alert.is_paused else ():
                if delivery.receiver != self.outlet.receiver.name:
                    continue
                if (channel := earlier.pop(alert.id, None)) is None:
                    channel = AlertChannel(self._services, self.outlet, alert, delivery)
                self._channels[alert.id] = channel
                progress = self._jobs.progress.get(alert.id)
                hindrance = None if progress is None else self._jobs.hindrance(progress)
                own = channel.tasks(alert, delivery, progress, hindrance)
                tasks |= {(alert.id, subject): task for subject, task in own.items()}
        if former := [known for known in self.outlet.receiver.alerts if known.id not in self._channels]:
            tasks["former"] = Task(0, partial(end_former_alerts, self._node, self.outlet, former))
        return tasks

    def _own_tasks(self, has_unreported_fault: bool) -> dict[Hashable, Task]:
        options, tasks = self.outlet.receiver.options, self.outlet.leftover_tasks()
        # A failing receiver may have no other message with which it could recover.
        is_withheld = has_unreported_fault and not self.outlet.receiver.failing_since_ms
        if options.heartbeat_ms and not (is_withheld or self._node.meta.state.read_only):
            tasks["heartbeat"] = Task(self._beat_ms + options.heartbeat_ms, self._send_heartbeat)
        if options.wants_problems and self._told_checkups != self._watch.checkups:
            tasks["problems"] = Task(-math.inf, self._send_problems)
        return tasks

    async def run(self, subject: Hashable, task: Task) -> None:
        failures, backoff = self._retries.pop(subject, _Retry()).failures + 1, RETRIES
        accepted_count = self.outlet.accepted_count
        try:
            try:
                await task.run()
                if self.outlet.accepted_count > accepted_count and not (self._retries or self.outlet.failing):
                    await self._record_error("")
                return
            except DeliveryError as error:
                backoff = RETRIES if error.kind is FailureKind.PASSING else LASTING_RETRIES
                if failures > FAILURES_TOLERATED or backoff is LASTING_RETRIES:
                    await self._record_error(str(error))
            except CallerError:
                raise
            except Exception as error:
                self._node.tasks.record_failure(f"receiver {self.outlet.receiver.name}", error)
                await self._record_error(f"internal error: {type(error).__name__}")
        except CallerError as error:
            logger.info("a message to the receiver %s will be retried: %s", self.outlet.receiver.name, error.message)
        pause_ms = backoff.pause_ms(failures, self._node.world.random)
        self._retries[subject] = _Retry(failures, self._clock.monotonic_ms() + pause_ms)

    async def _record_error(self, error: str) -> None:
        if await record_error(self._node, self.outlet.receiver, error) and error:
            logger.warning("messages to the receiver %s fail: %s", self.outlet.receiver.name, error)

    async def _send_heartbeat(self) -> None:
        """Send a heartbeat, unless the cluster cannot store readings."""
        await self._services.uptime.probe()
        began_ms, interval_ms = self._clock.monotonic_ms(), self.outlet.receiver.options.heartbeat_ms
        await self.outlet.announce("heartbeat", lambda composer: composer.heartbeat(interval_ms))
        self._beat_ms = began_ms

    async def _send_problems(self) -> None:
        """Send the problems if one is new, if the last has ended, or as a reminder."""
        node, receiver, checkups = self._node, self.outlet.receiver, self._watch.checkups
        if (problems := self._watch.problems) is not None:
            told_ms = receiver.problems_ms
            is_due = bool(problems) and self._clock.wall_ms() >= told_ms + PROBLEM_REMINDER_MS
            is_news = bool(problems.keys() - set(receiver.problems)) or (bool(receiver.problems) and not problems)
            if bool(problems) if self.outlet.kind is ReceiverKind.ALERTMANAGER else is_news or is_due:
                new_first = dict(sorted(problems.items(), key=lambda item: item[0] in receiver.problems))
                await self.outlet.announce("problems", lambda composer: composer.problems(new_first, told_ms))
                told_ms = self._clock.wall_ms() if is_news or is_due else told_ms
            if (sorted(problems), told_ms) != (sorted(receiver.problems), receiver.problems_ms):
                command = commands.RecordToldProblems(receiver.name, sorted(problems), told_ms)
                await node.meta.propose(command, node.write_deadline())
        self._told_checkups = checkups
