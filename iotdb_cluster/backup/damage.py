"""Translates the unreadable parts of a backup into the tables and time ranges that they held."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection, Iterable, Iterator, Sequence
from operator import itemgetter
from typing import NamedTuple

import numpy as np

from iotdb_cluster.backup.archive import ArchiveDamage, ArchivedShard, ArchiveIndex
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.nodetool import MissingItem
from iotdb_cluster.common.shard_keys import key_partition
from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.common.time_ranges import Intervals, unite
from iotdb_cluster.meta import DatabaseRecord, MetaState
from iotdb_cluster.tables.display import DisplayNames


class MissingData(NamedTuple):
    """Something that a backup lacks of the database at `path`: its schema, or its points in an inclusive time range.

    If `is_partial`, the backup still has the points of some devices in that range.
    """

    path: str
    is_schema: bool = False
    first_time: int = INT64_MIN
    last_time: int = INT64_MAX
    is_partial: bool = False


def format_time(timestamp: int, meta: MetaState) -> str:
    """Format a timestamp of a backup in UTC, with the full precision."""
    return f"{np.datetime64(max(timestamp, INT64_MIN + 1), meta.settings['timestamp_precision'])}Z"


def lost_ranges(shard: ArchivedShard, damage: ArchiveDamage) -> list[tuple[int, int]]:
    """Return the inclusive time ranges of a shard's unreadable files."""
    if damage.files.keys().isdisjoint(shard.files.values()):
        return []
    return [(info.first_time, info.last_time) for info in shard.infos() if shard.files[info.path] in damage.files]


def find_missing(
    meta: MetaState, index: ArchiveIndex, damage: ArchiveDamage, databases: Sequence[DatabaseRecord]
) -> list[MissingData]:
    """Return what these databases of a backup lack, in order. Takes long for a large index."""
    shards: dict[int, list[ArchivedShard]] = {}
    for shard in index.shards:
        shards.setdefault(shard.id.database_id, []).append(shard)
    missing = []
    for database in databases:
        schema, readable = index.schemas.get(database.id), shards.get(database.id, [])
        if schema in damage.files or (schema is None and damage.may_hide_schemas):
            missing.append(MissingData(database.path, is_schema=True))
        if damage.indexes:  # only an index knows which shards its group had
            missing.append(MissingData(database.path, is_partial=bool(readable)))
        if lost := list(_missing_points(database, readable, damage, meta.partition_interval)):
            missing += _merged(lost, _intact_times(readable, damage), meta.partition_interval)
    return missing


def _missing_points(
    database: DatabaseRecord, shards: Sequence[ArchivedShard], damage: ArchiveDamage, interval: int
) -> Iterator[MissingData]:
    by_partition: dict[int, list[ArchivedShard]] = {}
    gaps: dict[int, list[tuple[int, int]]] = {}  # by shard key
    for shard in shards:
        by_partition.setdefault(key_partition(shard.id.shard_key), []).append(shard)
        gaps[shard.id.shard_key] = lost_ranges(shard, damage)
    for database_id, key in damage.manifests:
        if database_id == database.id:
            start = key_partition(key) * interval
            gaps[key] = [(max(start, INT64_MIN), min(start + interval - 1, INT64_MAX))]
    for key, ranges in gaps.items():
        for first, last in ranges:
            is_partial = any(
                info.first_time <= last and info.last_time >= first and other.files[info.path] not in damage.files
                for other in by_partition.get(key_partition(key), ())
                if other.id.shard_key != key
                for info in other.infos()
            )
            yield MissingData(database.path, False, first, last, is_partial)


def _intact_times(shards: Sequence[ArchivedShard], damage: ArchiveDamage) -> Intervals:
    infos = (info for shard in shards for info in shard.infos() if shard.files[info.path] not in damage.files)
    return unite([((info.first_time, info.last_time),) for info in infos])


def _merged(items: Iterable[MissingData], intact: Intervals, interval: int) -> list[MissingData]:
    """Sort the ranges of one database, and combine those that touch or have no `intact` data between them.

    One object can hold years of sparse partitions, which would otherwise be listed one by one.
    """

    def is_continuous(last: int, first: int) -> bool:
        if first - 1 <= last:
            return True
        position = bisect_right(intact, last, key=itemgetter(1))
        return first // interval - last // interval <= 1 and (position == len(intact) or intact[position][0] >= first)

    merged: list[MissingData] = []
    for item in sorted(items):
        if merged and merged[-1].is_partial == item.is_partial and is_continuous(merged[-1].last_time, item.first_time):
            merged[-1] = merged[-1]._replace(last_time=max(merged[-1].last_time, item.last_time))
        else:
            merged.append(item)
    return merged


def describe_missing(meta: MetaState, missing: Collection[MissingData]) -> list[MissingItem]:
    """Describe missing data for a report, with the names that users know."""
    names = DisplayNames(meta.tables.all_tables() if missing else ())
    described = []
    for item in missing:
        name = names.of(item.path)
        row = MissingItem(
            name=name, kind="schema" if item.is_schema else "data", text=f"{name}: {_explain(meta, item)}"
        )
        if not item.is_schema:
            row.first_time = item.first_time
            row.last_time = item.last_time
            row.partial = item.is_partial
        described.append(row)
    return described


def _explain(meta: MetaState, item: MissingData) -> str:
    is_table = is_table_path(item.path)
    if item.is_schema and is_table:
        return "attribute values, and devices without rows"
    if item.is_schema:
        return "aliases, tags, attributes, alignment and declared types of series, and series without points"
    subject = ("rows" if is_table else "points") + (" of some devices" if item.is_partial else "")
    if (item.first_time, item.last_time) == (INT64_MIN, INT64_MAX):
        return f"{subject}, at any time"
    return f"{subject} from {format_time(item.first_time, meta)} to {format_time(item.last_time, meta)}"
