"""Assembles the operator commands that a node serves on its nodetool port."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from iotdb_cluster.backup import BackupCommands
from iotdb_cluster.cluster.maintenance import Maintenance
from iotdb_cluster.cluster.membership import Membership
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.slot_moves import SlotMoveServices
from iotdb_cluster.cluster.transport import NodePeers
from iotdb_cluster.coordinator import Coordinator
from iotdb_cluster.operations.admin_port import AdminPort
from iotdb_cluster.operations.certificates import CertificateWarnings
from iotdb_cluster.operations.checkup import Checkup
from iotdb_cluster.operations.load import LoadReporter
from iotdb_cluster.operations.metrics import MetricsCollector
from iotdb_cluster.operations.overview import Overview
from iotdb_cluster.operations.pending_expiry import PendingExpiry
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
        facts: Mapping[str, Any],
        serving: Callable[[], bool],
        port: AdminPort,
        peers: NodePeers,
        usage: Callable[[], Mapping[str, float]],
        machine: Callable[[], Mapping[str, float]],
    ) -> None:
        backup_commands = BackupCommands(node, maintenance, slot_moves, coordinator.audit)
        self.exposure = SecurityWarnings(node)
        pending_expiry = PendingExpiry(node)

        async def warnings() -> list[str]:
            return [
                *await self.exposure.warnings(),
                *backup_commands.warnings(),
                *pending_expiry.warnings(),
                *coordinator.rollup_jobs.warnings(),
            ]

        certificates = CertificateWarnings(node)
        sickness = SicknessReport(node, maintenance.health)

        async def status_warnings() -> list[str]:
            return [
                *sickness.warnings(),
                *await warnings(),
                *await certificates.of_cluster(node.patient_deadline(PROBE_MS)),
            ]

        async def checkup_warnings() -> list[str]:
            return [*await warnings(), *certificates.of_node()]

        commands = StatusCommands(
            node,
            serving,
            facts,
            maintenance.sender.progress,
            membership.reconfiguration.wait_reason,
            status_warnings,
            coordinator.audit,
        )
        self.metrics = MetricsCollector(node, maintenance, coordinator, peers, facts)
        load = LoadReporter(node, coordinator, usage)
        checkup = Checkup(
            node,
            peers,
            str(facts.get("version", "")),
            machine,
            checkup_warnings,
            membership.commands["placement"],
            sickness,
            coordinator.port.service.published,
            maintenance,
        )
        commands.extend({**membership.commands, **backup_commands.commands, **load.commands, **checkup.commands})
        commands.extend(pending_expiry.commands)
        port.handler = commands.handle
        self.overview = Overview(node, coordinator, commands.handle)
