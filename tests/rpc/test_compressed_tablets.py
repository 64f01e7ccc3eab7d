"""Tests the decoding of compressed tablets against reference encoders and bytes recorded from a Java client."""

from __future__ import annotations

import struct
import subprocess
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from iotdb_cluster.common import limits
from iotdb_cluster.common.columns import Column, TextColumn, Values
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.rpc.codec.idl import client as idl
from iotdb_cluster.rpc.codec.wire import Wire
from iotdb_cluster.rpc.ingest import tsfile_columns
from iotdb_cluster.rpc.ingest.packed_tablets import unpack_tablet
from iotdb_cluster.rpc.ingest.values import read_tablet
from tests.rpc.fake_service import RunningService
from tests.rpc.packed_encoders import (
    BOOLEAN,
    DOUBLE,
    FLOAT,
    GORILLA,
    GZIP,
    INT32,
    INT64,
    LZ4,
    PLAIN,
    RLE,
    SNAPPY,
    TEXT,
    TS_2DIFF,
    UNCOMPRESSED,
    ZSTD,
    encoded,
    pack,
    plain,
    ts_2diff,
)

Cells = tuple[Any, list[bool] | None]  # (big-endian numbers or strings, null flags)


def decode_tablet(
    times: bytes, values: bytes, codes: Sequence[int], encodings: Sequence[int], rows: int, method: int
) -> list[Cells]:
    """Decode a tablet's two buffers as the server does. Return the timestamps followed by the columns."""
    frame = b"front" + times + values + b"back"
    extents = (5 + len(times), len(frame) - 4), (5, 5 + len(times))
    decoded = unpack_tablet(frame, tuple(codes), *extents, rows, bytes(encodings), method)
    tablet = read_tablet(
        decoded[0], "root.d", tuple(f"s{index}" for index in range(len(codes))), tuple(codes), *decoded[1:], rows, True
    )
    assert tablet is not None
    assert len(tablet) == rows
    return [
        (comparable(tablet.times), None),
        *((comparable(column.values), nulls_of(column)) for column in tablet.columns),
    ]


def comparable(values: Values) -> Any:
    if isinstance(values, TextColumn):
        return values.tolist()
    return values.astype(values.dtype.newbyteorder(">")).tobytes()


def nulls_of(column: Column) -> list[bool] | None:
    return None if column.valid is None else (~column.valid).tolist()


def expected(cells: Sequence[Any], kind: int, nulls: list[bool] | None = None) -> Cells:
    return (list(cells) if kind == TEXT else plain(cells, kind)), nulls


CELLS: dict[int, st.SearchStrategy[Any]] = {
    BOOLEAN: st.booleans(),
    INT32: st.integers(-(2**31), 2**31 - 1) | st.integers(0, 3),
    INT64: st.integers(-(2**63), 2**63 - 1) | st.integers(0, 3),
    FLOAT: st.floats(width=32) | st.sampled_from([0.0, 1.0, 1.5]),
    DOUBLE: st.floats() | st.sampled_from([0.0, 1.0, 1.5]),
    TEXT: st.text(max_size=20).map(str.encode),
}
ENCODINGS = {
    BOOLEAN: [PLAIN, RLE],
    INT32: [PLAIN, RLE, TS_2DIFF, GORILLA],
    INT64: [PLAIN, RLE, TS_2DIFF, GORILLA],
    FLOAT: [PLAIN, GORILLA],
    DOUBLE: [PLAIN, GORILLA],
    TEXT: [PLAIN],
}


@st.composite
def columns(draw: st.DrawFn) -> tuple[list[int], list[tuple[int, int, list[Any], list[bool] | None]]]:
    """Draw timestamps, and the type, encoding, values and null flags of each column."""
    rows = draw(st.integers(1, 40))
    times = draw(st.lists(CELLS[INT64], min_size=rows, max_size=rows))
    specs = []
    for kind in draw(st.lists(st.sampled_from(list(CELLS)), min_size=1, max_size=5)):
        cells = draw(st.lists(CELLS[kind], min_size=rows, max_size=rows))
        if draw(st.booleans()):
            cells = [cells[index // 9] for index in range(rows)]
        nulls = draw(st.none() | st.lists(st.booleans(), min_size=rows, max_size=rows))
        specs.append((kind, draw(st.sampled_from(ENCODINGS[kind])), cells, nulls))
    return times, specs


def bitmap(nulls: list[bool] | None) -> bytes:
    if nulls is None:
        return b"\0"
    return b"\1" + sum(1 << index for index, null in enumerate(nulls) if null).to_bytes(len(nulls) // 8 + 1, "little")


@pytest.mark.slow
@settings(max_examples=300, deadline=None)
@given(tablet=columns(), method=st.sampled_from([LZ4, LZ4, UNCOMPRESSED, GZIP, ZSTD]), marked=st.booleans())
def test_compressed_tablet_round_trips_for_all_encodings(tablet: Any, method: int, marked: bool) -> None:
    times, specs = tablet
    rows = len(times)
    values = b"".join(encoded(cells, kind, encoding) for kind, encoding, cells, _ in specs)
    if marked:
        values += b"".join(bitmap(nulls) for *_, nulls in specs)
    codes, encodings = [kind for kind, *_ in specs], [TS_2DIFF, *(encoding for _, encoding, *_ in specs)]
    blocks = pack(ts_2diff(times, INT64), method), pack(values, method)
    columns = [expected(cells, kind, nulls if marked else None) for kind, _, cells, nulls in specs]
    assert decode_tablet(*blocks, codes, encodings, rows, method) == [expected(times, INT64), *columns]


@pytest.mark.parametrize("shape", ["walk", "steps", "random", "constant"])
def test_long_encoded_columns_are_decoded_correctly(shape: str) -> None:
    """Long encoded columns of a tablet are decoded correctly.

    The columns exceed one decoding step and contain long runs of each kind of record.
    """
    rows = 9_000
    rng = np.random.default_rng(3)
    cells = {
        "walk": np.cumsum(rng.normal(size=rows)).round(1),
        "steps": np.repeat(rng.integers(0, 99, rows // 300), 300).astype(float),
        "random": rng.normal(size=rows),
        "constant": np.full(rows, 1.5),
    }[shape].tolist()
    numbers = [int(10 * cell) for cell in cells]
    kinds = [(DOUBLE, GORILLA, cells), (INT64, TS_2DIFF, numbers), (FLOAT, GORILLA, cells), (INT32, GORILLA, numbers)]
    kinds += [(INT32, RLE, [abs(cell) for cell in numbers]), (DOUBLE, GORILLA, cells[::-1])]
    times = list(range(rows))
    values = b"".join(encoded(column, kind, encoding) for kind, encoding, column in kinds)
    columns = [expected(column, kind) for kind, _, column in kinds]
    codes, encodings = [kind for kind, *_ in kinds], [TS_2DIFF, *(encoding for _, encoding, _ in kinds)]
    assert decode_tablet(pack(ts_2diff(times, INT64)), pack(values), codes, encodings, rows, LZ4) == [
        expected(times, INT64),
        *columns,
    ]


# Twelve rows of the client 2.0.7: INT32 0 to 11 (row 1 null), TEXT t0 to t11 (rows 2 and 9 null), DOUBLE 0 to 1.375.
TIMES = "560000000b000100900100000000000003e800000018"
VALUES = (
    "930000000b00000002000100302555540f0021743006001331160031027433100011340600113506001136060011370600133828003003"
    "74313900340374313a00f01100c21fff2c0e601ca0be681cc079cb0be701cd079c136007000102000104020000000080"
)


def test_tablet_recorded_from_java_client_is_decoded() -> None:
    codes, encodings = [INT32, TEXT, DOUBLE], [TS_2DIFF, TS_2DIFF, PLAIN, GORILLA]
    decoded = decode_tablet(bytes.fromhex(TIMES), bytes.fromhex(VALUES), codes, encodings, 12, LZ4)
    strings = [b"" if row in (2, 9) else b"t%d" % row for row in range(12)]
    assert decoded == [
        expected(range(1000, 1012), INT64),
        expected([0, 0, *range(2, 12)], INT32, [row == 1 for row in range(12)]),
        expected(strings, TEXT, [row in (2, 9) for row in range(12)]),
        expected([row / 8 for row in range(12)], DOUBLE),
    ]


# Columns encoded by the Java client: type, encoding, values, bytes.
RECORDED: list[tuple[int, int, list[Any], str]] = [
    (BOOLEAN, RLE, [True, True], "04010302c0"),
    (INT32, RLE, [14, 12], "07040302ec000000"),
    (INT32, TS_2DIFF, [-3_997_750, -889_084], "0000000100000000002f6f3affc2ffca"),
    (INT64, RLE, [0x59, 0x56], "0a070302b3580000000000"),
    (INT64, GORILLA, [0x32, 0x32], "0000000000000032607d0000000000000064"),
]


@pytest.mark.parametrize(("kind", "encoding", "cells", "recorded"), RECORDED)
def test_columns_recorded_from_java_encoder_are_decoded(
    kind: int, encoding: int, cells: list[Any], recorded: str
) -> None:
    rows = len(cells)
    times = ts_2diff(range(rows), INT64)
    decoded = decode_tablet(times, bytes.fromhex(recorded), [kind], [TS_2DIFF, encoding], rows, UNCOMPRESSED)
    assert decoded == [expected(range(rows), INT64), expected(cells, kind)]


# --- invalid input ----------------------------------------------------------------------------------------------------

ROWS = 20
GOOD = [
    (kind, encoding, [{BOOLEAN: cell % 2 == 0, TEXT: b"x" * cell}.get(kind, cell) for cell in range(ROWS)])
    for kind in (BOOLEAN, INT32, TEXT, INT64, FLOAT, DOUBLE)
    for encoding in ENCODINGS[kind]
]
GOOD_CODES, GOOD_ENCODINGS = [kind for kind, *_ in GOOD], [TS_2DIFF, *(encoding for _, encoding, _ in GOOD)]
GOOD_TIMES = ts_2diff(range(ROWS), INT64)
GOOD_VALUES = b"".join(encoded(cells, kind, encoding) for kind, encoding, cells in GOOD)


def refusal(times: bytes, values: bytes, **other: Any) -> str:
    """Decode a tablet and return the CallerError's message, or an empty string on success."""
    arguments = {"codes": GOOD_CODES, "encodings": GOOD_ENCODINGS, "rows": ROWS, "method": UNCOMPRESSED, **other}
    try:
        decode_tablet(times, values, **arguments)
    except CallerError as error:
        return error.message or "no reason"
    return ""


def test_compressed_tablet_truncated_at_any_byte_is_rejected() -> None:
    assert refusal(GOOD_TIMES, GOOD_VALUES) == ""
    for stop in range(len(GOOD_TIMES)):
        assert refusal(GOOD_TIMES[:stop], GOOD_VALUES)
    for stop in range(len(GOOD_VALUES)):
        assert refusal(GOOD_TIMES, GOOD_VALUES[:stop])


@pytest.mark.slow
@settings(max_examples=500, deadline=None)
@given(changes=st.lists(st.tuples(st.integers(0, len(GOOD_VALUES) - 1), st.integers(0, 255)), min_size=1, max_size=4))
def test_corrupt_encoded_values_cause_no_internal_error(changes: list[tuple[int, int]]) -> None:
    values = bytearray(GOOD_VALUES)
    for index, byte in changes:
        values[index] = byte
    refusal(GOOD_TIMES, bytes(values))


@settings(max_examples=300, deadline=None)
@given(times=st.binary(max_size=60), values=st.binary(max_size=200), encoding=st.sampled_from([RLE, TS_2DIFF, GORILLA]))
def test_random_bytes_as_compressed_tablet_cause_no_internal_error(times: bytes, values: bytes, encoding: int) -> None:
    refusal(times, values, codes=[INT64], encodings=[TS_2DIFF, encoding], rows=5)
    refusal(GOOD_TIMES, values, codes=[INT32] * 3, encodings=[TS_2DIFF, *[encoding] * 3])


@pytest.mark.parametrize(
    ("other", "text"),
    [
        ({"rows": 0}, "0 rows"),
        ({"rows": -1}, "-1 rows"),
        ({"rows": limits.TABLET_ROWS_MAX + 1}, "rows"),
        ({"encodings": [4]}, "1 encodings"),
        ({"codes": [77] * len(GOOD)}, "unknown data type 77"),
        ({"encodings": [4] + [99] * len(GOOD)}, "BOOLEAN values in encoding 99"),
        ({"encodings": [4] + [TS_2DIFF] * len(GOOD)}, "BOOLEAN values in TS_2DIFF"),
        ({"method": SNAPPY}, "use LZ4"),
        ({"method": 99}, "use LZ4"),
        ({"method": LZ4}, "cannot decompress the tablet"),
    ],
)
def test_tablet_with_invalid_size_type_or_encoding_is_rejected(other: dict[str, Any], text: str) -> None:
    assert text in refusal(GOOD_TIMES, GOOD_VALUES, **other)


def test_rle_decoder_does_not_read_past_its_input() -> None:
    """The RLE decoder does not read past its input, where memory may hold another client's data."""
    group = b"\x03" + bytes([ROWS]) + bytes(64)  # eight cells at most, and it claims twenty
    assert "RLE" in refusal(GOOD_TIMES, b"\x43\x40" + group, codes=[INT64], encodings=[TS_2DIFF, RLE])


def test_tablet_decompression_bombs_are_rejected_cheaply() -> None:
    began = time.process_time()
    rows = limits.TABLET_ROWS_MAX
    huge = struct.pack(">iiqq", rows - 1, 0, 1, 0)
    assert "exceeds the limit" in refusal(huge, b"", codes=[INT64] * 1_000, encodings=[TS_2DIFF] * 1_001, rows=rows)
    assert "declares" in refusal(GOOD_TIMES, GOOD_VALUES + b"\x7f\xff\xff\xff", method=LZ4)
    for method in (LZ4, GZIP, ZSTD):
        bomb = pack(bytes(10_000_000), method)[:-4] + struct.pack(">i", 100)
        assert refusal(bomb, GOOD_VALUES, method=method)
    assert time.process_time() - began < 5


# --- the decoder ------------------------------------------------------------------------------------------------------


def test_decoder_releases_memory_after_large_tablet() -> None:
    rows = limits.TABLET_ROWS_MAX
    constant = struct.pack(">iiqq", rows - 1, 0, 1, 0)
    decoded = decode_tablet(constant, constant, [INT64], [TS_2DIFF, TS_2DIFF], rows, UNCOMPRESSED)
    assert decoded == [(np.arange(rows, dtype=">i8").tobytes(), None)] * 2
    assert all(decoder.size <= limits.COLUMN_DECODER_BYTES_MAX for decoder in tsfile_columns.idle_decoders)


def test_concurrent_threads_decode_tablets_independently() -> None:
    def decode(number: int) -> bool:
        times, rows = ts_2diff(range(number, number + 30_000), INT64), 30_000
        expected = (np.arange(number, number + rows, dtype=">i8").tobytes(), None)
        return all(
            decode_tablet(times, times, [INT64], [TS_2DIFF] * 2, rows, UNCOMPRESSED) == [expected] * 2
            for _ in range(20)
        )

    with ThreadPoolExecutor(4) as pool:
        assert all(pool.map(decode, range(4)))


@pytest.mark.slow
def test_missing_wasmtime_gives_error_advising_to_disable_compression() -> None:
    program = """
import sys
sys.modules["wasmtime"] = None
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.rpc.ingest.tsfile_columns import decode_columns
try:
    decode_columns(1, b"", b"", b"", 0)
except CallerError as error:
    print(error.message)
"""
    process = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert "wasmtime" in process.stdout.partition("disable compression in the client: ")[2]


@pytest.mark.slow
def test_address_space_limit_gives_error_advising_to_disable_compression() -> None:
    """If a tablet decoder runs out of address space, the error advises disabling compression.

    A decoder reserves 4 GiB of addresses, which `ulimit -v` may forbid.
    """
    program = """
import resource
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.rpc.ingest.tsfile_columns import decode_columns
resource.setrlimit(resource.RLIMIT_AS, (2 << 30, -1))
try:
    decode_columns(1, bytes([8, 0]), bytes(8), b"", 100)
except CallerError as error:
    print(error.message)
"""
    process = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert "disable compression in the client: " in process.stdout


# --- the call ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("rows", [20, limits.DECODE_INLINE_BYTES_MAX // 16])
async def test_insert_tablet_accepts_compressed_tablet_and_rejects_truncated_one(
    served: RunningService, wire: Wire, rows: int
) -> None:
    """`insertTablet` accepts a compressed tablet and rejects a truncated one.

    The larger tablet is decoded on a worker thread.
    """
    client = await served.connect(wire, login=False)
    await client.open(version="V_1_0")
    times, cells = list(range(rows)), [row / 2 for row in range(rows)]
    values = pack(encoded(cells, DOUBLE, GORILLA) + plain([b"x"] * rows, TEXT) + bitmap([True] * rows) + b"\0")
    packed = (
        pack(ts_2diff(times, INT64)),
        [DOUBLE, TEXT],
        rows,
        False,
        None,
        None,
        True,
        [TS_2DIFF, GORILLA, PLAIN],
        LZ4,
    )
    request = idl().TSInsertTabletReq(client.session, "root.a.d", ["x", "y"], values, *packed)
    assert (await client.call("insertTablet", request)).code == 200
    (block,) = served.handler.calls[0][1]
    assert block.times.tolist() == times
    assert block.columns[0].tolist() == [None] * rows
    assert block.columns[0].values.tolist() == cells
    assert block.columns[1].tolist() == [b"x"] * rows
    request.values = values[:-5]
    refused = await client.call("insertTablet", request)
    assert refused.code == 303
    assert "cannot decompress the tablet" in refused.message
