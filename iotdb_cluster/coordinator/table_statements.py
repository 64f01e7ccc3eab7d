"""The statements and tablets of table sessions: parses them, and passes them to the parts that execute them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import TypeVar

import msgspec
from msgspec import structs

from iotdb_cluster.auth.grouped_privileges import EVERYWHERE, detailed_code
from iotdb_cluster.auth.table_privileges import GrantScope
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.blocks import Tablet
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import FETCH_ROWS_DEFAULT
from iotdb_cluster.coordinator.access.audit import AuditLog
from iotdb_cluster.coordinator.access.privileges import PrivilegeChecker
from iotdb_cluster.coordinator.access.statement_clock import confirm_clock_for
from iotdb_cluster.coordinator.corrections.device_statements import DeviceStatements
from iotdb_cluster.coordinator.jobs.scheduler import JobScheduler
from iotdb_cluster.coordinator.lines.influx_statements import InfluxStatements
from iotdb_cluster.coordinator.mqtt.rule_statements import MqttStatements
from iotdb_cluster.coordinator.read.queries import QueryExecutor, StatementCall
from iotdb_cluster.coordinator.read.statement_reads import ReadServices
from iotdb_cluster.coordinator.schema.changes import SchemaChanges
from iotdb_cluster.coordinator.schema.ttl_notice import PendingTtlNotice
from iotdb_cluster.coordinator.table_queries.execution import TableQueries
from iotdb_cluster.coordinator.table_queries.inserts import TableInserts
from iotdb_cluster.coordinator.tables import results
from iotdb_cluster.coordinator.tables.access import TableAccess
from iotdb_cluster.coordinator.tables.attributes import AttributeWriter
from iotdb_cluster.coordinator.tables.definitions import change_catalog, needed_privileges
from iotdb_cluster.coordinator.tables.dropped_columns import DroppedColumnPurger
from iotdb_cluster.coordinator.tables.writer import AutoCreate, TableWriter
from iotdb_cluster.coordinator.tree_statements import TreeStatements
from iotdb_cluster.coordinator.views.creation import RollupStatements
from iotdb_cluster.coordinator.views.history import HistoryStatements
from iotdb_cluster.coordinator.views.jobs import RollupJobs
from iotdb_cluster.coordinator.views.services import RefreshServices
from iotdb_cluster.coordinator.views.source_changes import SourceChangeGuard
from iotdb_cluster.coordinator.views.source_deletes import table_delete_warning
from iotdb_cluster.coordinator.views.widening import view_field_types
from iotdb_cluster.coordinator.write.service import WriteService
from iotdb_cluster.dialects.write_outcomes import most_severe
from iotdb_cluster.meta import commands
from iotdb_cluster.meta.column_types import with_column_type
from iotdb_cluster.rpc.clients.replies import EXECUTED
from iotdb_cluster.rpc.handler import Completion, ResultSet, Session, StatementKind
from iotdb_cluster.rpc.zones import zone_info
from iotdb_cluster.runtime.offload import INLINE_STATEMENT_CHARS_MAX, UNBOUNDED_COST, fits_inline, run_by_cost
from iotdb_cluster.sql import ParseContext
from iotdb_cluster.sql.ast import statements as tree
from iotdb_cluster.tables import changes
from iotdb_cluster.tables import statements as st
from iotdb_cluster.tables.catalog import Category, TableColumn
from iotdb_cluster.tables.errors import no_database_selected, semantic_error, unknown_database, unknown_table
from iotdb_cluster.tables.line_protocol import requests as line_requests
from iotdb_cluster.tables.parsing.parser import is_query, needs_warm_up, parse_statement
from iotdb_cluster.tables.rows import TableRows
from iotdb_cluster.tables.views import view_columns

T = TypeVar("T")
_NO_PERMISSION_TO_GRANT = 817


class TableStatements:
    """Executes the statements and tablets of table sessions. Other interfaces write to tables through `writer`."""

    def __init__(
        self,
        services: ReadServices,
        queries: QueryExecutor,
        schema: SchemaChanges,
        writes: WriteService,
        tree_statements: TreeStatements,
        mqtt: MqttStatements,
        privileges: PrivilegeChecker,
        audit: AuditLog,
        scheduler: JobScheduler,
        next_query_id: Callable[[], int],
    ) -> None:
        node = self._node = services.node
        self._tree, self._privileges, self._audit = tree_statements, privileges, audit
        self._mqtt = mqtt
        self._next_query_id = next_query_id
        attributes = AttributeWriter(services.catalog, schema)
        self.influx = InfluxStatements(node, privileges, audit)
        self.writer = TableWriter(services, privileges, writes, attributes)
        self.queries = TableQueries(services, queries)
        self._inserts = TableInserts(node, self.writer, self.queries)
        self._devices = DeviceStatements(services, schema, self.queries, privileges)
        self.dropped_columns = DroppedColumnPurger(node, services.catalog, schema, attributes)
        refreshing = RefreshServices(
            node, scheduler, queries, self.queries, services.catalog, schema, writes, next_query_id
        )
        self._rollups, self.rollup_jobs = RollupStatements(refreshing), RollupJobs(refreshing)
        self._history = HistoryStatements(refreshing)
        self._rollup_guard = SourceChangeGuard(node, queries, next_query_id)

    def _deadline(self) -> Deadline:
        return self._node.deadline(self._node.settings.write_timeout_ms)

    async def insert_tablet(self, session: Session, tablet: Tablet, codes: bytes) -> None:
        """Write a relational tablet, whose device is the name of its table."""
        if session.database is None:
            raise no_database_selected()
        if max(codes, default=0) > max(Category):
            raise semantic_error(f"unknown column category {max(codes)}")
        table = GrantScope(session.database, tablet.device.lower())
        rows = TableRows(table, tablet.shape, tuple(map(Category, codes)), tablet.times, tablet.columns)
        failures = await self.writer.write(session, rows, AutoCreate.TABLE, self._deadline())
        if (error := most_severe(failure.error for failure in failures)) is not None:
            raise error

    async def batch(self, session: Session, statements: Sequence[str]) -> list[CallerError | None]:
        """Execute the statements in order, also after a failure; queries are refused."""
        outcomes: list[CallerError | None] = []
        for text in statements:
            call = StatementCall(session, text, zone_info(session.zone), FETCH_ROWS_DEFAULT, 0, self._next_query_id())
            try:
                await (self.execute if session.tables else self._tree.execute)(call, "update")
                outcomes.append(None)
            except CallerError as error:
                outcomes.append(most_severe(error.parts) or error)
        return outcomes

    async def execute(self, call: StatementCall, kind: StatementKind) -> ResultSet | Completion | None:
        """Parse and execute a table statement. `kind` restricts it to a query or an update, or allows both."""
        if kind != "update" and call.text.startswith(line_requests.PREFIX):
            return results.rows_result("Response", [(await self.influx.serve_import(call.session, call.text),)])
        node = self._node
        await confirm_clock_for(node, call.text)
        now_ms, remainder_ns = divmod(node.world.clock.wall_ns(), 1_000_000)
        context = ParseContext(call.zone, now_ms, node.settings.timestamp_precision, remainder_ns)
        parse = partial(parse_statement, call.text, context, call.session.database)
        cost = len(call.text) / INLINE_STATEMENT_CHARS_MAX
        if fits_inline(cost) and not is_query(call.text) and needs_warm_up():
            cost = UNBOUNDED_COST
        statement = await run_by_cost(node.world.workers, cost, parse)
        call.session.require_open()
        if isinstance(statement, st.TreeStatement):
            return await self._tree.execute(replace(call, text=statement.text), kind)
        if kind == "update" and isinstance(statement, st.DeleteDevices):  # discard its result, a count
            if (count := await self.execute(call, "any")) is not None and not isinstance(count, Completion):
                await count.close()
            table = node.meta.state.tables.get(*statement.table)
            return None if table is None else table_delete_warning(node, call.session, table)
        if kind != "any" and statement.is_query is not (kind == "query"):
            negation = "" if statement.is_query else "not "
            raise CallerError(Status.EXECUTE_STATEMENT_ERROR, f"Statement is {negation}a query statement.")
        match statement:
            case st.TableSelect(text):
                return await self.queries.execute(replace(call, text=text))
            case st.TableInsertStatement():
                return Completion(EXECUTED, counts=await self._inserts.execute(call, statement, context))
            case st.ShowCurrent(subject):
                return results.current_result(call.session, subject, context.now)
            case st.SetDialect(tables):
                call.session.tables = tables
                return Completion(EXECUTED, tables=tables)
        await node.meta.barrier(self._deadline())
        call.session.require_open()
        return await self._execute_with_catalog(call, statement, context)

    async def _execute_with_catalog(
        self, call: StatementCall, statement: st.TableStatement, context: ParseContext
    ) -> ResultSet | Completion | None:
        session, access = call.session, TableAccess(self._node, call.session)
        match statement:
            case st.Use(name):
                session.database = access.database(name).name
                return Completion(EXECUTED, database=name)
            case st.ShowDatabases() | st.ShowTables() | st.Describe() | st.ShowCreate():
                return results.catalog_result(access, statement)
            case st.ListPrivileges():
                return results.privileges_result(self._node.meta.state.auth, session, statement)
            case st.ShowTableDevices() | st.CountTableDevices():
                return await self._devices.show(call, statement)
            case st.TableFlush(databases):
                for name in databases:
                    access.database(name)
                return await self._tree.update(session, tree.Flush(()))
            case st.DeleteDevices():
                return await self._run_audited(call, statement, self._devices.delete_devices, context)
            case st.Delete():
                return await self._run_audited(call, statement, self._devices.delete, context)
            case st.Update():
                return await self._run_audited(call, statement, self._devices.update, context)
            case st.ForgetCorrections():
                await self._run_audited(call, statement, self._devices.forget_corrections)
            case st.Define():
                return await self._run_audited(call, statement, self._define)
            case st.CreateMaterializedView():
                return await self._run_audited(call, statement, self._rollups.create, context)
            case st.RefreshMaterializedView():
                return await self._history.refresh(call, statement)
            case st.RecomputeMaterializedView():
                return await self._run_audited(call, statement, self._history.recompute, context)
            case st.FreezeWindows() | st.AcceptGaps():
                return await self._run_audited(call, statement, self._history.alter)
            case st.CreateMqttRule() | st.DropMqttRule():
                return await self._run_audited(call, statement, self._mqtt.change)
            case st.ShowMqttRules() | st.ShowMqttRejections() | st.PreviewMqttRule():
                return await self._mqtt.show(session, statement)
            case st.Grant():
                await self._run_audited(call, statement, self._grant)
        return None

    async def _run_audited(
        self, call: StatementCall, statement: st.TableStatement, work: Callable[..., Awaitable[T]], *arguments: object
    ) -> T:
        """Run a statement that changes something, and record it in the audit log."""
        self._privileges.require_writable()
        subject: msgspec.Struct = statement.change if isinstance(statement, st.Define) else statement
        session, operation = call.session, type(subject).__name__
        running = work(call, statement, *arguments)
        return await self._audit.run_operation(
            session.user, session.client, operation, {"statement": call.text}, running
        )

    async def _define(self, call: StatementCall, statement: st.Define) -> Completion | None:
        node, change, access = self._node, statement.change, TableAccess(self._node, call.session)
        for privilege, scope in needed_privileges(change, access):
            access.require(privilege, scope)
        if statement.partition_interval not in (None, node.partition_interval):
            raise semantic_error(f"TIME_PARTITION_INTERVAL is {node.partition_interval} in this cluster: omit it")
        warning = ""
        if isinstance(change, changes.CreateTable | changes.AddColumns):
            columns, warning = await self._columns(call, change, statement)
            change = structs.replace(change, columns=columns)
        before = node.meta.state.tables.get(change.database, getattr(change, "table", ""))
        if before is not None:
            st.check_kind(before, statement.kind)
            if before.rollup is not None and isinstance(change, changes.AddColumns):
                advice = "add the column to its query with CREATE OR REPLACE MATERIALIZED VIEW"
                raise semantic_error(f"'{before.full_name}' is a materialized view: {advice}")
            warning = await self._rollup_guard.before_table_change(call, before, change) or warning
        if isinstance(change, changes.SetColumnType) and before is not None:
            widened = with_column_type(before, change.column, change.new_type)
            change = structs.replace(change, view_fields=await view_field_types(node, self.queries, widened))
        deadline = self._deadline()
        starts = []
        if isinstance(change, changes.SetColumnType) and before is not None:
            starts = await self.writer.widenings.announce(change, deadline)
        notice = PendingTtlNotice(node)
        await change_catalog(node, change, deadline, starts)
        await node.meta.settle(deadline)  # writes use their node's catalog without a barrier
        if isinstance(change, changes.DropColumn) and before and not before.view:
            await self.dropped_columns.purge(before, deadline)
        return notice.completion(warning)

    async def _columns(
        self, call: StatementCall, change: changes.CreateTable | changes.AddColumns, statement: st.Define
    ) -> tuple[tuple[TableColumn, ...], str]:
        """Return the columns to create, and a warning for the user, which is usually empty."""
        specs = statement.columns
        tags = sum(spec.category is Category.TAG for spec in specs)
        if isinstance(change, changes.CreateTable):
            source, all_fields = change.view, all(spec.category is not Category.FIELD for spec in specs)
        elif (table := self._node.meta.state.tables.get(change.database, change.table)) is None:
            if change.if_exists:
                return (), ""
            if self._node.meta.state.tables.database(change.database) is None:
                raise unknown_database(change.database)
            raise unknown_table(change.database, change.table)
        else:
            source, all_fields, tags = table.view, False, tags + len(table.tags)
        if source is None:
            return tuple(spec.column() for spec in specs), ""
        return await self._devices.read_schema(call, view_columns(source, tags, specs, all_fields=all_fields))

    async def _grant(self, call: StatementCall, grant: st.Grant) -> None:
        meta, session, deadline = self._node.meta, call.session, self._deadline()
        permits = partial(meta.state.auth.permits_table, session.user, scope=grant.scope, to_grant=True)
        if not all(map(permits, grant.privileges)):
            text = f"No permissions for this operation: you need these privileges ON {grant.scope} WITH GRANT OPTION"
            raise CallerError(Status.NO_PERMISSION, text, detailed_code=_NO_PERMISSION_TO_GRANT)
        if grant.global_names and grant.option and not grant.grant:
            raise semantic_error("to remove the grant option of a global privilege, revoke it and grant it again")
        names = grant.global_names
        if not grant.grant and len(names) > 1:  # a group such as SYSTEM: revoke those of its members that are granted
            rows = meta.state.auth.grouped_rows(grant.name, grant.is_role)
            granted = {privilege for role, _, privilege, _ in rows if grant.is_role or not role}
            names = tuple(name for name in names if name in granted)
        if names:
            change = tree.ChangePrivileges(grant.grant, grant.is_role, grant.name, names, (EVERYWHERE,), grant.option)
            await self._tree.update(session, change)
        if grant.privileges:
            fields = grant.name, grant.is_role, grant.grant, grant.privileges, grant.scope, grant.option
            try:
                await meta.propose(lambda id_: commands.change_table_privileges(id_, *fields), deadline)
            except CallerError as error:
                error.detailed_code = error.detailed_code or detailed_code(error.message)
                raise
            await meta.settle(deadline)
