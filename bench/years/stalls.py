"""Measures how long the event loop of a node leaves a request unanswered."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from bench.years.installation import Cost, Installation
from iotdb_cluster.common import nodetool

PROBE_PAUSE_S = 0.005


def _loop_cpu_ms(pid: int) -> float:
    """Return the CPU time of a node's main thread, which runs its event loop."""
    return int(Path(f"/proc/{pid}/task/{pid}/schedstat").read_text().split()[0]) / 1e6


def longest_stall(installation: Installation, work: Callable[[], object]) -> Cost:
    """Probe node 1 during some work. Return the most CPU time of its loop during one probe, and the longest probe."""
    pid = installation.processes.pids[0]
    has_ended = threading.Event()

    def probe() -> Cost:
        longest = Cost(0.0, 0.0)
        while True:
            began = time.monotonic()
            before_ms = _loop_cpu_ms(pid)
            installation.nodetool(nodetool.GetHealth())
            elapsed_ms = 1_000 * (time.monotonic() - began)
            longest = Cost(max(longest.cpu_ms, _loop_cpu_ms(pid) - before_ms), max(longest.elapsed_ms, elapsed_ms))
            if has_ended.wait(PROBE_PAUSE_S):
                return longest

    with ThreadPoolExecutor(1) as pool:
        probing = pool.submit(probe)
        try:
            work()
        finally:
            has_ended.set()
        return probing.result()
