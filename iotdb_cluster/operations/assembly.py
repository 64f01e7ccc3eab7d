"""Assembles the operator commands that a node serves on its nodetool port."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from iotdb_cluster.backup.commands import BackupCommands
from iotdb_cluster.cluster.maintenance import Maintenance
from iotdb_cluster.cluster.membership import Membership
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.slot_moves import SlotMoveServices
from iotdb_cluster.cluster.transport import NodePeers
from iotdb_cluster.common.findings import Finding
from iotdb_cluster.common.nodetool import ProcessFacts
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.coordinator.assembly import Coordinator
from iotdb_cluster.operations.admin_port import AdminPort
from iotdb_cluster.operations.checkup import Checkup
from iotdb_cluster.operations.client_listing import ClientListing
from iotdb_cluster.operations.dispatch import Dispatcher
from iotdb_cluster.operations.future_devices import FutureDevices
from iotdb_cluster.operations.load import LoadReporter
from iotdb_cluster.operations.metrics import MetricsCollector
from iotdb_cluster.operations.pending_expiry import PendingExpiry
from iotdb_cluster.operations.readiness import Readiness
from iotdb_cluster.operations.security_warnings import SecurityWarnings
from iotdb_cluster.operations.sickness_report import SicknessReport
from iotdb_cluster.operations.status import PROBE_MS, StatusCommands


class Operations:
    """A node's operator commands and metrics. `facts`, `usage()` and `machine()` describe its process."""

    def __init__(
        self,
        node: NodeContext,
        maintenance: Maintenance,
        slot_moves: SlotMoveServices,
        coordinator: Coordinator,
        membership: Membership,
        facts: ProcessFacts,
        serving: Callable[[], bool],
        port: AdminPort,
        peers: NodePeers,
        usage: Callable[[], Mapping[str, float]],
        machine: Callable[[], Mapping[str, float]],
    ) -> None:
        backup_commands = BackupCommands(
            node, maintenance, slot_moves, coordinator.audit, coordinator.scheduler, coordinator.undo_services
        )
        self.exposure = SecurityWarnings(node)
        pending_expiry = PendingExpiry(node)

        async def warnings() -> list[Finding]:
            return [
                *await self.exposure.warnings(),
                *backup_commands.warnings(),
                *pending_expiry.warnings(),
                *coordinator.derived_jobs.warnings(),
                *(finding for report in coordinator.scheduler.reporters for finding in report()),
            ]

        sickness = SicknessReport(node, maintenance.health)

        async def status_warnings() -> list[WarningText]:
            return [
                *sickness.warnings(),
                *(WarningText(problem.sentence) for problem in await warnings()),
                *await self.exposure.cluster_certificate_warnings(node.patient_deadline(PROBE_MS)),
            ]

        async def checkup_warnings() -> list[Finding]:
            return [*await warnings(), *self.exposure.certificate_warnings()]

        version = facts.version or ""
        status = StatusCommands(
            node, maintenance.sender.progress, membership.reconfiguration.wait_reason, status_warnings
        )
        clients = ClientListing(node, coordinator)
        future_devices = FutureDevices(node)
        self.loops = {"search for future points": future_devices.run}
        self.readiness = Readiness(node, maintenance.links)
        self.metrics = MetricsCollector(
            node, maintenance, coordinator, peers, version, future_devices, self.readiness, backup_commands
        )
        load = LoadReporter(node, coordinator, usage)
        checkup = Checkup(
            node,
            peers,
            version,
            machine,
            checkup_warnings,
            membership.placement,
            sickness,
            coordinator.port.service.published,
            coordinator.mqtt.keeper.findings,
            coordinator.port.service.rejected_writes,
            maintenance,
            clients,
            future_devices,
            coordinator.alerts.messages.warnings,
        )
        services = (status, membership, backup_commands, load, checkup, pending_expiry, clients)
        commands = [command for service in services for command in service.commands]
        self.dispatcher = Dispatcher(node, peers, coordinator, port, serving, commands)
        coordinator.alerts.messages.problems.checkup = self.dispatcher.findings
