"""Coalesced heartbeats: one per peer for all quiesced groups, and a hash that proves both ends mean the same ones.

A group is *quiesced* towards a peer when nothing happens in it. Once a tick the leader's node sends the peer one
heartbeat for all such groups. It names only those that were quiesced or resumed since the peer's last answer, and
carries a 64-bit hash over (group, generation, replica, term, commit) of all. The peer hands each newly named group to
its replica as an ordinary heartbeat. Its answer says whether the hashes are equal, and names the *rejected* groups:
their replica there does not, or no longer, follow the sender in that term. An equal hash is a heartbeat, and its
answer, for every other quiesced group. After an unequal one, or an answer of a peer that has restarted, the next
heartbeat is complete: it names all groups.

This module knows nothing of time, sockets or cores. Each start of a node is a *session* with a random number;
heartbeats are numbered within it, so that late and repeated ones change nothing.

Bytes of a heartbeat, big-endian: u64 session, u64 number, u8 complete, u64 hash, u32 count of quiesced, u32 count of
dropped; for each quiesced group u32 group, u32 generation, u64 replica, u64 leader's replica, u64 term, u64 commit; for
each dropped one u32 group. Of an answer: u64 session and u64 number of the heartbeat, u64 session of the answering
node, u8 equal, u32 count of rejected, and for each u32 group.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import NamedTuple

import mmh3

from iotdb_cluster.common.errors import CorruptData

_HEARTBEAT = struct.Struct(">QQBQII")
_QUIESCED = struct.Struct(">IIQQQQ")
_ANSWER = struct.Struct(">QQQBI")
_HASHED = struct.Struct(">IIQQQ")


class Quiesced(NamedTuple):
    """A heartbeat of one group to one member, as many groups share one message."""

    group: int
    generation: int
    replica: int
    leader: int
    term: int
    commit: int

    @property
    def hash(self) -> int:
        """Its part in the hash of all quiesced groups, which is the exclusive or of these."""
        packed = _HASHED.pack(self.group, self.generation, self.replica, self.term, self.commit)
        return int(mmh3.hash64(packed, signed=False)[0])


@dataclass(slots=True, frozen=True)
class Commits:
    """A turn's commit notices: a heartbeat without an answer for each group, to members that have the entries.

    Bytes: for each group the fields of `Quiesced`.
    """

    quiesced: tuple[Quiesced, ...]

    def encode(self) -> bytes:
        return b"".join([_QUIESCED.pack(*pair) for pair in self.quiesced])

    @classmethod
    def decode(cls, data: memoryview) -> Commits:
        """Raises CorruptData where the bytes are cut."""
        if len(data) % _QUIESCED.size:
            raise CorruptData(f"commit notices have {len(data)} bytes")
        return cls(tuple(map(Quiesced._make, _QUIESCED.iter_unpack(data))))


@dataclass(slots=True, frozen=True)
class CoalescedHeartbeat:
    session: int
    number: int
    complete: bool  # `quiesced` names all groups: forget what earlier ones named
    hash: int
    quiesced: tuple[Quiesced, ...]
    dropped: tuple[int, ...]  # groups that are quiesced no longer

    def encode(self) -> bytes:
        counts = len(self.quiesced), len(self.dropped)
        head = _HEARTBEAT.pack(self.session, self.number, self.complete, self.hash, *counts)
        named = b"".join(_QUIESCED.pack(*pair) for pair in self.quiesced)
        return head + named + struct.pack(f">{len(self.dropped)}I", *self.dropped)

    @classmethod
    def decode(cls, data: memoryview) -> CoalescedHeartbeat:
        """Raises CorruptData where the bytes are cut or too many."""
        if len(data) < _HEARTBEAT.size:
            raise CorruptData(f"a coalesced heartbeat has {len(data)} bytes")
        session, number, complete, total, quiesced, dropped = _HEARTBEAT.unpack_from(data)
        at = _HEARTBEAT.size + quiesced * _QUIESCED.size
        if len(data) != at + 4 * dropped:
            raise CorruptData(f"a coalesced heartbeat of {quiesced} and {dropped} groups has {len(data)} bytes")
        named = tuple(map(Quiesced._make, _QUIESCED.iter_unpack(data[_HEARTBEAT.size : at])))
        return cls(session, number, bool(complete), total, named, struct.unpack_from(f">{dropped}I", data, at))


@dataclass(slots=True, frozen=True)
class HeartbeatAnswer:
    session: int
    number: int
    own_session: int  # of the node that answers
    equal: bool
    rejected: tuple[int, ...]  # groups whose replica there does not follow the sender in the term it was told

    def encode(self) -> bytes:
        head = _ANSWER.pack(self.session, self.number, self.own_session, self.equal, len(self.rejected))
        return head + struct.pack(f">{len(self.rejected)}I", *self.rejected)

    @classmethod
    def decode(cls, data: memoryview) -> HeartbeatAnswer:
        """Raises CorruptData where the bytes are cut or too many."""
        if len(data) < _ANSWER.size:
            raise CorruptData(f"a response to a coalesced heartbeat has {len(data)} bytes")
        session, number, own_session, equal, count = _ANSWER.unpack_from(data)
        if len(data) != _ANSWER.size + 4 * count:
            raise CorruptData(f"a response that rejects {count} groups of a heartbeat has {len(data)} bytes")
        return cls(session, number, own_session, bool(equal), struct.unpack_from(f">{count}I", data, _ANSWER.size))


class HeartbeatSender:
    """The sending end towards one peer: the groups that are led here and quiesced towards it."""

    __slots__ = (
        "_complete",
        "_complete_number",
        "_dropped",
        "_hash",
        "_number",
        "_peer_session",
        "_session",
        "_unsettled",
        "pairs",
    )

    def __init__(self, session: int) -> None:
        self._session = session
        self._number = 0
        self._hash = 0
        self.pairs: dict[int, Quiesced] = {}  # by group: what the peer was told, or will be by the next heartbeat
        # Groups whose state no answer has confirmed yet: number of the first heartbeat that named them, 0 for none.
        self._unsettled: dict[int, int] = {}
        self._dropped: dict[int, int] = {}  # the same for groups that were resumed
        self._complete = True  # the next heartbeat names all groups
        self._complete_number = 0  # of the last one that did
        self._peer_session = 0

    def quiesce(self, pair: Quiesced) -> None:
        self._remove(pair.group)
        self.pairs[pair.group] = pair
        self._hash ^= pair.hash
        self._unsettled[pair.group] = 0
        self._dropped.pop(pair.group, None)

    def drop(self, group: int) -> None:
        """Resume a group: it has ordinary heartbeats again."""
        if self._remove(group):
            self._dropped[group] = 0

    def lost(self) -> None:
        """Resume all groups, as the peer does not answer; the next heartbeat is complete and replaces what it knows."""
        self.pairs, self._unsettled, self._dropped = {}, {}, {}
        self._hash = 0
        self._complete = True

    def _remove(self, group: int) -> bool:
        pair = self.pairs.pop(group, None)
        if pair is None:
            return False
        self._hash ^= pair.hash
        self._unsettled.pop(group, None)
        return True

    def settled(self, group: int) -> bool:
        """Whether the peer has confirmed the group in its present state."""
        return group in self.pairs and group not in self._unsettled

    def heartbeat(self) -> CoalescedHeartbeat | None:
        """The next heartbeat; None where no group is quiesced and the peer knows that."""
        if not self.pairs and not self._dropped:
            return None
        self._number += 1
        number, complete = self._number, self._complete
        if complete:
            self._complete, self._complete_number = False, number
            self._unsettled = dict.fromkeys(self.pairs, number)
        unsettled, dropped = self._unsettled, self._dropped
        for changes in (unsettled, dropped):
            for group, first in changes.items():
                if not first:
                    changes[group] = number
        named = tuple(self.pairs[group] for group in unsettled)
        return CoalescedHeartbeat(self._session, number, complete, self._hash, named, tuple(dropped))

    def answered(self, answer: HeartbeatAnswer) -> tuple[bool, tuple[int, ...]]:
        """Take an answer; returns whether it counts for all settled groups, and the groups it rejects, dropped here."""
        if answer.session != self._session or not self._complete_number <= answer.number <= self._number:
            return False, ()
        if answer.own_session != self._peer_session:
            known, self._peer_session = self._peer_session, answer.own_session
            if known:  # it has restarted, and knows nothing of these groups
                self._complete = True
                return False, ()
        if not answer.equal:
            self._complete = True
            return False, ()
        for changes in (self._unsettled, self._dropped):
            for group in [group for group, first in changes.items() if 0 < first <= answer.number]:
                del changes[group]
        rejected = tuple(group for group in answer.rejected if group in self.pairs)
        for group in rejected:
            self.drop(group)
        return True, rejected


class HeartbeatReceiver:
    """The receiving end: the quiesced groups that one peer says it leads."""

    __slots__ = ("_hash", "_number", "_own_session", "_session", "pairs", "rejected")

    def __init__(self, own_session: int) -> None:
        self._own_session = own_session
        self._session = 0
        self._number = 0
        self._hash = 0
        self.pairs: dict[int, Quiesced] = {}
        self.rejected: dict[int, None] = {}  # of these: the replica here does not follow the peer in that term

    def held(self) -> list[int]:
        """The groups for which the peer's heartbeats count."""
        return [group for group in self.pairs if group not in self.rejected]

    def take(
        self,
        heartbeat: CoalescedHeartbeat,
        deliver: Callable[[Quiesced], bool],
        released: Callable[[Iterable[int]], None],
    ) -> HeartbeatAnswer | None:
        """Take a heartbeat; returns the answer, None to a late or repeated one.

        `deliver(pair)` hands a newly quiesced group to its replica, and returns whether that follows the peer's in that
        term. `released(groups)` is called before, with the groups for which the peer's heartbeats no longer count.
        """
        if heartbeat.session != self._session:
            self._session, self._number = heartbeat.session, 0
            self._forget_all(released)
        if heartbeat.number <= self._number:
            return None
        self._number = heartbeat.number
        if heartbeat.complete:
            self._forget_all(released)
        gone = [group for group in heartbeat.dropped if group in self.pairs]
        released([group for group in gone if group not in self.rejected])
        for group in gone:
            self._forget(group)
        for pair in heartbeat.quiesced:
            self._forget(pair.group)
            self.pairs[pair.group] = pair
            self._hash ^= pair.hash
            if not deliver(pair):
                self.rejected[pair.group] = None
        return HeartbeatAnswer(
            heartbeat.session, heartbeat.number, self._own_session, self._hash == heartbeat.hash, tuple(self.rejected)
        )

    def reject(self, group: int) -> None:
        """Note that the replica here stopped following the peer; answers say so until the peer drops the group."""
        if group in self.pairs:
            self.rejected[group] = None

    def _forget(self, group: int) -> None:
        pair = self.pairs.pop(group, None)
        if pair is not None:
            self._hash ^= pair.hash
            self.rejected.pop(group, None)

    def _forget_all(self, released: Callable[[Iterable[int]], None]) -> None:
        released(self.held())
        self.pairs, self.rejected, self._hash = {}, {}, 0
