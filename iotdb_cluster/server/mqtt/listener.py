"""The MQTT port: a listener with its own thread and event loop. The protocol is in `iotdb_cluster.server.mqtt`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from iotdb_cluster.cluster.config import Settings
from iotdb_cluster.common.budget_accounts import BudgetAccount
from iotdb_cluster.runtime.tls import Tls
from iotdb_cluster.runtime.world import Network
from iotdb_cluster.server.mqtt.connection import MqttConnection, MqttServer
from iotdb_cluster.server.mqtt.ingest import Ingest, MqttNode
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
        self._server = MqttServer(
            Ingest(node, self.node_loop.run),
            settings.mqtt_message_bytes_max,
            settings.mqtt_connections_max,
            memory,
            settings.client_buffer_bytes,
            descriptors.allowance,
        )
        descriptors.register(self._server.limit.__len__)

    async def serve(self, on_listening: Callable[[], None], stop: asyncio.Event) -> None:
        listener = await self._network.listen(*self._address, lambda: MqttConnection(self._server), self._tls)
        on_listening()
        await stop.wait()
        await listener.close()
        tasks = list(self._server.tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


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
