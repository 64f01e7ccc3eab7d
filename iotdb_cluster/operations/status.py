"""Serves the nodetool commands that report the status of the node and the cluster."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any

from msgspec import to_builtins

from iotdb_cluster.backup import redact_location
from iotdb_cluster.cluster.maintenance import corrupt_replica_error
from iotdb_cluster.cluster.membership import FORCE_META
from iotdb_cluster.cluster.multiraft import RaftGroup
from iotdb_cluster.cluster.replicas import (
    NodeContext,
    SnapshotProgress,
    describe_shard,
    local_replica,
    read_pinned,
    wait_until_applied,
)
from iotdb_cluster.cluster.transport import Deadline, messages
from iotdb_cluster.common.errors import CallerError, CorruptData, OutcomeUnknown, Status
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.shard_keys import key_bucket, key_partition
from iotdb_cluster.coordinator import AuditLog
from iotdb_cluster.meta import META_GROUP, GroupRecord, NodeState
from iotdb_cluster.operations.partitions import resolve_path, shards_of
from iotdb_cluster.partition.slots import partition_bounds

PROBE_MS = 1_000  # a node that does not respond within this time is shown as off
DIGEST_MS = 600_000  # a digest reads all data of a group
DIGEST_ROUNDS = 20  # attempts to find all replicas of a group at one index
PARTITIONS_SHOWN_MAX = 10_000
AUDITED_COMMANDS = frozenset(
    (
        "abort-restore",
        "backup",
        "erase-expired",
        "cancel-job",
        "force-group",
        "force-meta",
        "pause",
        "prune",
        "rebalance",
        "remove-node",
        "restore",
        "resume",
        "set-replication",
    )
)
_OFF = messages.ReplicaReport(-1, "off", 0, 0, 0, 0)  # shown for a node that does not respond


class StatusCommands:
    """Dispatches nodetool requests, and serves the status commands and the calls between nodes that they need."""

    def __init__(
        self,
        node: NodeContext,
        serving: Callable[[], bool],
        facts: Mapping[str, Any],
        transfers: Callable[[], list[SnapshotProgress]],
        wait_reason: Callable[[int], str],
        warnings: Callable[[], Awaitable[list[str]]],
        audit: AuditLog,
    ) -> None:
        """Register the status commands and their calls between nodes.

        `wait_reason(group)` returns what the reconfiguration of a group led by this node is waiting for. `warnings()`
        returns the warnings for this node's operator.
        """
        self._node = node
        self._serving = serving
        self._facts = dict(facts)
        self._transfers = transfers
        self._wait_reason = wait_reason
        self._warnings = warnings
        self._audit = audit
        self._commands: dict[str, Callable[[dict[str, Any]], Awaitable[dict[str, Any]]]] = {
            "ring": self._ring,
            "status": self._status,
            "host": self._host,
            "header": self._header,
            "partition": self._partition,
            "groups": self._groups,
            "digest": self._digest,
            "meta-digest": self._meta_digest,
            "snapshots": self._snapshots,
        }
        node.calls.serve(messages.STATE, self._serve_state)
        node.calls.serve(messages.DIGEST, self._serve_digest)
        node.calls.serve(messages.SNAPSHOTS, self._serve_snapshots)

    def extend(self, commands: Mapping[str, Callable[[dict[str, Any]], Awaitable[dict[str, Any]]]]) -> None:
        """Register more nodetool commands by name."""
        self._commands.update(commands)

    async def handle(self, request: dict[str, Any]) -> dict[str, Any]:
        """Execute a nodetool request and return its response. Raises CallerError."""
        command = request.get("command")
        if command == "health":
            return {
                **self._facts,
                "serving": self._serving(),
                "node": self._node.id,
                "state": self._member_state(),
                "client_port": self._node.settings.address.client_port,
            }
        handler = self._commands.get(str(command))
        if handler is None:
            raise CallerError(Status.UNSUPPORTED_OPERATION, f"unknown command {command!r}")
        if not self._node.meta.state.bootstrapped and command != FORCE_META:  # force-meta reads the log itself
            return {"forming": True}
        if command not in AUDITED_COMMANDS or request.get("dry_run"):
            return await handler(request)
        details = {name: redact_location(str(value)) for name, value in request.items() if name != "command"}
        return await self._audit.run_operation("nodetool", "this machine", str(command), details, handler(request))

    def _member_state(self) -> str:
        """Return this node's membership state: joining, normal or leaving, or "" before it is registered."""
        record = self._node.meta.state.node(self._node.id)
        return "" if record is None else str(record.state)

    def _address(self, node: int) -> str:
        record = self._node.meta.state.node(node)
        return f"node {node}" if record is None else record.address.text

    def _member_addresses(self, group: GroupRecord) -> list[str]:
        return [self._address(node) for node in group.nodes]

    # --- the commands -------------------------------------------------------------------------------------------------

    async def _ring(self, request: dict[str, Any]) -> dict[str, Any]:
        del request
        return {"nodes": [[node.id, self._address(node.id), str(node.state)] for node in self._node.meta.state.nodes]}

    async def _status(self, request: dict[str, Any]) -> dict[str, Any]:
        del request
        nodes = [node.id for node in self._node.meta.state.nodes]
        states, warnings = await asyncio.gather(self._states(nodes), self._warnings())
        rows = []
        for node in self._node.meta.state.nodes:
            shown = "on" if node.state is NodeState.NORMAL else str(node.state)
            rows.append([self._address(node.id), shown if node.id in states else "off"])
        return {"nodes": rows, "warnings": warnings}

    async def _host(self, request: dict[str, Any]) -> dict[str, Any]:
        state = self._node.meta.state
        counts = state.table.counts()
        shown = [group for group in state.groups if request.get("all") or group.replica_of(self._node.id) is not None]
        return {
            "groups": [[self._member_addresses(group), counts.get(group.id, 0)] for group in shown],
            "ids": [group.id for group in shown],
        }

    async def _header(self, request: dict[str, Any]) -> dict[str, Any]:
        """Report the members of the group that a node heads, in ring order, and which of them is the leader."""
        group_id = int(request.get("group") or self._node.id)
        group = self._node.meta.state.group(group_id)
        if group is None or not group_id:
            return {"known": False, "group": group_id}
        states = await self._states(group.nodes)
        leaders = {
            node for node, rows in states.items() for row in rows if row.group == group_id and row.role == "leader"
        }
        nodes = [[node, self._address(node), node in leaders] for node in group.nodes]
        return {"known": True, "group": group_id, "nodes": nodes}

    async def _partition(self, request: dict[str, Any]) -> dict[str, Any]:
        state = self._node.meta.state
        database, path = resolve_path(state, str(request.get("path", "")))
        if database is None:
            return {"known": False}
        if request.get("metadata"):
            owner, _ = state.owner_of_slot(state.slot_map.schema_slot_of(database.path))
            return {"known": True, "partitions": [[0, 0, self._member_addresses(owner)]]}
        if not {"start", "end"} <= request.keys():
            raise CallerError(Status.ILLEGAL_PARAMETER, "the time range needs a start and an end")
        now = from_ms(self._node.world.clock.wall_ms(), self._node.settings.timestamp_precision)
        start = now if request.get("from_now") else int(request["start"])
        end = now if request.get("to_now") else int(request["end"])
        interval = self._node.partition_interval
        first, last = start // interval, max(start, end) // interval
        if last - first >= PARTITIONS_SHOWN_MAX:
            raise CallerError(
                Status.ILLEGAL_PARAMETER,
                f"the range has {last - first + 1} partitions, at most {PARTITIONS_SHOWN_MAX} are shown",
            )
        partitions, rows, notes = range(first, last + 1), [], {}
        try:
            shards = await shards_of(self._node, database, path, partitions)
        except CallerError as error:  # operators need this command most while a group is down
            shards = [(partition, state.slot_map.slot_of(database.path, partition)) for partition in partitions]
            notes["warning"] = f"Only the first shard of each partition is shown: {error.message}"
        for key, slot in shards:
            low, high = partition_bounds(key_partition(key), interval)
            owner, _ = self._node.meta.state.owner_of_slot(slot)
            rows.append([max(low, start), min(high, max(start, end)), self._member_addresses(owner)])
        buckets = [key_bucket(key) for key, _ in shards]
        return {"known": True, "partitions": rows, **({"buckets": buckets} if any(buckets) else {}), **notes}

    async def _groups(self, request: dict[str, Any]) -> dict[str, Any]:
        del request
        rows: list[dict[str, Any]] = []
        nodes = [node.id for node in self._node.meta.state.nodes]
        states = await self._states(nodes)
        for node in nodes:
            rows += [{**to_builtins(row), "node": self._address(node)} for row in states.get(node, (_OFF,))]
        newest: dict[int, int] = {}
        for row in rows:
            newest[row["group"]] = max(newest.get(row["group"], 0), row["commit"])
        for row in rows:  # entries that are committed on some node and not applied on this one
            row["lag"] = max(0, newest[row["group"]] - row["applied"])
        rows.sort(key=lambda row: (row["group"], row["node"]))
        return {"groups": rows}

    async def _states(self, nodes: Iterable[int]) -> dict[int, list[messages.ReplicaReport]]:
        """Return the state of each replica on the given nodes, by node. Nodes that do not respond are omitted."""
        return await self._node.calls.collect_responses(
            nodes, messages.STATE, None, self._node.patient_deadline(PROBE_MS)
        )

    async def _serve_state(self, _: None, __: Deadline) -> list[messages.ReplicaReport]:
        return [
            messages.ReplicaReport(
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
        corrupt = {} if machine is None else machine.data.corrupt_shards()
        return [f"{describe_shard(self._node, shard)}: {reason}" for shard, reason in sorted(corrupt.items())]

    # --- snapshots ----------------------------------------------------------------------------------------------------

    async def _snapshots(self, request: dict[str, Any]) -> dict[str, Any]:
        """Report the snapshots that are being sent in the cluster, with their progress and rate."""
        del request
        nodes = [node.id for node in self._node.meta.state.nodes]
        responses = await self._node.calls.collect_responses(
            nodes, messages.SNAPSHOTS, None, self._node.patient_deadline(PROBE_MS)
        )
        rows = [
            {**to_builtins(row), "from": self._address(node), "to": self._address(row.to)}
            for node, sent in responses.items()
            for row in sent
        ]
        return {"snapshots": sorted(rows, key=lambda row: (row["group"], row["to"]))}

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

    async def _digest(self, request: dict[str, Any]) -> dict[str, Any]:
        """Compare the digests of each group's replicas at a common applied index."""
        del request
        return {"groups": [await self._digest_of(group) for group in self._node.meta.state.groups]}

    async def _meta_digest(self, request: dict[str, Any]) -> dict[str, Any]:
        """Compare the meta states of all nodes at a common applied index."""
        del request
        group = self._node.meta.state.group(META_GROUP)
        if group is None:
            raise CallerError(Status.UNSUPPORTED_OPERATION, "the cluster has not formed yet: wait until it serves")
        return {"groups": [await self._digest_of(group)]}

    async def _digest_of(self, group: GroupRecord) -> dict[str, Any]:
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
                return {"group": group.id, "applied": indexes.pop(), "digests": digests, "equal": equal}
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
