"""The import driver for all formats and both models: checks, sends, counts, writes rejected rows and resumes."""

from __future__ import annotations

import os
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from typing import IO

from iotdb_cluster import __version__
from iotdb_cluster.cli.client.connection import ServerConnection
from iotdb_cluster.cli.import_export.files.batch import (
    ImportBatch,
    RefusedRecord,
    RejectedValues,
    TableTablet,
    ValueCounts,
)
from iotdb_cluster.cli.import_export.files.conflicts import explain_conflict
from iotdb_cluster.cli.import_export.files.options import DataFileError, Options
from iotdb_cluster.cli.import_export.files.overwrites import OverwriteDetector
from iotdb_cluster.cli.import_export.files.planned_input import ImportReporter, InputScan, PlannedInput
from iotdb_cluster.cli.import_export.import_catalog import ImportCatalog
from iotdb_cluster.cli.import_export.import_load import ImportLoad, new_load_text
from iotdb_cluster.cli.import_export.import_planner import plan_inputs
from iotdb_cluster.cli.import_export.import_session import RETRY_S_DEFAULT, ImportSession, RetriesExhausted
from iotdb_cluster.cli.import_export.import_state import ImportProgress, ResumeFile, state_path
from iotdb_cluster.cli.import_export.new_columns import check_new_columns
from iotdb_cluster.cli.import_export.stored_changes import check_stored_values
from iotdb_cluster.cli.import_export.tablet_sender import TabletSender
from iotdb_cluster.cli.private_files import open_derived
from iotdb_cluster.common.load_sessions import LoadState
from iotdb_cluster.common.warning_text import labeled
from iotdb_cluster.common.wording import count_of

REASONS_SHOWN_MAX = 20

SAVE_EVERY_S = 1.0


class RejectedRowWriter:
    """Writes an input's rejected rows to a file that can be corrected and imported, and their reasons to another.

    `first_reasons` keeps the first few reasons of this run for the summary.
    """

    def __init__(self, planned: PlannedInput, encoding: str | None, *, append: bool) -> None:
        source = planned.source
        source_folder = () if source.stdin else (source.path.parent,)
        folders = (*source_folder, Path(), Path(tempfile.gettempdir()))
        folder = next((folder for folder in folders if os.access(folder, os.W_OK)), folders[-1])
        self.path = folder / f"{source.file_name}.failed"
        self.reasons_path = folder / f"{source.file_name}.failed.reasons"
        self.first_reasons: list[str] = []
        self._input = planned
        self._context = ""
        self._append = append
        self._encoding = encoding or "utf-8"  # so that the same options import the corrected file
        self._files: tuple[IO[str], IO[str]] | None = None

    def add(self, refused: list[RefusedRecord]) -> None:
        if not refused:
            return
        if self._files is None:
            self._files = self._open(self.path, self._encoding), self._open(self.reasons_path, "utf-8")
            if self._input.header and not self._files[0].tell():
                self._files[0].write(self._input.as_rejected([self._input.header])[0] + "\n")
        records = self._input.as_rejected([refusal.record for refusal in refused])
        for refusal, record in zip(refused, records, strict=True):
            if refusal.context != self._context:
                self._context = refusal.context
                self._files[0].write(refusal.context)
            self._files[0].write(record + "\n")
        self._files[1].writelines(refusal.reason + "\n" for refusal in refused)
        for file in self._files:
            file.flush()  # before the saved position moves past these rows
        self.first_reasons += [refusal.reason for refusal in refused[: REASONS_SHOWN_MAX - len(self.first_reasons)]]

    def _open(self, path: Path, encoding: str) -> IO[str]:
        source = self._input.source
        descriptor = open_derived(path, None if source.stdin else source.path, append=self._append)
        return open(descriptor, "a", newline="", encoding=encoding, errors="backslashreplace")

    def close(self) -> None:
        for file in self._files or ():
            file.close()


@dataclass(frozen=True, slots=True)
class _ImportContext:
    """The state shared by all inputs of an import.

    `resender` has its own connection, so it can be used while `sender` has responses outstanding.
    """

    sender: TabletSender
    resender: TabletSender
    catalog: ImportCatalog
    overwrites: OverwriteDetector
    screen: ImportReporter
    options: Options
    dry_run: bool
    quiet: bool


def import_files(
    connect: Callable[[], ServerConnection],
    names: Sequence[str],
    options: Options,
    screen: ImportReporter,
    *,
    dry_run: bool = False,
    quiet: bool = False,
    state_directory: Path | None = None,
    retry_s: float = RETRY_S_DEFAULT,
) -> bool:
    """Import the named files, and return whether every value was accepted.

    `quiet` omits the plans of files that needed no guessing. Raise `DataFileError` before anything is written, and
    `RetriesExhausted` if the import stops and can be resumed.
    """
    with ExitStack() as stack:
        reads, writes, rewrites = (ImportSession(connect, retry_s) for _ in range(3))
        catalog = ImportCatalog(reads, ImportSession(connect, retry_s, tables=True))
        for session in (reads, writes, rewrites, catalog.table_session):
            stack.callback(session.disconnect)
        inputs = plan_inputs(names, options, catalog, screen)
        column_warnings = check_new_columns(inputs, catalog)
        overwrites = stack.enter_context(closing(OverwriteDetector(inputs, last_wins=options.last_wins)))
        overwrites.search(screen)
        if overwrites.example is not None and not options.last_wins:
            raise DataFileError(explain_conflict(overwrites.example, overwrites.conflicts, options))
        # Another release may cut the input elsewhere, and the other files affect names and types.
        key = repr((__version__, options, [planned.title for planned in inputs]))
        states = [] if dry_run else [_open_resume_file(planned, key, state_directory, screen) for planned in inputs]
        resume_files = list(filter(None, states))
        load = _resumed_load(connect, retry_s, resume_files, screen)
        is_resumed = any(state.is_resumed for state in resume_files)
        compares = not (options.replace and (dry_run or load))
        replaces = check_stored_values(
            inputs, catalog, overwrites, options, screen, is_resumed=is_resumed, compares=compares
        )
        if load is None and replaces and not dry_run:
            load = ImportLoad(connect, retry_s, new_load_text(names))
        if load is not None:
            stack.enter_context(_recording(load, (writes, rewrites), resume_files, screen))
        for planned in inputs:
            if dry_run or not (quiet and planned.is_plain):
                screen.print_lines(*planned.describe())
        for warning in column_warnings:
            screen.print_lines(labeled(warning, lower=True))
        _report_duplicates(overwrites, options, screen)
        context = _ImportContext(
            TabletSender(writes), TabletSender(rewrites), catalog, overwrites, screen, options, dry_run, quiet
        )
        if dry_run:
            results = [_InputImport(context, planned, None).run() for planned in inputs if planned.scans_in_dry_run]
            screen.print_lines("Nothing was written (--dry-run)")
            return not any(result.refused for result in results)
        results = [_InputImport(context, planned, state).run() for planned, state in zip(inputs, states, strict=True)]
        for state in resume_files:
            state.remove()
        if len(results) > 1:
            screen.print_lines(
                f"Total of {len(results)} inputs: {sum((result.counts for result in results), ValueCounts())}"
            )
        return not any(result.refused for result in results)


def _report_duplicates(overwrites: OverwriteDetector, options: Options, screen: ImportReporter) -> None:
    if options.last_wins and (count := overwrites.conflicts + overwrites.duplicates):
        screen.print_lines(
            f"--last-wins excludes {count:,} values that a later value of the same series and time replaces"
        )
    elif overwrites.duplicates:
        screen.print_lines(
            f"{overwrites.duplicates:,} values are exact duplicates: each counts as stored but adds no point"
        )


def _resumed_load(
    connect: Callable[[], ServerConnection], retry_s: float, states: Sequence[ResumeFile], screen: ImportReporter
) -> ImportLoad | None:
    """Return the load that an interrupted import has begun. If its record is gone, the import starts over."""
    if not (text := next((state.progress.load for state in states if state.progress.load), "")):
        return None
    load = ImportLoad(connect, retry_s, text)
    if load.describe()[0] is LoadState.RECORDED:
        return load
    screen.print_lines("The interrupted import was undone or can no longer be undone, so it starts from the beginning")
    for state in states:
        state.start_over()
    return None


@contextmanager
def _recording(
    load: ImportLoad, sessions: Sequence[ImportSession], states: Sequence[ResumeFile], screen: ImportReporter
) -> Iterator[None]:
    """Put the block's writes under the load's record, and then say how to undo them. Raises DataFileError."""
    if finality := load.begin():
        yield
        screen.print_lines(finality)
        return
    for session in sessions:
        load.attach(session)
    for state in states:
        state.progress.load = load.text
    try:
        yield
    except RetriesExhausted, KeyboardInterrupt:
        screen.print_lines(f"To revert what has been stored, find this in SHOW UNDO: {load.text}")
        raise
    load_state, note = load.describe()
    if load_state is LoadState.REFUSED:
        raise DataFileError(note)
    if note:
        screen.print_lines(note)


def _open_resume_file(
    planned: PlannedInput, key: str, directory: Path | None, screen: ImportReporter
) -> ResumeFile | None:
    """Open the resume file of an input. Return None for piped input, or if the directory is read-only."""
    source = planned.source
    if source.stdin:
        return None
    path = state_path(source.path.with_name(source.file_name), directory)
    if not os.access(path.parent, os.W_OK):
        screen.print_lines(f"{path.parent} is read-only; use --state FOLDER to make this import resumable")
        return None
    return ResumeFile(path, planned.resume_key(key))


class _InputImport:
    """The import of one input. Only batches for which the server has given all its final responses are counted."""

    def __init__(self, context: _ImportContext, planned: PlannedInput, state: ResumeFile | None) -> None:
        self._context, self._input, self._state = context, planned, state
        self._print_lines = context.screen.print_lines
        self._progress = ImportProgress() if state is None else state.progress
        self._rejected = None
        if planned.header is not None:
            self._rejected = RejectedRowWriter(planned, context.options.encoding, append=self._progress.refused > 0)
        self._series: set[tuple[str, str]] = set()
        self._saved_at = time.monotonic()

    def run(self) -> ImportProgress:
        progress, planned = self._progress, self._input
        if progress.done:
            self._print_lines(f"{planned.title}: already imported before the interruption")
        elif progress.parts:
            self._print_lines(planned.resume_message(progress.parts, progress.rows + progress.refused))
        started_at, stored_before = time.monotonic(), progress.counts.stored
        try:
            if not progress.done:
                with self._context.screen.track_progress(planned) as advance:
                    for batch, rejections in self._send(
                        InputScan(advance, progress.parts, None, not self._context.dry_run)
                    ):
                        self._finish_batch(*self._with_server_types(batch, rejections))
                progress.done = True
        except RetriesExhausted:
            self._print_lines(
                f"{planned.title}: stopped after {progress.rows + progress.refused:,} {planned.record_name}"
            )
            raise
        finally:
            if self._rejected is not None:
                self._rejected.close()
            if self._state is not None:
                self._state.save()
        self._summarize(time.monotonic() - started_at, progress.counts.stored - stored_before)
        return progress

    def _send(self, scan: InputScan) -> Iterator[tuple[ImportBatch, list[RejectedValues]]]:
        context = self._context
        batches = (context.overwrites.apply(self._input, batch) for batch in self._input.batches(scan))
        # `send` returns when all its tablets are confirmed, so a retry cannot replace a value of a later generation.
        for _, generation in groupby(batches, lambda batch: batch.generation):
            yield from context.sender.send((batch, batch.tablets if scan.writes else []) for batch in generation)

    def _with_server_types(
        self, batch: ImportBatch, rejections: list[RejectedValues]
    ) -> tuple[ImportBatch, list[RejectedValues]]:
        """Convert and send a batch again if the server has other types than the catalog showed."""
        mismatches = [
            (rejection, data_type) for rejection in rejections if (data_type := rejection.series_type) is not None
        ]
        if not mismatches or batch.convert_again is None:
            return batch, rejections
        for rejection, data_type in mismatches:
            tablet = batch.tablets[rejection.tablet]
            self._context.catalog.record_type(tablet.device, tablet.shape.measurements[rejection.column], data_type)
        batch = self._context.overwrites.apply(self._input, batch.convert_again())
        (result,) = self._context.resender.send([(batch, batch.tablets)])
        return result

    def _finish_batch(self, batch: ImportBatch, rejections: list[RejectedValues]) -> None:
        for rejection in rejections:
            batch.reject(rejection)
        refused = batch.refused
        if self._rejected is not None:
            self._rejected.add(refused)
            self._series.update(_stored_series(batch, rejections))
        elif refused:
            self._print_lines(*(refusal.reason for refusal in refused))
        self._progress.add(batch.position, batch.rows - len(refused), len(refused), batch.counts)
        records = {refusal.line: refusal.record for refusal in refused}
        self._progress.refused_lines += sum(record.count("\n") + 1 for record in records.values())
        if self._state is not None and time.monotonic() - self._saved_at > SAVE_EVERY_S:
            self._state.save()
            self._saved_at = time.monotonic()

    def _summarize(self, seconds: float, stored_now: int) -> None:
        progress, rejected, planned, dry_run = self._progress, self._rejected, self._input, self._context.dry_run
        speed = f"in {seconds:.1f} s ({stored_now / max(seconds, 1e-3):,.0f} points/s)"
        for remark in planned.remarks():
            self._print_lines(remark)
        if rejected is None:
            self._print_lines(
                f"{planned.title}: {count_of(stored_now, 'points')} {'read' if dry_run else 'stored'} {speed}"
            )
            if progress.refused:
                self._print_lines(
                    f"{count_of(progress.refused, 'errors')}; older values remain visible where newer ones are missing"
                )
            return
        total, records = progress.rows + progress.refused, planned.record_name
        if progress.refused:
            self._print_lines(*rejected.first_reasons)
            if progress.refused > len(rejected.first_reasons):
                self._print_lines(f"... and {progress.refused - len(rejected.first_reasons)} more")
            self._print_lines(
                f"Rows that were not imported are in {rejected.path}, the reasons in {rejected.reasons_path}"
            )
        if dry_run:
            self._print_lines(f"{planned.title}: {progress.rows:,} of {total:,} {records} are valid")
            return
        if self._context.options.database is not None:
            self._print_lines(f"{planned.title}: {progress.rows:,} of {total:,} {records} were imported {speed}")
        else:
            devices = len({device for device, _ in self._series})
            self._print_lines(
                f"{progress.rows} of {total} {records} were imported" if progress.refused else "Import complete",
                f"{count_of(progress.rows, records)}: {count_of(progress.counts.stored, 'points')}, "
                f"{len(self._series):,} series of {count_of(devices, 'devices')}, {speed}",
            )
        if not (self._context.quiet and planned.is_plain):
            self._print_lines(planned.line_summary(progress.rows, progress.refused, progress.refused_lines))
        self._print_lines(str(progress.counts))


def _stored_series(batch: ImportBatch, rejections: list[RejectedValues]) -> Iterator[tuple[str, str]]:
    """Yield the device and the measurement of each series of the tree that received a value."""
    rejected = Counter[tuple[int, int]]()
    for rejection in rejections:
        rejected[rejection.tablet, rejection.column] += len(rejection.rows)
    for number, tablet in enumerate(batch.tablets):
        for index, name in () if isinstance(tablet, TableTablet) else enumerate(tablet.shape.measurements):
            if (number, index) not in rejected or rejected[number, index] < tablet.columns[index].mask().sum():
                yield tablet.device, name
