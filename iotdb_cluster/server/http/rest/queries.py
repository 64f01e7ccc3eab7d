"""Parses REST queries, and reads their results batch by batch on the node's event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from typing import Any, NamedTuple, cast

from iotdb_cluster.common.columns import RowBatch
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import FETCH_ROWS_MAX, MIB, WEB_ROWS_DEFAULT
from iotdb_cluster.rpc.clients.calls import TIMED_OUT
from iotdb_cluster.rpc.handler import Completion, ResultHeader, ResultSet, Session
from iotdb_cluster.runtime.tasks import resumed
from iotdb_cluster.server.http.rest.bodies import INVALID_FIELD, JsonBody, RestVersion
from iotdb_cluster.server.http.rest.calls import CallService, copy_session
from iotdb_cluster.server.http.rest.responses import JsonEncoder

STREAMED_BATCH_BYTES = MIB  # small, so that a slow client's query is not closed as idle between two fetches
GROUP_BYTES_MIN = MIB // 2  # smaller batches are collected, because each thread switch has a cost
COLUMN_OVERHEAD_BYTES = 200
SCREEN_QUERY_MS_MAX = 20_000
_RESULT_TOO_LARGE = 708


class RestQuery(NamedTuple):
    """The SQL of a REST query, with its session settings and the limits on its result."""

    sql: str
    rows_max: int = WEB_ROWS_DEFAULT
    truncates: bool = False  # whether further rows are omitted instead of causing an error
    bytes_max: int | None = None  # limit on the total size of the values
    time_divisor: int = 1
    tables: bool = False
    database: str | None = None
    is_for_screen: bool = False  # the node has written it for a screen's link, so it runs as the screen's owner
    shown_sql: str = ""  # for the result's header


async def _unchanged(_: CallService, __: Session, query: RestQuery) -> RestQuery:
    return query


@dataclass(frozen=True, slots=True)
class QueryCall:
    """A route with a result set. On the node's loop, `prepare` turns the output of `read` into a `RestQuery`."""

    read: Callable[[bytes], Any]
    make_encoder: Callable[[ResultHeader], JsonEncoder]
    prepare: Callable[[CallService, Session, Any], Awaitable[RestQuery]] = _unchanged


class ResultTail(NamedTuple):
    """The final batches of a result, which are returned instead of being passed to the consumer."""

    header: ResultHeader
    batches: list[RowBatch]
    truncated: bool = False


# Takes batches, and returns whether the response is streaming, which means that the client sets the pace.
Consumer = Callable[[ResultHeader, list[RowBatch]], Awaitable[bool]]


def result_too_large(message: str) -> CallerError:
    return CallerError(Status.QUERY_PROCESS_ERROR, message, detailed_code=_RESULT_TOO_LARGE)


def read_query(version: RestVersion, data: bytes, *, tables: bool = False, truncates: bool = False) -> RestQuery:
    body = JsonBody(data, version)
    database = database_of(body) if tables else None
    sql, rows = body.required("sql", str), body.optional("row_limit", int)
    if rows is not None and rows <= 0:
        text = f"{version.wire_name('row_limit')} should be positive"
        raise CallerError(Status.ILLEGAL_PARAMETER, text, detailed_code=INVALID_FIELD)
    return RestQuery(sql, rows or WEB_ROWS_DEFAULT, truncates, tables=tables, database=database)


def database_of(body: JsonBody) -> str | None:
    return (body.optional("database", str) or "").lower() or None


def read_last(version: RestVersion, data: bytes) -> RestQuery:
    """Return a query for the newest values below a path, which the body gives as a list of its nodes."""
    nodes = JsonBody(data, version).required("prefix_paths", list[str])
    if not nodes:
        raise CallerError(
            Status.ILLEGAL_PARAMETER, 'prefix_paths is empty: list the nodes of a path, such as ["root","sg"]'
        )
    return RestQuery(f"SELECT LAST ** FROM {'.'.join(nodes)}")


async def run_query(clients: CallService, session: Session, query: RestQuery, consume: Consumer) -> ResultTail:
    """Run a query and pass its batches to `consume`. Return the last ones, saving small results a thread switch."""
    handler, query_id = clients.handler, clients.next_query_id()
    timeout_ms, fetch_rows = handler.query_timeout_ms(query.sql), min(query.rows_max + 1, FETCH_ROWS_MAX)
    session = copy_session(session)
    if query.is_for_screen:
        session.screen = None
        timeout_ms = min(timeout_ms, SCREEN_QUERY_MS_MAX)
    if query.tables:
        session.tables = True
        session.database = query.database
    scope = asyncio.timeout(timeout_ms / 1000)

    async def execute() -> ResultTail:
        result = await handler.execute(
            session, query.sql, "query", fetch_rows=fetch_rows, timeout_ms=timeout_ms, query_id=query_id
        )
        if result is None or isinstance(result, Completion):
            raise CallerError(Status.EXECUTE_STATEMENT_ERROR, "Statement is not a query statement.")
        try:
            return await _read(result, query, fetch_rows, consume, scope)
        finally:
            await result.close()

    try:
        with session.credential.watch(lambda: handler.cancel(query_id)):
            work = execute()
            try:
                awaited = work.send(None)
            except StopIteration as stop:  # a query that never waits needs no timer
                return cast(ResultTail, stop.value)
            async with scope:
                return await resumed(work, awaited)
    except TimeoutError:
        raise CallerError(Status.TIME_OUT, TIMED_OUT) from None


async def _read(
    result: ResultSet, query: RestQuery, fetch_rows: int, consume: Consumer, scope: asyncio.Timeout
) -> ResultTail:
    if result.header.non_align:
        raise CallerError(Status.UNSUPPORTED_OPERATION, "DISABLE ALIGN is not supported here: omit it")
    header = replace(result.header, shown_sql=query.shown_sql) if query.shown_sql else result.header
    group: list[RowBatch] = []
    count, size, group_bytes, is_streaming = 0, 0, 0, False
    while (batch := await result.fetch(fetch_rows)) is not None:
        if query.time_divisor > 1:
            batch = RowBatch(batch.times // query.time_divisor, batch.columns)
        batch_bytes = batch.nbytes
        count, size = count + len(batch), size + batch_bytes
        if count > query.rows_max:
            if query.truncates:
                return ResultTail(header, [*group, batch[: query.rows_max - count]], truncated=True)
            raise result_too_large(f"Dataset row size exceeded the given max row size ({query.rows_max})")
        if query.bytes_max is not None and size > query.bytes_max:
            raise result_too_large(f"the response exceeds {query.bytes_max // MIB} MiB: select fewer rows or columns")
        group.append(batch)
        group_bytes += batch_bytes + COLUMN_OVERHEAD_BYTES * len(batch.columns)
        del batch  # not held while the next fetch waits
        if result.done:
            break
        if group_bytes < GROUP_BYTES_MIN:
            continue
        if is_streaming:
            await consume(header, group)
        else:
            with result.processing(group_bytes):
                is_streaming = await consume(header, group)
            if is_streaming:
                scope.reschedule(None)  # each fetch still has a timeout
                fetch_rows = min(fetch_rows, 1 + count * STREAMED_BATCH_BYTES // size)
        group, group_bytes = [], 0
    return ResultTail(header, group)
