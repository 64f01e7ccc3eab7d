"""Finds numbers that a floating-point series would change: large integers, and identifiers with many digits.

Decimals beyond the precision of a double are otherwise not reported: in a reading they are noise, and many programs
print them.
"""

from __future__ import annotations

import re
from decimal import Decimal
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.cli.import_export.files.records import plain_strings
from iotdb_cluster.cli.import_export.files.values import (
    CellFormat,
    clean_numeric_cells,
    normalize_numbers,
    to_mask,
    try_cast,
)
from iotdb_cluster.common.columns import BoolArray, Int64Array
from iotdb_cluster.common.limits import EXACT_DOUBLE_MAX

_EXACT_DIGITS = 15  # a double keeps every number with this many digits
SERIAL_NUMBER_MIN = 10**7  # a whole number of eight digits is rarely a reading
_IDENTIFIER = re.compile(r"(?i:(?:^|[\W_])(?:id|identifier|serial|code|key|number|no|nr))\W*$|[a-z]I[dD]\W*$")


def is_identifier_name(header: str) -> bool:
    return _IDENTIFIER.search(header) is not None


def rounded_cells(column: Any, cell_format: CellFormat, keys: Int64Array, *, is_identifier: bool) -> dict[int, str]:
    """Return, by key number, the first cell that a double would round. `keys` has the key number of each row."""
    rows = _candidates(column, cell_format, is_identifier)
    if not len(rows):
        return {}
    cells = plain_strings(column.take(rows))
    numbers = (
        cells
        if try_cast(cells, pa.int64()) is not None
        else normalize_numbers(clean_numeric_cells(cells, cell_format), cell_format)[0]
    )
    is_rounded = _differ_in_digits(numbers) if is_identifier else np.zeros(len(rows), np.bool_)
    rounded = np.flatnonzero(is_rounded | _differ_as_integers(numbers))
    numbered, first = np.unique(keys[rows[rounded]], return_index=True)
    return dict(zip(numbered.tolist(), cells.take(rounded[first]).to_pylist(), strict=True))


def _candidates(column: Any, cell_format: CellFormat, is_identifier: bool) -> Int64Array:
    """Return the rows with too many digits. Most columns have none, so this must be cheap."""
    if column.type == pa.int64():
        is_long = pc.or_(pc.greater(column, EXACT_DOUBLE_MAX), pc.less(column, -EXACT_DOUBLE_MAX))
    elif pa.types.is_string(column.type) and (pc.max(pc.binary_length(column)).as_py() or 0) > _EXACT_DIGITS:
        between = r"\D" if is_identifier else rf"[^\d{cell_format.decimal}]"
        is_long = pc.match_substring_regex(column, rf"^{between}*\d(?:{between}?\d){{{_EXACT_DIGITS}}}")
    else:
        return np.zeros(0, np.int64)
    return np.flatnonzero(to_mask(is_long))


def _differ_as_integers(numbers: Any) -> BoolArray:
    """Find numbers above 2^53 that are written out in full and are not doubles. An exponent marks an approximation."""
    integers = try_cast(numbers, pa.int64())
    if integers is not None:
        exact = np.array(pc.fill_null(integers, 0), np.int64)
        doubles = exact.astype(np.float64)
        overflows = doubles >= 2.0**63
        return np.asarray(overflows | (np.where(overflows, 0, doubles).astype(np.int64) != exact))
    is_large = pc.and_(
        pc.match_substring_regex(numbers, r"^-?[\d.]+$"),
        pc.greater_equal(pc.abs(pc.cast(numbers, pa.float64())), float(EXACT_DOUBLE_MAX)),
    )
    # Rare, and often one repeated fill value, so the different ones are compared in Python.
    inexact = [text for text in pc.unique(pc.filter(numbers, is_large)).to_pylist() if Decimal(text) != float(text)]
    return to_mask(pc.is_in(numbers, value_set=pa.array(inexact, pa.string())))


def _differ_in_digits(numbers: Any) -> BoolArray:
    """Find numbers whose significant digits differ from those that a query would show."""

    def digits(strings: Any) -> Any:
        return pc.utf8_trim(pc.replace_substring_regex(strings, r"[eE].*|\D", ""), characters="0")

    return to_mask(pc.not_equal(digits(numbers), digits(pc.cast(pc.cast(numbers, pa.float64()), pa.string()))))
