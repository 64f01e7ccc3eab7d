"""Records a destructive statement in the meta state, so that UNDO can revert it; see docs/design/undo.md."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Iterable
from dataclasses import replace
from datetime import datetime
from typing import Any

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.password_masking import without_passwords
from iotdb_cluster.meta import commands
from iotdb_cluster.meta.undo_records import UndoOrigin
from iotdb_cluster.rpc.clients.replies import EXECUTED
from iotdb_cluster.rpc.handler import Completion, Session
from iotdb_cluster.rpc.zones import zone_info
from iotdb_cluster.tables.errors import semantic_error

logger = logging.getLogger(__name__)

TEXT_CHARS_MAX = 300
WAIVER_MINUTES = 10  # after PURGE UNDO, in which a statement runs although there is no space for its undo
ENDING_MS = 1_000  # for a record whose statement has changed nothing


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

    @property
    def user(self) -> str:
        return self._session.user

    @property
    def is_recorded(self) -> bool:
        return bool(self._id)

    def _begin(self, *, keeps_rows: bool = True) -> UndoOrigin | None:
        """Return the statement's description, or None if it is final. Raises CallerError if it needs a waiver."""
        if self._origin is not None or self._is_final:
            return self._origin
        node = self._node
        state, retention_ms = node.meta.state, node.settings.undo_retention_ms
        if retention_ms and keeps_rows and (short_nodes := node.undo_space.short_nodes(node.settings)):
            reason = f"because node {short_nodes[0]} is low on disk space"
            if node.world.clock.monotonic_ms() > node.undo_space.waived_until_ms:
                raise semantic_error(
                    f"nothing was changed: this could not be undone, {reason}. Free some space. Or, to go on without "
                    f"an undo, run PURGE UNDO as the administrator, and repeat this on the same node within "
                    f"{WAIVER_MINUTES} minutes"
                )
            self._finality = f"This cannot be undone, {reason}."
        elif retention_ms:
            now_ms = node.clock.wall_ms()
            text = " ".join(without_passwords(self._text[: 4 * TEXT_CHARS_MAX]).split())
            shown = text if len(text) <= TEXT_CHARS_MAX else f"{text[: TEXT_CHARS_MAX - 3]}..."
            lead_ms = now_ms - node.clock.without_steps(state.grace, now_ms)
            self._origin = UndoOrigin(self._session.user, shown, now_ms, now_ms + retention_ms, lead_ms)
        self._is_final = self._origin is None
        return self._origin

    async def drop(self, command: commands.UndoableDrop, deadline: Deadline) -> Any:
        """Propose a drop, and return its result."""
        if (origin := self._begin(keeps_rows=not isinstance(command, commands.DropUser | commands.DropRole))) is None:
            self._changes += 1
            return await self._node.meta.propose(command, deadline)
        value = await self._node.meta.propose(commands.DropUndoably(origin, command), deadline)
        self._id, self._number = value.get("undo", 0), value.get("number", 0)
        self._changes += 1
        return value

    async def cover(self, database_ids: Iterable[int], deadline: Deadline) -> None:
        """Add databases whose rows or series are about to change to the record."""
        async with self._lock:
            added = sorted(set(database_ids) - self._database_ids)
            if added and (origin := self._begin()) is not None:
                value = await self._node.meta.propose(commands.RecordChangedRows(origin, added, self._id), deadline)
                self._id, self._number = value.get("undo", self._id), value.get("number", self._number)
                self._database_ids.update(added)

    async def before_change(self, database_id: int, deadline: Deadline) -> int:
        """Return the id with which to mark a change of this database, or 0 if the statement is final."""
        await self.cover([database_id], deadline)
        self._changes += 1
        return self._id

    def note_refusal(self) -> None:
        """Record that the change after a call of `before_change` has certainly not been made."""
        self._changes -= 1

    async def complete(self, execution: Awaitable[Completion | None]) -> Completion | None:
        """Await the statement's execution, and add to its result whether it can be undone."""
        try:
            completion = await execution
        except CallerError:
            await self._end_if_unused()
            raise
        await self._end_if_unused()
        if not self.note:
            return completion
        return replace(completion or Completion(EXECUTED), undo=self.note, is_final=self._is_final)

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

    async def _end_if_unused(self) -> None:
        if self._id and not self._changes:
            try:
                await self._node.meta.propose(commands.EndUndo([self._id]), self._node.deadline(ENDING_MS))
            except CallerError as error:
                logger.debug("statement %d changed nothing, but stays listed: %s", self._number, error.message)
