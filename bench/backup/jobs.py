"""Runs, measures and interrupts the jobs of a cluster's first node."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any

from bench.harness.processes import Processes
from bench.harness.resources import cpu_ms, memory_mb
from bench.harness.thrift import RequestFailed
from iotdb_cluster.cli.client.admin_client import send_admin_request

POLL_S, TIMEOUT_S = 0.2, 3_600  # nodetool polls as often


def send(cluster: Processes, command: str, **arguments: Any) -> dict[str, Any]:
    response = send_admin_request(
        "127.0.0.1", cluster.member(1).nodetool_port, {"command": command, **arguments}, TIMEOUT_S
    )
    if problem := response.get("error") or response.get("failure"):
        raise RequestFailed(f"{response.get('name', command)}: {problem}")
    return response


def _states(cluster: Processes, command: str, arguments: dict[str, Any], poll_s: float) -> Iterator[dict[str, Any]]:
    state = send(cluster, command, **arguments)
    while not state["ended"]:
        time.sleep(poll_s)
        yield (state := send(cluster, "job"))


def run(cluster: Processes, command: str, **arguments: Any) -> dict[str, Any]:
    """Return a job's result with the CPU time of all nodes, and the peak memory of any at half time and at the end."""
    pids, peaks = cluster.pids, []
    before = cpu_ms(*pids)
    for state in _states(cluster, command, arguments, POLL_S):
        peaks.append(max(memory_mb(pid, peak=True) for pid in pids))
        result = state["result"]
    return result | {
        "cpu_s": (cpu_ms(*pids) - before) / 1000,
        "halfway_mb": peaks[len(peaks) // 2],
        "peak_mb": peaks[-1],
    }


def kill_during(cluster: Processes, phase: str, command: str, **arguments: Any) -> bool:
    """Kill and restart the node after a fifth of a phase of a job. Return False if the job ended before that."""
    for state in _states(cluster, command, arguments, 0.02 if command == "restore" else 0):
        if state["phase"] == phase and 5 * state["done"] >= state["total"] and not state["ended"]:
            cluster.kill(1)
            cluster.launch(1)
            cluster.wait()
            return True
    return False
