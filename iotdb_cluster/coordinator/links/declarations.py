"""Creates and alters the center's tables as sites declare theirs. Importing this module loads Arrow."""

from __future__ import annotations

import logging
from collections.abc import Callable
from datetime import UTC

from iotdb_cluster.common.link_records import Site
from iotdb_cluster.common.postgres.quoting import quote_name
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.coordinator.links.services import LinkServices
from iotdb_cluster.coordinator.links.tables import TableRowStore
from iotdb_cluster.coordinator.read.queries import StatementCall
from iotdb_cluster.coordinator.tables.definitions import change_catalog
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.links.messages import Declaration, Declare, Declared
from iotdb_cluster.links.pages import OutdatedColumns
from iotdb_cluster.links.rows import TableMapping
from iotdb_cluster.links.schemas import copy_version, needed_change
from iotdb_cluster.meta import commands
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.runtime.offload import INLINE_ITEMS_MAX, run_by_cost
from iotdb_cluster.tables import changes
from iotdb_cluster.tables import statements as st
from iotdb_cluster.tables.catalog import Category, Table
from iotdb_cluster.tables.errors import semantic_error

logger = logging.getLogger(__name__)

CHANGES_MAX = 64  # per declaration; the edge repeats it if more are needed
CLOCK_LEAD_MS_MAX = 86_400_000  # by which an edge's clock can move a horizon beyond the center's
EXACT_DOUBLE_MAX = 2**53


def mapping_of(site: Site, table: Table, names: list[str]) -> TableMapping:
    """Return the mapping of a site's rows to some columns of the center's table."""
    columns = {name: table.by_name[name] for name in names}
    types = {name: column.type for name, column in columns.items() if column.category is Category.FIELD}
    return TableMapping(table, columns, types, site_tag=(site.tag, site.name))


class Declarations:
    """Executes the `Declare` requests of sites. Their accounts need no privileges, and gain none."""

    def __init__(self, services: LinkServices, store: TableRowStore) -> None:
        self._services = services
        self._node = services.refreshing.node
        self._store = store

    async def declare(
        self, current: Callable[[], Site], request: Declare, declaration: Declaration
    ) -> tuple[TableMapping, Declared]:
        """Prepare a table for a site's rows, and record a break if they come from another history."""
        node = self._node
        table = await self._fitting_table(current, declaration)
        sent = [column.name for column in declaration.columns if column.category is not Category.TIME]
        mapping = mapping_of(current(), table, sent)
        await self._store.settle(mapping)  # a committed removal of an earlier connection must precede its rows
        origin = declaration.origin
        if (record := current().table(table.name)) is None or record.source != origin:
            has_rows = await self._store.has_rows(mapping)
            now_ms = node.world.clock.wall_ms()
            now_ms = max(now_ms, min(request.now_ms, now_ms + CLOCK_LEAD_MS_MAX))
            now = from_ms(now_ms, node.settings.timestamp_precision)
            source = commands.RecordSiteSource(current().name, request.token, table.name, origin, has_rows, now)
            await node.meta.propose(source, node.write_deadline())
            if has_rows:
                logger.warning("site %s sends %s from a new history; earlier rows stay", source.site, table.full_name)
        site = current()
        if (record := site.table(table.name)) is None or record.source != origin:
            raise OutdatedColumns(table.full_name)
        types = tuple(mapping.types.get(column.name, column.type) for column in declaration.columns)
        return mapping, Declared(types, copy_version(site, table), record.horizon, table.ttl_ms, record.held)

    async def _fitting_table(self, current: Callable[[], Site], declaration: Declaration) -> Table:
        node = self._node
        name = declaration.table.name
        cost = len(declaration.columns) / INLINE_ITEMS_MAX
        for _ in range(CHANGES_MAX):
            site = current()
            if node.meta.state.tables.database(site.database) is None:
                text = f"the database '{site.database}' was dropped at the center"
                raise semantic_error(f"{text}: create it there again")
            table = node.meta.state.tables.get(site.database, name)
            arguments = site, name, table, declaration.columns
            change = await run_by_cost(node.world.workers, cost, needed_change, *arguments)
            if change is None and table is not None:
                return table
            if isinstance(change, changes.SetColumnType) and table is not None:
                await self._widen(site, table, change)
            elif change is not None:
                await change_catalog(node, change, node.write_deadline())
                await node.meta.settle(node.write_deadline())
            await node.meta.barrier(node.write_deadline())
        raise OutdatedColumns(name)

    def _call(self, site: Site, text: str) -> StatementCall:
        administrator = self._node.meta.state.auth.administrator
        session = Session(0, administrator, "Z", f"site {site.name}", CURRENT_DIALECT, tables=True)
        return StatementCall(session, text, UTC, 1, 0, self._services.refreshing.next_query_id())

    async def _widen(self, site: Site, table: Table, change: changes.SetColumnType) -> None:
        """Widen a field, unless that would round the integers that the center has, which may be other sites'."""
        target = f"{quote_name(table.database)}.{quote_name(table.name)}"
        column = quote_name(change.column)
        statement = f"ALTER TABLE {target} ALTER COLUMN {column} SET DATA TYPE {change.new_type.name}"
        if table.by_name[change.column].type is ClientType.INT64:
            query = f"SELECT min({column}), max({column}) FROM {target}"
            result = await self._services.refreshing.queries.execute(self._call(site, query))
            try:
                batch = await result.fetch(1)
            finally:
                await result.close()
            extremes = [item.tolist()[0] for item in batch.columns] if batch else []
            if any(abs(value or 0) > EXACT_DOUBLE_MAX for value in extremes):
                text = f"the center has integers in '{change.column}' that DOUBLE would round"
                raise semantic_error(f"{text}: if that is acceptable, run {statement} there")
        await self._services.definitions.define(self._call(site, statement), st.Define(change))
        logger.info("site %s has widened %s of %s to %s", site.name, column, table.full_name, change.new_type.name)
