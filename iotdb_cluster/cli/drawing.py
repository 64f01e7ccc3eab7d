"""Draws progress bars and full screens. They need control sequences, so only the text in them is filtered."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from typing import Any, TextIO

from rich.console import Console, ConsoleOptions, RenderableType
from rich.progress import Progress, ProgressColumn, TextColumn
from rich.segment import Segment

from iotdb_cluster.common.terminal import filtered, printable, unfiltered


class TerminalConsole(Console):
    """A console that reads no markup in the text that it draws, and escapes its control characters."""

    def __init__(self, stream: TextIO) -> None:
        super().__init__(file=unfiltered(stream), markup=False, emoji=False, highlight=False)

    def render(self, renderable: RenderableType, options: ConsoleOptions | None = None) -> Iterable[Segment]:
        for segment in super().render(renderable, options):
            yield segment if segment.control else Segment(printable(segment.text, keep="\n"), segment.style)


@contextmanager
def progress_bars(*columns: ProgressColumn, **options: Any) -> Iterator[Progress]:
    """Show a bar for each task on standard error, with these columns after its description."""
    progress = Progress(
        TextColumn("{task.description}", markup=False),
        *columns,
        console=TerminalConsole(sys.stderr),
        redirect_stdout=sys.stdout.isatty(),
        **options,
    )
    # To print above the bars, rich replaces the standard streams with its own, which obey colors and links.
    with progress, redirect_stdout(filtered(sys.stdout)), redirect_stderr(filtered(sys.stderr)):
        yield progress
