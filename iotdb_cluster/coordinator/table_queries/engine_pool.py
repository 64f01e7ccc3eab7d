"""The node's DuckDB instances. Each is leased to one query at a time, with its own limits for memory and spills."""

from __future__ import annotations

import asyncio
import logging
import math
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.limits import GIB, MIB
from iotdb_cluster.coordinator.read.active_query import ActiveQuery
from iotdb_cluster.coordinator.read.query_queue import QueryQueue
from iotdb_cluster.query.budget import MemoryAccount
from iotdb_cluster.runtime.native_calls import load_engine_modules
from iotdb_cluster.runtime.tasks import Tasks, shielded
from iotdb_cluster.runtime.world import Pool

if TYPE_CHECKING:
    from iotdb_cluster.table_sql.execute.engine import Engine, EngineConnection

logger = logging.getLogger(__name__)

MODULES = (
    "numpy.ma",  # the first `np.unique` would import it on the event loop
    "iotdb_cluster.table_sql.execute.fragment_execution",
    "iotdb_cluster.coordinator.table_queries.small_queries",
    "iotdb_cluster.coordinator.table_queries.reader",
    "iotdb_cluster.coordinator.corrections.reads",
)
SPILL_PREFIX = "query-spill-"
SPILL_MARGIN_BYTES = 128 * MIB  # left free above the disk reserve, for the writes that arrive meanwhile
SPILL_STEP_BYTES_MAX = 4 * GIB  # how much one query may spill between two samples
SAMPLE_MS = 100
SMALL_RETURN_MS = 3_000  # the pages that small queries free are kept this long, for the next ones to reuse
SPARE_ENGINES_MAX = 8  # starting one takes 25 ms
ENGINE_BYTES = 4 * MIB  # memory of an empty instance


@dataclass(eq=False, slots=True)
class EngineLease:
    """A DuckDB instance and connection that are leased to one query."""

    engine: Engine
    connection: EngineConnection
    query: ActiveQuery
    account: MemoryAccount
    spilled_bytes: int = 0
    measured_fetches: int = -1  # `query.fetches` when it was last measured while idle


class EnginePool:
    """Leases DuckDB instances to queries, and periodically charges their memory to the query budget."""

    def __init__(self, node: NodeContext, queue: QueryQueue) -> None:
        self._node, self._queue = node, queue
        self._tasks = Tasks(lambda error: node.tasks.record_failure("table query engines", error))
        self._loading = asyncio.Lock()
        self._is_loaded = self._is_sampling = False
        self._return_at_ms = math.inf  # when freed memory is due to be returned to the system
        self._starts = 0
        self._spare: list[Engine] = []
        self._leases: list[EngineLease] = []
        self._free_bytes, self._free_at_ms = 0, -math.inf  # free disk space, and when it was measured

    @property
    def memory_bytes_max(self) -> int:
        """The highest memory limit of a DuckDB instance. The rest of the budgets is for scans and other queries."""
        settings = self._node.settings
        return min(settings.query_memory_bytes * 3 // 4, settings.node_query_memory_bytes // 2)

    async def load(self) -> None:
        """Import DuckDB and the query modules on a worker, so that later imports do not block the event loop."""
        if self._is_loaded:
            return
        async with self._loading:
            if not self._is_loaded:
                await self._node.world.workers.run(self._load, pool=Pool.ENGINE)
                self._is_loaded = True

    async def warm_up(self) -> None:
        """Do what would otherwise delay the first query: import the libraries, and start and exercise an instance."""
        try:
            await self.load()
            self._starts += 1
            self._spare.append(await self._node.world.workers.run(self._start_warm, self._starts, pool=Pool.ENGINE))
        except Exception:  # the node must still serve writes and replicate
            logger.exception("the table query engine cannot be started; the next table query tries again")

    async def lease(
        self, query: ActiveQuery, account: MemoryAccount, memory_bytes: int, connection: EngineConnection | None = None
    ) -> EngineLease:
        """Lease a DuckDB instance with this memory limit. The caller must pass the lease to `release`."""
        await self._measure_disk()
        if self._spare:  # prefer one with the same limit, since changing it takes time
            engine = min(reversed(self._spare), key=lambda engine: engine.limits.memory_bytes != memory_bytes)
            self._spare.remove(engine)
        else:
            self._starts += 1
            engine = await self._node.world.workers.run(self._start, self._starts, memory_bytes, pool=Pool.ENGINE)
        lease = EngineLease(engine, engine.connect(connection), query, account)
        self._leases.append(lease)
        self.set_limits(lease, memory_bytes)
        if not self._is_sampling and self._node.world.workers.has_threads:
            self._is_sampling = True
            self._tasks.start(self._sample_while_used())
        return lease

    def set_limits(self, lease: EngineLease, memory_bytes: int) -> None:
        """Set the memory limit, and let the spill files grow by a share of the space above the reserve."""
        running = sum(other.query.idle_since_ms is None for other in self._leases)
        step = min(max(0, self._spillable_bytes) // (running + 1), SPILL_STEP_BYTES_MAX)
        engine = lease.engine
        engine.limits = replace(engine.limits, memory_bytes=memory_bytes, spill_bytes=lease.spilled_bytes + step)

    async def measure(self, lease: EngineLease) -> None:
        """Charge the instance's memory to its query. It is never refused here: DuckDB has its own limit."""
        used = 0
        if lease.connection.has_run:  # false while the data groups compute the first rows
            used, lease.spilled_bytes = await self._node.world.workers.run(lease.engine.usage, pool=Pool.SHORT)
        if lease in self._leases:
            lease.account.set_engine_bytes(ENGINE_BYTES + used)

    async def release(self, lease: EngineLease) -> None:
        if lease not in self._leases:
            return
        self._leases.remove(lease)
        if not lease.connection.is_closed:
            await shielded(self._tasks.start(self._node.world.workers.run(lease.connection.close, pool=Pool.SHORT)))
        lease.account.set_engine_bytes(0)
        delay_ms = SMALL_RETURN_MS if lease.engine.profile is None or lease.engine.profile.is_small else 0
        self._return_at_ms = min(self._return_at_ms, self._node.world.clock.monotonic_ms() + delay_ms)
        if lease.engine.is_broken or lease.spilled_bytes or len(self._spare) >= SPARE_ENGINES_MAX:
            self._tasks.start(self._node.world.workers.run(lease.engine.close, pool=Pool.SHORT))
        else:
            self._spare.append(lease.engine)

    def _load(self) -> None:
        load_engine_modules(MODULES)
        self._remove_old_spill_files()

    def _remove_old_spill_files(self) -> None:
        """Remove the spill files that a crash has left. Queries can run even if that fails."""
        files, directory = self._node.world.files, self._node.settings.system_path
        try:
            for name in files.list(directory):
                if name.startswith(SPILL_PREFIX):
                    files.remove_tree(f"{directory}/{name}")
        except OSError as error:
            logger.warning("cannot remove the temporary files of earlier queries from %s: %s", directory, error)

    def _start(self, number: int, memory_bytes: int) -> Engine:
        from iotdb_cluster.table_sql.execute.engine import Engine, EngineLimits

        if not self._node.world.workers.has_threads:  # simulated disks do not exist for DuckDB
            return Engine(EngineLimits(memory_bytes))
        return Engine(EngineLimits(memory_bytes, f"{self._node.settings.system_path}/{SPILL_PREFIX}{number}"))

    def _start_warm(self, number: int) -> Engine:
        engine = self._start(number, self.memory_bytes_max)
        engine.warm_up()
        return engine

    @property
    def _spillable_bytes(self) -> int:
        return self._free_bytes - self._node.settings.disk_free_min_bytes - SPILL_MARGIN_BYTES

    async def _measure_disk(self, age_ms_max: float = 2 * SAMPLE_MS) -> None:
        """Update the free disk space. If that fails, keep the last value: most queries do not need the disk."""
        world, path = self._node.world, self._node.settings.system_path
        if world.clock.monotonic_ms() - self._free_at_ms >= age_ms_max:
            try:
                self._free_bytes = await world.workers.run(world.files.free_bytes, path, pool=Pool.SHORT)
            except OSError as error:
                logger.warning("the free disk space for queries cannot be determined: %s", error)
            self._free_at_ms = world.clock.monotonic_ms()

    async def _sample_while_used(self) -> None:
        try:
            while True:
                was_used = bool(self._leases)
                await asyncio.sleep(SAMPLE_MS / 1000)
                await self._sample()
                if not was_used and not self._leases and self._return_at_ms == math.inf:
                    return
        finally:
            self._is_sampling = False

    async def _sample(self) -> None:
        from iotdb_cluster.table_sql.execute.engine import out_of_disk

        workers = self._node.world.workers
        changed = [lease for lease in self._leases if lease.measured_fetches != lease.query.fetches]
        for lease in changed:
            if lease.query.idle_since_ms is not None:
                lease.measured_fetches = lease.query.fetches
            await self.measure(lease)
        if self._leases:
            await self._measure_disk(0)
        for lease in changed:
            if lease in self._leases:
                self.set_limits(lease, self._queue.shrink(lease.query) or lease.engine.limits.memory_bytes)
                await workers.run(lease.engine.apply_limits, pool=Pool.SHORT)
        largest = max(self._leases, key=lambda lease: lease.spilled_bytes, default=None)
        if largest is not None and largest.spilled_bytes and self._spillable_bytes < -SPILL_MARGIN_BYTES // 2:
            largest.query.cancel(out_of_disk())
        if self._node.world.clock.monotonic_ms() >= self._return_at_ms:
            self._return_at_ms = math.inf
            if engines := self._spare or [lease.engine for lease in self._leases]:
                await workers.run(engines[0].return_freed_memory, pool=Pool.SHORT)
