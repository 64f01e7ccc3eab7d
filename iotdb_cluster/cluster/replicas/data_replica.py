"""Adapts a data group's state machine to the driver: entries, snapshots, and callers that wait for deletes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from iotdb_cluster.cluster.multiraft import ApplyOutcome, RaftGroup
from iotdb_cluster.cluster.replicas.damage import ReplicaDamage
from iotdb_cluster.common.errors import CallerError, Status, check
from iotdb_cluster.data.entries import has_points
from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.raft import ConfState, Entries, EntryType, RaftSnapshot, SnapshotNotReady
from iotdb_cluster.storage import ShardId


class DataMachine:
    """Adapts a `DataGroup` to the Raft driver's state machine interface.

    `on_change()` is called after each batch of entries, unless all of them are inserts.
    """

    def __init__(self, data: DataGroup, on_change: Callable[[], None]) -> None:
        self.data = data
        # (term, meta index, imports) when the group's log last had all of meta's decisions about its slots
        self.slots_synced: tuple[int, int, tuple[int, ...]] = (0, 0, ())
        self.members = ConfState()  # as of `data.applied`, or as of `members_index` while that is higher
        self.members_index = 0
        self.checkpointed: tuple[int, ConfState] | None = None  # the newest checkpoint's index, and the members then
        self.candidate: DataGroup | None = None  # opened from a received snapshot; installing it replaces `data`
        self.replaced: list[DataGroup] = []  # earlier values of `data`, removed once they have no readers
        self.write_delays_ms: dict[int, float] = {}  # by slot: delay in ms of its writes, so that a move can keep up
        self.damage = ReplicaDamage()
        self._candidate_term = 0
        self._on_change = on_change
        self._delete_waiters: dict[tuple[int, int], list[asyncio.Future[None]]] = {}

    @property
    def is_only_voter(self) -> bool:
        """Whether no other replica of the group exists."""
        return len(self.members.voters) <= 1

    def awaits_copy(self, shard: ShardId, group: RaftGroup) -> bool:
        """Return whether a shard lacks its files only because the replica is new, and has replayed an earlier move."""
        return shard in self.data.store.missing and group.replica not in group.raw.configuration.voters

    def damaged_shards(self, group: RaftGroup) -> dict[ShardId, str]:
        """Return the reason for each corrupt shard that an operator should know of."""
        corrupt = self.data.corrupt_shards()
        return {shard: reason for shard, reason in corrupt.items() if not self.awaits_copy(shard, group)}

    def apply(self, entries: Entries) -> list[ApplyOutcome]:
        payloads = entries.data
        if any(entries.kinds):
            payloads = [
                data if kind == EntryType.NORMAL else b""
                for kind, data in zip(entries.kinds, entries.data, strict=True)
            ]
        results = self.data.apply_many(entries.first, entries.terms, payloads)
        if self._delete_waiters:
            self.wake_delete_waiters()
        if not all(map(has_points, payloads)):
            self._on_change()
        return [ApplyOutcome(result.value, result.error) for result in results]

    def configured(self, configuration: ConfState, index: int) -> None:
        """Record the group's members as of a log index. Snapshots need them, but `DataGroup` does not store them."""
        self.members, self.members_index = configuration, index

    @property
    def members_known(self) -> bool:
        """Whether the members as of `data.applied` are known: not while the log is replayed after a restart."""
        return self.data.applied >= self.members_index

    # --- snapshots ----------------------------------------------------------------------------------------------------

    def snapshot(self) -> RaftSnapshot:
        """Return a placeholder snapshot for Raft. The real one, never older, is chosen when its files are pinned.

        A group without a checkpoint has one made then, since even a young group's member may need it: a leader that is
        elected again starts from index 0 with a member that responds to an append of the earlier term.
        """
        if not self.data.applied:
            raise SnapshotNotReady(f"group {self.data.number} has applied nothing yet")
        return RaftSnapshot(self.data.published or 1, 0, self.members)

    def set_candidate(self, candidate: DataGroup, term: int) -> None:
        """Hold a replica that was opened from a received snapshot, so that Raft may now install the snapshot."""
        check(self.candidate is None, "group %d already has a candidate", self.data.number)
        self.candidate, self._candidate_term = candidate, term

    def has_staged(self, index: int, term: int) -> bool:
        """Return whether the snapshot with this index and term has been received and opened."""
        return self.candidate is not None and (self.candidate.applied, self._candidate_term) == (index, term)

    def drop_candidate(self) -> DataGroup | None:
        """Remove and return the replica opened from a received snapshot. Not allowed while Raft installs it."""
        candidate, self.candidate = self.candidate, None
        return candidate

    def require_staged(self, snapshot: RaftSnapshot) -> None:
        staged = self.has_staged(snapshot.index, snapshot.term)
        check(staged, "group %d: the files of snapshot %d are missing", self.data.number, snapshot.index)

    def install(self, snapshot: RaftSnapshot) -> None:
        self.require_staged(snapshot)
        candidate = self.drop_candidate()
        if candidate is not None:
            self.replaced.append(self.data)
            candidate.meta_epoch_of = self.data.meta_epoch_of
            candidate.is_set_aside = self.data.is_set_aside
            candidate.has_undo_begun = self.data.has_undo_begun
            candidate.undo_queue = self.data.undo_queue
            self.data = candidate
            self.configured(snapshot.conf_state, snapshot.index)
            self.checkpointed = (snapshot.index, snapshot.conf_state)
        self.wake_delete_waiters()
        self._on_change()

    # --- deletes ------------------------------------------------------------------------------------------------------

    async def wait_until_retired(self, database_id: int, number: int) -> None:
        """Wait until this replica has applied the retirement of a delete, even if it has not seen the delete yet."""
        if self._is_retired(database_id, number):
            return
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        waiting = self._delete_waiters.setdefault((database_id, number), [])
        waiting.append(waiter)
        try:
            await waiter
        finally:
            waiting.remove(waiter)
            if not waiting and self._delete_waiters.get((database_id, number)) is waiting:
                del self._delete_waiters[database_id, number]

    def wake_delete_waiters(self) -> None:
        """Wake the callers that are waiting for a delete which is now retired."""
        for key in [key for key in self._delete_waiters if self._is_retired(*key)]:
            for waiter in self._delete_waiters.pop(key):
                if not waiter.done():
                    waiter.set_result(None)

    def _is_retired(self, database_id: int, number: int) -> bool:
        """Return whether a delete is retired or its database was dropped."""
        return self.data.is_dropped(database_id) or self.data.is_retired(database_id, number)


class Machines(dict[int, DataMachine]):
    """The state machines of a node's data groups, by group id. A missing key raises CallerError (702)."""

    def __missing__(self, group_id: int) -> DataMachine:
        raise CallerError(Status.NO_LEADER, f"this node has no replica of group {group_id}")
