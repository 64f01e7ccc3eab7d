"""Decides which shards belong in shared files, and which need files of their own. This module does no I/O."""

from __future__ import annotations

from itertools import dropwhile, takewhile

from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.storage.maintenance.file_runs import TIER_BYTES, total_bytes
from iotdb_cluster.storage.shards.shard import Shard
from iotdb_cluster.storage.shared.parts import FilePart, ShardFile

# Regular values take hardly any space, but each rewrite or restore of a shared file pays for all their rows.
SHARING_ROWS_MAX = tunable(16_384, tests=(8,))


def is_small(shard: Shard) -> bool:
    """Return whether a shard's files together are in the lowest size tier."""
    return total_bytes(shard.files) <= TIER_BYTES


def has_grown(shard: Shard) -> bool:
    """Return whether a shard has too many bytes or rows to stay in shared files."""
    return not is_small(shard) or sum(shard.rows.values()) > SHARING_ROWS_MAX


def is_sparse(shard: Shard) -> bool:
    """Return whether a shard is small enough to share a file, but has files with only its own rows.

    The size of a part is an estimate, so a shard that was separated could otherwise move in and out forever.
    """
    has_own = not all(file.info.is_shared for file in shard.files)
    return has_own and shard.adopted_index is None and not shard.activity.was_separated and not has_grown(shard)


def parts_of(shard: Shard) -> list[FilePart]:
    return [file for file in shard.files if isinstance(file, FilePart)]


def outgrown_run(shard: Shard) -> list[ShardFile]:
    """Return the first run of adjacent files that a grown shard still shares with others, or []."""
    from_first = dropwhile(lambda file: not file.info.is_shared, shard.files if has_grown(shard) else [])
    return list(takewhile(lambda file: file.info.is_shared, from_first))


def stranded_parts(shard: Shard) -> list[FilePart]:
    """Return the shard's parts that keep the dead parts of other shards on disk."""
    return [part for part in parts_of(shard) if part.shared.has_dead_parts]
