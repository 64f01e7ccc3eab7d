"""The parts of the benchmark harness that tests use to run clusters of real processes."""

from bench.harness.processes import KEYS, OFFSETS_BEFORE_REUSE, ROOT, Processes, free_offset, release, run_tool
from bench.harness.report import finish_run

__all__ = ["KEYS", "OFFSETS_BEFORE_REUSE", "ROOT", "Processes", "finish_run", "free_offset", "release", "run_tool"]
