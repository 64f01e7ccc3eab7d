"""Writes the right side of an ASOF JOIN with a dated reference table."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.table_sql.expressions.types import FLOATS
from iotdb_cluster.table_sql.plan.scans import ScanPlan


def _key_order(scan: ScanPlan) -> str:
    partition = f"PARTITION BY {', '.join(scan.tags)} " if scan.tags else ""
    return f"{partition}ORDER BY {scan.time}"


def filled_versions(rows: str, scan: ScanPlan, used: Collection[str]) -> str:
    """Return the rows of a scan, in which each `used` field has its latest value. NaN ends a number."""
    columns = []
    for name in (name for name in scan.fields if name in used):
        latest = name if scan.has_periods else f"last_value({name} IGNORE NULLS) OVER earlier"
        is_float = scan.columns[name].type in FLOATS
        columns.append(
            f"CASE WHEN NOT isnan({latest}) THEN {latest} END AS {name}" if is_float else f"{latest} AS {name}"
        )
    window = f"WINDOW earlier AS ({_key_order(scan)} ROWS UNBOUNDED PRECEDING)"
    return f"(SELECT * REPLACE ({', '.join(columns)}) FROM {rows} {window})" if columns else rows


def hashed_versions(rows: str, scan: ScanPlan, comparisons: Sequence[tuple[str, str, str]]) -> str:
    """Return the right side and the condition of a plain join that equals a backward ASOF JOIN on all tags."""
    ((time, symbol, since),) = (each for each in comparisons if each[1] != "=")
    last = f"{scan.name}_last"
    following = f"lead({since}) OVER ({_key_order(scan)})" + " - 1" * (symbol == ">=")
    if scan.has_periods:
        following = scan.period_end if symbol == ">=" else f"nullif({scan.period_end}, {INT64_MAX}) + 1"
    tests = [*map(" ".join, comparisons), f"{time} <= {last}"]
    if not scan.tags:  # DuckDB hashes only by an equality
        tests.append(f"({time} IS NULL) = ({since} IS NULL)")
    return f"(SELECT *, coalesce({following}, {INT64_MAX}) AS {last} FROM {rows}) ON {' AND '.join(tests)}"
