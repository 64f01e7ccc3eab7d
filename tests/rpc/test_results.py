"""Tests the packing and splitting of query results against a cell-by-cell reference."""

from __future__ import annotations

import struct
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from iotdb_cluster.common.columns import Column, RowBatch, TextColumn
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.rpc.clients.results import pack_aligned, pack_columns, rows_within, split_columns, split_rows

FORMATS = {
    DataType.INT32: ">i",
    DataType.INT64: ">q",
    DataType.FLOAT: ">f",
    DataType.DOUBLE: ">d",
    DataType.BOOLEAN: ">?",
}
CELLS: dict[DataType, st.SearchStrategy[Any]] = {
    DataType.BOOLEAN: st.booleans(),
    DataType.INT32: st.integers(-(2**31), 2**31 - 1),
    DataType.INT64: st.integers(-(2**63), 2**63 - 1),
    DataType.FLOAT: st.floats(width=32),
    DataType.DOUBLE: st.floats(),
    DataType.TEXT: st.text(max_size=9).map(str.encode) | st.binary(min_size=200, max_size=300),
}


@st.composite
def batches(draw: st.DrawFn) -> RowBatch:
    count = draw(st.integers(0, 20))
    times = draw(st.lists(st.integers(-(2**63), 2**63 - 1), min_size=count, max_size=count))
    columns = []
    for kind in draw(st.lists(st.sampled_from(list(DataType)), max_size=4)):
        cells = draw(st.lists(st.none() | CELLS[kind], min_size=count, max_size=count))
        columns.append(Column.of(kind, cells))
    return RowBatch(np.array(times, np.int64), columns)


def pack_by_cell(column: Column) -> tuple[bytes, bytes]:
    data, bits = b"", ""
    for cell in column.tolist():
        bits += "0" if cell is None else "1"
        if cell is None:
            continue
        data += (
            struct.pack(">i", len(cell)) + cell
            if column.type is DataType.TEXT
            else struct.pack(FORMATS[column.type], cell)
        )
    bits += "0" * (-len(bits) % 8)
    return data, bytes(int(bits[offset : offset + 8], 2) for offset in range(0, len(bits), 8))


@settings(max_examples=200, deadline=None)
@given(rows=batches(), swapped=st.booleans())
def test_aligned_result_packing_matches_reference(rows: RowBatch, swapped: bool) -> None:
    if swapped:  # columns may be big-endian, and slices of larger columns
        for column in rows.columns:
            if not isinstance(column.values, TextColumn):
                column.values = column.values.astype(column.type.wire_dtype)
        rows = RowBatch(rows.times[1:], [column[1:] for column in rows.columns])
    packed = pack_aligned(rows)
    assert packed.time == struct.pack(f">{len(rows)}q", *rows.times.tolist())
    assert list(zip(packed.values, packed.bitmaps, strict=True)) == [pack_by_cell(column) for column in rows.columns]


@settings(max_examples=100, deadline=None)
@given(rows=batches())
def test_unaligned_result_packing_matches_reference(rows: RowBatch) -> None:
    packed = pack_columns([(rows.times, column) for column in rows.columns])
    for times, values, column in zip(packed.times, packed.values, rows.columns, strict=True):
        assert values == pack_by_cell(column)[0]
        kept = rows.times[column.mask()].tolist()
        assert times == struct.pack(f">{len(kept)}q", *kept)


@pytest.mark.slow
@settings(max_examples=200, deadline=None)
@given(rows=batches(), bytes_max=st.integers(0, 400), count=st.integers(1, 30))
def test_split_rows_respects_limits_and_loses_no_row(rows: RowBatch, bytes_max: int, count: int) -> None:
    seen: list[Any] = []
    rest: RowBatch | None = rows
    while rest is not None:
        first, rest = split_rows(rest, count, bytes_max)
        packed = pack_aligned(first)
        size = sum(map(len, [packed.time, *packed.values, *packed.bitmaps]))
        assert len(first) <= count
        assert size <= bytes_max or len(first) <= 1
        if len(rows):
            assert len(first) >= 1
        seen += zip(first.times.tolist(), *(column.tolist() for column in first.columns), strict=True)
    whole = zip(rows.times.tolist(), *(column.tolist() for column in rows.columns), strict=True)
    assert repr(seen) == repr(list(whole))


def test_split_rows_counts_bitmap_bytes() -> None:
    rows = RowBatch(np.arange(2), [Column.nulls(DataType.INT32, 2)] * 3)
    assert [len(part) for part in split_rows(rows, 2, 18) if part is not None] == [1, 1]


def test_rows_within_fills_most_of_byte_limit() -> None:
    rows = RowBatch(np.arange(1000), [Column(DataType.INT64, np.arange(1000))])
    assert rows_within(rows, 10**6) == 1000
    assert 90 <= rows_within(rows, 17 * 100) <= 100


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(rows=batches(), bytes_max=st.integers(0, 300), count=st.integers(1, 30))
def test_split_columns_respects_row_limit_and_loses_no_point(rows: RowBatch, bytes_max: int, count: int) -> None:
    series = [(rows.times[i:], column[i:]) for i, column in enumerate(rows.columns)]
    seen: list[list[Any]] = [[] for _ in series]
    rest: Any = series
    while rest is not None:
        first, rest = split_columns(rest, count, bytes_max)
        assert len(first) == len(series)
        for i, (times, column) in enumerate(first):
            assert len(times) <= count
            seen[i] += zip(times.tolist(), column.tolist(), strict=True)
    assert repr(seen) == repr([list(zip(times.tolist(), column.tolist(), strict=True)) for times, column in series])
