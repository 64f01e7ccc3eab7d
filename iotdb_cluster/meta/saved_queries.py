"""The catalog's rules for views that are saved queries."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from graphlib import CycleError, TopologicalSorter
from itertools import count

from msgspec import structs

from iotdb_cluster.tables import changes
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.errors import semantic_error

SAVED_QUERIES_MAX = 1_000
VIEW_DEPTH_MAX = 16  # saved queries in a chain in which each reads the next


def defined_view(old: Table, change: changes.DefineView) -> Table:
    """Return a view with a new query. `old` is the view that it replaces, or has no columns.

    Other views refer to its columns by id, so a column keeps the id of the old one with the same name.
    """
    new_ids = count(old.next_column_id)
    columns = []
    for column in change.columns:
        if (kept := old.by_name.get(column.name)) is None:
            columns.append(structs.replace(column, id=next(new_ids)))
        else:
            columns.append(structs.replace(column, id=kept.id, comment=column.comment or kept.comment))
    query = structs.replace(change.query, revision=0 if old.query is None else old.query.revision + 1)
    comment = change.comment or old.comment
    return structs.replace(old, columns=tuple(columns), next_column_id=next(new_ids), comment=comment, query=query)


def check_nesting(view: Table, others: Iterable[Table]) -> None:
    """Raise CallerError if this definition of a view would complete a cycle, or too long a chain of views."""
    sources = {each.id: each.source_ids for each in (*others, view)}
    try:
        order = list(TopologicalSorter(sources).static_order())
    except CycleError:
        raise semantic_error(f"the view '{view.full_name}' cannot read itself, directly or through others") from None
    depths: dict[int, int] = {}
    for table_id in filter(sources.__contains__, order):
        depths[table_id] = 1 + max((depths.get(source, 0) for source in sources[table_id]), default=0)
    if max(depths.values()) > VIEW_DEPTH_MAX:
        raise semantic_error(f"views may be nested at most {VIEW_DEPTH_MAX} deep: merge the queries of some")


def with_result_types(view: Table, change: changes.SetViewTypes) -> Table:
    """Return a view with the current types of its results, unless its query has been replaced meanwhile."""
    if view.query is None or view.query.revision != change.revision:
        return view
    columns = (structs.replace(column, type=kind) for column, kind in zip(view.columns, change.types, strict=True))
    return structs.replace(view, columns=tuple(columns))


def with_sources_moved(view: Table, database: str, new_ids: Mapping[int, int], missing_id: int) -> Table:
    """Return a restored view whose sources have their new database and ids, or `missing_id` if they have none."""
    if view.query is None:
        return view
    sources = (
        structs.replace(source, database=database, table_id=new_ids.get(source.table_id, missing_id))
        for source in view.query.sources
    )
    return structs.replace(view, query=structs.replace(view.query, sources=tuple(sources)))
