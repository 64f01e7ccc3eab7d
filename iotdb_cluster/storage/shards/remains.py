"""Determines what is left of a corrupt shard on one replica, and what is missing. See docs/design/damage.md."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from typing import NamedTuple

from iotdb_cluster.common.errors import SystemFault
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.runtime.world import FileSystem, is_file_damage
from iotdb_cluster.storage.disk.durable import disk_faults
from iotdb_cluster.storage.disk.filenames import KEEP_OUTDATED
from iotdb_cluster.storage.disk.manifest import ManifestState
from iotdb_cluster.storage.disk.verification import verify_chunk_file
from iotdb_cluster.storage.shards.shard import applied_position
from iotdb_cluster.storage.shards.spill import Spill, read_manifest
from iotdb_cluster.storage.tombstones import Tombstone
from iotdb_cluster.storage.types import NO_POSITION, FileInfo, Position

LAST_POSITION: Position = (INT64_MAX, INT64_MAX)
# How the reason of a shard begins whose files are valid, but wrong according to a majority. Markers store it.
OUTVOTED = "it has fewer points than a majority: "


class Hole(NamedTuple):
    """The writes from position `low` to `high`, in a time range, that a replica lacks. All bounds are inclusive."""

    low: Position
    high: Position
    first_time: int = INT64_MIN
    last_time: int = INT64_MAX

    def intersection(self, other: Hole | FileInfo) -> Hole | None:
        common = Hole(
            max(self.low, other.low),
            min(self.high, other.high),
            max(self.first_time, other.first_time),
            min(self.last_time, other.last_time),
        )
        return common if common.low <= common.high and common.first_time <= common.last_time else None


@dataclass(frozen=True, slots=True)
class Remains:
    """The intact files and the deletions that one replica has of a shard, as of position `flushed`."""

    opened: Position
    listed: Position  # how far the shard's own manifest reaches; NO_POSITION if it is unusable
    required: Position  # how far it should reach. The changes in between are unknown, and all later ones are spilled
    flushed: Position
    files: list[FileInfo]
    holes: list[Hole]  # the damaged files
    tombstones: list[Tombstone]
    keeps_outdated: bool  # the operator prefers points that may be outdated to none
    is_outvoted: bool = False  # its own files are valid, but have missed some changes
    deletions_from: Position = LAST_POSITION  # its manifest has all deletions between this position and `listed`

    @property
    def gap(self) -> tuple[Position, Position] | None:
        """The positions between which even the deletions are unknown, or None if the manifest is current."""
        is_current = self.listed != NO_POSITION and self.listed >= self.required
        return None if is_current else (self.listed, self.required)


class StoredShard(NamedTuple):
    """Where a replica stores a shard. `state` is None if it has to be read from the manifest in `directory`."""

    directory: str
    state: ManifestState | None
    required: Position
    spill: Spill | None
    is_outvoted: bool = False

    def inspect(self, files: FileSystem) -> Remains:
        """Verify all files, on a worker. Raises SystemFault for errors that do not prove damage."""
        state = self.state or read_manifest(files, self.directory) or ManifestState()
        spilled = ManifestState() if self.spill is None else self.spill.state
        intact, holes = [], []
        for info in (*state.files.values(), *spilled.files.values()):
            if _is_intact(files, info):
                intact.append(info)
            else:
                holes.append(Hole(info.low, info.high, info.first_time, info.last_time))
        flushed = max(state.flushed, self.required, spilled.flushed)
        tombstones = [*state.tombstones, *spilled.tombstones]
        with disk_faults(self.directory):
            keeps_outdated = files.exists(f"{self.directory}/{KEEP_OUTDATED}")
        positions = state.opened, state.flushed, self.required, flushed
        # A manifest keeps a tombstone until all of its files have it applied.
        deletions_from = max(state.opened, min(map(applied_position, state.files.values()), default=state.flushed))
        return Remains(*positions, intact, holes, tombstones, keeps_outdated, self.is_outvoted, deletions_from)


def _is_intact(files: FileSystem, info: FileInfo) -> bool:
    try:
        deque(verify_chunk_file(files, info), maxlen=0)
    except SystemFault as error:
        if not is_file_damage(error):
            raise
        return False
    return True
