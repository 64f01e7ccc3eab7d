"""Writes the series and points of a backup's databases into the cluster, and verifies them.

Points are restored in *steps* of whole time partitions. A step is compared with the backup as soon as it is written,
while its rows are still in memory. The same comparison lets a later attempt skip it, so progress needs no record.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import groupby, islice
from typing import Any

from iotdb_cluster.cluster.backup.archive import Archive, ArchivedShard
from iotdb_cluster.cluster.backup.jobs import Job
from iotdb_cluster.cluster.backup.restore.checksums import StoredChecksums, schema_checksum
from iotdb_cluster.cluster.backup.restore.rows import RowReader, TypedSeries
from iotdb_cluster.cluster.backup.restore.scratch import open_shards, readable_together
from iotdb_cluster.cluster.backup.workers import blocking
from iotdb_cluster.cluster.coordinator import DatabaseLoader
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError, CorruptData, Status
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN, MIB
from iotdb_cluster.common.precision import PER_SECOND
from iotdb_cluster.common.shard_keys import key_partition
from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.data.checkpoints import load_schema
from iotdb_cluster.meta import DatabaseRecord
from iotdb_cluster.runtime.tasks import cancel_and_wait
from iotdb_cluster.schema import PathPattern, SchemaTree, SeriesSpec
from iotdb_cluster.storage.read.checksum import CHECKSUM_MODULUS
from iotdb_cluster.tables.display import DisplayNames
from iotdb_cluster.tables.layout import REMAINDER, ROW_MARKER

SERIES_PER_STEP = 500  # keeps the event loop busy for some milliseconds
STEP_BYTES, STEP_SHARDS = MIB, 128  # a step takes further partitions until it reaches either
INSERTS_MAX = 4  # concurrent inserts
COMPARISONS_MAX, COMPARISON_PAUSE_S = 5, 1.0  # a comparison can fail because a slot is moving
LEFT_OUT_SHOWN_MAX = 20


@dataclass(slots=True)
class _Step:
    """The shards of a backup that belong to the cluster's partitions `low` to `high`."""

    low: int
    high: int = INT64_MAX
    shards: list[ArchivedShard] = field(default_factory=list)
    bytes: int = 0


def read_schema(archive: Archive, database: DatabaseRecord) -> SchemaTree:
    """Read the schema of a backup's database. Blocks."""
    file = archive.index.schemas.get(database.id)
    return SchemaTree(database.path) if file is None else load_schema(b"".join(archive.read(file)))


class DataRestore:
    """One attempt to restore the data of some databases of a backup."""

    def __init__(self, node: NodeContext, checksums: StoredChecksums, archive: Archive, job: Job) -> None:
        _compare_settings(node.meta.state.settings, archive.meta.settings)
        self._node = node
        self._checksums = checksums
        self.archive = archive
        self._job = job
        self._names = DisplayNames(archive.meta.tables.all_tables())
        self._steps: dict[int, list[_Step]] = {}  # by the backup's database id
        self._series = self._points = self._resumed_points = 0
        self.left_out: set[TypedSeries] = set()

    def partition_of(self, shard: ArchivedShard) -> int:
        """Return the cluster's time partition for a shard of the backup."""
        return key_partition(shard.id.shard_key) * self.archive.meta.partition_interval // self._node.partition_interval

    async def prepare(self, databases: Sequence[DatabaseRecord]) -> None:
        """Plan the restore of these databases of the backup, and check their files."""
        world = self._node.world
        self._steps = {database.id: [_Step(INT64_MIN)] for database in databases}
        index = await blocking(world, self.archive.index.only, self._steps)
        await self.archive.check(await blocking(world, index.files), self._job)
        total = await blocking(world, self._plan, index.shards)
        self._job.begin_phase("restoring", total, "bytes")

    def _plan(self, shards: list[ArchivedShard]) -> int:
        """Divide the whole time axis of each database into steps. Return their total size."""

        def key(shard: ArchivedShard) -> tuple[int, int]:
            return shard.id.database_id, self.partition_of(shard)

        for (database_id, partition), members in groupby(sorted(shards, key=key), key):
            steps = self._steps[database_id]
            if steps[-1].bytes >= STEP_BYTES or len(steps[-1].shards) >= STEP_SHARDS:
                steps[-1].high = partition - 1
                steps.append(_Step(partition))
            for shard in members:
                steps[-1].shards.append(shard)
                steps[-1].bytes += _bytes_of([shard])
        return sum(step.bytes for steps in self._steps.values() for step in steps)

    async def restore(self, source: DatabaseRecord, path: str, check_attempt: Callable[[], object]) -> None:
        """Restore a database of the backup into the cluster's database at `path`.

        `check_attempt()` raises if this attempt may no longer write.
        """
        node, name = self._node, self._names.of(source.path)
        target = next((database for database in node.meta.state.databases(hidden=True) if database.path == path), None)
        if target is None:
            raise CallerError(Status.QUERY_PROCESS_ERROR, f"{name} was dropped during the restore")
        loader = DatabaseLoader(node, target, check_attempt)
        schema = await blocking(node.world, read_schema, self.archive, source)
        checksum = await self._create_series(loader, schema, path)
        may_be_done = True
        for step in self._steps[source.id]:
            span, done = (step.low, step.high), self._job.done
            rows = RowReader(schema, path, self.left_out)
            stored = await self._checksums.of(target.id, span) if may_be_done else 0
            if stored:
                await self._read(step, rows, None)
            if stored and stored == rows.checksum:
                self._resumed_points += rows.points
            else:
                rows, self._job.done = RowReader(schema, path, self.left_out), done
                await self._read(step, rows, loader)
                await self._compare(name, target, span, rows.checksum)
                may_be_done = not rows.points  # a step without points reveals no progress
            self._points += rows.points
        await self._compare(name, target, None, checksum)
        self._series += len(schema)

    async def _create_series(self, loader: DatabaseLoader, schema: SchemaTree, path: str) -> int:
        """Create the series of a database, and return their checksum."""
        job, batches, checksum = self._job, _series_batches(schema, path), 0
        phase, done, total = job.phase, job.done, job.total
        job.begin_phase("creating series", len(schema), "series")
        while batch := await blocking(self._node.world, next, batches, None):
            specs, batch_checksum = batch
            await loader.create_series(specs)
            checksum += batch_checksum
            job.done += len(specs)
        job.begin_phase(phase, total, "bytes")
        job.done = done
        return checksum % CHECKSUM_MODULUS

    async def _read(self, step: _Step, rows: RowReader, loader: DatabaseLoader | None) -> None:
        """Pass the points of a step through `rows`, and insert them if there is a loader."""
        running: deque[asyncio.Future[None]] = deque()
        try:
            for shards in readable_together(step.shards):
                async with open_shards(self._node, self.archive, shards) as readers:
                    inserts = rows.inserts(readers)
                    while tablets := await blocking(self._node.world, next, inserts, None):
                        if len(running) >= INSERTS_MAX:
                            await running.popleft()
                        if loader is not None:
                            running.append(asyncio.ensure_future(loader.insert(tablets)))
                self._job.done += _bytes_of(shards)
            while running:
                await running.popleft()
        finally:
            await cancel_and_wait(*running)

    async def _compare(self, name: str, target: DatabaseRecord, span: tuple[int, int] | None, expected: int) -> None:
        for _ in range(COMPARISONS_MAX):
            if await self._checksums.of(target.id, span) == expected:
                return
            await asyncio.sleep(COMPARISON_PAUSE_S)
        raise content_differs([name], is_partial=target.staged)

    async def summary(self) -> dict[str, Any]:
        skipped = await blocking(self._node.world, _skipped_paths, self.left_out)
        return {
            "storage_groups": len(self._steps),
            "series": self._series,
            "points": self._points,
            "resumed_points": self._resumed_points,
            "equal": True,  # a difference has raised; skipped points are not part of the backup's content
            "left_out": [self._names.of(path) for path in skipped[:LEFT_OUT_SHOWN_MAX]],
            "left_out_count": len(skipped),
        }


def content_differs(names: Sequence[str], *, is_partial: bool = False) -> CorruptData:
    remedy = "run `restore --abort`" if is_partial else "keep clients away from this cluster, drop all databases"
    return CorruptData(
        f"the restored content differs from the backup in {', '.join(names)}: {remedy} and restore again"
    )


def _bytes_of(shards: Sequence[ArchivedShard]) -> int:
    return sum(info.bytes for shard in shards for info in shard.infos())


def _series_batches(schema: SchemaTree, path: str) -> Iterator[tuple[list[SeriesSpec], int]]:
    """Yield batches of the series of a schema, moved to the database at `path`, each with its checksum."""
    series, prefix = schema.iterate(PathPattern.parse(schema.database)), len(schema.database)
    while batch := list(islice(series, SERIES_PER_STEP)):
        specs = [
            SeriesSpec(
                path + item.path[prefix:],
                item.type,
                item.encoding,
                item.compressor,
                item.alias,
                item.tags,
                item.attributes,
                item.properties,
            )
            for item in batch
        ]
        yield specs, schema_checksum(specs)


def _compare_settings(cluster: Mapping[str, Any], backup: Mapping[str, Any]) -> None:
    """Raise unless the cluster has the backup's timestamp precision and a multiple of its partition interval."""
    precision = cluster["timestamp_precision"]
    if precision != backup["timestamp_precision"]:
        mismatch = f"timestamp_precision is {precision} here and {backup['timestamp_precision']} in the backup"
    elif cluster["partition_interval_ms"] % backup["partition_interval_ms"]:
        cluster_s, backup_s = (
            settings["partition_interval_ms"] / PER_SECOND[precision] for settings in (cluster, backup)
        )
        mismatch = f"partition_interval is {cluster_s:g} here and {backup_s:g} in the backup"
    else:
        return
    raise CallerError(Status.ILLEGAL_PARAMETER, f"{mismatch}: create the new cluster with the backup's value")


def _skipped_paths(columns: set[TypedSeries]) -> list[str]:
    """Return the sorted paths of the series that a restore skipped, for its report.

    If all rows of a table's device were skipped, the device is listed instead of its series.
    """
    devices = {device for device, name, _ in columns if name == ROW_MARKER and is_table_path(device)}
    series = {
        f"{device}.{name}"
        for device, name, _ in columns
        if device not in devices and not (name == REMAINDER and is_table_path(device))
    }
    return sorted(devices | series)
