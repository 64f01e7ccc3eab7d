"""Resolves the tables that a saved query reads, with the privileges of its owner."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from datetime import tzinfo

from msgspec import structs

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.tables.catalog import QuerySource, SavedQuery, Table
from iotdb_cluster.tables.errors import semantic_error

EXPANDED_SOURCES_MAX = 1_000  # of a view and all views below it; they are resolved for each query
REPLACE_ADVICE = "define it again with CREATE OR REPLACE VIEW"

FindTable = Callable[[str, int], Table | None]
"""Returns the table with a database and an id, or None."""
OwnerCheck = Callable[[Table, SavedQuery, Table], str]
"""Takes a view, its query and one of its sources. Returns the owner's name, or raises if the owner may not read it."""


class ExpandedView(Table, frozen=True, kw_only=True):
    """A saved query with everything that it reads, so two are equal only if all these definitions are.

    `sources` has the tables for `SavedQuery.sources`, by the id of this view and of each saved query below it.
    `zones` has their time zones by name.
    """

    sources: Mapping[int, tuple[Table, ...]]
    zones: Mapping[str, tzinfo]

    @property
    def expanded_ids(self) -> set[int]:
        """The ids of all tables and views below it."""
        return {table.id for tables in self.sources.values() for table in tables}


class OwnedTreeView(Table, frozen=True, kw_only=True):
    """A view over the tree as the source of a saved query. It has the series that `reader` may read."""

    reader: str


def broken_view(view: Table, reason: str) -> CallerError:
    return semantic_error(f"the view '{view.full_name}' cannot be read, because {reason}: {REPLACE_ADVICE}", "55000")


def denied_view(view: Table, reason: str) -> CallerError:
    return CallerError(Status.NO_PERMISSION, f"the view '{view.full_name}' cannot be read, because {reason}")


def expand_view(table: Table, find: FindTable, check_owner: OwnerCheck, zone_named: Callable[[str], tzinfo]) -> Table:
    """Return an `ExpandedView` for a saved query, and any other table as it is. Raises CallerError."""
    if table.query is None:
        return table
    sources: dict[int, tuple[Table, ...]] = {}
    zones: dict[str, tzinfo] = {}
    pending = [table]
    count = 0
    while pending:
        view = pending.pop()
        if (query := view.query) is None or view.id in sources:
            continue
        count += len(query.sources)
        if count > EXPANDED_SOURCES_MAX:
            raise broken_view(table, f"it and its views have more than {EXPANDED_SOURCES_MAX} sources")
        tables = []
        for source in query.sources:
            current = _current_source(view, source, find)
            owner = check_owner(view, query, current)
            tables.append(current if current.view is None else OwnedTreeView(*structs.astuple(current), reader=owner))
        sources[view.id] = tuple(tables)
        zones[query.zone] = zone_named(query.zone)
        pending += tables
    return ExpandedView(*structs.astuple(table), sources=sources, zones=zones)


def _current_source(view: Table, source: QuerySource, find: FindTable) -> Table:
    if (table := find(source.database, source.table_id)) is None:
        raise broken_view(view, f"its source '{source.written_name}' was dropped, replaced or not restored")
    if not table.column_ids >= set(source.used_ids):
        name = next(name for name, number in source.columns if number in set(source.used_ids) - table.column_ids)
        raise broken_view(view, f"the column '{name}' of its source '{source.written_name}' was dropped")
    return table
