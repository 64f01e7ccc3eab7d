"""Sections: the shards of a database and bucket in consecutive time partitions, which are kept and pinned together."""

from __future__ import annotations

from typing import NamedTuple

from iotdb_cluster.storage.types import ShardId

SECTION_BITS = 6  # backups store sections under their keys, so a change makes the next backup compare every shard
SECTION_SHARDS = 1 << SECTION_BITS


class SectionKey(NamedTuple):
    """Identifies the shards of a database whose keys differ only in the lowest `SECTION_BITS`."""

    database_id: int
    number: int


def section_of(shard_id: ShardId) -> SectionKey:
    return SectionKey(shard_id.database_id, shard_id.shard_key >> SECTION_BITS)
