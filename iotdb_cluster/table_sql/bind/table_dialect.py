"""The dialect of table sessions."""

from __future__ import annotations

from functools import partial

from sqlglot import exp

from iotdb_cluster.table_sql.bind import buckets
from iotdb_cluster.table_sql.bind.arrays.syntax import with_arrays
from iotdb_cluster.table_sql.bind.column_patterns import matched_column
from iotdb_cluster.table_sql.bind.dialects import SqlDialect
from iotdb_cluster.table_sql.bind.expressions import (
    COMMON_NODES,
    SqlCompiler,
    bound_function,
    call_function,
    with_binder,
)
from iotdb_cluster.table_sql.bind.functions import COMMON_FUNCTIONS
from iotdb_cluster.table_sql.bind.row_comparisons import with_row_comparisons
from iotdb_cluster.table_sql.bind.temporal.fields import named_field
from iotdb_cluster.table_sql.bind.temporal.translations import TIME_NODES
from iotdb_cluster.table_sql.expressions.calls import Dialects, SqlScalarFunction
from iotdb_cluster.table_sql.expressions.operators import regex_search
from iotdb_cluster.table_sql.expressions.rules import TypeRules
from iotdb_cluster.table_sql.expressions.temporal.table_rules import TableRules
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.types import BLOB, DATE, INT64, STRING
from iotdb_cluster.table_sql.expressions.values import SqlValue, computed_value, constant
from iotdb_cluster.table_sql.functions.binary import codec_template
from iotdb_cluster.table_sql.functions.registry import SCALARS, functions_by_name, with_traits
from iotdb_cluster.table_sql.parse.literals import split_statement
from iotdb_cluster.table_sql.parse.parser import operands


def _label(node: exp.Expr) -> str | None:
    inner = operands(node, exp.Paren)[0]
    return inner.name if isinstance(inner, exp.Column) else None


def _date(compiler: SqlCompiler, node: exp.Anonymous) -> SqlValue:
    (time,), rules = compiler.arguments(node), compiler.rules
    return compiler.workspace.time_keys.record_cast(rules.cast(time, DATE), time, rules.calendar)


def _reverse(compiler: SqlCompiler, node: exp.Anonymous) -> SqlValue:
    (value,) = compiler.arguments(node)
    if value.type is BLOB:
        return computed_value(Sql(codec_template("reverse", "{}"), value), BLOB)
    return call_function(compiler, SCALARS["reverse"], [value])


def _pad(function: SqlScalarFunction, compiler: SqlCompiler, node: exp.Anonymous) -> SqlValue:
    """Translate `lpad` or `rpad`, which work on the bytes of a BLOB."""
    values = compiler.arguments(node)
    kinds = [value.type for value in values]
    if len(kinds) != 3 or kinds[::2] != [BLOB, BLOB]:
        return call_function(compiler, function, values)
    data, fill = (computed_value(Sql("hex({})", value), STRING) for value in values[::2])
    digits = compiler.rules.arithmetic("*", values[1], constant(2, INT64))
    return computed_value(Sql("unhex({})", call_function(compiler, function, [data, digits, fill])), BLOB)


def _bitwise(function: str, compiler: SqlCompiler, node: exp.Binary) -> SqlValue:
    return call_function(compiler, SCALARS[function], [compiler.value(node.this), compiler.value(node.expression)])


def _search(symbol: str, _rules: TypeRules, value: SqlValue, pattern: SqlValue) -> SqlValue:
    return regex_search(symbol, value, pattern)


_FIELDS = ("year", "quarter", "month", "week", "day", "hour", "minute", "second")
_OWN = (
    *(with_binder(name, partial(_pad, SCALARS[name])) for name in ("lpad", "rpad")),
    with_binder("reverse", _reverse),
    *(bound_function(f"{name}(time)", named_field) for name in _FIELDS),
    bound_function("columns(pattern)", matched_column, expands_columns=True),
    bound_function("date(time)", _date),
    buckets.WIDTH_BUCKET,
)
_SCALAR_DIALECT = SqlDialect(
    lexer=split_statement,
    rules=TableRules,
    nodes={
        **COMMON_NODES,
        **TIME_NODES,
        exp.BitwiseAnd: partial(_bitwise, "bitwise_and"),
        exp.BitwiseOr: partial(_bitwise, "bitwise_or"),
    },
    operators={symbol: partial(_search, symbol) for symbol in ("~", "~*", "!~", "!~*")},
    functions=functions_by_name(Dialects.TABLE, (*COMMON_FUNCTIONS, *with_traits(_OWN, dialects=Dialects.TABLE))),
    relations=(),
    label=_label,
)
TABLE_DIALECT = with_arrays(with_row_comparisons(_SCALAR_DIALECT))
