"""The scenario of outages: a node misses more than the log retains, and keeps its unchanged shards when it returns.

Meanwhile points are overwritten, deleted and expired, databases are created again and slots move. The node's files may
be rolled back or damaged, and it may lose power while it catches up. All replicas must then equal a model.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Iterable
from itertools import count
from typing import Any, Final

from iotdb_cluster.cluster.membership.bootstrap import NodeRejected
from iotdb_cluster.common.time_units import DAY_MS
from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.meta import commands
from iotdb_cluster.node import ClusterNode
from iotdb_cluster.runtime.world import World
from iotdb_cluster.simulation.checked_node import ComparingNode
from iotdb_cluster.simulation.client import InsertRow, SimulatedClient
from iotdb_cluster.simulation.file_loss import Damage, DiskImage, possible_losses, put_back, take_image
from iotdb_cluster.simulation.nodes import (
    CLIENT_PORT,
    NAMES,
    WrittenPoints,
    node_settings,
    shard_settings,
    small_groups,
    until_serving,
    verify,
    warm_up_parsers,
)
from iotdb_cluster.simulation.swarm import SwarmFailure, SwarmResult, cheap_passwords
from iotdb_cluster.simulation.world import WALL_START_MS, Simulation
from iotdb_cluster.storage import MergeRequest, ShardId

DAYS: Final = 6  # the history of each database
LOG_ENTRIES_MAX: Final = 8
STAGE_MS: Final = 120_000
POLL_MS: Final = 200
EXPIRY_MS: Final = 6_000  # a round of expiry
ROUNDS: Final = 2
DATA: Final = "/data/data"
# The databases that never change, that change at random, that expire, and that fill the log.
COLD, WARM, AGING, BUSY = "root.cold", "root.warm", "root.aging", "root.busy"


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
        self._log_ends: dict[int, int] = {}  # of the victim's groups when it stopped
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

    def move_slot(self, slot: int, target: int) -> None:
        """Move a slot to a group, and wait until it is there."""
        context = self.nodes[self.others[0]].context
        command = commands.Rebalance([(context.meta.state.table.owner(slot)[0], target, [slot])])
        self.run_on(self.others[0], lambda _: context.meta.propose(command, context.deadline(STAGE_MS)))
        self.until(lambda: context.meta.state.change is None and context.machines[target].data.slot_epoch(slot) > 0)

    # --- an outage ----------------------------------------------------------------------------------------------------

    def stop_victim(self) -> None:
        self._log_ends = {group.id: group.raw.last_index for group in self.nodes[self.victim].replicas() if group.id}
        self.simulation.crash(self.victim)

    def write_to_all_groups(self) -> None:
        """Overwrite a point in each data group."""
        while len({data.number for data, _ in self.shards(self.others[0], BUSY)}) < len(NAMES):
            self._busy_days.append(len(self._busy_days))
            self.write(BUSY, self._busy_days[-1:], "a")
            self.run_on(self.others[0], lambda node: node.maintenance.checkpointer.catch_up())
        self.write(BUSY, self._busy_days, "a")

    def outrun_log(self) -> None:
        """Write until no log of a data group has the entries that the stopped victim needs."""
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


class Outages:
    """One run of the scenario. `stages` names what has happened."""

    def __init__(self, simulation: Simulation) -> None:
        self._random = random.Random(f"outages:{simulation.seed}")
        sharing = self._random.choice((0, 2, 2))
        victim = self._random.choice(NAMES)
        self.cluster = OutageCluster(
            simulation, victim, shared_shards_min=sharing, **shard_settings(simulation.seed, "")
        )
        self._ttl_days = DAYS
        self._older: DiskImage = {}  # the victim's disk before the last changes that it has flushed
        self._previous_outage: DiskImage = {}
        self.stages: list[str] = []

    def run(self) -> None:
        cluster = self.cluster
        for offset_ms in range(2):
            for database in (COLD, WARM, AGING):
                cluster.write(database, range(DAYS), offset_ms=offset_ms)
            cluster.flush([self._random.choice(NAMES)] if offset_ms == 0 else NAMES)
        for _ in range(ROUNDS):
            self._outage()

    def _do(self, *steps: Callable[[], None]) -> None:
        step = self._random.choice(steps)
        self.stages.append(step.__name__.strip("_").replace("_", " "))
        step()

    def _outage(self) -> None:
        cluster = self.cluster
        changes = (self._overwrite, self._delete, self._expire, self._create_again, self._move_slot, self._merge)
        self._older = take_image(cluster.disk)
        self._do(self._overwrite, self._delete)
        self._do(*changes)
        cluster.flush([cluster.victim])
        self._do(*changes)
        self._do(cluster.stop_victim)
        stopped = take_image(cluster.disk)
        for _ in range(3):
            self._do(*changes)
        cluster.outrun_log()
        if is_damaged := self._random.random() < 0.6:
            self._do(self._roll_back_files, self._roll_back_files, self._lose_file, self._flip_bit)
        elif self._previous_outage:
            self._do(self._roll_back_disk)
        if self._random.random() < 0.6:
            self.stages.append("power cut")
            cluster.disk.cut_at = cluster.disk.calls + self._random.randrange(1, 400)
        kept_before = cluster.kept_shards
        self.stages.append("catch up")
        cluster.catch_up(self._overwrite)
        cluster.verify()
        kept = cluster.kept_shards - kept_before
        if not is_damaged and kept < len(cluster.shards(cluster.victim, COLD)):
            raise AssertionError(f"only {kept} shards were kept")
        self._previous_outage = stopped

    # --- changes ------------------------------------------------------------------------------------------------------

    def _overwrite(self) -> None:
        self.cluster.write(WARM, [self._random.randrange(DAYS)], self._random.choice("ab"), self._random.randrange(3))

    def _delete(self) -> None:
        prefix = f"{WARM}.{self._random.choice('ab*')}"
        low = WALL_START_MS - self._random.randrange(DAYS) * DAY_MS
        high = low + self._random.choice((0, 10, DAY_MS))
        self.cluster.execute(f"DELETE FROM {prefix}.v WHERE time >= {low} AND time <= {high}")
        self.cluster.forget(prefix.rstrip("*"), lambda time: low <= time <= high)

    def _expire(self) -> None:
        self._ttl_days = max(1, self._ttl_days - 1)
        ttl_ms = self._ttl_days * DAY_MS - DAY_MS // 2
        self.cluster.execute(f"SET TTL TO {AGING} {ttl_ms}")
        self.cluster.forget(AGING, lambda time: time < WALL_START_MS - ttl_ms)
        self.cluster.simulation.run_until(EXPIRY_MS)

    def _create_again(self) -> None:
        self.cluster.execute(f"DELETE STORAGE GROUP {WARM}")
        self.cluster.forget(WARM, lambda _: True)
        self.cluster.write(WARM, range(DAYS))

    def _move_slot(self) -> None:
        """Move the slot of a shard to another group, and in half of the cases back."""
        cluster = self.cluster
        name = cluster.others[0]
        data, shard = self._random.choice(cluster.shards(name, WARM) + cluster.shards(name, AGING))
        slot = data.shards()[shard].slot
        source, _ = cluster.nodes[name].context.meta.state.table.owner(slot)
        cluster.move_slot(slot, self._random.choice(sorted(cluster.replicas(name).keys() - {source})))
        if self._random.random() < 0.5:
            self._overwrite()
            cluster.move_slot(slot, source)

    def _merge(self) -> None:
        name = self._random.choice(list(filter(self.cluster.simulation.is_running, NAMES)))
        self.cluster.flush([name])
        for data in self.cluster.replicas(name).values():
            data.store.compaction.request_merge(MergeRequest.FULL)

    # --- accidents of the stopped victim ------------------------------------------------------------------------------

    def _damage(self, *, is_rollback: bool) -> None:
        current = take_image(self.cluster.disk, DATA)
        losses = [
            loss
            for loss in possible_losses(current, self._older, DATA)
            if "/units" in loss.path and (loss.damage is Damage.OUTDATED) == is_rollback
        ]
        if losses:
            loss = self._random.choice(losses)
            self.stages.append(f"{loss.path} is {loss.damage}")
            put_back(self.cluster.disk, loss.applied_to(current, self._older), DATA)

    def _roll_back_files(self) -> None:
        self._damage(is_rollback=True)

    def _lose_file(self) -> None:
        self._damage(is_rollback=False)

    def _flip_bit(self) -> None:
        chunks = [(path, size) for path, size in self.cluster.disk.files(DATA) if size and path.endswith(".chunk")]
        path, size = self._random.choice(chunks)
        self.cluster.disk.flip(path, self._random.randrange(size))

    def _roll_back_disk(self) -> None:
        """Start the victim from the disk of its previous outage, which must be refused, and undo that."""
        cluster = self.cluster
        simulation = cluster.simulation
        current = take_image(cluster.disk)
        put_back(cluster.disk, self._previous_outage)
        is_expected = simulation.expected
        simulation.expected = lambda name, error: name == cluster.victim and isinstance(error, NodeRejected)
        simulation.restart(cluster.victim)
        cluster.until(lambda: not simulation.is_running(cluster.victim))
        simulation.expected = is_expected
        put_back(cluster.disk, current)


def run_outages(seed: int) -> SwarmResult:
    """Run one seed. Raises SwarmFailure."""
    warm_up_parsers()
    with cheap_passwords(), small_groups(seed), Simulation(seed) as simulation:
        scenario = Outages(simulation)
        try:
            scenario.run()
        except Exception as error:
            raise SwarmFailure(
                f"seed {seed}, after {'; '.join(scenario.stages)}: {type(error).__name__}: {error}\n"
                f"repeat it with: make sim OUTAGES=1 SEED={seed}"
            ) from error
        return SwarmResult(
            seed, len(NAMES), simulation.digest(), simulation.events, simulation.now_ms,
            scenario.cluster.written.count(), 0, 0, ROUNDS, tuple(scenario.stages),
        )  # fmt: skip
