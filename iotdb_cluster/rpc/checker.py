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
from iotdb_cluster.rpc.wire import (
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
    Malformed,
    Wire,
    guarded,
)

BYTES = 18  # thriftpy2's type of `binary` in a declaration
T = TypeVar("T")

_Field = tuple[int, str, Any, bool]  # type on the wire, name, declaration of the contents, whether it is text


@cache
def _fields(declared: type) -> tuple[dict[int, _Field], frozenset[int]]:
    """Return a struct's fields by number, and the required numbers. All arguments of a call are required."""
    fields: dict[int, _Field] = {}
    required = set()
    arguments = declared.__name__.endswith("_args")
    for number, spec in declared.thrift_spec.items():  # type: ignore[attr-defined]
        kind, name = spec[0], spec[1]
        inner = spec[2] if len(spec) > 3 else None
        fields[number] = (STRING if kind == BYTES else kind, name, inner, kind == STRING)
        if spec[-1] or arguments:
            required.add(number)
    return fields, frozenset(required)


def check_struct(wire: Wire, declared: type, frame: Buffer, at: int, depth: int = 1) -> int:
    """Validate a struct and return its end offset. Raises MalformedMessage, IndexError or struct.error if invalid."""
    if depth > NESTING_DEPTH_MAX:
        raise Malformed(f"nested more than {NESTING_DEPTH_MAX} levels deep")
    fields, required = _fields(declared)
    missing = set(required)
    last = 0
    while True:
        kind, last, at = wire.field(frame, at, last)
        if kind == STOP:
            break
        field = fields.get(last)
        if field is None or (kind != field[0] and not (field[0] == BOOL and kind in (TRUE_FIELD, FALSE_FIELD))):
            at = wire.skip(frame, at, kind, depth)
            continue
        missing.discard(last)
        if kind != TRUE_FIELD and kind != FALSE_FIELD:
            at = _check_value(wire, field[0], field[2], field[3], frame, at, depth)
    if missing:
        names = ", ".join(f"{number} ({fields[number][1]})" for number in sorted(missing))
        raise Malformed(f"{declared.__name__} lacks required field {names}")
    return at


def _check_value(wire: Wire, kind: int, inner: Any, is_text: bool, frame: Buffer, at: int, depth: int) -> int:
    if kind == STRING:
        (start, stop), at = wire.blob(frame, at)
        if is_text:
            frame[start:stop].decode()
        return at
    if kind == STRUCT:
        return check_struct(wire, inner, frame, at, depth + 1)
    if kind in (LIST, SET):
        element, below, text = _element(inner)
        if text:
            return wire.texts(frame, at)[1]
        count, at = wire.sequence(frame, at, element)
        width = wire.fixed(element)
        if width:
            return at + count * width
        for _ in range(count):
            at = _check_value(wire, element, below, text, frame, at, depth + 1)
        return at
    if kind == MAP:
        key, value = _element(inner[0]), _element(inner[1])
        first, second, count, at = wire.mapping(frame, at)
        if count and (first, second) != (key[0], value[0]):
            raise Malformed(f"a map has types {first} and {second}, expected {key[0]} and {value[0]}")
        for _ in range(count):
            at = _check_value(wire, *key, frame, at, depth + 1)
            at = _check_value(wire, *value, frame, at, depth + 1)
        return at
    if kind == I64:
        return wire.i64(frame, at)[1]
    if kind in (I16, I32):
        return wire.skip(frame, at, kind, depth) if wire is BINARY else wire.i32(frame, at)[1]
    return wire.skip(frame, at, kind, depth)


def _element(spec: Any) -> tuple[int, Any, bool]:
    """Return (wire type, nested declaration, is a string) for the elements of a container."""
    kind, inner = (spec, None) if isinstance(spec, int) else (spec[0], spec[1])
    return STRING if kind == BYTES else kind, inner, kind == STRING


def decode(wire: Wire, declared: type[T], frame: Buffer, at: int) -> T:
    """Validate and decode the struct at `offset`. Raises MalformedMessage if it is invalid."""
    stop = guarded(lambda: check_struct(wire, declared, frame, at))
    memory = TCyMemoryBuffer(bytes(frame[at:stop]))
    found = declared()
    _protocol(wire, memory).read_struct(found)
    return found


def encode(wire: Wire, value: Any) -> bytes:
    """Serialize a struct in the given protocol."""
    memory = TCyMemoryBuffer()
    _protocol(wire, memory).write_struct(value)
    return bytes(memory.getvalue())


def _protocol(wire: Wire, memory: TCyMemoryBuffer) -> Any:
    return TCyBinaryProtocol(memory) if wire is BINARY else TCompactProtocol(memory)  # type: ignore[no-untyped-call]
