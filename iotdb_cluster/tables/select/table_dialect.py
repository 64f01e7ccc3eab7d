"""The dialect of table sessions."""

from __future__ import annotations

from functools import partial

from sqlglot import exp

from iotdb_cluster.tables.select.dialects import SqlDialect
from iotdb_cluster.tables.select.expressions import COMMON_NODES, SqlCompiler
from iotdb_cluster.tables.select.functions import FUNCTION_ALIASES, FUNCTIONS
from iotdb_cluster.tables.select.literals import split_statement
from iotdb_cluster.tables.select.operators import regex_search
from iotdb_cluster.tables.select.parser import operands
from iotdb_cluster.tables.select.rules import TypeRules
from iotdb_cluster.tables.select.values import SqlValue


def _label(node: exp.Expr) -> str | None:
    inner = operands(node, exp.Paren)[0]
    return inner.name if isinstance(inner, exp.Column) else None


def _mod(compiler: SqlCompiler, node: exp.Anonymous) -> SqlValue:
    return compiler.rules.arithmetic("%", *compiler.arguments(node, 2))


def _search(symbol: str, _rules: TypeRules, value: SqlValue, pattern: SqlValue) -> SqlValue:
    return regex_search(symbol, value, pattern)


TABLE_DIALECT = SqlDialect(
    split=split_statement,
    rules=TypeRules,
    nodes={
        **COMMON_NODES,
    },
    operators={
        **{symbol: partial(_search, symbol) for symbol in ("~", "~*", "!~", "!~*")},
    },
    functions={
        **FUNCTIONS,
        **{alias: FUNCTIONS[name] for alias, name in FUNCTION_ALIASES.items()},
    },
    calls={
        "mod": _mod,
    },
    relations=(),
    label=_label,
)
