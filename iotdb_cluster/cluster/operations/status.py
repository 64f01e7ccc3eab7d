"""Serves the nodetool commands that report the status of the node and the cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any

from msgspec import to_builtins

from iotdb_cluster.cluster.coordinator import Audit
from iotdb_cluster.cluster.maintenance import damaged_replica
from iotdb_cluster.cluster.membership import FORCE_META
from iotdb_cluster.cluster.multiraft import Group
from iotdb_cluster.cluster.operations.partitions import resolve_path, shards_of
from iotdb_cluster.cluster.replicas import (
    NodeContext,
    SnapshotProgress,
    applied_here,
    read_pinned,
    replica_here,
)
from iotdb_cluster.cluster.transport import Deadline, messages
from iotdb_cluster.common.errors import CallerError, CorruptData, OutcomeUnknown, Status
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.shard_keys import key_bucket, key_partition
from iotdb_cluster.meta import Group as GroupRecord
from iotdb_cluster.meta import NodeState
from iotdb_cluster.partition.slots import partition_bounds

PROBE_MS = 1_000  # a node that does not respond within this time is shown as off
DIGEST_MS = 600_000  # a digest reads all data of a group
DIGEST_ROUNDS = 20  # attempts to find all replicas of a group at one index
PARTITIONS_SHOWN_MAX = 10_000
CHANGING = frozenset(
    ("backup", "force-group", "force-meta", "pause", "rebalance", "remove-node", "restore", "resume", "set-replication")
)
_OFF = messages.GroupState(-1, "off", 0, 0, 0, 0)  # shown for a node that does not respond


class StatusCommands:
    """Dispatches nodetool requests, and serves the status commands and the calls between nodes that they need."""

    def __init__(
        self,
        node: NodeContext,
        serving: Callable[[], bool],
        facts: Mapping[str, Any],
        transfers: Callable[[], list[SnapshotProgress]],
        waits: Callable[[int], str],
        warnings: Callable[[], Awaitable[list[str]]],
        audit: Audit,
    ) -> None:
        """Register the status commands and their calls between nodes.

        `wait_reason(group)` returns what the reconfiguration of a group led by this node is waiting for. `warnings()`
        returns the warnings for this node's operator.
        """
        self._node = node
        self._serving = serving
        self._facts = dict(facts)
        self._transfers = transfers
        self._waits = waits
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
            "snapshots": self._snapshots,
        }
        node.calls.serve(messages.STATE, self._tell_state)
        node.calls.serve(messages.DIGEST, self._tell_digest)
        node.calls.serve(messages.SNAPSHOTS, self._tell_snapshots)

    def extend(self, commands: Mapping[str, Callable[[dict[str, Any]], Awaitable[dict[str, Any]]]]) -> None:
        """Register more nodetool commands by name."""
        self._commands.update(commands)

    async def answer(self, request: dict[str, Any]) -> dict[str, Any]:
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
        if command not in CHANGING or request.get("dry_run"):
            return await handler(request)
        details = {name: value for name, value in request.items() if name != "command"}
        return await self._audit.of_change("nodetool", "this machine", str(command), details, handler(request))

    def _member_state(self) -> str:
        """Return this node's membership state: joining, normal or leaving, or "" before it is registered."""
        known = self._node.meta.state.node(self._node.id)
        return "" if known is None else str(known.state)

    def _text(self, node: int) -> str:
        found = self._node.meta.state.node(node)
        return f"node {node}" if found is None else found.address.text

    def _texts(self, group: GroupRecord) -> list[str]:
        return [self._text(node) for node in group.nodes]

    # --- the commands -------------------------------------------------------------------------------------------------

    async def _ring(self, request: dict[str, Any]) -> dict[str, Any]:
        del request
        return {"nodes": [[node.id, self._text(node.id), str(node.state)] for node in self._node.meta.state.nodes]}

    async def _status(self, request: dict[str, Any]) -> dict[str, Any]:
        del request
        states = await self._states([node.id for node in self._node.meta.state.nodes])
        rows = []
        for node in self._node.meta.state.nodes:
            shown = "on" if node.state is NodeState.NORMAL else str(node.state)
            rows.append([self._text(node.id), shown if node.id in states else "off"])
        return {"nodes": rows, "warnings": await self._warnings()}

    async def _host(self, request: dict[str, Any]) -> dict[str, Any]:
        state = self._node.meta.state
        counts = state.table.counts()
        shown = [group for group in state.groups if request.get("all") or group.replica_of(self._node.id) is not None]
        return {
            "groups": [[self._texts(group), counts.get(group.id, 0)] for group in shown],
            "ids": [group.id for group in shown],
        }

    async def _header(self, request: dict[str, Any]) -> dict[str, Any]:
        """Report the members of the group that a node heads, in ring order, and which of them is the leader."""
        number = int(request.get("group") or self._node.id)
        group = self._node.meta.state.group(number)
        if group is None or not number:
            return {"known": False, "group": number}
        states = await self._states(group.nodes)
        leaders = {
            node for node, rows in states.items() for row in rows if row.group == number and row.role == "leader"
        }
        nodes = [[node, self._text(node), node in leaders] for node in group.nodes]
        return {"known": True, "group": number, "nodes": nodes}

    async def _partition(self, request: dict[str, Any]) -> dict[str, Any]:
        state = self._node.meta.state
        group, path = resolve_path(state, str(request.get("path", "")))
        if group is None:
            return {"known": False}
        if request.get("metadata"):
            owner, _ = state.owner_of_slot(state.slot_map.schema_slot_of(group.path))
            return {"known": True, "partitions": [[0, 0, self._texts(owner)]]}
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
            shards = await shards_of(self._node, group, path, partitions)
        except CallerError as error:  # operators need this command most while a group is down
            shards = [(partition, state.slot_map.slot_of(group.path, partition)) for partition in partitions]
            notes["warning"] = f"Only the first shard of each partition is shown: {error.message}"
        for key, slot in shards:
            low, high = partition_bounds(key_partition(key), interval)
            owner, _ = self._node.meta.state.owner_of_slot(slot)
            rows.append([max(low, start), min(high, max(start, end)), self._texts(owner)])
        buckets = [key_bucket(key) for key, _ in shards]
        return {"known": True, "partitions": rows, **({"buckets": buckets} if any(buckets) else {}), **notes}

    async def _groups(self, request: dict[str, Any]) -> dict[str, Any]:
        del request
        rows: list[dict[str, Any]] = []
        nodes = [node.id for node in self._node.meta.state.nodes]
        states = await self._states(nodes)
        for node in nodes:
            rows += [{**to_builtins(row), "node": self._text(node)} for row in states.get(node, (_OFF,))]
        newest: dict[int, int] = {}
        for row in rows:
            newest[row["group"]] = max(newest.get(row["group"], 0), row["commit"])
        for row in rows:  # entries that are committed on some node and not applied on this one
            row["lag"] = max(0, newest[row["group"]] - row["applied"])
        rows.sort(key=lambda row: (row["group"], row["node"]))
        return {"groups": rows}

    async def _states(self, nodes: Iterable[int]) -> dict[int, list[messages.GroupState]]:
        """Return the state of each replica on the given nodes, by node. Nodes that do not respond are omitted."""
        return await self._node.calls.ask_each(nodes, messages.STATE, None, self._node.deadline(PROBE_MS))

    async def _tell_state(self, _: None, __: Deadline) -> list[messages.GroupState]:
        return [
            messages.GroupState(
                group.id,
                group.raw.role.name.lower().replace("_", "-"),
                group.raw.term,
                group.raw.commit,
                group.applied,
                group.log.first_index(),
                self._damaged(group),
                self._waits(group.id),
            )
            for _number, group in sorted(self._node.driver.groups.items())
        ]

    def _damaged(self, group: Group) -> list[str]:
        """Describe each corrupt shard of this node's replica by its database, time range and cause."""
        machine = self._node.machines.get(group.id)
        found: list[str] = []
        for unit, reason in sorted(machine.data.store.corrupt.items()) if machine is not None else ():
            known = self._node.meta.state.storage_group(unit.storage_group_id)
            path = f"storage group {unit.storage_group_id}" if known is None else known.path
            low, high = partition_bounds(key_partition(unit.partition), self._node.partition_interval)
            found.append(f"{path} from {low} to {high}: {reason}")
        return found

    # --- snapshots ----------------------------------------------------------------------------------------------------

    async def _snapshots(self, request: dict[str, Any]) -> dict[str, Any]:
        """Report the snapshots that are being sent in the cluster, with their progress and rate."""
        del request
        nodes = [node.id for node in self._node.meta.state.nodes]
        answers = await self._node.calls.ask_each(nodes, messages.SNAPSHOTS, None, self._node.deadline(PROBE_MS))
        rows = [
            {**to_builtins(row), "from": self._text(node), "to": self._text(row.to)}
            for node, sent in answers.items()
            for row in sent
        ]
        return {"snapshots": sorted(rows, key=lambda row: (row["group"], row["to"]))}

    async def _tell_snapshots(self, _: None, __: Deadline) -> list[messages.SentSnapshot]:
        now = self._node.world.clock.monotonic_ms()
        return [
            messages.SentSnapshot(
                one.group,
                one.node,
                one.index,
                one.done,
                one.total,
                round(1000 * one.sent / max(1.0, now - one.since_ms)),
            )
            for one in self._transfers()
        ]

    # --- digests ------------------------------------------------------------------------------------------------------

    async def _digest(self, request: dict[str, Any]) -> dict[str, Any]:
        """Compare the digests of each group's replicas at a common applied index."""
        del request
        return {"groups": [await self._digest_of(group) for group in self._node.meta.state.groups]}

    async def _digest_of(self, group: GroupRecord) -> dict[str, Any]:
        deadline = self._node.deadline(DIGEST_MS)
        index = 0
        for _ in range(DIGEST_ROUNDS):
            answers = await asyncio.gather(*(self._ask_digest(group.id, node, index, deadline) for node in group.nodes))
            found = {node: answer for node, answer in zip(group.nodes, answers, strict=True) if answer is not None}
            indexes = {index for index, _ in found.values()}
            if len(indexes) == 1:
                digests = {self._text(node): digest for node, (_, digest) in found.items()}
                equal = len(set(digests.values())) == 1
                return {"group": group.id, "applied": indexes.pop(), "digests": digests, "equal": equal}
            index = max(indexes, default=0)
        raise CallerError(
            Status.TIME_OUT, f"cannot compare the replicas of group {group.id} during writes, try again later"
        )

    async def _ask_digest(self, group: int, node: int, index: int, deadline: Deadline) -> tuple[int, str] | None:
        question = messages.AtIndex(group, index)
        for last in (False, True):
            try:
                return await self._node.calls.call(node, messages.DIGEST, question, deadline)
            except OutcomeUnknown:  # a stale connection to a restarted node breaks at its first use: try once more
                if last:
                    return None
            except CallerError as error:
                if error.code in (Status.NO_CONNECTION, Status.TIME_OUT):
                    return None
                raise
        return None

    async def _tell_digest(self, asked: messages.AtIndex, deadline: Deadline) -> tuple[int, str]:
        """Return the applied index and digest of this node's replica, once it has applied the requested index."""
        group = replica_here(self._node.driver, asked.group)
        await applied_here(self._node.driver, group, asked.index, deadline)
        data = self._node.machines[group.id].data
        try:
            digest, index = data.digester(), data.applied
            return index, await read_pinned(self._node.world.workers, digest, digest.compute)
        except CorruptData as error:
            raise damaged_replica(self._node.id, group.id, error) from None
