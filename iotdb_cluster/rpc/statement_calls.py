"""Calls that execute statements and read results.

Each has two variants that differ only in the encoding of rows. Clients before 1.0 get a TSQueryDataSet, and 1.0+
clients get TsBlocks (`blocks`) from the methods whose names end in V2.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from iotdb_cluster.common.columns import DataType
from iotdb_cluster.common.errors import CallerError, Status, check
from iotdb_cluster.dialects import CURRENT_DIALECT, with_exact_patterns
from iotdb_cluster.rpc.calls import Caller, done, in_time, login_of, timeout_ms_of
from iotdb_cluster.rpc.cursors import Cursor, Login, fetch_rows
from iotdb_cluster.rpc.handler import Done, ResultSet, StatementKind
from iotdb_cluster.rpc.idl import client
from iotdb_cluster.rpc.replies import several_status, status
from iotdb_cluster.rpc.typed_queries import raw

PYTHON_FETCH_TIMEOUT_MS = 1_000  # the stock Python client sends this with every fetch, whatever its user has set
TYPE_NAMES = {kind: kind.name for kind in DataType}  # the `name` property costs 1 us per column
Run = Callable[[Caller, Any], Awaitable[Any]]


def _login(caller: Caller, session_id: int, blocks: bool) -> Login:
    """Return a session's state, and switch it to the current dialect if it requests TsBlocks, as only 1.0+ does."""
    login = login_of(caller, session_id)
    if blocks:
        login.session.dialect = CURRENT_DIALECT
    return login


async def _answer_query(
    caller: Caller, login: Login, query_id: int, statement_id: int, result: ResultSet, rows: int, blocks: bool
) -> Any:
    """Build the response with a result's header and first block. The result set is closed if that fails."""
    cursor = Cursor(statement_id, result, caller.workers, login.session.dialect, by_name=not blocks)
    try:
        block, has_rows = await (cursor.next_ts_block(rows) if blocks else cursor.next_block(rows))
        if not blocks or not cursor.ended:
            login.admit(query_id, cursor)
    except BaseException:
        await cursor.close()
        raise
    header = cursor.header
    names = header.type_names if login.session.dialect.extended_types else None
    answer = client().TSExecuteStatementResp(
        status=status(Status.SUCCESS),
        queryId=query_id,
        columns=list(header.columns),
        operationType=header.operation,
        ignoreTimeStamp=header.ignore_time,
        dataTypeList=list(names or [TYPE_NAMES[kind] for kind in header.types]),
        columnNameIndexMap=None if header.name_index is None else dict(header.name_index),
    )
    if blocks:
        answer.columnNameIndexMap = dict(header.places())
        answer.columnIndex2TsBlockColumnIndexList = header.shown()
        answer.ignoreTimeStamp = bool(header.ignore_time)
        answer.queryResult = [block] if has_rows else []
        answer.moreData = not cursor.ended
        answer.tableModel = login.session.tables and bool(header.ignore_time)
    elif header.non_align:
        answer.nonAlignQueryDataSet = block
    else:
        answer.queryDataSet = block
    return answer


def statement(kind: StatementKind, *, blocks: bool = False) -> Run:
    """Return the handler of a call that executes statements of this kind."""

    async def execute(caller: Caller, req: Any) -> Any:
        login = _login(caller, req.sessionId, blocks)
        taken = "any" if login.session.dialect.ts_blocks else kind
        return await _execute(caller, login, req, req.statement, taken, blocks)

    return execute


async def _execute(caller: Caller, login: Login, req: Any, text: str, kind: StatementKind, blocks: bool) -> Any:
    query_id = caller.next_query_id()
    rows, timeout_ms = fetch_rows(req.fetchSize), timeout_ms_of(caller, req.timeout)

    async def run() -> Any:
        result = await caller.handler.execute(
            login.session, text, kind, fetch_rows=rows, timeout_ms=timeout_ms, query_id=query_id
        )
        if result is None or isinstance(result, Done):
            response = client().TSExecuteStatementResp(done(result), query_id)
            if result is not None:
                response.database, response.tableModel = result.database, result.tables
            return response
        answer = _answer_query(caller, login, query_id, req.statementId, result, rows, blocks)
        return await (answer if kind == "query" else in_time(timeout_ms, answer))

    # Updates have the handler's own timeout: if they were cancelled here, their outcome would be unknown.
    return await (in_time(timeout_ms, run()) if kind == "query" else run())


def typed_query(text_of: Callable[[Any, str], str], *, blocks: bool = False) -> Run:
    """Return the handler of a 0.13+ call that is equivalent to a query."""

    async def execute(caller: Caller, req: Any) -> Any:
        login = _login(caller, req.sessionId, blocks)
        login.session.dialect = with_exact_patterns(login.session.dialect)
        text = text_of(req, caller.handler.properties().timestamp_precision)
        return await _execute(caller, login, req, text, "query", blocks)

    return execute


async def raw_query(caller: Caller, req: Any) -> Any:
    """Query the points of some paths in a time range. Unlike the other typed queries, this call exists in 0.12."""
    login = login_of(caller, req.sessionId)
    if login.session.dialect.exact_patterns:
        return await typed_query(raw)(caller, req)
    query_id = caller.next_query_id()
    rows, timeout_ms = fetch_rows(req.fetchSize), timeout_ms_of(caller, req.timeout)

    async def run() -> Any:
        result = await caller.handler.raw_query(
            login.session,
            req.paths,
            req.startTime,
            req.endTime,
            fetch_rows=rows,
            timeout_ms=timeout_ms,
            query_id=query_id,
        )
        return await _answer_query(caller, login, query_id, req.statementId, result, rows, blocks=False)

    return await in_time(timeout_ms, run())


def fetch_results(*, blocks: bool = False) -> Run:
    """Return the handler of a call that fetches the next rows of a result."""

    async def fetch(caller: Caller, req: Any) -> Any:
        login = _login(caller, req.sessionId, blocks)
        cursor = login.cursors.get(req.queryId)
        if cursor is None:
            raise CallerError(Status.EXECUTE_STATEMENT_ERROR, "Has not executed query")
        caller.works_on(req.queryId)
        timeout_ms = timeout_ms_of(caller, None if req.timeout == PYTHON_FETCH_TIMEOUT_MS else req.timeout)
        rows = fetch_rows(req.fetchSize)
        try:
            next_block = cursor.next_ts_block(rows) if blocks else cursor.next_block(rows)
            block, has_rows = await in_time(timeout_ms, next_block)
        except CallerError:
            await login.close_query(req.queryId)  # going on after a failure would silently skip rows
            raise
        if not has_rows:
            await login.close_query(req.queryId)
        answer = client().TSFetchResultsResp(status(Status.SUCCESS), has_rows, not cursor.header.non_align)
        if blocks:
            answer.queryResult = [block] if has_rows else []
            answer.moreData = has_rows and not cursor.ended
        elif cursor.header.non_align:
            answer.nonAlignQueryDataSet = block
        else:
            answer.queryDataSet = block
        return answer

    return fetch


async def close_operation(caller: Caller, req: Any) -> Any:
    login = login_of(caller, req.sessionId)
    if req.queryId is not None:
        await login.close_query(req.queryId)  # also without a statement id: the Go client never sends one
    if req.statementId is None:
        raise CallerError(Status.CLOSE_OPERATION_ERROR, "statement id not set by client.")
    if req.queryId is None:
        await login.close_statement(req.statementId)
    return status(Status.SUCCESS)


async def cancel_operation(caller: Caller, req: Any) -> Any:
    """Close a query, like `close_operation`. If it was running, the connection has cancelled it on arrival."""
    await login_of(caller, req.sessionId).close_query(req.queryId)
    return status(Status.SUCCESS)


async def execute_batch(caller: Caller, req: Any) -> Any:
    session = login_of(caller, req.sessionId).session
    parts = await caller.handler.execute_batch(session, req.statements)
    check(len(parts) == len(req.statements), "%d outcomes of %d statements", len(parts), len(req.statements))
    if any(part is not None for part in parts):
        return several_status(parts, session.dialect)
    return status(Status.SUCCESS, "Execute batch statements successfully")


async def fetch_metadata(caller: Caller, req: Any) -> Any:
    session = login_of(caller, req.sessionId).session
    answer = client().TSFetchMetadataResp(status(Status.SUCCESS))
    if req.type == "METADATA_IN_JSON":
        answer.metadataInJson = await caller.handler.metadata(session, "METADATA_IN_JSON", "")
    elif req.type == "COLUMN":
        answer.dataType = await caller.handler.metadata(session, "COLUMN", req.columnPath or "")
    elif req.type == "ALL_COLUMNS":
        answer.columnsList = list(await caller.handler.metadata(session, "ALL_COLUMNS", req.columnPath or ""))
    else:
        raise CallerError(Status.METADATA_ERROR, req.type)
    return answer
