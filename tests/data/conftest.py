"""Fixtures for the tests of the `data` package."""

from __future__ import annotations

import numpy as np
import pytest

from iotdb_cluster.common.blocks import RowBlock, Tablet, shape_of
from iotdb_cluster.common.columns import Column, TextColumn
from iotdb_cluster.common.request_ids import RequestId
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.data.entries import EntryHeader, encode_insert, encode_shards


@pytest.fixture(scope="session")
def insert_payloads() -> list[bytes]:
    """Return a valid insert entry of each form: packed rows, a tablet, both, and several shards."""
    header = EntryHeader(RequestId(1, 1, 1, 1), 5, 40, 1, 0, 0)
    plain = shape_of(("a", "b"), (DataType.DOUBLE, DataType.BOOLEAN))
    table = np.zeros(4, plain.row_dtype)
    raw = table.view(np.uint8).reshape(4, -1)
    raw[:, 8], raw[:, 17] = int(DataType.DOUBLE), int(DataType.BOOLEAN)
    text = shape_of(("t", "ü"), (DataType.TEXT, DataType.INT32))
    columns = [
        Column(DataType.TEXT, TextColumn.of([b"abc", b"", "é".encode()]), np.array([True, False, True])),
        Column(DataType.INT32, np.arange(3, dtype=">i4")),
    ]
    rows = RowBlock("root.sg.d1", plain, table.tobytes())
    tablet = Tablet("root.sg.d2", text, np.arange(3, dtype=">i8"), columns)
    multi_shard = encode_shards([(header, [rows]), (header._replace(shard_key=1), [tablet, rows])])
    return [*(encode_insert(header, blocks) for blocks in ([rows], [tablet], [rows, tablet, rows])), multi_shard]
