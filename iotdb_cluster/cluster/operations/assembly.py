"""Assembles the operator commands that a node serves on its nodetool port."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from iotdb_cluster.cluster.coordinator import Coordinator
from iotdb_cluster.cluster.maintenance import Contents, Maintenance
from iotdb_cluster.cluster.membership import Membership
from iotdb_cluster.cluster.migration import Migration
from iotdb_cluster.cluster.operations.admin import AdminPort
from iotdb_cluster.cluster.operations.backup import Backup
from iotdb_cluster.cluster.operations.backup_commands import BackupCommands
from iotdb_cluster.cluster.operations.checkup import Checkup
from iotdb_cluster.cluster.operations.exposure import Exposure
from iotdb_cluster.cluster.operations.load import Load
from iotdb_cluster.cluster.operations.metrics import Metrics
from iotdb_cluster.cluster.operations.overview import Overview
from iotdb_cluster.cluster.operations.restore import Restore
from iotdb_cluster.cluster.operations.restore_metadata import INCOMPLETE
from iotdb_cluster.cluster.operations.status import StatusCommands
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import NodePeers


class Operations:
    """A node's operator commands and metrics. `facts`, `usage()` and `machine()` describe its process."""

    def __init__(
        self,
        node: NodeContext,
        maintenance: Maintenance,
        migration: Migration,
        coordinator: Coordinator,
        membership: Membership,
        facts: Mapping[str, Any],
        serving: Callable[[], bool],
        port: AdminPort,
        peers: NodePeers,
        usage: Callable[[], Mapping[str, float]],
        machine: Callable[[], Mapping[str, float]],
    ) -> None:
        take, contents = partial(maintenance.checkpointer.take, fresh=True), Contents(node)
        backup = Backup(node, take, migration.copies, migration.fetcher)
        archive = BackupCommands(
            node, backup, Restore(node, coordinator.changes, coordinator.writer, contents), contents
        )
        node.endings.push_async_callback(archive.close)
        self.exposure = Exposure(node)

        async def warnings() -> list[str]:
            return [*await self.exposure.warnings(), *([INCOMPLETE] if node.meta.state.restoring else [])]

        commands = StatusCommands(
            node,
            serving,
            facts,
            maintenance.sender.progress,
            membership.reconfiguration.waiting,
            warnings,
            coordinator.audit,
        )
        self.metrics = Metrics(node, maintenance, coordinator, peers, facts)
        load = Load(node, coordinator, usage)
        checkup = Checkup(
            node, peers, str(facts.get("version", "")), machine, warnings, membership.commands["placement"]
        )
        commands.extend({**membership.commands, **archive.commands, **load.commands, **checkup.commands})
        port.answer = commands.answer
        self.overview = Overview(node, coordinator, commands.answer)
