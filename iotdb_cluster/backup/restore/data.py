"""Writes the series and points of a backup's databases into the cluster, and verifies them.

Points are restored in *steps* of whole time partitions. A step is compared with the backup as soon as it is written,
while its rows are still in memory. The same comparison lets a later attempt skip it, so progress needs no record.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import groupby, islice
from typing import Any, NamedTuple

from msgspec import UNSET, structs

from iotdb_cluster.backup.archive import Archive, ArchivedShard
from iotdb_cluster.backup.damage import MissingData, describe_missing, find_missing, lost_ranges
from iotdb_cluster.backup.jobs import Job
from iotdb_cluster.backup.restore.checksums import StoredChecksums, schema_checksum
from iotdb_cluster.backup.restore.metadata import COMMAND_MS
from iotdb_cluster.backup.restore.rows import RestoredCounts, RowReader, TypedSeries
from iotdb_cluster.backup.restore.salvage import RebuiltSchema, intact_shards, salvaged_table
from iotdb_cluster.backup.restore.scratch import open_shards, readable_together
from iotdb_cluster.backup.workers import blocking
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError, CorruptData, Status
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN, MIB
from iotdb_cluster.common.nodetool import ExpiredData, RestoreResult
from iotdb_cluster.common.precision import PER_SECOND
from iotdb_cluster.common.shard_keys import key_partition
from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.coordinator.corrections.findings import backup_warnings
from iotdb_cluster.coordinator.write.database_loader import DatabaseLoader
from iotdb_cluster.data.checkpoints import load_schema
from iotdb_cluster.meta import DatabaseRecord, MetaState, commands
from iotdb_cluster.runtime.tasks import cancel_and_wait
from iotdb_cluster.schema import PathPattern, SchemaTree, SeriesSpec
from iotdb_cluster.storage import ShardId
from iotdb_cluster.storage.read.checksum import CHECKSUM_MODULUS
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.display import DisplayNames
from iotdb_cluster.tables.layout import REMAINDER, ROW_MARKER, field_series

SERIES_PER_STEP = 500  # keeps the event loop busy for some milliseconds
STEP_BYTES, STEP_SHARDS = MIB, 128  # a step takes further partitions until it reaches either
INSERTS_MAX = 4  # concurrent inserts
COMPARISONS_MAX, COMPARISON_PAUSE_S = 5, 1.0  # a comparison can fail because a slot is moving
MISSING_SHOWN_MAX = 10  # in an error; a salvage lists everything
LEFT_OUT_SHOWN_MAX = 20


class RestoreSummary:
    """The totals of one restore. `counts` are by the path of a database in the backup."""

    def __init__(self, backup: MetaState) -> None:
        self._backup = backup
        self.counts: dict[str, RestoredCounts] = {}
        self.series = 0
        self.resumed_points = 0
        self.left_out: set[TypedSeries] = set()
        self.warnings: list[str] = []

    def report(self, missing: Sequence[MissingData]) -> RestoreResult:
        """Return the result of the job. Takes long if many series were skipped."""
        names = DisplayNames(self._backup.tables.all_tables())
        skipped = _skipped_paths(self.left_out)
        return RestoreResult(
            ok=not missing,
            storage_groups=len(self.counts),
            series=self.series,
            points=sum(counts.points for counts in self.counts.values()),
            rows=sum(counts.rows for counts in self.counts.values()),
            resumed_points=self.resumed_points,
            equal=not missing,  # another difference has raised; skipped points are not part of the backup's content
            missing=describe_missing(self._backup, missing),
            expired=[
                ExpiredData(
                    name=names.of(path),
                    unit="rows" if is_table_path(path) else "points",
                    count=counts.expired,
                    total=counts.rows if is_table_path(path) else counts.points,
                )
                for path, counts in self.counts.items()
                if counts.expired
            ],
            left_out=[names.of(path) for path in skipped[:LEFT_OUT_SHOWN_MAX]],
            left_out_count=len(skipped),
            warnings=self.warnings or UNSET,
        )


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


@dataclass(slots=True)
class _Step:
    """The shards of a backup that belong to the cluster's partitions `low` to `high`."""

    low: int
    high: int = INT64_MAX
    shards: list[ArchivedShard] = field(default_factory=list)
    bytes: int = 0


class RestoreOptions(NamedTuple):
    """The options `--salvage` and `--without-ttl`."""

    is_salvage: bool
    without_ttl: bool


class DataRestore:
    """One attempt to restore the data of some databases of a backup."""

    def __init__(
        self, node: NodeContext, checksums: StoredChecksums, archive: Archive, options: RestoreOptions, job: Job
    ) -> None:
        _compare_settings(node.meta.state.settings, archive.meta.settings)
        self._node = node
        self._checksums = checksums
        self.archive = archive
        self.options = options
        self._job = job
        self._names = DisplayNames(archive.meta.tables.all_tables())
        self._tables = {table.storage_path: table for table in archive.meta.tables.all_tables()}
        self._steps: dict[int, list[_Step]] = {}  # by the backup's database id
        self._summary = RestoreSummary(archive.meta)
        self._missing: list[MissingData] = []
        self._gaps: dict[ShardId, list[tuple[int, int]]] = {}  # the time ranges of lost files

    def partition_of(self, shard: ArchivedShard) -> int:
        """Return the cluster's time partition for a shard of the backup."""
        return key_partition(shard.id.shard_key) * self.archive.meta.partition_interval // self._node.partition_interval

    async def prepare(self, databases: Sequence[DatabaseRecord]) -> None:
        """Plan the restore of these databases of the backup, and check their files.

        Raises CorruptData if they lack something, unless this is a salvage.
        """
        world = self._node.world
        self._steps = {database.id: [_Step(INT64_MIN)] for database in databases}
        index = await blocking(world, self.archive.index.only, self._steps)
        await self.archive.check(await blocking(world, index.files), self._job)
        if not self.options.is_salvage:
            await self._reject_damage(databases)
        self._missing = await blocking(world, find_missing, self.archive.meta, index, self.archive.damage, databases)
        total = await blocking(world, self._plan, index.shards)
        self._job.begin_phase("restoring", total, "bytes")

    def definition_of(self, table: Table) -> Table:
        """Return the definition with which a table of the backup is restored. Call `prepare` first."""
        if table.rollup is not None and not self._node.meta.state.features.suspect_windows:
            table = structs.replace(table, rollup=structs.replace(table.rollup, suspect=UNSET))
        return salvaged_table(self.archive.meta, table, self._missing)

    async def _reject_damage(self, databases: Sequence[DatabaseRecord]) -> None:
        """Raise CorruptData, with their names and time ranges, if these databases have known damage."""
        meta, damage = self.archive.meta, self.archive.damage
        if missing := await blocking(self._node.world, find_missing, meta, self.archive.index, damage, databases):
            texts = [item.text for item in describe_missing(meta, missing[:MISSING_SHOWN_MAX])]
            texts += [f"and {len(missing) - len(texts)} more"] * (len(missing) > len(texts))
            reason = [*damage.files.values(), *damage.manifests.values(), *damage.indexes][0]
            advice = "" if self.options.is_salvage else " with --salvage"
            raise CorruptData(
                f"the backup lacks {'; '.join(texts)} ({reason}): run the command again{advice} to restore the rest"
            )

    def _plan(self, shards: list[ArchivedShard]) -> int:
        """Divide the whole time axis of each database into steps. Return their total size."""

        def key(shard: ArchivedShard) -> tuple[int, int]:
            return shard.id.database_id, self.partition_of(shard)

        self._gaps = {shard.id: gaps for shard in shards if (gaps := lost_ranges(shard, self.archive.damage))}
        shards = intact_shards(shards, self.archive.damage)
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
        known_damage = len(self.archive.damage.files)
        try:
            await self._restore(source, path, check_attempt)
        except CorruptData:
            if len(self.archive.damage.files) > known_damage:
                await self._reject_damage([source])
            raise

    async def _restore(self, source: DatabaseRecord, path: str, check_attempt: Callable[[], object]) -> None:
        node, name = self._node, self._names.of(source.path)
        target = next((database for database in node.meta.state.databases(hidden=True) if database.path == path), None)
        if target is None:
            raise CallerError(Status.QUERY_PROCESS_ERROR, f"{name} was dropped during the restore")
        loader = DatabaseLoader(node, target, check_attempt)
        schema = await self._schema_of(source)
        table = self._tables.get(source.path)
        fields = None if table is None else set(field_series(*table.fields))
        new_reader = partial(RowReader, schema, path, self._summary.left_out, fields, self._valid_from(source))
        counts = self._summary.counts[source.path] = RestoredCounts()
        checksum = await self._create_series(loader, schema, path)
        may_be_done = True
        for step in self._steps[source.id]:
            span, done = (step.low, step.high), self._job.done
            rows = new_reader()
            stored = await self._checksums.of(target.id, span) if may_be_done else 0
            if stored:
                await self._read(step, rows, None)
            if stored and stored == rows.checksum:
                self._summary.resumed_points += rows.counts.points
            else:
                rows, self._job.done = new_reader(), done
                await self._read(step, rows, loader)
                await self._compare(name, target, span, rows.checksum)
                may_be_done = not rows.checksum  # a step without points reveals no progress
            counts.add(rows.counts)
        await self._compare(name, target, None, checksum)
        corrections = [item for item in self.archive.index.corrections if item.database_id == source.id]
        self._summary.warnings += backup_warnings(self.archive.meta, corrections)
        for correction in corrections if len(schema) else ():
            await loader.record_correction(correction)
        self._summary.series += await blocking(node.world, _count_series, schema, fields)
        # Without this, a new materialized view would include a window of which expiry has erased a part.
        if erased := self.archive.meta.grace.erased.get(source.id):
            command = commands.RestoreErasure(database_id=target.id, erased=erased.moved_to(path).dump())
            await node.meta.propose(command, node.deadline(COMMAND_MS))

    async def _schema_of(self, source: DatabaseRecord) -> SchemaTree:
        """Read the schema of a backup's database. If it is lost, rebuild it from the shards."""
        world, archive = self._node.world, self.archive
        if MissingData(source.path, is_schema=True) in self._missing:
            rebuilt = RebuiltSchema(archive.meta, source)
            for step in self._steps[source.id]:
                for shards in readable_together(step.shards):
                    async with open_shards(self._node, archive, shards) as readers:
                        await blocking(world, rebuilt.add, readers)
            return rebuilt.tree
        if (file := archive.index.schemas.get(source.id)) is None:
            return SchemaTree(source.path)
        try:
            return await blocking(world, lambda: load_schema(b"".join(archive.read(file))))
        except CorruptData as error:
            archive.damage.files[file] = str(error)
            raise

    def _valid_from(self, source: DatabaseRecord) -> Callable[[str], int] | None:
        """Return a function from a device to its oldest unexpired timestamp, or None if no TTL is restored."""
        backup, node = self.archive.meta, self._node
        ttl_ms, now_ms = backup.effective_ttl(source.ttl_ms), node.world.clock.wall_ms()
        if self.options.without_ttl or (ttl_ms is None and not backup.ttl_rules):
            return None
        return lambda device: node.valid_from(now_ms, backup.ttl_rules.of(device, source.path, ttl_ms))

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
                    inserts = rows.inserts(readers, [gap for shard in shards for gap in self._gaps.get(shard.id, ())])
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

    async def summary(self) -> RestoreResult:
        return await blocking(self._node.world, self._summary.report, self._missing)


def content_differs(names: Sequence[str], *, is_partial: bool = False) -> CorruptData:
    remedy = "run `restore --abort`" if is_partial else "keep clients away from this cluster, drop all databases"
    return CorruptData(
        f"the restored content differs from the backup in {', '.join(names)}: {remedy} and restore again"
    )


def _bytes_of(shards: Sequence[ArchivedShard]) -> int:
    return sum(info.bytes for shard in shards for info in shard.infos())


def _count_series(schema: SchemaTree, fields: Collection[str] | None) -> int:
    """Count the series of a database. Of a table, only those of its `fields` count, because the others are internal."""
    if fields is None:
        return len(schema)
    return sum(item.path.rpartition(".")[2] in fields for item in schema.iterate(PathPattern.parse(schema.database)))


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
