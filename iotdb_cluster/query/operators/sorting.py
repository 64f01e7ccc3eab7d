"""ORDER BY. With a LIMIT only the best rows so far are kept; otherwise all rows must fit in the query's budget."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from iotdb_cluster.common.columns import Array, Column, Int64Array, RowBatch, TextColumn, concat_rows
from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query.aggregation.partials import order_keys
from iotdb_cluster.query.budget import Reservation, batch_bytes
from iotdb_cluster.query.expressions.values import text_ranks
from iotdb_cluster.query.operators.basic import Operator, SingleSourceOperator, rows_for_width
from iotdb_cluster.query.operators.flat import FlatPlan
from iotdb_cluster.query.requests import Steps
from iotdb_cluster.runtime.cancellation import interruptible

# With this many times more rows than the limit, candidates are selected before sorting.
CANDIDATES_FACTOR = tunable(4, tests=(2,))
ROW_BYTES, KEY_BYTES = 24, 10  # working memory to sort one row, and more for each key


@dataclass(frozen=True, slots=True)
class SortKey:
    """One key of a sort. `column` is a column's index, or None for the time."""

    column: int | None
    descending: bool = False
    nulls_first: bool = False


def collect_rows(source: Operator, reservation: Reservation) -> Steps[RowBatch | None]:
    """Read all rows of an operator into one batch, charged to `reservation`. Return None if there are none."""
    parts: list[RowBatch] = []
    while (rows := (yield from source.pull())) is not None:
        reservation.add(2 * batch_bytes(rows))  # the parts and their concatenation exist together
        parts.append(rows)
    rows = concat_rows(parts) if parts else None
    reservation.resize(batch_bytes(rows))
    return rows


class Sort(SingleSourceOperator):
    """Sorts its source's rows by the keys, stably. With `limit`, it returns only that many first rows."""

    def __init__(self, source: Operator, keys: Sequence[SortKey], limit: int | None = None) -> None:
        super().__init__(source)
        self._keys, self._limit = tuple(keys), limit
        self._reservation = Reservation("ORDER BY")
        self._started = False
        self._rows: RowBatch | None = None
        self._order: Int64Array = np.zeros(0, np.int64)  # sorted indexes of the rows not yet returned
        self._batch_rows = 0

    def pull(self) -> Steps[RowBatch | None]:
        if not self._started:
            self._started = True
            self._rows = yield from (
                collect_rows(self._source, self._reservation) if self._limit is None else self._collect_top()
            )
            if self._rows is not None:
                self._order = self._sort_order(self._rows)
                self._reservation.resize(batch_bytes(self._rows) + 8 * len(self._rows))
                self._batch_rows = rows_for_width(self._rows.nbytes // (8 * len(self._rows)))
        if self._rows is None:
            return None
        rows, self._order = self._rows[self._order[: self._batch_rows]], self._order[self._batch_rows :]
        if not len(self._order):
            self._drop()
        return rows

    def flatten(self, flat: FlatPlan) -> None:
        self._flatten_as(flat, self._source, lambda rows: Sort(rows, self._keys, self._limit))

    def _collect_top(self) -> Steps[RowBatch | None]:
        """Read the source, keeping the best `limit` rows and at most as many others. Ties keep their order."""
        parts: list[RowBatch] = []
        count = 0
        while (rows := (yield from self._source.pull())) is not None:
            self._reservation.add(2 * batch_bytes(rows))
            parts.append(rows)
            count += len(rows)
            if count >= 2 * (self._limit or 0):
                rows = concat_rows(parts)
                parts.clear()
                parts.append(rows[self._sort_order(rows)])
                count = len(parts[0])
                self._reservation.resize(2 * batch_bytes(parts[0]))
        return concat_rows(parts) if parts else None

    def _sort_order(self, rows: RowBatch) -> Int64Array:
        """Return the indexes that sort the rows, cut off at the limit."""
        with Reservation("ORDER BY", len(rows) * (ROW_BYTES + KEY_BYTES * len(self._keys))):
            ranks: list[Array] = []
            for key in interruptible(self._keys):
                column = Column(DataType.INT64, rows.times) if key.column is None else rows.columns[key.column]
                rank, present = _ranks(column), column.mask()
                ranks += [present if key.nulls_first else ~present, ~rank if key.descending else rank]
            if self._limit and len(rows) > CANDIDATES_FACTOR * self._limit:
                candidates = _candidates(ranks[0], ranks[1], self._limit)
                return candidates[np.lexsort([rank[candidates] for rank in ranks[::-1]])[: self._limit]]
            order: Int64Array = np.lexsort(ranks[::-1])
            return order[: self._limit]

    def _drop(self) -> None:
        self._started, self._rows, self._order = True, None, np.zeros(0, np.int64)
        self._reservation.release()

    def close(self) -> Steps[None]:
        self._drop()
        return self._source.close()


def _candidates(sorts_last: Array, ranks: Int64Array, limit: int) -> Int64Array:
    """Return the rows that may be among the first `limit`, judging by the first sort key only.

    Rows marked in `sorts_last` follow all others, whatever their rank.
    """
    coarse = np.where(sorts_last, INT64_MAX, ranks)
    return np.flatnonzero(coarse <= np.partition(coarse, limit - 1)[limit - 1])


def _ranks(column: Column) -> Int64Array:
    """Return integers that sort like the column's cells, and 0 for null. NaN is the greatest number."""
    if isinstance(column.values, TextColumn):
        ranks = text_ranks(column.values)
    else:
        ranks = order_keys(column.values).astype(np.int64)
    if column.valid is not None:
        ranks[~column.valid] = 0
    return ranks
