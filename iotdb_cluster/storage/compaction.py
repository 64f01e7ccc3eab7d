"""Chooses the files of a shard that are worth compacting. This module does no I/O.

Only files that are adjacent in write order may be merged. Expensive work waits until the shard is idle: without a write
or delete for a minute, plus a second for each MiB to be rewritten. So a shard that is always busy costs nothing, and
one that changes occasionally costs a bounded rate. Files with many deleted points do not wait.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from iotdb_cluster.common.limits import KIB, MIB
from iotdb_cluster.storage.chunk.reader import ChunkFile
from iotdb_cluster.storage.shared.parts import FilePart, UnitFile
from iotdb_cluster.storage.tombstones import Tombstone
from iotdb_cluster.storage.types import FileInfo, MergeRequest, StoreOptions
from iotdb_cluster.storage.unit import Unit, settled_at

TIER_BYTES = 64 * KIB  # upper bound of the lowest size tier
TIER_FACTOR = 4  # ratio between the bounds of successive tiers
REST_MS = 60_000.0
REST_MS_PER_MIB = 1_000.0
HIDDEN_SHARE_MIN = 0.25  # a file is rewritten at once if deletions hide this share of its points


class Choice(NamedTuple):
    """The input files of a compaction, which are adjacent in write order.

    With `expired`, they have no live points and need not be adjacent. With `sparse`, they are all files of a sparse
    shard, which are worth rewriting only into a file that several such shards share.
    """

    files: list[UnitFile]
    expired: bool = False
    thin: bool = False


def hidden_upto(info: FileInfo, stones: Sequence[Tombstone], pattern: str | None = None) -> int | None:
    """Return the last time that expiry hides in a file, for all series or for those of `pattern`; None if none."""
    since = settled_at(info)
    return max((stone.high for stone in stones if stone.pattern == pattern and stone.position > since), default=None)


def expiry_pays(info: FileInfo, upto: int | None) -> bool:
    """Return whether expiry up to a timestamp covers half of a file's time range, which justifies a rewrite.

    With that threshold the rewritten data halves each time, so expiry rewrites a point once on average.
    """
    return upto is not None and upto - info.first_time >= (info.last_time - info.first_time) / 2


def choose(unit: Unit, options: StoreOptions, now_ms: float) -> Choice | None:
    """Choose the files of a shard to compact next, or return None. `now_ms` comes from any monotonic clock."""
    if unit.abandoned and unit.files:
        return Choice(list(unit.files), expired=True)
    stranded = stranded_parts(unit)
    few = len(unit.files) < min(2, options.compaction_files_min)
    if few and not (unit.tombstones or unit.merge or stranded or _is_thin(unit) or any(unit.outdated.values())):
        unit.tidy = True
        return None
    # Unflushed tombstones count too: they are committed, and an idle or full node may not flush for a long time.
    stones = unit.tombstones
    upto = {file: hidden_upto(file.info, stones) for file in unit.files}
    dead = [file for file, bound in upto.items() if bound is not None and bound >= file.info.last_time]
    if dead:
        return Choice(dead, expired=True)
    most_hidden = max(unit.hidden, key=lambda file: unit.hidden[file].share, default=None)
    if most_hidden is not None and unit.hidden[most_hidden].share >= HIDDEN_SHARE_MIN and not unit.merge:
        return Choice([most_hidden])
    asked = _asked(unit, stones)
    if asked:
        return Choice(asked)
    joined = _of_like_size(unit.files, options)
    if joined:
        return Choice(joined)
    for file, bound in upto.items():
        if expiry_pays(file.info, bound) or file in stranded:
            return Choice([file])
    oldest = min(unit.files, key=lambda file: settled_at(file.info), default=None)
    if oldest is None:
        unit.tidy = True
        return None
    if sum(stone.position <= unit.flushed for stone in stones) > options.tombstones_max:
        return Choice([oldest])
    return _while_it_rests(unit, stones, oldest, options, now_ms)


def stranded_parts(unit: Unit) -> list[UnitFile]:
    """Return the shard's parts of shared files that are mostly unused, and that these parts keep on disk."""
    return [file for file in unit.files if isinstance(file, FilePart) and file.shared.is_mostly_dead]


def _asked(unit: Unit, stones: Sequence[Tombstone]) -> list[UnitFile]:
    """Return the files that a pending MERGE must still compact. If there are none, clear the request."""
    files: list[UnitFile] = []
    if unit.merge is MergeRequest.FULL:
        hidden = any(stone.position > settled_at(file.info) for stone in stones for file in unit.files)
        files = list(unit.files) if len(unit.files) > 1 or hidden else []
    elif unit.merge is MergeRequest.OVERLAPPING:
        files = _overlapping(unit.files, None)
    if not files:
        unit.merge = MergeRequest.NONE
    return files


def _of_like_size(files: Sequence[UnitFile], options: StoreOptions) -> list[UnitFile]:
    """Return the smallest run of adjacent files that has enough files of one size tier and none of a higher.

    A larger file is never merged with a few smaller ones, because it would be rewritten over and over.
    """
    best: list[UnitFile] = []
    least = options.compaction_bytes_max + 1
    for begin, first in enumerate(files):
        tier = _tier(first.info.bytes)
        total = alike = 0
        for end in range(begin, len(files)):
            mine = _tier(files[end].info.bytes)
            total += files[end].info.bytes
            if mine > tier or total >= least:
                break
            alike += mine == tier
            if mine == tier and alike >= options.compaction_files_min:
                best, least = list(files[begin : end + 1]), total
                break
    return best


def _overlapping(files: Sequence[UnitFile], bytes_max: int | None) -> list[UnitFile]:
    """Return the first run of adjacent files, within `bytes_max`, whose first and last overlap in time, or []."""
    for begin, first in enumerate(files):
        total = first.info.bytes
        for end in range(begin + 1, len(files)):
            info = files[end].info
            total += info.bytes
            if bytes_max is not None and total > bytes_max:
                break
            if info.first_time <= first.info.last_time and info.last_time >= first.info.first_time:
                return list(files[begin : end + 1])
    return []


def _while_it_rests(
    unit: Unit, stones: Sequence[Tombstone], oldest: UnitFile, options: StoreOptions, now_ms: float
) -> Choice | None:
    """Choose work for an idle shard: apply deletions, merge overlapping files, add statistics, or share a file."""
    hidden = any(stone.pattern is not None and stone.position > settled_at(oldest.info) for stone in stones)
    files = [oldest] if hidden else _overlapping(unit.files, options.compaction_bytes_max)
    files = files or [file for file in unit.files if unit.outdated.get(file)][:1]
    thin = not files and _is_thin(unit)
    if thin:
        files = list(unit.files)
    unit.tidy = not files
    if not files or any(memtable.has_rows for memtable in unit.memtables()):
        unit.rests_since_ms = None
        return None
    mark = (unit.position, len(unit.files))
    if unit.rests_since_ms is None or unit.rests_at != mark:
        unit.rests_since_ms, unit.rests_at = now_ms, mark
    wait_ms = REST_MS + REST_MS_PER_MIB * sum(file.info.bytes for file in files) / MIB
    return Choice(files, thin=thin) if now_ms - unit.rests_since_ms >= wait_ms else None


def _is_thin(unit: Unit) -> bool:
    """Return whether a shard has its own files for very little data, as after a slot move or the first release."""
    has_own = any(isinstance(file, ChunkFile) for file in unit.files)
    return has_own and unit.adopted is None and sum(file.info.bytes for file in unit.files) <= TIER_BYTES


def _tier(size: int) -> int:
    tier, bound = 0, TIER_BYTES
    while size > bound:
        tier, bound = tier + 1, bound * TIER_FACTOR
    return tier
