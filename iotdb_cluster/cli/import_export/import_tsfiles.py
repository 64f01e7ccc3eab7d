"""Imports TsFiles. They are written one after the other, oldest first, so newer values replace older ones."""

from __future__ import annotations

import hashlib
import os
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, nullcontext
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path

import click
import msgspec
import numpy as np
from click.core import ParameterSource

from iotdb_cluster.cli.client.connection import Connection
from iotdb_cluster.cli.import_export.files import Unclear
from iotdb_cluster.cli.import_export.import_session import RETRY_S_DEFAULT, ImportSession
from iotdb_cluster.cli.import_export.import_state import state_path
from iotdb_cluster.cli.import_export.importer import SAVE_EVERY_S, Screen
from iotdb_cluster.cli.import_export.table_writer import TableWriter
from iotdb_cluster.cli.import_export.tablets import AlignedTablet, TabletSender, count_points, split_rows
from iotdb_cluster.cli.import_export.tsfile_tables import TableRows
from iotdb_cluster.cli.tsfile.binary import TsFileError
from iotdb_cluster.cli.tsfile.deletions import SUFFIXES
from iotdb_cluster.cli.tsfile.directory import INTERNAL_DATABASES, DataFile, find_tsfiles
from iotdb_cluster.cli.tsfile.index import FIELD
from iotdb_cluster.cli.tsfile.paths import internal_node, internal_path, split_nodes
from iotdb_cluster.cli.tsfile.reader import Block, Reader
from iotdb_cluster.common.columns import Tablet, client_shape, only_device
from iotdb_cluster.dialects import dialect_of_release
from iotdb_cluster.sql.names import shown_path

GROUP_CELLS_MAX, GROUP_TABLETS_MAX = 100_000, 2_000  # of the small tablets that are sent together
_OPTIONS = {"files", "dry_run", "state", "retry_seconds", "source_version", "database"}
_CONNECTION_OPTIONS = {"host", "port", "user", "password", "compact"}


@dataclass(frozen=True, slots=True)
class TsFileOptions:
    precision: str
    dry_run: bool = False
    state_directory: Path | None = None
    retry_s: float = RETRY_S_DEFAULT
    source_version: str | None = None
    database: str | None = None
    server: str = ""  # a saved position is valid only for the same server


class _Position(msgspec.Struct):
    """The first `files` files, and the first `devices` devices of the next one, are finished."""

    key: str
    files: int = 0
    devices: int = 0
    errors: int = 0


def import_if_tsfiles(
    connect: Callable[[], Connection], screen: Screen, precision: str, context: click.Context
) -> bool | None:
    """Import the inputs if they are TsFiles, and return whether every point was stored. Otherwise return None."""
    given = context.params
    try:
        files = find_tsfiles(given["files"])
    except TsFileError as error:
        raise Unclear(str(error)) from None
    if not files:
        return None
    for option in context.command.params:
        name = str(option.name)
        is_given = name in given and context.get_parameter_source(name) is not ParameterSource.DEFAULT
        if is_given and name not in _OPTIONS | _CONNECTION_OPTIONS:
            raise Unclear(f"{option.opts[0]} does not apply to TsFiles, which define their own names, types and times")
    options = TsFileOptions(
        precision,
        given["dry_run"],
        given["state"],
        given["retry_seconds"],
        given["source_version"],
        given["database"],
        f"{given['host']}:{given['port']}",
    )
    with closing(_Import(connect, files, Path(given["files"][0]), options, screen)) as run:
        return run.run()


def _fingerprint(files: Sequence[DataFile], options: TsFileOptions) -> str:
    digest = hashlib.sha256(repr((options.server, options.source_version, options.database)).encode())
    for file in files:
        for path in (Path(f"{file.path.resolve()}{suffix}") for suffix in ("", *SUFFIXES)):
            if path.exists():
                digest.update(os.fsencode(f"{path} {path.stat().st_size} {path.stat().st_mtime_ns}\n"))
    return digest.hexdigest()


def block_tablets(block: Block, device: str) -> Iterator[Tablet]:
    names, types, columns = zip(*block.fields, strict=True)
    shape = client_shape(tuple(map(internal_node, names)), types)
    return split_rows((AlignedTablet if block.is_aligned else Tablet)(device, shape, block.times, list(columns)))


class _Import:
    def __init__(
        self,
        connect: Callable[[], Connection],
        files: list[DataFile],
        first_input: Path,
        options: TsFileOptions,
        screen: Screen,
    ) -> None:
        self._files = [file for file in files if file.database not in INTERNAL_DATABASES]
        self._options, self._screen = options, screen
        self._session = ImportSession(connect, options.retry_s)
        self._sender = TabletSender(self._session)
        self._table_writer = TableWriter(connect, options.retry_s)
        self._position = _Position(_fingerprint(self._files, options))
        self._state: Path | None = None
        self._saved = time.monotonic()
        self._points = 0
        self._time_range: list[int] = []
        if not options.dry_run:
            self._load_position(state_path(Path(os.path.abspath(first_input)), options.state_directory))
        if len(self._files) < len(files):
            screen.say(f"Skipping {len(files) - len(self._files):,} files of IoTDB's internal databases")

    def close(self) -> None:
        self._session.disconnect()
        self._table_writer.close()

    def _load_position(self, path: Path) -> None:
        if not os.access(path.parent, os.W_OK):
            self._screen.say(f"{path.parent} is read-only; use --state FOLDER to make this import resumable")
            return
        self._state = path
        try:
            saved = msgspec.json.decode(path.read_bytes(), type=_Position)
        except (FileNotFoundError, msgspec.DecodeError):
            return
        if saved.key == self._position.key:
            self._position = saved
            self._screen.say(f"Resuming after {saved.files:,} of {len(self._files):,} files")

    def _save(self) -> None:
        self._saved = time.monotonic()
        if self._state is not None:
            temporary = self._state.with_name(self._state.name + ".new")
            temporary.write_bytes(msgspec.json.encode(self._position))
            os.replace(temporary, self._state)

    def _report(self, file: DataFile, message: str) -> None:
        self._position.errors += 1
        self._screen.say(f"Not imported: {file.path}: {message}")

    def _open(self, file: DataFile) -> Reader:
        version = self._options.source_version
        dialect = None if version is None else dialect_of_release(version)
        prefix_paths = None if dialect is None else not dialect.exact_patterns
        try:
            return Reader(file.path, lambda message: self._report(file, message), prefix_paths)
        except FileNotFoundError:
            raise Unclear(
                f"{file.path} has disappeared; stop IoTDB, which compacts its files, and import again"
            ) from None

    def _check_files(self) -> None:
        failures = []
        for file in self._files:
            try:
                with closing(self._open(file)) as reader:
                    has_tables = any(name.split(".")[0] != "root" for name in reader.file.tables)
                if has_tables and not (self._options.database or file.database):
                    raise Unclear(f"{file.path} has tables; use --database to specify which database they belong to")
            except TsFileError as error:
                failures.append(f"{file.path}: {error}")
        if failures:
            raise Unclear("\n".join([*failures, "Nothing was written. Repair or remove these files."]))

    def _create_databases(self) -> None:
        """A write would create a database on the first level only."""
        for name in dict.fromkeys(file.database for file in self._files):
            if name is not None and name.startswith("root.") and not self._options.dry_run:
                # If this is refused, the database or an overlapping one exists, or the writes report the reason.
                self._session.execute(f"CREATE DATABASE {shown_path(internal_path(name))}")

    def run(self) -> bool:
        position, began = self._position, time.monotonic()
        self._check_files()
        self._create_databases()
        sizes = [file.path.stat().st_size for file in self._files]
        bar, done = self._screen.bar, sum(sizes[: position.files])
        try:
            with nullcontext(lambda _: None) if bar is None else bar("TsFiles", sum(sizes)) as show:
                for file in self._files[position.files :]:
                    for bytes_read in self._import(file):
                        show(done + bytes_read)
                        if time.monotonic() - self._saved > SAVE_EVERY_S:
                            self._save()
                    done += sizes[position.files]
                    position.files, position.devices = position.files + 1, 0
        finally:
            self._save()
        if self._state is not None:
            self._state.unlink()
        self._summarize(time.monotonic() - began)
        return not position.errors

    def _import(self, file: DataFile) -> Iterator[int]:
        """Yield the number of bytes read after each confirmed group of tablets."""
        failures: list[TsFileError] = []

        def blocks(reader: Reader) -> Iterator[Block]:
            try:
                yield from reader.blocks(self._position.devices)
            except TsFileError as error:  # the responses to earlier tablets must still be read
                failures.append(error)

        try:
            reader = self._open(file)
        except TsFileError as error:
            raise Unclear(f"{file.path} has changed during the import: {error}") from None
        with closing(reader):
            # `send` returns when all its tablets are confirmed, so a retry cannot replace a newer value.
            for _, generation in groupby(blocks(reader), lambda block: block.generation):
                groups = self._groups(file, generation, TableRows(reader.file.tables))
                confirmed = ((tag, []) for tag, _ in groups) if self._options.dry_run else self._sender.send(groups)
                for (device_number, tablets), rejections in confirmed:
                    self._points += sum(map(count_points, tablets))
                    for index, column, rows, reason, _ in rejections:
                        path = f"{only_device(tablets[index])}.{tablets[index].shape.measurements[column]}"
                        self._report(file, f"{len(rows):,} points of {shown_path(path)}: {reason}")
                        self._points -= len(rows)
                    self._position.devices = device_number
                    yield reader.bytes_read
        for failure in failures:
            self._report(file, f"the rest of the file: {failure}")

    def _groups(
        self, file: DataFile, blocks: Iterable[Block], rows: TableRows
    ) -> Iterator[tuple[tuple[int, list[Tablet]], list[Tablet]]]:
        """Yield groups of tablets, tagged with the number of their last device. Rows of tables are written here."""
        tablets: list[Tablet] = []
        cells, number, device = 0, -1, ""
        for block in blocks:
            if block.device_number != number:
                number, device = block.device_number, self._device(file, block, rows)
            if not device:
                continue
            times = [*self._time_range, block.times.item(0), block.times.item(-1)]
            self._time_range = [min(times), max(times)]
            if isinstance(block.device, str):
                tablets += block_tablets(block, device)
                cells += len(block.times) * len(block.fields)
            else:
                rows.add(block)
            if cells + rows.cells >= GROUP_CELLS_MAX or len(tablets) >= GROUP_TABLETS_MAX:
                self._write_rows(file, rows)
                yield (number, tablets), tablets
                tablets, cells = [], 0
        self._write_rows(file, rows)
        if tablets:
            yield (number, tablets), tablets

    def _write_rows(self, file: DataFile, rows: TableRows) -> None:
        database = self._options.database or file.database or ""
        for table, schema, times, columns in rows.take():
            if not self._options.dry_run and (
                reason := self._table_writer.write(database, table, schema, times, columns)
            ):
                self._report(file, f"some of {len(times):,} rows of table {database}.{table}: {reason}")
                continue
            fields = (column for column, each in zip(columns, schema, strict=True) if each.category == FIELD)
            self._points += sum(int(np.count_nonzero(column.mask())) for column in fields)

    def _device(self, file: DataFile, block: Block, rows: TableRows) -> str:
        """Return the path or the table of a block's device; nothing if it cannot be imported."""
        if not isinstance(block.device, str):
            if rows.fits(block):
                return str(block.device[0])
            self._report(file, f"device {block.device}: it has more tags than its table")
        elif not block.device.startswith("root.") or ".".join(filter(None, split_nodes(block.device))) != block.device:
            self._report(file, f"device {block.device!r}: its name is not a path below root")
        else:
            return internal_path(block.device)
        return ""

    def _summarize(self, seconds: float) -> None:
        say, options = self._screen.say, self._options
        verb = "read" if options.dry_run else "stored"
        say(
            f"{len(self._files):,} TsFiles: {self._points:,} points {verb} in {seconds:.1f} s "
            f"({self._points / max(seconds, 1e-3):,.0f} points/s)"
        )
        if self._time_range:
            first, last = np.datetime_as_string(np.array(self._time_range).view(f"M8[{options.precision}]"), "s")
            say(f"Times range from {first} to {last} UTC in the server's precision ({options.precision})")
        if self._position.errors:
            say(f"{self._position.errors:,} errors; values of older files remain visible where newer ones are missing")
        if options.dry_run:
            say("Nothing was written (--dry-run)")
