"""Opens the client port once the cluster is bootstrapped, and waits until this node's groups can serve writes."""

from __future__ import annotations

import asyncio
import logging
from functools import partial

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.limits import QUERY_IDS_PER_NODE
from iotdb_cluster.coordinator.access.audit import AuditLog
from iotdb_cluster.coordinator.admin.activity import first_query_id
from iotdb_cluster.meta import ReplicaRole
from iotdb_cluster.rpc.client_records import ClientInterface
from iotdb_cluster.rpc.clients.service import ClientService
from iotdb_cluster.rpc.handler import ClientHandler

logger = logging.getLogger(__name__)

POLL_MS = 10
REPORT_MS = 3_000  # interval of the log lines that explain why the node is not serving yet


class ClientPort:
    """Owns the node's client service, whose session and query ids are also used by HTTP calls."""

    def __init__(self, node: NodeContext, handler: ClientHandler, audit: AuditLog) -> None:
        self._node = node
        self._reported_ms = node.world.clock.monotonic_ms()
        settings = node.settings
        self.service = ClientService(
            node.world,
            handler,
            partial(node.tasks.record_failure, "client requests"),
            settings.connections_max,
            settings.frame_bytes_max,
            first_query_id(node.id),
            audit.log_denial,
            settings.client_buffer_bytes,
            node.memory.buffers,
            # Random, so that an id from before a restart, as in KILL QUERY, does not name something of this process.
            id_offset=node.world.random.randrange(QUERY_IDS_PER_NODE // 2),
        )
        self.service.client_records.on_refusal = audit.log_refusal

    def reconfigure(self) -> None:
        """Apply the current connection, frame size and TLS settings to the client service."""
        limits, settings = self.service.limits, self._node.settings
        limits.connections_max, limits.frame_bytes_max = settings.connections_max, settings.frame_bytes_max
        limits.tls_only = settings.credentials.client_tls is not None and not settings.rpc_tls_optional

    async def open(self, start: int) -> None:
        """Open the client port, and wait until writes can be served and meta has recorded start number `start`."""
        node, settings = self._node, self._node.settings
        node.exit_stack.push_async_callback(self.service.close)
        while not node.meta.state.bootstrapped:
            await self._pause(start)
        self.reconfigure()
        tls = settings.credentials.client_tls
        if tls is not None:
            tls.on_failure = self._record_handshake_failure
        await self.service.start(settings.client_listen_host, settings.address.client_port, tls)
        while self._not_ready_reason(start):
            await self._pause(start)

    def _record_handshake_failure(self, port: int, address: str, message: str) -> None:
        settings = self._node.settings
        interfaces: dict[int, ClientInterface] = {
            settings.influx_port: "HTTP",
            settings.mqtt_port: "MQTT",
            settings.web_port: "HTTP",
            settings.address.client_port: "Session API",
        }
        if port in interfaces:
            self.service.client_records.add_refusal(interfaces[port], address, "tls_handshake", message)

    async def _pause(self, start: int) -> None:
        now = self._node.world.clock.monotonic_ms()
        if now - self._reported_ms > REPORT_MS:
            self._reported_ms = now
            logger.info("not serving yet: %s", self._not_ready_reason(start))
        await asyncio.sleep(POLL_MS / 1000)

    def _not_ready_reason(self, start: int) -> str:
        """Return the reason why this node cannot serve writes yet, or "" if it can."""
        node, state = self._node, self._node.meta.state
        if not state.bootstrapped:
            missing = ", ".join(
                address.name for node_id, address in sorted(node.addresses.items()) if node_id != node.id
            )
            return f"the meta group has no quorum yet (other seed nodes: {missing})"
        own_record = state.node(node.id)
        if own_record is None or own_record.start != start:
            return "this node has not registered its startup with the meta group yet"
        if not node.clock.confirmed.is_set():
            return "this node has not compared its clock with those of a majority yet"
        for record in state.groups:
            replica = record.replica_of(node.id)
            if replica is not None and replica.role is ReplicaRole.VOTER:
                group = node.driver.groups.get(record.id)
                if group is None or not group.leader_node:
                    return f"group {record.id} has no leader yet"
                if group.leads and node.machines[record.id].slots_synced[0] != group.raw.term:
                    return f"group {record.id} has not received its slots yet"
        return ""
