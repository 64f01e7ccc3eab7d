"""Executes the fragments of table queries. DuckDB and Arrow are imported at first use.

Fragments have their own threads and engines, and read storage directly. They never wait for the query queue or for an
engine thread, whose holders may be waiting for them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.limits import FRAGMENT_THREADS, MIB
from iotdb_cluster.query.budget import MemoryAccount
from iotdb_cluster.query.requests import RunFragment
from iotdb_cluster.query.shard_reads.cursors import ReadableShard
from iotdb_cluster.runtime.native_calls import NativeCalls, load_engine_modules
from iotdb_cluster.runtime.world import Pool

if TYPE_CHECKING:
    from iotdb_cluster.table_sql.execute.engine import Engine
    from iotdb_cluster.table_sql.execute.fragment_execution import FragmentExecution


MODULES = ("iotdb_cluster.table_sql.execute.fragment_execution",)
ENGINE_MEMORY_BYTES = 32 * MIB  # a fragment does not spill: it repeats the run with fewer rows
SMALL_INPUT_ROWS_MAX = 1 << 19


class FragmentServing:
    """Executes fragments of table queries.

    Two threads start requests, and long ones take turns on two others. The last starts small requests while the
    first two are busy, because a first run may take a good part of a second.
    """

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._starting, self._continuing = (asyncio.Semaphore(FRAGMENT_THREADS // 2) for _ in range(2))
        self._passing = asyncio.Semaphore(FRAGMENT_THREADS % 2)
        self._spare: list[Engine] = []  # at most one per thread
        self._is_loaded = False

    async def execute(self, shards: Sequence[ReadableShard], request: RunFragment, account: MemoryAccount) -> bytes:
        """Run a query fragment over the shards, and return its encoded response. Raises CallerError or CorruptData."""
        async with await self._first_threads(shards, request, account):
            if not self._is_loaded:
                await self._submit(partial(load_engine_modules, MODULES))
                self._is_loaded = True
            from iotdb_cluster.table_sql.execute.fragment_execution import FragmentExecution

            execution = FragmentExecution(shards, request)
            response = await self._step(execution, account)
        while response is None:
            async with self._continuing:
                response = await self._step(execution, account)
        return response

    async def _first_threads(
        self, shards: Sequence[ReadableShard], request: RunFragment, account: MemoryAccount
    ) -> asyncio.Semaphore:
        """Return the threads for the first run of a request."""
        if not self._is_loaded or not self._starting.locked():
            return self._starting
        from iotdb_cluster.table_sql.execute.fragment_execution import may_read_more

        arguments = shards, request, SMALL_INPUT_ROWS_MAX
        is_large = await self._node.world.workers.run(account.run, may_read_more, *arguments, pool=Pool.LONG)
        return self._starting if is_large or not self._starting.locked() else self._passing

    async def _step(self, execution: FragmentExecution, account: MemoryAccount) -> bytes | None:
        from iotdb_cluster.table_sql.execute.engine import Engine, EngineLimits

        limits = EngineLimits(min(ENGINE_MEMORY_BYTES, self._node.settings.query_memory_bytes * 3 // 4))
        engine = self._spare.pop() if self._spare else await self._submit(partial(Engine, limits))
        engine.limits = limits
        connection = engine.connect()

        def charge(size: float) -> None:
            account.set_engine_bytes(int(min(size, limits.memory_bytes)))

        try:
            calls: NativeCalls[None] = NativeCalls(self._submit, _no_reads, connection.interrupt)
            return await calls.run(partial(account.run, execution.step, connection, charge))
        finally:
            connection.close()
            account.set_engine_bytes(0)
            if engine.is_broken:
                await self._submit(engine.close)
            else:
                self._spare.append(engine)

    async def _submit[T](self, call: Callable[[], T]) -> T:
        return await self._node.world.workers.run(call, pool=Pool.FRAGMENT)


async def _no_reads(_request: None) -> None:
    """Do nothing: a fragment reads storage directly and sends no requests to the event loop."""
