"""The casts of json and jsonb."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import cache
from typing import Any

from iotdb_cluster.table_sql.expressions.types import BOOLEAN, JSON, JSON_TYPES, JSONB, STRING, STRING_TYPES, Type
from iotdb_cluster.table_sql.expressions.values import SqlValue, constant
from iotdb_cluster.table_sql.postgres.casts import is_number
from iotdb_cluster.table_sql.postgres.json import documents
from iotdb_cluster.table_sql.postgres.numerics import from_text
from iotdb_cluster.table_sql.postgres.system.rules import CatalogRules
from iotdb_cluster.tables.errors import semantic_error


@cache  # equal calls must get equal SQL; the keys are module-level functions
def _as_catalog_function(function: Callable[..., Any]) -> Callable[..., Any]:
    def compute(_catalog: object, *arguments: object) -> Any:
        try:
            return function(*arguments)
        except RecursionError:
            raise semantic_error("this JSON document is too deeply nested") from None

    return compute


class JsonRules(CatalogRules):
    """PostgreSQL's type rules, with the conversions of JSON."""

    def apply(
        self, function: Callable[..., Any], returns: Type, *arguments: SqlValue | str, strict: bool = True
    ) -> SqlValue:
        """Apply a Python function to JSON texts, strings and integers."""
        values = [constant(each, STRING) if isinstance(each, str) else each for each in arguments]
        values = [replace(value, type=STRING) if value.type in JSON_TYPES else value for value in values]
        return self.call(_as_catalog_function(function), values, returns, strict=strict)

    def cast(self, value: SqlValue, target: Type) -> SqlValue:
        source = value.type
        if source == target or (value.placeholder and source in STRING_TYPES):
            return super().cast(value, target)
        if target in JSON_TYPES and source in (*STRING_TYPES, *JSON_TYPES):
            return self.apply(documents.validate if target is JSON else documents.normalize, target, value)
        if source in JSON_TYPES and target in STRING_TYPES:
            return self.cast(replace(value, type=STRING), target)
        if source is JSONB and target is BOOLEAN:
            return self.cast(self.apply(documents.require_kind, STRING, value, "boolean"), target)
        if source is JSONB and is_number(target):
            return self.cast(from_text(self.apply(documents.require_kind, STRING, value, "number").sql), target)
        return super().cast(value, target)
