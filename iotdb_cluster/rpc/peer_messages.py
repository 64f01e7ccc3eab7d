"""Messages between nodes, in the encoding of `thrift/node.thrift` with the strict binary protocol.

They are encoded and decoded by hand, so that large bodies remain views on their frame and are not copied.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from iotdb_cluster.common.errors import CallerError, Moved, NotLeader, OutcomeUnknown, StaleSchema, Status
from iotdb_cluster.rpc.checker import decode, encode
from iotdb_cluster.rpc.frames import HEAD_BYTES
from iotdb_cluster.rpc.idl import node
from iotdb_cluster.rpc.wire import BINARY, I32, STOP, STRING, STRUCT, Buffer, Malformed, Message, MessageKind, guarded

VERSION = 1  # of node.thrift
CANCEL = "cancel"  # the method of `cancel_parts`
Part = bytes | bytearray | memoryview
_LENGTH = struct.Struct(">I").pack
_RAFT_HEAD = BINARY.head(MessageKind.ONEWAY, "raft", 0) + b"\x0b\x00\x01"
_RAFT_AT = HEAD_BYTES + len(_RAFT_HEAD) + 4  # where the batch begins in its frame
_ANSWER_SUCCESS = b"\x0c\x00\x00" + b"\x08\x00\x01" + struct.pack(">i", int(Status.SUCCESS)) + b"\x0b\x00\x03"
_CALL_HEAD = BINARY.head(MessageKind.CALL, "call", 0)[:-4]  # up to the sequence id
_CALL = struct.Struct(f">{HEAD_BYTES}x{len(_CALL_HEAD)}sI3sI")  # ... and on to the length of the method's name
_FIELD = struct.Struct(">3sI")
_METHOD_FIELD, _BODY_FIELD = b"\x0b\x00\x01", b"\x0b\x00\x02"
_REPLY_HEAD = BINARY.head(MessageKind.REPLY, "call", 0)[:-4]
_SUCCESS = struct.Struct(f">{HEAD_BYTES}x{len(_REPLY_HEAD)}sI{len(_ANSWER_SUCCESS)}sI")  # up to the body
_STATUSES = {int(code): code for code in Status}


@dataclass(frozen=True, slots=True)
class PeerIdentity:
    """The node at the other end of a connection; `node` is 0 if it has no id yet. `purpose` names the connection."""

    node: int
    incarnation: bytes
    purpose: str
    cluster: str = ""
    start: int = 0


@dataclass(frozen=True, slots=True)
class Proof:
    """The authentication fields of a `hello`: empty, a nonce, or the same nonce with an HMAC of the cluster secret."""

    nonce: bytes = b""
    proof: bytes = b""


def hello_message(identity: PeerIdentity, seqid: int, proof: Proof = Proof()) -> bytes:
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
    )
    return BINARY.head(MessageKind.CALL, "hello", seqid) + encode(BINARY, idl.NodeService.hello_args(hello))


def read_hello(frame: Buffer, at: int) -> PeerIdentity:
    """Decode the peer's identity from a `hello`. Raises CallerError if the peer has another protocol version."""
    hello = decode(BINARY, node().NodeService.hello_args, frame, at).hello
    if hello.version != VERSION:
        raise CallerError(
            Status.INCOMPATIBLE_VERSION,
            f"a peer uses version {hello.version} of the node protocol, this node uses version {VERSION}",
        )
    return PeerIdentity(hello.node, hello.incarnation, hello.purpose, hello.cluster or "", hello.start or 0)


def read_proof(frame: Buffer, at: int) -> Proof:
    """Decode the authentication fields of a `hello`."""
    hello = decode(BINARY, node().NodeService.hello_args, frame, at).hello
    return Proof(hello.nonce or b"", hello.proof or b"")


def raft_parts(batch: Part) -> tuple[Part, ...]:
    return (_RAFT_HEAD + _LENGTH(len(batch)), batch, b"\x00")


def quick_raft(frame: Buffer) -> memoryview | None:
    """Return the batch of a frame laid out exactly as by `raft_parts`, or None for any other frame."""
    size = len(frame) - _RAFT_AT - 1
    if size < 0 or not frame.startswith(_RAFT_HEAD, HEAD_BYTES) or frame[-1]:
        return None
    return memoryview(frame)[_RAFT_AT:-1] if frame[_RAFT_AT - 4 : _RAFT_AT] == _LENGTH(size) else None


def read_raft(frame: Buffer, at: int) -> memoryview:
    """Return the batch of a Raft message as a view on the frame."""
    fields = _strings(frame, at)
    if 1 not in fields:
        raise Malformed("a raft message lacks its batch")
    start, stop = fields[1]
    return memoryview(frame)[start:stop]


def call_parts(method: str, bodies: Sequence[Part], seqid: int) -> tuple[Part, ...]:
    name = method.encode()
    head = _CALL_HEAD + _LENGTH(seqid) + _FIELD.pack(_METHOD_FIELD, len(name)) + name
    return (head + _FIELD.pack(_BODY_FIELD, sum(map(len, bodies))), *bodies, b"\x00")


def quick_call(frame: Buffer) -> tuple[Message, str, memoryview] | None:
    """Return the head, method and body of a frame as `call_parts` makes it; None for any other frame."""
    try:
        head, seqid, method_field, length = _CALL.unpack_from(frame)
        if head != _CALL_HEAD or method_field != _METHOD_FIELD:
            return None
        end = _CALL.size + length
        method, start = frame[_CALL.size : end].decode(), end + _FIELD.size
        if _FIELD.unpack_from(frame, end) != (_BODY_FIELD, len(frame) - start - 1) or frame[-1]:
            return None
    except (struct.error, UnicodeDecodeError):
        return None
    return Message(MessageKind.CALL, "call", seqid, _CALL.size - _FIELD.size), method, memoryview(frame)[start:-1]


def quick_success(frame: Buffer) -> tuple[int, memoryview] | None:
    """Return the sequence id and body of a response to a call as `success_parts` makes it; None for any other frame."""
    size = len(frame) - _SUCCESS.size - 2
    if size < 0:
        return None
    head, seqid, fields, length = _SUCCESS.unpack_from(frame)
    if head != _REPLY_HEAD or fields != _ANSWER_SUCCESS or length != size or frame[-2] or frame[-1]:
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


def read_call(frame: Buffer, at: int) -> tuple[str, memoryview]:
    """Decode a call into its method name and its body, which is a view on the frame."""
    fields = _strings(frame, at)
    if 1 not in fields or 2 not in fields:
        raise Malformed("a call lacks its method or body")
    start, stop = fields[1]
    method = guarded(lambda: frame[start:stop].decode())
    return method, memoryview(frame)[fields[2][0] : fields[2][1]]


def success_parts(message: Message, bodies: Sequence[Part]) -> tuple[Part, ...]:
    head = BINARY.head(MessageKind.REPLY, message.name, message.seqid)
    return (head + _ANSWER_SUCCESS + _LENGTH(sum(map(len, bodies))), *bodies, b"\x00\x00")


def failure_body(message: Message, error: CallerError) -> bytes:
    """Encode an error response, preserving the error's class, code, message, leader and parts."""
    idl = node()
    parts = None
    if error.parts:
        parts = [
            idl.Failure(int(Status.SUCCESS)) if part is None else idl.Failure(*_failure(part)) for part in error.parts
        ]
    code, text, kind, leader = _failure(error)
    answer = idl.Answer(code=code, message=text, kind=kind, leader=leader, parts=parts)
    result = getattr(idl.NodeService, message.name + "_result")(answer)
    return BINARY.head(MessageKind.REPLY, message.name, message.seqid) + encode(BINARY, result)


_KINDS: dict[int, type[CallerError]] = {2: Moved, 3: StaleSchema, 4: OutcomeUnknown}


def _failure(error: CallerError) -> tuple[int, str, int, int | None]:
    if isinstance(error, NotLeader):
        return int(error.code), error.message, 1, error.leader
    for kind, family in _KINDS.items():
        if isinstance(error, family):
            return int(error.code), error.message, kind, None
    return int(error.code), error.message, 0, None


def _error(code: int, text: str | None, kind: int | None, leader: int | None) -> CallerError:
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


def read_answer(frame: Buffer, message: Message) -> memoryview:
    """Return the body of a successful response as a view on the frame, or raise the peer's error."""
    if message.kind == MessageKind.EXCEPTION:
        raise CallerError(Status.INTERNAL_SERVER_ERROR, "a peer could not decode a call")
    code, body = guarded(lambda: _walk_answer(frame, message.body))
    if code == Status.SUCCESS:
        start, stop = body
        return memoryview(frame)[start:stop]
    # the response is the only field of the result struct
    result: Any = decode(BINARY, node().NodeService.call_result, frame, message.body)
    answer = result.success
    error = _error(answer.code, answer.message, answer.kind, answer.leader)
    if answer.parts is not None:
        error.parts = tuple(
            None if part.code == Status.SUCCESS else _error(part.code, part.message, part.kind, part.leader)
            for part in answer.parts
        )
    raise error


def _walk_answer(frame: Buffer, at: int) -> tuple[int, tuple[int, int]]:
    """Return the status code of a response and the extent of its body."""
    kind, number, at = BINARY.field(frame, at, 0)
    if kind != STRUCT or number != 0:
        raise Malformed("a response from a peer has no result")
    code, body = 0, (at, at)
    while True:
        kind, number, at = BINARY.field(frame, at, 0)
        if kind == STOP:
            return code, body
        if number == 1 and kind == I32:
            code, at = BINARY.i32(frame, at)
        elif number == 3 and kind == STRING:
            body, at = BINARY.blob(frame, at)
        else:
            at = BINARY.skip(frame, at, kind, 2)


def _strings(frame: Buffer, at: int) -> dict[int, tuple[int, int]]:
    """Return the extents of a message's string arguments, by field number."""

    def walk() -> dict[int, tuple[int, int]]:
        place = at
        found: dict[int, tuple[int, int]] = {}
        while True:
            kind, number, place = BINARY.field(frame, place, 0)
            if kind == STOP:
                return found
            if kind == STRING:
                found[number], place = BINARY.blob(frame, place)
            else:
                place = BINARY.skip(frame, place, kind, 1)

    return guarded(walk)
