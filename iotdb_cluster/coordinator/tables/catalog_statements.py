"""Executes USE, FLUSH, and the statements that list the catalog and privileges."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.coordinator.read.queries import StatementCall
from iotdb_cluster.coordinator.tables import results
from iotdb_cluster.coordinator.tables.access import TableAccess
from iotdb_cluster.coordinator.tables.statement_handlers import StatementHandlers
from iotdb_cluster.rpc.clients.replies import EXECUTED
from iotdb_cluster.rpc.handler import Completion, ResultSet, Session
from iotdb_cluster.sql.ast import statements as tree
from iotdb_cluster.tables import statements as st


@dataclass(eq=False, repr=False)
class CatalogStatements:
    """Executes the statements that only look up names in the catalog, as far as the user sees it."""

    _node: NodeContext
    _update_tree: Callable[[Session, tree.Flush], Awaitable[Completion | None]]

    def add_handlers(self, handlers: StatementHandlers) -> None:
        handlers.add(st.Use, self._use)
        handlers.add(st.TableFlush, self._flush)
        handlers.add(st.ShowDatabases, self._show)
        handlers.add(st.ShowTables, self._show)
        handlers.add(st.Describe, self._show)
        handlers.add(st.ShowCreate, self._show)
        handlers.add(st.ListPrivileges, self._list_privileges)

    async def _use(self, call: StatementCall, statement: st.Use) -> Completion:
        call.session.database = TableAccess(self._node, call.session).database(statement.database).name
        return Completion(EXECUTED, database=statement.database)

    async def _flush(self, call: StatementCall, statement: st.TableFlush) -> Completion | None:
        access = TableAccess(self._node, call.session)
        for name in statement.databases:
            access.database(name)
        return await self._update_tree(call.session, tree.Flush(()))

    async def _show(
        self, call: StatementCall, statement: st.ShowDatabases | st.ShowTables | st.Describe | st.ShowCreate
    ) -> ResultSet:
        return results.catalog_result(
            TableAccess(self._node, call.session), statement, self._node.settings.timestamp_precision
        )

    async def _list_privileges(self, call: StatementCall, statement: st.ListPrivileges) -> ResultSet:
        return results.privileges_result(self._node.meta.state, call.session, statement)
