"""Runs the steps of a migration, saves its resume position and prints its report."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack
from dataclasses import asdict, dataclass
from itertools import islice, starmap

from iotdb_cluster.cli.client.connection import RequestRefused, ServerConnection
from iotdb_cluster.cli.import_export.import_session import ImportSession, call_with_retries
from iotdb_cluster.cli.migrate.accounts import AccountCopier
from iotdb_cluster.cli.migrate.batches import MigrationEndpoints, device_batches, plan_batches
from iotdb_cluster.cli.migrate.inventory import PathSelection, list_source, report_target_only
from iotdb_cluster.cli.migrate.schema import SchemaCopier
from iotdb_cluster.cli.migrate.servers import MigrationSession, first_cell
from iotdb_cluster.cli.migrate.state import MigrationStateFile
from iotdb_cluster.cli.migrate.sync import EARLIEST, PointSync, SyncBatch, SyncOptions, SyncTotals
from iotdb_cluster.cli.migrate.table_batches import TableBatch
from iotdb_cluster.cli.migrate.table_devices import DeviceSync
from iotdb_cluster.cli.migrate.table_schema import MigratedTable, copy_table_schema
from iotdb_cluster.cli.migrate.ttls import copy_ttls, source_ttls
from iotdb_cluster.common.wording import count_of
from iotdb_cluster.dialects import Dialect

SAVE_EVERY_S = 1.0
# takes the fraction done and the points
ProgressBarFactory = Callable[[], AbstractContextManager[Callable[[float, int], None]]]
_NOT_COPIED = (
    ("SHOW FUNCTIONS", "function", "Java functions are not supported"),
    ("SHOW TRIGGERS", "trigger", "triggers are not supported"),
    ("SHOW CONTINUOUS QUERIES", "continuous query", "create it again after the cut-over"),
    ("SHOW PIPES", "pipe", "pipes are not supported"),
)


@dataclass(frozen=True, slots=True)
class Options:
    """The options of a migration. The repr is part of the resume key, so the names must not change."""

    sync: SyncOptions
    paths: tuple[str, ...]
    users: bool
    dry_run: bool


def _report_unsupported_features(source: MigrationSession, state: MigrationStateFile) -> None:
    for query, kind, reason in _NOT_COPIED:
        try:
            rows = source.fetch_all(query)
        except RequestRefused as error:
            if error.code not in (401, 700):  # a syntax error: this release does not have the feature
                state.note(f"any {kind}: {query} failed: {error}")
            continue
        for row in rows:
            if kind != "function" or str(list(row.values())[1]).lower().startswith("external"):
                state.note(f"{kind} {first_cell(row)}: {reason}")


class MigrationRun:
    """One run of `iotdb migrate`, which copies the schema, accounts and points and can be resumed.

    `endpoints` has the tree sessions and `tables` the table sessions. `connect` opens a session on the target.
    """

    def __init__(
        self,
        endpoints: MigrationEndpoints,
        tables: MigrationEndpoints,
        connect: Callable[[Dialect], ServerConnection],
        options: Options,
        state: MigrationStateFile,
    ) -> None:
        self._endpoints, self._connect, self._options, self._state = endpoints, connect, options, state
        self._tables = tables
        self._table_session = ImportSession(endpoints.reader.connect, options.sync.retry_s, tables=True)
        self._totals = SyncTotals(**state.get("totals", {}))

    def run(self, print_line: Callable[[str], None], bar: ProgressBarFactory) -> bool:
        """Run or resume the migration and print its report. Return whether it finished without errors."""
        state, options = self._state, self._options
        if state.get("position") is None:
            call_with_retries(lambda: self._prepare(print_line), options.sync.retry_s)
        else:
            print_line("Resuming an interrupted migration")
        started_at, copied_before = time.monotonic(), self._totals.copied
        with ExitStack() as stack, bar() as show_progress:
            stack.callback(self._table_session.disconnect)
            points = self._count(show_progress) if options.dry_run else self._copy(show_progress)
        seconds, totals = time.monotonic() - started_at, self._totals
        if options.dry_run:
            print_line(f"{points:,} points to copy or verify. Nothing was written (--dry-run)")
        else:
            for table in starmap(MigratedTable, state.get("tables")):
                devices = DeviceSync(self._tables, table, options.sync, state)
                call_with_retries(devices.report_left_out, options.sync.retry_s)
            rate = (totals.copied - copied_before) / max(seconds, 1e-3)
            print_line(f"{totals.copied:,} points copied and verified in {seconds:.1f} s ({rate:,.0f} points/s)")
            if totals.equal:
                print_line(f"{totals.equal:,} points were already on the target, with equal checksums")
            if totals.skipped:
                print_line(f"{totals.skipped:,} points were compared by count only; --quick misses overwritten values")
        for line in state.report(errors=False):
            print_line(f"Not copied: {line}")
        for (line,) in state.db.execute("SELECT text FROM target_only"):
            print_line(f"Only on the target: {line}")
        for line in state.report(errors=True):
            print_line(f"Failed: {line}")
        errors = state.count("SELECT 1 FROM report WHERE is_error")
        if errors:
            print_line(f"The migration is incomplete: {errors:,} errors")
        return not errors

    def _prepare(self, print_line: Callable[[str], None]) -> None:
        """List the source, and copy everything except the points."""
        (source, reader, target), state, options = self._endpoints, self._state, self._options
        state.clear("report", "target_only")
        databases = list_source(source, PathSelection(options.paths), state)
        ttls = source_ttls(source, databases, options.sync.precision, state)
        devices, series = state.count("SELECT DISTINCT device FROM series"), state.count("SELECT 1 FROM series")
        print_line(f"{count_of(len(databases), 'databases')}, {count_of(devices, 'devices')}, {series:,} series")
        tables = copy_table_schema(self._tables, PathSelection(options.paths), state, options.dry_run)
        state.put("tables", tables)
        if tables:
            print_line(f"{count_of(len(tables), 'tables')}")
        if options.paths and not databases and not tables:
            state.error("--path matches nothing on the source")
        _report_unsupported_features(source, state)
        if not options.dry_run:
            SchemaCopier(source, reader, target, state).run(databases)
            report_target_only(reader, databases, PathSelection(options.paths), state)
            copy_ttls(ttls, reader, target, state)
            for table in tables:
                DeviceSync(self._tables, table, options.sync, state).run()
        if options.users:
            AccountCopier(self._endpoints, self._tables if tables else None, self._connect, state).run(options.dry_run)
        plan_batches(state, ttls)
        state.put("position", [0, EARLIEST, 0])
        state.commit()

    def _batches(self) -> Iterator[SyncBatch]:
        yield from device_batches(self._state, self._endpoints)
        for table in starmap(MigratedTable, self._state.get("tables")):
            yield TableBatch(self._tables, self._table_session, table)

    def _series_count(self) -> int:
        columns = sum(len(table.columns) + 1 for table in starmap(MigratedTable, self._state.get("tables")))
        return max(self._state.count("SELECT 1 FROM series") + columns, 1)

    def _count(self, show_progress: Callable[[float, int], None]) -> int:
        sync = PointSync(self._options.sync, self._state, self._totals, lambda *_: None)
        total, series, points = self._series_count(), 0, 0
        for batch in self._batches():
            series, points = series + int(batch.series_mask.sum()), points + sync.count(batch)
            show_progress(series / total, points)
        return points

    def _copy(self, show_progress: Callable[[float, int], None]) -> int:
        """Copy all batches from the saved position on, and return the number of points copied.

        The position is [finished batches, next timestamp in the current batch, finished series].
        """
        state, totals, total = self._state, self._totals, self._series_count()
        number, start, series = state.get("position")
        batch_series, saved_at = 0, time.monotonic()

        def checkpoint(last_time: int, fraction: float) -> None:
            nonlocal saved_at
            state.put("position", [number, last_time + 1, series])
            state.put("totals", asdict(totals))
            show_progress((series + fraction * batch_series) / total, totals.copied + totals.equal + totals.skipped)
            if time.monotonic() - saved_at >= SAVE_EVERY_S:
                state.commit()
                saved_at = time.monotonic()

        sync = PointSync(self._options.sync, state, totals, checkpoint)
        try:
            for batch in islice(self._batches(), number, None):
                batch_series = int(batch.series_mask.sum())
                sync.run(batch, start)
                number, start, series = number + 1, EARLIEST, series + batch_series
                checkpoint(EARLIEST - 1, 0.0)
        finally:
            state.commit()
        return totals.copied
