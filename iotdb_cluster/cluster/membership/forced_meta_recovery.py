"""Forced recovery of the meta group after it lost its majority: the operator runs `force-meta` on a survivor.

No other group can decide this for the meta group, so the node that runs the command checks by itself. It requests the
end of every member's log, and continues only if no survivor has a longer log, by (last term, last index), and if the
survivors intersect every majority of each configuration in its log. If exactly half survive, they may continue only if
they include the lowest node id: the other half may be alive behind a network partition, and its operator may run the
same command. Then a new generation of the group begins:

1. The other survivors leave the old generation for ever. Each keeps the committed part of its log and drops the rest.
2. This node becomes the only voter of the new generation, which commits all of its log: its log is the elected one.
3. It sends the others what they lack and promotes them like new members.
4. It reports to meta (`force_group`), which marks the nodes that were left out as dead.

A crash at any point is safe: a survivor in the new generation waits for the node with the elected log, and if that node
has not switched yet, the operator runs the command there again. If that node is lost before the new generation has
another voter, the survivors that followed it log what to do; one of them begins a further generation when the operator
accepts the loss. That is refused while excluded members respond, because they may have a majority of their own.
"""

from __future__ import annotations

import asyncio
import logging
from typing import NamedTuple

from iotdb_cluster.cluster.log import ConfigurationRecord, InstallRecord, ReplicaLog, StateRecord, submit_and_wait
from iotdb_cluster.cluster.replicas import MetaMachine, NodeContext, Replicas
from iotdb_cluster.cluster.transport import Deadline, PeerMethod, messages
from iotdb_cluster.cluster.transport.messages import META_LOG_END, LogEnd, MetaLogEnd, NodeRequest
from iotdb_cluster.common import nodetool
from iotdb_cluster.common.errors import CallerError, OutcomeUnknown, Status
from iotdb_cluster.common.limits import APPLY_BYTES_MAX
from iotdb_cluster.meta import ReplicaRole, command_error
from iotdb_cluster.raft import ConfChangeType, ConfState, EntryType, HardState, decode_conf_change

logger = logging.getLogger(__name__)

CALL_TIMEOUT_MS = 2_000
PROBES, PROBE_INTERVAL_MS = 4, 500  # a node that responds to none of the probes counts as dead
FOLLOW_MS = 20_000
CHECK_MS = 30_000  # interval of the check whether the node with the elected log is lost
_UNREACHABLE = (Status.NO_CONNECTION, Status.TIME_OUT)


class _RecoveryPlan(NamedTuple):
    """The new generation of the meta group, with the nodes that it includes and excludes."""

    generation: int
    survivors: tuple[int, ...]
    left_out: tuple[int, ...]


def configurations(view: ReplicaLog, joining: set[int]) -> tuple[list[tuple[int, ...]], set[int]]:
    """Return the voters of each Raft configuration in a log, and the members of the last one.

    These are the stored configuration and those of all later entries, committed or not. `joining` are members too: meta
    has admitted them, though the log may not have added them yet.
    """
    conf = view.conf_state
    voters, members = set(conf.voters), {*conf.voters, *conf.learners, *joining}
    voter_sets = [tuple(sorted(voters))]
    index = max(view.configured + 1, view.first_index())
    while index <= view.last_index():
        entries = view.read(index, view.last_index() + 1, APPLY_BYTES_MAX)
        for kind, data in zip(entries.kinds, entries.data, strict=True):
            if kind == EntryType.NORMAL:
                continue
            for change in decode_conf_change(data).changes:
                (voters.add if change.type is ConfChangeType.ADD_NODE else voters.discard)(change.node)
                (members.discard if change.type is ConfChangeType.REMOVE_NODE else members.add)(change.node)
            voter_sets.append(tuple(sorted(voters)))
        index = entries.last + 1
    return list(dict.fromkeys(voter_sets)), members


def survivors_may_continue(voters: tuple[int, ...], dead: set[int]) -> bool:
    """Return whether the surviving voters can safely continue without the dead ones.

    That requires that no committed entry is lost, and that the other voters cannot reach the same conclusion.
    """
    living = len(voters) - len(dead & set(voters))
    return 2 * living > len(voters) or (2 * living == len(voters) and min(voters) not in dead)


class ForcedMetaRecovery:
    """Runs `force-meta` on this node, or joins the new generation when another node runs it."""

    def __init__(self, node: NodeContext, replicas: Replicas, machine: MetaMachine) -> None:
        self._node = node
        self._replicas = replicas
        self._machine = machine
        self._forcing = asyncio.Lock()
        node.calls.serve(META_LOG_END, self._serve_log_end)
        node.calls.serve(messages.FORCE_META, self._follow)
        self.commands = [nodetool.ForceMeta.served_by(self._force_meta)]

    @property
    def _view(self) -> ReplicaLog:
        return self._node.log.view(self._node.id)

    @property
    def _awaited_node(self) -> int:
        """The id of the node that must promote this node to voter after a forced recovery, or 0 if there is none.

        It is the node whose log the recovery elected.
        """
        view, own_id = self._view, self._node.id
        waits = view.elected not in (0, own_id) and view.conf_state.voters == (view.elected,)
        return view.elected if waits else 0

    def _remedies(self, winner: int) -> str:
        return (
            f"this node has followed node {winner} into generation {self._view.generation} of the meta group, but "
            f"node {winner} does not lead it: restart node {winner}, and run iotdb nodetool force-meta there if it "
            "still does not lead; if it is permanently lost, run iotdb nodetool force-meta --accept-loss on this node, "
            "which loses what only that node had decided; if the other members continue without this node, remove it "
            "there and let it join again with empty directories"
        )

    async def run(self) -> None:
        """Periodically log advice for the operator while the node chosen to lead a forced recovery seems lost."""
        waited = False
        while True:
            await asyncio.sleep(CHECK_MS / 1000)
            winner = 0 if self._replicas.meta_leader or self._forcing.locked() else self._awaited_node
            if winner and waited:
                logger.warning("%s", self._remedies(winner))
            waited = bool(winner)

    # --- the operator's command ---------------------------------------------------------------------------------------

    async def _force_meta(self, request: nodetool.ForceMeta) -> nodetool.ForcedMeta:
        if self._forcing.locked():
            raise command_error("a forced recovery of the meta group is already running: wait for it to finish")
        await self._forcing.acquire()
        try:
            plan = await self._plan(accept_loss=bool(request.accept_loss))
        except BaseException:
            self._forcing.release()
            raise
        result: asyncio.Future[nodetool.ForcedMeta] = asyncio.get_running_loop().create_future()
        self._node.tasks.start(self._execute(plan, result), "forced recovery")
        return await result

    async def _execute(self, plan: _RecoveryPlan, result: asyncio.Future[nodetool.ForcedMeta]) -> None:
        """Execute a recovery plan and set `result`. This is a separate task, so it survives a client disconnect."""
        try:
            summary = await self._begin(plan)
            if not result.done():
                result.set_result(summary)
        except CallerError as error:
            logger.warning("forced recovery of the meta group failed: %s", error.message)
            if not result.done():
                result.set_exception(error)
        except Exception as error:
            if not result.done():
                result.set_exception(error)
            raise
        finally:
            self._forcing.release()

    async def _plan(self, *, accept_loss: bool) -> _RecoveryPlan:
        """Probe the members and plan the new generation. Raises CallerError if recovery is unsafe or unnecessary."""
        # Without a majority, this node cannot learn which of its entries are committed, so all of them count.
        state = await self._machine.state_at_end_of(self._view)
        if not state.bootstrapped:
            raise command_error("this node's meta log has no cluster yet: there is nothing to recover")
        for node in state.nodes:
            self._node.addresses.setdefault(node.id, node.address)

        # Any configuration in the log may be in force, so the voters of all of them are probed. After an unfinished
        # recovery, so are the nodes that it left out: they may still be running the old generation.
        own_id, view, record = self._node.id, self._view, state.meta_group
        joining = (
            {member.node for member in record.replicas if member.role is ReplicaRole.JOINING}
            if record is not None
            else set()
        )
        voter_sets, members = configurations(view, joining)
        winner = self._awaited_node
        others = {node.id for node in state.nodes if winner and not state.is_excluded(node.id)}
        probed = sorted({*members, *others, *(member for voters in voter_sets for member in voters)} - {own_id})
        ends = await self._collect_log_ends(probed)
        outside = sorted(set(ends) - members) if winner else []
        if outside:
            raise command_error(
                f"nodes {outside} are reachable, but generation {view.generation} of the meta group was started "
                "without them: they may have a majority of their own; stop them, or keep their cluster; "
                f"{self._remedies(winner)}"
            )

        dead = set(probed) - set(ends)
        left_out = tuple(sorted(members & dead))
        # The only voter of an unfinished recovery is a majority by itself, but accepts no entries until it has promoted
        # a learner. It may therefore need another recovery if learners are dead.
        awaits_learners = (
            view.elected == own_id and view.conf_state.voters == (own_id,) and bool(view.conf_state.learners)
        )
        if not left_out:
            raise command_error("every member of the meta group is reachable: no forced recovery is needed")
        if not awaits_learners and all(2 * len(dead & set(voters)) < len(voters) for voters in voter_sets):
            raise command_error("a majority of the meta group is alive: no forced recovery is needed")
        if not accept_loss:
            self._check_no_loss(voter_sets, dead, left_out, winner)

        # A failed attempt may have left survivors in a later generation, and they only follow into a still later one.
        return _RecoveryPlan(
            1 + max([view.generation, *(end.generation for end in ends.values())]),
            tuple(sorted(members & set(ends))),
            left_out,
        )

    def _check_no_loss(
        self, voter_sets: list[tuple[int, ...]], dead: set[int], left_out: tuple[int, ...], winner: int
    ) -> None:
        """Raise if the unreachable nodes may have committed entries that no survivor has, or may also recover."""
        unmet = [voters for voters in voter_sets if not survivors_may_continue(voters, dead)]
        if unmet and winner in dead:
            raise command_error(self._remedies(winner))
        lost = [voters for voters in unmet if 2 * len(dead & set(voters)) > len(voters)]
        if lost:
            raise command_error(
                f"the unreachable nodes {list(left_out)} were a majority of the members {list(lost[0])} of the meta "
                f"group: changes that only they committed after entry {self._view.last_index()} would be lost "
                "(members, slot owners, databases, TTLs, users); bring one back, or accept the loss with --accept-loss"
            )
        if unmet:
            raise command_error(
                f"the unreachable nodes {list(left_out)} are half of the members {list(unmet[0])} of the meta group "
                f"and include node {min(unmet[0])}: if this is only a network partition, they may continue without "
                "this half. Make sure that they are permanently stopped, then use --accept-loss: nothing is lost if "
                "they are stopped"
            )

    async def _collect_log_ends(self, nodes: list[int]) -> dict[int, LogEnd]:
        """Return the end of the meta log of each node that responds.

        Raises CallerError if the new generation must not begin with this node's log.
        """
        view, own_id = self._view, self._node.id
        ends: dict[int, MetaLogEnd] = {}
        silent = nodes
        for probe in range(PROBES):  # repeated, as a node that has just restarted is not dead
            await asyncio.sleep(PROBE_INTERVAL_MS / 1000 if probe and silent else 0)
            responses = await asyncio.gather(
                *(self._try_call(node, META_LOG_END, NodeRequest(own_id)) for node in silent)
            )
            ends |= {node: response for node, response in zip(silent, responses, strict=True) if response is not None}
            silent = [node for node in nodes if node not in ends]
        for node in silent:
            for other in ends:
                if await self._try_call(other, messages.IS_REACHED, NodeRequest(node)):
                    raise command_error(
                        f"node {node} would be excluded, but node {other} can reach it: repair the network, or stop it"
                    )
        own_end = view.term(view.last_index()), view.last_index()
        for node, response in ends.items():
            if response.left_out:
                raise command_error(
                    f"node {node} reports that node {own_id} is no longer a member of the cluster: "
                    "run the command on a member"
                )
            end = response.end
            if end.generation > view.generation and end.elected != own_id:
                raise command_error(
                    f"node {node} is in generation {end.generation} of the meta group, which began with the log of "
                    f"node {end.elected}; this node is in generation {view.generation}: run it on node {end.elected}"
                )
            if end.generation == view.generation and (end.term, end.last) > own_end:
                raise command_error(
                    f"the meta log of node {node} ends with entry {end.last} of term {end.term}, the log of this node "
                    f"({own_id}) with entry {own_end[1]} of term {own_end[0]}: run it on node {node}"
                )
        return {node: response.end for node, response in ends.items()}

    async def _try_call[RequestT, ResponseT](
        self, node: int, method: PeerMethod[RequestT, ResponseT], request: RequestT
    ) -> ResponseT | None:
        """Call a node and return its response, or None if it is unreachable. Raises CallerError if it refuses."""
        try:
            return await self._node.send(node, method, request, CALL_TIMEOUT_MS)
        except CallerError as error:
            if isinstance(error, OutcomeUnknown) or error.code in _UNREACHABLE:
                return None
            raise command_error(f"node {node} refused the request: {error.message}; try again") from None

    async def _begin(self, plan: _RecoveryPlan) -> nodetool.ForcedMeta:
        """Begin the new generation. This node switches last, so nothing is committed before all survivors have."""
        own_id = self._node.id
        view = await self._replicas.stop_meta()
        last = view.last_index()
        term = view.term(last)
        try:
            request = messages.ForceMeta(*plan, own_id, term, last)
            responses = await self._node.calls.call_each(
                plan.survivors, messages.FORCE_META, request, self._node.deadline(FOLLOW_MS)
            )
            for node, failure in zip(plan.survivors, responses, strict=True):
                if failure is not None:
                    raise command_error(
                        f"node {node} did not join generation {plan.generation} of the meta group: {failure.message}; "
                        "nothing is lost: run the command again"
                    )
            members = ConfState((own_id,), plan.survivors)
            logger.warning(
                "the meta group begins generation %d with the log of this node, up to entry %d of term %d, without "
                "nodes %s", plan.generation, last, term, list(plan.left_out),
            )  # fmt: skip
            hard = view.hard_state
            await submit_and_wait(
                self._node.log,
                ConfigurationRecord(own_id, members, last, plan.generation, own_id),
                StateRecord(own_id, HardState(hard.term, hard.vote, last)),
            )
        finally:
            await self._replicas.start_meta()
        return nodetool.ForcedMeta(*plan, own_id, term, last)

    # --- served to the node that runs the command ---------------------------------------------------------------------

    async def _serve_log_end(self, request: NodeRequest, _: Deadline) -> MetaLogEnd:
        state, view = self._machine.state, self._view
        left_out = state.bootstrapped and (state.is_removed_node(request.node) or state.is_excluded(request.node))
        end = LogEnd(view.generation, view.term(view.last_index()), view.last_index(), view.elected)
        return MetaLogEnd(end, left_out)

    async def _follow(self, request: messages.ForceMeta, deadline: Deadline) -> None:
        if self._forcing.locked():
            raise CallerError(Status.PARTITION_NOT_READY, f"node {self._node.id} is already running force-meta")
        async with self._forcing:
            await self._leave_generation(request, deadline)

    async def _leave_generation(self, request: messages.ForceMeta, deadline: Deadline) -> None:
        """Move this node's meta replica permanently out of its old generation during a forced recovery.

        Only committed entries are kept. The log that the recovery elected has the rest.
        """
        own_id, generation, winner = self._node.id, request.generation, request.winner
        elected_end = request.term, request.last

        # The log may have grown since it was probed, so it is compared again once the replica has stopped. Entries
        # beyond the elected log might be committed, and would be lost.
        view = await self._replicas.stop_meta()
        try:
            own_end = view.term(view.last_index()), view.last_index()
            if generation <= view.generation or own_end > elected_end:
                raise command_error(
                    f"node {own_id} is in generation {view.generation}, and its meta log ends with entry {own_end[1]} "
                    f"of term {own_end[0]}: generation {generation} cannot begin with a log that ends with entry "
                    f"{elected_end[1]} of term {elected_end[0]}"
                )

            # The InstallRecord discards all entries, so a checkpoint must have the applied ones first.
            index, term = max(1, self._machine.index), max(1, self._machine.term)
            try:
                async with deadline.timeout():
                    await self._replicas.wait_for_meta_checkpoint(index)
            except TimeoutError:
                raise CallerError(
                    Status.TIME_OUT, f"node {own_id} has no checkpoint of the meta group yet: try again"
                ) from None

            # One submission is atomic, so a crash leaves this replica entirely in one generation or the other.
            members = ConfState((winner,), tuple(request.survivors))
            hard = view.hard_state
            logger.warning("the meta group begins generation %d with the log of node %d", generation, winner)
            await submit_and_wait(
                self._node.log,
                InstallRecord(own_id, index, term, members),
                ConfigurationRecord(own_id, members, index, generation, winner),
                StateRecord(own_id, HardState(max(hard.term, term), hard.vote if hard.term >= term else 0, index)),
            )
        finally:
            await self._replicas.start_meta()
