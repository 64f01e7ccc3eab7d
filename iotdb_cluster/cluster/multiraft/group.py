"""A local replica of a Raft group: its core, its state machine, and the requests that wait for it."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Protocol

from iotdb_cluster.cluster.log import ReplicaLog
from iotdb_cluster.cluster.multiraft.heartbeats import GroupHeartbeat
from iotdb_cluster.common.errors import CallerError, NotLeader, OutcomeUnknown, Status, check
from iotdb_cluster.raft import Configuration, ConfState, Entries, HardState, Message, RaftSnapshot, RawNode

UNSAVED_COMMITS_MAX = 256  # entries by which the stored commit index may lag; the leader resends it after a restart
APPLY_LAG_MAX = 1_000  # a replica with more unapplied committed entries is not fit to lead


@dataclass(slots=True, frozen=True)
class ApplyOutcome:
    """The result of an applied entry: a value that JSON can represent, or the error that the caller gets."""

    value: Any = None
    error: CallerError | None = None


class StateMachine(Protocol):
    """The state to which a group's committed entries are applied. Its methods raise only InvariantViolation."""

    def apply(self, entries: Entries) -> list[ApplyOutcome]:
        """Apply committed entries in order, and return an outcome for each. Those of empty entries are ignored."""
        ...

    def configured(self, configuration: ConfState, index: int) -> None:
        """Record the group's members as of the entry at `index`, which has already been applied."""
        ...

    def snapshot(self) -> RaftSnapshot:
        """Return the latest snapshot, for a member that needs entries that have been compacted."""
        ...

    def require_staged(self, snapshot: RaftSnapshot) -> None:
        """Check that a received snapshot is on disk, before an `InstallRecord` puts it into effect."""
        ...

    def install(self, snapshot: RaftSnapshot) -> None:
        """Replace the whole state with a staged snapshot whose `InstallRecord` is durable."""
        ...


@dataclass(slots=True)
class Proposal:
    """A proposed entry, keyed by its index: it is committed if the entry applied there has this term."""

    term: int
    done: asyncio.Future[ApplyOutcome]


@dataclass(slots=True)
class ReadRound:
    """Reads that share one read-index request. `lease` is the lease that the leader gains if it is confirmed."""

    started_tick: int
    waiting: list[asyncio.Future[int]]
    lease: Lease | None = None
    is_retried: bool = False  # its reads also wait for a later round


@dataclass(slots=True)
class Lease:
    """A period (by `Clock.elapsed_ms`) in which no other leader can exist, valid for one term and configuration.

    See `multiraft.reads`.
    """

    term: int
    configuration: Configuration
    since_ms: float
    duration_ms: float = 0.0


@dataclass(slots=True, eq=False)
class RaftGroup:
    """A local replica of a Raft group with its pending requests. `nodes` maps the group's replicas to their nodes."""

    id: int
    generation: int
    replica: int
    raw: RawNode
    log: ReplicaLog
    machine: StateMachine
    nodes: dict[int, int]
    applied: int = 0
    proposals: dict[int, Proposal] = field(default_factory=dict)
    reads_unsent: list[asyncio.Future[int]] = field(default_factory=list)
    read_rounds: dict[bytes, ReadRound] = field(default_factory=dict)
    lease: Lease | None = None
    apply_waiting: list[tuple[int, asyncio.Future[int]]] = field(default_factory=list)
    notices_owed: dict[int, None] = field(default_factory=dict)  # members that need a commit notice
    snapshots_sent: dict[int, int] = field(default_factory=dict)  # the tick of sending, by replica
    leader_changed: Callable[[RaftGroup], None] | None = None
    send_snapshot: Callable[[RaftGroup, Message], None] | None = None  # set if snapshots include files
    accepts_snapshot: Callable[[Message, RaftSnapshot], bool] | None = None  # returns False if files are missing
    leader_seen: int = 0
    closed: bool = False  # removed from the driver: the core gets no more input
    stored: HardState = field(default_factory=HardState)  # as last written to the log
    # Owned by `Deferral`.
    proposed_at: float = -math.inf  # on a leader: loop time of the last entry on the fast path
    is_streaming: bool = False  # whether that entry closely followed the previous one
    member_reads_until: int = 0  # on a leader: the tick until which members count as serving reads
    apply_now: int = 0  # on a follower: entries up to this index are not deferred
    # Owned by `timers`; in ticks of the driver.
    ticked: int = 0  # the tick up to which the core has been advanced
    deadline: int = 0  # its entry in the heap, 0 for none
    idle_since: int = 0
    rejected_until: int = 0
    state: tuple[int, int, int, int] = (0, 0, 0, 0)  # term, leader, commit, last index, to detect changes
    # On a leader: nodes to which the group is quiesced, and its member there.
    quiesced_on: dict[int, int] = field(default_factory=dict)
    matched: dict[int, int] = field(default_factory=dict)  # on a leader: each node's match at its last due heartbeat
    quiesced_by: int = 0  # on a follower: the leader's node, whose coalesced heartbeats include this group

    def must_store(self, state: HardState) -> bool:
        """Return whether to log a hard state: always for a new term or vote, occasionally for a commit index."""
        stored = self.stored
        return (state.term, state.vote) != (
            stored.term,
            stored.vote,
        ) or state.commit - stored.commit >= UNSAVED_COMMITS_MAX

    def compact_heartbeat(self, message: Message) -> GroupHeartbeat:
        """Convert a heartbeat or an empty append to the compact form that is batched across groups."""
        return GroupHeartbeat(self.id, self.generation, message.to, self.replica, message.term, message.commit)

    @property
    def leads(self) -> bool:
        return not self.closed and self.raw.leader == self.replica

    @property
    def leads_applied(self) -> bool:
        """Whether this replica leads and has applied all entries of earlier terms, so that its state is authoritative.

        The commit index does not show this, because a long log is applied over many turns of the event loop.
        """
        return self.leads and self.log.term(self.applied) == self.raw.term

    @property
    def behind(self) -> bool:
        """Whether this replica has too many unapplied entries to serve requests, as after a restart."""
        return self.raw.commit - self.applied > APPLY_LAG_MAX

    @property
    def leader_node(self) -> int:
        """The node of the group's leader, or 0 if the leader is unknown or this replica is closed."""
        leader = 0 if self.closed else self.raw.leader
        return self.nodes.get(leader, 0) if leader else 0

    def voter_nodes(self) -> list[int]:
        """Return the nodes of the voters, omitting voters whose node is not known yet."""
        nodes = (self.nodes.get(voter) for voter in self.raw.configuration.voters)
        return [node for node in nodes if node is not None]

    def apply(self, entries: Entries) -> None:
        """Apply committed entries, and complete the proposals and reads that wait for them."""
        first, last, durable = entries.first, entries.last, self.log.last_index()
        check(first == self.applied + 1, "group %d applies entry %d after entry %d", self.id, first, self.applied)
        check(last <= durable, "group %d applies entry %d, its log is durable to %d", self.id, last, durable)
        outcomes = self.machine.apply(entries)
        check(len(outcomes) == len(entries.terms), "%d results for %d entries", len(outcomes), len(entries.terms))
        self.applied = last
        if self.proposals:
            self._complete_proposals(entries, outcomes)
        if self.apply_waiting:
            self.release_applied()

    def _complete_proposals(self, entries: Entries, outcomes: list[ApplyOutcome]) -> None:
        for offset, outcome in enumerate(outcomes):
            proposal = self.proposals.pop(entries.first + offset, None)
            if proposal is None or proposal.done.done():
                continue
            if proposal.term == entries.terms[offset]:
                proposal.done.set_result(outcome)
            else:  # overwritten by another leader's entry, so it can never be committed
                proposal.done.set_exception(self.not_leader())

    def leadership_lost(self) -> None:
        """Fail pending proposals with OutcomeUnknown: the next leader may commit them, so callers retry by id."""
        self.snapshots_sent.clear()
        self.notices_owed.clear()
        for index in list(self.proposals):
            self.fail_as_unknown(index)

    def close(self) -> None:
        """Close the replica, and fail its pending requests so that they are retried on another node."""
        self.closed = True
        self.leadership_lost()
        waiting = [*self.reads_unsent, *(waiter for _, waiter in self.apply_waiting)]
        waiting += [waiter for read_round in self.read_rounds.values() for waiter in read_round.waiting]
        self.reads_unsent, self.apply_waiting, self.read_rounds = [], [], {}
        for waiter in waiting:
            if not waiter.done():
                waiter.set_exception(NotLeader(0, f"this node no longer has a replica of group {self.id}"))

    def fail_as_unknown(self, index: int) -> None:
        """Fail the proposal at `index`, if there is one, with OutcomeUnknown: it may still be committed."""
        proposal = self.proposals.pop(index, None)
        if proposal is not None and not proposal.done.done():
            proposal.done.set_exception(
                OutcomeUnknown(f"leadership of group {self.id} changed; the write may still commit")
            )

    def require_members(self) -> None:
        """Refuse writes (CallerError) while a forced recovery has left only one voter, as they would be on one disk."""
        members, elected = self.raw.configuration, self.log.elected
        if elected and members.incoming == (elected,) and members.learners:
            raise CallerError(
                Status.PARTITION_NOT_READY,
                f"group {self.id} is being recovered, its members are still copying data: try again",
            )

    def release_applied(self) -> None:
        """Wake the callers that wait for an index that has now been applied."""
        if not self.apply_waiting:
            return
        waiting, self.apply_waiting = self.apply_waiting, []
        for index, waiter in waiting:
            if waiter.done():
                continue
            if index > self.applied:
                self.apply_waiting.append((index, waiter))
            else:
                waiter.set_result(self.applied)

    def not_leader(self) -> CallerError:
        leader = 0 if self.leads else self.leader_node
        hint = f"node {leader} leads it" if leader else "it currently has no leader: try again"
        return NotLeader(leader, f"this node does not lead group {self.id}; {hint}")
