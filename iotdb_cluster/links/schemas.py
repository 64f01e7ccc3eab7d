"""Relates an edge's tables to the center's: the names under which they are sent, and the changes that they need."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from msgspec import structs

from iotdb_cluster.common.link_records import LinkedTable, Site
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.links.messages import DeclaredColumn
from iotdb_cluster.tables import changes
from iotdb_cluster.tables.catalog import WIDER_TYPES, Category, Table, TableColumn
from iotdb_cluster.tables.errors import semantic_error

_STRINGS = {ClientType.STRING, ClientType.TEXT}


# --- at the edge ------------------------------------------------------------------------------------------------------


def table_names(tables: Sequence[Table], records: Sequence[LinkedTable]) -> dict[int, str]:
    """Return the name at the center of each linked table, by id.

    A renamed table keeps the first name that the center has accepted, unless a new table has taken it: then it is sent
    under its present one.
    """
    first_names = {record.id: record.name for record in records if record.center_version}
    names = {table.id: first_names.get(table.id, table.name) for table in tables}
    while True:
        taken = {table.name for table in tables if names[table.id] == table.name}
        displaced = [table for table in tables if names[table.id] != table.name and names[table.id] in taken]
        if not displaced:
            return names
        names |= {table.id: table.name for table in displaced}


def updated_record(record: LinkedTable, table: Table, databases: Collection[int]) -> LinkedTable:
    """Return a table's record with its new columns, and the `databases` that store its rows.

    Raises CallerError if a new column has the name under which a renamed one is sent.
    """
    names = dict(record.columns)
    ids = {name: column_id for column_id, name in record.columns}
    present = {column.id: column for column in table.columns}
    breaks = record.breaks + (not set(record.databases) <= set(databases))
    for column in table.columns:
        if column.id in names:
            continue
        if (earlier := ids.get(column.name)) is not None:
            if earlier in present:
                text = f"the column '{present[earlier].name}' is sent under its first name, '{column.name}'"
                raise semantic_error(f"{text}: give the new column '{column.name}' another name")
            del names[earlier]
            breaks += 1
        names[column.id] = column.name
    return structs.replace(record, columns=tuple(names.items()), breaks=breaks, databases=tuple(sorted(databases)))


def columns_by_sent_name(record: LinkedTable, table: Table) -> dict[str, TableColumn]:
    names = dict(record.columns)
    return {names[column.id]: column for column in table.columns}


# --- at the center ----------------------------------------------------------------------------------------------------


def needed_change(
    site: Site, name: str, table: Table | None, declared: Sequence[DeclaredColumn]
) -> changes.AnyChange | None:
    """Return the next change after which the center's table can store these columns, or None if it can already.

    Raises CallerError if no change would help.
    """
    _check_declaration(site, name, declared)
    columns = [TableColumn(column.name, column.type, column.category) for column in declared]
    times = [column for column in columns if column.category is Category.TIME]
    others = [column for column in columns if column.category is not Category.TIME]
    if table is None:
        site_tag = TableColumn(site.tag, ClientType.STRING, Category.TAG)
        return changes.CreateTable(site.database, name, (*times, site_tag, *others), if_not_exists=True)
    if not table.is_base_table:
        raise semantic_error(f"'{table.full_name}' is a view at the center: rename or drop it there")
    if all(tag.name != site.tag for tag in table.tags):
        text = f"the table '{table.full_name}' at the center has no tag '{site.tag}'"
        raise semantic_error(f"{text}: add that tag, or rename the table there")
    needed = {column.name: _needed_type(table, column) for column in others if column.name in table.by_name}
    if missing := [column for column in others if column.name not in needed]:
        return changes.AddColumns(site.database, table=name, columns=tuple(missing), if_column_not_exists=True)
    for column_name, kind in needed.items():
        if kind is not table.by_name[column_name].type:
            return changes.SetColumnType(site.database, table=name, column=column_name, new_type=kind)
    return None


def _check_declaration(site: Site, name: str, declared: Sequence[DeclaredColumn]) -> None:
    names = [column.name for column in declared]
    if site.tag in names:
        text = f"the center stores the site's name in the column '{site.tag}', which this table also has"
        advice = (
            "rename it at the edge, or create all sites of the database with another tag, as in WITH (tag='origin')"
        )
        raise semantic_error(f"{text}: {advice}")
    if len(set(names)) < len(names) or any(item != item.lower() for item in (name, *names)):
        raise semantic_error("the names of a table and its columns must be distinct and in lower case")


def _needed_type(table: Table, sent: TableColumn) -> ClientType:
    """Return the narrowest type that holds the center's and the edge's column. Raises CallerError if there is none."""
    stored = table.by_name[sent.name]
    holding = _STRINGS if sent.type in _STRINGS else (sent.type, *WIDER_TYPES.get(sent.type, ()))
    common = [kind for kind in (stored.type, *WIDER_TYPES.get(stored.type, ())) if kind in holding]
    if stored.category is not sent.category or not common:
        kinds = [f"{column.type.name} {column.category.name}" for column in (sent, stored)]
        text = f"the column '{sent.name}' is {kinds[0]} at the edge, but {kinds[1]} at the center"
        raise semantic_error(f"{text}: rename it at the center, or at the edge if it has never been sent")
    return common[0]


def copy_version(site: Site, table: Table) -> str:
    """Return a text that changes whenever the center's table may have lost rows or values that a site has sent."""
    dropped_columns = table.next_column_id - len(table.columns)
    return f"{site.history[:32]}/{table.id}/{dropped_columns}/{table.ttl_ms}"
