"""Sort keys."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from iotdb_cluster.table_sql.expressions.tree import EMPTY, Sql, joined
from iotdb_cluster.table_sql.expressions.types import Type
from iotdb_cluster.table_sql.expressions.values import SqlValue, comparison_key


class OrderTerm(NamedTuple):
    """A sort key."""

    sql: Sql
    type: Type
    descending: bool = False
    nulls_first: bool = False

    @property
    def name(self) -> str:
        """The name of the column if the key is one, and otherwise an empty string."""
        return self.sql.name


def ascending(value: SqlValue) -> OrderTerm:
    return OrderTerm(value.sql, value.type)


def order_by(keys: Sequence[OrderTerm]) -> Sql:
    typed = [key for key in keys if key.type is not None]  # DuckDB refuses a bare NULL
    terms = [
        comparison_key(key.sql, key.type) + " DESC" * key.descending + " NULLS FIRST" * key.nulls_first for key in typed
    ]
    return " ORDER BY " + joined(terms) if terms else EMPTY
