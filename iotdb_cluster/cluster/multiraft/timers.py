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
from collections.abc import Callable, Iterable, Iterator
from functools import partial

from iotdb_cluster.cluster.multiraft.group import RaftGroup
from iotdb_cluster.cluster.multiraft.heartbeats import (
    CoalescedHeartbeat,
    GroupHeartbeat,
    HeartbeatReceiver,
    HeartbeatResponse,
    HeartbeatSender,
)
from iotdb_cluster.raft import Message, MessageType, Role

HEARTBEATS_MISSED_MAX = 2  # ticks without a coalesced heartbeat or response before its groups are resumed
FIRST_RESPONSE_TICKS = 8  # the first response takes a round trip longer than that
IDLE_TICKS = 1  # ticks without a change before a group is quiesced
RECENTLY_ACTIVE_TICKS = 10  # a node counts as up for this long after its last message
REJECTED_TICKS = 5  # a group that a peer rejected uses ordinary heartbeats for this long


class _Peer:
    """The state of coalesced heartbeats between this node and one peer, in both directions."""

    __slots__ = (
        "heartbeat_tick",
        "heartbeats_alive",
        "held_response",
        "message_tick",
        "node",
        "receiver",
        "response_tick",
        "sender",
    )

    def __init__(self, node: int, session: int) -> None:
        self.node = node
        self.sender = HeartbeatSender(session)
        self.receiver = HeartbeatReceiver(session)
        self.message_tick = -HEARTBEATS_MISSED_MAX - 1  # tick of its last message of any kind
        self.response_tick = 0  # tick of its last response with an equal hash
        self.heartbeat_tick = 0  # tick of its last heartbeat with an equal hash
        self.heartbeats_alive = False  # whether that is recent enough to count
        self.held_response: HeartbeatResponse | None = None  # to that heartbeat; sent with this node's heartbeats

    def has_heartbeat_since(self, tick: int) -> bool:
        """Return whether the peer sent a heartbeat since `tick`, the tick in which a follower was last used.

        If so, that follower must reset its election timer.

        A heartbeat of the same tick may have arrived after that use, so it counts unless the peer is gone.
        """
        return self.heartbeat_tick > tick or (self.heartbeat_tick == tick and self.heartbeats_alive)


class Timers:
    """The election and heartbeat timers of all groups of a node.

    `step(group, message)` passes a heartbeat to a replica, and `due(group)` schedules the handling of its Ready.
    """

    def __init__(
        self,
        session: int,
        groups: dict[int, RaftGroup],
        step: Callable[[RaftGroup, Message], None],
        due: Callable[[RaftGroup], None],
    ) -> None:
        """Create timers for the driver's live `groups` dictionary. `session` is a random number for this process."""
        self.ticks = 0
        self._session = session
        self._groups = groups
        self._step = step
        self._due = due
        self._heap: list[tuple[int, int]] = []
        self._peers: dict[int, _Peer] = {}
        self._changed_tick = 0  # of the last change in any group

    @property
    def is_quiet(self) -> bool:
        """Whether no group has a running timer, or has changed since the previous tick."""
        return not self._heap and self.ticks - self._changed_tick > 1

    # --- the time of one group ----------------------------------------------------------------------------------------

    def start(self, group: RaftGroup) -> None:
        """Start the timers of a newly added group."""
        group.ticked = group.idle_since = self.ticks
        self.schedule(group)

    def remove(self, group: RaftGroup) -> None:
        """Take a removed group out of all coalesced heartbeats."""
        for node in list(group.quiesced_on):
            self._resume(group, node)
        if group.quiesced_by:
            self._peers[group.quiesced_by].receiver.reject(group.id)
            group.quiesced_by = 0

    def touch(self, group: RaftGroup) -> None:
        """Advance a group's core to the current tick. Call this before giving the core any other input."""
        now = self.ticks
        if group.ticked == now:
            return
        raw = group.raw
        peer = self._leader_peer(group)
        if peer is not None and peer.has_heartbeat_since(group.ticked):
            raw.leader_is_alive(peer.heartbeat_tick - group.ticked)
            group.ticked = peer.heartbeat_tick
        elif group.quiesced_on:
            for node, member in group.quiesced_on.items():
                follower = self._peers[node]
                if follower.response_tick >= group.ticked and follower.sender.is_confirmed(group.id):
                    raw.member_is_alive(member)
        count, group.ticked = now - group.ticked, now
        if count:
            raw.tick(count)
            if raw.has_output:
                self._due(group)

    def schedule(self, group: RaftGroup) -> None:
        """Put the group's deadline into the heap, unless an earlier one is there."""
        if self._needs_no_timer(group):
            group.deadline = 0
            return
        deadline = group.ticked + group.raw.ticks_left
        if not group.deadline or deadline < group.deadline:
            group.deadline = deadline
            heapq.heappush(self._heap, (deadline, group.id))

    def resume_if_changed(self, group: RaftGroup) -> None:
        """Resume a group if its core's state has changed. For a quiesced group, call this right after any input."""
        raw = group.raw
        state = (raw.term, raw.leader, raw.commit, raw.last_index)
        if state == group.state:
            return
        before, group.state = group.state, state
        group.idle_since = self._changed_tick = self.ticks
        for node in list(group.quiesced_on):
            self._resume(group, node)
        if before[:2] != state[:2]:
            group.deadline = 0  # the deadline belonged to the previous role
            if group.quiesced_by:
                self._peers[group.quiesced_by].receiver.reject(group.id)
                group.quiesced_by = 0

    def _leader_peer(self, group: RaftGroup) -> _Peer | None:
        """Return the peer whose coalesced heartbeats cover this follower, or None."""
        return self._peers[group.quiesced_by] if group.quiesced_by else None

    def _needs_no_timer(self, group: RaftGroup) -> bool:
        peer = self._leader_peer(group)
        if peer is not None:
            return peer.heartbeats_alive
        raw = group.raw
        if not raw.is_leader or raw.transferee or not raw.quiet:
            return False
        confirmed = sum(self._peers[node].sender.is_confirmed(group.id) for node in group.quiesced_on)
        return confirmed == raw.member_count - 1

    # --- ticks --------------------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Count one tick and fire the timers that are due."""
        self.ticks += 1
        now = self.ticks
        for peer in self._peers.values():
            if peer.heartbeats_alive and now - peer.heartbeat_tick > HEARTBEATS_MISSED_MAX:
                # The last heartbeat must count first: it may have arrived in the tick in which they stopped before.
                for follower in filter(None, map(self._groups.get, peer.receiver.accepted_groups())):
                    self.touch(follower)
                peer.heartbeats_alive = False
                self._restart_timers(peer.receiver.accepted_groups(), resumed=False)
            if peer.sender.quiesced and now - peer.response_tick > HEARTBEATS_MISSED_MAX:
                self._on_peer_lost(peer)
        heap = self._heap
        while heap and heap[0][0] <= now:
            deadline, group_id = heapq.heappop(heap)
            group = self._groups.get(group_id)
            if group is None or group.deadline != deadline:
                continue  # it has a newer deadline
            group.deadline = 0
            self.touch(group)
            self.resume_if_changed(group)
            self.schedule(group)
            self._due(group)

    def heartbeats(self) -> Iterator[tuple[int, CoalescedHeartbeat | HeartbeatResponse]]:
        """Yield the coalesced heartbeats and held responses of this tick, each with its target node."""
        for node, peer in self._peers.items():
            if (heartbeat := peer.sender.heartbeat()) is not None:
                yield node, heartbeat
            # It is repeated if the next heartbeat is late, so that responses are as regular as this node's ticks.
            if peer.held_response is not None and peer.heartbeats_alive and not peer.receiver.rejected:
                yield node, peer.held_response

    # --- as a leader --------------------------------------------------------------------------------------------------

    def try_coalesce(self, group: RaftGroup, node: int, heartbeat: Message) -> bool:
        """Return whether an ordinary heartbeat can be omitted. Quiesces the group towards the node if it is idle."""
        if heartbeat.context:
            return False  # it confirms reads, which a coalesced heartbeat cannot do
        if node in group.quiesced_on:
            return True
        match = group.raw.member_match(heartbeat.to)
        if match > group.matched.get(node, 0):
            group.matched[node] = match
            return True  # newly acknowledged entries are as good as a heartbeat and its response
        self.resume_if_changed(group)
        peer = self._peer(node)
        raw = group.raw
        is_idle = self.ticks - group.idle_since >= IDLE_TICKS and self.ticks >= group.rejected_until
        if (
            not is_idle
            or self.ticks - peer.message_tick > HEARTBEATS_MISSED_MAX
            or not raw.member_is_quiet(heartbeat.to)
        ):
            return False
        if not peer.sender.quiesced:
            peer.response_tick = self.ticks + FIRST_RESPONSE_TICKS + raw.delay_ticks
        peer.sender.quiesce(group.compact_heartbeat(heartbeat))
        group.quiesced_on[node] = heartbeat.to
        return True

    def record_activity(self, node: int) -> None:
        """Record that a message has arrived from a node."""
        self._peer(node).message_tick = self.ticks

    def is_recently_active(self, node: int) -> bool:
        peer = self._peers.get(node)
        return peer is not None and self.ticks - peer.message_tick <= RECENTLY_ACTIVE_TICKS

    def on_response(self, node: int, response: HeartbeatResponse) -> None:
        peer = self._peer(node)
        peer.message_tick = self.ticks
        equal, rejected = peer.sender.on_response(response)
        if equal:
            peer.response_tick = self.ticks
        for group_id in rejected:
            group = self._groups[group_id]
            group.rejected_until = self.ticks + REJECTED_TICKS
            self._resume(group, node)

    def _on_peer_lost(self, peer: _Peer) -> None:
        for group_id in list(peer.sender.quiesced):
            self._resume(self._groups[group_id], peer.node)
        peer.sender.reset()
        # quiesce nothing until the peer sends a message again
        peer.message_tick = self.ticks - HEARTBEATS_MISSED_MAX - 1

    def _resume(self, group: RaftGroup, node: int) -> None:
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

    def on_heartbeat(self, node: int, heartbeat: CoalescedHeartbeat) -> HeartbeatResponse | None:
        """Process a peer's coalesced heartbeat, and return the response to send now, if any.

        A response without news is held for this node's next heartbeat, which halves the frames of an idle cluster.
        """
        peer = self._peer(node)
        peer.message_tick = self.ticks
        response = peer.receiver.receive(heartbeat, partial(self._deliver_heartbeat, node), self._restart_timers)
        if response is None:
            return None
        is_first_of_tick = peer.heartbeat_tick != self.ticks  # a peer with shorter ticks needs more responses
        if response.equal:
            peer.heartbeat_tick = self.ticks
            peer.heartbeats_alive = True
        has_news = heartbeat.complete or heartbeat.quiesced or heartbeat.dropped or response.rejected
        peer.held_response = response if response.equal and not has_news and peer.sender.quiesced else None
        return None if peer.held_response is not None and is_first_of_tick else response

    def on_node_down(self, node: int) -> None:
        """Schedule early elections in the groups led by a node that has exited, except on replicas with a backlog."""
        peer = self._peers.get(node)
        if peer is not None and peer.heartbeats_alive:
            peer.heartbeats_alive = False
            self._restart_timers(peer.receiver.accepted_groups(), resumed=False)
        for group in list(self._groups.values()):
            raw = group.raw
            if raw.role is Role.FOLLOWER and raw.leader and group.nodes.get(raw.leader) == node:
                self.touch(group)
                raw.leader_is_gone(group.behind)
                self.schedule(group)

    def expect_election(self, group: RaftGroup) -> None:
        """Order the election timers of a group's followers, so that they do not split the vote."""
        self.touch(group)
        if group.raw.role is Role.FOLLOWER and group.raw.leader:
            group.raw.expect_election(group.behind)
            self.schedule(group)

    def update_commit(self, group: RaftGroup, beat: GroupHeartbeat) -> bool:
        """Pass a leader's commit index to the replica. Return False if it does not follow that leader in that term."""
        self.touch(group)
        if (group.raw.term, group.raw.leader) != (beat.term, beat.leader):
            return False
        group.raw.update_commit(beat.commit)
        self._due(group)
        return True

    def follower(self, node: int, beat: GroupHeartbeat) -> RaftGroup | None:
        """Return the group that a heartbeat addresses, if its target is here and its leader is on `node`."""
        group = self._groups.get(beat.group)
        if (
            group is None
            or (group.generation, group.replica) != (beat.generation, beat.replica)
            or group.nodes.get(beat.leader) != node
        ):
            return None
        return group

    def _deliver_heartbeat(self, node: int, beat: GroupHeartbeat) -> bool:
        group = self.follower(node, beat)
        if group is None:
            return False
        raw = group.raw
        if not self.update_commit(group, beat):  # otherwise the coalesced response is sufficient
            heartbeat = Message(MessageType.HEARTBEAT, beat.replica, beat.leader, beat.term, commit=beat.commit)
            self._step(group, heartbeat)
        follows = raw.role is Role.FOLLOWER and (raw.term, raw.leader) == (beat.term, beat.leader)
        if follows:
            self.resume_if_changed(group)  # notes the present state: from here on, any change resumes the group
            group.quiesced_by = node
        return follows

    def _restart_timers(self, groups: Iterable[int], *, resumed: bool = True) -> None:
        """Restart the timers of quiesced groups, counting election timeouts from the last coalesced heartbeat.

        Unless the leader has `resumed` them, the groups stay quiesced, because the next heartbeat may still arrive.
        """
        for group_id in groups:
            group = self._groups.get(group_id)
            if group is not None:
                self.touch(group)
                if resumed:
                    group.quiesced_by = 0
                self.schedule(group)
                self._due(group)
