"""Thrift decoding of any input quickly returns a value or raises `MalformedMessage`, and stays within the frame."""

from __future__ import annotations

import random
import struct
import time
import tracemalloc
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from iotdb_cluster.common import limits
from iotdb_cluster.rpc.codec.idl import client as idl
from iotdb_cluster.rpc.codec.structs import decode, encode
from iotdb_cluster.rpc.codec.wire import BINARY, COMPACT, MalformedMessage, Wire, read_head
from iotdb_cluster.rpc.ingest.decoder import HOT_CALLS, InsertDecoder

METHODS = (
    "openSession",
    "executeStatement",
    "createMultiTimeseries",
    "insertTablet",
    "insertRecords",
    "createTimeseries",
)


def arguments(name: str) -> type:
    return getattr(idl().TSIService, name + "_args")  # type: ignore[no-any-return]


def requests() -> dict[str, Any]:
    thrift = idl()
    times = np.arange(3, dtype=">i8").tobytes()
    return {
        "openSession": thrift.TSOpenSessionReq(2, "+08:00", "root", "root", {"version": "V_0_12"}),
        "executeStatement": thrift.TSExecuteStatementReq(1, "SELECT *", 2, 100, 1000, False),
        "fetchResults": thrift.TSFetchResultsReq(1, "SELECT", 5, 2, True, 7),
        "createMultiTimeseries": thrift.TSCreateMultiTimeseriesReq(
            1, ["root.a.b.c", "root.ä"], [1, 2], [0, 0], [1, 1], None, [{"a": "b"}, {}], None, ["x", "y"]
        ),
        "createTimeseries": thrift.TSCreateTimeseriesReq(1, "root.a.b", 1, 2, 1, {"loss": "sdt"}, {}, {"k": "v"}, "m"),
        "createSchemaTemplate": thrift.TSCreateSchemaTemplateReq(1, "t", ["a"], [["m", "n"]], [[1, 2]], [[0, 0]], [1]),
        "insertTablet": thrift.TSInsertTabletReq(1, "root.a", ["x"], times, times, [2], 3),
        "insertTablets": thrift.TSInsertTabletsReq(1, ["root.a"], [["x"]], [times], [times], [[2]], [3]),
        "insertRecord": thrift.TSInsertRecordReq(1, "root.a", ["x"], b"\x00\x01", 5),
        "insertRecords": thrift.TSInsertRecordsReq(1, ["root.a"] * 2, [["x"]] * 2, [b"\x00\x01"] * 2, [-(2**63), 7]),
        "insertRecordsOfOneDevice": thrift.TSInsertRecordsOfOneDeviceReq(1, "root.a", [["x"]], [b"\x00\x01"], [5]),
        "insertStringRecords": thrift.TSInsertStringRecordsReq(1, ["root.a"], [["x"]], [["1"]], [5]),
        "deleteData": thrift.TSDeleteDataReq(1, ["root.a.b", "root.**"], -5, 2**63 - 1),
    }


@pytest.fixture(params=sorted(requests()))
def name(request: pytest.FixtureRequest) -> str:
    return request.param  # type: ignore[no-any-return]


def read(wire: Wire, name: str, data: bytes) -> Any:
    """Decode a call's arguments with the decoder that the service uses for it."""
    if name in HOT_CALLS:
        return InsertDecoder().decode(wire, name, data, 0)
    return decode(wire, arguments(name), data, 0)


def test_valid_thrift_requests_round_trip(wire: Wire, name: str) -> None:
    request = requests()[name]
    data = encode(wire, arguments(name)(request))
    assert decode(wire, arguments(name), data, 0).req == request


def test_request_truncated_at_any_byte_is_malformed(wire: Wire, name: str) -> None:
    data = encode(wire, arguments(name)(requests()[name]))
    for stop in range(len(data)):
        with pytest.raises(MalformedMessage):
            read(wire, name, data[:stop])


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_mutated_request_decodes_or_raises_malformed_message(wire: Wire, name: str, seed: int) -> None:
    rng = random.Random(seed)
    data = encode(wire, arguments(name)(requests()[name]))
    for _ in range(300):
        changed = bytearray(data)
        for _ in range(rng.randint(1, 4)):
            changed[rng.randrange(len(changed))] = rng.choice((0, 1, 0x7F, 0x80, 0xFF, rng.randrange(256)))
        try:
            read(wire, name, bytes(changed))
        except MalformedMessage:
            continue


@settings(max_examples=300, deadline=None)
@given(data=st.binary(max_size=200), name=st.sampled_from(METHODS), wire=st.sampled_from((BINARY, COMPACT)))
def test_random_arguments_decode_or_raise_malformed_message(data: bytes, name: str, wire: Wire) -> None:
    try:
        read(wire, name, data)
    except MalformedMessage:
        return


@settings(max_examples=200, deadline=None)
@given(data=st.binary(max_size=60))
def test_random_message_header_decodes_or_raises_malformed_message(data: bytes) -> None:
    try:
        read_head(data, 0)
    except MalformedMessage:
        return


def binary_field(kind: int, number: int, value: bytes) -> bytes:
    return struct.pack(">bh", kind, number) + value


def compact_field(kind: int, number: int, value: bytes) -> bytes:
    return bytes((kind, number << 1)) + value


def assert_rejected_cheaply(decoder: Callable[[], Any]) -> None:
    """Assert that a decoder raises `MalformedMessage` quickly and with little memory."""
    tracemalloc.start()
    began = time.perf_counter()
    with pytest.raises(MalformedMessage):
        decoder()
    seconds = time.perf_counter() - began
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert seconds < 0.5
    assert peak < 2 * limits.MIB


def test_truncated_tablet_does_not_expose_memory_beyond_frame(wire: Wire) -> None:
    """A truncated tablet is rejected without reading memory beyond its frame.

    An unchecked decoder returns 80,000 bytes of values for these 50,000 bytes.
    """
    times = np.arange(1000, dtype=">i8").tobytes()
    request = idl().TSInsertTabletReq(1, "root.a.d", [f"s{i}" for i in range(10)], times * 10, times, [2] * 10, 1000)
    data = encode(wire, arguments("insertTablet")(request))[:50_000]
    assert_rejected_cheaply(lambda: InsertDecoder().decode(wire, "insertTablet", data, 0))
    assert_rejected_cheaply(lambda: decode(wire, arguments("insertTablet"), data, 0))


@pytest.mark.parametrize("count", [20_000_000, 2**31 - 1, 2**32 - 1])
@pytest.mark.parametrize("method", ["insertTablet", "insertRecords", "createMultiTimeseries", "insertStringRecords"])
def test_huge_list_count_in_small_frame_is_rejected_cheaply(method: str, count: int) -> None:
    """A small frame that declares a huge list is rejected quickly and with little memory.

    An unchecked decoder would loop over the declared count and block the process.
    """
    for element in (11, 8, 10, 12, 13, 15, 2):
        for number in range(2, 9):
            head = binary_field(12, 1, binary_field(10, 1, bytes(8)))
            data = head + binary_field(15, number, struct.pack(">bI", element, count)) + bytes(20)
            assert_rejected_cheaply(lambda data=data: read(BINARY, method, data))  # type: ignore[misc]
    size = bytearray()
    number = count
    while number > 0x7F:
        size.append(number & 0x7F | 0x80)
        number >>= 7
    size.append(number)
    for element in (8, 5, 6, 12, 11, 9, 1):
        for number in range(2, 9):
            head = compact_field(12, 1, compact_field(6, 1, b"\0"))
            data = head + compact_field(9, number, bytes((0xF0 | element,)) + size) + bytes(20)
            assert_rejected_cheaply(lambda data=data: read(COMPACT, method, data))  # type: ignore[misc]


@pytest.mark.parametrize("length", [21, 2**31 - 1, -1, -(2**31)])
def test_huge_and_negative_string_lengths_are_rejected(length: int) -> None:
    for method in ("executeStatement", "insertRecord", "insertTablet"):
        text = struct.pack(">i", length) + bytes(20)
        data = binary_field(12, 1, binary_field(10, 1, bytes(8)) + binary_field(11, 2, text))
        assert_rejected_cheaply(lambda data=data, method=method: read(BINARY, method, data))  # type: ignore[misc]


def test_value_readers_do_not_read_past_frame_end(wire: Wire) -> None:
    """The readers of Thrift values do not read past the end of a frame.

    Each reader is called directly, so that no later check can hide a missing one.
    """
    head = struct.pack(">I", 3) if wire is BINARY else b"\x03"
    listed = (b"\x0b\x00\x00\x00\x01" if wire is BINARY else b"\x18") + head
    for decoder, start in ((wire.blob, head), (wire.text, head), (wire.strings, listed), (wire.blobs, listed)):
        assert decoder(start + b"abc", 0)[1] == len(start) + 3
        with pytest.raises(MalformedMessage, match=r"3 bytes, 2 are left|1 elements"):
            decoder(start + b"ab", 0)
    for kind in (2, 3, 4, 11):
        with pytest.raises((MalformedMessage, IndexError, struct.error)):
            wire.skip(b"", 0, kind, 1)


def test_deeply_nested_thrift_message_is_rejected() -> None:
    deep = 100_000
    for method in ("executeStatement", "insertRecord"):
        assert_rejected_cheaply(lambda method=method: read(BINARY, method, binary_field(12, 1, b"\x0c\x00\x09" * deep)))  # type: ignore[misc]
        assert_rejected_cheaply(lambda method=method: read(COMPACT, method, compact_field(12, 1, b"\x1c" * deep)))  # type: ignore[misc]
        lists = b"\x0f\x00\x00\x00\x01" * deep
        assert_rejected_cheaply(  # type: ignore[misc]
            lambda method=method, lists=lists: read(BINARY, method, binary_field(12, 1, binary_field(15, 9, lists)))
        )
        assert_rejected_cheaply(
            lambda method=method: read(COMPACT, method, compact_field(12, 1, compact_field(9, 9, b"\x19" * deep)))
        )  # type: ignore[misc]


def test_unknown_structs_are_skipped_up_to_the_nesting_limit() -> None:
    plain = encode(BINARY, idl().TSCloseSessionReq(1))[:-1]
    passed = 0
    for depth in range(55, 70):
        nested = binary_field(12, 9, b"")
        data = binary_field(12, 1, plain + nested * depth + b"\0" * depth + b"\0") + b"\0"
        try:
            decode(BINARY, arguments("closeSession"), data, 0)
            passed += 1
        except MalformedMessage:
            continue
    assert 5 <= passed <= 10


def test_missing_required_thrift_field_is_rejected(wire: Wire) -> None:
    thrift = idl()
    data = encode(wire, arguments("executeStatement")(thrift.TSExecuteStatementReq(1, None, 2)))
    with pytest.raises(MalformedMessage, match=r"TSExecuteStatementReq lacks required field 2 \(statement\)"):
        decode(wire, arguments("executeStatement"), data, 0)
    with pytest.raises(MalformedMessage, match="insertTablet_args lacks required field 1"):
        decode(wire, arguments("insertTablet"), b"\0", 0)
    with pytest.raises(MalformedMessage, match="argument 1"):
        InsertDecoder().decode(wire, "insertTablet", b"\0", 0)
    for method in sorted(HOT_CALLS):
        request = requests()[method]
        request.sessionId = None
        with pytest.raises(MalformedMessage, match="field 1"):
            read(wire, method, encode(wire, arguments(method)(request)))


def test_thrift_fields_of_unexpected_type_are_skipped() -> None:
    thrift = idl()
    good = thrift.TSExecuteStatementReq(1, "SELECT", 2)
    body = encode(BINARY, good)[:-1]
    odd = binary_field(11, 4, struct.pack(">i", 3) + b"abc") + binary_field(15, 6, b"\x08\0\0\0\x01\0\0\0\x07")
    odd += binary_field(13, 99, b"\x0b\x08\0\0\0\x01\0\0\0\x01k\0\0\0\x05")
    data = binary_field(12, 1, body + odd + b"\0") + b"\0"
    assert decode(BINARY, arguments("executeStatement"), data, 0).req == good
    # A required field that is skipped counts as missing.
    data = binary_field(12, 1, binary_field(11, 1, struct.pack(">i", 0)) + body[11:] + b"\0") + b"\0"
    with pytest.raises(MalformedMessage, match="field 1"):
        decode(BINARY, arguments("executeStatement"), data, 0)
    # The compact protocol's internal type codes are invalid in the binary protocol.
    with pytest.raises(MalformedMessage, match="unknown type 33"):
        decode(BINARY, arguments("fetchResults"), binary_field(12, 1, binary_field(33, 5, b"")) + b"\0", 0)


def test_list_with_wrong_element_type_is_rejected() -> None:
    data = binary_field(12, 1, binary_field(10, 1, bytes(8)) + binary_field(15, 2, b"\x08\0\0\0\x01\0\0\0\x07"))
    for method in ("deleteData", "insertRecords"):
        with pytest.raises(MalformedMessage, match="elements of type 8"):
            read(BINARY, method, data)


def test_invalid_utf8_string_is_rejected(wire: Wire) -> None:
    for method in ("executeStatement", "insertTablet", "insertRecord", "insertRecords", "deleteData"):
        data = encode(wire, arguments(method)(requests()[method]))
        wrong = data.replace(b"SELECT", b"SEL\xff\xfeT").replace(b"root.a", b"root\xc3\x28")
        with pytest.raises(MalformedMessage, match="UTF-8"):
            read(wire, method, wrong)


def test_large_valid_list_is_decoded_quickly() -> None:
    names = ["s"] * 200_000
    data = encode(BINARY, arguments("deleteData")(idl().TSDeleteDataReq(1, names, 0, 1)))
    began = time.perf_counter()
    assert len(decode(BINARY, arguments("deleteData"), data, 0).req.paths) == len(names)
    assert time.perf_counter() - began < 2
