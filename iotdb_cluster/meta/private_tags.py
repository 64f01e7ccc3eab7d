"""Passes the limit to private tags on to the copies and readers of a view; see docs/design/tag-grants.md.

The limit never widens, because stored rows can outlive the query, or the source, from which they were computed.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator

from msgspec import UNSET, structs

from iotdb_cluster.tables.catalog import Derivation, Table, ViewCopy


def limited_to(derivation: Derivation, positions: Iterable[int]) -> Derivation:
    """Return a definition in which at most the tags at these positions are private."""
    kept = set(positions)
    if derivation.private_tags is not UNSET:
        kept.intersection_update(derivation.private_tags)
    return structs.replace(derivation, private_tags=tuple(sorted(kept)))


def limited_copy(table: Table, tag_names: Collection[str]) -> Table:
    """Return a table that has the rows of a view, in which at most the tags with these names are private."""
    kept = (
        position for position, tag in enumerate(table.tags) if tag.name in tag_names and table.are_private([tag.name])
    )
    return structs.replace(table, view_copy=ViewCopy(tuple(kept)))


def _inheriting(derivation: Derivation, tables: dict[int, Table]) -> Derivation:
    """Return a definition whose private tags are also private in each of its sources."""
    for index, link in enumerate(derivation.sources):
        if (source := tables.get(link.table_id)) is None or (private := source.private_tags) is None:
            continue
        if derivation.alert:  # it has the tags of its source, in their order
            derivation = limited_to(derivation, private)
        else:
            copies = derivation.copied_tags or ()
            derivation = limited_to(derivation, (own for own, originals in copies if originals[index] in private))
    return derivation


def narrowed_views(all_tables: Iterable[Table]) -> Iterator[Table]:
    """Yield new definitions for the views and alerts that must lose private tags. The last one of each counts."""
    tables = {table.id: table for table in all_tables if table.derivation or table.view_copy}
    changed = {table.id for table in tables.values() if table.private_tags is not None}
    while changed:
        readers = [table for table in tables.values() if not changed.isdisjoint(table.source_ids)]
        changed = set()
        for view in readers:
            if view.derivation is not None and (new := _inheriting(view.derivation, tables)) != view.derivation:
                tables[view.id] = structs.replace(view, derivation=new)
                changed.add(view.id)
                yield tables[view.id]
