"""Leader election: campaigning, voting and counting votes."""

from __future__ import annotations

from bisect import bisect
from typing import Final

from iotdb_cluster.raft.core import RaftCore
from iotdb_cluster.raft.message import NO_NODE, Message, MessageType, Role
from iotdb_cluster.raft.quorum import VoteResult

TRANSFER: Final = b"transfer"  # context of a vote request in a leadership transfer, which overrides leases
STAGGER_TICKS = 2  # ticks between the campaigns of successive voters after the leader has exited
_RESPONSES: Final = {MessageType.VOTE: MessageType.VOTE_RESP, MessageType.PRE_VOTE: MessageType.PRE_VOTE_RESP}


def hup(core: RaftCore, *, pre: bool, context: bytes = b"") -> None:
    """Start an election, unless this replica leads, may not lead, or has membership changes to apply first."""
    if core.role is Role.LEADER or not core.promotable or core.has_unapplied_conf_changes():
        return
    if core.promised_ticks and context != TRANSFER:
        return
    _campaign(core, pre=pre, context=context)


def ordered_timeout(core: RaftCore, busy: bool) -> int:
    """Return a staggered election timeout, based on this voter's position after the leader in the order of ids.

    Voters that campaign one after another do not split the vote. One that is `busy` gets the longest timeout.
    """
    voters, ticks = core.configuration.voters, core.config.election_tick
    position = (bisect(voters, core.id) - bisect(voters, core.leader) - 1) % len(voters)
    return 2 * ticks if busy else min(2 * ticks, ticks + 1 + (STAGGER_TICKS + core.delay_ticks) * position)


def _campaign(core: RaftCore, *, pre: bool, context: bytes = b"") -> None:
    if pre:
        core.become_pre_candidate()
        kind, term = MessageType.PRE_VOTE, core.term + 1
    else:
        core.become_candidate()
        kind, term = MessageType.VOTE, core.term
    last_term, last = core.log.last_id()
    for voter in core.configuration.voters:
        if voter == core.id:
            # Its own vote, like any other, counts once it is on disk.
            core.send(Message(_RESPONSES[kind], voter, term=term))
        else:
            core.send(Message(kind, voter, term=term, log_term=last_term, index=last, context=context))


def in_lease(core: RaftCore) -> bool:
    """Return whether to ignore vote requests, due to a lease promised to a leader or recent contact with it."""
    if core.promised_ticks:
        return True
    is_recent = core.election_elapsed < core.config.election_tick + core.current_grace_ticks
    return core.config.check_quorum and core.leader != NO_NODE and is_recent


def handle_vote_request(core: RaftCore, message: Message) -> None:
    """Grant or reject a vote or pre-vote; `message.term` is at least this replica's term."""
    if core.promised_ticks and message.context != TRANSFER:
        return  # bound by a promise to the leader of an earlier term
    source = message.source
    kind = message.type
    can_vote = (
        core.vote == source
        or (core.vote == NO_NODE and core.leader == NO_NODE)
        or (kind is MessageType.PRE_VOTE and message.term > core.term)
    )
    # A learner votes too: an entry that has not reached it may have made it a voter.
    if not can_vote or not core.log.is_up_to_date(message.log_term, message.index):
        commit, commit_term = commit_hint(core)
        core.send(
            Message(_RESPONSES[kind], source, term=core.term, reject=True, commit=commit, log_term=commit_term),
        )
        return
    # A pre-vote response carries the requested term, because the candidate would ignore this replica's lower one.
    core.send(Message(_RESPONSES[kind], source, term=message.term))
    if kind is MessageType.VOTE:
        core.election_elapsed = 0
        core.vote = source


def commit_hint(core: RaftCore) -> tuple[int, int]:
    """Return the (commit index, its term) to send with a vote rejection, or zeros if this replica is a voter.

    A removed voter may have the longest log but can never lead. A candidate that has the removal entry, but has not
    seen it committed, would otherwise need that replica's vote forever.
    """
    log = core.log
    return (0, 0) if core.id in core.configuration.voters else (log.committed, log.term_or_zero(log.committed))


def learn_commit(core: RaftCore, message: Message) -> None:
    """Advance the commit index from a vote rejection of any term, if this log has the entry that it names."""
    if core.role is not Role.LEADER and message.log_term:
        core.log.maybe_commit(message.log_term, message.commit)


def handle_vote_response(core: RaftCore, message: Message) -> None:
    """Count a vote or pre-vote response, and change role if the election is decided."""
    core.votes.setdefault(message.source, not message.reject)
    result = core.tally()
    if result is VoteResult.WON:
        if core.id not in core.votes and core.config.durable_candidacy:
            return  # its own vote is waiting for the disk; a replica that cannot write must not raise the term or lead
        if core.role is Role.PRE_CANDIDATE:
            _campaign(core, pre=False)
        else:
            core.become_leader()
            core.broadcast_append()
    elif result is VoteResult.LOST:
        # The term of granted pre-votes lies ahead; it has not begun, so keep the present one.
        core.become_follower(core.term, NO_NODE)
