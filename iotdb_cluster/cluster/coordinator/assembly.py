"""Creates the coordinator of a node."""

from __future__ import annotations

from collections.abc import Callable

from iotdb_cluster.cluster.config import Loaded
from iotdb_cluster.cluster.coordinator.access.accounts import Accounts
from iotdb_cluster.cluster.coordinator.access.audit import Audit
from iotdb_cluster.cluster.coordinator.access.logins import Logins
from iotdb_cluster.cluster.coordinator.access.privileges import Privileges
from iotdb_cluster.cluster.coordinator.admin.activity import Activity
from iotdb_cluster.cluster.coordinator.admin.administration import Administration
from iotdb_cluster.cluster.coordinator.admin.cluster_wide import ClusterWide
from iotdb_cluster.cluster.coordinator.admin.reloading import Reloading
from iotdb_cluster.cluster.coordinator.client_handler import ClientCalls
from iotdb_cluster.cluster.coordinator.client_port import ClientPort
from iotdb_cluster.cluster.coordinator.read.continuous import Continuous
from iotdb_cluster.cluster.coordinator.read.queries import Queries
from iotdb_cluster.cluster.coordinator.read.reads import ReadServices
from iotdb_cluster.cluster.coordinator.schema.auto_creation import AutoCreation
from iotdb_cluster.cluster.coordinator.schema.catalog import Catalog
from iotdb_cluster.cluster.coordinator.schema.changes import SchemaChanges
from iotdb_cluster.cluster.coordinator.schema.metadata import Metadata
from iotdb_cluster.cluster.coordinator.statements import Statements
from iotdb_cluster.cluster.coordinator.tables.statements import TableStatements
from iotdb_cluster.cluster.coordinator.write.service import WriteService
from iotdb_cluster.cluster.coordinator.write.writer import Writer
from iotdb_cluster.cluster.maintenance import Maintenance
from iotdb_cluster.cluster.replicas import NodeContext


class Coordinator:
    """The components that handle a node's client requests, wired together.

    `port` serves the clients, and `loops` are background tasks that run as long as the node does. `read_configuration`
    reads the property files, and `reconfigured` is called after settings have changed.
    """

    def __init__(
        self,
        node: NodeContext,
        maintenance: Maintenance,
        read_configuration: Callable[[], Loaded],
        reconfigured: Callable[[], None],
    ) -> None:
        catalog, checkpointer = Catalog(node), maintenance.checkpointer
        self.privileges = privileges = Privileges(node.meta)
        creation = AutoCreation(node, catalog, privileges)
        self.writer = writer = Writer(node, catalog, creation)
        writes = WriteService(node, privileges, creation, writer)
        services = ReadServices(
            node,
            catalog,
            lambda deadline: activity.queries(deadline),
            lambda deadline: activity.flush_tasks(deadline),
            maintenance.compaction.tasks,
            writes.write_query_result,
        )
        self.queries = queries = Queries(node.world, services)
        queries.watch.memtable_bytes = checkpointer.memory_bytes
        node.query_budget.headroom = queries.watch.headroom_bytes
        activity = Activity(node, queries.running, queries.kill, checkpointer.flush_tasks)

        def changed() -> None:
            self.port.reconfigure()
            reconfigured()

        self.reloading = reloading = Reloading(node, read_configuration, changed)
        administration = Administration(node, queries, activity, reloading, checkpointer.snapshot_schema)
        self.changes = changes = SchemaChanges(node, catalog)

        others = (ClusterWide(node), privileges, Accounts(node), administration)
        continuous = Continuous(
            node,
            queries,
            lambda: maintenance.gossip.median_clock_ms(node.registered),
            lambda: self.port.service.next_query_id(),
        )
        self.audit = audit = Audit(node.settings)
        statements = Statements(node, writes, changes, queries, *others, continuous, audit)
        self.tables = tables = TableStatements(
            services, queries, changes, writes, statements, privileges, audit, lambda: self.port.service.next_query_id()
        )
        self.logins = Logins(node, audit)
        calls = ClientCalls(
            node, writer, writes, Metadata(services), changes, queries, statements, tables, privileges, self.logins
        )
        self.port = ClientPort(node, calls, audit)
        self.loops = [continuous.run, tables.dropped_columns.run]
