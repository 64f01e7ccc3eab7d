"""Applies the commands that record, undo and end destructive statements. See docs/design/undo.md."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import chain
from typing import Any, Protocol

from msgspec import UNSET, structs

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.meta import (
    commands,
    tag_grants,
    undo_accounts,
    undo_grants,
    undo_heirs,
    undo_interims,
    undo_order,
    undo_tables,
    undo_views,
)
from iotdb_cluster.meta.grace import ExpiryGrace
from iotdb_cluster.meta.grant_changes import GrantChange
from iotdb_cluster.meta.links import Links
from iotdb_cluster.meta.mqtt_records import account_of
from iotdb_cluster.meta.undo_endings import EndReason
from iotdb_cluster.meta.undo_log import UndoableState
from iotdb_cluster.meta.undo_records import (
    ChangedRows,
    ColumnTarget,
    DroppedAccount,
    DroppedColumn,
    DroppedDatabases,
    DroppedTables,
    Reverted,
    TableMerge,
    TreeMerge,
    UndoOrigin,
    UndoRecord,
    UndoState,
    UndoSubject,
)
from iotdb_cluster.meta.undo_selections import within_limit
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.errors import semantic_error


class _State(UndoableState, Protocol):
    grace: ExpiryGrace
    links: Links

    @property
    def restoring(self) -> bool: ...


DATABASE_NAMES_MAX = 5  # in a record

_Dispatch = Callable[[int, commands.Command], Any]


def apply(state: _State, index: int, command: commands.UndoCommand, dispatch: _Dispatch) -> Any:
    """Apply a command, and return its result. `dispatch` applies the drop inside a `DropUndoably`."""
    match command:
        case commands.DropUndoably():
            return _drop(state, index, command, dispatch)
        case commands.RecordChangedRows():
            return _record_rows(state, index, command)
        case commands.BeginUndo():
            return _begin_if_checked(state, index, command)
        case commands.EndUndo(undos, is_forced):
            records = filter(None, map(state.undo.by_id, dict.fromkeys(undos)))
            ended = [record for record in records if is_forced or record.may_end]
            end_records(state, index, ended, command.reason or EndReason.PURGE, command.time_ms or 0)
            state.undo.endings.forget(command.unlisted or ())
        case commands.AdvanceUndo():
            _advance(state, index, command)
        case commands.NoteMergingRestore(database_id):
            undo_interims.note_merging_restore(state, index, database_id)
    return None


# --- recording --------------------------------------------------------------------------------------------------------


def _database_names(state: _State, subject: UndoSubject) -> tuple[str, ...]:
    """Return the names of a statement's databases, which in the tree are paths."""
    if isinstance(subject, DroppedTables | DroppedColumn):
        return (subject.database.name if isinstance(subject, DroppedTables) else subject.database,)
    database_ids = subject.database_ids if isinstance(subject, ChangedRows | DroppedDatabases) else ()
    names: list[str] = []
    for database in filter(None, map(state.registry.by_id, database_ids)):
        tables = state.tables.stored_at(database.path) if is_table_path(database.path) else None
        names += [database.path] if tables is None else [table.database for table in tables]
    return tuple(dict.fromkeys(names))[:DATABASE_NAMES_MAX]


def _add(state: _State, index: int, origin: UndoOrigin, subject: UndoSubject, **details: Any) -> dict[str, int]:
    record = state.undo.add(index, origin, subject)
    if state.features.exact_undo:
        state.undo.change(record, databases=_database_names(state, subject), **details)
    while (surplus := state.undo.surplus(state.features)) is not None:
        end_records(state, index, [surplus], EndReason.COUNT, origin.time_ms)
    return {"undo": record.id, "number": record.number}


def _record_rows(state: _State, index: int, command: commands.RecordChangedRows) -> dict[str, int]:
    selections, rows = command.selections or (), None if command.rows is UNSET else command.rows
    undo_order.check_no_running_undo(state.undo, selections)
    if not command.undo:
        subject = ChangedRows(tuple(command.database_ids))
        return _add(state, index, command.origin, subject, selections=within_limit(selections), rows=rows)
    record = state.undo.by_id(command.undo)
    if record is None or not isinstance(record.subject, ChangedRows):
        return {}
    subject = ChangedRows(tuple(dict.fromkeys([*record.subject.database_ids, *command.database_ids])))
    state.undo.change(record, subject=subject)
    if state.features.exact_undo:
        state.undo.change(
            record,
            databases=_database_names(state, subject) or record.databases,
            rows=record.rows if rows is None else (record.rows or 0) + rows,
            selections=within_limit([*record.selections, *selections]),
        )
    return {}


def _drop(state: _State, index: int, command: commands.DropUndoably, dispatch: _Dispatch) -> dict[str, Any]:
    drop = command.drop
    value: dict[str, Any] = {}
    subject: UndoSubject | None
    if state.restoring:  # the drop may abandon the restore, and a later one reuses the ids of tables
        return dispatch(index, drop) or {}
    if isinstance(drop, commands.DropUser | commands.DropRole):
        subject = _drop_account(state, index, drop, dispatch)
    elif isinstance(drop, commands.DropDatabases):
        value, subject = _drop_databases(state, index, drop, dispatch)
    else:
        value, subject = _drop_definitions(state, index, drop, dispatch)
    rows = None if command.rows is UNSET else command.rows
    return value if subject is None else value | _add(state, index, command.origin, subject, rows=rows)


def _drop_account(
    state: _State, index: int, drop: commands.DropUser | commands.DropRole, dispatch: _Dispatch
) -> DroppedAccount:
    name = drop.role if isinstance(drop, commands.DropRole) else drop.user
    account = undo_accounts.saved_account(state, name, isinstance(drop, commands.DropRole))
    account = undo_grants.with_ended_grants(state, account, GrantChange(state, drop))
    dispatch(index, drop)
    if not account.is_role:
        return account
    return undo_accounts.with_dropped_members(state, account, prefers_live=state.features.grantors)


def _drop_databases(
    state: _State, index: int, drop: commands.DropDatabases, dispatch: _Dispatch
) -> tuple[dict[str, Any], DroppedDatabases | None]:
    template_paths = dict(state.templates.paths)
    value = dispatch(index, drop)
    # The others were being dropped already.
    paths = [item.path for item in filter(None, map(state.registry.by_id, value["ids"])) if item.changed == index]
    database_ids = tuple(state.registry.set_aside(path, index) for path in paths)
    unset = {path: name for path, name in template_paths.items() if path not in state.templates.paths}
    return value, DroppedDatabases(database_ids, unset) if database_ids else None


def _drop_definitions(
    state: _State, index: int, drop: commands.ChangeTables, dispatch: _Dispatch
) -> tuple[dict[str, Any], DroppedTables | DroppedColumn | None]:
    catalog, change = state.tables, drop.change
    database = catalog.database(change["database"])
    if database is None:
        return dispatch(index, drop), None
    named = catalog.get(database.name, change.get("table", ""))
    before = [table for table in catalog.all_tables() if table.database == database.name]
    catalog.revivable_ids |= {table.id for table in before}  # or grants would forget their renamed tags
    try:
        value = dispatch(index, drop)
    finally:
        catalog.revivable_ids = state.undo.dropped_table_ids()
    if named is not None and (after := catalog.get(database.name, named.name)) is not None:
        return value, _dropped_column(named, after)
    tables = tuple(table for table in before if catalog.get(database.name, table.name) is None)
    is_whole = catalog.database(database.name) is None
    if not tables and not is_whole:
        return value, None
    catalog.revivable_ids |= {table.id for table in tables}
    stored = [table for table in tables if state.registry.by_path(table.storage_path) is not None]
    storage_ids = {table.name: state.registry.set_aside(table.storage_path, index) for table in stored}
    owners = {owner: account_of(state.auth, owner) for table in tables if (owner := table.owner) is not None}
    granted = {table.name: state.receivers.granted_for(state.auth, table) for table in tables}
    granted = {name: receivers for name, receivers in granted.items() if receivers and state.features.grantors}
    return value, DroppedTables(database, is_whole, tables, storage_ids, owners, receivers_needing_grant=granted)


def _dropped_column(before: Table, after: Table) -> DroppedColumn | None:
    for position, column in enumerate(before.columns):
        if column.id not in after.column_ids:
            return DroppedColumn(before.database, before.id, column, position)
    return None


# --- undoing ----------------------------------------------------------------------------------------------------------


def _begin_if_checked(state: _State, index: int, command: commands.BeginUndo) -> dict[str, int]:
    """Begin an undo, unless a statement has come in its way since its check."""
    log, check = state.undo, command.check
    record = log.numbered(command.number)
    targets = () if check is UNSET else check.targets or ()
    if state.features.exact_undo:
        undo_interims.check_name_holders(state, record, is_forced=bool(command.is_forced))
        if not undo_tables.has_all_targets(state, record, targets):
            return {}
    if check is UNSET or record.state in (UndoState.RUNNING, UndoState.UNDONE):
        return _begin(state, index, record, targets)
    in_rows = undo_order.later_changes(log, check.last, check.restored)
    later = chain(undo_order.changes_of_successors(state, record), in_rows)
    unchecked = [statement.undo for statement in later if statement.undo > check.last]
    ended = list(filter(None, map(log.by_id, dict.fromkeys([*check.overridden, *unchecked]))))
    if (unchecked and not command.is_forced) or not all(other.may_end for other in ended):
        return {}
    result = _begin(state, index, record, targets)
    log.change(record, restored=check.restored)
    end_records(state, index, ended, EndReason.FORCE)
    return result


def _begin(state: _State, index: int, record: UndoRecord, targets: Sequence[ColumnTarget]) -> dict[str, int]:
    """Bring back what a statement has dropped. What remains to be done is left to the meta group's leader."""
    subject = record.subject
    if record.state in (UndoState.RUNNING, UndoState.UNDONE):  # a second run would revert later deletes
        return {"undo": record.id}
    if isinstance(subject, ChangedRows | Reverted):
        state.undo.change(record, state=UndoState.RUNNING, attempt=index)
        return {"undo": record.id}
    merges: tuple[TableMerge | TreeMerge, ...] = ()
    detail, reverted = record.detail, undo_views.reverted_subject(state, record)
    if isinstance(subject, DroppedTables):
        undo_tables.check_newest_drop(state, record, subject)
        merges = undo_tables.revive_tables(state, index, record.number, subject, targets)
        for table in subject.tables if state.features.exact_undo else ():
            state.links.record_revival(table.id)
    elif isinstance(subject, DroppedColumn):
        merges = undo_tables.revive_column(state, state.links, record, subject)
        state.links.record_revival(subject.table_id)
    elif isinstance(subject, DroppedDatabases):
        merges = _revive_databases(state, index, record, subject)
    else:
        detail = undo_accounts.revive_account(state, subject)
    if has_checks := bool(reverted.view_ids or reverted.database_ids):
        reverted = structs.replace(reverted, note=detail)
    progress = UndoState.RUNNING if merges or has_checks else UndoState.UNDONE
    holds_writers = any(isinstance(merge, TableMerge) for merge in merges)
    changes = {"subject": reverted, "merges": merges, "holds_writers": holds_writers, "detail": detail}
    state.undo.change(record, state=progress, attempt=index, interims=(), **changes)
    _forget_ended_tables(state)
    return {"undo": record.id}


def _revive_databases(
    state: _State, index: int, record: UndoRecord, dropped: DroppedDatabases
) -> tuple[TreeMerge, ...]:
    registry = state.registry
    databases = list(filter(None, map(registry.by_id, dropped.database_ids)))
    successors = {database.id: registry.successor_of(database.path) for database in databases}
    merges = []
    for database in databases:
        if (successor := successors[database.id]) is None:
            registry.revive(database.id, index)
            state.grace.revealed[database.id] = index  # views over the tree recompute their windows
            if state.features.exact_undo:
                undo_interims.note_new_database(state, database, record.id)
        else:
            merges.append(TreeMerge(database.id, successor.id))
            if successor.path == database.path and successor.ttl_ms is None and database.ttl_ms is not None:
                registry.set_ttl(database.path, database.ttl_ms, index)
    for path, name in dropped.template_paths.items():
        with suppress(CallerError):  # the template has been dropped, or a later assignment takes precedence
            state.templates.set(name, path)
    return tuple(merges)


def _advance(state: _State, index: int, command: commands.AdvanceUndo) -> None:
    record = state.undo.by_id(command.undo)
    if record is None or record.attempt != command.attempt or record.state is not UndoState.RUNNING:
        raise semantic_error("this undo has ended, or was started again")
    match command.event:
        case commands.UndoEvent.WRITERS_RELEASED:
            state.undo.change(record, holds_writers=False)
        case commands.UndoEvent.REPLACING_SERIES:
            state.undo.change(record, has_replaced_series=True)
        case commands.UndoEvent.SERIES_REPLACED:
            state.undo.change(record, has_replaced_series=False)
        case commands.UndoEvent.FAILED:
            state.undo.change(record, state=UndoState.INCOMPLETE, detail=command.detail)
        case commands.UndoEvent.COMPLETED:
            if state.features.exact_undo:
                undo_heirs.redirect_records(state.undo, record)
                for merge in record.table_merges:
                    state.links.record_merge(merge)
            kept_tag = undo_tables.remove_interim_tags(state, state.links, record)
            changes = {"heirs": (), "merges": (), "holds_writers": False, "has_replaced_series": False}
            detail = " ".join(filter(None, (command.detail, kept_tag)))
            state.undo.change(record, state=UndoState.UNDONE, detail=detail, **changes)
            _drop_set_aside(state, index, [record])
            if not state.features.exact_undo:
                _reopen_earlier(state, record)


def _reopen_earlier(state: _State, record: UndoRecord) -> None:
    """Before level 12, offer the undo of earlier statements again if it ran while this one hid their changes."""
    database_ids = set(record.subject.database_ids if isinstance(record.subject, ChangedRows) else ())
    for earlier, rows in state.undo.with_subject(ChangedRows):
        is_undone = earlier.state is UndoState.UNDONE
        if earlier.id < record.id < earlier.attempt and is_undone and not database_ids.isdisjoint(rows.database_ids):
            detail = f"Undoing statement {record.number} may have brought back its effect."
            state.undo.change(earlier, state=UndoState.AVAILABLE, detail=detail)


# --- ending -----------------------------------------------------------------------------------------------------------


def end_records(
    state: UndoableState, index: int, records: Sequence[UndoRecord], reason: EndReason, time_ms: int = 0
) -> None:
    """Make statements final. The nodes remove their copies when they find that the records are gone."""
    has_tables = False
    for record in records:
        state.undo.remove(record)
        undo_interims.note_ended_statement(state, record)
        has_tables |= isinstance(record.subject, DroppedTables)
    _drop_set_aside(state, index, records)
    if records and state.features.exact_undo:
        state.undo.endings.add(records, reason, time_ms)
        state.undo.forget_selections()
    if has_tables:
        _forget_ended_tables(state)


def _drop_set_aside(state: UndoableState, index: int, records: Sequence[UndoRecord]) -> None:
    if database_ids := [database_id for record in records for database_id in record.set_aside_ids]:
        needed = state.undo.needed_ledgers()
        state.registry.drop_set_aside([item for item in database_ids if item not in needed], index)


def _forget_ended_tables(state: UndoableState) -> None:
    state.tables.revivable_ids = state.undo.dropped_table_ids()
    tag_grants.forget_dropped_tables(state.auth, state.tables)
