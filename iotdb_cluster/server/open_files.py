"""Raises the open file limit, and keeps connections from using the descriptors that storage needs."""

from __future__ import annotations

import logging
import math
import resource
import sys
from collections.abc import Callable

from iotdb_cluster.cluster.config import Settings
from iotdb_cluster.operations.findings import OPEN_FILES_RECOMMENDED

logger = logging.getLogger(__name__)

# Lower than CLIENT_DESCRIPTORS_PART, so that an administrator can still connect by Thrift.
CONNECTIONS_FRACTION = 5 / 8
GUARANTEED_FRACTION = 1 / 64  # for each port, however many connections the others have


def _file_limits() -> tuple[int, int]:
    soft, hard = (
        sys.maxsize if limit == resource.RLIM_INFINITY else limit
        for limit in resource.getrlimit(resource.RLIMIT_NOFILE)
    )
    return soft, hard


def raise_file_limit(settings: Settings) -> None:
    """Raise the soft limit to what the configured connections need. Log a warning if that is not permitted."""
    connections = settings.web_connections_max * (1 + settings.influx_enabled)
    connections += settings.mqtt_connections_max * settings.mqtt_enabled
    connections += settings.postgres_connections_max * settings.postgres_enabled
    wanted = max(OPEN_FILES_RECOMMENDED, math.ceil(connections / CONNECTIONS_FRACTION))
    soft, hard = _file_limits()
    if soft < min(wanted, hard):
        try:
            resource.setrlimit(
                resource.RLIMIT_NOFILE, (min(wanted, hard), resource.getrlimit(resource.RLIMIT_NOFILE)[1])
            )
            soft = min(wanted, hard)
        except (ValueError, OSError) as error:
            logger.warning("the open file limit could not be raised: %s", error)
    if soft < wanted:
        logger.warning(
            "the open file limit is %d, which allows %d HTTP and MQTT connections in total; %d is recommended "
            "(ulimit -n, or LimitNOFILE= in the service unit)",
            *(soft, soft * CONNECTIONS_FRACTION, wanted),
        )


class DescriptorBudget:
    """The file descriptors that the ports of a process share. Any thread may use it."""

    def __init__(self) -> None:
        files, _ = _file_limits()
        self._total = int(files * CONNECTIONS_FRACTION)
        self._guaranteed = math.ceil(files * GUARANTEED_FRACTION)
        self._counters: list[Callable[[], int]] = []

    def register(self, count_connections: Callable[[], int]) -> None:
        """Count a port's connections against the budget."""
        self._counters.append(count_connections)

    def allowance(self, own_connections: int) -> int:
        """Return how many connections a registered port may have now."""
        others = sum([count() for count in self._counters]) - own_connections
        return max(self._total - others, self._guaranteed)
