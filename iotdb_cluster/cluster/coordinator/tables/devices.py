"""Statements that select devices or delete rows: UPDATE, DELETE, and SHOW, COUNT and DELETE DEVICES."""

from __future__ import annotations

from collections.abc import Sequence
from importlib import import_module
from typing import TYPE_CHECKING, Any, TypeVar

from iotdb_cluster.auth.table_privileges import TablePrivilege
from iotdb_cluster.cluster.coordinator.read.buffered_result import BufferedResult
from iotdb_cluster.cluster.coordinator.read.queries import StatementCall, advance
from iotdb_cluster.cluster.coordinator.read.reads import ReadServices, StatementReads
from iotdb_cluster.cluster.coordinator.schema.changes import PATTERNS_PER_DELETE, SchemaChanges
from iotdb_cluster.cluster.coordinator.tables.access import TableAccess
from iotdb_cluster.cluster.coordinator.tables.attributes import AttributeWriter, Values
from iotdb_cluster.cluster.coordinator.tables.queries import TableQueries
from iotdb_cluster.cluster.coordinator.tables.results import columns_result, rows_result
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.columns import ClientType, Column, DataType, Int64Array, pick
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.data.entries import DeleteIntent, IntentKind
from iotdb_cluster.query import Steps
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.schema import PathPattern
from iotdb_cluster.sql.times import ParseContext
from iotdb_cluster.tables import statements as st
from iotdb_cluster.tables.catalog import Category, Table, TableColumn
from iotdb_cluster.tables.deletes import deleted_ranges, device_pattern, field_patterns
from iotdb_cluster.tables.errors import semantic_error, unknown_column
from iotdb_cluster.tables.layout import attribute_key
from iotdb_cluster.tables.parsing.parser import parse_condition

if TYPE_CHECKING:
    from iotdb_cluster.tables.scans import DeviceList

T = TypeVar("T")
_ALL_TIMES = (INT64_MIN, INT64_MAX)
_READER = "iotdb_cluster.cluster.coordinator.tables.reader"


def _strings(array: Any) -> Column:
    from iotdb_cluster.tables.arrays import from_arrow

    return from_arrow(array, ClientType.STRING)


class TableDevices:
    """The caller has brought this node's replica of meta up to date."""

    def __init__(
        self, services: ReadServices, changes: SchemaChanges, attributes: AttributeWriter, queries: TableQueries
    ) -> None:
        self._services = services
        self._node = services.node
        self._changes = changes
        self._attributes = attributes
        self._queries = queries

    def _deadline(self) -> Deadline:
        return self._node.deadline(self._node.settings.write_timeout_ms)

    async def read_schema(self, call: StatementCall, steps: Steps[T]) -> T:
        """Run a computation that requests only the schema, as the statement's user."""
        node, session = self._node, call.session
        deadline = node.deadline(call.timeout_ms or node.settings.query_timeout_ms)
        reads = StatementReads(self._services, deadline, node.world.clock.wall_ms(), session.client, session.user)
        ended, value = await node.world.workers.run(advance, steps, None, pool=Pool.SHORT)
        while not ended:
            ended, value = await node.world.workers.run(advance, steps, await reads.answer(value), pool=Pool.LONG)
        result: T = value
        return result

    async def _listed(self, call: StatementCall, table: Table) -> DeviceList:
        if table.is_system:
            raise semantic_error(f"'{table.full_name}' has no devices: use SELECT")
        module = await self._node.world.workers.run(import_module, _READER, pool=Pool.LONG)  # loads Arrow
        reader = module.table_reader(self._node, call.session, self._node.world.clock.wall_ms())
        devices: DeviceList = await self.read_schema(call, reader.devices(table, {}))
        return devices

    async def _selected(self, call: StatementCall, table: Table, where: str | None) -> DeviceList:
        devices = await self._listed(call, table)
        if where is None:
            return devices
        positions, _ = await self._queries.evaluate(call, devices, where, ())
        return await self._node.world.workers.run(devices.take, positions, pool=Pool.SHORT)

    async def show(self, call: StatementCall, statement: st.ShowDevices | st.CountDevices) -> BufferedResult:
        table = TableAccess(self._node, call.session.user).table(statement.table, TablePrivilege.SELECT)
        devices = await self._selected(call, table, statement.where)
        if isinstance(statement, st.CountDevices):
            return rows_result("count(devices):INT64", [(len(devices),)])
        rows = slice(statement.offset, None if statement.limit is None else statement.offset + statement.limit)
        columns = [(name, ClientType.STRING, _strings(values)[rows]) for name, values in devices.labels.items()]
        return columns_result(columns, len(range(len(devices))[rows]) if columns else 0)

    async def update(self, call: StatementCall, statement: st.Update) -> None:
        table = TableAccess(self._node, call.session.user).stored_table(statement.table, TablePrivilege.INSERT)
        names, expressions = zip(*statement.assignments, strict=True)
        for name in names:
            if name not in table.by_name:
                raise unknown_column(name)
            if table.by_name[name].category is not Category.ATTRIBUTE:
                raise semantic_error(f"UPDATE can only set attributes, and '{name}' is not one: use INSERT")
        devices = await self._listed(call, table)
        positions, results = await self._queries.evaluate(call, devices, statement.where, expressions)
        for name, (kind, _) in zip(names, results, strict=True):
            if kind not in (None, ClientType.STRING, ClientType.TEXT):
                raise semantic_error(f"the new value of '{name}' must be a string: use CAST(... AS STRING)")
        columns = {
            table.by_name[name]: Column.nulls(DataType.TEXT, len(positions)) if kind is None else _strings(array)
            for name, (kind, array) in zip(names, results, strict=True)
        }
        await self._set_attributes(devices, positions, columns)

    async def _set_attributes(
        self, devices: DeviceList, positions: Int64Array, columns: dict[TableColumn, Column]
    ) -> None:
        def changed() -> Values:
            paths, values = pick(devices.fleet.devices, positions), Values()
            for attribute, column in columns.items():
                before = _strings(devices.labels[attribute.name])[positions].tolist()
                values[attribute_key(attribute)] = {
                    path: None if new is None else new.decode()
                    for path, old, new in zip(paths, before, column.tolist(), strict=True)
                    if new != old
                }
            return values

        values = await self._node.world.workers.run(changed, pool=Pool.LONG)
        group = self._services.catalog.table_storage(devices.table.storage_path)
        await self._attributes.store(group, values, self._deadline())

    async def delete(self, call: StatementCall, statement: st.Delete, context: ParseContext) -> None:
        table = TableAccess(self._node, call.session.user).stored_table(statement.table, TablePrivilege.DELETE)
        ranges = await self._ranges(table, statement.where, context)
        interval = self._node.partition_interval
        for (low, high), patterns in ranges.items():
            first, last = low if low == INT64_MIN else low // interval, high if high == INT64_MAX else high // interval
            await self._delete(table, IntentKind.RANGE, patterns, (low, high, first, last))

    async def _ranges(
        self, table: Table, where: str | None, context: ParseContext
    ) -> dict[tuple[int, int], list[PathPattern]]:
        def translated() -> dict[tuple[int, int], list[PathPattern]]:
            return deleted_ranges(table, None if where is None else parse_condition(where, context), context)

        return await self._node.world.workers.run(translated, pool=Pool.SHORT)

    async def delete_devices(
        self, call: StatementCall, statement: st.DeleteDevices, context: ParseContext
    ) -> BufferedResult:
        table = TableAccess(self._node, call.session.user).stored_table(statement.table, TablePrivilege.DELETE)
        devices = await self._selected(call, table, statement.where)
        try:  # a few patterns are much cheaper to apply than one for each device
            patterns = (await self._ranges(table, statement.where, context)).get(_ALL_TIMES, [])
        except CallerError:  # the condition is valid, but patterns cannot express it
            patterns = await self._node.world.workers.run(list, map(device_pattern, devices.fleet.devices))
        await self._delete(table, IntentKind.TIMESERIES, patterns)
        return rows_result("num_of_deleted_devices", [(str(len(devices)),)])

    async def free_column(self, call: StatementCall, table: Table, column: TableColumn) -> None:
        """Delete the values of a dropped column; `table` is the definition that still has it."""
        await self._node.meta.barrier(self._deadline())
        current = next((item for item in self._node.meta.state.tables.all_tables() if item.id == table.id), None)
        if current is None or any(item.id == column.id for item in current.columns):
            return  # after a concurrent rename, the statement dropped nothing or another column
        if column.category is Category.FIELD:
            await self._delete(table, IntentKind.TIMESERIES, field_patterns(table, column))
            return
        devices = await self._listed(call, table)
        positions = _strings(devices.labels[column.name]).mask().nonzero()[0]
        await self._set_attributes(devices, positions, {column: Column.nulls(DataType.TEXT, len(positions))})

    async def _delete(
        self, table: Table, kind: IntentKind, patterns: Sequence[PathPattern], times: tuple[Any, ...] = ()
    ) -> None:
        group = self._services.catalog.table_storage(table.storage_path)
        for start in range(0, len(patterns), PATTERNS_PER_DELETE):
            intent = DeleteIntent(kind, tuple(patterns[start : start + PATTERNS_PER_DELETE]), *times)
            await self._changes.delete_in(group, intent, self._deadline())
