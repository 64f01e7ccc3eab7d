"""Results whose rows are in memory, all at once or page by page."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import numpy as np

from iotdb_cluster.common.columns import Column, Int64Array, RowBatch
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query import PlanHeader
from iotdb_cluster.rpc.handler import ResultHeader


def result_header(
    header: PlanHeader, columns: Sequence[str] = (), name_index: Mapping[str, int] | None = None
) -> ResultHeader:
    """Convert a plan's header to the header type of the client service, with other names if they are given."""
    ignore_time = True if header.ignore_time else None
    return ResultHeader(
        columns or header.columns,
        header.types,
        ignore_time,
        header.operation,
        name_index or header.name_index,
        header.non_align,
        header.type_names,
        header.positions,
    )


def non_null_points(times: Int64Array, column: Column) -> tuple[Int64Array, Column]:
    """Return the timestamps and values of a column's non-null cells."""
    if column.valid is None:
        return times, column
    indexes = column.valid.nonzero()[0]
    return times[indexes], Column(column.type, column.values[indexes])


class BufferedResult:
    """A result set in memory (`rpc.handler.ResultSet`)."""

    def __init__(self, header: ResultHeader, rows: RowBatch) -> None:
        self.header = header
        self.rows = len(rows)
        self._rest = rows if self.rows else None

    @property
    def done(self) -> bool:
        return self._rest is None

    async def fetch(self, rows: int) -> RowBatch | None:
        """Return up to `rows` more rows, or None at the end."""
        batch = self._rest
        if batch is None or len(batch) <= rows:
            self._rest = None
            return batch
        self._rest = batch[rows:]
        return batch[:rows]

    async def fetch_columns(self, rows: int) -> list[tuple[Int64Array, Column]] | None:
        """Return the next points of each series, or None at the end."""
        batch = await self.fetch(rows)
        return None if batch is None else [non_null_points(batch.times, column) for column in batch.columns]

    def processing(self, _size: int) -> AbstractContextManager[None]:
        return nullcontext()  # its rows are in memory already

    async def close(self) -> None:
        """Do nothing: an in-memory result holds no resources."""


class PagedResult(BufferedResult):
    """A result set that holds one page, and computes the next when a fetch needs it."""

    def __init__(self, first: BufferedResult, pages: AsyncIterator[BufferedResult]) -> None:
        self.header, self.rows, self._rest = first.header, first.rows, first._rest
        self._pages: AsyncIterator[BufferedResult] | None = pages

    @property
    def done(self) -> bool:
        return self._rest is None and self._pages is None

    async def fetch(self, rows: int) -> RowBatch | None:
        await self._refill()
        batch = await super().fetch(rows)
        await self._refill()  # lets the last batch report the end
        return batch

    async def _refill(self) -> None:
        while self._rest is None and self._pages is not None:
            if (page := await anext(self._pages, None)) is None:
                self._pages = None
            else:
                self._rest = page._rest

    async def close(self) -> None:
        self._rest = self._pages = None


class LiteralResult(BufferedResult):
    """A result set built from rows of Python values."""

    def __init__(
        self, names: Sequence[str], rows: Sequence[Sequence[Any]], operation: str, types: Sequence[DataType] = ()
    ) -> None:
        """Build the result. Without `types`, all columns are TEXT."""
        types = tuple(types) or (DataType.TEXT,) * len(names)
        cells = zip(*rows, strict=True) if rows else [()] * len(names)
        columns = [Column.of(kind, list(column)) for kind, column in zip(types, cells, strict=True)]
        header = ResultHeader(tuple(names), types, True, operation)
        super().__init__(header, RowBatch(np.zeros(len(rows), np.int64), columns))
