"""Tracks how much of their quotas the kept MQTT messages of the whole cluster use."""

from __future__ import annotations

import asyncio
import logging
import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline, messages
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.coordinator.mqtt.kept_table import ONLY_PAYLOAD, KeptTable
from iotdb_cluster.runtime.maintenance import MaintenanceJob
from iotdb_cluster.runtime.turns import paced

logger = logging.getLogger(__name__)

POLL_INTERVAL_S = 5
RESPONSE_MS_MAX = 1_000
PREPARE_MS_MAX = 10_000  # senders wait this long for a count
SETTLED_MS = 60_000  # older messages are counted once; a write that takes longer is missed until the next recount
RECOUNT_INTERVAL_MS = 600_000
ROOM_MULTIPLE = 2  # a single topic can fill two thirds of a quota, well after the warning at half of it
SOURCES_MAX = 2_000  # the largest topics are counted; a smaller one is admitted as long as its account has room


class AccountKey(NamedTuple):
    """A user's name, with the identity that tells its account from earlier ones of that name."""

    user: str
    account: str


class Source(NamedTuple):
    """Where a message comes from. Messages of which `only_payload` is kept have quotas of their own."""

    sender: AccountKey
    topic: str
    only_payload: bool = False


_NOBODY = AccountKey("", "")


@dataclass(slots=True)
class _Usage:
    """The number and size of some messages. The sizes are divided by `Source.only_payload`.

    `largest` is the sender with the most bytes that a replay can store.
    """

    messages: int = 0
    bytes: Counter[bool] = field(default_factory=Counter)
    by_sender: Counter[tuple[AccountKey, bool]] = field(default_factory=Counter)
    by_source: Counter[Source] = field(default_factory=Counter)
    largest: AccountKey = _NOBODY

    def add(self, sender: AccountKey, only_payload: bool, count: int, size: int) -> None:
        self.messages += count
        self.bytes[only_payload] += size
        self.by_sender[sender, only_payload] += size
        if self.by_sender[sender, False] > self.by_sender[self.largest, False]:
            self.largest = sender

    def forget_small_sources(self) -> None:
        if len(self.by_source) > 2 * SOURCES_MAX:
            self.by_source = Counter(dict(self.by_source.most_common(SOURCES_MAX)))


class KeptQuotas:
    """A node's count of the kept messages. It is computed from their table, so it needs no durable state.

    The node's own messages count at once, and those of other nodes after its next poll.
    """

    def __init__(self, node: NodeContext, table: KeptTable) -> None:
        self._node = node
        self._table = table
        self._settled = _Usage()  # the messages before `_settled_time`
        self._settled_time = 0
        self._recent = _Usage()  # the later ones, as of the last query
        self._own = [_Usage()]  # what this node has admitted since the start of that query, and of a running one
        self._writes = 0
        self._counted_writes: list[int | None] = []  # of each node that has responded
        self._recounted_ms = -math.inf
        self._is_outdated = True  # messages may have been removed or restored
        self._removals = self._counted_removals = 0  # how often that was noticed, in all and before the last count
        self._counting = asyncio.Lock()
        self._preparing = asyncio.Lock()
        job = MaintenanceJob("mqtt_quotas", self._poll, 1000 * POLL_INTERVAL_S, share=0.5, retried=(CallerError,))
        node.runner.add(job)
        node.calls.serve(messages.MQTT_KEPT_WRITES, self._serve_writes)
        node.calls.serve(messages.MQTT_RECOUNT, self._serve_recount)

    @property
    def _parts(self) -> list[_Usage]:
        return [self._settled, self._recent, *self._own]

    @property
    def messages(self) -> int:
        return sum(part.messages for part in self._parts)

    def _total_bytes(self, only_payload: bool) -> int:
        return sum(part.bytes[only_payload] for part in self._parts)

    def _sender_bytes(self, sender: AccountKey, only_payload: bool) -> int:
        return sum(part.by_sender[sender, only_payload] for part in self._parts)

    @property
    def total_share(self) -> float:
        """The used part of the total quota."""
        return self._total_bytes(False) / self._node.settings.mqtt_kept_bytes_max

    def share_of(self, sender: AccountKey) -> float:
        """Return the used part of a sender's quota."""
        return self._sender_bytes(sender, False) / self._node.settings.mqtt_kept_account_bytes_max

    @property
    def largest_sender(self) -> AccountKey:
        return max((part.largest for part in self._parts), key=self.share_of)

    def admit(self, source: Source, size: int, share_max: float) -> bool:
        """Count a message and return True if it fits into this share of the quotas. Call `record_write` afterwards.

        No topic or account may hold more than `ROOM_MULTIPLE` times the room that it leaves. Those that keep sending
        thus get equal parts, and one that starts later still finds room.
        """
        settings = self._node.settings
        sender, _, only_payload = source
        sender_bytes = self._sender_bytes(sender, only_payload) + size
        topic_bytes = sum(part.by_source[source] for part in self._parts) + size
        total_room = share_max * settings.mqtt_kept_bytes_max - self._total_bytes(only_payload) - size
        sender_limit = min(share_max * settings.mqtt_kept_account_bytes_max, ROOM_MULTIPLE * total_room)
        if topic_bytes > ROOM_MULTIPLE * (sender_limit - sender_bytes):
            return False
        self._own[-1].add(sender, only_payload, 1, size)
        self._own[-1].by_source[source] += size
        return True

    def record_write(self, *, has_failed: bool) -> None:
        self._writes += 1
        if has_failed:  # the attempts during an outage must not add up to a quota
            self._own[-1] = _Usage()

    async def prepare(self) -> None:
        """Count the messages if the node has just started, or if some have been removed."""
        async with self._preparing:
            if self._is_outdated:
                self._is_outdated = False
                self._removals += 1
                try:
                    async with self._node.deadline(PREPARE_MS_MAX).timeout():
                        await self._update()
                except TimeoutError:
                    logger.info("the kept MQTT messages will be counted in the background")
                except CallerError as error:  # it is better to exceed a quota than to hold up senders
                    logger.info("the kept MQTT messages could not be counted: %s", error.message)

    async def announce_removal(self) -> None:
        """Make the nodes count again before they admit another message."""
        await self._node.poll(self._node.registered, messages.MQTT_RECOUNT, RESPONSE_MS_MAX)
        await self.prepare()

    async def _poll(self) -> None:
        if self._node.meta.state.restoring:
            self._is_outdated = True
        elif self._table.exists or self.messages:
            await self.prepare()
            await self._update()

    async def _update(self) -> None:
        """Read the messages that may be new, or all of them if a recount is due."""
        node = self._node
        async with self._counting:
            deadline = node.patient_deadline(RESPONSE_MS_MAX)
            responses = await node.calls.call_each(node.registered, messages.MQTT_KEPT_WRITES, None, deadline)
            writes = [None if isinstance(response, CallerError) else response for response in responses]
            now_ms = node.world.clock.monotonic_ms()
            removals = self._removals
            is_recount = removals != self._counted_removals or now_ms - self._recounted_ms > RECOUNT_INTERVAL_MS
            if writes == self._counted_writes and not is_recount:
                return

            start = 0 if is_recount else self._settled_time
            end = max(start, self._table.time_of(node.world.clock.wall_ms() - SETTLED_MS))
            self._own = [self._own[0], _Usage()] if len(self._own) == 1 else self._own
            keys = f"user_name, account, {ONLY_PAYLOAD}, time < {end}"
            totals = await self._table.select(
                f"{keys}, count(*), sum(bytes)", f"time >= {start}", "GROUP BY 1, 2, 3, 4"
            )
            largest = f"GROUP BY 1, 2, 3, 4, 5 ORDER BY 6 DESC LIMIT {SOURCES_MAX}"
            topics = (
                await self._table.select(f"{keys}, topic, sum(bytes)", f"time >= {start}", largest) if totals else []
            )
            await self._apply(totals, topics, _Usage() if is_recount else self._settled)

            self._settled_time = end
            self._counted_writes = writes
            self._counted_removals = removals
            if is_recount:
                self._recounted_ms = now_ms

    async def _apply(self, totals: list[Sequence[Any]], topics: list[Sequence[Any]], settled: _Usage) -> None:
        recent = _Usage()
        async for user, account, only_payload, is_settled, count, size in paced(totals):
            (settled if is_settled else recent).add(AccountKey(user, account), bool(only_payload), count, int(size))
        async for user, account, only_payload, is_settled, topic, size in paced(topics):
            source = Source(AccountKey(user, account), topic, bool(only_payload))
            (settled if is_settled else recent).by_source[source] += int(size)
        settled.forget_small_sources()
        self._settled = settled
        self._recent = recent
        del self._own[0]

    async def _serve_writes(self, _: None, __: Deadline) -> int:
        return self._writes

    async def _serve_recount(self, _: None, __: Deadline) -> None:
        self._is_outdated = True
