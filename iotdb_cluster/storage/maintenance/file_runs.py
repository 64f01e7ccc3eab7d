"""Finds runs of a shard's files by their sizes and times. Only files that are adjacent in write order may be merged."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import combinations, product

from iotdb_cluster.common.limits import KIB
from iotdb_cluster.storage.shared.parts import ShardFile
from iotdb_cluster.storage.types import FileInfo

TIER_BYTES = 64 * KIB  # upper bound of the lowest size tier
TIER_FACTOR = 4  # ratio between the bounds of successive tiers
SLIGHT_OVERLAP_SHARE = 0.1  # of a file's time range; successive flushes usually overlap at their ends
SHARED_SHARE_MIN = 0.125  # below this, copying the pages of the other files saves more


def total_bytes(files: Sequence[ShardFile]) -> int:
    return sum(file.info.bytes for file in files)


def is_largely_shared(infos: Sequence[FileInfo]) -> bool:
    """Return whether so much of some files is in shared ones that a rewrite should read them with other shards."""
    shared_bytes = sum(info.bytes for info in infos if info.is_shared)
    return shared_bytes > SHARED_SHARE_MIN * sum(info.bytes for info in infos)


def imbalance(files: Sequence[ShardFile]) -> float:
    """Return how many times as large as all others together the largest of several files is."""
    largest = max(file.info.bytes for file in files)
    return largest / (total_bytes(files) - largest)


def bounded_runs(files: Sequence[ShardFile], bytes_max: float) -> Iterator[list[ShardFile]]:
    """Divide files into runs of at most `bytes_max`. A larger file is a run by itself."""
    run: list[ShardFile] = []
    run_bytes = 0
    for file in files:
        if run and run_bytes + file.info.bytes > bytes_max:
            yield run
            run = []
            run_bytes = 0
        run.append(file)
        run_bytes += file.info.bytes
    if run:
        yield run


def smallest_run(files: list[ShardFile], length: int) -> list[ShardFile]:
    """Return the run of `length` files that has the fewest bytes."""
    return min((files[begin : begin + length] for begin in range(len(files) - length + 1)), key=total_bytes)


def overlap_only_slightly(files: Sequence[ShardFile]) -> bool:
    return all(_overlap_share(a.info, b.info) <= SLIGHT_OVERLAP_SHARE for a, b in combinations(files, 2))


def same_tier_run(files: Sequence[ShardFile], files_min: int, bytes_max: int) -> list[ShardFile]:
    """Return the oldest run of adjacent files with enough files of the lowest possible tier and none of a higher.

    A larger file is never merged with a few smaller ones, because it would be rewritten over and over. The run
    therefore includes the smaller files before it, which the result would cut off from all new ones.
    """
    tiers = [_tier(file.info.bytes) for file in files]
    for tier, begin in product(sorted(set(tiers)), range(len(files))):
        run_bytes = in_tier = 0
        for end in range(begin, len(files)):
            run_bytes += files[end].info.bytes
            if tiers[end] > tier or run_bytes > bytes_max:
                break
            in_tier += tiers[end] == tier
            if in_tier >= files_min:
                return list(files[begin : end + 1])
    return []


def overlapping_run(files: Sequence[ShardFile], bytes_max: float) -> list[ShardFile]:
    """Return the first run of adjacent files, within `bytes_max`, that overlapping times link together, or []."""
    for begin, first in enumerate(files):
        linked = [first]
        total = first.info.bytes
        for end in range(begin + 1, len(files)):
            total += files[end].info.bytes
            if total > bytes_max:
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


def _tier(size: int) -> int:
    tier, bound = 0, TIER_BYTES
    while size > bound:
        tier, bound = tier + 1, bound * TIER_FACTOR
    return tier
