"""Builds the states of an aggregation from batches of rows."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from iotdb_cluster.common.columns import Column, Int64Array
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.query.budget import Reservation
from iotdb_cluster.query.functions.aggregates import AggregateCall

PIECE_BYTES = 1_000  # the Python objects of one piece
PIECES_UNCOMPACTED = tunable(32, tests=(2,))  # small pieces that are collected before they are reduced


class Accumulator:
    """The states of one aggregation over numbered windows or groups, built batch by batch in order of time."""

    def __init__(self, call: AggregateCall) -> None:
        self.fold = call.fold()
        self._call = call
        self._pieces: list[Any] = []
        self._window_numbers: list[Int64Array] = []
        self._reservation = Reservation(f"the state of {call.function.name}")
        self._compacted_bytes = 0

    @property
    def nbytes(self) -> int:
        return self._reservation.size

    def add(
        self,
        times: Int64Array,
        columns: Sequence[Column],
        starts: Int64Array,
        ends: Int64Array,
        window_numbers: Int64Array,
    ) -> None:
        """Aggregate rows into the disjoint windows that have these bounds and ascending `window_numbers`."""
        self._append(self.fold.aggregate(times, columns, starts, ends), window_numbers)
        # Compacting only after the size has doubled keeps the total work linear.
        if len(self._pieces) > 1 and self.nbytes > 2 * self._compacted_bytes + PIECES_UNCOMPACTED * PIECE_BYTES:
            self._keep_from(0)

    def _append(self, piece: Any, window_numbers: Int64Array) -> None:
        self._reservation.add(self.fold.nbytes(piece) + PIECE_BYTES)
        self._pieces.append(piece)
        self._window_numbers.append(window_numbers)

    def take(self, window_numbers: Int64Array) -> Any:
        """Remove and return the states of these windows, which must include all earlier windows that have rows."""
        if not self._pieces:
            no_cells = [Column.nulls(argument.kind.type, 0) for argument in self._call.arguments]
            self._append(
                self.fold.aggregate(window_numbers[:0], no_cells, window_numbers[:0], window_numbers[:0]),
                window_numbers[:0],
            )
        state_windows = np.concatenate(self._window_numbers)
        stop = int(np.searchsorted(state_windows, window_numbers[-1], "right"))
        state = self.fold.reduce(
            self._pieces, np.arange(stop), np.searchsorted(window_numbers, state_windows[:stop]), len(window_numbers)
        )
        self._keep_from(stop)
        return state

    def _keep_from(self, first: int) -> None:
        """Drop the states before index `first`, and reduce the others to one for each window."""
        state_windows = np.concatenate(self._window_numbers)
        window_numbers, window_of = np.unique(state_windows[first:], return_inverse=True)
        rest = (
            self.fold.reduce(self._pieces, np.arange(first, len(state_windows)), window_of, len(window_numbers))
            if len(window_of)
            else None
        )
        self._pieces, self._window_numbers = [], []
        self._reservation.release()
        if rest is not None:
            self._append(rest, window_numbers)
        self._compacted_bytes = self.nbytes
