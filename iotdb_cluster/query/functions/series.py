"""Functions of a whole series: their rows are their own, and are joined with the others' by time."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TypeAlias

import numpy as np

from iotdb_cluster.columns import Column, DataType, Int64Array, RowBatch, TextColumn
from iotdb_cluster.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.query.budget import Reservation, batch_bytes
from iotdb_cluster.query.expressions.values import DOUBLE, INT64, NUMBERS, Kind, Value, doubles, refuse
from iotdb_cluster.query.functions.scalar import number_of, require
from iotdb_cluster.query.joining import concat_rows
from iotdb_cluster.query.operators import Operator, Stage
from iotdb_cluster.query.requests import Steps
from iotdb_cluster.query.udtf import K_MAX, Call

Rows: TypeAlias = tuple[Int64Array, Column]
Array: TypeAlias = np.ndarray[tuple[int], np.dtype[np.float64]]
Distance: TypeAlias = Callable[[Array, Array, Int64Array], Array]
"""How far rows lie off, by times, numbers and the bucket of each."""
Whole: TypeAlias = Callable[[Int64Array, Column], Rows]
Bucketed: TypeAlias = Callable[[RowBatch, bool], tuple[RowBatch, RowBatch | None]]
"""(rows, whether they are the last) -> (results, rows to put in front of the next batch)."""

ROW_WORK_BYTES = 100  # working memory of a function for one row
ROWS_MAX = 1 << 62  # sizes of buckets are clamped to it

_DELTAS = ("DIFFERENCE", "NON_NEGATIVE_DIFFERENCE", "TIME_DIFFERENCE", "DERIVATIVE", "NON_NEGATIVE_DERIVATIVE")
_RUNS = ("ZERO_COUNT", "NON_ZERO_COUNT", "ZERO_DURATION", "NON_ZERO_DURATION")
_PROPORTION = "Illegal sample proportion: it has to be above 0 and at most 1"
_BUCKET_TYPES = ("avg", "max", "min", "sum", "extreme", "variance")
_SAMPLES = ("EQUAL_SIZE_BUCKET_M4_SAMPLE", "EQUAL_SIZE_BUCKET_AGG_SAMPLE", "EQUAL_SIZE_BUCKET_RANDOM_SAMPLE")


@dataclass(frozen=True, slots=True)
class SeriesFunction:
    """A checked function: its result's kind, and its operator over the rows of its argument, which hold no null."""

    kind: Kind
    over: Callable[[Operator], Operator]


class _Buckets(Stage):
    """Applies a function to complete buckets of rows; the rows of the open bucket wait for the next batch."""

    def __init__(self, source: Operator, kind: Kind, function: Callable[[], Bucketed]) -> None:
        super().__init__(source, [kind.type])
        self._function = function()
        self._open: RowBatch | None = None
        self._reservation = Reservation("a bucket of a series function")
        self._done = False

    def pull(self) -> Steps[RowBatch | None]:
        while not self._done:
            rows = yield from self._source.pull()
            self._done = rows is None
            parts = [part for part in (self._open, rows) if part is not None]
            if not parts:
                break
            with Reservation("a bucket of a series function", ROW_WORK_BYTES * sum(map(len, parts))):
                result, self._open = self._function(concat_rows(parts), self._done)
            self._reservation.resize(batch_bytes(self._open))
            if len(result):
                return result
        return None

    def close(self) -> Steps[None]:
        self._done, self._open = True, None
        self._reservation.release()
        return self._source.close()


def _by_size(size: int, whole: Whole) -> Callable[[], Bucketed]:
    """Apply `whole` to buckets of `size` rows."""

    def bucketed(rows: RowBatch, last: bool) -> tuple[RowBatch, RowBatch | None]:
        count = len(rows) if last else len(rows) - len(rows) % size
        if not count:
            return rows[:0], rows
        times, column = whole(rows.times[:count], rows.columns[0][:count])
        return RowBatch(times, [column]), rows[count:] if count < len(rows) else None

    return lambda: bucketed


def _bucket_size(rows: int, proportion: float) -> int:
    return int(min(rows / proportion, ROWS_MAX))


def sequence_of(name: str, arguments: Sequence[Value], attributes: Mapping[str, str]) -> SeriesFunction | None:
    """The function, checked; None where none of a whole series has the name. Raises CallerError (701)."""
    name = name.upper()
    if name in _DELTAS:
        require(arguments, 1, *(() if name == "TIME_DIFFERENCE" else NUMBERS))
        kind = arguments[0].kind if name.endswith("VALUE") or name in _DELTAS[:2] else DOUBLE
        kind = INT64 if name == "TIME_DIFFERENCE" else kind
        return SeriesFunction(kind, lambda source: _call(name, kind).operator(source, descending=False))
    if name in ("TOP_K", "BOTTOM_K"):
        require(arguments, 1, *NUMBERS, "TEXT", "STRING", "DATE", "TIMESTAMP")
        k = number_of(attributes, "k", int)
        if not 0 < k <= K_MAX:
            raise refuse(f"k has to be greater than 0 and less than or equal to {K_MAX}.")
        kind = arguments[0].kind
        return SeriesFunction(kind, lambda source: _call(name, kind, str(k)).operator(source, descending=False))
    if name == "EQUAL_SIZE_BUCKET_OUTLIER_SAMPLE":
        require(arguments, 1, *NUMBERS)
        kind = arguments[0].kind
        return SeriesFunction(kind, partial(_Buckets, kind=kind, function=outliers(attributes)))
    bucketed = _bucketed_of(name, arguments, attributes)
    if bucketed is None:
        return None
    kind, function = bucketed
    return SeriesFunction(kind, partial(_Buckets, kind=kind, function=function))


def _call(name: str, kind: Kind, argument: str = "") -> Call:
    return Call(name, kind.type, argument)


def outliers(attributes: Mapping[str, str]) -> Callable[[], Bucketed]:
    """Of each bucket of rows those that lie farthest off."""
    proportion = number_of({"proportion": "0.1", **attributes}, "proportion")
    number = _positive({"number": "3", **attributes}, "number")
    method = attributes.get("type", "avg").lower()
    if not 0 < proportion <= 1:
        raise refuse(_PROPORTION)
    if method not in _DISTANCES:
        raise refuse(f"Illegal outlier method. Outlier type should be one of {', '.join(_DISTANCES)}.")
    size = _bucket_size(number, proportion)

    def farthest(times: Int64Array, column: Column) -> Rows:
        bucket = np.arange(len(times)) // size
        off = _DISTANCES[method](times.astype(np.float64), doubles(column), bucket)
        order = np.lexsort((-off, bucket))
        rank = np.arange(len(times)) - size * bucket  # in its bucket: each but the last has `size` rows
        chosen = np.sort(order[rank < number])
        return times[chosen], column[chosen]

    return _by_size(size, farthest)


def _from_mean(_: Array, numbers: Array, bucket: Int64Array) -> Array:
    return np.abs(numbers - (np.bincount(bucket, numbers) / np.bincount(bucket))[bucket])


def _from_line(times: Array, numbers: Array, bucket: Int64Array) -> Array:
    """From the line between the first and the last row of the bucket, in units that are the same within one."""
    first = np.searchsorted(bucket, bucket, "left")
    last = np.searchsorted(bucket, bucket, "right") - 1
    height, length = numbers[last] - numbers[first], times[last] - times[first]
    return np.abs(height * (times - times[first]) - length * (numbers - numbers[first]))


def _between_neighbours(measure: Callable[[Array, Array, Array, Array], Array]) -> Distance:
    """A measure of the steps to and from a row; the ends of a bucket have none."""

    def distance(times: Array, numbers: Array, bucket: Int64Array) -> Array:
        found = np.full(len(times), -np.inf)
        inner = np.flatnonzero((bucket[2:] == bucket[1:-1]) & (bucket[1:-1] == bucket[:-2])) + 1
        length, height = np.diff(times), np.diff(numbers)
        with np.errstate(all="ignore"):
            found[inner] = measure(length[inner - 1], height[inner - 1], length[inner], height[inner])
        return found

    return distance


_DISTANCES: dict[str, Distance] = {
    "avg": _from_mean,
    "stendis": _from_line,
    "cos": _between_neighbours(lambda a, b, c, d: -(a * c + b * d) / (np.hypot(a, b) * np.hypot(c, d))),
    "prenextdis": _between_neighbours(lambda a, b, c, d: np.abs(a) + np.abs(b) + np.abs(c) + np.abs(d)),
}


def _bucketed_of(
    name: str, arguments: Sequence[Value], attributes: Mapping[str, str]
) -> tuple[Kind, Callable[[], Bucketed]] | None:
    if name == "CHANGE_POINTS":
        require(arguments, 1)
        return arguments[0].kind, _ChangePoints
    if name in _RUNS:
        require(arguments, 1, *NUMBERS, "BOOLEAN")
        return INT64, partial(_Runs, zero=not name.startswith("NON"), count="COUNT" in name)
    if name == "M4":
        require(arguments, 1, *NUMBERS)
        return arguments[0].kind, _windows_of_m4(attributes)
    if name in _SAMPLES:
        require(arguments, 1, *NUMBERS)
        proportion = number_of({"proportion": "0.1", **attributes}, "proportion")
        if not 0 < proportion <= 1:
            raise refuse(_PROPORTION)
        if name.endswith("M4_SAMPLE"):
            size = _bucket_size(4, proportion)
            return arguments[0].kind, _by_size(
                size, lambda times, column: _m4(times, column, np.arange(len(times)) // size, inner=True)
            )
        size = _bucket_size(1, proportion)
        if name.endswith("RANDOM_SAMPLE"):  # any one of a bucket will do: the first
            return arguments[0].kind, _by_size(size, lambda times, column: (times[::size], column[::size]))
        aggregation = attributes.get("type", "avg").lower()
        if aggregation not in _BUCKET_TYPES:
            raise refuse(f'attribute "type" is one of {", ".join(_BUCKET_TYPES)}, not "{aggregation}"')
        kind = DOUBLE if aggregation in ("avg", "variance") else arguments[0].kind
        return kind, _by_size(size, lambda times, column: _bucket_values(times, column, size, aggregation, kind))
    return None


def _positive(attributes: Mapping[str, str], key: str) -> int:
    number = int(number_of(attributes, key, int))
    if number <= 0:
        raise refuse(f'attribute "{key}" has to be greater than 0')
    return min(number, ROWS_MAX)


def _differ(column: Column) -> np.ndarray[tuple[int], np.dtype[np.bool_]]:
    """bool[n]: which cells differ from the one before; the first does."""
    values = column.values
    if isinstance(values, TextColumn):
        cells = values.tolist()
        return np.array([True, *(a != b for a, b in zip(cells[1:], cells[:-1], strict=True))], np.bool_)
    return np.concatenate(([True], values[1:] != values[:-1]))


class _ChangePoints:
    """The rows whose value differs from the previous one."""

    def __init__(self) -> None:
        self._started = False

    def __call__(self, rows: RowBatch, _last: bool) -> tuple[RowBatch, RowBatch | None]:
        changes = _differ(rows.columns[0])
        changes[0] = not self._started  # later, the first row is the last one of the previous batch
        self._started = True
        return rows[changes], rows[-1:]


class _Runs:
    """The length or the duration of each run of zeros (or of other values), at the time of its first row."""

    def __init__(self, *, zero: bool, count: bool) -> None:
        self._zero, self._count = zero, count
        self._omitted = 0  # rows between the first and the last one of the open run

    def __call__(self, rows: RowBatch, last: bool) -> tuple[RowBatch, RowBatch | None]:
        is_zero = np.asarray(rows.columns[0].values) == 0
        begin = np.flatnonzero(np.concatenate(([True], is_zero[1:] != is_zero[:-1])))
        end = np.append(begin[1:], len(rows))
        lengths = end - begin
        lengths[0] += self._omitted
        edges = np.unique([begin[-1], end[-1] - 1])
        self._omitted = int(lengths[-1]) - len(edges)
        wanted = is_zero[begin] == self._zero
        wanted[-1] &= last
        values = lengths if self._count else np.abs(rows.times[end - 1] - rows.times[begin])
        return RowBatch(rows.times[begin], [Column(DataType.INT64, values)])[wanted], rows[edges]


def _m4(times: Int64Array, column: Column, bucket: Int64Array, *, inner: bool = False) -> Rows:
    """First, last, lowest and highest of each bucket, each once; `inner`: the latter two of what lies between."""
    numbers = doubles(column)
    begin = np.flatnonzero(np.concatenate(([True], bucket[1:] != bucket[:-1])))
    owner = np.cumsum(np.concatenate(([0], bucket[1:] != bucket[:-1])))
    last = np.append(begin[1:], len(times)) - 1
    kept = np.zeros(len(times), np.bool_)
    kept[begin] = kept[last] = True
    candidates = np.flatnonzero(~kept) if inner else np.arange(len(times))
    for sign in (1.0, -1.0):
        order = candidates[np.lexsort((candidates, sign * numbers[candidates], owner[candidates]))]
        if len(order):
            kept[order[np.flatnonzero(np.concatenate(([True], owner[order][1:] != owner[order][:-1])))]] = True
    return times[kept], column[kept]


def _windows_of_m4(attributes: Mapping[str, str]) -> Callable[[], Bucketed]:
    """M4 over windows of rows, or of time from `displayWindowBegin` (else the first row) to `displayWindowEnd`."""
    of_rows = "windowSize" in attributes
    length = _positive(attributes, "windowSize" if of_rows else "timeInterval")
    step = _positive({"slidingStep": str(length), **attributes}, "slidingStep")
    if step < length:
        raise refuse("M4 takes no windows that overlap: slidingStep has to be as long as a window, or longer")
    low, high = (
        max(INT64_MIN, min(int(number_of({key: str(default), **attributes}, key, int)), INT64_MAX))
        for key, default in (("displayWindowBegin", INT64_MIN), ("displayWindowEnd", INT64_MAX))
    )
    return partial(_M4, length, step, None if of_rows else (low, high))


class _M4:
    """M4 over windows of time within `shown`, or of rows if that is None. Only the M4 of the open window is kept."""

    def __init__(self, length: int, step: int, shown: tuple[int, int] | None) -> None:
        self._length, self._step, self._shown = length, step, shown
        self._origin = None if shown is None or shown[0] == INT64_MIN else shown[0]
        self._seen = 0  # rows
        self._carried = np.zeros(0, np.int64)  # the window of each row kept from the previous batch

    def __call__(self, rows: RowBatch, last: bool) -> tuple[RowBatch, RowBatch | None]:
        times = rows.times[len(self._carried) :]
        if self._shown is None:
            position, inside = self._seen + np.arange(len(times)), np.ones(len(times), np.bool_)
            self._seen += len(times)
        else:
            inside = (times >= self._shown[0]) & (times < self._shown[1])
            if self._origin is None and inside.any():
                self._origin = int(times[inside][0])
            position = times - (self._origin or 0)
        inside &= position % self._step < self._length
        windows = np.concatenate([self._carried, position[inside] // self._step])
        rows = rows[np.concatenate([np.ones(len(self._carried), np.bool_), inside])]
        if not len(rows):
            return rows, None
        kept, _ = _m4(np.arange(len(rows)), rows.columns[0], windows)
        is_open = (windows[kept] == windows[-1]) & (not last)
        self._carried = windows[kept[is_open]]
        return rows[kept[~is_open]], rows[kept[is_open]]


def _bucket_values(times: Int64Array, column: Column, size: int, aggregation: str, kind: Kind) -> Rows:
    """One value for each bucket, at the time of its first row."""
    numbers = np.asarray(column.values).astype(kind.type.dtype)
    begin = np.arange(0, len(times), size)
    counts = np.diff(np.append(begin, len(times)))
    match aggregation:
        case "max" | "min":
            found = (np.maximum if aggregation == "max" else np.minimum).reduceat(numbers, begin)
        case "extreme":
            high, low = np.maximum.reduceat(numbers, begin), np.minimum.reduceat(numbers, begin)
            found = np.where(np.abs(low) > np.abs(high), low, high)
        case "variance":
            means = np.add.reduceat(numbers, begin) / counts
            found = np.add.reduceat((numbers - np.repeat(means, counts)) ** 2, begin) / counts
        case _:
            found = np.add.reduceat(numbers, begin, dtype=numbers.dtype)
            found = found / counts if aggregation == "avg" else found
    return times[begin], Column(kind.type, found)
