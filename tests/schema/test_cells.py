"""Parsing a column of literals at once, compared with parsing each literal separately."""

from __future__ import annotations

import math
import struct

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.dialects import V0_13, V1_0
from iotdb_cluster.schema import Cell, rules_for
from iotdb_cluster.schema.cells import infer_cell, read_cells
from iotdb_cluster.schema.inference import InferenceRules, convert

BOOLEAN, INT32, INT64, FLOAT, DOUBLE, TEXT, TIMESTAMP, DATE, BLOB, STRING = ClientType


def parse_timestamp(text: str) -> int:
    """Parse the only date that these tests use, and reject any other string."""
    if text == "2024-01-01":
        return 1_704_067_200_000
    raise CallerError(Status.METADATA_ERROR, "no time")


plain = {
    BOOLEAN: st.sampled_from(["true", "FALSE", "1", "0", "tRue"]),
    INT32: st.integers(-(2**31), 2**31 - 1).map(str),
    INT64: st.integers(-(2**63), 2**63 - 1).map(str),
    FLOAT: st.floats(width=32, allow_infinity=False, allow_nan=False).map(repr) | st.integers(2**24, 2**26).map(str),
    DOUBLE: st.floats(allow_infinity=False, allow_nan=False).map(repr),
    TEXT: st.text("ab汉'\" ", max_size=5).map(lambda text: f"'{text}'"),
}
odd = st.sampled_from(
    ["", "'", "''", "'1'", '"x"', "x", "NaN", "nan", "1e400", "-1e60", "1_0", "Infinity", "2147483648", "1.5", "+5",
     "007", "1.0000000596046448", "1e-45", "1e-50", "9223372036854775808", "true"]
)  # fmt: skip


def expected(cell: Cell, kind: ClientType) -> object:
    """Return the value of a literal, None for null, or `...` if it is invalid for the type."""
    if cell is None:
        return None
    try:
        value = convert(str(cell), kind.stored_type)
    except CallerError:
        return ...
    return ... if isinstance(value, float) and math.isinf(value) else value


def same(left: object, right: object) -> bool:
    if isinstance(left, float) and isinstance(right, float):
        return struct.pack("d", left) == struct.pack("d", right)
    return left == right


@pytest.mark.slow
@settings(max_examples=1_000)
@given(st.data(), st.sampled_from(list(plain)))
def test_parsing_a_column_matches_parsing_each_cell(data: st.DataObject, kind: ClientType) -> None:
    cell: st.SearchStrategy[Cell] = plain[kind]
    if data.draw(st.booleans()):
        cell |= st.none()
    if data.draw(st.booleans()):
        cell |= odd | st.integers(0, 2**40)
    cells = data.draw(st.lists(cell, max_size=20))
    column, faults = read_cells(cells, kind, parse_timestamp)
    wanted = [expected(item, kind) for item in cells]
    assert sorted(faults) == [index for index, item in enumerate(wanted) if item is ...]
    for actual, want in zip(column.tolist(), wanted, strict=True):
        assert same(actual, None if want is ... else want), (cells, kind)


@pytest.mark.parametrize(
    ("cell", "later", "before"),
    [
        ("1", DOUBLE, FLOAT),
        ("1.5", DOUBLE, FLOAT),
        ("1e2", DOUBLE, FLOAT),
        ("10000000000", DOUBLE, DOUBLE),
        ("-99999999999", DOUBLE, FLOAT),
        ("0000000001", DOUBLE, FLOAT),
        ("99999999999999999999999999", DOUBLE, DOUBLE),
        ("NaN", DOUBLE, DOUBLE),
        ("nan", TEXT, TEXT),
        ("true", BOOLEAN, BOOLEAN),
        ("'true'", TEXT, TEXT),
        ("'2'", TEXT, TEXT),
        (1704067200000, INT64, INT64),
        ("X'0a'", BLOB, BLOB),
        ("1f", TEXT, TEXT),
        ("0x10", TEXT, TEXT),
        ("1_0", TEXT, TEXT),
        (" 5", DOUBLE, FLOAT),
        ("Infinity", DOUBLE, FLOAT),
        ("2024-01-01", TEXT, TEXT),
    ],
)
def test_inferred_cell_type_depends_on_the_client_dialect(
    cell: str | int, later: ClientType, before: ClientType
) -> None:
    assert infer_cell(cell, rules_for(V1_0, InferenceRules())) is later
    assert infer_cell(cell, rules_for(V0_13, InferenceRules())) is before


def test_configured_inference_rule_overrides_only_its_own_dialect_default() -> None:
    configured = InferenceRules(integer=DataType.INT64)
    assert infer_cell("1", rules_for(V1_0, configured)) is INT64
    assert infer_cell("1.5", rules_for(V1_0, configured)) is DOUBLE


# The values that IoTDB 2.0.1 stores, or None if it rejects the literal.
@pytest.mark.parametrize(
    ("kind", "cell", "wanted"),
    [
        (TIMESTAMP, "5", 5),
        (TIMESTAMP, 7, 7),
        (TIMESTAMP, "2024-01-01", 1_704_067_200_000),
        (TIMESTAMP, "'2024-01-01'", None),
        (TIMESTAMP, "1.5", None),
        (TIMESTAMP, "true", None),
        (DATE, "'2024-01-01'", 20240101),
        (DATE, "2024-01-01", 20240101),
        (DATE, "'2023-02-29'", None),
        (DATE, "'2025-04-31'", None),
        (DATE, "'2024-02-29'", 20240229),
        (DATE, "'1969-12-31'", 19691231),
        (DATE, "'0999-01-01'", None),
        (DATE, "'2024-13-01'", None),
        (DATE, "'2024-1-1'", None),
        (DATE, "20240101", None),
        (DATE, 1_704_067_200_000, None),
        (BLOB, "X'0aff'", "\n\xff".encode()),
        (BLOB, "X''", b""),
        (BLOB, "X'0a1'", None),
        (BLOB, "X'zz'", None),
        (BLOB, "'abc'", None),
        (BLOB, "5", None),
        (STRING, "'abc'", b"abc"),
        (STRING, "5", b"5"),
        (INT64, 1_704_067_200_000, 1_704_067_200_000),
        (DOUBLE, 1_704_067_200_000, 1_704_067_200_000.0),
        (TEXT, 1_704_067_200_000, b"1704067200000"),
        (INT32, 1_704_067_200_000, None),
    ],
)
def test_timestamp_date_blob_and_string_literals_convert_as_in_iotdb(
    kind: ClientType, cell: Cell, wanted: object
) -> None:
    for cells in ([cell], [cell, None, cell]):
        column, faults = read_cells(cells, kind, parse_timestamp)
        assert column.type is kind.stored_type
        assert column.tolist() == [None if item is None else wanted for item in cells]
        assert bool(faults) == (wanted is None)
