"""The interface through which a function reads the neighboring rows of a table in their stored order."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple, Protocol

from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.values import SqlValue
from iotdb_cluster.tables.scans.fragments import NeighborFunction


class NeedsSortError(Exception):
    """A call cannot be computed from a few neighboring rows, so it remains a window function."""


class ReadingStep(NamedTuple):
    """The SQL of a reading, of the previous one, and of the time between them."""

    value: Sql
    previous: Sql
    elapsed: Sql


class NeighborRows(Protocol):
    """The rows around the current one, in the partition and order of one call. All methods raise NeedsSortError."""

    def shifted(self, value: SqlValue, offset: int, /) -> Sql:
        """Return a value in the row that is `offset` rows later, or null if there is no such row."""
        ...

    def latest(self, value: SqlValue, /) -> Sql:
        """Return a value in the latest row up to the current one in which it is not null."""
        ...

    def has_row(self, offset: int, /) -> Sql:
        """Return whether there is a row `offset` rows later."""
        ...

    def moving(self, function: NeighborFunction, value: SqlValue, /) -> Sql:
        """Aggregate a value over the call's frame. All results but a count are DOUBLE."""
        ...

    def step(self, value: SqlValue, time: SqlValue, /) -> ReadingStep:
        """Compare a value with its device's previous one that is not null."""
        ...


type NeighborForm = Callable[[NeighborRows], Sql]
"""Returns the expression of one call over neighboring rows."""
