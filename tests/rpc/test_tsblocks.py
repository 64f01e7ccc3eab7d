"""Tests TsBlock encoding, used by clients from 1.0 on, against a reference decoder and bytes recorded from IoTDB."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from iotdb_cluster.common.columns import Column, RowBatch, TextColumn
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.rpc.clients.results import pack_ts_block
from tests.support.tsblocks import TsBlockReader

CELLS: dict[DataType, st.SearchStrategy[Any]] = {
    DataType.BOOLEAN: st.booleans(),
    DataType.INT32: st.integers(-(2**31), 2**31 - 1),
    DataType.INT64: st.integers(-(2**63), 2**63 - 1),
    DataType.FLOAT: st.floats(width=32, allow_nan=False),
    DataType.DOUBLE: st.floats(allow_nan=False),
    DataType.TEXT: st.text(max_size=9).map(str.encode) | st.binary(min_size=70, max_size=90),
}


def read(data: bytes) -> tuple[list[DataType], list[int], list[list[Any]]]:
    kinds, times, columns = TsBlockReader(data).block()
    return [DataType(kind) for kind in kinds], times, columns


@st.composite
def batches(draw: st.DrawFn) -> RowBatch:
    count = draw(st.integers(0, 20))
    times = draw(st.lists(st.integers(-(2**63), 2**63 - 1), min_size=count, max_size=count))
    columns = []
    for kind in draw(st.lists(st.sampled_from(list(CELLS)), max_size=4)):
        cells = draw(st.lists(st.none() | CELLS[kind], min_size=count, max_size=count))
        columns.append(Column.of(kind, cells))
    return RowBatch(np.array(times, np.int64), columns)


@pytest.mark.slow
@settings(max_examples=200, deadline=None)
@given(rows=batches(), swapped=st.booleans())
def test_tsblock_encoding_round_trips(rows: RowBatch, swapped: bool) -> None:
    if swapped:  # columns may be big-endian, and slices of larger columns
        for column in rows.columns:
            if not isinstance(column.values, TextColumn):
                column.values = column.values.astype(column.type.wire_dtype)
        rows = RowBatch(rows.times[1:], [column[1:] for column in rows.columns])
    kinds, times, columns = read(pack_ts_block(rows))
    assert kinds == [column.type for column in rows.columns]
    assert times == rows.times.tolist()
    assert columns == [column.tolist() for column in rows.columns]


# Blocks of IoTDB 2.0.1: types, times, columns, bytes.
B, I4, I8, F, D, T = list(DataType)[:6]
RECORDED: list[tuple[list[DataType], list[int], list[list[Any]], str]] = [
    (
        [B, I8, D, T, I4, F],
        [1],
        [[True], [8], [2.5], [b"x"], [7], [1.5]],
        "000000060002040501030000000102000202030101000000000000000001008000000000000000000800400400000000"
        "00000000000001780000000007003fc00000",
    ),
    (
        [B],
        [1, 3, 4, 5],
        [[True, False, True, False]],
        "000000010000000004020000000000000000000100000000000000030000000000000004000000000000000500a0",
    ),
    ([I4], [1, 2], [[7, 9]], "00000001010000000202010000000000000000010000000000000002000000000700000009"),
    ([I8, D], [0], [[2], [8.0]], "00000002020400000001020202000000000000000000000000000000000002004020000000000000"),
]


@pytest.mark.parametrize(("kinds", "times", "columns", "recorded"), RECORDED)
def test_tsblock_bytes_match_iotdb_recording(
    kinds: list[DataType], times: list[int], columns: list[list[Any]], recorded: str
) -> None:
    data = bytes.fromhex(recorded)
    assert read(data) == (kinds, times, columns)
    cells = [Column.of(kind, column) for kind, column in zip(kinds, columns, strict=True)]
    assert pack_ts_block(RowBatch(np.array(times, np.int64), cells)) == data


def test_reference_decoder_reads_run_length_encoded_tsblock() -> None:
    """The reference decoder reads a TsBlock with run-length encoding.

    Apache IoTDB uses run-length encoding for constant columns; this server does not.
    """
    data = bytes.fromhex(
        "00000006000204050103000000010204040403010400000000000000000200018000020180020180000000000279790000000009010180"
    )
    assert read(data) == ([B, I8, D, T, I4, F], [2], [[None], [None], [None], [b"yy"], [9], [None]])
