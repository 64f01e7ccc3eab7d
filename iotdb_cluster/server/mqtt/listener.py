"""The MQTT port: a listener with its own thread and event loop. The protocol is in `iotdb_cluster.server.mqtt`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from iotdb_cluster.cluster.config import Settings
from iotdb_cluster.common.budget_accounts import BudgetAccount
from iotdb_cluster.runtime.tls import Tls
from iotdb_cluster.runtime.world import ListeningServer, Network
from iotdb_cluster.server.mqtt.cluster_records import ClusterRecords
from iotdb_cluster.server.mqtt.connection import MqttConnection
from iotdb_cluster.server.mqtt.ingest import Ingest, MqttNode
from iotdb_cluster.server.mqtt.server import MqttServer
from iotdb_cluster.server.open_files import DescriptorBudget
from iotdb_cluster.server.port_threads import PortThread


class MqttPort(PortThread):
    """The thread that serves the MQTT port."""

    def __init__(
        self,
        network: Network,
        settings: Settings,
        memory: BudgetAccount,
        node: MqttNode,
        descriptors: DescriptorBudget,
        tls: Tls | None,
    ) -> None:
        super().__init__("mqtt")
        self._network = network
        self._address = settings.mqtt_listen_host, settings.mqtt_port
        self._tls = tls
        self._listener: ListeningServer | None = None
        self._node = node
        self._server = MqttServer[MqttConnection](
            Ingest(node, self.node_loop.run),
            ClusterRecords(node, self.node_loop),
            settings.mqtt_message_bytes_max,
            settings.mqtt_connections_max,
            memory,
            settings.client_buffer_bytes,
            descriptors.allowance,
        )
        descriptors.register(self._server.limit.__len__)

    async def serve(self, on_listening: Callable[[], None], stop: asyncio.Event) -> None:
        self._listener = await self._network.listen(*self._address, lambda: MqttConnection(self._server), self._tls)
        on_listening()
        await stop.wait()
        await self._close_listener()
        tasks = list(self._server.tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _close_listener(self) -> None:
        listener, self._listener = self._listener, None
        if listener is not None:
            await listener.close()

    async def _end_connections(self) -> None:
        await self._close_listener()
        await self._server.drain()

    async def drain(self) -> None:
        """Stop listening and store the messages that have arrived. Call this on the node's loop while it serves."""
        if (clients := self._node.clients) is not None:
            await clients.handler.mqtt_clients.prepare_stop(self.run_on_port(self._end_connections()))


def start_mqtt(
    network: Network,
    settings: Settings,
    memory: BudgetAccount,
    node: MqttNode,
    descriptors: DescriptorBudget,
    tls: Tls | None = None,
) -> MqttPort:
    """Start the MQTT port from the node's loop. Raises OSError if the address is in use."""
    port = MqttPort(network, settings, memory, node, descriptors, tls)
    port.start()
    return port
