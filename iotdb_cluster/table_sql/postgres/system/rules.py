"""The type rules of the reg* types, which are OIDs that convert to and from names, and calls of catalog functions."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from iotdb_cluster.table_sql.errors import unsupported
from iotdb_cluster.table_sql.expressions.arrays import build_array, reserve_copy
from iotdb_cluster.table_sql.expressions.system_access import CALL_PYTHON
from iotdb_cluster.table_sql.expressions.temporal.intervals import parse_interval
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.types import (
    BOOLEAN,
    INDEXED_ELEMENT,
    INTERVAL,
    OBJECT_TYPES,
    OID,
    SQL_TYPES,
    STRING,
    STRING_TYPES,
    Type,
)
from iotdb_cluster.table_sql.expressions.values import NULL, SqlValue, computed_value, constant, widen
from iotdb_cluster.table_sql.postgres.rules import PostgresRules
from iotdb_cluster.table_sql.postgres.type_names import postgres_type
from iotdb_cluster.tables.pg_catalog.object_names import OBJECT_CLASSES


class CatalogRules(PostgresRules):
    """PostgreSQL's type rules, with the conversions that read the catalog."""

    def call(
        self, compute: Callable[..., Any], values: Sequence[SqlValue], returns: Type, *, strict: bool = True
    ) -> SqlValue:
        """Apply a Python function of the catalog and of strings, integers or booleans.

        It runs now if all arguments are constants, and otherwise when DuckDB calls it.
        """
        catalog = self.system.read_catalog()
        if any(value.placeholder for value in values):  # a sample value would not name an object
            return widen(NULL, returns)
        if all(value.is_constant for value in values):
            result = compute(catalog, *(value.constant for value in values))
            return widen(NULL, returns) if result is None else constant(result, returns)
        kinds = tuple(value.type for value in values)

        def evaluate(strings: Sequence[str | None]) -> str | None:
            return None if strict and None in strings else _encode(compute(catalog, *map(_decode, strings, kinds)))

        name = self.system.register((compute, kinds), evaluate)
        arguments = build_array([computed_value(Sql("CAST({} AS VARCHAR)", value), STRING) for value in values], STRING)
        has_strings = any(value.type in STRING_TYPES and not value.is_constant for value in values)
        sql = Sql("{}('{}', {})", CALL_PYTHON, name, reserve_copy(arguments) if has_strings else arguments)
        return computed_value(Sql("CAST({} AS {})", sql, SQL_TYPES[returns]), returns)

    def cast(self, value: SqlValue, target: Type) -> SqlValue:
        source = value.type
        if source is None or source == target or (value.placeholder and source in STRING_TYPES):
            return super().cast(value, target)
        if target is INTERVAL and source in STRING_TYPES and not value.is_constant:
            return self.call(_interval_text, [value], INTERVAL)
        if target in OBJECT_TYPES and source in STRING_TYPES:
            return self.call(OBJECT_CLASSES[postgres_type(target).name].parse, [value], target)
        if source in OBJECT_TYPES and target in STRING_TYPES:
            return self.cast(self.call(OBJECT_CLASSES[postgres_type(source).name].format, [value], STRING), target)
        if target in OBJECT_TYPES:
            return replace(self.cast(value, OID), type=target)
        return super().cast(replace(value, type=OID) if source in OBJECT_TYPES else value, target)

    def comparable(self, left: SqlValue, right: SqlValue, context: str) -> tuple[SqlValue, SqlValue]:
        first, second = (replace(side, type=OID) if side.type in OBJECT_TYPES else side for side in (left, right))
        return super().comparable(first, second, context)

    def output(self, value: SqlValue) -> SqlValue:
        if value.type is INDEXED_ELEMENT:
            raise unsupported("a record in the result")
        return self.cast(value, STRING) if value.type in OBJECT_TYPES else super().output(value)


def _interval_text(_catalog: object, text: str) -> str:
    """Rewrite an interval in a form to which DuckDB gives the same meaning."""
    return "{} months {} days {} microseconds".format(*parse_interval(text))


def _decode(text: str | None, kind: Type) -> str | int | None:
    return text if text is None or kind in STRING_TYPES else text == "true" if kind is BOOLEAN else int(text)


def _encode(result: Any) -> str | None:
    """Return a result in the form that DuckDB casts to its type."""
    if isinstance(result, tuple):
        return "[" + ",".join('"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"' for text in result) + "]"
    return None if result is None else str(result)
