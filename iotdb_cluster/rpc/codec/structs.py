"""Decodes Thrift structs with readers that are generated from their declarations, and encodes them with thriftpy2.

thriftpy2's compiled reader is not used, because it trusts every length and count. These readers stay within the frame,
and insist on required fields, UTF-8 strings and the declared element types. As in Thrift, a field whose type differs
from the declaration is skipped; it counts as missing. Inserts have their own decoders.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from functools import cache
from typing import Any

from thriftpy2.protocol.compact import TCompactProtocol
from thriftpy2.protocol.cybin import TCyBinaryProtocol  # type: ignore[attr-defined]
from thriftpy2.transport.memory import TCyMemoryBuffer  # type: ignore[attr-defined]

from iotdb_cluster.common.limits import NESTING_DEPTH_MAX
from iotdb_cluster.rpc.codec.wire import (
    BINARY,
    BOOL,
    BYTE,
    FALSE_FIELD,
    I16,
    I32,
    I64,
    LIST,
    MAP,
    READ_ERRORS,
    STRING,
    STRUCT,
    TRUE_FIELD,
    Buffer,
    MalformedMessage,
    Wire,
    malformed,
)

BYTES = 18  # thriftpy2's type of `binary` in a declaration

type _Reader = Callable[[Buffer, int, int], tuple[Any, int]]  # (frame, offset, depth) -> (value, next offset)
_FORMATS = {BOOL: ">?", BYTE: ">b", I16: ">h", I32: ">i", I64: ">q"}

# Each field has a case that stores its value, clears its bit in `missing` and continues the loop. The rest of the loop
# skips all other fields. In the compact protocol, a head ends the struct if its type, the lower half, is 0.
_READER_SOURCE = """
def read(frame, offset, depth):
    depth += 1
    if depth > {depth_max}:
        raise Malformed("nested more than {depth_max} levels deep")
    value, missing, number, end = struct_type(), {required}, 0, len(frame)
    while frame[offset]{not_stop}:
        {read_head}
        {cases}
        {read_other_head}
        offset = wire.skip(frame, offset, kind, depth)
    if missing:
        raise missing_error(struct_type, missing)
    return value, offset + 1
"""
_READ_HEAD = "kind, number, offset = wire.field(frame, offset, number)"


@cache
def _struct_reader(wire: Wire, struct_type: Any) -> _Reader:
    """Generate the reader of a struct. All arguments of a call count as required."""
    scope = {"wire": wire, "struct_type": struct_type, "missing_error": _missing_error, "Malformed": MalformedMessage}
    cases = []
    required = 0
    for number, (kind, name, *inner, is_required) in struct_type.thrift_spec.items():
        required |= (is_required or struct_type.__name__.endswith("_args")) << number
        scope[f"read_{number}"] = _value_reader(wire, kind, *inner)
        read = f"value.{name}, offset = read_{number}(frame, offset{' + 3' if wire is BINARY else ''}, depth)"
        stored = f"missing &= {~(1 << number)}; continue"
        if wire is BINARY:
            condition = f"head == {struct.pack('>bh', _wire_type(kind), number)!r}"
            if size := wire.fixed(kind):  # `read` reports a number that is cut off
                scope[f"unpack_{number}"] = struct.Struct(_FORMATS[kind]).unpack_from
                unpack = f"value.{name}, = unpack_{number}(frame, offset + 3); offset += {3 + size}"
                cases.append(f"if {condition} and offset + {3 + size} <= end: {unpack}; {stored}")
        elif kind == BOOL:
            condition = f"number == {number} and kind in {TRUE_FIELD, FALSE_FIELD}"
            read = f"value.{name} = kind == {TRUE_FIELD}"
        else:
            condition = f"number == {number} and kind == {_wire_type(kind)}"
        cases.append(f"if {condition}: {read}; {stored}")
    source = _READER_SOURCE.format(
        depth_max=NESTING_DEPTH_MAX,
        required=required,
        not_stop="" if wire is BINARY else " & 0x0F",
        read_head="head = frame[offset : offset + 3]" if wire is BINARY else _READ_HEAD,
        cases="\n        ".join(cases),
        read_other_head=_READ_HEAD if wire is BINARY else "",
    )
    exec(compile(source, f"<reader of {struct_type.__name__}>", "exec"), scope)
    return scope["read"]  # type: ignore[no-any-return]


def _missing_error(struct_type: Any, missing: int) -> MalformedMessage:
    fields = sorted(struct_type.thrift_spec.items())
    names = ", ".join(f"{number} ({field[1]})" for number, field in fields if missing >> number & 1)
    return MalformedMessage(f"{struct_type.__name__} lacks required field {names}")


def _wire_type(declared: int | tuple[int, Any]) -> int:
    kind = declared if isinstance(declared, int) else declared[0]
    return STRING if kind == BYTES else kind


def _element_reader(wire: Wire, declared: int | tuple[int, Any]) -> _Reader:
    if isinstance(declared, int):
        return _value_reader(wire, declared)
    if declared[0] == STRUCT:  # looked up when it is read, because a struct may have a list of its own type
        return lambda frame, offset, depth: _struct_reader(wire, declared[1])(frame, offset, depth)
    return _value_reader(wire, *declared)


def _value_reader(wire: Wire, kind: int, inner: Any = None) -> _Reader:
    """Return the reader of a value of any type that the IDL files use. `inner` declares its contents."""

    def read_bytes(frame: Buffer, offset: int, _: int) -> tuple[bytes, int]:
        (start, stop), _ = wire.blob(frame, offset)
        return bytes(frame[start:stop]), stop

    def read_fixed(frame: Buffer, offset: int, depth: int) -> tuple[int, int]:
        stop = wire.skip(frame, offset, kind, depth)
        return struct.unpack_from(_FORMATS[kind], frame, offset)[0], stop

    if kind == STRUCT:
        return _struct_reader(wire, inner)
    if kind in (LIST, MAP):
        return (_list_reader if kind == LIST else _map_reader)(wire, inner)
    if kind == BYTES:
        return read_bytes
    if kind != I64 and wire.fixed(kind):
        return read_fixed
    read = {STRING: wire.text, I16: wire.i32, I32: wire.i32, I64: wire.i64}[kind]
    return lambda frame, offset, _: read(frame, offset)


def _list_reader(wire: Wire, declared: Any) -> _Reader:
    read_all = {STRING: wire.strings, I32: wire.i32s, I64: wire.i64s}.get(declared)
    read_element = _element_reader(wire, declared)

    def read(frame: Buffer, offset: int, depth: int) -> tuple[list[Any], int]:
        if read_all is not None:
            all_elements, offset = read_all(frame, offset)
            return list(all_elements), offset
        count, offset = wire.sequence(frame, offset, _wire_type(declared))
        elements = []
        for _ in range(count):
            element, offset = read_element(frame, offset, depth + 1)
            elements.append(element)
        return elements, offset

    return read


def _map_reader(wire: Wire, declared: Any) -> _Reader:
    expected = _wire_type(declared[0]), _wire_type(declared[1])
    read_key, read_value = _element_reader(wire, declared[0]), _element_reader(wire, declared[1])

    def read(frame: Buffer, offset: int, depth: int) -> tuple[dict[Any, Any], int]:
        key_type, value_type, count, offset = wire.mapping(frame, offset)
        if count and (key_type, value_type) != expected:
            raise MalformedMessage(
                f"a map has types {key_type} and {value_type}, expected {expected[0]} and {expected[1]}"
            )
        entries = {}
        for _ in range(count):
            key, offset = read_key(frame, offset, depth + 1)
            entries[key], offset = read_value(frame, offset, depth + 1)
        return entries, offset

    return read


def decode[T](wire: Wire, struct_type: type[T], frame: Buffer, offset: int) -> T:
    """Validate and decode the struct at `offset`. Raises MalformedMessage if it is invalid."""
    try:
        value: T = _struct_reader(wire, struct_type)(frame, offset, 0)[0]  # type: ignore[arg-type]
    except READ_ERRORS as error:
        raise malformed(error) from None
    return value


def encode(wire: Wire, value: Any) -> bytes:
    """Serialize a struct in the given protocol."""
    memory = TCyMemoryBuffer()
    (TCyBinaryProtocol if wire is BINARY else TCompactProtocol)(memory).write_struct(value)
    return bytes(memory.getvalue())
