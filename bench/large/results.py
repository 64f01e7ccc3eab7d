"""Compares all columns of a result with ClickHouse's."""

from __future__ import annotations

import msgspec

from bench.harness.comparison import difference
from bench.harness.tablet_clients import Columns
from bench.harness.thrift import RequestFailed
from bench.large.clickhouse import ClickHouse

SITE_LEVEL = 2
DEVICE_LEVEL = 3


def _levels(paths: list[str], level: int) -> list[str]:
    return [path.split(".")[level] for path in paths]


def tree_columns(name: str, run: int, content: bytes) -> Columns:
    """Rearrange the response to a tree query into the columns of the table query with the same name."""
    result = msgspec.json.decode(content)
    if not result.get("values"):
        raise RequestFailed(content[:300].decode(errors="replace"))
    times = result["timestamps"]
    first, *others = columns = result["values"]
    match name:
        case "first_rows":
            return [times, _levels(first, SITE_LEVEL), _levels(first, DEVICE_LEVEL), *others, [1] * len(times)]
        case "newest" | "top_ten":
            return [_levels(first, DEVICE_LEVEL), others[0]]
        case "last_day":
            return [_levels(result["expressions"], SITE_LEVEL), [mean for (mean,) in columns]]
        case "count":
            return [first, others[0], [count + run for count in others[1]]]
        case "rare":
            return [[sum(others[0])]]
    return [times, *columns]


def difference_from_peer(name: str, columns: Columns, peer: ClickHouse, peer_sql: str) -> str:
    """Describe the first cell that is wrong, or return an empty string."""
    expected, _ = peer.query(peer_sql)
    problem = difference(columns, expected, ordered=name in ("device_newest", "top_ten"))
    if not problem or not columns or (len(columns[0]), len(columns)) != expected.shape:
        return problem
    if name == "first_rows":  # any stored rows are right
        keys = ", ".join(map(str, zip(*columns[:3], strict=True)))
        stored, _ = peer.query(f"SELECT *, 1 FROM t WHERE (time, site, device) IN ({keys})")
        return difference(columns, stored, ordered=False)
    if name == "top_ten":  # devices can have equal sums
        sums, _ = peer.query(peer_sql.replace("FROM t", f"FROM t WHERE device IN {tuple(columns[0])}"))
        return difference(columns[1:], expected.select([1]), ordered=True) or difference(columns, sums, ordered=False)
    return problem
