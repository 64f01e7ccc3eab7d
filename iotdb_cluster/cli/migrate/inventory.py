"""Lists the databases and series of a server into the state file."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

from iotdb_cluster.cli.client.connection import RequestRefused
from iotdb_cluster.cli.migrate.servers import MigrationSession, first_cell
from iotdb_cluster.cli.migrate.state import MigrationStateFile
from iotdb_cluster.cli.tsfile.directory import INTERNAL_DATABASES
from iotdb_cluster.cli.tsfile.paths import ApachePathPattern, internal_node, internal_path, names_of, split_nodes
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.sql.names import display_path

# An SQL condition: the device is the path ?1 or is below it. A slash is the character after a dot.
AT_OR_BELOW = "(device = ?1 OR device > ?1 || '.' AND device < ?1 || '/')"


class PathSelection:
    """The subtrees that the `--path` options select. Without such options, all paths are selected."""

    def __init__(self, patterns: Sequence[str]) -> None:
        self._patterns = [ApachePathPattern(pattern) for pattern in patterns]

    def covers(self, path: str) -> bool:
        return not self._patterns or any(pattern.covers(names_of(path)) for pattern in self._patterns)

    def may_reach(self, path: str) -> bool:
        """Return whether something below the path may be selected."""
        names = names_of(path)
        return not self._patterns or any(all(map(str.__eq__, pattern.prefix, names)) for pattern in self._patterns)


def list_databases(server: MigrationSession) -> list[str]:
    names = server.names("SHOW DATABASES" if server.dialect.backquoted_names else "SHOW STORAGE GROUP")
    return sorted(name for name in names if name.startswith("root.") and name not in INTERNAL_DATABASES)


def _canonical_json(text: str | None) -> str:
    """Return tags or attributes as canonical JSON. IoTDB 1.x shows them like JSON, but without escapes."""
    if text in (None, "null", "{}"):
        return "{}"
    try:
        pairs = json.loads(text)
    except ValueError:
        pairs = dict(pair.partition('":"')[::2] for pair in text[2:-2].split('","'))
    return json.dumps(pairs, sort_keys=True)


def _series_record(row: dict[str, Any]) -> tuple[Any, ...]:
    *nodes, name = split_nodes(row["timeseries"])
    device, alias = ".".join(nodes), row["alias"]
    return (
        internal_path(device),
        internal_node(name),
        device,
        name,
        row["datatype"],
        row["encoding"],
        row["compression"],
        None if alias in (None, "") else internal_node(alias),
        _canonical_json(row["tags"]),
        _canonical_json(row["attributes"]),
    )


def list_source(source: MigrationSession, selection: PathSelection, state: MigrationStateFile) -> list[str]:
    """List the source into the state tables `series` and `aligned`. Return its selected databases, as spelled there."""
    state.clear("series", "aligned", "listed")
    databases = []
    for database in filter(selection.may_reach, list_databases(source)):
        before = state.db.total_changes
        try:
            _list_database(source, database, selection, state)
        except RequestRefused as error:
            state.error(f"database {database}: its series cannot be listed: {error}")
        if selection.covers(database) or state.db.total_changes > before:
            databases.append(database)
    state.db.execute("INSERT INTO listed SELECT device, name FROM series")
    return databases


def _list_database(
    source: MigrationSession, database: str, selection: PathSelection, state: MigrationStateFile
) -> None:
    has_series = False
    lossy_count = 0
    for row in source.rows(f"SHOW TIMESERIES {source.subtree_pattern(database)}"):
        path = row["timeseries"]
        if not selection.covers(path):
            continue
        has_series = True
        lossy_count += bool(row.get("deadband"))
        if row.get("viewtype") == "VIEW":
            state.note(f"view {path}: views are not supported")
        elif row["datatype"] not in ClientType.__members__:
            state.error(f"series {path}: the type {row['datatype']} is not supported")
        elif not state.db.execute(
            "INSERT OR IGNORE INTO series VALUES (?,?,?,?,?,?,?,?,?,?)", _series_record(row)
        ).rowcount:
            state.error(f"series {path}: another series has the same name except for quotes")
    if lossy_count:
        state.note(f"property LOSS of {lossy_count:,} series of {database}: the target stores every point")
    if has_series and source.dialect.aligned_series:
        for pattern in (source.quote_path(database), source.subtree_pattern(database)):
            rows = (row for row in source.rows(f"SHOW DEVICES {pattern}") if str(row["isaligned"]).lower() == "true")
            state.db.executemany("REPLACE INTO aligned VALUES (?)", ((internal_path(first_cell(row)),) for row in rows))


def report_target_only(
    target: MigrationSession, databases: Sequence[str], selection: PathSelection, state: MigrationStateFile
) -> None:
    """Report the selected databases and series that the source lacks. Both servers must have been listed."""
    rows = state.db.execute("SELECT device, name FROM existing EXCEPT SELECT device, name FROM listed")
    paths = (display_path(f"{device}.{name}") for device, name in rows)
    state.target_only("series", filter(selection.covers, paths), "DELETE TIMESERIES")
    copied = set(map(internal_path, databases))
    others = (name for name in list_databases(target) if internal_path(name) not in copied)
    state.target_only("databases", filter(selection.covers, others), "DROP DATABASE")


def list_target(target: MigrationSession, databases: Sequence[str], state: MigrationStateFile) -> None:
    """Fill the state table `existing` with the target's series in the given databases."""
    state.clear("existing")
    for database in databases:
        rows = target.rows(f"SHOW TIMESERIES {target.subtree_pattern(database)}")
        state.db.executemany("REPLACE INTO existing VALUES (?,?,?,?,?,?,?,?,?,?)", map(_series_record, rows))
