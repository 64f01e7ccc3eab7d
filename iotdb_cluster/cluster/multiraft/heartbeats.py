"""Coalesced heartbeats: one per peer for all quiesced groups, with a hash that proves both ends agree on the groups.

A group is *quiesced* towards a peer while it is idle. Once per tick, the leader's node sends the peer one heartbeat for
all such groups. It lists only the groups that were quiesced or resumed since the peer's last response, and carries a
64-bit hash over (group, generation, replica, term, commit) of all of them. The peer passes each newly listed group to
its replica as an ordinary heartbeat. The response reports whether the hashes are equal, and lists the *rejected*
groups, whose replica does not follow the sender in that term. An equal hash counts as a heartbeat and its response for
every other quiesced group. After a mismatch or a restart of the peer, the next heartbeat is complete: it lists all
groups.

This module is independent of time, sockets and Raft cores. Each start of a node is a *session* with a random number.
Heartbeats are numbered within a session, so that late and duplicate ones have no effect.

A heartbeat, big-endian: u64 session, u64 number, u8 complete, u64 hash, u32 count of quiesced, u32 count of dropped;
for each quiesced group u32 group, u32 generation, u64 replica, u64 leader's replica, u64 term, u64 commit; for each
dropped one u32 group. A response: u64 session and u64 number of the heartbeat, u64 session of the responding node, u8
equal, u32 count of rejected, and for each u32 group.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Sequence
from itertools import starmap
from typing import NamedTuple

import mmh3
import msgspec

from iotdb_cluster.common.errors import CorruptData

_HEARTBEAT = struct.Struct(">QQBQII")
_QUIESCED = struct.Struct(">IIQQQQ")
_RESPONSE = struct.Struct(">QQQBI")
_HASHED = struct.Struct(">IIQQQ")


class GroupHeartbeat(NamedTuple):
    """One group's heartbeat to one member, in the compact form that is batched across groups."""

    group: int
    generation: int
    replica: int
    leader: int
    term: int
    commit: int

    @property
    def hash(self) -> int:
        """This heartbeat's hash. The hash of all quiesced groups is the XOR of these values."""
        packed = _HASHED.pack(self.group, self.generation, self.replica, self.term, self.commit)
        return int(mmh3.hash64(packed, signed=False)[0])


class CommitNotices(msgspec.Struct, frozen=True):
    """A batch of commit notices: one-way heartbeats to members that already have the committed entries.

    The encoding is the fields of a `GroupHeartbeat` for each group.
    """

    notices: Sequence[GroupHeartbeat]

    def encode(self) -> bytes:
        return b"".join(starmap(_QUIESCED.pack, self.notices))

    @classmethod
    def decode(cls, data: memoryview) -> CommitNotices:
        """Decode a batch of commit notices. Raises CorruptData if it is truncated."""
        if len(data) % _QUIESCED.size:
            raise CorruptData(f"commit notices have {len(data)} bytes")
        return cls(tuple(map(GroupHeartbeat._make, _QUIESCED.iter_unpack(data))))


class CoalescedHeartbeat(msgspec.Struct, frozen=True):
    """One node's heartbeat to a peer for all quiesced groups, with the changes to that set."""

    session: int
    number: int
    complete: bool  # `quiesced` lists all groups and replaces earlier lists
    hash: int
    quiesced: tuple[GroupHeartbeat, ...]
    dropped: tuple[int, ...]  # groups that are no longer quiesced

    def encode(self) -> bytes:
        counts = len(self.quiesced), len(self.dropped)
        header = _HEARTBEAT.pack(self.session, self.number, self.complete, self.hash, *counts)
        if not any(counts):
            return header
        named = b"".join(_QUIESCED.pack(*beat) for beat in self.quiesced)
        return header + named + struct.pack(f">{len(self.dropped)}I", *self.dropped)

    @classmethod
    def decode(cls, data: memoryview) -> CoalescedHeartbeat:
        """Decode a coalesced heartbeat. Raises CorruptData if its length is wrong."""
        if len(data) < _HEARTBEAT.size:
            raise CorruptData(f"a coalesced heartbeat has {len(data)} bytes")
        session, number, complete, combined_hash, quiesced, dropped = _HEARTBEAT.unpack_from(data)
        offset = _HEARTBEAT.size + quiesced * _QUIESCED.size
        if len(data) != offset + 4 * dropped:
            raise CorruptData(f"a coalesced heartbeat of {quiesced} and {dropped} groups has {len(data)} bytes")
        if not quiesced and not dropped:
            return cls(session, number, bool(complete), combined_hash, (), ())
        named = tuple(map(GroupHeartbeat._make, _QUIESCED.iter_unpack(data[_HEARTBEAT.size : offset])))
        return cls(
            session, number, bool(complete), combined_hash, named, struct.unpack_from(f">{dropped}I", data, offset)
        )


class HeartbeatResponse(msgspec.Struct, frozen=True):
    """The response to a coalesced heartbeat. `equal` reports whether both nodes computed the same hash."""

    session: int
    number: int
    own_session: int  # the responding node's session
    equal: bool
    rejected: tuple[int, ...]  # groups whose replica does not follow the sender in the heartbeat's term

    def encode(self) -> bytes:
        header = _RESPONSE.pack(self.session, self.number, self.own_session, self.equal, len(self.rejected))
        return header + struct.pack(f">{len(self.rejected)}I", *self.rejected)

    @classmethod
    def decode(cls, data: memoryview) -> HeartbeatResponse:
        """Decode a heartbeat response. Raises CorruptData if its length is wrong."""
        if len(data) < _RESPONSE.size:
            raise CorruptData(f"a response to a coalesced heartbeat has {len(data)} bytes")
        session, number, own_session, equal, count = _RESPONSE.unpack_from(data)
        if len(data) != _RESPONSE.size + 4 * count:
            raise CorruptData(f"a response that rejects {count} groups of a heartbeat has {len(data)} bytes")
        return cls(session, number, own_session, bool(equal), struct.unpack_from(f">{count}I", data, _RESPONSE.size))


class HeartbeatSender:
    """The sender of coalesced heartbeats to one peer. It tracks the groups that are quiesced towards that peer."""

    __slots__ = (
        "_complete",
        "_complete_number",
        "_dropped",
        "_hash",
        "_number",
        "_peer_session",
        "_session",
        "_unconfirmed",
        "quiesced",
    )

    def __init__(self, session: int) -> None:
        self._session = session
        self._number = 0
        self._hash = 0
        self.quiesced: dict[int, GroupHeartbeat] = {}  # by group: already sent, or due in the next heartbeat
        # Groups whose state no response has confirmed yet: number of the first heartbeat that named them, 0 for none.
        self._unconfirmed: dict[int, int] = {}
        self._dropped: dict[int, int] = {}  # the same for groups that were resumed
        self._complete = True  # the next heartbeat names all groups
        self._complete_number = 0  # number of the last complete heartbeat
        self._peer_session = 0

    def quiesce(self, beat: GroupHeartbeat) -> None:
        self._remove(beat.group)
        self.quiesced[beat.group] = beat
        self._hash ^= beat.hash
        self._unconfirmed[beat.group] = 0
        self._dropped.pop(beat.group, None)

    def drop(self, group: int) -> None:
        """Resume a group: it has ordinary heartbeats again."""
        if self._remove(group):
            self._dropped[group] = 0

    def reset(self) -> None:
        """Resume all groups because the peer is unresponsive, and make the next heartbeat a complete one."""
        self.quiesced, self._unconfirmed, self._dropped = {}, {}, {}
        self._hash = 0
        self._complete = True

    def _remove(self, group: int) -> bool:
        beat = self.quiesced.pop(group, None)
        if beat is None:
            return False
        self._hash ^= beat.hash
        self._unconfirmed.pop(group, None)
        return True

    def is_confirmed(self, group: int) -> bool:
        """Return whether the peer has confirmed the group's current state."""
        return group in self.quiesced and group not in self._unconfirmed

    def heartbeat(self) -> CoalescedHeartbeat | None:
        """Build the next heartbeat, or return None if no group is quiesced and there are no changes to report."""
        if not self.quiesced and not self._dropped:
            return None
        self._number += 1
        number, complete = self._number, self._complete
        if complete:
            self._complete, self._complete_number = False, number
            self._unconfirmed = dict.fromkeys(self.quiesced, number)
        unconfirmed, dropped = self._unconfirmed, self._dropped
        for changes in (unconfirmed, dropped):
            for group, first in changes.items():
                if not first:
                    changes[group] = number
        named = tuple(self.quiesced[group] for group in unconfirmed)
        return CoalescedHeartbeat(self._session, number, complete, self._hash, named, tuple(dropped))

    def on_response(self, response: HeartbeatResponse) -> tuple[bool, tuple[int, ...]]:
        """Process a heartbeat response, and resume the groups that it rejects.

        Returns whether the response counts for all confirmed groups, and the rejected groups.
        """
        if response.session != self._session or not self._complete_number <= response.number <= self._number:
            return False, ()
        if response.own_session != self._peer_session:
            previous_session, self._peer_session = self._peer_session, response.own_session
            if previous_session:  # the peer has restarted and lost its list of groups
                self._complete = True
                return False, ()
        if not response.equal:
            self._complete = True
            return False, ()
        if not (self._unconfirmed or self._dropped or response.rejected):
            return True, ()
        for changes in (self._unconfirmed, self._dropped):
            for group in [group for group, first in changes.items() if 0 < first <= response.number]:
                del changes[group]
        rejected = tuple(group for group in response.rejected if group in self.quiesced)
        for group in rejected:
            self.drop(group)
        return True, rejected


class HeartbeatReceiver:
    """The receiver of one peer's coalesced heartbeats. It tracks the quiesced groups that the peer leads."""

    __slots__ = ("_hash", "_number", "_own_session", "_session", "quiesced", "rejected")

    def __init__(self, own_session: int) -> None:
        self._own_session = own_session
        self._session = 0
        self._number = 0
        self._hash = 0
        self.quiesced: dict[int, GroupHeartbeat] = {}
        self.rejected: dict[int, None] = {}  # groups whose local replica does not follow the peer in that term

    def accepted_groups(self) -> list[int]:
        """Return the quiesced groups whose local replicas accept the peer as their leader."""
        return [group for group in self.quiesced if group not in self.rejected]

    def receive(
        self,
        heartbeat: CoalescedHeartbeat,
        deliver: Callable[[GroupHeartbeat], bool],
        released: Callable[[Iterable[int]], None],
    ) -> HeartbeatResponse | None:
        """Process a coalesced heartbeat. Return the response, or None if the heartbeat is late or a duplicate.

        `deliver` passes the heartbeat of a newly quiesced group to its replica, and returns whether the replica follows
        the peer in that term. Before that, `released` is called with the groups that the peer's heartbeats no longer
        cover.
        """
        if heartbeat.session != self._session:
            self._session, self._number = heartbeat.session, 0
            self._forget_all(released)
        if heartbeat.number <= self._number:
            return None
        self._number = heartbeat.number
        if heartbeat.complete:
            self._forget_all(released)
        if heartbeat.dropped:
            resumed = [group for group in heartbeat.dropped if group in self.quiesced]
            released([group for group in resumed if group not in self.rejected])
            for group in resumed:
                self._forget(group)
        for beat in heartbeat.quiesced:
            self._forget(beat.group)
            self.quiesced[beat.group] = beat
            self._hash ^= beat.hash
            if not deliver(beat):
                self.rejected[beat.group] = None
        return HeartbeatResponse(
            heartbeat.session, heartbeat.number, self._own_session, self._hash == heartbeat.hash, tuple(self.rejected)
        )

    def reject(self, group: int) -> None:
        """Report in all responses, until the peer drops the group, that the local replica no longer follows it."""
        if group in self.quiesced:
            self.rejected[group] = None

    def _forget(self, group: int) -> None:
        beat = self.quiesced.pop(group, None)
        if beat is not None:
            self._hash ^= beat.hash
            self.rejected.pop(group, None)

    def _forget_all(self, released: Callable[[Iterable[int]], None]) -> None:
        released(self.accepted_groups())
        self.quiesced, self.rejected, self._hash = {}, {}, 0
