"""The functions and operators of arrays."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial

from iotdb_cluster.table_sql.errors import unsupported
from iotdb_cluster.table_sql.expressions.arrays import (
    ELEMENT_BYTES,
    array_type,
    build_array,
    element_strings,
    element_type,
    reserve_copy,
    with_reservation,
)
from iotdb_cluster.table_sql.expressions.calls import SqlAggregateFunction, SqlCall, X
from iotdb_cluster.table_sql.expressions.rules import TypeRules
from iotdb_cluster.table_sql.expressions.tree import Sql, joined
from iotdb_cluster.table_sql.expressions.types import (
    BOOLEAN,
    INT16,
    INT32,
    INTEGERS,
    NUMERIC,
    STRING,
    STRING_TYPES,
    ArrayType,
    Type,
    type_name,
)
from iotdb_cluster.table_sql.expressions.values import (
    NULL,
    SqlValue,
    bind,
    comparison_key,
    computed_value,
    constant,
    failure,
    widen,
)
from iotdb_cluster.tables.errors import semantic_error

ELEMENTS_MAX = 1_000_000  # in the result of a concatenation, which could otherwise double at each level of a query


def typed_argument(rules: TypeRules, value: SqlValue, target: Type, context: str) -> SqlValue:
    """Convert an argument to INT32 or STRING, from the types of the same family only."""
    if not value.is_untyped and value.type not in (None, *(STRING_TYPES if target is STRING else (INT16, *INTEGERS))):
        raise semantic_error(f"{context} needs {type_name(target)}, not {type_name(value.type)}", "42883")
    return rules.cast(value, target)


def _with_element(rules: TypeRules, array: SqlValue, element: SqlValue) -> tuple[SqlValue, SqlValue]:
    """Convert an array and a value, so that the value could be one of its elements."""
    kind = None if array.is_untyped or array.type is None else element_type(array)
    _, element = rules.unify([SqlValue(Sql("e"), kind), element], "an array")
    return rules.cast(array, array_type(element.type)), element


def _same_type(rules: TypeRules, left: SqlValue, right: SqlValue) -> tuple[SqlValue, SqlValue]:
    typed = [
        SqlValue(Sql("e"), element_type(side))
        for side in (left, right)
        if side.type is not None and not side.is_untyped
    ]
    kind = array_type(rules.unify([*typed, NULL], "an array")[0].type)
    return rules.cast(left, kind), rules.cast(right, kind)


def _array_cat(rules: TypeRules, left: SqlValue, right: SqlValue) -> SqlValue:
    left, right = _same_type(rules, left, right)
    too_long = failure(f"a concatenated array may have at most {ELEMENTS_MAX} elements")
    combined = "WHEN l IS NOT NULL OR r IS NOT NULL THEN list_concat(l, r)"
    body = Sql("CASE WHEN len(l) + len(r) > {} THEN {} {} END", ELEMENTS_MAX, too_long, combined)
    return computed_value(bind(body, l=reserve_copy(left), r=reserve_copy(right)), left.type)


def _append(rules: TypeRules, array: SqlValue, element: SqlValue) -> SqlValue:
    array, element = _with_element(rules, array, element)
    return _array_cat(rules, array, build_array([element], element.type))


def _prepend(rules: TypeRules, element: SqlValue, array: SqlValue) -> SqlValue:
    array, element = _with_element(rules, array, element)
    return _array_cat(rules, build_array([element], element.type), array)


def concatenate_arrays(rules: TypeRules, left: SqlValue, right: SqlValue) -> SqlValue:
    """Translate || with an array on at least one side."""
    first, second = (side.is_untyped or side.type is None or isinstance(side.type, ArrayType) for side in (left, right))
    return (_array_cat if first and second else _append if first else _prepend)(rules, left, right)


def _cardinality(_rules: TypeRules, array: SqlValue) -> SqlValue:
    element_type(array, "this function")
    return computed_value(Sql("CAST(len({}) AS INTEGER)", array), INT32)


def _dimension(result: str, rules: TypeRules, array: SqlValue, dimension: SqlValue | None = None) -> SqlValue:
    """Return `result` for the first dimension of an array with `n` elements. An empty array has no dimensions."""
    number = Sql("1") if dimension is None else typed_argument(rules, dimension, INT32, "a dimension").sql
    body = f"CASE WHEN n > 0 AND d = 1 THEN {result} END"
    return computed_value(bind(body, n=_cardinality(rules, array).sql, d=number), INT32)


array_length = partial(_dimension, "n")


def _position(rules: TypeRules, array: SqlValue, element: SqlValue) -> SqlValue:
    keys = (comparison_key(value.sql, value.type) for value in _with_element(rules, array, element))
    return computed_value(Sql("list_position({})", joined(keys)), INT32)


def _remove(rules: TypeRules, array: SqlValue, element: SqlValue) -> SqlValue:
    array, element = _with_element(rules, array, element)
    body = Sql("list_filter(a, lambda e: {} IS DISTINCT FROM v)", comparison_key("e", element.type))
    return computed_value(bind(body, a=reserve_copy(array), v=comparison_key(element.sql, element.type)), array.type)


def array_to_string(rules: TypeRules, array: SqlValue, separator: SqlValue, null_text: SqlValue = NULL) -> SqlValue:
    strings = element_strings(array, rules.cast, rules.conventions)
    separator, null_text = (typed_argument(rules, text, STRING, "array_to_string") for text in (separator, null_text))
    # DuckDB accepts only a constant separator, so each element gets it as a prefix.
    combined = "coalesce(list_aggregate(list_transform(a, lambda e: s || coalesce(e, n)), 'string_agg', ''), '')"
    body = with_reservation("len(a) * (strlen(s) + coalesce(strlen(n), 0))", f"substring({combined}, length(s) + 1)")
    return computed_value(bind(body, a=reserve_copy(strings), s=separator.sql, n=null_text.sql), STRING)


def string_to_array(rules: TypeRules, *arguments: SqlValue) -> SqlValue:
    text, separator, *null_text = (typed_argument(rules, value, STRING, "string_to_array") for value in arguments)
    if text.constant and separator.constant and not null_text:
        return constant(tuple(text.constant.split(separator.constant)), ArrayType(STRING))
    parts = "CASE WHEN t = '' THEN [] WHEN s = '' THEN [t] ELSE string_split(t, coalesce(s, '')) END"
    body = with_reservation(f"{ELEMENT_BYTES} * strlen(t)", f"list_transform({parts}, lambda e: nullif(e, n))")
    null = null_text[0] if null_text else widen(NULL, STRING)
    return computed_value(bind(body, t=text.sql, s=separator.sql, n=null.sql), ArrayType(STRING))


def _set_test(body: str, rules: TypeRules, left: SqlValue, right: SqlValue) -> SqlValue:
    first, second = (comparison_key(array.sql, array.type) for array in _same_type(rules, left, right))
    return computed_value(
        bind(f"CASE WHEN l IS NOT NULL AND r IS NOT NULL THEN {body} END", l=first, r=second), BOOLEAN
    )


def _collect(call: SqlCall) -> Sql:
    if call.over:  # its result is quadratic in the size of a partition, and outside DuckDB's memory limit
        raise unsupported("array_agg with OVER")
    (value,) = call.values
    if call.distinct and value.type is NUMERIC:  # DuckDB would tell 1.0 from 1.00
        raise unsupported("array_agg with DISTINCT over numbers without a fixed scale")
    return call.collect("list")


_COLLECT = SqlAggregateFunction("array_agg", (X,), None, _collect, keeps_nulls=True)
ARRAY_AGG = replace(
    _COLLECT, compose=lambda _, values, apply: apply(replace(_COLLECT, returns=array_type(values[0].type)), *values)
)
ARRAY_FUNCTIONS: dict[str, Callable[..., SqlValue]] = {
    "array_append(a, x)": _append,
    "array_cat(a, b)": _array_cat,
    "array_length(a, dimension)": array_length,
    "array_lower(a, dimension)": partial(_dimension, "1"),
    "array_ndims(a)": partial(_dimension, "1"),
    "array_position(a, x)": _position,
    "array_prepend(x, a)": _prepend,
    "array_remove(a, x)": _remove,
    "array_to_string(a, separator [, null_text])": array_to_string,
    "array_upper(a, dimension)": array_length,
    "cardinality(a)": _cardinality,
    "string_to_array(s, separator [, null_text])": string_to_array,
}
ARRAY_OPERATORS = {
    "@>": partial(_set_test, "list_has_all(l, r) AND list_count(r) = len(r)"),
    "<@": partial(_set_test, "list_has_all(r, l) AND list_count(l) = len(l)"),
    "&&": partial(_set_test, "list_has_any(l, r)"),
}
