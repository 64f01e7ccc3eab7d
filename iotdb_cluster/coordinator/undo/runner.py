"""Runs each undo that has rows or series to bring back, as a job on the leader of the meta group."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from functools import partial

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.coordinator.jobs.scheduler import JobScheduler, RecurringJob
from iotdb_cluster.coordinator.schema.catalog import database_ref
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef
from iotdb_cluster.coordinator.undo.expired_rows import note_expired_rows
from iotdb_cluster.coordinator.undo.interim_tables import InterimMerge
from iotdb_cluster.coordinator.undo.ledgers import LedgerUndo
from iotdb_cluster.coordinator.undo.progress import Progress, UndoServices, find_target
from iotdb_cluster.coordinator.undo.rows import RowRestorer
from iotdb_cluster.coordinator.undo.sources import list_steps, stored_pages, tablets_of
from iotdb_cluster.coordinator.undo.views import UndoneViews
from iotdb_cluster.meta import commands, undo_order
from iotdb_cluster.meta.commands import UndoEvent
from iotdb_cluster.meta.undo_records import ChangedRows, Reverted, TreeMerge, UndoRecord, UndoState
from iotdb_cluster.meta.undo_tables import spare_suffix
from iotdb_cluster.tables.errors import semantic_error

logger = logging.getLogger(__name__)

RUNNING_MAX = 2  # besides those that hold back writers
REPEAT_MS = 30_000  # until an incomplete undo runs again, if newer rows depend on it
RESUME_MS = 1_000  # after an attempt whose outcome was not recorded


class _Superseded(Exception):
    """The attempt has ended, or must continue later or on another node."""


class UndoRunner:
    """Offers the unfinished undos to the scheduler."""

    def __init__(self, services: UndoServices, scheduler: JobScheduler) -> None:
        self._services = services
        self._node = services.node
        self._scheduler = scheduler
        self._due_ms: dict[tuple[int, int, UndoState], float] = {}  # by record, attempt and state
        self._running: set[int] = set()
        scheduler.sources.append(self._jobs)

    def _jobs(self) -> Iterator[RecurringJob]:
        now_ms = self._node.world.clock.monotonic_ms()
        earlier, self._due_ms = self._due_ms, {}
        room = RUNNING_MAX - len(self._running)
        for record in self._node.meta.state.undo.unfinished:
            key, is_running = (record.id, record.attempt, record.state), record.state is UndoState.RUNNING
            self._due_ms[key] = earlier.get(key, now_ms + (0 if is_running else REPEAT_MS))
            delay_ms = self._due_ms[key] - now_ms
            if is_running and record.id not in self._running and not record.holds_writers and (room := room - 1) < 0:
                delay_ms = RESUME_MS
            yield RecurringJob(("undo", record.id), delay_ms, partial(self._run, record), title=f"UNDO {record.number}")

    async def _run(self, record: UndoRecord) -> None:
        self._running.add(record.id)
        try:
            if record.state is UndoState.RUNNING:
                await _Attempt(self._services, self._scheduler, record).run()
            else:
                await self._node.meta.propose(commands.BeginUndo(record.number), self._node.write_deadline())
        except _Superseded:
            logger.info("UNDO %d stops on this node", record.number)
        except CallerError as error:
            logger.warning("UNDO %d will be continued: %s", record.number, error.message)
        finally:
            self._running.discard(record.id)
            self._due_ms[record.id, record.attempt, record.state] = self._node.world.clock.monotonic_ms() + RESUME_MS


class _Attempt:
    """One run of an undo. It starts from the beginning, since each of its writes can be repeated."""

    def __init__(self, services: UndoServices, scheduler: JobScheduler, record: UndoRecord) -> None:
        self._node = services.node
        self._scheduler = scheduler
        self._record = record
        self._progress = Progress(services, self._check, spare_suffix(record.number))

    def _current(self) -> UndoRecord:
        record = self._node.meta.state.undo.by_id(self._record.id)
        if record is None or record.attempt != self._record.attempt or record.state is not UndoState.RUNNING:
            raise _Superseded
        return record

    def _check(self) -> None:
        record = self._current()
        if not self._scheduler.is_active or (self._record.holds_writers and not record.holds_writers):
            raise _Superseded

    async def _advance(self, event: UndoEvent, detail: str = "") -> None:
        command = commands.AdvanceUndo(self._record.id, self._record.attempt, event, detail)
        await self._node.meta.propose(command, self._node.write_deadline())
        await self._node.meta.barrier(self._node.write_deadline())

    async def run(self) -> None:
        problems, notes = self._progress.problems, self._progress.notes
        views = UndoneViews(self._progress.services, self._record, self._record.restored)
        if isinstance(subject := self._record.subject, Reverted) and subject.note:
            notes.add(subject.note)
        try:
            await self._merge_tables()
            await self._restore_rows()
            await views.thaw(self._progress)
            await views.await_alerts()
            await note_expired_rows(self._progress, self._record)
        except CallerError as error:
            self._check()
            problems.add(f"It stopped early: {error.message.rstrip('.')}.")
        if problems.count:
            logger.warning("UNDO %d is incomplete: %s", self._record.number, problems)
        await self._advance(UndoEvent.FAILED if problems.count else UndoEvent.COMPLETED, f"{problems} {notes}".strip())

    def _stored(self, database_id: int) -> DatabaseRef:
        """Return a database, even if it is set aside."""
        database = self._node.meta.state.database(database_id)
        if database is None or database.dropping:
            raise semantic_error("a table or database that it needs no longer exists")
        return database_ref(database)

    def _live(self, database_id: int) -> DatabaseRef | None:
        """Return a database that can be written to, or report that it cannot."""
        database, number = find_target(self._node.meta.state, database_id)
        if number is not None:
            self._progress.problems.add(f"A table or database of the statement was dropped: first run UNDO {number}.")
        elif database is None:
            self._progress.problems.add("A table or database of the statement no longer exists.")
        return database

    async def _merge_tables(self) -> None:
        merges = [
            InterimMerge(
                self._progress, self._record, merge, self._stored(merge.source_id), self._stored(merge.target_id)
            )
            for merge in self._record.table_merges
        ]
        if self._record.holds_writers:
            for merge in merges:
                await merge.confirm()
            for merge in merges:
                await merge.overwrite()
            await self._advance(UndoEvent.WRITERS_RELEASED)
            self._record = self._current()
        for merge in merges:
            await merge.fill()

    async def _restore_rows(self) -> None:
        """Bring back series, then the points that were written to replaced series, and then the older points."""
        progress, subject = self._progress, self._current().subject
        merges = [merge for merge in self._record.merges if isinstance(merge, TreeMerge)]
        target_ids = subject.database_ids if isinstance(subject, ChangedRows) else [item.target_id for item in merges]
        targets = {database.id: database for database in map(self._live, target_ids) if database is not None}
        if not targets:
            return
        has_all_targets = not progress.problems.count
        copies = [
            (self._stored(item.source_id), targets[item.target_id]) for item in merges if item.target_id in targets
        ]
        deletes = undo_order.final_deletes(self._node.meta.state.undo, self._record)
        ledger = LedgerUndo(progress, self._record.id, self._advance, deletes)
        await ledger.list_steps(targets.values())
        await ledger.restore_schemas()
        for source, target in copies:
            async for page in stored_pages(progress, source):
                for series in page.series:
                    await ledger.series_restorer(target).restore(series)
        if await ledger.restore_newer() and has_all_targets and self._current().has_replaced_series:
            await self._advance(UndoEvent.SERIES_REPLACED)
        await ledger.restore_older()
        if not progress.problems.count:
            await ledger.confirm_attributes()
        for source, target in copies:
            await self._copy_points(source, target)

    async def _copy_points(self, source: DatabaseRef, target: DatabaseRef) -> None:
        restorer = RowRestorer(self._progress, target)
        for shard in reversed((await list_steps(self._progress, source, 0)).slots.items()):
            async for page in stored_pages(self._progress, source, shard):
                await restorer.fill(*await tablets_of(self._progress, page))
