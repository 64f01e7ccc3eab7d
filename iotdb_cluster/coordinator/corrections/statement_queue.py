"""Executes UPDATE and deletes of several steps through the statement queue of their table; see design/tables.md."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager
from functools import partial
from itertools import chain
from weakref import WeakValueDictionary

from msgspec import structs

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.errors import CallerError, OutcomeUnknown, Status
from iotdb_cluster.common.limits import ENTRY_BYTES_MAX, KIB, MIB, STATEMENT_LEASE_MS
from iotdb_cluster.coordinator.access.undoable import UndoableStatement
from iotdb_cluster.coordinator.schema.catalog import SchemaCatalog
from iotdb_cluster.coordinator.schema.changes import SchemaChanges
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef
from iotdb_cluster.data.entries import AbortStatement, BeginStatement, StageSteps
from iotdb_cluster.data.statement_steps import AttributeChanges, StatementStep, encode_step
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.tables.errors import semantic_error

logger = logging.getLogger(__name__)

STAGED_BYTES_MAX = 64 * MIB  # limit for the compressed steps of one statement
STEPS_PER_ENTRY = 4  # every replica decodes them on its event loop
STEP_BYTES_MAX = ENTRY_BYTES_MAX // STEPS_PER_ENTRY - KIB
RENEWAL_MS = STATEMENT_LEASE_MS / 5
STEP_WAIT_MS = 100  # added to the write timeout for each step

type StepPlanner = Callable[[], AsyncIterator[Iterable[StatementStep]]]
type TurnCheck = Callable[[int], Awaitable[None]]  # takes a statement's number, and may refuse the statement


def _with_record(step: StatementStep, undo: int, is_watched: bool) -> StatementStep:
    if isinstance(step, AttributeChanges):
        return structs.replace(step, undo=undo, is_watched=is_watched)
    return structs.replace(step, undo=undo)


def _encode_steps(steps: Iterable[StatementStep], size: int, undo: int, is_watched: bool) -> list[str]:
    """Encode more steps of a statement whose earlier steps take `size` bytes. Raises if it becomes too large."""
    encoded = []
    for step in (encode_step(_with_record(step, undo, is_watched)) for step in steps):
        encoded.append(step)
        size += len(step)
        if size > STAGED_BYTES_MAX or len(step) > STEP_BYTES_MAX:
            raise too_many_changes()
    return encoded


def too_many_changes() -> CallerError:
    return semantic_error("the statement changes too much at once: divide it into several with WHERE conditions")


def not_executed(reason: str) -> CallerError:
    return CallerError(Status.STORAGE_GROUP_NOT_READY, f"the statement changed nothing, try again: {reason}")


class StatementQueue:
    """Runs a table's multi-step statements one at a time. A node has one uncommitted, so nodes take turns."""

    def __init__(self, node: NodeContext, catalog: SchemaCatalog, changes: SchemaChanges) -> None:
        self._node = node
        self._catalog = catalog
        self._changes = changes
        self._locks = WeakValueDictionary[int, asyncio.Lock]()  # by database

    def _deadline(self, steps: int = 0) -> Deadline:
        return self._node.deadline(self._node.settings.write_timeout_ms + steps * STEP_WAIT_MS)

    async def execute(
        self,
        storage: DatabaseRef,
        plan: StepPlanner,
        check: TurnCheck | None = None,
        undo: UndoableStatement | None = None,
    ) -> None:
        """Call `plan` when all earlier statements have ended, and run all or none of the steps that it yields.

        The steps are iterated on a worker thread. After any CallerError but OutcomeUnknown, nothing has changed.
        """
        async with self.turn(storage, check) as statement_id:
            # Even without rows, an invalid statement must fail.
            steps = await self._plan_steps(storage, plan, None if statement_id is None else undo)
            if statement_id is None:
                return
            if not steps:
                await self._abort(storage, statement_id)
                return
            await self._commit(storage, statement_id, steps)
        await self.wait_until_complete(storage, statement_id, self._deadline(len(steps)))

    async def wait_until_complete(self, storage: DatabaseRef, statement_id: int, deadline: Deadline) -> None:
        """Wait until all steps of a committed statement have run. Raises OutcomeUnknown."""
        try:
            await self._changes.wait_until_retired(storage, statement_id, deadline)
        except CallerError:
            raise OutcomeUnknown("the statement is committed and will complete: do not repeat it") from None

    @asynccontextmanager
    async def turn(self, storage: DatabaseRef, check: TurnCheck | None) -> AsyncIterator[int | None]:
        """Queue a statement, and yield its number when all earlier ones have ended. A CallerError aborts it.

        `check` is called just before. Yields None if the table has never had a row, and therefore has no queue.
        """
        lock, deadline = self._locks.setdefault(storage.id, asyncio.Lock()), self._deadline()
        try:
            async with deadline.timeout():
                await lock.acquire()
        except TimeoutError:
            raise not_executed("an earlier statement is still changing the table") from None
        try:
            if not (queued := await self._begin(storage, deadline)):
                yield None
                return
            *earlier, statement_id = queued
            renewal = asyncio.create_task(self._renew(storage, statement_id))
            try:
                await self._wait_for_turn(storage, earlier, deadline)
                if check is not None:
                    await check(statement_id)
                yield statement_id
            except CallerError:
                await self._abort(storage, statement_id)
                raise
            finally:
                renewal.cancel()
        finally:
            lock.release()

    async def _begin(self, storage: DatabaseRef, deadline: Deadline) -> list[int]:
        try:
            return await self._catalog.propose_at_schema_slot(storage, BeginStatement(), deadline)
        except CallerError as error:
            if error.code != Status.TIMESERIES_NOT_EXIST:
                raise not_executed(error.message) from None
            return []

    async def _plan_steps(self, storage: DatabaseRef, plan: StepPlanner, undo: UndoableStatement | None) -> list[str]:
        run = partial(self._node.world.workers.run, pool=Pool.SHORT)
        encoded: list[str] = []
        async for steps in plan():
            remaining = iter(steps)
            if (first := await run(next, remaining, None)) is not None:
                undo_id = 0 if undo is None else await undo.before_change(storage.id, self._deadline())
                is_watched = undo is not None and self._node.meta.state.features.exact_undo
                size = sum(map(len, encoded))
                encoded += await run(_encode_steps, chain([first], remaining), size, undo_id, is_watched)
        return encoded

    async def _wait_for_turn(self, storage: DatabaseRef, earlier: list[int], deadline: Deadline) -> None:
        try:
            for statement_id in earlier:
                await self._changes.wait_until_retired(storage, statement_id, deadline)
        except CallerError:
            raise not_executed("an earlier statement is still changing the table") from None

    async def _commit(self, storage: DatabaseRef, statement_id: int, steps: list[str]) -> None:
        for start in range(0, len(steps), STEPS_PER_ENTRY):
            stop = start + STEPS_PER_ENTRY
            body = StageSteps(statement_id, tuple(steps[start:stop]), commit=stop >= len(steps))
            try:
                await self._catalog.propose_at_schema_slot(storage, body, self._deadline())
            except CallerError as error:
                if body.commit:
                    raise
                raise not_executed(error.message) from None

    async def _renew(self, storage: DatabaseRef, statement_id: int) -> None:
        while True:
            await asyncio.sleep(RENEWAL_MS / 1000)
            try:
                await self._catalog.propose_at_schema_slot(
                    storage, StageSteps(statement_id), self._node.deadline(2 * RENEWAL_MS)
                )
            except CallerError as error:  # if the lease has ended, the commit reports it
                logger.debug("statement %d of %s was not renewed: %s", statement_id, storage.path, error.message)

    async def _abort(self, storage: DatabaseRef, statement_id: int) -> None:
        try:
            await self._catalog.propose_at_schema_slot(
                storage, AbortStatement(statement_id), self._node.deadline(RENEWAL_MS)
            )
        except CallerError as error:
            logger.debug("statement %d of %s will end with its lease: %s", statement_id, storage.path, error.message)
