"""Restore: writes the content of a backup into a new cluster of any size, by ordinary commands and inserts.

Accounts, databases and series come first, then the points, shard by shard from the backup's files. Templates, TTLs and
continuous queries come last, so that no point is rejected because of its age. Then everything is compared with the
backup. The meta state records that a restore is incomplete, which suspends expiry and continuous queries on all nodes,
also across restarts. Every step is idempotent, so an interrupted restore can be repeated.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
from collections.abc import Collection, Iterator, Mapping
from contextlib import ExitStack, closing
from dataclasses import dataclass
from itertools import groupby, islice
from typing import Any, TypeAlias

import crc32c
import numpy as np

from iotdb_cluster.cluster.coordinator import BlockWriter, SchemaChanges
from iotdb_cluster.cluster.maintenance import ContentDigests
from iotdb_cluster.cluster.operations.backup import BACKUP_FILE, BACKUP_VERSION, META_FILE, group_directory
from iotdb_cluster.cluster.operations.jobs import Job
from iotdb_cluster.cluster.operations.overlay import OverlayFileSystem
from iotdb_cluster.cluster.operations.restore_metadata import MetadataRestore
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.blocks import Devices, Tablet, shape_of
from iotdb_cluster.common.errors import CallerError, CorruptData, Status
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.precision import PER_SECOND
from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.data.content import PinnedContent, digests_of, merged_digests
from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.data.splitting import batch_of
from iotdb_cluster.meta import MetaState
from iotdb_cluster.runtime.tasks import cancel_and_wait
from iotdb_cluster.runtime.world import FileSystem, Pool, World, file_checksum, read_file
from iotdb_cluster.schema import PathPattern, SchemaTree, SeriesSpec
from iotdb_cluster.storage import ShardId, ShardReader, scan_devices
from iotdb_cluster.tables.display import DisplayNames
from iotdb_cluster.tables.layout import REMAINDER, ROW_MARKER

STEP_MS = 60_000  # timeout of one command or insert
SERIES_PER_STEP = 500  # keeps the event loop busy for some milliseconds
CELLS_PER_STEP = 200_000  # values of one insert; 8 bytes of strings count as a value
INSERTS_MAX = 4  # concurrent inserts
REFUSED_PAUSE_MS = 500  # delay before retrying an insert that was rejected for lack of memory or disk space
REFUSED_MAX = 120  # maximum number of attempts of such an insert
LEFT_OUT_SHOWN_MAX = 20
DIFFERENCES_SHOWN_MAX = 10
_EXISTS = (Status.PATH_ALREADY_EXIST, Status.ALIAS_ALREADY_EXIST)

TypedSeries: TypeAlias = tuple[str, str, DataType]  # device, measurement, type


@dataclass(frozen=True, slots=True)
class _OpenBackup:
    """An open backup: its meta state, its data groups, and the paths of its databases by id."""

    fingerprint: str
    meta: MetaState
    groups: list[DataGroup]
    paths: dict[int, str]

    def tree_of(self, database_id: int) -> SchemaTree | None:
        trees = (group.trees().get(database_id) for group in self.groups)
        return next((tree for tree in trees if tree is not None), None)

    def digests(self, interval: int, without: Collection[TypedSeries]) -> dict[str, str]:
        """Return the content digests expected after a restore with this partition interval. Runs on a worker.

        The points of the series in `without` are left out.
        """
        with ExitStack() as pinned:
            contents = [pinned.enter_context(PinnedContent(group)) for group in self.groups]
            digests = digests_of(contents, interval // self.meta.partition_interval, without)
        return merged_digests([digests], self.paths)

    def close(self) -> None:
        for group in self.groups:
            group.close()


class Restore:
    """Restores backups into this node's cluster."""

    def __init__(
        self, node: NodeContext, changes: SchemaChanges, writer: BlockWriter, contents: ContentDigests
    ) -> None:
        self._node = node
        self._changes = changes
        self._writer = writer
        self._contents = contents

    def _deadline(self) -> Deadline:
        return self._node.deadline(STEP_MS)

    async def run(self, directory: str, job: Job) -> dict[str, Any]:
        """Restore a backup into this cluster, which must be new, and return a summary.

        Raises CallerError, SystemFault or OSError. After a failure, call it again with the same backup to resume.
        """
        await self._node.meta.barrier(self._deadline())
        if not self._node.meta.state.restoring:  # refuse before reading a large backup
            self._node.meta.state.check_restorable("")
        source = await self._node.world.workers.run(self._open, directory, job)
        try:
            metadata = MetadataRestore(self._node, source.meta, self._deadline)
            await metadata.begin(source.fingerprint)
            series = await self._restore_schema(source, metadata, job)
            points = _PointRestore(self._node.world, self._writer, source, job)
            await points.restore()
            await metadata.install_definitions()
            job.begin_phase("comparing with the backup", len(source.paths), "storage groups")
            interval = self._node.partition_interval
            expected = await self._node.world.workers.run(source.digests, interval, points.left_out, pool=Pool.LONG)
        finally:
            source.close()
        actual = await self._contents.digests()
        names = DisplayNames(source.meta.tables.all_tables())
        skipped = await self._node.world.workers.run(_skipped_paths, points.left_out)
        differences = sorted(names.of(path) for path, digest in expected.items() if actual.get(path) != digest)
        differences += await metadata.differences()
        if differences:
            raise CorruptData(
                f"the restored content differs from the backup in {', '.join(differences[:DIFFERENCES_SHOWN_MAX])}: "
                "keep clients away from this cluster, drop all databases and restore again"
            )
        await metadata.finish()
        job.done = len(expected)
        return {
            "storage_groups": len(source.paths),
            "series": series,
            "points": points.written,
            **metadata.counts(),
            "equal": True,  # a difference has raised above; skipped points are not part of the backup's content
            "left_out": [names.of(path) for path in skipped[:LEFT_OUT_SHOWN_MAX]],
            "left_out_count": len(skipped),
        }

    # --- the backup ---------------------------------------------------------------------------------------------------

    def _open(self, directory: str, job: Job) -> _OpenBackup:
        """Verify all files and open the groups; runs on a worker. Raises CallerError, CorruptData, OSError."""
        files = self._node.world.files
        if not files.exists(f"{directory}/{BACKUP_FILE}"):
            raise CallerError(
                Status.ILLEGAL_PARAMETER,
                f"{directory} has no {BACKUP_FILE}: it is not a backup, or an incomplete one",
            )
        try:
            description = json.loads(read_file(files, f"{directory}/{BACKUP_FILE}"))
            if description.get("version") != BACKUP_VERSION:
                raise CorruptData(
                    f"the backup has version {description.get('version')}, this release supports {BACKUP_VERSION}"
                )
            return self._verify_and_open(directory, description, job)
        except (AttributeError, KeyError, TypeError, ValueError) as error:
            raise CorruptData(f"the backup in {directory} cannot be read: {error!r}") from None

    def _verify_and_open(self, directory: str, description: dict[str, Any], job: Job) -> _OpenBackup:
        """Verify the checksums of all files that `backup.json` lists, and open the backup."""
        files = self._node.world.files
        self._compare_settings(description["settings"])
        meta = read_file(files, f"{directory}/{META_FILE}")
        if crc32c.crc32c(meta) != description["meta"]["crc32c"]:
            raise CorruptData(f"{directory}/{META_FILE} does not match its checksum")
        total = sum(size for group in description["groups"] for _, size, _ in group["files"])
        job.begin_phase("verifying the backup", total, "bytes")
        for group in description["groups"]:
            for path, size, crc in group["files"]:
                _verify(files, f"{directory}/{group_directory(group['group'])}/{path}", size, crc)
                job.done += size
        state = MetaState.load(meta)
        groups: list[DataGroup] = []
        overlay = OverlayFileSystem(files)
        for group in description["groups"]:
            opened = DataGroup.open(group["group"], overlay, f"{directory}/{group_directory(group['group'])}")
            groups.append(opened)
            if opened.store.corrupt:
                raise CorruptData(f"group {group['group']} of the backup is corrupt: {opened.store.corrupt}")
        fingerprint = hashlib.sha256(json.dumps(description, sort_keys=True).encode()).hexdigest()
        return _OpenBackup(
            fingerprint, state, groups, {database.id: database.path for database in state.databases(hidden=True)}
        )

    def _compare_settings(self, backup: Mapping[str, Any]) -> None:
        """Raise unless this cluster has the backup's timestamp precision and a multiple of its partition interval.

        Digests can be compared if partitions are merged, but not if they are split.
        """
        cluster, mismatch = self._node.meta.state.settings, ""
        precision = cluster["timestamp_precision"]
        if precision != backup["timestamp_precision"]:
            mismatch = f"timestamp_precision is {precision} here and {backup['timestamp_precision']} in the backup"
        elif cluster["partition_interval_ms"] % backup["partition_interval_ms"]:
            cluster_s, backup_s = (
                settings["partition_interval_ms"] / PER_SECOND[precision] for settings in (cluster, backup)
            )
            mismatch = f"partition_interval is {cluster_s:g} here and {backup_s:g} in the backup"
        if mismatch:
            raise CallerError(Status.ILLEGAL_PARAMETER, f"{mismatch}: create the new cluster with the backup's value")

    # --- schema -------------------------------------------------------------------------------------------------------

    async def _restore_schema(self, source: _OpenBackup, metadata: MetadataRestore, job: Job) -> int:
        """Create the backup's databases and series that do not exist yet. Return the number of its series."""
        trees = {database_id: source.tree_of(database_id) for database_id in source.paths}
        total = sum(len(tree) for tree in trees.values() if tree is not None)
        job.begin_phase("creating series", total, "series")
        for database_id, path in sorted(source.paths.items(), key=lambda item: item[1]):
            existing = self._node.meta.state.database_of(path)
            if is_table_path(path):
                await metadata.create_table_storage(path)
            elif existing is None or existing.path != path or existing.dropping:
                await self._changes.create_database(path, self._deadline())
            tree = trees[database_id]
            if tree is None:
                continue
            batches = _specs(tree)
            while (specs := await self._node.world.workers.run(next, batches, None)) is not None:
                outcomes = await self._changes.create_series(specs, self._deadline(), hidden=True)
                for error in outcomes:
                    # A series that exists with another definition fails the final comparison.
                    if error is not None and error.code not in _EXISTS:
                        raise error
                job.done += len(specs)
        return total


def _skipped_paths(columns: Collection[TypedSeries]) -> list[str]:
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


def _specs(tree: SchemaTree) -> Iterator[list[SeriesSpec]]:
    """Yield batches of specifications that recreate the series of a schema tree. Runs on a worker."""
    series = tree.iterate(PathPattern.parse(tree.database))
    while batch := list(islice(series, SERIES_PER_STEP)):
        yield [
            SeriesSpec(
                item.path,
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


class _PointRestore:
    """Writes the points of a backup into the cluster.

    `left_out` collects the series that have points but no schema, because they were created or deleted during the
    backup.
    """

    def __init__(self, world: World, writer: BlockWriter, source: _OpenBackup, job: Job) -> None:
        self._world = world
        self._writer = writer
        self._source = source
        self._job = job
        self.written = 0
        self.left_out: set[TypedSeries] = set()

    async def restore(self) -> None:
        shards = [
            (group, ShardId(*key))
            for group in self._source.groups
            for key in sorted(group.shards())
            if key[0] in self._source.paths
        ]
        self._job.begin_phase(
            "writing points", sum(sum(f.bytes for f in group.store.files_of(shard)) for group, shard in shards), "bytes"
        )
        trees = {database_id: self._source.tree_of(database_id) for database_id in self._source.paths}
        inserts: set[asyncio.Task[None]] = set()
        try:
            for group, shard in shards:
                with group.store.reader(shard) as reader:
                    batches = self._tablets(reader, trees[shard.database_id])
                    while (tablet := await self._world.workers.run(next, batches, None)) is not None:
                        if len(inserts) >= INSERTS_MAX:
                            inserts = await _wait_for_one(inserts)
                        inserts.add(asyncio.get_running_loop().create_task(self._insert(tablet)))
                self._job.done += sum(file.bytes for file in group.store.files_of(shard))
            while inserts:
                inserts = await _wait_for_one(inserts)
        finally:
            await cancel_and_wait(*inserts)

    def _tablets(self, reader: ShardReader, tree: SchemaTree | None) -> Iterator[Tablet]:
        """Yield the points of a shard, combining devices with the same series in one tablet. Runs on a worker."""
        for columns, devices in self._devices_by_columns(reader, tree).items():
            shape = shape_of(tuple(name for name, _ in columns), tuple(kind for _, kind in columns))
            for rows in scan_devices([reader], devices, columns, INT64_MIN, INT64_MAX, slice_cells=CELLS_PER_STEP):
                names = [devices[position] for position in rows.devices.tolist()]
                index = np.repeat(np.arange(len(names), dtype=np.int32), np.diff(rows.starts))
                yield Tablet(Devices(names, index) if len(names) > 1 else names[0], shape, rows.times, rows.columns)

    def _devices_by_columns(
        self, reader: ShardReader, tree: SchemaTree | None
    ) -> dict[tuple[tuple[str, DataType], ...], list[str]]:
        devices: dict[tuple[tuple[str, DataType], ...], list[str]] = {}
        for device, members in groupby(reader.series(), key=lambda series: series[0]):
            restorable: list[tuple[str, DataType]] = []
            for _, name, kind in members:
                series = None if tree is None else tree.get(f"{device}.{name}")
                if series is not None and series.type == kind:
                    restorable.append((name, kind))
                else:
                    self.left_out.add((device, name, kind))
            # Write each text column separately: a row with several strings may exceed the size of an entry.
            string_columns = [(column,) for column in restorable if column[1] is DataType.TEXT]
            for columns in filter(
                None, [tuple(column for column in restorable if column[1] is not DataType.TEXT), *string_columns]
            ):
                devices.setdefault(columns, []).append(device)
        return devices

    async def _insert(self, tablet: Tablet) -> None:
        for attempt in range(REFUSED_MAX):
            failures = await self._writer.insert(
                batch_of([tablet]), self._world.clock.wall_ms(), Deadline(self._world, STEP_MS)
            )
            if not failures:
                break
            error = failures[0].error
            if error.code not in (Status.WRITE_PROCESS_REJECT, Status.TIME_OUT) or attempt == REFUSED_MAX - 1:
                raise error
            await asyncio.sleep(REFUSED_PAUSE_MS / 1000)
        self.written += sum(
            len(tablet) if column.valid is None else int(column.valid.sum()) for column in tablet.columns
        )


async def _wait_for_one(tasks: set[asyncio.Task[None]]) -> set[asyncio.Task[None]]:
    """Wait until a task ends, raise its exception if it has one, and return the tasks that are still running."""
    done, running = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    for task in done:
        task.result()
    return running


def _verify(files: FileSystem, path: str, size: int, crc: int) -> None:
    with closing(files.open(path)) as file:
        if file.size() != size or file_checksum(file) != crc:
            raise CorruptData(f"{path} does not match its checksum")
