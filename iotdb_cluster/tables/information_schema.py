"""The tables of information_schema, and their rows. SHOW and DESC return parts of the same rows."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from msgspec import UNSET

from iotdb_cluster.common.postgres.quoting import quote_name, quote_string
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.common.wording import duration_literal
from iotdb_cluster.sql.names import display_path
from iotdb_cluster.tables.alert_statements import condition_text, definition_of
from iotdb_cluster.tables.catalog import INFORMATION_SCHEMA, Category, Database, Table, TableColumn

type Row = tuple[Any, ...]
STATUS = "USING"  # definitions change atomically, so there is no other

_COLUMNS = {
    "alerts": "database table_name | source_database source_table field condition is_silence:BOOLEAN receivers muted "
    "owner state lag_seconds:DOUBLE last_error may_alter:BOOLEAN may_drop:BOOLEAN mutes unjudged_devices:INT64 "
    "unjudged_reason",
    "columns": "database table_name column_name | datatype category status comment",
    "connections": "datanode_id user_id session_id | user_name last_active_time:TIMESTAMP client_ip",
    "data_nodes": "node_id:INT32 | data_region_num:INT32 schema_region_num:INT32 rpc_address rpc_port:INT32 "
    "mpp_port:INT32 data_consensus_port:INT32 schema_consensus_port:INT32",
    "databases": "database | ttl(ms) schema_replication_factor:INT32 data_replication_factor:INT32 "
    "time_partition_interval:INT64 schema_region_group_num:INT32 data_region_group_num:INT32",
    # IoTDB 2.0.12 calls the name function_table, but its manual function_name.
    "functions": "function_table | function_type class_name(udf) state function_name",
    "materialized_views": "database table_name | source owner state lag_seconds:DOUBLE last_error "
    "frozen_before:TIMESTAMP definition",
    "nodes": "node_id:INT32 | node_type status internal_address internal_port:INT32 version build_info",
    "queries": "query_id | start_time:TIMESTAMP datanode_id:INT32 elapsed_time:FLOAT statement",
    "statements": "user_name database statement | datanode_id:INT32 calls:INT64 total_ms:DOUBLE max_ms:DOUBLE "
    "rows_read:INT64 rows_returned:INT64 last_call:TIMESTAMP",
    "table_disk_usage": "database table_name | table_type datanode_id:INT32 region_id:INT32 time_partition:INT64 "
    "size_in_bytes:INT64",
    "tables": "database table_name | ttl(ms) status comment table_type",
    "views": "database table_name | view_definition",
}


def _system_table(name: str, columns: str) -> Table:
    parts = zip((Category.TAG, Category.ATTRIBUTE), columns.split(" | "), strict=True)
    specs = [(category, *column.partition(":")) for category, names in parts for column in names.split()]
    defined = (TableColumn(name, ClientType[kind or "STRING"], category) for category, name, _, kind in specs)
    return Table(INFORMATION_SCHEMA, name, tuple(defined))


SYSTEM_TABLES = {name: _system_table(name, columns) for name, columns in _COLUMNS.items()}


def ttl_text(ttl_ms: int | None) -> str:
    return "INF" if ttl_ms is None else str(ttl_ms)


def database_row(database: Database, replication: int, interval: int, groups: int) -> Row:
    if database.name == INFORMATION_SCHEMA:
        return database.name, ttl_text(None), None, None, None, None, None
    return database.name, ttl_text(database.ttl_ms), replication, replication, interval, groups, groups


def table_type(table: Table) -> str:
    if table.query is not None:
        return "VIEW"
    if table.derivation is not None:
        return table.noun.upper()
    if table.is_reference:
        return "REFERENCE TABLE"
    return "SYSTEM VIEW" if table.is_system else "BASE TABLE" if table.view is None else "VIEW FROM TREE"


def table_row(table: Table) -> Row:
    return table.database, table.name, ttl_text(table.ttl_ms), STATUS, table.comment, table_type(table)


def column_rows(table: Table) -> list[Row]:
    return [
        (table.database, table.name, column.name, column.type.name, column.category.name, STATUS, column.comment)
        for column in table.visible_columns
    ]


def rows_about(name: str, tables: Iterable[Table]) -> list[Row]:
    """Return the rows that describe these tables in the system table `name`: "tables", "columns" or "views"."""
    if name == "columns":
        return [row for table in tables for row in column_rows(table)]
    if name == "views":
        return [(table.database, table.name, definition(table)) for table in tables if not table.has_storage]
    return list(map(table_row, tables))


def _comment(text: str | None) -> str:
    return "" if text is None else f" COMMENT {quote_string(text)}"


def ttl_clause(ttl_ms: int | None, *other_properties: str) -> str:
    ttl = "ttl='INF'" if ttl_ms is None else f"ttl={ttl_ms}"
    return f"WITH ({', '.join([ttl, *other_properties])})"


def alert_definition(alert: Table, precision: str) -> str:
    """Return the statement that creates an alert."""
    source = ".".join(map(quote_name, definition_of(alert).source))
    receivers = ", ".join(map(quote_name, alert.alert.receivers if alert.alert else ()))
    wait_ms = alert.alert.wait_ms if alert.alert else UNSET
    wait = [] if wait_ms is UNSET else [f"wait={'NONE' if wait_ms is None else duration_literal(wait_ms, 'ms')}"]
    properties = ttl_clause(alert.ttl_ms, f"time_zone='{alert.derivation and alert.derivation.zone}'", *wait)
    clauses = f"ON {source} WHEN {condition_text(alert, precision)}", receivers and f"NOTIFY {receivers}", properties
    return f"CREATE ALERT {quote_name(alert.name)}{_comment(alert.comment)} {' '.join(filter(None, clauses))}"


def definition(table: Table) -> str:
    """Return the statement that creates a table or view."""
    if table.derivation is not None:
        properties = ttl_clause(table.ttl_ms, f"time_zone='{table.derivation.zone}'")
        head = f"{quote_name(table.name)}{_comment(table.comment)} {properties}"
        return f"CREATE MATERIALIZED VIEW {head} AS {table.derivation.query}"
    if table.query is not None:
        names = ", ".join(quote_name(column.name) + _comment(column.comment) for column in table.columns)
        head = f"{quote_name(table.name)} ({names}){_comment(table.comment)} WITH (time_zone='{table.query.zone}')"
        return f"CREATE VIEW {head} AS {table.query.text}"
    columns = ",".join(
        f"{quote_name(column.name)} {column.type.name} {column.category.name}"
        + ("" if column.source in (None, column.name) else f" FROM {display_path(column.source or '')}")
        + _comment(column.comment)
        for column in table.visible_columns
    )
    head = f"{quote_name(table.name)} ({columns}){_comment(table.comment)}"
    if table.is_reference:
        return f"CREATE REFERENCE TABLE {head}"
    if table.view is None:
        return f"CREATE TABLE {head} {ttl_clause(table.ttl_ms)}"
    restrict = " RESTRICT" if table.view.restrict else ""
    return f"CREATE VIEW {head}{restrict} {ttl_clause(table.ttl_ms)} AS {display_path(table.view.prefix)}.**"
