"""Chooses the files of earlier versions to rewrite next. This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterable

from iotdb_cluster.common.limits import SHARED_COMPACTED_MAX
from iotdb_cluster.storage.maintenance.compaction_policy import CompactionInput, first_merge
from iotdb_cluster.storage.maintenance.file_runs import bounded_runs, total_bytes
from iotdb_cluster.storage.shards.shard import Shard
from iotdb_cluster.storage.shared.parts import FilePart


def choose_conversion(
    shards: Iterable[Shard], bytes_max: int, room_bytes: float
) -> list[tuple[Shard, CompactionInput]]:
    """Return the inputs of one job, given the shards of one database and bucket in the order of their priority.

    An outdated file is merged with its neighbors in the same pass. Parts of shared files are converted together with
    those of the following shards, so that their file is read less often.
    """
    chosen: list[tuple[Shard, CompactionInput]] = []
    chosen_bytes = 0
    limit = min(bytes_max, room_bytes)
    for shard in shards:
        runs = [
            run
            for run in bounded_runs(shard.files, limit)
            if any(map(shard.outdated.get, run)) and total_bytes(run) <= room_bytes
        ]
        if not runs:
            continue
        merge = first_merge(runs[-1])
        if not all(isinstance(file, FilePart) for file in merge.files):
            return chosen or [(shard, merge)]
        chosen_bytes += total_bytes(merge.files)
        if chosen and (chosen_bytes > limit or len(chosen) == SHARED_COMPACTED_MAX):
            break
        chosen.append((shard, merge))
    return chosen
