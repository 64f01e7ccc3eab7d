"""Aggregations that are computed from rows, because storage statistics are not enough. Each has a `Fold`.

A fold treats each row as a state of its own, so the same code reduces rows and states. Only the state of MODE grows
with the data: it has an entry for each distinct value of a window.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

import numpy as np

from iotdb_cluster.common.columns import (
    Array,
    BoolArray,
    Column,
    Int64Array,
    TextColumn,
    concat_columns,
    offsets_of,
    spread,
)
from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query.budget import Reservation, column_bytes, take_within_budget
from iotdb_cluster.query.expressions.arithmetic import RELATIONS, compare
from iotdb_cluster.query.expressions.values import DOUBLE, EXECUTE_ERROR, INT64, NUMBERS, doubles, text_ranks
from iotdb_cluster.query.functions.definitions import (
    ANY,
    SAME_TYPE,
    AggregateFunction,
    FunctionInput,
    FunctionOption,
    default_label,
    parse_flag,
)
from iotdb_cluster.sql.ast.expressions import Binary, Call, Constant, Expression, Path
from iotdb_cluster.sql.times import integer_of

MODE_ENTRY_BYTES = 80  # working memory to group one value
ORDERED = (*NUMBERS, "STRING", "DATE", "TIMESTAMP")
NUMERIC = FunctionInput(
    "x",
    NUMBERS,
    "Aggregate functions [AVG, SUM, EXTREME, STDDEV, STDDEV_POP, STDDEV_SAMP, VARIANCE, VAR_POP, VAR_SAMP] only "
    f"support numeric data types [{', '.join(NUMBERS)}]",
)


def rows_in_windows(times: Int64Array, starts: Int64Array, ends: Int64Array) -> tuple[Int64Array, Int64Array]:
    """Return (the rows that are in one of the disjoint windows, the window of each)."""
    window = np.searchsorted(ends, times, "left")
    rows = np.flatnonzero(window < len(starts))
    rows = rows[times[rows] >= starts[window[rows]]]
    return rows, window[rows]


def _run_starts(keys: Array) -> BoolArray:
    """Mark the first element of each run of equal keys."""
    marks = np.ones(len(keys), np.bool_)
    marks[1:] = keys[1:] != keys[:-1]
    return marks


def _interleave(times: Int64Array, columns: Sequence[Column]) -> tuple[Int64Array, Column]:
    """Return the cells of all columns row by row, with their times."""
    if len(columns) == 1:
        return times, columns[0]
    index = np.arange(len(times) * len(columns)).reshape(len(columns), len(times)).T.ravel()
    return np.repeat(times, len(columns)), concat_columns(list(columns))[index]


def _first_best(scores: Array, window_of: Int64Array, *, greatest: bool) -> Int64Array:
    """Return the position of the first greatest (or least) score in each window. NaN beats every number."""
    if not len(scores):
        return np.zeros(0, np.int64)
    marks = _run_starts(window_of)
    with np.errstate(invalid="ignore"):
        best = (np.maximum if greatest else np.minimum).reduceat(scores, np.flatnonzero(marks))
    winners = np.flatnonzero((scores == best[np.cumsum(marks) - 1]) | (scores != scores))
    return winners[_run_starts(window_of[winners])]


def _scatter(column: Column, cells: Int64Array, targets: Int64Array, window_count: int) -> Column:
    """Return a column of `window_count` rows with `column[cells[i]]` in row `targets[i]`, and null elsewhere."""
    chosen = take_within_budget(column, cells, "aggregated strings")
    return Column(
        column.type, spread(chosen.values, targets, window_count), spread(chosen.mask(), targets, window_count)
    )


@dataclass(slots=True)
class _VarianceState:
    """The count, the mean and the sum of squared deviations from the mean, for each window."""

    count: Array
    mean: Array
    squares: Array


class VarianceFold:
    """The fold of the variances and, with `root`, the standard deviations."""

    def __init__(self, *, root: bool, population: bool) -> None:
        self._root, self._population = root, population

    def aggregate(
        self, times: Int64Array, columns: Sequence[Column], starts: Int64Array, ends: Int64Array
    ) -> _VarianceState:
        parts = [self._aggregate_column(times, column, starts, ends) for column in columns]
        if len(parts) == 1:
            return parts[0]
        window_count = len(starts)
        index = np.arange(window_count * len(parts)).reshape(len(parts), window_count).T.ravel()
        return self.reduce(parts, index, np.repeat(np.arange(window_count), len(parts)), window_count)

    @staticmethod
    def _aggregate_column(times: Int64Array, column: Column, starts: Int64Array, ends: Int64Array) -> _VarianceState:
        numbers, window_count = doubles(column), len(starts)
        rows, window_of = rows_in_windows(times, starts, ends)
        present = column.mask()[rows]
        window_of, numbers = window_of[present], numbers[rows[present]]
        count = np.bincount(window_of, minlength=window_count)
        with np.errstate(all="ignore"):
            mean = np.bincount(window_of, numbers, window_count) / np.maximum(count, 1)
            squares = np.bincount(window_of, (numbers - mean[window_of]) ** 2, window_count)
        return _VarianceState(count, mean, squares)

    def reduce(
        self, pieces: Sequence[_VarianceState], index: Int64Array | None, window_of: Int64Array, window_count: int
    ) -> _VarianceState:
        count, mean, squares = (
            np.concatenate([getattr(piece, name) for piece in pieces]) for name in ("count", "mean", "squares")
        )
        if index is not None:
            count, mean, squares = count[index], mean[index], squares[index]
        total = np.bincount(window_of, count, window_count)
        with np.errstate(all="ignore"):
            merged_mean = np.bincount(window_of, count * mean, window_count) / np.maximum(total, 1)
            squares = np.bincount(window_of, squares + count * (mean - merged_mean[window_of]) ** 2, window_count)
        return _VarianceState(total, merged_mean, squares)

    def finish(self, state: _VarianceState) -> Column:
        divisor = state.count - (0 if self._population else 1)
        with np.errstate(all="ignore"):
            result = state.squares / np.maximum(divisor, 1)
            result = np.sqrt(result) if self._root else result
        return Column(DataType.DOUBLE, result, divisor > 0)

    def nbytes(self, state: _VarianceState) -> int:
        return 3 * state.count.nbytes


@dataclass(slots=True)
class _BestState:
    """The greatest or least key of each window (null if it has none), and the value in the same row."""

    key: Column
    value: Column


class BestFold:
    """The fold of MAX_BY and MIN_BY, and of MAX_VALUE and MIN_VALUE for strings. The earliest of equal keys wins."""

    def __init__(self, *, greatest: bool, inputs: int) -> None:
        self._greatest, self._width = greatest, inputs

    def aggregate(
        self, times: Int64Array, columns: Sequence[Column], starts: Int64Array, ends: Int64Array
    ) -> _BestState:
        _, value = _interleave(times, columns[:: self._width])
        times, key = _interleave(times, columns[self._width - 1 :: self._width])
        return self._select_best(key, value, *rows_in_windows(times, starts, ends), len(starts))

    def reduce(
        self, pieces: Sequence[_BestState], index: Int64Array | None, window_of: Int64Array, window_count: int
    ) -> _BestState:
        key = concat_columns([piece.key for piece in pieces])
        value = concat_columns([piece.value for piece in pieces])
        return self._select_best(key, value, np.arange(len(key)) if index is None else index, window_of, window_count)

    def _select_best(
        self, key: Column, value: Column, index: Int64Array, window_of: Int64Array, window_count: int
    ) -> _BestState:
        present = key.mask()[index]
        index, window_of = index[present], window_of[present]
        scores = text_ranks(key.values) if isinstance(key.values, TextColumn) else key.values
        winners = _first_best(scores[index], window_of, greatest=self._greatest)
        cells, targets = index[winners], window_of[winners]
        return _BestState(_scatter(key, cells, targets, window_count), _scatter(value, cells, targets, window_count))

    def finish(self, state: _BestState) -> Column:
        return state.value

    def nbytes(self, state: _BestState) -> int:
        return column_bytes(state.key) + column_bytes(state.value)


@dataclass(slots=True)
class _ValueCounts:
    """Distinct values and their counts in order of first occurrence; window i has offsets[i] to offsets[i + 1]."""

    values: Column
    counts: Int64Array
    offsets: Int64Array


class ModeFold:
    """The fold of MODE: the most frequent value, or the earliest of equally frequent ones."""

    def aggregate(
        self, times: Int64Array, columns: Sequence[Column], starts: Int64Array, ends: Int64Array
    ) -> _ValueCounts:
        times, column = _interleave(times, columns)
        rows, window_of = rows_in_windows(times, starts, ends)
        present = column.mask()[rows]
        rows, window_of = rows[present], window_of[present]
        return self._count_values(
            Column(column.type, column.values), np.ones(len(column), np.int64), rows, window_of, len(starts)
        )

    def reduce(
        self, pieces: Sequence[_ValueCounts], index: Int64Array | None, window_of: Int64Array, window_count: int
    ) -> _ValueCounts:
        lengths = np.concatenate([np.diff(piece.offsets) for piece in pieces])
        begin = offsets_of(lengths)[:-1]
        if index is not None:
            begin, lengths = begin[index], lengths[index]
        total = int(lengths.sum())
        with Reservation("the distinct values of MODE", MODE_ENTRY_BYTES * total + sum(map(self.nbytes, pieces))):
            entries = np.arange(total) + np.repeat(begin - offsets_of(lengths)[:-1], lengths)
            values = concat_columns([piece.values for piece in pieces])
            counts = np.concatenate([piece.counts for piece in pieces])
            return self._count_values(values, counts, entries, np.repeat(window_of, lengths), window_count)

    @staticmethod
    def _count_values(
        values: Column, counts: Int64Array, entries: Int64Array, window_of: Int64Array, window_count: int
    ) -> _ValueCounts:
        """Add up the counts of equal values within each window."""
        keys = (text_ranks(values.values) if isinstance(values.values, TextColumn) else values.values)[entries]
        order = np.lexsort((keys, window_of))  # stable, so each group starts with its first occurrence
        groups = np.flatnonzero(_run_starts(keys[order]) | _run_starts(window_of[order]))
        totals = np.zeros(len(entries), np.int64)
        if len(groups):
            totals[order[groups]] = np.add.reduceat(counts[entries[order]], groups)
        firsts = np.flatnonzero(totals)
        distinct = take_within_budget(values, entries[firsts], "the distinct values of MODE")
        return _ValueCounts(
            distinct, totals[firsts], offsets_of(np.bincount(window_of[firsts], minlength=window_count))
        )

    def finish(self, state: _ValueCounts) -> Column:
        window_count = len(state.offsets) - 1
        window_of = np.repeat(np.arange(window_count), np.diff(state.offsets))
        winners = _first_best(state.counts, window_of, greatest=True)
        return _scatter(state.values, winners, window_of[winners], window_count)

    def nbytes(self, state: _ValueCounts) -> int:
        return column_bytes(state.values) + state.counts.nbytes + state.offsets.nbytes


class CountTimeFold:
    """The fold of COUNT_TIME, which counts rows."""

    def aggregate(
        self, times: Int64Array, columns: Sequence[Column], starts: Int64Array, ends: Int64Array
    ) -> Int64Array:
        del columns
        return np.bincount(rows_in_windows(times, starts, ends)[1], minlength=len(starts))

    def reduce(
        self, pieces: Sequence[Int64Array], index: Int64Array | None, window_of: Int64Array, window_count: int
    ) -> Int64Array:
        counts = np.concatenate(pieces)
        return np.bincount(window_of, counts if index is None else counts[index], window_count).astype(np.int64)

    def finish(self, state: Int64Array) -> Column:
        return Column(DataType.INT64, state)

    def nbytes(self, state: Int64Array) -> int:
        return state.nbytes


class CountIfFold:
    """The fold of COUNT_IF, which counts the runs of true values whose length passes the `keep` comparison.

    A state is int64[arguments, 4, windows]. The four numbers are: the length of the leading run, whether a false ends
    it, the number of matching runs between the first and the last false, and the length of the run after the last.
    """

    def __init__(self, keep: tuple[str, int] | None, ignore_null: bool) -> None:
        self._ignore_null = ignore_null
        self._op, self._length = keep or (">=", 1)

    def aggregate(
        self, times: Int64Array, columns: Sequence[Column], starts: Int64Array, ends: Int64Array
    ) -> Int64Array:
        rows, window_of = rows_in_windows(times, starts, ends)
        states = []
        for column in columns:
            present = column.mask()[rows]
            true = present & np.asarray(column.values)[rows]
            cells = np.zeros((4, len(rows)), np.int64)
            cells[0], cells[1] = true, present & ~true if self._ignore_null else ~true
            states.append(self._merge_runs(cells, window_of, len(starts)))
        return np.stack(states)

    def reduce(
        self, pieces: Sequence[Int64Array], index: Int64Array | None, window_of: Int64Array, window_count: int
    ) -> Int64Array:
        joined = np.concatenate(pieces, axis=2)
        return np.stack(
            [self._merge_runs(cells if index is None else cells[:, index], window_of, window_count) for cells in joined]
        )

    def _merge_runs(self, cells: Int64Array, window_of: Int64Array, window_count: int) -> Int64Array:
        """Merge the consecutive states of each window, joining runs that cross from one state to the next."""
        state = np.zeros((4, window_count), np.int64)
        if not len(window_of):
            return state
        leading, ended, inner, trailing = cells
        marks = _run_starts(window_of)
        trailing_run = np.cumsum(marks + ended)  # a new run starts with each window and after each false
        leading_run = trailing_run - ended
        runs = int(trailing_run[-1]) + 1
        lengths = (np.bincount(leading_run, leading, runs) + np.bincount(trailing_run, trailing, runs)).astype(np.int64)
        matches = np.cumsum(self._matches(lengths))
        begin = np.flatnonzero(marks)
        first, last = leading_run[begin], trailing_run[np.append(begin[1:], len(window_of)) - 1]
        split = last > first
        between = np.add.reduceat(inner, begin) + split * (matches[last - 1] - matches[first])
        state[:, window_of[begin]] = lengths[first], split, between, split * lengths[last]
        return state

    def _matches(self, lengths: Int64Array) -> BoolArray:
        threshold = Column(DataType.INT64, np.full(len(lengths), self._length))
        matches: BoolArray = np.asarray(compare(self._op, Column(DataType.INT64, lengths), threshold).values)
        return matches & (lengths > 0)

    def finish(self, state: Int64Array) -> Column:
        counts = [inner + self._matches(leading) + self._matches(trailing) for leading, _, inner, trailing in state]
        return Column(DataType.INT64, np.sum(counts, axis=0))

    def nbytes(self, state: Int64Array) -> int:
        return state.nbytes


def _parse_keep(node: Expression) -> tuple[str, int]:
    """Parse COUNT_IF's `keep` argument into (operator, run length). A bare `n` means `keep >= n`."""
    op = ">="
    if isinstance(node, Binary) and isinstance(node.left, Path) and node.left.text.lower() == "keep":
        op, node = node.op, node.right
    if op not in RELATIONS or not isinstance(node, Constant) or not node.text.isdecimal():
        raise ValueError("an integer, or a comparison such as keep >= 2")
    return op, min(integer_of(node.text) or 0, INT64_MAX)


def _count_if_label(call: Call, inputs: Sequence[str]) -> str:
    match call.arguments[1:]:
        case [Binary(op, Path(word), Constant(_, text))]:
            inputs = [*inputs, f"{word} {op} {text}"]
        case [Constant(_, text)]:
            inputs = [*inputs, text]
    return default_label(call, inputs)


def _variance(name: str, description: str, result: float, *, root: bool, population: bool) -> AggregateFunction:
    fold = partial(VarianceFold, root=root, population=population)
    return AggregateFunction(name, (NUMERIC,), DOUBLE, description, f"{name}(n) -> {result}", fold=fold)


_KEY = FunctionInput("y", ORDERED, "Unsupported data type in MaxBy/MinBy: {actual}", EXECUTE_ERROR)
_CONDITION = FunctionInput(
    "condition", ("BOOLEAN",), "Input series of Aggregation function [count_if] only supports data type [BOOLEAN]"
)

# fmt: off
FUNCTIONS: tuple[AggregateFunction, ...] = (
    _variance("VAR_SAMP", "Sample variance.", 12, root=False, population=False),
    _variance("VARIANCE", "Same as VAR_SAMP.", 12, root=False, population=False),
    _variance("VAR_POP", "Population variance.", 8, root=False, population=True),
    _variance("STDDEV_SAMP", "Sample standard deviation.", 3.464, root=True, population=False),
    _variance("STDDEV", "Same as STDDEV_SAMP.", 3.464, root=True, population=False),
    _variance("STDDEV_POP", "Population standard deviation.", 2.828, root=True, population=True),
    AggregateFunction(
        "MAX_BY", (ANY, _KEY), SAME_TYPE, "x in the first row with the greatest y.", "MAX_BY(s, n) -> 'pump 2'",
        fold=partial(BestFold, greatest=True, inputs=2)),
    AggregateFunction(
        "MIN_BY", (ANY, _KEY), SAME_TYPE, "x in the first row with the least y.", "MIN_BY(s, n) -> 'pump'",
        fold=partial(BestFold, greatest=False, inputs=2)),
    AggregateFunction(
        "MODE", (ANY,), SAME_TYPE, "The most frequent value; the earliest one if there is a tie.", "MODE(n) -> 4",
        fold=ModeFold, sliding=False),
    AggregateFunction(
        "COUNT_IF", (_CONDITION,), INT64,
        "Number of runs of at least `keep` rows in which the condition holds. `keep` can also be a comparison, as in "
        "`keep = 2`. With `ignoreNull`, a null does not end a run.", "COUNT_IF(n < 5, 2) -> 1", fold=CountIfFold,
        constants=(FunctionOption("keep", _parse_keep, None),),
        attributes=(FunctionOption("ignoreNull", parse_flag, True),), label=_count_if_label, sliding=False),
    AggregateFunction(
        "COUNT_TIME", (FunctionInput("*"),), INT64, "Number of rows. It cannot be combined with other aggregations.",
        "COUNT_TIME(*) -> 6", fold=CountTimeFold, counts_rows=True, sliding=False),
)
# fmt: on
