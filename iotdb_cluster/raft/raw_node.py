"""One replica of a group, without I/O and without a clock.

The owner feeds it time (`tick`), messages (`step`) and proposals. Whenever `has_ready()` is true it takes `ready()` and
carries out its contents. There are two modes:

* Synchronous: write and sync `hard_state`, `entries` and `snapshot`, then send `messages`, apply `committed`, and call
  `advance()` before the next `ready()`.
* `async_storage_writes`: all work is messages. Those to peers are sent at once. One to LOCAL_APPEND is a write to the
  log (hard state in term, vote and commit where `term` is set; entries or a snapshot), one to LOCAL_APPLY is work for
  the state machine. Once that is done, deliver its `responses`, to peers or by `step` to this replica. Log and state
  machine each work in order, but need not finish before the next `ready()`.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from iotdb_cluster.common.errors import check
from iotdb_cluster.raft import fast_path
from iotdb_cluster.raft.config import Config
from iotdb_cluster.raft.election import ordered_timeout
from iotdb_cluster.raft.leader import read_partners, respond_to_read
from iotdb_cluster.raft.membership import Configuration
from iotdb_cluster.raft.message import (
    LOCAL_APPEND,
    LOCAL_APPLY,
    LOCAL_TYPES,
    NO_ENTRIES,
    NO_NODE,
    ConfChange,
    ConfState,
    Entries,
    EntryType,
    HardState,
    Message,
    MessageType,
    RaftSnapshot,
    ReadState,
    Role,
    UnknownPeer,
    encode_conf_change,
)
from iotdb_cluster.raft.progress import Progress, ProgressState
from iotdb_cluster.raft.raft import Raft

_RESPONSES: Final = frozenset(
    (
        MessageType.APP_RESP.value,
        MessageType.VOTE_RESP.value,
        MessageType.HEARTBEAT_RESP.value,
        MessageType.READ_INDEX_RESP.value,
        MessageType.PRE_VOTE_RESP.value,
    )
)


_FROM_LEADER: Final = frozenset((MessageType.APP.value, MessageType.HEARTBEAT.value, MessageType.SNAP.value))


@dataclass(frozen=True, slots=True)
class SoftState:
    """The volatile state of a replica: its role and the leader that it follows."""

    leader: int
    role: Role


@dataclass(slots=True)
class Ready:
    """A replica's pending output: state to store, messages to send and entries to apply. Unchanged parts are empty."""

    soft_state: SoftState | None = None
    hard_state: HardState | None = None
    read_states: list[ReadState] = field(default_factory=list)
    entries: Entries = NO_ENTRIES
    snapshot: RaftSnapshot | None = None
    committed: Entries = NO_ENTRIES
    messages: list[Message] = field(default_factory=list)
    must_sync: bool = False  # term, vote or entries changed: the write must be synced


@dataclass(frozen=True, slots=True)
class MemberStatus:
    """A snapshot of one member's replication progress, as reported by its leader."""

    match: int
    next: int
    state: ProgressState
    learner: bool
    active: bool
    paused: bool
    pending_snapshot: int
    inflight: int
    inflight_full: bool


@dataclass(frozen=True, slots=True)
class RaftStatus:
    """A snapshot of a replica's Raft state. `progress` is empty unless the replica is the leader."""

    id: int
    hard_state: HardState
    leader: int
    role: Role
    applied: int
    transferee: int
    configuration: Configuration
    progress: dict[int, MemberStatus]


class RawNode:
    """The public interface of one Raft replica. The module docstring explains how to drive it."""

    __slots__ = ("_after_advance", "_async", "_hard", "_leader", "_role", "core")

    def __init__(self, config: Config) -> None:
        # public only for tests that set up impossible states; see tests/repo/test_private_access.py
        self.core = Raft(config)
        self._async = config.async_storage_writes
        self._leader = self.core.leader
        self._role = self.core.role
        self._hard = self._hard_state()
        self._after_advance: list[Message] = []

    # --- state ------------------------------------------------------------------------------------------------------
    @property
    def id(self) -> int:
        return self.core.id

    @property
    def leader(self) -> int:
        """Replica id of the leader as far as known, or 0."""
        return self.core.leader

    @property
    def role(self) -> Role:
        return self.core.role

    @property
    def is_leader(self) -> bool:
        return self.core.role is Role.LEADER

    @property
    def term(self) -> int:
        return self.core.term

    @property
    def vote(self) -> int:
        return self.core.vote

    @property
    def commit(self) -> int:
        return self.core.log.committed

    @property
    def applied(self) -> int:
        return self.core.log.applied

    @property
    def last_index(self) -> int:
        """Index of the last entry, durable or not."""
        return self.core.log.last_index

    @property
    def configuration(self) -> Configuration:
        return self.core.configuration

    @property
    def conf_state(self) -> ConfState:
        return self.core.configuration.conf_state()

    @property
    def configured(self) -> int:
        """The log index up to which the stored or received configuration already includes all membership changes."""
        return self.core.restored_index

    @property
    def restoring(self) -> int:
        """Index of a received snapshot that is not installed yet, or 0."""
        snapshot = self.core.log.snapshot
        return 0 if snapshot is None else snapshot.index

    @property
    def transferee(self) -> int:
        """The member to which this leader is transferring leadership, or 0."""
        return self.core.transferee

    @property
    def promise_ms(self) -> int:
        """The time for which this replica refuses votes after it has confirmed a leader's read."""
        return self.core.config.promise_ms

    @property
    def transfer_started(self) -> bool:
        """Whether this leader has started a leadership transfer in this term, so that another may lead at any time."""
        return self.core.transfer_started

    @property
    def committed_in_term(self) -> bool:
        """Whether an entry of the current term is committed; before that a leader serves no read."""
        return self.core.committed_in_term

    @property
    def is_sole_voter(self) -> bool:
        """Whether this replica is the leader and only voter, with a commit index that needs no confirmation."""
        return self.core.role is Role.LEADER and self.core.is_singleton and self.core.committed_in_term

    @property
    def quiet(self) -> bool:
        """Whether this leader is idle: all members have every entry and commit, all is applied, and no read waits."""
        raft = self.core
        log = raft.log
        last = log.last_index
        if raft.role is not Role.LEADER or log.committed != last or log.applied != last or raft.read_index.waiting:
            return False
        return all(_is_caught_up(progress, last) for _, progress in raft.others())

    def member_is_quiet(self, member: int) -> bool:
        """Return whether this leader has committed every entry, and the member has them all and the commit index."""
        raft = self.core
        progress = raft.progress.get(member)
        last = raft.log.last_index
        return (
            raft.role is Role.LEADER
            and raft.log.committed == last
            and progress is not None
            and _is_caught_up(progress, last)
        )

    @property
    def member_count(self) -> int:
        """The number of voters and learners, including this replica if it is one."""
        return len(self.core.progress)

    def status(self) -> RaftStatus:
        raft = self.core
        progress = (
            {member: _member_status(member_progress) for member, member_progress in raft.progress.items()}
            if self.is_leader
            else {}
        )
        return RaftStatus(
            raft.id,
            self._hard_state(),
            raft.leader,
            raft.role,
            raft.log.applied,
            raft.transferee,
            raft.configuration,
            progress,
        )

    def _hard_state(self) -> HardState:
        raft = self.core
        return HardState(raft.term, raft.vote, raft.log.committed)

    # --- time -------------------------------------------------------------------------------------------------------
    def tick(self, count: int = 1) -> None:
        self.core.tick(count)

    @property
    def ticks_left(self) -> int:
        """Ticks until the next timer may fire, at least 1."""
        return self.core.ticks_left

    @property
    def delay_ticks(self) -> int:
        """The time that this replica allows for a majority to respond, beyond the configured timeouts."""
        return self.core.delay_ticks

    def allow_for_delay(self, ticks: int) -> None:
        """Stretch the configured election timeout for a group in which a round of votes takes this many ticks.

        The timeout never falls below the configured one, on which the length of promises depends.
        """
        raft = self.core
        before = raft.config.election_tick
        raft.config.election_tick += 2 * (ticks - raft.delay_ticks)
        raft.delay_ticks = ticks
        raft.election_timeout = raft.election_timeout * raft.config.election_tick // before
        # Scaled as well, so that a shorter timeout does not expire at once, and an expired lease is not renewed.
        raft.election_elapsed = raft.election_elapsed * raft.config.election_tick // before

    @property
    def grace_ticks(self) -> int:
        return self.core.grace_ticks

    def allow_for_load(self, ticks: int) -> None:
        """Let a leader and its followers wait this much longer for each other, because some of them are overloaded.

        This only delays elections, so promises are not affected. A follower that has missed its leader for an election
        timeout, or knows that it has exited, gets no further grace.
        """
        raft = self.core
        is_overdue = raft.role is not Role.LEADER and raft.election_elapsed >= raft.config.election_tick
        raft.grace_ticks = min(ticks, raft.grace_ticks) if is_overdue else ticks

    def leader_is_alive(self, ticks: int = 0) -> None:
        """Reset a follower's election timer for a heartbeat that arrived `ticks` ticks after the core's last tick."""
        self.core.election_elapsed = 0
        self.core.promised_ticks = max(0, self.core.promised_ticks - ticks)

    def leader_is_gone(self, busy: bool) -> None:
        """Let a follower vote for others and campaign soon, because its leader's process has exited.

        This only moves the election timer forward, so safety does not depend on it. Promises still count.
        """
        raft = self.core
        raft.grace_ticks = 0
        if raft.election_elapsed >= raft.config.election_tick or not raft.promotable:
            return
        raft.election_elapsed = raft.config.election_tick
        raft.election_timeout = raft.promised_ticks + ordered_timeout(raft, busy)

    def expect_election(self, busy: bool) -> None:
        """Stagger a follower's election timeout, so that voters do not split the vote if the leader steps down."""
        self.core.election_timeout = ordered_timeout(self.core, busy)

    def update_commit(self, commit: int) -> None:
        """Advance a follower's commit index on a notice from the current leader, which also counts as a heartbeat.

        The leader names no higher index than this replica has acknowledged in this term.
        """
        self.core.election_elapsed = 0
        self.core.log.commit_to(commit)

    def member_has(self, member: int, index: int) -> bool:
        """Return whether this leader is replicating to the member, which has acknowledged entries up to `index`."""
        progress = self.core.progress.get(member)
        return progress is not None and progress.state is ProgressState.REPLICATE and progress.match >= index

    def member_match(self, member: int) -> int:
        """Return the last index that a member has acknowledged to this leader, or 0 if it is not a member."""
        progress = self.core.progress.get(member)
        return 0 if progress is None else progress.match

    def member_is_alive(self, member: int) -> None:
        """Mark a member as active for the leader's quorum check. The member must be known to follow this term."""
        progress = self.core.progress.get(member)
        if progress is not None:
            progress.active = True

    # --- input ------------------------------------------------------------------------------------------------------
    def step(self, message: Message) -> None:
        """Process a message from a peer, or a response of the log writer or state machine.

        Raises UnknownPeer for a message that no member can have sent, ProposalDropped for a forwarded proposal that is
        not accepted.
        """
        kind = message.type
        if message.source < LOCAL_APPLY:
            if kind in LOCAL_TYPES:
                raise UnknownPeer(f"a message of type {kind} is local, {message.source} sent it")
            if kind in _RESPONSES and message.source not in self.core.progress and message.source != self.core.id:
                raise UnknownPeer(f"{message.source} is not a member")
            if message.term == self.core.term and kind in _FROM_LEADER:
                self._check_leader(message.source)
        self.core.step(message)

    def _check_leader(self, source: int) -> None:
        raft = self.core
        leader = raft.leader
        single = leader in (source, NO_NODE) or not raft.config.check_single_leader
        check(single, "replica %d: term %d has two leaders, %d and %d", raft.id, raft.term, leader, source)

    def campaign(self) -> None:
        """Start an election now."""
        self.core.step(Message(MessageType.HUP))

    def propose(self, data: list[bytes]) -> tuple[int, int] | None:
        """Propose payloads as consecutive entries. Return (term, first index) on the leader, or None if forwarded.

        The fate of an entry is known once one is applied at its index: it is this one if the term is the same. Raises
        ProposalDropped, and then nothing was appended.
        """
        return self._propose([EntryType.NORMAL] * len(data), data)

    def propose_conf_change(
        self, change: ConfChange, kind: EntryType = EntryType.CONF_CHANGE
    ) -> tuple[int, int] | None:
        """Propose a configuration change, like `propose`. An inadmissible change is replaced by an empty entry."""
        check(
            kind is EntryType.CONF_CHANGE or (kind is EntryType.CONF_CHANGE_SINGLE and len(change.changes) == 1),
            "entry kind %d for %d changes",
            kind,
            len(change.changes),
        )
        return self._propose([kind], [encode_conf_change(change)])

    def _propose(self, kinds: list[int], data: list[bytes]) -> tuple[int, int] | None:
        raft = self.core
        first = raft.log.last_index + 1
        leads = raft.role is Role.LEADER
        raft.step(Message(MessageType.PROP, source=raft.id, entries=Entries(0, [0] * len(data), kinds, data)))
        return (raft.term, first) if leads else None

    def apply_conf_change(self, change: ConfChange, index: int | None = None) -> ConfState:
        """Apply a committed configuration entry, and return the new configuration, which the caller must store.

        With the entry's `index`, a change that a received snapshot already includes has no effect: with asynchronous
        writes a snapshot may overtake entries on their way to the state machine.
        """
        if index is not None and index <= self.core.restored_index:
            return self.conf_state
        return self.core.apply_conf_change(change)

    def read_index(self, context: bytes) -> None:
        """Request a read index, which arrives as a `ReadState` with `context`. Retry if the request is lost."""
        self.core.step(Message(MessageType.READ_INDEX, context=context))

    def read_partners(self) -> list[int]:
        """Return the replicas that form a majority with this one, such that one of the two can give a read index."""
        return read_partners(self.core)

    def respond_to_read(self, request: Message) -> None:
        """Respond to a read-index request without a quorum check.

        This replica must have committed an entry in its term, and the caller must be sure that it is the only leader.
        """
        respond_to_read(self.core, request, self.core.log.committed)

    def report_unreachable(self, member: int) -> None:
        """Report that messages sent to a member were probably lost."""
        self.core.step(Message(MessageType.UNREACHABLE, source=member))

    def report_snapshot(self, member: int, *, ok: bool) -> None:
        """Report whether a snapshot has reached the member. Until then the core sends it nothing else."""
        self.core.step(Message(MessageType.SNAP_STATUS, source=member, reject=not ok))

    def transfer_leader(self, target: int) -> None:
        """Transfer leadership; proposals are dropped until the target leads or an election timeout has passed."""
        self.core.step(Message(MessageType.TRANSFER_LEADER, source=target))

    def step_down(self) -> None:
        """Turn a leader into a follower in the same term. The others hold an election once the heartbeats stop."""
        self.core.become_follower(self.core.term, NO_NODE)

    def entries_read(self) -> None:
        """Resume applying and sending after the entries that raised `NotInMemory` have been loaded."""
        self.core.entries_read()

    def forget_leader(self) -> None:
        """Let a follower vote as if there were no leader, without resetting its election timer."""
        self.core.step(Message(MessageType.FORGET_LEADER))

    # --- output -----------------------------------------------------------------------------------------------------
    def has_ready(self, applying: bool = True) -> bool:
        """Return whether `ready` has any work. Entries to apply count only if `applying` is true."""
        raft = self.core
        log = raft.log
        if raft.messages or raft.after_append or raft.read_states or log.has_next_unstable:
            return True
        hard = self._hard
        if log.committed != hard.commit or raft.term != hard.term or raft.vote != hard.vote:
            return True
        if raft.leader != self._leader or raft.role is not self._role:
            return True
        if log.snapshot is not None:
            return not log.snapshot_in_progress
        return applying and log.applying < log.committed and log.has_next_committed(not self._async)

    def ready(self, applying: bool = True) -> Ready:
        """Return all pending work and mark it as handed out. Entries to apply are left for later unless `applying`."""
        raft = self.core
        log = raft.log
        check(not self._after_advance, "ready() before advance()")

        ready = Ready(messages=raft.messages, read_states=raft.read_states, entries=log.next_unstable())
        if applying:
            ready.committed = log.next_committed(not self._async)
        ready.snapshot = log.next_snapshot

        # State is reported only if it has changed. A new commit index alone needs no sync: unlike a term, a vote or an
        # entry, it can be learned again after a crash.
        if raft.leader != self._leader or raft.role is not self._role:
            self._leader, self._role = raft.leader, raft.role
            ready.soft_state = SoftState(raft.leader, raft.role)
        before, hard = self._hard, self._hard_state()
        if hard != before:
            _check_hard_state(raft.id, before, hard)
            ready.hard_state = self._hard = hard
        ready.must_sync = bool(ready.entries.terms) or hard.vote != before.vote or hard.term != before.term

        # Both modes take the messages in `after_append`, and release them only after this write. They include votes and
        # acknowledgements, which promise that it is durable.
        if self._async:
            self._add_storage_messages(ready)
        else:
            self._expect_advance(ready)

        # The lists now belong to the `Ready`, so they are replaced instead of cleared.
        raft.messages, raft.after_append, raft.read_states = [], [], []
        log.accept_unstable()
        committed = ready.committed
        if committed.terms:
            log.accept_applying(committed.last, committed.byte_size, not self._async)
        return ready

    # --- the fast path for single entries, with asynchronous writes; see `fast_path` ----------------------------------
    def fast_propose(self, payload: bytes) -> tuple[Entries, int, int] | None:
        """Append one entry with `fast_path.propose`. Return None if it must go through `propose` instead."""
        raft, hard = self.core, self._hard
        if raft.term != hard[0] or raft.vote != hard[1]:
            return None
        return fast_path.propose(raft, payload)

    def fast_append(self, source: int, log_term: int, commit: int, entry: Entries) -> int:
        """Append one normal entry of this term on a follower. Return REFUSED if it must go through `step` instead."""
        raft, hard = self.core, self._hard
        if raft.term != hard[0] or raft.vote != hard[1] or raft.leader != self._leader:
            return fast_path.REFUSED
        return fast_path.append(raft, source, log_term, commit, entry)

    def fast_acknowledged(self, source: int, term: int, index: int) -> int:
        """Handle a member's acknowledgement on the leader. Return REFUSED if it must go through `step` instead."""
        return fast_path.handle_ack(self.core, source, term, index)

    def fast_durable(self, term: int, index: int) -> int:
        """Record that the entries up to `index`, appended in `term`, are durable. Return a `fast_path` result code."""
        raft = self.core
        if term != raft.term:
            return fast_path.HANDLED  # a new term has begun since, in which they may have been replaced
        outcome = fast_path.HANDLED
        if raft.role is Role.LEADER:
            outcome = fast_path.handle_ack(raft, raft.id, term, index)
            if outcome == fast_path.REFUSED:
                raft.step(Message(MessageType.APP_RESP, raft.id, raft.id, term, index=index))
                outcome = fast_path.NEEDS_READY
        raft.log.stable_to(term, index)
        return outcome

    def fast_committed(self) -> Entries:
        """Take the entries to apply now; call `fast_applied` afterwards."""
        raft, hard = self.core, self._hard
        log = raft.log
        commit = log.committed
        if commit != hard[2]:
            check(commit > hard[2], "replica %d: commit %d after %d", raft.id, commit, hard[2])
            self._hard = tuple.__new__(HardState, (hard[0], hard[1], commit))
        return log.take_durable_committed()

    def fast_applied(self, entries: Entries) -> bool:
        """Record that the entries from `fast_committed` are applied, and return whether a `Ready` is pending."""
        raft = self.core
        log = raft.log
        if raft.configuration.auto_leave:
            raft.entries_applied(entries)
        else:  # `entries_applied`, inlined for speed
            log.applied_to(entries.first + len(entries.terms) - 1, entries.byte_size)
            raft.uncommitted_bytes = max(0, raft.uncommitted_bytes - entries.payload_bytes)
        return bool(raft.messages or raft.after_append) or (log.applying < log.committed and log.has_durable_committed)

    @property
    def has_entries_to_apply(self) -> bool:
        """Whether committed entries wait to be applied."""
        return self.core.log.has_durable_committed

    @property
    def has_output(self) -> bool:
        """Whether a `Ready` is due because messages wait to be sent, or the role or leader has changed."""
        raft = self.core
        return bool(raft.messages or raft.after_append) or raft.leader != self._leader or raft.role is not self._role

    @property
    def submitted_hard_state(self) -> HardState:
        """The hard state as last handed to the log writer; its commit index may be newer."""
        return self._hard

    @property
    def other_members(self) -> tuple[int, ...]:
        """All members but this replica."""
        return self.core.other_ids

    def advance(self) -> None:
        """Report that the work of the last `ready()` is done. Only for synchronous mode."""
        check(not self._async, "advance() with async_storage_writes")
        steps, self._after_advance = self._after_advance, []
        for message in steps:
            self.core.step(message)

    def _append_response(self, ready: Ready) -> Message | None:
        """Build the log writer's confirmation that the current log is durable, or None if none is needed."""
        raft = self.core
        log = raft.log
        if not log.has_unstable and ready.snapshot is None:
            return None
        message = Message(MessageType.STORAGE_APPEND_RESP, raft.id, LOCAL_APPEND, raft.term, snapshot=ready.snapshot)
        if log.has_unstable:
            # Even if this `Ready` has no new entries: a response of an earlier term is ignored, so request a new one.
            message.log_term, message.index = log.last_id()
        return message

    def _apply_response(self, committed: Entries) -> Message:
        return Message(MessageType.STORAGE_APPLY_RESP, self.core.id, LOCAL_APPLY, entries=committed)

    def _add_storage_messages(self, ready: Ready) -> None:
        raft = self.core
        hard = ready.hard_state
        if ready.entries.terms or hard is not None or ready.snapshot is not None or raft.after_append:
            responses = raft.after_append
            response = self._append_response(ready)
            if response is not None:
                responses.append(response)
            message = Message(
                MessageType.STORAGE_APPEND,
                LOCAL_APPEND,
                raft.id,
                entries=ready.entries,
                snapshot=ready.snapshot,
                responses=responses,
            )
            if hard is not None:
                message.term, message.vote, message.commit = hard
            ready.messages.append(message)
        if ready.committed.terms:
            response = self._apply_response(ready.committed)
            ready.messages.append(
                Message(MessageType.STORAGE_APPLY, LOCAL_APPLY, raft.id, entries=ready.committed, responses=[response])
            )

    def _expect_advance(self, ready: Ready) -> None:
        own = self.core.id
        for message in self.core.after_append:
            (self._after_advance if message.to == own else ready.messages).append(message)
        response = self._append_response(ready)
        if response is not None:
            self._after_advance.append(response)
        if ready.committed.terms:
            self._after_advance.append(self._apply_response(ready.committed))


def _is_caught_up(progress: Progress, last: int) -> bool:
    return progress.match == last and progress.sent_commit == last and progress.state is ProgressState.REPLICATE


def _check_hard_state(replica: int, before: HardState, now: HardState) -> None:
    """Check that term and commit index never decrease, and that there is one vote per term."""
    check(now.term >= before.term, "replica %d: term %d after %d", replica, now.term, before.term)
    single_vote = now.term > before.term or before.vote in (NO_NODE, now.vote)
    check(single_vote, "replica %d votes for %d and %d in term %d", replica, before.vote, now.vote, now.term)
    check(now.commit >= before.commit, "replica %d: commit %d after %d", replica, now.commit, before.commit)


def _member_status(progress: Progress) -> MemberStatus:
    return MemberStatus(
        progress.match,
        progress.next,
        progress.state,
        progress.learner,
        progress.active,
        progress.is_paused,
        progress.pending_snapshot,
        len(progress.inflights),
        progress.inflights.full,
    )
