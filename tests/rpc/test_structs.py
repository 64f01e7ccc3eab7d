"""The generated readers of Thrift structs, and the heads of messages, agree with thriftpy2."""

from __future__ import annotations

import random
from typing import Any

from thriftpy2.thrift import TApplicationException, TType
from thriftpy2.transport.memory import TCyMemoryBuffer

from iotdb_cluster.rpc.codec import idl
from iotdb_cluster.rpc.codec.structs import decode, encode
from iotdb_cluster.rpc.codec.wire import MalformedMessage, MessageHead, Wire, read_head
from tests.rpc.fake_service import protocol

BITS = {TType.BYTE: 8, TType.I16: 16, TType.I32: 32, TType.I64: 64}


def struct_types() -> list[Any]:
    """Return every struct of both IDL files, including the arguments and results of the methods."""
    owners = (idl.client(), idl.client().TSIService, idl.node(), idl.node().NodeService)
    members = [member for owner in owners for member in vars(owner).values()]
    return [TApplicationException, *(member for member in members if hasattr(member, "thrift_spec"))]


def random_value(rng: random.Random, declared: Any, depth: int) -> Any:
    kind, inner, *_ = (declared, None) if isinstance(declared, int) else (*declared, None)
    count = rng.choice((0, 1, 2, 16 if depth < 3 else 1)) if depth < 6 else 0  # 15 changes the head of a compact list
    match kind:
        case TType.BOOL:
            return rng.random() < 0.5
        case TType.STRING:
            return "".join(rng.choices("a\0é€", k=rng.choice((0, 3, 70))))
        case TType.BINARY:
            return rng.randbytes(rng.choice((0, 3, 130)))
        case TType.LIST:
            return [random_value(rng, inner, depth + 1) for _ in range(count)]
        case TType.MAP:
            return {random_value(rng, inner[0], depth): random_value(rng, inner[1], depth) for _ in range(count)}
        case TType.STRUCT:
            value = inner()
            for field_kind, name, *contents, is_required in inner.thrift_spec.values():
                if is_required or inner.__name__.endswith("_args") or rng.random() < 0.6:
                    setattr(value, name, random_value(rng, (field_kind, *contents), depth + 1))
            return value
    limit = 1 << BITS[kind] - 1
    return rng.choice((0, -1, -limit, limit - 1, rng.randrange(-limit, limit)))


def read_with_thriftpy2(wire: Wire, struct_type: Any, data: bytes) -> Any:
    value = struct_type()
    protocol(wire, TCyMemoryBuffer(data)).read_struct(value)
    return value


def test_every_struct_is_read_as_it_was_written(wire: Wire) -> None:
    rng = random.Random(1)
    assert len(struct_types()) > 150
    for struct_type in struct_types():
        for buffer in (bytes, bytearray, bytes):
            value = random_value(rng, (TType.STRUCT, struct_type), 0)
            frame = buffer(b"head" + encode(wire, value) + b"rest")
            assert repr(vars(decode(wire, struct_type, frame, 4))) == repr(vars(value))  # True is not 1 here


def test_corrupted_struct_is_refused_or_read_as_by_thriftpy2(wire: Wire) -> None:
    rng = random.Random(2)
    accepted = refused = 0
    for struct_type in struct_types():
        data = encode(wire, random_value(rng, (TType.STRUCT, struct_type), 2))
        for _ in range(10):
            changed = bytearray(data)
            changed[rng.randrange(len(data))] = rng.choice((rng.randrange(16), rng.randrange(256)))
            try:
                value = decode(wire, struct_type, changed, 0)
            except MalformedMessage:
                refused += 1
            else:
                accepted += 1
                assert vars(value) == vars(read_with_thriftpy2(wire, struct_type, bytes(changed)))
    assert min(accepted, refused) > 200


def test_message_heads_are_those_of_thriftpy2(wire: Wire) -> None:
    for kind, name, seqid in ((1, "", 0), (2, "closeOperation", 128), (3, "é" * 100, 2**31 - 1)):
        memory = TCyMemoryBuffer()
        protocol(wire, memory).write_message_begin(name, kind, seqid)
        head = memory.getvalue()
        assert wire.head(kind, name, seqid) == head
        assert read_head(head, 0) == (wire, MessageHead(kind, name, seqid, len(head)))
