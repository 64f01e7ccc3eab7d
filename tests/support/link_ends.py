"""One of several clusters in a simulation, which can grow, shrink, and be rolled back, restored or replaced."""

from __future__ import annotations

import asyncio
import posixpath
import random
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

from iotdb_cluster.cluster.membership.bootstrap import NodeRemoved
from iotdb_cluster.common.errors import CallerError, OutcomeUnknown, Status
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.meta import MetaState
from iotdb_cluster.node import ClusterNode
from iotdb_cluster.rpc.handler import Completion, Session
from iotdb_cluster.runtime.channels import Channel, Endpoint, no_channel
from iotdb_cluster.runtime.world import World
from tests.simulator.checked_node import ComparingNode
from tests.simulator.file_loss import DiskImage, put_back, take_image
from tests.simulator.nodes import META_PORT, node_name, node_settings, send_nodetool_command, until_serving
from tests.simulator.world import Simulation

POLL_S: Final = 0.2
FETCH_ROWS: Final = 10_000
BACKUP: Final = "/backup"

Record = dict[str, Any]  # a row of a result, by column name


async def until(condition: Callable[[], object]) -> None:
    """Wait until a condition holds."""
    while True:
        if condition():
            return
        await asyncio.sleep(POLL_S)


class SimulatedCluster:
    """A cluster whose nodes are numbered from `first` on. `changes` override their settings at each start.

    Statements use `database` by default. The links of the nodes call `open_channel`.
    """

    def __init__(self, simulation: Simulation, first: int, size: int, database: str, **changes: Any) -> None:
        self.simulation = simulation
        self.database = database
        self.changes = {"replication": size, **changes}
        self.open_channel: Callable[[Endpoint], Channel] = no_channel
        self.initial_members = [node_name(first + offset) for offset in range(size)]
        self.members = list(self.initial_members)
        self.nodes: dict[str, ClusterNode] = {}  # replaced at every start
        self.message = ""  # of the last statement without a result set
        self._next_number = first + size
        self._random = random.Random(f"cluster:{simulation.seed}:{first}")
        self._world = simulation.world(f"operator{first}")
        simulation.expected = lambda _, error: isinstance(error, NodeRemoved)
        for name in self.members:
            self._add(name)

    def _add(self, name: str) -> None:
        async def main(world: World) -> None:
            settings = node_settings(name, self.initial_members, joins=name not in self.initial_members, **self.changes)
            node = self.nodes[name] = ComparingNode(replace(world, open_channel=self.open_channel), settings)
            await node.run()

        self.simulation.add_node(name, main)

    def serving(self) -> list[str]:
        """Return the members that accept clients."""
        running = filter(self.simulation.is_running, self.members)
        return [name for name in running if name in self.nodes and self.nodes[name].serving]

    async def until_serving(self) -> None:
        await until_serving(self._world, list(self.members))

    @property
    def state(self) -> MetaState:
        """The most recent meta state of any serving node."""
        return max((self.nodes[name].context.meta.state for name in self.serving()), key=lambda state: state.applied)

    @property
    def meta_leader(self) -> str | None:
        return next((name for name in self.serving() if self.nodes[name].context.meta.leads), None)

    # --- requests -----------------------------------------------------------------------------------------------------

    async def run_on[T](self, name: str, work: Callable[[ClusterNode], Coroutine[Any, Any, T]]) -> T:
        """Run work in a node, also if the caller is cancelled. Raises CallerError if the node is down or crashes."""
        if name not in self.serving():
            raise CallerError(Status.NO_CONNECTION, f"{name} does not serve")
        run = self.simulation.nodes[name].run

        async def outcome() -> T | CallerError:
            try:
                return await work(self.nodes[name])
            except CallerError as error:
                return error

        task = self.simulation.spawn_on(name, outcome())
        await asyncio.wait([task])
        if task.cancelled() or self.simulation.nodes[name].run is not run:
            raise OutcomeUnknown(f"{name} has crashed")
        if isinstance(result := task.result(), CallerError):
            raise result
        return result

    async def execute(
        self, statement: str, *, tables: bool = True, node: str | None = None, user: str = "root"
    ) -> list[Record]:
        """Execute a statement once, by default on a random node, and return its rows. Raises CallerError."""

        async def run(node: ClusterNode) -> list[Record]:
            service = node.coordinator.port.service
            session = Session(1, user, "Z", "operator", CURRENT_DIALECT, tables=tables, database=self.database)
            options = {"fetch_rows": FETCH_ROWS, "timeout_ms": 0, "query_id": service.next_query_id()}
            result = await service.handler.execute(session, statement, "any", **options)
            if result is None or isinstance(result, Completion):
                self.message = "" if result is None else result.message
                return []
            rows: list[tuple[Any, ...]] = []
            try:
                while (batch := await result.fetch(FETCH_ROWS)) is not None:
                    rows += zip(*(column.tolist() for column in batch.columns), strict=True)
            finally:
                await result.close()
            cells = ([cell.decode() if isinstance(cell, bytes) else cell for cell in row] for row in rows)
            return [dict(zip(result.header.columns, row, strict=True)) for row in cells]

        return await self.run_on(node or self._random.choice(self.serving() or self.members), run)

    async def _run_job(self, command: str) -> None:
        name = self.members[0]
        response = await send_nodetool_command(self._world, name, command, directory=BACKUP)
        while "error" not in response and not response.get("ended"):
            await asyncio.sleep(POLL_S)
            response = await send_nodetool_command(self._world, name, "job")
        if failure := response.get("error") or response["failure"]:
            raise AssertionError(f"the {command} has failed: {failure}")

    # --- accidents ----------------------------------------------------------------------------------------------------

    def crash(self, name: str, *, power_cut: bool = True) -> None:
        if self.simulation.is_running(name):
            self.simulation.crash(name, power_cut=power_cut)
        self.nodes.pop(name, None)

    def start(self, name: str) -> None:
        if not self.simulation.is_running(name):
            self.simulation.restart(name)

    def images(self) -> dict[str, DiskImage]:
        """Return a copy of each member's disk at this instant, like snapshots of virtual machines."""
        return {name: take_image(self.simulation.nodes[name].disk) for name in self.members}

    async def roll_back(self, images: dict[str, DiskImage]) -> None:
        """Stop all nodes, and start those that have an image from it."""
        for name in self.members:
            self.crash(name)
        self.members = list(images)
        for name, image in images.items():
            self.crash(name)  # a removed node may not have exited yet
            put_back(self.simulation.nodes[name].disk, image)
            self.start(name)
        await self.until_serving()

    async def wipe(self) -> None:
        """Replace the cluster with a new, empty one."""
        await self.roll_back({name: {} for name in self.initial_members})

    async def back_up(self) -> DiskImage:
        """Return the files of a new backup."""
        disk = self.simulation.nodes[self.members[0]].disk
        await self._run_job("backup")
        files = take_image(disk, BACKUP)
        disk.remove_tree(BACKUP)
        disk.sync_directory(posixpath.dirname(BACKUP))
        return files

    async def restore(self, backup: DiskImage) -> None:
        """Replace the cluster with a new one, and restore a backup in it."""
        disk = self.simulation.nodes[self.initial_members[0]].disk
        self.crash(self.initial_members[0])
        put_back(disk, backup, BACKUP)
        await self.wipe()
        await self._run_job("restore")
        disk.remove_tree(BACKUP)
        disk.sync_directory(posixpath.dirname(BACKUP))

    # --- slot moves ---------------------------------------------------------------------------------------------------

    async def grow(self) -> None:
        """Add a node, and wait until it has its slots."""
        self.members.append(node_name(self._next_number))
        self._next_number += 1
        self._add(self.members[-1])
        await until(lambda: self._has_settled(len(self.members)))

    async def shrink(self) -> None:
        """Remove the node that has joined last, and wait until the others have its slots."""
        target = f"{self.members[-1]}:{META_PORT}"
        while not self._has_settled(len(self.members) - 1):
            if self._has_settled(len(self.members)):
                with suppress(CallerError):  # repeated until the meta state shows its effect
                    await send_nodetool_command(self._world, self.members[0], "remove-node", target=target)
            await asyncio.sleep(POLL_S)
        self.crash(self.members.pop())

    def _has_settled(self, size: int) -> bool:
        return self.meta_leader is not None and len(self.state.nodes) == size and self.state.change is None
