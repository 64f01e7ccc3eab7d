"""Refuses a restore that cannot fit on the cluster's disks, before it changes anything.

Neither the restored size nor the slots of the shards are known in advance. The check therefore assumes the least size
and the best placement, so that it does not refuse a restore that would fit.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from iotdb_cluster.backup.archive import ArchivedShard
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import COPY_ROOM
from iotdb_cluster.common.errors import NoRoom
from iotdb_cluster.common.shard_keys import key_bucket
from iotdb_cluster.common.wording import format_size
from iotdb_cluster.storage.shards.shard import active_tombstones

REQUEST_TIMEOUT_MS = 2_000
RECHECK_MS = 5_000  # the files of a table that was just dropped are deleted in the background
CHECKS_MAX = 24
REWRITTEN_SHARE_MIN = 0.9  # rows that are written again may compress somewhat better


class RestoredSize(NamedTuple):
    """The least bytes of one replica of the restored data, and the part of them that is installed as it is."""

    total_bytes: int
    installed_bytes: int


def least_size(partitions: Iterable[Sequence[ArchivedShard]], inserts_rows: bool) -> RestoredSize:
    """Return the least size of a backup's shards, given by database and time partition of the cluster. Blocks."""
    installed_bytes = rewritten_bytes = 0
    for shards in partitions:
        largest: dict[int, int] = {}  # by bucket; the other files may only overwrite the rows of the largest
        for shard in shards:
            state = shard.state()
            bucket = key_bucket(shard.id.shard_key)
            for info in state.files.values():
                if active_tombstones(state.tombstones, [info]):  # nothing of it may be left
                    continue
                if inserts_rows or info.part_of is not None:
                    largest[bucket] = max(largest.get(bucket, 0), info.bytes)
                else:
                    installed_bytes += info.bytes
        rewritten_bytes += sum(largest.values())
    return RestoredSize(installed_bytes + int(REWRITTEN_SHARE_MIN * rewritten_bytes), installed_bytes)


def may_fit(size: RestoredSize, groups: Collection[frozenset[int]], room_bytes: Mapping[int, int]) -> bool:
    """Return whether data may fit into groups with these sets of nodes. A node without a figure has enough room.

    Installed files need room on every replica, and inserted rows on a majority.
    """
    replicas = min(map(len, groups))
    for needed, copies in ((size.installed_bytes, replicas), (size.total_bytes, replicas // 2 + 1)):
        usable = {node: min(room_bytes.get(node, needed), needed) for nodes in groups for node in nodes}
        group_capacities = [sorted(usable[node] for node in nodes)[-copies] for nodes in groups]
        if sum(group_capacities) < needed or sum(usable.values()) < copies * needed:
            return False
    return True


async def check_room(node: NodeContext, size: RestoredSize) -> None:
    """Raise NoRoom if data of this size cannot fit above the disk reserves, and no space is being freed."""
    groups = {frozenset(group.nodes) for group in node.meta.state.groups}
    earlier: dict[int, int] = {}
    for check in range(CHECKS_MAX):
        room_bytes = await node.poll(node.registered, COPY_ROOM, REQUEST_TIMEOUT_MS)
        if may_fit(size, groups, room_bytes):
            return
        short = {member: room for member, room in sorted(room_bytes.items()) if room < size.total_bytes}
        if check and all(room <= earlier.get(member, room) for member, room in short.items()):
            break
        earlier = short
        await asyncio.sleep(RECHECK_MS / 1000)
    nodes = ", ".join(f"node {member} has no room for more than {format_size(room)}" for member, room in short.items())
    raise NoRoom(
        f"the restore needs at least {format_size(size.total_bytes)} of disk space per replica, but {nodes} above "
        "the disk reserve: free some space, add nodes, or restore less with --database and --table"
    )
