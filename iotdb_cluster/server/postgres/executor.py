"""Describes and executes the statements of one session."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence

import pyarrow as pa

from iotdb_cluster.common.errors import InvariantViolation
from iotdb_cluster.common.postgres_queries import BoundParameter, PostgresColumn, PostgresSession
from iotdb_cluster.common.postgres_types import TYPES_BY_NAME, TYPES_BY_OID, PostgresType
from iotdb_cluster.runtime.offload import UNBOUNDED_COST, run_by_cost
from iotdb_cluster.server.postgres import commands
from iotdb_cluster.server.postgres.commands import SessionCommand
from iotdb_cluster.server.postgres.errors import PostgresError, SqlState, not_supported
from iotdb_cluster.server.postgres.formats.buffers import STRING, string_array
from iotdb_cluster.server.postgres.formats.text import text_values
from iotdb_cluster.server.postgres.memory import SessionMemory
from iotdb_cluster.server.postgres.parser import SESSION_FUNCTIONS, read_only_error
from iotdb_cluster.server.postgres.portals import (
    CommandResult,
    Portal,
    PreparedStatement,
    QueryRowStream,
    RowStream,
    SessionObjects,
)
from iotdb_cluster.server.postgres.queries import QueryEnvironment, SessionQueries
from iotdb_cluster.server.postgres.settings import TRANSACTION_MODES, SessionSettings, display_name, parse_boolean
from iotdb_cluster.server.postgres.transactions import TransactionState

BATCH_ROWS_MIN, BATCH_ROWS_MAX = 1_000, 32_768
_TEXT = TYPES_BY_NAME["text"]
_ALLOWED_AFTER_FAILURE = (commands.EndTransaction, commands.RollbackToSavepoint, commands.EmptyCommand)


class SessionExecutor:
    """The state of a session, and the statements that use it. `warn` sends a warning to the client."""

    def __init__(
        self,
        queries: SessionQueries,
        settings: SessionSettings,
        memory: SessionMemory,
        warn: Callable[[SqlState, str], None],
    ) -> None:
        self._queries, self._settings, self._memory, self._warn = queries, settings, memory, warn
        self._workers = queries.clients.world.workers
        self.objects = SessionObjects(memory)
        self.transaction = TransactionState(settings, memory, queries.clients.world.clock.wall_ms)
        self.is_batch = False  # true during a Query message with several statements, which form a block

    def close(self) -> None:
        self.objects.close_portals()
        self._memory.close()

    def check_allowed(self, command: SessionCommand) -> None:
        if self.transaction.has_failed and not isinstance(command, _ALLOWED_AFTER_FAILURE):
            raise PostgresError(SqlState.FAILED_TRANSACTION, "current transaction is aborted: run ROLLBACK")

    def end_transaction(self, *, commits: bool) -> None:
        rolled_back = self.transaction.end(commits=commits)
        self.objects.close_portals(lambda portal: not portal.is_held or portal.scope >= rolled_back)

    def _environment(self) -> QueryEnvironment:
        login, settings = self._queries.session, self._settings
        session = PostgresSession(
            login.database or "", login.user, self._queries.pid, settings.state.current, self.transaction.start_ms()
        )
        return QueryEnvironment(session, settings.zone, settings.duration_ms("statement_timeout"))

    def bind(self, statement: PreparedStatement, parameters: Sequence[BoundParameter], formats: list[bool]) -> Portal:
        self.check_allowed(statement.command)
        return Portal(statement, parameters, formats, self._environment(), self.transaction.scope)

    # --- describing ---------------------------------------------------------------------------------------------------

    async def prepare(self, command: SessionCommand, text_chars: int, oids: Sequence[int]) -> PreparedStatement:
        """Determine the types of a statement's parameters and columns without running it."""
        self.check_allowed(command)
        match command:
            case commands.RunQuery(text) | commands.DeclareCursor(query=commands.RunQuery(text)):
                parameters, columns = await self._queries.describe(text, self._environment(), oids)
                is_query = isinstance(command, commands.RunQuery)
                return PreparedStatement(command, text_chars, parameters, columns if is_query else None)
            case commands.RefusedWrite(verb):
                raise read_only_error(verb)
        return PreparedStatement(command, text_chars, _parameter_types(command, oids), self._columns(command))

    def _columns(self, command: SessionCommand) -> Sequence[PostgresColumn] | None:
        match command:
            case commands.ShowSetting(name):
                titles = ("name", "setting", "description") if name is None else (display_name(name),)
                return [PostgresColumn(title, _TEXT) for title in titles]
            case commands.CallFunctions(calls):
                return [PostgresColumn(alias, TYPES_BY_NAME[SESSION_FUNCTIONS[name][1]]) for name, _, alias in calls]
            case commands.FetchRows(name, returns_rows=True):
                return self.objects.portal(name).statement.columns
            case commands.ExecutePrepared(name):
                return self.objects.statement(name).columns
        return None

    # --- running ------------------------------------------------------------------------------------------------------

    async def start(self, portal: Portal, limit: int | None) -> CommandResult:
        """Run a portal up to its first rows, unless it has started. `limit` is the size of the client's first page."""
        self.check_allowed(portal.statement.command)
        if portal.result is None:
            portal.result = await self._run(portal, min(max(limit or BATCH_ROWS_MAX, BATCH_ROWS_MIN), BATCH_ROWS_MAX))
        elif portal.statement.columns is None:
            raise PostgresError(SqlState.WRONG_STATE, "the portal has already been executed")
        described, rows = portal.statement.columns, portal.result.rows
        if described is not None and rows is not None and list(described) != list(rows.columns):
            portal.close()
            reason = "cached plan must not change result type"  # drivers match this text or the routine
            raise PostgresError(SqlState.NOT_SUPPORTED, reason, routine="RevalidateCachedQuery")
        return portal.result

    async def _run(self, portal: Portal, batch_rows: int) -> CommandResult:
        match command := portal.statement.command:
            case commands.RunQuery(text, is_explain):
                return CommandResult("EXPLAIN" if is_explain else "SELECT", await self._open(text, portal, batch_rows))
            case commands.CopyOut(query):
                return CommandResult("COPY", await self._open(query.text, portal, BATCH_ROWS_MAX))
            case commands.FetchRows():
                return await self._fetch(command)
            case commands.ExecutePrepared():
                return await self.start(await self._bind_arguments(command, portal), batch_rows)
            case commands.ShowSetting(name):
                return CommandResult("SHOW", self._rows(command, self._show(name)))
            case commands.CallFunctions(calls, needs_session):
                values = [await self._call(call, portal.parameters) for call in calls]
                if needs_session and values == [str(False)]:
                    return CommandResult("SELECT", RowStream(self._columns(command) or ()))
                arrays = [pa.nulls(1, STRING) if value is None else string_array([value]) for value in values]
                return CommandResult("SELECT", self._rows(command, arrays))
            case commands.DeclareCursor():
                await self._declare(command, portal)
                return CommandResult("DECLARE CURSOR")
            case commands.PrepareQuery():
                await self._prepare_by_name(command)
                return CommandResult("PREPARE")
            case commands.ChangeSettings(changes, is_local, tag):
                if is_local and not (self.transaction.is_block or self.is_batch):
                    self._warn(SqlState.NO_TRANSACTION, "this SET has no effect outside a transaction block")
                await self._assign(changes, is_local=is_local)
                return CommandResult(tag)
            case commands.BeginTransaction(modes, tag):
                if self.transaction.is_block:
                    self._warn(SqlState.ACTIVE_TRANSACTION, "there is already a transaction in progress")
                self.transaction.begin()
                await self._assign(modes, is_local=True)
                return CommandResult(tag)
        return CommandResult(self._apply(command))

    def _apply(self, command: SessionCommand) -> str:
        """Execute a statement that never waits, and return its command tag."""
        objects, transaction = self.objects, self.transaction
        match command:
            case commands.EndTransaction():
                return self._end_block(command)
            case commands.CreateSavepoint(name):
                transaction.save(name)
                return "SAVEPOINT"
            case commands.ReleaseSavepoint(name):
                transaction.release(name)
                return "RELEASE"
            case commands.RollbackToSavepoint(name):
                scope = transaction.roll_back_to(name)
                objects.close_portals(lambda portal: portal.scope >= scope)
                return "ROLLBACK"
            case commands.CloseCursors(str(name)):
                objects.portal(name)
                objects.close_portal(name)
                return "CLOSE CURSOR"
            case commands.CloseCursors():
                objects.close_portals()
                return "CLOSE CURSOR ALL"
            case commands.Deallocate(str(name)):
                objects.statement(name)
                objects.close_statement(name)
                return "DEALLOCATE"
            case commands.Deallocate():
                objects.close_named_statements()
                return "DEALLOCATE ALL"
            case commands.ResetSettings():
                self._settings.reset_all()
                return "RESET"
            case commands.DiscardSession():
                if transaction.is_block or self.is_batch:
                    raise PostgresError(SqlState.ACTIVE_TRANSACTION, "DISCARD ALL cannot run in a transaction block")
                objects.close_portals()
                objects.close_named_statements()
                self._settings.reset_all()
                self.end_transaction(commits=True)
                return "DISCARD ALL"
            case commands.NoEffect(tag):
                return tag
            case commands.RefusedWrite(verb):
                raise read_only_error(verb)
        raise InvariantViolation(f"no handler for {type(command).__name__}")

    def _end_block(self, command: commands.EndTransaction) -> str:
        if command.chains:
            self.transaction.require_block("AND CHAIN")
        elif not self.transaction.is_block:
            self._warn(SqlState.NO_TRANSACTION, "there is no transaction in progress")
        commits = command.commits and not self.transaction.has_failed
        modes = {name: self._settings.get(name) for name in TRANSACTION_MODES}
        self.end_transaction(commits=commits)
        if command.chains:
            self.transaction.begin()
            for name, value in modes.items():
                self._settings.assign(name, value, is_local=True)
        return "COMMIT" if commits else "ROLLBACK"

    async def _open(self, text: str, portal: Portal, batch_rows: int) -> RowStream:
        result = await self._queries.execute(text, portal.environment, portal.parameters, batch_rows)
        return QueryRowStream(result, self._queries.close, self._memory)

    def _rows(self, command: SessionCommand, strings: Sequence[pa.Array]) -> RowStream:
        columns = self._columns(command) or ()
        arrays = [
            array if column.type is _TEXT else array.cast(pa.bool_())
            for column, array in zip(columns, strings, strict=True)
        ]
        return RowStream(columns, pa.RecordBatch.from_arrays(arrays, [column.name for column in columns]))

    # --- settings and functions ---------------------------------------------------------------------------------------

    def _show(self, name: str | None) -> list[pa.Array]:
        if name is not None:
            return [string_array([self._settings.get(name)])]
        rows = [(display_name(key), value, "") for key, value in sorted(self._settings.state.current.items())]
        return [string_array(cells) for cells in zip(*rows, strict=True)]

    async def _assign(self, changes: Mapping[str, str | None], *, is_local: bool) -> None:
        for name, text in changes.items():
            cost = UNBOUNDED_COST if name == "timezone" else 0
            value = await run_by_cost(self._workers, cost, self._settings.validate, name, text)
            self._settings.assign(name, value, is_local=is_local)
            if name.endswith("transaction_isolation") and not value.startswith("read "):
                self._warn(SqlState.WARNING, "transactions have no snapshot here: each query sees the latest writes")

    async def _call(self, call: commands.SessionCall, parameters: Sequence[BoundParameter]) -> str | None:
        """Evaluate one of `SESSION_FUNCTIONS`, and return its result as text."""
        for number in call.arguments:
            if isinstance(number, int) and number > len(parameters):
                raise PostgresError(SqlState.UNKNOWN_PARAMETER, f"there is no parameter ${number}")
        first, *rest = [parameters[item - 1].value if isinstance(item, int) else item for item in call.arguments]
        if call.function == "set_config":
            try:
                is_local = parse_boolean(rest[1] or "off") == "on"
            except ValueError:
                raise PostgresError(SqlState.INVALID_VALUE, "the third argument of set_config is not Boolean") from None
            await self._assign({(first or "").lower(): rest[0]}, is_local=is_local)
        if first is None:
            return None
        if call.function in ("set_config", "current_setting"):
            return self._settings.get(first.lower())
        if not re.fullmatch("-?[0-9]{1,10}", first):
            raise PostgresError(SqlState.INVALID_VALUE, f"the argument of {call.function} is not a process id")
        return str(await self._queries.signal(int(first), terminates=call.function == "pg_terminate_backend"))

    # --- cursors and PREPARE ------------------------------------------------------------------------------------------

    async def _declare(self, command: commands.DeclareCursor, portal: Portal) -> None:
        if not (command.is_held or self.is_batch):
            self.transaction.require_block("DECLARE CURSOR")
        oids = [parameter.oid for parameter in portal.parameters]
        statement = await self.prepare(command.query, len(command.query.text), oids)
        cursor = self.bind(statement, portal.parameters, [])
        cursor.is_held, cursor.is_binary_cursor = command.is_held, command.is_binary
        self.objects.add_portal(command.name, cursor)

    async def _fetch(self, command: commands.FetchRows) -> CommandResult:
        cursor, count = self.objects.portal(command.name), command.count
        is_query = isinstance(cursor.statement.command, commands.RunQuery)
        rows = (await self.start(cursor, count)).rows if is_query else None
        if rows is None:
            raise not_supported("FETCH from a portal that is not a query")
        is_on_row = rows.position > 0 and not rows.at_end
        if command.direction == "absolute" and count is not None:
            count -= rows.position
            is_on_row = rows.position > 0
        if command.direction == "backward" or (count or 0) < 0 or (count == 0 and is_on_row and command.returns_rows):
            raise PostgresError(SqlState.WRONG_STATE, "a cursor can only move forward: declare it again")
        if command.direction != "forward" and count:
            await rows.consume(count - 1, None)
            count = 1
        if command.returns_rows:
            return CommandResult("FETCH", rows, cursor, count)
        return CommandResult(f"MOVE {int(is_on_row) if count == 0 else await rows.consume(count, None)}")

    async def _prepare_by_name(self, command: commands.PrepareQuery) -> None:
        oids = []
        if command.types:  # the translator resolves the names of types
            text = "SELECT " + ", ".join(f"CAST(NULL AS {name})" for name in command.types)
            oids = [column.type.oid for column in (await self._queries.describe(text, self._environment())).columns]
        self.objects.add_statement(command.name, await self.prepare(command.query, len(command.query.text), oids))

    async def _bind_arguments(self, command: commands.ExecutePrepared, portal: Portal) -> Portal:
        """Evaluate the arguments of EXECUTE with a query, and bind the prepared statement to their values."""
        statement = self.objects.statement(command.name)
        types, values = statement.parameters, list[str | None]()
        if not isinstance(statement.command, commands.RunQuery):
            raise not_supported("EXECUTE of a statement that is not a query")
        if len(command.arguments) != len(types):
            reason = f'prepared statement "{command.name}" needs {len(types)} arguments, not {len(command.arguments)}'
            raise PostgresError(SqlState.SYNTAX_ERROR, reason)

        async def collect(batch: pa.RecordBatch) -> None:
            texts = (text_values(array, portal.environment.zone)[0].as_py() for array in batch.columns)
            await run_by_cost(self._workers, UNBOUNDED_COST, values.extend, texts)

        if types:
            casts = (f"CAST({text} AS {kind.sql_name})" for text, kind in zip(command.arguments, types, strict=True))
            rows = await self._open(f"SELECT {', '.join(casts)}", portal, BATCH_ROWS_MIN)
            count = await rows.consume(2, collect)
            rows.close()
            if count != 1:
                raise not_supported("a set-returning function in the arguments of EXECUTE")
        parameters = [BoundParameter(kind.oid, value) for kind, value in zip(types, values, strict=True)]
        return self.bind(statement, parameters, [])


def _parameter_types(command: SessionCommand, oids: Sequence[int]) -> list[PostgresType]:
    """Return the parameter types of a statement that the translator does not see."""
    types: dict[int, PostgresType] = {}
    for call in command.calls if isinstance(command, commands.CallFunctions) else ():
        arguments = zip(call.arguments, SESSION_FUNCTIONS[call.function][0], strict=True)
        types |= {number: TYPES_BY_NAME[name] for number, name in arguments if isinstance(number, int)}
    types |= {number: TYPES_BY_OID[oid] for number, oid in enumerate(oids, 1) if oid in TYPES_BY_OID}
    return [types.get(number, _TEXT) for number in range(1, max([len(oids), *types]) + 1)]
