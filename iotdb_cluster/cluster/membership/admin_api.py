"""Membership requests that any member serves: joining, removing a node, and reporting the progress of a change.

Calls arrive on the ports between nodes, from nodes without an identifier and from the tools; commands arrive on the
nodetool port.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from msgspec import structs

from iotdb_cluster.cluster.membership.bootstrap import NodeRemoved
from iotdb_cluster.cluster.membership.controller import MembershipController, describe_step
from iotdb_cluster.cluster.membership.join import warn_of_loss
from iotdb_cluster.cluster.membership.remaining_work import RemainingWork, slots_left
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import STALLED_COPIES, Deadline, NodePeers, messages
from iotdb_cluster.common import nodetool
from iotdb_cluster.common.addresses import format_host_ports, normalize_host, parse_host_ports
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import SLOTS
from iotdb_cluster.data.moves import runs_of
from iotdb_cluster.meta import (
    CHANGE_IN_PROGRESS,
    META_GROUP,
    NodeAddress,
    NodeRecord,
    cluster_view,
    command_error,
    commands,
)
from iotdb_cluster.partition.domains import SCOPES, DomainScope
from iotdb_cluster.partition.placement import quorum_risks
from iotdb_cluster.partition.plan import MoveSlots, complete_plan, placement_repairs, rebalance
from iotdb_cluster.partition.view import ClusterView
from iotdb_cluster.runtime.world import Pool

logger = logging.getLogger(__name__)

PROPOSE_MS = 10_000
BARRIER_MS = 4_000
PROBE_MS = 1_000
PROBES = 3  # a node that no member reaches in this many probes counts as dead
WATCH_MS = 2_000
LEADERLESS_MS = 6_000  # after this long without a meta leader, the node checks whether it was removed
RATE_MS = 3_000  # the interval over which points per second are measured
REBALANCE_CRITERIA = ("slots", "bytes", "points")


def members_named(members: Sequence[NodeRecord], target: str) -> list[NodeRecord]:
    """Return the members named by a comma-separated list, sorted by id. Raises CallerError for an unknown item.

    An item is an identifier, `host:port` with any port of a node, `host:meta:data:client`, `host=NAME` or `zone=NAME`.
    """
    named: list[NodeRecord] = []
    for item in map(str.strip, target.split(",")):
        scope = next((scope for scope in SCOPES if item.startswith(f"{scope}=")), None)
        named += _in_domain(members, scope, item.partition("=")[2]) if scope else [_find_member(members, item)]
    return sorted(set(named), key=lambda node: node.id)


def _in_domain(members: Sequence[NodeRecord], scope: DomainScope, name: str) -> list[NodeRecord]:
    nodes = [node for node in members if name and node.domain.name(scope) in (name, normalize_host(name))]
    if not nodes:
        domains = ", ".join(sorted({node.domain.name(scope) for node in members} - {""})) or "none"
        raise command_error(f"{scope} {name!r} is not found in the cluster, whose {scope}s are: {domains}")
    return nodes


def _find_member(members: Sequence[NodeRecord], item: str) -> NodeRecord:
    with suppress(ValueError):  # an identifier is not an address
        host, ports = parse_host_ports(item)
        item = format_host_ports(host, *ports)
    matches = []
    for node in members:
        host, *numbers = node.address
        if item in {str(node.id), node.address.text, *(format_host_ports(host, number) for number in numbers)}:
            matches.append(node)
    if not matches:
        raise command_error(f"node {item} is not found in the cluster")
    if len(matches) > 1:
        candidates = ", ".join(f"{node.id} ({node.address.text})" for node in matches)
        raise command_error(f"{item} matches several members: {candidates}; use the node id")
    return matches[0]


@dataclass(eq=False, repr=False)
class MembershipApi:
    """Serves membership calls and nodetool commands. `moves()` returns the progress of all slot moves."""

    _node: NodeContext
    _peers: NodePeers
    _controller: MembershipController
    _moves: Callable[[], Awaitable[list[messages.MoveProgress]]]
    _remaining: RemainingWork

    def __post_init__(self) -> None:
        self._warned_unreachable = False  # the warning that no member responds is logged once
        self.commands = [
            nodetool.GetMigration.served_by(lambda _: self._progress(None, self._deadline())),
            nodetool.GetPlacement.served_by(self.placement),
            nodetool.RemoveNode.served_by(self._remove_node),
            nodetool.Rebalance.served_by(self._rebalance),
            nodetool.SetReplication.served_by(self._set_replication),
            nodetool.PauseChange.served_by(lambda _: self._alter_change(commands.PauseChange())),
            nodetool.ResumeChange.served_by(lambda _: self._alter_change(commands.ResumeChange())),
            nodetool.ForceGroup.served_by(self._force_group),
        ]
        self._node.calls.serve(messages.JOIN, self._join)
        self._node.calls.serve(messages.LEAVE, self._leave)
        self._node.calls.serve(messages.CHANGE, self._progress)
        self._node.calls.serve(messages.IS_MEMBER, self._is_member)
        self._node.calls.serve(messages.IS_REACHED, self._serve_probe)
        self._node.calls.serve(messages.DECOMMISSION, self._serve_decommission)

    def _deadline(self, timeout_ms: float = PROPOSE_MS) -> Deadline:
        return self._node.deadline(timeout_ms)

    def _require_bootstrapped(self) -> None:
        if not self._node.meta.state.bootstrapped:
            raise CallerError(Status.PARTITION_NOT_READY, "the cluster is still bootstrapping: try again")

    # --- joining ------------------------------------------------------------------------------------------------------

    async def _join(self, join: messages.JoinRequest, deadline: Deadline) -> Any:
        """Admit a node. Return the result of `join_node`, or {"busy": reason} if it must wait; raise 504 to refuse."""
        self._require_bootstrapped()
        await self._node.meta.barrier(deadline.within(BARRIER_MS))
        if self._node.meta.begins_generation:  # meta would mistake a new node for one that the recovery excluded
            return {"busy": "the meta group is completing a forced recovery"}
        mismatches = self._setting_mismatches(join.address, join.settings)
        if mismatches:
            raise command_error(f"{'; '.join(mismatches)}: use the cluster's values")
        try:
            parse_host_ports(join.address.text)
        except ValueError as error:
            raise command_error(f"the address {join.address.text[:100]!r}: {error}") from None
        if join.replaces:
            await self._check_dead(join.replaces)
        try:
            result = await self._node.meta.propose(
                commands.JoinNode(
                    join.address,
                    join.incarnation,
                    join.start,
                    join.level,
                    join.settings,
                    join.replaces,
                    join.accept_loss,
                    join.labels if self._node.meta.state.cluster.supports_domains else None,
                ),
                deadline,
            )
        except CallerError as error:
            if error.code == Status.START_UP_ERROR and error.message.startswith(CHANGE_IN_PROGRESS):
                return {"busy": error.message}
            raise
        warn_of_loss(join.replaces, result)
        view = self._node.log.view(self._node.id)
        cluster_id = self._node.meta.state.cluster.id
        return {**result, "generation": view.generation, "elected": view.elected, "cluster_id": cluster_id}

    async def _check_dead(self, replaced: int) -> None:
        """Raise if any member reaches the node that is to be replaced."""
        node = self._node.meta.state.node(replaced)
        if node is not None and not node.dead and await self._is_reachable(replaced):
            raise command_error(
                f"node {replaced} is alive, so it cannot be replaced: remove it with iotdb remove, which first "
                "moves its data to other nodes, or stop it permanently"
            )

    def _setting_mismatches(self, address: NodeAddress, joining_settings: Mapping[str, Any]) -> list[str]:
        """Describe each setting of a joining node that must equal the cluster's but differs."""
        state = self._node.meta.state
        cluster_settings = {
            **self._node.settings.bootstrap_values(),
            "default_replica_num": state.replication,
            "partition_interval": state.partition_interval // 1000,
        }
        members = sorted(node.address.name for node in state.nodes)
        unknown = sorted(set(joining_settings.get("seed_nodes", ())) - {*members, address.name})
        mismatches = [
            f"{key} is {joining_settings.get(key)!r} at {address.name} and {value!r} in the cluster"
            for key, value in sorted(cluster_settings.items())
            if key != "seed_nodes" and joining_settings.get(key) != value
        ]
        if unknown:
            mismatches.append(f"seed_nodes has {unknown} at {address.name}, but the cluster's members are {members}")
        return mismatches

    # --- leaving ------------------------------------------------------------------------------------------------------

    async def _remove_node(self, request: nodetool.RemoveNode) -> nodetool.Removal:
        leave = messages.LeaveRequest(str(request.target), bool(request.accept_loss))
        return await self._leave(leave, self._deadline(2 * PROPOSE_MS))

    async def _leave(self, leave: messages.LeaveRequest, deadline: Deadline) -> nodetool.Removal:
        """Start the removal of the members that a request names; each counts as dead if no other member reaches it."""
        self._require_bootstrapped()
        await self._node.meta.barrier(deadline.within(BARRIER_MS))  # shorter than the call, so the caller gets a reason
        nodes = members_named(self._node.meta.state.nodes, leave.target)
        if len(nodes) > 1 and not self._node.meta.state.cluster.supports_domains:
            raise command_error("some nodes run an older release: upgrade them first, or remove one node at a time")
        verdicts = await asyncio.gather(*map(self._is_dead, nodes))
        dead = [node.id for node, is_dead in zip(nodes, verdicts, strict=True) if is_dead]
        command: commands.Command = commands.LeaveNodes(
            sorted(node.id for node in nodes), sorted(dead), leave.accept_loss
        )
        if len(nodes) == 1:
            command = commands.LeaveNode(nodes[0].id, bool(dead), leave.accept_loss)
        value = await self._node.meta.propose(command, deadline.within(PROPOSE_MS / 2))
        warn_of_loss(min(dead, default=0), value)
        lost, dropped = int(value.get("lost", 0)), list(value.get("dropped", ()))
        removed = [nodetool.RemovedNode(node.id, node.address.text, node.id in dead) for node in nodes]
        first = structs.astuple(removed[0])
        return nodetool.Removal(*first, removed=removed, change=value["change"], lost=lost, dropped=dropped)

    async def _is_dead(self, node: NodeRecord) -> bool:
        return node.dead or not await self._is_reachable(node.id)

    async def _is_reachable(self, node: int) -> bool:
        """Return whether any other member can reach the node. A single member might be partitioned from it."""
        others = [member.id for member in self._node.meta.state.nodes if member.id != node]
        for _ in range(PROBES):
            responses = await self._node.calls.collect_responses(
                others, messages.IS_REACHED, messages.NodeRequest(node), self._deadline(2 * PROBE_MS)
            )
            if any(responses.values()):
                return True
            await asyncio.sleep(0.2)
        return False

    async def _serve_probe(self, request: messages.NodeRequest, deadline: Deadline) -> bool:
        try:
            probe = messages.IsMember(0)
            await self._node.calls.call(request.node, messages.IS_MEMBER, probe, deadline.within(PROBE_MS))
        except CallerError:
            return False
        return True

    # --- removed nodes ------------------------------------------------------------------------------------------------

    def _is_authoritative(self, claim: messages.RemovalNotice | messages.MemberList) -> bool:
        """Return whether to trust another node's claim that this node was removed, given its meta generation.

        Both sides of a network partition may have been recovered by force. Each then continues and ignores the other.
        """
        if not claim.generation:
            return True
        own = self._node.log.view(self._node.id)
        same = (claim.generation, claim.elected) == (own.generation, own.elected)
        return same or claim.generation > own.generation

    async def _serve_decommission(self, request: messages.RemovalNotice, _: Deadline) -> None:
        if request.node == self._node.id and self._is_authoritative(request):
            # Stop after a delay, so that the response is still sent.
            asyncio.get_running_loop().call_later(0.1, self._node.fault, self._removed_error())

    def _removed_error(self) -> NodeRemoved:
        return NodeRemoved(f"node {self._node.id} was removed: it is no longer a member of the cluster")

    async def _is_member(self, request: messages.IsMember, deadline: Deadline) -> messages.MemberList:
        """Report whether a node was removed, and list the members; after a meta barrier if `request.current` is set."""
        if request.current:
            self._require_bootstrapped()
            # optional for the caller
            await self._node.meta.barrier(deadline.within(self._node.calls.patience_ms(PROBE_MS)))
        state = self._node.meta.state
        removed = state.bootstrapped and (state.is_removed_node(request.node) or state.is_excluded(request.node))
        nodes = [
            (member.id, member.incarnation, member.start, *member.address)
            for member in state.nodes
            if member.registered
        ]
        view = self._node.log.view(self._node.id)
        return messages.MemberList(removed, nodes, request.current, view.generation, view.elected)

    async def run(self) -> None:
        """Watch for this node's removal while it has no meta leader; as the leader, stop excluded nodes."""
        leaderless_ms = 0.0
        while True:
            await asyncio.sleep(WATCH_MS / 1000)
            if self._node.meta.leads:
                await self._notify_left_out()
            leaderless_ms = 0.0 if self._node.meta.has_live_leader else leaderless_ms + WATCH_MS
            if leaderless_ms >= LEADERLESS_MS and await self._was_removed():
                self._node.fault(self._removed_error())
                return

    async def _notify_left_out(self) -> None:
        """Stop nodes that a forced recovery of the meta group left out: if several return, they may elect a leader."""
        state, view = self._node.meta.state, self._node.log.view(self._node.id)
        for node in [node.id for node in state.nodes if state.is_excluded(node.id)]:
            notice = messages.RemovalNotice(node, view.generation, view.elected)
            try:
                await self._node.send(node, messages.DECOMMISSION, notice, PROBE_MS)
            except CallerError as error:
                logger.debug("node %d, which was excluded from the meta group, does not respond: %s", node, error)

    async def _was_removed(self) -> bool:
        """Return whether the other members, or the seeds if no member responds, report this node as removed."""
        request, own_id = messages.IsMember(self._node.id), self._node.id
        # may be false after a restart, until the commit index is known
        has_membership = self._node.meta.state.bootstrapped
        nodes = [node.id for node in self._node.meta.state.nodes] if has_membership else list(self._node.addresses)
        responded = False
        for node in [node for node in nodes if node != own_id]:
            try:
                response = await self._node.send(node, messages.IS_MEMBER, request, PROBE_MS)
            except CallerError:
                continue
            responded = True
            if response.removed and self._is_authoritative(response):
                return True
            self._adopt_addresses(response)
        return has_membership and not responded and await self._seeds_report_removed(request)

    def _adopt_addresses(self, response: messages.MemberList) -> bool:
        """Adopt newer member addresses from a response. Return False if it has no known member (another cluster)."""
        is_same_cluster = False
        for node_id, incarnation, start, host, meta_port, data_port, client_port in response.nodes:
            address = NodeAddress(host, meta_port, data_port, client_port)
            member = self._node.meta.state.node(node_id)
            if member is None or member.incarnation != incarnation or node_id == self._node.id:
                continue
            is_same_cluster = True
            if start > member.start and self._node.addresses.get(node_id) != address:
                logger.info("node %d has moved to %s", node_id, address.name)
                self._node.addresses[node_id] = address
        return is_same_cluster

    async def _seeds_report_removed(self, request: messages.IsMember) -> bool:
        own_address = self._node.settings.address
        responded = False
        for seed in [seed for seed in self._node.settings.seeds if seed.name != own_address.name]:
            try:
                response = await self._peers.call_address(seed, messages.IS_MEMBER, request, PROBE_MS)
            except CallerError:
                continue
            if self._adopt_addresses(response):
                responded = True
                if response.removed and self._is_authoritative(response):
                    return True
        if not responded and not self._warned_unreachable:
            self._warned_unreachable = True
            logger.warning(
                "no member of the cluster responds at its last known address or at the configured seed nodes: if the "
                "members have new addresses, list one of them in seed_nodes"
            )
        return False

    # --- progress -----------------------------------------------------------------------------------------------------

    async def _progress(self, _: None, deadline: Deadline) -> nodetool.Migration | nodetool.Relayed:
        """Return the progress of the membership change from the meta leader, or from this node if that fails."""
        self._require_bootstrapped()
        leader = self._node.leaders.leader(META_GROUP)
        if leader and leader != self._node.id:
            try:
                return nodetool.Relayed(await self._node.calls.call(leader, messages.CHANGE, None, deadline))
            except CallerError as error:
                logger.info("node %d did not report the progress of the change: %s", leader, error.message)
        return await self._local_progress(leader)

    async def _local_progress(self, leader: int) -> nodetool.Migration:
        state = self._node.meta.state
        change, view = state.change, cluster_view(state)
        plan = await self._remaining.plan(view)
        counts = state.table.counts()

        # Only the meta leader drives the change, so no other node knows why its steps have failed.
        waiting: list[str] = []
        stalled: list[str] = []
        if leader == self._node.id:
            stalled, of_groups = await asyncio.gather(self._stalled_transfers(), self._group_wait_reasons())
            waiting = [*stalled, *self._controller.wait_reasons(), *of_groups]
        estimate = self._remaining.estimate(view, is_stalled=bool(stalled))

        return nodetool.Migration(
            leader=leader,
            nodes=[nodetool.Member(node.id, node.address.text, str(node.state), node.dead) for node in state.nodes],
            replication=state.replication,
            change=None
            if change is None
            else nodetool.MembershipChange(change.id, str(change.kind), change.node, change.paused),
            slots_left=slots_left(view, plan),
            bytes_left=estimate.bytes_left,
            bytes_per_s=estimate.bytes_per_s,
            left_s=estimate.left_s,
            slots={str(group.id): counts.get(group.id, 0) for group in state.groups},
            steps=[describe_step(step) for step in plan],
            waiting=waiting,
            moves=await self._describe_moves(),
            losses=[
                nodetool.AcceptedLoss(loss.meta_index, loss.node, list(loss.groups), loss.slots)
                for loss in state.losses
            ],
        )

    async def _stalled_transfers(self) -> list[str]:
        """Describe the transfers of all nodes that keep failing or waiting, whether or not a change needs them."""
        responses = await self._node.poll(self._node.registered, STALLED_COPIES, PROBE_MS)
        return [f"node {node}: {text}" for node, texts in sorted(responses.items()) for text in texts]

    async def _group_wait_reasons(self) -> list[str]:
        """Return what each group's reconfiguration is waiting for, as reported by its leader."""
        if self._node.meta.state.change is None:
            return []
        nodes = [node.id for node in self._node.meta.state.nodes]
        responses = await self._node.calls.collect_responses(nodes, messages.STATE, None, self._deadline(PROBE_MS))
        rows = sorted((row.group, row.waits) for rows in responses.values() for row in rows if row.waits)
        return [f"group {number}: {text}" for number, text in rows]

    async def _describe_moves(self) -> list[nodetool.SlotMove]:
        """Describe each running slot move, with the progress that its driver reports."""
        reported = {progress.move: structs.asdict(progress) for progress in await self._moves()}
        rows = []
        for move in self._node.meta.state.moves:
            slots = [(first, last) for first, last, _ in runs_of(move.slots)]
            recorded: dict[str, Any] = {"move": move.id, "source": move.source, "target": move.target, "slots": slots}
            rows.append(nodetool.SlotMove(**reported.get(move.id, {}) | recorded, count=len(move.slots)))
        return rows

    async def placement(self, _: nodetool.GetPlacement) -> nodetool.Placement:
        """Report each node's host, zone and replica count, and the hosts and zones that a quorum depends on."""
        state = self._node.meta.state
        view, members = cluster_view(state), state.nodes
        replicas = Counter(replica.node for group in view.groups for replica in group.replicas if replica.in_target)
        nodes = [
            nodetool.PlacedNode(
                node.id, node.address.text, *node.domain, replicas[node.id], node.id in view.meta_voters
            )
            for node in members
        ]
        return nodetool.Placement(
            nodes=nodes,
            replication=view.replication,
            upgraded=state.cluster.supports_domains,
            changing=bool(view.change) and view.spread,
            risks=await self._node.world.workers.run(quorum_risks, view, pool=Pool.SHORT),
        )

    # --- other changes ------------------------------------------------------------------------------------------------

    async def _set_replication(self, request: nodetool.SetReplication) -> nodetool.ChangeId:
        return await self._alter_change(commands.SetReplication(request.replication))

    async def _force_group(self, request: nodetool.ForceGroup) -> nodetool.ForcedGroup:
        """Recover a data group without its replicas on unreachable nodes. Losing points requires `accept_loss`."""
        self._require_bootstrapped()
        try:
            await self._node.meta.barrier(self._deadline(BARRIER_MS))
        except CallerError as error:
            remedy = "if it lost its majority, run iotdb nodetool force-meta first"
            raise command_error(f"the meta group is unavailable ({error.message}): {remedy}") from None
        group_id, state = request.group or 0, self._node.meta.state
        record = state.group(group_id)
        if record is None or group_id == META_GROUP:
            raise command_error(f"data group {group_id} does not exist: run iotdb nodetool groups to list the groups")
        members = {node.id: node for node in state.nodes}
        probed = [node for node in record.nodes if not members[node].dead]
        reached = dict(zip(probed, await asyncio.gather(*map(self._is_alive, probed)), strict=True))
        dead = [replica for replica in record.replicas if not reached.get(replica.node, False)]
        if not dead:
            raise command_error(f"every member of group {group_id} is reachable: no forced recovery is needed")
        generation, accept = record.generation + 1, bool(request.accept_loss)
        ids, nodes = [replica.id for replica in dead], [replica.node for replica in dead]
        value = await self._node.meta.propose(
            commands.ForceGroup(group_id, generation, sorted(ids), accept), self._deadline()
        )
        logger.warning(
            "forced recovery: group %d continues in generation %d without its replicas on nodes %s%s",
            group_id, generation, nodes, ", loss accepted" if accept else "",
        )  # fmt: skip
        return nodetool.ForcedGroup(group_id, generation, nodes, value["survivors"])

    async def _is_alive(self, node: int) -> bool:
        return node == self._node.id or await self._is_reachable(node)

    async def _rebalance(self, request: nodetool.Rebalance) -> nodetool.RebalancePlan:
        by = request.by
        if by not in REBALANCE_CRITERIA:
            raise CallerError(
                Status.ILLEGAL_PARAMETER, f"cannot rebalance by {by}: use {', '.join(REBALANCE_CRITERIA)}"
            )
        view = cluster_view(self._node.meta.state)
        planned = await self._plan_rebalance(view, by)
        moves = [(step.source, step.target, step.slots) for step in planned]
        descriptions = [nodetool.PlannedMove(source, target, len(slots)) for source, target, slots in moves]
        repairs = await self._node.world.workers.run(placement_repairs, view)
        plan = nodetool.RebalancePlan(descriptions, [describe_step(step) for step in repairs])
        if request.dry_run:
            pending = await self._node.world.workers.run(complete_plan, view)  # the change under way comes first
            return structs.replace(plan, steps=[describe_step(step) for step in [*pending, *repairs, *planned]])
        started = await self._alter_change(commands.Rebalance(moves, bool(repairs)))
        return structs.replace(plan, change=started.change)

    async def _plan_rebalance(self, view: ClusterView, by: str) -> list[MoveSlots]:
        if by == "slots":
            return await self._node.world.workers.run(rebalance, view)
        usage = await self._slot_usage(view)
        weights = [0] * SLOTS
        if by == "bytes":
            for slot, _, size, *_ in usage:
                weights[slot] = size
        else:
            before = {slot: points for slot, *_, points in usage}
            await asyncio.sleep(RATE_MS / 1000)
            for slot, *_, points in await self._slot_usage(view):
                weights[slot] = max(0, points - before.get(slot, points))  # a new leader counts from another start
        return await self._node.world.workers.run(rebalance, view, weights)

    async def _slot_usage(self, view: ClusterView) -> list[list[int]]:
        """Return the non-empty slots of all groups, in the row format of `MembershipController.slot_usage`."""
        responses = await asyncio.gather(*(self._controller.slot_usage(group.id) for group in view.groups))
        return [row for rows in responses for row in rows]

    async def _alter_change(self, command: commands.Command) -> nodetool.ChangeId:
        """Propose a command that begins or alters the membership change."""
        self._require_bootstrapped()
        return nodetool.ChangeId((await self._node.meta.propose(command, self._deadline()))["change"])
