"""Aggregations as states: made of the points of some windows, joined over batches, windows and series, then finished.

A family of functions shares one kind of state. `piece` makes the states of windows (ascending, disjoint, inclusive)
from points in order of time; `reduce` joins pieces: piece i belongs to window owner[i], which ascends.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Protocol, TypeAlias

import numpy as np
import numpy.typing as npt

from iotdb_cluster.columns import Column, DataType, Int64Array
from iotdb_cluster.query import partials
from iotdb_cluster.query.budget import Reservation
from iotdb_cluster.query.expressions.values import doubles
from iotdb_cluster.query.functions.aggregates import VARIANCES, AggregateCall
from iotdb_cluster.query.functions.row_aggregates import BestFold, CountIfFold, CountTimeFold, ModeFold, rows_in_windows
from iotdb_cluster.query.partials import Partials
from iotdb_cluster.query.requests import Needs

OF_ROWS = VARIANCES | {"mode", "max_by", "min_by", "count_if", "count_time"}
PIECE_BYTES = 1_000  # the Python objects of one piece
PIECES_UNCOMPACTED = 32  # small pieces that are collected before they are reduced
Array: TypeAlias = npt.NDArray[Any]


class Fold(Protocol):
    """The states of one aggregation."""

    def piece(self, times: Int64Array, columns: Sequence[Column], starts: Int64Array, ends: Int64Array) -> Any: ...
    def reduce(self, pieces: Sequence[Any], index: Int64Array | None, owner: Int64Array, windows: int) -> Any:
        """The states of so many windows; `index` takes some pieces, some more than once (None: all, in order)."""
        ...

    def finish(self, state: Any) -> Column: ...
    def nbytes(self, state: Any) -> int: ...


def needs_of(function: str) -> Needs:
    return Needs.COUNT if function == "time_duration" else partials.needs_of(function)


class PartialFold:
    """Functions that a store computes, too."""

    def __init__(self, call: AggregateCall) -> None:
        self._function, self._needs = call.function, needs_of(call.function)

    def piece(self, times: Int64Array, columns: Sequence[Column], starts: Int64Array, ends: Int64Array) -> Partials:
        states = [partials.of_points(times, column, starts, ends, self._needs) for column in columns]
        return partials.merge(states)

    def reduce(self, pieces: Sequence[Partials], index: Int64Array | None, owner: Int64Array, windows: int) -> Partials:
        return partials.reduce_pieces(pieces, index, owner, windows)

    def nbytes(self, state: Partials) -> int:
        return partials.state_bytes(self._needs) * len(state) + partials.text_bytes(state)

    def finish(self, state: Partials) -> Column:
        return finished(self._function, state)


def finished(function: str, state: Partials) -> Column:
    """The result of an aggregation; without points all but a count is null."""
    if function == "time_duration":
        there = state.count > 0
        valid = None if there.all() else there
        return Column(DataType.INT64, np.where(there, state.last_time - state.first_time, 0), valid)
    return partials.finish("sum_or_null" if function == "sum" else function, state)


@dataclass(slots=True)
class _Moments:
    """Number, mean and sum of the squared distances from the mean, of w windows."""

    count: Array
    mean: Array
    squares: Array


class VarianceFold:
    def __init__(self, call: AggregateCall) -> None:
        self._root = call.function.startswith("stddev")
        self._population = call.function.endswith("_pop")

    def piece(self, times: Int64Array, columns: Sequence[Column], starts: Int64Array, ends: Int64Array) -> _Moments:
        parts = [self._of(times, column, starts, ends) for column in columns]
        if len(parts) == 1:
            return parts[0]
        windows = len(starts)
        index = np.arange(windows * len(parts)).reshape(len(parts), windows).T.ravel()
        return self.reduce(parts, index, np.repeat(np.arange(windows), len(parts)), windows)

    @staticmethod
    def _of(times: Int64Array, column: Column, starts: Int64Array, ends: Int64Array) -> _Moments:
        numbers, windows = doubles(column), len(starts)
        rows, at = rows_in_windows(times, starts, ends)
        present = column.mask()[rows]
        at, numbers = at[present], numbers[rows[present]]
        count = np.bincount(at, minlength=windows)
        with np.errstate(all="ignore"):
            mean = np.bincount(at, numbers, windows) / np.maximum(count, 1)
            squares = np.bincount(at, (numbers - mean[at]) ** 2, windows)
        return _Moments(count, mean, squares)

    def reduce(self, pieces: Sequence[_Moments], index: Int64Array | None, owner: Int64Array, windows: int) -> _Moments:
        count, mean, squares = (
            np.concatenate([getattr(piece, name) for piece in pieces]) for name in ("count", "mean", "squares")
        )
        if index is not None:
            count, mean, squares = count[index], mean[index], squares[index]
        total = np.bincount(owner, count, windows)
        with np.errstate(all="ignore"):
            middle = np.bincount(owner, count * mean, windows) / np.maximum(total, 1)
            squares = np.bincount(owner, squares + count * (mean - middle[owner]) ** 2, windows)
        return _Moments(total, middle, squares)

    def finish(self, state: _Moments) -> Column:
        divisor = state.count - (0 if self._population else 1)
        with np.errstate(all="ignore"):
            found = state.squares / np.maximum(divisor, 1)
            found = np.sqrt(found) if self._root else found
        return Column(DataType.DOUBLE, found, divisor > 0)

    def nbytes(self, state: _Moments) -> int:
        return 3 * state.count.nbytes


def is_partial(call: AggregateCall) -> bool:
    """Whether a store can compute it."""
    if call.function in ("max_value", "min_value"):
        return call.kind.type is not DataType.TEXT
    return call.function not in OF_ROWS


def fold_of(call: AggregateCall) -> Fold:
    if is_partial(call):
        return PartialFold(call)
    if call.function in VARIANCES:
        return VarianceFold(call)
    match call.function:
        case "mode":
            return ModeFold()
        case "count_if":
            return CountIfFold(call)
        case "count_time":
            return CountTimeFold()
    return BestFold(call)


class Accumulator:
    """The states of one aggregation over numbered windows or groups, built batch by batch in order of time."""

    def __init__(self, call: AggregateCall) -> None:
        self.fold = fold_of(call)
        self._call = call
        self._pieces: list[Any] = []
        self._owners: list[Int64Array] = []
        self._reservation = Reservation(f"the state of {call.function.upper()}")
        self._compacted_bytes = 0

    @property
    def nbytes(self) -> int:
        return self._reservation.size

    def add(
        self, times: Int64Array, columns: Sequence[Column], starts: Int64Array, ends: Int64Array, numbers: Int64Array
    ) -> None:
        """Add rows to the disjoint windows with these bounds and ascending numbers."""
        self._append(self.fold.piece(times, columns, starts, ends), numbers)
        # Compacting only after the size has doubled keeps the total work linear.
        if len(self._pieces) > 1 and self.nbytes > 2 * self._compacted_bytes + PIECES_UNCOMPACTED * PIECE_BYTES:
            self._keep_from(0)

    def _append(self, piece: Any, numbers: Int64Array) -> None:
        self._reservation.add(self.fold.nbytes(piece) + PIECE_BYTES)
        self._pieces.append(piece)
        self._owners.append(numbers)

    def take(self, numbers: Int64Array) -> Any:
        """Remove and return the states of these windows, which must include all earlier windows that have rows."""
        if not self._pieces:
            no_cells = [Column.nulls(argument.kind.type, 0) for argument in self._call.arguments]
            self._append(self.fold.piece(numbers[:0], no_cells, numbers[:0], numbers[:0]), numbers[:0])
        owners = np.concatenate(self._owners)
        stop = int(np.searchsorted(owners, numbers[-1], "right"))
        state = self.fold.reduce(self._pieces, np.arange(stop), np.searchsorted(numbers, owners[:stop]), len(numbers))
        self._keep_from(stop)
        return state

    def _keep_from(self, first: int) -> None:
        """Drop the first states, and reduce the others to one for each window."""
        owners = np.concatenate(self._owners)
        numbers, owner = np.unique(owners[first:], return_inverse=True)
        rest = (
            self.fold.reduce(self._pieces, np.arange(first, len(owners)), owner, len(numbers)) if len(owner) else None
        )
        self._pieces, self._owners = [], []
        self._reservation.release()
        if rest is not None:
            self._append(rest, numbers)
        self._compacted_bytes = self.nbytes
