"""A table of meters on a simulated edge, for tests that compare it with the center's copy."""

from collections.abc import Iterable
from typing import Any

from tests.support.linked_clusters import LinkedClusters, ScriptedCluster

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS


def create_meters(edge: ScriptedCluster, suffix: str = "") -> None:
    edge(f"CREATE TABLE meters (meter TAG, kw DOUBLE, state INT32) {suffix}")


def insert(edge: ScriptedCluster, times: Iterable[int], kw: float = 1.0, meters: str = "ab") -> None:
    values = ", ".join(f"({time}, '{meter}', {kw})" for time in times for meter in meters)
    edge(f"INSERT INTO meters (time, meter, kw) VALUES {values}")


def edge_rows(pair: LinkedClusters, columns: str = "kw, state", table: str = "meters") -> list[tuple[Any, ...]]:
    return pair.edge(f"SELECT time, meter, {columns} FROM {table} ORDER BY 1, 2")


def center_rows(
    pair: LinkedClusters, columns: str = "kw, state", table: str = "meters", site: str = "north"
) -> list[tuple[Any, ...]]:
    return pair.center(f"SELECT time, meter, {columns} FROM {table} WHERE site = '{site}' ORDER BY 1, 2")


def assert_equal(pair: LinkedClusters, count: int, columns: str = "kw, state", table: str = "meters") -> None:
    """Flush the link, and assert that both ends have the same `count` rows."""
    pair.flush()
    rows = edge_rows(pair, columns, table)
    assert len(rows) == count
    assert center_rows(pair, columns, table) == rows


def link_status(edge: ScriptedCluster, table: str = "meters") -> dict[str, Any]:
    (record,) = (record for record in edge.records("SHOW LINKS") if record["table_name"] == table)
    return record


def verify(pair: LinkedClusters, condition: str = "") -> dict[str, tuple[Any, ...]]:
    """Return the result, and the compared, repaired, surplus and kept rows of each table."""
    return {row[0]: row[1:6] for row in pair.edge(f"VERIFY LINK center {condition}")}
