"""Reports each member's load and free resources as counters, from which `iotdb top` and the console compute rates."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline, messages
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import HOTTEST_DEVICES
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.coordinator import Coordinator
from iotdb_cluster.meta import NodeState
from iotdb_cluster.operations.growth import bytes_per_day
from iotdb_cluster.operations.load_totals import rejection_totals, storage_totals
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.tables.display import DisplayNames

DAY_MS = 86_400_000
PROBE_MS = 1_000  # a node that does not respond within this time is shown as off
_UNREACHABLE = (Status.NO_CONNECTION, Status.TIME_OUT)


class LoadReporter:
    """Serves the nodetool commands `load` and `hottest`. `usage()` returns the process's resource usage by name."""

    def __init__(self, node: NodeContext, coordinator: Coordinator, usage: Callable[[], Mapping[str, float]]) -> None:
        self._node = node
        self._coordinator = coordinator
        self._usage = usage
        self._began_ms = node.world.clock.monotonic_ms()
        self.commands = {"load": self._collect, "hottest": self._hottest}
        node.exit_stack.callback(coordinator.writer.hot_devices.close)
        node.calls.serve(messages.LOAD, self._serve_load)
        node.calls.serve(messages.HOTTEST, self._serve_hottest)

    async def _collect(self, request: dict[str, Any]) -> dict[str, Any]:
        """Collect the load of all members. `figures` is empty for a node that is off or too old to report any."""
        del request
        members = list(self._node.meta.state.nodes)
        deadline = self._node.patient_deadline(PROBE_MS)
        responses = await self._node.calls.call_each([peer.id for peer in members], messages.LOAD, None, deadline)
        rows = []
        for member, response in zip(members, responses, strict=True):
            figures: Mapping[str, float] = {}
            latencies: Mapping[str, Sequence[int]] = {}
            state = "on" if member.state is NodeState.NORMAL else str(member.state)
            if not isinstance(response, CallerError):
                figures, latencies = response.figures, response.took
            elif response.code in _UNREACHABLE:
                state = "off"
            row = {"id": member.id, "node": member.address.text, "state": state, "figures": figures, "took": latencies}
            rows.append(row)
        return {"nodes": rows, **await self._totals([load for load in responses if not isinstance(load, CallerError)])}

    async def _totals(self, reports: Sequence[messages.NodeLoad]) -> dict[str, Any]:
        """Return the parts of the report that describe the whole cluster."""
        state = self._node.meta.state
        databases, tables = state.databases(hidden=True), list(state.tables.all_tables())

        def add_up() -> dict[str, Any]:
            return {"storage": storage_totals(reports, databases, tables), "rejected_writes": rejection_totals(reports)}

        backup = state.backups.last  # its location is only for administrators
        last_backup = None if backup is None else {"taken_ms": backup.taken_ms, "bytes": backup.bytes}
        return {**await self._node.world.workers.run(add_up, pool=Pool.SHORT), "last_backup": last_backup}

    async def _hottest(self, request: dict[str, Any]) -> dict[str, Any]:
        """Return the points per second of the busiest devices. The first call starts counting and lists none."""
        del request
        nodes = [member.id for member in self._node.meta.state.nodes]
        responses = await self._node.calls.collect_responses(
            nodes, messages.HOTTEST, None, self._node.patient_deadline(PROBE_MS)
        )
        rates: Counter[str] = Counter()
        for response in responses.values():
            rates.update({device: points / response.seconds for device, points in response.devices if response.seconds})
        names = DisplayNames(self._node.meta.state.tables.all_tables())
        return {"devices": [[names.of(device), round(rate, 1)] for device, rate in rates.most_common(HOTTEST_DEVICES)]}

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
            files = [file for store in stores for file in store.all_files()]
            file_bytes, memory_bytes = Counter[int](), Counter[int]()
            for shard, info in files:
                file_bytes[shard.database_id] += info.bytes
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
