"""Serves the requests of one statement on the distributed path.

Databases, TTLs and slot owners are determined when the statement begins, with one barrier on the meta group. The
series and shards of a database are determined by the first read of its schema.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from iotdb_cluster.auth import AuthState
from iotdb_cluster.cluster.replicas import ConfirmedReads, NodeContext
from iotdb_cluster.cluster.transport import DERIVED_TABLE_STATUS, Deadline, messages
from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.errors import CallerError, InvariantViolation
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.coordinator.access.loads import RecordedLoad
from iotdb_cluster.coordinator.read import point_routing, schema_routing
from iotdb_cluster.coordinator.read.announced_addresses import client_address
from iotdb_cluster.coordinator.read.group_reader import MID_TIMEOUT_MS, GroupReader
from iotdb_cluster.coordinator.read.node_listings import collect_listing
from iotdb_cluster.coordinator.read.read_indexes import ReadIndexes
from iotdb_cluster.coordinator.read.remote_transport import RemoteTransport
from iotdb_cluster.coordinator.read.routing import RoutingContext
from iotdb_cluster.coordinator.read.statement_statistics import list_statements
from iotdb_cluster.coordinator.read.table_listings import TableListings, list_live_devices, list_table_devices
from iotdb_cluster.coordinator.schema.catalog import SchemaCatalog
from iotdb_cluster.meta import META_GROUP
from iotdb_cluster.query import requests
from iotdb_cluster.query.requests import (
    ClusterInfo,
    DescribeCluster,
    FlushTasks,
    FlushTasksInfo,
    GroupInfo,
    ListConnections,
    ListDerivedTables,
    ListLiveDevices,
    ListPartitionSizes,
    ListQueries,
    ListStatements,
    ListTableDevices,
    MemberInfo,
    MergeInfo,
    MergeTasks,
    Request,
    RunningQuery,
    Steps,
    Write,
)
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.sql.times import too_deep

TABLE_LISTINGS_BYTES_MAX = 64 * MIB  # enough to cache about 300,000 devices of tables
TABLE_LISTINGS_MAX = 4_096
LIVENESS_TIMEOUT_MS = 1_000  # a node that does not respond within this time is shown as unknown
# The requests that are divided among databases and shards.
_ROUTED: dict[type, Callable[[RoutingContext, Any], Awaitable[Any]]] = {
    requests.ReadPages: point_routing.read_pages,
    requests.OpenScan: point_routing.open_scan,
    requests.RunFragment: point_routing.run_fragment,
    requests.Aggregate: point_routing.aggregate,
    requests.Latest: point_routing.latest,
    requests.Pull: point_routing.pull,
    requests.CloseScan: point_routing.close_scan,
    requests.FindPartitions: point_routing.find_partitions,
    requests.ReadCounters: point_routing.read_counters,
    requests.MatchSeries: schema_routing.match_series,
    requests.MatchSets: schema_routing.match_sets,
    requests.DescribeSeries: schema_routing.describe_series,
    requests.CountSeries: schema_routing.count_series,
    requests.MatchDevices: schema_routing.match_devices,
    requests.CountDevices: schema_routing.count_devices,
    requests.MatchChildren: schema_routing.match_children,
    requests.CountNodes: schema_routing.count_nodes,
    requests.ListDatabases: schema_routing.list_databases,
    requests.ListTtls: schema_routing.list_ttls,
    requests.IsTag: schema_routing.is_tag,
}


@dataclass(frozen=True, slots=True)
class ReadServices:
    """The services of a node that the reads of a statement use."""

    node: NodeContext
    catalog: SchemaCatalog
    running: Callable[[Deadline], Awaitable[list[RunningQuery]]]  # lists the queries of all nodes
    flushing: Callable[[Deadline], Awaitable[FlushTasksInfo]]  # counts the flushes of all nodes
    merging: Callable[[], list[MergeInfo]]  # lists the compactions of this node
    write: Callable[[Write, Deadline, RecordedLoad | None], Awaitable[None]]
    table_listings: TableListings = field(
        default_factory=lambda: Cache(
            "table_devices", entries_max=TABLE_LISTINGS_MAX, bytes_max=TABLE_LISTINGS_BYTES_MAX, grows=True
        )
    )


class StatementReads:
    """Serves the read requests of one statement on the distributed path. Always call `close`."""

    def __init__(
        self,
        services: ReadServices,
        deadline: Deadline,
        now_ms: int,
        client: str = "",
        reader: str = "",
        indexes: ReadIndexes | None = None,
    ) -> None:
        """Prepare the reads of a statement. If `reader` names a user, glob matches omit what that user may not read.

        Without `indexes`, each request sees the writes that were acknowledged before that request.
        """
        self._indexes = indexes
        self._services = services
        self.node = services.node
        self.load: RecordedLoad | None = None  # the writes of a SELECT INTO belong to it
        self._group_reader = GroupReader(services.node, deadline, client, indexes)
        self.inline_steps = self._group_reader.inline_steps
        self.transport = RemoteTransport(services.node, services.catalog, self._group_reader)
        self.routing = RoutingContext(services.node, services.catalog, self.transport, now_ms, reader)

    def require_latest(self) -> None:
        """Read at strong consistency, whatever the configured level is, because a change depends on the result."""
        self._group_reader.consistency = "strong"

    def require_confirmed(self) -> None:
        """Compare the replicas of each shard before it is read, because the result will overwrite or delete rows."""
        self._group_reader.confirmed_reads = ConfirmedReads(self.node)

    @property
    def auth(self) -> AuthState:
        """The users and privileges in this node's replica of the meta state."""
        return self.node.meta.state.auth

    async def begin(self) -> None:
        """Bring this node's replica of meta up to date, as far as the consistency level demands."""
        consistency = self._group_reader.consistency
        if self._indexes is not None:
            configured = self.node.settings.consistency
            if configured == "strong" or (configured == "mid" and self.inline_steps.left):
                self._indexes.request_all()
            if self._indexes.is_current(META_GROUP):
                return
        if consistency != "weak":
            try:
                limit = self.node.settings.read_timeout_ms if consistency == "strong" else MID_TIMEOUT_MS
                await self.node.meta.barrier(self._group_reader.deadline.within(limit))
            except CallerError:
                if consistency == "strong":
                    raise

    def reset_deadline(self, limit_ms: float) -> None:
        """Set a new deadline: each fetch has its own timeout."""
        self._group_reader.deadline = self.node.deadline(limit_ms, self._group_reader.deadline.waits)

    async def execute(self, request: Request) -> Any:
        """Return the result of a request. If slots have moved, it is sent again. Raises CallerError."""
        handler = _ROUTED.get(type(request))
        attempt = partial(self._serve, request) if handler is None else partial(handler, self.routing, request)
        return await self._services.catalog.retry_on_move(attempt, self._group_reader.deadline)

    async def close(self) -> None:
        """Close the cursors that are still open."""
        await self.transport.close()

    async def _serve(self, request: Request) -> Any:
        """Serve a request that needs the node's services."""
        services, deadline = self._services, self._group_reader.deadline
        match request:
            case ListTableDevices():
                return await list_table_devices(self.routing, services.table_listings, request)
            case ListLiveDevices():
                directory = self.transport.directory(request.database_id)
                route = directory.between(request.low, request.high, self.node.partition_interval).all()
                targets = self.transport.targets(request.database_id, route)
                return await list_live_devices(self.node, self._group_reader, targets, request)
            case Write():
                return await services.write(request, deadline, self.load)
            case FlushTasks():
                return await services.flushing(deadline)
            case MergeTasks():
                return services.merging()
            case ListQueries():
                return await services.running(deadline)
            case ListStatements():
                return await list_statements(self.node, deadline)
            case ListConnections():
                users = messages.ConnectionsRequest(request.user)
                return await collect_listing(self.node, messages.CONNECTIONS, users, deadline)
            case ListPartitionSizes():
                databases = messages.PartitionSizesRequest(request.database_ids)
                return await collect_listing(self.node, messages.PARTITION_SIZES, databases, deadline)
            case ListDerivedTables():
                return await self.node.send_to_leader(META_GROUP, DERIVED_TABLE_STATUS, None, deadline)
            case DescribeCluster():
                return await _describe_cluster(self.node)
        raise InvariantViolation(f"there is no handler for {type(request).__name__}")


async def _describe_cluster(node: NodeContext) -> ClusterInfo:
    state = node.meta.state
    alive = await node.calls.collect_responses(
        node.registered, messages.ACTIVITY, None, node.patient_deadline(LIVENESS_TIMEOUT_MS)
    )
    leader = node.leaders.guess(0)
    slots = Counter(state.table.counts())
    members = [
        MemberInfo(
            record.id,
            record.address.host,
            record.address.meta_port,
            record.address.data_port,
            *client_address(node.settings, record.address),
            record.id in alive,
            record.id == leader,
        )
        for record in state.nodes
    ]
    groups = [
        GroupInfo(record.id, record.nodes, node.leaders.guess(record.id), slots[record.id]) for record in state.groups
    ]
    return ClusterInfo(
        node.settings.cluster_name,
        state.replication,
        state.partition_interval,
        node.settings.consistency,
        tuple(members),
        tuple(groups),
    )


def advance[T](steps: Steps[T], result: Any) -> tuple[bool, Any]:
    """Send a result into a generator. Return (True, its return value) or (False, its next request)."""
    try:
        return False, steps.send(result)
    except StopIteration as stop:
        return True, stop.value
    except RecursionError:
        raise too_deep() from None


async def read_schema[T](
    services: ReadServices, session: Session, timeout_ms: int, steps: Steps[T], *, latest: bool = False
) -> T:
    """Run a computation that requests only the schema, as the session's user. A timeout of 0 means the default."""
    node = services.node
    deadline = node.deadline(timeout_ms or node.settings.query_timeout_ms)
    reads = StatementReads(services, deadline, node.world.clock.wall_ms(), session.client, session.user)
    if latest:
        reads.require_latest()
    ended, value = await node.world.workers.run(advance, steps, None, pool=Pool.SHORT)
    while not ended:
        ended, value = await node.world.workers.run(advance, steps, await reads.execute(value), pool=Pool.LONG)
    result: T = value
    return result
