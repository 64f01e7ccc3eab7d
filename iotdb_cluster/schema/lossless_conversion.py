"""Converts stored values to another type, and sets apart those that the type cannot hold."""

from __future__ import annotations

import numpy as np

from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.value_types import DataType

_INTEGERS = (DataType.INT32, DataType.INT64)
_NUMBERS = (*_INTEGERS, DataType.FLOAT, DataType.DOUBLE)


def split_convertible(column: Column, kind: DataType) -> tuple[Column, Column]:
    """Return the values that a series of this type can hold, converted, and the others. Each is null in the other.

    A DOUBLE is rounded to a FLOAT, as an insert into that series would have done. No other value changes.
    """
    if column.type is kind:
        return column, Column.nulls(kind, len(column))
    if column.type not in _NUMBERS or kind not in _NUMBERS:
        return Column.nulls(kind, len(column)), column
    values = np.asarray(column.values, column.type.dtype)
    with np.errstate(invalid="ignore", over="ignore"):
        converted = values.astype(kind.dtype)
        if kind not in _INTEGERS and column.type not in _INTEGERS:
            fits = np.isfinite(converted) == np.isfinite(values)
        else:
            # The result of an overflow depends on the processor, and can convert back to the input value.
            floats, integer_type = (values, kind) if column.type not in _INTEGERS else (converted, column.type)
            is_in_range = True if floats.dtype.kind != "f" else floats < 2.0 ** (8 * integer_type.width - 1)
            fits = (converted.astype(values.dtype) == values) & is_in_range
    return Column(kind, converted, column.mask() & fits), column.masked(~fits)
