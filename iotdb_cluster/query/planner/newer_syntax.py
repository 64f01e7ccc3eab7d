"""Selects `QueryOptions.for_newer_syntax` for the statements that the oldest grammar cannot express."""

from __future__ import annotations

from dataclasses import replace
from functools import cache

from iotdb_cluster.dialects import Dialect
from iotdb_cluster.query.functions.registry import LEGACY_FUNCTIONS, aggregate_of
from iotdb_cluster.sql.ast.expressions import Between, Call, Expression, IsNull, Match, Path, children_of
from iotdb_cluster.sql.ast.queries import Query


def dialect_for(query: Query, dialect: Dialect) -> Dialect:
    """Return the dialect with the query options that apply to this statement."""
    return _variant(dialect) if dialect.query.for_newer_syntax is not None and _is_newer(query) else dialect


@cache  # dialects are cache keys, and are compared by identity
def _variant(dialect: Dialect) -> Dialect:
    return replace(dialect, query=dialect.query.for_newer_syntax or dialect.query)


def _is_newer(query: Query) -> bool:
    if query.into or query.fill is not None or any("**" in prefix for prefix in query.from_):
        return True
    nodes = [item.expression for item in query.items]
    computed = [node for node in nodes if children_of(node) and aggregate_of(node) is None]
    if computed and (any(item.alias for item in query.items) or not all(map(_is_legacy_call, computed))):
        return True
    return any(map(_has_newer_node, nodes if query.where is None else [*nodes, query.where]))


def _is_legacy_call(node: Expression) -> bool:
    return isinstance(node, Call) and all(isinstance(argument, Path) for argument in node.arguments)


def _has_newer_node(node: Expression) -> bool:
    match node:
        case Path(text):
            return "**" in text
        case Call(name) if name.upper() not in LEGACY_FUNCTIONS:
            return True
        case IsNull() | Between() | Match(negated=True):
            return True
    return any(map(_has_newer_node, children_of(node)))
