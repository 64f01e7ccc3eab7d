"""Converts the cells of an input column to any of the ten client types."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.cli.import_export.files.times import TimeRule, parse_times
from iotdb_cluster.cli.import_export.files.values import (
    CellFormat,
    clean_numeric_cells,
    parse_column,
    text_column,
    to_mask,
)
from iotdb_cluster.common.columns import BoolArray, Column, TextColumn
from iotdb_cluster.common.value_types import ClientType, DataType

_HEXADECIMAL = r"^(?:0[xX](?P<a>(?:[0-9a-fA-F]{2})*)|[xX]'(?P<b>(?:[0-9a-fA-F]{2})*)')$"
_DATE = r"^[1-9]\d{3}(?:-\d\d-\d\d|\d{4})$"


def typed_cells(cells: Any, data_type: ClientType, cell_format: CellFormat, rule: TimeRule) -> tuple[Column, BoolArray]:
    """Convert cells to a column of one type. Return it with a mask of invalid cells. A BLOB holds raw bytes."""
    if data_type is ClientType.BLOB:
        return _parse_blobs(cells, cell_format)
    if data_type is ClientType.DATE:
        return _parse_dates(clean_numeric_cells(cells, cell_format))
    if data_type is ClientType.TIMESTAMP:
        cleaned = cells if pa.types.is_timestamp(cells.type) else clean_numeric_cells(cells, cell_format)
        times, valid = parse_times(cleaned, replace(rule, number_unit="", compact=False, pattern=""))
        return Column(DataType.INT64, times, valid), to_mask(pc.is_valid(cleaned)) & ~valid
    column, invalid = parse_column(cells, data_type.stored_type, cell_format)
    return column, np.zeros(len(column), np.bool_) if invalid is None else invalid


def _parse_blobs(cells: Any, cell_format: CellFormat) -> tuple[Column, BoolArray]:
    if pa.types.is_binary(cells.type):
        valid = to_mask(pc.is_valid(cells))
        column = text_column(pc.fill_null(cells, b""))
        return Column(column.type, column.values, valid), np.zeros(len(cells), np.bool_)
    cleaned = clean_numeric_cells(cells, cell_format)
    parts = pc.extract_regex(cleaned, _HEXADECIMAL)
    digits = text_column(pc.binary_join_element_wise(pc.struct_field(parts, "a"), pc.struct_field(parts, "b"), ""))
    values = digits.values
    if isinstance(values, TextColumn):
        values = TextColumn((values.offsets - values.offsets[0]) // 2, bytes.fromhex(values.packed().decode()))
    return Column(DataType.TEXT, values, digits.valid), to_mask(pc.is_valid(cleaned)) & ~digits.mask()


def _parse_dates(cleaned: Any) -> tuple[Column, BoolArray]:
    """Parse yyyy-mm-dd or yyyymmdd into the number yyyymmdd. Also return a mask of invalid dates."""
    digits = pc.if_else(pc.match_substring_regex(cleaned, _DATE), pc.replace_substring(cleaned, "-", ""), "0")
    numbers = np.array(pc.cast(pc.fill_null(digits, "0"), pa.int32()), np.int32)
    month, day = numbers // 100 % 100, numbers % 100
    month_start = ((numbers // 10_000 - 1970) * 12 + month - 1).astype("datetime64[M]")
    days_in_month = (
        (month_start + np.timedelta64(1, "M")).astype("datetime64[D]") - month_start.astype("datetime64[D]")
    ).astype(np.int64)
    valid = (month >= 1) & (month <= 12) & (day >= 1) & (day <= days_in_month)
    return Column(DataType.INT32, numbers, valid), to_mask(pc.is_valid(cleaned)) & ~valid
