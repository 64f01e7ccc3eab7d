"""Names and values that storage shares with those who call it."""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum
from typing import Any, NamedTuple, TypeAlias

from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.limits import MIB

Position: TypeAlias = tuple[int, int]  # (slot epoch, log index)
Point: TypeAlias = tuple[int, Any]  # (time, value): bool, int, float (float32 widened), or bytes for TEXT


class UnitId(NamedTuple):
    """A shard: what is stored, flushed, moved and dropped as one. `partition` is its key (`common.shard_keys`)."""

    storage_group_id: int
    partition: int


@dataclass(frozen=True, slots=True)
class StoreOptions:
    """Settings of a `Store`; the defaults are those of production."""

    flush_level: int = 4  # pcodec level at flush
    compaction_level: int = 8  # pcodec level at compaction
    compaction_files_min: int = 4  # so many neighbours of like size are joined
    compaction_bytes_max: int = 512 * MIB  # a join stops growing here
    tombstones_max: int = 16  # a unit with more of them has them folded in
    cache_bytes_max: int = 64 * MIB  # parsed indexes of chunk files, and their latest values


class MergeRequest(IntEnum):
    """What a user asked of a unit: MERGE joins files that overlap, FULL MERGE makes one file of all."""

    NONE = 0
    OVERLAPPING = 1
    FULL = 2


class FileInfo(NamedTuple):
    """One immutable file of a unit. `low` and `high` are the positions of its first and last write.

    Its rows lie in first_time <= time <= last_time. Tombstones up to `folded` have been applied to it. `part_of` names
    the shared file (number, bytes) of which this is a part: `path` and `crc32c` are those of the whole then, and
    `bytes` is the part's share of it.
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

    def check_size(self, found: int) -> None:
        """CorruptData where the file has another size."""
        if found != self.bytes:
            raise CorruptData(f"{self.path}: is {found} bytes long, the manifest says {self.bytes}")
