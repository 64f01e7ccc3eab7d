"""Handles the messages of the current term on followers and candidates."""

from __future__ import annotations

from iotdb_cluster.raft import election
from iotdb_cluster.raft.core import RaftCore
from iotdb_cluster.raft.message import NO_NODE, Message, MessageType, ProposalDropped, ReadState, Role


def step_candidate(core: RaftCore, message: Message) -> None:
    """Handle a message on a candidate or pre-candidate. Raises ProposalDropped for a proposal."""
    kind = message.type
    if kind is MessageType.PROP:
        raise ProposalDropped("there is no leader")
    if kind in (MessageType.APP, MessageType.HEARTBEAT, MessageType.SNAP):
        core.become_follower(message.term, message.source)
        _handle_leader_message(core, message)
    elif kind is (MessageType.PRE_VOTE_RESP if core.role is Role.PRE_CANDIDATE else MessageType.VOTE_RESP):
        election.handle_vote_response(core, message)


def step_follower(core: RaftCore, message: Message) -> None:
    """Handle a message on a follower. Raises ProposalDropped for a proposal that cannot be forwarded."""
    kind = message.type
    if kind in (MessageType.APP, MessageType.HEARTBEAT, MessageType.SNAP):
        core.election_elapsed = 0
        core.leader = message.source
        _handle_leader_message(core, message)
    elif kind is MessageType.PROP:
        if core.leader == NO_NODE:
            raise ProposalDropped("there is no leader")
        if core.config.disable_proposal_forwarding:
            raise ProposalDropped(f"replica {core.leader} leads")
        _forward(core, message)
    elif kind is MessageType.READ_INDEX or kind is MessageType.TRANSFER_LEADER:
        if core.leader != NO_NODE:
            _forward(core, message)
    elif kind is MessageType.READ_INDEX_RESP:
        core.read_states.append(ReadState(message.index, message.context))
    elif kind is MessageType.TIMEOUT_NOW:
        # The leader requested this election, so it needs no pre-vote and ignores the lease.
        election.hup(core, pre=False, context=election.TRANSFER)
    elif kind is MessageType.FORGET_LEADER and not core.config.lease_reads:
        core.leader = NO_NODE


def _forward(core: RaftCore, message: Message) -> None:
    message.to = core.leader
    message.term = 0
    core.send(message)


def _handle_leader_message(core: RaftCore, message: Message) -> None:
    kind = message.type
    if kind is MessageType.APP:
        _handle_append(core, message)
    elif kind is MessageType.HEARTBEAT:
        core.log.commit_to(message.commit)
        promise_ms = 0
        if message.context and core.config.promise_ms:
            promise_ms = core.config.promise_ms
            # The promise is based on the configured timeout. A stretched one would outlast the delay that caused it.
            core.promised_ticks = max(core.promised_ticks, core.config.election_tick - 2 * core.delay_ticks)
        core.send(Message(MessageType.HEARTBEAT_RESP, message.source, index=promise_ms, context=message.context))
    else:
        _handle_snapshot(core, message)


def _handle_append(core: RaftCore, message: Message) -> None:
    log = core.log
    source, index = message.source, message.index
    if index < log.committed:
        core.send(Message(MessageType.APP_RESP, source, index=log.committed))
        return
    last = log.maybe_append(message.log_term, index, message.entries, message.commit)
    if last is not None:
        core.send(Message(MessageType.APP_RESP, source, index=last))
        return
    # No entry here with a higher term than the leader's at `index` can match the leader's log: skip them all at once.
    hint, hint_term = log.find_conflict_by_term(min(index, log.last_index), message.log_term)
    core.send(
        Message(MessageType.APP_RESP, source, index=index, reject=True, reject_hint=hint, log_term=hint_term),
    )


def _handle_snapshot(core: RaftCore, message: Message) -> None:
    snapshot = message.snapshot
    if snapshot is not None and core.restore(snapshot):
        core.send(Message(MessageType.APP_RESP, message.source, index=core.log.last_index))
    else:
        core.send(Message(MessageType.APP_RESP, message.source, index=core.log.committed))
