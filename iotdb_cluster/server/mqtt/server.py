"""The state that the connections of one MQTT port share."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from typing import Protocol

from iotdb_cluster.common.budget_accounts import BudgetAccount
from iotdb_cluster.rpc.port_limits import FILE_LIMIT, RESERVED_CONNECTIONS, SMALL_REQUEST_BYTES, LimitLog, SessionLimit
from iotdb_cluster.rpc.transfer_buffers import TransferBuffers
from iotdb_cluster.runtime.fair_pool import FairPool
from iotdb_cluster.server.mqtt.cluster_records import ClusterRecords
from iotdb_cluster.server.mqtt.ingest import Ingest
from iotdb_cluster.server.mqtt.pacing import Ticks
from iotdb_cluster.server.mqtt.sessions import MqttSessions

CONNECTIONS_PER_LOGIN = 10  # a full port admits a tenth more, for devices that replace their connections
# Connections of one client that write at a time; all clients together may have a quarter more.
SMALL_WRITES_MAX, OTHER_WRITES_MAX = 1_024, 64
DRAIN_S_MAX = 20  # for the messages that have arrived when the node stops; a supervisor waits a little longer
DRAIN_STALL_S_MAX = 3  # without a finished write, as when the other nodes have stopped
_KEY = "mqtt_max_connections"


class Connection(Protocol):
    """A connection as its port sees it."""

    def evict(self) -> None: ...

    def finish(self) -> None:
        """End the connection after the messages that the client has already sent."""
        ...


class MqttServer[C: Connection]:
    """The state that the connections of one port share.

    `allowance` is given the number of open connections, and returns how many the open file limit allows.
    """

    def __init__(
        self,
        ingest: Ingest,
        records: ClusterRecords,
        message_bytes_max: int,
        connections_max: int,
        memory: BudgetAccount,
        buffer_bytes: int,
        allowance: Callable[[int], int],
    ) -> None:
        self.ingest = ingest
        self.records = records
        self.message_bytes_max = message_bytes_max
        self._configured_max = self.connections_max = connections_max
        self._allowance = allowance
        self.sessions = MqttSessions[C]()
        self.ticks = Ticks(ingest.clock)
        self.tasks: dict[asyncio.Task[None], C] = {}
        self.batches_written = 0
        self.log = log = LimitLog("MQTT")
        self.limit = SessionLimit(log, _KEY, math.inf)  # devices may be silent for any time
        self.buffers = TransferBuffers(
            log, memory.add_port("mqtt", 2 * buffer_bytes), buffer_bytes, SMALL_REQUEST_BYTES
        )
        self.backlog_bytes = 0  # received by connections that are logging in or writing
        self.backlog = memory.add_port("mqtt_backlog", 2 * buffer_bytes)
        self.backlog.measure = lambda: self.backlog_bytes
        self.small_writes = FairPool(SMALL_WRITES_MAX * 5 // 4, SMALL_WRITES_MAX)
        self.other_writes = FairPool(OTHER_WRITES_MAX * 5 // 4, OTHER_WRITES_MAX)

    def connect(self, connection: C, host: str) -> bool:
        """Return whether a new connection may try to log in."""
        self.connections_max = min(self._configured_max, self._allowance(len(self.limit)))
        self.limit.key = _KEY if self.connections_max == self._configured_max else FILE_LIMIT
        reserve = max(RESERVED_CONNECTIONS, self.connections_max // CONNECTIONS_PER_LOGIN)
        return self.limit.connect(connection, host, self.connections_max + reserve)

    async def drain(self) -> None:
        """End all connections, and wait for a limited time until their messages are stored."""
        for connection in list(self.tasks.values()):
            connection.finish()
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + DRAIN_S_MAX
        while self.tasks and (left_s := deadline_s - loop.time()) > 0:
            written = self.batches_written
            await asyncio.wait(self.tasks, timeout=min(left_s, DRAIN_STALL_S_MAX))
            if self.batches_written == written:
                return
