"""Applies the entries of a cleanup, in the schema slot and in the groups of its shards. See docs/design/cleanup.md."""

from __future__ import annotations

from itertools import compress

from iotdb_cluster.data.cleanup_entries import BeginCleanup, CloseShards, EndCleanup, MarkShards, RemoveDevices
from iotdb_cluster.data.state import DatabaseState, DataGroupState, ShardState
from iotdb_cluster.storage import ShardId, Store


def begin_cleanup(state: DatabaseState, body: BeginCleanup) -> None:
    """Start a cleanup of empty partitions or expired devices, unless one is running or its number was used."""
    if state.cleanup is not None or body.number <= state.last_cleanup:
        return
    state.cleanup, state.last_cleanup = body, body.number
    if body.devices:  # as after deleting series, shards must refuse writes that were resolved earlier
        state.epoch = state.last_intent = state.last_intent + 1
        for key in state.directory:
            state.change_shard(key, floor=state.epoch)


def remove_devices(state: DatabaseState, body: RemoveDevices, index: int) -> int:
    """Remove expired devices from the schema if the cleanup that locked them is still running. Return the count."""
    if state.cleanup is None or state.cleanup.number != body.number:
        return 0
    locked = compress(body.devices, state.cleanup.locks(body.devices))
    removed = state.tree.remove_devices(locked, with_labels=body.with_attributes)
    if removed:
        state.changed = index
    return removed


def end_cleanup(state: DatabaseState, body: EndCleanup) -> int:
    """End the cleanup, and return the number of retired partitions."""
    if body.number > state.last_cleanup:  # the counter is being recovered after a loss of data
        state.cleanup, state.last_cleanup = None, body.number
    cleanup, closed, retired = state.cleanup, set(body.closed), 0
    if cleanup is None or cleanup.number != body.number:
        return 0
    state.cleanup = None
    for partition in cleanup.partitions:
        keys = state.shards_of(partition)
        for key in closed.intersection(keys):  # if the shard is opened again, it must ignore all earlier deletes
            state.change_shard(key, last_intent=state.directory[key].assigned)
        if keys and closed.issuperset(keys):
            state.remove_partition(partition)
            retired += 1
    return retired


def check_shards(state: DataGroupState, database_id: int, body: MarkShards | CloseShards) -> None:
    """Raise Moved, NotReady or error 322 unless the group owns all these shards."""
    state.check_exists(database_id)
    for _, slot, epoch in body.shards:
        state.check_slot(slot, epoch)


def _register_cleanup(state: DataGroupState, database_id: int, body: MarkShards | CloseShards) -> dict[int, ShardState]:
    """Record that the cleanup has reached this group, and return its open shards by key."""
    check_shards(state, database_id, body)
    state.note_cleanup(database_id, body.number)
    shards = [(key, slot, state.shards.get((database_id, key))) for key, slot, _ in body.shards]
    return {key: shard for key, slot, shard in shards if shard is not None and shard.slot == slot}


def mark_shards(state: DataGroupState, database_id: int, body: MarkShards) -> None:
    """Mark shards so that later inserts are detected. A duplicate entry does not mark again, which could hide one."""
    for key, shard in _register_cleanup(state, database_id, body).items():
        state.change_shard((database_id, key), floor=max(shard.floor, body.floor))
        if shard.cleanup < body.number:
            state.change_shard((database_id, key), cleanup=body.number, marked=True)


def close_shards(state: DataGroupState, store: Store, index: int, database_id: int, body: CloseShards) -> list[int]:
    """Drop the empty shards that are still marked, and return the keys of the shards that are not open.

    A duplicate entry gets the same result.
    """
    empty, kept = set(body.empty), set()
    for key, shard in _register_cleanup(state, database_id, body).items():
        is_watched = (database_id, key) in state.watches.by_shard  # an undo may bring back the watched rows
        if shard.cleanup == body.number and shard.marked and key in empty and not is_watched:
            del state.shards[database_id, key]
            store.drop_shard(ShardId(database_id, key), (state.slots[shard.slot].epoch, index))
            continue
        kept.add(key)
        if shard.cleanup <= body.number:
            state.change_shard((database_id, key), cleanup=body.number, marked=False)
    return [key for key, _, _ in body.shards if key not in kept]
