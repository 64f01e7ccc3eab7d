"""Keeps a copy of a cluster's directories from adding snapshots to the history of the original.

Both have the same label for their snapshots. A cluster may continue a history only if it knows the newest snapshot,
and if at least one of its nodes still has the very files that it had then.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from itertools import takewhile
from typing import NamedTuple

from iotdb_cluster.backup.capture import BARRIER_MS
from iotdb_cluster.backup.repository.layout import BackupSnapshot
from iotdb_cluster.backup.workers import blocking
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.cluster.transport.messages import BACKUP_INODES
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.meta import MetaState, commands
from iotdb_cluster.meta.backups import suffix_of
from iotdb_cluster.runtime.local_paths import inode_of

INODES_MS = 2_000  # a node that does not respond in this time is not compared
OTHER_HISTORY = "has the history of another copy of this cluster"


class SnapshotClaim(NamedTuple):
    """The right to add one snapshot to a history, which may be new. The other fields go into the snapshot."""

    cluster_id: str
    suffix: str
    inodes: dict[int, list[int]]
    is_new_history: bool = False


type ClaimMaker = Callable[[NodeContext, Sequence[BackupSnapshot]], Awaitable[SnapshotClaim]]


def cluster_id_of(state: MetaState) -> str:
    """Return the label of a cluster's snapshots. It derives from a node's random number until a backup records it."""
    return state.backups.cluster_id or f"{state.nodes[0].incarnation & 0xFFFF_FFFF:08x}"


def foreign_snapshots(state: MetaState, snapshots: Sequence[BackupSnapshot]) -> list[BackupSnapshot]:
    """Return the snapshots with the cluster's label that follow the last one that it knows, newest first.

    Those without inodes were not recorded in advance, so a crash may be the reason why they are unknown.
    """
    own = (snapshot for snapshot in reversed(snapshots) if snapshot.cluster_id == cluster_id_of(state))
    return [snapshot for snapshot in takewhile(lambda old: not state.backups.knows(old.id), own) if snapshot.inodes]


def serve_inodes(node: NodeContext) -> None:
    """Serve `BACKUP_INODES`. A data directory's `incarnation` file is written once, at the node's first start."""

    def read_inodes() -> list[int]:
        return [inode_of(node.world.files, f"{path}/incarnation") for path in node.settings.data_paths]

    async def respond(_request: None, _: Deadline) -> list[int]:
        try:
            return await blocking(node.world, read_inodes)
        except OSError as error:
            raise CallerError(Status.QUERY_PROCESS_ERROR, str(error)) from None

    node.calls.serve(BACKUP_INODES, respond)


async def claim_no_history(node: NodeContext, _snapshots: Sequence[BackupSnapshot]) -> SnapshotClaim:
    """Return the claim for a snapshot that the cluster does not record in advance."""
    return SnapshotClaim(cluster_id_of(node.meta.state), _new_suffix(node), {})


def _new_suffix(node: NodeContext) -> str:
    return f"{node.world.random.getrandbits(32):08x}"


async def claim_snapshot(
    node: NodeContext, snapshots: Sequence[BackupSnapshot], *, location: str, allows_new_history: bool
) -> SnapshotClaim:
    """Record the cluster's next snapshot, given those of its repository. Raises CallerError if it may not add one."""
    if not node.meta.state.features.backup_histories:
        return await claim_no_history(node, snapshots)
    suffix = _new_suffix(node)
    inodes = await _current_inodes(node)
    await node.meta.barrier(node.deadline(BARRIER_MS))  # another node may have begun one of the snapshots just now
    state = node.meta.state
    cluster_id, newest = cluster_id_of(state), _newest_own(state, snapshots)
    earlier = newest.inodes if newest else {}
    reason = _evidence_of_copy(state, snapshots, inodes)
    if reason and not allows_new_history:
        raise _refusal(location, reason)

    suffixes = [suffix]
    if reason:
        cluster_id = f"{node.world.random.getrandbits(32):08x}"
    else:
        absent = {member.incarnation for member in state.nodes} - inodes.keys()
        inodes |= {incarnation: numbers for incarnation, numbers in earlier.items() if incarnation in absent}
        if newest:  # any number of failed backups must not make the cluster forget it
            suffixes.insert(0, suffix_of(newest.id))
    await node.meta.propose(commands.BeginSnapshot(cluster_id, suffixes, bool(reason)), node.deadline(BARRIER_MS))
    return SnapshotClaim(cluster_id, suffix, inodes, bool(reason))


async def check_own_history(node: NodeContext, location: str, snapshots: Sequence[BackupSnapshot]) -> None:
    """Raise CallerError if the snapshots with this cluster's label are those of another copy of it."""
    inodes = await _current_inodes(node)
    await node.meta.barrier(node.deadline(BARRIER_MS))
    if reason := _evidence_of_copy(node.meta.state, snapshots, inodes):
        raise _refusal(location, reason)


async def _current_inodes(node: NodeContext) -> dict[int, list[int]]:
    responses = await node.poll(node.registered, BACKUP_INODES, INODES_MS)
    return {member.incarnation: responses[member.id] for member in node.meta.state.nodes if member.id in responses}


def _newest_own(state: MetaState, snapshots: Sequence[BackupSnapshot]) -> BackupSnapshot | None:
    return next((snapshot for snapshot in reversed(snapshots) if snapshot.cluster_id == cluster_id_of(state)), None)


def _evidence_of_copy(state: MetaState, snapshots: Sequence[BackupSnapshot], inodes: Mapping[int, list[int]]) -> str:
    """Return why this cluster cannot be the one that has taken the newest snapshot with its label, or ""."""
    if foreign := foreign_snapshots(state, snapshots):
        return _unknown(foreign[0])
    if (newest := _newest_own(state, snapshots)) and _were_copied(newest.inodes, inodes):
        return "the data directories of its nodes have been copied since the last snapshot"
    return ""


async def check_rivals(node: NodeContext, location: str, cluster_id: str, added: Iterable[BackupSnapshot]) -> None:
    """Raise CallerError if a copy has `added` a snapshot to the history while this cluster was writing its own."""
    for snapshot in added:
        if snapshot.cluster_id == cluster_id and snapshot.inodes:
            await node.meta.barrier(node.deadline(BARRIER_MS))
            if not node.meta.state.backups.knows(snapshot.id):
                raise _refusal(location, _unknown(snapshot))


def _were_copied(earlier: Mapping[int, list[int]], current: Mapping[int, list[int]]) -> bool:
    """Return whether all comparable nodes have other files. One node may just have moved to another disk."""
    compared = earlier.keys() & current.keys()
    return bool(compared) and all(set(earlier[node]).isdisjoint(current[node]) for node in compared)


def _unknown(snapshot: BackupSnapshot) -> str:
    return f"this cluster has not taken the snapshot {snapshot.id}"


def _refusal(location: str, reason: str) -> CallerError:
    return CallerError(
        Status.QUERY_PROCESS_ERROR,
        f"{location} {OTHER_HISTORY}: {reason}. If this is a copy for tests, use another repository, and run "
        "`iotdb nodetool end-schedule`. If it is the cluster in use, run `iotdb nodetool backup --new-history` once "
        "with this repository; the earlier snapshots stay",
    )
