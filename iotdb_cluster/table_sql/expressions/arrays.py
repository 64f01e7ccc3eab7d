"""Builds arrays from their elements, and converts them element by element."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace

from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.table_sql.errors import shorten, unsupported
from iotdb_cluster.table_sql.expressions.conventions import Conventions
from iotdb_cluster.table_sql.expressions.tree import (
    COORDINATOR,
    RESERVES_VECTOR,
    VOLATILE,
    EngineFunction,
    Literal,
    Sql,
    SqlText,
    joined,
)
from iotdb_cluster.table_sql.expressions.types import (
    BOOLEAN,
    SQL_TYPES,
    STRING,
    STRING_TYPES,
    TEXT,
    ArrayType,
    Type,
    type_name,
)
from iotdb_cluster.table_sql.expressions.values import NULL, SqlValue, bind, computed_value, constant, widen
from iotdb_cluster.table_sql.expressions.variables import derive, late_elements, late_tuple
from iotdb_cluster.tables.errors import semantic_error

ELEMENT_BYTES = 32  # estimated size of an element in DuckDB or as text, without the content of a string

_ITEM = re.compile(r'\s*+(?:"((?>[^"\\]|\\.)*+)"|((?>\s*+(?:[^\s"\\,{}]|\\.))++))\s*+[,}]', re.DOTALL | re.ASCII)
_RESERVE = EngineFunction("reserve_arrays", VOLATILE | COORDINATOR | RESERVES_VECTOR)
_ESCAPE = re.compile(r"\\(.)", re.DOTALL)
_NEEDS_QUOTES = r'(?i)^(null)?$|[{},"\\\s\v]'

Cast = Callable[[SqlValue, Type], SqlValue]


def element_type(array: SqlValue, context: str = "this operation") -> Type:
    if not isinstance(array.type, ArrayType):
        raise semantic_error(f"{context} needs an array, not {type_name(array.type)}", "42883")
    return array.type.element


def array_type(element: Type) -> ArrayType:
    if isinstance(element, ArrayType):
        raise unsupported("an array with several dimensions")
    return ArrayType(STRING if element in (None, TEXT) else element)


def build_array(elements: Sequence[SqlValue], kind: Type) -> SqlValue:
    """Return an array of values that have the type `kind`."""
    null = widen(NULL, kind).sql
    if all(element.is_constant or element.sql == null for element in elements):
        return constant(late_tuple(element.known for element in elements), array_type(kind))
    return computed_value(Sql("list_value({})", joined(elements)), array_type(kind))


def constant_elements(array: SqlValue) -> list[SqlValue]:
    kind = element_type(array)
    return [widen(NULL, kind) if element is None else constant(element, kind) for element in late_elements(array.known)]


def with_reservation(size: str, sql: SqlText) -> Sql:
    """Return SQL that reserves `size` bytes for each row before it evaluates `sql`, or is null if the size is."""
    return Sql("CASE WHEN {}(CAST({} AS BIGINT)) THEN {} END", _RESERVE, size, sql)


def reserve_copy(array: SqlValue) -> Sql:
    """Return the SQL of an array that is about to be copied.

    Many rows can share one large array, and DuckDB's memory limit does not cover their copies.
    """
    sql = Sql("a")
    if length := {"VARCHAR": "strlen", "BLOB": "octet_length"}.get(SQL_TYPES[element_type(array)]):
        sql = with_reservation(f"coalesce(list_sum(list_transform(a, lambda e: {length}(e))), 0)", sql)
    return bind(with_reservation(f"{ELEMENT_BYTES} * len(a)", sql), a=array.sql)


def map_elements(array: SqlValue, convert: Callable[[SqlValue], SqlValue]) -> SqlValue:
    element = convert(SqlValue(Sql("e"), element_type(array), is_repeatable=True))
    if element.sql == Sql("e"):
        return replace(array, type=ArrayType(element.type))
    return computed_value(
        Sql("list_transform({}, lambda e: {})", reserve_copy(array), element), ArrayType(element.type)
    )


def cast_array(value: SqlValue, target: Type, cast: Cast, conventions: Conventions) -> SqlValue:
    """Cast from or to an array type, with `cast` for the elements. Raises CallerError."""
    if value.type is None or target is None or value.type == target:
        return widen(value, target)
    if target in STRING_TYPES:
        return cast(_array_text(element_strings(value, cast, conventions)), target)
    if value.type in STRING_TYPES:
        if not value.is_constant:
            raise unsupported("a cast to an array of text that is not a constant")
        if isinstance(value.known, str) and isinstance(target, ArrayType):  # it may be long, and repeat its elements
            texts = parse_array(value.known)
            by_text = {
                text: cast(widen(NULL, STRING) if text is None else constant(text, STRING), target.element)
                for text in interruptible(dict.fromkeys(texts))
            }
            return build_array([by_text[text] for text in texts], target.element)
        value = constant(derive(parse_array, value.known), ArrayType(STRING))
    if not isinstance(target, ArrayType) or not isinstance(value.type, ArrayType):
        raise semantic_error(f"cannot cast {type_name(value.type)} to {type_name(target)}", "42846")
    kind = target.element
    if not value.is_constant:
        return map_elements(value, lambda element: cast(element, kind))
    return build_array([cast(element, kind) for element in interruptible(constant_elements(value))], kind)


def output_text(value: SqlValue, cast: Cast) -> SqlValue:
    """Return a value as PostgreSQL prints it, which differs from a cast only for booleans."""
    text = cast(value, STRING)
    return computed_value(Sql("left({}, 1)", text), STRING) if value.type is BOOLEAN else text


def element_strings(array: SqlValue, cast: Cast, conventions: Conventions) -> SqlValue:
    return map_elements(
        array, lambda element: output_text(element, cast) if conventions.abbreviates_booleans else cast(element, STRING)
    )


def _array_text(strings: SqlValue) -> SqlValue:
    quoted = r"""'"' || replace(replace(e, '\', '\\'), '"', '\"') || '"'"""
    item = Sql("CASE WHEN regexp_matches(e, {}) THEN {} ELSE coalesce(e, 'NULL') END", Literal(_NEEDS_QUOTES), quoted)
    items = map_elements(strings, lambda _: computed_value(item, STRING))
    body = "CASE WHEN len(a) = 0 THEN '{}' ELSE '{' || list_aggregate(a, 'string_agg', ',') || '}' END"
    return computed_value(bind(body, a=items.sql), STRING)


def parse_array(literal: str) -> tuple[str | None, ...]:
    """Return the elements of an array in PostgreSQL's text format, such as {a,"b c",NULL}."""
    return tuple(array_elements(literal))


def array_elements(literal: str) -> Iterator[str | None]:
    """Yield the elements of an array in text format. Raises CallerError on reaching a malformed part."""
    text = literal.strip()
    if re.match(r"\[\s*-?\d+:|\{\s*\{", text):
        raise unsupported("an array with bounds or several dimensions")
    if re.fullmatch(r"\{\s*\}", text):
        return
    position = 1
    while text[position - 1 : position] == ("," if position > 1 else "{") and (item := _ITEM.match(text, position)):
        quoted, plain = item.groups("")
        yield None if plain.upper() == "NULL" else _ESCAPE.sub(r"\1", quoted or plain)
        position = item.end()
    if position == 1 or text[position - 1 :] != "}":
        raise semantic_error(f'malformed array literal: "{shorten(literal)}"', "22P02")
