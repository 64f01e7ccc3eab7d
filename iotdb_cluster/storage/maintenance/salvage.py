"""Builds a shard from the intact files of several corrupt replicas. See docs/design/damage.md.

A file has the last value of each point that was written between its two positions. Files of different replicas can
therefore be read together in the order of their last positions, provided that all their deletions are applied.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from functools import partial
from operator import attrgetter

from iotdb_cluster.common.limits import COMPACTED_PAGE_ROWS, INT64_MAX
from iotdb_cluster.storage.chunk.caches import FileCache
from iotdb_cluster.storage.chunk.reader import ChunkFile
from iotdb_cluster.storage.disk.filenames import chunk_name
from iotdb_cluster.storage.disk.manifest import ManifestState
from iotdb_cluster.storage.lineage import rebuilt_lineage
from iotdb_cluster.storage.maintenance.jobs import JobStore, run_to_completion, write_file
from iotdb_cluster.storage.maintenance.rewrite import rewrite
from iotdb_cluster.storage.read.reader import ShardReader
from iotdb_cluster.storage.shards.latest_cache import LatestCache
from iotdb_cluster.storage.shards.remains import LAST_POSITION, Hole, Remains
from iotdb_cluster.storage.shards.snapshot import ShardSnapshot
from iotdb_cluster.storage.shared.parts import FilePart, ShardFile, SharedFile
from iotdb_cluster.storage.tombstones import ALL_SERIES, Tombstone
from iotdb_cluster.storage.types import NO_POSITION, FileInfo, Position, ShardId


@dataclass(frozen=True, slots=True)
class SalvagePlan:
    """The content of a salvaged shard, and what it lacks."""

    opened: Position
    flushed: Position
    files: list[list[FileInfo]]  # those to use of each replica
    tombstones: list[Tombstone]
    holes: list[Hole]  # the writes that no replica has
    gap: tuple[Position, Position] | None  # the changes between these positions are in no replica's files
    keeps_outdated: bool

    def lost_ranges(self) -> list[Tombstone]:
        """Return deletions of the older points that the writes in the holes may have overwritten."""
        return [
            Tombstone(
                NO_POSITION if hole.low == NO_POSITION else hole.high, ALL_SERIES, hole.first_time, hole.last_time
            )
            for hole in self.holes
        ]


def plan_salvage(replicas: Sequence[Remains]) -> SalvagePlan:
    """Choose the files that fill the holes of the first replica, which must have applied what any other one has."""
    own = replicas[0]
    # Nobody may know the deletions between a replica that is further behind and the beginning of this one's spill.
    usable = [remains for remains in replicas if remains.flushed >= own.required]
    best = max(usable, key=lambda remains: (remains.gap is None, remains.listed))
    holes = [Hole(NO_POSITION, LAST_POSITION)]
    files = []
    for remains in replicas:
        if remains.flushed < own.required:
            files.append(list[FileInfo]())
            continue
        is_trusted = remains.gap == best.gap and remains.listed != NO_POSITION
        trusted = remains if is_trusted else _only_spilled(remains)
        files.append([info for info in trusted.files if any(hole.intersection(info) for hole in holes)])
        missing = list(trusted.holes)
        if remains.flushed < own.flushed:
            missing.append(Hole((remains.flushed[0], remains.flushed[1] + 1), own.flushed))
        holes = [common for hole in holes for other in missing if (common := hole.intersection(other))]
    return SalvagePlan(
        opened=max(remains.opened for remains in usable),
        flushed=max(remains.flushed for remains in usable),
        files=files,
        tombstones=[tombstone for remains in usable for tombstone in remains.tombstones],
        holes=holes,
        gap=None if best.listed == NO_POSITION else best.gap,
        keeps_outdated=any(remains.keeps_outdated for remains in usable),
    )


def _only_spilled(remains: Remains) -> Remains:
    """Return the remains without the shard's own files, which may have points that were deleted in its gap."""
    end = LAST_POSITION if remains.required == NO_POSITION else remains.required  # old checkpoints have no positions
    files = [info for info in remains.files if info.high > remains.required]
    holes = [Hole(NO_POSITION, end), *(hole for hole in remains.holes if hole.high > remains.required)]
    return replace(remains, files=files, holes=holes)


def write_salvaged(
    store: JobStore, shard: ShardId, directory: str, plan: SalvagePlan, doubtful: Sequence[Tombstone]
) -> ManifestState:
    """Write the live points of a plan's files, which must be local, and return the new shard's state. Blocks.

    `doubtful` selects the points that a lost change may have overwritten or deleted. Raises SystemFault.
    """
    deletions = [*plan.tombstones, *(() if plan.keeps_outdated else doubtful)]
    tombstones = tuple(sorted(deletions, key=attrgetter("position")))
    cache = FileCache(store.options.cache_bytes_max)  # the store's may have entries of a damaged file with this path
    state = ManifestState(plan.opened, plan.flushed)
    for infos in _overlapping([info for of_replica in plan.files for info in of_replica]):
        name = chunk_name(state.next_file)
        positions = min(info.low for info in infos), infos[-1].high
        with ExitStack() as stack:
            files = tuple(_open(store, cache, info, stack) for info in infos)
            snapshot = ShardSnapshot(shard, files, (), tombstones, INT64_MAX, 0, 0)
            reader = ShardReader(snapshot, lambda _: None, lambda _: None, LatestCache(0))
            fill = partial(rewrite, readers=[reader])
            steps = write_file(store, f"{directory}/{name}", store.options.flush_level, COMPACTED_PAGE_ROWS, fill)
            written = run_to_completion(steps)
        if written is not None:
            state.files[state.next_file] = FileInfo(
                name, *written[:3], *positions, plan.flushed, written.first_time, written.last_time
            )
        state.next_file += 1
    state.recorded_lineage = rebuilt_lineage(state.to_json())
    return state


def _overlapping(infos: Sequence[FileInfo]) -> list[list[FileInfo]]:
    """Group the files whose ranges of positions overlap. Groups and their files are in write order."""
    groups: list[list[FileInfo]] = []
    for info in sorted(infos, key=attrgetter("high")):
        group = [info]
        while groups and groups[-1][-1].high >= info.low:
            group = groups.pop() + group
        groups.append(group)
    return groups


def _open(store: JobStore, cache: FileCache, info: FileInfo, stack: ExitStack) -> ShardFile:
    info = info._replace(folded=NO_POSITION)  # the deletions of doubtful points have old positions, but must apply
    if info.part_of is None:
        return stack.enter_context(closing(ChunkFile(store.files, info, cache)))
    whole = FileInfo(info.name, info.path, info.part_of[1], info.crc32c, NO_POSITION, NO_POSITION, NO_POSITION, 0, 0)
    shared = SharedFile(stack.enter_context(closing(ChunkFile(store.files, whole, cache))))
    return FilePart(shared, info)
