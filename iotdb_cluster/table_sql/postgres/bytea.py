"""The functions that build and take apart bytea values."""

from __future__ import annotations

from functools import partial

from iotdb_cluster.table_sql.errors import unsupported
from iotdb_cluster.table_sql.expressions.calls import Parameter, SqlCall, SqlScalarFunction
from iotdb_cluster.table_sql.expressions.result_sizes import expanded_size
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.types import BLOB, INT32, STRING
from iotdb_cluster.table_sql.expressions.values import SqlValue, bind, failure
from iotdb_cluster.table_sql.functions.records import postgres_functions
from iotdb_cluster.table_sql.functions.strings import string_parameter

_DECODERS = {
    "hex": ("([0-9a-fA-F]{2})*", "unhex"),
    "base64": ("([0-9a-zA-Z+/]{4})*([0-9a-zA-Z+/]{2}[0-9a-zA-Z+/=]=)?", "from_base64"),
}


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
    return Sql(
        "CASE WHEN NOT contains({text}, chr(0)) THEN {text} WHEN {data} IS NOT NULL THEN {invalid} END",
        text,
        data,
        invalid,
    )


def _get_byte(call: SqlCall) -> Sql:
    data, index = call.sql
    outside = failure("the index of get_byte is out of range", sqlstate="2202E")
    byte = Sql("CAST('0x' || substr(hex({}), 2 * {} + 1, 2) AS INTEGER)", data, index)
    return Sql(
        "if({data} IS NOT NULL AND {index} NOT BETWEEN 0 AND octet_length({data}) - 1, {outside}, {byte})",
        data,
        index,
        outside,
        byte,
    )


_function = partial(SqlScalarFunction, fallible=True)
_DATA, _TEXT, _FORMAT = Parameter("data", (BLOB,)), string_parameter("s"), string_parameter("format")
# fmt: off
BYTEA_FUNCTIONS = postgres_functions(
    "Bytes",
    SqlScalarFunction("encode", (_DATA, _FORMAT), STRING, _encode, "Encodes as `'hex'` or `'base64'`.",
        result_size=expanded_size(2)),
    _function("decode", (_TEXT, _FORMAT), BLOB, _decode, "Reverses `encode`."),
    _function("convert_to", (_TEXT, _FORMAT), BLOB, _convert, "The bytes of a string in `'UTF8'`."),
    _function("convert_from", (_DATA, _FORMAT), STRING, _convert, "Reverses `convert_to`.", repeats=True),
    _function("get_byte", (_DATA, Parameter("index", (INT32,))), INT32, _get_byte, "A byte, from 0.", repeats=True),
    _function("sha256", (_DATA,), BLOB, "unhex(sha256({0}))", "The SHA-256 hash."),
)
# fmt: on
