"""Describes and executes the statements of one session."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from itertools import product

import pyarrow as pa

from iotdb_cluster.common.errors import UnhandledStatement
from iotdb_cluster.common.postgres.queries import BoundParameter, PostgresColumn, PostgresSession, ViewRow
from iotdb_cluster.common.postgres.types import TYPES_BY_NAME, TYPES_BY_OID, PostgresType
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.runtime.offload import UNBOUNDED_COST, run_by_cost
from iotdb_cluster.runtime.turns import paced
from iotdb_cluster.server.postgres import commands, session_views
from iotdb_cluster.server.postgres.commands import SessionCommand
from iotdb_cluster.server.postgres.errors import PostgresError, SqlState, not_supported
from iotdb_cluster.server.postgres.formats.buffers import STRING, string_array
from iotdb_cluster.server.postgres.formats.text import text_values
from iotdb_cluster.server.postgres.inserts import InsertStatements
from iotdb_cluster.server.postgres.interrupts import Interrupts
from iotdb_cluster.server.postgres.parser import refusal_of
from iotdb_cluster.server.postgres.portals import (
    CommandResult,
    Portal,
    PreparedStatement,
    QueryRowStream,
    RowStream,
    SessionObjects,
)
from iotdb_cluster.server.postgres.queries import QueryEnvironment, SessionQueries
from iotdb_cluster.server.postgres.resources import SessionResources
from iotdb_cluster.server.postgres.session_calls import SESSION_FUNCTIONS
from iotdb_cluster.server.postgres.settings import TRANSACTION_MODES, SessionSettings, display_name, parse_boolean
from iotdb_cluster.server.postgres.transactions import TransactionState
from iotdb_cluster.server.postgres.writes import SessionWrites

BATCH_ROWS_MIN, BATCH_ROWS_MAX = 1_000, 32_768
CALL_ROWS_MAX = 10_000  # of a query that calls a function with an effect
CALL_BYTES = 512  # estimated memory of the result of one such call
SURROUNDING_CHARS_MAX = 1_024  # see `_kept_text`
_TEXT = TYPES_BY_NAME["text"]
_READ_COMMITTED = WarningText("the isolation level is READ COMMITTED, because transactions have no snapshot here")
_ALLOWED_AFTER_FAILURE = (commands.EndTransaction, commands.RollbackToSavepoint, commands.EmptyCommand)


class SessionExecutor:
    """The state of a session, and the statements that use it. `warn` and `notify` send messages to the client."""

    def __init__(
        self,
        queries: SessionQueries,
        settings: SessionSettings,
        resources: SessionResources,
        interrupts: Interrupts,
        warn: Callable[[SqlState, WarningText], None],
        notify: Callable[[str], None],
    ) -> None:
        self._queries, self._settings, self._resources, self._warn = queries, settings, resources, warn
        self._workers, self._now_ms = queries.clients.world.workers, queries.clients.world.clock.wall_ms
        self.objects = SessionObjects(resources.objects)
        spool = queries.coordinator.bulk_writer.create_spool(resources.rows)
        self.transaction = TransactionState(settings, resources.objects, spool, self._now_ms)
        self.writes = SessionWrites(queries, settings, self.transaction, interrupts, warn, notify)
        self._inserts = InsertStatements(queries, self.writes, resources.messages, self._open)
        self.is_batch = False  # true during a Query message with several statements, which form a block

    def close(self) -> None:
        self.objects.close_portals()
        self._resources.objects.close()
        self.transaction.rows.clear()
        self._resources.rows.close()

    def check_allowed(self, command: SessionCommand) -> None:
        if self.transaction.has_failed and not isinstance(command, _ALLOWED_AFTER_FAILURE):
            raise PostgresError(SqlState.FAILED_TRANSACTION, "current transaction is aborted: run ROLLBACK")

    def end_transaction(self, *, commits: bool) -> None:
        rolled_back = self.transaction.end(commits=commits)
        self.objects.close_portals(lambda portal: not portal.is_held or portal.scope >= rolled_back)

    def _environment(self, *, is_preparing: bool = False) -> QueryEnvironment:
        login, settings = self._queries.activity, self._settings
        session = PostgresSession(
            login.database,
            login.user,
            login.pid,
            settings.state.current,
            self.transaction.start_ms(),
            server_start_ms=self._queries.server_start_ms,
            is_preparing=is_preparing,
        )
        return QueryEnvironment(session, settings.zone, settings.duration_ms("statement_timeout"))

    def bind(self, statement: PreparedStatement, parameters: Sequence[BoundParameter], formats: list[bool]) -> Portal:
        self.check_allowed(statement.command)
        return Portal(statement, parameters, formats, self._environment(), self.transaction.scope, self._now_ms())

    # --- describing ---------------------------------------------------------------------------------------------------

    async def prepare(self, command: SessionCommand, text: str, oids: Sequence[int]) -> PreparedStatement:
        """Determine the types of a statement's parameters and columns without running it."""
        self.check_allowed(command)
        columns: Sequence[PostgresColumn] | None
        match command:
            case commands.RunQuery():
                environment = self._environment(is_preparing=True)
                parameters, columns = await self._queries.describe(command, environment, oids)
            case commands.DeclareCursor(query=query):
                parameters, _ = await self._queries.describe(query, self._environment(), oids)
                columns = None
            case commands.CallFunctions(calls, commands.RunQuery() as source):
                parameters, columns = await self._queries.describe(source, self._environment(), oids)
                columns = _call_columns(calls, columns)
            case commands.InsertRows():
                parameters = await self._inserts.describe(command, self._environment(), oids)
                columns = None
            case commands.RefusedWrite(verb):
                raise refusal_of(verb, self._queries.activity.database)
            case _:
                parameters, columns = _parameter_types(command, oids), self._columns(command)
        return PreparedStatement(command, text, parameters, columns, self._now_ms())

    def _columns(self, command: SessionCommand) -> Sequence[PostgresColumn] | None:
        match command:
            case commands.ShowSetting(name):
                titles = ("name", "setting", "description") if name is None else (display_name(name),)
                return [PostgresColumn(title, _TEXT) for title in titles]
            case commands.CallFunctions(calls):
                return _call_columns(calls, ())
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
            batch_rows = min(max(limit or BATCH_ROWS_MAX, BATCH_ROWS_MIN), BATCH_ROWS_MAX)
            portal.result = await self._run(portal.statement.command, portal, batch_rows)
        elif portal.statement.columns is None:
            raise PostgresError(SqlState.WRONG_STATE, "the portal has already been executed")
        described, rows = portal.statement.columns, portal.result.rows
        if described is not None and rows is not None and list(described) != list(rows.columns):
            portal.close()
            reason = "cached plan must not change result type"  # drivers match this text or the routine
            raise PostgresError(SqlState.NOT_SUPPORTED, reason, routine="RevalidateCachedQuery")
        return portal.result

    async def _run(self, command: SessionCommand, portal: Portal, batch_rows: int) -> CommandResult:
        match command:
            case commands.RunQuery(is_explain=is_explain):
                return CommandResult(
                    "EXPLAIN" if is_explain else "SELECT", await self._open(command, portal, batch_rows)
                )
            case commands.CopyOut(query):
                return CommandResult("COPY", (await self._run(query, portal, BATCH_ROWS_MAX)).rows)
            case commands.InsertRows():
                self.transaction.has_queried = True
                return CommandResult(f"INSERT 0 {await self._inserts.execute(command, portal)}")
            case commands.EndTransaction():
                return CommandResult(await self._end_block(command))
            case commands.FetchRows():
                return await self._fetch(command)
            case commands.ExecutePrepared():
                return await self.start(await self._bind_arguments(command, portal), batch_rows)
            case commands.ShowSetting(name):
                return CommandResult("SHOW", self._rows(self._columns(command) or (), self._show(name)))
            case commands.CallFunctions(calls, commands.RunQuery() as source):
                return CommandResult("SELECT", await self._call_for_each_row(calls, source, portal))
            case commands.CallFunctions(calls):
                arrays = [await self._call(call.function, _arguments(call, portal), portal) for call in calls.values()]
                return CommandResult("SELECT", self._rows(_call_columns(calls, ()), arrays))
            case commands.DeclareCursor():
                await self._declare(command, portal)
                return CommandResult("DECLARE CURSOR")
            case commands.PrepareQuery():
                await self._prepare_by_name(command, _kept_text(command.text, portal))
                return CommandResult("PREPARE")
            case commands.ChangeSettings(changes, is_local, tag):
                if is_local and not (self.transaction.is_block or self.is_batch):
                    self._warn(
                        SqlState.NO_TRANSACTION, WarningText("this SET has no effect outside a transaction block")
                    )
                await self._assign(changes, is_local=is_local)
                return CommandResult(tag)
            case commands.BeginTransaction(modes, tag):
                if self.transaction.is_block:
                    self._warn(SqlState.ACTIVE_TRANSACTION, WarningText("there is already a transaction in progress"))
                self.transaction.begin()
                await self._assign(modes, is_local=True)
                return CommandResult(tag)
        return CommandResult(self._apply(command))

    def _apply(self, command: SessionCommand) -> str:
        """Execute a statement that never waits, and return its command tag."""
        objects, transaction = self.objects, self.transaction
        match command:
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
                if transaction.is_block or self.is_batch or transaction.rows.counts:
                    raise PostgresError(SqlState.ACTIVE_TRANSACTION, "DISCARD ALL cannot run in a transaction block")
                objects.close_portals()
                objects.close_named_statements()
                self._settings.reset_all()
                self.end_transaction(commits=True)
                return "DISCARD ALL"
            case commands.NoEffect(tag):
                return tag
            case commands.RefusedWrite(verb):
                raise refusal_of(verb, self._queries.activity.database)
        raise UnhandledStatement(type(command).__name__)

    async def _end_block(self, command: commands.EndTransaction) -> str:
        if command.chains:
            self.transaction.require_block("AND CHAIN")
        elif not self.transaction.is_block:
            self._warn(SqlState.NO_TRANSACTION, WarningText("there is no transaction in progress"))
        commits = command.commits and not self.transaction.has_failed
        modes = {name: self._settings.get(name) for name in TRANSACTION_MODES}
        if commits:
            self.transaction.is_block = False  # a COMMIT that fails also ends the block
            await self.writes.commit()
        self.end_transaction(commits=commits)
        if command.chains:
            self.transaction.begin()
            for name, value in modes.items():
                self._settings.assign(name, value, is_local=True)
        return "COMMIT" if commits else "ROLLBACK"

    async def _open(self, query: commands.RunQuery, portal: Portal, batch_rows: int) -> RowStream:
        views = {name: await self._view_rows(name) for name in query.views} if query.views else {}
        self.transaction.has_queried = True
        environment, waiting_tables = portal.environment, self.transaction.rows.counts
        if views or waiting_tables:
            session = environment.session._replace(views=views, waiting_tables=frozenset(waiting_tables))
            environment = environment._replace(session=session)
        with self._resources.messages.reserve(session_views.ROW_BYTES * sum(map(len, views.values()))):
            result = await self._queries.execute(query, environment, portal.parameters, batch_rows)
        views.clear()  # the query has copied them into its own budget
        for warning in result.warnings:
            self._warn(SqlState.WARNING, warning)
        return QueryRowStream(result, self._queries.close, self._resources.objects)

    def _rows(self, columns: Sequence[PostgresColumn], arrays: Sequence[pa.Array]) -> RowStream:
        batch = pa.RecordBatch.from_arrays(arrays, [column.name for column in columns])
        return RowStream(columns, self._resources.objects, batch)

    async def _view_rows(self, name: str) -> list[ViewRow]:
        """Return the rows of one of `SESSION_VIEWS`."""
        async with self._resources.listing_permit():
            if name == "pg_prepared_statements":
                rows = session_views.statement_rows(self.objects)
            elif name == "pg_cursors":
                rows = session_views.cursor_rows(self.objects)
            else:
                backends = await self._queries.coordinator.backends.visible_to(self._queries.session.user)
                rows = session_views.BACKEND_VIEWS[name](backends)
            return [row async for row in paced(rows)]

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
            self.transaction.check_change(name, value)
            self._settings.assign(name, value, is_local=is_local)
            if name.endswith("transaction_isolation") and (text or "").lower() == "repeatable read":
                self._warn(SqlState.WARNING, _READ_COMMITTED)

    async def _call_for_each_row(
        self, calls: Mapping[int, commands.SessionCall], source: commands.RunQuery, portal: Portal
    ) -> RowStream:
        """Run the source of `CallFunctions` to its end, and then replace its arrays of arguments by the results."""
        batches: list[pa.RecordBatch] = []
        # A later row could depend on the setting.
        rows_max = 1 if any(call.function == "set_config" for call in calls.values()) else CALL_ROWS_MAX

        async def collect(batch: pa.RecordBatch) -> None:
            if batches or len(batch) > rows_max:
                raise not_supported(f"calling this function in a result of more than {rows_max} rows or 4 MiB")
            batches.append(batch)

        rows = await self._open(source, portal, rows_max + 1)
        columns = _call_columns(calls, rows.columns)
        if not await rows.consume(None, collect):
            return RowStream(columns, self._resources.objects)
        (batch,), results = batches, {index: list[pa.Array]() for index in calls}
        with self._resources.messages.reserve(batch.nbytes + CALL_BYTES * len(batch) * len(calls)):
            for row, (index, call) in product(range(len(batch)), calls.items()):
                results[index].append(await self._call(call.function, batch[index][row].as_py(), portal))
                await self._resources.end_step()
        arrays = [pa.concat_arrays(results[index]) if index in calls else batch[index] for index in range(len(columns))]
        return self._rows(columns, arrays)

    async def _call(self, function: str, arguments: Sequence[str | None], portal: Portal) -> pa.Array:
        """Evaluate one of `SESSION_FUNCTIONS`, and return its result as an array of one value."""
        text = await self._evaluate(function, arguments, portal)
        array = pa.nulls(1, STRING) if text is None else string_array([text])
        return array.cast(pa.bool_()) if SESSION_FUNCTIONS[function][1] == "bool" else array

    async def _evaluate(self, function: str, arguments: Sequence[str | None], portal: Portal) -> str | None:
        first, *rest = arguments
        if function == "set_config":
            try:
                is_local = parse_boolean(rest[1] or "off") == "on"
            except ValueError:
                raise PostgresError(SqlState.INVALID_VALUE, "the third argument of set_config is not Boolean") from None
            await self._assign({(first or "").lower(): rest[0]}, is_local=is_local)
        if first is None:
            return None
        if function in ("set_config", "current_setting"):
            return self._settings.get(first.lower())
        if function == "pg_sleep":
            await self._queries.sleep(_seconds(first), portal.environment)
            return ""
        if not re.fullmatch("-?[0-9]{1,10}", first):
            raise PostgresError(SqlState.INVALID_VALUE, f"the argument of {function} is not a process id")
        exists = await self._queries.signal(function, int(first))
        if not exists:
            self._warn(SqlState.WARNING, WarningText(f"no session has the process id {first}"))
        return str(exists)

    # --- cursors and PREPARE ------------------------------------------------------------------------------------------

    async def _declare(self, command: commands.DeclareCursor, portal: Portal) -> None:
        if not (command.is_held or self.is_batch):
            self.transaction.require_block("DECLARE CURSOR")
        oids = [parameter.oid for parameter in portal.parameters]
        parameters, columns = await self._queries.describe(command.query, self._environment(), oids)
        text = _kept_text(command.query.text, portal)
        statement = PreparedStatement(command.query, text, parameters, columns, self._now_ms())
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

    async def _prepare_by_name(self, command: commands.PrepareQuery, text: str) -> None:
        oids = []
        if command.types:  # the translator resolves the names of types
            casts = commands.RunQuery("SELECT " + ", ".join(f"CAST(NULL AS {name})" for name in command.types))
            oids = [column.type.oid for column in (await self._queries.describe(casts, self._environment())).columns]
        statement = await self.prepare(command.statement, text, oids)
        self.objects.add_statement(command.name, replace(statement, is_from_sql=True))

    async def _bind_arguments(self, command: commands.ExecutePrepared, portal: Portal) -> Portal:
        """Evaluate the arguments of EXECUTE with a query, and bind the prepared statement to their values."""
        statement = self.objects.statement(command.name)
        types, values = statement.parameters, list[str | None]()
        if not isinstance(statement.command, commands.RunQuery | commands.InsertRows):
            raise not_supported("EXECUTE of a statement that is neither a query nor INSERT")
        if len(command.arguments) != len(types):
            reason = f'prepared statement "{command.name}" needs {len(types)} arguments, not {len(command.arguments)}'
            raise PostgresError(SqlState.SYNTAX_ERROR, reason)

        async def collect(batch: pa.RecordBatch) -> None:
            texts = (text_values(array, portal.environment.zone)[0].as_py() for array in batch.columns)
            await run_by_cost(self._workers, UNBOUNDED_COST, values.extend, texts)

        if types:
            casts = (f"CAST({text} AS {kind.sql_name})" for text, kind in zip(command.arguments, types, strict=True))
            rows = await self._open(commands.RunQuery(f"SELECT {', '.join(casts)}"), portal, BATCH_ROWS_MIN)
            count = await rows.consume(2, collect)
            rows.close()
            if count != 1:
                raise not_supported("a set-returning function in the arguments of EXECUTE")
        parameters = [BoundParameter(kind.oid, value) for kind, value in zip(types, values, strict=True)]
        return self.bind(statement, parameters, [])


def _kept_text(statement: str, portal: Portal) -> str:
    """Return the text to show for PREPARE or DECLARE: the whole message, or only the statement in a long script."""
    message = portal.statement.text
    return message if len(message) <= len(statement) + SURROUNDING_CHARS_MAX else statement


def _call_columns(calls: Mapping[int, commands.SessionCall], source: Sequence[PostgresColumn]) -> list[PostgresColumn]:
    """Return the columns of `CallFunctions`, given those of its source."""
    columns = dict(enumerate(source))
    for index, call in calls.items():
        columns[index] = PostgresColumn(call.alias, TYPES_BY_NAME[SESSION_FUNCTIONS[call.function][1]])
    return list(columns.values())


def _arguments(call: commands.SessionCall, portal: Portal) -> list[str | None]:
    for number in call.arguments:
        if isinstance(number, int) and number > len(portal.parameters):
            raise PostgresError(SqlState.UNKNOWN_PARAMETER, f"there is no parameter ${number}")
    return [portal.parameters[item - 1].value if isinstance(item, int) else item for item in call.arguments]


def _seconds(text: str) -> float:
    try:
        return max(0.0, float(text))  # NaN gives 0
    except ValueError:
        raise PostgresError(SqlState.INVALID_VALUE, "the argument of pg_sleep is not a number") from None


def _parameter_types(command: SessionCommand, oids: Sequence[int]) -> list[PostgresType]:
    """Return the parameter types of a statement that the translator does not see."""
    types: dict[int, PostgresType] = {}
    for call in command.calls.values() if isinstance(command, commands.CallFunctions) else ():
        arguments = zip(call.arguments, SESSION_FUNCTIONS[call.function][0], strict=True)
        types |= {number: TYPES_BY_NAME[name] for number, name in arguments if isinstance(number, int)}
    types |= {number: TYPES_BY_OID[oid] for number, oid in enumerate(oids, 1) if oid in TYPES_BY_OID}
    return [types.get(number, _TEXT) for number in range(1, max([len(oids), *types]) + 1)]
