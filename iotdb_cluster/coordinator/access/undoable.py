"""Records a destructive statement in the meta state, so that UNDO can revert it; see docs/design/undo.md."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Collection, Iterable
from dataclasses import replace
from datetime import datetime
from typing import Any, Self

from msgspec import UNSET

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.password_masking import without_passwords
from iotdb_cluster.common.wording import truncated
from iotdb_cluster.meta import commands
from iotdb_cluster.meta.undo_endings import EndReason
from iotdb_cluster.meta.undo_order import check_no_running_undo
from iotdb_cluster.meta.undo_records import ChangedRows, UndoOrigin, UndoState
from iotdb_cluster.meta.undo_refusals import refusal
from iotdb_cluster.meta.undo_selections import Effect, Selection, within_limit
from iotdb_cluster.rpc.clients.replies import EXECUTED
from iotdb_cluster.rpc.handler import Completion, Session
from iotdb_cluster.rpc.zones import zone_info
from iotdb_cluster.tables.errors import semantic_error

logger = logging.getLogger(__name__)

TEXT_CHARS_MAX = 300
WAIVER_MINUTES = 10  # after PURGE UNDO, in which a statement runs although there is no space for its undo
ENDING_MS = 1_000  # for what a record needs after its statement's last change
LOADED_DEVICES_MAX = 50  # a load of more selects all devices


def listed_text(statement: str) -> str:
    """Return the text of a statement as its record has it."""
    text = " ".join(without_passwords(statement[: 4 * TEXT_CHARS_MAX]).split())
    return truncated(text, TEXT_CHARS_MAX)


class UndoableStatement:
    """One execution of a destructive statement. It gets a record just before its first change."""

    def __init__(self, node: NodeContext, session: Session, text: str) -> None:
        self._node = node
        self._session = session
        self._text = text
        self._lock = asyncio.Lock()
        self._origin: UndoOrigin | None = None
        self._is_final = False
        self._finality = ""  # what the user is told if the statement is final
        self._id = 0
        self._number = 0
        self._database_ids: set[int] = set()
        self._changes = 0  # that were made, or may have been
        self._has_selections = False
        self._new_selections: list[Selection] = []  # which the record lacks, like the next one
        self._new_rows: int | None = None

    @classmethod
    def resumed(cls, node: NodeContext, session: Session, number: int) -> Self:
        """Continue a load of the same user under its record. Raises CallerError if that is no longer possible."""
        record = node.meta.state.undo.numbered(number)
        is_load = record.selections and all(item.effect is Effect.LOADS for item in record.selections)
        if not is_load or record.origin.user != session.user or record.state is not UndoState.AVAILABLE:
            raise semantic_error(f"statement {number} is not a load of yours that can be continued: start it again")
        statement = cls(node, session, record.origin.text)
        statement._origin, statement._id, statement._number = record.origin, record.id, number
        statement._changes = 1
        if isinstance(record.subject, ChangedRows):
            statement._database_ids.update(record.subject.database_ids)
        return statement

    @property
    def user(self) -> str:
        return self._session.user

    @property
    def number(self) -> int:
        """The number by which users know its record, or 0."""
        return self._number

    @property
    def is_recorded(self) -> bool:
        return bool(self._id)

    def select(self, selections: Iterable[Selection]) -> None:
        """Declare rows that the statement concerns, before it reads or changes them. By default, it concerns all.

        Raises a retryable CallerError while an undo is bringing back such rows.
        """
        log = self._node.meta.state.undo
        known = record.selections if (record := log.by_id(self._id)) else ()
        added = [new for new in selections if not any(old.includes(new) for old in known)]
        check_no_running_undo(log, added)
        self._has_selections = True
        self._new_selections += added

    def count_rows(self, rows: int | None) -> None:
        """Add to the number of rows that the statement changes. None stands for an unknown number."""
        if rows is not None:
            self._new_rows = (self._new_rows or 0) + rows

    def _begin(self, *, keeps_rows: bool = True) -> UndoOrigin | None:
        """Return the statement's description, or None if it is final. Raises CallerError if it needs a waiver."""
        if self._origin is not None or self._is_final:
            return self._origin
        node = self._node
        state, retention_ms = node.meta.state, node.settings.undo_retention_ms
        if retention_ms and keeps_rows and (short_nodes := node.undo_space.short_nodes(node.settings)):
            reason = f"because node {short_nodes[0]} is low on disk space"
            if node.world.clock.monotonic_ms() > node.undo_space.waived_until_ms:
                raise refusal(
                    f"this could not be undone, {reason}. Free some space. Or, to go on without "
                    f"an undo, run PURGE UNDO as the administrator, and repeat this on the same node within "
                    f"{WAIVER_MINUTES} minutes"
                )
            self._finality = f"This cannot be undone, {reason}."
        elif retention_ms:
            now_ms = node.clock.wall_ms()
            lead_ms = now_ms - node.clock.without_steps(state.grace, now_ms)
            self._origin = UndoOrigin(
                self._session.user, listed_text(self._text), now_ms, now_ms + retention_ms, lead_ms
            )
        self._is_final = self._origin is None
        return self._origin

    async def drop(self, command: commands.UndoableDrop, deadline: Deadline) -> Any:
        """Propose a drop, and return its result."""
        meta = self._node.meta
        if (origin := self._begin(keeps_rows=not isinstance(command, commands.DropUser | commands.DropRole))) is None:
            self._changes += 1
            return await meta.propose(command, deadline)
        rows = self._new_rows if self._new_rows is not None and meta.state.features.exact_undo else UNSET
        value = await meta.propose(commands.DropUndoably(origin, command, rows), deadline)
        self._id, self._number, self._new_rows = value.get("undo", 0), value.get("number", 0), None
        self._changes += 1
        return value

    async def cover(self, database_ids: Iterable[int], deadline: Deadline) -> None:
        """Add databases whose rows or series are about to change to the record."""
        async with self._lock:
            added = sorted(set(database_ids) - self._database_ids)
            if not self._has_selections:
                self._new_selections += map(Selection, added)
            if (added or self._new_selections) and (origin := self._begin()) is not None:
                await self._record(origin, added, deadline)

    async def _record(self, origin: UndoOrigin, database_ids: list[int], deadline: Deadline) -> None:
        meta, selections, rows = self._node.meta, list(self._new_selections), self._new_rows
        command = commands.RecordChangedRows(origin, database_ids, self._id)
        if meta.state.features.exact_undo:
            command.selections, command.rows = within_limit(selections), UNSET if rows is None else rows
        if database_ids or meta.state.features.exact_undo:
            value = await meta.propose(command, deadline)
            self._id, self._number = value.get("undo", self._id), value.get("number", self._number)
        self._database_ids.update(database_ids)
        del self._new_selections[: len(selections)]
        self._new_rows = None if rows == self._new_rows else (self._new_rows or 0) - (rows or 0)

    async def before_change(self, database_id: int, deadline: Deadline) -> int:
        """Return the id with which to mark a change of this database, or 0 if the statement is final."""
        await self.cover([database_id], deadline)
        self._changes += 1
        return self._id

    def begin_load(self) -> str:
        """Return "", or a sentence if it is final for lack of space. Raises CallerError if it needs a waiver."""
        self._begin()
        return self._finality

    async def before_load(
        self, database_id: int, devices: Collection[str] | None, low: int, high: int, deadline: Deadline
    ) -> int:
        """Like `before_change`, for rows from `low` to `high` of some devices, or with None of any."""
        few = devices if devices is not None and len(devices) <= LOADED_DEVICES_MAX else ()
        self.select([Selection(database_id, Effect.LOADS, low, high, tuple(f"{device}.*" for device in few))])
        return await self.before_change(database_id, deadline)

    def note_refusal(self) -> None:
        """Record that the change after a call of `before_change` has certainly not been made."""
        self._changes -= 1

    async def complete(self, execution: Awaitable[Completion | None]) -> Completion | None:
        """Await the statement's execution, and add to its result whether it can be undone."""
        try:
            completion = await execution
        except CallerError:
            await self.finish(has_failed=True)
            raise
        await self.finish()
        if not self.note:
            return completion
        return replace(completion or Completion(EXECUTED), undo=self.note, is_final=self._is_final)

    async def cover_missing_rows(self) -> None:
        """Record a statement that changes nothing, if an earlier one can be undone.

        Its rows may only be missing, and an undo must not bring them back as if it had not run.
        """
        if not self._changes and (database_ids := self._databases_with_earlier_records()):
            await self.cover(database_ids, self._node.write_deadline())
            self._changes += 1

    async def finish(self, *, has_failed: bool = False) -> None:
        """Complete the record after the statement's last change, or end it if it is of no use."""
        node = self._node
        if not has_failed:
            await self.cover_missing_rows()
        try:
            if self._id and not self._changes:
                reason = EndReason.UNUSED if node.meta.state.features.exact_undo else UNSET
                await node.meta.propose(commands.EndUndo([self._id], reason=reason), node.deadline(ENDING_MS))
            elif self._id and self._origin is not None and (self._new_selections or self._new_rows is not None):
                await self._record(self._origin, [], node.deadline(ENDING_MS))
        except CallerError as error:
            logger.debug("the record of statement %d is not up to date: %s", self._number, error.message)

    def _databases_with_earlier_records(self) -> list[int]:
        state = self._node.meta.state
        selected = self._database_ids | {selection.database_id for selection in self._new_selections}
        last_id = self._id or state.applied + 1
        return [
            database_id
            for database_id in sorted(selected if state.features.exact_undo else ())
            if state.undo.first_dependent(database_id) < last_id
        ]

    @property
    def note(self) -> str:
        """A sentence that says how to undo the statement or why that is impossible, or ""."""
        if not self._changes or self._origin is None or not self._id:
            return self._finality if self._changes else ""
        end = datetime.fromtimestamp(self._origin.end_ms // 1000, zone_info(self._session.zone))
        until = end.isoformat(" ", "minutes")
        if self._session.user == self._node.meta.state.auth.administrator:
            return f"UNDO {self._number} reverts this until {until}."
        return f"The administrator can revert this with UNDO {self._number} until {until}."
