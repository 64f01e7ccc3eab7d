"""Reports each member's load and free resources as counters, from which `iotdb top` and the console compute rates."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from operator import attrgetter

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline, messages
from iotdb_cluster.common import nodetool
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import HOTTEST_DEVICES
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.common.time_units import DAY_MS
from iotdb_cluster.coordinator.assembly import Coordinator
from iotdb_cluster.meta import DatabaseRecord, NodeRecord, NodeState
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.storage import FileExtent
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.display import DisplayNames

PROBE_MS = 1_000  # a node that does not respond within this time is shown as off
_UNREACHABLE = (Status.NO_CONNECTION, Status.TIME_OUT)


class LoadReporter:
    """Serves the nodetool commands `load` and `hottest`. `usage()` returns the process's resource usage by name."""

    def __init__(self, node: NodeContext, coordinator: Coordinator, usage: Callable[[], Mapping[str, float]]) -> None:
        self._node = node
        self._coordinator = coordinator
        self._usage = usage
        self._began_ms = node.world.clock.monotonic_ms()
        self.commands = [nodetool.GetLoad.served_by(self._collect), nodetool.GetBusiestDevices.served_by(self._hottest)]
        node.exit_stack.callback(coordinator.writer.hot_devices.close)
        node.calls.serve(messages.LOAD, self._serve_load)
        node.calls.serve(messages.HOTTEST, self._serve_hottest)

    async def _collect(self, _: nodetool.GetLoad) -> nodetool.ClusterLoad:
        members = list(self._node.meta.state.nodes)
        deadline = self._node.patient_deadline(PROBE_MS)
        responses = await self._node.calls.call_each([peer.id for peer in members], messages.LOAD, None, deadline)
        rows = list(map(_member_load, members, responses))
        reports = [load for load in responses if not isinstance(load, CallerError)]
        state = self._node.meta.state
        databases, tables = state.databases(hidden=True), list(state.tables.all_tables())
        backup = state.backups.last
        last_backup = None if backup is None else nodetool.LastBackup(backup.taken_ms, backup.bytes)

        def add_up() -> nodetool.ClusterLoad:
            storage = _storage_totals(reports, databases, tables)
            return nodetool.ClusterLoad(rows, storage, _rejection_totals(reports), last_backup)

        return await self._node.world.workers.run(add_up, pool=Pool.SHORT)

    async def _hottest(self, _: nodetool.GetBusiestDevices) -> nodetool.BusiestDevices:
        nodes = [member.id for member in self._node.meta.state.nodes]
        responses = await self._node.poll(nodes, messages.HOTTEST, PROBE_MS)
        rates: Counter[str] = Counter()
        for response in responses.values():
            rates.update({device: points / response.seconds for device, points in response.devices if response.seconds})
        names = DisplayNames(self._node.meta.state.tables.all_tables())
        busiest = rates.most_common(HOTTEST_DEVICES)
        return nodetool.BusiestDevices(
            [nodetool.DeviceRate(names.of(device), round(rate, 1)) for device, rate in busiest]
        )

    async def _serve_load(self, _: None, __: Deadline) -> messages.NodeLoad:
        latencies = {
            "writes": self._coordinator.writer.latencies.counts,
            "queries": self._coordinator.queries.latencies.counts,
        }
        file_bytes, memory_bytes, growth = await self._measure_stores()
        figures = self._figures(file_bytes.total(), growth)
        rejected = self._coordinator.port.service.rejected_writes.kinds()
        return messages.NodeLoad(figures, latencies, dict(file_bytes), dict(memory_bytes), rejected)

    async def _serve_hottest(self, _: None, __: Deadline) -> messages.HottestDevices:
        return messages.HottestDevices(*self._coordinator.writer.hot_devices.hottest())

    async def _measure_stores(self) -> tuple[Counter[int], Counter[int], float]:
        """Return the bytes in files and in memtables by database id, and the growth of the files in bytes per day."""
        node = self._node
        stores = [machine.data.store for machine in node.machines.values()]
        now, day = (from_ms(ms, node.settings.timestamp_precision) for ms in (node.world.clock.wall_ms(), DAY_MS))
        interval, ttls = node.partition_interval, self._ttls()

        def measure() -> tuple[Counter[int], Counter[int], float]:
            files = [file for store in stores for file in store.file_extents()]
            file_bytes, memory_bytes = Counter[int](), Counter[int]()
            for file in files:
                file_bytes[file.shard.database_id] += file.bytes
            for store in stores:
                for shard, size in store.memtable_sizes():
                    memory_bytes[shard.database_id] += size
            return file_bytes, memory_bytes, bytes_per_day(files, now, interval, day, ttls)

        return await node.world.workers.run(measure, pool=Pool.SHORT)

    def _figures(self, disk_bytes: int, growth: float) -> dict[str, float]:
        """Return this node's load figures by name. Those ending in `_total` count from the node's start."""
        node, service = self._node, self._coordinator.port.service
        writer, queries, calls = self._coordinator.writer, self._coordinator.queries, service.call_stats
        return {
            **self._usage(),
            **{f"memory_{account.name}_bytes": account.measure() for account in node.memory.root.children},
            "uptime_seconds": round((node.world.clock.monotonic_ms() - self._began_ms) / 1000, 3),
            "points_written_total": writer.points,
            "rows_written_total": writer.rows,
            "writes_total": writer.latencies.count,
            "queries_total": queries.latencies.count,
            "requests_total": calls.count,
            "requests_failed_total": calls.failed,
            "connections": service.connections,
            "clients": service.connections + service.client_records.mqtt_count + len(self._coordinator.backends),
            "queries_running": len(queries.running()),
            "disk_used_bytes": disk_bytes + node.log.bytes_pinned(),
            "disk_growth_bytes_per_day": round(growth),
            "disk_free_bytes": min(map(node.world.files.free_bytes, node.settings.data_paths)),
        }

    def _ttls(self) -> dict[int, int | None]:
        """Return the longest TTL of each database by id, in the timestamp unit."""
        state, precision = self._node.meta.state, self._node.settings.timestamp_precision
        ttls: dict[int, int | None] = {}
        for database in state.databases(hidden=True):
            ttl_ms = state.ttl_rules.longest(database.path, state.effective_ttl(database.ttl_ms))
            ttls[database.id] = None if ttl_ms is None else from_ms(ttl_ms, precision)
        return ttls


def _member_load(member: NodeRecord, load: messages.NodeLoad | CallerError) -> nodetool.MemberLoad:
    state = "on" if member.state is NodeState.NORMAL else str(member.state)
    if isinstance(load, CallerError):
        return nodetool.MemberLoad(member.id, member.address.text, "off" if load.code in _UNREACHABLE else state)
    return nodetool.MemberLoad(member.id, member.address.text, state, load.figures, load.took)


def _storage_totals(
    reports: Sequence[messages.NodeLoad], databases: Sequence[DatabaseRecord], tables: Sequence[Table]
) -> list[nodetool.StorageSize]:
    """Return the size of all replicas of each tree database and table. `databases` includes the hidden ones."""
    table_names: dict[str, tuple[str, str | None]] = {
        table.storage_path: (table.database, table.name) for table in tables
    }
    file_bytes, memory_bytes = Counter[int](), Counter[int]()
    for report in reports:
        file_bytes.update(report.file_bytes)
        memory_bytes.update(report.memory_bytes)
    return [
        nodetool.StorageSize(
            *table_names.get(database.path, (database.path, None)), file_bytes[database.id], memory_bytes[database.id]
        )
        for database in databases
        if database.path in table_names or not is_table_path(database.path)
    ]


def _rejection_totals(reports: Sequence[messages.NodeLoad]) -> list[nodetool.RejectedWrites]:
    """Return the rejected writes of all nodes by interface and status code, the most recent first."""
    kinds = [kind for report in reports for kind in report.rejected_writes]
    totals: dict[tuple[str, int], nodetool.RejectedWrites] = {}
    for kind in sorted(kinds, key=attrgetter("last_ms"), reverse=True):
        latest = nodetool.RejectedWrites(*kind._replace(requests=0))
        totals.setdefault((kind.interface, kind.code), latest).requests += kind.requests
    return list(totals.values())


@dataclass(slots=True)
class _DatabaseGrowth:
    oldest: int
    recent_from: int  # earliest timestamp in the recent files
    recent_bytes: int = 0


def bytes_per_day(
    files: Iterable[FileExtent], now: int, interval: int, day: int, ttls: Mapping[int, int | None]
) -> float:
    """Estimate the bytes added per day, from the files of the current and the previous time partition.

    The estimate uses the timestamps in the files, so it is available right after a restart.
    All times, including the `ttls` by database id, are in the timestamp unit. A database whose oldest points are
    already expiring does not grow.
    """
    since = (now // interval - 1) * interval
    databases: dict[int, _DatabaseGrowth] = {}
    for shard, size, first_time in files:
        database = databases.get(shard.database_id)
        if database is None:
            database = databases[shard.database_id] = _DatabaseGrowth(first_time, now)
        elif first_time < database.oldest:
            database.oldest = first_time
        if since <= first_time <= now:
            database.recent_from = min(database.recent_from, first_time)
            database.recent_bytes += size
    total = 0.0
    for database_id, database in databases.items():
        ttl = ttls.get(database_id)
        if ttl is None or database.oldest > now - ttl + interval:
            total += database.recent_bytes * day / max(now - database.recent_from, day // 24)
    return total
