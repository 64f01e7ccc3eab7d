"""Shows the progress of a long job on a node: as a bar on a terminal, otherwise as periodic lines."""

from __future__ import annotations

import sys
import time
from collections import deque
from contextlib import ExitStack
from typing import Self

import click
from rich.progress import (
    BarColumn,
    DownloadColumn,
    MofNCompleteColumn,
    Progress,
    TaskProgressColumn,
    TimeRemainingColumn,
    TransferSpeedColumn,
)

from iotdb_cluster.cli.drawing import TerminalConsole, progress_bars
from iotdb_cluster.common.nodetool import JobProgress
from iotdb_cluster.common.wording import format_size, rounded_duration

LINE_INTERVAL_S = 3.0  # if the output is not a terminal
RATE_PERIOD_S = 120.0  # the time remaining is estimated from this much of the past


def progress_display(*, quiet: bool) -> _BarDisplay | _LineDisplay:
    """Return a display whose `show` method prints a job's state to standard error, or nothing if `quiet`."""
    return _BarDisplay() if TerminalConsole(sys.stderr).is_terminal and not quiet else _LineDisplay(quiet=quiet)


class _LineDisplay:
    """Prints a progress line when a job's phase changes, and every few seconds within a phase."""

    def __init__(self, quiet: bool) -> None:
        self._quiet = quiet
        self._last = ("", 0.0)
        self._samples: dict[str, deque[JobProgress]] = {}  # by phase, because those of a restore alternate

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None: ...

    def show(self, state: JobProgress) -> None:
        phase, now = state.phase, time.monotonic()
        if not self._quiet and (phase != self._last[0] or now - self._last[1] >= LINE_INTERVAL_S):
            self._last = (phase, now)
            done, total, unit = state.done, state.total, state.unit
            amount = f"{format_size(done)} of {format_size(total)}" if unit == "bytes" else f"{done} of {total} {unit}"
            click.echo(f"{phase}: {amount}{self._time_remaining(state)}", err=True)

    def _time_remaining(self, state: JobProgress) -> str:
        """Record the progress, and return the end of its line: an estimate from the recent rate, if there is one."""
        samples = self._samples.setdefault(state.phase, deque())
        if samples and state.done < samples[-1].done:
            samples.clear()
        if not samples or state.done > samples[-1].done:
            samples.append(state)
        while len(samples) > 1 and samples[-1].seconds - samples[1].seconds >= RATE_PERIOD_S:
            samples.popleft()
        if not samples[0].done < state.done < state.total:
            return ""
        seconds = (state.total - state.done) * (state.seconds - samples[0].seconds) / (state.done - samples[0].done)
        return f", about {rounded_duration(1000 * max(seconds, LINE_INTERVAL_S))} remaining"


class _BarDisplay:
    """Draws one progress bar for each phase of a job."""

    def __init__(self) -> None:
        self._shown = ExitStack()
        self._progress: Progress | None = None
        self._phase = ""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._shown.close()

    def show(self, state: JobProgress) -> None:
        if state.phase != self._phase:
            self._shown.close()
            self._phase = state.phase
            amount = (DownloadColumn(), TransferSpeedColumn()) if state.unit == "bytes" else (MofNCompleteColumn(),)
            columns = BarColumn(), TaskProgressColumn(), *amount, TimeRemainingColumn()
            self._progress = self._shown.enter_context(progress_bars(*columns, speed_estimate_period=RATE_PERIOD_S))
            self._progress.add_task(self._phase)
        if self._progress is not None:
            self._progress.update(self._progress.task_ids[0], total=max(1, state.total), completed=state.done)
