"""Parsed statements that list, revert and end the statements that can be undone."""

from __future__ import annotations

from iotdb_cluster.tables.statement_checks import Caller
from iotdb_cluster.tables.statements import ReadOnlyStatement, TableStatement


def _require_administrator(caller: Caller) -> None:
    """The statements are those of all users, and an undo can bring back any table, account or grant."""
    caller.require_administrator("No permissions for this operation: only the administrator can use UNDO")


class Undo(TableStatement, frozen=True):
    number: int
    is_forced: bool = False  # it makes the later statements that are in its way final

    def authorize(self, caller: Caller) -> None:
        _require_administrator(caller)


class PurgeUndo(TableStatement, frozen=True):
    """PURGE UNDO, which makes one statement final or, without a `number`, all of them."""

    number: int | None
    is_forced: bool = False  # it also gives up newer rows that an incomplete undo has not merged

    def authorize(self, caller: Caller) -> None:
        _require_administrator(caller)


class PurgeUndoOn(TableStatement, frozen=True):
    """PURGE UNDO ON, for a `table`, for all tables of a `database`, or for a `path` of the tree."""

    database: str = ""
    table: str | None = None
    path: str = ""

    def authorize(self, caller: Caller) -> None:
        _require_administrator(caller)


class ShowUndo(ReadOnlyStatement, frozen=True):
    def authorize(self, caller: Caller) -> None:
        _require_administrator(caller)
