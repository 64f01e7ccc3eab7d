"""Splitting a write into log entries loses and duplicates nothing, and the last value of a cell wins."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from iotdb_cluster.common.blocks import Block, RowBlock, Tablet, shape_of
from iotdb_cluster.common.columns import Column, TextColumn
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.request_ids import RequestId
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.data.entries import EntryHeader, encode_insert
from iotdb_cluster.data.splitting import BlockPiece, batch_of, deduplicate, split_by_partition, split_into_entries

HEADER = EntryHeader(RequestId(1, 1, 1, 1))
NUMBERS = (DataType.INT64, DataType.DOUBLE)


@st.composite
def blocks(draw: st.DrawFn) -> Block:
    measurements = tuple(draw(st.lists(st.sampled_from("abc"), min_size=1, max_size=3, unique=True)))
    types = tuple(DataType.TEXT if name == "c" else DataType.INT32 for name in measurements)
    shape = shape_of(measurements, types)
    times = draw(st.lists(st.integers(-30, 30), min_size=1, max_size=12))
    device = draw(st.sampled_from(["d1", "d2"]))
    if not shape.has_text and draw(st.booleans()):
        table = np.zeros(len(times), shape.row_dtype)
        table["time"] = times
        for index in range(len(types)):
            table[f"c{index}"] = draw(st.lists(st.integers(0, 99), min_size=len(times), max_size=len(times)))
        return RowBlock(device, shape, table.tobytes())
    columns = []
    for kind in types:
        cell: st.SearchStrategy[Any] = st.text(max_size=40) if kind is DataType.TEXT else st.integers(0, 99)
        columns.append(Column.of(kind, draw(st.lists(st.none() | cell, min_size=len(times), max_size=len(times)))))
    return Tablet(device, shape, np.array(times, np.int64), columns)


Cells = dict[tuple[str, str, int], Any]


def write_cells(pieces: list[BlockPiece], into: Cells) -> int:
    """Write the cells of `pieces` to a dictionary in order, and return their number."""
    count = 0
    for piece in pieces:
        block = piece.block.to_tablet() if isinstance(piece.block, RowBlock) else piece.block
        for name, column in zip(block.shape.measurements, block.columns, strict=True):
            for time, cell in zip(block.times.tolist(), column.tolist(), strict=True):
                if cell is not None:
                    into[block.device, name, time] = cell
                    count += 1
    return count


@pytest.mark.slow
@given(st.lists(blocks(), max_size=5), st.integers(1, 40))
@settings(max_examples=120, deadline=None)
def test_split_by_partition_keeps_every_cell_and_its_source_row(call: list[Block], interval: int) -> None:
    actual = split_by_partition(batch_of(call), interval)
    expected: Cells = {}
    together: Cells = {}
    total = write_cells([BlockPiece(block, 0) for block in call], expected)
    seen = 0
    for partition, pieces in actual.items():
        seen += write_cells(pieces, together)
        for piece in pieces:
            block = piece.block.to_tablet() if isinstance(piece.block, RowBlock) else piece.block
            assert set((block.times // interval).tolist()) == {partition}
            original = call[piece.origin]
            source = original.to_tablet() if isinstance(original, RowBlock) else original
            rows = np.arange(len(source)) if piece.rows is None else piece.rows
            assert source.times[rows].tolist() == block.times.tolist()
    assert together == expected
    assert seen == total


@pytest.mark.slow
@given(st.lists(blocks(), max_size=6))
@settings(max_examples=120, deadline=None)
def test_deduplicate_keeps_only_the_last_value_of_each_cell(call: list[Block]) -> None:
    pieces = [BlockPiece(block, index) for index, block in enumerate(call)]
    expected: Cells = {}
    write_cells(pieces, expected)
    deduplicated = deduplicate(pieces)
    for order in (deduplicated, deduplicated[::-1]):
        actual: Cells = {}
        assert write_cells(order, actual) == len(expected)
        assert actual == expected
    for piece in deduplicated:
        if not isinstance(piece.block, RowBlock):
            assert np.stack([column.mask() for column in piece.block.columns]).any(axis=0).all() or any(
                piece is original for original in pieces
            )


@pytest.mark.slow
@given(st.lists(blocks(), min_size=1, max_size=6), st.integers(260, 900))
@settings(max_examples=120, deadline=None)
def test_split_entries_fit_the_size_limit_and_apply_in_any_order(call: list[Block], bytes_max: int) -> None:
    expected: Cells = {}
    write_cells([BlockPiece(block, 0) for block in call], expected)
    entries = split_into_entries([BlockPiece(block, index) for index, block in enumerate(call)], bytes_max)
    for order in (entries, entries[::-1]):
        actual: Cells = {}
        for entry in order:
            assert len(encode_insert(HEADER, [piece.block for piece in entry])) <= bytes_max
            write_cells(entry, actual)
        assert actual == expected


def test_sorted_tablet_within_one_partition_is_not_copied() -> None:
    shape = shape_of(("a", "b"), NUMBERS)
    tablet = Tablet("d", shape, np.arange(1000), [Column(kind, np.zeros(1000, kind.dtype)) for kind in NUMBERS])
    [(partition, [piece])] = split_by_partition(batch_of([tablet]), 604_800_000).items()
    assert (partition, piece.block, piece.rows) == (0, tablet, None)
    assert piece.block is tablet
    assert deduplicate([piece])[0] is piece
    assert split_into_entries([piece]) == [[piece]]


def test_negative_timestamps_round_down_to_their_partition() -> None:
    shape = shape_of(("a",), (DataType.INT32,))
    tablet = Tablet("d", shape, np.array([-1, 0, 99, 100, -100, -101]), [Column.of(DataType.INT32, [1, 2, 3, 4, 5, 6])])
    actual = split_by_partition(batch_of([tablet]), 100)
    assert {
        partition: pieces[0].rows.tolist() for partition, pieces in actual.items() if pieces[0].rows is not None
    } == {
        -1: [0, 4],
        0: [1, 2],
        1: [3],
        -2: [5],
    }
    assert list(actual) == [-1, 0, 1, -2]


def test_row_larger_than_the_entry_limit_is_rejected() -> None:
    shape = shape_of(("t",), (DataType.TEXT,))
    tablet = Tablet("d", shape, np.arange(2), [Column(DataType.TEXT, TextColumn.of([b"x", b"y" * 2000]))])
    with pytest.raises(CallerError, match="has 2"):
        split_into_entries([BlockPiece(tablet, 0)], 1000)
