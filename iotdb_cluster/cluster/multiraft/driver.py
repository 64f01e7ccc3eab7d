"""Drives all Raft groups of a node: ticks them, and passes each Ready to the disk, the peers and the state machine.

Messages, proposals and finished writes only mark their group as dirty. The end of the loop turn (`_turn`) handles all
dirty groups together, so that each peer gets one batch and the disk one write, however many groups took part.

The core runs with asynchronous storage writes: a response that promises something durable travels inside a local
append message, and is stepped (or sent) once the log has synced the records. So a leader sends entries to its followers
while its own disk still works.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from functools import partial
from typing import Protocol

from iotdb_cluster.cluster.log import AppendRecord, DurableLog, InstallRecord, Record, StateRecord
from iotdb_cluster.cluster.multiraft.apply_budget import ApplyBudget
from iotdb_cluster.cluster.multiraft.fast_path import AckRow, Acks, AppendRow, Appends, FastPath
from iotdb_cluster.cluster.multiraft.group import ApplyOutcome, Proposal, RaftGroup
from iotdb_cluster.cluster.multiraft.heartbeats import CoalescedHeartbeat, GroupHeartbeat, HeartbeatResponse
from iotdb_cluster.cluster.multiraft.outbox import NodeMessage
from iotdb_cluster.cluster.multiraft.paired_reads import PairedRead, PairedReads
from iotdb_cluster.cluster.multiraft.reads import ReadRounds
from iotdb_cluster.cluster.multiraft.timers import Timers
from iotdb_cluster.common.errors import CallerError, Status, check
from iotdb_cluster.common.histogram import Durations
from iotdb_cluster.raft import (
    LOCAL_APPEND,
    LOCAL_APPLY,
    UNORDERED,
    ConfChange,
    Entries,
    EntryType,
    Message,
    MessageType,
    ProposalDropped,
    Ready,
    UnknownPeer,
    decode_conf_change,
)
from iotdb_cluster.runtime.idle import IdleRounds
from iotdb_cluster.runtime.world import World

logger = logging.getLogger(__name__)

SNAPSHOT_TICKS_MAX = 50  # a snapshot without a response counts as lost after this many ticks
LOG_QUEUE_MAX = 20_000  # above this many submissions, as when the disk hangs, messages that would add more are dropped


class Outbox(Protocol):
    """A buffer for the messages that one turn of the event loop sends to peers.

    `flush` sends them, and returns the members whose log entries were dropped: there is no connection to their node, or
    its send queue is full.
    """

    def post(self, node: int, group: RaftGroup, message: Message, unordered: bool) -> None: ...
    def committed(self, node: int, group: RaftGroup, notice: GroupHeartbeat) -> None: ...
    def append(self, node: int, group: RaftGroup, row: AppendRow, payload: bytes) -> None: ...
    def acknowledge(self, node: int, group: RaftGroup, row: AckRow) -> None: ...
    def send(self, node: int, message: NodeMessage) -> None: ...
    def flush(self) -> list[tuple[RaftGroup, int]]: ...


class RaftDriver:
    """The driver of all Raft groups of one node. It runs on the event loop on which it was created."""

    def __init__(
        self,
        world: World,
        log: DurableLog,
        outbox: Outbox,
        node: int,
        tick_ms: float,
        fault: Callable[[BaseException], None],
    ) -> None:
        self._log = log
        self._outbox = outbox
        self._tick_s = tick_ms / 1000
        self._fault = fault
        self._loop = asyncio.get_running_loop()
        self._dirty: dict[int, RaftGroup] = {}
        self._received_bytes: dict[int, int] = {}  # of the entries that each dirty group's next Ready will have
        self._turn_due = False
        self._heartbeats_due = False  # send coalesced heartbeats at the end of this turn
        self._polled: dict[int, RaftGroup] = {}  # groups with pending reads, snapshots or waiters; polled each tick
        # Start at a random number, so that a response meant for this node's previous process cannot confirm a new read.
        rounds = world.random.getrandbits(63)
        self._ticker: asyncio.TimerHandle | None = None
        self._tick_at = 0.0
        self.delays = Durations()  # how late ticks come
        self._longest_delay_ms = 0.0
        self.ignored_nodes: frozenset[int] = frozenset()  # their messages are dropped, as by a partition
        self._stopped = False
        self.groups: dict[int, RaftGroup] = {}
        self.idle = IdleRounds(tick_ms, world.cpu_seconds)
        self._budget = ApplyBudget()
        self.timers = Timers(world.random.getrandbits(63) | 1, self.groups, self.step, self._mark_dirty)
        self.reads = ReadRounds(node, rounds, world.clock, self.timers, self._poll_each_tick)
        self.fast_path = FastPath(
            log,
            outbox,
            self.timers,
            self._budget,
            self.groups,
            self.step,
            self.wake,
            self._schedule_turn,
            self._apply_entries,
            self._run_guarded,
        )
        self.paired_reads = PairedReads(self.reads, self.wake, self.fast_path.deferral.on_follower_read)

    # --- groups -------------------------------------------------------------------------------------------------------

    def start(self) -> None:
        self._tick_at = self._loop.time()
        self._schedule_tick()

    def stop(self) -> None:
        """Stop sending, writing and applying. Callers that are still waiting run into their deadlines."""
        self._stopped = True
        if self._ticker is not None:
            self._ticker.cancel()
        self.fast_path.deferral.stop()
        self.idle.tick(is_active=True)  # no tick will end the pauses any more

    def add(self, group: RaftGroup) -> None:
        check(group.id not in self.groups, "group %d is already registered", group.id)
        self.groups[group.id] = group
        group.log.entries_read = lambda: self._run_guarded(partial(self._on_entries_read, group))
        self.timers.start(group)
        self.wake(group)

    def remove(self, group: RaftGroup) -> None:
        """Stop driving a replica. What was submitted to the log for it is still written, but not acknowledged."""
        check(self.groups.get(group.id) is group, "group %d is not registered", group.id)
        self.timers.remove(group)
        self.fast_path.submit()
        del self.groups[group.id]
        self._dirty.pop(group.id, None)
        self._polled.pop(group.id, None)
        self._budget.waiting.pop(group.id, None)
        group.log.entries_read = None
        group.close()

    def wake(self, group: RaftGroup) -> None:
        """Schedule a group that received input, so that its Ready is handled at the end of this turn."""
        if group.quiesced_by or group.quiesced_on:  # the timers of other groups are updated when the turn ends
            self.timers.resume_if_changed(group)
        self._mark_dirty(group)

    def _mark_dirty(self, group: RaftGroup) -> None:
        if group.closed:
            return
        self._dirty[group.id] = group
        self._schedule_turn()

    def _schedule_turn(self) -> None:
        if not self._turn_due:
            self._turn_due = True
            self._loop.call_soon(self._turn)

    # --- input --------------------------------------------------------------------------------------------------------

    def step(self, group: RaftGroup, message: Message) -> None:
        """Pass a peer's message to a group's Raft core, or drop it if the replica cannot handle it now."""
        # The core discards its log when it accepts a snapshot, so the files that replace the log must be here first.
        snapshot, accepts = message.snapshot, group.accepts_snapshot
        if (
            snapshot is not None
            and snapshot.index > group.raw.commit
            and accepts is not None
            and not accepts(message, snapshot)
        ):
            logger.info("group %d: dropped the message of snapshot %d, its files are missing", group.id, snapshot.index)
            return

        # Raft tolerates lost messages, so dropping them is a safe way to bound the queue of a stalled disk.
        if group.closed or (len(self._log.queue) > LOG_QUEUE_MAX and message.type not in UNORDERED):
            return

        self.timers.touch(group)
        self.timers.record_activity(group.nodes.get(message.source, 0))
        try:
            if self.fast_path.try_step(group, message):
                return
            if message.type is MessageType.APP and not self._admit_entries(group, message.entries):
                return
            if message.type is MessageType.READ_INDEX:
                self.fast_path.deferral.on_follower_read(group)
                if self.reads.respond_under_lease(group, message):
                    self.wake(group)
                    return
            group.raw.step(message)
        except (UnknownPeer, ProposalDropped) as error:
            logger.debug("group %d dropped a %s: %s", group.id, message.type.name, error)
        self.wake(group)

    def _admit_entries(self, group: RaftGroup, entries: Entries) -> bool:
        """Return whether a group's next Ready still fits a log segment with these entries, and count them if so.

        A leader limits what it sends by the size of its own segments, which can be larger.
        """
        received = self._received_bytes.get(group.id, 0)
        if received and received + entries.byte_size > self._log.segment_bytes // 2:
            return False
        self._received_bytes[group.id] = received + entries.byte_size
        return True

    def leader_node(self, group_id: int) -> int:
        """Return the node that leads a group according to the local replica, or 0 without a replica or known leader."""
        group = self.groups.get(group_id)
        return 0 if group is None else group.leader_node

    def is_recently_active(self, node: int) -> bool:
        """Return whether a node has sent any message within the last few ticks."""
        return self.timers.is_recently_active(node)

    def on_node_down(self, node: int) -> None:
        """Schedule early elections in the groups led by a node that refuses connections, and has therefore exited."""
        if not self._stopped:
            self.timers.on_node_down(node)

    def receive(self, node: int, message: NodeMessage) -> None:
        """Dispatch a peer's message that covers many groups."""
        if isinstance(message, Appends):
            self.fast_path.receive_appends(node, message)
        elif isinstance(message, Acks):
            self.fast_path.receive_acks(node, message)
        elif isinstance(message, PairedRead):
            if message.is_response:
                self.paired_reads.on_response(node, message)
            else:
                self._outbox.send(node, self.paired_reads.respond(node, message))
                self._schedule_turn()
        elif isinstance(message, HeartbeatResponse):
            self.timers.on_response(node, message)
        elif isinstance(message, CoalescedHeartbeat):
            response = self.timers.on_heartbeat(node, message)
            if response is not None:
                self._outbox.send(node, response)
                self._schedule_turn()
        else:
            self.fast_path.receive_commits(node, message)

    def propose(self, group: RaftGroup, payloads: Sequence[bytes]) -> list[asyncio.Future[ApplyOutcome]]:
        """Append payloads to the group's log; each future gets its entry's outcome once that is applied here.

        Raises NotLeader, or CallerError 413 if too much is uncommitted. If this node loses leadership, the futures of
        unapplied entries fail with OutcomeUnknown. The future of an entry that another leader has overwritten fails
        with NotLeader.
        """
        self._require_leadership(group)
        group.require_members()
        if len(payloads) == 1:
            fast_position = self.fast_path.propose(group, payloads[0])
            if fast_position is not None:
                return [self._track_proposal(group, *fast_position)]
        try:
            position = group.raw.propose(list(payloads))
        except ProposalDropped:
            if group.leads and not group.raw.transferee:
                raise CallerError(
                    Status.WRITE_PROCESS_REJECT, f"group {group.id} has too many uncommitted writes: try again"
                ) from None
            raise group.not_leader() from None
        if position is None:
            raise group.not_leader()
        term, index = position
        self.wake(group)
        return [self._track_proposal(group, term, index + offset) for offset in range(len(payloads))]

    def _track_proposal(self, group: RaftGroup, term: int, index: int) -> asyncio.Future[ApplyOutcome]:
        """Return a future for the outcome of the entry appended at `term` and `index`."""
        future: asyncio.Future[ApplyOutcome] = self._loop.create_future()
        if index in group.proposals:
            group.fail_as_unknown(index)  # an earlier term's entry: other members may still have it
        group.proposals[index] = Proposal(term, future)
        return future

    async def read_barrier(self, group: RaftGroup, leader_only: bool = False) -> int:
        """Wait until everything committed before this call is applied locally, and return the read index.

        Raises NotLeader on a follower if `leader_only` is set. The caller must enforce a deadline.
        """
        if leader_only and not group.leads:
            raise group.not_leader()
        if self.try_local_read(group):
            return group.raw.commit
        index = await self.request_read_index(group)
        if group.applied < index:
            await self.wait_applied(group, index)
        return index

    def request_read_index(self, group: RaftGroup, awaited_node: int = 0) -> asyncio.Future[int]:
        """Return a future for the group's read index, which is requested at the end of the turn.

        If the caller must wait for `awaited_node` anyway, a leader asks no other node to confirm it.
        """
        if group.closed:
            raise group.not_leader()
        confirmed: asyncio.Future[int] = self._loop.create_future()
        group.reads_unsent.append(confirmed)
        self._polled[group.id] = group
        if self.paired_reads.due.setdefault(group, awaited_node) != awaited_node:
            self.paired_reads.due[group] = 0
        self._schedule_turn()
        return confirmed

    async def read_barriers(self, groups: Sequence[RaftGroup]) -> None:
        """Pass a read barrier in several groups at once, so that they share the messages of a turn."""
        awaited_node = next((group.leader_node for group in groups if not group.raw.is_leader), 0)
        requests: list[asyncio.Future[int]] = []
        try:
            requests.extend(self.request_read_index(group, awaited_node) for group in groups)
            for group, confirmed in zip(groups, requests, strict=True):
                if (index := await confirmed) > group.applied:
                    await self.wait_applied(group, index)
        except BaseException:
            for confirmed in requests:
                confirmed.cancel()  # also marks its exception as retrieved
            raise

    def try_local_read(self, group: RaftGroup) -> bool:
        """Return whether a read needs no barrier: the replica is fully applied, and votes alone or has a lease."""
        raw = group.raw
        return not group.closed and group.applied >= raw.commit and (raw.is_sole_voter or self.reads.has_lease(group))

    async def wait_applied(self, group: RaftGroup, index: int) -> int:
        """Wait until this replica has applied an index."""
        if group.applied >= index:
            return group.applied
        if group.closed:
            raise group.not_leader()
        applied: asyncio.Future[int] = self._loop.create_future()
        group.apply_waiting.append((index, applied))
        self._polled[group.id] = group
        if group.raw.has_entries_to_apply:  # the fast path may have deferred these entries
            self._mark_dirty(group)
        return await applied

    def propose_change(self, group: RaftGroup, change: ConfChange) -> None:
        """Propose a membership change; the configuration shows later whether it was accepted. Raises NotLeader."""
        self._require_leadership(group)
        try:
            group.raw.propose_conf_change(change)
        except ProposalDropped:
            raise group.not_leader() from None
        self.wake(group)

    def _require_leadership(self, group: RaftGroup) -> None:
        if group.closed or not group.leads:
            raise group.not_leader()
        self.timers.touch(group)

    def transfer_leader(self, group: RaftGroup, target: int) -> None:
        """Transfer leadership to a replica once it has the complete log. If that fails, this replica remains leader."""
        if group.closed:
            return
        self.timers.touch(group)
        group.raw.transfer_leader(target)
        self.wake(group)

    def step_down(self, group: RaftGroup) -> None:
        """Give up leadership without a successor."""
        self.timers.touch(group)
        if group.leads:
            group.raw.step_down()
            self.wake(group)

    # --- time ---------------------------------------------------------------------------------------------------------

    @property
    def running_ms(self) -> float:
        """The time since the start, counted in ticks. It does not advance while the process is stalled."""
        return self.timers.ticks * self._tick_s * 1000

    def allow_for_delay(self, group: RaftGroup, delay_ms: float) -> None:
        """Adapt a group's timeouts to the time that a majority of its voters takes to respond."""
        ticks = int(delay_ms / 1000 / self._tick_s)
        if ticks != group.raw.delay_ticks:
            self.timers.touch(group)
            group.raw.allow_for_delay(ticks)
            self.timers.schedule(group)

    def allow_for_load(self, group: RaftGroup, grace_ms: float) -> None:
        """Let a group's leader and followers wait longer for each other, unless the leader's process exits."""
        ticks = int(grace_ms / 1000 / self._tick_s)
        if ticks != group.raw.grace_ticks:
            self.timers.touch(group)
            group.raw.allow_for_load(ticks)
            self.timers.schedule(group)

    def take_longest_delay_ms(self) -> float:
        """Return the longest delay of a tick since the previous call, including a tick that is overdue now."""
        delay_ms, self._longest_delay_ms = self._longest_delay_ms, 0.0
        return max(delay_ms, self._tick_delay_ms())

    def _tick_delay_ms(self) -> float:
        return max(0.0, 1000 * (self._loop.time() - self._tick_at))

    def _schedule_tick(self) -> None:
        """Schedule the next tick. Ticks missed by a blocked loop are skipped, since messages were delayed too."""
        self._tick_at = max(self._tick_at + self._tick_s, self._loop.time() + self._tick_s / 2)
        self._ticker = self._loop.call_at(self._tick_at, self._tick_due)

    def _tick_due(self) -> None:
        """Schedule a due Raft tick to run after the event loop has read its sockets.

        After a pause of this process its timers are due at once, while the heartbeats that should have reset them are
        still in the sockets. A callback scheduled here runs before the loop polls those; one scheduled by that callback
        runs after.
        """
        self.delays.add(self._tick_delay_ms())
        self._loop.call_soon(self._loop.call_soon, self._tick)

    def _tick(self) -> None:
        if self._stopped:
            return
        self._longest_delay_ms = max(self._longest_delay_ms, self._tick_delay_ms())
        try:
            self.timers.tick()
            for group in list(self._polled.values()):
                self._poll(group)
        except Exception as error:
            self._fail(error)
            return
        self._schedule_tick()
        self.idle.tick(is_active=not self.timers.is_quiet)
        self._heartbeats_due = True
        if not self._turn_due:
            self._turn()

    def _poll_each_tick(self, group: RaftGroup) -> None:
        self._polled[group.id] = group

    def _poll(self, group: RaftGroup) -> None:
        if group.read_rounds:
            self.reads.retry_expired(group)
        if group.snapshots_sent:
            self._expire_snapshots(group)
        if group.apply_waiting:
            group.release_applied()
        if group.reads_unsent:
            self._mark_dirty(group)
        elif not (group.read_rounds or group.snapshots_sent or group.apply_waiting):
            del self._polled[group.id]

    def _expire_snapshots(self, group: RaftGroup) -> None:
        """Report overdue snapshots to the core as failed.

        The core sends the member nothing until it gets a report, and no message confirms a snapshot's arrival.
        """
        for member, tick in list(group.snapshots_sent.items()):
            if self.timers.ticks - tick >= SNAPSHOT_TICKS_MAX:
                del group.snapshots_sent[member]
                self.timers.touch(group)
                group.raw.report_snapshot(member, ok=False)  # has no effect if it did arrive
                self.wake(group)

    # --- the end of a turn --------------------------------------------------------------------------------------------

    def _turn(self) -> None:
        """Process all groups that received input in this turn, then submit their records and send their messages."""
        if self._stopped:
            return
        budget = self._budget
        try:
            if self.paired_reads.due:
                for node, request in self.paired_reads.requests():
                    self._outbox.send(node, request)
            self._turn_due = False  # only now, because this turn handles the groups that were just woken
            budget.begin()
            self.fast_path.process_commits()
            dirty, self._dirty = self._dirty, {}
            self._received_bytes.clear()
            for group in dirty.values():
                self.timers.resume_if_changed(group)
                if group.reads_unsent:
                    self.reads.begin(group)
                self._drain(group, not (budget.waiting or budget.spent))
                if not group.deadline:
                    self.timers.schedule(group)
            self._apply_backlog()
            self.fast_path.submit()
            if self._heartbeats_due:
                self._heartbeats_due = False
                for node, heartbeat in self.timers.heartbeats():
                    self._outbox.send(node, heartbeat)
            for group, member in self._outbox.flush():
                self.timers.touch(group)
                group.raw.report_unreachable(member)  # puts it into probe state: nothing piles up for it
                self.timers.resume_if_changed(group)
        except Exception as error:
            self._fail(error)

    def _drain(self, group: RaftGroup, has_budget: bool) -> None:
        """Handle a group's Readies and apply at most one run of entries, or queue the group if out of budget."""
        raw = group.raw
        while raw.has_ready(has_budget):
            if self._handle(group, raw.ready(has_budget)):
                self.wake(group)
                return
        if not has_budget and raw.has_entries_to_apply:
            self._budget.wait(group)

    def _apply_backlog(self) -> None:
        """Apply entries of the groups that wait for budget, at least one run per turn so that backlogs shrink."""
        budget = self._budget
        while budget.waiting:
            self._drain(budget.next(), True)
            if budget.spent:
                break
        if budget.waiting:
            self._schedule_turn()

    def _fail(self, error: BaseException) -> None:
        self.stop()
        self._fault(error)

    def _handle(self, group: RaftGroup, ready: Ready) -> bool:
        """Carry out a Ready, and return whether it applied entries."""
        applied = False
        for state in ready.read_states:
            self.reads.on_confirmed(group, state)
        for message in ready.messages:
            if message.to == LOCAL_APPEND:
                self._append(group, message)
            elif message.to == LOCAL_APPLY:
                self._apply(group, message)
                applied = True
            else:
                self._post(group, message)
        if group.raw.leader != group.leader_seen:
            if group.leader_seen == group.replica:
                group.leadership_lost()
            group.leader_seen = group.raw.leader
            if group.leader_changed is not None:
                group.leader_changed(group)
        return applied

    def _post(self, group: RaftGroup, message: Message) -> None:
        node = group.nodes.get(message.to)
        if message.type is MessageType.SNAP:
            if group.send_snapshot is not None:
                group.send_snapshot(group, message)
                return
            group.snapshots_sent[message.to] = self.timers.ticks
            self._polled[group.id] = group
        if node is None:  # the replica is not in this node's meta state yet; treat the message as lost
            return
        kind = message.type
        if kind is MessageType.APP:
            if not message.entries.terms and group.raw.member_has(message.to, message.index):
                # The member has every entry, so this append is not a probe: a one-way commit notice is enough.
                message.commit = min(message.commit, message.index)
                self._outbox.committed(node, group, group.compact_heartbeat(message))
                return
        elif kind is MessageType.HEARTBEAT and self.timers.try_coalesce(group, node, message):
            return
        self._outbox.post(node, group, message, kind in UNORDERED)

    def deliver_snapshot(self, group: RaftGroup, message: Message) -> None:
        """Send a snapshot message after its files have been transferred. If it is lost, the core tries again."""
        node = group.nodes.get(message.to)
        if self._stopped or group.closed or node is None:
            return
        self._outbox.post(node, group, message, False)
        self.timers.touch(group)
        group.raw.report_snapshot(message.to, ok=True)
        self.wake(group)

    def snapshot_failed(self, group: RaftGroup, member: int) -> None:
        """Report that a member did not get a snapshot's files: the core tries again."""
        if not self._stopped and not group.closed:
            self.timers.touch(group)
            group.raw.report_snapshot(member, ok=False)
            self.wake(group)

    def _append(self, group: RaftGroup, message: Message) -> None:
        """Submit one Ready's hard state, snapshot and entries to the durable log; respond once they are synced."""
        records: list[Record] = []
        snapshot = message.snapshot
        state = group.raw.submitted_hard_state
        # A membership change is stored with the commit of the previous one. Otherwise the replica could campaign after
        # a restart with members that are two changes old, whose majority need not overlap the current one.
        if snapshot is not None or group.must_store(state) or any(message.entries.kinds):
            records.append(StateRecord(group.replica, state))
            group.stored = state
        elif not message.entries.terms and not message.responses:
            return  # a new commit index is not worth a write: the next leader determines it again
        if snapshot is not None:
            group.machine.require_staged(snapshot)
            records.append(InstallRecord(group.replica, snapshot.index, snapshot.term, snapshot.conf_state))
        if len(message.entries):
            records.append(AppendRecord(group.replica, message.entries))

        def synced() -> None:
            if self._stopped or group.closed:
                return
            if snapshot is not None:
                group.machine.install(snapshot)
                group.applied = snapshot.index
                group.release_applied()
            self._respond(group, message.responses)

        self.fast_path.submit()  # its records come first
        # Submit even without records: the responses vouch for all earlier submissions, so they must wait for them.
        self._log.submit(records, synced)

    def _apply(self, group: RaftGroup, message: Message) -> None:
        self._apply_entries(group, message.entries)
        self._respond(group, message.responses)

    def _apply_entries(self, group: RaftGroup, entries: Entries) -> None:
        group.apply(entries)
        self._budget.charge(entries)
        if any(entries.kinds):
            for index, (kind, data) in enumerate(zip(entries.kinds, entries.data, strict=True), entries.first):
                if kind != EntryType.NORMAL:
                    configuration = group.raw.apply_conf_change(decode_conf_change(data), index)
                    index = max(index, group.raw.configured)
                    self._log.submit([group.log.configuration(configuration, index)], lambda: None)
                    group.machine.configured(configuration, index)

    def _on_entries_read(self, group: RaftGroup) -> None:
        """Notify the core that the entries it was waiting for have been read from disk."""
        if not group.closed:
            self.timers.touch(group)
            group.raw.entries_read()
            self.wake(group)

    def _run_guarded(self, work: Callable[[], None]) -> None:
        """Run a callback of the log, unless the driver has stopped. An exception stops the node."""
        if self._stopped:
            return
        try:
            work()
        except Exception as error:
            self._fail(error)

    def _respond(self, group: RaftGroup, responses: Sequence[Message]) -> None:
        self.timers.touch(group)
        try:
            for response in responses:
                if response.to == group.replica:
                    group.raw.step(response)
                else:
                    self._post(group, response)
        except Exception as error:
            self._fail(error)
            return
        self.wake(group)
