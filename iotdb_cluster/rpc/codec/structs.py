"""Encodes and decodes Thrift structs with thriftpy2, validating the input first. Inserts have their own decoders.

thriftpy2's compiled reader trusts every length and count. A struct that passes `check_struct` cannot make it read
beyond the frame, and has all required fields, UTF-8 strings and the declared element types. As in Thrift, a field whose
type differs from the declaration is skipped; it counts as missing.
"""

from __future__ import annotations

from functools import cache
from typing import Any, TypeVar

from thriftpy2.protocol.compact import TCompactProtocol
from thriftpy2.protocol.cybin import TCyBinaryProtocol  # type: ignore[attr-defined]
from thriftpy2.transport.memory import TCyMemoryBuffer  # type: ignore[attr-defined]

from iotdb_cluster.common.limits import NESTING_DEPTH_MAX
from iotdb_cluster.rpc.codec.wire import (
    BINARY,
    BOOL,
    FALSE_FIELD,
    I16,
    I32,
    I64,
    LIST,
    MAP,
    SET,
    STOP,
    STRING,
    STRUCT,
    TRUE_FIELD,
    Buffer,
    MalformedMessage,
    Wire,
    read_checked,
)

BYTES = 18  # thriftpy2's type of `binary` in a declaration
T = TypeVar("T")

_Field = tuple[int, str, Any, bool]  # type on the wire, name, declaration of the contents, whether it is text


@cache
def _fields(struct_type: type) -> tuple[dict[int, _Field], frozenset[int]]:
    """Return a struct's fields by number, and the required numbers. All arguments of a call are required."""
    fields: dict[int, _Field] = {}
    required = set()
    arguments = struct_type.__name__.endswith("_args")
    for number, spec in struct_type.thrift_spec.items():  # type: ignore[attr-defined]
        kind, name = spec[0], spec[1]
        inner = spec[2] if len(spec) > 3 else None
        fields[number] = (STRING if kind == BYTES else kind, name, inner, kind == STRING)
        if spec[-1] or arguments:
            required.add(number)
    return fields, frozenset(required)


def check_struct(wire: Wire, struct_type: type, frame: Buffer, offset: int, depth: int = 1) -> int:
    """Validate a struct and return its end offset. Raises MalformedMessage, IndexError or struct.error if invalid."""
    if depth > NESTING_DEPTH_MAX:
        raise MalformedMessage(f"nested more than {NESTING_DEPTH_MAX} levels deep")
    fields, required = _fields(struct_type)
    missing = set(required)
    field_number = 0
    while True:
        kind, field_number, offset = wire.field(frame, offset, field_number)
        if kind == STOP:
            break
        field = fields.get(field_number)
        if field is None or (kind != field[0] and not (field[0] == BOOL and kind in (TRUE_FIELD, FALSE_FIELD))):
            offset = wire.skip(frame, offset, kind, depth)
            continue
        missing.discard(field_number)
        if kind != TRUE_FIELD and kind != FALSE_FIELD:
            offset = _check_value(wire, field[0], field[2], field[3], frame, offset, depth)
    if missing:
        names = ", ".join(f"{number} ({fields[number][1]})" for number in sorted(missing))
        raise MalformedMessage(f"{struct_type.__name__} lacks required field {names}")
    return offset


def _check_value(wire: Wire, kind: int, inner: Any, is_text: bool, frame: Buffer, offset: int, depth: int) -> int:
    if kind == STRING:
        (start, stop), offset = wire.blob(frame, offset)
        if is_text:
            frame[start:stop].decode()
        return offset
    if kind == STRUCT:
        return check_struct(wire, inner, frame, offset, depth + 1)
    if kind in (LIST, SET):
        element, element_spec, is_string = _element(inner)
        if is_string:
            return wire.strings(frame, offset)[1]
        count, offset = wire.sequence(frame, offset, element)
        width = wire.fixed(element)
        if width:
            return offset + count * width
        for _ in range(count):
            offset = _check_value(wire, element, element_spec, is_string, frame, offset, depth + 1)
        return offset
    if kind == MAP:
        key, value = _element(inner[0]), _element(inner[1])
        key_type, value_type, count, offset = wire.mapping(frame, offset)
        if count and (key_type, value_type) != (key[0], value[0]):
            raise MalformedMessage(f"a map has types {key_type} and {value_type}, expected {key[0]} and {value[0]}")
        for _ in range(count):
            offset = _check_value(wire, *key, frame, offset, depth + 1)
            offset = _check_value(wire, *value, frame, offset, depth + 1)
        return offset
    if kind == I64:
        return wire.i64(frame, offset)[1]
    if kind in (I16, I32):
        return wire.skip(frame, offset, kind, depth) if wire is BINARY else wire.i32(frame, offset)[1]
    return wire.skip(frame, offset, kind, depth)


def _element(spec: Any) -> tuple[int, Any, bool]:
    """Return (wire type, nested declaration, is a string) for the elements of a container."""
    kind, inner = (spec, None) if isinstance(spec, int) else (spec[0], spec[1])
    return STRING if kind == BYTES else kind, inner, kind == STRING


def decode(wire: Wire, struct_type: type[T], frame: Buffer, offset: int) -> T:
    """Validate and decode the struct at `offset`. Raises MalformedMessage if it is invalid."""
    stop = read_checked(lambda: check_struct(wire, struct_type, frame, offset))
    memory = TCyMemoryBuffer(bytes(frame[offset:stop]))
    value = struct_type()
    _protocol(wire, memory).read_struct(value)
    return value


def encode(wire: Wire, value: Any) -> bytes:
    """Serialize a struct in the given protocol."""
    memory = TCyMemoryBuffer()
    _protocol(wire, memory).write_struct(value)
    return bytes(memory.getvalue())


def _protocol(wire: Wire, memory: TCyMemoryBuffer) -> Any:
    return TCyBinaryProtocol(memory) if wire is BINARY else TCompactProtocol(memory)  # type: ignore[no-untyped-call]
