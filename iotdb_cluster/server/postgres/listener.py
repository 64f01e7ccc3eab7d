"""Opens and closes the PostgreSQL port. Like the Thrift service, it runs on the node's event loop."""

from __future__ import annotations

from iotdb_cluster.node import ClusterNode
from iotdb_cluster.runtime.tasks import completes_within
from iotdb_cluster.runtime.world import ListeningServer, Network
from iotdb_cluster.server.open_files import DescriptorBudget
from iotdb_cluster.server.port_threads import STOP_S_MAX
from iotdb_cluster.server.postgres.channel import ClientChannel
from iotdb_cluster.server.postgres.connection import PostgresConnection, PostgresServer


class PostgresPort:
    """The listener of the PostgreSQL port, and its connections."""

    def __init__(self, node: ClusterNode, descriptors: DescriptorBudget) -> None:
        self._server = PostgresServer(node, descriptors.allowance)
        self._connections: set[PostgresConnection] = set()
        self._listener: ListeningServer | None = None
        descriptors.register(self._server.limit.__len__)

    async def open(self, network: Network, host: str, port: int) -> None:
        """Start listening. Raises OSError if the address is in use."""
        self._listener = await network.listen(host, port, lambda: ClientChannel(self._server.buffers, self._accept))

    def _accept(self, channel: ClientChannel) -> None:
        connection = PostgresConnection(self._server, channel)
        self._connections.add(connection)
        self._server.tasks.start(connection.serve()).add_done_callback(lambda _: self._connections.remove(connection))

    async def close(self) -> None:
        """Stop listening, and end all sessions with an error that makes clients reconnect. It may be repeated."""
        listener, self._listener = self._listener, None
        if listener is not None:
            await listener.close()
        for connection in self._connections:
            connection.end("because the node is stopping")
        await completes_within(self._server.tasks.wait(), 1000 * STOP_S_MAX)
        await self._server.tasks.close()
