"""Tests the insert features that clients added after 0.12: aligned devices and additional data types."""

from __future__ import annotations

import struct
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from iotdb_cluster.common.blocks import Tablet
from iotdb_cluster.common.columns import TextColumn, decode_blobs, encode_blobs
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.rpc.codec.idl import client as idl
from iotdb_cluster.rpc.codec.structs import encode
from iotdb_cluster.rpc.codec.wire import BINARY, COMPACT, Wire
from iotdb_cluster.rpc.ingest.decoder import InsertDecoder
from iotdb_cluster.rpc.ingest.values import InsertCall

NAMES = ["ts", "day", "raw", "word"]
DECLARED = (ClientType.TIMESTAMP, ClientType.DATE, ClientType.BLOB, ClientType.STRING)
STORED_TYPES = (DataType.INT64, DataType.INT32, DataType.TEXT, DataType.TEXT)
RAW, WORD = b"\x00\x80\xff", "汉".encode()
CELLS = [struct.pack(">q", 5), struct.pack(">i", 20240229), struct.pack(">i", 3) + RAW, struct.pack(">i", 3) + WORD]
wires = pytest.mark.parametrize("wire", [BINARY, COMPACT], ids=["binary", "compact"])


def send(wire: Wire, method: str, request: Any) -> InsertCall:
    arguments = getattr(idl().TSIService, method + "_args")(request)
    return InsertDecoder().decode(wire, method, encode(wire, arguments), 0)


def calls(aligned: bool | None) -> list[tuple[str, Any]]:
    """Return a request with the same row for each insert method."""
    record = b"".join(bytes([kind]) + cell for kind, cell in zip(DECLARED, CELLS, strict=True))
    tablet, codes, time = b"".join(CELLS), list(map(int, DECLARED)), struct.pack(">q", 7)
    return [
        ("insertRecord", idl().TSInsertRecordReq(1, "d", NAMES, record, 7, aligned)),
        ("insertRecords", idl().TSInsertRecordsReq(1, ["d"], [NAMES], [record], [7], aligned)),
        ("insertRecordsOfOneDevice", idl().TSInsertRecordsOfOneDeviceReq(1, "d", [NAMES], [record], [7], aligned)),
        ("insertTablet", idl().TSInsertTabletReq(1, "d", NAMES, tablet, time, codes, 1, aligned)),
        ("insertTablets", idl().TSInsertTabletsReq(1, ["d"], [NAMES], [tablet], [time], [codes], [1], aligned)),
    ]


@wires
@pytest.mark.parametrize("aligned", [None, False, True])
def test_every_insert_rpc_decodes_declared_types_and_aligned_flag(wire: Wire, aligned: bool | None) -> None:
    for method, request in calls(aligned):
        insert = send(wire, method, request)
        assert insert.aligned is bool(aligned), method
        (block,) = insert.blocks
        assert isinstance(block, Tablet)
        assert (block.shape.measurements, block.shape.types) == (tuple(NAMES), STORED_TYPES)
        assert block.shape.declared == DECLARED
        ts, day, raw, word = (column.values for column in block.columns)
        assert (ts.tolist(), day.tolist(), word.tolist()) == ([5], [20240229], [WORD])
        assert isinstance(raw, TextColumn)
        assert raw.utf8_error() == ""
        assert decode_blobs(raw).tolist() == [RAW]


@wires
def test_records_with_timestamp_values_are_packed_with_the_stored_type(wire: Wire) -> None:
    cells = b"\x08" + struct.pack(">q", 5)
    insert = send(wire, "insertRecords", idl().TSInsertRecordsReq(1, ["d"] * 2, [["x"]] * 2, [cells] * 2, [1, 2]))
    (block,) = insert.blocks
    assert block.type_codes().tolist() == [[ClientType.INT64]] * 2
    assert block.to_tablet().columns[0].values.tolist() == [5, 5]


@given(st.lists(st.binary(max_size=8)), st.integers(0, 3))
def test_blob_encoding_as_text_round_trips(cells: list[bytes], cut: int) -> None:
    column = TextColumn.of(cells)[cut:]
    kept = encode_blobs(column)
    assert kept.tolist() == [cell.decode("latin-1").encode() for cell in cells[cut:]]
    assert decode_blobs(kept).tolist() == cells[cut:]
    assert np.array_equal(decode_blobs(kept).lengths, column.lengths)
