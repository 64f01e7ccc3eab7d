"""Writes MQTT messages to the tables of their rules, with the privileges of the sender."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Sequence
from itertools import compress

import numpy as np

from iotdb_cluster.auth.table_privileges import ObjectName, TablePrivilege
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.cache import cached
from iotdb_cluster.common.columns import BoolArray
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import KIB
from iotdb_cluster.common.mqtt_counts import skipped_payload
from iotdb_cluster.common.mqtt_rules import RuleMessage
from iotdb_cluster.common.precision import PER_MS
from iotdb_cluster.coordinator.access.privileges import PrivilegeChecker
from iotdb_cluster.coordinator.lines.catalog import creation_error
from iotdb_cluster.coordinator.lines.widening import FieldWidener
from iotdb_cluster.coordinator.mqtt.shared_tags import GuardedWrite
from iotdb_cluster.coordinator.tables.access import TableAccess
from iotdb_cluster.coordinator.tables.definitions import change_catalog
from iotdb_cluster.coordinator.tables.fine_times import mark_truncated
from iotdb_cluster.coordinator.tables.writer import TableWriter, is_write_outdated
from iotdb_cluster.coordinator.write.service import WriteService
from iotdb_cluster.meta.mqtt_rules import RULES_MAX
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.rpc.zones import zone_info
from iotdb_cluster.runtime.held_writes import HELD_NS_MAX, held_ns
from iotdb_cluster.runtime.offload import INLINE_ITEMS_MAX, run_by_cost
from iotdb_cluster.tables import changes
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.column_quota import is_added_by_limited_account
from iotdb_cluster.tables.errors import TableStatus
from iotdb_cluster.tables.granted_devices import ALL_DEVICES, GrantedDevices
from iotdb_cluster.tables.mqtt.mismatches import keep_mismatches
from iotdb_cluster.tables.mqtt.overlaps import RecentRows
from iotdb_cluster.tables.mqtt.repairs import is_settled
from iotdb_cluster.tables.mqtt.rows import (
    MessageRow,
    MessageRows,
    ReadContext,
    TimedRows,
    assign_times,
    at_time_zero,
    carried_attributes,
    pack_rows,
)
from iotdb_cluster.tables.mqtt.times import ArrivalTimes
from iotdb_cluster.tables.mqtt.unstored import record_progress, record_tallies, with_unstored_values
from iotdb_cluster.tables.senders import ANY_SENDER, Sender

INLINE_BYTES_MAX = 16 * KIB  # longer payloads are converted on a worker thread
ATTEMPTS_MAX = 12  # to fit messages to a table that others are changing
CLOCK_WAIT_S_MAX = 1.0
type Errors = list[CallerError | None]
_zone_named = cached("mqtt_zones", RULES_MAX)(zone_info)


class RuleWriter:
    """Converts messages to rows, creates the tables and columns that they need, and stores them."""

    def __init__(
        self,
        node: NodeContext,
        privileges: PrivilegeChecker,
        tables: TableWriter,
        writes: WriteService,
        widener: FieldWidener,
    ) -> None:
        self._node = node
        self._privileges = privileges
        self._tables = tables
        self._writes = writes
        self._widener = widener
        self._arrivals = ArrivalTimes(lambda: node.world.clock.wall_ns() // self._unit_ns, HELD_NS_MAX // self._unit_ns)
        self._recent = RecentRows()
        self._creating = asyncio.Lock()  # a fleet that starts at once must not propose a column for each device

    @property
    def _unit_ns(self) -> int:
        return 1_000_000 // PER_MS[self._node.settings.timestamp_precision]

    def forget_rows(self) -> None:
        """Compare no later row with those written so far."""
        self._recent = RecentRows()

    async def write(self, session: Session, messages: Sequence[RuleMessage]) -> Errors:
        """Write the messages. Return for each None if all its values are durable, and otherwise its worst error."""
        wanted = []
        for message in messages:
            if message.rule.ignored and message.rule.ignores(message.topic):
                message.tally = skipped_payload()
            else:
                message.held_ns = held_ns()
                wanted.append(message)
        errors = await self._write_tables(TableAccess(self._node, session), wanted)
        if len(wanted) == len(messages):
            return errors
        by_message = dict(zip(map(id, wanted), errors, strict=True))
        return [by_message.get(id(message)) for message in messages]

    async def _write_tables(self, access: TableAccess, messages: Sequence[RuleMessage]) -> Errors:
        by_table: dict[ObjectName, list[RuleMessage]] = {}
        scopes = [ObjectName(message.rule.database, message.rule.table) for message in messages]
        for scope, message in zip(scopes, messages, strict=True):
            by_table.setdefault(scope, []).append(message)
        if len(by_table) == 1:
            return await self._write_table(access, scopes[0], messages)
        results = await asyncio.gather(*(self._write_table(access, *item) for item in by_table.items()))
        errors = {scope: iter(result) for scope, result in zip(by_table, results, strict=True)}
        return [next(errors[scope]) for scope in scopes]

    async def _write_table(self, access: TableAccess, scope: ObjectName, messages: Sequence[RuleMessage]) -> Errors:
        try:
            converted = await self._write_rows(access, scope, messages)
        except CallerError as error:
            if not is_settled(error):
                return [error.with_traceback(None)] * len(messages)
            # Without a table, every valid value gets this error, and the sender learns nothing about the real one.
            converted = await self._read(messages, None, error.with_traceback(None), ALL_DEVICES, ANY_SENDER)

        workers = self._node.world.workers
        if messages[0].kept is not None:
            await run_by_cost(workers, len(converted.rows) / INLINE_ITEMS_MAX, record_progress, messages, converted)
            return converted.errors
        cost = sum(map(len, converted.counts)) / INLINE_ITEMS_MAX
        await run_by_cost(workers, cost, record_tallies, messages, converted)
        if converted.unstored:
            cost = (len(converted.rows) + len(converted.unstored)) / INLINE_ITEMS_MAX
            outcomes = await run_by_cost(
                workers, cost, with_unstored_values, messages, converted, self._unit_ns, self._arrivals
            )
            await self._wait_for_clock(outcomes.last_arrival)
            converted.errors = outcomes.errors
        if converted.mismatches:
            cost = sum(len(message.payload) for message in messages) / INLINE_BYTES_MAX
            await run_by_cost(workers, cost, keep_mismatches, messages, converted, self._unit_ns, self._arrivals)
        return converted.errors

    async def _write_rows(self, access: TableAccess, scope: ObjectName, messages: Sequence[RuleMessage]) -> MessageRows:
        deadline = self._node.write_deadline()
        await self._tables.widenings.catch_up()
        for _ in range(ATTEMPTS_MAX):
            converted = await self._convert(access, scope, messages)
            if converted.lacks_columns:
                converted = await self._add_columns(access, scope, messages, deadline)
            if converted.new_comments and self._node.meta.state.features.first_keys:
                await self._record_first_keys(scope, converted, deadline)
                continue
            if converted.too_narrow and await self._widen(access, scope, converted):
                continue
            if converted.table is None or not converted.rows:
                return converted
            await self._store(converted.table, converted, access.user, deadline)
            if not is_write_outdated(self._node, converted.table):
                return converted
        raise _keeps_changing(scope)

    def _convert(
        self, access: TableAccess, scope: ObjectName, messages: Sequence[RuleMessage], *, may_add: bool = False
    ) -> Awaitable[MessageRows]:
        """Check the sender's privileges, with `may_add` also that to add columns, and convert the messages."""
        node = self._node
        if node.meta.state.tables.get(*scope) is None:
            access.require(TablePrivilege.INSERT, scope, by_tag=True)
            table = None
            granted = ALL_DEVICES  # there are no rows until the table exists
        else:
            table, granted = access.insert_target(scope)
        cannot_add = creation_error(node, access, scope, table is not None, "message") if may_add else None
        sender = access.sender(scope) if may_add else ANY_SENDER
        return self._read(messages, table, cannot_add, granted, sender)

    def _read(
        self,
        messages: Sequence[RuleMessage],
        table: Table | None,
        cannot_add: CallerError | None,
        granted: GrantedDevices,
        sender: Sender,
    ) -> Awaitable[MessageRows]:
        node = self._node
        context = ReadContext(node.world.clock.wall_ns(), _zone_named, self._unit_ns)
        cost = sum([len(message.payload) for message in messages]) / INLINE_BYTES_MAX
        return run_by_cost(node.world.workers, cost, MessageRows, messages, table, context, cannot_add, granted, sender)

    async def _add_columns(
        self, access: TableAccess, scope: ObjectName, messages: Sequence[RuleMessage], deadline: Deadline
    ) -> MessageRows:
        """Add the columns that the sender may add, and return the messages' rows in the resulting table."""
        await self._node.meta.barrier(deadline)  # a node that lags would reject values whose columns exist
        async with self._creating:
            for _ in range(ATTEMPTS_MAX):
                converted = await self._convert(access, scope, messages, may_add=True)
                if not converted.new_columns:
                    return converted
                await self._declare(scope, converted, deadline)
        raise _keeps_changing(scope)

    async def _record_first_keys(self, scope: ObjectName, converted: MessageRows, deadline: Deadline) -> None:
        self._privileges.require_writable()
        node = self._node
        async with self._creating:
            table = node.meta.state.tables.get(*scope)
            current = {} if table is None else table.by_name
            new = converted.new_comments.items()
            comments = tuple((old.name, old.comment, text) for old, text in new if current.get(old.name) == old)
            if comments:  # otherwise a concurrent write has recorded them
                change = changes.ReplaceComments(scope.database, table=scope.table, if_exists=True, comments=comments)
                await change_catalog(node, change, deadline)
                await node.meta.barrier(deadline)

    async def _widen(self, access: TableAccess, scope: ObjectName, converted: MessageRows) -> bool:
        """Try to widen the fields that a line of this sender would widen. Return whether there are any."""
        table = converted.table
        if table is None or creation_error(self._node, access, scope, True, "message") is not None:
            return False
        is_limited = bool(access.sender(scope).limited_account)
        names = {
            column.name for column in converted.too_narrow if not is_limited or is_added_by_limited_account(column)
        }
        names.difference_update(self._widener.refusals(table.id))
        if names:
            self._privileges.require_writable()
            await self._widener.widen(table.database, table.id, sorted(names))
        return bool(names)

    async def _declare(self, scope: ObjectName, converted: MessageRows, deadline: Deadline) -> None:
        self._privileges.require_writable()
        node = self._node
        columns = tuple(converted.new_columns.values())
        change: changes.AnyChange
        if converted.table is not None:
            change = changes.AddColumns(
                scope.database, table=scope.table, if_exists=True, columns=columns, if_column_not_exists=True
            )
        elif node.meta.state.tables.database(scope.database) is not None:
            change = changes.CreateTable(*scope, columns, if_not_exists=True)
        else:
            change = changes.CreateLineDatabase(scope.database)
        try:
            await change_catalog(node, change, deadline)
        except CallerError as error:
            if error.detailed_code != TableStatus.DATABASE_NOT_EXIST:  # dropped meanwhile: the caller starts again
                raise
        await node.meta.barrier(deadline)

    def _is_marked(self, table: Table) -> bool:
        current = self._node.meta.state.tables.get(table.database, table.name)
        return current is not None and current.id == table.id and current.has_truncated_times

    async def _mark_truncated(self, table: Table, deadline: Deadline) -> None:
        self._privileges.require_writable()
        async with self._creating:
            if not self._is_marked(table):
                await mark_truncated(self._node, table, deadline)

    async def _store(self, table: Table, converted: MessageRows, user: str, deadline: Deadline) -> None:
        """Write the rows and their attributes, and record the outcome in `converted`."""
        world = self._node.world
        unit_ns = self._unit_ns
        cost = len(converted.rows) / INLINE_ITEMS_MAX
        await run_by_cost(world.workers, cost, self._recent.admit, converted)
        timed = await run_by_cost(world.workers, cost, assign_times, converted, unit_ns, self._arrivals)
        if timed.is_truncated and not table.has_truncated_times:
            await self._mark_truncated(table, deadline)
        converted.timed = timed.rows
        write = self._write_with_attributes if table.attributes else self._write_timed
        await write(table, converted, timed, user, deadline)
        if timed.last_arrival:
            await self._wait_for_clock(timed.last_arrival)

    async def _write_with_attributes(
        self, table: Table, converted: MessageRows, timed: TimedRows, user: str, deadline: Deadline
    ) -> None:
        workers, cost = self._node.world.workers, len(timed.rows) / INLINE_ITEMS_MAX
        labeled, carried = await run_by_cost(workers, cost, carried_attributes, timed)
        stored = np.ones(len(labeled), np.bool_)

        async def write_rows() -> BoolArray:
            await self._write_timed(table, converted, timed, user, deadline)
            if converted.failed:
                stored[:] = await run_by_cost(workers, cost, _are_stored, converted, labeled)
            return stored

        if (error := await self._tables.write_with_attributes(table, carried, write_rows, deadline)) is not None:
            await run_by_cost(workers, cost, _record_failure, converted, list(compress(labeled, stored)), error)

    async def _write_timed(
        self, table: Table, converted: MessageRows, timed: TimedRows, user: str, deadline: Deadline
    ) -> None:
        node = self._node
        workers = node.world.workers
        cost = len(timed.rows) / INLINE_ITEMS_MAX
        is_compared = timed.is_truncated or table.has_truncated_times
        if table.is_undated:  # every row corrects the stored one
            timed = await run_by_cost(workers, cost, at_time_zero, timed)
        elif node.meta.state.features.guarded_inserts and await run_by_cost(workers, cost, _needs_guard, timed):
            guarded = GuardedWrite(node, self._writes, user, deadline)
            timed, has_corrections = await guarded.run(converted, timed, is_compared=is_compared)
            if not (has_corrections or (timed.rows and not is_compared and self._is_marked(table))):
                return
            is_compared = is_compared or self._is_marked(table)
        while True:
            packed = await run_by_cost(workers, cost, pack_rows, timed, is_compared)
            failures = await self._writes.write_table_rows(packed.blocks, deadline, compared=is_compared, sender=user)
            if is_compared or not self._is_marked(table):
                break
            is_compared = True  # the table's first truncated timestamp arrived meanwhile: report collisions with it
        for failure in failures:
            await run_by_cost(
                workers, cost, _record_failure, converted, packed.selected(failure.origin, failure.rows), failure.error
            )

    async def _wait_for_clock(self, last_arrival: int) -> None:
        """Slow down the sender of a burst, whose times of arrival run ahead of the clock."""
        if (lead_ns := last_arrival * self._unit_ns - self._node.world.clock.wall_ns()) > 0:
            await asyncio.sleep(min(lead_ns / 1e9, CLOCK_WAIT_S_MAX))


def _needs_guard(timed: TimedRows) -> bool:
    """Return whether a live row may overwrite another device's. A replay fills only empty cells anyway."""
    return any(row.source.kept is None and row.may_share_tags() for row, _, _ in timed.rows if row.layout.likely_names)


def _are_stored(converted: MessageRows, rows: Sequence[MessageRow]) -> list[bool]:
    return [(row.message, row.record) not in converted.failed for row in rows]


def _record_failure(converted: MessageRows, rows: Sequence[MessageRow], error: CallerError) -> None:
    for row in rows:
        converted.fail(row, error)


def _keeps_changing(scope: ObjectName) -> CallerError:
    return CallerError(Status.STORAGE_GROUP_NOT_READY, f"the table {scope} keeps changing: try again")
