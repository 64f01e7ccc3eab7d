"""Creates and alters the center's tables as sites declare theirs. Importing this module loads Arrow."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from datetime import UTC

from iotdb_cluster.common.limits import EXACT_DOUBLE_MAX, INT64_MAX
from iotdb_cluster.common.link_records import ColumnBindings, Site
from iotdb_cluster.common.postgres.quoting import quote_name
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.time_units import DAY_MS
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.coordinator.access.internal_sessions import administrator_session
from iotdb_cluster.coordinator.links.services import LinkServices
from iotdb_cluster.coordinator.links.tables import TableRowStore
from iotdb_cluster.coordinator.read.queries import StatementCall
from iotdb_cluster.coordinator.tables.definitions import change_catalog
from iotdb_cluster.links.bindings import ColumnMatch
from iotdb_cluster.links.messages import Declaration, Declare, Declared
from iotdb_cluster.links.pages import OutdatedColumns
from iotdb_cluster.links.rows import TableMapping
from iotdb_cluster.links.schemas import (
    check_declaration,
    copy_version,
    kind_change,
    needed_change,
    privacy_change,
    table_creation,
)
from iotdb_cluster.meta import commands
from iotdb_cluster.meta.sites import without_breaks
from iotdb_cluster.runtime.offload import INLINE_ITEMS_MAX, run_by_cost
from iotdb_cluster.tables import changes
from iotdb_cluster.tables import statements as st
from iotdb_cluster.tables.catalog import Category, Table, TableColumn
from iotdb_cluster.tables.errors import semantic_error

logger = logging.getLogger(__name__)

CHANGES_MAX = 64  # per declaration; the edge repeats it if more are needed
CLOCK_LEAD_MS_MAX = DAY_MS  # by which an edge's clock can move a horizon beyond the center's


def mapping_of(site: Site, table: Table, columns: Mapping[str, TableColumn]) -> TableMapping:
    """Return the mapping of a site's rows to some columns of the center's table, given by their sent names."""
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
        match = await self._fitting_columns(current, request.token, declaration)
        table = match.table
        mapping = mapping_of(current(), table, match.columns)
        await self._store.settle(mapping)  # a committed removal of an earlier connection must precede its rows
        origin = declaration.origin
        if (record := current().table(table.name)) is None or record.source != origin:
            has_rows = await self._store.has_rows(mapping)
            now_ms = node.world.clock.wall_ms()
            now_ms = max(now_ms, min(request.now_ms, now_ms + CLOCK_LEAD_MS_MAX))
            now = from_ms(now_ms, node.settings.timestamp_precision)
            if declaration.keeps_future and (last := await self._store.last_row_time(mapping, now)) is not None:
                now = min(last + 1, INT64_MAX)
            source = commands.RecordSiteSource(current().name, request.token, table.name, origin, has_rows, now)
            await node.meta.propose(source, node.write_deadline())
            if has_rows:
                logger.warning("site %s sends %s from a new history; earlier rows stay", source.site, table.full_name)
        if (record := current().table(table.name)) and without_breaks(record, declaration.merged_origins) != record:
            merge = commands.EndSiteBreaks(
                current().name, request.token, table.name, origin, declaration.merged_origins
            )
            await node.meta.propose(merge, node.write_deadline())
        site = current()
        if (record := site.table(table.name)) is None or record.source != origin:
            raise OutdatedColumns(table.full_name)
        if (site.bindings_of(table.name) or match.recorded).renames != match.recorded.renames:
            raise OutdatedColumns(table.full_name)  # the version would claim a rename that the mapping lacks
        types = tuple(mapping.types.get(column.name, column.type) for column in declaration.columns)
        return mapping, Declared(types, copy_version(site, table), record.horizon, table.ttl_ms, record.held)

    async def _fitting_columns(self, current: Callable[[], Site], token: str, declaration: Declaration) -> ColumnMatch:
        """Create or alter the center's table until it has the declared columns, and record them."""
        node = self._node
        workers = node.world.workers
        name = declaration.table.name
        columns = declaration.columns
        cost = (len(columns) + len(node.meta.state.sites)) / INLINE_ITEMS_MAX
        await run_by_cost(workers, cost, check_declaration, current(), name, columns)
        for _ in range(CHANGES_MAX):
            site = current()
            if (table := self._table(site, name)) is None:
                await self._change(
                    await run_by_cost(workers, cost, table_creation, site, name, columns, declaration.kind)
                )
                continue
            if (dating := await run_by_cost(workers, cost, kind_change, table, columns, declaration.kind)) is not None:
                await self._change(dating)
                continue
            match = await run_by_cost(workers, cost, ColumnMatch, site, node.meta.state.sites.all(), table, declaration)
            await self._check_tags(site, match)
            await self._bind(site, token, match, await run_by_cost(workers, cost, match.with_conflicts))
            change = await run_by_cost(workers, cost, needed_change, table, columns, match.columns)
            change = change or privacy_change(site, table, declaration.private_tags, match.columns)
            if change is None:
                await self._bind(site, token, match, await run_by_cost(workers, cost, match.accepted))
                return match
            if isinstance(change, changes.SetColumnType):
                await self._widen(site, table, change)
                await node.meta.barrier(node.write_deadline())
            else:
                await self._change(change)
        raise OutdatedColumns(name)

    def _table(self, site: Site, name: str) -> Table | None:
        """Return the table for a site's rows, or None if it can be created. Raises CallerError otherwise."""
        catalog = self._node.meta.state.tables
        if catalog.database(site.database) is None:
            raise semantic_error(f"the database '{site.database}' was dropped at the center: create it there again")
        if (table := catalog.get(site.database, name)) is not None and not table.is_base_table:
            raise semantic_error(f"'{table.full_name}' is a view at the center: rename or drop it there")
        return table

    async def _change(self, change: changes.AnyChange) -> None:
        node = self._node
        await change_catalog(node, change, node.write_deadline())
        await node.meta.settle(node.write_deadline())
        await node.meta.barrier(node.write_deadline())

    async def _bind(self, site: Site, token: str, match: ColumnMatch, bindings: ColumnBindings) -> None:
        node = self._node
        if bindings != match.recorded:
            command = commands.BindSiteColumns(site.name, token, match.table.name, bindings)
            if not await node.meta.propose(command, node.write_deadline()):
                raise OutdatedColumns(match.table.full_name)

    async def _check_tags(self, site: Site, match: ColumnMatch) -> None:
        """Raise CallerError if the table lacks the site's tag, or seems to have the site's rows under other tags."""
        table = match.table
        mapping = mapping_of(site, table, {})
        has_site_tag = any(tag.name == site.tag for tag in table.tags)
        is_known = match.recorded.site_tag is not None or (has_site_tag and await self._store.has_rows(mapping))
        if not is_known and (former := await self._store.former_site_tag(mapping, site.tag, site.name)):
            text = f"'{table.full_name}' at the center has rows with '{site.name}' in the tag '{former}'"
            first = f"give the column '{site.tag}' another name and " if site.tag in table.by_name else ""
            advice = f"{first}rename '{former}' to '{site.tag}' there, or rename the table there"
            raise semantic_error(f"{text}, which would be stored twice: {advice}")
        if not has_site_tag:
            text = f"the table '{table.full_name}' at the center has no tag '{site.tag}'"
            raise semantic_error(f"{text}: add that tag, or rename the table there")
        if match.omitted_tags():
            match.check_replaced_tags(await self._store.used_tags(mapping))

    def _call(self, site: Site, text: str) -> StatementCall:
        session = administrator_session(self._node, f"site {site.name}")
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
