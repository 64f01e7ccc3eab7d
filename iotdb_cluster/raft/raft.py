"""The core's entry points for ticks and messages. Terms are compared here before a role module handles a message."""

from __future__ import annotations

from typing import Final

from iotdb_cluster.raft import election
from iotdb_cluster.raft.core import RaftCore
from iotdb_cluster.raft.follower import step_candidate, step_follower
from iotdb_cluster.raft.leader import step_leader
from iotdb_cluster.raft.message import NO_NODE, Entries, EntryType, Message, MessageType, ProposalDropped, Role

_STEPS: Final = (step_follower, step_candidate, step_leader, step_candidate)  # by role


class Raft(RaftCore):
    """The Raft state machine of one replica, advanced by `tick` and `step`."""

    __slots__ = ()

    # --- time -------------------------------------------------------------------------------------------------------
    def tick(self, count: int = 1) -> None:
        """Let `count` ticks pass; a timer that would have fired several times fires once."""
        self.election_elapsed += count
        if self.promised_ticks:
            self.promised_ticks = max(0, self.promised_ticks - count)
        if self.role is Role.LEADER:
            self.heartbeat_elapsed += count
            if self.election_elapsed >= self.config.election_tick + self.current_grace_ticks:
                self._end_of_election_timeout()
            if self.heartbeat_elapsed >= self.config.heartbeat_tick and self.role is Role.LEADER:
                self.heartbeat_elapsed = 0
                self.step(Message(MessageType.BEAT, source=self.id))
        elif self.election_elapsed >= self.election_timeout + self.current_grace_ticks and self.promotable:
            self.election_elapsed = 0
            self.step(Message(MessageType.HUP, source=self.id))

    def _end_of_election_timeout(self) -> None:
        self.election_elapsed = 0
        if self.config.check_quorum:
            self.step(Message(MessageType.CHECK_QUORUM, source=self.id))
        if self.role is Role.LEADER:
            self.transferee = NO_NODE  # the target did not take over in time

    @property
    def ticks_left(self) -> int:
        """The ticks until the next timer may fire, at least 1. It is one election timeout if none can fire."""
        config = self.config
        elapsed = self.election_elapsed - self.current_grace_ticks
        if self.role is Role.LEADER:
            heartbeat = config.heartbeat_tick - self.heartbeat_elapsed
            return max(1, min(heartbeat, config.election_tick - elapsed))
        if not self.promotable:
            return config.election_tick
        return max(1, self.election_timeout - elapsed)

    # --- messages ---------------------------------------------------------------------------------------------------
    def step(self, message: Message) -> None:
        """Advance the state machine by one message. Raises ProposalDropped for a proposal that is not accepted."""
        if message.reject and message.commit:
            election.learn_commit(self, message)
        term = message.term
        if term and term != self.term:
            if term < self.term:
                self._handle_lower_term(message)
                return
            if not self._handle_higher_term(message):
                return
        kind = message.type
        if kind is MessageType.HUP:
            election.hup(self, pre=self.config.pre_vote)
        elif kind is MessageType.STORAGE_APPEND_RESP:
            if message.index:
                self.log.stable_to(message.log_term, message.index)
            if message.snapshot is not None:
                self._snapshot_installed(message.snapshot.index)
        elif kind is MessageType.STORAGE_APPLY_RESP:
            if message.entries.terms:
                self.entries_applied(message.entries)
        elif kind is MessageType.VOTE or kind is MessageType.PRE_VOTE:
            election.handle_vote_request(self, message)
        else:
            _STEPS[self.role](self, message)

    def _handle_higher_term(self, message: Message) -> bool:
        """Adopt a message's higher term if that term has really begun. Return False if the message must be ignored."""
        kind = message.type
        if kind is MessageType.VOTE or kind is MessageType.PRE_VOTE:
            if election.in_lease(self) and message.context != election.TRANSFER:
                return False
            if kind is MessageType.PRE_VOTE:
                return True  # only a poll: that term has not begun
        elif kind is MessageType.PRE_VOTE_RESP and not message.reject:
            return True  # the response carries the term that this replica proposed
        from_leader = kind is MessageType.APP or kind is MessageType.HEARTBEAT or kind is MessageType.SNAP
        self.become_follower(message.term, message.source if from_leader else NO_NODE)
        return True

    def _handle_lower_term(self, message: Message) -> None:
        """Handle a message from an earlier term."""
        kind = message.type
        if kind is MessageType.HEARTBEAT or kind is MessageType.APP:
            if self.config.check_quorum or self.config.pre_vote:
                # With leases and pre-votes this replica will not depose that leader by a campaign, and rejects its
                # entries; without this response, which shows the higher term, they would stay apart for ever.
                self.send(Message(MessageType.APP_RESP, message.source))
        elif kind is MessageType.PRE_VOTE:
            # So that a replica with a lower term and an older log learns of the higher term.
            self.send(Message(MessageType.PRE_VOTE_RESP, message.source, term=self.term, reject=True))
        elif kind is MessageType.STORAGE_APPEND_RESP and message.snapshot is not None:
            # Entries may have been replaced since, even by equal ones (A-B-A), so an old response proves nothing of
            # them; a snapshot cannot be replaced.
            self._snapshot_installed(message.snapshot.index)

    # --- applying ---------------------------------------------------------------------------------------------------
    def _snapshot_installed(self, index: int) -> None:
        self.log.stable_snapshot_to(index)
        self.applied_to(index, 0)

    def entries_applied(self, entries: Entries) -> None:
        self.applied_to(entries.last, entries.byte_size)
        self.uncommitted_bytes = max(0, self.uncommitted_bytes - entries.payload_bytes)

    def applied_to(self, index: int, size: int) -> None:
        """Record that entries up to `index`, of `size` bytes, are applied, and leave a joint configuration if due."""
        self.log.applied_to(max(index, self.log.applied), size)
        if self.configuration.auto_leave and self.role is Role.LEADER and self.log.applied >= self.pending_conf_index:
            # May be dropped, for instance during a transfer; the next application tries again.
            try:
                self.step(Message(MessageType.PROP, entries=Entries(0, [0], [EntryType.CONF_CHANGE], [b""])))
            except ProposalDropped:
                return
