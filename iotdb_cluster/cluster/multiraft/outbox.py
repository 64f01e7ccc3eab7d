"""Batches one turn's Raft messages by peer and connection, and decodes such batches.

A batch, big-endian: u8 version (4), u32 node and u64 incarnation of the sender, then for each message u32 group, u32
generation, u64 target replica, u32 length, and the message as `raft.wire` encodes it. Replica 0 addresses the node
itself, and the group field then holds the message kind: a coalesced heartbeat (0), its response (1) or commit notices
(2), see `heartbeats`; entries (3) or acknowledgements (4) of the fast path, see `fast_path`; since level 12,
`paired_reads` (5). The receiver drops messages for replicas that it does not have, and batches from an unknown
incarnation.

The incarnation is followed by the u64 token of the sender's start and the u64 number of a batch that its
log has synced. That batch is at least as new as all that the messages vouch for.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from enum import Enum
from typing import NamedTuple

from iotdb_cluster.cluster.multiraft.fast_path import TARGET_REPLICA, AckRow, Acks, AppendRow, Appends
from iotdb_cluster.cluster.multiraft.group import RaftGroup
from iotdb_cluster.cluster.multiraft.heartbeats import (
    CoalescedHeartbeat,
    CommitNotices,
    GroupHeartbeat,
    HeartbeatResponse,
)
from iotdb_cluster.cluster.multiraft.paired_reads import PairedRead
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.raft import Message, decode_message, encode_message

VERSION = 4
# A message that concerns many groups.
type NodeMessage = CoalescedHeartbeat | HeartbeatResponse | CommitNotices | Appends | Acks | PairedRead
_HEADER = struct.Struct(">BIQ")
_PROGRESS = struct.Struct(">QQ")
_MESSAGE = struct.Struct(">IIQI")
_NODE_MESSAGES: dict[int, type[NodeMessage]] = {
    0: CoalescedHeartbeat,
    1: HeartbeatResponse,
    2: CommitNotices,
    3: Appends,
    4: Acks,
    5: PairedRead,
}
_KIND_NUMBERS = {kind: number for number, kind in _NODE_MESSAGES.items()}


class Channel(Enum):
    """A kind of traffic between nodes. Each has its own connection, so that none delays another."""

    META = "meta"
    META_HEARTBEAT = "meta heartbeat"
    DATA = "data"
    DATA_HEARTBEAT = "data heartbeat"
    SNAPSHOT = "snapshot"  # carries calls only, to the data port
    PING = "ping"  # like SNAPSHOT

    __hash__ = object.__hash__  # Enum's hash is slow Python code, and every message looks up its channel


class RaftEnvelope(NamedTuple):
    """A received Raft message with its target group and replica. Replica 0 addresses the node itself."""

    group: int
    generation: int
    replica: int
    message: Message | NodeMessage


class _PendingRows:
    """One turn's fast-path appends, acknowledgements and commit notices for one connection."""

    __slots__ = ("acks", "commits", "groups", "payloads", "rows")

    def __init__(self) -> None:
        self.rows: list[AppendRow] = []
        self.payloads: list[bytes] = []
        self.groups: list[RaftGroup] = []  # the group of each row
        self.acks: list[AckRow] = []
        self.commits: list[GroupHeartbeat] = []


class PeerOutbox:
    """A buffer of one turn's messages by peer and connection. `flush` calls `send(node, channel, batch)` for each.

    `send` returns whether the connection took the batch.
    """

    def __init__(
        self,
        node: int,
        incarnation: int,
        send: Callable[[int, Channel, bytes], bool],
        progress: Callable[[], tuple[int, int]],
    ) -> None:
        self._header = _HEADER.pack(VERSION, node, incarnation)
        self._progress = progress
        self._send = send
        self._parts: dict[tuple[int, Channel], list[bytes]] = {}
        self._unordered: dict[int, list[bytes]] = {}  # by node: its batch in `_parts` for a heartbeat connection
        self._entries: dict[tuple[int, Channel], list[tuple[RaftGroup, int]]] = {}  # members to which entries go
        # By node id, which is negated for the meta group's traffic.
        self._pending: dict[int, _PendingRows] = {}

    def post(self, node: int, group: RaftGroup, message: Message, unordered: bool) -> None:
        """Queue a Raft message for a peer.

        `unordered` marks heartbeats and read-index messages, which share one batch per node across all groups.
        """
        if unordered:
            parts = self._unordered_to(node, Channel.DATA_HEARTBEAT if group.id else Channel.META_HEARTBEAT)
        else:
            channel = Channel.DATA if group.id else Channel.META
            pending = self._pending.get(node if group.id else -node)
            if pending is not None and pending.rows:
                self._add_entries(node, channel, pending)  # keep the order: these were appended before
            parts = self._parts.setdefault((node, channel), [self._header])
            if message.entries.terms:
                self._entries.setdefault((node, channel), []).append((group, message.to))
        data = encode_message(message)
        parts.append(_MESSAGE.pack(group.id, group.generation, message.to, len(data)))
        parts.append(data)

    def _unordered_to(self, node: int, channel: Channel) -> list[bytes]:
        """Return this turn's heartbeat batch for a node, starting it on `channel` if there is none yet."""
        parts = self._unordered.get(node)
        if parts is None:
            parts = self._unordered[node] = self._parts[node, channel] = [self._header]
        return parts

    def send(self, node: int, message: NodeMessage) -> None:
        """Queue a coalesced heartbeat, a paired read or a response to either on a heartbeat connection."""
        _add(self._unordered_to(node, Channel.DATA_HEARTBEAT), message)

    def committed(self, node: int, group: RaftGroup, notice: GroupHeartbeat) -> None:
        """Queue a commit notice for a member, to be sent after this turn's entries."""
        self._pending_for(node, group).commits.append(notice)

    def append(self, node: int, group: RaftGroup, row: AppendRow, payload: bytes) -> None:
        """Send a member a single entry."""
        pending = self._pending_for(node, group)
        pending.rows.append(row)
        pending.payloads.append(payload)
        pending.groups.append(group)

    def acknowledge(self, node: int, group: RaftGroup, row: AckRow) -> None:
        """Acknowledge a single entry to its leader."""
        self._pending_for(node, group).acks.append(row)

    def _pending_for(self, node: int, group: RaftGroup) -> _PendingRows:
        key = node if group.id else -node
        pending = self._pending.get(key)
        if pending is None:
            pending = self._pending[key] = _PendingRows()
        return pending

    def _add(self, node: int, channel: Channel, message: NodeMessage) -> None:
        _add(self._parts.setdefault((node, channel), [self._header]), message)

    def _add_entries(self, node: int, channel: Channel, pending: _PendingRows) -> None:
        members = [(group, row[TARGET_REPLICA]) for group, row in zip(pending.groups, pending.rows, strict=True)]
        self._entries.setdefault((node, channel), []).extend(members)
        pieces = Appends(pending.rows, pending.payloads).parts()
        header = _MESSAGE.pack(_KIND_NUMBERS[Appends], 0, 0, sum(map(len, pieces)))
        self._parts.setdefault((node, channel), [self._header]).extend((header, *pieces))
        pending.rows, pending.payloads, pending.groups = [], [], []

    def flush(self) -> list[tuple[RaftGroup, int]]:
        """Send all queued messages. Return (group, member) for each member whose log entries were dropped."""
        by_node, self._pending = self._pending, {}
        for key, pending in by_node.items():
            node, channel = abs(key), Channel.DATA if key > 0 else Channel.META
            if pending.rows:
                self._add_entries(node, channel, pending)
            if pending.acks:
                self._add(node, channel, Acks(pending.acks))
            if pending.commits:
                self._add(node, channel, CommitNotices(tuple(pending.commits)))
        lost: list[tuple[RaftGroup, int]] = []
        if self._parts:
            batches, self._parts, self._unordered = self._parts, {}, {}
            entries, self._entries = self._entries, {}
            header = self._header + _PROGRESS.pack(*self._progress())
            for (node, channel), parts in batches.items():
                parts[0] = header
                if not self._send(node, channel, b"".join(parts)):
                    lost += entries.get((node, channel), ())
        return lost


def _add(parts: list[bytes], message: NodeMessage) -> None:
    data = message.encode()
    parts.append(_MESSAGE.pack(_KIND_NUMBERS[type(message)], 0, 0, len(data)))
    parts.append(data)


def read_batch(batch: bytes | memoryview) -> tuple[int, int, Iterator[RaftEnvelope]]:
    """Decode a batch of Raft messages into (sending node, its incarnation, messages).

    Raises CorruptData if it is truncated or has an unknown version.
    """
    view = memoryview(batch)
    if len(view) < _HEADER.size:
        raise CorruptData(f"a batch of Raft messages has {len(view)} bytes")
    version, node, incarnation = _HEADER.unpack_from(view)
    if version != VERSION:
        raise CorruptData(f"a batch of Raft messages has unsupported version {version} (supported: {VERSION})")
    offset = _HEADER.size + _PROGRESS.size
    if len(view) < offset:
        raise CorruptData(f"a batch of Raft messages has {len(view)} bytes")
    return node, incarnation, _decode_messages(view, offset)


def read_progress(batch: memoryview) -> tuple[int, int] | None:
    """Return the sender's start token and log batch number from a batch of Raft messages, if it has them."""
    if len(batch) < _HEADER.size + _PROGRESS.size or batch[0] != VERSION:
        return None
    token, sequence = _PROGRESS.unpack_from(batch, _HEADER.size)
    return token, sequence


def _decode_messages(view: memoryview, offset: int) -> Iterator[RaftEnvelope]:
    while offset < len(view):
        if offset + _MESSAGE.size > len(view):
            raise CorruptData("a batch of Raft messages is truncated within a header")
        group, generation, replica, length = _MESSAGE.unpack_from(view, offset)
        offset += _MESSAGE.size
        if offset + length > len(view):
            raise CorruptData(f"a batch of Raft messages is truncated within a message of {length} bytes")
        yield RaftEnvelope(group, generation, replica, _decode_body(group, replica, view[offset : offset + length]))
        offset += length


def _decode_body(group: int, replica: int, data: memoryview) -> Message | NodeMessage:
    if replica:
        return decode_message(data)
    kind = _NODE_MESSAGES.get(group)
    if kind is None:
        raise CorruptData(f"a batch of Raft messages has a node message of unknown kind {group}")
    return kind.decode(data)
