"""Chooses the files of a shard that are worth compacting. This module does no I/O.

Only files that are adjacent in write order may be merged. Expensive work waits until the shard is idle: without a write
or delete for a minute, plus a second for each MiB to be rewritten. So a shard that is always busy costs nothing, and
one that changes occasionally costs a bounded rate. Files with many deleted points do not wait.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import combinations
from typing import NamedTuple

from iotdb_cluster.common.limits import KIB, MIB
from iotdb_cluster.storage.shards.shard import Shard, applied_position
from iotdb_cluster.storage.shared.parts import FilePart, ShardFile, whole_file
from iotdb_cluster.storage.tombstones import Tombstone
from iotdb_cluster.storage.types import FileInfo, MergeRequest, StoreOptions

TIER_BYTES = 64 * KIB  # upper bound of the lowest size tier
TIER_FACTOR = 4  # ratio between the bounds of successive tiers
IDLE_MS = 60_000.0
IDLE_MS_PER_MIB = 1_000.0
# Successive flushes usually overlap at their ends. That costs readers little, whereas a merge rewrites the shard.
SLIGHT_OVERLAP_SHARE = 0.1  # of a file's time range
SLIGHT_OVERLAP_IDLE_MS = 3_600_000.0
HIDDEN_SHARE_MIN = 0.25  # a file is rewritten at once if deletions hide this share of its points


class CompactionInput(NamedTuple):
    """The input files of a compaction, which are adjacent in write order.

    With `expired`, they have no live points and need not be adjacent. With `sparse`, they are all files of a sparse
    shard, which are worth rewriting only into a file that several such shards share.
    """

    files: list[ShardFile]
    expired: bool = False
    sparse: bool = False


def expired_up_to(info: FileInfo, tombstones: Sequence[Tombstone], pattern: str | None = None) -> int | None:
    """Return the last time that expiry hides in a file, for all series or for those of `pattern`; None if none."""
    since = applied_position(info)
    return max(
        (tombstone.high for tombstone in tombstones if tombstone.pattern == pattern and tombstone.position > since),
        default=None,
    )


def is_expiry_worthwhile(info: FileInfo, expired_until: int | None) -> bool:
    """Return whether expiry up to a timestamp covers half of a file's time range, which justifies a rewrite.

    With that threshold the rewritten data halves each time, so expiry rewrites a point once on average.
    """
    return expired_until is not None and expired_until - info.first_time >= (info.last_time - info.first_time) / 2


def choose_files(shard: Shard, options: StoreOptions, now_ms: float) -> CompactionInput | None:
    """Choose the files of a shard to compact next, or return None. `now_ms` comes from any monotonic clock."""
    if shard.abandoned and shard.files:
        return CompactionInput(list(shard.files), expired=True)
    stranded = stranded_parts(shard)
    few = len(shard.files) < min(2, options.compaction_files_min)
    if few and not (shard.tombstones or shard.merge or stranded or _is_sparse(shard) or any(shard.outdated.values())):
        shard.is_compacted = True
        return None
    # Unflushed tombstones count too: they are committed, and an idle or full node may not flush for a long time.
    tombstones = shard.tombstones
    expired_until = {file: expired_up_to(file.info, tombstones) for file in shard.files}
    dead = [file for file, bound in expired_until.items() if bound is not None and bound >= file.info.last_time]
    if dead:
        return CompactionInput(dead, expired=True)
    most_hidden = max(shard.hidden, key=lambda file: shard.hidden[file].share, default=None)
    if most_hidden is not None and shard.hidden[most_hidden].share >= HIDDEN_SHARE_MIN and not shard.merge:
        return CompactionInput([most_hidden])
    requested = _requested_files(shard, tombstones)
    if requested:
        return CompactionInput(requested)
    same_tier = _same_tier_files(shard.files, options)
    if same_tier:
        return CompactionInput(same_tier)
    for file, bound in expired_until.items():
        if is_expiry_worthwhile(file.info, bound) or file in stranded:
            return CompactionInput([file])
    oldest = min(shard.files, key=lambda file: applied_position(file.info), default=None)
    if oldest is None:
        shard.is_compacted = True
        return None
    if sum(tombstone.position <= shard.flushed for tombstone in tombstones) > options.tombstones_max:
        return CompactionInput([oldest])
    return _choose_when_idle(shard, tombstones, oldest, options, now_ms)


def stranded_parts(shard: Shard) -> list[ShardFile]:
    """Return the shard's parts of shared files that are mostly unused, and that these parts keep on disk."""
    return [file for file in shard.files if isinstance(file, FilePart) and file.shared.is_mostly_dead]


def _requested_files(shard: Shard, tombstones: Sequence[Tombstone]) -> list[ShardFile]:
    """Return the files that a pending MERGE must still compact. If there are none, clear the request."""
    files: list[ShardFile] = []
    if shard.merge is MergeRequest.FULL:
        hidden = any(
            tombstone.position > applied_position(file.info) for tombstone in tombstones for file in shard.files
        )
        files = list(shard.files) if len(shard.files) > 1 or hidden else []
    elif shard.merge is MergeRequest.OVERLAPPING:
        files = _overlapping_files(shard.files, None)
    if not files:
        shard.merge = MergeRequest.NONE
    return files


def _same_tier_files(files: Sequence[ShardFile], options: StoreOptions) -> list[ShardFile]:
    """Return the smallest run of adjacent files that has enough files of one size tier and none of a higher.

    A larger file is never merged with a few smaller ones, because it would be rewritten over and over.
    """
    best: list[ShardFile] = []
    best_bytes = options.compaction_bytes_max + 1
    for begin, first in enumerate(files):
        tier = _tier(first.info.bytes)
        total = in_tier = 0
        for end in range(begin, len(files)):
            file_tier = _tier(files[end].info.bytes)
            total += files[end].info.bytes
            if file_tier > tier or total >= best_bytes:
                break
            in_tier += file_tier == tier
            if file_tier == tier and in_tier >= options.compaction_files_min:
                best, best_bytes = list(files[begin : end + 1]), total
                break
    return best


def _overlapping_files(files: Sequence[ShardFile], bytes_max: int | None) -> list[ShardFile]:
    """Return the first run of adjacent files, within `bytes_max`, that overlapping times link together, or []."""
    for begin, first in enumerate(files):
        linked = [first]
        total = first.info.bytes
        for end in range(begin + 1, len(files)):
            total += files[end].info.bytes
            if bytes_max is not None and total > bytes_max:
                break
            if any(_overlap_share(file.info, files[end].info) > 0 for file in linked):
                linked = list(files[begin : end + 1])
        if len(linked) > 1:
            return linked
    return []


def _overlap_share(left: FileInfo, right: FileInfo) -> float:
    """Return the share of the shorter file's time range that the other covers; at most 0 if they are disjoint."""
    common = min(left.last_time, right.last_time) - max(left.first_time, right.first_time) + 1
    return common / (min(left.last_time - left.first_time, right.last_time - right.first_time) + 1)


def _choose_when_idle(
    shard: Shard, tombstones: Sequence[Tombstone], oldest: ShardFile, options: StoreOptions, now_ms: float
) -> CompactionInput | None:
    """Choose work for an idle shard: apply deletions, merge overlapping files, add statistics, or share a file."""
    hidden = any(
        tombstone.pattern is not None and tombstone.position > applied_position(oldest.info) for tombstone in tombstones
    )
    files = [oldest] if hidden else _overlapping_files(shard.files, options.compaction_bytes_max)
    is_slight = (
        len(files) > 1
        and not (is_small(shard) or any(shard.outdated.values()))
        and all(_overlap_share(a.info, b.info) <= SLIGHT_OVERLAP_SHARE for a, b in combinations(shard.files, 2))
    )
    files = files or [file for file in shard.files if shard.outdated.get(file)][:1]
    sparse = not files and _is_sparse(shard)
    if sparse:
        files = list(shard.files)
    shard.is_compacted = not files
    if not files or any(memtable.has_rows for memtable in shard.memtables()):
        shard.idle_since_ms = None
        return None
    version = (shard.position, len(shard.files))
    if shard.idle_since_ms is None or shard.idle_version != version:
        shard.idle_since_ms, shard.idle_version = now_ms, version
    wait_ms = SLIGHT_OVERLAP_IDLE_MS if is_slight else IDLE_MS
    wait_ms += IDLE_MS_PER_MIB * sum(file.info.bytes for file in files) / MIB
    return CompactionInput(files, sparse=sparse) if now_ms - shard.idle_since_ms >= wait_ms else None


def next_check_ms(shard: Shard) -> float:
    """Return the earliest time at which a shard without work can get some, unless it changes."""
    return math.inf if shard.is_compacted or shard.idle_since_ms is None else shard.idle_since_ms + IDLE_MS


def is_small(shard: Shard) -> bool:
    """Return whether a shard's files together are in the lowest size tier."""
    return sum(file.info.bytes for file in shard.files) <= TIER_BYTES


def _is_sparse(shard: Shard) -> bool:
    """Return whether a shard is small enough to share a file, but has files with only its own rows."""
    has_own = any(file.info.bytes == whole_file(file).info.bytes for file in shard.files)
    return has_own and shard.adopted_index is None and is_small(shard)


def _tier(size: int) -> int:
    tier, bound = 0, TIER_BYTES
    while size > bound:
        tier, bound = tier + 1, bound * TIER_FACTOR
    return tier
