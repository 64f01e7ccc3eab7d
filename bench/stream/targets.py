"""The targets of the benchmark, as upper limits of ratios within one run or to a baseline."""

from __future__ import annotations

from collections.abc import Iterator
from statistics import geometric_mean

from bench.harness.measuring import Figures

LAG_S_MAX = 60
GROWTH_MAX = 1.1


def targets(parts: Figures, baseline: Figures) -> Iterator[tuple[str, float, float]]:
    """Yield the name, the figure and the limit of each target that the measured parts have."""
    for phase, figures in (views := parts.get("views", {})).items():
        if phase != "alone":
            yield f"{phase}: CPU time, to ingest alone", figures["cores"] / views["alone"]["cores"], 2.5
            yield f"{phase}: largest lag, s", figures["lag_s"], LAG_S_MAX

    if meters := parts.get("meters"):
        yield "late_meter, to first_fill", meters["late_meter"] / meters["first_fill"], 0.05
        yield "deleted_meter, to first_fill", meters["deleted_meter"] / meters["first_fill"], 0.1
        yield "local_days, to utc_days", meters["local_days"] / meters["utc_days"], 1.5

    queries = parts.get("queries", {}).get("queries", {})
    if compared := {name: costs for name, costs in queries.items() if costs["clickhouse_ms"]}:
        pairs = (pair for costs in compared.values() for pair in zip(costs["ms"], costs["clickhouse_ms"], strict=True))
        yield "queries: geometric mean, to ClickHouse", geometric_mean(ours / peer for ours, peer in pairs), 0.7
        for name, costs in compared.items():
            yield f"{name}: second run, ms", costs["ms"][1], 1.5 * costs["clickhouse_ms"][1] + 50

    if alerts := parts.get("alerts"):
        yield "alerts: CPU time, to ingest alone", alerts["cores"] / alerts["cores_alone"], 2
        yield "alerts: messages after a tenth has failed", alerts["messages"], 20
        yield "alerts: longest delay of a message, s", alerts["delay_s"], 30

    if backups := parts.get("backups"):
        yield "backups: CPU time, to ingest alone", backups["cores"] / backups["cores_alone"], 1.25
        yield "backups: rows that a restore lacks, s", backups["lost_s"], backups["interval_s"]

    if periods := parts.get("installation"):
        earlier_mb = max(periods[name]["memory_mb"] for name in ("steady", "backup", "killed_leader"))
        yield "installation: lag at the end, s", periods["end"]["lag_s"], max(LAG_S_MAX, periods["steady"]["lag_s"])
        yield "installation: memory at the end, to earlier", periods["end"]["memory_mb"] / earlier_mb, GROWTH_MAX
        yield "installation: queries cancelled for memory", periods["cancelled_queries"], 0

    if "queries" in parts and "queries" in baseline:
        for name in ("us_per_row", "bytes_per_point"):
            yield f"load: {name}", parts["queries"][name], GROWTH_MAX * baseline["queries"][name]
    if views and "views" in baseline:
        peaks_mb = [max(phase["peak_mb"] for phase in run["views"].values()) for run in (parts, baseline)]
        yield "ingest alone, to the baseline", views["alone"]["cores"] / baseline["views"]["alone"]["cores"], GROWTH_MAX
        yield "peak memory, to the baseline", peaks_mb[0] / peaks_mb[1], GROWTH_MAX
