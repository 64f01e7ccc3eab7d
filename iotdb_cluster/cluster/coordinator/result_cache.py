"""Small results, remembered while nothing that they rest on has changed.

A dashboard asks the same questions again and again, mostly of times in which nothing is written any more.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable
from dataclasses import dataclass

import numpy as np

from iotdb_cluster.cluster.coordinator.dependencies import Grounds
from iotdb_cluster.columns import Column, RowBatch, TextColumn
from iotdb_cluster.limits import RESULT_REMEMBERED_BYTES, RESULTS_REMEMBERED_BYTES
from iotdb_cluster.rpc.handler import ResultHeader
from iotdb_cluster.sql.statements import Statement

OVERHEAD_BYTES = 2_000  # of a result, beside its values
COLUMN_BYTES = 600  # of each of its columns
UNIT_BYTES = 300  # of each unit that was read


@dataclass(frozen=True, slots=True)
class Remembered:
    """A result, and the statement as it was read: one text means another with another time."""

    statement: Statement
    grounds: Grounds
    header: ResultHeader
    rows: RowBatch
    bytes: int


def _holds_more(column: Column) -> bool:
    """Whether these cells keep others in memory: they may be a few of a large page."""
    values = column.values
    return len(values.data) > values.nbytes if isinstance(values, TextColumn) else values.base is not None


class RememberedResults:
    """By the text and all else that an answer depends on; the least recently used leave first."""

    def __init__(self, bytes_max: int = RESULTS_REMEMBERED_BYTES) -> None:
        self._bytes_max = bytes_max
        self._known: OrderedDict[Hashable, Remembered] = OrderedDict()
        self.bytes = 0

    def __len__(self) -> int:
        return len(self._known)

    def find(self, key: Hashable, statement: Statement) -> Remembered | None:
        """Whoever asks has to see whether its grounds stand, and to `forget` it otherwise."""
        found = self._known.get(key)
        if found is None or (found.statement is not statement and found.statement != statement):
            return None
        self._known.move_to_end(key)
        return found

    def forget(self, key: Hashable) -> None:
        found = self._known.pop(key, None)
        if found is not None:
            self.bytes -= found.bytes

    def clear(self) -> None:
        self._known.clear()
        self.bytes = 0

    def keep(self, key: Hashable, statement: Statement, grounds: Grounds, header: ResultHeader, rows: RowBatch) -> None:
        """Unless it is large."""
        self.forget(key)
        if rows.nbytes > RESULT_REMEMBERED_BYTES:
            return
        size = OVERHEAD_BYTES + rows.nbytes + COLUMN_BYTES * len(rows.columns) + UNIT_BYTES * len(grounds.units)
        if any(map(_holds_more, rows.columns)):
            rows = rows[np.arange(len(rows))]  # a copy
        self._known[key] = Remembered(statement, grounds, header, rows, size)
        self.bytes += size
        while self.bytes > self._bytes_max:
            self.forget(next(iter(self._known)))
