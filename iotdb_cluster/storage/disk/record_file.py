"""An append-only file of records that is occasionally rewritten. Manifests use this format.

The file begins with a magic number and a version. Each record has a u32 mark, a u32 length, the u32 CRC32C of the
payload, and the payload (UTF-8 JSON). The first record is the whole state (a checkpoint), and later ones change it. The
file is created and rewritten by rename, so an incomplete first record means corruption.

Each appended and synced record is followed by a `close` record, which is synced separately. A record with a wrong
checksum is therefore an unacknowledged torn tail, and is truncated, only if no valid record follows it. Otherwise, or
if it is the checkpoint, the file is corrupt.
"""

from __future__ import annotations

import json
import posixpath
import struct
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from crc32c import crc32c

from iotdb_cluster.common.errors import CorruptData, SystemFault
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.runtime.world import FileSystem, disk_is_full, file_checksum
from iotdb_cluster.storage.disk.durable import append_and_sync, open_file, replace_atomically

RECORD = struct.Struct("<III")
MARK = 0x5AC3_96E1
REWRITE_BYTES = 1 * MIB  # a file is rewritten once it exceeds this size ...
REWRITE_FACTOR = 4  # ... and this multiple of its checkpoint's size


class RecordExtent(NamedTuple):
    """What a `RecordFile` must know in order to verify its file and to append to it."""

    size: int
    crc: int
    checkpoint_bytes: int


RecordDecoder = Callable[[bytes], Any]  # returns a dictionary, or raises ValueError


def _frame(payload: bytes) -> bytes:
    return RECORD.pack(MARK, len(payload), crc32c(payload)) + payload


_CLOSE = _frame(b'{"kind":"close"}')


def checkpoint_file_bytes(header: bytes, checkpoint: bytes) -> bytes:
    """Return the bytes of a record file that contains only a checkpoint."""
    return header + _frame(checkpoint) + _CLOSE


def _read_record(data: bytes, offset: int) -> bytes | None:
    """Return the payload of the record at `offset`, or None if there is no valid record."""
    if offset + RECORD.size > len(data):
        return None
    mark, length, crc = RECORD.unpack_from(data, offset)
    payload = data[offset + RECORD.size : offset + RECORD.size + length]
    if mark != MARK or len(payload) != length or crc32c(payload) != crc:
        return None
    if not length:  # a torn write: the mark followed by zeros, which pass as an empty payload's checksum
        return None
    return payload


@contextmanager
def parsing_records(path: str) -> Iterator[None]:
    """Convert the errors raised while parsing a malformed record into CorruptData."""
    try:
        yield
    except (KeyError, ValueError, TypeError, IndexError) as error:
        raise CorruptData(f"{path}: a record is malformed: {error!r}") from error


def replay(
    path: str, header: bytes, data: bytes, apply: Callable[[dict[str, Any]], None], decode: RecordDecoder = json.loads
) -> tuple[int, int]:
    """Pass each record to `apply`. Return the end offsets of the last valid record and of the checkpoint.

    Raises CorruptData if anything but the tail is invalid.
    """
    if data[: len(header)] != header:
        raise CorruptData(f"{path}: not a manifest of this version: it begins with {data[:12].hex()}")
    offset, checkpoint_end = len(header), 0
    with parsing_records(path):
        while (payload := _read_record(data, offset)) is not None:
            record = decode(payload)
            if record["kind"] != "close":
                apply(record)
            offset += RECORD.size + len(payload)
            checkpoint_end = checkpoint_end or offset
    if not checkpoint_end:
        raise CorruptData(f"{path}: the checkpoint does not match its checksum")
    mark = RECORD.pack(MARK, 0, 0)[:4]
    next_mark = data.find(mark, offset + 1)
    while next_mark >= 0:
        if _read_record(data, next_mark) is not None:
            raise CorruptData(f"{path}: the record at {offset} is corrupt: a valid record follows it at {next_mark}")
        next_mark = data.find(mark, next_mark + 1)
    return offset, checkpoint_end


class RecordFile:
    """The record file at `path`, which begins with `header`. The caller serializes its use.

    The file is only open during a call, because a node can have more shards than file descriptors.
    """

    def __init__(self, files: FileSystem, path: str, header: bytes) -> None:
        self.path = path
        self._files = files
        self._header = header
        self._appendable = False
        self._size = 0
        self._crc = 0  # of the whole file, while it is appendable
        self._checkpoint_bytes = 0  # without its `close` record

    def load(self, apply: Callable[[dict[str, Any]], None], decode: RecordDecoder = json.loads) -> None:
        """Apply the records of an existing file, and repair an unfinished end. Raises CorruptData."""
        with open_file(self._files, self.path) as file:
            data = file.read(0, file.size())
            self._size, self._checkpoint_bytes = replay(self.path, self._header, data, apply, decode)
            # A process may have ended right after the rename of a rewrite, which a power cut could still undo.
            self._files.sync_directory(posixpath.dirname(self.path))
            if self._size == len(data) and data.endswith(_CLOSE):
                if self.has_appended:  # such records may only be in the page cache; a checkpoint never is
                    file.sync()
                self._crc = crc32c(data)
                self._appendable = True
                return
            file.truncate(self._size)
            try:
                append_and_sync(file, self.path, self._size, _CLOSE)
            except SystemFault as error:
                if not disk_is_full(error):
                    raise
                file.truncate(self._size)
                file.sync()
                return  # the next change rewrites the file
        self._crc = crc32c(_CLOSE, crc32c(memoryview(data)[: self._size]))
        self._size += len(_CLOSE)
        self._appendable = True

    @property
    def extent(self) -> RecordExtent | None:
        """The state with which another object can `resume`; None if the content on disk is unknown."""
        return RecordExtent(self._size, self._crc, self._checkpoint_bytes) if self._appendable else None

    def resume(self, extent: RecordExtent) -> None:
        """Take over a file from the object that has last loaded or changed it."""
        self._size, self._crc, self._checkpoint_bytes = extent
        self._appendable = True

    @property
    def has_appended(self) -> bool:
        """Whether any records were added since the last rewrite."""
        return self._size > self._checkpoint_bytes + len(_CLOSE)

    @property
    def is_long(self) -> bool:
        return self._size > REWRITE_BYTES

    @property
    def needs_rewrite(self) -> bool:
        """Whether the next change must be a `rewrite`, because the file is unusable or mostly obsolete records."""
        return not self._appendable or (self.is_long and self._size > REWRITE_FACTOR * self._checkpoint_bytes)

    def append(self, record: bytes) -> None:
        """Append a record durably. The caller checks `needs_rewrite` first."""
        if not self._appendable:
            raise SystemFault(f"{self.path}: is not open")
        self._appendable = False  # after a failed sync the content is unknown, so the next change rewrites it
        with open_file(self._files, self.path) as file:
            for frame in (_frame(record), _CLOSE):
                append_and_sync(file, self.path, self._size, frame)
                self._size += len(frame)
                self._crc = crc32c(frame, self._crc)
        self._appendable = True

    def rewrite(self, checkpoint: bytes) -> None:
        """Create or replace the file durably. Its directory must exist."""
        data = checkpoint_file_bytes(self._header, checkpoint)
        self._appendable = False
        replace_atomically(self._files, self.path, f"{self.path}.new", data)
        self._size = len(data)
        self._checkpoint_bytes = len(data) - len(_CLOSE)
        self._crc = crc32c(data)
        self._appendable = True

    def verify(self) -> int:
        """Check that the disk has exactly what was written, and return its size. Raises CorruptData or SystemFault.

        After a failed change the content is unknown, and nothing is checked.
        """
        if not self._appendable:
            return 0
        with open_file(self._files, self.path) as file:
            self._files.drop_cache(self.path)
            if (file.size(), file_checksum(file)) != (self._size, self._crc):
                raise CorruptData(f"{self.path}: is corrupt, truncated or outdated")
        return self._size

    def close(self) -> None:
        """Reject appends until the next `rewrite`."""
        self._appendable = False
