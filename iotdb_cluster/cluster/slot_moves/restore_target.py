"""A replica's side of a restore: it fetches shards into its staging area, and removes those that are not installed."""

from __future__ import annotations

import logging

from iotdb_cluster.cluster.replicas import NodeContext, local_replica
from iotdb_cluster.cluster.slot_moves.file_copy import FileFetcher, listed_files
from iotdb_cluster.cluster.transport import STAGE_SHARD, Deadline, StageShard
from iotdb_cluster.common.errors import CallerError, Status, SystemFault
from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.runtime.job_activity import note_failure, note_progress
from iotdb_cluster.runtime.maintenance import MaintenanceJob
from iotdb_cluster.storage.disk.restore_stage import RestoredCopy, RestoreStage

logger = logging.getLogger(__name__)

SWEEP_MS = 2_000


class RestoreTarget:
    """Stages restored shards for the replicas of one node."""

    def __init__(self, node: NodeContext, fetcher: FileFetcher) -> None:
        self._node = node
        self._fetcher = fetcher
        self._incoming: set[str] = set()  # the names of the directories that are being filled
        self._empty: set[str] = set()  # the staging areas that need no sweep
        node.runner.add(MaintenanceJob("restore_leftovers", self._sweep_all, SWEEP_MS, share=0.1))
        node.calls.serve(STAGE_SHARD, self._handle_stage)

    async def _handle_stage(self, request: StageShard, _: Deadline) -> None:
        """Respond once this node's replica has a verified and durable copy of the shard."""
        node = self._node
        stage = node.machines[local_replica(node.driver, request.group).id].data.restore_stage
        try:
            if await node.world.workers.run(stage.find, request.shard) is None:
                await self.fetch(stage, request)
            await node.world.workers.run(stage.sync)
        except (OSError, SystemFault) as error:
            raise CallerError(Status.INTERNAL_SERVER_ERROR, f"node {node.id}: {error}") from None

    async def fetch(self, stage: RestoreStage, request: StageShard) -> None:
        """Copy the files of a shard into a staging area. Raises NoRoom if the disk has no room for them."""
        world = self._node.world
        files = listed_files(request)
        name = f"incoming-{world.random.getrandbits(64):016x}"  # an abandoned request may still be writing
        self._incoming.add(name)
        try:
            directory = await world.workers.run(stage.begin, name)
            targets = [(file, f"{directory}/{file.name}") for file in files]
            await self._fetcher.fetch(request.source, request.copy, targets)
            await world.workers.run(stage.finish, directory, request.shard, bytes(request.buffers[0]))
        finally:
            self._incoming.remove(name)
            self._empty.discard(stage.directory)

    async def _sweep_all(self) -> None:
        """Remove the leftovers of restores."""
        machines = self._node.machines.values()
        replicas = {machine.data.restore_stage.directory: machine.data for machine in machines}
        self._empty.intersection_update(replicas)
        for directory in sorted(replicas.keys() - self._empty):
            self._empty.add(directory)  # first, because a fetch may end during the sweep
            try:
                await self.sweep(replicas[directory])
            except SystemFault as error:
                self._empty.discard(directory)
                logger.warning("the leftovers of a restore cannot be removed yet: %s", error)
                note_failure(str(error))

    async def sweep(self, data: DataGroup) -> None:
        """Remove the staged shards of a replica that no entry can install any more."""
        workers = self._node.world.workers
        stage = data.restore_stage
        for name, copy in (await workers.run(stage.contents)).items():
            if name in self._incoming or (copy is not None and _may_be_installed(data, copy)):
                self._empty.discard(stage.directory)
            else:
                await workers.run(stage.remove, name)
                note_progress()


def _may_be_installed(data: DataGroup, copy: RestoredCopy) -> bool:
    """Return whether an entry that a replica has not applied yet may install a copy.

    Only the replica's own log decides: one that lags or replays still needs the files after the restore has ended.
    """
    if data.has_logged_cleanup(copy.database_id):  # it may have closed the shard again since the last sweep
        return False
    is_open = (copy.database_id, copy.shard_key) in data.shards()
    return not (is_open or data.is_dropped(copy.database_id) or data.logged_epoch(copy.slot) > copy.epoch)
