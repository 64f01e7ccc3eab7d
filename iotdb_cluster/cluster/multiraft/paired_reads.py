"""Paired reads: in groups of up to three voters, one request and response per peer yield the read indexes of all.

The leader and any other voter are a majority. If the leader had the commit index i after a read began, and that voter
was still in the leader's term after the read began, no later leader had committed anything by then, so i is a read
index. Either of the two may ask the other. This only reads the Raft core, which takes refused and overdue rounds.

A message, big-endian: u64 number of the round, u8 1 in a response, then the fields of a `GroupHeartbeat` for each
group, with the sending replica as its leader. The commit index is 0 in a follower's request and in a refusal.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field

import msgspec

from iotdb_cluster.cluster.multiraft.group import RaftGroup
from iotdb_cluster.cluster.multiraft.heartbeats import CommitNotices, GroupHeartbeat
from iotdb_cluster.cluster.multiraft.reads import ReadRounds
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.raft import ReadState

_HEADER = struct.Struct(">Q?")


class PairedRead(msgspec.Struct, frozen=True):
    """A request for the read indexes of several groups, or the response to it."""

    number: int
    is_response: bool
    rows: Sequence[GroupHeartbeat]

    def encode(self) -> bytes:
        return _HEADER.pack(self.number, self.is_response) + CommitNotices(self.rows).encode()

    @classmethod
    def decode(cls, data: memoryview) -> PairedRead:
        """Decode a request or response. Raises CorruptData if its length is wrong."""
        if len(data) < _HEADER.size:
            raise CorruptData(f"a message of paired reads has {len(data)} bytes")
        number, is_response = _HEADER.unpack_from(data)
        return cls(number, is_response, CommitNotices.decode(data[_HEADER.size :]).notices)


@dataclass(slots=True)
class PairedReads:
    """The paired reads of a node's replicas, as requester and as responder."""

    rounds: ReadRounds
    wake: Callable[[RaftGroup], None]
    on_follower_read: Callable[[RaftGroup], None]
    is_enabled: Callable[[], bool] = lambda: False  # whether all nodes understand the messages
    # The groups with reads in this turn, each with a node that all these reads must wait for anyway, or 0.
    due: dict[RaftGroup, int] = field(default_factory=dict)

    def requests(self) -> Iterator[tuple[int, PairedRead]]:
        """Begin a round for the due groups, and yield each node with its request. Wake the groups that cannot pair."""
        due, self.due = self.due, {}
        is_enabled, number = self.is_enabled(), self.rounds.next_number()
        by_node: dict[int, list[GroupHeartbeat]] = {}
        for group, awaited_node in due.items():
            raw = group.raw
            partners = self._partners(group, awaited_node) if is_enabled and group.reads_unsent else ()
            if not partners:
                self.wake(group)
                continue
            self.rounds.add(group, number, group.reads_unsent)
            group.reads_unsent = []
            term, commit = raw.term, raw.commit if raw.is_leader else 0
            for member in partners:
                row = GroupHeartbeat(group.id, group.generation, member, group.replica, term, commit)
                by_node.setdefault(group.nodes[member], []).append(row)
        for node, rows in by_node.items():
            yield node, PairedRead(number, False, rows)

    def _partners(self, group: RaftGroup, awaited_node: int) -> Sequence[int]:
        """Return the replicas to ask. Only the core's rounds grant leases, and survive the loss of any one member."""
        raw = group.raw
        if raw.promise_ms or (group.read_rounds and any(each.is_retried for each in group.read_rounds.values())):
            return ()
        partners = [member for member in raw.read_partners() if member in group.nodes]
        return [member for member in partners if group.nodes[member] == awaited_node] or partners

    def respond(self, node: int, request: PairedRead) -> PairedRead:
        """Confirm the terms of leaders on `node`, and give its followers the commit index."""
        rows = []
        for row in request.rows:
            group, index = self.rounds.timers.follower(node, row), 0
            if group is not None and group.raw.term == row.term:
                index = row.commit
                if not index and group.raw.is_leader and row.leader in group.raw.read_partners():
                    self.on_follower_read(group)
                    index = group.raw.commit
            rows.append(GroupHeartbeat(row.group, row.generation, row.leader, row.replica, row.term, index))
        return PairedRead(request.number, True, rows)

    def on_response(self, node: int, response: PairedRead) -> None:
        """Complete the rounds that a response confirms, and pass the others to the core."""
        context = self.rounds.context_of(response.number)
        for row in response.rows:
            group = self.rounds.timers.follower(node, row)
            if group is None or context not in group.read_rounds:
                continue
            if row.commit and group.raw.term == row.term and row.leader in group.raw.read_partners():
                self.rounds.on_confirmed(group, ReadState(row.commit, context))
            else:
                self.rounds.ask_core(group, context)
                self.wake(group)
