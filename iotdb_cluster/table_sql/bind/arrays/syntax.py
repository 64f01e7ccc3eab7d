"""Translates array constructors, subscripts, and comparisons with ANY or ALL elements, and adds them to a dialect."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from sqlglot import exp

from iotdb_cluster.table_sql.bind.arrays.set_functions import function_relation
from iotdb_cluster.table_sql.bind.dialects import SqlDialect
from iotdb_cluster.table_sql.bind.expressions import COMPARISONS, SqlCompiler
from iotdb_cluster.table_sql.errors import unsupported
from iotdb_cluster.table_sql.expressions.arrays import (
    array_type,
    build_array,
    constant_elements,
    element_type,
    map_elements,
    reserve_copy,
)
from iotdb_cluster.table_sql.expressions.operators import all_of, any_of, is_in
from iotdb_cluster.table_sql.expressions.rules import TypeRules
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.types import (
    BOOLEAN,
    INT32,
    MICRO_TIMESTAMP,
    NUMERIC,
    STRING,
    TIMESTAMP,
    ArrayType,
    is_numeric,
    type_name,
)
from iotdb_cluster.table_sql.expressions.values import (
    SqlValue,
    bind,
    computed_value,
    condition,
    constant,
    evaluate_once,
    widen,
)
from iotdb_cluster.table_sql.functions.arrays import ARRAY_OPERATORS, typed_argument
from iotdb_cluster.table_sql.parse.parser import Conversion, Operator
from iotdb_cluster.tables.errors import semantic_error

_Translation = Callable[[SqlCompiler, Any], SqlValue]
_LIKE_SYMBOLS: dict[type, str] = {exp.Like: "~~", exp.ILike: "~~*"}


def with_arrays(dialect: SqlDialect) -> SqlDialect:
    """Return a dialect that also has arrays and set-returning functions."""
    predicates = dialect.nodes.keys() & {*COMPARISONS, *_LIKE_SYMBOLS, Operator}
    return replace(
        dialect,
        nodes={
            **dialect.nodes,
            **{kind: partial(_predicate, dialect.nodes[kind]) for kind in predicates},
            exp.Array: _constructor,
            exp.Bracket: _subscript,
        },
        operators={**dialect.operators, **ARRAY_OPERATORS},
        relations=(*dialect.relations, function_relation),
    )


def _constructor(compiler: SqlCompiler, node: exp.Array) -> SqlValue:
    if node.this is not None:
        column, relation = compiler.single_column(node.this)
        return computed_value(Sql("ARRAY{}", relation), array_type(column.type))
    if not node.expressions:
        if not isinstance(node.parent, Conversion):
            raise semantic_error("cannot determine the type of an empty array", "42P18")
        return constant((), ArrayType(STRING))
    items = node.expressions
    if isinstance(node.parent, Conversion) and (target := node.parent.args["to"]).endswith("[]"):
        # Each element is cast directly, because their common type might round it.
        items = [Conversion(this=item.copy(), to=target.removesuffix("[]")) for item in items]
    elements = compiler.rules.unify([compiler.value(item) for item in items], "ARRAY")
    kind = array_type(elements[0].type).element
    return build_array([widen(element, kind) for element in elements], kind)


def _subscript(compiler: SqlCompiler, node: exp.Bracket) -> SqlValue:
    def position(index: exp.Expr) -> Sql:
        return typed_argument(compiler.rules, compiler.value(index), INT32, "a subscript").sql

    if isinstance(node.this, exp.Bracket):
        raise unsupported("an array with several dimensions")
    array, (index,) = compiler.value(node.this), node.expressions
    kind = element_type(array, "a subscript")
    # DuckDB counts negative positions from the end.
    if not isinstance(index, exp.Slice):
        return computed_value(Sql("list_extract({}, greatest({}, 0))", array, position(index)), kind)
    low = Sql("1") if index.this is None else position(index.this)
    high = str(2**31 - 1) if index.expression is None else position(index.expression)
    body = "CASE WHEN low IS NOT NULL AND high IS NOT NULL THEN list_slice(a, greatest(low, 1), greatest(high, 0)) END"
    return computed_value(bind(body, a=reserve_copy(array), low=low, high=high), array.type)


def _predicate(plain: _Translation, compiler: SqlCompiler, node: exp.Expr) -> SqlValue:
    """Translate a binary predicate. `plain` does so unless the right side is ANY or ALL of an array."""
    quantifier, rules = node.expression, compiler.rules
    if not isinstance(quantifier, exp.Any | exp.All) or isinstance(quantifier.this, exp.Query | exp.Values):
        return plain(compiler, node)
    value, source, is_all = compiler.value(node.this), quantifier.this, isinstance(quantifier, exp.All)
    symbol = COMPARISONS.get(type(node))
    if symbol is not None and isinstance(source, exp.Array) and source.this is not None:
        return rules.quantified(symbol, is_all, value, *compiler.compared_column(source.this))
    array = compiler.value(source)
    if array.is_untyped or array.type is None:
        # The elements may have more digits than the value.
        is_time = value.type is TIMESTAMP and rules.conventions.computes_in_micros
        array = rules.cast(
            array, array_type(NUMERIC if is_numeric(value.type) else MICRO_TIMESTAMP if is_time else value.type)
        )
    if not isinstance(array.type, ArrayType):
        raise semantic_error(f"ANY and ALL need an array or a subquery, not {type_name(array.type)}", "42809")
    if symbol == ("<>" if is_all else "="):
        is_element = _is_element(rules, value, array)
        return computed_value(Sql("NOT {}", is_element), BOOLEAN) if is_all else is_element
    test = _operator_test(compiler, node) if symbol is None else partial(rules.compare, symbol)
    return _test_elements(test, value, array, is_all=is_all)


def _operator_test(compiler: SqlCompiler, node: exp.Expr) -> Callable[[SqlValue, SqlValue], SqlValue]:
    symbol = node.args.get("symbol") or "!" * bool(node.args.get("negate")) + _LIKE_SYMBOLS[type(node)]
    if (operator := compiler.workspace.dialect.operators.get(symbol)) is None:
        raise unsupported("ANY or ALL after this operator")
    return lambda value, element: condition(operator(compiler.rules, value, element), "ANY or ALL")


def _is_element(rules: TypeRules, value: SqlValue, array: SqlValue) -> SqlValue:
    """Translate = ANY. With a constant array this is IN, which scans can apply."""
    if array.known:
        return is_in(value, constant_elements(array), rules)
    subject, _ = rules.comparable(value, SqlValue(Sql("e"), element_type(array)), "=")
    elements = map_elements(array, lambda element: rules.comparable(value, element, "=")[1])
    is_absent = "len(a) = 0 OR (v IS NOT NULL AND list_count(a) = len(a))"
    body = f"CASE WHEN list_contains(a, v) THEN true WHEN {is_absent} THEN false END"
    return computed_value(bind(body, a=elements.sql, v=subject.sql), BOOLEAN)


def _test_elements(
    test: Callable[[SqlValue, SqlValue], SqlValue], value: SqlValue, array: SqlValue, *, is_all: bool
) -> SqlValue:
    def template(subject: SqlValue, elements: SqlValue) -> Sql:
        if elements.constant:
            return (all_of if is_all else any_of)([test(subject, each) for each in constant_elements(elements)]).sql
        body = (
            f"CASE WHEN list_contains(a, {not is_all}) THEN {not is_all} WHEN list_count(a) = len(a) THEN {is_all} END"
        )
        return bind(body, a=map_elements(elements, partial(test, subject)).sql)

    return computed_value(evaluate_once((value, array), template), BOOLEAN)
