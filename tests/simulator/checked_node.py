"""The node that all simulations run. It fails the run if it marks a shard of an undamaged replica as corrupt."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final

from iotdb_cluster.common.errors import InvariantViolation
from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.data.restores import NOT_STAGED
from iotdb_cluster.node import ClusterNode
from tests.simulator.disk import SimulatedDisk
from tests.simulator.loop import NODE_RUN

# Moves and restores need only a majority. Any other replica gets their files through a repair.
_NEVER_RECEIVED: Final = re.compile(rf"move \d+: |{NOT_STAGED}")
COMPARISON_INTERVAL_MS: Final = 250


class CheckedNode(ClusterNode):
    """A simulated node whose corrupt shards must be explained by damage to their replica's files."""

    async def run(self, on_serving: Callable[[], None] = lambda: None) -> None:
        run = NODE_RUN.get()
        if run is None:
            raise InvariantViolation("a CheckedNode must be started by a simulation")
        run.inspect = self.inspect
        await super().run(on_serving)

    def _is_fatal(self, _task: str, _error: BaseException) -> bool:
        """Fail the run with every unexpected error. A real node would retry the task, which would hide the bug."""
        return True

    def inspect(self, disk: SimulatedDisk) -> None:
        """Raise AssertionError if a shard is marked as corrupt without a cause. The simulation calls this regularly."""
        for machine in self.context.machines.values() if self.built else ():
            if machine.data.store.corrupt:
                self._check_marks(machine.data, disk)

    def _check_marks(self, data: DataGroup, disk: SimulatedDisk) -> None:
        for shard, reason in data.corrupt_shards().items():
            if not _NEVER_RECEIVED.match(reason):
                if any(f"/group-{data.number}-" in path for path in disk.damaged_paths):
                    return
                raise AssertionError(
                    f"the undamaged replica of group {data.number} on node {self.context.id} has marked shard {shard} "
                    f"as corrupt: {reason}"
                )


class ComparingNode(CheckedNode):
    """A `CheckedNode` that also compares the replicas of a table while a correction changes its rows.

    Scrubs rarely meet a correction, because they compare a shard only once after it was loaded. Any difference fails
    the run, since the scenarios cause no loss that a replica cannot detect by itself.
    """

    _comparison_due_ms = 0.0
    _compared_at = 0  # the sum of the applied indexes

    def inspect(self, disk: SimulatedDisk) -> None:
        super().inspect(disk)
        if not self.serving or self._world.clock.monotonic_ms() < self._comparison_due_ms:
            return
        replicas = [machine.data for machine in self.context.machines.values()]
        applied = sum(data.applied for data in replicas)
        if applied != self._compared_at:
            self._compared_at = applied
            if tables := [table for data in replicas for table in _tables_with_steps(data)]:
                self._comparison_due_ms = float("inf")
                self.tasks.start(self._compare(tables))

    async def _compare(self, database_ids: list[int]) -> None:
        comparison = self.maintenance.comparison
        for group_id, machine in list(self.context.machines.items()):
            shards = [shard for database_id in database_ids for shard in machine.data.store.shards_of(database_id)]
            await comparison.compare(group_id, shards)
            if findings := [*comparison.findings(), *comparison.outliers()]:
                raise AssertionError(f"node {self.context.id} has found a difference between replicas: {findings}")
        self._comparison_due_ms = self._world.clock.monotonic_ms() + COMPARISON_INTERVAL_MS


def _tables_with_steps(data: DataGroup) -> list[int]:
    """Return the ids of the tables in which a correction is about to write or delete rows."""
    schemas = data.schemas().items()
    return [table for table, schema in schemas if any(item.steps for item in schema.corrections.values())]
