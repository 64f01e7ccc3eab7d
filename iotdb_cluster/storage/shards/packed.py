"""The compact form of a shard that has no work: some 250 bytes, where a `Shard` with its file takes 7 KB."""

from __future__ import annotations

import posixpath
from typing import Any, NamedTuple

import msgspec

from iotdb_cluster.storage.disk.filenames import GENERATION_SHIFT, chunk_name, directory_number, shard_name, shared_path
from iotdb_cluster.storage.disk.manifest import ManifestState
from iotdb_cluster.storage.disk.record_file import RecordExtent
from iotdb_cluster.storage.types import FileExtent, FileInfo, Position, ShardId


class _FileRecord(msgspec.Struct, array_like=True, gc=False):
    number: int
    bytes: int
    first_time: int
    last_time: int
    crc32c: int
    low: Position
    high: Position
    folded: Position
    part_of: tuple[int, int] | None


class _Positions(msgspec.Struct, array_like=True, gc=False):
    """The first fields of a `_ShardRecord`, which are quicker to decode alone."""

    directory_number: int
    opened: Position
    flushed: Position


class _ShardRecord(_Positions):
    database_id: int
    shard_key: int
    last_change: Position
    lineage: int
    files: list[_FileRecord]
    tombstones: list[list[Any]]


_encode = msgspec.msgpack.Encoder().encode
_decode_positions = msgspec.msgpack.Decoder(_Positions).decode
_decode_record = msgspec.msgpack.Decoder(_ShardRecord).decode


def encode_flushed(shard_id: ShardId, directory: str, state: ManifestState) -> bytes:
    """Serialize what a copy of a shard consists of. Equal manifests give equal bytes, also after a restart."""
    files = [
        _FileRecord(
            number,
            info.bytes,
            info.first_time,
            info.last_time,
            info.crc32c,
            info.low,
            info.high,
            info.folded,
            info.part_of,
        )
        for number, info in state.files.items()
    ]
    tombstones = [tombstone.to_json() for tombstone in state.tombstones]
    number = directory_number(directory)
    return _encode(
        _ShardRecord(
            number, state.opened, state.flushed, *shard_id, state.last_change, state.lineage, files, tombstones
        )
    )


def _file_info(file: _FileRecord, directory: str) -> FileInfo:
    name = chunk_name(file.number)
    path = f"{directory}/{name}" if file.part_of is None else shared_path(directory, file.part_of[0])
    positions = file.low, file.high, file.folded
    return FileInfo(name, path, file.bytes, file.crc32c, *positions, file.first_time, file.last_time, file.part_of)


class DecodedShard(NamedTuple):
    """A packed shard's id, directory and manifest, as a copy has it."""

    id: ShardId
    directory: str
    state: ManifestState

    @property
    def name(self) -> str:
        return posixpath.basename(self.directory)


class PackedShard(msgspec.Struct, gc=False, eq=False):
    """A shard with at most one file, and no tombstones or unflushed changes. Only `is_confirmed` ever changes.

    `record` is the result of `encode_flushed`. The other fields are those of its `Shard` that the disk does not have.
    """

    record: bytes
    instance_id: int
    sequence: int
    is_confirmed: bool
    later_position: Position | None  # if it has accepted an entry after its flush that changed nothing
    manifest: RecordExtent | None  # None if its state is in the shared manifest
    next_file: int
    records_lineage: bool
    adopted_index: int | None
    consolidations: int
    was_separated: bool

    @property
    def directory_number(self) -> int:
        return _decode_positions(self.record).directory_number

    @property
    def generation(self) -> int:
        return self.directory_number >> GENERATION_SHIFT

    @property
    def opened(self) -> Position:
        return _decode_positions(self.record).opened

    @property
    def flushed(self) -> Position:
        return _decode_positions(self.record).flushed

    @property
    def position(self) -> Position:
        return self.later_position or self.flushed

    def file_extents(self) -> list[FileExtent]:
        record = _decode_record(self.record)
        shard_id = ShardId(record.database_id, record.shard_key)
        return [FileExtent(shard_id, file.bytes, file.first_time) for file in record.files]

    def shared_part(self) -> tuple[int, int, int] | None:
        """Return the number of the shard's file and its first and last time there, if that file is shared."""
        files = _decode_record(self.record).files
        if len(files) != 1 or (part_of := files[0].part_of) is None:
            return None
        return part_of[0], files[0].first_time, files[0].last_time

    def decode(self, store_directory: str) -> DecodedShard:
        record = _decode_record(self.record)
        shard_id = ShardId(record.database_id, record.shard_key)
        directory = f"{store_directory}/{shard_name(shard_id, record.directory_number)}"
        files = {file.number: _file_info(file, directory) for file in record.files}
        before_move = None if record.last_change == record.flushed else record.last_change
        next_file = max(files, default=0) + 1
        state = ManifestState(record.opened, record.flushed, next_file, files, [], before_move, record.lineage)
        return DecodedShard(shard_id, directory, state)
