"""Shows the progress of a long job on a node: as a bar on a terminal, otherwise as periodic lines."""

from __future__ import annotations

import time
from typing import Self

import click
from rich.console import Console
from rich.progress import (
    BarColumn,
    DownloadColumn,
    MofNCompleteColumn,
    Progress,
    TaskProgressColumn,
    TextColumn,
    TimeRemainingColumn,
    TransferSpeedColumn,
)

from iotdb_cluster.common.nodetool import JobProgress
from iotdb_cluster.common.wording import format_size

LINE_INTERVAL_S = 3.0  # if the output is not a terminal


def progress_display(*, quiet: bool) -> _BarDisplay | _LineDisplay:
    """Return a display whose `show` method prints a job's state to standard error, or nothing if `quiet`."""
    console = Console(stderr=True)
    return _BarDisplay(console) if console.is_terminal and not quiet else _LineDisplay(quiet=quiet)


class _LineDisplay:
    """Prints a progress line when a job's phase changes, and every few seconds within a phase."""

    def __init__(self, quiet: bool) -> None:
        self._quiet = quiet
        self._last = ("", 0.0)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None: ...

    def show(self, state: JobProgress) -> None:
        phase, now = state.phase, time.monotonic()
        if not self._quiet and (phase != self._last[0] or now - self._last[1] >= LINE_INTERVAL_S):
            self._last = (phase, now)
            done, total, unit = state.done, state.total, state.unit
            amount = f"{format_size(done)} of {format_size(total)}" if unit == "bytes" else f"{done} of {total} {unit}"
            click.echo(f"{phase}: {amount}", err=True)


class _BarDisplay:
    """Draws one progress bar for each phase of a job."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self._progress: Progress | None = None
        self._phase = ""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._progress is not None:
            self._progress.stop()

    def show(self, state: JobProgress) -> None:
        if state.phase != self._phase:
            if self._progress is not None:
                self._progress.stop()
            self._phase = state.phase
            amount = (DownloadColumn(), TransferSpeedColumn()) if state.unit == "bytes" else (MofNCompleteColumn(),)
            columns = (
                TextColumn("{task.description}"),
                BarColumn(),
                TaskProgressColumn(),
                *amount,
                TimeRemainingColumn(),
            )
            self._progress = Progress(*columns, console=self._console)
            self._progress.start()
            self._progress.add_task(self._phase)
        if self._progress is not None:
            self._progress.update(self._progress.task_ids[0], total=max(1, state.total), completed=state.done)
