"""Shows the rows that a rule would store for a message."""

from __future__ import annotations

from typing import Any

from msgspec import structs

from iotdb_cluster.common.mqtt_payloads import invalid_payload
from iotdb_cluster.common.mqtt_rules import RuleMessage, TopicTree
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.sql.source import abbreviate
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.line_protocol.targets import NEW_TABLE
from iotdb_cluster.tables.mqtt.overlaps import RecentRows
from iotdb_cluster.tables.mqtt.rows import MessageRows, ReadContext
from iotdb_cluster.tables.mqtt.values import to_text

ROWS_MAX = 100
ERROR_COLUMN = "Rejected"  # cannot be a table's column, whose names are in lower case


def preview_columns(
    message: RuleMessage, table: Table | None, context: ReadContext
) -> list[tuple[str, ClientType, list[Any]]]:
    """Return the name, type and cells of each column that the message writes. Raises CallerError if it has no row."""
    rule = message.rule
    if TopicTree([rule]).match(message.topic) is None:
        raise semantic_error(f"the topic '{abbreviate(message.topic)}' does not match '{rule.topic}'")
    if rule.ignores(message.topic):
        raise semantic_error(f"the rule ignores the topic '{abbreviate(message.topic)}'")
    table = table or Table(rule.database, rule.table, tuple(NEW_TABLE.values()))
    while (converted := MessageRows([message], table, context, None)).new_columns:
        table = structs.replace(table, columns=(*table.columns, *converted.new_columns.values()))
    RecentRows().admit(converted)
    (error,) = converted.errors
    if not converted.rows:
        raise error or invalid_payload(f"the message would be ignored, because {converted.without_values[0]}")
    rows = []
    for row in converted.rows[:ROWS_MAX]:
        layout = row.layout
        time_ns = context.now_ns if row.time_ns is None else row.time_ns
        cells: dict[str, Any] = {} if table.is_undated else {table.time.name: time_ns // context.unit_ns}
        cells |= {name: to_text(row.values[position]) for name, position in layout.identity}
        cells |= {column.name: to_text(row.values[position]) for column, position in layout.attributes}
        rows.append(cells | {column.name: cell for column, cell in zip(layout.fields, row.cells, strict=True)})
    names = dict.fromkeys(name for cells in rows for name in cells)
    columns = [(name, table.by_name[name].type, [cells.get(name) for cells in rows]) for name in names]
    return columns if error is None else [*columns, (ERROR_COLUMN, ClientType.STRING, [error.message] * len(rows))]
