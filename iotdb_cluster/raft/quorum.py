"""Computes commit indexes and vote results for simple and joint configurations."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from enum import IntEnum

from iotdb_cluster.raft.message import NO_LIMIT


class VoteResult(IntEnum):
    PENDING = 1
    LOST = 2
    WON = 3


def committed_index(voters: Sequence[int], acked: Mapping[int, int]) -> int:
    """Return the highest index that a majority of `voters` has acknowledged, or NO_LIMIT without voters.

    A voter without an entry in `acked` has acknowledged nothing.
    """
    if not voters:
        return NO_LIMIT
    get = acked.get
    return sorted([get(voter, 0) for voter in voters])[(len(voters) - 1) // 2]


def joint_committed_index(incoming: Sequence[int], outgoing: Sequence[int], acked: Mapping[int, int]) -> int:
    """Return the highest index that majorities of both the incoming and the outgoing voters have acknowledged."""
    return min(committed_index(incoming, acked), committed_index(outgoing, acked))


def vote_result(voters: Sequence[int], votes: Mapping[int, bool]) -> VoteResult:
    """Tally a vote: WON or LOST once the missing votes cannot change the result, and WON without voters."""
    if not voters:
        return VoteResult.WON
    needed = len(voters) // 2 + 1
    granted = refused = 0
    for voter in voters:
        vote = votes.get(voter)
        if vote:
            granted += 1
        elif vote is not None:
            refused += 1
    if granted >= needed:
        return VoteResult.WON
    return VoteResult.PENDING if len(voters) - refused >= needed else VoteResult.LOST


def joint_vote_result(incoming: Sequence[int], outgoing: Sequence[int], votes: Mapping[int, bool]) -> VoteResult:
    """Tally a vote in a joint configuration: it is won if both halves win, and lost if either loses."""
    first = vote_result(incoming, votes)
    second = vote_result(outgoing, votes)
    if first is second:
        return first
    if VoteResult.LOST in (first, second):
        return VoteResult.LOST
    return VoteResult.PENDING
