"""Resolves the tables that a saved query reads, with the privileges of its owner."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import tzinfo
from functools import reduce
from operator import and_

from msgspec import structs

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.tables.catalog import QuerySource, SavedQuery, Table
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.granted_devices import ALL_DEVICES, GrantedDevices, restricted

EXPANDED_SOURCES_MAX = 1_000  # of a view and all views below it; they are resolved for each query
REPLACE_ADVICE = "define it again with CREATE OR REPLACE VIEW"
_NOT_COVERED = "an owner's grants by tag do not cover one of its sources: grant SELECT on it with WHERE"

FindTable = Callable[[str, int], Table | None]
"""Returns the table with a database and an id, or None."""
OwnerCheck = Callable[[Table, SavedQuery, Table], str]
"""Takes a view, its query and one of its sources. Returns the owner's name, or raises if the owner may not read it."""
FindGranted = Callable[[str, Table], GrantedDevices]
"""Returns the devices of a table that a user may read. For a saved query, that is all or none."""
SESSION_USER = ""  # stands for the user who runs the query


class ExpandedView(Table, frozen=True, kw_only=True):
    """A saved query with everything that it reads, so two are equal only if all these definitions are.

    `sources` has the tables for `SavedQuery.sources`, by the id of this view and of each saved query below it.
    `zones` has their time zones by name. A view below it to which other grants by tag apply is expanded by itself.
    """

    sources: Mapping[int, tuple[Table, ...]]
    zones: Mapping[str, tzinfo]

    @property
    def expanded_ids(self) -> set[int]:
        """The ids of all tables and views below it."""
        tables = [table for tables in self.sources.values() for table in tables]
        nested = (table.expanded_ids for table in tables if isinstance(table, ExpandedView))
        return {table.id for table in tables}.union(*nested)


def broken_view(view: Table, reason: str) -> CallerError:
    return semantic_error(f"the view '{view.full_name}' cannot be read, because {reason}: {REPLACE_ADVICE}", "55000")


def denied_view(view: Table, reason: str) -> CallerError:
    return CallerError(Status.NO_PERMISSION, f"the view '{view.full_name}' cannot be read, because {reason}")


def expand_view(
    table: Table,
    find: FindTable,
    check_owner: OwnerCheck,
    zone_named: Callable[[str], tzinfo],
    find_granted: FindGranted = lambda *_: ALL_DEVICES,
) -> Table:
    """Return an `ExpandedView` for a saved query, and any other table as it is. Raises CallerError."""
    if table.query is None:
        return table
    limited_readers = set() if find_granted(SESSION_USER, table) is ALL_DEVICES else {SESSION_USER}
    return _Expansion(table, find, check_owner, zone_named, find_granted).expand(table, limited_readers)


@dataclass(slots=True)
class _Expansion:
    """Resolves all sources below the view that a statement names.

    Whoever has only a grant by tag on a view is a *limited reader* of it, whose grants restrict all tables below it.
    """

    named: Table
    find: FindTable
    check_owner: OwnerCheck
    zone_named: Callable[[str], tzinfo]
    find_granted: FindGranted
    source_count: int = 0

    def expand(self, top: Table, limited_readers: set[str]) -> ExpandedView:
        sources: dict[int, tuple[Table, ...]] = {}
        zones: dict[str, tzinfo] = {}
        pending = [top]
        while pending:
            view = pending.pop()
            if (query := view.query) is None or view.id in sources:
                continue
            self.source_count += len(query.sources)
            if self.source_count > EXPANDED_SOURCES_MAX:
                raise broken_view(self.named, f"it and its views have more than {EXPANDED_SOURCES_MAX} sources")
            if limited_readers and not query.sources:
                raise denied_view(self.named, _NOT_COVERED)
            sources[view.id] = tuple(self._source(view, query, source, limited_readers) for source in query.sources)
            zones[query.zone] = self.zone_named(query.zone)
            pending += [table for table in sources[view.id] if not isinstance(table, ExpandedView)]
        return ExpandedView(*structs.astuple(top), sources=sources, zones=zones)

    def _source(self, view: Table, query: SavedQuery, source: QuerySource, limited_readers: set[str]) -> Table:
        table = _current_source(view, source, self.find)
        owner = self.check_owner(view, query, table)
        grants = {user: self.find_granted(user, table) for user in (owner, *sorted(limited_readers))}
        limits = {user: granted for user, granted in grants.items() if granted is not ALL_DEVICES}
        if table.query is not None:
            return table if limits.keys() == limited_readers else self.expand(table, set(limits))
        if not all(limits.values()):
            raise denied_view(self.named, _NOT_COVERED)
        granted = reduce(and_, [limits[user] for user in limits if user != SESSION_USER], ALL_DEVICES)
        return restricted(table, granted, follows_session=SESSION_USER in limits, reader=owner if table.view else "")


def _current_source(view: Table, source: QuerySource, find: FindTable) -> Table:
    if (table := find(source.database, source.table_id)) is None:
        raise broken_view(view, f"its source '{source.written_name}' was dropped, replaced or not restored")
    if not table.column_ids >= set(source.used_ids):
        name = next(name for name, number in source.columns if number in set(source.used_ids) - table.column_ids)
        raise broken_view(view, f"the column '{name}' of its source '{source.written_name}' was dropped")
    return table
