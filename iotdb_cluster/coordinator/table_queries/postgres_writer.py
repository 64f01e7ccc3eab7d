"""Writes the rows of PostgreSQL sessions to existing tables. Importing this module loads the query engine."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from datetime import tzinfo

from iotdb_cluster.auth.table_privileges import TablePrivilege
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import INSERTED_TIME_MS_MAX, INT64_MAX, KIB, MIB
from iotdb_cluster.common.postgres.inserts import TargetName
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.coordinator.access.account_limits import latest_time_ms
from iotdb_cluster.coordinator.access.privileges import PrivilegeChecker
from iotdb_cluster.coordinator.table_queries.postgres_targets import WriteTarget, expired_row
from iotdb_cluster.coordinator.table_queries.reader import postgres_scope
from iotdb_cluster.coordinator.tables.access import TableAccess
from iotdb_cluster.coordinator.tables.definitions import current_definition
from iotdb_cluster.coordinator.tables.fine_times import with_exact_times, write_truncated
from iotdb_cluster.coordinator.tables.writer import TableWriter
from iotdb_cluster.coordinator.write.ttl import oldest_accepted
from iotdb_cluster.dialects.write_outcomes import future_time_error, most_severe
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.runtime.cancellation import interruption_point
from iotdb_cluster.runtime.offload import run_by_cost
from iotdb_cluster.table_sql.postgres.assignments import InputSettings
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.errors import TableStatus, semantic_error, unknown_table
from iotdb_cluster.tables.writes.batches import TableBatch, group_batches, join_batches
from iotdb_cluster.tables.writes.inserts import MergedRowCounter

WRITE_BYTES = 6 * MIB  # batches are joined up to this size for one write
INLINE_BYTES = 128 * KIB  # larger batches are joined and compared on a worker thread

__all__ = ["PostgresWriter", "TableBatch", "WriteTarget"]  # the port does not import `tables` itself


class PostgresWriter:
    """Finds the targets of INSERT and COPY, and passes their rows to `TableWriter`. It never creates anything."""

    def __init__(self, node: NodeContext, privileges: PrivilegeChecker, writer: TableWriter) -> None:
        self._node = node
        self._privileges = privileges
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
        return WriteTarget(table, name, width, settings, (self._oldest(table), latest))

    def _oldest(self, table: Table) -> int:
        return oldest_accepted(self._node, self._node.world.clock.wall_ms(), table, table.ttl_ms)

    def require_writable(self) -> None:
        """Raise CallerError in read-only mode and during a full restore."""
        self._privileges.require_writable()

    async def compact(self, batches: Sequence[TableBatch], bytes_max: int = WRITE_BYTES) -> list[TableBatch]:
        """Return the same rows in fewer batches."""
        cost = sum(batch.size for batch in batches) / INLINE_BYTES
        return await run_by_cost(
            self._node.world.workers, cost, lambda: list(map(join_batches, group_batches(batches, bytes_max)))
        )

    async def check(self, session: Session, batches: Sequence[TableBatch]) -> int:
        """Raise the CallerError that writing the batches would cause, as far as it can be foreseen.

        Returns the number of rows that have the same time and tags as an earlier one.
        """
        await self._writer.widenings.catch_up()
        self.require_writable()
        tables = {batch.table.id: current_definition(self._node, batch.table) for batch in batches}
        access = TableAccess(self._node, session)
        granted = {table.id: access.require_devices(TablePrivilege.INSERT, table) for table in tables.values()}
        oldest = {table.id: self._oldest(table) for table in tables.values()}
        latest_ms = latest_time_ms(self._node, session.user)
        latest = INT64_MAX if latest_ms is None else from_ms(latest_ms, self._node.settings.timestamp_precision)

        def count_merged() -> int:
            counters = {table.id: MergedRowCounter(table) for table in tables.values()}
            for batch in batches:
                interruption_point()
                table = tables[batch.table.id]
                if batch.times.min() < oldest[table.id]:
                    raise expired_row(table)
                if int(batch.times.max()) > latest:
                    raise future_time_error()
                devices = counters[table.id].add(batch.rows_for(table))  # also refuses tags that are too long
                if granted[table.id].rows_outside(devices, len(batch.times)) is not None:
                    raise granted[table.id].rejection(table, devices.names)
            return sum(counter.counts()["merged"] for counter in counters.values())

        cost = sum(batch.size for batch in batches) / INLINE_BYTES
        return await run_by_cost(self._node.world.workers, cost, count_merged)

    async def write(self, session: Session, batches: Sequence[TableBatch]) -> int:
        """Store all rows except those whose truncated times collide, and return the number of those.

        Raises CallerError, after which any of the rows may be stored.
        """
        truncated = {batch.table.id for batch in batches if batch.remainders is not None}
        return sum([await self._write(session, batch, is_compared=batch.table.id in truncated) for batch in batches])

    async def _write(self, session: Session, batch: TableBatch, *, is_compared: bool) -> int:
        await self._writer.widenings.catch_up()
        table = current_definition(self._node, batch.table)
        cost = 0 if table is batch.table else batch.size / INLINE_BYTES
        rows = await run_by_cost(self._node.world.workers, cost, batch.rows_for, table)
        collisions = 0
        if is_compared:
            remainders = batch.all_remainders()
            collisions, error = await write_truncated(self._node, self._writer, session, table, rows, remainders)
        else:
            rows = with_exact_times(table, rows)
            failures = await self._writer.write_to(session, table, rows, self._node.write_deadline())
            error = most_severe(failure.error for failure in failures)
        if error is not None:
            raise expired_row(table) if error.code is Status.OUT_OF_TTL else error
        return collisions
