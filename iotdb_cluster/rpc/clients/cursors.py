"""Sessions and open queries of one client connection."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from iotdb_cluster.common.columns import Column, RowBatch, TextColumn, decode_blobs
from iotdb_cluster.common.errors import CallerError, Status, check
from iotdb_cluster.common.limits import FETCH_ROWS_DEFAULT, FETCH_ROWS_MAX, RESPONSE_BYTES_MAX, SESSION_QUERIES_MAX
from iotdb_cluster.dialects import Dialect
from iotdb_cluster.rpc.clients.results import (
    SeriesPoints,
    is_one_small_block,
    pack_aligned,
    pack_columns,
    pack_ts_block,
    packing_cost,
    split_columns,
    split_rows,
)
from iotdb_cluster.rpc.codec.idl import client
from iotdb_cluster.rpc.handler import ResultHeader, ResultSet, Session
from iotdb_cluster.runtime.offload import run_by_cost
from iotdb_cluster.runtime.world import Workers


def fetch_rows(requested: int | None) -> int:
    """Return the rows per block: the requested number up to a limit, or the default if missing or not positive."""
    return FETCH_ROWS_DEFAULT if requested is None or requested <= 0 else min(requested, FETCH_ROWS_MAX)


LIST_ITEMS_BYTES = 8  # the lengths of a column's values and of its bitmap or times


def header_bytes(header: ResultHeader) -> int:
    """Estimate the encoded size of a result's column names and types."""
    names = [*header.columns, *(header.name_index or ())]
    return len("".join(names).encode()) + 8 * len(names) + 12 * len(header.types)


def blob_columns(header: ResultHeader) -> frozenset[int]:
    """Return the indexes of the BLOB columns, whose bytes are stored as strings."""
    if "BLOB" not in (header.type_names or ()):
        return frozenset()
    named = zip(header.column_positions(), header.type_names or (), strict=True)
    return frozenset(index for index, kind in named if kind == "BLOB")


def _to_client_column(column: Column, blob: bool) -> Column:
    """Convert a BLOB column from its stored strings to bytes. Other columns are returned unchanged."""
    if not blob or not isinstance(column.values, TextColumn):
        return column
    return Column(column.type, decode_blobs(column.values), column.valid)


class ClientCursor:
    """An open query, and the rest of its last batch that did not fit into a response.

    The result set is closed as soon as its last row has been read, not only when the client closes the query.
    """

    def __init__(
        self, statement_id: int, result: ResultSet, workers: Workers, dialect: Dialect, *, by_name: bool = False
    ) -> None:
        self.statement_id = statement_id
        self._workers = workers
        self.header, self._visible_columns = result.header.by_name() if by_name else (result.header, [])
        self._width = self.header.width()
        self._blobs = blob_columns(self.header) if self.header.type_names and dialect.extended_types else None
        self._capacity = RESPONSE_BYTES_MAX - LIST_ITEMS_BYTES * self._width
        self._header_bytes = header_bytes(self.header)  # sent with the first block
        self._result: ResultSet | None = result
        self._rows: RowBatch | None = None
        self._series: SeriesPoints | None = None

    @property
    def ended(self) -> bool:
        """Whether all rows are known to have been returned."""
        return self._result is None and self._rows is None and self._series is None

    async def next_block(self, count: int) -> tuple[Any, bool]:
        """Return the next TSQueryDataSet or TSQueryNonAlignDataSet and whether it has rows. It is empty at the end."""
        if self.header.non_align:
            return await self._next_columns(count)
        packed = await self._fetch_packed(count, pack_aligned)
        idl = client()
        if packed is None:
            empty = [b""] * self._width
            return idl.TSQueryDataSet(b"", empty, empty), False
        return idl.TSQueryDataSet(packed.time, packed.values, packed.bitmaps), True

    async def next_ts_block(self, count: int) -> tuple[list[bytes], bool]:
        """Return a list with the next encoded TsBlock, which is empty at the end, and whether it has rows."""
        packed = await self._fetch_packed(count, pack_ts_block)
        return ([], False) if packed is None else ([packed], True)

    async def _fetch_packed[T](self, count: int, pack: Callable[[RowBatch], T]) -> T | None:
        """Fetch the next rows and return them encoded by `pack`, or None at the end of the result."""
        capacity = self._capacity - self._header_bytes
        self._header_bytes = 0
        rows = self._rows
        self._rows = None
        while rows is None and self._result is not None:
            rows = await self._result.fetch(count)
            if rows is None or self._result.done:
                await self.close()
            if rows is not None and len(rows.times) == 0:
                rows = None
            if rows is not None and self._visible_columns:
                rows = RowBatch(rows.times, [rows.columns[index] for index in self._visible_columns])
            if rows is not None and self._blobs:
                rows = RowBatch(
                    rows.times,
                    [_to_client_column(column, index in self._blobs) for index, column in enumerate(rows.columns)],
                )
        if rows is None:
            return None
        check(
            len(rows.columns) == self._width,
            "a result set returned %d columns, its header has %d",
            len(rows.columns),
            self._width,
        )
        if is_one_small_block(rows, count, capacity):
            return pack(rows)
        cost = packing_cost(rows.columns)
        page, self._rows = await run_by_cost(self._workers, cost, split_rows, rows, count, capacity)
        return await run_by_cost(self._workers, cost, pack, page)

    async def _next_columns(self, count: int) -> tuple[Any, bool]:
        capacity = self._capacity - self._header_bytes
        self._header_bytes = 0
        series = self._series
        self._series = None
        while series is None and self._result is not None:
            series = await self._result.fetch_columns(count)
            if series is None or self._result.done:
                await self.close()
            if series is not None and not any(len(times) for times, _ in series):
                series = None
        idl = client()
        if series is None:
            empty = [b""] * self._width
            return idl.TSQueryNonAlignDataSet(empty, empty), False
        check(
            len(series) == self._width, "a result set returned %d series, its header has %d", len(series), self._width
        )
        cost = packing_cost([column for _, column in series])
        page, self._series = await run_by_cost(self._workers, cost, split_columns, series, count, capacity)
        packed = await run_by_cost(self._workers, cost, pack_columns, page)
        return idl.TSQueryNonAlignDataSet(packed.times, packed.values), True

    async def close(self) -> None:
        """Close the result set; rows that have been read can still be fetched."""
        result, self._result = self._result, None
        if result is not None:
            await result.close()


class LoginState:
    """One session and its open queries."""

    def __init__(self, session: Session) -> None:
        self.session = session
        self.cursors: dict[int, ClientCursor] = {}

    def admit(self, query_id: int, cursor: ClientCursor) -> None:
        """Register an open query. Raises CallerError if the session has too many."""
        if len(self.cursors) >= SESSION_QUERIES_MAX:
            raise CallerError(
                Status.QUERY_PROCESS_ERROR,
                f"too many open queries: a session can have at most {SESSION_QUERIES_MAX}; close result sets after use",
            )
        self.cursors[query_id] = cursor

    async def close_query(self, query_id: int) -> bool:
        """Close a query and return whether it was open."""
        cursor = self.cursors.pop(query_id, None)
        if cursor is None:
            return False
        await cursor.close()
        return True

    async def close_statement(self, statement_id: int) -> None:
        for query_id in [number for number, cursor in self.cursors.items() if cursor.statement_id == statement_id]:
            await self.close_query(query_id)

    async def close(self) -> None:
        if self.session.prepared is not None:
            self.session.prepared.clear()
        for query_id in list(self.cursors):
            await self.close_query(query_id)
