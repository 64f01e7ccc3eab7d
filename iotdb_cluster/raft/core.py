"""The state of one replica, its outgoing messages and its role changes. The role modules handle incoming messages."""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Iterator, Sequence
from typing import Final

from iotdb_cluster.common.errors import check
from iotdb_cluster.raft.config import Config
from iotdb_cluster.raft.log import RaftLog
from iotdb_cluster.raft.membership import ChangeRefused, Configuration, RaftMembers, apply_change, restore
from iotdb_cluster.raft.message import (
    NO_NODE,
    Compacted,
    ConfChange,
    ConfState,
    EntryType,
    Message,
    MessageType,
    NotInMemory,
    RaftSnapshot,
    ReadState,
    Role,
    SnapshotNotReady,
    Unavailable,
)
from iotdb_cluster.raft.progress import Inflights, Progress, ProgressState
from iotdb_cluster.raft.quorum import VoteResult, joint_committed_index, joint_vote_result

_POSITION = struct.Struct(">Q")

_WITH_OWN_TERM: Final = frozenset(
    (MessageType.VOTE.value, MessageType.VOTE_RESP.value, MessageType.PRE_VOTE.value, MessageType.PRE_VOTE_RESP.value)
)
_WITHOUT_TERM: Final = frozenset((MessageType.PROP.value, MessageType.READ_INDEX.value))
_AFTER_APPEND: Final = frozenset(
    (MessageType.APP_RESP.value, MessageType.VOTE_RESP.value, MessageType.PRE_VOTE_RESP.value)
)


class ReadIndex:
    """A leader's queue of reads that wait for a majority to confirm its leadership.

    Reads are numbered from 1 as they arrive. A heartbeat carries the newest number, and its response confirms that read
    and all before it, so only a heartbeat sent after a read arrived can confirm it. A confirming member may promise not
    to elect another leader for some time (`Config.promise_ms`).
    """

    __slots__ = ("acked", "confirmed", "promises_ms", "waiting")

    def __init__(self) -> None:
        self.acked: dict[int, int] = {}
        self.promises_ms: dict[int, int] = {}
        self.confirmed = 0
        self.waiting: deque[tuple[Message, int]] = deque()

    def add(self, request: Message, commit: int) -> None:
        self.waiting.append((request, commit))

    def heartbeat_context(self) -> bytes:
        """Return the newest read's number as the context for a heartbeat, or empty bytes if no read is waiting."""
        return _POSITION.pack(self.confirmed + len(self.waiting)) if self.waiting else b""

    @property
    def promise_ms(self) -> int:
        """The shortest lease promise among the members that confirmed the latest reads."""
        return min(self.promises_ms[member] for member, position in self.acked.items() if position >= self.confirmed)

    def acknowledge(self, member: int, context: bytes, promise_ms: int) -> None:
        """Record the read number and the lease promise in a member's heartbeat response."""
        if len(context) == _POSITION.size:
            (position,) = _POSITION.unpack(context)
            if position > self.acked.get(member, 0):
                self.acked[member] = position
                self.promises_ms[member] = promise_ms

    def advance(self, incoming: Sequence[int], outgoing: Sequence[int]) -> list[tuple[Message, int]]:
        """Remove the reads that are confirmed now; returns each with the commit index that it must wait for."""
        position = joint_committed_index(incoming, outgoing, self.acked)
        position = min(position, self.confirmed + len(self.waiting))
        done = [self.waiting.popleft() for _ in range(position - self.confirmed)]
        self.confirmed += len(done)
        return done


class RaftCore:
    """The Raft state of one replica, shared by all roles."""

    __slots__ = (
        "after_append",
        "awaits_entries",
        "config",
        "configuration",
        "delay_ticks",
        "election_elapsed",
        "election_timeout",
        "grace_ticks",
        "heartbeat_elapsed",
        "id",
        "leader",
        "log",
        "messages",
        "other_ids",
        "pending_conf_index",
        "pending_reads",
        "progress",
        "promised_ticks",
        "read_index",
        "read_states",
        "restored_index",
        "role",
        "term",
        "transfer_started",
        "transferee",
        "uncommitted_bytes",
        "vote",
        "votes",
    )

    def __init__(self, config: Config) -> None:
        config.verify()
        self.config = config
        self.id = config.id
        self.log = RaftLog(config.log, config.committed_bytes_per_ready_max, config.committed_entries_per_ready_max)
        self.term = 0  # never decreases
        self.vote = NO_NODE  # in this term; it must be durable before the candidate learns of it
        self.role = Role.FOLLOWER
        self.leader = NO_NODE  # of this term, if it is known
        self.transferee = NO_NODE  # the member to which leadership is being transferred
        self.transfer_started = False  # a transfer has begun in this term
        self.promised_ticks = config.initial_promise_ticks  # ticks for which it refuses votes, in any term or role
        self.messages: list[Message] = []  # may be sent at once
        self.after_append: list[Message] = []  # may be sent only when everything appended before is durable
        self.read_states: list[ReadState] = []
        self.read_index = ReadIndex()
        self.awaits_entries: set[int] = set()  # members whose next entries are being read from the disk
        self.pending_reads: list[Message] = []  # came before the first commit of the leader's term
        self.pending_conf_index = 0  # index of the newest configuration entry that may be unapplied
        self.restored_index = config.configured  # the configuration includes changes up to this index
        self.uncommitted_bytes = 0  # payload that this leader has appended and not yet applied; it limits proposals
        self.election_elapsed = 0  # ticks since the leader was heard; on the leader, since it checked its quorum
        self.heartbeat_elapsed = 0  # ticks since this leader's last heartbeat
        self.election_timeout = 0  # the `election_elapsed` at which it campaigns; drawn at random to avoid ties
        self.delay_ticks = 0  # how long it takes to collect votes; `config.election_tick` includes twice that
        self.grace_ticks = 0  # how much longer a known leader and its followers wait for each other
        self.votes: dict[int, bool] = {}  # the first response of each voter in the current campaign
        self.configuration = Configuration()
        self.progress: dict[int, Progress] = {}  # by member, including this replica
        self.other_ids: tuple[int, ...] = ()  # the keys of `progress` without this replica
        hard, state = config.log.initial_state()
        self._set_members(restore(state, self._new_member))
        check(self._same_members(state), "configuration %s is not what %s gives", self.configuration, state)
        check(hard.commit <= self.log.last_index, "stored commit %d, last index %d", hard.commit, self.log.last_index)
        self._check_term(hard.term)
        self.term, self.vote = hard.term, hard.vote
        self.log.commit_to(hard.commit)
        # The stored configuration comes from a committed entry, even if the stored commit index is older.
        self.log.commit_to(max(hard.commit, min(config.configured, self.log.last_index)))
        if config.applied:
            # Applied entries were committed, even if the commit index was not stored in time.
            self.log.begin_applied(config.applied)
        self.become_follower(self.term, NO_NODE)

    def _check_term(self, term: int) -> None:
        """Check the stored term against the last entry, which is never written before its term.

        An empty log proves nothing: the entry before it may come from a snapshot.
        """
        log = self.log
        if log.last_index >= log.first_index:
            last_term, last = log.last_id()
            check(last_term <= term, "stored term %d, but entry %d is of term %d", term, last, last_term)

    def _same_members(self, state: ConfState) -> bool:
        own = self.configuration.conf_state()
        return (
            all(
                tuple(sorted(a)) == b
                for a, b in (
                    (state.voters, own.voters),
                    (state.learners, own.learners),
                    (state.voters_outgoing, own.voters_outgoing),
                    (state.learners_next, own.learners_next),
                )
            )
            and state.auto_leave == own.auto_leave
        )

    # --- queries ----------------------------------------------------------------------------------------------------
    @property
    def promotable(self) -> bool:
        """Whether this replica may become leader: it is a voter that is not installing a snapshot."""
        progress = self.progress.get(self.id)
        return progress is not None and not progress.learner and self.log.snapshot is None

    @property
    def committed_in_term(self) -> bool:
        """Whether an entry of this term is committed; only then the commit index is known to be up to date."""
        return self.log.term_or_zero(self.log.committed) == self.term

    @property
    def is_singleton(self) -> bool:
        return len(self.configuration.incoming) == 1 and not self.configuration.outgoing

    def others(self) -> Iterator[tuple[int, Progress]]:
        """Yield (id, progress) for every other member, in the order of ids."""
        own = self.id
        for member, progress in self.progress.items():
            if member != own:
                yield member, progress

    def tally(self) -> VoteResult:
        return joint_vote_result(self.configuration.incoming, self.configuration.outgoing, self.votes)

    def quorum_active(self) -> bool:
        active = {member: progress.active for member, progress in self.progress.items() if not progress.learner}
        configuration = self.configuration
        return joint_vote_result(configuration.incoming, configuration.outgoing, active) is VoteResult.WON

    # --- sending ----------------------------------------------------------------------------------------------------
    def send(self, message: Message) -> None:
        """Queue an outgoing message. Messages that vouch for durable state are held until the log is synced."""
        kind = message.type
        if message.source == NO_NODE:
            message.source = self.id
        if kind in _WITH_OWN_TERM:
            check(message.term, "a message of type %d without a term", kind)
        else:
            check(not message.term, "a message of type %d with term %d", kind, message.term)
            if kind not in _WITHOUT_TERM:
                message.term = self.term
        # A vote request vouches for the term, the vote and the log. If a crash lost any of them, the replica could
        # campaign in the same term again, and win it twice or with a shorter log than its voters compared.
        if kind in _AFTER_APPEND or (kind is MessageType.VOTE and self.config.durable_candidacy):
            self.after_append.append(message)
        else:
            check(message.to != self.id, "a message of type %d to itself", kind)
            self.messages.append(message)

    def send_append(self, to: int, *, if_empty: bool = True, bytes_max: int = 0) -> bool:
        """Send an append, or a snapshot if the needed entries are compacted. Return whether anything was sent."""
        progress = self.progress[to]
        if progress.paused or progress.state is ProgressState.SNAPSHOT:
            return False
        log = self.log
        previous = progress.next - 1
        try:
            previous_term = log.term(previous)
        except Compacted, Unavailable:
            return self._send_snapshot(to, progress)
        entries = None
        if previous < log.last_index and not (progress.state is ProgressState.REPLICATE and progress.inflights.full):
            try:
                entries = log.entries(previous + 1, bytes_max or self.config.message_bytes_max)
            except Compacted:
                # The log was compacted since `term` was read: only a snapshot helps.
                return if_empty and self._send_snapshot(to, progress)
            except NotInMemory:
                self.awaits_entries.add(to)
                return False
        if entries is None:
            if not if_empty:
                return False
            self.send(Message(MessageType.APP, to, 0, 0, previous_term, previous, log.committed))
            progress.sent_entries(0, 0)
        else:
            self.send(
                Message(MessageType.APP, to, 0, 0, previous_term, previous, log.committed, entries=entries),
            )
            progress.sent_entries(len(entries.terms), entries.byte_size)
        progress.sent_commit = log.committed
        return True

    def _send_snapshot(self, to: int, progress: Progress) -> bool:
        if not progress.active:
            return False
        try:
            snapshot = self.log.take_snapshot()
        except SnapshotNotReady:
            return False
        check(snapshot.index, "an empty snapshot for %d", to)
        progress.become_snapshot(snapshot.index)
        self.send(Message(MessageType.SNAP, to, snapshot=snapshot))
        return True

    def broadcast_append(self) -> None:
        for member, _ in self.others():
            self.send_append(member)

    def broadcast_heartbeat(self) -> None:
        context = self.read_index.heartbeat_context()
        committed = self.log.committed
        for member, progress in self.others():
            # The member may lack committed entries: name no higher index than it is known to have.
            commit = min(progress.match, committed)
            self.send(Message(MessageType.HEARTBEAT, member, commit=commit, context=context))
            progress.sent_commit = commit

    # --- log --------------------------------------------------------------------------------------------------------
    def append(self, kinds: list[int], data: list[bytes]) -> bool:
        """Append the leader's own entries. Return False if that would exceed the limit of uncommitted bytes."""
        size = sum(map(len, data))
        if size and self.uncommitted_bytes and self.uncommitted_bytes + size > self.config.uncommitted_bytes_max:
            return False
        self.uncommitted_bytes += size
        last = self.log.append_own(self.term, kinds, data)
        # The leader acknowledges its own entries like any member, once its disk has them.
        self.send(Message(MessageType.APP_RESP, self.id, index=last))
        return True

    def maybe_commit(self) -> bool:
        configuration = self.configuration
        matches = {member: progress.match for member, progress in self.progress.items()}
        index = joint_committed_index(configuration.incoming, configuration.outgoing, matches)
        return self.log.maybe_commit(self.term, index)

    def has_unapplied_conf_changes(self) -> bool:
        return self.log.has_changes(self.log.applied + 1, self.log.committed + 1)

    def entries_read(self) -> None:
        """Resume sending and applying after the entries that raised `NotInMemory` have been loaded."""
        self.log.reading = False
        waiting, self.awaits_entries = self.awaits_entries, set()
        if self.role is Role.LEADER:
            for member, _ in self.others():
                while member in waiting and self.send_append(member, if_empty=False):
                    pass

    # --- roles ------------------------------------------------------------------------------------------------------
    @property
    def current_grace_ticks(self) -> int:
        """The grace that applies now. Elections and transfers of leadership have none."""
        return self.grace_ticks if self.leader != NO_NODE and self.transferee == NO_NODE else 0

    def _reset(self, term: int) -> None:
        if term != self.term:
            check(term > self.term, "term %d after %d", term, self.term)
            self.term = term
            self.vote = NO_NODE
        self.leader = NO_NODE
        self.election_elapsed = 0
        self.heartbeat_elapsed = 0
        ticks = self.config.election_tick
        self.election_timeout = ticks + self.config.random.randrange(ticks)
        self.transferee = NO_NODE
        self.transfer_started = False
        self.votes = {}
        last = self.log.last_index
        for member, old in self.progress.items():
            match = last if member == self.id else 0
            self.progress[member] = Progress(match, last + 1, self._new_inflights(), learner=old.learner)
        self.pending_conf_index = 0
        self.uncommitted_bytes = 0
        self.read_index = ReadIndex()
        self.pending_reads = []
        self.awaits_entries = set()

    def become_follower(self, term: int, leader: int) -> None:
        self._reset(term)
        self.leader = leader
        self.role = Role.FOLLOWER

    def become_candidate(self) -> None:
        check(self.role is not Role.LEADER, "a leader of term %d becomes candidate", self.term)
        self._reset(self.term + 1)
        self.vote = self.id
        self.role = Role.CANDIDATE

    def become_pre_candidate(self) -> None:
        """Become a pre-candidate, without changing the term or the vote."""
        check(self.role is not Role.LEADER, "a leader of term %d becomes pre-candidate", self.term)
        self.votes = {}
        self.leader = NO_NODE
        self.role = Role.PRE_CANDIDATE

    def become_leader(self) -> None:
        check(self.role is not Role.FOLLOWER, "a follower of term %d becomes leader", self.term)
        self._reset(self.term)
        self.leader = self.id
        self.role = Role.LEADER
        own = self.progress[self.id]
        own.become_replicate()
        own.active = True
        # Any entry up to here may be a configuration change that has not been applied.
        self.pending_conf_index = self.log.last_index
        check(self.append([EntryType.NORMAL], [b""]), "the first entry of term %d was refused", self.term)

    # --- members ----------------------------------------------------------------------------------------------------
    def _new_inflights(self) -> Inflights:
        return Inflights(self.config.inflight_messages_max, self.config.inflight_bytes_max)

    def _new_member(self, learner: bool) -> Progress:
        # Counts as active, so that the leader does not step down before the new member could respond.
        return Progress(0, max(self.log.last_index, 1), self._new_inflights(), learner=learner, active=True)

    def _set_members(self, members: RaftMembers) -> None:
        self.configuration = members.configuration
        self.progress = members.progress
        self.other_ids = tuple([member for member in members.progress if member != self.id])

    def members_after(self, change: ConfChange) -> RaftMembers:
        """Return the membership that a change would produce, without applying it. Raises ChangeRefused."""
        return apply_change(RaftMembers(self.configuration, self.progress), change, self._new_member)

    def apply_conf_change(self, change: ConfChange) -> ConfState:
        """Put a committed change into effect; returns the new configuration."""
        try:
            members = self.members_after(change)
        except ChangeRefused as exception:
            check(False, "committed change %s of %s: %s", change, self.configuration, exception)
            raise
        self._set_members(members)
        state = members.configuration.conf_state()
        own = self.progress.get(self.id)
        if own is None or own.learner:
            if self.role is Role.LEADER and self.config.step_down_on_removal:
                self.become_follower(self.term, NO_NODE)
            return state
        if self.role is not Role.LEADER or not state.voters:
            return state
        if self.maybe_commit():  # fewer acknowledgements may be needed now
            self.broadcast_append()
        else:
            for member, _ in self.others():  # new members need not wait for a heartbeat
                self.send_append(member, if_empty=False)
        if self.transferee not in self.configuration.voters:
            self.transferee = NO_NODE
        return state

    def restore(self, snapshot: RaftSnapshot) -> bool:
        """Reset the log and configuration to a received snapshot. Return False if it is not needed or not usable."""
        log = self.log
        if snapshot.index <= log.committed:
            return False
        check(self.role is Role.FOLLOWER, "a snapshot arrived in role %d", self.role)
        state = snapshot.conf_state
        if self.id not in state.voters and self.id not in state.learners and self.id not in state.voters_outgoing:
            return False
        if log.matches(snapshot.term, snapshot.index):
            log.commit_to(snapshot.index)  # the entries are here, only the commit index was behind
            return False
        log.restore(snapshot)
        self.restored_index = snapshot.index
        self._set_members(restore(state, self._new_member))
        check(self._same_members(state), "configuration %s is not what %s gives", self.configuration, state)
        return True
