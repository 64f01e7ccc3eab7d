"""Writes the series and points of a backup's databases into the cluster, and verifies them.

The files of a time partition are installed where that is possible. The rows of the others are inserted in *steps*. A
step is compared with the backup as soon as it is written, while its rows are still in memory. The same comparison lets
a later attempt skip it, so its progress needs no record.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from itertools import chain
from typing import Any, NamedTuple

from msgspec import UNSET

from iotdb_cluster.backup.archive import Archive, ArchivedShard
from iotdb_cluster.backup.damage import MissingData, describe_missing, find_missing, lost_ranges
from iotdb_cluster.backup.jobs import Job
from iotdb_cluster.backup.restore.checksums import COMPARISON_PAUSE_S, COMPARISONS_MAX
from iotdb_cluster.backup.restore.inspection import ShardInspector
from iotdb_cluster.backup.restore.installation import FileInstallation, RestoreServices
from iotdb_cluster.backup.restore.metadata import COMMAND_MS
from iotdb_cluster.backup.restore.reasons import InsertReason
from iotdb_cluster.backup.restore.room import check_room, least_size
from iotdb_cluster.backup.restore.rows import RestoredCounts, RowReader, TypedSeries
from iotdb_cluster.backup.restore.salvage import RebuiltSchema, intact_shards, salvaged_table
from iotdb_cluster.backup.restore.scratch import ScratchFiles, readable_together
from iotdb_cluster.backup.restore.series import check_new_path, count_series, schema_checksum, series_batches
from iotdb_cluster.backup.restore.steps import InsertStep, plan_steps
from iotdb_cluster.backup.retries import retry_copy
from iotdb_cluster.backup.workers import blocking
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.blocks import Tablet
from iotdb_cluster.common.errors import CallerError, CorruptData, Status
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.nodetool import ExpiredData, InsertedPoints, RestoreResult
from iotdb_cluster.common.precision import PER_SECOND
from iotdb_cluster.common.shard_keys import key_partition
from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.coordinator.corrections.findings import backup_warnings
from iotdb_cluster.coordinator.write.database_loader import DatabaseLoader
from iotdb_cluster.data.checkpoints import load_schema
from iotdb_cluster.meta import DatabaseRecord, MetaState, commands
from iotdb_cluster.meta.kept_table import KEPT_TABLE
from iotdb_cluster.runtime.tasks import cancel_and_wait
from iotdb_cluster.schema import SchemaTree
from iotdb_cluster.storage import ShardId, ShardReader
from iotdb_cluster.storage.read.selected_points import selected_tablets
from iotdb_cluster.storage.tombstones import Tombstone
from iotdb_cluster.storage.types import NO_POSITION
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.display import DisplayNames
from iotdb_cluster.tables.layout import REMAINDER, ROW_MARKER, field_series

INSERTS_MAX = 4  # concurrent inserts
MISSING_SHOWN_MAX = 10  # in an error; a salvage lists everything
LEFT_OUT_SHOWN_MAX = 20


class RestoreSummary:
    """The totals of one restore. `counts` are by the path of a database in the backup."""

    def __init__(self, backup: MetaState) -> None:
        self._backup = backup
        self.counts: dict[str, RestoredCounts] = {}
        self.series = 0
        self.resumed_points = 0
        self.installed_points = 0
        self.inserted_points = Counter[InsertReason]()
        self.left_out: set[TypedSeries] = set()
        self.warnings: list[WarningText] = []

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
            installed_points=self.installed_points,
            inserted=[InsertedPoints(count, reason.value) for reason, count in self.inserted_points.most_common()],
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


class RestoreOptions(NamedTuple):
    """The options `--salvage`, `--without-ttl` and `--insert-rows`."""

    is_salvage: bool
    without_ttl: bool
    inserts_rows: bool


class DataRestore:
    """One attempt to restore the data of some databases of a backup."""

    def __init__(
        self, node: NodeContext, services: RestoreServices, archive: Archive, options: RestoreOptions, job: Job
    ) -> None:
        _compare_settings(node.meta.state.settings, archive.meta.settings)
        self._node = node
        self._services = services
        self.archive = archive
        self.options = options
        self._job = job
        self._names = DisplayNames(archive.meta.tables.all_tables())
        self._tables = {table.storage_path: table for table in archive.meta.tables.all_tables()}
        self._partitions: dict[int, dict[int, list[ArchivedShard]]] = {}  # by the backup's database id; ascending
        self._scratch: dict[int, ScratchFiles] = {}  # by the same id
        self._summary = RestoreSummary(archive.meta)
        self._missing: list[MissingData] = []
        self._gaps: dict[ShardId, list[tuple[int, int]]] = {}  # the time ranges of lost files
        self._merged_id: int | None = None  # the storage of kept MQTT messages, if the cluster has some of its own

    @property
    def _insert_reason(self) -> InsertReason | None:
        """Why this restore can install no files at all, or None if it can."""
        applies = {
            InsertReason.SALVAGE: self.options.is_salvage,
            InsertReason.REQUESTED: self.options.inserts_rows,
            InsertReason.OTHER_INTERVAL: self.archive.meta.partition_interval != self._node.partition_interval,
        }
        return next(filter(applies.__getitem__, applies), None)

    def hashed_path(self, source: DatabaseRecord | None, path: str = "") -> str:
        """Return the `hashed_path` with which the devices of a backup's database keep their buckets at `path`."""
        if source is None or source.id not in self.archive.index.shard_maps or self._insert_reason:
            return ""
        hashed_path = source.hashed_path or source.path
        return "" if hashed_path == path else hashed_path

    def partition_of(self, shard: ArchivedShard) -> int:
        """Return the cluster's time partition for a shard of the backup."""
        return key_partition(shard.id.shard_key) * self.archive.meta.partition_interval // self._node.partition_interval

    async def prepare(self, databases: Sequence[DatabaseRecord]) -> None:
        """Plan the restore of these databases of the backup, and check their files.

        Raises CorruptData if they lack something, unless this is a salvage.
        """
        world = self._node.world
        self._partitions = {database.id: {} for database in databases}
        index = await blocking(world, self.archive.index.only, self._partitions)
        await self.archive.check(await blocking(world, index.files), self._job)
        if not self.options.is_salvage:
            await self._reject_damage(databases)
        self._missing = await blocking(world, find_missing, self.archive.meta, index, self.archive.damage, databases)
        total = await blocking(world, self._plan, index.shards)
        self._job.begin_phase("restoring", total, "bytes")

    async def check_room(self) -> None:
        """Raise NoRoom if the prepared databases cannot fit. It assumes that nothing of them is restored yet."""
        partitions = chain.from_iterable(partitions.values() for partitions in self._partitions.values())
        size = await blocking(self._node.world, least_size, partitions, self._insert_reason is not None)
        await check_room(self._node, size)

    def definition_of(self, table: Table) -> Table:
        """Return the definition with which a table of the backup is restored. Call `prepare` first."""
        return salvaged_table(self.archive.meta, table, self._missing)

    async def _reject_damage(self, databases: Sequence[DatabaseRecord]) -> None:
        """Raise CorruptData, with their names and time ranges, if these databases have known damage."""
        meta, damage = self.archive.meta, self.archive.damage
        if missing := await blocking(self._node.world, find_missing, meta, self.archive.index, damage, databases):
            texts = [item.text for item in describe_missing(meta, missing[:MISSING_SHOWN_MAX])]
            texts += [f"and {len(missing) - len(texts)} more"] * (len(missing) > len(texts))
            manifests = [text for (owner, _), text in damage.manifests.items() if owner in self._partitions]
            reason = [*damage.files.values(), *manifests, *damage.indexes, *damage.manifests.values()][0]
            advice = "" if self.options.is_salvage else " with --salvage"
            raise CorruptData(
                f"the backup lacks {'; '.join(texts)} ({reason}): run the command again{advice} to restore the rest"
            )

    def _plan(self, shards: list[ArchivedShard]) -> int:
        """Assign the intact shards to the cluster's time partitions. Return their total size."""
        self._gaps = {shard.id: gaps for shard in shards if (gaps := lost_ranges(shard, self.archive.damage))}
        shards = intact_shards(shards, self.archive.damage)
        for shard in sorted(shards, key=self.partition_of):
            self._partitions[shard.id.database_id].setdefault(self.partition_of(shard), []).append(shard)
        self._scratch = {
            database_id: ScratchFiles(self._node, self.archive, chain.from_iterable(partitions.values()))
            for database_id, partitions in self._partitions.items()
        }
        return sum(shard.size() for shard in shards)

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
        schema = await self.schema_of(source)
        table = self._tables.get(source.path)
        if table is None:
            await blocking(node.world, check_new_path, schema, path)
        fields = None if table is None else set(field_series(*table.fields))
        valid_from = self._valid_from(source)
        counts = self._summary.counts[source.path] = RestoredCounts()
        if path == KEPT_TABLE.storage_path:
            is_empty = await self._services.checksums.of(target.id, None) == schema_checksum(SchemaTree(path), path)
            self._merged_id = None if is_empty else target.id
        await self._create_series(loader, schema, path)
        if target.id == self._merged_id:
            reasons = dict.fromkeys(self._partitions[source.id], InsertReason.KEPT_MESSAGES)
        else:
            reasons = await self._install_files(ShardInspector(source, schema, fields, valid_from), loader)
        steps = await blocking(node.world, plan_steps, self._partitions[source.id], reasons)
        new_reader = partial(RowReader, schema, path, self._summary.left_out, fields, valid_from)
        await self._insert_rows(source, target, steps, new_reader, loader)
        if self.options.without_ttl:  # they are counted anyway, because a later attempt may lack the option
            counts.expired = 0
        await self._compare(name, target, None, await blocking(node.world, schema_checksum, schema, path))
        corrections = [item for item in self.archive.index.corrections if item.database_id == source.id]
        self._summary.warnings += backup_warnings(self.archive.meta, corrections)
        for correction in corrections if len(schema) else ():
            await loader.record_correction(correction)
        self._summary.series += await blocking(node.world, count_series, schema, fields)
        # Without this, a new materialized view would include a window of which expiry has erased a part.
        if erased := self.archive.meta.grace.erased.get(source.id):
            command = commands.RestoreErasure(database_id=target.id, erased=erased.moved_to(path).dump())
            await node.meta.propose(command, node.deadline(COMMAND_MS))

    async def _install_files(self, inspector: ShardInspector, loader: DatabaseLoader) -> dict[int, InsertReason]:
        """Install a database's files where possible. Return the reason for each time partition that needs inserts."""
        partitions = self._partitions[inspector.database.id]
        if reason := self._insert_reason:
            return dict.fromkeys(partitions, reason)
        scratch = self._scratch[inspector.database.id]
        installation = FileInstallation(self._node, self._services, self.archive, scratch, inspector, loader, self._job)
        await installation.run(partitions)
        self._summary.counts[inspector.database.path].add(installation.counts)
        self._summary.installed_points += installation.counts.points
        self._summary.resumed_points += installation.resumed_points
        return installation.reasons

    async def _insert_rows(
        self,
        source: DatabaseRecord,
        target: DatabaseRecord,
        steps: Sequence[InsertStep],
        new_reader: Callable[[], RowReader],
        loader: DatabaseLoader,
    ) -> None:
        name = self._names.of(source.path)
        may_be_done = True
        for step in steps:
            self._job.note = f"inserting rows because {step.reason}" if step.reason else ""
            span, done = (step.low, step.high), self._job.done
            rows = new_reader()
            stored = await self._services.checksums.of(target.id, span) if may_be_done and step.shards else 0
            if stored:
                await self._read(step, rows, None)
            if stored and stored == rows.checksum:
                self._summary.resumed_points += rows.counts.points
            else:
                rows, self._job.done = new_reader(), done
                await self._read(step, rows, loader)
                await self._compare(name, target, span, rows.checksum)
                may_be_done = not rows.checksum  # a step without points reveals no progress
            await self._scratch[source.id].finish(step.shards)
            self._summary.counts[source.path].add(rows.counts)
            if step.reason:
                self._summary.inserted_points[step.reason] += rows.counts.points
        self._job.note = ""

    async def read_points(self, source: DatabaseRecord, consume: Callable[[Tablet], Awaitable[None]]) -> None:
        """Pass on all points of a prepared database, as it stores them."""
        world, partitions = self._node.world, self._partitions[source.id]
        everything = Tombstone(NO_POSITION, None, INT64_MIN, INT64_MAX)
        for step in await blocking(world, plan_steps, partitions, dict.fromkeys(partitions, InsertReason.REQUESTED)):
            for shards in readable_together(step.shards):
                async with self._open(shards) as readers:
                    tablets = chain.from_iterable(selected_tablets([reader], everything) for reader in readers)
                    while (tablet := await blocking(world, next, tablets, None)) is not None:
                        await consume(tablet)
                self._job.done += sum(shard.size() for shard in shards)
            await self._scratch[source.id].finish(step.shards)

    async def schema_of(self, source: DatabaseRecord) -> SchemaTree:
        """Read the schema of a backup's database. If it is lost, rebuild it from the shards."""
        world, archive = self._node.world, self.archive
        if MissingData(source.path, is_schema=True) in self._missing:
            rebuilt = RebuiltSchema(archive.meta, source)
            partitions = self._partitions[source.id]
            for step in await blocking(world, plan_steps, partitions, dict.fromkeys(partitions, InsertReason.SALVAGE)):
                for shards in readable_together(step.shards):
                    async with self._open(shards) as readers:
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
        """Return a function from a device to its oldest unexpired timestamp, or None if the backup has no TTL."""
        backup, node = self.archive.meta, self._node
        ttl_ms, now_ms = backup.effective_ttl(source.ttl_ms), node.world.clock.wall_ms()
        if ttl_ms is None and not backup.ttl_rules:
            return None
        return lambda device: node.valid_from(now_ms, backup.ttl_rules.of(device, source.path, ttl_ms))

    async def _create_series(self, loader: DatabaseLoader, schema: SchemaTree, path: str) -> None:
        job = self._job
        batches = series_batches(schema, path)
        phase, done, total = job.phase, job.done, job.total
        job.begin_phase("creating series", len(schema), "series")
        while batch := await blocking(self._node.world, next, batches, None):
            sets, specs = batch
            await loader.create_sets(sets)
            await loader.create_series(specs)
            job.done += len(specs) + sum(len(measurements) * len(devices) for measurements, devices in sets)
        job.begin_phase(phase, total, "bytes")
        job.done = done

    async def _read(self, step: InsertStep, rows: RowReader, loader: DatabaseLoader | None) -> None:
        """Pass the points of a step through `rows`, and insert them if there is a loader."""
        running: deque[asyncio.Future[None]] = deque()
        try:
            for shards in readable_together(step.shards):
                async with self._open(shards) as readers:
                    inserts = rows.inserts(readers, [gap for shard in shards for gap in self._gaps.get(shard.id, ())])
                    while tablets := await blocking(self._node.world, next, inserts, None):
                        if len(running) >= INSERTS_MAX:
                            await running.popleft()
                        if loader is not None:
                            running.append(asyncio.ensure_future(loader.insert(tablets)))
                self._job.done += sum(shard.size() for shard in shards)
            while running:
                await running.popleft()
        finally:
            await cancel_and_wait(*running)

    @asynccontextmanager
    async def _open(self, shards: Sequence[ArchivedShard]) -> AsyncIterator[list[ShardReader]]:
        """Yield the readers of a batch from `readable_together`, once there is room to download it."""
        scratch = self._scratch[shards[0].id.database_id]
        name = f"the restore of shard {shards[0].id}"
        async with AsyncExitStack() as stack:
            opened = await retry_copy(
                self._node, self._job, name, lambda: stack.enter_async_context(scratch.open(shards))
            )
            yield opened.readers

    async def _compare(self, name: str, target: DatabaseRecord, span: tuple[int, int] | None, expected: int) -> None:
        if target.id == self._merged_id:  # it has more than the backup
            return
        for _ in range(COMPARISONS_MAX):
            if await self._services.checksums.of(target.id, span) == expected:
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
