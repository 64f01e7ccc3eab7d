"""The bytes of blocks with several devices, and of packed rows with nulls and strings, in a log entry."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from iotdb_cluster.common.blocks import Devices, RowBlock, Tablet, shape_of
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.sparse_columns import SparseColumn
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.data.blocks import decode_blocks, encode_blocks, encoded_bytes
from iotdb_cluster.data.splitting import (
    batch_of,
    coalesce_row_blocks,
    in_entry_form,
    nulls_in,
    split_into_entries,
    take_rows,
)

SHAPE = shape_of(("s",), (DataType.INT32,))
PACKED = bytes.fromhex("0000000000000007 01 00000001  0000000000000008 01 00000002")
ENCODED = bytes.fromhex(
    "0001 00000002  00000006 0001 01 0001 73"  # one shape, two blocks; the shape
    "05 0000 0000 00000002  00000002 00000004 61 00 c3a9"  # packed rows with one name each
    "0000000000000007 01 00000001  0000000000000008 01 00000002"
    "0c 0000 0000 00000003  00000002 00000003 61 00 62  01000000 00000000 01000000"  # a tablet with an index
    "02  0000000000000001 0000000000000002 0000000000000003  00000004 00000000 00000006  a0"
)


def test_block_encoding_is_stable_and_round_trips() -> None:
    column = Column(DataType.INT32, np.array([4, 0, 6], ">i4"), np.array([True, False, True]))
    devices = Devices(["a", "b"], np.array([1, 0, 1], np.int32))
    blocks = [
        RowBlock(Devices(["a", "é"]), SHAPE, PACKED),
        Tablet(devices, SHAPE, np.array([1, 2, 3], ">i8"), [column]),
    ]
    parts: list[Any] = []
    encode_blocks(blocks, parts)
    assert b"".join(parts) == ENCODED
    assert sum(map(encoded_bytes, blocks)) >= len(ENCODED) - 6
    rows, tablet = decode_blocks(ENCODED, 0, strict=True)
    assert (rows.devices.names, rows.devices.index, bytes(rows.packed)) == (["a", "é"], None, PACKED)
    assert (tablet.devices.names, tablet.devices.index.tolist()) == (["a", "b"], [1, 0, 1])
    assert (tablet.times.tolist(), tablet.columns[0].tolist()) == ([1, 2, 3], [4, None, 6])


@pytest.mark.parametrize(
    ("valid", "invalid"),
    [
        ("61 00 c3a9", "61 62 c3a9"),  # too few names
        ("61 00 c3a9", "00 61 c3a9"),  # an empty name
        ("61 00 c3a9", "61 00 c3c3"),  # not UTF-8
        ("01000000 00000000 01000000", "02000000 00000000 01000000"),  # beyond the names
        ("01000000 00000000 01000000", "ffffffff 00000000 01000000"),
        ("01000000 00000000 01000000", "01000000 01000000 01000000"),  # a name without rows
        ("0c 0000 0000 00000003", "08 0000 0000 00000003"),  # an index without names
        ("0c 0000 0000 00000003", "1c 0000 0000 00000003"),  # a flag of packed rows
        ("0c 0000 0000 00000003", "2c 0000 0000 00000003"),  # an unknown flag
    ],
)
def test_block_decoder_rejects_invalid_device_lists(valid: str, invalid: str) -> None:
    assert ENCODED.count(bytes.fromhex(valid)) == 1
    with pytest.raises(CorruptData):
        decode_blocks(ENCODED.replace(bytes.fromhex(valid), bytes.fromhex(invalid)), 0, strict=True)


MIXED = bytes.fromhex(
    "0001 00000001  0000000e 0003 05 00 05 0001 61 0001 62 0001 63"  # TEXT, BOOLEAN, TEXT
    "11 0001 0000 00000002 64"  # packed rows of one device that may have nulls
    "0000000000000007 05 00000002 00 01 05 00000001"
    "0000000000000008 fe 00000000 fe 00 05 00000002"
    "00000005 c3a9 78 797a"
)


def test_packed_rows_preserve_nulls_and_strings() -> None:
    (rows,) = decode_blocks(MIXED, 0, strict=True)
    expected = [["é".encode(), None], [True, None], [b"x", b"yz"]]
    assert [column.tolist() for column in rows.to_tablet().columns] == expected
    assert nulls_in(rows) == 2
    parts: list[Any] = []
    encode_blocks([rows], parts)
    assert b"".join(parts) == MIXED
    for selection, order in ((slice(1, 2), [1]), (np.array([1, 0]), [1, 0])):
        columns = take_rows(rows, selection).to_tablet().columns
        assert [column.tolist() for column in columns] == [[c[i] for i in order] for c in expected]
    (joined,) = coalesce_row_blocks([take_rows(rows, slice(1, 2)), replace(take_rows(rows, slice(0, 1)), devices="e")])
    assert joined.devices.names == ["d", "e"]
    assert [column.tolist() for column in joined.to_tablet().columns] == [cells[::-1] for cells in expected]


@pytest.mark.parametrize(
    ("valid", "invalid"),
    [
        ("11 0001", "01 0001"),  # nulls without their flag
        ("fe 00 05", "fd 00 05"),  # an unknown type
        ("02 00 01 05", "02 00 02 05"),  # neither true nor false
        ("05 00000001", "05 00000002"),  # lengths beyond the strings
        ("05 00000002 00 01 05 00000001", "05 00000001 00 01 05 00000002"),  # a text that ends within a character
    ],
)
def test_invalid_packed_cells_are_refused(valid: str, invalid: str) -> None:
    assert MIXED.count(bytes.fromhex(valid)) == 1
    with pytest.raises(CorruptData):
        decode_blocks(MIXED.replace(bytes.fromhex(valid), bytes.fromhex(invalid)), 0, strict=True)


@pytest.mark.parametrize("entry", [ENCODED, MIXED], ids=["devices", "nulls_and_strings"])
def test_block_decoder_rejects_every_truncated_entry(entry: bytes) -> None:
    for length in range(len(entry)):
        with pytest.raises(CorruptData):
            decode_blocks(entry[:length], 0, strict=False)


SPARSE = bytes.fromhex(
    "0001 00000001  0000000e 0003 01 05 01 0001 61 0001 62 0001 63"  # INT32, TEXT, INT32
    "00 0001 0000 00000003 64  05 04 00"  # a tablet of one device; two columns are sparse
    "0000000000000001 0000000000000002 0000000000000003"
    "02000000 01000000  00000000 02000000  01000000"  # the number of values of each, and their rows
    "04000000 06000000  00000002 7879  00000007 00000008 00000009"
)


def test_sparse_columns_are_encoded_without_their_nulls() -> None:
    (tablet,) = decode_blocks(SPARSE, 0, strict=True)
    assert [column.tolist() for column in tablet.columns] == [[4, None, 6], [None, b"xy", None], [7, 8, 9]]
    assert nulls_in(tablet) == 3
    parts: list[Any] = []
    encode_blocks([tablet], parts)
    assert b"".join(parts) == SPARSE
    assert encoded_bytes(tablet) >= len(SPARSE) - 6


@pytest.mark.parametrize(
    ("valid", "invalid"),
    [
        ("00000000 02000000  01000000", "02000000 00000000  01000000"),  # descending rows
        ("00000000 02000000  01000000", "02000000 02000000  01000000"),
        ("00000000 02000000  01000000", "00000000 03000000  01000000"),  # beyond the tablet
        ("00000000 02000000  01000000", "00000000 02000000  ffffffff"),
        ("02000000 01000000  00000000", "ffffffff 01000000  00000000"),  # a negative count
        ("02000000 01000000  00000000", "02000000 ffffff7f  00000000"),
        ("64  05 04 00", "64  05 06 00"),  # sparse with a bitmap
        ("7879", "78c3"),  # not UTF-8
    ],
)
def test_block_decoder_rejects_invalid_sparse_columns(valid: str, invalid: str) -> None:
    assert SPARSE.count(bytes.fromhex(valid)) == 1
    with pytest.raises(CorruptData):
        decode_blocks(SPARSE.replace(bytes.fromhex(valid), bytes.fromhex(invalid)), 0, strict=True)


def test_block_decoder_rejects_every_truncation_of_sparse_columns() -> None:
    for length in range(len(SPARSE)):
        with pytest.raises(CorruptData):
            decode_blocks(SPARSE[:length], 0, strict=False)


def test_entries_of_a_mostly_null_tablet_fit_and_have_the_last_value_of_each_cell() -> None:
    rng = np.random.default_rng(1)
    kinds = (DataType.INT64, DataType.TEXT) * 10
    times = rng.integers(300, size=400)
    cells = [[None] * len(times) for _ in kinds]
    expected = {}
    for row, time in enumerate(times.tolist()):
        number = int(rng.integers(len(kinds)))
        cells[number][row] = expected[number, time] = b"%d" % row if number % 2 else row
    shape = shape_of(tuple(f"s{number}" for number in range(len(kinds))), kinds)
    (piece,) = batch_of([Tablet("d", shape, times, list(map(Column.of, kinds, cells)))])
    piece = in_entry_form(piece)
    written = []
    for entry in split_into_entries([piece], 3_000):
        parts: list[Any] = []
        encode_blocks([piece.block for piece in entry], parts)
        payload = b"".join(parts)
        assert len(payload) <= 3_000
        for tablet in decode_blocks(payload, 0, strict=True):
            for number, column in enumerate(tablet.columns):
                assert isinstance(column, SparseColumn)
                pairs = zip(tablet.times.tolist(), column.tolist(), strict=True)
                written += [((number, time), value) for time, value in pairs if value is not None]
    assert sorted(written) == sorted(expected.items())
