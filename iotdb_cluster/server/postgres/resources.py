"""Shares the port's memory, threads and event loop between its clients. A client is a user at one address."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from functools import partial

from iotdb_cluster.common.budget_accounts import BudgetAccount
from iotdb_cluster.common.limits import KIB
from iotdb_cluster.rpc.session_memory import PortMemory, SessionMemory
from iotdb_cluster.runtime.fair_pool import FairPool
from iotdb_cluster.runtime.offload import Offloader, fits_inline
from iotdb_cluster.runtime.turns import next_turn
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.server.postgres.errors import PostgresError, SqlState

INLINE_BODY_BYTES = 2 * KIB  # longer messages are decoded on a worker thread
LISTINGS_MAX = 8  # one per client
DECODERS_MAX = 2  # one per client; the tokens of the longest message take about 70 MB
STEPS_PER_TURN, CLIENT_STEPS_PER_TURN = 32, 8  # a step is one statement, or a message by itself


class PortResources:
    """The pools of a port. Messages have their own memory, so that a session with too many objects can close them."""

    def __init__(self, memory: BudgetAccount, buffer_bytes: int) -> None:
        objects = memory.add_port("postgres_objects", buffer_bytes)
        messages = memory.add_port("postgres_statements", buffer_bytes)
        rows = memory.add_port("postgres_rows", 2 * buffer_bytes)
        refusal = partial(PostgresError, SqlState.OUT_OF_MEMORY)
        self.rows = PortMemory(rows, "the uncommitted rows", "commit sooner, use fewer connections", refusal)
        self.objects = PortMemory(objects, "prepared statements, cursors and savepoints", "close some", refusal)
        self.messages = PortMemory(messages, "the statements in progress", "send fewer large ones at a time", refusal)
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

    async def decode[T](self, size: int, decode: Callable[[], T]) -> T:
        """Return the result of a function that decodes `size` bytes. For many, it runs on a worker."""
        if fits_inline(size / INLINE_BODY_BYTES):
            return decode()
        async with self._port.decoders.permit(self._client):
            return await self._workers.run(decode, pool=Pool.LONG)

    async def end_step(self) -> None:
        """Let other tasks run. Only a few sessions continue in each turn, however many have work."""
        async with self._port.steps.permit(self._client):
            await next_turn()
