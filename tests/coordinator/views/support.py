"""A table of meters and its hourly view, on a simulated cluster."""

from collections.abc import Iterable
from typing import Any

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.tables.information_schema import SYSTEM_TABLES
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

HOUR = 3_600_000
DAY, WEEK = 24 * HOUR, 168 * HOUR
HOURLY_QUERY = "SELECT date_bin(1h, time) AS time, meter, avg(kw) AS kw FROM meters GROUP BY 1, 2"
CREATE_HOURLY = f"CREATE MATERIALIZED VIEW hourly AS {HOURLY_QUERY}"


def create_meters(trial: Trial) -> SqlSession:
    sql = SqlSession(trial)
    sql("CREATE DATABASE plant")
    sql("CREATE TABLE meters (meter TAG, model ATTRIBUTE, kw DOUBLE, note STRING)")
    return sql


def create_user(trial: Trial, name: str, *grants: str) -> SqlSession:
    for statement in (f"CREATE USER {name} 'secret-123456'", *(f"GRANT {grant} TO USER {name}" for grant in grants)):
        SqlSession(trial)(statement)
    return SqlSession(trial, user=name)


def insert(sql: SqlSession, rows: Iterable[tuple[int, str, float]]) -> None:
    sql(f"INSERT INTO meters (time, meter, kw) VALUES {', '.join(map(repr, rows))}")


def stored(sql: SqlSession, view: str = "hourly") -> list[tuple[Any, ...]]:
    return sql(f"SELECT * FROM {view} ORDER BY 1, 2")


def refreshed(sql: SqlSession, view: str = "hourly") -> list[tuple[Any, ...]]:
    sql(f"REFRESH MATERIALIZED VIEW {view}")
    return stored(sql, view)


def refuses(sql: SqlSession, statement: str, reason: str) -> None:
    with pytest.raises(CallerError, match=reason):
        sql(statement)


def status(sql: SqlSession) -> dict[str, Any]:
    """Return the only row of SHOW MATERIALIZED VIEWS, by column."""
    (row,) = sql("SHOW MATERIALIZED VIEWS FROM plant")
    return dict(zip(SYSTEM_TABLES["materialized_views"].by_name, row, strict=True))


def metric(trial: Trial, name: str) -> float:
    """Return the value of a metric of the only view."""
    metrics = trial.nodes[trial.leader(0)].metrics()
    ((_, value),) = next(item.samples for item in metrics if item.name == f"rollup_{name}")
    return value


def advance_clocks(trial: Trial, duration_ms: int) -> None:
    for node in trial.simulation.nodes.values():
        node.clock.jump(duration_ms)


def start_of_next_hour(trial: Trial) -> int:
    """Advance the clocks to half past the next hour, and return the start of that hour."""
    now = trial.nodes[1].context.world.clock.wall_ms()
    advance_clocks(trial, HOUR - now % HOUR + HOUR // 2)
    return now - now % HOUR + HOUR
