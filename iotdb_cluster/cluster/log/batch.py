"""The format of a log batch: records that are written and synced together, starting at a 4 kB boundary.

Layout, big-endian: the header (48 bytes: u32 magic, u8 version (1), three zero bytes, u64 log id, u64 sequence, u64
oldest sequence still needed, u32 bytes after the header, u32 records, u32 CRC32C of the table, u32 CRC32C of the
preceding 44 bytes), the table (one header per record, with the CRC32C of its content), the contents, and zeros up to
the next boundary. The header has its own CRC, so that a started batch is recognised even if the rest is torn.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from crc32c import crc32c

from iotdb_cluster.cluster.log.record import (
    HEADER_BYTES,
    AppendRecord,
    Buffer,
    Record,
    RecordKind,
    content_pieces,
    encode_single_append,
    pack_header,
    unpack_headers,
)
from iotdb_cluster.common.errors import CorruptData, check
from iotdb_cluster.common.limits import LOG_BLOCK_BYTES

MAGIC: Final = 0x49434C42  # "ICLB"
VERSION: Final = 1
_APPEND: Final = RecordKind.APPEND
_HEADER: Final = struct.Struct(">IBxxxQQQIII")
_CRC: Final = struct.Struct(">I")
BATCH_HEADER_BYTES: Final = _HEADER.size + _CRC.size


@dataclass(frozen=True, slots=True)
class BatchHeader:
    """The decoded header of a log batch."""

    log_id: int
    sequence: int
    oldest: int
    length: int  # bytes after the header
    records: int
    table_crc: int

    @property
    def total_bytes(self) -> int:
        return BATCH_HEADER_BYTES + self.length


class RecordLocation(NamedTuple):
    """The location of a record's content: its offset from the start of the batch, its length and its CRC32C."""

    kind: RecordKind
    replica: int
    offset: int
    length: int
    crc: int


def padded_length(length: int) -> int:
    """Round a length up to a whole number of log blocks."""
    return -(-length // LOG_BLOCK_BYTES) * LOG_BLOCK_BYTES


def batch_bytes(records: int, contents: int) -> int:
    """Return the unpadded size of a batch with `records` records and `contents` bytes of content."""
    return BATCH_HEADER_BYTES + HEADER_BYTES * records + contents


def encode_batch(
    log_id: int, sequence: int, oldest: int, records: Sequence[Record]
) -> tuple[bytes, list[RecordLocation]]:
    """Encode a batch, and return its padded bytes and the location of each record.

    Payloads are copied only once, by the final join. They may be compressed, so `batch_bytes` is an upper bound of the
    size before padding.
    """
    headers: list[bytes] = []
    contents: list[Buffer] = []
    locations: list[RecordLocation] = []
    offset = BATCH_HEADER_BYTES + HEADER_BYTES * len(records)
    for record in records:
        # Appends of one small entry are frequent, so they have a faster encoder that produces the same bytes.
        if (
            type(record) is AppendRecord
            and len(record.entries.terms) == 1
            and (single := encode_single_append(record)) is not None
        ):
            header, prefix, length, crc = single
            headers.append(header)
            contents += (prefix, record.entries.data[0])
            locations.append(RecordLocation(_APPEND, record.replica, offset, length, crc))
            offset += length
            continue

        version, pieces = content_pieces(record)
        length = sum(map(len, pieces))
        header, crc = pack_header(record, version, length, pieces)
        headers.append(header)
        contents.extend(pieces)
        locations.append(RecordLocation(RecordKind(header[0]), record.replica, offset, length, crc))
        offset += length

    # The header has its own checksum, so that recovery can tell that a torn batch was started. The padding keeps the
    # next write, which may be torn, out of this batch's last block.
    table = b"".join(headers)
    header = _HEADER.pack(
        MAGIC, VERSION, log_id, sequence, oldest, offset - BATCH_HEADER_BYTES, len(records), crc32c(table)
    )
    data = b"".join((header, _CRC.pack(crc32c(header)), table, *contents, bytes(padded_length(offset) - offset)))
    check(len(data) == padded_length(offset), "a batch has %d bytes, not %d", len(data), padded_length(offset))
    return data, locations


def read_header(data: Buffer, offset: int) -> BatchHeader | None:
    """Decode the batch header at `offset`, or return None if there is no intact one.

    Raises CorruptData for an unknown version.
    """
    if offset + BATCH_HEADER_BYTES > len(data):
        return None
    magic, version, log_id, sequence, oldest, length, records, table_crc = _HEADER.unpack_from(data, offset)
    if magic != MAGIC:
        return None
    (crc,) = _CRC.unpack_from(data, offset + _HEADER.size)
    if crc32c(memoryview(data)[offset : offset + _HEADER.size]) != crc:
        return None
    if version != VERSION:
        raise CorruptData(f"a log batch has unsupported version {version} (supported: {VERSION})")
    return BatchHeader(log_id, sequence, oldest, length, records, table_crc)


def read_table(data: Buffer, offset: int, header: BatchHeader) -> list[RecordLocation] | None:
    """Verify the batch at `offset` and return the locations of its records, or None if it is torn or corrupt.

    Raises CorruptData for intact records of an unknown version or kind.
    """
    if offset + header.total_bytes > len(data) or HEADER_BYTES * header.records > header.length:
        return None
    view = memoryview(data)[offset : offset + header.total_bytes]
    position = BATCH_HEADER_BYTES + HEADER_BYTES * header.records
    table = view[BATCH_HEADER_BYTES:position]
    if crc32c(table) != header.table_crc:
        return None
    locations: list[RecordLocation] = []
    for kind, length, replica, crc in unpack_headers(table):
        if crc32c(view[position : position + length]) != crc:
            return None
        locations.append(RecordLocation(kind, replica, position, length, crc))
        position += length
    return locations if position == header.total_bytes else None
