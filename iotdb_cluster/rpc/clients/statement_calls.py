"""Calls that execute statements and read results.

Each has two variants that differ only in the encoding of rows. Clients before 1.0 get a TSQueryDataSet, and 1.0+
clients get TsBlocks (`blocks`) from the methods whose names end in V2.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from iotdb_cluster.common.errors import CallerError, Status, check
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.common.warning_text import with_warnings
from iotdb_cluster.dialects import CURRENT_DIALECT, with_exact_patterns
from iotdb_cluster.rpc.clients.calls import CallContext, login_of, success_status, timeout_ms_of, with_query_timeout
from iotdb_cluster.rpc.clients.cursors import ClientCursor, LoginState, fetch_rows
from iotdb_cluster.rpc.clients.parameters import decode_parameters
from iotdb_cluster.rpc.clients.replies import EXECUTED, multiple_error_status, plain_success, status
from iotdb_cluster.rpc.clients.typed_queries import raw_sql
from iotdb_cluster.rpc.codec.idl import client
from iotdb_cluster.rpc.handler import Completion, ResultSet, StatementKind
from iotdb_cluster.runtime.offload import INLINE_STATEMENT_CHARS_MAX, run_by_cost

PYTHON_FETCH_TIMEOUT_MS = 1_000  # the stock Python client sends this with every fetch, whatever its user has set
TYPE_NAMES = {kind: kind.name for kind in DataType}  # the `name` property costs 1 us per column
MethodHandler = Callable[[CallContext, Any], Awaitable[Any]]
StatementStart = Callable[..., Awaitable[ResultSet | Completion | None]]  # takes the keywords of `execute`


def _login(caller: CallContext, session_id: int, blocks: bool) -> LoginState:
    """Return a session's state, and switch it to the current dialect if it requests TsBlocks, as only 1.0+ does."""
    login = login_of(caller, session_id)
    if blocks:
        login.session.dialect = CURRENT_DIALECT
    return login


async def _first_response(
    caller: CallContext, login: LoginState, query_id: int, statement_id: int, result: ResultSet, rows: int, blocks: bool
) -> Any:
    """Build the response with a result's header and first block. The result set is closed if that fails."""
    cursor = ClientCursor(statement_id, result, caller.workers, login.session.dialect, by_name=not blocks)
    try:
        block, _ = await (cursor.next_ts_block(rows) if blocks else cursor.next_block(rows))
        has_more = not cursor.ended
        if has_more or not blocks:
            login.admit(query_id, cursor)
    except BaseException:
        await cursor.close()
        raise
    header = cursor.header
    message = with_warnings(header.undo or EXECUTED, header.warnings) if header.undo or header.warnings else None
    names = header.type_names if login.session.dialect.extended_types else None
    success = status(Status.SUCCESS, message) if message else plain_success()
    response = client().TSExecuteStatementResp(success, query_id, list(header.columns), header.operation)
    response.ignoreTimeStamp = bool(header.ignore_time) if blocks else header.ignore_time
    response.dataTypeList = list(names or map(TYPE_NAMES.__getitem__, header.types))
    response.columnNameIndexMap = header.positions_by_name() if blocks else header.name_index
    if blocks:
        response.columnIndex2TsBlockColumnIndexList = header.column_positions()
        response.queryResult = block
        response.moreData = has_more
        response.tableModel = login.session.tables and bool(header.ignore_time)
    elif header.non_align:
        response.nonAlignQueryDataSet = block
    else:
        response.queryDataSet = block
    return response


def statement_handler(kind: StatementKind, *, blocks: bool = False) -> MethodHandler:
    """Return the handler of a call that executes statements of this kind."""

    def execute(caller: CallContext, req: Any) -> Awaitable[Any]:
        login = _login(caller, req.sessionId, blocks)
        accepted_kind = "any" if login.session.dialect.ts_blocks else kind
        start = partial(caller.handler.execute, login.session, req.statement, accepted_kind)
        return _execute(caller, login, req, start, accepted_kind, blocks)

    return execute


def _execute(
    caller: CallContext, login: LoginState, req: Any, start: StatementStart, kind: StatementKind, blocks: bool
) -> Awaitable[Any]:
    query_id = caller.next_query_id()
    login.session.delivery = caller.track_delivery()
    rows, timeout_ms = fetch_rows(req.fetchSize), timeout_ms_of(caller, req.timeout)
    # The default depends on the statement: REFRESH MATERIALIZED VIEW may take much longer than a query.
    requested_ms = timeout_ms if kind == "query" else max(req.timeout or 0, 0)

    async def run() -> Any:
        result = await start(fetch_rows=rows, timeout_ms=requested_ms, query_id=query_id)
        if result is None or isinstance(result, Completion):
            response = client().TSExecuteStatementResp(success_status(result), query_id)
            if result is not None:
                response.database, response.tableModel = result.database, result.tables
            return response
        pending = _first_response(caller, login, query_id, req.statementId, result, rows, blocks)
        return await (pending if kind == "query" else with_query_timeout(timeout_ms, pending))

    # Updates have the handler's own timeout: if they were cancelled here, their outcome would be unknown.
    return with_query_timeout(timeout_ms, run()) if kind == "query" else run()


async def prepare_statement(caller: CallContext, req: Any) -> Any:
    session = login_of(caller, req.sessionId).session
    count = await caller.handler.prepare(session, req.statementName, req.sql, caller.next_query_id())
    return client().TSPrepareResp(status(Status.SUCCESS), count)


async def execute_prepared(caller: CallContext, req: Any) -> Any:
    login = _login(caller, req.sessionId, blocks=True)
    data = bytes(req.parameters or b"")
    parameters = await run_by_cost(caller.workers, len(data) / INLINE_STATEMENT_CHARS_MAX, decode_parameters, data)
    start = partial(caller.handler.execute_prepared, login.session, req.statementName, parameters)
    return await _execute(caller, login, req, start, "any", blocks=True)


async def deallocate_prepared(caller: CallContext, req: Any) -> Any:
    login_of(caller, req.sessionId).session.named_statements().remove(req.statementName)
    return status(Status.SUCCESS)


def typed_query_handler(to_sql: Callable[[Any, str], str], *, blocks: bool = False) -> MethodHandler:
    """Return the handler of a 0.13+ call that is equivalent to a query."""

    async def execute(caller: CallContext, req: Any) -> Any:
        login = _login(caller, req.sessionId, blocks)
        login.session.dialect = with_exact_patterns(login.session.dialect)
        text = to_sql(req, caller.handler.properties().timestamp_precision)
        start = partial(caller.handler.execute, login.session, text, "query")
        return await _execute(caller, login, req, start, "query", blocks)

    return execute


async def raw_query(caller: CallContext, req: Any) -> Any:
    """Query the points of some paths in a time range. Unlike the other typed queries, this call exists in 0.12."""
    login = login_of(caller, req.sessionId)
    if login.session.dialect.exact_patterns:
        return await typed_query_handler(raw_sql)(caller, req)
    start = partial(caller.handler.raw_query, login.session, req.paths, req.startTime, req.endTime)
    return await _execute(caller, login, req, start, "query", blocks=False)


def fetch_handler(*, blocks: bool = False) -> MethodHandler:
    """Return the handler of a call that fetches the next rows of a result."""

    async def fetch(caller: CallContext, req: Any) -> Any:
        login = _login(caller, req.sessionId, blocks)
        cursor = login.cursors.get(req.queryId)
        if cursor is None:
            raise CallerError(Status.EXECUTE_STATEMENT_ERROR, "Has not executed query")
        caller.bind_query(req.queryId)
        timeout_ms = timeout_ms_of(caller, None if req.timeout == PYTHON_FETCH_TIMEOUT_MS else req.timeout)
        rows = fetch_rows(req.fetchSize)
        try:
            next_block = cursor.next_ts_block(rows) if blocks else cursor.next_block(rows)
            block, has_rows = await with_query_timeout(timeout_ms, next_block)
        except CallerError:
            await login.close_query(req.queryId)  # going on after a failure would silently skip rows
            raise
        if not has_rows:
            await login.close_query(req.queryId)
        response = client().TSFetchResultsResp(plain_success(), has_rows, not cursor.header.non_align)
        if blocks:
            response.queryResult = block
            response.moreData = has_rows and not cursor.ended
        elif cursor.header.non_align:
            response.nonAlignQueryDataSet = block
        else:
            response.queryDataSet = block
        return response

    return fetch


async def close_operation(caller: CallContext, req: Any) -> Any:
    login = login_of(caller, req.sessionId)
    if req.preparedStatementName and login.session.prepared is not None:
        login.session.prepared.discard(req.preparedStatementName)
    if req.queryId in login.cursors:
        await login.close_query(req.queryId)  # also without a statement id: the Go client never sends one
    if req.statementId is None:
        raise CallerError(Status.CLOSE_OPERATION_ERROR, "statement id not set by client.")
    if req.queryId is None:
        await login.close_statement(req.statementId)
    return plain_success()


async def cancel_operation(caller: CallContext, req: Any) -> Any:
    """Close a query, like `close_operation`. If it was running, the connection has cancelled it on arrival."""
    await login_of(caller, req.sessionId).close_query(req.queryId)
    return status(Status.SUCCESS)


async def execute_batch(caller: CallContext, req: Any) -> Any:
    session = login_of(caller, req.sessionId).session
    session.delivery = caller.track_delivery()
    parts = await caller.handler.execute_batch(session, req.statements)
    check(len(parts) == len(req.statements), "%d results for %d statements", len(parts), len(req.statements))
    if any(part is not None for part in parts):
        error = CallerError(Status.MULTIPLE_ERROR, "some statements failed", parts)
        caller.record_failure(session, "executeBatchStatement", error, req.statements)
        return multiple_error_status(parts, session.dialect)
    return status(Status.SUCCESS, "Execute batch statements successfully")


async def fetch_metadata(caller: CallContext, req: Any) -> Any:
    session = login_of(caller, req.sessionId).session
    response = client().TSFetchMetadataResp(status(Status.SUCCESS))
    if req.type == "METADATA_IN_JSON":
        response.metadataInJson = await caller.handler.metadata(session, "METADATA_IN_JSON", "")
    elif req.type == "COLUMN":
        response.dataType = await caller.handler.metadata(session, "COLUMN", req.columnPath or "")
    elif req.type == "ALL_COLUMNS":
        response.columnsList = list(await caller.handler.metadata(session, "ALL_COLUMNS", req.columnPath or ""))
    else:
        raise CallerError(Status.METADATA_ERROR, req.type)
    return response
