"""The statistics that a TsFile stores for each page and chunk, and their comparison with decoded points."""

from __future__ import annotations

import math
import struct
from typing import Any, NamedTuple

import numpy as np

from iotdb_cluster.cli.tsfile.binary import ByteCursor, TsFileError, corruption_error
from iotdb_cluster.common.columns import Array, Int64Array, TextColumn, Values
from iotdb_cluster.common.value_types import ClientType, DataType

_TIMES, _BOOLEAN = struct.Struct(">qq"), struct.Struct(">??q")
_NUMBERS = {
    DataType.INT32: struct.Struct(">iiiiq"),
    DataType.INT64: struct.Struct(">qqqqd"),
    DataType.FLOAT: struct.Struct(">ffffd"),
    DataType.DOUBLE: struct.Struct(">ddddd"),
}
_EPSILON = 2.0**-52


class TsFileStatistics(NamedTuple):
    """The statistics that a TsFile stores for a page or chunk. Fields that the data type lacks are None."""

    points: int
    start: int
    end: int
    minimum: Any = None
    maximum: Any = None
    first: Any = None
    last: Any = None
    total: Any = None


def read_statistics(cursor: ByteCursor, data_type: ClientType | None) -> TsFileStatistics:
    """Read the statistics of a page or chunk. A `data_type` of None means the time column of an aligned device."""
    points = cursor.unsigned()
    start, end = cursor.unpack(_TIMES)
    if data_type is None or data_type is ClientType.BLOB:
        return TsFileStatistics(points, start, end)
    if data_type is ClientType.BOOLEAN:
        return TsFileStatistics(points, start, end, None, None, *cursor.unpack(_BOOLEAN))
    if data_type.stored_type is not DataType.TEXT:
        return TsFileStatistics(points, start, end, *cursor.unpack(_NUMBERS[data_type.stored_type]))
    first, last = cursor.sized(), cursor.sized()
    minimum, maximum = (cursor.sized(), cursor.sized()) if data_type is ClientType.STRING else (None, None)
    return TsFileStatistics(points, start, end, minimum, maximum, first, last)


def _mismatch(subject: str) -> TsFileError:
    return corruption_error(f"the {subject} of a page do not match its statistics")


def check_times(statistics: TsFileStatistics, times: Int64Array) -> None:
    if len(times) != statistics.points or times[0] != statistics.start or times[-1] != statistics.end:
        raise _mismatch("timestamps")


def check_values(statistics: TsFileStatistics, values: Values, error: float = 0.0) -> None:
    """Raise `TsFileError` if a page's values contradict its statistics. `error` is a lossy encoding's tolerance."""
    if not values_match(statistics, values, error):
        raise _mismatch("values")


def values_match(statistics: TsFileStatistics, values: Values, error: float = 0.0) -> bool:
    if statistics.first is None:
        return True
    if isinstance(values, TextColumn):
        return bool(values[0] == statistics.first and values[-1] == statistics.last)
    return _floats_match(statistics, values, error) if values.dtype.kind == "f" else _integers_match(statistics, values)


def _sum_matches(statistics: TsFileStatistics, values: Array, error: float) -> bool:
    """Return whether the values add up to the stored sum, allowing for rounding from another order of addition."""
    bound = len(values) * max(abs(statistics.minimum), abs(statistics.maximum))
    if not math.isfinite(bound):
        return True
    return bool(abs(values.sum(dtype=np.float64) - statistics.total) <= len(values) * (error + bound * _EPSILON))


def _integers_match(statistics: TsFileStatistics, values: Array) -> bool:
    if values.item(0) != statistics.first or values.item(-1) != statistics.last:
        return False
    if values.dtype.kind == "i" and (values.min() != statistics.minimum or values.max() != statistics.maximum):
        return False
    if values.dtype.itemsize == 8:
        return _sum_matches(statistics, values, 0.0)
    return bool(values.sum(dtype=np.int64) == statistics.total)


def _floats_match(statistics: TsFileStatistics, values: Array, error: float) -> bool:
    def is_close(value: float, expected: float) -> bool:
        return value == expected or abs(value - expected) <= error or (math.isnan(value) and math.isnan(expected))

    if math.isinf(error):
        return True
    if not (is_close(values.item(0), statistics.first) and is_close(values.item(-1), statistics.last)):
        return False
    minimum = float(values.min())
    if math.isnan(minimum):  # the stored extremes depend on where the NaN is
        return math.isnan(statistics.total)
    return (
        is_close(minimum, statistics.minimum)
        and is_close(float(values.max()), statistics.maximum)
        and _sum_matches(statistics, values, error)
    )
