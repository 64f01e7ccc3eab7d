"""Resolves the source, owner and TTLs of a materialized view or an alert in the current meta state."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass, field

import msgspec
from msgspec import structs

from iotdb_cluster.auth.table_privileges import ObjectName, TablePrivilege
from iotdb_cluster.cluster.maintenance import SourceTtls, source_databases
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.cutoffs import shifted_cutoff
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.meta import MetaState
from iotdb_cluster.meta.undo_records import DroppedColumn, DroppedTables, UndoState
from iotdb_cluster.tables.catalog import UNNAMED_PREFIX, Derivation, Table, TableColumn
from iotdb_cluster.tables.errors import TableStatus, table_error

_REPLACE_ADVICE = "the view keeps its rows; CREATE OR REPLACE MATERIALIZED VIEW recomputes those that are not frozen"
_REPLACE_ALERT_ADVICE = "undo that, or run CREATE OR REPLACE ALERT"
WINDOW_CUTS = "window cuts"  # 0.8.0 lacked this input, so the windows in which it counted whole spans are recomputed


class RefreshStopped(CallerError):
    """The error of a derived table that cannot be refreshed until a definition or a privilege changes."""

    def __init__(self, message: str) -> None:
        super().__init__(Status.QUERY_PROCESS_ERROR, message, detailed_code=TableStatus.SEMANTIC_ERROR)


@dataclass(frozen=True, slots=True)
class DerivedTableBinding:
    """Everything in the meta state that a refresh depends on. Rows computed under an unequal binding are discarded.

    The columns of `source` have the names that the query uses. `storage_id` and `databases` are the ids of the
    databases that store the view and its source. `version` changes if the same points can give other rows.

    While a shorter TTL of the view can still be undone, it `has_pending_ttl`, and `table` has the earlier one. The
    hidden windows are thus kept up to date, because their source rows may expire before the mistake is corrected.

    `internal_table` has the last readings of a view's counters, or the events of an alert.
    """

    table: Table = field(compare=False)
    derivation: Derivation = field(compare=False)
    source: Table = field(compare=False)
    tag_count: int  # of the source; without a new tag, a query would take different devices for one
    types: tuple[ClientType, ...]  # of the view's columns
    owner: str
    storage_id: int
    databases: tuple[int, ...]
    source_ttls: SourceTtls
    ttl_ms: int | None  # the shorter of the TTL properties of the source and the view
    version: str
    has_pending_ttl: bool
    source_ttl_ms: int | None  # with a lookback, it can freeze windows even if the view's TTL is shorter
    internal_table: Table | None


def current_derived_table(state: MetaState, database: str, table_id: int) -> tuple[Table, Derivation]:
    """Return a materialized view or an alert, and its definition. Raises CallerError if it was dropped."""
    view = state.tables.by_id(database, table_id)
    if view is None or view.derivation is None:
        raise table_error(TableStatus.TABLE_NOT_EXIST, "the materialized view was dropped")
    return view, view.derivation


def is_filling(state: MetaState, table: Table | None) -> bool:
    """Return whether a table is a materialized view that has not been computed once with its present query."""
    view = state.tables.by_id(table.database, table.id) if table and table.derivation else None
    return bool(view and view.derivation and view.derivation.is_filling)


def _advice_after_drop(state: MetaState, view: Table, derivation: Derivation) -> str:
    """Return how to resume a view whose source or column is gone. A replacement would be in the way of an undo."""
    if view.alert:
        return _REPLACE_ALERT_ADVICE
    column_ids = {number for _, number in derivation.source_columns}
    for record in reversed(list(state.undo.all())):
        match record.subject:
            case DroppedTables(tables=tables):
                is_cause = any(table.id == derivation.source_id for table in tables)
            case DroppedColumn(table_id=table_id, column=column):
                is_cause = table_id == derivation.source_id and column.id in column_ids
            case _:
                is_cause = False
        if is_cause and record.state is UndoState.AVAILABLE:
            return f"if that was a mistake, run UNDO {record.number}. Otherwise {_REPLACE_ADVICE}"
    return _REPLACE_ADVICE


def bind_derived_table(state: MetaState, view: Table) -> DerivedTableBinding:
    """Resolve the newest definition of a view or an alert. Raises CallerError if it cannot be refreshed."""
    view, derivation = current_derived_table(state, view.database, view.id)
    owner, source = derivation.owner or state.auth.administrator, state.tables.source_of(view)
    advice = _REPLACE_ALERT_ADVICE if view.alert else _REPLACE_ADVICE
    if (storage := state.table_storage(view.storage_path)) is None:
        raise RefreshStopped(f"its restore did not complete: drop the {'alert' if view.alert else 'view'}")
    if source is None:
        raise RefreshStopped(
            f"its source was dropped, replaced or not restored: {_advice_after_drop(state, view, derivation)}"
        )
    if state.auth.password_of(owner) is None:
        raise RefreshStopped(f"its owner was dropped: {advice}")
    if not state.auth.permits_table(owner, TablePrivilege.SELECT, ObjectName(source.database, source.name)):
        raise RefreshStopped(f"its owner {owner} lacks the SELECT privilege on its source: grant it again")
    ids, names = [column.id for column in source.columns], {number: name for name, number in derivation.source_columns}
    if dropped := names.keys() - set(ids):
        advice = _advice_after_drop(state, view, derivation)
        raise RefreshStopped(f"the column '{names[min(dropped)]}' of its source was dropped: {advice}")
    inputs: list[object] = [derivation.revision]
    # A wider type can change the results for old rows too, as in a division of integers.
    inputs += [(column.id, column.type) for column in source.fields if column.earlier_types and column.id in names]
    if source.view is not None:  # its rows depend on all of its columns, and on the series that the reader may see
        readable = state.auth.readable(owner, schema=False)
        inputs += ids, None if readable is None else sorted(readable)
        # A refresh skips the devices that a TTL hides, so their rows must be computed if they reappear.
        inputs += filter(None, [state.grace.revealed.get(item.id) for item in source_databases(state, source)])
    if (
        internal_table := state.tables.internal_table_of(view)
    ) is not None:  # a new one is filled by computing all windows
        inputs.append(("readings", internal_table.id))
    if derivation.lookback:
        inputs.append(WINDOW_CUTS)
    if has_pending_ttl := storage.id in state.grace.holds:
        view = structs.replace(view, ttl_ms=state.grace.held_policy(storage.id, state.ttl_policy(storage)).ttl_ms)
    return DerivedTableBinding(
        view,
        derivation,
        with_query_names(source, derivation),
        len(source.tags),
        tuple(column.type for column in view.columns),
        owner,
        storage.id,
        tuple(database.id for database in source_databases(state, source)),
        SourceTtls.of(state, source),
        min((table.ttl_ms for table in (source, view) if table.ttl_ms is not None), default=None),
        hashlib.sha256(msgspec.json.encode(inputs)).hexdigest()[:16],
        has_pending_ttl,
        source.ttl_ms,
        internal_table,
    )


def with_query_names(source: Table, derivation: Derivation) -> Table:
    """Return a view's source with the column names of its query. The other columns cannot hide an alias in it.

    Without their spellings, a quoted name keeps the meaning that it had when the view was defined.
    """
    names = {number: name for name, number in derivation.source_columns}
    columns = (
        structs.replace(each, name=names.get(each.id, f"{UNNAMED_PREFIX}{each.id}"), spelling=None)
        for each in source.columns
    )
    return structs.replace(source, columns=tuple(columns))


def check_result_types(binding: DerivedTableBinding, results: Sequence[TableColumn]) -> None:
    """Raise unless a view's columns have the types of its query's results.

    They can differ if the source was widened while the view was being defined, or by a new query of the source.
    """
    if binding.source.is_widened and binding.types != tuple(column.type for column in results):
        raise RefreshStopped(f"a column of its source has another type now: {_REPLACE_ADVICE}")


def hidden_before(node: NodeContext, source: Table) -> int:
    """Return the time before which a TTL now hides the rows of some device of a table or of a view over the tree."""
    now_ms = node.world.clock.wall_ms()
    cutoffs = SourceTtls.of(node.meta.state, source).cutoffs(now_ms, node.settings.timestamp_precision)
    return max(cutoffs.latest, node.valid_from(now_ms, source.ttl_ms))


def frozen_before(node: NodeContext, view: Table) -> int:
    """Return the time before which a window may depend on expired rows. No window that starts later is frozen."""
    return shifted_cutoff(source_cutoff(node, view), view.derivation.lookback if view.derivation else 0)


def source_cutoff(node: NodeContext, view: Table) -> int:
    """Return the time before which the source of a view may have lost rows to expiry."""
    source = node.meta.state.tables.source_of(view)
    expired_before = INT64_MIN if view.derivation is None else view.derivation.expired.latest
    return expired_before if source is None else max(expired_before, hidden_before(node, source))
