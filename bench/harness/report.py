"""The output format of all benchmarks: text tables, then one line of JSON."""

from __future__ import annotations

import json
import os
import platform
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from bench.harness.processes import ROOT
from iotdb_cluster import __version__

LABEL_WIDTH, CELL_WIDTH = 48, 16


def _format_cell(cell: str | float | None) -> str:
    if cell is None:
        return "-"
    if isinstance(cell, str):
        return cell
    return f"{cell:,.0f}" if cell >= 100 else f"{cell:.3g}"


def print_heading(title: str, *columns: str) -> None:
    print()
    print_row(title, *columns)


def print_row(label: str, *cells: str | float | None, missed: bool = False, note: str = "") -> None:
    """Print a row of a table. A cell of None was not measured."""
    if len(label) > LABEL_WIDTH:
        label += "\n" + " " * LABEL_WIDTH
    columns = "".join(f" {_format_cell(cell):>{CELL_WIDTH - 1}}" for cell in cells)
    print(f"{label:{LABEL_WIDTH}}{columns}{'  MISSED' if missed else ''}  {note}".rstrip(), flush=True)


def _git(*arguments: str) -> str:
    return subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, text=True, check=False).stdout.strip()


def has_uncommitted_code() -> bool:
    """Return whether the server or a benchmark differs from the current commit."""
    paths = "iotdb_cluster", "bench", ":!bench/figures", ":!*.md"
    return bool(_git("--no-optional-locks", "status", "--porcelain", "--", *paths))


def _commit() -> str:
    return (_git("rev-parse", "--short", "HEAD") or "unknown") + ("-dirty" if has_uncommitted_code() else "")


def _machine() -> str:
    model = re.search(r"^model name\s*: (.+)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    processor = re.sub(r"\((R|TM)\)", "", model[1]) if model else platform.machine()
    return f"{len(os.sched_getaffinity(0))} cores ({processor}) and Python {platform.python_version()}"


def print_result(target: str, began: float, figures: Mapping[str, Any]) -> int:
    """Print the final line of JSON, and return the exit code: 0 if `figures["ok"]`, otherwise 1.

    `began` is the `time.monotonic()` at the start of the run. `figures` can override the common fields.
    """
    common = {
        "release": __version__,
        "commit": _commit(),
        "machine": _machine(),
        "arguments": sys.argv[1:],
        "load": round(os.getloadavg()[0], 1),
        "seconds": round(time.monotonic() - began, 1),
    }
    print(json.dumps({"target": target, "ok": figures["ok"], **common, **figures}), flush=True)
    return 0 if figures["ok"] else 1


def finish_run(target: str, directory: Path, figures: dict[str, Any], *, seed: int, began: float, keep: bool) -> int:
    """Print the result and return the exit code. Delete the run's directory, unless the run failed or `keep` is set."""
    if keep or not figures["ok"]:
        print(f"data and logs are kept in {directory}", file=sys.stderr)
    else:
        shutil.rmtree(directory)
    return print_result(target, began, figures | {"seed": seed})
