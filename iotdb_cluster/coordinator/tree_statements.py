"""SQL at the coordinator: parses statements, checks privileges, and dispatches to the parts that execute them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from datetime import tzinfo
from functools import partial
from typing import Any

from msgspec import structs

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.errors import CallerError, Status, UnhandledStatement
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.password_masking import without_passwords
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.coordinator.access.accounts import AccountStatements
from iotdb_cluster.coordinator.access.audit import AuditLog
from iotdb_cluster.coordinator.access.list_statements import list_result
from iotdb_cluster.coordinator.access.privileges import PrivilegeChecker
from iotdb_cluster.coordinator.access.screen_links import revoke_links_after_reset
from iotdb_cluster.coordinator.access.statement_clock import confirm_clock_for
from iotdb_cluster.coordinator.access.undoable import UndoableStatement
from iotdb_cluster.coordinator.admin.administration import Administration
from iotdb_cluster.coordinator.admin.cluster_wide import ClusterMaintenance
from iotdb_cluster.coordinator.jobs.continuous import ContinuousQueryRunner
from iotdb_cluster.coordinator.read.queries import QueryExecutor, StatementCall
from iotdb_cluster.coordinator.schema.changes import SchemaChanges
from iotdb_cluster.coordinator.schema.series_specs import lossless_notice, statement_spec
from iotdb_cluster.coordinator.schema.templates import TemplateStatements
from iotdb_cluster.coordinator.schema.ttl_notice import PendingTtlNotice
from iotdb_cluster.coordinator.write.service import WriteService
from iotdb_cluster.coordinator.write.tree_collisions import INLINE_CELLS_MAX, split_collisions
from iotdb_cluster.dialects import Dialect
from iotdb_cluster.dialects.write_outcomes import most_severe
from iotdb_cluster.partition.slots import partition_bounds
from iotdb_cluster.query import is_planned
from iotdb_cluster.rpc.clients.replies import EXECUTED
from iotdb_cluster.rpc.handler import Completion, ResultSet, Session, StatementKind
from iotdb_cluster.rpc.zones import zone_info
from iotdb_cluster.runtime.offload import INLINE_STATEMENT_CHARS_MAX, run_by_cost
from iotdb_cluster.schema import NO_FILTER, SeriesChange, SeriesSpec, split_path
from iotdb_cluster.schema.globs import is_glob_node
from iotdb_cluster.sql import ParseContext, is_warm, parse, warm_up
from iotdb_cluster.sql.ast import statements as st
from iotdb_cluster.sql.ast.queries import Query
from iotdb_cluster.sql.ast.show import ShowSystem
from iotdb_cluster.sql.names import display_path
from iotdb_cluster.tables.errors import with_collisions

BATCH_ROWS_MAX = 1_000  # INSERTs of a batch that are written in one call

type _UndoableHandler = Callable[[Any, UndoableStatement, Deadline], Awaitable[Completion | None]]


class TreeStatements:
    """Parses, authorizes and dispatches the SQL statements of the tree model."""

    def __init__(
        self,
        node: NodeContext,
        writes: WriteService,
        changes: SchemaChanges,
        queries: QueryExecutor,
        maintenance: ClusterMaintenance,
        privileges: PrivilegeChecker,
        accounts: AccountStatements,
        administration: Administration,
        continuous: ContinuousQueryRunner,
        before_ttl_change: Callable[
            [Session, st.SetTtl | st.UnsetTtl | st.SetStorageGroup], Awaitable[WarningText | None]
        ],
        delete_warning: Callable[[Session, st.Statement], Completion | None],
        prepare_erasure: Callable[[Deadline], Awaitable[Completion | None]],
        audit: AuditLog,
    ) -> None:
        self._node = node
        self._writes = writes
        self._changes = changes
        self._templates = TemplateStatements(node, changes)
        self._queries = queries
        self._maintenance = maintenance
        self._privileges = privileges
        self._accounts = accounts
        self._continuous = continuous
        self._before_ttl_change = before_ttl_change  # returns any warning
        self._delete_warning = delete_warning
        self._prepare_erasure = prepare_erasure
        self._audit = audit
        self._handlers: dict[type[st.Statement], Callable[[Any, Deadline], Awaitable[Completion | None]]] = {
            st.SetStorageGroup: self._create_database,
            st.CreateTimeseries: self._create_timeseries,
            st.AlterDatabase: self._alter_database,
            st.AlterTimeseries: self._alter_timeseries,
            st.Flush: self._flush_statement,
            st.ClearCache: self._clear_cache,
            **self._templates.handlers,
            **accounts.handlers,
            **administration.handlers,
            st.DropContinuousQuery: continuous.drop,
        }
        self._undoable_handlers: dict[type[st.Statement], _UndoableHandler] = {
            st.Delete: self._delete,
            st.DeletePartition: self._delete_partitions,
            st.DeleteTimeseries: self._delete_timeseries,
            st.DeleteStorageGroups: self._delete_databases,
            st.DeactivateTemplate: self._templates.deactivate,
            st.DropUser: accounts.drop_user,
            st.DropRole: accounts.drop_role,
        }

    # --- entry points -------------------------------------------------------------------------------------------------

    async def execute(
        self, call: StatementCall, kind: StatementKind, grammar: Dialect | None = None
    ) -> ResultSet | Completion | None:
        """Parse and execute a statement. `kind` restricts it to a query or an update, or allows both.

        It is parsed in the session's dialect, unless `grammar` names another.
        """
        statement = await self._parse(call.text, call.zone, grammar or call.session.dialect)
        if isinstance(statement, Query) and statement.into and call.session.dialect.grammar.into_paths:
            return await self._select_into(call, statement, kind)
        if kind == "query" and not statement.is_query:
            raise CallerError(Status.EXECUTE_STATEMENT_ERROR, "Statement is not a query statement.")
        if kind == "update" and statement.is_query:
            raise CallerError(Status.EXECUTE_STATEMENT_ERROR, "Statement is a query statement.")
        if not statement.is_query:
            return await self.update(call.session, statement, call.text)
        if isinstance(statement, Query):
            return await self._queries.execute(call, statement)
        if isinstance(statement, st.Unsupported):
            raise CallerError(statement.code, statement.message)
        if isinstance(statement, st.ShowContinuousQueries | st.ShowTemplates):
            await self._privileges.require(call.session, statement.operation, deadline=self._node.write_deadline())
        if isinstance(statement, ShowSystem) and statement.needs_maintain:
            await self._privileges.require(call.session, "SHOW_NODES", deadline=self._node.write_deadline())
        if isinstance(statement, st.ShowContinuousQueries):
            return await self._continuous.show(call.session.dialect, self._node.write_deadline())
        if isinstance(statement, st.ShowTemplates):
            return await self._templates.show(statement, call.session.dialect, self._node.write_deadline())
        if is_planned(statement):
            return await self._queries.execute(call, statement)
        await self._node.meta.barrier(self._node.write_deadline())
        return list_result(self._node.meta.state.auth, call.session.user, statement, call.session.dialect)

    async def _select_into(self, call: StatementCall, statement: Query, kind: StatementKind) -> Completion | None:
        """Execute a SELECT INTO as 0.13 does: as an update, without reporting how much was written."""
        if kind == "query":
            raise CallerError(Status.EXECUTE_STATEMENT_ERROR, "Statement is not a query statement.")
        result = await self._queries.execute(call, statement)
        await result.close()
        return Completion(EXECUTED, undo=result.header.undo) if result.header.undo else None

    async def _parse(self, text: str, zone: tzinfo, dialect: Dialect) -> st.Statement:
        await confirm_clock_for(self._node, text)
        now_ms, remainder_ns = divmod(self._node.world.clock.wall_ns(), 1_000_000)
        context = ParseContext(zone, now_ms, self._node.settings.timestamp_precision, remainder_ns)
        if not is_warm(dialect):
            await self._node.world.workers.run(warm_up, dialect)
        cost = len(text) / INLINE_STATEMENT_CHARS_MAX
        return await run_by_cost(self._node.world.workers, cost, parse, text, context, dialect)

    async def batch(self, session: Session, statements: Sequence[str]) -> list[CallerError | None]:
        """Execute the statements in order; queries are refused, consecutive INSERTs are written together."""
        outcomes: list[CallerError | None] = [None] * len(statements)
        zone = zone_info(session.zone)
        inserts: dict[int, st.Insert] = {}
        for index, text in enumerate(statements):
            try:
                statement = await self._parse(text, zone, session.dialect)
                if statement.is_query:
                    raise CallerError(
                        Status.QUERY_NOT_ALLOWED,
                        "The query statement is not allowed in batch: "
                        f"Query statement not allowed in batch: [{without_passwords(text)}]",
                    )
                if isinstance(statement, st.Insert):
                    inserts[index] = statement
                    continue
                await self._write_together(session, inserts, outcomes)
                await self.update(session, statement, text)
            except CallerError as error:
                outcomes[index] = most_severe(error.parts) or error
        await self._write_together(session, inserts, outcomes)
        return outcomes

    async def _write_together(
        self, session: Session, inserts: dict[int, st.Insert], outcomes: list[CallerError | None]
    ) -> None:
        """Write INSERTs, put the error of each into `outcomes` at its key, and clear `inserts`."""
        kept = inserts
        collisions: dict[int, CallerError] = {}
        if any(insert.remainders for insert in inserts.values()):
            cost = sum(len(insert.times) * len(insert.columns) for insert in inserts.values()) / INLINE_CELLS_MAX
            kept, collisions = await run_by_cost(self._node.world.workers, cost, split_collisions, inserts)
        indexes = list(kept)
        for begin in range(0, len(indexes), BATCH_ROWS_MAX):
            chunk = indexes[begin : begin + BATCH_ROWS_MAX]
            errors: list[CallerError | None]
            try:
                session.require_open()
                errors = await self._writes.write_statements(
                    session, [kept[index] for index in chunk], self._node.write_deadline()
                )
            except CallerError as error:
                errors = [error] * len(chunk)
            for index, outcome in zip(chunk, errors, strict=True):
                outcomes[index] = outcome
        for index, collision in collisions.items():
            outcomes[index] = with_collisions(outcomes[index], collision)
        inserts.clear()

    # --- updates ------------------------------------------------------------------------------------------------------

    async def update(self, session: Session, statement: st.Statement, text: str = "") -> Completion | None:
        """Authorize and execute a statement without a result set. All such statements pass through here.

        `text` is empty if the client has called a method instead of sending SQL.
        """
        if isinstance(statement, st.Insert):
            outcomes: list[CallerError | None] = [None]
            await self._write_together(session, {0: statement}, outcomes)
            if outcomes[0] is not None:
                raise outcomes[0]
            return None
        deadline = self._node.write_deadline()
        if isinstance(statement, st.PatternStatement) and session.dialect.exact_patterns:
            statement = structs.replace(statement, exact=True)
        elif isinstance(statement, st.Delete | st.DeleteTimeseries) and self._privileges.is_restricted(session.user):
            statement = await self._narrow_to_grants(session.user, statement, deadline)
        await self._privileges.require_statement(session, statement, deadline)
        if isinstance(statement, st.Unsupported):
            raise CallerError(statement.code, statement.message)
        if isinstance(statement, st.CreateContinuousQuery):
            await self._audit.run_statement(session, statement, self._continuous.create(session, statement, deadline))
            return None
        if isinstance(statement, st.AlterUser):
            await self._audit.run_statement(session, statement, self._accounts.alter_user(session, statement, deadline))
            return await revoke_links_after_reset(self._node, session, [statement.user])
        if isinstance(statement, st.ChangePrivileges | st.RevokeRoleFromUser):
            change = self._accounts.change_grants(session.user, statement, deadline)
            return await self._audit.run_statement(session, statement, change)
        if isinstance(statement, st.SetStorageGroup):
            await self._before_ttl_change(session, statement)  # it only checks the TTL, because no rows exist yet
        if isinstance(statement, st.SetTtl | st.UnsetTtl):
            return await self._audit.run_statement(session, statement, self._change_ttl(session, statement))
        if isinstance(statement, st.CreateSeries):
            creation = self._create_together(statement, session.dialect, deadline)
            return await self._audit.run_statement(session, statement, creation)
        if isinstance(statement, st.Merge):
            return await self._audit.run_statement(session, statement, self._merge(statement, deadline))
        if type(statement) in self._undoable_handlers:
            undo = UndoableStatement(self._node, session, text or _describe_call(statement))
            return await undo.complete(self._destroy(session, statement, undo, deadline))
        if (handler := self._handlers.get(type(statement))) is None:
            raise UnhandledStatement(type(statement).__name__)
        return await self._audit.run_statement(session, statement, handler(statement, deadline))

    async def _destroy(
        self, session: Session, statement: st.Statement, undo: UndoableStatement, deadline: Deadline
    ) -> Completion | None:
        running = self._undoable_handlers[type(statement)](statement, undo, deadline)
        return await self._audit.run_statement(session, statement, running) or self._delete_warning(session, statement)

    async def _narrow_to_grants(
        self, user: str, statement: st.Delete | st.DeleteTimeseries, deadline: Deadline
    ) -> st.Delete | st.DeleteTimeseries:
        """Restrict a 0.12 delete, which covers both a path and its descendants, to whichever of the two has series.

        A 1.x grant covers either a path or what is below it. Dropping the empty part lets such a grant allow the same
        deletes as in the current dialect, and a series that is created there meanwhile is not deleted.
        """
        await self._node.meta.barrier(deadline)
        permits = partial(self._node.meta.state.auth.permits, user, statement.operation)
        nodes = [node for path in statement.paths for node in split_path(path)]
        halves = [(path, f"{path}.**") for path in statement.paths]
        same_meaning = all(node == "*" or not is_glob_node(node) for node in nodes)
        if not same_meaning or all(permits(path) is permits(below) for path, below in halves):
            return statement
        patterns = [
            pattern
            for pair in halves
            for pattern in pair
            if permits(pattern)
            or not any(map(permits, pair))
            or await self._changes.select(pattern, NO_FILTER, deadline, limit=1)
        ]
        return structs.replace(statement, paths=tuple(patterns), exact=True)

    async def _delete(self, statement: st.Delete, undo: UndoableStatement, deadline: Deadline) -> None:
        await self._changes.recording(undo).delete_points(
            statement.paths, statement.exact, statement.start, statement.end, deadline
        )

    async def _delete_partitions(
        self, statement: st.DeletePartition, undo: UndoableStatement, deadline: Deadline
    ) -> None:
        """Delete all points of some time partitions."""
        interval = self._node.partition_interval
        for partition in statement.partitions:
            low, high = partition_bounds(partition, interval)
            low, high = max(low, INT64_MIN), min(high, INT64_MAX)
            await self._changes.recording(undo).delete_points((statement.path,), statement.exact, low, high, deadline)

    async def _create_database(self, statement: st.SetStorageGroup, deadline: Deadline) -> None:
        interval = self._node.partition_interval
        if statement.partition_interval not in (None, interval):
            raise CallerError(
                Status.UNSUPPORTED_OPERATION,
                f"TIME_PARTITION_INTERVAL is {interval} for all databases of this cluster: omit it",
            )
        await self._changes.create_database(statement.path, deadline)
        if statement.ttl is not None:
            await self._changes.set_ttl(statement.path, statement.ttl, deadline)

    async def _delete_databases(
        self, statement: st.DeleteStorageGroups, undo: UndoableStatement, deadline: Deadline
    ) -> None:
        await self._changes.recording(undo).delete_databases(statement.paths, statement.exact, deadline)

    async def _create_timeseries(self, statement: st.CreateTimeseries, deadline: Deadline) -> Completion | None:
        (error,) = await self._changes.create_series([statement_spec(statement)], deadline)
        if error is not None:
            raise error
        return lossless_notice([statement.properties])

    async def _create_together(
        self, statement: st.CreateSeries, dialect: Dialect, deadline: Deadline
    ) -> Completion | None:
        series = statement.series
        names = [(definition.path, definition.alias) for definition in series]
        await self._changes.create_together(names, lambda: list(map(_spec, series)), dialect, deadline)
        return lossless_notice(created.properties for created in series)

    async def _alter_database(self, statement: st.AlterDatabase, deadline: Deadline) -> None:
        await self._changes.alter_database(statement.path, statement.options, deadline)

    async def _delete_timeseries(
        self, statement: st.DeleteTimeseries, undo: UndoableStatement, deadline: Deadline
    ) -> None:
        if statement.exact:
            await self._changes.recording(undo).delete_selected_series(statement.paths, deadline)
            return
        outcomes = await self._changes.recording(undo).delete_series(statement.paths, deadline)
        if any(outcomes):
            raise CallerError(Status.MULTIPLE_ERROR, "some paths were not deleted", outcomes)

    async def _alter_timeseries(self, statement: st.AlterTimeseries, deadline: Deadline) -> None:
        await self._changes.alter(statement.path, _alteration(statement.change), deadline)

    async def _change_ttl(self, session: Session, statement: st.SetTtl | st.UnsetTtl) -> Completion | None:
        warning = await self._before_ttl_change(session, statement)
        notice = PendingTtlNotice(self._node)
        if isinstance(statement, st.SetTtl):
            change = self._changes.set_path_ttl if statement.any_path else self._changes.set_ttl
            await change(statement.path, statement.ttl, self._node.write_deadline())
        elif statement.any_path:
            await self._changes.unset_path_ttl(statement.path, self._node.write_deadline())
        else:
            await self._changes.set_ttl(statement.path, None, self._node.write_deadline())
        return notice.completion(warning)

    # --- utilities ----------------------------------------------------------------------------------------------------

    async def _flush_statement(self, statement: st.Flush, deadline: Deadline) -> None:
        await self._maintenance.flush(statement.paths, deadline)

    async def _merge(self, statement: st.Merge, deadline: Deadline) -> Completion | None:
        completion = await self._prepare_erasure(deadline) if statement.full else None
        await self._maintenance.merge(statement.full, deadline)
        return completion

    async def _clear_cache(self, _: st.ClearCache, deadline: Deadline) -> None:
        await self._maintenance.clear_caches(deadline)


def _describe_call(statement: st.Statement) -> str:
    """Return SQL for a delete that a client has sent as a call."""
    paths = ", ".join(map(display_path, getattr(statement, "paths", ())))
    if isinstance(statement, st.Delete):
        return f"DELETE FROM {paths} WHERE time >= {statement.start} AND time <= {statement.end}"
    return f"DELETE {'DATABASE' if isinstance(statement, st.DeleteStorageGroups) else 'TIMESERIES'} {paths}"


def _spec(series: st.CreateTimeseries) -> SeriesSpec:
    """Return the specification of a new series, dropping an alias that equals its name."""
    is_redundant = series.alias is not None and series.path.endswith(f".{series.alias}")
    return statement_spec(structs.replace(series, alias=None) if is_redundant else series)


def _alteration(change: st.AlterChange) -> SeriesChange:
    match change:
        case st.AlterRename(before, after):
            return SeriesChange.rename(before, after)
        case st.AlterSet(pairs):
            return SeriesChange.set(dict(pairs))
        case st.AlterDrop(keys):
            return SeriesChange.drop(*keys)
        case st.AlterAddTags(pairs):
            return SeriesChange.add_tags(dict(pairs))
        case st.AlterAddAttributes(pairs):
            return SeriesChange.add_attributes(dict(pairs))
        case st.AlterUpsert(alias, tags, attributes):
            return SeriesChange.upsert(alias, dict(tags), dict(attributes))
