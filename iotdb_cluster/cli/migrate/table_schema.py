"""Lists the tables of an IoTDB 2.0 source, and creates them on the target. All sessions are table sessions."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from iotdb_cluster.cli.client.connection import Refused
from iotdb_cluster.cli.import_export.import_session import quoted
from iotdb_cluster.cli.migrate.batches import Endpoints
from iotdb_cluster.cli.migrate.inventory import Selection
from iotdb_cluster.cli.migrate.servers import Server, backquoted, first_cell
from iotdb_cluster.cli.migrate.state import State
from iotdb_cluster.cli.migrate.ttls import parse_ttl
from iotdb_cluster.common.columns import ClientType

NO_TABLE_MODEL = 205  # the status of a table session's login on a server that has none
_SYSTEM_DATABASES = ("information_schema", "__audit", "__system")


class Table(NamedTuple):
    """`columns` has the name, type and category of each column except the time."""

    database: str
    name: str
    ttl_ms: int
    time_column: str
    columns: list[list[str]]

    @property
    def sql(self) -> str:
        return f"{quoted(self.database)}.{quoted(self.name)}"


def _describe(server: Server, database: str, name: str, ttl_ms: int) -> Table:
    rows = [list(row.values())[:3] for row in server.rows(f"DESC {quoted(database)}.{quoted(name)}")]
    time_column = next((column for column, _, category in rows if category == "TIME"), "time")
    return Table(database, name, ttl_ms, time_column, [row for row in rows if row[2] != "TIME"])


def _ttl_clause(ttl_ms: int) -> str:
    return f"WITH (TTL={ttl_ms or repr('INF')})"


def copy_table_schema(endpoints: Endpoints, selection: Selection, state: State, dry_run: bool) -> list[Table]:
    """Return the selected tables whose rows can be copied."""
    if not endpoints.source.dialect.backquoted_names:
        return []
    try:  # IoTDB 1.x opens a tree session instead, and shows the databases below root
        databases = [row for row in endpoints.source.table("SHOW DATABASES") if not first_cell(row).startswith("root.")]
    except Refused as error:
        if error.code != NO_TABLE_MODEL:
            state.error(f"tables: they cannot be listed: {error}")
        return []
    tables: list[Table] = []
    for row in databases:
        database = first_cell(row)
        if database in _SYSTEM_DATABASES or not selection.may_reach(backquoted(database)):
            continue
        try:
            listed = list(_list_tables(endpoints.source, database, selection, state))
            if not dry_run and (listed or selection.covers(backquoted(database))):
                clause = _ttl_clause(parse_ttl(row.get("ttl(ms)")))
                if reason := endpoints.target.execute(f"CREATE DATABASE IF NOT EXISTS {quoted(database)} {clause}"):
                    state.error(f"database {database}: {reason}")
                    continue
            tables += [table for table in listed if dry_run or _create(endpoints, table, state)]
        except Refused as error:
            state.error(f"database {database}: {error}")
    return tables


def _list_tables(source: Server, database: str, selection: Selection, state: State) -> Iterator[Table]:
    for row in source.table(f"SHOW TABLES DETAILS FROM {quoted(database)}"):
        name = first_cell(row)
        if not selection.covers(f"{backquoted(database)}.{backquoted(name)}"):
            continue
        if "VIEW" in (row.get("tabletype") or ""):
            state.note(f"view {database}.{name}: create it again on the target")
            continue
        table = _describe(source, database, name, parse_ttl(row["ttl(ms)"]))
        for column, kind, _ in table.columns:
            if kind not in ClientType.__members__:
                state.error(f"column {column} of {database}.{name}: the type {kind} is not supported")
        yield table._replace(columns=[column for column in table.columns if column[1] in ClientType.__members__])


def _create(endpoints: Endpoints, table: Table, state: State) -> bool:
    """Create the table or its missing columns. Return whether the target now has all columns."""
    _, reader, target = endpoints
    title = f"table {table.database}.{table.name}"
    definitions = {name: f"{quoted(name)} {kind} {category}" for name, kind, category in table.columns}
    listed = ", ".join(definitions.values())
    reason = target.execute(f"CREATE TABLE IF NOT EXISTS {table.sql} ({listed}) {_ttl_clause(table.ttl_ms)}")
    existing = {} if reason else {column[0]: column for column in _describe(reader, *table[:3]).columns}
    for column in table.columns:
        if reason:
            break
        if column[0] not in existing:
            reason = target.execute(f"ALTER TABLE {table.sql} ADD COLUMN {definitions[column[0]]}")
        elif existing[column[0]] != column:
            reason = f"the column {' '.join(column)} is {' '.join(existing[column[0]][1:])} on the target"
    if reason:
        state.error(f"{title}: {reason}")
        return False
    for row in reader.rows(f"SHOW TABLES FROM {quoted(table.database)}"):
        if first_cell(row) == table.name and parse_ttl(row["ttl(ms)"]) != table.ttl_ms:
            state.error(f"TTL of {title}: the target has a different TTL")
    return True
