"""Keeps grants by tag consistent with the table catalog."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from iotdb_cluster.auth import AuthState
from iotdb_cluster.auth.table_privileges import ObjectName
from iotdb_cluster.auth.tag_grants import TagGrants
from iotdb_cluster.meta.table_catalog import TableCatalog
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.changes import GrantedTags


class Renaming(NamedTuple):
    """The new names of some tags of a table."""

    table: ObjectName
    table_id: int
    new_names: Mapping[str, str]

    def apply(self, grants: TagGrants) -> TagGrants:
        return grants.after_rename(self.table, self.table_id, self.new_names)


def renamings(catalog: TableCatalog, earlier_tables: Iterable[Table]) -> Iterator[Renaming]:
    """Yield how the tags of these tables have been renamed in the catalog."""
    for earlier in earlier_tables:
        current = catalog.get(earlier.database, earlier.name) or earlier
        pairs = zip(earlier.tags, current.tags, strict=False)  # a table only gains tags, at the end
        if new_names := {old.name: new.name for old, new in pairs if old.name != new.name}:
            yield Renaming(ObjectName(current.database, current.name), current.id, new_names)


def follow_renamed_tags(auth: AuthState, catalog: TableCatalog, earlier_tables: Iterable[Table]) -> None:
    """Make the grants on these tables name their tags as the catalog does now."""
    for renaming in renamings(catalog, earlier_tables):
        auth.change_tag_grants(renaming.apply)


def bind_granted_tags(auth: AuthState, catalog: TableCatalog, database: str, bindings: Iterable[GrantedTags]) -> None:
    """Make grants test the right tags of the tables that the same command has created."""
    for binding in bindings:
        if (table := catalog.get(database, binding.table)) is not None:
            auth.bind_granted_tags((binding.is_role, binding.holder), table.id, binding.names)


def forget_dropped_tables(auth: AuthState, catalog: TableCatalog) -> None:
    """Remove what grants have recorded about dropped tables. A restored cluster could reuse their ids."""
    if auth.has_tag_grants:
        table_ids = known_table_ids(catalog)
        auth.change_tag_grants(lambda grants: grants.with_only_tables(table_ids))


def known_table_ids(catalog: TableCatalog) -> set[int]:
    """Return the ids of the tables that exist, or that an undo can bring back."""
    return {table.id for table in catalog.all_tables()} | catalog.revivable_ids
