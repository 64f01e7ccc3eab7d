"""Lists the tables of an IoTDB 2.0 source."""

from __future__ import annotations

from iotdb_cluster.cli.client.connection import Refused
from iotdb_cluster.cli.migrate.inventory import Selection
from iotdb_cluster.cli.migrate.servers import Server, backquoted
from iotdb_cluster.cli.migrate.state import State

NO_TABLE_MODEL = 205  # the status of a table session's login on a server that has none
_SYSTEM_DATABASES = ("information_schema", "__audit", "__system")


def quoted(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def list_tables(source: Server, selection: Selection, state: State) -> list[tuple[str, str]]:
    """Return the selected tables with their databases. `source` has a table session."""
    if not source.dialect.backquoted_names:
        return []
    try:  # IoTDB 1.x opens a tree session instead, and shows the databases below root
        databases = [name for name in source.names("SHOW DATABASES") if not name.startswith("root.")]
        return [
            (database, table)
            for database in databases
            if database not in _SYSTEM_DATABASES
            for table in source.names(f"SHOW TABLES FROM {quoted(database)}")
            if selection.covers(f"{backquoted(database)}.{backquoted(table)}")
        ]
    except Refused as error:
        if error.code != NO_TABLE_MODEL:
            state.error(f"tables: they cannot be listed: {error}")
        return []
