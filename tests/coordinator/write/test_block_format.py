"""The bytes of blocks with several devices, and of packed rows with nulls and strings, in a log entry."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from iotdb_cluster.common.blocks import Devices, RowBlock, Tablet, shape_of
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.data.blocks import decode_blocks, encode_blocks, encoded_bytes
from iotdb_cluster.data.splitting import coalesce_row_blocks, nulls_in, take_rows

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
