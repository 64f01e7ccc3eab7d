"""What remains of the statements that are final: why they have ended, and what they selected. Since level 12."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from enum import StrEnum

import msgspec
from msgspec import structs

from iotdb_cluster.meta.undo_records import UndoOrigin, UndoRecord, UndoState
from iotdb_cluster.meta.undo_selections import Selection, enclosing

ENDED_MAX = 100  # for each reason
FINAL_SELECTIONS_MAX = 2_000  # beyond this, older ones are replaced by their bounds
# A statement has its values after one of these. The dashes of a command's option begin no comment.
_BEFORE_VALUES = re.compile(r"\b(?:set|where|values|select|with)\b|['$(]|/\*|(?<!\w )--|-- ", re.IGNORECASE)


class EndReason(StrEnum):
    """Why a statement can no longer be undone. The values are stored."""

    TIME = "time"
    PURGE = "purge"
    FORCE = "force"
    SPACE = "space"
    COUNT = "count"
    LOSS = "loss"
    RESTORE = "restore"
    UNUSED = "unused"  # it has changed nothing, and nobody has seen its number

    @property
    def text(self) -> str:
        return _TEXTS[self]


_TEXTS = {
    EndReason.TIME: "its time is over",
    EndReason.PURGE: "the administrator has purged it",
    EndReason.FORCE: "an earlier statement was undone with FORCE",
    EndReason.SPACE: "a node needed its disk space",
    EndReason.COUNT: "there were too many statements like it",
    EndReason.LOSS: "a forced recovery has lost its series",
    EndReason.RESTORE: "the cluster was restored",
    EndReason.UNUSED: "it has changed nothing",
}


def _without_values(origin: UndoOrigin) -> UndoOrigin:
    """Cut a statement's text after the name of its table."""
    match = _BEFORE_VALUES.search(origin.text)
    return origin if match is None else structs.replace(origin, text=f"{origin.text[: match.start()].strip()} ...")


class EndedRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """A statement that has become final without being undone. `ended_ms` is 0 if that time is unknown."""

    number: int
    origin: UndoOrigin
    reason: EndReason
    databases: tuple[str, ...] = ()
    rows: int | None = None
    ended_ms: int = 0

    @property
    def listed_until_ms(self) -> int:
        """It is listed for as long again as it could have been undone."""
        return 2 * self.origin.end_ms - self.origin.time_ms


class FinalSelection(msgspec.Struct, frozen=True, array_like=True):
    """What a final statement has selected. It can stand for several, and then has the id and number of the last."""

    undo: int
    number: int
    selection: Selection


class Endings(msgspec.Struct, omit_defaults=True):
    """The ended records, in the order of their ends, and the selections that the undo of earlier ones must respect."""

    records: list[EndedRecord] = []
    selections: list[FinalSelection] = []

    def numbered(self, number: int) -> EndedRecord | None:
        return next((record for record in self.records if record.number == number), None)

    def add(self, records: Sequence[UndoRecord], reason: EndReason, ended_ms: int) -> None:
        """Remember records that have just ended. Those that were undone leave nothing."""
        final = [record for record in records if record.state is not UndoState.UNDONE]
        if not final or reason is EndReason.UNUSED:
            return
        self.records += (
            EndedRecord(record.number, _without_values(record.origin), reason, record.databases, record.rows, ended_ms)
            for record in final[-ENDED_MAX:]
        )
        surplus = {record.number for record in [item for item in self.records if item.reason is reason][:-ENDED_MAX]}
        self.forget(surplus)
        self.selections += (
            FinalSelection(record.id, record.number, selection) for record in final for selection in record.selections
        )

    def forget(self, numbers: Iterable[int]) -> None:
        forgotten = set(numbers)
        self.records = [record for record in self.records if record.number not in forgotten]

    def shorten(self, is_needed: Callable[[FinalSelection], bool]) -> None:
        """Drop the selections that no undo needs, and keep the others within their limit."""
        self.selections = list(filter(is_needed, self.selections))
        if len(self.selections) <= FINAL_SELECTIONS_MAX:
            return
        newest = {item.selection: item for item in sorted(self.selections, key=lambda item: item.undo)}
        self.selections = list(newest.values())
        counts = Counter(item.selection.database_id for item in self.selections)
        for database_id, count in counts.most_common():
            if len(self.selections) <= FINAL_SELECTIONS_MAX * 3 // 4:
                return
            self._enclose_older(database_id, (count + 1) // 2 + 1)

    def _enclose_older(self, database_id: int, count: int) -> None:
        """Replace some selections of a database by one. Deletes go last, since an undo would then need FORCE."""
        own = [item for item in self.selections if item.selection.database_id == database_id]
        older = sorted(own, key=lambda item: (item.selection.effect.deletes_all, item.undo))[:count]
        last, replaced = max(older, key=lambda item: item.undo), set(older)
        self.selections = [item for item in self.selections if item not in replaced]
        self.selections.append(FinalSelection(last.undo, last.number, enclosing([item.selection for item in older])))
