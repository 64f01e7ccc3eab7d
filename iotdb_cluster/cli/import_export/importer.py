"""Runs an import: plans and checks all files first, then sends one after the other."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, nullcontext
from dataclasses import dataclass
from pathlib import Path

from iotdb_cluster.cli.client.connection import Connection
from iotdb_cluster.cli.import_export.files import (
    Batch,
    Counts,
    NoRecords,
    Options,
    Overwrites,
    Part,
    Plan,
    Source,
    Unclear,
    agreed,
    ahead,
    check_rounding,
    converted,
    describe,
    explain,
    plan_of,
    sources_of,
)
from iotdb_cluster.cli.import_export.import_catalog import Catalog
from iotdb_cluster.cli.import_export.import_rejects import RejectedRows
from iotdb_cluster.cli.import_export.import_session import RETRY_S_DEFAULT, ImportSession, Unconfirmed
from iotdb_cluster.cli.import_export.import_state import ImportState, Progress, state_path
from iotdb_cluster.cli.import_export.tablets import Rejection, TabletSender
from iotdb_cluster.common.columns import Tablet, only_device

SAVE_EVERY_S = 1.0


@dataclass(frozen=True, slots=True)
class Screen:
    """What the user sees: lines, and on a terminal a progress bar."""

    say: Callable[..., None]
    bar: Callable[[str, int], AbstractContextManager[Callable[[int], None]]] | None = None

    def reading(self, source: Source, activity: str = "") -> AbstractContextManager[Callable[[int], None]]:
        """Return a context whose value takes the number of bytes read."""
        title = f"{source.title}: {activity}" if activity else source.title
        return nullcontext(lambda _: None) if self.bar is None else self.bar(title, source.size)


@dataclass(frozen=True, slots=True)
class _Command:
    """What the files of one command share. `resender` has its own connection, so it can run between responses."""

    sender: TabletSender
    resender: TabletSender
    catalog: Catalog
    overwrites: Overwrites
    screen: Screen
    last_wins: bool


def import_files(
    connect: Callable[[], Connection],
    names: Iterable[str],
    options: Options,
    screen: Screen,
    *,
    dry_run: bool = False,
    quiet: bool = False,
    state_directory: Path | None = None,
    retry_s: float = RETRY_S_DEFAULT,
) -> bool:
    """Return whether no value was rejected. `quiet` omits the plans of files that needed no guessing.

    Raises Unclear before anything is written, and Unconfirmed if the import stops and can be resumed.
    """
    with ExitStack() as stack:
        reads, writes, rewrites = sessions = [ImportSession(connect, retry_s) for _ in range(3)]
        for session in sessions:
            stack.callback(session.disconnect)
        catalog = Catalog(reads)
        plans = _plans(sources_of(names, options.sheet), options, screen)
        check_rounding(plans, catalog)
        overwrites = stack.enter_context(closing(Overwrites(plans, catalog)))
        overwrites.search(lambda plan: screen.reading(plan.source, "checking for repeated times"))
        if overwrites.example is not None and not options.last_wins:
            raise Unclear(explain(overwrites.example, overwrites.conflicts))
        for plan in plans:
            if dry_run or not (quiet and plan.is_plain):
                screen.say(*describe(plan, catalog))
        if options.last_wins and (count := overwrites.conflicts + overwrites.duplicates):
            screen.say(f"--last-wins excludes {count:,} values that a later value of the same series and time replaces")
        elif overwrites.duplicates:
            screen.say(
                f"{overwrites.duplicates:,} values are exact duplicates: each counts as stored but adds no point"
            )
        if dry_run:
            screen.say("Nothing was written (--dry-run)")
            return True
        command = _Command(TabletSender(writes), TabletSender(rewrites), catalog, overwrites, screen, options.last_wins)
        key = repr((options, [plan.source.title for plan in plans]))  # the other files affect names and types
        states = [_state(plan.source, key, state_directory) for plan in plans]
        results = [_Run(command, number, plan, states[number]).run() for number, plan in enumerate(plans)]
        for state in filter(None, states):
            state.remove()
        if len(results) > 1:
            screen.say(f"Total of {len(results)} tables: {sum((result.counts for result in results), Counts())}")
        return not any(result.refused for result in results)


def _plans(sources: Sequence[Source], options: Options, screen: Screen) -> list[Plan]:
    plans = []
    for source in sources:
        try:
            with screen.reading(source, "analysing") as progress:
                plans.append(plan_of(source, options, progress))
        except Unclear as error:
            if len(sources) == 1:
                raise
            if isinstance(error, NoRecords):
                screen.say(f"{source.title}: skipped: {error}")
                continue
            hint = " (--sheet NAME imports one sheet only)" if source.sheet else ""
            raise Unclear(f"{source.title}: {error}{hint}") from None
    if not plans:
        raise NoRecords("No records!")
    return agreed(plans)


def _state(source: Source, key: str, directory: Path | None) -> ImportState | None:
    """Return None if the input cannot be read again, or the state cannot be written."""
    if source.stdin:
        return None
    path = state_path(source.path.with_name(source.file_name), directory)
    return ImportState(path, source.path, key) if os.access(path.parent, os.W_OK) else None


class _Run:
    """The import of one file. Only parts for which the server has given all its final responses are counted."""

    def __init__(self, command: _Command, number: int, plan: Plan, state: ImportState | None) -> None:
        self._command, self._number, self._plan, self._state = command, number, plan, state
        self._say = command.screen.say
        self._progress = Progress() if state is None else state.progress
        self._rejected = RejectedRows(plan.source, plan.layout.head, append=self._progress.refused > 0)
        self._series: set[tuple[str, str]] = set()
        self._saved = time.monotonic()

    def run(self) -> Progress:
        progress, title = self._progress, self._plan.source.title
        if progress.done:
            self._say(f"{title}: already imported before the interruption")
        elif progress.parts:
            self._say(f"{title}: resuming after {progress.rows + progress.refused:,} rows")
        began, before = time.monotonic(), progress.counts.stored
        try:
            if not progress.done:
                self._send_all()
        except Unconfirmed:
            self._say(f"{title}: stopped after {progress.rows + progress.refused:,} of {self._plan.rows:,} rows")
            raise
        finally:
            self._rejected.close()
            if self._state is not None:
                self._state.save()
        self._summarize(time.monotonic() - began, progress.counts.stored - before)
        return progress

    def _convert(self, part: Part) -> Batch:
        command = self._command
        replaced = command.overwrites.replaced(self._number, part.line) if command.last_wins else None
        return converted(self._plan, part, command.catalog, replaced)

    def _send_all(self) -> None:
        with self._command.screen.reading(self._plan.source) as advance:
            done = self._progress.parts
            parts = (part for number, part in enumerate(self._plan.parts(advance)) if number >= done)
            batches = ((batch, batch.tablets) for _, batch in ahead(parts, self._convert))
            for batch, rejections in self._command.sender.send(batches):
                self._count(*self._with_server_types(batch, rejections))
        self._progress.done = True

    def _with_server_types(self, batch: Batch, rejections: list[Rejection]) -> tuple[Batch, list[Rejection]]:
        """Convert and send a part again if the server has other types than the catalog showed."""
        mismatches = [(rejection, kind) for rejection in rejections if (kind := rejection.series_type) is not None]
        if not mismatches:
            return batch, rejections
        for rejection, kind in mismatches:
            tablet = batch.tablets[rejection.tablet]
            self._command.catalog.learn(only_device(tablet), tablet.shape.measurements[rejection.column], kind)
        batch = self._convert(batch.part)
        (result,) = self._command.resender.send([(batch, batch.tablets)])
        return result

    def _count(self, batch: Batch, rejections: list[Rejection]) -> None:
        rejected: dict[tuple[int, int], int] = {}
        for tablet, column, rows, reason, _ in rejections:
            batch.reject(tablet, rows, reason)
            rejected[tablet, column] = rejected.get((tablet, column), 0) + len(rows)
        for number, tablet_sent in enumerate(batch.tablets):
            self._series.update(_stored_series(tablet_sent, number, rejected))
        progress, refused = self._progress, batch.refused
        self._rejected.add(refused)
        progress.add(batch.rows - len(refused), len(refused), batch.counts)
        if self._state is not None and time.monotonic() - self._saved > SAVE_EVERY_S:
            self._state.save()
            self._saved = time.monotonic()

    def _summarize(self, seconds: float, stored_now: int) -> None:
        progress, rejected = self._progress, self._rejected
        if progress.refused:
            self._say(*rejected.first)
            if progress.refused > len(rejected.first):
                self._say(f"... and {progress.refused - len(rejected.first)} more")
            self._say(f"Rows that were not imported are in {rejected.path}, the reasons in {rejected.reasons_path}")
            self._say(f"{progress.rows} of {progress.rows + progress.refused} rows were imported")
        else:
            self._say("Import completely!")
        devices = len({device for device, _ in self._series})
        self._say(
            f"{progress.rows:,} rows: {progress.counts.stored:,} points, {len(self._series):,} series of {devices:,} "
            f"devices, in {seconds:.1f} s ({stored_now / max(seconds, 1e-3):,.0f} points/s)",
            str(progress.counts),
        )


def _stored_series(tablet: Tablet, number: int, rejected: dict[tuple[int, int], int]) -> Iterator[tuple[str, str]]:
    for index, (name, column) in enumerate(zip(tablet.shape.measurements, tablet.columns, strict=True)):
        if (number, index) not in rejected or rejected[number, index] < column.mask().sum():
            yield only_device(tablet), name
