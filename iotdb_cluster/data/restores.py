"""Installs the shards that a restore has staged. See docs/design/restore.md."""

from __future__ import annotations

from iotdb_cluster.common.errors import CallerError, Status, SystemFault
from iotdb_cluster.data.entries import EntryHeader, InstallShard
from iotdb_cluster.data.state import DataGroupState
from iotdb_cluster.storage import ShardId, Store
from iotdb_cluster.storage.disk.restore_stage import RestoredCopy, RestoreStage

NOT_STAGED = "this replica did not receive the files of a restore"


def _staged_directory(stage: RestoreStage, header: EntryHeader, body: InstallShard) -> tuple[str | None, str]:
    """Return the directory with an entry's files, or None and the reason."""
    copy = RestoredCopy(header.database_id, header.shard_key, header.slot, header.slot_epoch, body.token)
    try:
        return stage.find(copy), NOT_STAGED
    except SystemFault as error:
        return None, str(error)


def check_staged(state: DataGroupState, stage: RestoreStage, header: EntryHeader, body: InstallShard) -> None:
    """Raise CallerError unless the leader has the files. The replicas that received them may have left the group."""
    directory, reason = _staged_directory(stage, header, body)
    if directory is None and (header.database_id, header.shard_key) not in state.shards:
        raise CallerError(Status.WRITE_PROCESS_REJECT, reason)


def install_shard(
    state: DataGroupState, store: Store, stage: RestoreStage, index: int, header: EntryHeader, body: InstallShard
) -> bool:
    """Open a shard with its staged files, and return whether it has installed files. A replica without them repairs it.

    The files precede every change to the shard, so it must never have been open: not now, and not before a cleanup.
    They would also bring back deleted series, and bypass the views and links that track the database.
    """
    state.check_exists(header.database_id)
    state.check_slot(header.slot, header.slot_epoch)
    shard_id = ShardId(header.database_id, header.shard_key)
    if shard_id in state.shards:
        return state.shards[shard_id].installed is not None
    if body.opening.cleanup or header.database_id in state.cleanups:
        return False
    if body.opening.floor or header.database_id in state.trackers.watching:
        return False
    state.ensure_open(header, body.opening)
    state.change_shard(shard_id, installed=body.counts)
    directory, reason = _staged_directory(stage, header, body)
    store.adopt_shard(shard_id, header.slot_epoch, index, directory, reason)
    return True
