"""Sends messages to the recipients of one receiver, and keeps them for those that did not accept them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Hashable, Sequence
from functools import partial
from typing import NamedTuple

from iotdb_cluster.alerts.message_facts import AlertFacts, Episode
from iotdb_cluster.alerts.messages import Composer
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.receiver_records import Receiver
from iotdb_cluster.common.time_units import DAY_MS
from iotdb_cluster.coordinator.alerts.receiver_statements import composer_for
from iotdb_cluster.runtime.messengers import DeliveryError, FailureKind, Message, ReceiverKind
from iotdb_cluster.runtime.world import Pool

TURN_MS = 5_000  # after which a task starts no further message, so that the others get their turn
LEFTOVERS_MAX = 64
LEFTOVER_KEPT_MS = DAY_MS
RETRY_AFTER_MS_MAX = 3_600_000


class Task(NamedTuple):
    """Work that may send a message, and that is due at a monotonic time."""

    due_ms: float
    run: Callable[[], Awaitable[None]]


class Sent(NamedTuple):
    """A message had the first `length` events. Some recipients have accepted it, but not those that `missed` it."""

    length: int
    message: Message
    missed: tuple[str, ...]


class _Leftover(NamedTuple):
    message: Message
    recipients: tuple[str, ...]
    expires_ms: float


class Outlet:
    """The connection to one receiver, for as long as its URL stays the same.

    `recipients` are empty until `check_url` has succeeded. The last message to those in `failing` did not arrive.
    No message may be sent before the monotonic time `paused_until_ms`.
    """

    def __init__(self, node: NodeContext, receiver: Receiver) -> None:
        self._node = node
        self._clock = node.world.clock
        self._url = receiver.url or ""
        self.receiver = receiver
        self.kind = ReceiverKind.of(self._url)
        self.recipients: tuple[str, ...] = ()
        self.failing: set[str] = set()
        self.paused_until_ms = 0.0
        self.accepted_count = 0
        self._leftovers: dict[Hashable, _Leftover] = {}

    @property
    def reaches_anyone(self) -> bool:
        has_failed = self.receiver.failing_since_ms and self.failing.issuperset(self.recipients)
        return self.receiver.is_active and not has_failed

    def check_current(self) -> None:
        """Raise CallerError unless this node leads, and the receiver is active with the same URL."""
        current = self._node.meta.state.receivers.get(self.receiver.name)
        if not (self._node.meta.leads and current is not None and current.is_active and current.url == self._url):
            raise CallerError(Status.STORAGE_GROUP_NOT_READY, "the receiver or the leader has changed")

    async def check_url(self) -> None:
        self.recipients = (await self._node.world.messenger.check(self._url)).recipients

    async def _compose[T](self, compose: Callable[[Composer], T]) -> T:
        return await self._node.world.workers.run(compose, composer_for(self._node, self.receiver), pool=Pool.LONG)

    async def _send(self, message: Message, recipients: Sequence[str]) -> tuple[str, ...]:
        """Send a message, and return the recipients that have missed it. Raises DeliveryError if all have."""
        node = self._node
        await node.meta.barrier(node.write_deadline())
        self.check_current()
        missed: tuple[str, ...] = ()
        try:
            await node.world.messenger.send(self._url, message, recipients)
        except DeliveryError as error:
            self.paused_until_ms = self._clock.monotonic_ms() + min(error.retry_after_ms, RETRY_AFTER_MS_MAX)
            missed = tuple(recipient for recipient in recipients if recipient not in error.accepted)
            if not error.accepted:
                self.failing.update(missed)
                raise
        self.failing = self.failing.difference(recipients).union(missed)
        self.accepted_count += 1
        return missed

    async def send_events(self, alert: AlertFacts, events: Sequence[Episode], recipients: Sequence[str]) -> Sent:
        """Send as many of the first events as the receiver takes in one message. Raises DeliveryError.

        A single event that it refuses is passed over, but only if it accepts a message that says so.
        """
        while True:
            count, message = await self._compose(partial(Composer.first_episodes, alert=alert, events=events))
            try:
                return Sent(count, message, await self._send(message, recipients))
            except DeliveryError as error:
                if error.kind is not FailureKind.CONTENT:
                    raise
            if count == 1:
                message = await self._compose(partial(Composer.refusal, alert=alert, episode=events[0]))
                return Sent(1, message, await self._send(message, recipients))
            events = events[: count // 2]

    async def announce(self, subject: Hashable, compose: Callable[[Composer], Message]) -> None:
        """Send a message to all recipients. It replaces an earlier one on its subject. Raises DeliveryError."""
        message = await self._compose(compose)
        self.keep(subject, message, await self._send(message, self.recipients))

    def keep(self, subject: Hashable, message: Message, recipients: tuple[str, ...]) -> None:
        """Keep a message for the recipients that have missed it."""
        self._leftovers.pop(subject, None)
        if recipients:
            self._leftovers[subject] = _Leftover(message, recipients, self._clock.monotonic_ms() + LEFTOVER_KEPT_MS)
        if len(self._leftovers) > LEFTOVERS_MAX:
            del self._leftovers[next(iter(self._leftovers))]

    def leftover_tasks(self) -> dict[Hashable, Task]:
        now_ms = self._clock.monotonic_ms()
        self._leftovers = {subject: item for subject, item in self._leftovers.items() if item.expires_ms > now_ms}
        return {("leftover", subject): Task(0, partial(self._resend, subject)) for subject in self._leftovers}

    async def _resend(self, subject: Hashable) -> None:
        leftover = self._leftovers[subject]
        self.keep(subject, leftover.message, await self._send(leftover.message, leftover.recipients))
