"""The targets of the history benchmark, which apply to its default sizes."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import product
from statistics import geometric_mean
from typing import Any, NamedTuple

from bench.history.analytics import QUERIES as ANALYTIC_QUERIES
from bench.history.meters import QUERIES
from bench.history.reports import REPORTS

Parts = dict[str, dict[str, Any]]  # figures by part
HISTORY_RATIOS = {
    "newest_rows": 3,
    "rare_events": 4,
    "top10": 0.2,
    "fleet_daily": 1.5,
    "site_daily": 0.25,
    "expression": 1.5,
    "filtered": 1.5,
}
ANALYTICS_RATIOS = {"wide": 1.5, "rows": 4, "all": 0.9}
VARIANT_RATIO = 2
GROWTH_QUERIES, GROWTH_RATIO = ("latest", "newest_rows", "meter_day"), 1.5
SCALED_QUERIES, BUSIEST_NODE_RATIO = ("expression", "filtered"), 0.4
SCALED_REPORTS = ("daily_energy", "increase", "weighted_mean")
BUSIEST_NODE_REPORT_RATIO = 0.45
REPORT_SUFFIXES = {"table": "", "postgres": " (PostgreSQL)"}  # of a report's name in the figures, by dialect
PEAK_MB = 600
CORRECTIONS_PEAK_MB = 1_074  # 1 GiB
CORRECTIONS_MS = {"remove_spikes": 5_000, "recalibrate_meter": 2_000}
RELEASED_BYTES_PER_POINT, SIZE_RATIO = {"history": 0.991, "analytics": 0.367}, 1.15  # measured at 742e3cc2


class Target(NamedTuple):
    name: str
    value: float
    limit: float


def group_means(queries: dict[str, dict[str, float]]) -> dict[str, dict[str, float]]:
    """Return the geometric means of those groups of analytic queries that were measured in full."""
    groups: dict[str, list[str]] = {}
    for name, query in ANALYTIC_QUERIES.items():
        groups.setdefault(query.group, []).append(name)
    return {
        group: {key: round(geometric_mean(queries[name][key] for name in names), 2) for key in ("ms", "duckdb_ms")}
        for group, names in (groups | {"all": list(ANALYTIC_QUERIES)}).items()
        if set(names) <= set(queries)
    }


def _cost(parts: Parts, part: str, query: str, key: str = "ms") -> float | None:
    return parts.get(part, {}).get("queries", {}).get(query, {}).get(key)


def targets(parts: Parts, baseline: Parts) -> Iterator[Target]:
    """Yield the targets for which all figures were measured."""
    ratios = []
    for name in QUERIES:
        cost = _cost(parts, "history", name)
        if name in HISTORY_RATIOS:
            ratios.append((f"{name} / DuckDB", cost, _cost(parts, "history", name, "duckdb_ms"), HISTORY_RATIOS[name]))
        else:
            ratios.append((f"{name} / baseline", cost, _cost(baseline, "history", name), 1))
        ratios.append((f"{name}: tree / table", _cost(parts, "tree", name), cost, VARIANT_RATIO))
        ratios.append((f"{name}: untidy / tidy", _cost(parts, "untidy", name), cost, VARIANT_RATIO))
        if name in GROWTH_QUERIES:
            ratios.append((f"{name}: long / short history", cost, _cost(parts, "short", name), GROWTH_RATIO))
        if name in SCALED_QUERIES:
            busiest = _cost(parts, "nodes", name, "busiest_ms")
            ratios.append((f"{name}: busiest / single node", busiest, cost, BUSIEST_NODE_RATIO))
    for (report_name, report), suffix in product(REPORTS.items(), REPORT_SUFFIXES.values()):
        name = report_name + suffix
        cost = _cost(parts, "history", name)
        ratios.append((f"{name} / DuckDB", cost, _cost(parts, "history", name, "duckdb_ms"), report.ratio_max))
        if report_name in SCALED_REPORTS:
            busiest = _cost(parts, "nodes", name, "busiest_ms")
            ratios.append((f"{name}: busiest / single node", busiest, cost, BUSIEST_NODE_REPORT_RATIO))
    for group, limit in ANALYTICS_RATIOS.items():
        means = parts.get("analytics", {}).get("means", {}).get(group, {})
        ratios.append((f"analytics, {group} / DuckDB", means.get("ms"), means.get("duckdb_ms"), limit))
    for part, released in RELEASED_BYTES_PER_POINT.items():
        before = baseline.get(part, {}).get("bytes_per_point", released)
        ratios.append((f"{part}: file size / baseline", parts.get(part, {}).get("bytes_per_point"), before, SIZE_RATIO))
    for name, numerator, denominator, limit in ratios:
        if numerator and denominator:
            yield Target(name, numerator / denominator, limit)
    for part, figures in parts.items():
        if spills := [costs["spills"] for costs in figures.get("queries", {}).values() if "spills" in costs]:
            yield Target(f"{part}: reports that spilled", sum(map(bool, spills)), 0)
        if "peak_mb" in figures and not part.endswith("questdb"):
            yield Target(
                f"{part}: peak memory, MB",
                figures["peak_mb"],
                CORRECTIONS_PEAK_MB if part == "corrections" else PEAK_MB,
            )
        for name, limit in CORRECTIONS_MS.items() if "statements" in figures else ():
            yield Target(f"{name}: CPU ms", figures["statements"][name]["ms"], limit)
