"""Lists the tables of an IoTDB 2.0 source, and creates them on the target. All sessions are table sessions."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from iotdb_cluster.cli.client.connection import RequestRefused
from iotdb_cluster.cli.migrate.batches import MigrationEndpoints
from iotdb_cluster.cli.migrate.inventory import PathSelection
from iotdb_cluster.cli.migrate.servers import MigrationSession, first_cell
from iotdb_cluster.cli.migrate.state import MigrationStateFile
from iotdb_cluster.cli.migrate.ttls import parse_ttl
from iotdb_cluster.common.postgres.quoting import quote_name
from iotdb_cluster.common.sql_names import backquoted
from iotdb_cluster.common.value_types import ClientType

NO_TABLE_MODEL = 205  # the login status if the server has no table model
_SYSTEM_DATABASES = ("information_schema", "__audit", "__system")


class MigratedTable(NamedTuple):
    """A table of the source. `columns` has the name, type and category of each column except the time."""

    database: str
    name: str
    ttl_ms: int
    time_column: str
    columns: list[list[str]]
    time_index: int = 0
    target_time_column: str = "time"
    target_only: Sequence[list[str]] = ()  # columns that only the target has
    has_same_ttl: bool = True

    @property
    def title(self) -> str:
        return f"{self.database}.{self.name}"

    @property
    def sql(self) -> str:
        return f"{quote_name(self.database)}.{quote_name(self.name)}"


def _describe(server: MigrationSession, database: str, name: str, ttl_ms: int) -> MigratedTable:
    rows = [list(row.values())[:3] for row in server.rows(f"DESC {quote_name(database)}.{quote_name(name)}")]
    index, time_column = next(((index, row[0]) for index, row in enumerate(rows) if row[2] == "TIME"), (0, "time"))
    return MigratedTable(database, name, ttl_ms, time_column, [row for row in rows if row[2] != "TIME"], index)


def _ttl_clause(ttl_ms: int) -> str:
    return f"WITH (TTL={ttl_ms or repr('INF')})"


def copy_table_schema(
    endpoints: MigrationEndpoints, selection: PathSelection, state: MigrationStateFile, dry_run: bool
) -> list[MigratedTable]:
    """Create the selected tables on the target, except in a dry run. Return those whose rows can be copied."""
    if not endpoints.source.dialect.backquoted_names:
        return []
    try:  # IoTDB 1.x opens a tree session instead, and shows the databases below root
        databases = [
            row for row in endpoints.source.fetch_all("SHOW DATABASES") if not first_cell(row).startswith("root.")
        ]
    except RequestRefused as error:
        if error.code != NO_TABLE_MODEL:
            state.error(f"tables: they cannot be listed: {error}")
        return []
    tables: list[MigratedTable] = []
    catalog: dict[str, set[str] | None] = {}
    for row in databases:
        database = first_cell(row)
        if database in _SYSTEM_DATABASES or not selection.may_reach(backquoted(database)):
            continue
        try:
            catalog[database] = None
            listed = list(_list_tables(endpoints.source, database, selection, state))
            catalog[database] = {table.name for table in listed}
            if not dry_run and (listed or selection.covers(backquoted(database))):
                clause = _ttl_clause(parse_ttl(row.get("ttl(ms)")))
                if reason := endpoints.target.execute(f"CREATE DATABASE IF NOT EXISTS {quote_name(database)} {clause}"):
                    state.error(f"database {database}: {reason}")
                    continue
            tables += listed if dry_run else filter(None, (_create(endpoints, table, state) for table in listed))
        except RequestRefused as error:
            state.error(f"database {database}: {error}")
    if databases and not dry_run:
        try:
            state.target_only("tables", _target_only_tables(endpoints.reader, catalog, selection), "DROP TABLE")
        except RequestRefused as error:
            state.note(f"dropped tables: the target's tables cannot be listed: {error}")
    return tables


def _target_only_tables(
    target: MigrationSession, catalog: dict[str, set[str] | None], selection: PathSelection
) -> Iterator[str]:
    """Yield the tables that only the target has. `catalog` has the source's by database, or None if listing failed."""
    for database in target.names("SHOW DATABASES"):
        copied = catalog.get(database, set())
        if database in _SYSTEM_DATABASES or copied is None or not selection.may_reach(backquoted(database)):
            continue
        rows = _selected_tables(target, database, selection)
        names = [first_cell(row) for row in rows if not _is_view(row) and row.get("tabletype") != "REFERENCE TABLE"]
        yield from (f"{database}.{name}" for name in names if name not in copied)


def _selected_tables(server: MigrationSession, database: str, selection: PathSelection) -> list[dict[str, Any]]:
    rows = server.fetch_all(f"SHOW TABLES DETAILS FROM {quote_name(database)}")
    return [row for row in rows if selection.covers(f"{backquoted(database)}.{backquoted(first_cell(row))}")]


def _is_view(row: dict[str, Any]) -> bool:
    return "VIEW" in (row.get("tabletype") or "")


def _list_tables(
    source: MigrationSession, database: str, selection: PathSelection, state: MigrationStateFile
) -> Iterator[MigratedTable]:
    for row in _selected_tables(source, database, selection):
        name = first_cell(row)
        if row.get("tabletype") == "MATERIALIZED VIEW":  # its oldest rows may not be computable any more
            state.note(f"materialized view {database}.{name}: its rows are copied to an ordinary table")
        elif row.get("tabletype") == "REFERENCE TABLE":
            state.error(f"reference table {database}.{name}: copy it with iotdb export, and iotdb import --reference")
            continue
        elif _is_view(row):
            state.note(f"view {database}.{name}: create it again on the target")
            continue
        if row.get("comment"):
            state.note(f"comment on table {database}.{name}")
        described = source.fetch_all(f"DESC {quote_name(database)}.{quote_name(name)} DETAILS")
        if commented := [first_cell(column) for column in described if column.get("comment")]:
            state.note(f"comments on columns of {database}.{name}: {', '.join(commented)}")
        table = _describe(source, database, name, parse_ttl(row["ttl(ms)"]))
        for column, kind, _ in table.columns:
            if kind not in ClientType.__members__:
                state.error(f"column {column} of {database}.{name}: the type {kind} is not supported")
        yield table._replace(columns=[column for column in table.columns if column[1] in ClientType.__members__])


def _create(endpoints: MigrationEndpoints, table: MigratedTable, state: MigrationStateFile) -> MigratedTable | None:
    """Create the table or its missing columns. Return it with its differences on the target; None on failure."""
    _, reader, target = endpoints
    title = f"table {table.title}"
    definitions = {name: f"{quote_name(name)} {kind} {category}" for name, kind, category in table.columns}
    ordered = list(definitions.values())
    ordered.insert(table.time_index, f"{quote_name(table.time_column)} TIMESTAMP TIME")
    listed = ", ".join(ordered)
    reason = target.execute(f"CREATE TABLE IF NOT EXISTS {table.sql} ({listed}) {_ttl_clause(table.ttl_ms)}")
    on_target = table if reason else _describe(reader, *table[:3])
    existing = {column[0]: column for column in on_target.columns}
    for column in table.columns:
        if reason:
            break
        if column[0] not in existing:
            reason = target.execute(f"ALTER TABLE {table.sql} ADD COLUMN {definitions[column[0]]}")
        elif existing[column[0]] != column:
            reason = f"the column {' '.join(column)} is {' '.join(existing[column[0]][1:])} on the target"
    if reason:
        state.error(f"{title}: {reason}")
        return None
    for row in reader.rows(f"SHOW TABLES FROM {quote_name(table.database)}"):
        if first_cell(row) == table.name and parse_ttl(row["ttl(ms)"]) != table.ttl_ms:
            state.error(f"TTL of {title}: the target has a different TTL")
            table = table._replace(has_same_ttl=False)
    if on_target.time_column != table.time_column:
        state.note(f"name of the time column {table.title}.{table.time_column}: the target has {on_target.time_column}")
    target_only = [column for column in on_target.columns if column[0] not in definitions]
    state.target_only(
        "columns", (f"{table.title}.{column[0]}" for column in target_only), "ALTER TABLE ... DROP COLUMN"
    )
    return table._replace(target_time_column=on_target.time_column, target_only=target_only)
