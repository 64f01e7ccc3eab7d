"""The functions of table sessions for bits, binary encodings and hashes."""

from __future__ import annotations

from functools import partial

from iotdb_cluster.table_sql.expressions.calls import Parameter, SqlCall, SqlScalarFunction
from iotdb_cluster.table_sql.expressions.casts import cast
from iotdb_cluster.table_sql.expressions.result_sizes import copied_size, expanded_size
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.types import (
    BLOB,
    DOUBLE,
    FLOAT,
    FLOATS,
    INT32,
    INT64,
    INTEGERS,
    NUMBERS,
    SQL_TYPES,
    STRING,
    STRING_TYPES,
    Type,
)
from iotdb_cluster.table_sql.expressions.values import bind, failure
from iotdb_cluster.table_sql.functions.callbacks import BYTE_CODECS, DIGESTS
from iotdb_cluster.table_sql.functions.strings import string_parameter

_DATA, _TEXT, _BYTES = Parameter("data", (*STRING_TYPES, BLOB)), string_parameter("s"), Parameter("data", (BLOB,))
_SHIFT = (Parameter("x", INTEGERS), Parameter("shift", INTEGERS, INT64))
_function = partial(SqlScalarFunction, fallible=True)


def codec_template(name: str, data: str, key: str = "''") -> str:
    return f"convert_bytes('{name}', {data}, encode({key}))"


def _of_bytes(name: str, returns: Type, template: str, description: str, example: str = "") -> SqlScalarFunction:
    """Define a function of a BLOB or of the UTF-8 bytes of a string."""

    def build(call: SqlCall) -> Sql:
        return Sql(template, cast(call.values[0], BLOB, call.calendar, safe=True).sql, *call.sql[1:])

    parameters = (_DATA, string_parameter("key")) if "{1}" in template else (_DATA,)
    size = expanded_size(2) if returns is STRING else copied_size
    return _function(name, parameters, returns, build, description, example, result_size=size)


def _decoder(name: str, pattern: str, decoded: str) -> SqlScalarFunction:
    refusal = failure(f"from_{name} cannot decode this string: ", "v")
    body = Sql("CASE WHEN NOT regexp_full_match(v, '{}') THEN {} ELSE {} END", pattern, refusal, decoded)
    return _function(
        f"from_{name}", (_TEXT,), BLOB, lambda call: bind(body, v=call.sql[0]), f"Reverses `to_{name}`.", ""
    )


def _base64_decoder(name: str, symbols: str) -> SqlScalarFunction:
    digit = f"[{symbols}A-Za-z0-9]"
    decoded = "from_base64(translate(v, '-_', '+/') || repeat('=', 3 - (strlen(v) + 3) % 4))"
    return _decoder(name, f"({digit}{{4}})*({digit}{{2}}(==)?|{digit}{{3}}=?)?", decoded)


def _number_codecs(encoding: str, bits: int, kind: Type) -> tuple[SqlScalarFunction, SqlScalarFunction]:
    name, size = f"{encoding}_{bits}", bits // 8
    order = codec_template("reverse", "{0}") if encoding == "little_endian" else "{0}"
    refusal = failure(f"from_{name} needs exactly {size} bytes")
    number = f"CAST(CAST({order.format('v')} AS BIT) AS {SQL_TYPES[kind]})"
    checked = Sql("CASE WHEN octet_length(v) <> {} THEN {} ELSE {} END", size, refusal, number)

    def decode(call: SqlCall) -> Sql:
        return bind(checked, v=call.sql[0])

    encode, argument = (
        order.format("CAST(CAST({0} AS BIT) AS BLOB)"),
        Parameter("x", NUMBERS if kind in FLOATS else INTEGERS, kind),
    )
    first = "least" if encoding == "little_endian" else "most"
    return (
        _function(f"to_{name}", (argument,), BLOB, encode, f"{size} bytes, the {first} significant first.", ""),
        _function(f"from_{name}", (_BYTES,), kind, decode, f"Reverses `to_{name}`.", ""),
    )


def _shift(symbol: str, call: SqlCall, *, keeps_sign: bool = False) -> Sql:
    (value, shift), kind = call.sql, call.values[0].type
    count = Sql("CAST(if({shift} > 64, 64, {shift}) AS INTEGER)", shift)
    if keeps_sign:
        shifted = Sql("CAST({} AS HUGEINT) >> {}", value, count)
    else:
        shifted = Sql("CAST({} AS BIT) {} {}", value, symbol, count)
    refusal = failure("a shift must not be negative")
    return Sql(
        "CASE WHEN {shift} < 0 THEN {refusal} ELSE CAST({shifted} AS {}) END", shift, refusal, shifted, SQL_TYPES[kind]
    )


def _bit_count(call: SqlCall) -> Sql:
    value, bits = (*call.sql, Sql("64"))[:2]
    refusal = failure("bit_count needs 2 to 64 bits, and a number that fits into them with its sign")
    template = (
        "CASE WHEN {bits} NOT BETWEEN 2 AND 64 THEN {refusal} "
        "WHEN {value} >> ({bits} - 1) NOT IN (0, -1) THEN {refusal} "
        "ELSE bit_count({value}) - CAST({value} < 0 AS BIGINT) * (64 - {bits}) END"
    )
    return Sql(template, bits, refusal, value)


# fmt: off
BINARY_FUNCTIONS = (
    _function("bit_count", (Parameter("x", INTEGERS, INT64), Parameter("bits", INTEGERS, INT64, optional=True)), INT64,
              _bit_count, "The number of ones in two's complement, by default of 64 bits.",
              "bit_count(-n, 8) -> 6, 6, 6", repeats=True),
    _function("bitwise_left_shift", _SHIFT, None, partial(_shift, "<<"), "Shifts left, dropping the highest bits.",
              "bitwise_left_shift(n, 2) -> 16, 16, 40", repeats=True),
    _function("bitwise_right_shift", _SHIFT, None, partial(_shift, ">>"), "Shifts right, filling with zeros.",
              "bitwise_right_shift(-n, 28) -> 15, 15, 15", repeats=True),
    _function("bitwise_right_shift_arithmetic", _SHIFT, None, partial(_shift, ">>", keeps_sign=True),
              "Shifts right, keeping the sign.", "bitwise_right_shift_arithmetic(-n, 2) -> -1, -1, -3", repeats=True),
    _of_bytes("to_hex", STRING, "lower(hex({0}))", "Hexadecimal digits.", "to_hex(s) -> '70756d70', '46616e', null"),
    _of_bytes("to_base64", STRING, "to_base64({0})", "Base64.", "to_base64(s) -> 'cHVtcA==', 'RmFu', null"),
    _of_bytes("to_base64url", STRING, "translate(to_base64({0}), '+/=', '-_')", "Base64 for URLs, without padding."),
    _of_bytes("to_base32", STRING, f"decode({codec_template('to_base32', '{0}')})", "Base32."),
    _decoder("hex", "([0-9a-fA-F]{2})*", "unhex(v)"),
    _base64_decoder("base64", "+/"),
    _base64_decoder("base64url", "-_"),
    _decoder("base32", "(?i)[A-Z2-7]*=*", codec_template("from_base32", "encode(v)")),
    *(function for order in ("big_endian", "little_endian") for bits, kind in ((32, INT32), (64, INT64))
      for function in _number_codecs(order, bits, kind)),
    *_number_codecs("ieee754", 32, FLOAT),
    *_number_codecs("ieee754", 64, DOUBLE),
    *(_of_bytes(name, BLOB, codec_template(name, "{0}") if name in BYTE_CODECS else f"unhex({name}({{0}}))",
                f"The {name.upper()} hash.") for name in DIGESTS),
    *(_of_bytes(f"hmac_{name}", BLOB, codec_template(f"hmac_{name}", "{0}", "{1}"), f"The HMAC with {name.upper()}.")
      for name in DIGESTS),
    _of_bytes("murmur3", BLOB, codec_template("murmur3", "{0}"), "The 128-bit MurmurHash3."),
    _of_bytes("xxhash64", BLOB, codec_template("xxhash64", "{0}"), "The 64-bit xxHash."),
    *(_of_bytes(f"spooky_hash_v2_{bits}", BLOB, codec_template(f"spooky_hash_v2_{bits}", "{0}"),
                f"The {bits}-bit SpookyHash V2.") for bits in (32, 64)),
    _of_bytes("crc32", INT64, f"CAST(CAST({codec_template('crc32', '{0}')} AS BIT) AS BIGINT)", "The CRC-32 checksum."),
)
# fmt: on
