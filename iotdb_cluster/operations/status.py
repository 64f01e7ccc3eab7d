"""Serves the nodetool commands that report the status of the node and the cluster."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Awaitable, Callable, Iterable

from msgspec import UNSET, structs

from iotdb_cluster.cluster.maintenance import corrupt_replica_error
from iotdb_cluster.cluster.multiraft import RaftGroup
from iotdb_cluster.cluster.replicas import (
    NodeContext,
    SnapshotProgress,
    describe_shard,
    local_replica,
    read_pinned,
    wait_until_applied,
)
from iotdb_cluster.cluster.transport import READ_SCHEMA, Deadline, ReadSchema, messages
from iotdb_cluster.common import nodetool
from iotdb_cluster.common.errors import CallerError, CorruptData, OutcomeUnknown, Status
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.shard_keys import key_bucket, key_partition
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.coordinator.read.shard_routes import ShardDirectory
from iotdb_cluster.data.shards import ShardMap
from iotdb_cluster.meta import META_GROUP, DatabaseRecord, GroupRecord, MetaState, NodeState
from iotdb_cluster.partition.slots import partition_bounds
from iotdb_cluster.query.metadata.schema_reads import ListDevices
from iotdb_cluster.schema import NO_FILTER, PathPattern, parent_path
from iotdb_cluster.schema.globs import prefix_globs
from iotdb_cluster.tables.display import DisplayNames
from iotdb_cluster.tables.spellings import stored_full_name

PROBE_MS = 1_000  # a node that does not respond within this time is shown as off
DIGEST_MS = 600_000  # a digest reads all data of a group
DIGEST_ROUNDS = 20  # attempts to find all replicas of a group at one index
PARTITIONS_SHOWN_MAX = 10_000
_OFF = nodetool.ReplicaReport(-1, "off", 0, 0, 0, 0)  # shown for a node that does not respond
SCHEMA_TIMEOUT_MS = 3_000


def resolve_path(state: MetaState, name: str) -> tuple[DatabaseRecord | None, str]:
    """Return the database and the path that a tree path, `database.table` or `database.view` refers to."""
    if (database := state.database_of(name)) is not None:
        return database, name
    spellings = {stored_full_name(text, state.tables.all_tables()) for text in (name, name.replace('"', ""))}
    table = next((table for table in state.tables.all_tables() if table.full_name in spellings), None)
    if table is None or table.query is not None:
        return None, name
    if table.view is not None:
        return state.database_of(table.view.prefix), table.view.prefix
    return state.table_storage(table.storage_path), table.storage_path


async def shards_of(node: NodeContext, database: DatabaseRecord, path: str, partitions: range) -> list[tuple[int, int]]:
    """Return (key, slot) of the shards in these partitions. For a single device or series, return only its shards.

    A partition without data is shown with its bucket 0. Raises CallerError if the schema's group does not respond.
    """
    state = node.meta.state
    directory = ShardDirectory(database, state.slot_map, partitions, None)
    if state.slot_map.is_pinned(database.path):
        return directory.all().shards
    devices: list[str] = []
    shards = None
    for glob in prefix_globs(PathPattern.parse(path)):
        matches, shards = await _devices(node, database, glob)
        devices += matches
    if shards is None:
        return directory.all().shards
    directory = directory._replace(shard_map=shards)
    if not devices:  # it may be a series
        parent = parent_path(path)
        matches, _ = await _devices(node, database, parent)
        devices = [device for device in matches if device == parent]
    if len(devices) == 1 and path != database.path:
        return directory.routes(lambda: devices)[0].shards
    return directory.all().shards


async def _devices(node: NodeContext, database: DatabaseRecord, glob: str) -> tuple[list[str], ShardMap | None]:
    """Return up to two devices that match a glob, and the shards of their database."""
    read = ListDevices(glob, NO_FILTER, 2)
    slot = node.meta.state.slot_map.schema_slot_of(database.path)
    owner, epoch = node.meta.state.owner_of_slot(slot)
    items = [(database.id, database.path, slot, epoch)]
    request = ReadSchema.of(owner.id, "strong", items, read)
    (response,) = await node.send_to_leader(owner.id, READ_SCHEMA, request, node.patient_deadline(SCHEMA_TIMEOUT_MS))
    return [path for path, _, _ in read.decode(response.value)], response.shards


class StatusCommands:
    """Serves the status commands and the calls between nodes that they need."""

    def __init__(
        self,
        node: NodeContext,
        transfers: Callable[[], list[SnapshotProgress]],
        wait_reason: Callable[[int], str],
        warnings: Callable[[], Awaitable[list[WarningText]]],
    ) -> None:
        """Register the status commands and their calls between nodes.

        `wait_reason(group)` returns what the reconfiguration of a group led by this node is waiting for. `warnings()`
        returns the warnings for this node's operator.
        """
        self._node = node
        self._transfers = transfers
        self._wait_reason = wait_reason
        self._warnings = warnings
        self.commands = [
            nodetool.GetRing.served_by(self._ring),
            nodetool.GetStatus.served_by(self._status),
            nodetool.GetHostedGroups.served_by(self._host),
            nodetool.GetHeader.served_by(self._header),
            nodetool.GetPartitions.served_by(self._partition),
            nodetool.GetGroups.served_by(self._groups),
            nodetool.CompareData.served_by(self._digest),
            nodetool.CompareMeta.served_by(self._meta_digest),
            nodetool.GetSnapshotTransfers.served_by(self._snapshots),
        ]
        node.calls.serve(messages.STATE, self._serve_state)
        node.calls.serve(messages.DIGEST, self._serve_digest)
        node.calls.serve(messages.SNAPSHOTS, self._serve_snapshots)

    def _address(self, node: int) -> str:
        record = self._node.meta.state.node(node)
        return f"node {node}" if record is None else record.address.text

    def _member_addresses(self, group: GroupRecord) -> list[str]:
        return [self._address(node) for node in group.nodes]

    # --- the commands -------------------------------------------------------------------------------------------------

    async def _ring(self, _: nodetool.GetRing) -> nodetool.Ring:
        members = self._node.meta.state.nodes
        return nodetool.Ring([nodetool.RingNode(node.id, node.address.text, str(node.state)) for node in members])

    async def _status(self, _: nodetool.GetStatus) -> nodetool.ClusterStatus:
        nodes = [node.id for node in self._node.meta.state.nodes]
        states, warnings = await asyncio.gather(self._states(nodes), self._warnings())
        rows = []
        for node in self._node.meta.state.nodes:
            shown = "on" if node.state is NodeState.NORMAL else str(node.state)
            rows.append(nodetool.NodeStatus(node.address.text, shown if node.id in states else "off"))
        return nodetool.ClusterStatus(rows, warnings)

    async def _host(self, request: nodetool.GetHostedGroups) -> nodetool.HostedGroups:
        state = self._node.meta.state
        counts = state.table.counts()
        shown = [group for group in state.groups if request.all or group.replica_of(self._node.id) is not None]
        rows = [nodetool.HostedGroup(self._member_addresses(group), counts.get(group.id, 0)) for group in shown]
        return nodetool.HostedGroups(rows, [group.id for group in shown])

    async def _header(self, request: nodetool.GetHeader) -> nodetool.GroupHeader:
        group_id = request.group or self._node.id
        group = self._node.meta.state.group(group_id)
        if group is None or not group_id:
            return nodetool.GroupHeader(False, group_id)
        states = await self._states(group.nodes)
        leaders = {
            node for node, rows in states.items() for row in rows if row.group == group_id and row.role == "leader"
        }
        members = [nodetool.GroupMember(node, self._address(node), node in leaders) for node in group.nodes]
        return nodetool.GroupHeader(True, group_id, members)

    async def _partition(self, request: nodetool.GetPartitions) -> nodetool.Partitions:
        state = self._node.meta.state
        database, path = resolve_path(state, request.path)
        if database is None:
            return nodetool.Partitions(False)
        if request.metadata:
            owner, _ = state.owner_of_slot(state.slot_map.schema_slot_of(database.path))
            return nodetool.Partitions(True, [nodetool.PartitionOwners(0, 0, self._member_addresses(owner))])
        if request.start is UNSET or request.end is UNSET:
            raise CallerError(Status.ILLEGAL_PARAMETER, "the time range needs a start and an end")
        now = from_ms(self._node.world.clock.wall_ms(), self._node.settings.timestamp_precision)
        start = now if request.from_now else request.start
        end = max(start, now if request.to_now else request.end)
        interval = self._node.partition_interval
        first, last = start // interval, end // interval
        if last - first >= PARTITIONS_SHOWN_MAX:
            raise CallerError(
                Status.ILLEGAL_PARAMETER,
                f"the range has {last - first + 1} partitions, at most {PARTITIONS_SHOWN_MAX} are shown",
            )
        partitions = range(first, last + 1)
        warning = None
        try:
            shards = await shards_of(self._node, database, path, partitions)
        except CallerError as error:  # operators need this command most while a group is down
            shards = [(partition, state.slot_map.slot_of(database.path, partition)) for partition in partitions]
            warning = WarningText(f"Only the first shard of each partition is shown: {error.message}")
        rows = []
        for key, slot in shards:
            low, high = partition_bounds(key_partition(key), interval)
            owner, _ = self._node.meta.state.owner_of_slot(slot)
            rows.append(nodetool.PartitionOwners(max(low, start), min(high, end), self._member_addresses(owner)))
        buckets = [key_bucket(key) for key, _ in shards]
        return nodetool.Partitions(True, rows, buckets if any(buckets) else UNSET, warning or UNSET)

    async def _groups(self, _: nodetool.GetGroups) -> nodetool.Groups:
        nodes = [node.id for node in self._node.meta.state.nodes]
        states = await self._states(nodes)
        reports = [(node, report) for node in nodes for report in states.get(node, (_OFF,))]
        commits: dict[int, int] = {}
        for _node, report in reports:
            commits[report.group] = max(commits.get(report.group, 0), report.commit)
        rows = [
            nodetool.ReplicaStatus(
                *structs.astuple(report), node=self._address(node), lag=max(0, commits[report.group] - report.applied)
            )
            for node, report in reports
        ]
        return nodetool.Groups(sorted(rows, key=lambda row: (row.group, row.node)))

    async def _states(self, nodes: Iterable[int]) -> dict[int, list[nodetool.ReplicaReport]]:
        """Return the state of each replica on the given nodes, by node. Nodes that do not respond are omitted."""
        return await self._node.poll(nodes, messages.STATE, PROBE_MS)

    async def _serve_state(self, _: None, __: Deadline) -> list[nodetool.ReplicaReport]:
        return [
            nodetool.ReplicaReport(
                group.id,
                group.raw.role.name.lower().replace("_", "-"),
                group.raw.term,
                group.raw.commit,
                group.applied,
                group.log.first_index(),
                self._corrupt_shards(group),
                self._wait_reason(group.id),
            )
            for _number, group in sorted(self._node.driver.groups.items())
        ]

    def _corrupt_shards(self, group: RaftGroup) -> list[str]:
        """Describe each corrupt shard of this node's replica by its database, time range and cause."""
        machine = self._node.machines.get(group.id)
        if machine is None or not (corrupt := machine.damaged_shards(group)):
            return []
        names = DisplayNames(self._node.meta.state.tables.all_tables())
        return [
            f"{describe_shard(self._node, shard, names)}: {reason}; {machine.damage.obstacle(shard)}".removesuffix("; ")
            for shard, reason in sorted(corrupt.items())
        ]

    # --- snapshots ----------------------------------------------------------------------------------------------------

    async def _snapshots(self, _: nodetool.GetSnapshotTransfers) -> nodetool.SnapshotTransfers:
        nodes = [node.id for node in self._node.meta.state.nodes]
        responses = await self._node.poll(nodes, messages.SNAPSHOTS, PROBE_MS)
        rows = [
            nodetool.SnapshotTransfer(
                row.group, self._address(row.to), row.index, row.done, row.total, row.bytes_per_s, self._address(node)
            )
            for node, sent in responses.items()
            for row in sent
        ]
        return nodetool.SnapshotTransfers(sorted(rows, key=lambda row: (row.group, row.target)))

    async def _serve_snapshots(self, _: None, __: Deadline) -> list[messages.SentSnapshot]:
        now = self._node.world.clock.monotonic_ms()
        return [
            messages.SentSnapshot(
                transfer.group,
                transfer.node,
                transfer.index,
                transfer.done,
                transfer.total,
                round(1000 * transfer.sent / max(1.0, now - transfer.since_ms)),
            )
            for transfer in self._transfers()
        ]

    # --- digests ------------------------------------------------------------------------------------------------------

    async def _digest(self, _: nodetool.CompareData) -> nodetool.Digests:
        return nodetool.Digests([await self._digest_of(group) for group in self._node.meta.state.groups])

    async def _meta_digest(self, _: nodetool.CompareMeta) -> nodetool.Digests:
        group = self._node.meta.state.group(META_GROUP)
        if group is None:
            raise CallerError(Status.UNSUPPORTED_OPERATION, "the cluster has not formed yet: wait until it serves")
        return nodetool.Digests([await self._digest_of(group)])

    async def _digest_of(self, group: GroupRecord) -> nodetool.GroupDigest:
        """Compare the digests of a group's replicas at a common applied index."""
        deadline = self._node.deadline(DIGEST_MS)
        index = 0
        for _ in range(DIGEST_ROUNDS):
            responses = await asyncio.gather(
                *(self._request_digest(group.id, node, index, deadline) for node in group.nodes)
            )
            by_node = {
                node: response for node, response in zip(group.nodes, responses, strict=True) if response is not None
            }
            indexes = {index for index, _ in by_node.values()}
            if len(indexes) == 1:
                digests = {self._address(node): digest for node, (_, digest) in by_node.items()}
                equal = len(set(digests.values())) == 1
                return nodetool.GroupDigest(group.id, indexes.pop(), digests, equal)
            index = max(indexes, default=0)
        raise CallerError(
            Status.TIME_OUT, f"cannot compare the replicas of group {group.id} during writes, try again later"
        )

    async def _request_digest(self, group: int, node: int, index: int, deadline: Deadline) -> tuple[int, str] | None:
        request = messages.AppliedIndexRequest(group, index)
        for last in (False, True):
            try:
                return await self._node.calls.call(node, messages.DIGEST, request, deadline)
            except OutcomeUnknown:  # a stale connection to a restarted node breaks at its first use: try once more
                if last:
                    return None
            except CallerError as error:
                if error.code in (Status.NO_CONNECTION, Status.TIME_OUT):
                    return None
                raise
        return None

    async def _serve_digest(self, request: messages.AppliedIndexRequest, deadline: Deadline) -> tuple[int, str]:
        """Return the applied index and digest of this node's replica, once it has applied the requested index."""
        group = local_replica(self._node.driver, request.group)
        await wait_until_applied(self._node.driver, group, request.index, deadline)
        if group.id == META_GROUP:
            state = self._node.meta.state
            return state.applied, hashlib.sha256(state.dump()).hexdigest()
        data = self._node.machines[group.id].data
        try:
            digest, index = data.digester(), data.applied
            return index, await read_pinned(self._node.world.workers, digest, digest.compute)
        except CorruptData as error:
            raise corrupt_replica_error(self._node.id, group.id, error) from None
