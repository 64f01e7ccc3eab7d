"""The node's DuckDB instance: started at first use, and counted in the node's query memory."""

from __future__ import annotations

import asyncio
import importlib
import logging
from typing import TYPE_CHECKING

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.runtime.native_calls import preload
from iotdb_cluster.runtime.tasks import Tasks, shielded
from iotdb_cluster.runtime.world import Pool

if TYPE_CHECKING:
    from iotdb_cluster.tables.select.engine import Connection, Engine

logger = logging.getLogger(__name__)

LIBRARIES = ("pyarrow.lib", "pyarrow._compute", "_duckdb")
MODULES = ("iotdb_cluster.tables.select.execution", "iotdb_cluster.cluster.coordinator.tables.reader")
SPILL_PREFIX = "query-spill-"
SPILL_PART = 2  # spill files may take this fraction of the free disk space
MEMORY_SAMPLE_S = 0.25


class QueryEngine:
    """All table queries of a node share one instance and its memory limit, so DuckDB divides the memory among them."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._engine: Engine | None = None
        self._starts = 0
        self._starting = asyncio.Lock()
        self._tasks = Tasks(lambda error: logger.error("the table query engine failed", exc_info=error))
        self._open = 0  # connections
        self._sampler: asyncio.TimerHandle | None = None
        self._counted_bytes = 0

    @property
    def _memory_bytes(self) -> int:
        """The rest of both budgets is for scans and for queries of the tree."""
        settings = self._node.settings
        return min(settings.query_memory_bytes * 3 // 4, settings.node_query_memory_bytes // 2)

    async def connect(self) -> Connection:
        """Return a connection, which must be given to `release`. Afterwards `MODULES` can be imported at no cost."""
        async with self._starting:
            engine = self._engine
            # DuckDB's settings are locked, so a new limit needs a new instance. Open queries keep the old one.
            if engine is None or engine.is_broken or engine.limits.memory_bytes != self._memory_bytes:
                engine = self._engine = await self._node.world.workers.run(self._start, pool=Pool.ENGINE)
        connection = engine.connect()
        self._open += 1
        self._sample_later()
        return connection

    async def release(self, connection: Connection) -> None:
        try:
            if not connection.is_closed:
                await shielded(self._tasks.start(self._node.world.workers.run(connection.close, pool=Pool.SHORT)))
        finally:
            self._open -= 1
            if not self._open:
                self._count(0)
                if self._sampler is not None:
                    self._sampler.cancel()
                    self._sampler = None

    def _start(self) -> Engine:
        for library in LIBRARIES:
            preload(library)
        for module in MODULES:
            importlib.import_module(module)
        from iotdb_cluster.tables.select.engine import Engine, EngineLimits

        world, directory = self._node.world, self._node.settings.system_path
        if not world.workers.has_threads:  # simulated disks do not exist for DuckDB
            return Engine(EngineLimits(self._memory_bytes))
        for name in world.files.list(directory) if not self._starts else ():
            if name.startswith(SPILL_PREFIX):  # left by a crash
                world.files.remove_tree(f"{directory}/{name}")
        self._starts += 1
        spill_bytes = world.files.free_bytes(directory) // SPILL_PART
        return Engine(EngineLimits(self._memory_bytes, f"{directory}/{SPILL_PREFIX}{self._starts}", spill_bytes))

    def _sample_later(self) -> None:
        if self._open and self._sampler is None and self._node.world.workers.has_threads:
            loop = asyncio.get_running_loop()
            self._sampler = loop.call_later(MEMORY_SAMPLE_S, lambda: self._tasks.start(self._sample()))

    async def _sample(self) -> None:
        sampler, engine = self._sampler, self._engine
        try:
            used = 0 if engine is None else await self._node.world.workers.run(engine.used_bytes, pool=Pool.SHORT)
            self._count(used if self._open else 0)
        finally:
            if self._sampler is sampler:
                self._sampler = None
                self._sample_later()

    def _count(self, used_bytes: int) -> None:
        """Show DuckDB's memory to the node's budget. It is never refused here: DuckDB has its own limit."""
        budget = self._node.query_budget
        with budget.lock:
            budget.add(used_bytes - self._counted_bytes)
        self._counted_bytes = used_bytes
        budget.report_drop()
