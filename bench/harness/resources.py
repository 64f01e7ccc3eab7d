"""The CPU time and memory that other processes have used (Linux)."""

from __future__ import annotations

import time
from pathlib import Path


def cpu_ms(*pids: int) -> float:
    """Return the total user and system time of the processes, including threads that have ended."""
    # The clock id is that of clock_getcpuclockid(3), which Python lacks. /proc/PID/stat only has 10 ms steps.
    return sum(time.clock_gettime_ns(~pid << 3 | 2) for pid in pids) / 1e6


def memory_mb(pid: int, *, peak: bool = False) -> float:
    """Return the resident memory of a process, or its maximum so far."""
    key = "VmHWM:" if peak else "VmRSS:"
    (line,) = (line for line in Path(f"/proc/{pid}/status").read_text().splitlines() if line.startswith(key))
    return int(line.split()[1]) * 1024 / 1e6
