"""What measuring a server needs: waiting until it is idle, and the types of figures and wrong results."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

from bench.harness.resources import cpu_ms

Figures = dict[str, Any]
IDLE_CORES, IDLE_WINDOW_S, SETTLE_S_MAX = 0.1, 0.5, 300
ACCOUNTING_DELAY_S = 0.01  # until the kernel has counted the time of threads that were still running


class WrongResult(Exception):
    """A result differs from the expected one."""


def settle(pids: Sequence[int], windows: int) -> float:
    """Wait until the processes have been idle for that many windows. Return their idle CPU use in ms per second."""
    rates: list[float] = []
    while len(rates) < windows or max(rates[-windows:]) > 1_000 * IDLE_CORES + min(*rates, 100 * len(pids)):
        if len(rates) * IDLE_WINDOW_S > SETTLE_S_MAX:
            raise TimeoutError(f"the server is still busy after {SETTLE_S_MAX} s")
        before = cpu_ms(*pids)
        time.sleep(IDLE_WINDOW_S)
        rates.append((cpu_ms(*pids) - before) / IDLE_WINDOW_S)
    return min(rates)
