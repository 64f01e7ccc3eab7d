"""Converts the cells of an input column to any of the ten client types."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.cli.import_export.files.times import TimeRule, moments_of
from iotdb_cluster.cli.import_export.files.values import Reading, bare, column_of, flags, text_column
from iotdb_cluster.common.columns import BoolArray, ClientType, Column, DataType, TextColumn

_HEXADECIMAL = r"^(?:0[xX](?P<a>(?:[0-9a-fA-F]{2})*)|[xX]'(?P<b>(?:[0-9a-fA-F]{2})*)')$"
_DATE = r"^[1-9]\d{3}(?:-\d\d-\d\d|\d{4})$"


def typed_cells(cells: Any, kind: ClientType, reading: Reading, rule: TimeRule) -> tuple[Column, BoolArray]:
    """Convert cells to a column of one type. Return it with a mask of invalid cells. A BLOB holds raw bytes."""
    if kind is ClientType.BLOB:
        return _blobs(cells, reading)
    if kind is ClientType.DATE:
        return _dates(bare(cells, reading))
    if kind is ClientType.TIMESTAMP:
        filled = cells if pa.types.is_timestamp(cells.type) else bare(cells, reading)
        times, valid = moments_of(filled, replace(rule, number="", compact=False, pattern=""))
        return Column(DataType.INT64, times, valid), flags(pc.is_valid(filled)) & ~valid
    column, wrong = column_of(cells, kind.kept, reading)
    return column, np.zeros(len(column), np.bool_) if wrong is None else wrong


def _blobs(cells: Any, reading: Reading) -> tuple[Column, BoolArray]:
    if pa.types.is_binary(cells.type):
        valid = flags(pc.is_valid(cells))
        column = text_column(pc.fill_null(cells, b""))
        return Column(column.type, column.values, valid), np.zeros(len(cells), np.bool_)
    filled = bare(cells, reading)
    parts = pc.extract_regex(filled, _HEXADECIMAL)
    digits = text_column(pc.binary_join_element_wise(pc.struct_field(parts, "a"), pc.struct_field(parts, "b"), ""))
    values = digits.values
    if isinstance(values, TextColumn):
        values = TextColumn((values.offsets - values.offsets[0]) // 2, bytes.fromhex(values.packed().decode()))
    return Column(DataType.TEXT, values, digits.valid), flags(pc.is_valid(filled)) & ~digits.mask()


def _dates(filled: Any) -> tuple[Column, BoolArray]:
    """Parse yyyy-mm-dd or yyyymmdd into the number yyyymmdd. Also return a mask of invalid dates."""
    digits = pc.if_else(pc.match_substring_regex(filled, _DATE), pc.replace_substring(filled, "-", ""), "0")
    numbers = np.array(pc.cast(pc.fill_null(digits, "0"), pa.int32()), np.int32)
    month, day = numbers // 100 % 100, numbers % 100
    first = ((numbers // 10_000 - 1970) * 12 + month - 1).astype("datetime64[M]")
    length = ((first + np.timedelta64(1, "M")).astype("datetime64[D]") - first.astype("datetime64[D]")).astype(np.int64)
    valid = (month >= 1) & (month <= 12) & (day >= 1) & (day <= length)
    return Column(DataType.INT32, numbers, valid), flags(pc.is_valid(filled)) & ~valid
