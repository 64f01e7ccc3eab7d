"""Widens an integer field to DOUBLE when line protocol sends it a fraction, unless that would round a stored value."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Mapping
from datetime import UTC

from msgspec import structs

from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import TABLES_MAX
from iotdb_cluster.common.sql_names import sql_name
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.coordinator.access.internal_sessions import administrator_session
from iotdb_cluster.coordinator.read.queries import StatementCall
from iotdb_cluster.coordinator.table_queries.rounded_values import RoundingCheck
from iotdb_cluster.coordinator.tables.access import TableAccess
from iotdb_cluster.coordinator.tables.definitions import DefinitionStatements
from iotdb_cluster.coordinator.views.services import RefreshServices
from iotdb_cluster.coordinator.views.source_changes import view_field_types
from iotdb_cluster.dialects.write_outcomes import WriteOutcome, outcome_of
from iotdb_cluster.meta.column_types import with_column_type
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.changes import SetColumnType
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.statements import Define

logger = logging.getLogger(__name__)

REFUSAL_MS = 30_000  # a refusal is remembered, so that a fleet's fractions do not each cause a scan


class FieldWidener:
    """Widens fields on behalf of senders, whose privileges the caller checks."""

    def __init__(self, services: RefreshServices, definitions: DefinitionStatements) -> None:
        self._node, self._services, self._definitions = services.node, services, definitions
        self._rounding = RoundingCheck(services.node, services.queries)
        self._refusals = Cache[int, dict[str, tuple[float, str]]]("refused_widenings", entries_max=TABLES_MAX)
        self._lock = asyncio.Lock()  # concurrent requests usually need the same change

    def refusals(self, table_id: int) -> Mapping[str, str]:
        """Return the fields of a table that could not be widened lately, each with the reason and a remedy."""
        if (refusals := self._refusals.peek(table_id)) is None:
            return {}
        now_ms = self._node.world.clock.monotonic_ms()
        return {name: reason for name, (end_ms, reason) in refusals.items() if now_ms < end_ms}

    async def widen(self, database: str, table_id: int, names: Iterable[str], *, is_trial: bool = False) -> None:
        """Make these fields DOUBLE, or add them to `refusals`. Raises CallerError if the sender should try again.

        A trial only finds the refusals.
        """
        async with self._lock:
            for name in names:
                table = self._node.meta.state.tables.by_id(database, table_id)
                column = None if table is None else table.by_name.get(name)
                if table and column and column.type is ClientType.INT64 and name not in self.refusals(table_id):
                    await self._widen(table, name, is_trial)

    async def _widen(self, table: Table, name: str, is_trial: bool) -> None:
        node, queries = self._node, self._services.queries
        statement = f"ALTER TABLE {table.sql_name} ALTER COLUMN {sql_name(name)} SET DATA TYPE DOUBLE"
        session = administrator_session(node, "line protocol")
        call = StatementCall(session, statement, UTC, 1, 0, self._services.next_query_id())
        change = SetColumnType(table.database, table=table.name, column=name, new_type=ClientType.DOUBLE)
        # The reasons name no value and no view, because the sender may not be allowed to see them.
        reason = "a materialized view cannot follow"
        try:
            widened = with_column_type(table, name, ClientType.DOUBLE)
            view_fields = await view_field_types(node, queries, TableAccess(node, session), widened)
            reason = "its values could not be checked"
            if await self._rounding.rounds(call, table, structs.replace(change, view_fields=view_fields)):
                reason = "DOUBLE would round stored integers"
                raise semantic_error(reason)
            reason = "that needs all nodes to be running"
            if not is_trial:
                await self._definitions.define(call, Define(change))
                logger.info("line protocol has widened %r of %r to DOUBLE", name, table.full_name)
        except CallerError as error:
            # A lasting obstacle rejects only these lines. A collector would hold back all others while it retries.
            if error.code is not Status.EXECUTE_STATEMENT_ERROR and outcome_of(error) is not WriteOutcome.REJECTED:
                raise
            logger.info("line protocol cannot widen %r of %r: %s", name, table.full_name, error.message)
            end_ms = node.world.clock.monotonic_ms() + REFUSAL_MS
            refusal = end_ms, f"it was not widened, because {reason}; to widen it yourself, run {statement}"
            self._refusals.put(table.id, {**(self._refusals.peek(table.id) or {}), name: refusal})
