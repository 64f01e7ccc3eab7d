"""Simulated clusters of complete nodes, which tests write to, crash, restart and verify."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine
from typing import Any, Self

from iotdb_cluster.cluster.config import Settings
from iotdb_cluster.cluster.membership.bootstrap import NodeRemoved
from iotdb_cluster.cluster.multiraft import RaftGroup
from iotdb_cluster.cluster.replicas import DataMachine
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.meta import GroupRecord, MetaState
from iotdb_cluster.meta.commands import Command
from iotdb_cluster.node import ClusterNode
from iotdb_cluster.raft import ConfState
from iotdb_cluster.runtime.world import World
from iotdb_cluster.storage import ShardId
from tests.simulator.checked_node import CheckedNode
from tests.simulator.client import SimulatedClient
from tests.simulator.disk import SimulatedDisk
from tests.simulator.nodes import (
    CLIENT_PORT,
    NODES,
    SERVES_AGAIN_MS,
    WrittenPoints,
    node_name,
    node_settings,
    send_nodetool_command,
    until_serving,
    verify,
)
from tests.simulator.world import Simulation

POLL_S = 0.1
DEVICES = 3


class Trial:
    """A running simulated cluster of nodes 1 to `nodes`. `changes` override the settings of every node."""

    purpose = "trial"  # seeds `random`, together with the seed
    removes = False  # whether a node may exit because it was removed; see `removed`

    def __init__(self, seed: int, nodes: int = NODES, **changes: Any) -> None:
        self.simulation = Simulation(seed, debug=False)
        if self.removes:
            self.simulation.expected = lambda _, error: isinstance(error, NodeRemoved)
        self.initial_members = tuple(range(1, nodes + 1))
        self.numbers = list(self.initial_members)  # the current members
        self.changes = changes
        self.nodes: dict[int, ClusterNode] = {}  # replaced at every start
        self.written = WrittenPoints()
        self.random = random.Random(f"{self.purpose}:{seed}")
        for number in self.initial_members:
            self.add(number)
        self.world = self.simulation.world("client")
        self.until_serving()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.simulation.close()

    # --- nodes --------------------------------------------------------------------------------------------------------

    def settings(self, number: int) -> Settings:
        names = map(node_name, self.initial_members)
        return node_settings(node_name(number), names, joins=number not in self.initial_members, **self.changes)

    def add(self, number: int) -> None:
        async def main(world: World) -> None:
            node = self.nodes[number] = CheckedNode(world, self.settings(number))
            await node.run()

        self.simulation.add_node(node_name(number), main)

    def disk(self, number: int) -> SimulatedDisk:
        return self.simulation.nodes[node_name(number)].disk

    def is_up(self, number: int) -> bool:
        return self.simulation.is_running(node_name(number))

    def crash(self, number: int, *, power_cut: bool = True) -> None:
        self.simulation.crash(node_name(number), power_cut=power_cut)
        self.nodes.pop(number, None)

    def restart(self, number: int) -> None:
        self.simulation.restart(node_name(number))

    def crash_and_restart(self, number: int, away_ms: float) -> None:
        self.crash(number, power_cut=bool(self.random.randrange(2)))
        self.simulation.run_until(away_ms)
        self.restart(number)

    def restart_all(self) -> None:
        """Cut the power of all nodes at once, restart them, and wait until they serve."""
        for number in self.numbers:
            self.crash(number)
        for number in self.numbers:
            self.restart(number)
        self.until_serving()

    def lose(self, number: int) -> None:
        """Crash a node permanently."""
        self.crash(number)
        self.numbers.remove(number)

    def declare_damaged(self, number: int, group: int) -> None:
        """Allow a replica to have corrupt shards, after damage that did not go through its disk."""
        self.disk(number).damaged_paths.add(self.machines(number)[group].data.directory)

    def mark_corrupt(self, number: int, group: int, shard: ShardId, reason: str = "planted") -> None:
        self.declare_damaged(number, group)
        self.machines(number)[group].data.store.mark_corrupt(shard, reason)

    def removed(self) -> dict[int, str]:
        """Return the exit message of each node that exited because it was removed from the cluster."""
        ended = [node.ended for node in self.simulation.nodes.values()]
        return {
            number: str(error)
            for number, ends in enumerate(ended, 1)
            for error in ends
            if isinstance(error, NodeRemoved)
        }

    # --- time ---------------------------------------------------------------------------------------------------------

    def run(self, work: Coroutine[Any, Any, Any], limit_ms: float = SERVES_AGAIN_MS) -> Any:
        return self.simulation.run(work, limit_ms)

    def until(self, condition: Callable[[], bool], limit_ms: float = 60_000) -> None:
        self.simulation.run_until(condition, limit_ms)

    def poll(self, condition: Callable[[], bool], limit_ms: float = 60_000, pause_s: float = POLL_S) -> None:
        """Run until a lasting condition holds that is too costly to test after every event, as `until` does."""

        async def wait() -> None:
            while not condition():  # noqa: ASYNC110 - no event announces the change
                await asyncio.sleep(pause_s)

        self.run(wait(), limit_ms)

    def until_serving(self) -> None:
        self.run(until_serving(self.world, map(node_name, self.numbers)))

    # --- from outside -------------------------------------------------------------------------------------------------

    def client(self, number: int, timeout_ms: float = 10_000) -> SimulatedClient:
        return SimulatedClient(self.world, node_name(number), CLIENT_PORT, timeout_ms)

    def execute(self, statement: str, through: int = 1) -> None:
        self.run(self.client(through).execute(statement))

    def send_command(self, number: int, command: str, **fields: Any) -> dict[str, Any]:
        """Send a nodetool command to a node and return the response."""
        return dict(self.run(send_nodetool_command(self.world, node_name(number), command, **fields), 120_000))

    def verify(self) -> None:
        """Assert that every node returns all acknowledged points and no unwritten ones, and that replicas are equal."""
        self.until_serving()

        def replicas(group: int) -> int:
            return len(set(self.record(group).nodes) & set(self.numbers))

        self.run(verify(self.world, self.written, map(node_name, self.numbers), replicas))

    # --- internal state -----------------------------------------------------------------------------------------------

    def running(self) -> dict[int, ClusterNode]:
        return {number: node for number, node in self.nodes.items() if self.is_up(number)}

    def built(self) -> list[ClusterNode]:
        """Return the running nodes that have opened their groups."""
        return [node for node in self.running().values() if node.built]

    def state(self) -> MetaState:
        """Return the most recent meta state of any node."""
        return max((node.context.meta.state for node in self.built()), key=lambda state: state.applied)

    def record(self, group: int) -> GroupRecord:
        """Return a group's record in the meta state."""
        record = self.state().group(group)
        assert record is not None
        return record

    def decide(self, command: Command) -> Any:
        """Commit a meta command through any running node and return its result."""

        async def propose() -> Any:
            for _ in range(50):
                for node in self.built():
                    try:
                        return await node.context.meta.propose(command, Deadline(self.world, 5_000))
                    except CallerError as error:
                        if error.code == Status.START_UP_ERROR:
                            raise
                await asyncio.sleep(0.2)
            raise AssertionError("meta decides nothing")

        return self.run(propose(), 120_000)

    def groups(self, number: int) -> dict[int, RaftGroup]:
        """Return the running replicas of a group, by node."""
        running = self.running().items()
        return {node_number: group for node_number, node in running for group in node.replicas() if group.id == number}

    def machines(self, number: int) -> dict[int, DataMachine]:
        """Return the data state machines of a node, by group."""
        return {group.id: group.machine for group in self.nodes[number].replicas() if group.id}  # type: ignore[misc]

    def leader(self, group: int) -> int:
        """Return the node that leads a group in the highest term, or 0 if there is none."""
        led = [
            (term, node_number)
            for node_number, node in self.running().items()
            for group_id, term in node.leading()
            if group_id == group
        ]
        return max(led, default=(0, 0))[1]

    def is_reconfigured(self, number: int) -> bool:
        """Return whether a group's replicas and their Raft configurations match the target in the meta state."""
        record = self.record(number)
        voters = tuple(sorted(replica.id for replica in record.target))
        groups = self.groups(number)
        return (
            record.settled
            and set(groups) == set(record.nodes)
            and all(group.raw.conf_state == ConfState(voters) for group in groups.values())
        )

    def deleted(self, number: int, replica: int) -> bool:
        """Return whether a replica is gone from both a node's disk and its log."""
        names = self.disk(number).list("/data/data")
        left = [name for name in names if name.split(".")[0].endswith(f"-{replica}")]
        node = self.nodes.get(number)
        return node is not None and node.built and not left and replica not in node.context.log.replicas()


class LoadedTrial(Trial):
    """A simulated cluster to which three clients write through random nodes until `stop` is set or `verify` runs."""

    purpose = "shaping"

    def __init__(self, seed: int, nodes: int = NODES, **changes: Any) -> None:
        super().__init__(seed, nodes, **changes)
        self.stop = False
        self._writers = [self.simulation.spawn(self._write(writer)) for writer in range(3)]

    async def _write(self, writer: int) -> None:
        count = 0
        while not self.stop:
            count += 1
            series = f"root.shape{count % 2}.d{count % DEVICES}.s1"
            client = self.client(self.random.choice(self.numbers))
            try:
                await self.written.insert(client, series, (count * 3 + writer) * 7, float(count * 3 + writer))
            except CallerError:
                await asyncio.sleep(0.1)
            client.disconnect()
            await asyncio.sleep(self.random.uniform(0.01, 0.05))

    def verify(self) -> None:
        self.until(lambda: self.stop or self.written.count() > 20, 30_000)  # a scenario can be over sooner
        self.stop = True
        self.until(lambda: all(writer.done() for writer in self._writers), 30_000)
        assert self.written.count() > 20
        super().verify()
