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
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, NamedTuple

from iotdb_cluster.cluster.log import Configuration, Install, ReplicaLog, State, submitted
from iotdb_cluster.cluster.replicas import MetaMachine, NodeContext, Replicas
from iotdb_cluster.cluster.transport import Answer, Deadline, Method, Question, messages
from iotdb_cluster.cluster.transport.messages import META_LOG_END, LogEnd, MetaLogEnd, OfNode
from iotdb_cluster.common.errors import CallerError, OutcomeUnknown, Status
from iotdb_cluster.common.limits import APPLY_BYTES_MAX
from iotdb_cluster.meta import Role, refused
from iotdb_cluster.raft import ConfChangeType, ConfState, EntryKind, HardState, decode_conf_change

logger = logging.getLogger(__name__)

FORCE_META = "force-meta"  # name of the nodetool command
ASK_MS = 2_000
PROBES, PROBE_AGAIN_MS = 4, 500  # a node that responds to none of the probes counts as dead
FOLLOW_MS = 20_000
CHECK_MS = 30_000  # interval of the check whether the node with the elected log is lost
_UNREACHED = (Status.NO_CONNECTION, Status.TIME_OUT)


class _Plan(NamedTuple):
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
    found = [tuple(sorted(voters))]
    at = max(view.configured + 1, view.first_index())
    while at <= view.last_index():
        entries = view.read(at, view.last_index() + 1, APPLY_BYTES_MAX)
        for kind, data in zip(entries.kinds, entries.data, strict=True):
            if kind == EntryKind.NORMAL:
                continue
            for one in decode_conf_change(data).changes:
                (voters.add if one.type is ConfChangeType.ADD_NODE else voters.discard)(one.node)
                (members.discard if one.type is ConfChangeType.REMOVE_NODE else members.add)(one.node)
            found.append(tuple(sorted(voters)))
        at = entries.last + 1
    return list(dict.fromkeys(found)), members


def may_decide(voters: tuple[int, ...], dead: set[int]) -> bool:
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
        node.calls.serve(META_LOG_END, self._log_end)
        node.calls.serve(messages.FORCE_META, self._follow)
        self.commands: Mapping[str, Callable[[dict[str, Any]], Awaitable[dict[str, Any]]]] = {
            FORCE_META: self._force_meta
        }

    @property
    def _view(self) -> ReplicaLog:
        return self._node.log.view(self._node.id)

    @property
    def _followed(self) -> int:
        """The node with the elected log if this node is waiting for it to be promoted to voter, and otherwise 0."""
        view, me = self._view, self._node.id
        waits = view.elected not in (0, me) and view.conf_state.voters == (view.elected,)
        return view.elected if waits else 0

    def _remedies(self, winner: int) -> str:
        return (
            f"this node has followed node {winner} into generation {self._view.generation} of the meta group, but "
            f"node {winner} does not lead it: restart node {winner}, and run force-meta there if it still does not "
            "lead; if it is permanently lost, run force-meta --accept-loss on this node, which loses what only that "
            "node had decided; if the other members continue without this node, remove it there and let it join again "
            "with empty directories"
        )

    async def run(self) -> None:
        """Periodically log advice for the operator while the node with the elected log seems lost."""
        waited = False
        while True:
            await asyncio.sleep(CHECK_MS / 1000)
            winner = 0 if self._replicas.meta_leader or self._forcing.locked() else self._followed
            if winner and waited:
                logger.warning("%s", self._remedies(winner))
            waited = bool(winner)

    # --- the operator's command ---------------------------------------------------------------------------------------

    async def _force_meta(self, request: dict[str, Any]) -> dict[str, Any]:
        if self._forcing.locked():
            raise refused("a forced recovery of the meta group is already running: wait for it to finish")
        await self._forcing.acquire()
        try:
            plan = await self._plan(accept_loss=bool(request.get("accept_loss")))
        except BaseException:
            self._forcing.release()
            raise
        answer: asyncio.Future[dict[str, Any]] = asyncio.get_running_loop().create_future()
        self._node.tasks.start(self._carry_out(plan, answer))
        return await answer

    async def _carry_out(self, plan: _Plan, answer: asyncio.Future[dict[str, Any]]) -> None:
        """Execute a recovery plan and set `result`. This is a separate task, so it survives a client disconnect."""
        try:
            begun = await self._begin(plan)
            if not answer.done():
                answer.set_result(begun)
        except CallerError as error:
            logger.warning("forced recovery of the meta group failed: %s", error.message)
            if not answer.done():
                answer.set_exception(error)
        finally:
            self._forcing.release()

    async def _plan(self, *, accept_loss: bool) -> _Plan:
        """Probe the members and plan the new generation. Raises CallerError if recovery is unsafe or unnecessary."""
        state = await self._machine.state_at_end_of(self._view)
        if not state.bootstrapped:
            raise refused("this node's meta log has no cluster yet: there is nothing to recover")
        for node in state.nodes:
            self._node.addresses.setdefault(node.id, node.address)
        me, view, record = self._node.id, self._view, state.meta_group
        joining = {one.node for one in record.replicas if one.role is Role.JOINING} if record is not None else set()
        known, members = configurations(view, joining)
        winner = self._followed
        others = {node.id for node in state.nodes if winner and not state.left_out(node.id)}
        asked = sorted({*members, *others, *(one for voters in known for one in voters)} - {me})
        ends = await self._ends(asked)
        outside = sorted(set(ends) - members) if winner else []
        if outside:
            raise refused(
                f"nodes {outside} are reachable, but generation {view.generation} of the meta group was started "
                "without them: they may have a majority of their own; stop them, or keep their cluster; "
                f"{self._remedies(winner)}"
            )
        dead = set(asked) - set(ends)
        left_out = tuple(sorted(members & dead))
        waits = view.elected == me and view.conf_state.voters == (me,) and bool(view.conf_state.learners)
        if not left_out:
            raise refused("every member of the meta group is reachable: no forced recovery is needed")
        if not waits and all(2 * len(dead & set(voters)) < len(voters) for voters in known):
            raise refused("a majority of the meta group is alive: no forced recovery is needed")
        if not accept_loss:
            self._check_no_loss(known, dead, left_out, winner)
        return _Plan(
            1 + max([view.generation, *(end.generation for end in ends.values())]),
            tuple(sorted(members & set(ends))),
            left_out,
        )

    def _check_no_loss(
        self, known: list[tuple[int, ...]], dead: set[int], left_out: tuple[int, ...], winner: int
    ) -> None:
        """Raise if the unreachable nodes may have committed entries that no survivor has, or may also recover."""
        unmet = [voters for voters in known if not may_decide(voters, dead)]
        if unmet and winner in dead:
            raise refused(self._remedies(winner))
        lost = [voters for voters in unmet if 2 * len(dead & set(voters)) > len(voters)]
        if lost:
            raise refused(
                f"the unreachable nodes {list(left_out)} were a majority of the members {list(lost[0])} of the meta "
                f"group: changes that only they committed after entry {self._view.last_index()} would be lost "
                "(members, slot owners, databases, TTLs, users); bring one back, or accept the loss with --accept-loss"
            )
        if unmet:
            raise refused(
                f"the unreachable nodes {list(left_out)} are half of the members {list(unmet[0])} of the meta group "
                f"and include node {min(unmet[0])}: if this is only a network partition, they may continue without "
                "this half. Make sure that they are permanently stopped, then use --accept-loss: nothing is lost if "
                "they are stopped"
            )

    async def _ends(self, nodes: list[int]) -> dict[int, LogEnd]:
        """Return the end of the meta log of each node that responds.

        Raises CallerError if the new generation must not begin with this node's log.
        """
        view, me = self._view, self._node.id
        found: dict[int, MetaLogEnd] = {}
        silent = nodes
        for probe in range(PROBES):  # repeated, as a node that has just restarted is not dead
            await asyncio.sleep(PROBE_AGAIN_MS / 1000 if probe and silent else 0)
            answers = await asyncio.gather(*(self._ask(node, META_LOG_END, OfNode(me)) for node in silent))
            found |= {node: answer for node, answer in zip(silent, answers, strict=True) if answer is not None}
            silent = [node for node in nodes if node not in found]
        for node in silent:
            for other in found:
                if await self._ask(other, messages.IS_REACHED, OfNode(node)):
                    raise refused(
                        f"node {node} would be excluded, but node {other} can reach it: repair the network, or stop it"
                    )
        mine = view.term(view.last_index()), view.last_index()
        for node, answer in found.items():
            if answer.left_out:
                raise refused(
                    f"node {node} reports that node {me} is no longer a member of the cluster: run the command on a "
                    "member"
                )
            end = answer.end
            if end.generation > view.generation and end.elected != me:
                raise refused(
                    f"node {node} is in generation {end.generation} of the meta group, which began with the log of "
                    f"node {end.elected}; this node is in generation {view.generation}: run it on node {end.elected}"
                )
            if end.generation == view.generation and (end.term, end.last) > mine:
                raise refused(
                    f"the meta log of node {node} ends with entry {end.last} of term {end.term}, the log of this node "
                    f"({me}) with entry {mine[1]} of term {mine[0]}: run it on node {node}"
                )
        return {node: answer.end for node, answer in found.items()}

    async def _ask(self, node: int, method: Method[Question, Answer], question: Question) -> Answer | None:
        """Call a node and return its response, or None if it is unreachable. Raises CallerError if it refuses."""
        try:
            return await self._node.ask(node, method, question, ASK_MS)
        except CallerError as error:
            if isinstance(error, OutcomeUnknown) or error.code in _UNREACHED:
                return None
            raise refused(f"node {node} refused the request: {error.message}; try again") from None

    async def _begin(self, plan: _Plan) -> dict[str, Any]:
        """Begin the new generation. This node switches last, so nothing is committed before all survivors have."""
        me = self._node.id
        view = await self._replicas.stop_meta()
        last = view.last_index()
        term = view.term(last)
        try:
            order = messages.ForceMeta(*plan, me, term, last)
            answers = await self._node.calls.call_each(
                plan.survivors, messages.FORCE_META, order, self._node.deadline(FOLLOW_MS)
            )
            for node, failure in zip(plan.survivors, answers, strict=True):
                if failure is not None:
                    raise refused(
                        f"node {node} did not join generation {plan.generation} of the meta group: {failure.message}; "
                        "nothing is lost: run the command again"
                    )
            members = ConfState((me,), plan.survivors)
            logger.warning(
                "the meta group begins generation %d with the log of this node, up to entry %d of term %d, without "
                "nodes %s", plan.generation, last, term, list(plan.left_out),
            )  # fmt: skip
            hard = view.hard_state
            await submitted(
                self._node.log,
                Configuration(me, members, last, plan.generation, me),
                State(me, HardState(hard.term, hard.vote, last)),
            )
        finally:
            await self._replicas.start_meta()
        return {**plan._asdict(), "node": me, "term": term, "last": last}

    # --- served to the node that runs the command ---------------------------------------------------------------------

    async def _log_end(self, asked: OfNode, _: Deadline) -> MetaLogEnd:
        state, view = self._machine.state, self._view
        left_out = state.bootstrapped and (state.removed_node(asked.node) or state.left_out(asked.node))
        end = LogEnd(view.generation, view.term(view.last_index()), view.last_index(), view.elected)
        return MetaLogEnd(end, left_out)

    async def _follow(self, order: messages.ForceMeta, deadline: Deadline) -> None:
        if self._forcing.locked():
            raise CallerError(Status.PARTITION_NOT_READY, f"node {self._node.id} is already running force-meta")
        async with self._forcing:
            await self._leave_generation(order, deadline)

    async def _leave_generation(self, order: messages.ForceMeta, deadline: Deadline) -> None:
        """Leave the old meta generation permanently, keeping only committed entries. The elected log has the rest."""
        me, generation, winner = self._node.id, order.generation, order.winner
        theirs = order.term, order.last
        view = await self._replicas.stop_meta()
        try:
            mine = view.term(view.last_index()), view.last_index()
            if generation <= view.generation or mine > theirs:
                raise refused(
                    f"node {me} is in generation {view.generation}, and its meta log ends with entry {mine[1]} of "
                    f"term {mine[0]}: generation {generation} cannot begin with a log that ends with entry "
                    f"{theirs[1]} of term {theirs[0]}"
                )
            index, term = max(1, self._machine.index), max(1, self._machine.term)
            try:
                async with deadline.timeout():
                    await self._replicas.meta_checkpointed(index)
            except TimeoutError:
                raise CallerError(
                    Status.TIME_OUT, f"node {me} has no checkpoint of the meta group yet: try again"
                ) from None
            members = ConfState((winner,), tuple(order.survivors))
            hard = view.hard_state
            logger.warning("the meta group begins generation %d with the log of node %d", generation, winner)
            await submitted(
                self._node.log,
                Install(me, index, term, members),
                Configuration(me, members, index, generation, winner),
                State(me, HardState(max(hard.term, term), hard.vote if hard.term >= term else 0, index)),
            )
        finally:
            await self._replicas.start_meta()
