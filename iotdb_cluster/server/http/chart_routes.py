"""The routes through which the console reads its charts, with a login or with the token of a screen."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import msgspec

from iotdb_cluster.common.chart_requests import ChartCall, ChartQuery, ResultColumns, RowRequest, SummaryRequest
from iotdb_cluster.common.columns import RowBatch
from iotdb_cluster.common.errors import InvariantViolation
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.rpc.handler import ResultHeader, Session
from iotdb_cluster.server.http.rest.bodies import read_json
from iotdb_cluster.server.http.rest.calls import CallService, RestCall
from iotdb_cluster.server.http.rest.queries import QueryCall, RestQuery, ResultTail, run_query
from iotdb_cluster.server.http.rest.responses import JsonColumnEncoder, Outline

SUMMARIZED_BYTES_MAX = 32 * MIB


class _ChartRows(JsonColumnEncoder):
    """A column-oriented JSON response with the extra field `sql`, which is the query for the user."""

    def outline(self, truncated: bool) -> Outline:
        return [*super().outline(truncated)[:-1], b',"sql":%b}' % msgspec.json.encode(self.header.shown_sql)]


def _rest_query(session: Session, query: ChartQuery, bytes_max: int | None = None) -> RestQuery:
    return RestQuery(
        query.sql,
        query.rows_max,
        truncates=True,
        bytes_max=bytes_max,
        tables=query.database is not None,
        database=query.database,
        is_for_screen=session.screen is not None,
        shown_sql=query.shown_sql,
    )


async def _row_query(clients: CallService, session: Session, call: ChartCall[RowRequest]) -> RestQuery:
    query = await clients.handler.chart_query(session, call)
    if query.summarize is not None:
        raise InvariantViolation(f"the rows of {type(call.request).__name__} must not be sent")
    return _rest_query(session, query)


@dataclass(frozen=True, slots=True)
class _Summary:
    """The whole result of a query, if there was one, and the function that turns it into a response."""

    result: ResultTail | None
    summarize: Callable[[ResultColumns], object]

    def encode(self) -> bytes:
        return msgspec.json.encode(self.summarize(_columns(self.result) if self.result else ResultColumns([], {})))


def _columns(result: ResultTail) -> ResultColumns:
    by_name: dict[str, list[Any]] = {}
    for name, position in zip(result.header.columns, result.header.column_positions(), strict=True):
        cells = (cell for batch in result.batches for cell in batch.columns[position].tolist())
        by_name[name] = [cell.decode(errors="replace") if isinstance(cell, bytes) else cell for cell in cells]
    return ResultColumns([time for batch in result.batches for time in batch.times.tolist()], by_name, result.truncated)


async def _summary(clients: CallService, session: Session, call: ChartCall[SummaryRequest]) -> _Summary:
    query = await clients.handler.chart_query(session, call)
    if query.summarize is None:
        raise InvariantViolation(f"the request {type(call.request).__name__} has no summary")
    if not query.sql:
        return _Summary(None, query.summarize)
    earlier: list[RowBatch] = []

    async def keep(_: ResultHeader, batches: list[RowBatch]) -> bool:
        earlier.extend(batches)
        return False

    tail = await run_query(clients, session, _rest_query(session, query, SUMMARIZED_BYTES_MAX), keep)
    return _Summary(tail._replace(batches=[*earlier, *tail.batches]), query.summarize)


def _reader(kind: Any) -> Callable[[bytes], Any]:
    return partial(read_json, kind=kind, label="the request about a chart")


# POST routes, relative to the console's path and to that of screens.
CHART_CALLS: dict[str, RestCall | QueryCall] = {
    "chart-rows": QueryCall(_reader(ChartCall[RowRequest]), _ChartRows, _row_query),
    "chart-summary": RestCall(_reader(ChartCall[SummaryRequest]), _summary, _Summary.encode, is_query=True),
}
