"""The targets of the benchmark, as upper limits of counts and of ratios within one run."""

from __future__ import annotations

from collections.abc import Iterator

from bench.harness.measuring import Figures
from bench.years.builder import NODE_MEMORY_MIB

# The name, the figure and its limit. A figure without a limit is only reported.
Target = tuple[str, float, float | None]


def _ratio(part: Figures, figure: str, side: str = "old", base: str = "young") -> float:
    return part[side][figure] / part[base][figure]


def _erasure(part: Figures) -> Iterator[Target]:
    figures = part["old"]
    yield "other files rewritten", figures["other_files_rewritten"], 0
    yield "files that still hold the value", figures["holding_files_left"], 0
    yield "bytes of the next backup, to the first", figures["next_backup_bytes"] / figures["first_backup_bytes"], None


def _stalls(part: Figures) -> Iterator[Target]:
    names = ("first_backup", "next_backup", "checkpoint")
    longest_ms = {age: max(figures[f"{name}_stall_ms"] for name in names) for age, figures in part.items()}
    yield "longest, old to young", longest_ms["old"] / longest_ms["young"], 3
    # The probes often miss a young node's short stalls of one kind, so these ratios vary too much for a target.
    for name in names:
        yield f"{name}, old to young", _ratio(part, f"{name}_stall_ms"), None


def _memory(part: Figures) -> Iterator[Target]:
    yield "after a start, old to young", _ratio(part, "resident_mib"), 1.3
    yield "peak in a backup, MiB", part["old"]["backup_peak_mib"], NODE_MEMORY_MIB


def _increment(part: Figures) -> Iterator[Target]:
    yield "CPU time, old to young", _ratio(part, "next_backup_cpu_ms"), 5
    yield "bytes, old to young", _ratio(part, "next_backup_bytes"), None


def _restart(part: Figures) -> Iterator[Target]:
    yield "CPU time, restarted to running", _ratio(part, "cpu_ms", "restarted", "running"), 2
    yield "duration, restarted to running", _ratio(part, "elapsed_ms", "restarted", "running"), 2
    yield "CPU time, first ever to running", _ratio(part, "cpu_ms", "first_ever", "running"), None


def _latest(part: Figures) -> Iterator[Target]:
    for table in ("shared", "files"):
        retired = f"{table}_retired"
        yield f"{table}, retired to without", _ratio(part, "latest_cpu_ms", retired, table), 2
        yield f"{table}, the same in the first run", _ratio(part, "latest_first_cpu_ms", retired, table), 3
    for query in ("latest", "limit", "time_range"):
        yield f"{query}, shared_retired to young", _ratio(part, f"{query}_cpu_ms", "shared_retired"), None


def _scenario(part: Figures) -> Iterator[Target]:
    for step, figures in part.items():
        yield f"{step}, elections", figures["elections"], figures["needed_elections"]
        yield f"{step}, peak MiB", figures["peak_mib"], NODE_MEMORY_MIB


TARGETS = {
    "delete": _erasure,
    "drop_column": _erasure,
    "stalls": _stalls,
    "increment": _increment,
    "memory": _memory,
    "restart": _restart,
    "latest": _latest,
    "scenario": _scenario,
}
