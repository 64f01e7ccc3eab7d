"""Columns to JSON and back, against the json module and loops over cells."""

import json
import math
from typing import Any

import numpy as np
from hypothesis import given, settings
from hypothesis import strategies as st

from iotdb_cluster.common.columns import ClientType, Column, DataType
from iotdb_cluster.server.http.rest.cells import printed_floats, read_column, write_cells

TEXTS = st.text(st.characters(exclude_categories=["Cs"]) | st.sampled_from('"\\\x1e\x1f\x00u01f,'))
FLOATS = st.floats(width=32) | st.floats(-1000, 1000, width=32).map(lambda value: float(np.float32(round(value, 2))))
CELLS = {
    DataType.BOOLEAN: st.booleans(),
    DataType.INT32: st.integers(-(1 << 31), (1 << 31) - 1),
    DataType.INT64: st.integers(-(1 << 63), (1 << 63) - 1),
    DataType.FLOAT: FLOATS,
    DataType.DOUBLE: st.floats(),
    DataType.TEXT: TEXTS,
}


def naive(kind: DataType, cell: Any) -> Any:
    """The cell as the original writes it."""
    if kind not in (DataType.FLOAT, DataType.DOUBLE) or cell is None:
        return cell
    if math.isnan(cell):
        return "NaN"
    if math.isinf(cell):
        return "Infinity" if cell > 0 else "-Infinity"
    return float(str(np.float32(cell))) if kind is DataType.FLOAT else cell


@given(st.data(), st.sampled_from(list(CELLS)), st.booleans())
@settings(max_examples=150, deadline=None)
def test_columns_through_json(data: st.DataObject, kind: DataType, nulls: bool) -> None:
    cells = data.draw(st.lists(CELLS[kind] | st.none() if nulls else CELLS[kind], max_size=12))
    written = json.loads(b"[" + write_cells(Column.of(kind, cells)) + b"]")
    assert written == [naive(kind, cell) for cell in cells]
    read = read_column(ClientType(kind), written, "root.d.s")
    assert json.loads(b"[" + write_cells(read) + b"]") == written
    assert read.mask().tolist() == [cell is not None for cell in cells]


@given(st.lists(st.floats(width=32, allow_nan=False, allow_infinity=False), min_size=1, max_size=50))
@settings(max_examples=150, deadline=None)
def test_floats_keep_their_digits(cells: list[float]) -> None:
    values = np.array(cells, np.float32)
    printed = printed_floats(values)
    assert (printed.astype(np.float32) == values).all()
    assert printed.tolist() == [float(str(value)) for value in values]


def test_other_values_as_texts() -> None:
    column = read_column(ClientType.TEXT, ["True", True, None, 5, 0.5, False], "root.d.s")
    assert column.tolist() == [b"True", b"true", None, b"5", b"0.5", b"false"]
