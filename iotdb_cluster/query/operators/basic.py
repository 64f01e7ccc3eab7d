"""The `Operator` interface, and the operators for scans, joins, limits and column selection.

Each operator pulls batches from its inputs and returns at most a few thousand rows at a time.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial

import numpy as np

from iotdb_cluster.common.columns import Column, RowBatch
from iotdb_cluster.common.limits import SCAN_BATCH_ROWS
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query.budget import Reservation, batch_bytes, scale_to_budget
from iotdb_cluster.query.devices.series_reads import scan_parts
from iotdb_cluster.query.intervals import describe_intervals
from iotdb_cluster.query.operators.flat import FlatPlan, concat_batches, reversed_rows
from iotdb_cluster.query.operators.joining import JoinSource, drop_empty_rows, next_rows
from iotdb_cluster.query.programs import NotAProgram
from iotdb_cluster.query.requests import CloseScan, OpenScan, Pull, SeriesInfo, Steps
from iotdb_cluster.sql.names import display_path

CELLS_MAX = 1_000_000  # per batch, so a wide query gets fewer rows at once
BATCH_ROWS_MIN = 64
NAMES_SHOWN_MAX = 10  # names that one EXPLAIN line lists
TEXT_STREAMS_MAX = 8  # string streams per request; the size of their batches is unknown until they arrive


def batch_rows_for(series: Sequence[SeriesInfo]) -> int:
    """Return the rows per batch for a scan of these series, so that the batches of all its streams fit in memory."""
    database_count = len({item.database_id for item in series}) or 1
    return max(min(SCAN_BATCH_ROWS // database_count, rows_for_width(len(series))), BATCH_ROWS_MIN)


def rows_for_width(cells: int) -> int:
    """Return how many rows fit in one batch if each row has `cells` cells of 8 bytes."""
    return max(1, min(SCAN_BATCH_ROWS, scale_to_budget(CELLS_MAX) // (cells or 1)))


def describe_names(names: Iterable[str]) -> str:
    """Format names for EXPLAIN: list the first few distinct ones and count the rest."""
    distinct = list(dict.fromkeys(names))
    more = f" and {len(distinct) - NAMES_SHOWN_MAX} more" if len(distinct) > NAMES_SHOWN_MAX else ""
    return ", ".join(distinct[:NAMES_SHOWN_MAX]) + more


def describe_work(verb: str, expressions: Iterable[str], *, pushed: bool) -> str:
    """Return the EXPLAIN line that shows whether the data groups or the coordinator evaluate the expressions."""
    return f"{verb} at the {'data groups' if pushed else 'coordinator'}: {describe_names(expressions)}"


class Operator:
    """A node of a query plan that produces batches of rows on demand. `types` are the types of its columns."""

    types: tuple[DataType, ...]

    def details(self) -> list[str]:
        """Return the lines that EXPLAIN shows below the operator's name, before its first pull."""
        return []

    def pull(self) -> Steps[RowBatch | None]:
        """Return the next batch, which has at least one row, or None at the end."""
        raise NotImplementedError

    def close(self) -> Steps[None]:
        """Release open cursors and memory. This may be called at any time, and more than once."""
        yield from ()

    def flatten(self, flat: FlatPlan) -> None:
        """Add the work of this operator and of its inputs to a flat plan. Raises NotAProgram unless it can."""
        del flat
        raise NotAProgram


class BatchSlicer:
    """Pulls batches in slices, for an operator whose rows are much larger than those of its source."""

    def __init__(self) -> None:
        self.rest: RowBatch | None = None  # the rows of the current batch that were not returned yet
        self._reservation = Reservation("a batch of rows")

    def pull(self, source: Operator, rows_max: int | Callable[[RowBatch], int]) -> Steps[RowBatch | None]:
        """Return at most `rows_max` rows from the source. The limit may be a function of the batch's unread rows."""
        rows, self.rest = self.rest, None
        if rows is None and (rows := (yield from source.pull())) is None:
            return None
        count = rows_max if isinstance(rows_max, int) else rows_max(rows)
        if len(rows) <= count:
            self._reservation.release()
            return rows
        if not self._reservation.size:
            self._reservation.resize(batch_bytes(rows))
        self.rest = rows[count:]
        return rows[:count]

    def close(self) -> None:
        self.rest = None
        self._reservation.release()


class Memory(Operator):
    """An operator that returns one batch of rows that is already in memory."""

    def __init__(self, types: Sequence[DataType], rows: RowBatch | None) -> None:
        self.types = tuple(types)
        self._rows = rows

    def pull(self) -> Steps[RowBatch | None]:
        rows, self._rows = self._rows, None
        yield from ()
        return rows if rows is not None and len(rows) else None


# --- joining rows of several sources by time --------------------------------------------------------------------------
class _Join(Operator):
    """The base of operators that join several time-ordered sources by time; see `next_rows`."""

    def __init__(self, types: Sequence[DataType], ascending: bool) -> None:
        self.types = tuple(types)
        self._ascending = ascending
        self._sources: list[JoinSource] = []
        self._reservation = Reservation("the rows of a scan")
        self._charged: dict[int, int] = {}  # bytes of the latest batch, by the index of its source

    def _receive(self, index: int, rows: RowBatch | None) -> None:
        size = batch_bytes(rows)
        self._reservation.add(size - self._charged.get(index, 0))
        self._charged[index] = size
        self._sources[index].rows, self._sources[index].done = rows, rows is None

    def _release(self) -> None:
        self._charged.clear()
        self._reservation.release()

    def _refill(self) -> Steps[None]:
        """Fetch the next batch of every source that has no buffered rows and has not ended."""
        raise NotImplementedError

    def pull(self) -> Steps[RowBatch | None]:
        while True:
            yield from self._refill()
            rows = next_rows(self._sources, self.types, self._ascending)
            if rows is None:
                return None
            rows = drop_empty_rows(rows)
            if len(rows):
                return rows


class SeriesScan(_Join):
    """Reads distinct series over a time interval and joins them by time. The first pull opens the cursors."""

    def __init__(self, series: Sequence[SeriesInfo], low: int, high: int, ascending: bool, batch_rows: int) -> None:
        super().__init__([item.type for item in series], ascending)
        self._series, self._low, self._high, self._batch_rows = tuple(series), low, high, batch_rows
        self._opened = False
        self._streams: list[int] = []

    def details(self) -> list[str]:
        series = describe_names(display_path(item.path) for item in self._series)
        order = [] if self._ascending else ["newest first"]
        return [f"series: {series}", *describe_intervals(((self._low, self._high),)), *order]

    def flatten(self, flat: FlatPlan) -> None:
        flat.series, flat.low, flat.high, flat.descending = self._series, self._low, self._high, not self._ascending
        if flat.descending:
            flat.add(reversed_rows, self.types, keeps_rows=True)

    def _refill(self) -> Steps[None]:
        if not self._opened:
            self._opened = True
            if self._series and self._low <= self._high:
                parts, intervals = scan_parts(self._series), ((self._low, self._high),)
                streams = yield OpenScan(parts, intervals, batch_rows=self._batch_rows, ascending=self._ascending)
                self._streams = [stream.id for stream in streams]
                self._sources = [JoinSource(tuple(stream.columns)) for stream in streams]
        drained = [index for index, source in enumerate(self._sources) if source.rows is None and not source.done]
        streams_per_request = TEXT_STREAMS_MAX if DataType.TEXT in self.types else len(drained)
        while drained:
            requested, drained = drained[:streams_per_request], drained[streams_per_request:]
            batches = yield Pull(tuple(self._streams[index] for index in requested))
            for index, rows in zip(requested, batches, strict=True):
                self._receive(index, rows)

    def close(self) -> Steps[None]:
        streams, self._streams, self._sources, self._opened = self._streams, [], [], True
        self._release()
        if streams:
            yield CloseScan(tuple(streams))


class Union(_Join):
    """Joins the rows of several operators by time, with their columns side by side."""

    def __init__(self, operators: Sequence[Operator], ascending: bool) -> None:
        super().__init__([kind for operator in operators for kind in operator.types], ascending)
        self._operators = tuple(operators)
        base = 0
        for operator in operators:
            self._sources.append(JoinSource(tuple(range(base, base + len(operator.types)))))
            base += len(operator.types)

    def _refill(self) -> Steps[None]:
        for index, (source, operator) in enumerate(zip(self._sources, self._operators, strict=True)):
            if source.rows is None and not source.done:
                self._receive(index, (yield from operator.pull()))

    def close(self) -> Steps[None]:
        self._release()
        for source, operator in zip(self._sources, self._operators, strict=True):
            source.done = True
            yield from operator.close()


class Chained(Operator):
    """Concatenates the rows of operators with the same columns. One that is not reached must need no `close`."""

    def __init__(self, types: Sequence[DataType], operators: Iterable[Operator]) -> None:
        self.types = tuple(types)
        self._listed = operators if isinstance(operators, list) else []  # for EXPLAIN; a generator stays lazy
        self._rest = iter(operators)
        self._current: Operator | None = None

    def pull(self) -> Steps[RowBatch | None]:
        while True:
            if self._current is None:
                self._current = next(self._rest, None)
                if self._current is None:
                    return None
            rows = yield from self._current.pull()
            if rows is not None:
                return rows
            yield from self._current.close()
            self._current = None

    def close(self) -> Steps[None]:
        self._rest = iter(())
        current, self._current = self._current, None
        if current is not None:
            yield from current.close()


# --- rows of one source -----------------------------------------------------------------------------------------------
class SingleSourceOperator(Operator):
    """The base of operators that transform the rows of a single source."""

    def __init__(self, source: Operator, types: Sequence[DataType] | None = None) -> None:
        self.types = source.types if types is None else tuple(types)
        self._source = source

    def close(self) -> Steps[None]:
        return self._source.close()

    def _flatten_as(self, flat: FlatPlan, source: Operator, build: Callable[[Operator], Operator]) -> None:
        """Flatten an operator that keeps state: each run builds a new one, over all rows of the flattened source."""
        source.flatten(flat)

        def step(rows: RowBatch) -> RowBatch:
            operator = build(Memory(source.types, rows))
            return concat_batches(iter(partial(_pulled, operator), None), self.types)

        flat.add(step, self.types, keeps_rows=False)


def _pulled(operator: Operator) -> RowBatch | None:
    """Pull from an operator whose rows are all in memory."""
    try:
        next(operator.pull())
    except StopIteration as stop:
        rows: RowBatch | None = stop.value
        return rows
    raise NotAProgram


class SlicingOperator(SingleSourceOperator):
    """The base of operators that read their source's batches in smaller slices, through a `BatchSlicer`."""

    def __init__(self, source: Operator, types: Sequence[DataType] | None = None) -> None:
        super().__init__(source, types)
        self._slicer = BatchSlicer()

    def close(self) -> Steps[None]:
        self._slicer.close()
        return self._source.close()


class WithoutNull(SingleSourceOperator):
    """Drops the rows that have a null in "any" or "all" (`mode`) of the columns from index `first` on."""

    def __init__(self, source: Operator, mode: str, first: int = 0) -> None:
        super().__init__(source)
        self._first = first
        self._combine = np.logical_and if mode == "any" else np.logical_or

    def pull(self) -> Steps[RowBatch | None]:
        while True:
            rows = yield from self._source.pull()
            if rows is None or len(rows.columns) == self._first:
                return rows
            if len(rows := self._filter(rows)):
                return rows

    def _filter(self, rows: RowBatch) -> RowBatch:
        kept = self._combine.reduce([column.mask() for column in rows.columns[self._first :]])
        return rows if kept.all() else rows[kept]

    def flatten(self, flat: FlatPlan) -> None:
        self._source.flatten(flat)
        flat.add(self._filter, self.types, keeps_rows=False)


class Limit(SingleSourceOperator):
    """Skips `offset` rows and returns at most `limit` (None: all). Closes its source as soon as it has enough."""

    def __init__(self, source: Operator, limit: int | None, offset: int) -> None:
        super().__init__(source)
        self._remaining, self._skip = limit, offset

    def details(self) -> list[str]:
        return [] if self._remaining is None else [f"stops after {self._skip + self._remaining} rows"]

    def flatten(self, flat: FlatPlan) -> None:
        self._source.flatten(flat)
        kept = slice(self._skip, None if self._remaining is None else self._skip + self._remaining)
        if flat.keeps_rows and kept.stop:
            flat.end_rows = -kept.stop if flat.descending else kept.stop
        flat.add(lambda rows: rows[kept], self.types, keeps_rows=False)

    def pull(self) -> Steps[RowBatch | None]:
        while self._remaining != 0:
            rows = yield from self._source.pull()
            if rows is None:
                break
            if self._skip >= len(rows):
                self._skip -= len(rows)
                continue
            stop = len(rows) if self._remaining is None else min(len(rows), self._skip + self._remaining)
            rows = rows if (self._skip, stop) == (0, len(rows)) else rows[self._skip : stop]
            self._skip = 0
            if self._remaining is not None:
                self._remaining -= len(rows)
            return rows
        yield from self._source.close()
        return None


class LimitEach(SingleSourceOperator):
    """Applies LIMIT and OFFSET to the values of each column separately, for DISABLE ALIGN."""

    def __init__(self, source: Operator, limit: int | None, offset: int) -> None:
        super().__init__(source)
        self._limit, self._offset = limit, offset
        self._seen = [0] * len(source.types)

    def pull(self) -> Steps[RowBatch | None]:
        end = None if self._limit is None else self._offset + self._limit
        while end is None or any(seen < end for seen in self._seen):
            rows = yield from self._source.pull()
            if rows is None:
                break
            columns = []
            for index, column in enumerate(rows.columns):
                present = column.mask()
                ordinal = self._seen[index] + np.cumsum(present)  # of each value in its column, counted from 1
                self._seen[index] = int(ordinal[-1])
                kept = present & (ordinal > self._offset)
                columns.append(Column(column.type, column.values, kept if end is None else kept & (ordinal <= end)))
            rows = drop_empty_rows(RowBatch(rows.times, columns))
            if len(rows):
                return rows
        yield from self._source.close()
        return None


class Pick(SlicingOperator):
    """Selects columns of its source by index, in any order. A column may appear several times."""

    def __init__(self, source: Operator, columns: Sequence[int]) -> None:
        super().__init__(source, [source.types[index] for index in columns])
        self._columns = tuple(columns)

    def pull(self) -> Steps[RowBatch | None]:
        rows = yield from self._slicer.pull(self._source, rows_for_width(len(self._columns)))
        return None if rows is None else RowBatch(rows.times, [rows.columns[index] for index in self._columns])

    def flatten(self, flat: FlatPlan) -> None:
        self._flatten_as(flat, self._source, lambda rows: Pick(rows, self._columns))
