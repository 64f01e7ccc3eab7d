"""Builds a shard from the intact files of several corrupt replicas. See docs/design/damage.md.

A file has the last value of each point that was written between its two positions. Files of different replicas can
therefore be read together in the order of their last positions, provided that all their deletions are applied.
"""

from __future__ import annotations

import posixpath
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from functools import partial
from operator import attrgetter

from iotdb_cluster.common.limits import COMPACTED_PAGE_ROWS, INT64_MAX, INT64_MIN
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
from iotdb_cluster.storage.shared.parts import FilePart, ShardFile
from iotdb_cluster.storage.tombstones import ALL_SERIES, Tombstone
from iotdb_cluster.storage.types import NO_POSITION, FileInfo, Position, ShardId


@dataclass(frozen=True, slots=True)
class SalvagePlan:
    """The content of a salvaged shard, and what it lacks."""

    opened: Position
    flushed: Position
    files: list[list[FileInfo]]  # those to use of each replica
    tombstones: list[Tombstone]
    holes: list[Hole]  # the writes that none of `files` has
    gap: tuple[Position, Position] | None  # the changes between these positions are in none of `files`
    keeps_outdated: bool
    fallback_files: list[list[FileInfo]]  # of each replica that is outvoted: its files, if they fill a hole or the gap
    fallback_holes: list[Hole]  # the writes that are damaged on all of those replicas

    def lost_ranges(self) -> list[Tombstone]:
        """Return deletions of the older points that the writes in the holes may have overwritten."""
        return _overwritten_by(self.holes)

    def missing_changes(self) -> list[Hole]:
        """Return the holes, and the gap as another one."""
        return self.holes if self.gap is None else [*self.holes, Hole(_after(self.gap[0]), self.gap[1])]

    def filled_holes(self) -> list[Hole]:
        """Return those of the missing changes of which an outvoted replica has a file."""
        return [
            hole for hole in self.missing_changes() if any(_touching(infos, [hole]) for infos in self.fallback_files)
        ]


def _overwritten_by(holes: Iterable[Hole]) -> list[Tombstone]:
    return [
        Tombstone(NO_POSITION if hole.low == NO_POSITION else hole.high, ALL_SERIES, hole.first_time, hole.last_time)
        for hole in holes
    ]


def _after(position: Position) -> Position:
    return position[0], position[1] + 1


def _touching(infos: Iterable[FileInfo], holes: Sequence[Hole]) -> list[FileInfo]:
    return [info for info in infos if any(hole.intersection(info) for hole in holes)]


def _still_missing(holes: Iterable[Hole], remains: Remains, end: Position) -> list[Hole]:
    """Return the parts of some holes that a replica lacks too, if the shard's last change is at `end`."""
    missing = list(remains.holes)
    if remains.flushed < end:
        missing.append(Hole(_after(remains.flushed), end))
    return [common for hole in holes for other in missing if (common := hole.intersection(other))]


def plan_salvage(replicas: Sequence[Remains]) -> SalvagePlan:
    """Choose the files that fill the holes of the first replica, which must have applied what any other one has."""
    own = replicas[0]
    # Nobody may know the deletions that a replica has missed if it is further behind than this.
    oldest = own.required if own.gap or own.is_outvoted else min(own.required, own.deletions_from)
    plan = _plan_trusted([replace(each, listed=NO_POSITION) if each.is_outvoted else each for each in replicas], oldest)

    holes = [Hole(NO_POSITION, LAST_POSITION)]
    files = []
    for remains in replicas:
        is_usable = remains.is_outvoted and remains.gap is None and remains.flushed >= oldest
        if is_usable and _touching(remains.files, plan.missing_changes()):
            files.append(remains.files)
            holes = _still_missing(holes, remains, own.flushed)
        else:
            files.append([])
    return replace(plan, fallback_files=files, fallback_holes=holes)


def _plan_trusted(replicas: Sequence[Remains], oldest: Position) -> SalvagePlan:
    """Return a plan with the files of the best manifests and of all spills, from the replicas that reach `oldest`."""
    usable = [remains for remains in replicas if remains.flushed >= oldest]
    best = max(usable, key=lambda remains: (remains.gap is None, remains.listed))
    holes = [Hole(NO_POSITION, LAST_POSITION)]
    files = []
    for remains in replicas:
        if remains.flushed < oldest:
            files.append(list[FileInfo]())
            continue
        is_trusted = remains.gap == best.gap and remains.listed != NO_POSITION
        trusted = remains if is_trusted else _only_spilled(remains)
        files.append(_touching(trusted.files, holes))
        holes = _still_missing(holes, trusted, replicas[0].flushed)
    return SalvagePlan(
        opened=max(remains.opened for remains in usable),
        flushed=max(remains.flushed for remains in usable),
        files=files,
        tombstones=[tombstone for remains in usable for tombstone in remains.tombstones],
        holes=holes,
        gap=None if best.listed == NO_POSITION else best.gap,
        keeps_outdated=any(remains.keeps_outdated for remains in usable),
        fallback_files=[],
        fallback_holes=[],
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
    state = ManifestState(plan.opened, plan.flushed)
    # Substitutes come first, so that a trusted file with the same last position overwrites them.
    inputs = [*_write_substitutes(store, shard, directory, plan), *(info for infos in plan.files for info in infos)]
    for infos in _overlapping(inputs):
        merged = _merge(store, shard, infos, deletions, f"{directory}/{chunk_name(state.next_file)}")
        if merged is not None:
            state.files[state.next_file] = merged._replace(folded=plan.flushed)
        state.next_file += 1
    state.recorded_lineage = rebuilt_lineage(state.to_json())
    return state


def _write_substitutes(store: JobStore, shard: ShardId, directory: str, plan: SalvagePlan) -> Iterator[FileInfo]:
    """Write the points that outvoted replicas have in the time range of each hole, and yield these temporary files.

    Each takes the positions of its hole. So all later writes and deletions apply to it, even those that the outvoted
    replicas have missed, and it changes nothing outside that time range.
    """
    fallback = sorted((info for infos in plan.fallback_files for info in infos), key=attrgetter("high"))
    for number, hole in enumerate(plan.filled_holes()):
        outside = [(INT64_MIN, hole.first_time - 1), (hole.last_time + 1, INT64_MAX)]
        damaged = [other for other in plan.fallback_holes if other.low <= hole.high]
        deletions = [
            *plan.tombstones,
            *(() if plan.keeps_outdated else _overwritten_by(damaged)),
            *(Tombstone(LAST_POSITION, ALL_SERIES, low, high) for low, high in outside if low <= high),
        ]
        infos = _touching(fallback, [hole._replace(low=NO_POSITION)])
        if (merged := _merge(store, shard, infos, deletions, f"{directory}/substitute-{number}")) is not None:
            yield merged._replace(low=max(hole.low, merged.low), high=min(hole.high, plan.flushed))


def _merge(
    store: JobStore, shard: ShardId, infos: Sequence[FileInfo], deletions: Iterable[Tombstone], path: str
) -> FileInfo | None:
    """Write the live points of some files, which are in write order, to a new one. Return None if there are none."""
    tombstones = tuple(sorted(deletions, key=attrgetter("position")))
    cache = FileCache(store.options.cache_bytes_max)  # the store's may have entries of a damaged file with this path
    with ExitStack() as stack:
        files = tuple(_open(store, cache, info, stack) for info in infos)
        snapshot = ShardSnapshot(shard, files, (), tombstones, INT64_MAX, 0, 0)
        reader = ShardReader(snapshot, lambda _: None, lambda _: None, LatestCache(0))
        fill = partial(rewrite, readers=[reader])
        written = run_to_completion(write_file(store, path, store.options.flush_level, COMPACTED_PAGE_ROWS, fill))
    if written is None:
        return None
    positions = min(info.low for info in infos), infos[-1].high, NO_POSITION
    return FileInfo(posixpath.basename(path), *written[:3], *positions, written.first_time, written.last_time)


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
    return FilePart.detached(stack.enter_context(closing(ChunkFile(store.files, info.whole_file(), cache))), info)
