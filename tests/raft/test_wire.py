"""Encoding and decoding of Raft messages and configuration changes: round trips and malformed input."""

from __future__ import annotations

import struct

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from iotdb_cluster.common.errors import CorruptData, InvariantViolation
from iotdb_cluster.raft import (
    ConfChange,
    ConfChangeSingle,
    ConfChangeTransition,
    ConfChangeType,
    ConfState,
    Entries,
    Message,
    MessageType,
    RaftSnapshot,
    decode_conf_change,
    decode_message,
    encode_message,
)
from iotdb_cluster.raft.message import LOCAL_TYPES, encode_conf_change

u64 = st.integers(0, (1 << 64) - 1)
ids = st.lists(u64, max_size=5).map(tuple)
remote = st.sampled_from([kind for kind in MessageType if int(kind) not in LOCAL_TYPES])


@st.composite
def messages(draw: st.DrawFn) -> Message:
    kind = draw(remote)
    index = draw(st.integers(0, 1 << 60))
    payloads = draw(st.lists(st.binary(max_size=20), max_size=6))
    entries = Entries(
        index + 1 if payloads else 0,
        draw(st.lists(u64, min_size=len(payloads), max_size=len(payloads))),
        draw(st.lists(st.integers(0, 2), min_size=len(payloads), max_size=len(payloads))),
        payloads,
    )
    snapshot = st.builds(RaftSnapshot, u64, u64, st.builds(ConfState, ids, ids, ids, ids, st.booleans()), st.binary())
    return Message(
        kind,
        draw(u64),
        draw(u64),
        draw(st.integers(1, (1 << 64) - 1)),
        draw(u64),
        index,
        draw(u64),
        draw(u64),
        draw(st.booleans()),
        draw(u64),
        draw(st.binary(max_size=30)),
        entries,
        draw(st.none() | snapshot),
    )


@settings(deadline=None)
@given(messages())
def test_raft_message_survives_encoding_and_decoding(message: Message) -> None:
    assert decode_message(encode_message(message)) == message
    assert decode_message(memoryview(encode_message(message))) == message


@settings(deadline=None)
@given(messages(), st.data())
def test_truncated_or_padded_message_is_rejected(message: Message, data: st.DataObject) -> None:
    frame = encode_message(message)
    with pytest.raises(CorruptData):
        decode_message(frame[: data.draw(st.integers(0, len(frame) - 1))])
    with pytest.raises(CorruptData):
        decode_message(frame + b"\0")


@settings(deadline=None)
@given(messages(), st.data())
def test_mutated_message_decodes_exactly_or_raises_corrupt_data(message: Message, data: st.DataObject) -> None:
    frame = bytearray(encode_message(message))
    for _ in range(data.draw(st.integers(1, 4))):
        frame[data.draw(st.integers(0, len(frame) - 1))] = data.draw(st.integers(0, 255))
    try:
        decoded = decode_message(frame)
    except CorruptData:
        return
    assert encode_message(decoded) == bytes(frame)


@settings(deadline=None)
@given(st.binary(max_size=200))
def test_decoding_random_bytes_as_a_message_raises_only_corrupt_data(noise: bytes) -> None:
    for frame in (noise, b"\1\3" + noise):
        try:
            decode_message(frame)
        except CorruptData:
            continue


def test_message_with_huge_length_fields_is_rejected() -> None:
    frame = bytearray(encode_message(Message(MessageType.APP, 1, 2, 3)))
    frame[-4:] = struct.pack(">I", 0xFFFFFFFF)
    with pytest.raises(CorruptData):
        decode_message(frame)
    frame[-8:-4] = struct.pack(">I", 0xFFFFFFFF)
    with pytest.raises(CorruptData):
        decode_message(frame)


def test_message_whose_entries_do_not_follow_its_index_is_rejected() -> None:
    message = Message(MessageType.APP, 1, 2, 3, index=7, entries=Entries(9, [1], [0], [b""]))
    with pytest.raises(CorruptData):
        decode_message(encode_message(message))


@pytest.mark.parametrize("kind", sorted(LOCAL_TYPES))
def test_local_message_types_cannot_be_encoded_or_decoded(kind: int) -> None:
    with pytest.raises(InvariantViolation):
        encode_message(Message(MessageType(kind), 1, 2, 3))
    frame = bytearray(encode_message(Message(MessageType.APP, 1, 2, 3)))
    frame[1] = kind
    with pytest.raises(CorruptData):
        decode_message(frame)


def test_only_forwarded_requests_may_omit_the_term() -> None:
    decode_message(encode_message(Message(MessageType.READ_INDEX, 1, 2, context=b"x")))
    with pytest.raises(CorruptData):
        decode_message(encode_message(Message(MessageType.SNAP, 1, 2)))


changes = st.lists(st.builds(ConfChangeSingle, st.sampled_from(ConfChangeType), u64), max_size=5).map(tuple)


@settings(deadline=None)
@given(st.builds(ConfChange, changes, st.sampled_from(ConfChangeTransition), st.binary(max_size=9)))
def test_configuration_change_survives_encoding_and_decoding(change: ConfChange) -> None:
    assert decode_conf_change(encode_conf_change(change)) == change


@settings(deadline=None)
@given(st.binary(max_size=40))
def test_decoding_random_bytes_as_a_configuration_change_raises_only_corrupt_data(noise: bytes) -> None:
    for payload in (noise, b"\1" + noise):
        try:
            decode_conf_change(payload)
        except CorruptData:
            continue
