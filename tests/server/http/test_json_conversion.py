"""Tests the conversion of columns to and from JSON against a cell-by-cell reference."""

import json
import math
from typing import Any

import msgspec
import numpy as np
from hypothesis import given, settings
from hypothesis import strategies as st

from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.schema.java_columns import ARRAY_FLOATS_MIN, printed_floats
from iotdb_cluster.server.http.rest.cells import read_column, write_cells
from iotdb_cluster.server.http.rest.json_rows import ARRAY_ROWS_MIN, SLICE_ROWS, encode_column, encode_rows

STRINGS = st.text(st.characters(exclude_categories=["Cs"]) | st.sampled_from('"\\\x1e\x1f\x00u01f,'))
FLOATS = st.floats(width=32) | st.floats(-1000, 1000, width=32).map(lambda value: float(np.float32(round(value, 2))))
CELLS = {
    DataType.BOOLEAN: st.booleans(),
    DataType.INT32: st.integers(-(1 << 31), (1 << 31) - 1),
    DataType.INT64: st.integers(-(1 << 63), (1 << 63) - 1),
    DataType.FLOAT: FLOATS,
    DataType.DOUBLE: st.floats(),
    DataType.TEXT: STRINGS,
}


def naive(kind: DataType, cell: Any) -> Any:
    """Return the JSON value that Apache IoTDB writes for a cell."""
    if kind not in (DataType.FLOAT, DataType.DOUBLE) or cell is None:
        return cell
    if math.isnan(cell):
        return "NaN"
    if math.isinf(cell):
        return "Infinity" if cell > 0 else "-Infinity"
    return float(str(np.float32(cell))) if kind is DataType.FLOAT else cell


@given(st.data(), st.sampled_from(list(CELLS)), st.booleans())
@settings(max_examples=150, deadline=None)
def test_columns_round_trip_through_json(data: st.DataObject, kind: DataType, nulls: bool) -> None:
    cells = data.draw(st.lists(CELLS[kind] | st.none() if nulls else CELLS[kind], max_size=12))
    written = json.loads(b"[" + write_cells(Column.of(kind, cells)) + b"]")
    assert written == [naive(kind, cell) for cell in cells]
    read = read_column(ClientType(kind), written, "root.d.s")
    assert json.loads(b"[" + write_cells(read) + b"]") == written
    assert read.mask().tolist() == [cell is not None for cell in cells]


DECIMALS = st.builds(lambda units, digits: units / 10**digits, st.integers(-(10**15), 10**15), st.integers(0, 5))
COLUMNS = [
    *CELLS.items(),
    (DataType.DOUBLE, DECIMALS | st.just(-0.0)),
    (DataType.FLOAT, st.integers(-99_999, 99_999).map(lambda units: units / 100)),
    (DataType.INT64, st.sampled_from([0, -1, 9_999, 10_000, 10_001, 10**8, 10**16 + 1, -(1 << 63), (1 << 63) - 1])),
    (DataType.TEXT, st.sampled_from(["", "a", "b" * 254, "c" * 255])),
]


@given(st.data(), st.lists(st.sampled_from(COLUMNS), min_size=1, max_size=3), st.booleans())
@settings(max_examples=100, deadline=None)
def test_batch_json_encoding_matches_per_cell_encoding(data: st.DataObject, kinds: list[Any], nulls: bool) -> None:
    count = data.draw(st.sampled_from([1, ARRAY_ROWS_MIN, ARRAY_ROWS_MIN + 1, SLICE_ROWS + 3]))
    columns, expected = [], []
    for kind, values in kinds:
        cells = data.draw(st.lists(values | st.none() if nulls else values, min_size=1, max_size=5))
        columns.append(Column.of(kind, cells)[np.arange(count) % len(cells)])
        expected.append(([naive(kind, cell) for cell in cells] * count)[:count])
        assert encode_column(columns[-1]) == b"," + msgspec.json.encode(expected[-1])[1:-1]
    assert encode_rows(columns) == b"," + msgspec.json.encode(list(zip(*expected, strict=True)))[1:-1]
    wide = [cells[:30] for cells in expected] * 150
    assert encode_rows([column[:30] for column in columns] * 150) == (
        b"," + msgspec.json.encode(list(zip(*wide, strict=True)))[1:-1]
    )


@given(st.lists(st.floats(width=32, allow_nan=False, allow_infinity=False), min_size=1, max_size=50))
@settings(max_examples=150, deadline=None)
def test_float32_prints_with_shortest_round_trip_digits(cells: list[float]) -> None:
    for values in (np.array(cells, np.float32), np.resize(np.array(cells, np.float32), ARRAY_FLOATS_MIN)):
        printed = printed_floats(values)
        assert (printed.astype(np.float32) == values).all()
        assert printed.tolist() == [float(str(value)) for value in values]


def test_json_numbers_and_booleans_convert_to_text_column() -> None:
    column = read_column(ClientType.TEXT, ["True", True, None, 5, 0.5, False], "root.d.s")
    assert column.tolist() == [b"True", b"true", None, b"5", b"0.5", b"false"]
