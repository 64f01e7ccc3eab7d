"""The published tables. Each function turns the figures of one run into rows, of which the first has the headings."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import geometric_mean
from typing import Any

type Figures = dict[str, Any]
type Row = Sequence[str | float | None]

FLEET_QUERIES = {
    "device_now": "One device's newest row",
    "device_hour": "One device's last hour",
    "site_now": "A site's latest values",
    "site_hour": "A site's last hour, by minute",
    "alarms": "Devices above a limit in the last 5 minutes",
    "silent": "Count of silent devices",
    "fleet_recent": "Means of the last 15 minutes, by site",
    "fleet_chart": "Means of all devices for every 5 minutes",
    "top_ten": "Ten highest sums",
    "product": "Mean of a product, by site",
    "while_on": "Mean while another field is high, by site",
    "spread": "Standard deviation, by site",
}
VIEW_PHASES = {
    "alone": "Ingest alone",
    "hourly": "With an hourly view",
    "hourly_late": "With an hourly view and late rows",
    "daily": "With a daily view",
    "daily_late": "With a daily view and late rows",
}
METER_STEPS = {
    "utc_days": "Daily means by site, in UTC",
    "local_days": "Daily means by site, in Europe/Berlin",
    "first_fill": "First fill of a view of each meter's local days",
    "late_meter": "One meter sends a late row for each day, and the view is refreshed",
    "deleted_meter": "One meter is deleted, and the view is refreshed",
}
PERIODS = {
    "steady": "Undisturbed",
    "backup": "A backup runs",
    "killed_leader": "The leader is killed and restarted",
    "recovery": "Recovery",
    "end": "Undisturbed again",
}
MESSAGE_FORMATS = {
    "by_rule": "JSON through a rule",
    "lines": "Line protocol",
    "tree_json": "Apache IoTDB's JSON",
    "etcd": "A put into etcd",
}
PLANT_QUERIES = {
    "first_rows": "A few rows, as the first query",
    "device_day": "One device's last day",
    "device_daily": "One device's daily means",
    "device_newest": "One device's newest 100 rows",
    "site_daily": "One site's daily sums",
    "newest": "Latest value of each device",
    "last_day": "Last day's mean by site",
    "count": "Row count and time range",
    "top_ten": "Ten highest sums",
    "fleet_daily": "Daily means of all devices",
    "rare": "Count of rare values",
}
OPERATIONS = {
    "backup": "First backup",
    "restore": "Restore of the dropped table",
    "grow": "Growing from one node to three",
    "outage": "A node returns, and has missed a day",
    "restart": "Restart of all nodes",
    "idle": "An idle minute",
}
JAVA_WRITES = {
    "tablet_100": "Write a tablet of 100 rows",
    "tablet_10": "Write a tablet of 10 rows",
    "record": "Write one row",
    "records": "Write one row for each of 50 devices",
}
JAVA_QUERIES = {
    "point": "One point",
    "range": "An hour of two series",
    "range_value": "An hour's values above a limit",
    "aggregate": "An hour's count and maximum",
    "group_by": "An hour's means by minute",
    "last": "Latest values of a device",
    "newest_rows": "The 20 rows before a time",
    "by_device": "An hour's mean for each of 50 devices",
}


def _compared(costs: dict[str, tuple[float, float | None]], mean_label: str = "Geometric mean") -> list[Row]:
    """Return a row with each cost, the peer's and their ratio, and then one with the mean ratio."""
    ratios = {label: own / peer for label, (own, peer) in costs.items() if peer}
    rows = [(label, *pair, ratios.get(label)) for label, pair in costs.items()]
    return [*rows, (f"**{mean_label}**", None, None, geometric_mean(ratios.values()) if ratios else None)]


def _selected(figures: Figures, title: str, labels: dict[str, str], **headings: str) -> list[Row]:
    """Return a row for each key of `labels`, with a column for each key of `headings`."""
    rows = [(label, *(figures[name][key] for key in headings)) for name, label in labels.items()]
    return [(title, *headings.values()), *rows]


def fleet_load(figures: Figures) -> list[Row]:
    return [
        ("Loading and compaction, CPU µs per row", "Bytes per point", "Peak memory, MB"),
        (figures["us_per_row"], figures["bytes_per_point"], figures["peak_mb"]),
    ]


def fleet_queries(figures: Figures) -> list[Row]:
    def compared_run(run: int) -> list[Row]:
        pairs = {}
        for name, label in FLEET_QUERIES.items():
            costs = figures["queries"][name]
            pairs[label] = costs["ms"][run], costs["clickhouse_ms"][run] if costs["clickhouse_ms"] else None
        return _compared(pairs)

    rows = [(*first, *second[1:]) for first, second in zip(compared_run(0), compared_run(1), strict=True)]
    return [("CPU ms", "First run", "ClickHouse", "Ratio", "Second run", "ClickHouse", "Ratio"), *rows]


def views(figures: Figures) -> list[Row]:
    return _selected(
        figures,
        "Workload",
        VIEW_PHASES,
        cores="Cores",
        lag_s="Largest lag of the view, s",
        slowest_s="Slowest write, s",
        peak_mb="Peak memory so far, MB",
    )


def _single_row(figures: Figures, headings: dict[str, str]) -> list[Row]:
    return [tuple(headings.values()), tuple(figures[key] for key in headings)]


def alerts(figures: Figures) -> list[Row]:
    columns = {
        "cores_alone": "Cores for ingest alone",
        "cores": "With the alerts",
        "open_episodes": "Open episodes",
        "history_s": "Evaluating the history, CPU s",
    }
    return _single_row(figures, columns)


def alerts_in_a_failure(figures: Figures) -> list[Row]:
    columns = {
        "failed_devices": "Devices that fail at once",
        "messages": "Messages",
        "delay_s": "Longest delay of a message, s",
        "peak_mb": "Peak memory, MB",
    }
    return _single_row({**figures, "messages": str(figures["messages"])}, columns)  # a count has no decimals


def meters(figures: Figures) -> list[Row]:
    return [("Step", "CPU ms"), *((label, figures[name]) for name, label in METER_STEPS.items())]


def installation(figures: Figures) -> list[Row]:
    return _selected(
        figures,
        "Period",
        PERIODS,
        cores="Cores of all nodes",
        memory_mb="Memory of the largest node, MB",
        lag_s="Largest lag of a view, s",
        panel_ms="Median panel, ms",
        slowest_s="Slowest write, s",
    )


def installation_size(figures: Figures) -> list[Row]:
    cores, memory_mb = (max(figures[period][key] for period in PERIODS) for key in ("cores", "memory_mb"))
    return [
        ("100,000 devices", "Measured"),
        ("Cores of all nodes, undisturbed", figures["steady"]["cores"]),
        ("Cores of all nodes, in the busiest period", cores),
        ("Memory of the largest node, MB", memory_mb),
        ("Bytes of data files per point and replica, before the partition's final merge", figures["bytes_per_point"]),
    ]


def mqtt(figures: Figures) -> list[Row]:
    rows: list[Row] = [("Message", "Per second", "CPU ms per message", "Cores", "Median latency, ms", "p99, ms")]
    for rate in figures["rates"]:
        for name, label in MESSAGE_FORMATS.items():
            cpu_ms, *latencies_ms = (figures[key][f"{name}, {rate}"] for key in ("cpu_ms", "median_ms", "p99_ms"))
            rows.append((label, rate, cpu_ms, rate * cpu_ms / 1_000, *latencies_ms))
    return rows


def plant_load(figures: Figures) -> list[Row]:
    load = figures["load"]
    return [
        ("Loading and compaction, CPU ns per point", "Bytes per point", "Size, GB", "Peak memory, MB"),
        (load["ns_per_point"], load["bytes_per_point"], _table_gb(figures), load["peak_mb"]),
    ]


def _table_gb(figures: Figures) -> float:
    return float(figures["load"]["points"] * figures["load"]["bytes_per_point"] / 1e9)


def plant_queries(figures: Figures) -> list[Row]:
    costs = figures["queries"]["queries"]
    pairs = {label: (costs[name]["ms"], costs[name].get("clickhouse_ms")) for name, label in PLANT_QUERIES.items()}
    return [("CPU ms", "This server", "ClickHouse", "Ratio"), *_compared(pairs)]


def operations(figures: Figures) -> list[Row]:
    return _selected(figures["operations"]["steps"], "Operation", OPERATIONS, cpu_s="CPU s")


def operations_per_tb(figures: Figures) -> list[Row]:
    factor = 1_000 / _table_gb(figures)
    steps = figures["operations"]["steps"]
    rows = [(OPERATIONS[name], factor * steps[name]["cpu_s"] / 3_600, factor) for name in ("backup", "restore")]
    return [("Operation", "Estimated CPU hours for 1 TB", "Times the measured size"), *rows]


def java_calls(figures: Figures) -> list[Row]:
    rows: list[Row] = [("CPU ms per call", "This server", f"IoTDB {figures['version']}", "Ratio")]
    costs = figures["cpu_ms"]
    for kind, calls in ("writes", JAVA_WRITES), ("queries", JAVA_QUERIES):
        pairs = {label: (costs["here"][name], costs["iotdb"][name]) for name, label in calls.items()}
        rows += _compared(pairs, f"Geometric mean of {kind}")
    return rows


def java_memory(figures: Figures) -> list[Row]:
    peaks_mb = figures["peak_mb"]
    return [
        ("Server", "Peak memory, GB"),
        ("This server", peaks_mb["here"] / 1_000),
        ("IoTDB, with a heap of 6 GB", peaks_mb["iotdb"] / 1_000),
    ]


def hold(figures: Figures) -> list[Row]:
    rows: list[Row] = [("Query with HOLD", "CPU ms", "Compared with", "CPU ms", "Ratio")]
    for name, label, baseline in (
        ("daily means", "Daily means of all signals", "`lead` and an overlap join in DuckDB"),
        ("last day", "One signal's last day", "A plain `avg` on this server"),
    ):
        own_ms, baseline_ms = figures["cpu_ms"][name]
        rows.append((label, own_ms, baseline, baseline_ms, own_ms / baseline_ms))
    return rows
