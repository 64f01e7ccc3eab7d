"""Reads a node's MQTT records, and proposes their changes to the meta group in batches."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from hashlib import blake2b
from itertools import islice

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.meta import commands
from iotdb_cluster.meta.mqtt_records import (
    CHANGES_PER_COMMAND,
    KEY_BYTES,
    RecordChange,
    RecordKind,
    account_of,
)
from iotdb_cluster.runtime.tasks import completes_within

logger = logging.getLogger(__name__)

INTERVAL_MS = 1_000  # between proposals that nobody waits for
CROWD_PAUSE_MS = 50  # after a proposal that several clients waited for, so that the next one serves many more
PENDING_MAX = 100_000  # changes that wait for a proposal; beyond it, only the clients that wait for theirs add more


def record_key(name: str) -> bytes:
    """Return the key for a client identifier or a topic."""
    return blake2b(name.encode(), digest_size=KEY_BYTES).digest()


class RecordStore:
    """The MQTT records of the meta group, together with this node's changes that are not committed yet."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._pending: dict[tuple[RecordKind, str, bytes], RecordChange] = {}
        self._has_pending = asyncio.Event()
        self._is_awaited = asyncio.Event()
        self._waiters: list[asyncio.Future[CallerError | None]] = []

    def get(self, kind: RecordKind, user: str, key: bytes) -> bytes:
        """Return the value of a record, which is empty if there is none."""
        state = self._node.meta.state
        value = state.mqtt_records[kind].get(user, key)
        change = self._pending.get((kind, user, key))
        if change is None or change.expected not in (b"", value) or change.account != account_of(state.auth, user):
            return value
        return change.value

    def is_pending(self, kind: RecordKind, user: str, key: bytes) -> bool:
        return (kind, user, key) in self._pending

    def items(self, kind: RecordKind) -> Iterator[tuple[str, bytes, bytes]]:
        """Yield the user, key and value of each record, without the pending changes."""
        return self._node.meta.state.mqtt_records[kind].items()

    def put(self, kind: RecordKind, user: str, key: bytes, value: bytes, *, expected: bytes = b"") -> None:
        """Set a record, or remove it if the value is empty. With `expected`, do so only if it still has that value."""
        auth = self._node.meta.state.auth
        account = account_of(auth, user)
        if account is None:
            return
        change = RecordChange(kind, user, key, value, account, expected)
        if len(self._pending) < PENDING_MAX or kind is not RecordKind.RETAINED or self.is_pending(kind, user, key):
            self._pending[kind, user, key] = change
            self._has_pending.set()

    async def commit(self) -> None:
        """Wait until the changes so far are committed. Raises CallerError if they may not be."""
        if self._pending:
            waiter: asyncio.Future[CallerError | None] = asyncio.get_running_loop().create_future()
            self._waiters.append(waiter)
            self._has_pending.set()
            self._is_awaited.set()
            if (error := await waiter) is not None:
                raise CallerError(error.code, error.message)

    async def run(self) -> None:
        """Propose the first change after a quiet period at once, and later ones in intervals."""
        while True:
            await self._has_pending.wait()
            self._has_pending.clear()
            self._is_awaited.clear()
            waiters, self._waiters = self._waiters, []
            failure = None
            try:
                await self._propose_pending(self._node.write_deadline())
            except CallerError as error:
                logger.debug("changes of MQTT records stay pending: %s", error.message)
                failure = error
                self._has_pending.set()
            except Exception:  # the loop is started again, and must then find its work
                self._waiters += waiters
                self._has_pending.set()
                raise
            for waiter in waiters:
                if not waiter.done():
                    waiter.set_result(failure)
            if failure is not None or len(waiters) + len(self._waiters) > 1:
                await asyncio.sleep(CROWD_PAUSE_MS / 1000)
            await completes_within(self._is_awaited.wait(), INTERVAL_MS)

    async def _propose_pending(self, deadline: Deadline) -> None:
        remaining = iter(list(self._pending.values()))
        while changes := tuple(islice(remaining, CHANGES_PER_COMMAND)):
            await self._node.meta.propose(commands.ChangeMqttRecords(changes), deadline)
            for change in changes:
                if self._pending.get(name := (change.kind, change.user, change.key)) is change:
                    del self._pending[name]
