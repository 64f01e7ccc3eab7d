"""Reads the source files of copies, and verifies those that a copy has failed on; see docs/design/copies.md."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection
from contextlib import closing
from functools import partial

from iotdb_cluster.cluster.replicas.context import NodeContext
from iotdb_cluster.common.errors import CallerError, Status, SystemFault
from iotdb_cluster.data.copies import CopiedFile
from iotdb_cluster.runtime.turns import TurnBudget
from iotdb_cluster.runtime.world import FileSystem, World, is_file_damage
from iotdb_cluster.storage import FileInfo, ShardId, Store
from iotdb_cluster.storage.disk.verification import verify_chunk_file

logger = logging.getLogger(__name__)

SHARDS_PER_TURN = 500
PROOF_READS = 2  # a single failed read may be transient


class SuspectSource(CallerError):
    """A copy has failed in a way that damage to its source, the local file `path`, would explain."""

    def __init__(self, path: str, message: str) -> None:
        super().__init__(Status.INTERNAL_SERVER_ERROR, message)
        self.path = path


def read_source(files: FileSystem, file: CopiedFile, offset: int, length: int) -> bytes:
    """Read a byte range of a pinned file. Blocks, and raises SuspectSource."""
    try:
        data = file.read(files, offset, length)
    except OSError as error:
        raise SuspectSource(file.source, f"{file.source} cannot be read: {error}") from None
    if len(data) < min(length, file.size - offset):
        raise SuspectSource(file.source, f"{file.source} is truncated: it should have {file.size} bytes")
    return data


async def proven_damage(read: Callable[[], Awaitable[None]]) -> str:
    """Return why a read fails repeatedly, or "" if it succeeds. Raises errors that say nothing about the file."""
    damage = ""
    for _ in range(PROOF_READS):
        try:
            await read()
        except (OSError, SystemFault) as error:
            if not is_file_damage(error):
                raise
            damage = str(error)
        else:
            return ""
    return damage


async def file_damage(world: World, info: FileInfo) -> str:
    """Return the proven damage of a chunk file, or "" if it is intact or cannot be verified now."""

    async def read() -> None:
        with closing(verify_chunk_file(world.files, info)) as steps:
            while await world.workers.run(next, steps, None) is not None:
                pass

    try:
        return await proven_damage(read)
    except (OSError, SystemFault) as error:  # such as a lack of descriptors; the copy's next attempt asks again
        logger.warning("%s cannot be verified: %s", info.path, error)
        return ""


async def verify_source(node: NodeContext, path: str) -> None:
    """Verify a file of one of this node's replicas. If it is damaged, mark the shards that use it for repair."""
    for machine in list(node.machines.values()):
        store = machine.data.store
        if path.startswith(f"{store.directory}/"):
            await mark_unreadable(node.world, store, {path}, partial(_check_repairable, node, store))


async def is_damaged_input(node: NodeContext, store: Store, shard: ShardId, error: SystemFault) -> bool:
    """Verify a shard after work that reads it has failed. Return whether it is now marked for repair.

    The error alone does not tell a bad sector from a transient fault or a failed write.
    """
    if not is_file_damage(error):
        return False
    if store.is_readable(shard):
        paths = {info.path for info in store.files_of(shard)}
        await mark_unreadable(node.world, store, paths, partial(_check_repairable, node, store))
    return shard in store.corrupt


async def mark_unreadable(
    world: World, store: Store, paths: Collection[str], may_mark: Callable[[str], bool] = lambda _: True
) -> bool:
    """Mark the shards whose files among `paths` prove to be damaged. Return whether any do."""
    has_damage = False
    for _, users in sorted((await _shards_by_file(store, paths)).items()):
        if not (damage := await file_damage(world, next(iter(users.values())))):
            continue
        has_damage = True
        if not may_mark(damage):
            continue

        # A compaction or a repair may have deleted the file while it was read.
        for shard, info in users.items():
            if store.is_readable(shard) and info in store.files_of(shard):
                store.mark_corrupt(shard, damage)
    return has_damage


def _check_repairable(node: NodeContext, store: Store, damage: str) -> bool:
    """Return whether another replica can repair a store's damage, and log an error if there is none."""
    for group_id, machine in node.machines.items():
        if machine.data.store is store:
            if machine.is_only_voter:  # a mark would hide the shard's intact files for good
                logger.error("group %d has no other copy of a damaged file: %s. See docs/recovery.md", group_id, damage)
            return not machine.is_only_voter
    return False  # a snapshot has replaced the store while the file was read


async def _shards_by_file(store: Store, paths: Collection[str]) -> dict[str, dict[ShardId, FileInfo]]:
    users: dict[str, dict[ShardId, FileInfo]] = {}
    turn = TurnBudget(SHARDS_PER_TURN)
    for shard in store.iterate():
        if store.is_readable(shard):
            for info in store.files_of(shard):
                if info.path in paths:
                    users.setdefault(info.path, {})[shard] = info
        await turn.spend()
    return users
