"""The wire encoding of Raft messages.

Layout, big-endian. Header: u8 version (1), u8 type, u8 flags, u64 to, u64 source, u64 term, u64 log_term, u64 index,
u64 commit, u64 vote, u64 reject_hint, u32 context bytes, u32 entries. Flags: 1 rejected, 2 has a snapshot. Then the
context, the entries if there are any (u64 first index; all terms u64; all kinds u8; all payload lengths u32; the
payloads), and the snapshot (u64 index, u64 term, u8 auto_leave, four id lists as u16 count and u64 each: voters,
learners, outgoing voters, next learners; u32 length and the data). Nothing may follow. Messages with responses stay
inside a process and have no encoding.
"""

from __future__ import annotations

import struct
from itertools import accumulate, pairwise

from iotdb_cluster.common.errors import CorruptData, check
from iotdb_cluster.common.limits import FRAME_BYTES_MAX
from iotdb_cluster.raft.message import (
    LOCAL_TYPES,
    NO_ENTRIES,
    ConfState,
    Entries,
    EntryType,
    Message,
    MessageType,
    RaftSnapshot,
)

VERSION = 1
_HEADER = struct.Struct(">BBB8QII")
_SNAPSHOT = struct.Struct(">QQB")
_ONE_ENTRY = struct.Struct(">QQBI")
_U16 = struct.Struct(">H")
_U32 = struct.Struct(">I")
_REJECT = 1
_SNAPSHOT_FOLLOWS = 2
_TYPES = tuple(MessageType)
_KIND_MAX = max(EntryType)
_ENTRY_HEADER_BYTES = 13  # term, kind, length
_TERMLESS_TYPES = frozenset((int(MessageType.PROP), int(MessageType.READ_INDEX)))


def encode_message(message: Message) -> bytes:
    """Encode a message to another replica. Raises InvariantViolation for local ones."""
    check(not message.responses and int(message.type) not in LOCAL_TYPES, "message type %d is local", message.type)
    entries = message.entries
    count = len(entries.terms)
    flags = (_REJECT if message.reject else 0) | (_SNAPSHOT_FOLLOWS if message.snapshot is not None else 0)
    header = _HEADER.pack(
        VERSION,
        message.type,
        flags,
        message.to,
        message.source,
        message.term,
        message.log_term,
        message.index,
        message.commit,
        message.vote,
        message.reject_hint,
        len(message.context),
        count,
    )
    if not flags & _SNAPSHOT_FOLLOWS and not count:
        return header + message.context
    if count == 1 and not flags & _SNAPSHOT_FOLLOWS:  # the same bytes as below, faster: the most frequent case
        (data,) = entries.data
        entry_header = _ONE_ENTRY.pack(entries.first, entries.terms[0], entries.kinds[0], len(data))
        return b"".join((header, message.context, entry_header, data))
    parts = [header, message.context]
    if count:
        parts.append(struct.pack(f">{count + 1}Q", entries.first, *entries.terms))
        parts.append(bytes(entries.kinds))
        parts.append(struct.pack(f">{count}I", *map(len, entries.data)))
        parts.extend(entries.data)
    if message.snapshot is not None:
        parts.append(_encode_snapshot(message.snapshot))
    return b"".join(parts)


def _encode_snapshot(snapshot: RaftSnapshot) -> bytes:
    state = snapshot.conf_state
    parts = [_SNAPSHOT.pack(snapshot.index, snapshot.term, state.auto_leave)]
    lists = (state.voters, state.learners, state.voters_outgoing, state.learners_next)
    parts.extend(struct.pack(f">H{len(ids)}Q", len(ids), *ids) for ids in lists)
    parts.append(_U32.pack(len(snapshot.data)))
    parts.append(snapshot.data)
    return b"".join(parts)


def decode_message(data: bytes | bytearray | memoryview) -> Message:
    """Decode a message. Raises CorruptData if it is truncated, too long, inconsistent or of another version."""
    frame = data if isinstance(data, bytes) else bytes(data)
    if not _HEADER.size <= len(frame) <= FRAME_BYTES_MAX:
        raise CorruptData(f"a raft message has {len(frame)} bytes")
    version, kind, flags, to, source, term, log_term, index, commit, vote, hint, context_bytes, count = (
        _HEADER.unpack_from(frame)
    )

    # The version defines the other fields, so it is checked first. A message without a term would bypass the comparison
    # of terms in `Raft.step`, which only forwarded requests may do.
    if version != VERSION:
        raise CorruptData(f"a raft message has unsupported version {version} (supported: {VERSION})")
    if kind >= len(_TYPES) or kind in LOCAL_TYPES or flags > 3:
        raise CorruptData(f"a raft message has type {kind} and flags {flags}")
    if not term and kind not in _TERMLESS_TYPES:
        raise CorruptData(f"a raft message of type {kind} has no term")

    offset = _HEADER.size + context_bytes
    if offset > len(frame):
        raise CorruptData(f"a raft message of {len(frame)} bytes is truncated within a context of {context_bytes}")
    entries = NO_ENTRIES
    if count:
        entries, offset = _decode_entries(frame, offset, count)
        # A follower matches its log at `index`, which proves nothing about entries that begin elsewhere.
        if kind == MessageType.APP and entries.first != index + 1:
            raise CorruptData(f"a raft message appends from {entries.first} after {index}")
    snapshot = None
    if flags & _SNAPSHOT_FOLLOWS:
        snapshot, offset = _decode_snapshot(frame, offset)
    if offset != len(frame):
        raise CorruptData(f"a raft message of {len(frame)} bytes ends at {offset}")

    return Message(
        _TYPES[kind],
        to,
        source,
        term,
        log_term,
        index,
        commit,
        vote,
        bool(flags & _REJECT),
        hint,
        frame[_HEADER.size : _HEADER.size + context_bytes] if context_bytes else b"",
        entries,
        snapshot,
    )


def _decode_entries(frame: bytes, offset: int, count: int) -> tuple[Entries, int]:
    if count * _ENTRY_HEADER_BYTES + 8 > len(frame) - offset:
        raise CorruptData(f"a raft message of {len(frame)} bytes declares {count} entries")
    if count == 1:
        first, term, kind, length = _ONE_ENTRY.unpack_from(frame, offset)
        offset += _ONE_ENTRY.size
        if kind > _KIND_MAX or offset + length > len(frame):
            raise CorruptData(f"a raft message has an entry of kind {kind} and {length} bytes at {offset}")
        return Entries(first, [term], [kind], [frame[offset : offset + length]]), offset + length
    first, *terms = struct.unpack_from(f">{count + 1}Q", frame, offset)
    offset += 8 * (count + 1)
    kinds = list(frame[offset : offset + count])
    if max(kinds) > _KIND_MAX:
        raise CorruptData(f"a raft message has an entry of kind {max(kinds)}")
    offset += count
    lengths = struct.unpack_from(f">{count}I", frame, offset)
    offset += 4 * count
    ends = list(accumulate(lengths, initial=offset))
    if ends[-1] > len(frame):
        raise CorruptData(
            f"a raft message of {len(frame)} bytes is truncated within {count} entries of {sum(lengths)} bytes"
        )
    return Entries(first, terms, kinds, [frame[a:b] for a, b in pairwise(ends)]), ends[-1]


def _decode_snapshot(frame: bytes, offset: int) -> tuple[RaftSnapshot, int]:
    try:
        index, term, auto_leave = _SNAPSHOT.unpack_from(frame, offset)
        offset += _SNAPSHOT.size
        lists: list[tuple[int, ...]] = []
        for _ in range(4):
            (count,) = _U16.unpack_from(frame, offset)
            lists.append(struct.unpack_from(f">{count}Q", frame, offset + 2))
            offset += 2 + 8 * count
        (length,) = _U32.unpack_from(frame, offset)
    except struct.error as exception:
        raise CorruptData(f"a raft message of {len(frame)} bytes is truncated within a snapshot") from exception
    offset += 4
    if auto_leave > 1 or offset + length > len(frame):
        raise CorruptData(f"a raft message of {len(frame)} bytes has a snapshot of {length} bytes at {offset}")
    voters, learners, outgoing, learners_next = lists
    state = ConfState(voters, learners, outgoing, learners_next, bool(auto_leave))
    return RaftSnapshot(index, term, state, frame[offset : offset + length]), offset + length
