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
from iotdb_cluster.coordinator.mqtt.kept_table import KeptTable
from iotdb_cluster.runtime.maintenance import MaintenanceJob
from iotdb_cluster.runtime.turns import paced

logger = logging.getLogger(__name__)

POLL_INTERVAL_S = 5
RESPONSE_MS_MAX = 1_000
PREPARE_MS_MAX = 10_000  # senders wait this long for a count
SETTLED_MS = 60_000  # older messages are counted once; a write that takes longer is missed until the next recount
RECOUNT_INTERVAL_MS = 600_000


class AccountKey(NamedTuple):
    """A user's name, with the identity that tells its account from earlier ones of that name."""

    user: str
    account: str


_NOBODY = AccountKey("", "")


@dataclass(slots=True)
class _Usage:
    """The number and size of some messages. `largest` is the sender with the most bytes."""

    messages: int = 0
    bytes: int = 0
    by_sender: Counter[AccountKey] = field(default_factory=Counter)
    largest: AccountKey = _NOBODY

    def add(self, sender: AccountKey, count: int, size: int) -> None:
        self.messages += count
        self.bytes += size
        self.by_sender[sender] += size
        if self.by_sender[sender] > self.by_sender[self.largest]:
            self.largest = sender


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

    @property
    def total_share(self) -> float:
        """The used part of the total quota."""
        return sum(part.bytes for part in self._parts) / self._node.settings.mqtt_kept_bytes_max

    def share_of(self, sender: AccountKey) -> float:
        """Return the used part of a sender's quota."""
        return sum(part.by_sender[sender] for part in self._parts) / self._node.settings.mqtt_kept_account_bytes_max

    @property
    def largest_sender(self) -> AccountKey:
        return max((part.largest for part in self._parts), key=self.share_of)

    def admit(self, sender: AccountKey, size: int, share_max: float) -> bool:
        """Count a message and return True, unless this share of a quota is used. Call `record_write` afterwards."""
        if max(self.total_share, self.share_of(sender)) >= share_max:
            return False
        self._own[-1].add(sender, 1, size)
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
            columns = f"user_name, account, time < {end}, count(*), sum(bytes)"
            rows = await self._table.select(columns, f"time >= {start}", "GROUP BY 1, 2, 3")
            await self._apply(rows, _Usage() if is_recount else self._settled)

            self._settled_time = end
            self._counted_writes = writes
            self._counted_removals = removals
            if is_recount:
                self._recounted_ms = now_ms

    async def _apply(self, rows: list[Sequence[Any]], settled: _Usage) -> None:
        recent = _Usage()
        async for user, account, is_settled, count, size in paced(rows):
            (settled if is_settled else recent).add(AccountKey(user, account), count, int(size))
        self._settled = settled
        self._recent = recent
        del self._own[0]

    async def _serve_writes(self, _: None, __: Deadline) -> int:
        return self._writes

    async def _serve_recount(self, _: None, __: Deadline) -> None:
        self._is_outdated = True
