"""Arrays of DATE values, which clients send and files store as numbers of the form yyyymmdd."""

from __future__ import annotations

import numpy as np

from iotdb_cluster.common.blocks import Block, RowBlock
from iotdb_cluster.common.columns import Array, Column
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.value_types import ClientType

FIRST_DATE, LAST_DATE = 1000_01_01, 9999_12_31


def days_of_dates(dates: Array) -> Array:
    """Convert yyyymmdd numbers to days since 1970."""
    months = ((dates // 10_000 - 1970) * 12 + dates // 100 % 100 - 1).astype("datetime64[M]")
    days: Array = (months.astype("datetime64[D]").astype(np.int64) + dates % 100 - 1).astype(np.int32)
    return days


def dates_of_days(days: Array) -> Array:
    """Convert days since 1970 to yyyymmdd numbers."""
    starts = days.astype("datetime64[D]").astype("datetime64[M]")
    months, day = starts.astype(np.int64), days - starts.astype("datetime64[D]").astype(np.int64) + 1
    dates: Array = ((months // 12 + 1970) * 10_000 + (months % 12 + 1) * 100 + day).astype(np.int32)
    return dates


def invalid_dates(column: Column) -> Array:
    """Return the numbers of a DATE column that are no day of the years 1000 to 9999."""
    dates = np.asarray(column.present()[1], np.int32)
    invalid: Array = dates[(dates < FIRST_DATE) | (dates > LAST_DATE) | (dates_of_days(days_of_dates(dates)) != dates)]
    return invalid


def require_valid_dates(block: Block) -> None:
    """Raise CallerError if a client's block has a DATE that does not exist."""
    shape = block.shape
    if ClientType.DATE not in shape.declared:
        return
    tablet = block.to_tablet() if isinstance(block, RowBlock) else block
    for name, kind, column in zip(shape.measurements, shape.declared, tablet.columns, strict=True):
        if kind is ClientType.DATE and len(invalid := invalid_dates(column)):
            raise CallerError(
                Status.ILLEGAL_PARAMETER,
                f"the DATE {invalid[0]} for {name} does not exist, so nothing was stored: send a day of the years "
                "1000 to 9999 as the number yyyymmdd, or a null",
            )
