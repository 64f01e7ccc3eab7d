"""Fills the blocks between `<!-- figures: NAME -->` and `<!-- end -->` in the pages of the manual."""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import mean

from bench.figures import tables
from bench.figures.results import Results
from bench.figures.tables import Figures, Row

PAGES = ("README.md", "docs/performance.md", "docs/sizing.md")
BLOCK = re.compile(r"(<!-- figures: (\S+) -->\n).*?(<!-- end -->)", re.DOTALL)
HEADLINES_BLOCK = "headlines"
# The part and the tables of each other block
BLOCKS: dict[str, tuple[str, list[Callable[[Figures], list[Row]]]]] = {
    "fleet-queries": ("queries", [tables.fleet_load, tables.fleet_queries]),
    "views": ("views", [tables.views]),
    "alerts": ("alerts", [tables.alerts, tables.alerts_in_a_failure]),
    "meters": ("meters", [tables.meters]),
    "installation": ("installation", [tables.installation]),
    "installation-size": ("installation", [tables.installation_size]),
    "mqtt": ("occasional", [tables.mqtt]),
    "plant": ("plant", [tables.plant_load, tables.plant_queries]),
    "operations": ("plant", [tables.operations]),
    "operations-per-tb": ("plant", [tables.operations_per_tb]),
    "java": ("versus", [tables.java_calls, tables.java_memory]),
    "hold": ("hold", [tables.hold]),
}


def format_cell(cell: str | float | None) -> str:
    """Format a number with two significant digits, or three from 100 on. None is an empty cell."""
    if cell is None or isinstance(cell, str):
        return cell or ""
    if cell == 0 or cell >= 9.95:
        return f"{float(f'{round(cell):.3g}'):,.0f}"
    return f"{cell:#.2g}"


def markdown(rows: list[Row]) -> str:
    heading, *lines = (f"| {' | '.join(map(format_cell, row))} |" for row in rows)
    return "\n".join([heading, "|---" * len(rows[0]) + "|", *lines])


def _duration(ms: float) -> str:
    return f"{format_cell(ms)} ms" if ms < 1_000 else f"{format_cell(ms / 1_000)} s"


def _installation_cores(figures: Figures) -> Row:
    return f"{format_cell(figures['steady']['cores'])} cores", None


def _fleet_product(figures: Figures) -> Row:
    costs = figures["queries"]["product"]
    peer = f"ClickHouse: {_duration(mean(costs['clickhouse_ms']))}" if costs["clickhouse_ms"] else None
    return _duration(mean(costs["ms"])), peer


def _plant_daily_means(figures: Figures) -> Row:
    costs = figures["queries"]["queries"]["fleet_daily"]
    return _duration(costs["ms"]), f"ClickHouse: {_duration(costs['clickhouse_ms'])}"


def _java_call(name: str, figures: Figures) -> Row:
    costs = figures["cpu_ms"]
    return _duration(costs["here"][name]), f"Apache IoTDB {figures['version']}: {_duration(costs['iotdb'][name])}"


HEADLINES: dict[str, tuple[str, Callable[[Figures], Row]]] = {
    "100,000 devices every 10 s: three replicas, two views, six alerts and a dashboard": (
        "installation",
        _installation_cores,
    ),
    "Mean of a product over that fleet's last 105 minutes": ("queries", _fleet_product),
    "Daily means of 1,000 devices, in 2.4 billion points": ("plant", _plant_daily_means),
    "Writing 100 rows of 48 values from Java": ("versus", partial(_java_call, "tablet_100")),
    "Writing 10 such rows": ("versus", partial(_java_call, "tablet_10")),
    "Filtering one hour of a series": ("versus", partial(_java_call, "range_value")),
}


def _headlines(results: Results) -> str:
    rows: list[Row] = [("Workload", "This server", "Peer", "Release")]
    for label, (part, cells) in HEADLINES.items():
        if measurement := results.get(part):
            rows.append((label, *cells(measurement.figures), measurement.release))
        else:
            rows.append((label, "Not measured yet", None, None))
    return markdown(rows)


def block_text(name: str, results: Results) -> str:
    """Return the tables of a block, and a paragraph on their origin."""
    if name == HEADLINES_BLOCK:
        return _headlines(results)
    part, builders = BLOCKS[name]
    command = f"`make figures PARTS={part}`"
    if (measurement := results.get(part)) is None:
        return f"Not measured yet. The command is {command}."
    origin = (
        f"Measured on release {measurement.release} (commit {measurement.commit}), with {measurement.machine}. "
        f"The command is {command}."
    )
    return "\n\n".join([*(markdown(build(measurement.figures)) for build in builders), origin])


def generated_pages(results: Results, root: Path) -> dict[Path, str]:
    """Return the text of each page with these results. Raises LookupError if a table lacks a figure."""

    def filled(block: re.Match[str]) -> str:
        return f"{block[1]}\n{block_text(block[2], results)}\n\n{block[3]}"

    return {root / page: BLOCK.sub(filled, (root / page).read_text(encoding="utf-8")) for page in PAGES}
