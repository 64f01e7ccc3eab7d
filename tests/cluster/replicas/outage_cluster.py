"""Three simulated nodes for scripted tests in which one of them misses more than the log retains."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from itertools import count
from typing import Any, Final

from iotdb_cluster.common.time_units import DAY_MS
from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.node import ClusterNode
from iotdb_cluster.runtime.world import World
from iotdb_cluster.storage import ShardId
from tests.simulator.checked_node import ComparingNode
from tests.simulator.client import InsertRow, SimulatedClient
from tests.simulator.nodes import (
    CLIENT_PORT,
    NAMES,
    WrittenPoints,
    node_settings,
    until_serving,
    verify,
)
from tests.simulator.world import WALL_START_MS, Simulation

LOG_ENTRIES_MAX: Final = 8
STAGE_MS: Final = 120_000
POLL_MS: Final = 200
DATA: Final = "/data/data"
COLD = "root.cold"
WARM = "root.warm"
BUSY = "root.busy"  # fills the log


class OutageCluster:
    """Three nodes with short logs, of which `victim` has the outages, and a model of their points."""

    def __init__(self, simulation: Simulation, victim: str = NAMES[-1], **changes: Any) -> None:
        self.simulation = simulation
        self.victim = victim
        self.others = [name for name in NAMES if name != victim]
        self.nodes: dict[str, ClusterNode] = {}
        self.written = WrittenPoints()
        self._world = simulation.world("client")
        self._client = SimulatedClient(self._world, self.others[0], CLIENT_PORT, STAGE_MS)
        self._values = count(1.0)
        self._busy_days: list[int] = []  # enough for a shard in each group
        self._log_ends: dict[int, int] = {}  # of the victim's groups when its outage began
        changes |= {"partition_interval_ms": DAY_MS, "log_entries_max": LOG_ENTRIES_MAX, "write_timeout_ms": STAGE_MS}
        self.settings = {name: node_settings(name, **changes) for name in NAMES}  # of the next start
        for name in NAMES:
            self._add_node(name)
        self.disk = simulation.nodes[victim].disk
        simulation.run(until_serving(self._world), STAGE_MS)

    def _add_node(self, name: str) -> None:
        async def main(world: World) -> None:
            node = self.nodes[name] = ComparingNode(world, self.settings[name])
            await node.run()

        self.simulation.add_node(name, main)

    def replicas(self, name: str) -> dict[int, DataGroup]:
        """Return a node's data replicas by group."""
        return {group: machine.data for group, machine in self.nodes[name].context.machines.items()}

    def shards(self, name: str, database: str) -> list[tuple[DataGroup, ShardId]]:
        """Return a node's shards of a database with their replicas, in the order of their keys."""
        ids = [record.id for record in self.nodes[name].context.meta.state.databases() if record.path == database]
        found = [
            (data, ShardId(*key)) for data in self.replicas(name).values() for key in data.shards() if key[0] in ids
        ]
        return sorted(found, key=lambda item: item[1])

    @property
    def kept_shards(self) -> int:
        """The number of shards that the snapshots from the other nodes have omitted."""
        return sum(self.nodes[name].maintenance.sender.kept_shards for name in self.others)

    def until(self, condition: Callable[[], bool], limit_ms: int = STAGE_MS) -> None:
        """Run until a condition holds, which is too costly to check at every event."""
        for _ in range(limit_ms // POLL_MS):
            if condition():
                return
            self.simulation.run_until(POLL_MS)
        raise AssertionError(f"{condition.__qualname__} does not come true")

    def run_on(self, name: str, work: Callable[[ClusterNode], Awaitable[object]]) -> None:
        """Run work as a task of a node."""

        async def run() -> None:
            await work(self.nodes[name])

        task = self.simulation.spawn_on(name, run())
        self.simulation.run_until(task.done, STAGE_MS)
        task.result()

    # --- changes ------------------------------------------------------------------------------------------------------

    def execute(self, statement: str) -> None:
        self.simulation.run(self._client.execute(statement), STAGE_MS)

    def insert(self, rows: list[InsertRow]) -> None:
        self.simulation.run(self.written.insert_records(self._client, rows), STAGE_MS)

    def write(self, database: str, days: Iterable[int], devices: str = "ab", offset_ms: int = 0) -> None:
        """Write or overwrite a point of each device, for each of these ages in days."""
        times = [WALL_START_MS - day * DAY_MS + offset_ms for day in days]
        self.insert(
            [InsertRow(f"{database}.{device}", time, {"v": next(self._values)}) for time in times for device in devices]
        )

    def forget(self, prefix: str, is_gone: Callable[[int], bool]) -> None:
        """Remove points from the model, by the beginning of their series' path and by their time."""
        for series, points in self.written.acknowledged.items():
            if series.startswith(prefix):
                self.written.acknowledged[series] = {time: value for time, value in points.items() if not is_gone(time)}

    def flush(self, names: Iterable[str]) -> None:
        """Make checkpoints on some nodes only, so that the replicas get different files."""

        async def checkpoint(node: ClusterNode) -> None:
            await node.maintenance.checkpointer.catch_up()
            for group in list(node.context.machines):
                await node.maintenance.checkpointer.checkpoint(group)

        for name in names:
            self.run_on(name, checkpoint)

    # --- an outage ----------------------------------------------------------------------------------------------------

    def stop_victim(self) -> None:
        self._record_log_ends()
        self.simulation.crash(self.victim)

    def isolate_victim(self) -> None:
        self._record_log_ends()
        self.simulation.network.partition([self.victim], self.others)
        self.simulation.run_until(STAGE_MS)  # open connections would deliver the entries later

    def _record_log_ends(self) -> None:
        self._log_ends = {group.id: group.raw.last_index for group in self.nodes[self.victim].replicas() if group.id}

    def write_to_all_groups(self) -> None:
        """Overwrite a point in each data group."""
        while len({data.number for data, _ in self.shards(self.others[0], BUSY)}) < len(NAMES):
            self._busy_days.append(len(self._busy_days))
            self.write(BUSY, self._busy_days[-1:], "a")
            self.run_on(self.others[0], lambda node: node.maintenance.checkpointer.catch_up())
        self.write(BUSY, self._busy_days, "a")

    def outrun_log(self) -> None:
        """Write until no log of a data group has the entries that the absent victim needs."""
        for _ in range(LOG_ENTRIES_MAX + 1):
            self.write_to_all_groups()
        self.flush(self.others)
        groups = [group for name in self.others for group in self.nodes[name].replicas() if group.id]
        self.until(lambda: all(group.log.first_index() > self._log_ends[group.id] + 1 for group in groups))

    def catch_up(self, meanwhile: Callable[[], None] = lambda: None, limit_ms: int = STAGE_MS) -> None:
        """Start the victim, again after any power cut, until it has applied what the others have now."""
        targets = {group: data.applied for group, data in self.replicas(self.others[0]).items()}

        def has_caught_up() -> bool:
            meanwhile()
            if not self.simulation.is_running(self.victim):
                self.simulation.restart(self.victim)
                return False
            machines = self.nodes[self.victim].context.machines if self.nodes[self.victim].built else {}
            return len(machines) == len(targets) and all(
                machine.data.applied >= targets[group] and not machine.replaced and not machine.data.store.corrupt
                for group, machine in machines.items()
            )

        self.until(has_caught_up, limit_ms)
        self.disk.cut_at = None

    def verify(self) -> None:
        """Check that the victim returns exactly the model's points, and that all replicas are equal."""
        self.simulation.run(until_serving(self._world), STAGE_MS)
        self.simulation.run(verify(self._world, self.written, [self.victim]), STAGE_MS)
