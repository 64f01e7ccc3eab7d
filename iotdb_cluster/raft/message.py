"""The value types of the Raft core (entries, states, snapshots and messages), and its interface to the log.

A value must not be modified after it is handed over, because a message may share lists with the leader's log.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Final, NamedTuple, Protocol

from iotdb_cluster.common.errors import CorruptData, InvariantViolation, check

NO_NODE: Final = 0
NO_LIMIT: Final = (1 << 64) - 1
LOCAL_APPEND: Final = (1 << 64) - 1  # the replica's own log writer
LOCAL_APPLY: Final = (1 << 64) - 2  # the replica's own state machine
ENTRY_OVERHEAD_BYTES: Final = 16  # counted for each entry beside its payload, so that empty entries are not free


class Compacted(Exception):
    """The index is below the first one that the log still holds."""


class Unavailable(Exception):
    """The index is above the last one that the log holds."""


class EntriesLost(InvariantViolation):
    """The leader has committed entries that this replica had acknowledged, but its log does not have them."""


class NotInMemory(Exception):
    """The entries are being read from the disk; the log notifies its owner when they are there (`entries_read`)."""


class SnapshotNotReady(Exception):
    """No snapshot is available yet; the core retries later."""


class ProposalDropped(Exception):
    """The proposal was not accepted: no leader, no forwarding, a leadership transfer, or too much is uncommitted."""


class UnknownPeer(Exception):
    """A response from a replica outside the configuration, or a local message that came from a peer."""


class Role(IntEnum):
    """The Raft role of a replica."""

    FOLLOWER = 0
    CANDIDATE = 1
    LEADER = 2
    PRE_CANDIDATE = 3


class EntryType(IntEnum):
    """The type of a Raft log entry: a normal payload or a configuration change."""

    NORMAL = 0
    CONF_CHANGE_SINGLE = 1  # one change of one member
    CONF_CHANGE = 2  # any number of changes; with none it leaves a joint configuration


class MessageType(IntEnum):
    """The type of a Raft message. The numbers are sent over the wire, so add new ones only at the end."""

    HUP = 0
    BEAT = 1
    PROP = 2
    APP = 3
    APP_RESP = 4
    VOTE = 5
    VOTE_RESP = 6
    SNAP = 7
    HEARTBEAT = 8
    HEARTBEAT_RESP = 9
    UNREACHABLE = 10
    SNAP_STATUS = 11
    CHECK_QUORUM = 12
    TRANSFER_LEADER = 13
    TIMEOUT_NOW = 14
    READ_INDEX = 15
    READ_INDEX_RESP = 16
    PRE_VOTE = 17
    PRE_VOTE_RESP = 18
    STORAGE_APPEND = 19
    STORAGE_APPEND_RESP = 20
    STORAGE_APPLY = 21
    STORAGE_APPLY_RESP = 22
    FORGET_LEADER = 23


LOCAL_TYPES: Final = frozenset(  # no other replica sends these
    int(kind)
    for kind in (
        MessageType.HUP,
        MessageType.BEAT,
        MessageType.UNREACHABLE,
        MessageType.SNAP_STATUS,
        MessageType.CHECK_QUORUM,
        MessageType.STORAGE_APPEND,
        MessageType.STORAGE_APPEND_RESP,
        MessageType.STORAGE_APPLY,
        MessageType.STORAGE_APPLY_RESP,
        MessageType.FORGET_LEADER,
    )
)


class Entries:
    """A run of consecutive log entries as parallel lists, never modified: the i-th entry has index `first + i`."""

    __slots__ = ("_payload_bytes", "data", "first", "kinds", "terms")

    def __init__(self, first: int, terms: list[int], kinds: list[int], data: list[bytes]) -> None:
        self.first = first
        self.terms = terms
        self.kinds = kinds
        self.data = data
        self._payload_bytes = -1  # not counted yet

    def __len__(self) -> int:
        return len(self.terms)

    @property
    def last(self) -> int:
        """The index of the last entry, or `first - 1` if there is none."""
        return self.first + len(self.terms) - 1

    def slice(self, low: int, high: int) -> Entries:
        """Return the entries with log indexes [low, high), which must lie within this run."""
        first = self.first
        check(first <= low <= high <= first + len(self.terms), "slice [%d, %d) of entries from %d", low, high, first)
        if low == first and high == first + len(self.terms):
            return self
        a = low - first
        b = high - first
        return Entries(low, self.terms[a:b], self.kinds[a:b], self.data[a:b])

    def concat(self, other: Entries) -> Entries:
        """Return these entries followed by `other`, which must start at the next index."""
        if not other.terms:
            return self
        if not self.terms:
            return other
        check(other.first == self.first + len(self.terms), "entries from %d do not follow %d", other.first, self.last)
        return Entries(self.first, self.terms + other.terms, self.kinds + other.kinds, self.data + other.data)

    @property
    def payload_bytes(self) -> int:
        size = self._payload_bytes
        if size < 0:
            size = self._payload_bytes = sum(map(len, self.data))
        return size

    @property
    def byte_size(self) -> int:
        """The size that counts towards limits: the payloads plus `ENTRY_OVERHEAD_BYTES` per entry."""
        size = self._payload_bytes
        return (self.payload_bytes if size < 0 else size) + ENTRY_OVERHEAD_BYTES * len(self.data)

    def limit(self, bytes_max: int) -> Entries:
        """Return the longest prefix that fits in `bytes_max`, but at least one entry if there is any."""
        if len(self.terms) < 2 or self.byte_size <= bytes_max:
            return self
        total = count = 0
        for payload in self.data:
            total += len(payload) + ENTRY_OVERHEAD_BYTES
            if total > bytes_max and count:
                break
            count += 1
        return self.slice(self.first, self.first + count)

    def __eq__(self, other: object) -> bool:
        return (
            isinstance(other, Entries)
            and self.terms == other.terms
            and (self.first == other.first or not self.terms)
            and self.kinds == other.kinds
            and self.data == other.data
        )

    def __hash__(self) -> int:
        raise TypeError("entries are compared, not hashed")

    def __repr__(self) -> str:
        if not self.terms:
            return "Entries()"
        return (
            f"Entries({self.first}..{self.last}, terms {self.terms[0]}..{self.terms[-1]}, {self.payload_bytes} bytes)"
        )


NO_ENTRIES: Final = Entries(0, [], [], [])


class HardState(NamedTuple):
    """A replica's term, vote and commit index. It must be on disk before messages that depend on it are sent."""

    term: int = 0
    vote: int = NO_NODE
    commit: int = 0


@dataclass(frozen=True, slots=True)
class ConfState:
    """Members of a group as of an index; `voters_outgoing` is empty unless the configuration is joint."""

    voters: tuple[int, ...] = ()
    learners: tuple[int, ...] = ()
    voters_outgoing: tuple[int, ...] = ()
    learners_next: tuple[int, ...] = ()
    auto_leave: bool = False


@dataclass(frozen=True, slots=True)
class RaftSnapshot:
    """A snapshot of the state machine at (index, term). `data` is opaque; in production it names staged files."""

    index: int = 0
    term: int = 0
    conf_state: ConfState = field(default_factory=ConfState)
    data: bytes = b""


@dataclass(frozen=True, slots=True)
class ReadState:
    """A confirmed read index: the read requested with `context` may be served once `index` is applied.

    On a leader, the confirming majority elects no other leader for `promise_ms`, counted from the request.
    """

    index: int
    context: bytes
    promise_ms: int = 0


class ConfChangeType(IntEnum):
    ADD_NODE = 0
    REMOVE_NODE = 1
    UPDATE_NODE = 2
    ADD_LEARNER = 3


class ConfChangeTransition(IntEnum):
    """The way in which a configuration change uses joint consensus."""

    AUTO = 0  # simple if one voter changes, otherwise like JOINT_IMPLICIT
    JOINT_IMPLICIT = 1  # joint; the leader leaves it by itself
    JOINT_EXPLICIT = 2  # joint until the caller proposes an empty change


class ConfChangeSingle(NamedTuple):
    type: ConfChangeType
    node: int


@dataclass(frozen=True, slots=True)
class ConfChange:
    """Changes that take effect together when their entry is applied; an empty one leaves a joint configuration."""

    changes: tuple[ConfChangeSingle, ...] = ()
    transition: ConfChangeTransition = ConfChangeTransition.AUTO
    context: bytes = b""

    @property
    def leaves_joint(self) -> bool:
        return not self.changes and self.transition is ConfChangeTransition.AUTO

    @property
    def enters_joint(self) -> bool:
        return self.transition is not ConfChangeTransition.AUTO or len(self.changes) > 1

    @property
    def auto_leave(self) -> bool:
        return self.transition is not ConfChangeTransition.JOINT_EXPLICIT


_CONF_CHANGE_VERSION = 1
_CONF_CHANGE_HEAD = struct.Struct(">BBH")  # version, transition, number of changes
_CONF_CHANGE_PART = struct.Struct(">BQ")  # type, node


def encode_conf_change(change: ConfChange) -> bytes:
    """Encode a configuration change as an entry payload. Leaving a joint configuration without a context is empty."""
    if change.leaves_joint and not change.context:
        return b""
    parts = [_CONF_CHANGE_HEAD.pack(_CONF_CHANGE_VERSION, change.transition, len(change.changes))]
    parts.extend(_CONF_CHANGE_PART.pack(kind, node) for kind, node in change.changes)
    parts.append(change.context)
    return b"".join(parts)


def decode_conf_change(payload: bytes) -> ConfChange:
    """Decode a configuration change. Raises CorruptData if it is truncated or has an unknown version."""
    if not payload:
        return ConfChange()
    try:
        version, transition, count = _CONF_CHANGE_HEAD.unpack_from(payload)
        if version != _CONF_CHANGE_VERSION:
            raise CorruptData(
                f"a configuration entry has unsupported version {version} (supported: {_CONF_CHANGE_VERSION})"
            )
        offset = _CONF_CHANGE_HEAD.size
        changes = []
        for _ in range(count):
            kind, node = _CONF_CHANGE_PART.unpack_from(payload, offset)
            changes.append(ConfChangeSingle(ConfChangeType(kind), node))
            offset += _CONF_CHANGE_PART.size
        return ConfChange(tuple(changes), ConfChangeTransition(transition), bytes(payload[offset:]))
    except (struct.error, ValueError) as exception:
        raise CorruptData(f"a configuration entry of {len(payload)} bytes is corrupt: {exception}") from exception


@dataclass(slots=True)
class Message:
    """A Raft message, between replicas or local. Its type determines which fields are used.

    `source` and `to` are replica ids, or LOCAL_APPEND / LOCAL_APPLY. `term` 0 means that the message has no term. A
    message to one of the local targets carries `responses`: messages to deliver (to peers, or to the core itself) once
    its work is durable or applied. The `index` of a response to a heartbeat is a promise (`Config.promise_ms`).
    """

    type: MessageType
    to: int = NO_NODE
    source: int = NO_NODE
    term: int = 0
    log_term: int = 0
    index: int = 0
    commit: int = 0
    vote: int = 0
    reject: bool = False
    reject_hint: int = 0
    context: bytes = b""
    entries: Entries = NO_ENTRIES
    snapshot: RaftSnapshot | None = None
    responses: Sequence[Message] = ()


class LogView(Protocol):
    """The stable part of one replica's log, as the core reads it. Indexes count from 1."""

    def initial_state(self) -> tuple[HardState, ConfState]:
        """Return the stored hard state and configuration with which the replica starts."""

    def first_index(self) -> int:
        """Return the index of the first readable entry, which follows the latest compaction or installed snapshot."""

    def last_index(self) -> int:
        """Return the index of the last entry, or `first_index() - 1` if there is none."""

    def term(self, index: int) -> int:
        """Return the term of an entry from `first_index() - 1` on. Raises Compacted or Unavailable."""

    def entries(self, low: int, high: int, bytes_max: int) -> Entries:
        """Return entries [low, high), limited to `bytes_max` (see `Entries.byte_size`) but with at least one entry.

        Returns fewer if only some are in memory. Raises Compacted or NotInMemory.
        """

    def has_changes(self, low: int, high: int) -> bool:
        """Return whether an entry within [low, high) changes the configuration, without reading from disk."""

    def snapshot(self) -> RaftSnapshot:
        """Return a snapshot at an applied index that includes the newest member. Raises SnapshotNotReady.

        A member that is not in a snapshot's configuration rejects it.
        """
