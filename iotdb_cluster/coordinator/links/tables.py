"""Reads and changes the rows of linked tables, at either end. Importing this module loads Arrow."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing

from iotdb_cluster.cluster.maintenance import source_databases
from iotdb_cluster.cluster.replicas import confirm_databases
from iotdb_cluster.cluster.transport.messages import OPEN_DELETES
from iotdb_cluster.common.blocks import Block, Tablet, span_of
from iotdb_cluster.common.columns import pick
from iotdb_cluster.common.errors import READ_ONLY_MESSAGE, CallerError, Status
from iotdb_cluster.common.limits import INT64_MAX, MIB
from iotdb_cluster.coordinator.access.internal_sessions import administrator_session
from iotdb_cluster.coordinator.corrections.execution import PART_BYTES, CorrectionParts
from iotdb_cluster.coordinator.corrections.reads import ComputedRows, divide_step
from iotdb_cluster.coordinator.corrections.statement_queue import StatementQueue
from iotdb_cluster.coordinator.links.services import LinkServices
from iotdb_cluster.coordinator.read.queries import QueryStepRunner, StatementCall
from iotdb_cluster.coordinator.schema.catalog import database_ref
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef
from iotdb_cluster.coordinator.tables.attributes import AttributeValues
from iotdb_cluster.coordinator.tables.definitions import current_definition
from iotdb_cluster.data.correction_entries import CorrectionSource, encode_row_step
from iotdb_cluster.dialects.write_outcomes import most_severe
from iotdb_cluster.links import reads
from iotdb_cluster.links.differences import Differences
from iotdb_cluster.links.pages import OutdatedColumns
from iotdb_cluster.links.rows import LinkRows, TableMapping, values_of
from iotdb_cluster.links.slices import Extent, Slice
from iotdb_cluster.query.budget import MemoryAccount
from iotdb_cluster.query.requests import Steps
from iotdb_cluster.rpc.zones import zone_info
from iotdb_cluster.runtime.offload import INLINE_ITEMS_MAX, run_by_cost
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.layout import attribute_key

INLINE_BYTES_MAX = MIB  # of rows that are converted to tablets on the event loop
COPIES = 2  # of written rows: as tablets, and as log entries


class TableRowStore:
    """The access of links and sites to tables, at strong consistency and without privilege checks.

    All methods raise CallerError, which is `OutdatedColumns` if the table no longer has the mapping's columns.
    """

    def __init__(self, linking: LinkServices) -> None:
        self._services = services = linking.refreshing
        self._node = services.node
        self._widenings = linking.writer.widenings
        self._attributes = linking.attributes
        self._histories = linking.histories
        self._queue = StatementQueue(services.node, services.catalog, services.schema)

    # --- reading ------------------------------------------------------------------------------------------------------

    async def read(self, mapping: TableMapping, piece: Slice, bytes_max: int) -> LinkRows | Extent:
        """Return the rows of a slice, or its extent if they exceed `bytes_max`."""
        await self._confirm_replicas(mapping, piece.low, piece.high)
        return await self._query(mapping, lambda: reads.read_slice(mapping, piece, bytes_max))

    async def first_row_time(self, mapping: TableMapping, low: int, high: int) -> int | None:
        """Return the time of the first row in [low, high], or None. All three are in the center's precision."""
        await self._confirm_replicas(mapping, low, high)
        return await self._query(mapping, lambda: reads.first_row_time(mapping, low, high))

    async def last_row_time(self, mapping: TableMapping, low: int) -> int | None:
        """Return the time of the last row, or None if there is none from `low` on."""
        await self._confirm_replicas(mapping, low, INT64_MAX)
        return await self._query(mapping, lambda: reads.last_row_time(mapping, low))

    async def has_rows(self, mapping: TableMapping) -> bool:
        """Return whether the site has any device in the center's table."""
        return await self._query(mapping, lambda: reads.has_devices(mapping))

    async def used_tags(self, mapping: TableMapping) -> set[str]:
        """Return the tags of the center's table in which any device of the site has a value."""
        return await self._query(mapping, lambda: reads.used_tags(mapping))

    async def former_site_tag(self, mapping: TableMapping, site_tag: str, site: str) -> str | None:
        """Return a tag that has a site's name in a device without a value in `site_tag`, or None."""
        return await self._query(mapping, lambda: reads.former_site_tag(mapping, site_tag, site))

    async def settle(self, mapping: TableMapping) -> None:
        """Wait until the deletes and statements that are now changing the table's rows have ended."""
        deadline = self._node.write_deadline()
        for record in source_databases(self._node.meta.state, mapping.table):
            await self._services.schema.wait_until_retired(database_ref(record), OPEN_DELETES, deadline)

    async def _confirm_replicas(self, mapping: TableMapping, low: int, high: int) -> None:
        databases = [record.id for record in source_databases(self._node.meta.state, mapping.table)]
        await confirm_databases(self._node, databases, *reads.local_range(mapping, low, high))

    async def _query[T](self, mapping: TableMapping, steps: Callable[[], Steps[T]]) -> T:
        services = self._services

        async def run(runner: QueryStepRunner) -> T:
            runner.reads.require_latest()
            if needed := runner.query.needed_bytes:
                await services.executor.queue.acquire(runner.query, needed, needed)
            return await runner.run_unbounded(steps())

        client = "link" if mapping.site_tag is None else f"site {mapping.site_tag[1]}"
        session = administrator_session(self._node, client)
        text = f"read {mapping.table.full_name} for replication"
        call = StatementCall(session, text, zone_info("Z"), 0, 0, services.next_query_id())
        result = await services.executor.compute(call, run)
        await self._node.meta.barrier(self._node.write_deadline())
        self._require_columns(mapping)  # a column that was dropped meanwhile reads as null
        return result

    def _require_columns(self, mapping: TableMapping) -> None:
        current = current_definition(self._node, mapping.table)
        if current is not mapping.table:
            series = {(column.id, column.type, column.source) for column in current.columns}
            is_kept = all((column.id, column.type, column.source) in series for column in mapping.columns.values())
            if not is_kept or current.view != mapping.table.view:
                raise OutdatedColumns(mapping.table.full_name)

    # --- writing ------------------------------------------------------------------------------------------------------

    async def append(self, batches: Sequence[tuple[TableMapping, LinkRows]]) -> None:
        """Write rows, except those that have expired, and then attributes, except those of unknown devices."""
        if stored := [(mapping, rows) for mapping, rows in batches if len(rows) and not rows.of_attributes]:
            await self._write_rows(stored)
        for mapping, rows in batches:
            if rows.of_attributes:
                await self._set_attributes(mapping, rows, removes=False)

    async def write(self, mapping: TableMapping, differences: Differences) -> None:
        """Write the missing and different rows or attributes."""
        await self.append([(mapping, differences.written)])

    async def _write_rows(self, batches: Sequence[tuple[TableMapping, LinkRows]]) -> None:
        node = self._node
        await self._widenings.catch_up()
        for mapping, rows in batches:
            self._require_columns(mapping)
            if mapping.table.is_undated and rows.times.any():
                raise semantic_error(f"the rows of the undated table '{mapping.table.name}' must have the time 0")
        size = sum(rows.nbytes for _, rows in batches)
        cost = max(size / INLINE_BYTES_MAX, sum(len(rows.fields) for _, rows in batches) / INLINE_ITEMS_MAX)
        with closing(MemoryAccount(node.query_budget, node.settings)) as account:
            account.change(COPIES * size, "the rows of a site")
            tablets = await run_by_cost(node.world.workers, cost, _tablets, batches)
            self._services.writes.check_plausible(max(span_of(tablet)[1] for tablet in tablets))
            failures = await self._services.writes.write_table_rows(tablets, node.write_deadline(), compared=False)
        if error := most_severe(item.error for item in failures if item.error.code is not Status.OUT_OF_TTL):
            raise error
        for mapping, _ in batches:
            self._require_columns(mapping)

    def _storage(self, mapping: TableMapping) -> DatabaseRef:
        return self._services.catalog.table_storage(mapping.table.storage_path)

    def _require_writable(self) -> None:
        if self._node.meta.state.read_only:
            raise CallerError(Status.QUERY_PROCESS_ERROR, READ_ONLY_MESSAGE)

    async def _set_attributes(self, mapping: TableMapping, rows: LinkRows, *, removes: bool) -> None:
        if rows.fields:
            self._require_writable()
            values = await self._node.world.workers.run(_attribute_values, mapping, rows, removes, pool=Pool.SHORT)
            await self._histories.before_values(mapping.table, values)
            await self._attributes.store(self._storage(mapping), values, self._node.write_deadline())
            self._require_columns(mapping)

    async def remove(self, mapping: TableMapping, differences: Differences) -> None:
        """Remove the surplus rows, values or attributes. After an error, some of them may have been removed."""
        if differences.cleared.of_attributes:
            await self._set_attributes(mapping, differences.cleared, removes=True)
            return
        if len(differences.removed):
            await self._correct(
                mapping,
                [await self._node.world.workers.run(differences.removed.tablet, mapping, pool=Pool.SHORT)],
                deletes=True,
            )
        if len(differences.cleared):
            await self._correct(mapping, differences.clearing_tablets(mapping), deletes=False)

    async def _correct(self, mapping: TableMapping, tablets: Iterable[Tablet], *, deletes: bool) -> None:
        """Apply tablets as corrections, which name each row. They are iterated on a worker."""
        node, services = self._node, self._services
        storage = self._storage(mapping)
        steps = (step for tablet in tablets for step in divide_step([tablet]))
        source = CorrectionSource("site", "the deletes of a site", deletes, "Z", node.world.clock.wall_ms())
        while (part := await node.world.workers.run(_next_part, steps, pool=Pool.SHORT)).steps:
            self._require_writable()
            async with self._queue.turn(storage, None) as number:
                if number is None:  # the table has never had a row
                    return
                parts = CorrectionParts(
                    node, services.catalog, storage, number, mapping.table, self._require_writable, None
                )
                await parts.begin(source, services.schema)
                await parts.commit(part, None)
            await self._queue.wait_until_complete(storage, number, parts.deadline())


def _tablets(batches: Sequence[tuple[TableMapping, LinkRows]]) -> list[Tablet]:
    return [rows.tablet(mapping) for mapping, rows in batches]


def _attribute_values(mapping: TableMapping, rows: LinkRows, removes: bool) -> AttributeValues:
    values: AttributeValues = {}
    for name, column in rows.fields.items():
        positions, cells = values_of(column)
        texts = [None if removes else text.decode() for text in cells.tolist()]
        values[attribute_key(mapping.attributes[name])] = dict(zip(pick(rows.names, positions), texts, strict=True))
    return values


def _next_part(steps: Iterator[Sequence[Block]]) -> ComputedRows:
    """Encode as many of the remaining steps as one correction should have."""
    part = ComputedRows()
    while part.size < PART_BYTES and (step := next(steps, None)) is not None:
        part.steps.append(encode_row_step(step))
        part.size += len(part.steps[-1])
    return part
