"""The identifiers, options and file metadata in the storage engine's public interface."""

from __future__ import annotations

import posixpath
from dataclasses import dataclass
from enum import IntEnum
from typing import Any, NamedTuple

from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.limits import MIB

type Position = tuple[int, int]  # (slot epoch, log index)
NO_POSITION: Position = (0, 0)  # sorts before the position of every entry
type Point = tuple[int, Any]  # (time, value): bool, int, float (float32 widened), or bytes for TEXT


class ShardId(NamedTuple):
    """Identifies a shard by its database and its key, which encodes the time partition and bucket."""

    database_id: int
    shard_key: int


class ExpectedShard(NamedTuple):
    """A checkpoint's record of a shard: its generation, and the position that its files must reach."""

    generation: int = 0
    flushed: Position = NO_POSITION


@dataclass(frozen=True, slots=True)
class StoreOptions:
    """Settings of a `Store`; the defaults are those of production."""

    flush_level: int = 4  # pcodec level at flush
    compaction_level: int = 8  # pcodec level at compaction
    compaction_files_min: int = 4  # adjacent files of one size tier that trigger a merge
    compaction_bytes_max: int = 1024 * MIB  # largest total input of a merge
    tombstones_max: int = 16  # with more tombstones, a shard's files are rewritten to apply them
    cache_bytes_max: int = 64 * MIB  # parsed indexes of chunk files, and their latest values


class MergeRequest(IntEnum):
    """A user's compaction request: MERGE combines overlapping files, and FULL MERGE all files of a shard."""

    NONE = 0
    OVERLAPPING = 1
    FULL = 2


class FileExtent(NamedTuple):
    """The size of a shard's file or file part, and the time of its first row."""

    shard: ShardId
    bytes: int
    first_time: int


class FileInfo(NamedTuple):
    """The manifest entry of one immutable file. `low` and `high` are the positions of its first and last write.

    Its rows lie in first_time <= time <= last_time. Tombstones up to `folded` have been applied to it, or match nothing
    in it. For a part of a shared file, `part_of` is that file's (number, size); `path` and `crc32c` then describe the
    whole file, and `bytes` is the part's share.
    """

    name: str
    path: str
    bytes: int
    crc32c: int
    low: Position
    high: Position
    folded: Position
    first_time: int
    last_time: int
    part_of: tuple[int, int] | None = None

    @property
    def whole_bytes(self) -> int:
        """The size of the file at `path`, including the parts of other shards."""
        return self.bytes if self.part_of is None else self.part_of[1]

    @property
    def is_shared(self) -> bool:
        """Whether the file has rows of other shards. A part can also be the only one of its file."""
        return self.bytes != self.whole_bytes

    def whole_file(self) -> FileInfo:
        """Return the description of the file at `path`, which is this one unless it describes a part."""
        if self.part_of is None:
            return self
        positions = NO_POSITION, NO_POSITION, NO_POSITION
        return FileInfo(posixpath.basename(self.path), self.path, self.whole_bytes, self.crc32c, *positions, 0, 0)

    def check_size(self, actual: int) -> None:
        """Check that the file's actual size matches the manifest, or raise CorruptData."""
        if actual != self.bytes:
            raise CorruptData(f"{self.path}: is {actual} bytes long, but the manifest records {self.bytes}")
