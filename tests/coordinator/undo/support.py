"""A table of meters on a simulated cluster, and mistakes whose numbers a test can undo."""

import re
from typing import Any

from iotdb_cluster.cluster.transport.messages import MERGE, CompactionRequest
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

WEEK = 7 * 86_400_000
READINGS = [
    (week * WEEK + minute * 60_000, meter, None if minute == 1 else week + minute / 8, None if minute % 2 else "ok")
    for week in range(3)
    for minute in range(4)
    for meter in "abc"
]


def literal(value: object) -> str:
    return "NULL" if value is None else repr(value)


def insert(sql: SqlSession, rows: list[tuple[Any, ...]], columns: str = "time, meter, kw, note") -> None:
    values = ", ".join(f"({', '.join(map(literal, row))})" for row in rows)
    sql(f"INSERT INTO meters ({columns}) VALUES {values}")


def create_meters(trial: Trial) -> SqlSession:
    """Create a table with three weeks in files, and some newer values for the same rows in memory."""
    sql = SqlSession(trial)
    sql("CREATE DATABASE plant")
    sql("CREATE TABLE meters (meter TAG, model ATTRIBUTE, kw DOUBLE, note STRING)")
    insert(sql, [(time, meter, None if kw is None else -1.0, note) for time, meter, kw, note in READINGS])
    insert(sql, READINGS[:20])
    sql("FLUSH")
    insert(sql, READINGS[20:])
    sql("UPDATE meters SET model = concat('model ', meter) WHERE meter <> 'c'")
    sql("PURGE UNDO")
    return sql


def readings(sql: SqlSession) -> list[tuple[Any, ...]]:
    return sql("SELECT time, meter, kw, note FROM meters ORDER BY time, meter")


def everything(sql: SqlSession) -> list[tuple[Any, ...]]:
    return sql("SELECT * FROM meters ORDER BY time, meter")


def slip(sql: SqlSession, statement: str) -> int:
    """Execute a destructive statement, and return the number that its response names."""
    match = re.search(r"UNDO (\d+)", sql.undo_note(statement))
    assert match is not None
    return int(match[1])


def _shown(sql: SqlSession) -> dict[int, dict[str, Any]]:
    names = ("time", "user", "statement", "kept_bytes", "until", "state", "detail", "database", "rows")
    return {number: dict(zip(names, cells, strict=True)) for number, *cells in sql("SHOW UNDO")}


def listed(sql: SqlSession) -> dict[int, dict[str, Any]]:
    """Return the rows of SHOW UNDO by number, without the statements that are final."""
    return {number: row for number, row in _shown(sql).items() if row["state"] != "ENDED"}


def ended(sql: SqlSession) -> dict[int, str]:
    """Return the reason of each final statement that SHOW UNDO lists."""
    return {number: row["detail"] for number, row in _shown(sql).items() if row["state"] == "ENDED"}


def tree_session(trial: Trial, node: int = 1) -> SqlSession:
    return SqlSession(trial, node, tables=False)


def kept_files(trial: Trial, node: int) -> list[str]:
    return [path for path, _ in trial.disk(node).files("/data") if "/undo/" in path]


def compact_everything(trial: Trial) -> None:
    """Flush and rewrite all files, as FULL MERGE would, but leave the log as it is."""
    for node in trial.built():
        trial.run(node.context.send(node.context.id, MERGE, CompactionRequest(True), 1_000))
    trial.poll(lambda: not any(node.maintenance.compaction.tasks() for node in trial.built()))
    trial.simulation.run_until(3_000)
