"""Timers of all groups of a node: a heap with one deadline per group, and coalesced heartbeats for quiesced groups.

Time is counted in ticks of the driver. A group's core is ticked only when it gets other input, or when one of its
timers is due (`RawNode.ticks_left`). A quiesced group (see `heartbeats`) has no deadline and costs nothing per tick. A
leader quiesces its group towards a member that has acknowledged the complete log, all of it committed; once that holds
for every member, the leader needs no timer. A follower needs none while coalesced heartbeats arrive from its leader's
node: its election timer runs from the last one. If heartbeats or responses stop, the affected groups get deadlines
again.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable
from functools import partial

from iotdb_cluster.cluster.multiraft.group import Group
from iotdb_cluster.cluster.multiraft.heartbeats import (
    CoalescedHeartbeat,
    HeartbeatAnswer,
    HeartbeatReceiver,
    HeartbeatSender,
    Quiesced,
)
from iotdb_cluster.raft import Message, MessageType, Role

HEARTBEATS_MISSED_MAX = 2  # ticks without a coalesced heartbeat or response before its groups are resumed
CALM_TICKS = 1  # ticks without a change before a group is quiesced
HEARD_TICKS = 10  # a node counts as up for this long after its last message
REJECTED_TICKS = 5  # a group that a peer rejected uses ordinary heartbeats for this long


class _Peer:
    """The state of coalesced heartbeats between this node and one peer, in both directions."""

    __slots__ = ("answered", "heard", "heard_heartbeat", "heartbeats_alive", "node", "receiver", "sender")

    def __init__(self, node: int, session: int) -> None:
        self.node = node
        self.sender = HeartbeatSender(session)
        self.receiver = HeartbeatReceiver(session)
        self.heard = -HEARTBEATS_MISSED_MAX - 1  # tick of its last message of any kind
        self.answered = 0  # tick of its last response with an equal hash
        self.heard_heartbeat = 0  # tick of its last heartbeat with an equal hash
        self.heartbeats_alive = False  # whether that is recent enough to count

    def has_heartbeat_since(self, tick: int) -> bool:
        """Return whether a follower that was last used in this tick must reset its election timer.

        A heartbeat of the same tick may have arrived after that use, so it counts unless the peer is gone.
        """
        return self.heard_heartbeat > tick or (self.heard_heartbeat == tick and self.heartbeats_alive)


class Timers:
    """The election and heartbeat timers of all groups of a node.

    `step(group, message)` passes a heartbeat to a replica, and `due(group)` schedules the handling of its Ready.
    """

    def __init__(
        self,
        session: int,
        groups: dict[int, Group],
        step: Callable[[Group, Message], None],
        due: Callable[[Group], None],
    ) -> None:
        """Create timers for the driver's live `groups` dictionary. `session` is a random number for this process."""
        self.ticks = 0
        self._session = session
        self._groups = groups
        self._step = step
        self._due = due
        self._heap: list[tuple[int, int]] = []
        self._peers: dict[int, _Peer] = {}

    # --- the time of one group ----------------------------------------------------------------------------------------

    def start(self, group: Group) -> None:
        """Start the timers of a newly added group."""
        group.ticked = group.calm_since = self.ticks
        self.schedule(group)

    def remove(self, group: Group) -> None:
        """Take a removed group out of all coalesced heartbeats."""
        for node in list(group.quiesced_on):
            self._resume(group, node)
        if group.quiesced_by:
            self._peers[group.quiesced_by].receiver.reject(group.id)
            group.quiesced_by = 0

    def touch(self, group: Group) -> None:
        """Advance a group's core to the current tick. Call this before giving the core any other input."""
        now = self.ticks
        if group.ticked == now:
            return
        raw = group.raw
        peer = self._leader_peer(group)
        if peer is not None and peer.has_heartbeat_since(group.ticked):
            raw.leader_is_alive(peer.heard_heartbeat - group.ticked)
            group.ticked = peer.heard_heartbeat
        elif group.quiesced_on:
            for node, member in group.quiesced_on.items():
                follower = self._peers[node]
                if follower.answered >= group.ticked and follower.sender.settled(group.id):
                    raw.member_is_alive(member)
        count, group.ticked = now - group.ticked, now
        if count:
            raw.tick(count)
            if raw.has_output:
                self._due(group)

    def schedule(self, group: Group) -> None:
        """Put the group's deadline into the heap, unless an earlier one is there."""
        if self._needs_no_timer(group):
            group.deadline = 0
            return
        deadline = group.ticked + group.raw.ticks_left
        if not group.deadline or deadline < group.deadline:
            group.deadline = deadline
            heapq.heappush(self._heap, (deadline, group.id))

    def changed(self, group: Group) -> None:
        """Resume a group if its core's state has changed. For a quiesced group, call this right after any input."""
        raw = group.raw
        state = (raw.term, raw.leader, raw.commit, raw.last_index)
        if state == group.state:
            return
        before, group.state = group.state, state
        group.calm_since = self.ticks
        for node in list(group.quiesced_on):
            self._resume(group, node)
        if before[:2] != state[:2]:
            group.deadline = 0  # the deadline belonged to the previous role
            if group.quiesced_by:
                self._peers[group.quiesced_by].receiver.reject(group.id)
                group.quiesced_by = 0

    def _leader_peer(self, group: Group) -> _Peer | None:
        """Return the peer whose coalesced heartbeats cover this follower, or None."""
        return self._peers[group.quiesced_by] if group.quiesced_by else None

    def _needs_no_timer(self, group: Group) -> bool:
        peer = self._leader_peer(group)
        if peer is not None:
            return peer.heartbeats_alive
        raw = group.raw
        if not raw.is_leader or raw.transferee or not raw.quiet:
            return False
        settled = sum(self._peers[node].sender.settled(group.id) for node in group.quiesced_on)
        return settled == raw.member_count - 1

    # --- ticks --------------------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Count one tick and fire the timers that are due."""
        self.ticks += 1
        now = self.ticks
        for peer in self._peers.values():
            if peer.heartbeats_alive and now - peer.heard_heartbeat > HEARTBEATS_MISSED_MAX:
                peer.heartbeats_alive = False
                self._restart_timers(peer.receiver.held(), resumed=False)
            if peer.sender.pairs and now - peer.answered > HEARTBEATS_MISSED_MAX:
                self._lost(peer)
        heap = self._heap
        while heap and heap[0][0] <= now:
            deadline, number = heapq.heappop(heap)
            group = self._groups.get(number)
            if group is None or group.deadline != deadline:
                continue  # it has a newer deadline
            group.deadline = 0
            self.touch(group)
            self.changed(group)
            self.schedule(group)
            self._due(group)

    def heartbeats(self) -> list[tuple[int, CoalescedHeartbeat]]:
        """Return (node, coalesced heartbeat) for each peer that needs one in this tick."""
        found = [(node, peer.sender.heartbeat()) for node, peer in self._peers.items()]
        return [(node, heartbeat) for node, heartbeat in found if heartbeat is not None]

    # --- as a leader --------------------------------------------------------------------------------------------------

    def coalesces(self, group: Group, node: int, heartbeat: Message) -> bool:
        """Return whether an ordinary heartbeat can be omitted. Quiesces the group towards the node if it is idle."""
        if heartbeat.context:
            return False  # it confirms reads, which a coalesced heartbeat cannot do
        if node in group.quiesced_on:
            return True
        match = group.raw.member_match(heartbeat.to)
        if match > group.matched.get(node, 0):
            group.matched[node] = match
            return True  # newly acknowledged entries are as good as a heartbeat and its response
        self.changed(group)
        peer = self._peer(node)
        raw = group.raw
        calm = self.ticks - group.calm_since >= CALM_TICKS and self.ticks >= group.rejected_until
        if not calm or self.ticks - peer.heard > HEARTBEATS_MISSED_MAX or not raw.member_is_quiet(heartbeat.to):
            return False
        if not peer.sender.pairs:
            peer.answered = self.ticks + HEARTBEATS_MISSED_MAX  # time for the first response
        peer.sender.quiesce(group.pair(heartbeat))
        group.quiesced_on[node] = heartbeat.to
        return True

    def heard(self, node: int) -> None:
        """Record that a message has arrived from a node."""
        self._peer(node).heard = self.ticks

    def heard_lately(self, node: int) -> bool:
        peer = self._peers.get(node)
        return peer is not None and self.ticks - peer.heard <= HEARD_TICKS

    def answered(self, node: int, answer: HeartbeatAnswer) -> None:
        peer = self._peer(node)
        peer.heard = self.ticks
        equal, rejected = peer.sender.answered(answer)
        if equal:
            peer.answered = self.ticks
        for number in rejected:
            group = self._groups[number]
            group.rejected_until = self.ticks + REJECTED_TICKS
            self._resume(group, node)

    def _lost(self, peer: _Peer) -> None:
        for number in list(peer.sender.pairs):
            self._resume(self._groups[number], peer.node)
        peer.sender.lost()
        peer.heard = self.ticks - HEARTBEATS_MISSED_MAX - 1  # quiesce nothing until the peer sends a message again

    def _resume(self, group: Group, node: int) -> None:
        self.touch(group)
        group.quiesced_on.pop(node, None)
        self._peers[node].sender.drop(group.id)
        self.schedule(group)
        self._due(group)

    def _peer(self, node: int) -> _Peer:
        peer = self._peers.get(node)
        if peer is None:
            peer = self._peers[node] = _Peer(node, self._session)
        return peer

    # --- as a follower ------------------------------------------------------------------------------------------------

    def heard_heartbeat(self, node: int, heartbeat: CoalescedHeartbeat) -> HeartbeatAnswer | None:
        """Process a peer's coalesced heartbeat, and return the response to send, if any."""
        peer = self._peer(node)
        peer.heard = self.ticks
        answer = peer.receiver.take(heartbeat, partial(self._heartbeat, node), self._restart_timers)
        if answer is not None and answer.equal:
            peer.heard_heartbeat = self.ticks
            peer.heartbeats_alive = True
        return answer

    def gone(self, node: int) -> None:
        """Schedule early elections in the groups led by a node that has exited, except on replicas with a backlog."""
        peer = self._peers.get(node)
        if peer is not None and peer.heartbeats_alive:
            peer.heartbeats_alive = False
            self._restart_timers(peer.receiver.held(), resumed=False)
        for group in list(self._groups.values()):
            raw = group.raw
            if raw.role is Role.FOLLOWER and raw.leader and group.nodes.get(raw.leader) == node:
                self.touch(group)
                raw.leader_is_gone(group.behind)
                self.schedule(group)

    def expect_election(self, group: Group) -> None:
        """Order the election timers of a group's followers, so that they do not split the vote."""
        self.touch(group)
        if group.raw.role is Role.FOLLOWER and group.raw.leader:
            group.raw.expect_election(group.behind)
            self.schedule(group)

    def commit_known(self, group: Group, pair: Quiesced) -> bool:
        """Pass a leader's commit index to the replica. Return False if it does not follow that leader in that term."""
        self.touch(group)
        if (group.raw.term, group.raw.leader) != (pair.term, pair.leader):
            return False
        group.raw.commit_known(pair.commit)
        self._due(group)
        return True

    def follower(self, node: int, pair: Quiesced) -> Group | None:
        """Return the group that a heartbeat addresses, if its target is here and its leader is on `node`."""
        group = self._groups.get(pair.group)
        if (
            group is None
            or (group.generation, group.replica) != (pair.generation, pair.replica)
            or group.nodes.get(pair.leader) != node
        ):
            return None
        return group

    def _heartbeat(self, node: int, pair: Quiesced) -> bool:
        group = self.follower(node, pair)
        if group is None:
            return False
        raw = group.raw
        if not self.commit_known(group, pair):  # otherwise the coalesced response is sufficient
            heartbeat = Message(MessageType.HEARTBEAT, pair.replica, pair.leader, pair.term, commit=pair.commit)
            self._step(group, heartbeat)
        follows = raw.role is Role.FOLLOWER and (raw.term, raw.leader) == (pair.term, pair.leader)
        if follows:
            self.changed(group)  # notes the present state: from here on, any change resumes the group
            group.quiesced_by = node
        return follows

    def _restart_timers(self, groups: Iterable[int], *, resumed: bool = True) -> None:
        """Give groups deadlines again; election timers run from the last coalesced heartbeat.

        Unless the leader has `resumed` them, the groups stay quiesced, because the next heartbeat may still arrive.
        """
        for number in groups:
            group = self._groups.get(number)
            if group is not None:
                self.touch(group)
                if resumed:
                    group.quiesced_by = 0
                self.schedule(group)
                self._due(group)
