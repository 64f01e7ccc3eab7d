"""Lets a running query warn about the values that it meets, or refuse them."""

from __future__ import annotations

from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.table_sql.expressions.tree import COORDINATOR, VOLATILE, EngineFunction, Literal, Sql

ADD_WARNING = EngineFunction("add_warning", COORDINATOR | VOLATILE)
_FAIL = EngineFunction("error", COORDINATOR | VOLATILE)  # unlike `failure`, it does not move into a fragment


def warning_if(test: Sql, text: WarningText) -> Sql:
    """Return a condition that is always true, and adds a warning to the query if a row passes the test."""
    return Sql("(CASE WHEN {} THEN {}({}) ELSE true END)", test, ADD_WARNING, Literal(text))


def failure_unless_null(text: Sql, before: str, after: str) -> Sql:
    """Return a condition that is true if a text is null, and otherwise fails the query with a message around it."""
    template = "(CASE WHEN {text} IS NOT NULL THEN {}({} || {text} || {}) ELSE true END)"
    return Sql(template, text, _FAIL, Literal(f"iotdb: {before}"), Literal(after))
