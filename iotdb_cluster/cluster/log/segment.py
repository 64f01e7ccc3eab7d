"""Segment files: created once, filled with zeros, synced, and then recycled.

The first block holds, big-endian: 4 bytes "ICLS", u8 version (1), three zero bytes, u64 log id, u64 size of the file,
u32 CRC32C of these. Batches follow. A segment is created under a temporary name, so that one with its final name is
complete.
"""

from __future__ import annotations

import posixpath
import struct
from dataclasses import dataclass
from typing import Final

from crc32c import crc32c

from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.limits import LOG_BLOCK_BYTES, MIB
from iotdb_cluster.runtime.world import File, FileSystem

FIRST_BATCH_OFFSET: Final = LOG_BLOCK_BYTES  # offset of the first batch
VERSION: Final = 1
_MAGIC: Final = b"ICLS"
_HEADER: Final = struct.Struct(">4sBxxxQQ")
_CRC: Final = struct.Struct(">I")
_PREFIX: Final = "segment-"
_SUFFIX: Final = ".log"
TEMPORARY_SUFFIX: Final = ".tmp"


@dataclass(slots=True, eq=False)
class Segment:
    """An open segment file. `first_sequence` numbers its first live batch, and is 0 while the segment is free."""

    number: int
    path: str
    file: File
    size: int
    log_id: int
    first_sequence: int = 0
    is_damaged: bool = False  # its file is corrupt or lost, so it is to be freed and created again
    is_stale: bool = False  # it may have erased values, so it is to be freed and filled with zeros

    @property
    def needs_renewal(self) -> bool:
        return self.is_damaged or self.is_stale


def segment_path(directory: str, number: int) -> str:
    return posixpath.join(directory, f"{_PREFIX}{number:08d}{_SUFFIX}")


def segment_number(name: str) -> int | None:
    """Return the segment number in a file name, or None if the file is not a segment."""
    middle = name[len(_PREFIX) : -len(_SUFFIX)]
    return int(middle) if name.startswith(_PREFIX) and name.endswith(_SUFFIX) and middle.isdigit() else None


def segment_numbers(files: FileSystem, directory: str) -> list[int]:
    """Return the numbers of the segments in a directory, in ascending order."""
    return sorted(number for name in files.list(directory) if (number := segment_number(name)) is not None)


def _write_zeros(file: File, offset: int, size: int) -> None:
    """Fill a file with zeros from `offset` to `size`. The caller must sync the last of them."""
    zeros = bytes(min(size, MIB))
    while offset < size:
        length = min(MIB - offset % MIB, size - offset)
        file.write(offset, zeros[:length])
        offset += length
        if offset % (4 * MIB) == 0:
            file.sync()  # in portions, so that the log's own syncs do not wait for all of it


def zero_segment(segment: Segment) -> None:
    """Durably overwrite the batches of a free segment. Recovery ignores them, also if this is interrupted."""
    _write_zeros(segment.file, FIRST_BATCH_OFFSET, segment.size)
    segment.file.sync()


def create_segment(files: FileSystem, directory: str, number: int, size: int, log_id: int) -> Segment:
    """Durably create a segment filled with zeros. On OSError, the temporary file is removed."""
    path = segment_path(directory, number)
    temporary = path + TEMPORARY_SUFFIX
    file = files.open(temporary, create=True)
    try:
        file.truncate(0)
        _write_zeros(file, 0, size)
        header = _HEADER.pack(_MAGIC, VERSION, log_id, size)
        file.write(0, header + _CRC.pack(crc32c(header)))
        file.sync()
        files.rename(temporary, path)
        files.sync_directory(directory)
    except OSError:
        file.close()
        if files.exists(temporary):
            files.remove(temporary)
        raise
    return Segment(number, path, file, size, log_id)


def open_segment(files: FileSystem, directory: str, number: int) -> Segment:
    """Open a segment. Raises CorruptData if it is truncated, or its header is corrupt or of another version."""
    path = segment_path(directory, number)
    file = files.open(path)
    try:
        log_id, size = _read_header(file, path)
    except BaseException:
        file.close()
        raise
    return Segment(number, path, file, size, log_id)


def _read_header(file: File, path: str) -> tuple[int, int]:
    """Verify a segment's header and return (log id, file size)."""
    header = file.read(0, _HEADER.size + _CRC.size)
    size = file.size()
    if len(header) < _HEADER.size + _CRC.size or _CRC.unpack_from(header, _HEADER.size)[0] != crc32c(
        header[: _HEADER.size]
    ):
        raise CorruptData(f"{path} offset 0: the header of this log segment is corrupt")
    magic, version, log_id, written = _HEADER.unpack_from(header)
    if magic != _MAGIC or version != VERSION:
        raise CorruptData(f"{path} offset 0: unsupported log segment version {version} (supported: {VERSION})")
    if written != size:
        raise CorruptData(f"{path} offset {size}: the log segment is truncated; it had {written} bytes")
    return log_id, size
