"""Creates the components that write, keep and replay MQTT messages."""

from __future__ import annotations

from collections.abc import Callable

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.coordinator.access.privileges import PrivilegeChecker
from iotdb_cluster.coordinator.corrections.device_statements import DeviceStatements
from iotdb_cluster.coordinator.lines.writer import LineWriter
from iotdb_cluster.coordinator.mqtt.empty_attributes import EmptyAttributeWriter
from iotdb_cluster.coordinator.mqtt.keeper import MessageKeeper
from iotdb_cluster.coordinator.mqtt.kept_table import KeptTable
from iotdb_cluster.coordinator.mqtt.line_writer import LineMessageWriter
from iotdb_cluster.coordinator.mqtt.replay import KeptStatements, MessageWriters
from iotdb_cluster.coordinator.mqtt.rule_statements import MqttStatements
from iotdb_cluster.coordinator.mqtt.tree_writer import TreeMessageWriter
from iotdb_cluster.coordinator.mqtt.writer import RuleWriter
from iotdb_cluster.coordinator.tables.writer import TableWriter
from iotdb_cluster.coordinator.views.services import RefreshServices
from iotdb_cluster.coordinator.write.service import WriteService
from iotdb_cluster.rpc.published_messages import PublishedMessages


class MqttComponents:
    """The coordinator's components for MQTT messages and their statements, wired together."""

    def __init__(
        self,
        services: RefreshServices,
        privileges: PrivilegeChecker,
        tables: TableWriter,
        lines: LineWriter,
        devices: DeviceStatements,
        published: Callable[[], PublishedMessages],
    ) -> None:
        node = services.node
        self.kept_table = table = KeptTable(node, services.writes, services.queries, devices, services.next_query_id)
        self.writers = _writers(node, privileges, tables, lines, services.writes)
        self.keeper = MessageKeeper(node, privileges, table)
        self.rule_statements = MqttStatements(node, published, table)

        # A replay runs the same code, and so the same checks, over a write service that replaces no value.
        fills = services.writes.filling()
        filled_tables = tables.writing_through(fills, EmptyAttributeWriter(node, services.catalog, services.schema))
        filled_lines = LineWriter(node, privileges, filled_tables, fills, lines.widener)
        replaying = _writers(node, privileges, filled_tables, filled_lines, fills)
        self.kept_statements = KeptStatements(node, table, self.keeper.quotas, replaying, fills.take_superseded_rows)


def _writers(
    node: NodeContext, privileges: PrivilegeChecker, tables: TableWriter, lines: LineWriter, writes: WriteService
) -> MessageWriters:
    rules = RuleWriter(node, privileges, tables, writes, lines.widener)
    return MessageWriters(rules, LineMessageWriter(node, lines), TreeMessageWriter(node, writes))
