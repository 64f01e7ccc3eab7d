"""The record types of the write-ahead log and their encoding.

A record consists of a header and a content; a batch stores the headers together in its table. All numbers are
big-endian. Header (24 bytes): u8 kind, u8 version (1, or 2 if payloads are compressed), u16 flags (0), u32 bytes of the
content, u64 replica, u32 CRC32C of the content, u32 zero. Contents:

* Append (1): u64 first index, u8 codec of the payloads, u24 count, then for all entries their terms u64, kinds u8,
  payload lengths u32, payloads. Codec 0: payloads uncompressed, 1: all payloads as one lz4 block.
* State (2): u64 term, u64 vote, u64 commit.
* Configuration (3): u8 auto_leave, four lists of replica ids as u16 count and u64 each: voters, learners, outgoing
  voters, next learners; then u64 index of the configuration's entry, u64 generation of the group, u64 replica whose log
  was elected for that generation (these three are absent in logs from before members could change).
* Compact (4): u64 index, u64 term.
* Install (5): u64 index, u64 term, then the five fields of a configuration as above.
* Remove (6): empty.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import IntEnum
from itertools import accumulate, pairwise
from typing import Final

import lz4.block
from crc32c import crc32c

from iotdb_cluster.common.errors import CorruptData, check
from iotdb_cluster.common.limits import LOG_COMPRESS_BYTES_MIN, LOG_COMPRESS_RATIO_MAX, LOG_SAMPLE_BYTES
from iotdb_cluster.raft import ConfState, Entries, EntryType, HardState

VERSION: Final = 1
COMPRESSED_VERSION: Final = 2
_HEADER: Final = struct.Struct(">BBHIQII")
HEADER_BYTES: Final = _HEADER.size
_APPEND: Final = struct.Struct(">QI")
_APPEND_ONE: Final = struct.Struct(">QIQBI")  # `_APPEND`, then the term, kind and length of a single entry
_STATE: Final = struct.Struct(">QQQ")
_INDEX_AND_TERM: Final = struct.Struct(">QQ")
_CONF_SUFFIX: Final = struct.Struct(">QQQ")  # index, generation, elected
_ENTRY_BYTES: Final = 13  # term, kind, length
_KIND_MAX: Final = max(EntryType)
_COUNT_MAX: Final = (1 << 24) - 1
_PLAIN, _LZ4 = 0, 1

type Buffer = bytes | bytearray | memoryview


class RecordKind(IntEnum):
    """The type code in a record's header."""

    APPEND = 1
    STATE = 2
    CONFIGURATION = 3
    COMPACT = 4
    INSTALL = 5
    REMOVE = 6


@dataclass(slots=True)
class AppendRecord:
    """A record of new entries. They replace the replica's earlier entries from their first index on."""

    replica: int
    entries: Entries


@dataclass(frozen=True, slots=True)
class StateRecord:
    """A record of a replica's hard state: term, vote and commit index."""

    replica: int
    hard_state: HardState


@dataclass(frozen=True, slots=True)
class ConfigurationRecord:
    """A record of the members of a replica's group, as of the applied entry at `index`.

    `generation` is the group's generation. `elected` is the replica whose log a forced recovery chose, or 0 if there
    was no choice.
    """

    replica: int
    conf_state: ConfState
    index: int = 0
    generation: int = 1
    elected: int = 0


@dataclass(frozen=True, slots=True)
class CompactRecord:
    """A record that discards a replica's entries up to `index`. The last of them has `term`."""

    replica: int
    index: int
    term: int


@dataclass(frozen=True, slots=True)
class InstallRecord:
    """A record that puts a received snapshot into effect, replacing all earlier entries of the replica."""

    replica: int
    index: int
    term: int
    conf_state: ConfState


@dataclass(frozen=True, slots=True)
class RemoveRecord:
    """A record that removes a replica and everything that was logged for it."""

    replica: int


type Record = AppendRecord | StateRecord | ConfigurationRecord | CompactRecord | InstallRecord | RemoveRecord

_KINDS: Final[dict[type, RecordKind]] = {
    AppendRecord: RecordKind.APPEND,
    StateRecord: RecordKind.STATE,
    ConfigurationRecord: RecordKind.CONFIGURATION,
    CompactRecord: RecordKind.COMPACT,
    InstallRecord: RecordKind.INSTALL,
    RemoveRecord: RecordKind.REMOVE,
}


_BY_NUMBER: Final = (RecordKind.APPEND, *RecordKind)  # kinds count from 1, so index 0 is unused


def _conf_bytes(state: ConfState) -> int:
    members = len(state.voters) + len(state.learners) + len(state.voters_outgoing) + len(state.learners_next)
    return 9 + 8 * members


def content_bytes(record: Record) -> int:
    """Return the length of a record's encoded content. It is an upper bound if payloads get compressed."""
    if isinstance(record, AppendRecord):
        entries = record.entries
        return _APPEND.size + _ENTRY_BYTES * len(entries.data) + entries.payload_bytes
    if isinstance(record, StateRecord):
        return _STATE.size
    if isinstance(record, ConfigurationRecord):
        return _conf_bytes(record.conf_state) + _CONF_SUFFIX.size
    if isinstance(record, CompactRecord):
        return _INDEX_AND_TERM.size
    if isinstance(record, InstallRecord):
        return _INDEX_AND_TERM.size + _conf_bytes(record.conf_state)
    return 0


def encode_single_append(record: AppendRecord) -> tuple[bytes, bytes, int, int] | None:
    """Encode an append of one entry as (header, bytes before the payload, content length, content CRC32C).

    This is a fast path that produces the same bytes as `pack_header` and `content_pieces`. Returns None if the payload
    is large enough to be compressed.
    """
    entries = record.entries
    payload = entries.data[0]
    size = len(payload)
    if size >= LOG_COMPRESS_BYTES_MIN:
        return None
    prefix = _APPEND_ONE.pack(entries.first, 1, entries.terms[0], entries.kinds[0], size)
    crc = crc32c(payload, crc32c(prefix))
    length = _APPEND_ONE.size + size
    return _HEADER.pack(RecordKind.APPEND, VERSION, 0, length, record.replica, crc, 0), prefix, length, crc


def content_pieces(record: Record) -> tuple[int, list[Buffer]]:
    """Encode a record's content as (record version, buffers), compressing payloads if that saves enough."""
    if isinstance(record, AppendRecord):
        entries = record.entries
        count = len(entries.terms)
        check(0 < count <= _COUNT_MAX, "replica %d appends %d entries", record.replica, count)
        packed = _compress(entries.data)
        codec = _PLAIN if packed is None else _LZ4
        header = _encode_append_prefix(entries, codec << 24 | count)
        return (VERSION, [header, *entries.data]) if packed is None else (COMPRESSED_VERSION, [header, packed])
    return VERSION, _metadata_pieces(record)


def _encode_append_prefix(entries: Entries, codec_and_count: int) -> bytes:
    """Encode the part of an append record that precedes the payloads."""
    terms = entries.terms
    count = len(terms)
    if count == 1:  # the same bytes as below, faster
        return _APPEND_ONE.pack(entries.first, codec_and_count, terms[0], entries.kinds[0], len(entries.data[0]))
    return b"".join(
        (
            _APPEND.pack(entries.first, codec_and_count),
            struct.pack(f">{count}Q", *terms),
            bytes(entries.kinds),
            struct.pack(f">{count}I", *map(len, entries.data)),
        )
    )


def _compress(payloads: Sequence[bytes]) -> bytes | None:
    """Compress payloads into one lz4 block. Return None if they are small or do not compress well enough."""
    size = sum(map(len, payloads))
    if size < LOG_COMPRESS_BYTES_MIN:
        return None
    longest = max(payloads, key=len)
    middle = max(0, len(longest) - LOG_SAMPLE_BYTES) // 2
    sample = longest[middle : middle + LOG_SAMPLE_BYTES]
    if len(lz4.block.compress(sample, store_size=False)) > LOG_COMPRESS_RATIO_MAX * len(sample):
        return None
    packed: bytes = lz4.block.compress(b"".join(payloads), store_size=False)
    return packed if len(packed) <= LOG_COMPRESS_RATIO_MAX * size else None


def _metadata_pieces(
    record: StateRecord | ConfigurationRecord | CompactRecord | InstallRecord | RemoveRecord,
) -> list[Buffer]:
    if isinstance(record, StateRecord):
        return [_STATE.pack(*record.hard_state)]
    if isinstance(record, ConfigurationRecord):
        return [_encode_conf(record.conf_state) + _CONF_SUFFIX.pack(record.index, record.generation, record.elected)]
    if isinstance(record, CompactRecord):
        return [_INDEX_AND_TERM.pack(record.index, record.term)]
    if isinstance(record, InstallRecord):
        return [_INDEX_AND_TERM.pack(record.index, record.term) + _encode_conf(record.conf_state)]
    return []


def _encode_conf(state: ConfState) -> bytes:
    parts = [b"\1" if state.auto_leave else b"\0"]
    lists = (state.voters, state.learners, state.voters_outgoing, state.learners_next)
    parts.extend(struct.pack(f">H{len(ids)}Q", len(ids), *ids) for ids in lists)
    return b"".join(parts)


def pack_header(record: Record, version: int, length: int, pieces: Sequence[Buffer]) -> tuple[bytes, int]:
    """Return a record's encoded header and the CRC32C of its content."""
    crc = 0
    for piece in pieces:
        crc = crc32c(piece, crc)
    return _HEADER.pack(_KINDS[type(record)], version, 0, length, record.replica, crc, 0), crc


def unpack_headers(table: Buffer) -> Iterator[tuple[RecordKind, int, int, int]]:
    """Yield (kind, content length, replica, content CRC32C) for each record of a batch. Raises CorruptData."""
    for kind, version, flags, length, replica, crc, _ in _HEADER.iter_unpack(table):
        if not VERSION <= version <= COMPRESSED_VERSION or flags or not 0 < kind < len(_BY_NUMBER):
            raise CorruptData(
                f"a log record has kind {kind}, version {version} and flags {flags}; this release supports kinds 1 to "
                f"{RecordKind.REMOVE:d} of versions up to {COMPRESSED_VERSION}"
            )
        yield _BY_NUMBER[kind], length, replica, crc


def decode_content(kind: RecordKind, replica: int, content: Buffer) -> Record:
    """Decode a record's content. Raises CorruptData."""
    try:
        if kind is RecordKind.APPEND:
            return AppendRecord(replica, decode_entries(content))
        if kind is RecordKind.STATE:
            return StateRecord(replica, HardState(*_STATE.unpack(content)))
        if kind is RecordKind.CONFIGURATION:
            conf_state, end = _decode_conf(content, 0)
            return ConfigurationRecord(
                replica, conf_state, *(_CONF_SUFFIX.unpack(content[end:]) if end < len(content) else ())
            )
        if kind is RecordKind.COMPACT:
            return CompactRecord(replica, *_INDEX_AND_TERM.unpack(content))
        if kind is RecordKind.INSTALL:
            index, term = _INDEX_AND_TERM.unpack_from(content)
            conf_state, end = _decode_conf(content, _INDEX_AND_TERM.size)
            if end != len(content):
                raise CorruptData(f"an INSTALL record of {len(content)} bytes ends at {end}")
            return InstallRecord(replica, index, term, conf_state)
        return RemoveRecord(replica)
    except struct.error as exception:
        raise CorruptData(f"a {kind.name} record of replica {replica} is corrupt: {exception}") from exception


def _decode_conf(content: Buffer, offset: int) -> tuple[ConfState, int]:
    """Decode the configuration at `offset`, and return it with the offset that follows it."""
    (auto_leave,) = struct.unpack_from(">B", content, offset)
    offset += 1
    lists: list[tuple[int, ...]] = []
    for _ in range(4):
        (count,) = struct.unpack_from(">H", content, offset)
        lists.append(struct.unpack_from(f">{count}Q", content, offset + 2))
        offset += 2 + 8 * count
    voters, learners, outgoing, learners_next = lists
    return ConfState(voters, learners, outgoing, learners_next, bool(auto_leave)), offset


def _append_header(content: Buffer) -> tuple[int, int, int]:
    """Return (first index, codec, count) of an append record. Raises CorruptData if they do not fit its length."""
    if len(content) < _APPEND.size:
        raise CorruptData(f"an append record has {len(content)} bytes")
    first, codec_and_count = _APPEND.unpack_from(content)
    codec, count = codec_and_count >> 24, codec_and_count & _COUNT_MAX
    if codec > _LZ4:
        raise CorruptData(f"an append record has codec {codec}; this release supports {_PLAIN} and {_LZ4}")
    if not count or _APPEND.size + _ENTRY_BYTES * count > len(content):
        raise CorruptData(f"an append record of {len(content)} bytes declares {count} entries")
    return first, codec, count


def decode_entries(content: Buffer) -> Entries:
    """Decode the entries of an append record. Raises CorruptData."""
    data = content if isinstance(content, bytes) else bytes(content)
    first, codec, count = _append_header(data)
    offset = _APPEND.size
    terms = list(struct.unpack_from(f">{count}Q", data, offset))
    offset += 8 * count
    kinds = list(data[offset : offset + count])
    if max(kinds) > _KIND_MAX:
        raise CorruptData(f"an append record has an entry of kind {max(kinds)}")
    offset += count
    lengths = struct.unpack_from(f">{count}I", data, offset)
    offset += 4 * count
    if codec == _LZ4:
        data, offset = _decompress(data, offset, sum(lengths)), 0
    ends = list(accumulate(lengths, initial=offset))
    if ends[-1] != len(data):
        raise CorruptData(f"an append record of {len(data)} bytes ends at {ends[-1]}")
    return Entries(first, terms, kinds, [data[a:b] for a, b in pairwise(ends)])


def _decompress(data: bytes, offset: int, size: int) -> bytes:
    """Decompress the lz4 block that starts at `offset` into `size` bytes. Raises CorruptData."""
    try:
        payloads: bytes = lz4.block.decompress(memoryview(data)[offset:], uncompressed_size=size)
    except (lz4.block.LZ4BlockError, ValueError) as error:
        raise CorruptData(f"an append record of {len(data)} bytes cannot be decompressed: {error}") from None
    return payloads


def decode_terms(content: Buffer) -> tuple[int, int, list[tuple[int, int]], list[int]]:
    """Decode an append record without its payloads.

    Returns (first index, count, (index, term) at the start of each term, indexes of configuration changes).
    """
    first, _, count = _append_header(content)
    offset = _APPEND.size
    (low,) = struct.unpack_from(">Q", content, offset)
    (high,) = struct.unpack_from(">Q", content, offset + 8 * (count - 1))
    kinds = content[offset + 8 * count : offset + 9 * count]
    starts = [(first, low)]
    if low != high:
        starts = term_starts(first, struct.unpack_from(f">{count}Q", content, offset))
    return first, count, starts, conf_change_indexes(first, kinds)


def conf_change_indexes(first: int, kinds: Sequence[int]) -> list[int]:
    """Return the indexes of the configuration changes among consecutive entries that start at index `first`."""
    return [first + offset for offset, kind in enumerate(kinds) if kind] if any(kinds) else []


def term_starts(first: int, terms: Sequence[int]) -> list[tuple[int, int]]:
    """Return (index, term) at the start of each term among consecutive entries that start at index `first`."""
    if terms[0] == terms[-1]:
        return [(first, terms[0])]
    changes = (offset for offset in range(1, len(terms)) if terms[offset] != terms[offset - 1])
    return [(first, terms[0]), *((first + offset, terms[offset]) for offset in changes)]
