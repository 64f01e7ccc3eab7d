"""Puts the writes of a load that changes stored values under one record; see docs/design/bulk-writes.md."""

from __future__ import annotations

from collections.abc import Collection

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.load_sessions import LoadState
from iotdb_cluster.coordinator.access.undoable import UndoableStatement, listed_text
from iotdb_cluster.meta.undo_endings import EndedRecord
from iotdb_cluster.meta.undo_records import UndoState
from iotdb_cluster.rpc.handler import Session


def records_loads(node: NodeContext) -> bool:
    """Return whether loads can be undone in this cluster, so that it matters whether one changes a value."""
    return node.meta.state.features.exact_undo and node.settings.undo_retention_ms > 0


def _ended_note(ended: EndedRecord) -> str:
    return f"This can no longer be undone, because {ended.reason.text}."


class RecordedLoad:
    """The writes of one statement that can be undone. `undo` is the id of its record from the first write on."""

    def __init__(self, node: NodeContext, statement: UndoableStatement) -> None:
        self._node = node
        self.statement = statement
        self.undo = 0
        self._has_ended = False

    @classmethod
    def begin(cls, node: NodeContext, session: Session, text: str) -> RecordedLoad:
        """Return the load of a statement that is about to write. Raises CallerError if there is no space for it."""
        statement = UndoableStatement(node, session, text)
        statement.begin_load()
        return cls(node, statement)

    async def before_write(
        self, database_id: int, devices: Collection[str], low: int, high: int, deadline: Deadline
    ) -> None:
        """Add rows to the record. If that has ended, they are written without one. Raises CallerError."""
        if not self._has_ended:
            self.undo = await self.statement.before_load(database_id, devices, low, high, deadline)
        if self.undo and self._node.meta.state.undo.endings.numbered(self.statement.number) is not None:
            self.undo = 0
            self._has_ended = True

    @property
    def note(self) -> str:
        """A sentence that says how to undo the rows that are stored or why that is impossible, or ""."""
        ended = self._node.meta.state.undo.endings.numbered(self.statement.number)
        return self.statement.note if ended is None else _ended_note(ended)

    async def add_stored_rows(self, count: int) -> None:
        """Count rows in the record at once, because the load may have no further write."""
        if self.undo:
            self.statement.count_rows(count)
            await self.statement.finish()

    def with_note(self, message: str) -> str:
        """Extend the message of an error by how to undo the rows that are stored."""
        return f"{message}. {self.note}" if self.note else message


async def describe_session_load(node: NodeContext, session: Session) -> tuple[LoadState, str]:
    """Return the state of the load to which a session's tablets belong, and a sentence about it."""
    await node.meta.barrier(node.write_deadline())
    state, note, _ = _find(node, session)
    return state, note


async def session_load(node: NodeContext, session: Session) -> RecordedLoad:
    """Return the load to which a session's tablets belong. Raises CallerError if it cannot go on."""
    state, note, statement = _find(node, session)
    if state is not LoadState.RECORDED:  # another node may just have created the record
        await node.meta.barrier(node.write_deadline())
        state, note, statement = _find(node, session)
    if statement is None:  # the rows are not at fault, so the client logs in again, and learns that it has to stop
        raise CallerError(Status.STORAGE_GROUP_NOT_READY, note or "this load can no longer be undone")
    return RecordedLoad(node, statement)


def _find(node: NodeContext, session: Session) -> tuple[LoadState, str, UndoableStatement | None]:
    undo = node.meta.state.undo
    key = session.user, listed_text(session.load)
    for record in undo.all():
        if (record.origin.user, record.origin.text) == key:
            if record.state is not UndoState.AVAILABLE:
                return LoadState.REFUSED, f"UNDO {record.number} was run before this import had ended.", None
            try:
                statement = UndoableStatement.resumed(node, session, record.number)
            except CallerError as error:
                return LoadState.REFUSED, error.message, None
            return LoadState.RECORDED, statement.note, statement
    for ended in undo.endings.records:
        if (ended.origin.user, ended.origin.text) == key:
            return LoadState.FINAL, _ended_note(ended), None
    if not records_loads(node):
        return LoadState.FINAL, "", None
    statement = UndoableStatement(node, session, session.load)
    try:
        finality = statement.begin_load()
    except CallerError as error:
        return LoadState.REFUSED, error.message, None
    return (LoadState.FINAL, finality, None) if finality else (LoadState.NEW, "", statement)
