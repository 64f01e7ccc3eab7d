"""Converts the parameters of a Bind message to PostgreSQL's text format, which the translator reads."""

from __future__ import annotations

import struct
import uuid
from collections.abc import Callable, Sequence
from datetime import date, timedelta
from decimal import Decimal
from functools import partial

from iotdb_cluster.common.limits import POSTGRES_MESSAGE_BYTES_MAX
from iotdb_cluster.common.postgres.queries import BoundParameter
from iotdb_cluster.common.postgres.types import TYPES_BY_OID, PostgresType
from iotdb_cluster.common.time_units import DAY_US
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.server.postgres.errors import PostgresError, SqlState, not_supported
from iotdb_cluster.server.postgres.messages import BindMessage, FieldReader, decode_text, violation

NUMERIC_DIGITS_MAX = 400  # on each side of the point; eight bytes could otherwise expand to 130,000 digits
TEXT_CHARS_MAX = 4 * POSTGRES_MESSAGE_BYTES_MAX  # of an array, and of all parameters together
_EPOCH = date(2000, 1, 1)
_SPECIAL_NUMERICS = {0xC000: "NaN", 0xD000: "Infinity", 0xF000: "-Infinity"}


def bind_parameters(bind: BindMessage, types: Sequence[PostgresType]) -> list[BoundParameter]:
    """Return the values of a Bind message as text. Raises PostgresError."""
    if len(bind.values) != len(types):
        raise violation(f"the Bind message has {len(bind.values)} parameters, but the statement needs {len(types)}")
    parameters, chars = [], 0
    for number, (kind, is_binary, data) in enumerate(zip(types, bind.formats, bind.values, strict=True), 1):
        try:
            text = None if data is None else _decode_binary(kind, data) if is_binary else decode_text(data)
        except struct.error, ValueError:
            reason = f"parameter ${number} is not a valid {kind.sql_name} in binary format"
            raise PostgresError(SqlState.INVALID_BINARY, reason) from None
        except OverflowError:
            reason = f"parameter ${number} is outside the years 1 to 9999"
            raise PostgresError(SqlState.DATETIME_OVERFLOW, reason) from None
        chars = _check_size(chars + len(text or ""))
        parameters.append(BoundParameter(kind.oid, text))
    return parameters


def _check_size(chars: int) -> int:
    if chars > TEXT_CHARS_MAX:
        raise PostgresError(SqlState.LIMIT_EXCEEDED, "the parameters are too large: split the query")
    return chars


def _decode_binary(kind: PostgresType, data: bytes) -> str:
    if kind.element_oid:
        return _array(TYPES_BY_OID[kind.element_oid], data)
    if kind.name not in _DECODERS:
        raise not_supported(f"a binary parameter of type {kind.sql_name}")
    return _DECODERS[kind.name](data)


def _array(element: PostgresType, data: bytes) -> str:
    with FieldReader(data) as fields:
        dimensions, _, oid = fields.int32(), fields.int32(), fields.uint32()
        count, first_index = (fields.uint32(), fields.int32()) if dimensions else (0, 1)
        if oid != element.oid:
            raise ValueError
        if dimensions not in (0, 1) or (count and first_index != 1):
            raise not_supported("an array with several dimensions, or whose first index is not 1,")
        items, chars = [], 0
        for _ in interruptible(range(count)):
            if (value := fields.value()) is None:
                items.append("NULL")
            else:
                items.append('"' + _decode_binary(element, value).replace("\\", "\\\\").replace('"', '\\"') + '"')
            chars = _check_size(chars + len(items[-1]))
    return "{" + ",".join(items) + "}"


def _number(layout: str, data: bytes) -> str:
    return str(struct.unpack(layout, data)[0]).replace("inf", "Infinity").replace("nan", "NaN")


def _numeric(data: bytes) -> str:
    count, weight, sign, scale = struct.unpack_from("!HhHH", data)
    groups = struct.unpack(f"!{count}H", data[8:])
    if sign in _SPECIAL_NUMERICS:
        return _SPECIAL_NUMERICS[sign]
    if sign not in (0, 0x4000) or max(groups, default=0) > 9_999:
        raise ValueError
    if max(4 * abs(weight), scale) > NUMERIC_DIGITS_MAX:
        raise not_supported(f"a numeric parameter with more than {NUMERIC_DIGITS_MAX} digits")
    digits = "".join(f"{group:04}" for group in groups)
    whole, _, fraction = format(Decimal(f"0{digits}e{4 * (weight + 1 - count)}"), "f").partition(".")
    return f"{'-' if sign else ''}{whole}.{fraction[:scale].ljust(scale, '0')}".rstrip(".")


def _infinity(value: int, bits: int) -> str | None:
    return {(1 << bits - 1) - 1: "infinity", -1 << bits - 1: "-infinity"}.get(value)


def _clock(micros: int) -> str:
    seconds, fraction = divmod(abs(micros), 1_000_000)
    return f"{'-' if micros < 0 else ''}{seconds // 3600:02}:{seconds // 60 % 60:02}:{seconds % 60:02}.{fraction:06}"


def _date(data: bytes) -> str:
    (days,) = struct.unpack("!i", data)
    return _infinity(days, 32) or str(_EPOCH + timedelta(days))


def _timestamp(offset: str, data: bytes) -> str:
    (micros,) = struct.unpack("!q", data)
    return _infinity(micros, 64) or f"{_EPOCH + timedelta(micros // DAY_US)} {_clock(micros % DAY_US)}{offset}"


def _interval(data: bytes) -> str:
    micros, days, months = struct.unpack("!qii", data)
    return f"{months} mons {days} days {_clock(micros)}"


_DECODERS: dict[str, Callable[[bytes], str]] = {
    **dict.fromkeys(("text", "varchar", "bpchar", "name", "char", "unknown", "json"), decode_text),
    **dict.fromkeys(("oid", "regclass", "regtype", "regnamespace", "regproc", "regrole"), partial(_number, "!I")),
    "bool": lambda data: "t" if struct.unpack("?", data)[0] else "f",
    "bytea": lambda data: f"\\x{data.hex()}",
    "date": _date,
    "float4": partial(_number, "!f"),
    "float8": partial(_number, "!d"),
    "int2": partial(_number, "!h"),
    "int4": partial(_number, "!i"),
    "int8": partial(_number, "!q"),
    "interval": _interval,
    "jsonb": lambda data: decode_text(data.removeprefix(b"\x01")),
    "numeric": _numeric,
    "time": lambda data: _clock(*struct.unpack("!q", data)),
    "timestamp": partial(_timestamp, ""),
    "timestamptz": partial(_timestamp, "+00"),
    "uuid": lambda data: str(uuid.UUID(bytes=data)),
}
