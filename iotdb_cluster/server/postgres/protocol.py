"""The simple and the extended query protocol of a session that has logged in."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from functools import partial

import pyarrow as pa

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import KIB, POSTGRES_MESSAGE_BYTES_MAX
from iotdb_cluster.common.password_masking import without_passwords
from iotdb_cluster.common.postgres.queries import PostgresColumn
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.runtime.offload import run_by_cost
from iotdb_cluster.server.postgres import commands, messages
from iotdb_cluster.server.postgres.channel import ClientChannel
from iotdb_cluster.server.postgres.copy_in import CopyStatements
from iotdb_cluster.server.postgres.errors import (
    FatalError,
    IncompleteCommit,
    PostgresError,
    SqlState,
    not_supported,
    retryable_timeouts,
)
from iotdb_cluster.server.postgres.executor import SessionExecutor
from iotdb_cluster.server.postgres.formats.rows import CopyEncoder, data_rows
from iotdb_cluster.server.postgres.interrupts import Interrupts
from iotdb_cluster.server.postgres.parameters import bind_parameters
from iotdb_cluster.server.postgres.parser import parse_commands
from iotdb_cluster.server.postgres.pipelined_inserts import PipelinedInserts
from iotdb_cluster.server.postgres.portals import CommandResult, Portal, PreparedStatement, RowStream
from iotdb_cluster.server.postgres.queries import SessionQueries
from iotdb_cluster.server.postgres.resources import SessionResources
from iotdb_cluster.server.postgres.settings import SessionSettings

ACTIVITY_CHARS_MAX = 1_023  # of a statement in pg_stat_activity
INLINE_COLUMNS, INLINE_BATCH_BYTES = 16, 8 * KIB  # larger batches are encoded on a worker thread
ENCODING_FACTOR = 3  # estimated memory for encoding a batch, relative to its size
_IDLE_STATES = {b"I": "idle", b"T": "idle in transaction", b"E": "idle in transaction (aborted)"}
_QUERY_METHOD, _PARSE_METHOD = "postgres query", "postgres parse"  # in the metrics and the audit log
_COMMIT_METHOD = "postgres commit"
_SAME_STEP = (b"PB", b"PD", b"BD", b"BE", b"DE", b"ES")  # successive messages of one statement


class QueryProtocol:
    """Serves the messages of one session in order."""

    def __init__(
        self,
        channel: ClientChannel,
        interrupts: Interrupts,
        queries: SessionQueries,
        settings: SessionSettings,
        resources: SessionResources,
    ) -> None:
        self._channel, self._interrupts, self._queries, self._settings = channel, interrupts, queries, settings
        self._resources, self._workers = resources, queries.clients.world.workers
        self._executor = SessionExecutor(queries, settings, resources, interrupts, self._warn, self._notify)
        self._copies = CopyStatements(channel, resources, self._executor.writes)
        self._pipelined = PipelinedInserts(channel, resources, self._executor)
        self._objects, self._transaction = self._executor.objects, self._executor.transaction
        self._failures = self._executor.writes.failures
        self._awaits_sync = False  # after an error, all messages up to the next Sync are skipped

    async def serve(self, on_message: Callable[[], None]) -> None:
        """Serve messages until Terminate. Raises FatalError or ConnectionError if the session ends otherwise."""
        try:
            self._ready()
            while True:
                kind, body = await self._next_message()
                if not await self._handle(kind, body):
                    return
                del body
                on_message()
                if kind + self._channel.next_kind() not in _SAME_STEP:
                    await self._resources.end_step()
        finally:
            self._executor.close()

    async def _next_message(self) -> tuple[bytes, bytes]:
        setting, state = "idle_session_timeout", SqlState.IDLE_SESSION_TIMEOUT
        if self._transaction.is_block:
            setting, state = "idle_in_transaction_session_timeout", SqlState.IDLE_TRANSACTION_TIMEOUT
        if not self._channel.is_drained:
            async with self._interrupts.step(0, state, ""):  # a client that is still reading its result is not idle
                await self._channel.drain()
        timeout_ms = 0 if self._queries.activity.state == "active" else self._settings.duration_ms(setting)
        async with self._interrupts.step(timeout_ms, state, f"{setting} has expired"):
            return await self._channel.read_message(messages.CLIENT_TYPES, POSTGRES_MESSAGE_BYTES_MAX)

    async def _handle(self, kind: bytes, body: bytes) -> bool:
        """Respond to a message, and return whether the session continues."""
        if kind == b"X":
            return False
        with self._interrupts.serving():
            if kind == b"S" or not self._awaits_sync:
                await self._respond(kind, body)
        return True

    async def _respond(self, kind: bytes, body: bytes) -> None:
        self._failures.is_writing = False
        try:
            with self._resources.messages.reserve(messages.decoded_bytes(body)):
                await self._dispatch(kind, body)
            if kind in b"QS" and self._must_write():
                await self._run_statement(_COMMIT_METHOD, self._executor.writes.commit)
        except FatalError, ConnectionError:
            raise
        except CallerError as error:
            self._fail(error)
        except Exception as error:
            text = self._queries.clients.report_unexpected(error, "serving a PostgreSQL client")
            self._fail(PostgresError(SqlState.INTERNAL_ERROR, text))
        if kind in b"QSF":
            self._ready()

    async def _dispatch(self, kind: bytes, body: bytes) -> None:
        match kind:
            case b"Q":
                await self._simple_query(body)
            case b"P":
                await self._run_statement(_PARSE_METHOD, partial(self._parse, body))
            case b"B":
                async with self._statement_step():
                    await self._bind(body)
            case b"D":
                self._describe(*messages.read_target(body))
            case b"E":
                name, limit = messages.read_execute(body)
                portal = self._objects.portal(name)
                self._report_activity(portal.statement.text)
                await self._run_statement(_QUERY_METHOD, partial(self._execute, portal, limit))
                if not name and isinstance(portal.statement.command, commands.InsertRows):
                    await self._repeat_insert(portal.statement, portal.statement.command)
            case b"C":
                is_portal, name = messages.read_target(body)
                (self._objects.close_portal if is_portal else self._objects.close_statement)(name)
                self._channel.send(messages.CLOSE_COMPLETE)
            case b"S" | b"H" if body:
                raise messages.violation("invalid message: Sync and Flush have no fields")
            case b"H":
                self._channel.flush()
            case b"F":
                raise not_supported("the FunctionCall message")

    def _must_write(self) -> bool:
        """Return whether the waiting rows must be written before the next ReadyForQuery."""
        transaction = self._transaction
        return bool(transaction.rows.counts) and not (transaction.is_block or transaction.has_failed)

    def _fail(self, error: CallerError) -> None:
        note = ""
        if isinstance(error, IncompleteCommit):
            note = error.note
            error = error.error
        self._failures.record(error)
        self._channel.send(messages.error_response(error, note=note))
        self._awaits_sync = True
        if self._transaction.is_block:
            self._transaction.fail()
        else:
            self._executor.end_transaction(commits=False)

    def _warn(self, state: SqlState, text: WarningText) -> None:
        if self._settings.get("client_min_messages") != "error":
            self._channel.send(messages.warning(state, text))

    def _notify(self, text: str) -> None:
        if self._settings.get("client_min_messages") not in ("warning", "error"):
            self._channel.send(messages.notice(text))

    def _ready(self) -> None:
        self._awaits_sync = self._executor.is_batch = False
        if not self._transaction.is_block:
            self._executor.end_transaction(commits=True)
        for name, value in self._settings.take_reports():
            self._channel.send(messages.parameter_status(name, value))
        self._report_activity(None)
        self._channel.send(messages.ready_for_query(self._transaction.status))
        self._channel.flush()

    def _report_activity(self, text: str | None) -> None:
        """Update the session's row of pg_stat_activity: it starts a statement, or becomes idle if `text` is None."""
        activity, transaction = self._queries.activity, self._transaction
        activity.application = self._settings.get("application_name")
        activity.transaction_start_ms = transaction.start_ms() if text is not None or transaction.is_block else None
        activity.state = _IDLE_STATES[transaction.status] if text is None else "active"
        activity.state_change_ms = self._queries.clients.world.clock.wall_ms()
        if text is not None:
            self._failures.begin_text(text)
            activity.query = without_passwords(text, ACTIVITY_CHARS_MAX)
            activity.query_start_ms = activity.state_change_ms

    def _statement_step(self) -> AbstractAsyncContextManager[None]:
        timeout_ms = self._settings.duration_ms("statement_timeout")
        return self._interrupts.step(timeout_ms, SqlState.CANCELED, "canceling statement due to statement timeout")

    async def _run_statement(self, method: str, work: Callable[[], Awaitable[None]]) -> None:
        """Run work that can be cancelled or time out, and that the metrics and the audit log record."""

        async def run() -> None:
            try:
                async with self._statement_step():
                    await self._channel.drain()
                    await work()
            except ConnectionError:
                raise FatalError(SqlState.SHUTDOWN, "the client has disconnected") from None

        await self._queries.clients.track_call(method, self._queries.session, run())

    async def _repeat_insert(self, statement: PreparedStatement, command: commands.InsertRows) -> None:
        """Serve the repetitions of an INSERT that have arrived. The metrics count each as a statement."""
        if not self._channel.peek().startswith(b"B"):
            return
        clients = self._queries.clients
        began_ms = clients.world.clock.monotonic_ms()
        async with self._interrupts.step(0, SqlState.CANCELED, ""):
            count = await self._pipelined.repeat(statement, command)
        if count:
            duration_ms = (clients.world.clock.monotonic_ms() - began_ms) / count
            stats = clients.call_stats.of(_QUERY_METHOD)
            for _ in range(count):
                stats.add(duration_ms)

    async def _simple_query(self, body: bytes) -> None:
        self._objects.close_statement("")
        self._objects.close_portal("")
        async with self._statement_step():
            text = await self._resources.decode(len(body), lambda: messages.read_string(body))
            self._report_activity(text)
            batch = await self._resources.decode(len(body), lambda: parse_commands(text))
        self._executor.is_batch = len(batch) > 1
        for command in batch:
            portal = self._executor.bind(PreparedStatement(command, text), (), [])
            try:
                execute = partial(self._execute, portal, None, is_simple=True, is_last=command is batch[-1])
                await self._run_statement(_QUERY_METHOD, execute)
            finally:
                portal.close()

    async def _parse(self, body: bytes) -> None:
        name, text, oids = await self._resources.decode(len(body), lambda: messages.read_parse(body))
        if not name:
            self._objects.close_statement(name)
        self._report_activity(text)
        command, *others = await self._resources.decode(len(body), lambda: parse_commands(text))
        if others:
            raise PostgresError(SqlState.SYNTAX_ERROR, "a prepared statement cannot contain several statements")
        with nullcontext() if self._settings.duration_ms("statement_timeout") else retryable_timeouts():
            self._objects.add_statement(name, await self._executor.prepare(command, text, oids))
        self._channel.send(messages.PARSE_COMPLETE)

    async def _bind(self, body: bytes) -> None:
        bind = await self._resources.decode(len(body), lambda: messages.read_bind(body))
        statement = self._objects.statement(bind.statement)
        self._failures.begin_command(statement.command)
        parameters = await self._resources.decode(len(body), lambda: bind_parameters(bind, statement.parameters))
        columns = statement.columns
        formats = [] if columns is None else messages.expand_formats(bind.result_formats, len(columns), "columns")
        self._objects.add_portal(bind.portal, self._executor.bind(statement, parameters, formats))
        self._channel.send(messages.BIND_COMPLETE)

    def _describe(self, is_portal: bool, name: str) -> None:
        portal = self._objects.portal(name) if is_portal else None
        statement = self._objects.statement(name) if portal is None else portal.statement
        if statement.columns is not None:
            self._executor.check_allowed(statement.command)
        if portal is None:
            self._channel.send(messages.parameter_description([kind.oid for kind in statement.parameters]))
        if statement.columns is None:
            self._channel.send(messages.NO_DATA)
        else:
            self._channel.send(messages.row_description(statement.columns, _formats(portal, statement.columns)))

    async def _execute(
        self, portal: Portal, limit: int | None, *, is_simple: bool = False, is_last: bool = False
    ) -> None:
        """Run a portal. The last statement of a Query message completes only after its transaction is written."""
        command, send = portal.statement.command, self._channel.send
        self._failures.begin_command(command)
        if isinstance(command, commands.EmptyCommand):
            send(messages.EMPTY_QUERY)
            return
        if self._executor.is_batch:
            await self._resources.end_step()
        if isinstance(command, commands.CopyIn) and portal.result is None:
            self._executor.check_allowed(command)
            self._transaction.has_queried = True
            result = portal.result = CommandResult(f"COPY {await self._copies.execute(command, portal.environment)}")
        else:
            result = await self._executor.start(portal, limit)
        rows, count = result.rows, 0
        if rows is not None and isinstance(command, commands.CopyOut):
            encoder = CopyEncoder(rows.columns, command.options, self._settings.zone)
            send(encoder.start())
            count = await rows.consume(None, partial(self._send_batch, rows, encoder.rows))
            send(encoder.finish())
        elif rows is not None:
            formats = _formats(portal, rows.columns)
            if is_simple:
                formats = [result.cursor is not None and result.cursor.is_binary_cursor] * len(formats)
                send(messages.row_description(rows.columns, formats))
            encode = partial(data_rows, rows.columns, formats, self._settings.zone)
            wanted = min((bound for bound in (limit, result.rows_left) if bound is not None), default=None)
            count = await rows.consume(wanted, partial(self._send_batch, rows, encode))
            if result.rows_left is not None:
                result.rows_left -= count
            if count == limit:
                send(messages.PORTAL_SUSPENDED)
                return
        if is_last and self._must_write():
            await self._executor.writes.commit()
        has_count = result.tag in ("SELECT", "FETCH", "COPY")
        send(messages.command_complete(f"{result.tag} {count}" if has_count else result.tag))

    async def _send_batch(
        self, rows: RowStream, encode: Callable[[pa.RecordBatch], bytes | memoryview], batch: pa.RecordBatch
    ) -> None:
        if (size := batch.get_total_buffer_size()) > INLINE_BATCH_BYTES:  # quick, but too large for a slice
            size = batch.nbytes
        with rows.processing(ENCODING_FACTOR * size):
            cost = max(batch.num_columns / INLINE_COLUMNS, size / INLINE_BATCH_BYTES)
            self._channel.send(await run_by_cost(self._workers, cost, encode, batch))
        await self._channel.drain(writes_ahead=True)  # the query is idle meanwhile, so the node can reclaim its memory


def _formats(portal: Portal | None, columns: Sequence[PostgresColumn]) -> list[bool]:
    return messages.expand_formats([] if portal is None else portal.formats, len(columns), "columns")
