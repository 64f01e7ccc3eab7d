"""Executes the supported InfluxQL statements, and the requests of `iotdb import` for line protocol."""

from __future__ import annotations

from typing import Any

import msgspec

from iotdb_cluster.auth.table_privileges import ObjectName, TablePrivilege
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError, CreationDenied, UnhandledStatement
from iotdb_cluster.common.postgres.quoting import quote_name
from iotdb_cluster.common.precision import PER_MS
from iotdb_cluster.coordinator.access.audit import AuditLog
from iotdb_cluster.coordinator.access.privileges import PrivilegeChecker
from iotdb_cluster.coordinator.access.undoable import UndoableStatement
from iotdb_cluster.coordinator.lines.catalog import LineCatalog, check_lengths
from iotdb_cluster.coordinator.lines.widening import FieldWidener
from iotdb_cluster.coordinator.tables.access import TableAccess
from iotdb_cluster.coordinator.tables.definitions import change_catalog
from iotdb_cluster.dialects.write_outcomes import outcome_of
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.tables import changes
from iotdb_cluster.tables.catalog import DEFAULT_POLICY, INFORMATION_SCHEMA, Database, DefaultPolicy
from iotdb_cluster.tables.errors import TableStatus, semantic_error, syntax_error
from iotdb_cluster.tables.line_protocol import requests
from iotdb_cluster.tables.line_protocol.influxql import InfluxStatement, duration_text, parse_influxql
from iotdb_cluster.tables.line_protocol.targets import LineTarget

_POLICY_COLUMNS = ["name", "duration", "shardGroupDuration", "replicaN", "default"]


class InfluxStatements:
    """Executes InfluxQL statements with the privileges of their SQL equivalents, and audits changes."""

    def __init__(self, node: NodeContext, privileges: PrivilegeChecker, audit: AuditLog, widener: FieldWidener) -> None:
        self._widener = widener
        self._node, self._privileges, self._audit = node, privileges, audit

    async def execute(self, session: Session, text: str, database: str) -> list[dict[str, Any]]:
        """Execute InfluxQL statements, and return one InfluxDB result object for each, up to the first error."""
        results: list[dict[str, Any]] = []
        for number, statement in enumerate(parse_influxql(text)):
            await self._node.meta.barrier(self._node.write_deadline())
            try:
                results.append({"statement_id": number, **await self._execute(session, statement, database)})
            except CallerError as error:
                if error.detailed_code not in (TableStatus.SEMANTIC_ERROR, TableStatus.DATABASE_NOT_EXIST):
                    raise
                return [*results, {"statement_id": number, "error": error.message}]
        return results

    async def _execute(self, session: Session, statement: InfluxStatement, database: str) -> dict[str, Any]:
        access = TableAccess(self._node, session)
        if statement.kind == "databases":
            visible = [item for item in access.databases() if item.name != INFORMATION_SCHEMA]
            names = [[name] for item in visible for name in self._spellings(item)]
            return {"series": [{"name": "databases", "columns": ["name"], **({"values": names} if names else {})}]}
        if statement.kind == "policies":
            policies = self._policies(access, statement.database or database)
            return {"series": [{"columns": _POLICY_COLUMNS, "values": policies}]}
        if statement.kind == "create":
            await self._create(session, statement.database, statement.policy, statement.duration_ms)
        elif statement.kind == "drop":
            await self._drop(session, statement.database)
        else:
            raise UnhandledStatement(statement.kind)
        return {}

    def _spellings(self, database: Database) -> list[str]:
        """Return the InfluxDB database names, which differ only in case, that map to this database."""
        names = {policy.database for policy in database.policies}
        for table in self._node.meta.state.tables.tables(database.name):
            source = table.line_source
            names.add(source.database if source and source.database.lower() == database.name else database.name)
        return sorted(names) or [database.name]

    def _policies(self, access: TableAccess, spelling: str) -> list[list[Any]]:
        if not spelling:
            raise semantic_error("database name required")
        node, database = self._node, access.database(spelling.lower())
        default = database.default_policy(spelling)
        sources = [table.line_source for table in access.tables(database.name)]
        others = {source.policy for source in sources if source and source.database == spelling} - {default}
        interval_ms = node.partition_interval // PER_MS[node.settings.timestamp_precision]
        placement = duration_text(interval_ms), node.meta.state.replication
        return [
            [name, duration_text(database.ttl_of_policy(spelling, name)), *placement, name == default]
            for name in (default, *sorted(others))
        ]

    async def _create(self, session: Session, spelling: str, policy: str, duration_ms: int | None) -> None:
        """Create a database. Collectors do so at every start, so any privilege on an existing one is enough."""
        check_lengths(spelling, policy)
        state, name, ttl_ms = self._node.meta.state, spelling.lower(), duration_ms or None
        access = TableAccess(self._node, session)
        if state.tables.database(name) is not None:
            database = access.database(name)
            if duration_ms is not None and ttl_ms != database.ttl_ms:
                raise semantic_error("retention policy conflicts with an existing policy: change the TTL with SQL")
            may_record = access.permits(TablePrivilege.CREATE, ObjectName(name)) and self._privileges.is_writable
            if not may_record or any(other.database == spelling for other in database.policies):
                return
        change = changes.CreateLineDatabase(name, DefaultPolicy(spelling, policy or DEFAULT_POLICY, ttl_ms))
        await self._change(session, TablePrivilege.CREATE, change)

    async def _drop(self, session: Session, spelling: str) -> None:
        name = spelling.lower()
        database = self._node.meta.state.tables.database(name)
        may_drop = TableAccess(self._node, session).permits(TablePrivilege.DROP, ObjectName(name))
        if may_drop and database is not None and (others := set(self._spellings(database)) - {spelling}):
            raise semantic_error(
                f"'{spelling}' shares a database with '{min(others)}': drop its tables, or the whole database, with SQL"
            )
        undo = UndoableStatement(self._node, session, f"DROP DATABASE {quote_name(name)}")
        await self._change(session, TablePrivilege.DROP, changes.DropDatabase(name, if_exists=True), undo)

    async def _change(
        self,
        session: Session,
        privilege: TablePrivilege,
        change: changes.AnyChange,
        undo: UndoableStatement | None = None,
    ) -> None:
        async def apply() -> None:
            TableAccess(self._node, session).require(privilege, ObjectName(change.database))
            await change_catalog(self._node, change, self._node.write_deadline(), undo=undo)
            await self._node.meta.settle(self._node.write_deadline())

        self._privileges.require_writable(allowed_during_restore=True)
        details = {"statement": f"{privilege} DATABASE {quote_name(change.database)}"}
        await self._audit.run_operation(session.user, session.client, f"{privilege.title()}Database", details, apply())

    async def serve_import(self, session: Session, text: str) -> str:
        """Execute a statement of `line_protocol.requests`, and return the response as JSON."""
        try:
            request = msgspec.json.decode(text.removeprefix(requests.PREFIX), type=requests.Request)
        except msgspec.DecodeError as error:
            raise syntax_error(f"the request is malformed: {error}") from None
        await self._node.meta.barrier(self._node.write_deadline())
        try:
            if isinstance(request, requests.FindNames):
                access = TableAccess(self._node, session)
                table = access.table(access.stored_scope(ObjectName(request.database.lower(), request.table)), None)
                response = requests.Response(names=requests.WrittenNames.of(table))
            elif isinstance(request, requests.FindSiteTags):
                state = self._node.meta.state
                database = TableAccess(self._node, session).database(request.database)
                response = requests.Response(
                    site_tags=state.links.site_tags(state.tables, database.name, request.table)
                )
            else:
                response = requests.Response(await self._import_target(session, request))
        except CallerError as error:
            if not (isinstance(error, CreationDenied) or outcome_of(error).is_final):
                raise
            response = requests.Response(refusal=error.message)
        return msgspec.json.encode(response).decode()

    async def _import_target(
        self, session: Session, request: requests.FindTarget | requests.Create
    ) -> LineTarget | None:
        if isinstance(request, requests.Create):
            await self._create(session, request.database, request.policy, None)
            return None
        catalog, database = LineCatalog(self._node, self._privileges, self._widener, session), request.database.lower()
        target, table = catalog.find(database, request.source)
        if isinstance(request, requests.Declare) and request.table_id == target.table_id:
            requests.check_columns(request.columns)
            check_lengths(request.imported_from)
            await catalog.declare(target, request.columns, False, self._node.write_deadline(), request.imported_from)
            target, table = catalog.find(database, request.source)
        # The client keeps the target for the whole import, during which the latest time advances.
        target = msgspec.structs.replace(target, sender=msgspec.structs.replace(target.sender, latest_ms=None))
        if table is None:
            return target
        return msgspec.structs.replace(target, columns=TableAccess(self._node, session).described(table).by_name)
