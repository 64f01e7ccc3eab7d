"""Relates an edge's tables to the center's: the names under which they are sent, and the changes that they need."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from msgspec import UNSET, structs

from iotdb_cluster.common.findings import Finding
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.common.link_records import REVERSIBLE_BREAKS_MAX, Link, LinkedTable, Site
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.links.messages import DeclaredColumn
from iotdb_cluster.tables import changes
from iotdb_cluster.tables.catalog import HIDDEN_TIME, WIDER_TYPES, Category, Table, TableColumn, TableKind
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


def misdirected_tables(tables: Sequence[Table], link: Link) -> dict[int, Finding]:
    """Return a warning for each linked table that was renamed to a name under which another was sent, by id."""
    names = table_names(tables, link.tables)
    sent_names = {record.name for record in link.tables if record.center_version}
    return {
        table.id: Finding.advice(
            f"the link '{link.name}' sends '{table.name}' under its first name, '{names[table.id]}', "
            f"so its rows do not reach the center's '{table.name}'",
            "to send all tables under their present names, drop the link and create it again",
        )
        for table in tables
        if names[table.id] != table.name and table.name in sent_names
    }


def first_linked_time(link: Link, table: Table) -> int:
    """Return the time from which a link sends a table. An old row of a reference table can still apply."""
    return INT64_MIN if table.is_reference else link.options.since


def updated_record(
    record: LinkedTable, table: Table, databases: Collection[int], *, lists_replacements: bool = False
) -> LinkedTable:
    """Return a table's record with its new columns, and the `databases` that store its rows.

    Raises CallerError if a new column has the name under which a renamed one is sent.
    """
    # The time of a table that has become dated is sent under its new name.
    names = {column_id: name for column_id, name in record.columns if not (table.is_dated and name == HIDDEN_TIME)}
    ids = {name: column_id for column_id, name in record.columns}
    present = {column.id: column for column in table.columns}
    breaks = record.breaks + (not set(record.databases) <= set(databases))
    replacements = list(record.replacements or ()) if breaks == record.breaks else []
    for column in table.columns:
        if column.id in names:
            continue
        if (earlier := ids.get(column.name)) is not None:
            if earlier in present:
                text = f"the column '{present[earlier].name}' is sent under its first name, '{column.name}'"
                raise semantic_error(f"{text}: give the new column '{column.name}' another name")
            del names[earlier]
            breaks += 1
            replacements.append((earlier, column.id))
        names[column.id] = column.name
    if lists_replacements:
        record = structs.replace(record, replacements=tuple(replacements[-REVERSIBLE_BREAKS_MAX:]) or UNSET)
    return structs.replace(record, columns=tuple(names.items()), breaks=breaks, databases=tuple(sorted(databases)))


def merged_origins(link: Link, record: LinkedTable) -> tuple[str, ...]:
    """Return the earlier origins of a table whose rows it has again, because undos have merged them into it."""
    copy = link.copy_of(record.id)
    merged_columns = set(map(frozenset, copy.merged_columns or ()))
    first = record.breaks
    for columns in reversed(record.replacements or ()):
        if frozenset(columns) not in merged_columns:
            break
        first -= 1
    origins = [(record.id, breaks) for breaks in range(first, record.breaks)]
    origins += [(table_id, 0) for table_id, breaks in copy.merged_tables or () if breaks >= first]
    return tuple(f"{link.identity}/{table_id}/{breaks}" for table_id, breaks in origins)


def columns_by_sent_name(record: LinkedTable, table: Table) -> dict[str, TableColumn]:
    names = dict(record.columns)
    return {names[column.id]: column for column in table.columns}


def sent_private_tags(table: Table, columns: Mapping[str, TableColumn]) -> tuple[str, ...] | None:
    """Return the sent names of a table's private tags, or None if grants may cover it by any tag."""
    if (private := table.private_tag_names) is None:
        return None
    return tuple(name for name, column in columns.items() if column.name in private)


# --- at the center ----------------------------------------------------------------------------------------------------


def table_creation(
    site: Site, name: str, declared: Sequence[DeclaredColumn], kind: TableKind = TableKind.MEASURED
) -> changes.CreateTable:
    """Return the change that creates the center's table for these columns."""
    columns = [TableColumn(column.name, column.type, column.category) for column in declared]
    times = [column for column in columns if column.category is Category.TIME]
    others = [column for column in columns if column.category is not Category.TIME]
    site_tag = TableColumn(site.tag, ClientType.STRING, Category.TAG)
    change = changes.CreateTable(site.database, name, (*times, site_tag, *others), if_not_exists=True)
    return change if kind is TableKind.MEASURED else structs.replace(change, is_reference=True)


def kind_change(table: Table, declared: Sequence[DeclaredColumn], kind: TableKind) -> changes.AddColumns | None:
    """Return the change that dates the center's table, if it needs one. Raises CallerError if the kinds conflict."""
    if table.can_hold(kind):
        return None
    times = tuple(
        TableColumn(item.name, item.type, item.category) for item in declared if item.category is Category.TIME
    )
    if table.is_undated and kind is TableKind.DATED and times:
        return changes.AddColumns(table.database, table=table.name, columns=times)
    text = f"the table is {kind.phrase} at the edge, but {table.kind.phrase} at the center"
    raise semantic_error(f"{text}: rename it at the center, or at the edge if it has never been sent")


def needed_change(
    table: Table, declared: Sequence[DeclaredColumn], stored: Mapping[str, TableColumn]
) -> changes.AnyChange | None:
    """Return the next change after which the center's table can store these columns, or None if it can already.

    `stored` has the existing columns by their declared names. Raises CallerError if no change would help.
    """
    sent = [column for column in declared if column.category is not Category.TIME]
    needed = {column.name: _needed_type(column, stored[column.name]) for column in sent if column.name in stored}
    if missing := tuple(TableColumn(item.name, item.type, item.category) for item in sent if item.name not in stored):
        return changes.AddColumns(table.database, table=table.name, columns=missing, if_column_not_exists=True)
    for name, kind in needed.items():
        if kind is not stored[name].type:
            return changes.SetColumnType(table.database, table=table.name, column=stored[name].name, new_type=kind)
    return None


def privacy_change(
    site: Site, table: Table, private_tags: Sequence[str] | None, stored: Mapping[str, TableColumn]
) -> changes.LimitPrivateTags | None:
    """Return the change after which the center's table has no more private tags than a site's view, if it needs one.

    The site's tag stays private, because all values of a row come from that site.
    """
    if private_tags is None:
        return None
    names = (site.tag, *(stored[name].name for name in private_tags if name in stored))
    if (present := table.private_tag_names) is not None and present.issubset(names):
        return None
    return changes.LimitPrivateTags(table.database, table=table.name, tags=names)


def check_declaration(site: Site, name: str, declared: Sequence[DeclaredColumn]) -> None:
    """Raise CallerError if no table of the center could have these names."""
    names = [column.name for column in declared]
    if site.tag in names:
        text = f"the center stores the site's name in the column '{site.tag}', which this table also has"
        advice = (
            "rename it at the edge, or create all sites of the database with another tag, as in WITH (tag='origin')"
        )
        raise semantic_error(f"{text}: {advice}")
    if len(set(names)) < len(names) or any(item != item.lower() for item in (name, *names)):
        raise semantic_error("the names of a table and its columns must be distinct and in lower case")


def common_type(sent: DeclaredColumn, stored: TableColumn) -> ClientType | None:
    """Return the narrowest type that holds the edge's and the center's column, or None if they conflict."""
    if stored.category is not sent.category:
        return None
    holding = _STRINGS if sent.type in _STRINGS else (sent.type, *WIDER_TYPES.get(sent.type, ()))
    return next((kind for kind in (stored.type, *WIDER_TYPES.get(stored.type, ())) if kind in holding), None)


def _needed_type(sent: DeclaredColumn, stored: TableColumn) -> ClientType:
    if (kind := common_type(sent, stored)) is None:
        kinds = [f"{column.type.name} {column.category.name}" for column in (sent, stored)]
        text = f"the column '{sent.name}' is {kinds[0]} at the edge, but {kinds[1]} at the center"
        raise semantic_error(f"{text}: rename it at the center, or at the edge if it has never been sent")
    return kind


def copy_version(site: Site, table: Table) -> str:
    """Return a text that changes whenever the center's table may have lost rows or values that a site has sent."""
    dropped_columns = table.next_column_id - len(table.columns)
    renames = bindings.renames if (bindings := site.bindings_of(table.name)) else 0
    return f"{site.history[:32]}/{table.id}/{dropped_columns + renames}/{table.ttl_ms}"
