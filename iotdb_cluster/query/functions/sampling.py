"""Series functions that downsample: they keep a few points of each bucket or window."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np

from iotdb_cluster.common.columns import Column, Int64Array, RowBatch
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.query.expressions.values import DOUBLE, ValueKind, doubles, invalid_query
from iotdb_cluster.query.functions.aggregates import greater_magnitude
from iotdb_cluster.query.functions.definitions import (
    NUMBER,
    SAME_TYPE,
    FunctionOption,
    ResultType,
    SeriesFunction,
    Transform,
    one_of,
    parse_int64,
    parse_integer,
    parse_number,
)

type SampledPoints = tuple[Int64Array, Column]
type Array = np.ndarray[tuple[int], np.dtype[np.float64]]
type Distance = Callable[[Array, Array, Int64Array], Array]
"""A function from (times, values, the bucket of each row) to an outlier score for each row."""

ROWS_MAX = 1 << 62  # bucket sizes are clamped to it
_AS_DOUBLE = ("avg", "variance")


def _sample_buckets(size: int, sample: Callable[[Int64Array, Column], SampledPoints]) -> Transform:
    """Return a transform that applies `sample` to full buckets of `size` rows, and to the final partial bucket."""

    def transform(rows: RowBatch, last: bool) -> tuple[RowBatch, RowBatch | None]:
        count = len(rows) if last else len(rows) - len(rows) % size
        if not count:
            return rows[:0], rows
        times, column = sample(rows.times[:count], rows.columns[0][:count])
        return RowBatch(times, [column]), rows[count:] if count < len(rows) else None

    return transform


def _bucket_size(kept_rows: int, proportion: float) -> int:
    """Return the bucket size at which keeping `kept_rows` rows per bucket samples the given proportion."""
    return min(kept_rows * int(min(1 / proportion, ROWS_MAX)), ROWS_MAX)


def _outliers(proportion: float, method: str, count: int) -> Transform:
    """Return a transform that keeps the `count` strongest outliers of each bucket."""
    size = _bucket_size(count, proportion)

    def farthest(times: Int64Array, column: Column) -> SampledPoints:
        bucket = np.arange(len(times)) // size
        distances = _DISTANCES[method](times.astype(np.float64), doubles(column), bucket)
        order = np.lexsort((-distances, bucket))
        rank = np.arange(len(times)) - size * bucket  # within the bucket; all but the last have `size` rows
        chosen = np.sort(order[rank < count])
        return times[chosen], column[chosen]

    return _sample_buckets(size, farthest)


def _distance_from_mean(_: Array, numbers: Array, bucket: Int64Array) -> Array:
    return np.abs(numbers - (np.bincount(bucket, numbers) / np.bincount(bucket))[bucket])


def _distance_from_line(times: Array, numbers: Array, bucket: Int64Array) -> Array:
    """Return each point's distance from the line through its bucket's ends, scaled by a factor per bucket."""
    first = np.searchsorted(bucket, bucket, "left")
    last = np.searchsorted(bucket, bucket, "right") - 1
    height, length = numbers[last] - numbers[first], times[last] - times[first]
    return np.abs(height * (times - times[first]) - length * (numbers - numbers[first]))


def _distance_from_neighbors(measure: Callable[[Array, Array, Array, Array], Array]) -> Distance:
    """Return a `Distance` that scores each point by the steps from and to its neighbors. A bucket's ends rank last."""

    def distance(times: Array, numbers: Array, bucket: Int64Array) -> Array:
        results = np.full(len(times), -np.inf)
        inner = np.flatnonzero((bucket[2:] == bucket[1:-1]) & (bucket[1:-1] == bucket[:-2])) + 1
        length, height = np.diff(times), np.diff(numbers)
        results[inner] = measure(length[inner - 1], height[inner - 1], length[inner], height[inner])
        return results

    return distance


_DISTANCES: dict[str, Distance] = {
    "avg": _distance_from_mean,
    "stendis": _distance_from_line,
    "cos": _distance_from_neighbors(lambda a, b, c, d: -(a * c + b * d) / (np.hypot(a, b) * np.hypot(c, d))),
    "prenextdis": _distance_from_neighbors(lambda a, b, c, d: np.abs(a) + np.abs(b) + np.abs(c) + np.abs(d)),
}


def _m4_sample(proportion: float) -> Transform:
    size = _bucket_size(4, proportion)

    def sample(times: Int64Array, column: Column) -> SampledPoints:
        values, bucket = np.asarray(column.values), np.arange(len(times)) // size
        first, last = _edges(bucket)
        inner = np.setdiff1d(np.arange(len(times)), [first, last])
        least, greatest = inner[_extremes(values[inner], bucket[inner])]
        greatest = np.where(least == greatest, last[bucket[least]] - 1, greatest)  # equal values still give two points
        kept = np.unique(np.concatenate([first, last, least, greatest]))
        return times[kept], column[kept]

    return _sample_buckets(size, sample)


def _first_sample(proportion: float) -> Transform:
    size = _bucket_size(1, proportion)
    return _sample_buckets(size, lambda times, column: (times[::size], column[::size]))


def _aggregate_sample(proportion: float, aggregation: str) -> Transform:
    size = _bucket_size(1, proportion)
    return _sample_buckets(size, lambda times, column: _bucket_values(times, column, size, aggregation))


def _aggregate_type(kind: ValueKind, _proportion: float, aggregation: str) -> ValueKind:
    return DOUBLE if aggregation in _AS_DOUBLE else kind


def _parse_proportion(text: str) -> float:
    if not 0 < (proportion := parse_number(text)) <= 1:
        raise ValueError("greater than 0 and at most 1")
    return proportion


def _parse_positive(text: str) -> int:
    if (value := parse_integer(text)) <= 0:
        raise ValueError("greater than 0")
    return min(value, ROWS_MAX)


def _edges(bucket: Int64Array) -> tuple[Int64Array, Int64Array]:
    """Return the first and the last row of each bucket."""
    first = np.flatnonzero(np.concatenate(([True], bucket[1:] != bucket[:-1])))
    return first, np.append(first[1:], len(bucket)) - 1


def _extremes(values: np.ndarray[Any, Any], bucket: Int64Array) -> Int64Array:
    """Return int64[2, buckets]: the first row with the least value of each bucket, and with the greatest."""
    if not len(values):
        return np.zeros((2, 0), np.int64)
    descending = -values if values.dtype.kind == "f" else ~values
    return np.stack([np.lexsort((keys, bucket))[_edges(bucket)[0]] for keys in (values, descending)])


class _M4:
    """The M4 transform: keeps the first, last, least and greatest point of each window of rows or of time.

    Only these four points of the unfinished window are carried over to the next batch.
    """

    def __init__(
        self, rows: int | None, interval: int | None, step: int | None, begin: int | None, end: int | None
    ) -> None:
        if (length := rows or interval) is None:
            raise invalid_query('M4 requires the attribute "windowSize" or "timeInterval"')
        self._length, self._step = length, step or length
        if self._step < length:
            raise invalid_query(
                "M4 does not support overlapping windows: slidingStep must be at least the window's length"
            )
        self._display_range = (
            None if rows else (INT64_MIN if begin is None else begin, INT64_MAX if end is None else end)
        )
        self._origin = None if begin == INT64_MIN else begin
        self._rows_seen = 0
        self._carried_windows = np.zeros(0, np.int64)  # the window of each row kept from the previous batch

    def __call__(self, rows: RowBatch, last: bool) -> tuple[RowBatch, RowBatch | None]:
        times = rows.times[len(self._carried_windows) :]
        if self._display_range is None:
            position, inside = self._rows_seen + np.arange(len(times)), np.ones(len(times), np.bool_)
            self._rows_seen += len(times)
        else:
            inside = (times >= self._display_range[0]) & (times < self._display_range[1])
            if self._origin is None and inside.any():
                self._origin = int(times[inside][0])
            position = times - (self._origin or 0)
        inside &= position % self._step < self._length
        windows = np.concatenate([self._carried_windows, position[inside] // self._step])
        rows = rows[np.concatenate([np.ones(len(self._carried_windows), np.bool_), inside])]
        if not len(rows):
            return rows, None
        values, (first, final) = np.asarray(rows.columns[0].values), _edges(windows)
        candidates = np.vstack([first, final, _extremes(values, windows)])  # a column for each window
        carried = np.unique(candidates[:, -1:] if not last else candidates[:, :0])
        self._carried_windows = windows[carried]
        # As in Apache IoTDB, the last point replaces an extreme that has the same value.
        candidates[2:] = np.where(values[candidates[2:]] == values[final], final, candidates[2:])
        return rows[np.unique(candidates if last else candidates[:, :-1])], rows[carried]


def _bucket_values(times: Int64Array, column: Column, size: int, aggregation: str) -> SampledPoints:
    """Return one value for each bucket, at the time of its first row."""
    result_type = DOUBLE.type if aggregation in _AS_DOUBLE else column.type
    numbers = np.asarray(column.values).astype(result_type.dtype)
    begin = np.arange(0, len(times), size)
    counts = np.diff(np.append(begin, len(times)))
    match aggregation:
        case "max" | "min":
            results = (np.maximum if aggregation == "max" else np.minimum).reduceat(numbers, begin)
        case "extreme":
            high, low = np.maximum.reduceat(numbers, begin), np.minimum.reduceat(numbers, begin)
            results = greater_magnitude(low, high)
        case "variance":
            means = np.add.reduceat(numbers, begin) / counts
            results = np.add.reduceat((numbers - np.repeat(means, counts)) ** 2, begin) / counts
        case _:
            results = np.add.reduceat(numbers, begin, dtype=numbers.dtype)
            results = results / counts if aggregation == "avg" else results
    return times[begin], Column(result_type, results)


_PROPORTION = FunctionOption("proportion", _parse_proportion, 0.1)

# fmt: off
FUNCTIONS: tuple[SeriesFunction, ...] = (
    SeriesFunction(
        "M4", (NUMBER,), SAME_TYPE,
        "The first, last, least and greatest point of each window of `windowSize` points or of `timeInterval`. Time "
        "windows cover `displayWindowBegin` (default: the first point) to `displayWindowEnd`.",
        "M4(v, 'windowSize'='6') -> 1: 5, 2: 0, 5: 9, 8: 6", _M4,
        attributes=(
            FunctionOption("windowSize", _parse_positive, None), FunctionOption("timeInterval", _parse_positive, None),
            FunctionOption("slidingStep", _parse_positive, None),
            FunctionOption("displayWindowBegin", parse_int64, None),
            FunctionOption("displayWindowEnd", parse_int64, None)),
        conflict=lambda rows, interval, *_: "use either windowSize or timeInterval" if rows and interval else None),
    SeriesFunction(
        "EQUAL_SIZE_BUCKET_M4_SAMPLE", (NUMBER,), SAME_TYPE,
        "The first and last point of each bucket of 4 / `proportion` points, and the least and greatest between them.",
        "EQUAL_SIZE_BUCKET_M4_SAMPLE(v, 'proportion'='0.5') -> 1: 5, 2: 0, 5: 9, 8: 6", _m4_sample,
        attributes=(_PROPORTION,)),
    SeriesFunction(
        "EQUAL_SIZE_BUCKET_RANDOM_SAMPLE", (NUMBER,), SAME_TYPE,
        "One point of each bucket of 1 / `proportion` points. It is always the first, so results are repeatable.",
        "EQUAL_SIZE_BUCKET_RANDOM_SAMPLE(v, 'proportion'='0.5') -> 1: 5, 4: 0, 7: 2", _first_sample,
        attributes=(_PROPORTION,)),
    SeriesFunction(
        "EQUAL_SIZE_BUCKET_AGG_SAMPLE", (NUMBER,), ResultType("DOUBLE for avg and variance, else the type of x",
        _aggregate_type), "The avg, max, min, sum, extreme or variance of each bucket of 1 / `proportion` points.",
        "EQUAL_SIZE_BUCKET_AGG_SAMPLE(v, 'proportion'='0.5') -> 1: 2.5, 4: 4.5, 7: 4", _aggregate_sample,
        attributes=(_PROPORTION,
            FunctionOption("type", one_of("avg", "max", "min", "sum", "extreme", "variance"), "avg"))),
    SeriesFunction(
        "EQUAL_SIZE_BUCKET_OUTLIER_SAMPLE", (NUMBER,), SAME_TYPE,
        "The `number` outliers of each bucket of `number` / `proportion` points: by distance from the mean (avg), from "
        "the line through its ends (stendis) or from both neighbors (prenextdis), or by angle (cos).",
        "EQUAL_SIZE_BUCKET_OUTLIER_SAMPLE(v, 'number'='1') -> 5: 9", _outliers,
        attributes=(_PROPORTION, FunctionOption("type", one_of(*_DISTANCES), "avg"),
            FunctionOption("number", _parse_positive, 3))),
)
# fmt: on
