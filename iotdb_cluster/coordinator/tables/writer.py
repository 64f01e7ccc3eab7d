"""Writes rows to tables. Tablets, INSERT and every other interface go through `TableWriter.write`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from copy import copy
from dataclasses import replace
from enum import IntEnum

import numpy as np
from msgspec import structs

from iotdb_cluster.auth.table_privileges import ObjectName, TablePrivilege
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.blocks import Shape, device_numbers, span_of
from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.columns import BoolArray, Int64Array
from iotdb_cluster.common.errors import CallerError, CreationDenied, OutcomeUnknown, Status
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.mqtt_rules import TABLE_COLUMNS_BY_RULES_MAX
from iotdb_cluster.coordinator.access.loads import RecordedLoad
from iotdb_cluster.coordinator.access.privileges import PrivilegeChecker
from iotdb_cluster.coordinator.read.statement_reads import ReadServices
from iotdb_cluster.coordinator.tables.access import TableAccess, denial_message
from iotdb_cluster.coordinator.tables.attributes import AttributeWriter, Histories
from iotdb_cluster.coordinator.tables.definitions import change_catalog, current_definition
from iotdb_cluster.coordinator.tables.permitted_rows import PermittedRows, permitted_rows
from iotdb_cluster.coordinator.tables.widenings import AnnouncedWidenings
from iotdb_cluster.coordinator.write.parts import WriteFailure
from iotdb_cluster.coordinator.write.service import WriteService
from iotdb_cluster.dialects.write_outcomes import is_transient
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.runtime.offload import run_by_cost
from iotdb_cluster.schema.text_conversion import INLINE_FORMATTED_CELLS_MAX
from iotdb_cluster.tables import changes
from iotdb_cluster.tables.catalog import Category, Table, TableColumn
from iotdb_cluster.tables.column_quota import ColumnQuota, added_by
from iotdb_cluster.tables.errors import TableStatus, unknown_column, unknown_database, unknown_table
from iotdb_cluster.tables.granted_devices import ALL_DEVICES, GrantedDevices
from iotdb_cluster.tables.histories.carried import CarriedAttributes
from iotdb_cluster.tables.rows import (
    TableRows,
    WritePlan,
    declared_columns,
    with_label_texts,
    with_remainders,
    write_plan,
)
from iotdb_cluster.tables.senders import ANY_SENDER

PLANS_MAX = 4_096
PLANS_BYTES_MAX = 16 * MIB
_PLAN_COLUMN_BYTES = 300
INLINE_ROWS_MAX = 12_000  # the devices of more rows are computed on a worker thread
ATTEMPTS_MAX = 5  # for a write whose database, table or columns keep disappearing


class AutoCreate(IntEnum):
    """The missing objects that a write may create, if `enable_auto_create_schema` and privileges allow it."""

    NOTHING = 0
    TABLE = 1  # the table and its columns


class TableWriter:
    """Writes rows to tables after checking privileges and the read-only mode.

    Rows without a failure are durable, with their attributes.
    """

    def __init__(
        self,
        services: ReadServices,
        privileges: PrivilegeChecker,
        writes: WriteService,
        attributes: AttributeWriter,
        histories: Histories,
    ) -> None:
        self._node = services.node
        self._catalog = services.catalog
        self._privileges = privileges
        self._writes = writes
        self._attributes = attributes
        self._histories = histories
        self._ignores_ttl = False
        self._load: RecordedLoad | None = None
        self.widenings = AnnouncedWidenings(services.node)
        # A plan keeps its table alive, so the table's identity is a safe key.
        self._plans = Cache[tuple[int, Shape, tuple[Category, ...], bool], WritePlan](
            "table_writes", entries_max=PLANS_MAX, bytes_max=PLANS_BYTES_MAX
        )

    def writing_through(self, writes: WriteService, attributes: AttributeWriter) -> TableWriter:
        """Return a writer with the same checks that stores rows and attributes in another way."""
        writer = copy(self)
        writer._writes = writes
        writer._attributes = attributes
        return writer

    def ignoring_ttl(self) -> TableWriter:
        """Return a writer for rows whose age the caller has checked, and that may have expired since."""
        writer = copy(self)
        writer._ignores_ttl = True
        return writer

    def undoable(self, undo: int) -> TableWriter:
        """Return a writer whose rows and attributes belong to the record with this id, or to none if that is 0."""
        return self.writing_through(self._writes.undoable(undo), self._attributes.undoable(undo))

    def recording(self, load: RecordedLoad) -> TableWriter:
        """Like `undoable`, for a load whose record is created and widened by its writes."""
        writer = self.writing_through(self._writes.recording(load), self._attributes)
        writer._load = load
        return writer

    async def write(
        self, session: Session, rows: TableRows, creates: AutoCreate, deadline: Deadline
    ) -> list[WriteFailure]:
        """Write rows to the table that they name, and return the failures of individual rows.

        See `write_outcomes.outcome_of` for their meaning. Raises CallerError if the whole write fails.
        """
        access = TableAccess(self._node, session)
        is_limited = access.require(TablePrivilege.INSERT, rows.table, by_tag=True)
        self._privileges.require_writable()
        if not len(rows.times):
            return []
        await self.widenings.catch_up()
        for _ in range(ATTEMPTS_MAX):
            if (plan := self._current_plan(rows)) is None:
                if creates and (permitted := await self.without_forbidden(session, rows, deadline)) is not None:
                    failures = await self.write(session, permitted.rows, creates, deadline)
                    return [*permitted.failures, *_at_positions(failures, permitted.positions)]
                plan = await self._prepare(access, rows, creates, deadline)
            try:
                granted = access.require_devices(TablePrivilege.INSERT, plan.table) if is_limited else ALL_DEVICES
                return await self._write_by_id(plan, rows, granted, session.user, deadline)
            except CallerError as error:
                if error.detailed_code != TableStatus.TABLE_NOT_EXIST:  # retry if it was dropped with the rows
                    raise
        raise _keeps_changing_error(rows.table)

    async def write_to(self, session: Session, table: Table, rows: TableRows, deadline: Deadline) -> list[WriteFailure]:
        """Write to this table and its columns, even if they have been renamed; otherwise like `write`.

        Creates nothing. Raises TABLE_NOT_EXIST if the table has been dropped.
        """
        granted = TableAccess(self._node, session).require_devices(TablePrivilege.INSERT, table)
        self._privileges.require_writable()
        plan = self._plan(table, rows)
        if plan.missing:
            raise unknown_column(plan.missing[0].name)
        return await self._write_by_id(plan, rows, granted, session.user, deadline) if len(rows.times) else []

    async def without_forbidden(self, session: Session, rows: TableRows, deadline: Deadline) -> PermittedRows | None:
        """Check rows that are about to change their table's definition. Return None if the user may write them all."""
        node = self._node
        access = TableAccess(node, session)
        if access.sender(rows.table) == ANY_SENDER:
            return None
        await node.meta.barrier(deadline)
        table = None if node.meta.state.tables.get(*rows.table) is None else access.insert_target(rows.table)[0]
        arguments = rows, table, access.sender(rows.table), node.settings.timestamp_precision
        permitted = await run_by_cost(node.world.workers, len(rows.times) / INLINE_ROWS_MAX, permitted_rows, *arguments)
        return permitted if permitted.failures else None

    def require_writable(self) -> None:
        """Raise CallerError in read-only mode and during a full restore."""
        self._privileges.require_writable()

    async def _write_by_id(
        self, plan: WritePlan, rows: TableRows, granted: GrantedDevices, user: str, deadline: Deadline
    ) -> list[WriteFailure]:
        """Write the rows by column id, and repeat that if a column turns out to have been dropped and recreated."""
        if plan.table.is_undated:
            rows = replace(rows, times=np.zeros(len(rows.times), np.int64), remainders=None)
        if plan.follows_rename:
            cost = len(rows.times) / INLINE_FORMATTED_CELLS_MAX
            columns = await run_by_cost(self._node.world.workers, cost, with_label_texts, rows, plan.declared)
            rows = replace(rows, columns=columns)
        for _ in range(ATTEMPTS_MAX):
            failures = await self._write(plan, rows, granted, user, deadline)
            current = current_definition(self._node, plan.table)
            names = (column.name for column in plan.declared)
            if current is plan.table or (successor := with_recreated_columns(plan.table, current, names)) is None:
                return failures
            plan = write_plan(successor, rows.shape, rows.categories, rows.formats_text)
        raise _keeps_changing_error(rows.table)

    def _plan(self, table: Table, rows: TableRows) -> WritePlan:
        key = id(table), rows.shape, rows.categories, rows.formats_text
        plan = self._plans.get(key)
        if plan is None:
            plan = write_plan(table, rows.shape, rows.categories, rows.formats_text)
            self._plans.put(key, plan, _PLAN_COLUMN_BYTES * len(rows.shape))
        return plan

    def _current_plan(self, rows: TableRows) -> WritePlan | None:
        """Return the cached write plan, or None unless the rows fit the table in this node's catalog unchanged."""
        table = self._node.meta.state.tables.get(*rows.table)
        if table is None or not table.is_base_table:
            return None
        plan = self._plans.get((id(table), rows.shape, rows.categories, rows.formats_text))
        return None if plan is None or plan.missing or plan.error else plan

    async def _prepare(
        self, access: TableAccess, rows: TableRows, creates: AutoCreate, deadline: Deadline
    ) -> WritePlan:
        """Plan the write with the newest catalog, after creating what is missing."""
        node, scope = self._node, rows.table
        creates = creates if node.settings.auto_create_schema else AutoCreate.NOTHING
        for _ in range(ATTEMPTS_MAX):
            await node.meta.barrier(deadline)
            if node.meta.state.tables.get(*scope) is None:
                await self._create_table(access, rows, creates, deadline)
            elif missing := self._plan(access.stored_table(scope, TablePrivilege.INSERT, by_tag=True), rows).missing:
                if not creates:
                    raise unknown_column(missing[0].name)
                await self._add_columns(access, rows, missing, deadline)
            if node.meta.state.tables.get(*scope) is not None:
                plan = self._plan(access.stored_table(scope, TablePrivilege.INSERT, by_tag=True), rows)
                if not plan.missing:
                    return plan
        raise _keeps_changing_error(scope)

    async def _add_columns(
        self, access: TableAccess, rows: TableRows, missing: list[TableColumn], deadline: Deadline
    ) -> None:
        scope = rows.table
        if not access.permits(TablePrivilege.ALTER, scope):
            _require_creation(access, scope)
        self._writes.check_plausible(int(rows.times.max()))
        account = access.sender(scope).limited_account
        table, _ = access.insert_target(scope)
        if (error := ColumnQuota(account, table.columns).take(missing)) is not None:
            raise error

        columns = tuple(added_by(account, column) for column in missing)
        change = changes.AddColumns(
            scope.database, table=scope.table, if_exists=True, columns=columns, if_column_not_exists=True
        )
        if account:
            change = structs.replace(change, limited_account=account)
        await self._change(change, deadline)

    async def _create_table(
        self, access: TableAccess, rows: TableRows, creates: AutoCreate, deadline: Deadline
    ) -> None:
        scope, columns = rows.table, tuple(declared_columns(rows.shape, rows.categories))
        if self._node.meta.state.tables.database(scope.database) is None:
            raise unknown_database(scope.database)
        if not creates:
            raise unknown_table(*scope)
        _require_creation(access, scope)
        self._writes.check_plausible(int(rows.times.max()))
        account = access.sender(scope).limited_account
        if (error := ColumnQuota(account, (), is_new_table=True).take(columns, TABLE_COLUMNS_BY_RULES_MAX)) is not None:
            raise error
        columns = tuple(added_by(account, column) for column in columns)
        await self._change(changes.CreateTable(*scope, columns, if_not_exists=True), deadline)

    async def _change(self, change: changes.AnyChange, deadline: Deadline) -> None:
        try:
            await change_catalog(self._node, change, deadline)
        except CallerError as error:
            if error.detailed_code == TableStatus.COLUMN_ALREADY_EXISTS:  # only the time column is added implicitly
                raise CallerError(error.code, error.message, detailed_code=TableStatus.CATEGORY_MISMATCH) from None
            if error.detailed_code != TableStatus.DATABASE_NOT_EXIST:  # dropped meanwhile: the caller starts again
                raise
        await self._node.meta.barrier(deadline)  # without it, a node that lags would report a final error

    async def _write(
        self, plan: WritePlan, rows: TableRows, granted: GrantedDevices, user: str, deadline: Deadline
    ) -> list[WriteFailure]:
        workers, cost = self._node.world.workers, len(rows.times) / INLINE_ROWS_MAX
        cost += len(rows.times) * plan.formatted_count / INLINE_FORMATTED_CELLS_MAX
        tablet = await run_by_cost(workers, cost, plan.tablet, rows)
        if granted is not ALL_DEVICES:
            check_cost = len(tablet.devices.names) / INLINE_ROWS_MAX
            outside = await run_by_cost(workers, check_cost, granted.rows_outside, tablet.devices, len(tablet))
            if outside is not None:
                denial = await run_by_cost(workers, check_cost, granted.rejection, plan.table, tablet.devices.names)
                others = await self._write_some(plan, rows, np.flatnonzero(~outside), granted, user, deadline)
                return [WriteFailure(0, np.flatnonzero(outside), denial), *others]
        if rows.remainders is not None:
            tablet = with_remainders(tablet, rows.remainders)
        self._writes.check_plausible(span_of(tablet)[1])
        failures: list[WriteFailure] = []

        async def write_rows() -> BoolArray:
            failures.extend(
                await self._writes.write_table_rows(
                    [tablet], deadline, compared=rows.remainders is not None, ignores_ttl=self._ignores_ttl, sender=user
                )
            )
            stored = np.ones(len(tablet), np.bool_)
            for failure in failures:
                stored[slice(None) if failure.rows is None else failure.rows] = False
            return stored

        if not plan.attributes:
            await write_rows()
            if plan.table.history_source is not None:
                await self._histories.after_edit(plan.table, device_numbers(tablet)[0])
        else:
            carried = await run_by_cost(workers, cost, plan.carried, rows, tablet)
            if (error := await self.write_with_attributes(plan.table, carried, write_rows, deadline)) is not None:
                failures.append(WriteFailure(0, None, error))
        return failures if plan.error is None else [*failures, WriteFailure(0, None, plan.error)]

    async def _write_some(
        self, plan: WritePlan, rows: TableRows, kept: Int64Array, granted: GrantedDevices, user: str, deadline: Deadline
    ) -> list[WriteFailure]:
        """Write the rows with the numbers `kept`, and return their failures under those numbers."""
        if not len(kept):
            return []
        taken = await run_by_cost(self._node.world.workers, len(kept) / INLINE_ROWS_MAX, rows.take, kept)
        return _at_positions(await self._write(plan, taken, granted, user, deadline), kept)

    async def write_with_attributes(
        self,
        table: Table,
        carried: CarriedAttributes,
        write_rows: Callable[[], Awaitable[BoolArray]],
        deadline: Deadline,
    ) -> CallerError | None:
        """Write any entries of the table's history, some rows, and then the attributes of those that are stored.

        `write_rows` returns which these are. Return the error for them, if any.
        """
        dated = await self._histories.before_rows(
            table, carried, self._load, deadline, replaces=self._attributes.replaces_values
        )
        try:
            stored = await write_rows()
        except CallerError as error:
            if not is_transient(error):  # no repetition will follow
                await dated.after_rows(np.zeros(len(carried.times), np.bool_), deadline)
            raise
        if not dated.has_news:
            return None
        values = await run_by_cost(self._node.world.workers, len(stored) / INLINE_ROWS_MAX, carried.last_values, stored)
        try:
            await dated.after_rows(stored, deadline)
            await self._write_attributes(table, values, deadline)
        except CallerError as error:
            incomplete = f"the rows are stored, but not their attributes; send them again: {error.message}"
            return OutcomeUnknown(incomplete) if is_transient(error) else error
        return None

    async def _write_attributes(self, table: Table, values: dict[str, dict[str, bytes]], deadline: Deadline) -> None:
        writer = self._attributes if self._load is None else self._attributes.undoable(self._load.undo)
        try:
            if any(values.values()):
                await writer.write(self._catalog.table_storage(table.storage_path), values, deadline)
        except CallerError as error:
            if not is_transient(error):
                await self._histories.confirm(table, values)
            raise


def _at_positions(failures: Iterable[WriteFailure], positions: Int64Array) -> list[WriteFailure]:
    """Renumber the failures of some rows, which have these positions in their write."""
    return [WriteFailure(0, positions if item.rows is None else positions[item.rows], item.error) for item in failures]


def is_write_outdated(node: NodeContext, table: Table, *, needs_exact_times: bool = False) -> bool:
    """Return whether a write has to be repeated, because its table was dropped or had a column recreated.

    A write that `needs_exact_times` is also outdated once the table is marked as having truncated timestamps.
    """
    try:
        current = current_definition(node, table)
    except CallerError:
        return True
    if current is table or current.name != table.name:  # after a rename, the rows would go to a second table
        return False
    if current.has_truncated_times and needs_exact_times:
        return True
    if any(current.by_name.get(tag.name, tag).category is Category.ATTRIBUTE for tag in table.tags):  # by an undo
        return True
    return with_recreated_columns(table, current, table.by_name) is not None


def with_recreated_columns(earlier: Table, current: Table, names: Iterable[str]) -> Table | None:
    """Update a table definition with the new ids of the named columns that were dropped and added again.

    Returns an updated copy of `earlier`, or None if there are no such columns.
    """
    remaining, recreated = {column.id for column in current.columns}, {}
    for name in names:
        old, new = earlier.by_name[name], current.by_name.get(name)
        # Another column that `earlier` has was only renamed. An older one that it lacks was brought back by an undo.
        if new is None or old.id in remaining or new.id in earlier.column_ids:
            continue
        if (new.category, new.type) == (old.category, old.type):  # otherwise the write counts as before the drop
            recreated[name] = new
    if not recreated:
        return None
    return structs.replace(earlier, columns=tuple(recreated.get(column.name, column) for column in earlier.columns))


def _keeps_changing_error(table: ObjectName) -> CallerError:
    text = f"the table {table} was altered repeatedly during the write: try again"
    return CallerError(Status.STORAGE_GROUP_NOT_READY, text)


def _require_creation(access: TableAccess, scope: ObjectName) -> None:
    if not access.permits(TablePrivilege.CREATE, scope):
        raise CreationDenied(denial_message(TablePrivilege.CREATE, scope))
