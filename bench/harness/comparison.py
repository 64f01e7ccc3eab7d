"""Compares a server's result with the expected one."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import pyarrow as pa

TOLERANCE = 1e-9


def difference(columns: Sequence[Sequence[Any]], expected: pa.Table, *, ordered: bool) -> str:
    """Describe the first cell that differs, or return an empty string. Times in `columns` are in milliseconds."""
    count = len(columns[0]) if columns else 0
    if not count and not len(expected):
        return ""
    if (count, len(columns)) != expected.shape:
        return f"{count} rows of {len(columns)} columns, expected {len(expected)} of {expected.num_columns}"
    wanted = [
        column.cast(pa.timestamp("ms")).cast(pa.int64()) if pa.types.is_timestamp(column.type) else column
        for column in expected.columns
    ]
    try:
        actual = [pa.array(cells).cast(column.type) for cells, column in zip(columns, wanted, strict=True)]
    except pa.ArrowException as error:
        return f"a value has the wrong type: {error}"
    names = [f"column {number + 1}" for number in range(len(wanted))]
    tables = [pa.table(arrays, names) for arrays in (actual, wanted)]
    if not ordered:  # keys precede aggregates, so rounding does not affect the order
        tables = [table.sort_by([(name, "ascending") for name in names]) for table in tables]
    for name in names:
        left, right = (table[name] for table in tables)
        if left.equals(right):
            continue
        if pa.types.is_floating(right.type):
            same = np.isclose(left.to_numpy(), right.to_numpy(), TOLERANCE, TOLERANCE, equal_nan=True)
        else:
            same = np.array(left.to_pylist(), object) == np.array(right.to_pylist(), object)
        if not same.all():
            row = int(same.argmin())
            return f"{name} of row {row + 1} is {left[row]}, expected {right[row]}"
    return ""
