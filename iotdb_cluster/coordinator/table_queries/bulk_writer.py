"""Checks all the rows of a spool, and only then stores them. See docs/design/bulk-writes.md."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager, closing, nullcontext
from functools import partial
from typing import NamedTuple

import numpy as np

from iotdb_cluster.auth.table_privileges import TablePrivilege
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.blocks import Devices
from iotdb_cluster.common.columns import TextColumn
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import ENTRY_BYTES_MAX, MIB, TABLE_ATTRIBUTE_BYTES_MAX
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.coordinator.access.account_limits import latest_time_ms
from iotdb_cluster.coordinator.access.loads import RecordedLoad, records_loads
from iotdb_cluster.coordinator.schema.catalog import SchemaCatalog
from iotdb_cluster.coordinator.table_queries.overwrites import OverwriteSearch
from iotdb_cluster.coordinator.table_queries.spool import INLINE_BYTES, RowSpool, SpilledBatch, SpooledBatch, time_span
from iotdb_cluster.coordinator.table_queries.spool_files import SpoolDirectory, SpoolFile
from iotdb_cluster.coordinator.tables.access import TableAccess
from iotdb_cluster.coordinator.tables.attributes import AttributeWriter, attributes_too_large
from iotdb_cluster.coordinator.tables.definitions import current_definition
from iotdb_cluster.coordinator.tables.fine_times import with_exact_times, write_truncated
from iotdb_cluster.coordinator.tables.writer import TableWriter
from iotdb_cluster.coordinator.write.service import WriteService
from iotdb_cluster.coordinator.write.ttl import OutOfTtl, oldest_accepted
from iotdb_cluster.data.splitting import oversized_rows
from iotdb_cluster.dialects.write_outcomes import future_time_error, limit_exceeded, most_severe
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.rpc.session_memory import SessionMemory
from iotdb_cluster.runtime.offload import UNBOUNDED_COST, run_by_cost
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.tables.catalog import Category, Table
from iotdb_cluster.tables.errors import colliding_rows
from iotdb_cluster.tables.granted_devices import ALL_DEVICES, GrantedDevices
from iotdb_cluster.tables.layout import attribute_key
from iotdb_cluster.tables.rows import with_remainders, write_plan
from iotdb_cluster.tables.writes.batches import TableBatch, current_columns
from iotdb_cluster.tables.writes.repeated_rows import RowComparison

# These limit the memory of rows that are read back from disk: about 64 MiB for a check, and 24 MiB for a write.
CHECKS_MAX = 2
WRITES_MAX = 4


class IncompleteWrite(CallerError):
    """Storing a spool has failed with `error`. `note` says how many of its rows are stored."""

    def __init__(self, error: CallerError, stored: int, doubtful: int, total: int, load: RecordedLoad | None) -> None:
        self.error = error
        self.may_be_stored = stored + doubtful > 0
        missing = total - stored - doubtful
        self.note = f"of the {total} rows, {stored} are stored, {doubtful} may be stored, and {missing} are not"
        if load is not None:
            self.note = load.with_note(self.note)
        super().__init__(error.code, f"{error.message}; {self.note}", detailed_code=error.detailed_code)


class CheckedSpool(NamedTuple):
    """The result of a check. The rows must be stored under `load` if they would change a stored value.

    `overwriting` counts the rows that overwrite an earlier one of the spool, except in the tables that are `compared`.
    """

    overwriting: int
    load: RecordedLoad | None

    @property
    def note(self) -> str:
        """Once the rows are stored, a sentence that says how to undo that or why it is impossible, or ""."""
        return "" if self.load is None else self.load.note


class BulkWriter:
    """Creates spools, and passes their rows to `TableWriter`. It never creates tables or columns."""

    def __init__(
        self,
        node: NodeContext,
        writer: TableWriter,
        writes: WriteService,
        catalog: SchemaCatalog,
        attributes: AttributeWriter,
    ) -> None:
        self._catalog = catalog
        self._attributes = attributes
        self._node = node
        self._writer = writer
        self._writes = writes
        self._directory = SpoolDirectory(node)
        self._checking = asyncio.Semaphore(CHECKS_MAX)
        self._writing = asyncio.Semaphore(WRITES_MAX)

    def create_spool(self, memory: SessionMemory) -> RowSpool:
        """Return an empty spool, which the caller must clear."""
        return RowSpool(self._node, self._directory, memory)

    async def check_statement(
        self, session: Session, spool: RowSpool, table: Table, load_text: str | None, skipped: int = 0
    ) -> int:
        """Check the rows of a COPY or INSERT ... SELECT, which are those of a table after the `skipped` first ones.

        Returns the number of rows that are merged into another without a loss. Raises CallerError if two rows would
        overwrite each other, or if a row cannot be stored. With the statement's `load_text`, the spool can be undone
        if it changes a stored value.
        """
        if spool.counts[table.id] == skipped:
            return 0
        spool.keep_devices()
        merged = await self._compare(session, spool, table, skipped, compares_values=True)
        if not skipped:
            spool.compared.add(table.id)
        if load_text is not None:
            spool.loads.setdefault(table.id, (skipped, load_text))
        return merged

    async def check(self, session: Session, spool: RowSpool) -> CheckedSpool:
        """Raise the CallerError that storing the rows now would cause, as far as it can be foreseen."""
        await self._writer.widenings.catch_up()
        self._writer.require_writable()
        await spool.compact()
        node = self._node
        access = TableAccess(node, session)
        tables = {batch.table.id: current_definition(node, batch.table) for batch in spool.batches}
        granted = {table.id: access.require_devices(TablePrivilege.INSERT, table) for table in tables.values()}
        # A row that expires while the others arrive is stored all the same, or a long load could never succeed.
        oldest = {table.id: oldest_accepted(node, spool.began_ms, table, table.ttl_ms) for table in tables.values()}
        latest_ms = latest_time_ms(node, session.user)

        def check_batches() -> None:
            for batch in spool.batches:
                table = tables[batch.table.id]
                if table is not batch.table:
                    current_columns(batch.columns if isinstance(batch, SpilledBatch) else batch.values, table)
                low, high = time_span(spool.load(batch) if isinstance(batch, SpilledBatch) and batch.is_cut else batch)
                if low < oldest[table.id]:
                    raise ExpiredRow(table, low, oldest[table.id])
                if latest_ms is not None and high > from_ms(latest_ms, node.settings.timestamp_precision):
                    raise future_time_error()
                self._writes.check_plausible(high)

        await run_by_cost(node.world.workers, spool.cost, check_batches)
        overwriting = 0
        for table in tables.values():
            if table.id not in spool.compared:
                overwriting += await self._compare(session, spool, table, 0, compares_values=False)
            elif granted[table.id] is not ALL_DEVICES:  # the grants may have changed since the statement
                await self._compare(session, spool, table, 0, compares_values=False)
        if not await self._search_overwrites(spool, tables.values()):
            return CheckedSpool(overwriting, None)
        _, text = next(iter(spool.loads.values()))
        return CheckedSpool(overwriting, RecordedLoad.begin(node, session, text))

    async def _search_overwrites(self, spool: RowSpool, tables: Iterable[Table]) -> bool:
        """Return whether the spool needs a record. Raises CallerError if a truncated time collides."""
        node = self._node
        may_collide = spool.counts.total() > 1 and node.meta.state.features.collision_checks
        truncated = _truncated_tables(spool) if may_collide else set()
        is_load = bool(spool.loads) and records_loads(node)
        has_change = False
        for table in tables:
            # Only a marked table knows the original times of its rows.
            finds_collisions = table.id in truncated and table.has_truncated_times
            finds_changes = is_load and not has_change
            if finds_collisions or finds_changes:
                search = OverwriteSearch(
                    node,
                    self._catalog,
                    self._attributes,
                    partial(self._loaded, spool),
                    finds_collisions=finds_collisions,
                    finds_changes=finds_changes,
                )
                has_change |= await search.run(spool, table)
        return has_change

    async def _compare(
        self, session: Session, spool: RowSpool, table: Table, skipped: int, *, compares_values: bool
    ) -> int:
        """Check each row, compare the rows with each other, and return the number of those that repeat a key."""
        node = self._node
        table = current_definition(node, table)
        check = partial(_check_rows, TableAccess(node, session).require_devices(TablePrivilege.INSERT, table))
        count = spool.counts[table.id] - skipped
        precision = node.settings.timestamp_precision

        def compare() -> int:
            if count == 1:
                check(next(spool.read(table, skipped)))
                return 0
            with closing(SpoolFile(self._directory)) as scratch:
                batches = partial(spool.read, table, skipped)
                return RowComparison(table, batches, count, scratch, precision, compares_values=compares_values).run(
                    check
                )

        if not spool.is_spilled:
            return await run_by_cost(node.world.workers, spool.cost, compare)
        async with self._checking:
            return await node.world.workers.run(compare, pool=Pool.LONG)

    async def store(
        self,
        session: Session,
        spool: RowSpool,
        load: RecordedLoad | None,
        *,
        has_original_times: bool,
        after_first: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        """Store rows that have passed `check`. Raises IncompleteWrite.

        Times that a query of a table session returns are already truncated, so it lacks the original times.
        `after_first` is called once the first batch is stored.
        """
        batches = spool.batches
        writer = self._writer if load is None else self._writer.recording(load)
        truncated = _truncated_tables(spool)
        total = spool.counts.total()
        stored = collisions = 0
        for batch in batches:
            doubtful = 0
            try:
                async with self._loaded(spool, batch) as rows:
                    doubtful = len(rows)
                    collided = await self._write(writer, session, rows, batch.table.id in truncated, has_original_times)
                collisions += collided
                stored += doubtful - collided
                if load is not None:
                    load.statement.count_rows(doubtful - collided)
                doubtful = 0
                if after_first is not None and batch is batches[0]:
                    await after_first()
            except CallerError as error:
                raise IncompleteWrite(error, stored, doubtful, total, load) from None
        if load is not None:
            await load.statement.finish()
        if collisions:
            raise IncompleteWrite(colliding_rows(collisions), stored, 0, total, load)

    @asynccontextmanager
    async def _loaded(self, spool: RowSpool, batch: SpooledBatch) -> AsyncIterator[TableBatch]:
        """Yield the rows of a batch for the current version of their table, within the limit on such batches."""
        async with self._writing if spool.is_spilled else nullcontext():
            yield await self._load(spool, batch)

    async def _load(self, spool: RowSpool, batch: SpooledBatch) -> TableBatch:
        await self._writer.widenings.catch_up()
        self._writer.require_writable()
        table = current_definition(self._node, batch.table)
        if isinstance(batch, SpilledBatch):
            cost = UNBOUNDED_COST
        else:
            cost = 0 if table is batch.table else batch.size / INLINE_BYTES
        return await run_by_cost(self._node.world.workers, cost, lambda: spool.load(batch).converted(table))

    async def _write(
        self, writer: TableWriter, session: Session, batch: TableBatch, is_truncated: bool, has_original_times: bool
    ) -> int:
        """Write a batch, and return the number of its rows that collided with stored ones. Raises CallerError."""
        node, table, rows = self._node, batch.table, batch.rows()
        if table.ttl_ms is not None:
            end_ms = node.world.clock.wall_ms() + node.settings.write_timeout_ms
            if int(batch.times.min()) < oldest_accepted(node, end_ms, table, table.ttl_ms):
                writer = writer.ignoring_ttl()
        collisions = 0
        if is_truncated:
            collisions, error = await write_truncated(
                node, writer, session, table, rows, batch.all_remainders(), is_checked=True
            )
        else:
            rows = with_exact_times(table, rows) if has_original_times else rows
            failures = await writer.write_to(session, table, rows, node.write_deadline())
            error = most_severe(failure.error for failure in failures)
        if error is not None:
            raise error
        return collisions


class ExpiredRow(OutOfTtl):
    """The error for a spooled row that is older than the TTL of its `table`."""

    def __init__(self, table: Table, time: int, oldest: int) -> None:
        super().__init__(time, oldest)
        self.table = table


def _truncated_tables(spool: RowSpool) -> set[int]:
    return {batch.table.id for batch in spool.batches if batch.is_truncated}


def _check_rows(granted: GrantedDevices, batch: TableBatch) -> Devices:
    """Return the devices of some rows. Raises CallerError if one of them is too large, or is not granted."""
    table, rows = batch.table, batch.rows()
    devices = rows.devices_in(table)  # refuses tags that are too long
    if granted.rows_outside(devices, len(batch)) is not None:
        raise granted.rejection(table, devices.names)
    if batch.data_bytes < TABLE_ATTRIBUTE_BYTES_MAX // 2:
        return devices
    attribute_bytes = np.zeros(len(batch), np.int64)
    longest_bytes = 0
    for column, cells in batch.values.items():
        if isinstance(cells.values, TextColumn) and column.category is Category.ATTRIBUTE:
            attribute_bytes += (cells.values.lengths + len(attribute_key(column))) * cells.mask()
        elif isinstance(cells.values, TextColumn) and column.category is Category.FIELD:
            longest_bytes += int(cells.values.lengths.max())
    if attribute_bytes.max() > TABLE_ATTRIBUTE_BYTES_MAX:
        raise attributes_too_large()
    if longest_bytes > ENTRY_BYTES_MAX // 2:
        tablet = write_plan(table, rows.shape, rows.categories, False).tablet(rows)
        for _, size in oversized_rows(with_remainders(tablet, batch.all_remainders())):
            raise limit_exceeded(
                f"a row of the table has {size} bytes; the limit is about {ENTRY_BYTES_MAX // MIB} MiB"
            )
    return devices
