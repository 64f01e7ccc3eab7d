"""Distinguishes a hung process from one that is busy or still starting."""

from __future__ import annotations

import os
from pathlib import Path

CHECK_INTERVAL_MS = 500
BUSY_CPU_SHARE = 0.1  # of a core; responding to probes on other threads takes less
BUSY_TIMEOUTS = 15  # a serving process may work for this many timeouts without responding


class Watchdog:
    """Decides when a supervised process is hung.

    It counts checks instead of reading a clock, so that suspending the whole machine does not look like a hang.
    """

    def __init__(self, timeout_ms: int) -> None:
        self._timeout_ms = timeout_ms
        self.silent_ms = 0  # since the process's event loop last responded
        self._inactive_ms = 0  # the part of that time in which the process did no work

    def responded(self) -> None:
        self.silent_ms = self._inactive_ms = 0

    def is_hung(self, *, is_working: bool, is_serving: bool) -> bool:
        """Record one check and return whether the process is hung.

        Replaying the log can take any time, so a starting process only has to keep working.
        """
        self.silent_ms += CHECK_INTERVAL_MS
        if not is_working:
            self._inactive_ms += CHECK_INTERVAL_MS
        elif not is_serving:
            self._inactive_ms = 0
        is_spinning = is_serving and self.silent_ms > BUSY_TIMEOUTS * self._timeout_ms
        return is_spinning or self._inactive_ms > max(self._timeout_ms, CHECK_INTERVAL_MS)


class ProcessActivity:
    """Samples a process's CPU time and scheduler state, once per watchdog check."""

    def __init__(self, pid: int) -> None:
        self._stat = Path(f"/proc/{pid}/stat")
        self._cpu_ms = 0.0

    def is_working(self) -> bool:
        """Return whether the process computes, or waits for a core or the disk. True if that is unknown."""
        try:
            fields = self._stat.read_bytes().rpartition(b")")[2].split()
        except OSError:
            return True
        state, ticks = fields[0], int(fields[11]) + int(fields[12])
        previous_ms, self._cpu_ms = self._cpu_ms, 1000 * ticks / os.sysconf("SC_CLK_TCK")
        return state in (b"R", b"D") or self._cpu_ms - previous_ms >= BUSY_CPU_SHARE * CHECK_INTERVAL_MS
