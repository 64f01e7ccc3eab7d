"""Opens and closes this node's replicas to match the meta state, and delivers Raft messages to them.

A removed replica is closed permanently: it stops responding, its users are stopped, its directories are deleted, and
finally its log is dropped. Deletion begins only when a local checkpoint of the meta group includes the removal.
Otherwise a restart would open the replica again, empty and without a record of its vote.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import math
import re
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Any

from iotdb_cluster.cluster.config import Settings, seed_ids
from iotdb_cluster.cluster.log import (
    CompactRecord,
    ConfigurationRecord,
    DurableLog,
    InstallRecord,
    RemoveRecord,
    ReplicaLog,
    StateRecord,
    advising_on_lost_files,
    lost_files_advice,
    submit_and_wait,
)
from iotdb_cluster.cluster.multiraft import PROMISE_TICKS_LOST, RaftDriver, RaftGroup, read_batch
from iotdb_cluster.cluster.replicas.admission import AdmissionControl
from iotdb_cluster.cluster.replicas.data_replica import DataMachine
from iotdb_cluster.cluster.replicas.file_format import set_file_format
from iotdb_cluster.cluster.replicas.forced_recovery import ForcedRecovery
from iotdb_cluster.cluster.replicas.meta_replica import MetaMachine
from iotdb_cluster.cluster.replicas.snapshots import SnapshotReceiver, SnapshotSender
from iotdb_cluster.cluster.replicas.staging import live_directory
from iotdb_cluster.common.errors import CallerError, CorruptData, Status
from iotdb_cluster.common.limits import (
    APPEND_BYTES_MAX,
    APPLY_BYTES_MAX,
    APPLY_ENTRIES_MAX,
    INFLIGHT_BYTES_MAX,
    PROMISE_MS_MAX,
    SLOTS,
    UNCOMMITTED_BYTES_MAX,
)
from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.data.undo_queue import UndoQueue
from iotdb_cluster.meta import META_GROUP, GroupRecord, MetaState
from iotdb_cluster.meta.undo_records import UndoState
from iotdb_cluster.raft import Config, ConfState, HardState, Message, RaftSnapshot, RawNode
from iotdb_cluster.rpc.peers.messages import PeerIdentity
from iotdb_cluster.runtime.world import World, disk_is_full, make_durable_directories

logger = logging.getLogger(__name__)

TICKS_PER_HEARTBEAT = 1
REPROBE_BYTES_MAX = 4_096  # a probe has at least one entry, however large
ERASE_RETRY_MS = 1_000
ERASE_ATTEMPTS_MAX = 600
IDLE_POLL_MS = 50  # polling interval for conditions that have no event


def election_ticks(settings: Settings) -> int:
    return max(2, round(settings.election_timeout_ms / settings.heartbeat_interval_ms * TICKS_PER_HEARTBEAT))


def promise_ms(settings: Settings) -> int:
    """Return how long a replica refuses to vote after confirming a leader, or 0 if leader leases are off."""
    ticks = election_ticks(settings) - PROMISE_TICKS_LOST
    duration_ms = min(PROMISE_MS_MAX, max(0, ticks) * settings.heartbeat_interval_ms // TICKS_PER_HEARTBEAT)
    return duration_ms if settings.leader_lease else 0


@dataclass(eq=False, repr=False)
class Replicas:
    """Opens, closes and deletes the replicas of one node.

    `incarnations` maps nodes to their incarnations; a missing one is taken from the node's first message.
    `leader_changed(group)` is called when a group's leader changes, and `changed()` both then and when a data group's
    state changes. `promised_ms` is the longest time for which this node ever promised a leader not to vote.
    """

    _world: World
    _settings: Settings
    _log: DurableLog
    _driver: RaftDriver
    _machines: dict[int, DataMachine]
    _incarnations: dict[int, int]
    _changed: Callable[[], None]
    _notify_leader_changed: Callable[[int], None]
    _spawn: Callable[[Coroutine[Any, Any, None]], object]
    _promised_ms: int = 0

    def __post_init__(self) -> None:
        self._sender: SnapshotSender | None = None
        self._receiver: SnapshotReceiver | None = None
        self._admission: AdmissionControl | None = None
        self._recovery: ForcedRecovery | None = None
        self._close_callbacks: list[Callable[[int], Coroutine[Any, Any, None] | None]] = []
        self._meta: MetaMachine | None = None
        self.undo_queue = UndoQueue()
        self._node = 0
        self._meta_log_end = 0  # the last index of the meta group's log at startup
        self._staging = False  # a snapshot of the meta group is being staged
        self._busy: set[int] = set()  # groups whose replica here is being opened or closed
        self._erasing: set[int] = set()  # removed replicas that are being deleted

    def connect(
        self,
        sender: SnapshotSender,
        receiver: SnapshotReceiver,
        admission: AdmissionControl,
        recovery: ForcedRecovery | None = None,
    ) -> None:
        """Supply the services that are created after this object. Call this before any data group is opened."""
        self._sender, self._receiver, self._admission, self._recovery = sender, receiver, admission, recovery
        self._driver.fast_path.declines_entries, self._driver.fast_path.is_replica_on_node = (
            self._declines_entries,
            self._is_on_node,
        )

    def on_close(self, *callbacks: Callable[[int], Coroutine[Any, Any, None] | None]) -> None:
        """Register callbacks that are called in order, with the group id, when a data group is closed here."""
        self._close_callbacks += callbacks

    # --- opening ------------------------------------------------------------------------------------------------------

    async def open_meta(
        self,
        node: int,
        machine: MetaMachine,
        initial_members: Sequence[int] = (),
        generation: int = 1,
        elected: int = 0,
    ) -> RaftGroup:
        """Open this node's replica of the meta group, whose replica ids are the nodes' identifiers.

        A joining node passes the group's `initial_members`; the default is the seeds. `generation` is the group's
        current generation, which began with the log of the replica `elected`.
        """
        view = self._log.view(node)
        self._meta_log_end = view.last_index()
        if view.last_index() == 0:  # the initial members take effect at index 1, which is not a real entry
            voters = ConfState(tuple(sorted(initial_members or seed_ids(self._settings.seeds).values())))
            configuration = [ConfigurationRecord(node, voters, 1, generation, elected)] if generation > 1 else []
            await submit_and_wait(self._log, InstallRecord(node, 1, 1, voters), *configuration)
        self._check_not_starting_over(view)
        machine.recover(view)
        machine.configured(view.initial_state()[1], view.configured)
        self._meta, self._node = machine, node
        if machine.index == 1:
            machine.term = 1
        view.snapshot_source = machine.snapshot
        if self._begins_generation(view):  # no checkpointer runs yet that could do this
            self._apply_all(view, machine)
            await self._world.workers.run(machine.write_checkpoint, machine.snapshot())
            machine.checkpointed = machine.index
            await submit_and_wait(self._log, CompactRecord(node, machine.index, machine.term))
        return self._drive_meta(view, machine)

    def _check_not_starting_over(self, view: ReplicaLog) -> None:
        """Raise CorruptData if this node would bootstrap a cluster alone, although it has the data of an earlier one.

        New databases would get the ids of the old ones, and with them their rows.
        """
        path = self._settings.data_paths[0]
        is_alone_and_empty = view.last_index() == 1 and view.initial_state()[1].voters == (view.replica,)
        if is_alone_and_empty and any(name.startswith("group-") for name in self._world.files.list(path)):
            raise CorruptData(f"{path} has data, but the log with its databases and tables is lost")

    def _drive_meta(self, view: ReplicaLog, machine: MetaMachine) -> RaftGroup:
        raw = RawNode(self.config(view.replica, view, machine.index))
        members = {member: member for member in (*machine.members.voters, *machine.members.learners)}
        group = RaftGroup(0, view.generation, view.replica, raw, view, machine, members, applied=machine.index)
        group.accepts_snapshot = partial(self._accept_meta_snapshot, group, machine)
        self._drive(group)
        return group

    @property
    def meta_leader(self) -> int:
        """The id of the meta group's leader according to the local replica, or 0 if unknown."""
        return self._driver.leader_node(META_GROUP)

    def _accept_meta_snapshot(
        self, group: RaftGroup, machine: MetaMachine, message: Message, snapshot: RaftSnapshot
    ) -> bool:
        """Return whether a snapshot of the meta group is staged on disk, so that Raft may install it.

        If not, stage it in the background, one at a time, and deliver `message` again afterwards.
        """
        if machine.has_staged(snapshot):
            return True
        if not self._staging:
            self._staging = True
            self._spawn(self._stage_meta(group, machine, message, snapshot))
        return False

    async def _stage_meta(
        self, group: RaftGroup, machine: MetaMachine, message: Message, snapshot: RaftSnapshot
    ) -> None:
        try:
            await self._world.workers.run(machine.receive, snapshot)
        except OSError as error:
            if not disk_is_full(error):
                raise
            logger.warning(
                "snapshot %d of the meta group could not be stored, it will be sent again: %s", snapshot.index, error
            )
        else:
            self._driver.step(group, message)
        finally:
            self._staging = False

    async def stop_meta(self) -> ReplicaLog:
        """Stop the meta group's replica until `start_meta`. Return its log, which is completely on disk."""
        group = self._driver.groups.get(META_GROUP)
        if group is None or self._meta is None:
            raise CallerError(
                Status.PARTITION_NOT_READY, "a forced recovery of the meta group is already running here: try again"
            )
        self._driver.remove(group)
        await submit_and_wait(self._log)
        if self._meta.index < group.log.first_index() - 1:  # a snapshot was installed in the log only
            self._meta.recover(group.log)
        return group.log

    async def start_meta(self) -> None:
        """Start the meta group's replica again, in the generation that its log has now."""
        view, machine = self._log.view(self._node), self._meta
        if machine is None:
            return
        machine.configured(view.initial_state()[1], view.configured)
        if self._begins_generation(view):
            self._apply_all(view, machine)
            await self.wait_for_meta_checkpoint(machine.index)
            await submit_and_wait(self._log, CompactRecord(self._node, machine.index, machine.term))
        self._drive_meta(view, machine)
        self.reconcile()
        self._on_leader_change(self._driver.groups[META_GROUP])

    def _begins_generation(self, view: ReplicaLog) -> bool:
        """Return whether the log may have entries of an earlier generation, which new members must not get."""
        return view.generation > 1 and view.first_index() <= view.configured

    def _apply_all(self, view: ReplicaLog, machine: MetaMachine) -> None:
        """Apply the meta log up to its configuration entry, which is known to be committed."""
        while machine.index < view.configured:
            first = max(machine.index + 1, view.first_index())
            machine.apply(view.read(first, view.configured + 1, APPLY_BYTES_MAX))

    async def wait_for_meta_checkpoint(self, index: int) -> None:
        """Wait until a local checkpoint of the meta group includes a log index."""
        if index > 1:
            await _poll_until(lambda: self._poll_meta_checkpoint(index))

    def reconcile(self) -> None:
        """Open, restart and close data groups, and update their member lists, to match the meta state."""
        if self._meta is None or not self._meta.state.bootstrapped:
            return
        state = self._meta.state
        local_groups = {record.id: record for record in state.groups if record.replica_of(self._node) is not None}
        for group_id, group in list(self._driver.groups.items()):
            record = local_groups.get(group_id)
            if not group_id:
                group.nodes = {node.id: node.id for node in state.nodes}
            elif record is not None and self._is_current(group, record):
                group.nodes = {member.id: member.node for member in record.replicas}
            elif group_id in self._busy:
                continue
            elif record is not None and record.replica(group.replica) is not None:
                self._start_change(group_id, partial(self._restart_in_generation, group, record))
            else:
                self._start_change(group_id, partial(self._remove, group, self._meta.index))
        for group_id, record in local_groups.items():
            replica = record.replica_of(self._node)
            if replica is None or group_id in self._busy or group_id in self._driver.groups:
                continue
            if self._can_open(replica.id, record, self._meta.index):
                self._start_change(group_id, partial(self._open_data, record, replica.id))
        self._erase_leftovers(state, self._meta.index)

    def _can_open(self, replica: int, record: GroupRecord, meta_index: int) -> bool:
        """Return whether a replica may be opened, although the meta state may still be catching up with its log."""
        if replica in self._log.replicas():
            return self._log.view(replica).generation <= record.generation
        # If the checkpoint with a removal is lost, the replay passes states that list the deleted replica.
        return meta_index >= min(self._meta_log_end, self._log.view(self._node).last_index())

    def _is_current(self, group: RaftGroup, record: GroupRecord) -> bool:
        replica = record.replica_of(self._node)
        return replica is not None and (group.generation, group.replica) == (record.generation, replica.id)

    def _erase_leftovers(self, state: MetaState, meta_index: int) -> None:
        """Finish deleting removed replicas that were left over by an earlier process."""
        if self._busy:  # `reconcile` runs again after the pending change
            return
        running = {self._node, *(group.replica for group in self._driver.groups.values())}
        for replica in self._log.replicas():
            if replica not in running and replica not in self._erasing and state.is_removed_replica(replica):
                self._erasing.add(replica)
                self._spawn(self._erase(replica, meta_index))

    def _start_change(self, group_id: int, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Open or close the replica of a group in the background, one change per group at a time."""

        async def run() -> None:
            await work()
            self._busy.discard(group_id)
            self.reconcile()  # meta may have changed the group again

        self._busy.add(group_id)
        self._spawn(run())

    async def _open_data(self, record: GroupRecord, replica: int) -> None:
        """Create or open this node's replica of a data group."""
        meta_index = self._meta.index if self._meta is not None else 0
        view = self._log.view(replica)
        if view.last_index() == 0:  # every member starts with the initial configuration, and then catches up
            initial_members = ConfState(record.initial_members)
            configuration = ConfigurationRecord(replica, initial_members, 1, record.generation)
            await submit_and_wait(self._log, InstallRecord(replica, 1, 1, initial_members), configuration)
        base = await self._world.workers.run(self._directory_prefix, record, replica)
        data = await self._world.workers.run(self._load, record, base, view.first_index() - 1)
        set_file_format(data.store, self._settings, self._world)
        data.replay_end = view.last_index()
        data.meta_epoch_of = self._slot_epoch
        data.is_set_aside = self._is_set_aside
        data.has_undo_begun = self._has_undo_begun
        data.undo_queue = self.undo_queue
        machine = DataMachine(data, self._changed)
        if self._settings.accepts_log_loss:
            machine.damage.accepted.update(data.store.corrupt)
        machine.configured(view.initial_state()[1], view.configured)
        if view.generation < record.generation and self._recovery is not None:
            self._machines[record.id] = machine
            # After a restart with an older state of meta, this replica would take part in the earlier generation,
            # though others may rely on where its log ended.
            await self.wait_for_meta_checkpoint(meta_index)
            if not await self._recovery.start_generation(
                record, view, machine, partial(self._is_newest, record, replica)
            ):
                await self._release(record.id)
                return
            machine.configured(view.initial_state()[1], view.configured)
            machine.checkpointed = None
        view.snapshot_source = machine.snapshot
        applied = max(data.applied, 1)
        if applied > view.last_index():
            if not self._settings.accept_loss:
                raise CorruptData(
                    f"group {record.id}: its checkpoint is at {applied}, but its log ends at {view.last_index()}, so a "
                    f"part of the log is lost. {lost_files_advice(self._node)}"
                )
            await self._skip_to_checkpoint(view, replica, data)
        raw = RawNode(self.config(replica, view, applied))
        if view.last_index() == 1 and record.initial_members == (replica,):
            raw.campaign()  # the only member of a new group has no leader to wait for
        nodes = {member.id: member.node for member in record.replicas}
        group = RaftGroup(record.id, record.generation, replica, raw, view, machine, nodes, applied=applied)
        group.accepts_snapshot = lambda _, snapshot: machine.has_staged(snapshot.index, snapshot.term)
        if self._sender is not None and self._receiver is not None:
            group.send_snapshot = self._sender.send
            self._receiver.register(record.id, base)
        self._machines[record.id] = machine
        self._drive(group)

    def _is_newest(self, record: GroupRecord, replica: int) -> bool:
        """Return whether `record` is still the group's latest generation, and the replica is still a member."""
        current = self._meta.state.group(record.id) if self._meta is not None else None
        return current is not None and current.generation == record.generation and current.replica(replica) is not None

    def _slot_epoch(self, slot: int) -> int:
        """Return a slot's epoch according to the local meta state, or 0 if unknown."""
        return self._meta.state.table.owner(slot)[1] if self._meta is not None and 0 <= slot < SLOTS else 0

    def _is_set_aside(self, database_id: int) -> bool:
        database = None if self._meta is None else self._meta.state.database(database_id)
        return database is not None and database.is_set_aside

    def _has_undo_begun(self, undo: int) -> bool:
        record = None if self._meta is None else self._meta.state.undo.by_id(undo)
        return record is not None and record.state is not UndoState.AVAILABLE

    def _directory_prefix(self, record: GroupRecord, replica: int) -> str:
        """Return the path prefix of a replica's directories, which includes the generation that created it."""
        parent = self._settings.data_paths[0]
        pattern = re.compile(rf"group-{record.id}-([0-9]+)-{replica}(\.[a-z0-9]+)?")
        generations = [int(match[1]) for name in self._world.files.list(parent) if (match := pattern.fullmatch(name))]
        return f"{parent}/group-{record.id}-{max(generations, default=record.generation)}-{replica}"

    def _load(self, record: GroupRecord, base: str, compacted_index: int) -> DataGroup:
        """Open a replica's data on disk. Runs on a worker, and raises CorruptData if its checkpoint is unusable."""
        files = self._world.files
        make_durable_directories(files, self._settings.data_paths[0])
        path = live_directory(files, base, compacted_index)
        make_durable_directories(files, path)
        with advising_on_lost_files(self._node):
            data = DataGroup.open(record.id, files, path, log_start=compacted_index)
        self._world.release_memory()  # loading many shards takes twice the memory of keeping them
        return data

    async def _skip_to_checkpoint(self, view: ReplicaLog, replica: int, data: DataGroup) -> None:
        """Restart the log after the latest checkpoint, following an accepted loss of entries that it includes."""
        logger.warning(
            "group %d: after an accepted loss the log ends at %d; it continues after the checkpoint at %d, which has "
            "the lost entries",
            data.number,
            view.last_index(),
            data.applied,
        )
        hard_state, members = view.initial_state()
        vote = hard_state.vote if hard_state.term >= data.applied_term else 0
        state = HardState(max(hard_state.term, data.applied_term), vote, data.applied)
        await submit_and_wait(
            self._log, InstallRecord(replica, data.applied, data.applied_term, members), StateRecord(replica, state)
        )

    def _drive(self, group: RaftGroup) -> None:
        group.leader_changed = self._on_leader_change
        self._driver.add(group)

    def config(self, replica: int, log: ReplicaLog, applied: int) -> Config:
        """Return the Raft configuration for one of this node's replicas."""
        settings, promised_ms = self._settings, self._promised_ms
        kept_ticks = math.ceil(promised_ms * TICKS_PER_HEARTBEAT / settings.heartbeat_interval_ms) + PROMISE_TICKS_LOST
        return Config(
            replica,
            log,
            Random(self._world.random.getrandbits(64)),
            applied=applied,
            configured=log.configured,
            election_tick=election_ticks(settings),
            heartbeat_tick=TICKS_PER_HEARTBEAT,
            committed_bytes_per_ready_max=APPLY_BYTES_MAX,
            committed_entries_per_ready_max=APPLY_ENTRIES_MAX,
            # All that one Ready can hold must fit into a segment.
            uncommitted_bytes_max=min(UNCOMMITTED_BYTES_MAX, settings.log_segment_bytes // 2),
            inflight_bytes_max=min(INFLIGHT_BYTES_MAX, settings.log_segment_bytes // 4),
            message_bytes_max=min(APPEND_BYTES_MAX, settings.log_segment_bytes // 4),
            reprobe_bytes_max=REPROBE_BYTES_MAX,
            async_storage_writes=True,
            disable_proposal_forwarding=True,
            requester_confirms_reads=True,
            promise_ms=promise_ms(settings),
            initial_promise_ticks=kept_ticks if promised_ms else 0,
            step_down_on_removal=True,  # a removed leader would accept no proposals
        )

    # --- closing ------------------------------------------------------------------------------------------------------

    async def _remove(self, group: RaftGroup, meta_index: int) -> None:
        """Close and delete a replica that the meta group removed at or before `meta_index`."""
        logger.info("group %d: closing replica %d, which was removed from the group", group.id, group.replica)
        await self._close(group)
        self._erasing.add(group.replica)
        self._spawn(self._erase(group.replica, meta_index))

    async def _restart_in_generation(self, group: RaftGroup, record: GroupRecord) -> None:
        """Open a survivor's replica again in the new generation that a forced recovery has started."""
        logger.warning("group %d: replica %d stops for generation %d", group.id, group.replica, record.generation)
        await self._close(group)
        await submit_and_wait(self._log)  # a snapshot's queued `InstallRecord` decides which directory is live
        await self._open_data(record, group.replica)

    async def _close(self, group: RaftGroup) -> None:
        """Stop driving a replica, and end everything that uses it; its files stay."""
        self._driver.remove(group)
        await self._release(group.id)

    async def _release(self, group_id: int) -> None:
        """Close the storage of a group that is no longer running, after stopping its users."""
        machine = self._machines.pop(group_id)
        for callback in self._close_callbacks:
            cleanup = callback(group_id)
            if cleanup is not None:
                await cleanup
        for data in (machine.drop_candidate(), machine.data, *machine.replaced):
            if data is not None:
                await _poll_until(lambda data=data: data.store.idle)  # type: ignore[misc]  # running jobs end soon
                data.close()

    async def _erase(self, replica: int, meta_index: int) -> None:
        """Delete a removed replica's directories, then its log, so that a restart can finish the deletion."""
        await _poll_until(lambda: self._poll_meta_checkpoint(meta_index))
        for attempt in range(1, ERASE_ATTEMPTS_MAX + 1):
            try:
                await self._world.workers.run(self._remove_directories, replica)
                break
            except OSError as error:
                # A restore, move or repair may still be fetching files. It fails once its directory is gone.
                if error.errno not in (errno.ENOENT, errno.ENOTEMPTY) or attempt == ERASE_ATTEMPTS_MAX:
                    raise
                logger.warning("the files of replica %d changed during their deletion: %s", replica, error)
                await asyncio.sleep(ERASE_RETRY_MS / 1000)
        await submit_and_wait(self._log, RemoveRecord(replica))
        self._erasing.discard(replica)
        logger.info("replica %d is deleted", replica)

    def _poll_meta_checkpoint(self, index: int) -> bool:
        """Return whether a local meta checkpoint includes a log index. If not, request a checkpoint."""
        if self._meta is None or self._meta.checkpointed >= index:
            return True
        self._meta.checkpoint_requested = True
        return False

    def _remove_directories(self, replica: int) -> None:
        """Delete all directories of a replica: live data, snapshots, stage, moves. Raises OSError."""
        files, parent = self._world.files, self._settings.data_paths[0]
        pattern = re.compile(rf"group-[0-9]+-[0-9]+-{replica}(\.[a-z0-9]+)?")
        for name in sorted(files.list(parent)):
            if pattern.fullmatch(name):
                files.remove_tree(f"{parent}/{name}")
        files.sync_directory(parent)

    def _on_leader_change(self, group: RaftGroup) -> None:
        if group.leads:
            logger.info("this node leads group %d in term %d", group.id, group.raw.term)
        self._notify_leader_changed(group.id)
        self._changed()

    # --- messages -----------------------------------------------------------------------------------------------------

    def receive(self, identity: PeerIdentity, batch: memoryview) -> None:
        """Deliver a batch of Raft messages, dropping those from a wrong incarnation or for absent replicas."""
        try:
            node, incarnation, envelopes = read_batch(batch)
            expected = self._incarnations.setdefault(node, incarnation)
            if node != identity.node or expected != incarnation or node in self._driver.ignored_nodes:
                return
            for envelope in envelopes:
                message = envelope.message
                if not isinstance(message, Message):
                    self._driver.receive(node, message)
                    continue
                group = self._driver.groups.get(envelope.group)
                if group is None or (group.generation, group.replica) != (envelope.generation, envelope.replica):
                    continue
                declined = message.entries.terms and self._declines_entries(group, message.entries.data)
                if self._is_on_node(group, message.source, node) and not declined:
                    self._driver.step(group, message)
        except CorruptData as error:
            logger.warning("dropped a corrupt batch of Raft messages from node %d: %s", identity.node, error)

    def _is_on_node(self, group: RaftGroup, replica: int, node: int) -> bool:
        """Return whether a replica belongs to `node`.

        Members of the meta group are accepted before the meta state lists them, since they may send messages earlier.
        """
        if group.id or replica != node:
            return group.nodes.get(replica) == node
        if self._meta is not None and self._meta.state.is_removed_node(node):
            return False
        group.nodes.setdefault(node, node)
        return True

    def _declines_entries(self, group: RaftGroup, payloads: Sequence[bytes]) -> bool:
        """Return whether a data replica rejects new entries, because of its apply backlog or low disk space."""
        if not group.id or self._admission is None:
            return False
        if group.raw.commit - group.applied > self._settings.unapplied_entries_max:
            return True
        return self._admission.declines_appends(group, payloads)


async def _poll_until(reached: Callable[[], bool]) -> None:
    while True:
        if reached():
            return
        await asyncio.sleep(IDLE_POLL_MS / 1000)
