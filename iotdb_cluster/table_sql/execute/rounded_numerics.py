"""Computes PostgreSQL's `round(x::numeric, places)` of floats for a program."""

from __future__ import annotations

from decimal import Decimal

import numpy as np
import pyarrow as pa

from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.table_sql.execute.engine import EngineNeededError
from iotdb_cluster.table_sql.expressions.decimals import calculate
from iotdb_cluster.tables.arrays import to_arrow

NEAR_HALVES_MAX = 500  # of one column, which are rounded one by one
UNITS_MAX = 1e15  # of the last place; up to there, a DOUBLE has every integer


def rounded_numerics(numbers: Column, digits: int, places: int) -> pa.Array:
    """Return the texts of floats that are rounded to `digits` significant digits, and then to some decimal places.

    The first rounding matters only close to a half. Raises EngineNeededError for numbers that are large or not finite.
    """
    values = np.where(numbers.mask(), np.asarray(numbers.values, np.float64), 0.0)
    scaled = values * 10.0**places
    if not (np.abs(scaled) < UNITS_MAX).all():
        raise EngineNeededError
    units = np.rint(scaled)
    (near_halves,) = (np.abs(scaled - units) + np.abs(scaled) * 10.0 ** (1 - digits) >= 0.5).nonzero()
    if len(near_halves) > NEAR_HALVES_MAX:
        raise EngineNeededError
    units[near_halves] = [
        int(calculate("round", Decimal(f"{value:.{digits}g}"), Decimal(places)).scaleb(places))
        for value in values[near_halves].tolist()
    ]
    integers = to_arrow(Column(DataType.INT64, units.astype(np.int64), numbers.valid), ClientType.INT64)
    return integers.view(pa.decimal64(18, places)).cast(pa.large_string())
