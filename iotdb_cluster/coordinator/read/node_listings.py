"""Collects the client connections and the sizes of the stored partitions from all nodes, for information_schema."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import TypeVar

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline, PeerMethod, RequestT, messages
from iotdb_cluster.cluster.transport.messages import ClientConnection, PartitionSize
from iotdb_cluster.common.postgres.queries import BackendActivity
from iotdb_cluster.common.shard_keys import key_partition
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.runtime.world import Pool

T = TypeVar("T")
COLLECT_TIMEOUT_MS = 5_000  # a node that does not respond within this time is left out


class NodeListings:
    """Serves this node's share of the listings. `sessions` lists those of the client port, with their idle seconds."""

    def __init__(
        self,
        node: NodeContext,
        sessions: Callable[[], Sequence[tuple[Session, float]]],
        backends: Callable[[], Sequence[BackendActivity]],
    ) -> None:
        self._node = node
        self._sessions = sessions
        self._backends = backends
        node.calls.serve(messages.CONNECTIONS, self._serve_connections)
        node.calls.serve(messages.PARTITION_SIZES, self._serve_sizes)

    async def _serve_connections(self, request: messages.ConnectionsRequest, _: Deadline) -> list[ClientConnection]:
        now_ms = self._node.world.clock.wall_ms()
        connections = [
            ClientConnection(str(session.id), session.user, session.client, now_ms - round(1000 * idle_s))
            for session, idle_s in self._sessions()
        ]
        connections += [
            ClientConnection(f"pg{each.pid}", each.user, each.address, each.state_change_ms or each.login_ms)
            for each in self._backends()
        ]
        return [connection for connection in connections if request.user in (None, connection.user)]

    async def _serve_sizes(self, request: messages.PartitionSizesRequest, _: Deadline) -> list[PartitionSize]:
        stores = {group: machine.data.store for group, machine in self._node.machines.items()}

        def measure() -> list[PartitionSize]:
            wanted = set(request.database_ids)
            sizes = Counter[tuple[int, int, int]]()
            for group, store in stores.items():
                for shard, file in store.all_files():
                    if shard.database_id in wanted:
                        sizes[shard.database_id, group, key_partition(shard.shard_key)] += file.bytes
            return [PartitionSize(*key, size) for key, size in sizes.items()]

        return await self._node.world.workers.run(measure, pool=Pool.SHORT)


async def collect_listing(
    node: NodeContext, method: PeerMethod[RequestT, list[T]], request: RequestT, deadline: Deadline
) -> list[tuple[int, T]]:
    """Return the entries of each node that responds, with its id."""
    deadline = deadline.within(node.calls.patience_ms(COLLECT_TIMEOUT_MS))
    responses = await node.calls.collect_responses(node.registered, method, request, deadline)
    return [(node_id, entry) for node_id in sorted(responses) for entry in responses[node_id]]
