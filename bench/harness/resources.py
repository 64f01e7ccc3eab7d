"""Measures the CPU time, memory, I/O and open files of processes on Linux."""

from __future__ import annotations

import shlex
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

MIB = 1 << 20
MIB_PER_MB = 1e6 / MIB


def cpu_ms(*pids: int) -> float:
    """Return the total user and system time of the processes, including threads that have ended."""
    # The clock id is that of clock_getcpuclockid(3), which Python lacks. /proc/PID/stat only has 10 ms steps.
    return sum(time.clock_gettime_ns(~pid << 3 | 2) for pid in pids) / 1e6


def memory_mb(pid: int, *, peak: bool = False) -> float:
    """Return the resident memory of a process, or its maximum so far."""
    key = "VmHWM:" if peak else "VmRSS:"
    (line,) = (line for line in Path(f"/proc/{pid}/status").read_text().splitlines() if line.startswith(key))
    return int(line.split()[1]) * 1024 / 1e6


def resident_bytes(pid: int) -> int:
    """Return the resident memory of a process, or 0 if it has exited."""
    try:
        return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * 4096
    except OSError, IndexError:
        return 0


def io_bytes(counter: str, *pids: int) -> int:
    """Return the sum of a counter of /proc/PID/io: `rchar` for all reads, `read_bytes` or `write_bytes` for disks."""
    lines = (line for pid in pids for line in Path(f"/proc/{pid}/io").read_text().splitlines())
    return sum(int(line.split()[1]) for line in lines if line.startswith(f"{counter}:"))


def open_files(pid: int) -> int:
    return len(list(Path(f"/proc/{pid}/fd").iterdir()))


@contextmanager
def profiling(command: str | None, pid: int, phase: str) -> Iterator[None]:
    """Run a profiler command, if there is one, during the block. `{pid}` and `{phase}` in it are replaced."""
    if not command:
        yield
        return
    with subprocess.Popen(shlex.split(command.format(pid=pid, phase=phase)), stdout=subprocess.DEVNULL) as profiler:
        try:
            yield
        finally:
            profiler.send_signal(signal.SIGINT)
