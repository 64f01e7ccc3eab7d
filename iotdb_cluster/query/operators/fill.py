"""The operators for FILL, which replaces nulls in the rows of a result. Every fill method streams.

The first `labels` columns of a result name a device or a group of tags. No value is taken from rows with other labels.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np

from iotdb_cluster.common.columns import Column, Int64Array, RowBatch, TextColumn, concat_columns, concat_rows
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query.budget import Reservation, batch_bytes, scale_to_budget, take_within_budget
from iotdb_cluster.query.expressions.casts import cast
from iotdb_cluster.query.expressions.values import DATE, TIMESTAMP, ValueKind, constant_column, doubles
from iotdb_cluster.query.operators.basic import (
    Limit,
    Operator,
    Pick,
    SingleSourceOperator,
    SlicingOperator,
    rows_for_width,
)
from iotdb_cluster.query.operators.flat import FlatPlan
from iotdb_cluster.query.operators.sorting import Sort, SortKey
from iotdb_cluster.query.requests import Steps
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.schema.cells import read_date
from iotdb_cluster.sql.ast.expressions import Constant, ConstantKind
from iotdb_cluster.sql.ast.queries import Fill
from iotdb_cluster.sql.times import integer_of

BUFFERED_BYTES_MAX = 32 * MIB  # limit for rows that wait for a gap to end; a second read finds the end of longer gaps

type Reread = Callable[[int, int, Sequence[int]], Operator]
"""A function that opens a second read of the remaining rows: (rows read, time of the last, columns) -> operator."""


def reread_all(source: Callable[[], Operator]) -> Reread:
    """Return a `Reread` that builds the source again and skips the rows already read."""
    return lambda count, _, columns: Pick(Limit(source(), None, count), columns)


def _copy_cell(rows: RowBatch, column: int, row: int, labels: int) -> RowBatch:
    """Copy one cell, followed by the labels of its row, so that it does not keep its batch in memory."""
    index = np.array([row])
    return RowBatch(rows.times[index], [rows.columns[each][index] for each in (column, *range(labels))])


def _if_same_series(cell: RowBatch | None, rows: RowBatch, row: int) -> RowBatch | None:
    """Return a copied cell without its labels if they are those of a row, and otherwise None."""
    if cell is None:
        return None
    value, *labels = cell.columns
    is_same = all(
        label.tolist() == own[row : row + 1].tolist() for label, own in zip(labels, rows.columns, strict=False)
    )
    return RowBatch(cell.times, [value]) if is_same else None


def _series_numbers(rows: RowBatch, labels: int) -> Int64Array:
    """Return a number for each row, which starts at 0 and grows where the labels change."""
    changes = np.zeros(len(rows), bool)
    for column in rows.columns[:labels]:
        names = np.array(column.tolist(), object)
        changes[1:] |= names[1:] != names[:-1]
    return np.cumsum(changes)


def _max_string_length(column: Column) -> int:
    """Return the length of the longest string, 0 for other types."""
    return int(column.values.lengths.max()) if isinstance(column.values, TextColumn) else 0


class FillPrevious(SlicingOperator):
    """Replaces each null with the column's previous value in row order, if that is at most `bound` away in time."""

    def __init__(self, source: Operator, columns: Sequence[int], bound: int | None, labels: int = 0) -> None:
        super().__init__(source)
        self._bound = bound
        self._labels = labels
        self._previous: dict[int, RowBatch | None] = dict.fromkeys(columns)
        self._string_columns = [index for index in columns if self.types[index] is DataType.TEXT]

    def pull(self) -> Steps[RowBatch | None]:
        rows = yield from self._slicer.pull(self._source, self._rows_that_fit)
        return None if rows is None else self._fill_rows(rows)

    def flatten(self, flat: FlatPlan) -> None:
        columns = list(self._previous)
        self._flatten_as(flat, self._source, lambda rows: FillPrevious(rows, columns, self._bound, self._labels))

    def _rows_that_fit(self, rows: RowBatch) -> int:
        """Return how many rows can be filled at once, given that one long string may be copied into every row."""
        row_bytes = 0
        for index in self._string_columns:
            previous, column = self._previous[index], rows.columns[index]
            if column.valid is not None:
                previous_length = 0 if previous is None else _max_string_length(previous.columns[0])
                row_bytes += max(_max_string_length(column), previous_length)
        return rows_for_width(row_bytes // 8)

    def _fill_rows(self, rows: RowBatch) -> RowBatch:
        columns = list(rows.columns)
        series = _series_numbers(rows, self._labels)
        for index in self._previous:
            columns[index] = self._fill_column(index, rows, series)
        return RowBatch(rows.times, columns)

    def _fill_column(self, index: int, rows: RowBatch, series: Int64Array) -> Column:
        times, column = rows.times, rows.columns[index]
        previous = _if_same_series(self._previous[index], rows, 0)
        if len(own := np.flatnonzero(column.mask())):
            self._previous[index] = _copy_cell(rows, index, int(own[-1]), self._labels)
        if previous is not None:
            series = np.concatenate([series[:1], series])
            times = np.concatenate([previous.times, times])
            column = concat_columns([previous.columns[0], column])
        present = column.mask()
        last = np.maximum.accumulate(np.where(present, np.arange(len(present)), -1))
        valid = (last >= 0) & (series[last] == series)
        if self._bound is not None:
            valid &= present | (np.abs(times - times[last]) <= self._bound)
        values = take_within_budget(Column(column.type, column.values), np.maximum(last, 0), "FILL").values
        filled = Column(column.type, values, None if valid.all() else valid)
        return filled if previous is None else filled[1:]


class _WithNextValues(SingleSourceOperator):
    """Passes its source's batches through, while looking ahead for the value that ends each run of nulls (a *gap*).

    After each pull, `following` has the next value of each column that ends in a gap.

    Batches wait in a queue until the gap ends. If the queue grows too long, `reread` finds the end without buffering.
    """

    def __init__(self, source: Operator, columns: Sequence[int], reread: Reread | None, labels: int = 0) -> None:
        super().__init__(source)
        self.labels = labels
        self._reread = reread
        self._queue: deque[RowBatch] = deque()
        self._reservation = Reservation("the rows in a gap that FILL spans")
        self._batches_read = self._rows_read = 0  # batches and rows read from the source so far
        self._ended = False
        # By column: the first value of each queued batch that has one, with the number of the batch.
        self._queued_first_values: dict[int, deque[tuple[int, RowBatch]]] = {index: deque() for index in columns}
        self._first_batch: dict[int, int] = {}  # by column: the first batch with a value
        # by column: the next value after the queue, None if it has none
        self._values_after_queue: dict[int, RowBatch | None] = {}
        self._second_read: Operator | None = None
        self.following: dict[int, RowBatch | None] = {}

    def pull(self) -> Steps[RowBatch | None]:
        if not self._queue:
            yield from self._enqueue()
            if not self._queue:
                return None
        number, rows = self._batches_read - len(self._queue), self._queue[0]
        for firsts in self._queued_first_values.values():
            if firsts and firsts[0][0] == number:
                firsts.popleft()
        gaps = [
            index
            for index, first in self._first_batch.items()
            if first <= number and not rows.columns[index][-1:].mask()[0]
        ]
        while not self._ended and any(map(self._is_gap_open, gaps)):
            if self._reread is not None and self._reservation.size > scale_to_budget(BUFFERED_BYTES_MAX):
                yield from self._look_beyond(self._reread, list(filter(self._is_gap_open, gaps)))
            else:
                yield from self._enqueue()
        self.following = {
            index: self._queued_first_values[index][0][1]
            if self._queued_first_values[index]
            else self._values_after_queue.get(index)
            for index in gaps
        }
        self._reservation.add(-self._bytes_of(self._queue.popleft()))
        return rows

    def _is_gap_open(self, index: int) -> bool:
        """Return whether the end of a column's current gap is still unknown."""
        return not self._queued_first_values[index] and index not in self._values_after_queue

    @staticmethod
    def _bytes_of(rows: RowBatch) -> int:
        return batch_bytes(rows) + batch_bytes(rows[:1])

    def _enqueue(self) -> Steps[None]:
        rows = None if self._ended else (yield from self._source.pull())
        if rows is None:
            self._ended = True
            return
        self._reservation.add(self._bytes_of(rows))
        for index, first in _first_values(rows, list(self._queued_first_values), self.labels).items():
            self._queued_first_values[index].append((self._batches_read, first))
            self._first_batch.setdefault(index, self._batches_read)
            self._values_after_queue.pop(index, None)
        self._queue.append(rows)
        self._batches_read += 1
        self._rows_read += len(rows)

    def _look_beyond(self, reread: Reread, columns: list[int]) -> Steps[None]:
        """Find the next value of these columns after the queued rows, with a second read that buffers nothing."""
        read = [*range(self.labels), *columns]
        self._second_read = reread(self._rows_read, int(self._queue[-1].times[-1]), read)
        self._values_after_queue |= dict.fromkeys(columns)
        missing = set(range(self.labels, len(read)))
        while missing and (rows := (yield from self._second_read.pull())) is not None:
            for position, first in _first_values(rows, sorted(missing), self.labels).items():
                self._values_after_queue[read[position]] = first
                missing.remove(position)
        yield from self._close_second()

    def _close_second(self) -> Steps[None]:
        second, self._second_read = self._second_read, None
        if second is not None:
            yield from second.close()

    def close(self) -> Steps[None]:
        self._ended = True
        self._queue.clear()
        self._reservation.release()
        yield from self._close_second()
        yield from self._source.close()


def _first_values(rows: RowBatch, columns: Sequence[int], labels: int) -> dict[int, RowBatch]:
    """Return the first non-null cell of each given column, by column index. All-null columns are omitted."""
    firsts = {}
    for index in interruptible(columns):
        present = rows.columns[index].mask()
        row = int(np.argmax(present))
        if present[row]:
            firsts[index] = _copy_cell(rows, index, row, labels)
    return firsts


class _FillUntilLast(FillPrevious):
    """A `FillPrevious` that leaves the nulls after a column's last value unfilled."""

    def __init__(self, source: _WithNextValues, columns: Sequence[int], bound: int | None) -> None:
        super().__init__(source, columns, bound, source.labels)
        self._lookahead = source

    def _fill_column(self, index: int, rows: RowBatch, series: Int64Array) -> Column:
        filled, rest = super()._fill_column(index, rows, series), self._slicer.rest
        in_rest = _first_values(rest, [index], self._labels) if rest is not None and len(rest) else {}
        following = _if_same_series(in_rest.get(index, self._lookahead.following.get(index)), rows, len(rows) - 1)
        # Series are numbered in ascending order, so the least number among the later values is that of the next one.
        none = series[-1] + (following is None)
        next_series = np.minimum.accumulate(np.where(rows.columns[index].mask(), series, none)[::-1])[::-1]
        valid = filled.mask() & (next_series == series)
        return Column(filled.type, filled.values, None if valid.all() else valid)


class FillLinear(SingleSourceOperator):
    """Replaces each null by linear interpolation between the previous and the next value; integers are truncated."""

    def __init__(self, source: _WithNextValues, kinds: Mapping[int, ValueKind]) -> None:
        super().__init__(source)
        self._lookahead, self._kinds = source, kinds
        self._previous: dict[int, RowBatch | None] = dict.fromkeys(kinds)

    def pull(self) -> Steps[RowBatch | None]:
        rows = yield from self._source.pull()
        if rows is None:
            return None
        columns = list(rows.columns)
        labels = self._lookahead.labels
        series = _series_numbers(rows, labels)
        for index, cell in interruptible(self._previous.items()):
            column = columns[index]
            present = np.flatnonzero(column.mask())
            if len(present):
                self._previous[index] = _copy_cell(rows, index, int(present[-1]), labels)
            if len(present) < len(rows):
                previous = _if_same_series(cell, rows, 0)
                following = _if_same_series(self._lookahead.following.get(index), rows, len(rows) - 1)
                parts = [previous, RowBatch(rows.times, [column]), following]
                span = concat_rows([part for part in parts if part is not None])
                first = int(previous is not None)
                interpolate = _interpolate_dates if self._kinds[index] == DATE else interpolate_nulls
                numbers = np.pad(series, (first, int(following is not None)), "edge") if labels else None
                columns[index] = interpolate(span.times, span.columns[0], numbers)[first : first + len(rows)]
        return RowBatch(rows.times, columns)

    def flatten(self, flat: FlatPlan) -> None:
        def build(rows: Operator) -> Operator:
            return FillLinear(_WithNextValues(rows, list(self._kinds), None, self._lookahead.labels), self._kinds)

        self._flatten_as(flat, self._lookahead._source, build)


def interpolate_nulls(times: Int64Array, column: Column, series: Int64Array | None = None) -> Column:
    """Return the column with each null between two values of one series replaced by the point on their line."""
    present = column.mask()
    positions = np.arange(len(present))
    before = np.maximum.accumulate(np.where(present, positions, -1))
    after = np.minimum.accumulate(np.where(present, positions, len(present))[::-1])[::-1]
    gaps = np.flatnonzero(~present & (before >= 0) & (after < len(present)))
    if series is not None:
        gaps = gaps[series[before[gaps]] == series[after[gaps]]]
    if not len(gaps):
        return column
    numbers, low, high = doubles(column), before[gaps], after[gaps]
    spans = times[high] - times[low]  # zero between windows with the same time: take the previous value
    fraction = np.divide(times[gaps] - times[low], spans, out=np.zeros(len(gaps)), where=spans != 0)
    values, valid = np.array(column.values), present.copy()
    valid[gaps] = (fraction >= 0) & (fraction <= 1)  # do not extrapolate if rows are not in time order
    with np.errstate(invalid="ignore", over="ignore"):  # a neighbor may be infinite
        values[gaps] = (numbers[low] + (numbers[high] - numbers[low]) * fraction.clip(0, 1)).astype(values.dtype)
    return Column(column.type, values, valid)


def _interpolate_dates(times: Int64Array, column: Column, series: Int64Array | None) -> Column:
    """Interpolate a DATE column via timestamps, because a number between two yyyymmdd values need not be a date."""
    timestamps = interpolate_nulls(times, cast(column, DATE, TIMESTAMP, "ms"), series)
    dates = cast(timestamps, TIMESTAMP, DATE, "ms")
    values = np.where(column.mask(), np.asarray(column.values), np.asarray(dates.values))
    return Column(column.type, values, dates.valid)


class FillValue(SlicingOperator):
    """Replaces nulls with a constant, in the columns whose type can hold it."""

    def __init__(self, source: Operator, kinds: Mapping[int, ValueKind], constant: Constant) -> None:
        super().__init__(source)
        self._kinds, self._constant = kinds, constant
        self._cells = {index: _fill_value(constant, kind) for index, kind in kinds.items()}
        self._row_bytes = sum(len(cell) for cell in self._cells.values() if isinstance(cell, bytes))

    def pull(self) -> Steps[RowBatch | None]:
        rows = yield from self._slicer.pull(self._source, rows_for_width(self._row_bytes // 8))
        if rows is None:
            return None
        columns = list(rows.columns)
        for index, cell in self._cells.items():
            column = columns[index]
            if cell is not None and column.valid is not None and not column.valid.all():
                columns[index] = _replace_nulls(column, cell)
        return RowBatch(rows.times, columns)

    def flatten(self, flat: FlatPlan) -> None:
        self._flatten_as(flat, self._source, lambda rows: FillValue(rows, self._kinds, self._constant))


def _replace_nulls(column: Column, cell: Any) -> Column:
    present = column.mask()
    if isinstance(column.values, TextColumn):
        constant = constant_column(ValueKind(column.type, "TEXT"), cell, 1)
        extended = concat_columns([Column(column.type, column.values), constant])
        return extended[np.where(present, np.arange(len(present)), len(present))]
    return Column(column.type, np.where(present, column.values, column.type.dtype.type(cell)))


def _fill_value(constant: Constant, kind: ValueKind) -> Any:
    """Convert a FILL constant to a column's type. Return None if the type cannot hold it."""
    text = constant.text
    if kind.is_text:
        return text.encode()
    if constant.kind is ConstantKind.BOOLEAN:
        return text.lower() == "true" if kind.type is DataType.BOOLEAN else None
    if kind == DATE and constant.kind is ConstantKind.STRING:
        try:
            return read_date(text)
        except CallerError:  # the string is meant for the other columns
            return None
    is_time = kind == TIMESTAMP and constant.kind in (ConstantKind.NUMBER, ConstantKind.TIME)
    if not is_time and (constant.kind is not ConstantKind.NUMBER or not kind.is_number):
        return None
    if kind.name in ("FLOAT", "DOUBLE"):
        return float(text)
    limit = 1 << (31 if kind.name == "INT32" else 63)
    number = integer_of(text)
    return number if number is not None and -limit <= number < limit else None


class _Numbered(SingleSourceOperator):
    """Appends a column with the position of each row."""

    def __init__(self, source: Operator) -> None:
        super().__init__(source)
        self.types = (*source.types, DataType.INT64)
        self._count = 0

    def pull(self) -> Steps[RowBatch | None]:
        rows = yield from self._source.pull()
        if rows is None:
            return None
        positions = np.arange(self._count, self._count + len(rows))
        self._count += len(rows)
        return RowBatch(rows.times, [*rows.columns, Column(DataType.INT64, positions)])


def fill_interleaved(source: Operator, fill: Fill | None, kinds: Sequence[ValueKind], labels: int) -> Operator:
    """Apply FILL to sorted rows in which different labels alternate, and keep their order."""
    if fill is None or fill.method == "value":
        return apply_fill(source, fill, kinds)
    width = len(source.types)
    by_labels = Sort(_Numbered(source), [SortKey(column) for column in range(labels)])
    return Pick(Sort(apply_fill(by_labels, fill, kinds, labels=labels), [SortKey(width)]), range(width))


def apply_fill(
    source: Operator, fill: Fill | None, kinds: Sequence[ValueKind], reread: Reread | None = None, labels: int = 0
) -> Operator:
    """Apply FILL to the first columns, which have these kinds. Rows with equal labels must be consecutive.

    Without `reread` every gap must fit in memory.
    """
    if fill is None:
        return source
    columns = [index for index, kind in enumerate(kinds) if fill.only_type in (None, kind.name)]
    bound = None if fill.bound is None else fill.bound.total
    if fill.method == "previous":
        return FillPrevious(source, columns, bound, labels)
    if fill.method == "until_last":
        return _FillUntilLast(_WithNextValues(source, columns, reread, labels), columns, bound)
    if fill.method == "linear":
        interpolable = {
            index: kinds[index] for index in columns if kinds[index].is_number or kinds[index] in (DATE, TIMESTAMP)
        }
        return FillLinear(_WithNextValues(source, list(interpolable), reread, labels), interpolable)
    return source if fill.value is None else FillValue(source, {index: kinds[index] for index in columns}, fill.value)
