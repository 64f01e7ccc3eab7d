"""Backup: a copy of a running cluster in a directory of the node that received the command.

The copy consists of meta's state and, for each data group, a checkpoint with its files that is made after the backup
has begun. It contains everything that was acknowledged before that, and some of what is written during the backup.
Each group is copied from its leader, which confirms its leadership first and pins the files, so that writes go on.

    DIR/backup.json          lists the files; it is written last: a directory without it is not a backup
    DIR/meta                 meta's state at the start, with table columns that are as new as the groups' copies
    DIR/group-<id>/...       as in a replica's directory
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from typing import Any

import crc32c

from iotdb_cluster.cluster.maintenance import corrupt_replica_error
from iotdb_cluster.cluster.membership import pending_slot_decisions
from iotdb_cluster.cluster.operations.jobs import Job
from iotdb_cluster.cluster.replicas import NodeContext, barrier_at_leader
from iotdb_cluster.cluster.slot_moves import ChecksumMismatch, CopyServer, FileFetcher, ListedFile, listed_files
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.cluster.transport.messages import BACKUP_OPEN, BackedUpGroup, GroupRequest
from iotdb_cluster.common.errors import CallerError, CorruptData, Status, check
from iotdb_cluster.data.copies import GroupCopy
from iotdb_cluster.meta import MetaState
from iotdb_cluster.raft import RaftSnapshot
from iotdb_cluster.runtime.world import Pool, make_durable_directories, replace_file
from iotdb_cluster.tables.catalog import Table

BACKUP_FILE, META_FILE = "backup.json", "meta"
BACKUP_VERSION = 1
OPEN_MS = 600_000  # includes flushing the group
BARRIER_MS = 30_000
POLL_MS = 100  # interval of the check whether a group has applied meta's decisions
COPY_IDLE_MS_MAX = 600_000  # an unused copy is released after this; long, because the target's disk may be slow
COPIES_MAX = 8  # copies that a node provides at the same time


def group_directory(group: int) -> str:
    """Return the name of a data group's directory within a backup."""
    return f"group-{group}"


class Backup:
    """Provides copies of the groups that this node leads, and makes backups of the cluster.

    `take_checkpoint(group)` checkpoints everything that is applied and pins the files.
    """

    def __init__(
        self,
        node: NodeContext,
        take_checkpoint: Callable[[int], Awaitable[tuple[RaftSnapshot, GroupCopy]]],
        shared_copies: CopyServer,
        fetcher: FileFetcher,
    ) -> None:
        self._node = node
        self._take_checkpoint = take_checkpoint
        self._shared = shared_copies
        self._fetcher = fetcher
        self._open_copies = 0
        node.calls.serve(BACKUP_OPEN, self._open)

    # --- providing copies ---------------------------------------------------------------------------------------------

    async def _open(self, request: GroupRequest, deadline: Deadline) -> BackedUpGroup:
        """Pin and share a copy of a group that this node leads, with all writes acknowledged before the call."""
        await self._node.meta.barrier(deadline)
        group = await barrier_at_leader(self._node.driver, request.group, "strong", deadline)
        while pending_slot_decisions(self._node.meta.state, self._node.meta.index, self._node.machines[group.id].data):
            # Until these are applied, slots that have moved would be in two copies or in none.
            if not group.leads:
                raise group.not_leader()
            deadline.check(f"group {group.id} applied the latest moves of its slots")
            await asyncio.sleep(POLL_MS / 1000)
        if self._open_copies >= COPIES_MAX:
            raise CallerError(
                Status.WRITE_PROCESS_REJECT, f"node {self._node.id} is already serving {COPIES_MAX} copies, try again"
            )
        with ExitStack() as until_released:
            self._open_copies += 1
            until_released.callback(self._on_release)
            try:
                _, copy = await self._take_checkpoint(group.id)
            except CorruptData as error:
                raise corrupt_replica_error(self._node.id, group.id, error) from None
            until_released.callback(copy.release)
            files, release = [(0, file) for file in copy.files], until_released.pop_all().close
        shared = self._shared.share(files, release, idle_ms_max=COPY_IDLE_MS_MAX)
        return BackedUpGroup(copy=shared.copy, files=shared.files, index=copy.index, term=copy.term)

    def _on_release(self) -> None:
        self._open_copies -= 1

    # --- making a backup ----------------------------------------------------------------------------------------------

    async def run(self, directory: str, job: Job) -> dict[str, Any]:
        """Write a backup into a new or empty directory, and return a summary.

        Raises CallerError, SystemFault or OSError.
        """
        await self._node.world.workers.run(self._prepare, directory)
        await self._node.meta.barrier(self._node.deadline(BARRIER_MS))
        state = self._node.meta.state
        self._check_at_rest()
        meta, table, nodes = state.dump(), state.table.dump(), len(state.nodes)
        groups = []
        tables: dict[int, Table] = {}
        for position, group in enumerate(state.groups, 1):
            phase = f"group {position} of {len(state.groups)}"
            groups.append(await self._copy_group(group.id, directory, job, phase, tables))
        await self._node.meta.barrier(self._node.deadline(BARRIER_MS))
        self._check_at_rest()
        if self._node.meta.state.table.dump() != table:
            raise CallerError(
                Status.QUERY_PROCESS_ERROR,
                "slots were moved during the backup: start it again with an empty directory",
            )
        if tables:
            meta = await self._node.world.workers.run(_with_columns_of, meta, tables, pool=Pool.LONG)
        await self._node.world.workers.run(replace_file, self._node.world.files, f"{directory}/{META_FILE}", meta)
        description = {
            "version": BACKUP_VERSION,
            "settings": dict(state.settings),
            "nodes": nodes,
            "meta": {"bytes": len(meta), "crc32c": crc32c.crc32c(meta)},
            "groups": groups,
            "taken_ms": self._node.world.clock.wall_ms(),
        }
        text = json.dumps(description, indent=1, sort_keys=True).encode()
        await self._node.world.workers.run(replace_file, self._node.world.files, f"{directory}/{BACKUP_FILE}", text)
        total = sum(size for group in groups for _, size, _ in group["files"])
        return {"directory": directory, "groups": len(groups), "bytes": total + len(meta)}

    def _check_at_rest(self) -> None:
        """Raise during a restore, and while slots are moving: they would be in two copies or in none."""
        if self._node.meta.state.restoring:
            raise CallerError(Status.QUERY_PROCESS_ERROR, "a restore into this cluster is incomplete: finish it first")
        if self._node.meta.state.moves:
            raise CallerError(
                Status.QUERY_PROCESS_ERROR, "slots are being moved: wait until the membership change is complete"
            )

    def _prepare(self, directory: str) -> None:
        if self._node.world.files.exists(directory) and self._node.world.files.list(directory):
            raise CallerError(Status.ILLEGAL_PARAMETER, f"{directory} is not empty: use a new directory")
        make_durable_directories(self._node.world.files, directory)

    async def _copy_group(
        self, group: int, directory: str, job: Job, phase: str, tables: dict[int, Table]
    ) -> dict[str, Any]:
        """Copy a group, and update `tables`, by id, with definitions that are at least as new as the copy."""

        async def attempt(node: int, deadline: Deadline) -> tuple[int, BackedUpGroup]:
            return node, await self._node.calls.call(node, BACKUP_OPEN, GroupRequest(group), deadline)

        node, copy = await self._node.leaders.run(group, attempt, self._node.deadline(OPEN_MS), repeatable=False)
        files = listed_files(copy)
        job.begin_phase(phase, sum(file.size for file in files), "bytes")
        target = f"{directory}/{group_directory(group)}"

        def received(size: int) -> None:
            job.done += size

        try:
            await self._node.meta.barrier(self._node.deadline(BARRIER_MS))
            tables.update((table.id, table) for table in self._node.meta.state.tables.all_tables())
            await self._node.world.workers.run(self._make_directories, target, files)
            downloads = [(file, f"{target}/{file.name}") for file in files]
            await self._fetcher.fetch(node, copy.copy, downloads, received, urgent=True)
            await self._node.world.workers.run(self._sync_directories, target, files)
        except ChecksumMismatch as error:
            raise CorruptData(f"node {node}, group {group}: {error}") from None
        finally:
            await self._fetcher.end(node, copy.copy)
        listed = [[file.name, file.size, file.crc32c] for file in files]
        return {"group": group, "index": copy.index, "term": copy.term, "files": listed}

    def _make_directories(self, target: str, files: list[ListedFile]) -> None:
        for directory in _directories(target, files):
            make_durable_directories(self._node.world.files, directory)

    def _sync_directories(self, target: str, files: list[ListedFile]) -> None:
        check(bool(files), "a copy of a group without files")
        for directory in _directories(target, files):
            self._node.world.files.sync_directory(directory)


def _with_columns_of(meta: bytes, tables: dict[int, Table]) -> bytes:
    """Return a meta dump with the newer columns of `tables`; a restored table would otherwise reuse their ids."""
    state = MetaState.load(meta)
    state.tables.update_columns(tables)
    return state.dump()


def _directories(target: str, files: list[ListedFile]) -> list[str]:
    """Return the directories that contain the files of a group's copy."""
    return sorted({f"{target}/{file.name}".rpartition("/")[0] for file in files})
