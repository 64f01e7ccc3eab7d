"""Describes a node's overdue maintenance jobs for `iotdb doctor`."""

from __future__ import annotations

from collections.abc import Iterator

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.findings import Finding
from iotdb_cluster.common.wording import count_of, rounded_duration
from iotdb_cluster.tables.display import DisplayNames

_MANUAL = "see docs/monitoring.md, Maintenance jobs"


def overdue_job_findings(node: NodeContext) -> Iterator[Finding]:
    """Yield one problem for each overdue job. A single cause often delays many tables, so only one is named."""
    for name, (delay, *others) in node.runner.overdue().items():
        subject = DisplayNames(node.meta.state.tables.all_tables()).of(delay.subject)
        summary = f"the maintenance job {name} is overdue"
        if subject:
            summary += f" for {subject}" + (f" and {count_of(len(others), 'others')}" if others else "")

        duration = rounded_duration(delay.duration_ms)
        if delay.error:
            remedy = f"correct that cause, and the job continues by itself; {_MANUAL}"
            yield Finding.problem(f"{summary}: it has kept failing for {duration}: {delay.error}", remedy)
        else:
            remedy = f"check the node's disks and load, and restart it if they are normal; {_MANUAL}"
            yield Finding.problem(f"{summary}: it has made no progress for {duration}", remedy)
