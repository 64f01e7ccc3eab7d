"""PostgreSQL's functions of text and bytea, and the operator ||."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from sqlglot import exp

from iotdb_cluster.table_sql.bind.expressions import SqlCompiler, call_function, with_binder
from iotdb_cluster.table_sql.errors import unsupported
from iotdb_cluster.table_sql.expressions.arrays import output_text
from iotdb_cluster.table_sql.expressions.calls import Parameter, SqlCall, SqlScalarFunction
from iotdb_cluster.table_sql.expressions.result_sizes import STRING_GROWTH_BYTES_MAX, concatenated_size, expanded_size
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.types import BLOB, INT32, INTEGERS, JSONB, STRING, STRING_TYPES
from iotdb_cluster.table_sql.expressions.values import SqlValue, bind, computed_value, constant, failure
from iotdb_cluster.table_sql.functions.registry import SCALARS, postgres_functions
from iotdb_cluster.table_sql.functions.strings import limit_growth, string_parameter
from iotdb_cluster.table_sql.postgres.patterns import matching_substring
from iotdb_cluster.table_sql.postgres.rules import converts_implicitly, no_operator

_BYTES_OR_TEXT = (Parameter("s", (*STRING_TYPES, BLOB)),)
_DECODERS = {
    "hex": ("([0-9a-fA-F]{2})*", "unhex"),
    "base64": ("([0-9a-zA-Z+/]{4})*([0-9a-zA-Z+/]{2}[0-9a-zA-Z+/=]=)?", "from_base64"),
}


def _join(compiler: SqlCompiler, strings: Sequence[SqlValue]) -> SqlValue:
    """Concatenate the strings that are not null."""
    if all(text.is_constant for text in strings):
        joined = constant("".join(text.constant for text in strings), STRING)
        return replace(joined, placeholder=max((text.placeholder for text in strings), default=0))
    return call_function(compiler, SCALARS["concat"], [*strings, constant("", STRING)])


def concatenate(compiler: SqlCompiler, left: SqlValue, right: SqlValue) -> SqlValue:
    """Translate || for operands that are not arrays."""
    if {BLOB, JSONB} & {left.type, right.type}:
        raise unsupported("|| with bytea or jsonb")
    if not (converts_implicitly(left, STRING) or converts_implicitly(right, STRING)):
        raise no_operator("||", left, right)
    strings = [compiler.rules.cast(value, STRING) for value in (left, right)]
    known = [len(text.constant) for text in strings if text.is_constant]
    if len(known) == 2:
        return _join(compiler, strings)
    if known and 4 * known[0] <= STRING_GROWTH_BYTES_MAX:
        return computed_value(Sql("{} || {}", strings[0], strings[1]), STRING)
    body = limit_growth("||", "strlen(a) + strlen(b) - greatest(strlen(a), strlen(b))", "a || b")
    return computed_value(bind(body, a=strings[0].sql, b=strings[1].sql), STRING)


def _concat(compiler: SqlCompiler, node: exp.Anonymous) -> SqlValue:
    return _join(compiler, [output_text(value, compiler.rules.cast) for value in compiler.arguments(node)])


def _concat_ws(compiler: SqlCompiler, node: exp.Anonymous) -> SqlValue:
    strings = [output_text(value, compiler.rules.cast) for value in compiler.arguments(node)]
    return call_function(compiler, SCALARS["concat_ws"], strings)


def _substring(compiler: SqlCompiler, node: exp.Anonymous, *, takes_pattern: bool) -> SqlValue:
    values = compiler.arguments(node)
    if values[0].type is BLOB:
        raise unsupported("substring of bytea")
    if not takes_pattern or not all(converts_implicitly(value, STRING) for value in values):
        return call_function(compiler, SCALARS["substring"], values)
    if len(values) == 3:
        raise unsupported("substring with an escape character")
    return matching_substring(compiler.rules, *values)


def _overlay(call: SqlCall) -> Sql:
    text, inserted, start, length = (*call.sql, Sql("length({})", call.sql[1]))[:4]
    result = Sql(
        "left({text}, {start} - 1) || {inserted} || substr({text}, if({start} + {length} < 1, 1, {start} + {length}))",
        text,
        start,
        inserted,
        length,
    )
    invalid = failure("the start of overlay must be positive", sqlstate="22011")
    checked = Sql("if({start} < 1 AND {result} IS NOT NULL, {invalid}, {result})", start, result, invalid)
    return limit_growth("overlay", Sql("least(strlen({}), strlen({}) - least({}, 0))", text, inserted, length), checked)


def _upper(call: SqlCall) -> Sql:
    """Return SQL for upper that leaves ß unchanged."""
    text, sharp_s = call.sql[0], "chr(223)"
    around = Sql(
        "array_to_string(list_transform(string_split({}, {sharp_s}), lambda w: upper(w)), {sharp_s})", text, sharp_s
    )
    return Sql("if(contains({text}, {sharp_s}), {around}, upper({text}))", text, sharp_s, around)


def _trim(name: str, call: SqlCall) -> Sql:
    """Return SQL that by default removes only plain spaces. DuckDB would also remove no-break spaces."""
    return call.apply(name, *(*call.sql, Sql("' '"))[:2])


def _size(factor: int, call: SqlCall) -> Sql:
    return Sql(
        "CAST({} * {}({}) AS INTEGER)", factor, "octet_length" if call.values[0].type is BLOB else "strlen", call.sql[0]
    )


def _chr(call: SqlCall) -> Sql:
    code, invalid = call.sql[0], failure("chr needs a valid code point other than 0", sqlstate="54000")
    return Sql("if({code} NOT BETWEEN 1 AND {maxunicode}, {invalid}, chr({code}))", code, sys.maxunicode, invalid)


def _to_hex(call: SqlCall) -> Sql:
    return Sql("lower(right(hex(CAST({} AS BIGINT)), {}))", call.sql[0], 8 if call.values[0].type is INT32 else 16)


_S, _ANY = string_parameter("s"), Parameter("s")
_OVERLAY = (_S, string_parameter("new"), Parameter("start", (INT32,)), Parameter("length", (INT32,), optional=True))
# fmt: off
POSTGRES_STRING_FUNCTIONS = postgres_functions(
    "Strings",
    replace(SCALARS["upper"], build=_upper, repeats=True),
    SqlScalarFunction("octet_length", _BYTES_OR_TEXT, INT32, partial(_size, 1), "Number of bytes."),
    SqlScalarFunction("bit_length", _BYTES_OR_TEXT, INT32, partial(_size, 8), "Number of bits."),
    SqlScalarFunction("chr", (Parameter("code", (INT32,)),), STRING, _chr, "The character with this code point.",
        fallible=True, repeats=True),
    SqlScalarFunction("overlay", _OVERLAY, STRING, _overlay, "Replaces the characters from a position on.",
        result_size=concatenated_size, fallible=True, repeats=True),
    SqlScalarFunction("to_hex", (Parameter("n", INTEGERS),), STRING, _to_hex, "Hexadecimal digits.",
        result_size=expanded_size(2)),
    *(replace(SCALARS[name], build=partial(_trim, name)) for name in ("ltrim", "rtrim")),
    replace(SCALARS["trim"], name="btrim", build=partial(_trim, "trim")),
    with_binder("concat", _concat, parameters=(_ANY,), description="Joins the values that are not null."),
    with_binder("concat_ws", _concat_ws, parameters=(Parameter("separator"), _ANY)),
    with_binder("substring", partial(_substring, takes_pattern=True), aliases=(),
        description="Counts from 1. With a pattern in place of start, it returns the match or its first group."),
    with_binder("substring", partial(_substring, takes_pattern=False), name="substr", aliases=()),
)
# fmt: on


def _format_name(value: SqlValue) -> str:
    name = "hex" if value.placeholder else str(value.constant).lower()
    if name not in _DECODERS:
        raise unsupported("an encoding other than 'hex' and 'base64'")
    return name


def _encode(call: SqlCall) -> Sql:
    if _format_name(call.values[1]) == "hex":
        return Sql("lower(hex({}))", call.sql[0])
    return Sql(r"regexp_replace(base64({}), '.{{75}}[^=]', '\0' || chr(10), 'g')", call.sql[0])


def _decode(call: SqlCall) -> Sql:
    name = _format_name(call.values[1])
    (pattern, function), invalid = _DECODERS[name], failure(f"invalid {name} data: ", "t", "22023")
    body = Sql("if(NOT regexp_full_match(t, '{}'), {}, {}(t))", pattern, invalid, function)
    return bind(body, t=Sql(r"regexp_replace({}, '[ \t\n\r]', '', 'g')", call.sql[0]))


def _convert(call: SqlCall) -> Sql:
    data, encoding = call.values
    if str(encoding.constant).upper() not in ("UTF8", "UTF-8") and not encoding.placeholder:
        raise unsupported("a character encoding other than UTF8")
    if data.type is not BLOB:
        return Sql("encode({})", data)
    text, invalid = Sql("try(decode({}))", data), failure("invalid byte sequence for encoding UTF8", sqlstate="22021")
    template = "CASE WHEN NOT contains({text}, chr(0)) THEN {text} WHEN {data} IS NOT NULL THEN {invalid} END"
    return Sql(template, text, data, invalid)


def _get_byte(call: SqlCall) -> Sql:
    data, index = call.sql
    outside = failure("the index of get_byte is out of range", sqlstate="2202E")
    byte = Sql("CAST('0x' || substr(hex({}), 2 * {} + 1, 2) AS INTEGER)", data, index)
    template = "if({data} IS NOT NULL AND {index} NOT BETWEEN 0 AND octet_length({data}) - 1, {outside}, {byte})"
    return Sql(template, data, index, outside, byte)


_fallible = partial(SqlScalarFunction, fallible=True)
_DATA, _FORMAT = Parameter("data", (BLOB,)), string_parameter("format")
# fmt: off
BYTEA_FUNCTIONS = postgres_functions(
    "Bytes",
    SqlScalarFunction("encode", (_DATA, _FORMAT), STRING, _encode, "Encodes as `'hex'` or `'base64'`.",
        result_size=expanded_size(2)),
    _fallible("decode", (_S, _FORMAT), BLOB, _decode, "Reverses `encode`."),
    _fallible("convert_to", (_S, _FORMAT), BLOB, _convert, "The bytes of a string in `'UTF8'`."),
    _fallible("convert_from", (_DATA, _FORMAT), STRING, _convert, "Reverses `convert_to`.", repeats=True),
    _fallible("get_byte", (_DATA, Parameter("index", (INT32,))), INT32, _get_byte, "A byte, from 0.", repeats=True),
    _fallible("sha256", (_DATA,), BLOB, "unhex(sha256({0}))", "The SHA-256 hash."),
)
# fmt: on
