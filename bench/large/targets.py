"""The targets. Functions take figures by table and part, and yield only the targets whose figures were measured."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from statistics import geometric_mean

from bench.harness.measuring import Figures
from bench.harness.nodes import NODE_MEMORY_MB

Target = tuple[str, float, float]  # name, measured figure, limit
QUERY_MEAN_MAX = 0.5  # times ClickHouse
QUERY_RATIO_MAX = 1.5
QUERY_ALLOWANCE_MS = 50
SUMMARY_QUERIES = ("top_ten", "fleet_daily")  # of plant
SUMMARY_RATIO_MAX = 0.1
PART_FACTORS = {"queries": 1, "fields": 1, "zones": 2, "writing": 2, "tree": 2}
PARTS_WITH_MEAN = ("queries", "writing", "tree")
PEAK_MB_MAX = 700
BASELINE_RATIOS_MAX = {("load", "ns_per_point"): 1.15, ("load", "bytes_per_point"): 1.15, ("view", "us_per_row"): 0.2}
LAST_DAY_QUERIES = ("device_day", "device_newest", "last_day")
NOISE_FACTOR = 1.1  # between two runs, for figures that must stay the same
NOISE_MS = 5
HALVING_RATIO_MAX = 3
STEP_BACKUPS_MAX = {"restore": 4, "grow": 10, "outage": 4, "update_cell": 0.3, "delete_device": 15, "backup_again": 1.5}
OUTAGE_WRITTEN_MAX = 0.15  # times the table
CONSTANT_STEPS = ("outage", "update_cell", "restart", "idle")  # whose cost must not follow the history
STEP_GROWTH_MAX = 1.3
UNDO_RATIO_MAX = 2


def read_figures(file: str) -> dict[str, Figures]:
    """Return the figures in the saved output of one or more runs. A later run of a part replaces an earlier one."""
    tables: dict[str, Figures] = {}
    for line in Path(file).read_text().splitlines():
        if line.startswith('{"target": "bench-large"'):
            for table, parts in json.loads(line)["tables"].items():
                tables.setdefault(table, {}).update(parts)
    if not tables:
        raise ValueError(f"{file} has no figures of this benchmark")
    return tables


def query_targets(tables: dict[str, Figures]) -> Iterator[Target]:
    for part, factor in PART_FACTORS.items():
        ratios = []
        for table, parts in tables.items():
            for query, costs in parts.get(part, {}).get("queries", {}).items():
                if not (peer_ms := costs.get("clickhouse_ms")):
                    continue
                name, _, zone = query.partition(" ")
                limit_ms = QUERY_RATIO_MAX * peer_ms + QUERY_ALLOWANCE_MS
                if table == "plant" and name in SUMMARY_QUERIES:
                    limit_ms = SUMMARY_RATIO_MAX * peer_ms
                yield f"{table} {part} {query}, ms", costs["ms"], factor * limit_ms
                if not zone:
                    ratios.append(costs["ms"] / peer_ms)
        if ratios and part in PARTS_WITH_MEAN:
            yield f"{part} / ClickHouse, geometric mean", geometric_mean(ratios), factor * QUERY_MEAN_MAX


def memory_targets(tables: dict[str, Figures]) -> Iterator[Target]:
    for table, parts in tables.items():
        if peaks := [figures["peak_mb"] for figures in parts.values() if "peak_mb" in figures]:
            yield f"{table} peak memory, MB", max(peaks), PEAK_MB_MAX


def baseline_targets(tables: dict[str, Figures], baseline: dict[str, Figures]) -> Iterator[Target]:
    """Compare loading and the view with release 0.6.0."""
    for table, parts in tables.items():
        for (part, key), ratio_max in BASELINE_RATIOS_MAX.items():
            if part in parts and (earlier := baseline.get(table, {}).get(part)):
                yield f"{table} {part} {key} / baseline", parts[part][key] / earlier[key], ratio_max


def growth_targets(tables: dict[str, Figures], shorter: dict[str, Figures]) -> Iterator[Target]:
    """Compare queries and memory with a run on a shorter history."""
    for table, parts in tables.items():
        for part in ("load", "queries"):
            if part not in parts or not (earlier := shorter.get(table, {}).get(part)):
                continue
            figures = parts[part]
            label = f"{table} {figures['days']} days,"
            yield f"{label} {part} memory, MB", figures["peak_mb"], NOISE_FACTOR * earlier["peak_mb"]
            for query, costs in figures.get("queries", {}).items():
                if query in earlier["queries"]:
                    earlier_ms = earlier["queries"][query]["ms"]
                    limit_ms = earlier_ms * figures["days"] / earlier["days"]
                    if query in LAST_DAY_QUERIES:
                        limit_ms = NOISE_FACTOR * earlier_ms + NOISE_MS
                    yield f"{label} {query}, ms", costs["ms"], limit_ms


def operation_targets(tables: dict[str, Figures], shorter: dict[str, Figures]) -> Iterator[Target]:
    """Compare the steps of `operations` with the first backup, and with a run on a shorter history."""
    for table, parts in tables.items():
        earlier = shorter.get(table, {}).get("operations", {}).get("steps", {})
        for step, costs in parts.get("operations", {}).get("steps", {}).items():
            if step in STEP_BACKUPS_MAX:
                yield f"{table} {step}, backups", costs["backups"], STEP_BACKUPS_MAX[step]
            if step == "outage":
                yield f"{table} outage, written / table", costs["written"], OUTAGE_WRITTEN_MAX
            if step in CONSTANT_STEPS and step in earlier:
                yield f"{table} {step} / shorter history", costs["cpu_s"] / earlier[step]["cpu_s"], STEP_GROWTH_MAX


def undo_targets(tables: dict[str, Figures], baseline: dict[str, Figures]) -> Iterator[Target]:
    """Compare the statements with release 0.8.0, and the undo of a delete with the load of its rows."""
    for table, parts in tables.items():
        figures = parts.get("undo", {})
        costs = {step: costs["cpu_s"] for step, costs in figures.get("steps", {}).items()}
        if costs and (earlier := baseline.get(table, {}).get("undo", {}).get("steps")):
            yield f"{table} delete, s", costs["delete"], UNDO_RATIO_MAX * earlier["delete"]["cpu_s"] + 1
            yield f"{table} corrections, s", costs["corrections"], UNDO_RATIO_MAX * earlier["corrections"]["cpu_s"]
        if "undo_drop" in costs:
            yield f"{table} undo of a drop, s", max(costs["undo_drop"], figures["steps"]["undo_drop"]["wall_s"]), 1
            yield f"{table} peak memory of undo, MB", figures["undo_peak_mb"], NODE_MEMORY_MB
        if "load_cpu_s" in figures:
            yield f"{table} undo of a delete / load", costs["undo_delete"] / figures["load_cpu_s"], UNDO_RATIO_MAX


def sweep_targets(sweep: Figures) -> Iterator[Target]:
    for query, (ratio, table) in sweep.get("worst", {}).items():
        yield f"halving: {query} at {table}", ratio, HALVING_RATIO_MAX
