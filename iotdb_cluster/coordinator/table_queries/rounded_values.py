"""Finds the stored integers that ALTER COLUMN would round, because a DOUBLE has only 53 bits for them."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

from iotdb_cluster.auth.table_privileges import ObjectName, TablePrivilege
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import EXACT_DOUBLE_MAX
from iotdb_cluster.common.postgres.quoting import quote_name
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.coordinator.access.internal_sessions import administrator_session
from iotdb_cluster.coordinator.read.queries import StatementCall
from iotdb_cluster.coordinator.table_queries.execution import TableQueries
from iotdb_cluster.coordinator.tables.access import TableAccess
from iotdb_cluster.tables.catalog import Table, TableColumn
from iotdb_cluster.tables.changes import SetColumnType
from iotdb_cluster.tables.writes.corrections import select_from

_REMEDY = "The type cannot be changed back, so only an earlier backup has the exact values."


@dataclass(eq=False, repr=False)
class RoundingCheck:
    """Reads the fields that a statement is about to widen, also if its user may only alter them."""

    _node: NodeContext
    _queries: TableQueries

    async def warning(self, call: StatementCall, table: Table, change: SetColumnType) -> WarningText | None:
        """Return a warning if the change rounds a value of the table or of its materialized views."""
        for holder, column in self._widened_integers(table, change):
            if text := await self._describe_rounding(call, holder, column):
                return WarningText(f"{text}. {_REMEDY}")
        return None

    async def rounds(self, call: StatementCall, table: Table, change: SetColumnType) -> bool:
        """Return whether the change rounds a value of the table or of its materialized views. Raises CallerError."""
        for holder, column in self._widened_integers(table, change):
            if await self._rounded_value(call, holder, quote_name(column.name)) is not None:
                return True
        return False

    def _widened_integers(self, table: Table, change: SetColumnType) -> list[tuple[Table, TableColumn]]:
        fields = [(table, table.by_name[change.column], change.new_type)]
        for field in change.view_fields:
            if (view := self._node.meta.state.tables.by_id(field.database, field.table_id)) is not None:
                fields += [(view, column, field.type) for column in view.fields if column.id == field.column_id]
        return [
            (holder, column)
            for holder, column, kind in fields
            if column.type is ClientType.INT64 and kind is ClientType.DOUBLE
        ]

    async def _describe_rounding(self, call: StatementCall, table: Table, column: TableColumn) -> str:
        access = TableAccess(self._node, call.session)
        subject = f"'{column.name}' in '{table.full_name}'" if access.sees(table) else "a materialized view"
        try:
            example = await self._rounded_value(call, table, quote_name(column.name))
        except CallerError as error:  # the change itself needs no data group
            return f"integers of {subject} beyond 2^53 are now rounded, and the search for them failed: {error.message}"
        if example is None:
            return ""
        text = f"DOUBLE has rounded stored integers of {subject}"
        may_read = access.permits(TablePrivilege.SELECT, ObjectName(table.database, table.name))
        return f"{text}, such as {example} to {int(float(example))}" if may_read else text

    async def _rounded_value(self, call: StatementCall, table: Table, name: str) -> int | None:
        # Stored statistics answer the first query, so most tables need no scan.
        extremes = await self._first_row(call, select_from(table, f"min({name}), max({name})", None))
        if all(abs(value or 0) <= EXACT_DOUBLE_MAX for value in extremes):
            return None
        is_large = f"{name} > {EXACT_DOUBLE_MAX} OR {name} < -{EXACT_DOUBLE_MAX}"
        is_rounded = f"TRY_CAST(CAST({name} AS DOUBLE) AS INT64) IS DISTINCT FROM {name}"
        row = await self._first_row(call, select_from(table, name, f"({is_large}) AND {is_rounded}") + " LIMIT 1")
        return int(row[0]) if row else None

    async def _first_row(self, call: StatementCall, query: str) -> list[Any]:
        session = administrator_session(self._node, call.session.client)
        result = await self._queries.execute(replace(call, session=session, text=query, fetch_rows=1, parameters=()))
        try:
            batch = await result.fetch(1)
        finally:
            await result.close()
        return [column.tolist()[0] for column in batch.columns] if batch else []
