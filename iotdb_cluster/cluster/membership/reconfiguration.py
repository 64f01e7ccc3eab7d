"""Changes each group's Raft configuration, on its leader, to the target that the meta group has recorded.

A data group's target is its record in meta, with replicas that are joining or leaving. `_next` compares it with Raft's
configuration and returns the next step:

* add a learner;
* wait until every learner has the log, and every shard that it covers;
* transfer leadership if the leader's own replica is leaving;
* one joint change that promotes the learners and removes the leaving replicas;
* report `group_shaped` to meta once every member has stored the new configuration.

A step depends only on the two configurations, so the next leader can continue at any point. The report waits for the
members' disks because the removed replicas are deleted after it: a member that restarted in the joint configuration
would need the votes of the old members forever.

Every node is a member of the meta group: a voter if `wanted_meta_voters` names it, otherwise a learner. A node that
leaves is removed once no other group has a replica on it. The meta group changes one member at a time.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Coroutine, Iterable
from dataclasses import dataclass
from typing import Any

from iotdb_cluster.cluster.log import submit_and_wait
from iotdb_cluster.cluster.multiraft import RaftGroup
from iotdb_cluster.cluster.replicas import NodeContext, local_replica
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.cluster.transport.messages import (
    ACTIVITY,
    AWAIT_CONFIGURATION,
    CORRUPT_SHARDS,
    AwaitConfiguration,
    GroupRequest,
)
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import LEAVING_QUERIES_MS_MAX
from iotdb_cluster.meta import META_GROUP, META_VOTERS_MAX, GroupRecord, MetaState, ReplicaRole, cluster_view, commands
from iotdb_cluster.partition.plan import wanted_meta_voters
from iotdb_cluster.raft import ConfChange, ConfChangeSingle, ConfChangeTransition, ConfChangeType, ProgressState

logger = logging.getLogger(__name__)

ROUND_MS = 200
QUICK_ROUND_MS, QUICK_ROUNDS = 40, 15  # the rounds after a change of members, which usually has further steps
CALL_TIMEOUT_MS = 2_000
STEP_TIMEOUT_MS = 5_000
LAG_ENTRIES_MAX = 256  # a learner may be promoted while it lacks this many entries, which it receives quickly

_NUMBER = re.compile(r"[0-9]+")  # a wait is not logged again just because a count has changed


@dataclass(frozen=True, slots=True)
class _Wait:
    """The reconfiguration cannot proceed yet, for the given reason."""

    reason: str


@dataclass(frozen=True, slots=True)
class _Change:
    change: ConfChange


@dataclass(frozen=True, slots=True)
class _HandOver:
    """The step that transfers leadership to one of the replicas in `to`."""

    to: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class _Report:
    """The step that reports to the meta group that a configuration has reached its target."""

    voters: tuple[int, ...]
    learners: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class _ReportForced:
    """The step that records in the meta state that the meta group was recovered without the `dead` replicas."""

    dead: tuple[int, ...]


type _Step = _Wait | _Change | _HandOver | _Report | _ReportForced | None


class Reconfiguration:
    """Changes the members of the groups that this node leads."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._waiting: dict[int, str] = {}
        self._leaving: dict[int, float] = {}  # by leaving node: when it finished handing over its data
        self._meta_voters = ((-1, list[int]()), frozenset[int]())  # (cache key, target voters)
        self._quick_rounds = 0
        node.calls.serve(AWAIT_CONFIGURATION, self._serve_configured)

    def wait_reason(self, group: int) -> str:
        """Return what a group's reconfiguration is waiting for, or "" if nothing or if this node is not its leader."""
        return self._waiting.get(group, "")

    async def run(self) -> None:
        """Periodically advance the reconfiguration of the groups that this node leads, until cancelled."""
        while True:
            await self._node.driver.idle.pause(QUICK_ROUND_MS if self._quick_rounds else ROUND_MS)
            self._quick_rounds = max(0, self._quick_rounds - 1)
            if self._node.meta.state.bootstrapped:
                await self._round()

    async def _round(self) -> None:
        steps: dict[int, Coroutine[Any, Any, str]] = {}
        for group in list(self._node.driver.groups.values()):
            if group.leads_applied:
                record = self._node.meta.state.group(group.id)
                # Meta's record of its own group lags behind after a forced recovery, until `_ReportForced` reports
                # that.
                if record is not None and (
                    record.generation == group.generation
                    or (group.id == META_GROUP and record.generation < group.generation)
                ):
                    steps[group.id] = self._step(group, record)
        for group_id in [group_id for group_id in self._waiting if group_id not in steps]:
            del self._waiting[group_id]
        for group_id, reason in zip(steps, await asyncio.gather(*steps.values()), strict=True):
            if reason and _NUMBER.sub("", self._waiting.get(group_id, "")) != _NUMBER.sub("", reason):
                logger.info("group %d: reconfiguration is waiting: %s", group_id, reason)
            if reason:
                self._waiting[group_id] = reason
            else:
                self._waiting.pop(group_id, None)

    async def _step(self, group: RaftGroup, record: GroupRecord) -> str:
        """Execute a group's next reconfiguration step. Return what it is waiting for, or ""."""
        step = self._next_for_meta(group) if group.id == META_GROUP else self._next(group, record)
        try:
            if isinstance(step, _Wait):
                return step.reason
            if isinstance(step, _Change):
                return await self._change(group, step.change)
            if isinstance(step, _HandOver):
                return await self._hand_over(group, step.to)
            if isinstance(step, _Report):
                return await self._report(group, record, step)
            if isinstance(step, _ReportForced):
                await self._report_forced(group, step)
        except CallerError as error:
            return error.message
        return ""

    # --- the next step ------------------------------------------------------------------------------------------------

    def _next(self, group: RaftGroup, record: GroupRecord) -> _Step:
        conf = group.raw.configuration
        target = {replica.id for replica in record.target}
        if conf.joint:
            return _Change(ConfChange())  # Raft leaves the joint phase itself, unless that proposal was dropped
        voters, learners = set(conf.incoming), set(conf.learners)
        joining, leaving = target - voters, (voters | learners) - target
        for member in sorted(joining - learners):
            return _Change(_simple_change(ConfChangeType.ADD_LEARNER, member))
        if not joining and not leaving:
            return None if record.settled else _Report(conf.incoming)
        lag = self._describe_lag(group, joining)
        if lag:
            return _Wait(lag)
        if group.replica not in target:
            if voters & target:
                return _HandOver(tuple(sorted(voters & target)))
            leaving = learners - target  # no remaining member can lead yet: promote the new ones first
        problem = self._quorum_problem(group, target)
        return _Wait(problem) if problem else _Change(_joint_change(joining, leaving))

    def _next_for_meta(self, group: RaftGroup) -> _Step:
        """Return the meta group's next step. Each changes at most one voter, so no joint configuration is needed."""
        state, conf = self._node.meta.state, group.raw.configuration
        voters, members = set(conf.incoming), {*conf.incoming, *conf.learners}
        record = state.meta_group
        if record is not None and record.generation < group.generation:
            return self._next_after_recovery(group, record)
        gone = [member for member in sorted(members) if _may_leave_meta(state, member)]

        # A node starts as a learner, so that it counts towards no quorum before it has the log.
        for node in [node.id for node in state.nodes if node.stays and not node.dead and node.id not in members]:
            return _Change(_simple_change(ConfChangeType.ADD_LEARNER, node))

        # Promotions come before removals, so that a voter's replacement is in place first if it is ready.
        wanted, wait_reason = self._wanted_meta_voters(group), ""
        for member in [member for member in conf.learners if member in wanted and len(voters) <= META_VOTERS_MAX]:
            wait_reason = self._describe_lag(group, {member})
            if not wait_reason:
                return _Change(_simple_change(ConfChangeType.ADD_NODE, member))

        # A removal waits for a reachable majority of the remaining voters, without which it could not even be undone.
        for member in gone:
            if member == group.replica:
                staying = tuple(sorted(voters - set(gone)))
                return _HandOver(staying) if staying else _Wait("no other member of the meta group can lead it")
            problem = self._quorum_problem(group, voters - {member})
            return _Wait(problem) if problem else _Change(_simple_change(ConfChangeType.REMOVE_NODE, member))

        # Surplus voters keep their votes until the learners that replace them have caught up.
        if wait_reason:
            return _Wait(wait_reason)
        if voters - wanted:
            return self._demotion(group, voters, wanted)

        recorded = {replica.node: replica.role for replica in record.replicas} if record is not None else {}
        actual = dict.fromkeys(conf.incoming, ReplicaRole.VOTER) | dict.fromkeys(conf.learners, ReplicaRole.LEARNER)
        return None if recorded == actual else _Report(conf.incoming, conf.learners)

    def _wanted_meta_voters(self, group: RaftGroup) -> frozenset[int]:
        state = self._node.meta.state
        down = [member for member in group.raw.configuration.learners if not self._is_reachable(group, member)]
        if self._meta_voters[0] != (state.members_changed, down):
            self._meta_voters = (state.members_changed, down), wanted_meta_voters(cluster_view(state), down)
        return self._meta_voters[1]

    def _demotion(self, group: RaftGroup, voters: set[int], wanted: frozenset[int]) -> _Step:
        """Return the step that demotes one surplus meta voter to a learner: unreachable ones first, the leader last."""
        member = max(
            voters - wanted, key=lambda voter: (not self._is_reachable(group, voter), voter != group.replica, voter)
        )
        if member == group.replica:
            return _HandOver(tuple(sorted(voters & wanted)))
        problem = self._quorum_problem(group, voters - {member})
        return _Wait(problem) if problem else _Change(_simple_change(ConfChangeType.ADD_LEARNER, member))

    def _next_after_recovery(self, group: RaftGroup, record: GroupRecord) -> _Step:
        """Return the next step after a forced recovery: promote a survivor, for a second copy, then report to meta."""
        conf = group.raw.configuration
        lags = {member: self._describe_lag(group, {member}) for member in conf.learners}
        if len(conf.incoming) == 1 and lags:
            current = [member for member, lag in lags.items() if not lag]
            if current:
                return _Change(_simple_change(ConfChangeType.ADD_NODE, current[0]))
            return _Wait("; ".join(lags.values()))
        members = {*conf.incoming, *conf.learners}
        return _ReportForced(tuple(replica.id for replica in record.replicas if replica.node not in members))

    def _describe_lag(self, group: RaftGroup, joining: Iterable[int]) -> str:
        """Describe the replicas that are too far behind to be promoted, or return "" if there are none."""
        progress = group.raw.status().progress
        descriptions = []
        for member in sorted(joining):
            follower = progress.get(member)
            lacking = group.raw.commit - (follower.match if follower is not None else 0)
            if follower is None or follower.state is not ProgressState.REPLICATE or lacking > LAG_ENTRIES_MAX:
                receiving = (
                    "a snapshot" if follower is not None and follower.state is ProgressState.SNAPSHOT else "the log"
                )
                silent = "" if self._is_reachable(group, member) else ", and its node does not respond"
                node_label = self._node_label(group, member)
                descriptions.append(
                    f"replica {member} on {node_label} is {lacking} entries behind and is receiving {receiving}{silent}"
                )
        return "; ".join(descriptions)

    def _is_reachable(self, group: RaftGroup, member: int) -> bool:
        """Return whether a member's node sent a message recently. Raft's own flag is reset at each quorum check."""
        return member == group.replica or self._node.driver.is_recently_active(group.nodes.get(member, 0))

    def _quorum_problem(self, group: RaftGroup, voters: set[int]) -> str:
        """Return why the group would lack a quorum with these voters, or "" if a majority of them is reachable."""
        silent = [voter for voter in sorted(voters) if not self._is_reachable(group, voter)]
        if len(voters) - len(silent) > len(voters) // 2:
            return ""
        nodes = ", ".join(self._node_label(group, voter) for voter in silent)
        return f"no majority of the future members is reachable: no response from {nodes}"

    def _node_label(self, group: RaftGroup, replica: int) -> str:
        return f"node {group.nodes.get(replica, 0)}"

    # --- executing steps ----------------------------------------------------------------------------------------------

    async def _change(self, group: RaftGroup, change: ConfChange) -> str:
        promoted = [single.node for single in change.changes if single.type is ConfChangeType.ADD_NODE]
        removed = [single.node for single in change.changes if single.type is ConfChangeType.REMOVE_NODE]
        if group.id != META_GROUP:
            for member in promoted:
                lacking = await self._missing_shard_count(group, member)
                if lacking:
                    return f"replica {member} on {self._node_label(group, member)} is still fetching {lacking} shards"
            for member in sorted(set(removed).intersection(group.raw.configuration.incoming)):
                if await self._has_needed_shards(group, member):
                    return f"the leader is still fetching shards that {self._node_label(group, member)} has"
        else:
            for member in removed:
                queries = await self._open_queries(member)
                if queries:
                    return f"clients of node {member} are still reading the results of {queries} queries"
        if group.leads:
            descriptions = [f"{single.type.name} {single.node}" for single in change.changes]
            logger.info(
                "group %d: changing members: %s", group.id, ", ".join(descriptions) or "leaving the joint phase"
            )
            self._node.driver.propose_change(group, change)
            self._quick_rounds = QUICK_ROUNDS
        return ""

    async def _open_queries(self, node: int) -> int:
        """Return the number of open queries that delay a leaving node's removal, or 0 after the grace period."""
        record = self._node.meta.state.node(node)
        now = self._node.world.clock.monotonic_ms()
        if record is None or record.dead or now - self._leaving.setdefault(node, now) > LEAVING_QUERIES_MS_MAX:
            return 0
        responses = await self._node.calls.collect_responses(
            [node], ACTIVITY, None, self._node.deadline(CALL_TIMEOUT_MS)
        )
        return sum(len(activity.queries) for activity in responses.values())

    async def _missing_shard_count(self, group: RaftGroup, member: int) -> int:
        """Return the number of shards whose files a replica lacks. Raises CallerError if its node does not respond."""
        return len(
            await self._node.send(group.nodes.get(member, 0), CORRUPT_SHARDS, GroupRequest(group.id), CALL_TIMEOUT_MS)
        )

    async def _has_needed_shards(self, group: RaftGroup, member: int) -> bool:
        """Return whether a leaving voter may have the last copy of a shard whose files this replica lacks."""
        machine = self._node.machines.get(group.id)
        record = self._node.meta.state.node(group.nodes.get(member, 0))
        if machine is None or not machine.data.store.corrupt or record is None or record.dead:
            return False
        corrupt = await self._node.send(record.id, CORRUPT_SHARDS, GroupRequest(group.id), CALL_TIMEOUT_MS)
        return not set(corrupt).issuperset(machine.data.store.corrupt)

    async def _hand_over(self, group: RaftGroup, to: Iterable[int]) -> str:
        """Transfer leadership to the reachable replica with the longest log that has every shard."""
        if group.raw.transferee:
            return "leadership is being transferred"
        progress = group.raw.status().progress
        candidates = [
            (-progress[replica].match, replica)
            for replica in to
            if replica in progress and self._is_reachable(group, replica)
        ]
        for _, member in sorted(candidates):
            if group.id != META_GROUP and await self._missing_shard_count(group, member):
                continue
            if group.leads:
                node_label = self._node_label(group, member)
                logger.info("group %d: this leader is leaving, transferring leadership to %s", group.id, node_label)
                self._node.driver.transfer_leader(group, member)
            return "leadership is being transferred"
        return "the leader is leaving, and no remaining member can lead yet"

    async def _report(self, group: RaftGroup, record: GroupRecord, report: _Report) -> str:
        conf, index = group.raw.configuration, group.applied
        problem = self._quorum_problem(group, set(conf.incoming))
        if problem:
            return problem
        for member in conf.incoming:  # a member that is down learns the configuration from the log when it is back
            if self._is_reachable(group, member):
                message = AwaitConfiguration(group.id, member, index)
                await self._node.send(group.nodes.get(member, 0), AWAIT_CONFIGURATION, message, CALL_TIMEOUT_MS)
        if group.leads and group.raw.configuration == conf:
            await self._node.meta.propose(
                commands.RecordConfiguration(record.id, record.generation, report.voters, report.learners),
                self._node.deadline(STEP_TIMEOUT_MS),
            )
        return ""

    async def _report_forced(self, group: RaftGroup, forced: _ReportForced) -> None:
        await self._node.meta.propose(
            commands.ForceGroup(META_GROUP, group.generation, sorted(forced.dead), accept_loss=True),
            self._node.deadline(STEP_TIMEOUT_MS),
        )

    async def _serve_configured(self, request: AwaitConfiguration, deadline: Deadline) -> None:
        """Wait until this node's replica has applied the requested index and has stored its configuration durably."""
        group = local_replica(self._node.driver, request.group)
        if group.replica != request.replica:
            raise CallerError(
                Status.NO_LEADER, f"this node has replica {group.replica} of group {group.id}, not {request.replica}"
            )
        try:
            async with deadline.timeout():
                await self._node.driver.wait_applied(group, request.index)
                await submit_and_wait(self._node.log)
        except TimeoutError:
            raise CallerError(
                Status.TIME_OUT, f"node {self._node.id} has not stored the new members of group {group.id} yet"
            ) from None


def is_leaving(state: MetaState, group_id: int, replica: int) -> bool:
    """Return whether a replica is leaving its group, or its node is leaving the cluster."""
    record = state.group(group_id)
    member = record.replica(replica) if record is not None else None
    if member is None:
        return False
    node = state.node(member.node)
    return member.role is ReplicaRole.LEAVING or node is None or not node.stays


def _may_leave_meta(state: MetaState, node: int) -> bool:
    """Return whether a node can leave the meta group: it is removed, dead, or leaving and has no other replica."""
    record = state.node(node)
    if record is None or record.dead:
        return True
    return (
        not record.stays and state.group(node) is None and all(group.replica_of(node) is None for group in state.groups)
    )


def _simple_change(kind: ConfChangeType, member: int) -> ConfChange:
    return ConfChange((ConfChangeSingle(kind, member),))


def _joint_change(joining: Iterable[int], leaving: Iterable[int]) -> ConfChange:
    changes = [ConfChangeSingle(ConfChangeType.ADD_NODE, member) for member in sorted(joining)]
    changes += [ConfChangeSingle(ConfChangeType.REMOVE_NODE, member) for member in sorted(leaving)]
    return ConfChange(tuple(changes), ConfChangeTransition.JOINT_IMPLICIT)
