"""Creates the components of alerts."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from iotdb_cluster.coordinator.alerts.delivery import MessageJobs
from iotdb_cluster.coordinator.alerts.receiver_statements import ReceiverStatements
from iotdb_cluster.coordinator.alerts.services import AlertServices
from iotdb_cluster.coordinator.alerts.statements import AlertStatements
from iotdb_cluster.coordinator.alerts.uptime import UptimeWatch
from iotdb_cluster.coordinator.tables.view_binding import DerivedTableBinding
from iotdb_cluster.coordinator.views.jobs import DerivedTableJobs, Refresher
from iotdb_cluster.coordinator.views.services import RefreshServices


class AlertComponents:
    """The components of alerts. They are evaluated as `jobs` of views. `free_bytes(node)` is its free disk space."""

    def __init__(
        self, refreshing: RefreshServices, jobs: DerivedTableJobs, free_bytes: Callable[[int], int | None]
    ) -> None:
        self.services = AlertServices(
            refreshing,
            jobs,
            UptimeWatch(refreshing.node, refreshing.scheduler, free_bytes),
            refreshing.node.world.clock.wall_ms(),
        )
        jobs.create_alert_refresher = self._create_refresher
        self.messages = MessageJobs(self.services)
        self.statements = AlertStatements(self.services)
        self.receiver_statements = ReceiverStatements(refreshing.node)

    def _create_refresher(self, binding: DerivedTableBinding, counters: Counter[str]) -> Refresher:
        from iotdb_cluster.coordinator.alerts.refresher import AlertRefresher

        return AlertRefresher(self.services, binding, counters)
