"""Shares the port's memory, threads and event loop between its clients. A client is a user at one address."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager
from typing import TypeVar

from iotdb_cluster.common.budget_accounts import BudgetAccount
from iotdb_cluster.common.limits import KIB
from iotdb_cluster.runtime.fair_pool import FairPool
from iotdb_cluster.runtime.offload import Offloader, fits_inline
from iotdb_cluster.runtime.turns import next_turn
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.server.postgres.errors import PostgresError, SqlState

T = TypeVar("T")

GUARANTEED_BYTES = 64 * KIB  # for each session, outside the shared amount
INLINE_BODY_BYTES = 2 * KIB  # longer messages are decoded on a worker thread
LISTINGS_MAX = 8  # one per client
DECODERS_MAX = 2  # one per client; the tokens of the longest message take about 70 MB
STEPS_PER_TURN, CLIENT_STEPS_PER_TURN = 32, 8  # a step is a message, or one statement of it


class PortMemory:
    """Memory that all sessions share. `subject` and `remedy` are parts of the error message.

    A client may use as much as it leaves free, so one takes at most half, and the next a quarter. Its first object may
    be larger, so that a low limit does not rule out large messages.
    """

    def __init__(self, account: BudgetAccount, subject: str, remedy: str) -> None:
        self._account = account
        self._total_bytes = 0
        account.measure = lambda: self._total_bytes
        self._used_bytes = Counter[str]()
        self._error_text = f"{subject} use too much memory: {remedy}, or raise client_buffer_memory_mb"

    def change(self, client: str, growth: int) -> None:
        """Add to a client's memory, or release some. Raises PostgresError if it may not grow."""
        used = self._used_bytes[client]
        needed = self._total_bytes + (used + 2 * growth if used else 1)
        if growth > 0 and not self._account.fits(needed):
            raise PostgresError(SqlState.OUT_OF_MEMORY, self._error_text)
        self._total_bytes += growth
        self._used_bytes[client] += growth
        if not self._used_bytes[client]:
            del self._used_bytes[client]


class SessionMemory:
    """One session's part of a `PortMemory`, by object."""

    def __init__(self, port: PortMemory, client: str) -> None:
        self._port, self._client = port, client
        self._sizes: dict[Hashable, int] = {}
        self._used_bytes = 0

    def resize(self, key: Hashable, size: int) -> None:
        """Record an object's size; 0 releases it. Raises PostgresError if it may not grow."""
        self._set_total(self._used_bytes + size - self._sizes.get(key, 0))
        if size:
            self._sizes[key] = size
        else:
            self._sizes.pop(key, None)

    @contextmanager
    def reserve(self, size: int) -> Iterator[None]:
        """Charge memory for the duration of a block. Raises PostgresError."""
        self.resize(key := object(), size)
        try:
            yield
        finally:
            self.resize(key, 0)

    def _set_total(self, total: int) -> None:
        if growth := max(total, GUARANTEED_BYTES) - max(self._used_bytes, GUARANTEED_BYTES):
            self._port.change(self._client, growth)
        self._used_bytes = total

    def close(self) -> None:
        self._set_total(0)
        self._sizes.clear()


class PortResources:
    """The pools of a port. Messages have their own memory, so that a session with too many objects can close them."""

    def __init__(self, memory: BudgetAccount, buffer_bytes: int) -> None:
        objects = memory.add_port("postgres_objects", buffer_bytes)
        messages = memory.add_port("postgres_statements", buffer_bytes)
        rows = memory.add_port("postgres_rows", 2 * buffer_bytes)
        self.rows = PortMemory(rows, "the uncommitted rows", "commit sooner, use fewer connections")
        self.objects = PortMemory(objects, "prepared statements, cursors and savepoints", "close some")
        self.messages = PortMemory(messages, "the statements in progress", "send fewer large ones at a time")
        self.decoders = FairPool(DECODERS_MAX, 1)
        self.listings = FairPool(LISTINGS_MAX, 1)
        self.steps = FairPool(STEPS_PER_TURN, CLIENT_STEPS_PER_TURN)


class SessionResources:
    """One session's access to the pools of its port."""

    def __init__(self, port: PortResources, client: str, workers: Offloader) -> None:
        self._port, self._client, self._workers = port, client, workers
        self.objects = SessionMemory(port.objects, client)
        self.messages = SessionMemory(port.messages, client)
        self.rows = SessionMemory(port.rows, client)

    def listing_permit(self) -> AbstractAsyncContextManager[None]:
        """Return a context for collecting the rows of a session view, whose size is not known in advance."""
        return self._port.listings.permit(self._client)

    async def decode(self, size: int, decode: Callable[[], T]) -> T:
        """Return the result of a function that decodes `size` bytes. For many, it runs on a worker."""
        if fits_inline(size / INLINE_BODY_BYTES):
            return decode()
        async with self._port.decoders.permit(self._client):
            return await self._workers.run(decode, pool=Pool.LONG)

    async def end_step(self) -> None:
        """Let other tasks run. Only a few sessions continue in each turn, however many have work."""
        async with self._port.steps.permit(self._client):
            await next_turn()
