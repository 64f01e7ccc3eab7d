"""The files in which a node keeps what a statement has removed. This is a stored format; see docs/design/undo.md.

A copy is a sequence of frames, each a `u32` size and a zstd frame with a checksum. The first has a `CopyHead`, and the
others have blocks as in an INSERT, or a list of `DeclaredSeries` in JSON. The size 0 ends the file. Every function
here blocks.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Iterator
from dataclasses import replace
from hashlib import sha256
from itertools import chain, islice
from typing import Any

import msgspec
import zstandard

from iotdb_cluster.common.blocks import Tablet, device_numbers
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.data.blocks import encode_blocks
from iotdb_cluster.data.splitting import as_tablet, take_rows
from iotdb_cluster.data.statement_steps import AttributeChanges
from iotdb_cluster.data.undo_entries import CopyKey
from iotdb_cluster.data.undo_queue import OldState, RangeBefore, RowsBefore, SeriesBefore
from iotdb_cluster.runtime.world import FileSystem
from iotdb_cluster.schema.series_declaration import DeclaredSeries
from iotdb_cluster.storage import FileInfo, RowKeys, ShardReader
from iotdb_cluster.storage.disk.durable import SyncedWriter, open_file
from iotdb_cluster.storage.read.selected_points import selected_tablets
from iotdb_cluster.storage.read.stored_cells import stored_fields
from iotdb_cluster.storage.tombstones import Tombstone
from iotdb_cluster.storage.types import NO_POSITION

VERSION = 1
TEXT_ROWS_MAX = 1_024  # rows whose earlier strings are held at a time
_SIZE = struct.Struct(">I")
_COPY_NAME = re.compile(r"(\d+)\.(\d+)\.(\d+)\.(\d+)\.(schema|-?\d+)\.copy")


class CopyHead(msgspec.Struct, frozen=True, omit_defaults=True):
    """The part of a copy that precedes its blocks.

    For a delete by time and pattern, the blocks are the selected rows of the memtables. The older ones are those that
    `selection` selects in the linked `files`, without the `tombstones`. The `path` of each file is only a name.

    For a change of cells, each frame has the written values and the earlier ones. A cell that a load has left out is
    null in both.
    """

    version: int
    selection: list[Any] | None = None
    files: list[FileInfo] = []
    tombstones: list[list[Any]] = []
    attributes: AttributeChanges | None = None


def copy_name(key: CopyKey) -> str:
    shard = "schema" if key.shard_key is None else key.shard_key
    return f"{key.undo}.{key.database_id}.{key.number}.{key.step}.{shard}.copy"


def parse_copy_name(name: str) -> CopyKey | None:
    """Return the key in the name of a complete copy, or None for any other name."""
    if (match := _COPY_NAME.fullmatch(name)) is None:
        return None
    undo, database_id, number, step = map(int, match.groups()[:4])
    return CopyKey(undo, database_id, number, step, None if match[5] == "schema" else int(match[5]))


# --- writing ----------------------------------------------------------------------------------------------------------


def needed_files(undo: int, old: OldState) -> dict[FileInfo, str]:
    """Return the chunk files that a copy refers to, each with the name of its link."""
    if not isinstance(old, RangeBefore):
        return {}
    infos = [file.info for file in old.reader.snapshot.files]
    return {
        info: f"{undo}.{sha256(f'{info.path} {info.whole_bytes} {info.crc32c}'.encode()).hexdigest()[:24]}.chunk"
        for info in infos
        if info.first_time <= old.delete.high and info.last_time >= old.delete.low
    }


def write_copy(files: FileSystem, path: str, undo: int, old: OldState) -> int:
    """Write and sync a copy, without the links to its `needed_files`. Return its size. Raises SystemFault."""
    head, frames = _content(undo, old)
    compressor = zstandard.ZstdCompressor(level=1, write_checksum=True)
    writer = SyncedWriter(files, path)
    try:
        for content in chain([msgspec.json.encode(head)], frames):
            frame = compressor.compress(content)
            writer.append(_SIZE.pack(len(frame)) + frame)
        writer.append(_SIZE.pack(0))
        writer.close_synced()
    except Exception:
        writer.abandon()
        raise
    return writer.position


def encode_tablets(*tablets: Tablet) -> bytes:
    parts: list[Any] = []
    encode_blocks(tablets, parts)
    return b"".join(parts)


def _content(undo: int, old: OldState) -> tuple[CopyHead, Iterator[bytes]]:
    if old is None or isinstance(old, AttributeChanges):
        return CopyHead(VERSION, attributes=old), iter(())
    if isinstance(old, SeriesBefore):
        return CopyHead(VERSION), map(msgspec.json.encode, old.schema.declared_series_of(old.patterns))
    if isinstance(old, RowsBefore):
        return CopyHead(VERSION), _deleted_rows(old) if old.deletes else _changed_cells(old)
    snapshot = old.reader.snapshot
    selection = Tombstone(NO_POSITION, old.delete.regex, old.delete.low, old.delete.high)
    linked = [info._replace(path=name) for info, name in needed_files(undo, old).items()]
    earlier = tuple(filter(selection.may_overlap, snapshot.tombstones))
    tombstones = [tombstone.to_json() for tombstone in earlier if linked]
    unflushed = selected_tablets([ShardReader.unpinned(replace(snapshot, files=(), tombstones=earlier))], selection)
    return CopyHead(VERSION, selection.to_json(), linked, tombstones), map(encode_tablets, unflushed)


def _deleted_rows(old: RowsBefore) -> Iterator[bytes]:
    for step in map(as_tablet, old.blocks):
        rows = RowKeys.of(*device_numbers(step), step.times)
        selection = Tombstone(NO_POSITION, None, rows.times.item(0), rows.times.item(-1), rows=rows)
        yield from map(encode_tablets, selected_tablets([old.reader], selection))


def _changed_cells(old: RowsBefore) -> Iterator[bytes]:
    for step in map(as_tablet, old.blocks):
        rows_max = TEXT_ROWS_MAX if step.shape.has_text else len(step)
        for begin in range(0, len(step), rows_max):
            written = as_tablet(take_rows(step, slice(begin, begin + rows_max)))
            earlier = stored_fields(old.reader, written, list(step.shape.column_indexes))
            if not old.writes_nulls:
                earlier = [cells.masked(column.mask()) for cells, column in zip(earlier, written.columns, strict=True)]
            yield encode_tablets(written, Tablet(written.devices, step.shape, written.times, earlier))


# --- reading ----------------------------------------------------------------------------------------------------------


class StoredCopy:
    """A copy on disk. All methods raise SystemFault if it cannot be read."""

    def __init__(self, files: FileSystem, directory: str, key: CopyKey) -> None:
        self._files = files
        self.key = key
        self._path = f"{directory}/{copy_name(key)}"
        try:
            self.head = msgspec.json.decode(next(self._frames(), b""), type=CopyHead)
        except msgspec.MsgspecError as error:
            raise CorruptData(f"{self._path}: {error}") from None
        if self.head.version != VERSION:
            raise CorruptData(f"{self._path}: has the unsupported version {self.head.version}")

    def _frames(self) -> Iterator[bytes]:
        offset = 0
        while True:
            try:
                with open_file(self._files, self._path) as file:
                    (size,) = _SIZE.unpack(file.read(offset, _SIZE.size))
                    if not size and offset + _SIZE.size == file.size():
                        return
                    content = zstandard.decompress(file.read(offset + _SIZE.size, min(size, file.size())))
            except (struct.error, zstandard.ZstdError) as error:
                raise CorruptData(f"{self._path}: is damaged at byte {offset}: {error}") from None
            offset += _SIZE.size + size
            yield content

    def body(self) -> Iterator[bytes]:
        """Yield the content of each frame after the head."""
        return islice(self._frames(), 1, None)

    def declared_series(self) -> Iterator[list[DeclaredSeries]]:
        """Yield the series of a copy of the schema."""
        return (msgspec.json.decode(content, type=list[DeclaredSeries]) for content in self.body())
