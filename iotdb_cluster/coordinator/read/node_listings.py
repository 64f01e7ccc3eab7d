"""Collects the client connections and the sizes of the stored partitions from all nodes, for information_schema."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from itertools import chain, repeat
from typing import NamedTuple

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline, PeerMethod, messages
from iotdb_cluster.cluster.transport.messages import ClientConnection, PartitionSize
from iotdb_cluster.common.postgres.queries import BackendActivity
from iotdb_cluster.common.shard_keys import key_partition
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.runtime.world import Pool

COLLECT_TIMEOUT_MS = 5_000  # a node that does not respond within this time is left out


class OpenSession(NamedTuple):
    """A session as information_schema and the console list it."""

    interface: str
    opened_ms: int
    connection: ClientConnection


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
        node.calls.serve(messages.TABLET_SENDERS, self._serve_tablet_senders)
        node.calls.serve(messages.PARTITION_SIZES, self._serve_sizes)

    def sessions(self) -> list[OpenSession]:
        """Return the sessions of this node's client port and PostgreSQL port."""
        now_ms = self._node.world.clock.wall_ms()
        sessions = []
        for session, idle_s in self._sessions():
            connection = ClientConnection(str(session.id), session.user, session.client, now_ms - round(1000 * idle_s))
            sessions.append(OpenSession("Session API", session.opened_ms, connection))
        for backend in self._backends():
            active_ms = backend.state_change_ms or backend.login_ms
            connection = ClientConnection(f"pg{backend.pid}", backend.user, backend.address, active_ms)
            sessions.append(OpenSession("PostgreSQL", backend.login_ms, connection))
        return sessions

    async def _serve_connections(self, request: messages.ConnectionsRequest, _: Deadline) -> list[ClientConnection]:
        return [session.connection for session in self.sessions() if request.user in (None, session.connection.user)]

    async def _serve_tablet_senders(self, table_id: int, _: Deadline) -> list[int]:
        return [session.id for session, _ in self._sessions() if table_id in session.tablet_tables]

    async def _serve_sizes(self, request: messages.PartitionSizesRequest, _: Deadline) -> list[PartitionSize]:
        stores = {group: machine.data.store for group, machine in self._node.machines.items()}

        def measure() -> list[PartitionSize]:
            wanted = set(request.database_ids)
            sizes = Counter[tuple[int, int, int]]()
            for group, store in stores.items():
                for shard, size, _ in store.file_extents(wanted):
                    sizes[shard.database_id, group, key_partition(shard.shard_key)] += size
            return [PartitionSize(*key, size) for key, size in sizes.items()]

        return await self._node.world.workers.run(measure, pool=Pool.SHORT)


async def collect_listing[RequestT, T](
    node: NodeContext, method: PeerMethod[RequestT, list[T]], request: RequestT, deadline: Deadline
) -> list[tuple[int, T]]:
    """Return the entries of each node that responds, with its id."""
    deadline = deadline.within(node.calls.patience_ms(COLLECT_TIMEOUT_MS))
    responses = await node.calls.collect_responses(node.registered, method, request, deadline)
    return list(chain.from_iterable(zip(repeat(node_id), responses[node_id]) for node_id in sorted(responses)))
