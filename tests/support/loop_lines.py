"""Counts how often each line of the server runs in one turn of a simulated event loop."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import CodeType, FrameType
from typing import Any
from unittest.mock import patch

import iotdb_cluster
from tests.simulator.loop import VirtualLoop

SERVER = str(Path(iotdb_cluster.__file__).parent)
SIMULATION = f"{SERVER}/simulation"


@contextmanager
def most_runs_per_turn() -> Iterator[Counter[str]]:
    """Yield the highest count of each line, by "function:line", as the block runs. Workers do not count."""
    highest = Counter[str]()
    current = Counter[tuple[CodeType, int]]()
    run_later = VirtualLoop.run_later

    def count_line(frame: FrameType, event: str, _: Any) -> Any:
        if event == "line":
            current[frame.f_code, frame.f_lineno] += 1
        return count_line

    def enter(frame: FrameType, *_: Any) -> Any:
        if frame.f_code.co_qualname == "VirtualLoop._run_once":
            end_turn()
        file = frame.f_code.co_filename
        return count_line if file.startswith(SERVER) and not file.startswith(SIMULATION) else None

    def end_turn() -> None:
        for (code, line), count in current.items():
            name = f"{code.co_filename.removeprefix(SERVER)} {code.co_qualname}:{line}"
            highest[name] = max(highest[name], count)
        current.clear()

    def run_untraced(loop: VirtualLoop, work: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        def untraced() -> Any:
            with _tracing(None):
                return work(*arguments)

        return run_later(loop, untraced, **options)

    with patch.object(VirtualLoop, "run_later", run_untraced), _tracing(enter):
        yield highest


@contextmanager
def _tracing(function: Callable[..., Any] | None) -> Iterator[None]:
    previous = sys.gettrace()
    sys.settrace(function)
    try:
        yield
    finally:
        sys.settrace(previous)
