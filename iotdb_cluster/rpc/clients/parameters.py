"""Decodes the parameters of `executePreparedStatement` to the form in which the PostgreSQL port binds its own.

They are a 32-bit count, then a type code and a value for each. All numbers are big-endian. A null has no value, and a
string or BLOB begins with its 32-bit length.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from typing import Any

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import STATEMENT_CHARS_MAX, STATEMENT_TOKENS_MAX
from iotdb_cluster.common.postgres.queries import NULL_PARAMETER, BoundParameter, typed_parameter
from iotdb_cluster.common.value_types import ClientType

_NULL_CODE = 7
_LENGTH = struct.Struct(">I")


def _date_text(number: int) -> str:
    return f"{number // 10_000:04}-{number // 100 % 100:02}-{number % 100:02}"


# By type code: the layout, the parameter's type, and how to write the value as text.
_NUMBERS: dict[int, tuple[struct.Struct, ClientType, Callable[[Any], str]]] = {
    ClientType.BOOLEAN: (struct.Struct("?"), ClientType.BOOLEAN, lambda value: "true" if value else "false"),
    ClientType.INT32: (struct.Struct(">i"), ClientType.INT32, str),
    ClientType.INT64: (struct.Struct(">q"), ClientType.INT64, str),
    ClientType.FLOAT: (struct.Struct(">f"), ClientType.FLOAT, str),
    ClientType.DOUBLE: (struct.Struct(">d"), ClientType.DOUBLE, str),
    ClientType.TIMESTAMP: (struct.Struct(">q"), ClientType.INT64, str),
    ClientType.DATE: (struct.Struct(">i"), ClientType.DATE, _date_text),
}


def decode_parameters(data: bytes) -> tuple[BoundParameter, ...]:
    """Return the parameters of a call. Raises CallerError if they are malformed or too large."""
    if not data:
        return ()
    parameters: list[BoundParameter] = []
    try:
        (count,) = _LENGTH.unpack_from(data)
        if len(data) > STATEMENT_CHARS_MAX or count > STATEMENT_TOKENS_MAX:
            raise CallerError(Status.ILLEGAL_PARAMETER, "the parameters are too many or too large: split the statement")
        position = _LENGTH.size
        for _ in range(count):
            parameter, position = _read_parameter(data, position)
            parameters.append(parameter)
    except struct.error, IndexError, ValueError:
        reason = f"parameter {len(parameters) + 1} is incomplete, has an unknown type, or is a string that is not UTF-8"
        raise CallerError(Status.ILLEGAL_PARAMETER, reason) from None
    if position != len(data):
        raise CallerError(Status.ILLEGAL_PARAMETER, f"the parameters declare {position} bytes, but have {len(data)}")
    return tuple(parameters)


def _read_parameter(data: bytes, position: int) -> tuple[BoundParameter, int]:
    """Return the parameter at a position, and the position of the next one."""
    start = position + 1
    if data[position] == _NULL_CODE:
        return NULL_PARAMETER, start
    if (number := _NUMBERS.get(data[position])) is not None:
        layout, kind, spell = number
        return typed_parameter(kind, spell(*layout.unpack_from(data, start))), start + layout.size
    kind = ClientType(data[position])
    (length,) = _LENGTH.unpack_from(data, start)
    start += _LENGTH.size
    content = data[start : start + length]
    return typed_parameter(kind, f"\\x{content.hex()}" if kind is ClientType.BLOB else content.decode()), start + length
