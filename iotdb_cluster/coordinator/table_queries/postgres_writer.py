"""Finds the tables to which PostgreSQL sessions write. Importing this module loads the query engine."""

from __future__ import annotations

import shlex
from datetime import tzinfo

from iotdb_cluster.auth.table_privileges import TablePrivilege
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import INSERTED_TIME_MS_MAX
from iotdb_cluster.common.postgres.inserts import TargetName
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.coordinator.table_queries.postgres_targets import WriteTarget
from iotdb_cluster.coordinator.table_queries.reader import postgres_scope
from iotdb_cluster.coordinator.tables.access import TableAccess
from iotdb_cluster.coordinator.tables.writer import TableWriter
from iotdb_cluster.coordinator.write.ttl import oldest_accepted
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.table_sql.postgres.assignments import InputSettings
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.errors import TableStatus, semantic_error, unknown_table
from iotdb_cluster.tables.writes.batches import TableBatch

__all__ = ["PostgresWriter", "TableBatch", "WriteTarget"]  # the port does not import `tables` itself


class PostgresWriter:
    """Finds the targets of INSERT and COPY. It never creates anything."""

    def __init__(self, node: NodeContext, writer: TableWriter) -> None:
        self._node = node
        self._writer = writer

    async def target(
        self, session: Session, name: TargetName, width: int | None, zone: tzinfo, date_order: str
    ) -> WriteTarget:
        """Return the columns that a statement writes, if the user may write them. Raises CallerError."""
        session.require_open()
        settings = InputSettings(zone, date_order, self._node.settings.timestamp_precision)
        await self._writer.widenings.catch_up()
        try:
            return self._target(session, name, width, settings)
        except CallerError:  # this node may not have applied a recent CREATE, ALTER or GRANT
            await self._node.meta.barrier(self._node.write_deadline())
            return self._target(session, name, width, settings)

    def _target(self, session: Session, name: TargetName, width: int | None, settings: InputSettings) -> WriteTarget:
        access = TableAccess(self._node, session)
        *databases, schema = name.qualifiers or ["public"]
        if databases not in ([], [session.database]):
            raise semantic_error("a statement can only write to the connected database")
        scope = postgres_scope(access, session.database, schema, name.table)
        try:
            table = access.stored_table(scope, TablePrivilege.INSERT, by_tag=True)
        except CallerError as error:
            if error.detailed_code != TableStatus.TABLE_NOT_EXIST:
                raise
            raise unknown_table(*scope, f"create it with iotdb sql --database {shlex.quote(scope.database)}") from None
        latest = from_ms(INSERTED_TIME_MS_MAX, settings.precision)
        now = from_ms(self._node.world.clock.wall_ms(), settings.precision)
        return WriteTarget(table, name, width, settings, (self._oldest(table), latest), now)

    def _oldest(self, table: Table) -> int:
        return oldest_accepted(self._node, self._node.world.clock.wall_ms(), table, table.ttl_ms)
