"""What only the simulation can do to a cluster: reach its disks, its clocks and the inside of its nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

from iotdb_cluster.cluster.membership.bootstrap import NodeRejected
from iotdb_cluster.cluster.replicas.gossip import STALE_MS
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.shard_keys import key_partition
from iotdb_cluster.node import ClusterNode
from tests.simulator.disk import SimulatedDisk
from tests.simulator.file_loss import DiskImage, put_back, take_image
from tests.simulator.nodes import node_name
from tests.simulator.world import Simulation

GRACE_S = 90  # of a shortened TTL or a step of the clocks; longer than any mistake lasts
DISK_RESERVE_BYTES = 16 * MIB
SPACE_NEWS_S = STALE_MS / 1000 + 1  # until all nodes know that a disk has room again, or forget a stopped one
SLOW_WORK_MS = (5.0, 25.0)  # for each job of a worker


class DiskCopy(NamedTuple):
    files: DiskImage
    damaged_paths: frozenset[str] = frozenset()


class Machines:
    """The simulated machines of a cluster, by the numbers of their nodes."""

    def __init__(self, simulation: Simulation) -> None:
        self.nodes: dict[int, ClusterNode] = {}  # as of their last start
        self.leaving: set[int] = set()  # the nodes whose removal has been requested
        # Partitions, by database id and number.
        self.older_than_backup: set[tuple[int, int]] = set()
        self.unknown_layouts: set[tuple[int, int]] = set()  # in the restores of the latest backup
        self._simulation = simulation

    def is_running(self, node: int) -> bool:
        return self._simulation.is_running(node_name(node))

    def disk(self, node: int) -> SimulatedDisk:
        return self._simulation.nodes[node_name(node)].disk

    def copy_disk(self, node: int) -> DiskCopy:
        return DiskCopy(take_image(self.disk(node)), frozenset(self.disk(node).damaged_paths))

    def replace_disk(self, node: int, copy: DiskCopy) -> None:
        """Replace all files of a stopped node, which does not count as damage."""
        disk = self.disk(node)
        disk.cut_at = None
        put_back(disk, copy.files)
        disk.damaged_paths = set(copy.damaged_paths)

    @contextmanager
    def wrong_clocks(self, nodes: Sequence[int], step_ms: int) -> Iterator[None]:
        clocks = [self._simulation.nodes[node_name(node)].clock for node in nodes]
        for clock in clocks:
            clock.jump(step_ms)
        yield
        for clock in clocks:
            clock.jump(-step_ms)

    @contextmanager
    def slowed(self, node: int) -> Iterator[None]:
        self._simulation.set_pace(node_name(node), SLOW_WORK_MS)
        yield
        self._simulation.set_pace(node_name(node), None)

    def applied_indexes(self, nodes: Sequence[int]) -> list[tuple[int, int]]:
        """Return the group and the applied log index of each data replica of some serving nodes."""
        replicas = [item for node in nodes for item in self.nodes[node].context.machines.items()]
        return [(group, replica.data.applied) for group, replica in replicas]

    def _shards(self, nodes: Sequence[int]) -> set[tuple[int, int, int]]:
        """Return the database id, key and generation of each shard, from the most advanced replica of its group."""
        serving = [self.nodes[node] for node in nodes if node in self.nodes and self.nodes[node].serving]
        replicas = [item for node in serving for item in node.context.machines.items()]
        newest = dict(sorted(replicas, key=lambda item: item[1].data.applied)).values()
        return {(*key, shard.generation) for replica in newest for key, shard in replica.data.shards().items()}

    @contextmanager
    def backing_up(self, nodes: Sequence[int]) -> Iterator[None]:
        """Record the partitions that exist throughout a backup."""
        earlier = self._shards(nodes)
        yield
        self.older_than_backup = {(database, key_partition(key)) for database, key, _ in earlier & self._shards(nodes)}
        self.unknown_layouts.clear()

    @contextmanager
    def expecting_rejection(self, node: int) -> Iterator[None]:
        """Allow a node to exit because its peers reject it."""
        is_expected = self._simulation.expected
        self._simulation.expected = lambda name, error: (
            is_expected(name, error) or (name == node_name(node) and isinstance(error, NodeRejected))
        )
        yield
        self._simulation.expected = is_expected

    async def try_on(self, node: int, work: Callable[[ClusterNode], Awaitable[object]]) -> bool:
        """Run work inside a node, and return False if that does not serve, refuses it or stops."""

        async def attempt() -> bool:
            if not self.nodes[node].serving:
                return False
            try:
                await work(self.nodes[node])
            except CallerError:
                return False
            return True

        machine = self._simulation.nodes[node_name(node)]
        if (run := machine.run) is None:
            return False
        task = self._simulation.spawn_on(machine.name, attempt())
        await asyncio.wait([task])
        return not task.cancelled() and machine.run is run and task.result()
