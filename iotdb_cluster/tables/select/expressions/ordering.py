"""Sort keys."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from iotdb_cluster.tables.select.expressions.types import Type
from iotdb_cluster.tables.select.expressions.values import SqlValue, comparison_key


class OrderTerm(NamedTuple):
    """A sort key."""

    sql: str
    type: Type
    descending: bool = False
    nulls_first: bool = False


def ascending(value: SqlValue) -> OrderTerm:
    return OrderTerm(value.sql, value.type)


def order_by(keys: Sequence[OrderTerm]) -> str:
    typed = [key for key in keys if key.type is not None]  # DuckDB refuses a bare NULL
    terms = [
        comparison_key(key.sql, key.type) + " DESC" * key.descending + " NULLS FIRST" * key.nulls_first for key in typed
    ]
    return " ORDER BY " + ", ".join(terms) if terms else ""
