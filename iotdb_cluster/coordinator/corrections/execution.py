"""Executes an UPDATE of fields, or a DELETE with any condition; see docs/design/corrections.md."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from hashlib import sha256
from typing import TYPE_CHECKING

from msgspec import UNSET, structs

from iotdb_cluster.auth.table_privileges import ObjectName, TablePrivilege
from iotdb_cluster.cluster.replicas import NodeContext, ReplicasDiffer
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.errors import CallerError, OutcomeUnknown, Status
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN, MIB, STATEMENT_SHOWN_CHARS_MAX
from iotdb_cluster.coordinator.access.privileges import PrivilegeChecker
from iotdb_cluster.coordinator.access.undoable import UndoableStatement
from iotdb_cluster.coordinator.corrections.statement_queue import (
    STAGED_BYTES_MAX,
    StatementQueue,
    TurnCheck,
    not_executed,
    too_many_changes,
)
from iotdb_cluster.coordinator.read.queries import StatementCall
from iotdb_cluster.coordinator.schema.catalog import SchemaCatalog
from iotdb_cluster.coordinator.schema.changes import SchemaChanges
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef
from iotdb_cluster.coordinator.table_queries.execution import TableQueries
from iotdb_cluster.coordinator.tables.access import TableAccess
from iotdb_cluster.coordinator.tables.definitions import current_definition
from iotdb_cluster.coordinator.views.health import time_text
from iotdb_cluster.data.bodies import EntryBody
from iotdb_cluster.data.correction_entries import (
    BeginCorrection,
    CorrectionSource,
    CorrectionStart,
    ForgetCorrections,
    StageRows,
)
from iotdb_cluster.dialects.write_outcomes import WriteOutcome, outcome_of
from iotdb_cluster.rpc.zones import zone_info
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.sql.times import ParseContext
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.granted_devices import ALL_DEVICES, GrantedDevices, granted_in, restricted
from iotdb_cluster.tables.writes.corrections import RowCorrection

if TYPE_CHECKING:
    from iotdb_cluster.coordinator.corrections.reads import ComputedRows, CorrectionReads

logger = logging.getLogger(__name__)

PART_BYTES = 8 * MIB  # of compressed steps; a larger correction is committed in several parts if it can be
STAGE_BYTES = MIB  # of the steps in one entry, unless it has only one
STEP_WAIT_MS = 1_000  # added to the write timeout for each step that is left
COUNT_TIMEOUT_MS = 5_000  # for the row count of a range delete, including its waits for a worker and an engine
COUNT_QUEUED_MS_MAX = 250  # the part of that time in which it may wait for other queries
COUNTED_CONDITION_CHARS_MAX = 8_192  # a longer one takes much longer to translate than to delete by


@dataclass(eq=False, repr=False)
class CorrectionStatements:
    """Executes corrections through their table's statement queue. The caller has checked the privilege to write."""

    _node: NodeContext
    _catalog: SchemaCatalog
    _changes: SchemaChanges
    _queue: StatementQueue
    _queries: TableQueries
    _privileges: PrivilegeChecker

    async def _reads(self, call: StatementCall, now_ms: int) -> CorrectionReads:
        await self._queries.load()
        from iotdb_cluster.coordinator.corrections.reads import CorrectionReads

        return CorrectionReads(self._node, self._queries, call, now_ms)

    async def count_rows(self, call: StatementCall, table: Table, where: str | None, now_ms: int) -> int | None:
        """Count the rows that a range delete is about to remove. Return None rather than delay or fail it."""
        if where is not None:
            readable = TableAccess(self._node, call.session).granted_devices(TablePrivilege.SELECT, table)
            if not readable.includes(granted_in(table)) or len(where) > COUNTED_CONDITION_CHARS_MAX:
                return None
        state = self._node.meta.state
        if (storage := state.table_storage(table.storage_path)) is not None and storage.id in state.grace.holds:
            # The delete also removes the hidden rows that a longer TTL would bring back.
            table = structs.replace(table, ttl_ms=self._node.erasure_policy(storage).ttl_ms)
        reads = await self._reads(replace(call, queued_ms_max=COUNT_QUEUED_MS_MAX), now_ms)
        try:
            async with self._node.deadline(COUNT_TIMEOUT_MS).timeout():
                return await reads.count(table, where)
        except (CallerError, TimeoutError) as error:
            logger.debug("the rows of a DELETE from %s were not counted: %r", table.full_name, error)
            return None

    async def restrict(self, call: StatementCall, change: RowCorrection, context: ParseContext) -> Table:
        """Return the table with only the devices that an UPDATE of attributes or a DELETE DEVICES may concern."""
        access = TableAccess(self._node, call.session)
        granted = access.require_devices(_privilege_for(change), change.table)
        readable = access.granted_devices(TablePrivilege.SELECT, change.table)
        if readable and not readable.includes(granted):
            reads = await self._reads(call, context.now_ms)
            if await reads.count_columns(change, context) != 0:
                granted &= readable
        return restricted(change.table, granted)

    async def forget(self, storage: DatabaseRef) -> None:
        """Remove the records of a table's unfinished corrections, and leave its rows as they are."""
        deadline = self._node.write_deadline()
        try:
            await self._catalog.propose_at_schema_slot(storage, ForgetCorrections(), deadline)
        except CallerError as error:
            if error.code != Status.TIMESERIES_NOT_EXIST:  # a table that has never had a row has no records
                raise

    async def execute(
        self,
        call: StatementCall,
        correction: RowCorrection,
        storage: DatabaseRef,
        context: ParseContext,
        check: TurnCheck,
        undo: UndoableStatement | None,
    ) -> tuple[int, str]:
        """Apply a correction. Return the number of its rows, and a notice if it has finished an interrupted one."""
        node = self._node
        reads = await self._reads(call, context.now_ms)
        columns = await reads.count_columns(correction, context)
        key = await node.world.workers.run(lambda: correction.key, pool=Pool.SHORT)
        granted, readable = self._authorize(call, correction, columns)
        if node.meta.state.features.conditional_corrections:
            correction = await node.world.workers.run(correction.made_conditional, pool=Pool.SHORT)
        correction = replace(correction, table=restricted(correction.table, readable), granted=granted)
        authorize = partial(self._confirm_grants, call, correction, columns)
        text = correction.clauses[:STATEMENT_SHOWN_CHARS_MAX]
        if granted is not ALL_DEVICES:  # the same words of another user are another statement, and must not finish it
            key = sha256(f"{key} {call.session.user}".encode()).hexdigest()
            text += f" /* only as the user {call.session.user}, whose grants limit it */"
        source = CorrectionSource(key, text, correction.deletes, call.session.zone, context.now_ms)
        async with self._queue.turn(storage, check) as number:
            if number is None:  # the table has never had a row, but an invalid statement must still fail
                await reads.compute(correction, INT64_MIN, INT64_MAX, 0)
                return 0, ""
            parts = CorrectionParts(node, self._catalog, storage, number, correction.table, authorize, undo)
            try:
                start = await parts.begin(source, self._changes)
                call = replace(call, zone=zone_info(start.source.zone))
                reads = await self._reads(call, start.source.now_ms)
                await _commit_all(reads, correction, parts, start.remaining_from, is_divisible=columns is not None)
            except CallerError as error:
                raise parts.explain(error) from None
        await self._queue.wait_until_complete(storage, number, parts.deadline())
        if start.remaining_from == INT64_MIN:
            return parts.rows, ""
        first = time_text(start.remaining_from, node.settings.timestamp_precision)
        return parts.rows, f"This finished an interrupted statement, which had already changed the rows before {first}."

    def _authorize(
        self, call: StatementCall, correction: RowCorrection, columns: int | None
    ) -> tuple[GrantedDevices, GrantedDevices]:
        """Return the devices that a correction may change, and those that it reads; see `count_columns`."""
        access = TableAccess(self._node, call.session)
        table = correction.table
        writable = access.require_devices(_privilege_for(correction), table)
        if columns == 0:
            readable = access.granted_devices(TablePrivilege.SELECT, table)
            readable |= access.granted_devices(TablePrivilege.DELETE, table)
        else:
            readable = access.require_devices(TablePrivilege.SELECT, table)
        # With INSERT alone, a user can overwrite only rows whose tags and times it knows, and can clear no value.
        if not readable:
            text = access.denial("SELECT or DELETE", ObjectName(table.database, table.name)).message
            raise CallerError(Status.NO_PERMISSION, f"{text}: an UPDATE of fields needs one of them besides INSERT")
        self._privileges.require_writable()
        granted = writable & readable
        return granted, readable if columns is None else granted

    def _confirm_grants(self, call: StatementCall, correction: RowCorrection, columns: int | None) -> None:
        granted, readable = self._authorize(call, correction, columns)
        if not granted.includes(correction.granted) or not readable.includes(granted_in(correction.table)):
            raise CallerError(Status.NO_PERMISSION, "No permissions: your grants were narrowed during the statement")


def _privilege_for(correction: RowCorrection) -> TablePrivilege:
    return TablePrivilege.DELETE if correction.deletes else TablePrivilege.INSERT


async def _commit_all(
    reads: CorrectionReads, correction: RowCorrection, parts: CorrectionParts, low: int, *, is_divisible: bool
) -> None:
    """Commit a correction for the rows from time `low` on. All of them are evaluated before the first one changes."""
    whole = await reads.compute(correction, low, INT64_MAX, PART_BYTES if is_divisible else STAGED_BYTES_MAX)
    if not whole.overflows:
        await parts.commit(whole, None)
        return
    if not is_divisible:
        raise too_many_changes()
    whole.steps.clear()
    bounds = whole.times.bounds(whole.rows)
    for first, following in zip([low, *bounds], [*bounds, None], strict=True):
        last = INT64_MAX if following is None else following - 1
        part = await reads.compute(correction, first, last, STAGED_BYTES_MAX)
        if part.overflows:
            raise too_many_changes()
        await parts.commit(part, following)


class CorrectionParts:
    """Commits the parts of one correction in its schema slot, and keeps track of what may have taken effect."""

    def __init__(
        self,
        node: NodeContext,
        catalog: SchemaCatalog,
        storage: DatabaseRef,
        number: int,
        table: Table,
        authorize: Callable[[], None],
        undo: UndoableStatement | None,
    ) -> None:
        self._node = node
        self._catalog = catalog
        self._storage = storage
        self._number = number
        self._table = table
        self._authorize = authorize
        self._undo = undo
        self._open_steps = 0  # of the latest committed part
        self._may_be_partial = False
        self._may_be_complete = False
        self.rows = 0

    def deadline(self) -> Deadline:
        return self._node.deadline(self._node.settings.write_timeout_ms + self._open_steps * STEP_WAIT_MS)

    async def _propose[Outcome](self, body: EntryBody[Outcome], deadline: Deadline) -> Outcome:
        return await self._catalog.propose_at_schema_slot(self._storage, body, deadline)

    async def begin(self, source: CorrectionSource, changes: SchemaChanges) -> CorrectionStart:
        """Record the correction, and wait for the table's open deletes."""
        deadline = self._node.write_deadline()
        start = await self._propose(BeginCorrection(self._number, source), deadline)
        for intent in start.intents:
            await changes.wait_until_retired(self._storage, intent, deadline)
        return start

    async def commit(self, part: ComputedRows, remaining_from: int | None) -> None:
        """Commit the steps for all rows before `remaining_from`, or for all that are left if it is None."""
        if self._open_steps:  # waits until they are written, without sending a large entry each time
            await self._propose(StageRows(self._number), self.deadline())
        *leading, last = _batches(part.steps)
        for steps in leading:
            await self._propose(StageRows(self._number, steps), self.deadline())
        if self._undo is not None:
            self._undo.count_rows(part.rows)
            if not part.steps and remaining_from is None:  # once it is committed, a resend counts it as complete
                await self._undo.cover_missing_rows()
        undo = await self._undo.before_change(self._storage.id, self.deadline()) if self._undo and part.steps else 0
        await self._confirm()
        self._may_be_complete = remaining_from is None
        self._may_be_partial |= remaining_from is not None
        try:
            await self._propose(StageRows(self._number, last, True, remaining_from, undo or UNSET), self.deadline())
        except CallerError as error:
            self._may_be_complete &= outcome_of(error) is WriteOutcome.UNKNOWN
            raise
        self._open_steps = len(part.steps)
        self.rows += part.rows

    async def _confirm(self) -> None:
        """Raise unless the user still has the privileges, and the query has seen the table's present columns."""
        await self._node.meta.barrier(self.deadline())
        current = current_definition(self._node, self._table)
        self._authorize()
        types = {column.id: column.type for column in current.columns}
        # A dropped column reads as null, and without a new tag, rows of different devices look alike.
        if len(current.tags) != len(self._table.tags) or any(
            types.get(column.id) is not column.type for column in self._table.columns
        ):
            raise CallerError(Status.STORAGE_GROUP_NOT_READY, "the table was altered during the statement")

    def explain(self, error: CallerError) -> CallerError:
        """Return an error that tells the user which rows have changed."""
        is_final = outcome_of(error).is_final
        if self._may_be_complete:
            advice = "repeat it only if iotdb doctor lists it" if self._may_be_partial else "check before you repeat it"
            return OutcomeUnknown(f"the statement may have been committed, so {advice}: {error.message}")
        if not self._may_be_partial:
            return error if is_final or isinstance(error, ReplicasDiffer) else not_executed(error.message)
        text = (
            f"the statement stopped after about {self.rows} rows: {error.message}. Run it again to change only the "
            "remaining rows, which iotdb doctor lists"
        )
        return CallerError(error.code, text, detailed_code=error.detailed_code) if is_final else OutcomeUnknown(text)


def _batches(steps: Sequence[str]) -> Iterator[tuple[str, ...]]:
    """Divide steps among log entries. There is at least one, which may be empty."""
    batch: list[str] = []
    for step in steps:
        if batch and sum(map(len, batch)) + len(step) > STAGE_BYTES:
            yield tuple(batch)
            batch = []
        batch.append(step)
    yield tuple(batch)
