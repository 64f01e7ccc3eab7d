"""Refuses an undo, before it writes, if a later statement is in its way. See docs/design/undo.md."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field

from msgspec import structs

from iotdb_cluster.common.blocks import Tablet, span_of
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.common.wording import truncated
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef
from iotdb_cluster.coordinator.undo.deleted_rows import selected_cells, selected_series
from iotdb_cluster.coordinator.undo.ledgers import LedgerUndo
from iotdb_cluster.coordinator.undo.progress import Progress, UndoServices, find_target
from iotdb_cluster.coordinator.undo.series import attribute_values
from iotdb_cluster.coordinator.undo.sources import CopyUnavailable, tablets_of
from iotdb_cluster.data.statement_steps import AttributeChanges
from iotdb_cluster.meta import MetaState, commands, undo_order
from iotdb_cluster.meta.undo_order import LaterStatement
from iotdb_cluster.meta.undo_records import ChangedRows, UndoRecord, UndoState
from iotdb_cluster.meta.undo_refusals import refusal
from iotdb_cluster.meta.undo_selections import Effect, Selection
from iotdb_cluster.schema.series_declaration import DeclaredSeries
from iotdb_cluster.tables.layout import field_id

NUMBERS_SHOWN_MAX = 5
TEXT_SHOWN_CHARS_MAX = 80
_WRITES = Effect.LOADS, Effect.MERGES, Effect.SETS_FIELDS, Effect.SETS_ATTRIBUTES
_OVERWRITTEN_CELLS = ". Cells that were written again then keep their present values, and the old ones are lost"


def _names_any(selection: Selection, column_ids: Iterable[int | None]) -> bool:
    return selection.columns is None or not set(selection.columns).isdisjoint(column_ids)


@dataclass(slots=True)
class _Search:
    """Finds which of some later statements concern what the copies of one statement have."""

    candidates: list[LaterStatement]
    are_rows_intact: bool  # the statement has only set fields
    found: list[LaterStatement] = field(default_factory=list)
    spans: dict[int, tuple[int, int]] = field(default_factory=dict)  # of the copies, by database

    def _widen(self, database_id: int, low: int, high: int) -> None:
        first, last = self.spans.get(database_id, (low, high))
        self.spans[database_id] = min(first, low), max(last, high)

    def _take(self, indexes: Collection[int]) -> None:
        self.found += (self.candidates[index] for index in indexes)
        self.candidates = [later for index, later in enumerate(self.candidates) if index not in indexes]

    def _selections(self, database_id: int) -> Iterable[tuple[int, Selection]]:
        pairs = ((index, item) for index, later in enumerate(self.candidates) for item in later.selections)
        return (pair for pair in pairs if pair[1].database_id == database_id)

    def add_rows(self, database_id: int, tablet: Tablet) -> None:
        low, high = span_of(tablet)
        self._widen(database_id, low, high)

        def depends(later: Selection) -> bool:
            if later.effect is Effect.SETS_ATTRIBUTES or later.low > high or later.high < low:
                return False
            are_both_of_fields = later.effect is Effect.SETS_FIELDS and self.are_rows_intact
            if are_both_of_fields and not _names_any(later, map(field_id, tablet.shape.measurements)):
                return False
            return selected_cells(later, tablet) is not None

        self._take({index for index, later in self._selections(database_id) if depends(later)})

    def add_attributes(self, database_id: int, changes: AttributeChanges) -> None:
        keys = {key for by_key in changes.devices.values() for key in by_key}
        self._add_series(database_id, list(changes.devices), [changes.measurement], keys, are_deleted=False)

    def add_deleted_series(self, database_id: int, series: DeclaredSeries) -> None:
        keys = attribute_values(series) if is_table_path(series.devices[0]) else ()
        self._add_series(database_id, series.devices, list(series.measurements), keys, are_deleted=True)

    def _add_series(
        self, database_id: int, devices: Sequence[str], names: Sequence[str], keys: Iterable[str], *, are_deleted: bool
    ) -> None:
        self._widen(database_id, INT64_MIN, INT64_MAX)
        column_ids = set(map(int, keys))

        def depends(later: Selection) -> bool:
            needs_series = later.effect is Effect.SETS_ATTRIBUTES and are_deleted
            if not (later.effect is Effect.DELETES_SERIES or needs_series or _names_any(later, column_ids)):
                return False
            return bool(selected_series(later, devices, names).any())

        self._take({index for index, later in self._selections(database_id) if depends(later)})


def _is_respected(later: LaterStatement, own: Sequence[Selection]) -> bool:
    """Return whether an undo gives the right rows although a later statement concerns them."""
    if not later.is_final:  # its own undo would go wrong
        return False
    only_fills = all(item.effect.deletes_all for item in own)
    return all(item.effect.deletes_all or (only_fills and item.effect is Effect.LOADS) for item in later.selections)


def _live_databases(state: MetaState, record: UndoRecord) -> list[DatabaseRef]:
    """Return the databases whose rows a statement has selected. Raises CallerError if the undo cannot reach them."""
    databases = []
    for database_id in dict.fromkeys(item.database_id for item in undo_order.selections_of(record)):
        database, number = find_target(state, database_id)
        if number is not None:
            text = f"the table or database of statement {record.number} has been dropped"
            raise refusal(f"{text}, so first run UNDO {number}")
        if database is not None:
            databases.append(database)
    if not databases:
        text = f"the table or database of statement {record.number} no longer exists"
        raise refusal(f"{text}, or was merged into a newer one. Restore a backup instead")
    return databases


async def _search_copies(progress: Progress, ledger: LedgerUndo, search: _Search) -> None:
    run = progress.services.node.world.workers.run
    async for database, page in ledger.pages():
        if page.attributes is not None:
            await run(search.add_attributes, database.id, page.attributes)
        for series in page.series:
            await run(search.add_deleted_series, database.id, series)
        for tablet in (await tablets_of(progress, page))[:1]:
            await run(search.add_rows, database.id, tablet)
        if not search.candidates:
            search.spans.clear()  # they are incomplete
            return


async def check_order(services: UndoServices, record: UndoRecord, *, is_forced: bool) -> commands.UndoCheck:
    """Return what `BeginUndo` needs. Raises CallerError if later statements are in the way, unless it `is_forced`."""
    state = services.node.meta.state
    last, own = state.applied, undo_order.selections_of(record)
    in_the_way = list(undo_order.changes_of_successors(state, record))
    ledger = LedgerUndo(progress := Progress(services, lambda: None, ""), record.id)
    if isinstance(record.subject, ChangedRows):
        databases = _live_databases(state, record)
        candidates = [
            later for later in undo_order.later_changes(state.undo, record.id, own) if not _is_respected(later, own)
        ]
        search = _Search(candidates, all(item.effect is Effect.SETS_FIELDS for item in own))
        if candidates or any(item.effect in _WRITES for item in own):
            await ledger.list_steps(databases)
        try:
            if candidates:
                await _search_copies(progress, ledger, search)
            in_the_way = search.found
            own = [_within(item, search.spans.get(item.database_id)) for item in own]
        except CopyUnavailable:
            in_the_way = candidates
        in_the_way += _replacing_attributes(state, ledger.later_records - {later.undo for later in in_the_way})
    is_unfinished = (later.undo == other.id for later in in_the_way for other in state.undo.unfinished)
    if in_the_way and (not is_forced or any(is_unfinished)):
        raise _order_refusal(state, record, in_the_way)
    if ledger.lacks_notes and not is_forced:
        raise refusal(
            f"so many rows have been written over those of statement {record.number} that a new "
            f"value can no longer be told from an equal one of the statement. UNDO {record.number} FORCE reverts each "
            "cell that has the statement's value, whoever wrote it last"
        )
    return commands.UndoCheck(last, tuple(own), tuple(later.undo for later in in_the_way))


def _replacing_attributes(state: MetaState, undos: Iterable[int]) -> list[LaterStatement]:
    """Describe records that have set the same attributes. Their rows may have other times than the statement's."""
    records = filter(None, map(state.undo.by_id, sorted(undos)))
    return [
        LaterStatement(record.id, record.number, False, undo_order.selections_of(record))
        for record in records
        if record.state is not UndoState.UNDONE
    ]


def _within(selection: Selection, span: tuple[int, int] | None) -> Selection:
    low, high = span or (INT64_MIN, INT64_MAX)
    return structs.replace(selection, low=max(selection.low, low), high=min(selection.high, high))


def _described(state: MetaState, later: LaterStatement) -> str:
    record = state.undo.by_id(later.undo) or state.undo.endings.numbered(later.number)
    if record is None:
        return f"statement {later.number}"
    return f"statement {later.number} ({truncated(record.origin.text, TEXT_SHOWN_CHARS_MAX)})"


def _order_refusal(state: MetaState, record: UndoRecord, in_the_way: Sequence[LaterStatement]) -> CallerError:
    by_id = {later.undo: later for later in in_the_way}
    newest_first = [by_id[undo] for undo in sorted(by_id, reverse=True)]
    available = [f"UNDO {later.number}" for later in newest_first if not later.is_final]
    is_of_rows = isinstance(record.subject, ChangedRows)
    what = "concerns the same rows" if is_of_rows else "ran on what has taken the dropped name"
    example = next((later for later in newest_first if not later.is_final), newest_first[0])
    others = f", like {len(newest_first) - 1} more" if len(newest_first) > 1 else ""
    cause = f"the later {_described(state, example)} {what}{others}"
    force = f"UNDO {record.number} FORCE"
    effects = {item.effect for later in in_the_way for item in later.selections}
    has_written = is_of_rows and not effects.isdisjoint(_WRITES)
    loss = _OVERWRITTEN_CELLS if has_written else ""
    if not available:
        return refusal(
            f"{cause}, and is final. {force} goes on without applying it to the values that come back{loss}. "
            "If it is meant for them, repeat it for these rows afterwards"
        )
    order = " and ".join(available[:NUMBERS_SHOWN_MAX]) + ", and so on" * (len(available) > NUMBERS_SHOWN_MAX)
    it = "them" if len(available) > 1 else "it"
    if is_of_rows and all(item.effect.deletes_all for later in in_the_way for item in later.selections):
        otherwise = f"{force} instead makes {it} final, and leaves out the deleted rows"
        return refusal(f"{cause}. To revert {it} too, first run {order}. {otherwise}")
    return refusal(
        f"{cause}, so first run {order}, and afterwards repeat what was right. "
        f"{force} instead makes {it} final, without applying {it} to the values that come back{loss}"
    )
