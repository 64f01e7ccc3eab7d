"""Verifies the files of a shard, a checkpoint or the log at a limited rate, and repairs them.

Nothing is pinned, so a file can be deleted or reused while it is read. A failure counts only if it recurs, and the file
is still in use afterwards.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Generator
from contextlib import closing
from functools import partial

from iotdb_cluster.cluster.log import verify_segment
from iotdb_cluster.cluster.maintenance.checkpoints import Checkpointer
from iotdb_cluster.cluster.maintenance.scrub_progress import LOG_ITEM, ScrubItem
from iotdb_cluster.cluster.replicas import DataMachine, MetaMachine, NodeContext, describe_shard, proven_damage
from iotdb_cluster.common.errors import SystemFault
from iotdb_cluster.common.limits import KIB
from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.meta import META_GROUP
from iotdb_cluster.runtime.job_activity import JobActivity
from iotdb_cluster.storage import FileInfo, ShardId
from iotdb_cluster.storage.disk.verification import verify_chunk_file

READ_BYTES_MIN = 64 * KIB  # a smaller read counts as this much, which limits the number of seeks
REPAIR_WAIT_MS = 30_000  # for the checkpoints that replace a damaged checkpoint or log segment
REPAIR_POLL_MS = 500


class ScrubChecks:
    """Verifies and repairs the items of a node. `on_repair(reason)` is called for damage that is being repaired."""

    def __init__(
        self,
        node: NodeContext,
        meta: MetaMachine,
        checkpointer: Checkpointer,
        activity: JobActivity,
        on_repair: Callable[[str], None],
    ) -> None:
        self._node = node
        self._meta = meta
        self._checkpointer = checkpointer
        self._on_repair = on_repair
        self._activity = activity
        self._shared_files: dict[str, str] = {}  # the damage, or "", of those that were read for the current database
        self._database: tuple[int, int] | None = None  # its group and id; no file is shared between databases
        self.read_bytes = 0

    def forget_shared_files(self) -> None:
        """Make the next shards read their shared files again."""
        self._shared_files.clear()

    async def check(self, item: ScrubItem) -> str:
        """Verify an item and repair it. Return what remains wrong with it, or "" if nothing does or it is gone."""
        try:
            if item == LOG_ITEM:
                return await self._check_log()
            if item.group == META_GROUP:
                return await self._check_meta()
            if item.group not in self._node.machines:
                return ""
            if item == ScrubItem(item.group):
                return await self._check_group(item.group)
            return await self._check_shard(item.group, ShardId(item.database_id, item.shard_key))
        except (OSError, SystemFault) as error:  # such as a lack of permissions, descriptors or disk space
            return str(error)

    # --- reading ------------------------------------------------------------------------------------------------------

    async def _charge(self, size: int) -> None:
        self.read_bytes += size
        await self._activity.limit_rate(max(size, READ_BYTES_MIN), self._node.settings.scrub_bytes_per_s)

    async def _read_steps(self, start: Callable[[], Generator[int]]) -> None:
        with closing(start()) as steps:
            while (size := await self._node.world.workers.run(next, steps, None)) is not None:
                await self._charge(size)

    async def _read_locked(self, group_id: int, read: Callable[[DataGroup], int]) -> None:
        await self._charge(await self._checkpointer.run_between_flushes(group_id, read) or 0)

    async def _repair(self, read: Callable[[], Awaitable[None]], rewrite: Callable[[], Awaitable[object]]) -> str:
        """Rewrite a file from memory if it is damaged. Return the damage that remains."""
        if not (damage := await proven_damage(read)):
            return ""
        await rewrite()
        if not (remaining := await proven_damage(read)):
            self._on_repair(damage)
        return remaining

    async def _wait_until(self, condition: Callable[[], bool]) -> bool:
        deadline = self._node.deadline(REPAIR_WAIT_MS)
        while not condition():
            if deadline.passed:
                return False
            await asyncio.sleep(REPAIR_POLL_MS / 1000)
        return True

    # --- shards -------------------------------------------------------------------------------------------------------

    async def _check_shard(self, group_id: int, shard: ShardId) -> str:
        machine = self._node.machines[group_id]
        store = machine.data.store

        def current_files() -> list[FileInfo]:
            is_open = self._node.machines.get(group_id) is machine and machine.data.store is store
            return store.files_of(shard) if is_open and store.is_readable(shard) else []

        if self._database != (group_id, shard.database_id):
            self._database = group_id, shard.database_id
            self.forget_shared_files()
        damage = ""
        for info in current_files():
            if (found := await self._file_damage(info)) and info in current_files():
                damage = damage or self._report_shard(machine, shard, found)
        remaining = await self._repair(
            partial(self._read_locked, group_id, lambda data: data.store.verify_manifest(shard)),
            partial(self._checkpointer.run_between_flushes, group_id, lambda data: data.store.rewrite_manifest(shard)),
        )
        return damage or remaining

    async def _file_damage(self, info: FileInfo) -> str:
        if info.path in self._shared_files:
            return self._shared_files[info.path]
        damage = await proven_damage(
            partial(self._read_steps, partial(verify_chunk_file, self._node.world.files, info))
        )
        if info.part_of is not None:
            self._shared_files[info.path] = damage
        return damage

    def _report_shard(self, machine: DataMachine, shard: ShardId, damage: str) -> str:
        """Have a shard repaired from another replica, or return its damage if there is none."""
        if machine.is_only_voter:  # marking the shard would hide its intact files, and stop the group's checkpoints
            return f"{describe_shard(self._node, shard)} has no other copy: {damage}"
        machine.data.store.mark_corrupt(shard, damage)
        self._on_repair(damage)
        return ""

    # --- checkpoints and the log --------------------------------------------------------------------------------------

    async def _check_group(self, group_id: int) -> str:
        locked = partial(self._checkpointer.run_between_flushes, group_id)

        async def write_checkpoint() -> None:
            await locked(DataGroup.request_full_checkpoint)
            machines = self._node.machines
            # The next read waits for the end of the checkpoint that has begun.
            await self._wait_until(lambda: group_id not in machines or not machines[group_id].data.needs_checkpoint)

        manifest_damage = await self._repair(
            partial(self._read_locked, group_id, lambda data: data.store.shared.verify_manifest()),
            partial(locked, lambda data: data.store.shared.rewrite_manifest()),
        )
        read_checkpoint = partial(self._read_locked, group_id, DataGroup.verify_checkpoint)
        return await self._repair(read_checkpoint, write_checkpoint) or manifest_damage

    async def _check_meta(self) -> str:
        meta = self._meta

        async def read() -> None:
            await self._charge(await self._node.world.workers.run(meta.verify_checkpoint))

        async def write_checkpoint() -> None:
            written = meta.checkpoints_written
            meta.checkpoint_requested = True
            await self._wait_until(lambda: meta.checkpoints_written > written)

        return await self._repair(read, write_checkpoint)

    async def _check_log(self) -> str:
        log, damages = self._node.log, list[str]()
        for content in log.segment_contents():
            read = partial(self._read_steps, partial(verify_segment, self._node.world.files, content))
            if (damage := await proven_damage(read)) and log.retire_segment(content):
                damages.append(damage)

        def is_repaired() -> bool:
            if log.has_damaged_segments:
                log.probe()  # the writer leaves, frees and renews segments only when it writes a batch
            return not log.has_damaged_segments

        if not await self._wait_until(is_repaired):
            return next(iter(damages), f"{self._node.settings.wal_path}: a damaged log segment is not replaced yet")
        for damage in damages:
            self._on_repair(damage)
        return ""
