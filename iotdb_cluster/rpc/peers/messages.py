"""Messages between nodes, in the encoding of `thrift/node.thrift` with the strict binary protocol.

They are encoded and decoded by hand, so that large bodies remain views on their frame and are not copied.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from iotdb_cluster.common.errors import CallerError, Moved, NotLeader, OutcomeUnknown, StaleSchema, Status
from iotdb_cluster.rpc.codec.frames import HEAD_BYTES
from iotdb_cluster.rpc.codec.idl import node
from iotdb_cluster.rpc.codec.structs import decode, encode
from iotdb_cluster.rpc.codec.wire import (
    BINARY,
    I32,
    STOP,
    STRING,
    STRUCT,
    Buffer,
    MalformedMessage,
    MessageHead,
    MessageKind,
    read_checked,
)

VERSION = 1  # of node.thrift
CANCEL = "cancel"  # the method of `cancel_parts`
Part = bytes | bytearray | memoryview
_LENGTH = struct.Struct(">I").pack
_RAFT_HEAD = BINARY.head(MessageKind.ONEWAY, "raft", 0) + b"\x0b\x00\x01"
_RAFT_BATCH_OFFSET = HEAD_BYTES + len(_RAFT_HEAD) + 4  # where the batch begins in its frame
_RESPONSE_SUCCESS = b"\x0c\x00\x00" + b"\x08\x00\x01" + struct.pack(">i", int(Status.SUCCESS)) + b"\x0b\x00\x03"
_CALL_HEAD = BINARY.head(MessageKind.CALL, "call", 0)[:-4]  # up to the sequence id
_CALL = struct.Struct(f">{HEAD_BYTES}x{len(_CALL_HEAD)}sI3sI")  # ... and on to the length of the method's name
_FIELD = struct.Struct(">3sI")
_METHOD_FIELD, _BODY_FIELD = b"\x0b\x00\x01", b"\x0b\x00\x02"
_REPLY_HEAD = BINARY.head(MessageKind.REPLY, "call", 0)[:-4]
_SUCCESS = struct.Struct(f">{HEAD_BYTES}x{len(_REPLY_HEAD)}sI{len(_RESPONSE_SUCCESS)}sI")  # up to the body
_STATUSES = {int(code): code for code in Status}


@dataclass(frozen=True, slots=True)
class PeerIdentity:
    """The node at the other end of a connection; `node` is 0 if it has no id yet. `purpose` names the connection."""

    node: int
    incarnation: bytes
    purpose: str
    cluster: str = ""
    start: int = 0
    introduction: bytes = field(default=b"", repr=False)  # as received; the `cluster` package interprets it


@dataclass(frozen=True, slots=True)
class Proof:
    """The authentication fields of a `hello`: empty, a nonce, or the same nonce with an HMAC of the cluster secret."""

    nonce: bytes = b""
    proof: bytes = b""


def hello_message(identity: PeerIdentity, seqid: int, proof: Proof = Proof(), introduction: bytes = b"") -> bytes:
    idl = node()
    hello = idl.Hello(
        version=VERSION,
        node=identity.node,
        incarnation=identity.incarnation,
        purpose=identity.purpose,
        cluster=identity.cluster,
        start=identity.start,
        nonce=proof.nonce or None,
        proof=proof.proof or None,
        introduction=introduction or None,
    )
    return BINARY.head(MessageKind.CALL, "hello", seqid) + encode(BINARY, idl.NodeService.hello_args(hello))


def read_hello(frame: Buffer, offset: int) -> PeerIdentity:
    """Decode the peer's identity from a `hello`. Raises CallerError if the peer has another protocol version."""
    hello = decode(BINARY, node().NodeService.hello_args, frame, offset).hello
    if hello.version != VERSION:
        raise CallerError(
            Status.INCOMPATIBLE_VERSION,
            f"a peer uses version {hello.version} of the node protocol, this node uses version {VERSION}",
        )
    return PeerIdentity(
        hello.node, hello.incarnation, hello.purpose, hello.cluster or "", hello.start or 0, hello.introduction or b""
    )


def welcome_message(message: MessageHead, body: bytes, introduction: bytes) -> bytes:
    """Encode the response that accepts a `hello`."""
    idl = node()
    response = idl.Answer(code=int(Status.SUCCESS), body=body, introduction=introduction or None)
    head = BINARY.head(MessageKind.REPLY, message.name, message.seqid)
    return head + encode(BINARY, idl.NodeService.hello_result(response))


def read_introduction(frame: Buffer, offset: int) -> bytes:
    """Return the introduction in a successful response to a `hello`; empty if it has none."""
    return decode(BINARY, node().NodeService.hello_result, frame, offset).success.introduction or b""


def read_proof(frame: Buffer, offset: int) -> Proof:
    """Decode the authentication fields of a `hello`."""
    hello = decode(BINARY, node().NodeService.hello_args, frame, offset).hello
    return Proof(hello.nonce or b"", hello.proof or b"")


def raft_parts(batch: Part) -> tuple[Part, ...]:
    return (_RAFT_HEAD + _LENGTH(len(batch)), batch, b"\x00")


def match_raft(frame: Buffer) -> memoryview | None:
    """Return the batch of a frame laid out exactly as by `raft_parts`, or None for any other frame."""
    size = len(frame) - _RAFT_BATCH_OFFSET - 1
    if size < 0 or not frame.startswith(_RAFT_HEAD, HEAD_BYTES) or frame[-1]:
        return None
    return (
        memoryview(frame)[_RAFT_BATCH_OFFSET:-1]
        if frame[_RAFT_BATCH_OFFSET - 4 : _RAFT_BATCH_OFFSET] == _LENGTH(size)
        else None
    )


def read_raft(frame: Buffer, offset: int) -> memoryview:
    """Return the batch of a Raft message as a view on the frame."""
    fields = _string_extents(frame, offset)
    if 1 not in fields:
        raise MalformedMessage("a raft message lacks its batch")
    start, stop = fields[1]
    return memoryview(frame)[start:stop]


def call_parts(method: str, bodies: Sequence[Part], seqid: int) -> tuple[Part, ...]:
    name = method.encode()
    head = _CALL_HEAD + _LENGTH(seqid) + _FIELD.pack(_METHOD_FIELD, len(name)) + name
    return (head + _FIELD.pack(_BODY_FIELD, sum(map(len, bodies))), *bodies, b"\x00")


def match_call(frame: Buffer) -> tuple[MessageHead, str, memoryview] | None:
    """Return the head, method and body of a frame as `call_parts` makes it; None for any other frame."""
    try:
        head, seqid, method_field, length = _CALL.unpack_from(frame)
        if head != _CALL_HEAD or method_field != _METHOD_FIELD:
            return None
        end = _CALL.size + length
        method, start = frame[_CALL.size : end].decode(), end + _FIELD.size
        if _FIELD.unpack_from(frame, end) != (_BODY_FIELD, len(frame) - start - 1) or frame[-1]:
            return None
    except struct.error, UnicodeDecodeError:
        return None
    return MessageHead(MessageKind.CALL, "call", seqid, _CALL.size - _FIELD.size), method, memoryview(frame)[start:-1]


def match_success(frame: Buffer) -> tuple[int, memoryview] | None:
    """Return the sequence id and body of a response to a call as `success_parts` makes it; None for any other frame."""
    size = len(frame) - _SUCCESS.size - 2
    if size < 0:
        return None
    head, seqid, fields, length = _SUCCESS.unpack_from(frame)
    if head != _REPLY_HEAD or fields != _RESPONSE_SUCCESS or length != size or frame[-2] or frame[-1]:
        return None
    return seqid, memoryview(frame)[_SUCCESS.size : -2]


def cancel_parts(seqid: int) -> tuple[Part, ...]:
    """Encode the cancellation of a call.

    It is itself a call, with sequence id 0, so the error from a node that does not support it is ignored.
    """
    return call_parts(CANCEL, [_LENGTH(seqid)], 0)


def cancelled_call(body: memoryview) -> int:
    """Return the sequence id of the call that a cancellation refers to."""
    return int.from_bytes(body, "big")


def read_call(frame: Buffer, offset: int) -> tuple[str, memoryview]:
    """Decode a call into its method name and its body, which is a view on the frame."""
    fields = _string_extents(frame, offset)
    if 1 not in fields or 2 not in fields:
        raise MalformedMessage("a call lacks its method or body")
    start, stop = fields[1]
    method = read_checked(lambda: frame[start:stop].decode())
    return method, memoryview(frame)[fields[2][0] : fields[2][1]]


def success_parts(message: MessageHead, bodies: Sequence[Part]) -> tuple[Part, ...]:
    head = BINARY.head(MessageKind.REPLY, message.name, message.seqid)
    return (head + _RESPONSE_SUCCESS + _LENGTH(sum(map(len, bodies))), *bodies, b"\x00\x00")


def failure_body(message: MessageHead, error: CallerError) -> bytes:
    """Encode an error response, preserving the error's class, code, message, leader and parts."""
    idl = node()
    parts = None
    if error.parts:
        parts = [
            idl.Failure(int(Status.SUCCESS)) if part is None else idl.Failure(*_encode_error(part))
            for part in error.parts
        ]
    code, text, kind, leader = _encode_error(error)
    response = idl.Answer(code=code, message=text, kind=kind, leader=leader, parts=parts)
    result = getattr(idl.NodeService, message.name + "_result")(response)
    return BINARY.head(MessageKind.REPLY, message.name, message.seqid) + encode(BINARY, result)


_ERROR_CLASSES: dict[int, type[CallerError]] = {2: Moved, 3: StaleSchema, 4: OutcomeUnknown}


def _encode_error(error: CallerError) -> tuple[int, str, int, int | None]:
    if isinstance(error, NotLeader):
        return int(error.code), error.message, 1, error.leader
    for kind, error_class in _ERROR_CLASSES.items():
        if isinstance(error, error_class):
            return int(error.code), error.message, kind, None
    return int(error.code), error.message, 0, None


def _decode_error(code: int, text: str | None, kind: int | None, leader: int | None) -> CallerError:
    text = text or ""
    if kind == 1:
        return NotLeader(leader or 0, text)
    if kind == 2:
        return Moved(text)
    if kind == 3:
        return StaleSchema(text)
    if kind == 4:
        return OutcomeUnknown(text)
    return CallerError(_STATUSES.get(code, Status.INTERNAL_SERVER_ERROR), text)


def read_response(frame: Buffer, message: MessageHead) -> memoryview:
    """Return the body of a successful response as a view on the frame, or raise the peer's error."""
    if message.kind == MessageKind.EXCEPTION:
        raise CallerError(Status.INTERNAL_SERVER_ERROR, "a peer could not decode a call")
    code, body = read_checked(lambda: _walk_response(frame, message.body))
    if code == Status.SUCCESS:
        start, stop = body
        return memoryview(frame)[start:stop]
    # the response is the only field of the result struct
    result: Any = decode(BINARY, node().NodeService.call_result, frame, message.body)
    response = result.success
    error = _decode_error(response.code, response.message, response.kind, response.leader)
    if response.parts is not None:
        error.parts = tuple(
            None if part.code == Status.SUCCESS else _decode_error(part.code, part.message, part.kind, part.leader)
            for part in response.parts
        )
    raise error


def _walk_response(frame: Buffer, offset: int) -> tuple[int, tuple[int, int]]:
    """Return the status code of a response and the extent of its body."""
    kind, number, offset = BINARY.field(frame, offset, 0)
    if kind != STRUCT or number != 0:
        raise MalformedMessage("a response from a peer has no result")
    code, body = 0, (offset, offset)
    while True:
        kind, number, offset = BINARY.field(frame, offset, 0)
        if kind == STOP:
            return code, body
        if number == 1 and kind == I32:
            code, offset = BINARY.i32(frame, offset)
        elif number == 3 and kind == STRING:
            body, offset = BINARY.blob(frame, offset)
        else:
            offset = BINARY.skip(frame, offset, kind, 2)


def _string_extents(frame: Buffer, offset: int) -> dict[int, tuple[int, int]]:
    """Return the extents of a message's string arguments, by field number."""

    def walk() -> dict[int, tuple[int, int]]:
        position = offset
        extents: dict[int, tuple[int, int]] = {}
        while True:
            kind, number, position = BINARY.field(frame, position, 0)
            if kind == STOP:
                return extents
            if kind == STRING:
                extents[number], position = BINARY.blob(frame, position)
            else:
                position = BINARY.skip(frame, position, kind, 1)

    return read_checked(walk)
