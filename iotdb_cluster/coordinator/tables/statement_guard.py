"""Enforces what a table statement declares: its privilege, the modes in which it runs, and its audit record."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from iotdb_cluster.auth.table_privileges import ObjectName, TablePrivilege
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.coordinator.access.audit import AuditLog
from iotdb_cluster.coordinator.access.logged_text import logged_text
from iotdb_cluster.coordinator.access.privileges import PrivilegeChecker
from iotdb_cluster.coordinator.read.queries import StatementCall
from iotdb_cluster.coordinator.tables.access import TableAccess
from iotdb_cluster.coordinator.tables.statement_handlers import StatementHandlers, StatementResult
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.sql import ParseContext
from iotdb_cluster.tables.statement_checks import Allowed, Check
from iotdb_cluster.tables.statements import TableStatement


@dataclass(eq=False, repr=False)
class _SessionCaller:
    """The `statement_checks.Caller` for a session, whose privileges are those in this node's meta replica."""

    _node: NodeContext
    _privileges: PrivilegeChecker
    _session: Session

    @property
    def user(self) -> str:
        return self._session.user

    @property
    def administrator(self) -> str:
        return self._node.meta.state.auth.administrator

    def require_administrator(self, message: str) -> None:
        if self._privileges.is_restricted(self.user):
            raise CallerError(Status.NO_PERMISSION, message)

    def require_operation(self, operation: str) -> None:
        self._privileges.require_locally(self._session, operation)

    def require_on_table(self, privilege: TablePrivilege, table: ObjectName, *, by_tag: bool = False) -> None:
        TableAccess(self._node, self._session).require(privilege, table, by_tag=by_tag)


@dataclass(eq=False, repr=False)
class StatementGuard:
    """The only way to the handlers of table statements, which checks and audits each one as its class declares."""

    _node: NodeContext
    _privileges: PrivilegeChecker
    _audit: AuditLog
    _handlers: StatementHandlers

    async def execute(self, call: StatementCall, statement: TableStatement, context: ParseContext) -> StatementResult:
        """Bring the meta replica up to date, and then check, execute and audit a statement."""
        session = call.session
        await self._node.meta.barrier(self._node.write_deadline())
        session.require_open()
        handler = self._handlers.find(type(statement))
        self._require(session, statement, statement.checks_before_audit)

        async def run() -> StatementResult:
            self._require(session, statement, (item for item in Check if item not in statement.checks_before_audit))
            return await handler.run(call, statement, context)

        if not statement.is_audited:
            return await run()
        operation, details = statement.audit_operation, handler.describe(call, statement)
        if details.users:
            return await self._audit.run_for_users(session, operation, details.fields, details.users, run())
        text, has_values = details.text, statement.has_values
        if has_values:
            text = logged_text(self._node.meta.state.tables, session, text)
        return await self._audit.run_operation(
            session.user, session.client, operation, details.fields, run(), text=text, has_values=has_values
        )

    def _require(self, session: Session, statement: TableStatement, checks: Iterable[Check]) -> None:
        for check in checks:
            if check is Check.PRIVILEGE:
                statement.authorize(_SessionCaller(self._node, self._privileges, session))
            elif statement.allowed is not Allowed.ALWAYS:
                self._privileges.require_writable(allowed_during_restore=statement.allowed is Allowed.DURING_RESTORE)
