"""Reads TsFiles as one input. They are read oldest first, and newer values replace older ones as they do in IoTDB."""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import NamedTuple

import numpy as np

from iotdb_cluster.cli.import_export.files.batch import (
    ImportBatch,
    RefusedRecord,
    RejectedValues,
    count_points,
    destination_name,
    take_rows,
    value_indexes,
)
from iotdb_cluster.cli.import_export.files.cell_records import cell_records
from iotdb_cluster.cli.import_export.files.conflicts import series_name
from iotdb_cluster.cli.import_export.files.describe import format_utc_time
from iotdb_cluster.cli.import_export.files.extents import TableExtent, TimeSpan, TreeExtent, covering_span, extend_span
from iotdb_cluster.cli.import_export.files.options import DataFileError, Options
from iotdb_cluster.cli.import_export.files.paths import exact_node
from iotdb_cluster.cli.import_export.files.planned_input import InputScan, NewColumn, PlannedInput
from iotdb_cluster.cli.import_export.files.planning import device_prefix
from iotdb_cluster.cli.import_export.files.sources import InputSource
from iotdb_cluster.cli.import_export.import_catalog import ImportCatalog
from iotdb_cluster.cli.import_export.tablet_sender import AlignedTablet, split_rows
from iotdb_cluster.cli.import_export.tree_rows import device_path
from iotdb_cluster.cli.import_export.tsfile_conflicts import find_conflict, may_conflict
from iotdb_cluster.cli.import_export.tsfile_tables import TableTabletBuilder, TsFileTableSchema
from iotdb_cluster.cli.tsfile.binary import TsFileError
from iotdb_cluster.cli.tsfile.deletions import SUFFIXES, Segments
from iotdb_cluster.cli.tsfile.directory import INTERNAL_DATABASES, DataFile
from iotdb_cluster.cli.tsfile.index import FIELD, TAG, TsFile, TsFileColumn
from iotdb_cluster.cli.tsfile.paths import internal_node, internal_path, split_nodes
from iotdb_cluster.cli.tsfile.reader import TsFileBlock, TsFileReader
from iotdb_cluster.common.blocks import Tablet, client_shape
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.common.wording import count_of
from iotdb_cluster.dialects import dialect_of_release
from iotdb_cluster.sql.names import display_path
from iotdb_cluster.tables.catalog import Category

BATCH_CELLS_MAX, BATCH_TABLETS_MAX = 100_000, 2_000
TSFILE_POSITIONS = 1 << 32  # a position in a set of TsFiles is the file number times this, plus the device number
_RECENT_MS = range(10**12, 4 * 10**12)  # 2001 to 2096
_TREE = ""  # instead of a table name: the devices of the tree, which `--table` stores with their path as a tag
_DEVICE_TAG = TsFileColumn("device", ClientType.STRING, TAG)


class _DeviceKey(NamedTuple):
    """A table and the values of a device's tags in any order, or "" and a path of the tree."""

    database: str
    name: str
    tags: frozenset[str]


def block_tablets(block: TsFileBlock, device: str) -> Iterator[Tablet]:
    names, types, columns = zip(*block.fields, strict=True)
    shape = client_shape(tuple(map(internal_node if isinstance(block.device, str) else exact_node, names)), types)
    return split_rows((AlignedTablet if block.is_aligned else Tablet)(device, shape, block.times, list(columns)))


def _check_time_unit(path: Path, index: TsFile, precision: str) -> None:
    """Raise DataFileError if a file's first device has recent times in another unit. A TsFile does not record it."""
    try:
        times = [chunks[-1].statistics.end for _, device in islice(index.devices(), 1) for chunks in device.series]
    except TsFileError:
        return  # the import reports this when it reads the device
    for unit in ("ms", "us", "ns"):
        if unit != precision and times and max(times) // from_ms(1, unit) in _RECENT_MS:
            raise DataFileError(
                f"{path} seems to have times in {unit}, but the server's precision is {precision}. "
                f"Create the cluster with timestamp_precision={unit}, or add --time-format {precision} if that is right"
            )


@dataclass(kw_only=True)
class _FileBatch(ImportBatch):
    """A batch from a TsFile. The format has no records, so errors name the file and the series."""

    path: Path

    def report(self, message: str) -> None:
        self.refusals.append(RefusedRecord(0, f"Not imported: {self.path}: {message}", ""))

    def _refuse_rejected(self, rejection: RejectedValues, points: int) -> None:
        name = destination_name(self.tablets[rejection.tablet], rejection.column)
        self.report(f"{count_of(points, 'points')} of {name}: {rejection.reason}")


class TsFileInput(PlannedInput):
    """A set of TsFiles as one import input.

    The constructor checks the footer of every file. The resume file is stored next to `first_name`.
    """

    header = None
    scans_in_dry_run = True
    has_generations = True

    def __init__(self, files: list[DataFile], first_name: Path, options: Options, catalog: ImportCatalog) -> None:
        options.refuse_others({"source_version"}, "TsFiles, which define their own names, types and times")
        if options.time_format not in (None, options.precision):
            raise DataFileError(
                f"--time-format does not convert the times of TsFiles: the server's precision is {options.precision}"
            )
        self.source = InputSource(Path(os.path.abspath(first_name)), str(first_name))
        self._files = [file for file in files if file.database not in INTERNAL_DATABASES]
        self._skipped = len(files) - len(self._files)
        self._options, self._catalog = options, catalog
        self._prefix = None if options.device is None else device_prefix(self.source, options)
        self._schemas: dict[tuple[str, str], TsFileTableSchema] = {}  # by database and name in the files
        # each file's tables and their tags
        self._tables: list[dict[str, tuple[TsFileTableSchema, tuple[str, ...]]]] = []
        self._time_range: list[int] = []
        failures: list[str] = []
        for file in self._files:
            try:
                with closing(self._open(file, failures.append)) as reader:
                    self._plan_tables(file, reader.file)
                    if options.time_format is None:
                        _check_time_unit(file.path, reader.file, options.precision)
            except TsFileError as error:
                failures.append(f"{file.path}: {error}")
        if failures:
            raise DataFileError("\n".join([*failures, "Nothing was written. Repair or remove these files."]))
        if options.table is not None and len(self._schemas) > 1:
            raise DataFileError("the files have several tables: omit --table to keep their names")
        self._sizes = [file.path.stat().st_size for file in self._files]
        if len(self._files) > 1 and not options.last_wins:
            self._check_unordered_files()

    def _check_unordered_files(self) -> None:
        """Raise `DataFileError` if a file without one of IoTDB's names would change a value of an earlier file."""
        unordered = [number for number, file in enumerate(self._files) if not file.is_ordered]
        if not unordered or not may_conflict(map(self._file_spans, range(len(self._files))), set(unordered)):
            return
        points = sum(self._index_summary(number)[1] for number in range(len(self._files)))
        tablets = ((number, tablet) for number in range(len(self._files)) for tablet in self._file_tablets(number))
        if (conflict := find_conflict(tablets, unordered, points)) is None:
            return
        name = next(
            series_name(take_rows(tablet, rows), index)
            for tablet in self._file_tablets(conflict.second)
            for index in value_indexes(tablet)
            if len(rows := np.flatnonzero(cell_records(tablet, index)["series"] == conflict.series))
        )
        raise DataFileError(
            f"values would be overwritten, so nothing was written: {self._files[conflict.first].path} and "
            f"{self._files[conflict.second].path} give {name} different values at the same time, "
            f"{format_utc_time(conflict.time, self._options.precision)}. If they are from different devices, import "
            f"them separately and {self.separation_advice('')}. If the later file corrects the earlier one, "
            "use --last-wins"
        )

    def _file_tablets(self, number: int) -> Iterator[Tablet]:
        return (tablet for batch, _ in self._file_batches(number, 0) for tablet in batch.tablets)

    def _file_spans(self, number: int) -> dict[_DeviceKey, TimeSpan]:
        return self._index_summary(number)[0]

    def _index_summary(self, number: int) -> tuple[dict[_DeviceKey, TimeSpan], int]:
        """Return the time range of each device that a file writes, and its number of points."""
        spans: dict[_DeviceKey, TimeSpan] = {}
        points = 0
        # The batches end at the same corrupt part of an index, and report it.
        with suppress(TsFileError), closing(self._open(self._files[number], lambda _: None)) as reader:
            for _, device in reader.file.devices():
                chunks = [chunk.statistics for series in device.series for chunk in series if chunk.statistics.points]
                points += sum(chunk.points for chunk in chunks)
                if chunks and (key := self._device_key(number, reader.device_name(device))):
                    extend_span(spans, key, covering_span([TimeSpan(chunk.start, chunk.end) for chunk in chunks]))
        return spans, points

    def _device_key(self, number: int, device: str | Segments) -> _DeviceKey | None:
        if table := self._tables[number].get(_TREE if isinstance(device, str) else str(device[0])):
            tags = (device,) if isinstance(device, str) else device[1:]
            return _DeviceKey(table[0].database, table[0].name, frozenset(filter(None, tags)))
        path = self._path(device, lambda _: None)
        return _DeviceKey("", path, frozenset()) if path else None

    def extents(self) -> Iterator[TableExtent | TreeExtent]:
        has_tree = self._prefix is not None or self._options.table is None
        if not has_tree and not any(table.existing for table in self._schemas.values()):
            return
        spans: dict[tuple[str, str], TimeSpan] = {}
        tag_values: dict[tuple[str, str], set[str]] = defaultdict(set)
        self.device_rows = 0
        for number in range(len(self._files)):
            devices, points = self._index_summary(number)
            self.device_rows += points
            for (database, name, tags), span in devices.items():
                extend_span(spans, (database, name), span)
                if tags:
                    tag_values[database, name] |= tags
        yield TreeExtent(lambda: {name: span for (database, name), span in spans.items() if not database})
        for (database, name), span in spans.items():
            if database:
                yield TableExtent.of_values(database, name, span, tag_values[database, name])

    def separation_advice(self, _column: str) -> str:
        return "store them in another table (--database and --table) or, if they are tables, below another --device"

    def _open(self, file: DataFile, report: Callable[[str], None]) -> TsFileReader:
        version = self._options.source_version
        dialect = None if version is None else dialect_of_release(version)
        try:
            return TsFileReader(file.path, report, None if dialect is None else not dialect.exact_patterns)
        except FileNotFoundError:
            raise DataFileError(
                f"{file.path} has disappeared; stop IoTDB, which compacts its files, and import again"
            ) from None

    def _plan_tables(self, file: DataFile, index: TsFile) -> None:
        tables = {name: columns for name, columns in index.tables.items() if name.split(".")[0] != "root"}
        self._tables.append({})
        if self._prefix is not None:
            if not tables:
                raise DataFileError(f"--device does not apply to {file.path}, whose devices have their own paths")
            return
        if self._options.table is not None and not tables:
            series = {
                (chunks[0].name, chunks[0].type): None for _, device in index.devices() for chunks in device.series
            }
            tables[_TREE] = [
                _DEVICE_TAG,
                *(TsFileColumn(name, data_type, FIELD) for name, data_type in series if data_type is not None),
            ]
            if any(name == _DEVICE_TAG.name for name, _ in series):
                raise DataFileError(
                    f"{file.path} has a measurement named like the tag `device`: import it into the tree"
                )
        database = (self._options.database or file.database or "").lower()
        if tables and not database:
            raise DataFileError(f"{file.path} has tables; use --database to specify which database they belong to")
        for name, columns in tables.items():
            if (database, name) not in self._schemas:
                table = (self._options.table or name).lower()
                self._schemas[database, name] = TsFileTableSchema(
                    database,
                    table,
                    self._catalog.columns(database, table),
                    self._catalog.written_names(database, table).earlier,
                )
            schema = self._schemas[database, name]
            self._tables[-1][name] = schema, schema.add(columns)

    @property
    def title(self) -> str:
        return f"{len(self._files):,} TsFiles"

    @property
    def size(self) -> int:
        return sum(self._sizes)

    def describe(self) -> list[str]:
        return [f"Skipping {count_of(self._skipped, 'files')} of IoTDB's internal databases"] if self._skipped else []

    def new_columns(self) -> Iterator[NewColumn]:
        remedy = "import the files into another table or database, and copy the other columns with INSERT ... SELECT"
        for table in self._schemas.values():
            for column in table.columns.values():
                if column.name not in table.existing:
                    yield NewColumn(table.database, table.name, column.name, column.category is Category.TAG, remedy)

    def remarks(self) -> list[str]:
        lines = [
            f"The files do not name a tag of {table.database}.{table.name}, so its column is {tag}; "
            "to choose the name, create the table with all its tags before the import"
            for table in self._schemas.values()
            for tag in sorted(table.unnamed_tags)
        ]
        if self._time_range:
            precision = self._options.precision
            first, last = np.datetime_as_string(np.array(self._time_range).view(f"M8[{precision}]"), "s")
            lines.append(f"Times range from {first} to {last} UTC in the server's precision ({precision})")
        return lines

    def resume_key(self, command: str) -> str:
        paths = (Path(f"{file.path.resolve()}{suffix}") for file in self._files for suffix in ("", *SUFFIXES))
        return command + "".join(
            f"{path} {path.stat().st_size} {path.stat().st_mtime_ns}\n" for path in paths if path.exists()
        )

    def resume_message(self, position: int, _records: int) -> str:
        return f"Resuming after {position // TSFILE_POSITIONS:,} of {len(self._files):,} files"

    def batches(self, scan: InputScan) -> Iterator[ImportBatch]:
        if scan.writes and self._options.table is None:
            self._create_databases()
        first_file, first_device = divmod(scan.start, TSFILE_POSITIONS)
        bytes_done = sum(self._sizes[:first_file])
        for number in range(first_file, len(self._files)):
            for batch, bytes_read in self._file_batches(number, first_device if number == first_file else 0):
                scan.progress(bytes_done + bytes_read)
                yield batch
            bytes_done += self._sizes[number]

    def _create_databases(self) -> None:
        """Create the databases of a data directory, because a write creates one on the first level only."""
        session = self._catalog.session
        for name in dict.fromkeys(file.database for file in self._files):
            if name is None or not name.startswith("root."):
                continue
            path = display_path(internal_path(name))
            if not session.query(f"SHOW DATABASES {path}"):  # the audit log would record a needless denial
                # If this is refused, an overlapping database exists, or the writes report the reason.
                session.execute(f"CREATE DATABASE {path}")

    def _file_batches(self, number: int, first_device: int) -> Iterator[tuple[ImportBatch, int]]:
        """Yield each batch of a file with the number of bytes read."""
        file, tables, start = self._files[number], self._tables[number], number * TSFILE_POSITIONS
        batch, rows = _FileBatch(path=file.path, generation=start), TableTabletBuilder()
        cells, device, path = 0, -1, ""

        def finish_batch(next_device: int) -> tuple[ImportBatch, int]:
            batch.tablets += rows.take()
            batch.position = start + next_device - 1
            batch.counts.read = batch.counts.stored = sum(map(count_points, batch.tablets))
            return batch, reader.bytes_read

        def report(message: str) -> None:
            batch.report(message)

        try:
            reader = self._open(file, report)
        except TsFileError as error:
            raise DataFileError(f"{file.path} has changed during the import: {error}") from None
        try:
            for block in reader.blocks(first_device):
                is_full = cells >= BATCH_CELLS_MAX or len(batch.tablets) + len(batch.refusals) >= BATCH_TABLETS_MAX
                if is_full or start + block.generation != batch.generation:
                    yield finish_batch(block.device_number)
                    batch, cells = _FileBatch(path=file.path, generation=start + block.generation), 0
                is_tree = isinstance(block.device, str)
                if table := tables.get(_TREE if is_tree else str(block.device[0])):
                    rows.add(*table, block._replace(device=(_TREE, str(block.device))) if is_tree else block)
                    cells += len(block.times) * (len(table[1]) + 1)
                else:
                    if block.device_number != device:
                        device, path = block.device_number, self._path(block.device, report)
                    if not path or not block.fields:
                        continue
                    batch.tablets += block_tablets(block, path)
                batch.rows += len(block.times)
                cells += len(block.times) * len(block.fields)
                times = [*self._time_range, block.times.item(0), block.times.item(-1)]
                self._time_range = [min(times), max(times)]
        except TsFileError as error:
            report(f"the rest of the file: {error}")
        finally:
            reader.close()
        yield finish_batch(TSFILE_POSITIONS)

    def _path(self, device: str | Segments, report: Callable[[str], None]) -> str:
        """Return the path of a device; "" if it cannot be imported."""
        if not isinstance(device, str):
            return device_path(str(self._prefix), str(device[0]), device[1:])
        if device.startswith("root.") and ".".join(filter(None, split_nodes(device))) == device:
            return internal_path(device)
        report(f"device {device!r}: its name is not a path below root")
        return ""
