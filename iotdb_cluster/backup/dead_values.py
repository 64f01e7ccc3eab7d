"""Finds out whether the files of a shard still hold values that were deleted, have expired or were overwritten."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from dataclasses import replace
from itertools import combinations
from typing import NamedTuple

from iotdb_cluster.common.errors import SystemFault
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.storage import FileInfo, ShardId, ShardReader
from iotdb_cluster.storage.disk.manifest import ManifestState
from iotdb_cluster.storage.read.point_count import count_points
from iotdb_cluster.storage.shards.shard import applicable_tombstones
from iotdb_cluster.storage.shards.snapshot import ShardSnapshot

logger = logging.getLogger(__name__)

COUNTED_BYTES_MAX = 256 * MIB  # of the files of a group in which one backup searches for overwritten values
COUNTED_FILE_BYTES_MIN = MIB  # what each file counts as at least, for its fixed cost


class PendingErasures(NamedTuple):
    """The work that compaction must do before a shard's files hold only live values.

    Of two copies of the same points, the one with the lower tuple is further along.
    """

    deletions: int  # pairs of a file and a deletion that is not applied to it
    overlaps: int  # pairs of files of which one may overwrite values of the other
    expiries: int  # as `deletions`; last, because one that hides little is never applied

    @classmethod
    def of(cls, state: ManifestState, *, may_overwrite: bool) -> PendingErasures:
        infos = state.files.values()
        pending = [tombstone for info in infos for tombstone in applicable_tombstones(info, state.tombstones)]
        expiries = sum(tombstone.pattern is None for tombstone in pending)
        return cls(len(pending) - expiries, _count_overlaps(infos) if may_overwrite else 0, expiries)


def _count_overlaps(infos: Iterable[FileInfo]) -> int:
    return sum(a.first_time <= b.last_time and b.first_time <= a.last_time for a, b in combinations(infos, 2))


def find_without_overwrites(shards: Iterable[ShardSnapshot]) -> tuple[ShardId, ...]:
    """Return pinned shards whose files overlap in time, but have no point twice. Blocks.

    The smallest are examined, up to `COUNTED_BYTES_MAX`. Any other is just copied again once its files are merged.
    """
    overlapping = [shard for shard in shards if _count_overlaps(file.info for file in shard.files)]
    shard_ids = []
    counted_bytes = 0
    for shard in sorted(overlapping, key=_counted_bytes):
        counted_bytes += _counted_bytes(shard)
        if counted_bytes > COUNTED_BYTES_MAX:
            break
        try:
            if not _has_overwrites(shard):
                shard_ids.append(shard.shard)
        except SystemFault as error:  # the backup reports this if it needs the file
            logger.warning("cannot count the points of shard %s: %s", shard.shard, error)
    return tuple(shard_ids)


def _counted_bytes(shard: ShardSnapshot) -> int:
    return sum(max(file.info.whole_bytes, COUNTED_FILE_BYTES_MIN) for file in shard.files)


def _has_overwrites(shard: ShardSnapshot) -> bool:
    stored = replace(shard, tombstones=())
    by_file = [count_points(ShardReader.unpinned(replace(stored, files=(file,)))) for file in stored.files]
    return count_points(ShardReader.unpinned(stored)) < sum(by_file)
