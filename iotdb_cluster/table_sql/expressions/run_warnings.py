"""Lets a running query warn about the values that it meets."""

from __future__ import annotations

from iotdb_cluster.table_sql.expressions.tree import COORDINATOR, VOLATILE, EngineFunction, Literal, Sql

ADD_WARNING = EngineFunction("add_warning", COORDINATOR | VOLATILE)


def warning_if(test: Sql, text: str) -> Sql:
    """Return a condition that is always true, and adds a warning to the query if a row passes the test."""
    return Sql("(CASE WHEN {} THEN {}({}) ELSE true END)", test, ADD_WARNING, Literal(text))
