"""Statements that select devices or delete rows: UPDATE, DELETE, and SHOW, COUNT and DELETE DEVICES."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING, Any

from msgspec import structs

from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.errors import CallerError, OutcomeUnknown
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.coordinator.access.account_limits import query_ms_max, query_time_error
from iotdb_cluster.coordinator.access.loads import RecordedLoad
from iotdb_cluster.coordinator.access.privileges import PrivilegeChecker
from iotdb_cluster.coordinator.access.undoable import UndoableStatement
from iotdb_cluster.coordinator.buffered_result import BufferedResult, PagedResult
from iotdb_cluster.coordinator.corrections.batches import BatchGuard
from iotdb_cluster.coordinator.corrections.execution import CorrectionStatements
from iotdb_cluster.coordinator.corrections.kept_readings import DeletedDevices
from iotdb_cluster.coordinator.corrections.resends import ResendGuard
from iotdb_cluster.coordinator.corrections.selections import condition_selections, device_selections, range_selections
from iotdb_cluster.coordinator.corrections.statement_queue import StatementQueue
from iotdb_cluster.coordinator.histories.writer import HistoryWriter
from iotdb_cluster.coordinator.read.queries import StatementCall
from iotdb_cluster.coordinator.read.statement_reads import ReadServices, read_schema
from iotdb_cluster.coordinator.schema.changes import SchemaChanges
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef
from iotdb_cluster.coordinator.table_queries.execution import TableQueries
from iotdb_cluster.coordinator.tables.access import TableAccess
from iotdb_cluster.coordinator.tables.attributes import AttributeValues
from iotdb_cluster.coordinator.tables.definitions import current_definition
from iotdb_cluster.coordinator.tables.results import columns_result, rows_result
from iotdb_cluster.coordinator.tables.statement_handlers import StatementHandlers
from iotdb_cluster.coordinator.tables.steps import delete_steps, range_steps, update_steps
from iotdb_cluster.coordinator.tables.view_binding import frozen_before
from iotdb_cluster.coordinator.views.source_deletes import table_delete_warning
from iotdb_cluster.data.entries import IntentKind
from iotdb_cluster.data.statement_steps import StatementStep
from iotdb_cluster.dialects.write_outcomes import outcome_of
from iotdb_cluster.meta.undo_selections import Effect, Selection
from iotdb_cluster.rpc.clients.replies import EXECUTED
from iotdb_cluster.rpc.handler import Completion
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.schema import PathPattern
from iotdb_cluster.sql.times import ParseContext
from iotdb_cluster.tables import statements as st
from iotdb_cluster.tables.catalog import Category, Table
from iotdb_cluster.tables.errors import semantic_error, unknown_column
from iotdb_cluster.tables.granted_devices import ALL_DEVICES, granted_in, restricted
from iotdb_cluster.tables.layout import attribute_key
from iotdb_cluster.tables.parsing.parser import parse_condition
from iotdb_cluster.tables.writes.bounds import enclosing_tags
from iotdb_cluster.tables.writes.corrections import RowCorrection
from iotdb_cluster.tables.writes.deletes import deleted_ranges, device_pattern

if TYPE_CHECKING:
    from iotdb_cluster.tables.scans.interface import DeviceList

DROP_CHECK_MS = 1_000  # to find out whether a statement failed because its table was dropped
_ALL_TIMES = (INT64_MIN, INT64_MAX)
_LISTING_MODULE = "iotdb_cluster.tables.scans.devices"


def _strings(array: Any) -> Column:
    from iotdb_cluster.tables.arrays import from_arrow

    return from_arrow(array, ClientType.STRING)


def _add_values(values: AttributeValues, devices: Sequence[str], arrays: dict[str, Any]) -> None:
    for key, array in arrays.items():
        values.setdefault(key, {}).update(zip(devices, array.to_pylist(), strict=True))


def _assigned_category(table: Table, statement: st.Update) -> Category:
    """Return whether an UPDATE sets fields or attributes. Raises CallerError for other columns, and for both."""
    for name, _ in statement.assignments:
        if name not in table.by_name:
            raise unknown_column(name)
        if table.by_name[name].category not in (Category.FIELD, Category.ATTRIBUTE):
            advice = "copy the rows with INSERT ... SELECT, and delete the old ones"
            raise semantic_error(f"UPDATE cannot set '{name}', because the time and the tags identify a row: {advice}")
    category, *others = {table.by_name[name].category for name, _ in statement.assignments}
    if others:
        raise semantic_error("UPDATE sets either fields of rows or attributes of devices: use two statements")
    return category


class DeviceStatements:
    """Executes UPDATE, DELETE and the DEVICES statements. The caller must first bring the meta replica up to date."""

    def __init__(
        self,
        services: ReadServices,
        changes: SchemaChanges,
        queries: TableQueries,
        privileges: PrivilegeChecker,
        resends: ResendGuard,
        histories: HistoryWriter,
    ) -> None:
        self._histories = histories
        self._services = services
        self._node = services.node
        self._changes = changes
        self.queue = StatementQueue(services.node, services.catalog, changes)
        self._resends = resends
        self.batches = BatchGuard(services.node, services.catalog, changes, self._resends)
        self._queries = queries
        self._corrections = CorrectionStatements(
            services.node, services.catalog, changes, self.queue, queries, privileges
        )

    def add_handlers(self, handlers: StatementHandlers) -> None:
        handlers.add(st.ShowTableDevices, self.show)
        handlers.add(st.CountTableDevices, self.show)
        handlers.add_with_context(st.Update, partial(self._run_undoably, self._update))
        handlers.add(st.ForgetCorrections, self._forget_corrections)
        handlers.add_with_context(st.Delete, partial(self._run_undoably, self.delete))
        handlers.add_with_context(st.DeleteDevices, self._delete_devices_undoably)

    async def _run_undoably(
        self, run: Callable[..., Awaitable[Completion | None]], call: StatementCall, *arguments: object
    ) -> Completion | None:
        undo = UndoableStatement(self._node, call.session, call.text)
        return await undo.complete(run(call, *arguments, undo))

    async def _delete_devices_undoably(
        self, call: StatementCall, statement: st.DeleteDevices, context: ParseContext
    ) -> BufferedResult:
        undo = UndoableStatement(self._node, call.session, call.text)
        result = await self.delete_devices(call, statement, context, undo)
        await undo.finish()
        result.header = replace(result.header, undo=undo.note)
        return result

    async def _declare(
        self, undo: UndoableStatement | None, select: Callable[..., Sequence[Selection]], *arguments: object
    ) -> None:
        """Give a statement's record the result of a function that describes its selections."""
        if undo is not None:
            undo.select(await self._node.world.workers.run(select, *arguments, pool=Pool.SHORT))

    async def count_rows(self, call: StatementCall, table: Table) -> int | None:
        """Count all rows of a table for the record of its drop. Return None if that fails or takes long."""
        return await self._corrections.count_rows(call, table, None, self._node.clock.wall_ms())

    async def _load_listing_module(self, table: Table) -> Any:
        if table.is_system or table.query is not None:
            raise semantic_error(f"'{table.full_name}' has no devices: use SELECT")
        return await self._node.world.workers.run(import_module, _LISTING_MODULE, pool=Pool.LONG)  # loads Arrow

    async def _list_devices(
        self, call: StatementCall, table: Table, where: str | None, *, latest: bool
    ) -> AsyncIterator[DeviceList]:
        """Yield pages of devices, which include all that `where` selects. There is at least one page."""
        listings, request = await self._load_listing_module(table), None
        context = ParseContext(call.zone, self._node.clock.wall_ms(), self._node.settings.timestamp_precision)
        tags = await self._node.world.workers.run(enclosing_tags, table, where, context, pool=Pool.SHORT)
        clock = self._node.world.clock
        began_ms = clock.monotonic_ms()
        while True:
            # Each page is a query of its own, but a change keeps other accounts' statements waiting for all of them.
            if latest and clock.monotonic_ms() - began_ms > (limit_ms := query_ms_max(self._node, call.session)):
                raise query_time_error(limit_ms)
            devices, next_request = await read_schema(
                self._services, call.session, call.timeout_ms, listings.device_page(table, tags, request), latest=latest
            )
            if latest and table.attributes:
                # An attribute that was dropped meanwhile reads as null, so a condition would select the wrong devices.
                await self._node.meta.barrier(self._node.write_deadline())
                ids = {column.id for column in current_definition(self._node, table).columns}
                if any(column.id not in ids for column in table.attributes):
                    table = structs.replace(
                        table, columns=tuple(column for column in table.columns if column.id in ids)
                    )
                    continue
            yield devices
            if (request := next_request) is None:
                return

    async def _select_devices(
        self, call: StatementCall, table: Table, where: str | None, *, latest: bool
    ) -> AsyncIterator[DeviceList]:
        async for devices in self._list_devices(call, table, where, latest=latest):
            if where is None:
                yield devices
            else:
                positions, _ = await self._queries.evaluate(call, devices, where, ())
                yield await self._node.world.workers.run(devices.take, positions, pool=Pool.SHORT)

    async def _count(self, call: StatementCall, table: Table, where: str | None, *, latest: bool) -> int:
        if where is None and table.view is None and granted_in(table) is ALL_DEVICES:
            steps = (await self._load_listing_module(table)).device_count(table)
            return int(await read_schema(self._services, call.session, call.timeout_ms, steps, latest=latest))
        return sum([len(devices) async for devices in self._select_devices(call, table, where, latest=latest)])

    async def show(self, call: StatementCall, statement: st.ShowTableDevices | st.CountTableDevices) -> BufferedResult:
        access = TableAccess(self._node, call.session)
        table = access.table(statement.table, statement.privilege, by_tag=True)
        if not table.is_system:
            table = restricted(table, access.require_devices(statement.privilege, table))
        if isinstance(statement, st.CountTableDevices):
            count = await self._count(call, table, statement.where, latest=False)
            return rows_result("count(devices):INT64", [(count,)])
        pages = self._result_pages(call, table, statement)
        return PagedResult(await anext(pages), pages)

    async def _result_pages(
        self, call: StatementCall, table: Table, statement: st.ShowTableDevices
    ) -> AsyncIterator[BufferedResult]:
        start, stop = statement.offset, INT64_MAX if statement.limit is None else statement.offset + statement.limit
        async for devices in self._select_devices(call, table, statement.where, latest=False):
            rows = slice(min(start, len(devices)), min(stop, len(devices)))
            columns = [(name, ClientType.STRING, _strings(values)[rows]) for name, values in devices.labels.items()]
            yield columns_result(columns, rows.stop - rows.start if columns else 0)
            start, stop = start - rows.start, stop - rows.stop
            if not stop:
                return

    @asynccontextmanager
    async def _storage(self, table: Table) -> AsyncIterator[DatabaseRef]:
        """Yield a table's hidden database. If the body fails and the table was dropped, raise that error instead."""
        try:
            yield self._services.catalog.table_storage(table.storage_path)
        except CallerError as error:
            if not outcome_of(error).is_final:
                try:
                    await self._node.meta.barrier(
                        self._node.write_deadline().within(self._node.calls.patience_ms(DROP_CHECK_MS))
                    )
                except CallerError:
                    raise error from None
            current_definition(self._node, table)
            raise

    async def _update(
        self, call: StatementCall, statement: st.Update, context: ParseContext, undo: UndoableStatement
    ) -> Completion:
        table = TableAccess(self._node, call.session).stored_table(statement.table, statement.privilege, by_tag=True)
        category = _assigned_category(table, statement)
        assignments = tuple((table.by_name[name], text) for name, text in statement.assignments)
        change = RowCorrection(table, assignments, statement.where)
        if category is Category.FIELD:
            return await self._with_history(call, table, statement.where, self._correct(call, change, context, undo))
        table = await self._corrections.restrict(call, change, context)
        count, is_dated = 0, False
        values: AttributeValues = {}

        async def plan() -> AsyncIterator[Iterable[StatementStep]]:
            nonlocal count, is_dated
            async for devices in self._list_devices(call, table, statement.where, latest=True):
                selected, steps = await self._update_steps(call, devices, statement, values)
                count += selected
                yield steps
            is_dated = True  # all steps are valid by now
            await self._histories.before_values(table, values, RecordedLoad(self._node, undo))

        async with self._storage(table) as storage:
            await self._declare(undo, condition_selections, storage.id, Effect.SETS_ATTRIBUTES, change, context)
            with self._resends.protect(call.session, change, storage) as check:
                try:
                    await self.queue.execute(storage, plan, check, undo)
                except CallerError as error:
                    if is_dated and not isinstance(error, OutcomeUnknown):
                        await self._histories.confirm(table, values)
                    raise
        return Completion(EXECUTED, counts={"devices": count})

    async def _correct(
        self, call: StatementCall, correction: RowCorrection, context: ParseContext, undo: UndoableStatement | None
    ) -> Completion:
        async with self._storage(correction.table) as storage:
            effect = Effect.OTHER if correction.deletes else Effect.SETS_FIELDS
            await self._declare(undo, condition_selections, storage.id, effect, correction, context)
            with self._resends.protect(call.session, correction, storage) as check:
                count, notice = await self._corrections.execute(call, correction, storage, context, check, undo)
        return Completion(notice or EXECUTED, counts={"deleted" if correction.deletes else "updated": count})

    async def _forget_corrections(self, call: StatementCall, statement: st.ForgetCorrections) -> None:
        table = TableAccess(self._node, call.session).stored_table(statement.table, statement.privilege)
        async with self._storage(table) as storage:
            await self._corrections.forget(storage)

    async def _update_steps(
        self, call: StatementCall, devices: DeviceList, statement: st.Update, values: AttributeValues
    ) -> tuple[int, Iterable[StatementStep]]:
        """Return the number of devices that an UPDATE of attributes selects, and the steps that change them.

        If the table has a history, their new values are added to `values`.
        """
        names, expressions = zip(*statement.assignments, strict=True)
        table = devices.table
        _assigned_category(table, statement)  # a column may have been dropped meanwhile
        positions, results = await self._queries.evaluate(call, devices, statement.where, expressions)
        for name, (kind, _) in zip(names, results, strict=True):
            if kind not in (None, ClientType.STRING, ClientType.TEXT):
                raise semantic_error(f"the new value of '{name}' must be a string: use CAST(... AS STRING)")
        selected = await self._node.world.workers.run(devices.take, positions, pool=Pool.SHORT)
        old = {attribute_key(column): selected.labels[column.name] for column in table.attributes}
        new = {attribute_key(table.by_name[name]): array for name, (_, array) in zip(names, results, strict=True)}
        if self._node.meta.state.tables.history_of(table) is not None:
            await self._node.world.workers.run(_add_values, values, selected.selection.devices, new, pool=Pool.SHORT)
        return len(selected), update_steps(selected.selection.devices, old, new)

    async def delete(
        self, call: StatementCall, statement: st.Delete, context: ParseContext, undo: UndoableStatement | None = None
    ) -> Completion | None:
        access = TableAccess(self._node, call.session)
        if (table := access.table(statement.table, statement.privilege, by_tag=True)).derivation is None:
            table = access.stored_table(statement.table, statement.privilege, by_tag=True)
        deletable = restricted(table, access.require_devices(statement.privilege, table))
        try:
            ranges = await self._ranges(deletable, statement.where, context)
        except CallerError as error:  # patterns cannot express the condition; evaluating it reports an invalid one
            if table.derivation is not None:
                kind = "an alert" if table.alert else "a materialized view"
                text = f"{error.message} ('{table.full_name}' is {kind}; its source accepts any condition)"
                raise CallerError(error.code, text, detailed_code=error.detailed_code) from None
        else:
            deleting = self._delete_ranges(call, deletable, statement.where, ranges, context, undo)
            return await self._with_history(call, table, statement.where, deleting)
        correcting = self._correct(call, RowCorrection(table, (), statement.where), context, undo)
        return await self._with_history(call, table, statement.where, correcting)

    async def _with_history[T](self, call: StatementCall, table: Table, where: str | None, change: Awaitable[T]) -> T:
        """Change rows. If they are entries of a history, the attributes must still apply from now on."""
        result = await change
        if table.history_source is not None:
            async for devices in self._list_devices(call, table, where, latest=True):
                await self._histories.after_edit(table, devices.selection.devices)
        return result

    async def _delete_ranges(
        self,
        call: StatementCall,
        table: Table,
        where: str | None,
        ranges: dict[tuple[int, int], list[PathPattern]],
        context: ParseContext,
        undo: UndoableStatement | None,
    ) -> Completion | None:
        if table.derivation and ranges and max(high for _, high in ranges) >= frozen_before(self._node, table):
            if table.alert:
                text = "delete from its source, or limit the time to episodes whose readings have expired"
                raise semantic_error(f"'{table.full_name}' is an alert: {text}")
            raise semantic_error(
                f"'{table.full_name}' is a materialized view: delete from its source, or limit the time to windows "
                "before its frozen_before (see SHOW MATERIALIZED VIEWS)"
            )
        steps = list(range_steps(ranges, self._node.partition_interval))
        count = await self._corrections.count_rows(call, table, where, context.now_ms) if steps else 0

        async def plan() -> AsyncIterator[Iterable[StatementStep]]:
            yield steps

        async with self._storage(table) as storage:
            await self._declare(undo, range_selections, storage.id, Effect.DELETES_POINTS, ranges)
            if undo is not None:
                undo.count_rows(count)
            if len(steps) == 1:  # the schema slot completes a single intent by itself
                await self._changes.recording(undo).delete_in(storage, steps[0], self._node.write_deadline())
            elif steps:
                await self.queue.execute(storage, plan, undo=undo)
        last = max((high for _, high in ranges), default=None)
        warning = None if last is None else table_delete_warning(self._node, call.session, table, last)
        return warning if count is None else replace(warning or Completion(EXECUTED), counts={"deleted": count})

    async def _ranges(
        self, table: Table, where: str | None, context: ParseContext
    ) -> dict[tuple[int, int], list[PathPattern]]:
        def translate() -> dict[tuple[int, int], list[PathPattern]]:
            return deleted_ranges(table, None if where is None else parse_condition(where, context, table), context)

        return await self._node.world.workers.run(translate, pool=Pool.SHORT)

    async def delete_devices(
        self,
        call: StatementCall,
        statement: st.DeleteDevices,
        context: ParseContext,
        undo: UndoableStatement | None = None,
    ) -> BufferedResult:
        table = TableAccess(self._node, call.session).stored_table(statement.table, statement.privilege, by_tag=True)
        table = await self._corrections.restrict(call, change := RowCorrection(table, (), statement.where), context)
        deleted = DeletedDevices(self._node, table)
        count = 0
        try:  # a few patterns are much cheaper to apply than one for each device
            ranges = await self._ranges(table, statement.where, context)
        except CallerError:  # patterns cannot express the condition; evaluating it reports an invalid one
            ranges = None

        async def plan() -> AsyncIterator[Iterable[StatementStep]]:
            nonlocal count
            if ranges is None:
                async for devices in self._select_devices(call, table, statement.where, latest=True):
                    count += len(devices)
                    patterns = map(device_pattern, devices.selection.devices)
                    is_quick = self._node.meta.state.features.long_device_deletes
                    yield delete_steps(IntentKind.TIMESERIES, deleted.recorded(patterns), are_devices=is_quick)
            else:
                count = await self._count(call, table, statement.where, latest=True)
                # A view can have readings of devices that the table lacks, as after a restore.
                selected = list(deleted.recorded(ranges.get(_ALL_TIMES, [])))
                yield delete_steps(IntentKind.TIMESERIES, selected if count else [])

        async with self._storage(table) as storage:
            if ranges is None:
                await self._declare(undo, device_selections, storage.id, change, context)
            else:
                await self._declare(undo, range_selections, storage.id, Effect.DELETES_SERIES, ranges)
            if undo is not None:
                undo.count_rows(await self._corrections.count_rows(call, table, statement.where, context.now_ms))
            await self.queue.execute(storage, plan, undo=undo)
        await deleted.forget_readings(self._services.catalog, self.queue, undo)
        return rows_result("num_of_deleted_devices", [(str(count),)])
