"""Describes the unexpected failures of a node's background tasks for `iotdb doctor`."""

from __future__ import annotations

from collections.abc import Iterator

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.findings import PROBLEM_MS, REPORTED_MS, Finding
from iotdb_cluster.common.wording import count_of, rounded_duration

TASKS_SHOWN_MAX = 10
_REMEDY = "it is retried; correct the cause in the node's log, or report it as a bug; see docs/monitoring.md"


def failed_task_findings(node: NodeContext) -> Iterator[Finding]:
    """Yield a finding for each task that has failed lately, the latest first."""
    now_ms = node.world.clock.monotonic_ms()
    recent = [item for item in reversed(node.tasks.failures.items()) if now_ms - item[1].last_ms < REPORTED_MS]
    for name, failures in recent[:TASKS_SHOWN_MAX]:
        age_ms = now_ms - failures.last_ms
        history = f"{count_of(failures.count, 'failures')}, the last {rounded_duration(age_ms)} ago"
        yield Finding(age_ms < PROBLEM_MS, f"the task '{name}' has failed: {history}: {failures.reason}", _REMEDY)
    if others := recent[TASKS_SHOWN_MAX:]:
        yield Finding.advice(f"{count_of(len(others), 'more tasks')} failed", "the node's log names them")
