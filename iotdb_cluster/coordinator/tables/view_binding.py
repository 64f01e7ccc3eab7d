"""Resolves the source, owner and TTLs of a materialized view or an alert in the current meta state."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

import msgspec
from msgspec import structs

from iotdb_cluster.auth.table_privileges import ObjectName, TablePrivilege
from iotdb_cluster.cluster.maintenance import SourceTtls, source_databases, view_cutoffs
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.cutoffs import Cutoffs, shifted_cutoff
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.meta import MetaState
from iotdb_cluster.meta.undo_records import DroppedColumn, DroppedTables, UndoState
from iotdb_cluster.tables.catalog import UNNAMED_PREFIX, Derivation, Table, TableColumn, TableKind, ViewSource
from iotdb_cluster.tables.errors import TableStatus, table_error

_REPLACE_ADVICE = "the view keeps its rows; CREATE OR REPLACE MATERIALIZED VIEW recomputes those that are not frozen"
_REPLACE_ALERT_ADVICE = "undo that, or run CREATE OR REPLACE ALERT"
WINDOW_CUTS = "window cuts"  # 0.8.0 lacked this input, so the windows in which it counted whole spans are recomputed


class RefreshStopped(CallerError):
    """The error of a derived table that cannot be refreshed until a definition or a privilege changes."""

    def __init__(self, message: str) -> None:
        super().__init__(Status.QUERY_PROCESS_ERROR, message, detailed_code=TableStatus.SEMANTIC_ERROR)


@dataclass(frozen=True, slots=True)
class JoinedBinding:
    """A joined table, whose columns have the names that the query uses, and the id of the database that stores it."""

    link: ViewSource
    table: Table = field(compare=False)
    database_id: int
    ttl_ms: int | None
    layout: tuple[TableKind, int]  # with another kind or number of tags, the join may no longer be safe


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
    joined: tuple[JoinedBinding, ...] = ()

    @property
    def sources(self) -> list[Table]:
        return [self.source, *(item.table for item in self.joined)]

    def hidden_cutoffs(self, node: NodeContext, now_ms: int) -> Cutoffs:
        """Return the times before which the TTLs of its sources hide rows that it needs, apart from any lookback."""
        cutoffs = self.source_ttls.cutoffs(now_ms, node.settings.timestamp_precision)
        cutoffs |= Cutoffs.uniform(node.valid_from(now_ms, self.source_ttl_ms))
        for item in self.joined:
            cutoffs |= item.link.view_cutoffs(Cutoffs.uniform(node.valid_from(now_ms, item.ttl_ms)))
        return cutoffs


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
    for record in reversed(list(state.undo.all())):
        match record.subject:
            case DroppedTables(tables=tables):
                is_cause = any(table.id in derivation.source_ids for table in tables)
            case DroppedColumn(table_id=table_id, column=column):
                is_cause = derivation.reads_column(table_id, column.id)
            case _:
                is_cause = False
        if is_cause and record.state is UndoState.AVAILABLE:
            return f"if that was a mistake, run UNDO {record.number}. Otherwise {_REPLACE_ADVICE}"
    return _REPLACE_ADVICE


def unsafe_query(error: CallerError) -> RefreshStopped:
    """Return the error for a stored query that is no longer valid, as after a joined table has got a tag."""
    return RefreshStopped(f"its query no longer suits its sources ({error.message}): {_REPLACE_ADVICE}")


def _usable_source(state: MetaState, view: Table, derivation: Derivation, link: ViewSource) -> Table:
    """Return a source of a view or an alert. Raises `RefreshStopped` if the query cannot read it."""
    owner, label = derivation.owner or state.auth.administrator, "its source"
    if link.written_name:
        label = f"the table that it joins as '{link.written_name}'"
    if (source := state.tables.by_id(link.database, link.table_id)) is None:
        advice = _advice_after_drop(state, view, derivation)
        raise RefreshStopped(f"{label} was dropped, replaced or not restored: {advice}")
    if state.auth.password_of(owner) is None:
        raise RefreshStopped(f"its owner was dropped: {_REPLACE_ALERT_ADVICE if view.alert else _REPLACE_ADVICE}")
    if not state.auth.permits_table(owner, TablePrivilege.SELECT, ObjectName(source.database, source.name)):
        raise RefreshStopped(f"its owner {owner} lacks the SELECT privilege on {label}: grant it again")
    if dropped := [(number, name) for name, number in link.columns if number not in source.column_ids]:
        advice = _advice_after_drop(state, view, derivation)
        raise RefreshStopped(f"the column '{min(dropped)[1]}' of {label} was dropped: {advice}")
    return source


def _widened_fields(link: ViewSource, source: Table) -> list[tuple[int, ClientType]]:
    """Return the used fields with a wider type, which can change old results too, as in a division of integers."""
    return [(field.id, field.type) for field in source.fields if field.earlier_types and field.id in link.column_ids]


def bind_derived_table(state: MetaState, view: Table) -> DerivedTableBinding:
    """Resolve the newest definition of a view or an alert. Raises CallerError if it cannot be refreshed."""
    view, derivation = current_derived_table(state, view.database, view.id)
    owner = derivation.owner or state.auth.administrator
    if (storage := state.table_storage(view.storage_path)) is None:
        raise RefreshStopped(f"its restore did not complete: drop the {'alert' if view.alert else 'view'}")
    (first, source), *others = ((link, _usable_source(state, view, derivation, link)) for link in derivation.sources)
    inputs: list[object] = [derivation.revision, *_widened_fields(first, source)]
    joined = []
    for link, table in others:
        if (database := state.table_storage(table.storage_path)) is None:
            raise RefreshStopped(f"the restore of '{link.written_name}' did not complete: {_REPLACE_ADVICE}")
        joined.append(
            JoinedBinding(
                link, with_query_names(table, link.columns), database.id, table.ttl_ms, (table.kind, len(table.tags))
            )
        )
        inputs.append((database.id, _widened_fields(link, table)))
    if source.view is not None:  # its rows depend on all of its columns, and on the series that the reader may see
        readable = state.auth.readable(owner, schema=False)
        inputs += [column.id for column in source.columns], None if readable is None else sorted(readable)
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
        with_query_names(source, derivation.source_columns),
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
        tuple(joined),
    )


def with_query_names(source: Table, used: Iterable[tuple[str, int]]) -> Table:
    """Return a view's source with the column names of its query. The other columns cannot hide an alias in it.

    Without their spellings, a quoted name keeps the meaning that it had when the view was defined.
    """
    names = {number: name for name, number in used}
    columns = (
        structs.replace(each, name=names.get(each.id, f"{UNNAMED_PREFIX}{each.id}"), spelling=None)
        for each in source.columns
    )
    return structs.replace(source, columns=tuple(columns))


def query_lookup(derivation: Derivation, sources: Sequence[Table]) -> Callable[[str | None, str], Table]:
    """Return a function that resolves the names in a view's query, given all its sources in order."""
    tables = {
        (link.written_database, link.written_name): with_query_names(source, link.columns)
        for link, source in zip(derivation.sources, sources, strict=True)
    }

    def lookup(database: str | None, name: str) -> Table:
        table = tables.get((database or "", name)) or tables["", ""]
        return structs.replace(table, database=database or table.database, name=name.lower())

    return lookup


def check_result_types(binding: DerivedTableBinding, results: Sequence[TableColumn]) -> None:
    """Raise unless a view's columns have the types of its query's results.

    They can differ if the source was widened while the view was being defined, or by a new query of the source.
    """
    if any(source.is_widened for source in binding.sources) and binding.types != tuple(
        column.type for column in results
    ):
        raise RefreshStopped(f"a column of its source has another type now: {_REPLACE_ADVICE}")


def hidden_cutoffs(node: NodeContext, derivation: Derivation) -> Cutoffs:
    """Return the times before which a TTL now hides rows of any source of a view, apart from its lookback."""
    state, now_ms = node.meta.state, node.world.clock.wall_ms()

    def hidden(source: Table) -> Cutoffs:
        cutoffs = SourceTtls.of(state, source).cutoffs(now_ms, node.settings.timestamp_precision)
        return cutoffs | Cutoffs.uniform(node.valid_from(now_ms, source.ttl_ms))

    return view_cutoffs(state, derivation, hidden)


def held_cutoffs(node: NodeContext, source: Table) -> Cutoffs | None:
    """Return the times before which a source's rows expire for good, or None if no TTL hides any others.

    A shorter TTL only hides rows during its grace period, and the own TTL of a view over the tree always does.
    """
    databases = source_databases(node.meta.state, source)
    has_hiding_ttl = source.view is not None and source.ttl_ms is not None
    if not (has_hiding_ttl or any(database.id in node.meta.state.grace.holds for database in databases)):
        return None
    ttls = SourceTtls.of_policies(source, list(map(node.erasure_policy, databases)))
    return ttls.cutoffs(node.world.clock.wall_ms(), node.settings.timestamp_precision)


def frozen_before(node: NodeContext, view: Table) -> int:
    """Return the time before which a window may depend on expired rows. No window that starts later is frozen."""
    return shifted_cutoff(source_cutoff(node, view), view.derivation.lookback if view.derivation else 0)


def source_cutoff(node: NodeContext, view: Table) -> int:
    """Return the time before which the sources of a view may have lost rows to expiry."""
    if view.derivation is None:
        return INT64_MIN
    return max(view.derivation.expired.latest, hidden_cutoffs(node, view.derivation).latest)
