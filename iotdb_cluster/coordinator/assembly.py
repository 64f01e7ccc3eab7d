"""Creates the coordinator of a node."""

from __future__ import annotations

import importlib
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from iotdb_cluster.cluster.config import LoadedSettings
from iotdb_cluster.cluster.maintenance import Maintenance
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.coordinator.access.accounts import AccountStatements
from iotdb_cluster.coordinator.access.audit import AuditLog
from iotdb_cluster.coordinator.access.login_history import LoginHistory
from iotdb_cluster.coordinator.access.logins import Logins
from iotdb_cluster.coordinator.access.privileges import PrivilegeChecker
from iotdb_cluster.coordinator.admin.activity import ClusterActivity
from iotdb_cluster.coordinator.admin.administration import Administration
from iotdb_cluster.coordinator.admin.backends import PostgresBackends
from iotdb_cluster.coordinator.admin.cluster_wide import ClusterMaintenance
from iotdb_cluster.coordinator.admin.reloading import ConfigReloader
from iotdb_cluster.coordinator.alerts.assembly import AlertComponents
from iotdb_cluster.coordinator.client_handler import CoordinatorHandler
from iotdb_cluster.coordinator.client_port import ClientPort
from iotdb_cluster.coordinator.corrections.device_statements import DeviceStatements
from iotdb_cluster.coordinator.corrections.receipt_expiry import ReceiptExpiry
from iotdb_cluster.coordinator.corrections.resends import ResendGuard
from iotdb_cluster.coordinator.corrections.statement_driver import StatementDriver
from iotdb_cluster.coordinator.histories.writer import HistoryWriter
from iotdb_cluster.coordinator.jobs.continuous import ContinuousQueryRunner
from iotdb_cluster.coordinator.jobs.scheduler import SCHEDULER_TASK, JobScheduler
from iotdb_cluster.coordinator.lines.influx_statements import InfluxStatements
from iotdb_cluster.coordinator.lines.widening import FieldWidener
from iotdb_cluster.coordinator.lines.writer import LineWriter
from iotdb_cluster.coordinator.links.jobs import LinkJobs
from iotdb_cluster.coordinator.links.receiver import SiteReceiver
from iotdb_cluster.coordinator.links.services import LinkServices
from iotdb_cluster.coordinator.links.statements import LinkStatements
from iotdb_cluster.coordinator.mqtt.assembly import MqttComponents
from iotdb_cluster.coordinator.mqtt.clients import MqttClients
from iotdb_cluster.coordinator.read.announced_addresses import serve_certificate_checks
from iotdb_cluster.coordinator.read.fetch_metadata import MetadataFetcher
from iotdb_cluster.coordinator.read.node_listings import NodeListings
from iotdb_cluster.coordinator.read.queries import QueryExecutor
from iotdb_cluster.coordinator.read.statement_reads import ReadServices
from iotdb_cluster.coordinator.schema.auto_creation import AutoCreation
from iotdb_cluster.coordinator.schema.catalog import SchemaCatalog
from iotdb_cluster.coordinator.schema.changes import SchemaChanges
from iotdb_cluster.coordinator.table_queries.bulk_writer import BulkWriter
from iotdb_cluster.coordinator.table_queries.execution import TableQueries
from iotdb_cluster.coordinator.table_queries.inserts import TableInserts
from iotdb_cluster.coordinator.table_queries.rounded_values import RoundingCheck
from iotdb_cluster.coordinator.table_statements import TableExecutors, TableStatements
from iotdb_cluster.coordinator.tables.attributes import AttributeWriter
from iotdb_cluster.coordinator.tables.catalog_statements import CatalogStatements
from iotdb_cluster.coordinator.tables.definitions import DefinitionStatements
from iotdb_cluster.coordinator.tables.dropped_columns import DroppedColumnPurger
from iotdb_cluster.coordinator.tables.screens import ScreenStatements
from iotdb_cluster.coordinator.tables.secrets import SecretStatements
from iotdb_cluster.coordinator.tables.statement_guard import StatementGuard
from iotdb_cluster.coordinator.tables.statement_handlers import StatementHandlers
from iotdb_cluster.coordinator.tables.writer import TableWriter
from iotdb_cluster.coordinator.tree_statements import TreeStatements
from iotdb_cluster.coordinator.undo.progress import UndoServices
from iotdb_cluster.coordinator.undo.purging import UndoPurger
from iotdb_cluster.coordinator.undo.runner import UndoRunner
from iotdb_cluster.coordinator.undo.statements import UndoStatements
from iotdb_cluster.coordinator.views.confusable_tags import ConfusableTags
from iotdb_cluster.coordinator.views.creation import RollupStatements
from iotdb_cluster.coordinator.views.history import HistoryStatements
from iotdb_cluster.coordinator.views.jobs import DerivedTableJobs
from iotdb_cluster.coordinator.views.saved_queries import SavedQueryStatements
from iotdb_cluster.coordinator.views.services import RefreshServices
from iotdb_cluster.coordinator.views.source_changes import SourceChangeGuard, view_field_types
from iotdb_cluster.coordinator.views.source_deletes import tree_delete_warning
from iotdb_cluster.coordinator.write.service import WriteService
from iotdb_cluster.coordinator.write.writer import BlockWriter
from iotdb_cluster.rpc.handler import Completion
from iotdb_cluster.runtime.world import Pool

if TYPE_CHECKING:
    from iotdb_cluster.coordinator.table_queries.postgres_writer import PostgresWriter

_POSTGRES_WRITER = "iotdb_cluster.coordinator.table_queries.postgres_writer"


class Coordinator:
    """The components that handle a node's client requests, wired together.

    `port` serves the clients, and `loops` are background tasks that run as long as the node does. `read_configuration`
    reads the property files, and `reconfigured` is called after settings have changed.
    """

    def __init__(
        self,
        node: NodeContext,
        maintenance: Maintenance,
        read_configuration: Callable[[], LoadedSettings],
        reconfigured: Callable[[], None],
    ) -> None:
        self._node = node
        self._free_bytes = maintenance.gossip.free_bytes
        catalog = SchemaCatalog(node)
        self._resends = ResendGuard(node, catalog)
        checkpointer = maintenance.checkpointer
        self.privileges = privileges = PrivilegeChecker(node.meta)
        creation = AutoCreation(node, catalog, privileges)
        self.writer = writer = BlockWriter(node, catalog, creation)
        self.create_driver = partial(StatementDriver, node, change_rows=writer.change_rows)
        writes = WriteService(node, privileges, creation, writer)
        services = ReadServices(
            node,
            catalog,
            lambda deadline: activity.queries(deadline),
            lambda deadline: activity.flush_tasks(deadline),
            maintenance.compaction.tasks,
            writes.write_query_result,
        )
        self.queries = queries = QueryExecutor(node.world, services)
        queries.protect_insert = self._resends.protect_insert
        node.query_budget.headroom = queries.memory_watch.headroom_bytes
        activity = ClusterActivity(node, queries.running, queries.kill, checkpointer.flush_tasks)

        def on_change() -> None:
            self.port.reconfigure()
            reconfigured()

        self.reloader = reloader = ConfigReloader(node, read_configuration, on_change)
        administration = Administration(node, queries, activity, reloader, checkpointer.snapshot_schema)
        self.changes = changes = SchemaChanges(node, catalog)

        self.audit = audit = AuditLog(node.settings)
        mqtt_clients = MqttClients(node)
        self._create_account_services(mqtt_clients, maintenance)

        executors = (ClusterMaintenance(node), privileges, self._accounts, administration)
        self.scheduler = scheduler = JobScheduler(node)
        continuous = ContinuousQueryRunner(
            node, scheduler, queries, lambda: maintenance.gossip.median_clock_ms(node.registered), self._next_query_id
        )
        source_guard = SourceChangeGuard(node, queries, self._next_query_id)
        delete_warning = partial(tree_delete_warning, node)
        statements = TreeStatements(
            node,
            writes,
            changes,
            queries,
            *executors,
            continuous,
            source_guard.before_tree_ttl,
            delete_warning,
            self._prepare_erasure,
            audit,
        )
        self._postgres_writer: PostgresWriter | None = None
        tables = self._table_executors(services, writes, statements, scheduler, source_guard)
        self._create_port(services, writes, statements, tables, mqtt_clients)
        ReceiptExpiry(node)
        serve_certificate_checks(node)
        self.loops = {SCHEDULER_TASK: scheduler.run, "login history": self._login_history.run, **mqtt_clients.loops}

    def _create_port(
        self,
        services: ReadServices,
        writes: WriteService,
        statements: TreeStatements,
        tables: TableExecutors,
        mqtt_clients: MqttClients,
    ) -> None:
        """Create the client port, and the listings of its sessions."""
        node = self._node
        self.backends = PostgresBackends(node)
        calls = CoordinatorHandler(
            node,
            self.writer,
            writes,
            MetadataFetcher(services),
            self.changes,
            self.queries,
            statements,
            TableStatements(node, tables, self._next_query_id),
            tables.influx,
            self._lines,
            self.mqtt,
            self.privileges,
            self.logins,
            self.sites,
            mqtt_clients,
        )
        self.port: ClientPort = ClientPort(node, calls, self.audit)
        self.listings = NodeListings(node, self.port.service.idle_times, self.backends.activities)

    def _create_account_services(self, mqtt_clients: MqttClients, maintenance: Maintenance) -> None:
        """Create the components that check logins and change accounts."""
        node = self._node
        self._login_history = history = LoginHistory(node)
        self.logins: Logins = Logins(node, self.audit, mqtt_clients.forget_user, history)
        self._accounts: AccountStatements = AccountStatements(node, self.logins.hashing, self._kept_warning)
        self._secrets = SecretStatements(node, self._accounts, history, maintenance.links)

    def _table_executors(
        self,
        services: ReadServices,
        writes: WriteService,
        statements: TreeStatements,
        scheduler: JobScheduler,
        guard: SourceChangeGuard,
    ) -> TableExecutors:
        """Create the components of the table model."""
        node = self._node
        attributes = AttributeWriter(services.catalog, self.changes)
        self.table_queries = queries = TableQueries(services, self.queries)
        dropped_columns = DroppedColumnPurger(node, services.catalog, self.changes, attributes)
        refreshing = RefreshServices(
            node, scheduler, self.queries, queries, services.catalog, self.changes, writes, self._next_query_id
        )
        histories = HistoryWriter(refreshing, attributes)
        self._table_writer = writer = TableWriter(services, self.privileges, writes, attributes, histories)
        self.bulk_writer = BulkWriter(node, writer, writes, services.catalog, attributes)
        self.derived_jobs = DerivedTableJobs(refreshing)
        self.alerts = AlertComponents(refreshing, self.derived_jobs, self._free_bytes)
        saved_queries = SavedQueryStatements(node, queries)
        devices = DeviceStatements(services, self.changes, queries, self.privileges, self._resends, histories)
        definitions = DefinitionStatements(
            services,
            writer.widenings,
            dropped_columns,
            guard.before_table_change,
            partial(view_field_types, node, queries),
            RoundingCheck(node, queries).warning,
            saved_queries.review_readers,
            statements.update,
            devices.count_rows,
            ConfusableTags(node, queries).check,
        )
        self.link_services = linking = LinkServices(refreshing, writer, attributes, definitions, histories)
        self.link_jobs, self.sites = LinkJobs(linking), SiteReceiver(linking)
        undoing = self._undo_services(attributes, devices, refreshing, histories)
        self._undo_purger = UndoPurger(node, dropped_columns)
        self._lines = LineWriter(node, self.privileges, writer, writes, FieldWidener(refreshing, definitions))
        self.mqtt = MqttComponents(
            refreshing, self.privileges, writer, self._lines, devices, lambda: self.port.service.published
        )
        handlers = StatementHandlers(
            [
                CatalogStatements(node, statements.update),
                definitions,
                devices,
                RollupStatements(refreshing, saved_queries),
                saved_queries,
                HistoryStatements(refreshing),
                self.alerts.statements,
                self.alerts.receiver_statements,
                self.mqtt.rule_statements,
                self.mqtt.kept_statements,
                LinkStatements(node, self.queries),
                self._secrets,
                ScreenStatements(node),
                UndoStatements(undoing, self.queries, self._undo_purger, saved_queries.review_readers),
            ]
        )
        return TableExecutors(
            tree=statements,
            queries=queries,
            inserts=TableInserts(node, writer, queries, self.bulk_writer, self._resends.protect_insert),
            writer=writer,
            batches=devices.batches,
            influx=InfluxStatements(node, self.privileges, self.audit, self._lines.widener),
            guard=StatementGuard(node, self.privileges, self.audit, handlers),
        )

    def _undo_services(
        self,
        attributes: AttributeWriter,
        devices: DeviceStatements,
        refreshing: RefreshServices,
        histories: HistoryWriter,
    ) -> UndoServices:
        """Create the services of UNDO, and schedule its runner."""
        self.undo_services = UndoServices(
            self._node, refreshing.catalog, self.changes, self.writer, attributes, devices.queue, refreshing, histories
        )
        UndoRunner(self.undo_services, refreshing.scheduler)
        return self.undo_services

    async def postgres_writer(self) -> PostgresWriter:
        """Return the writer of the PostgreSQL port. The first call imports it on a worker."""
        if self._postgres_writer is None:
            await self.table_queries.load()
            module = await self._node.world.workers.run(importlib.import_module, _POSTGRES_WRITER, pool=Pool.ENGINE)
            writer: PostgresWriter = module.PostgresWriter(self._node, self._table_writer)
            self._postgres_writer = writer
        return self._postgres_writer

    async def _kept_warning(self, user: str, account: str) -> WarningText:
        return await self.mqtt.keeper.dropped_account_warning(user, account)

    async def _prepare_erasure(self, deadline: Deadline) -> Completion | None:
        return await self._undo_purger.prepare_erasure(deadline)

    def _next_query_id(self) -> int:
        return self.port.service.next_query_id()
