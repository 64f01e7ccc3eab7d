"""Routes calls to a group's leader, following redirects and giving up early on unresponsive nodes."""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence

from iotdb_cluster.cluster.transport.calls import Deadline
from iotdb_cluster.common.backoff import Backoff
from iotdb_cluster.common.errors import CallerError, NotLeader, OutcomeUnknown, Status
from iotdb_cluster.common.limits import FORWARD_HOPS_MAX
from iotdb_cluster.data.outcomes import NotReady
from iotdb_cluster.runtime.world import World

type LivenessProbe = Callable[[int, float], Awaitable[object]]

_BACKOFF = Backoff(first_ms=5, longest_ms=200)
_RETRYABLE_CODES = (
    Status.NO_CONNECTION,
    Status.NO_LEADER,
    Status.PARTITION_NOT_READY,
    Status.CONSISTENCY_FAILURE,  # from a partitioned leader: there may be a new one by now
)
RESPONSE_WEIGHT = 0.2  # weight of the newest measurement in the moving average
RESPONSE_HALF_LIFE_MS = 10_000
ATTEMPT_MS_MAX = 5_000  # limit for an attempt on a silent node, which must not use up the whole deadline
SUSPECT_MS = 600  # the same limit if the node's data port is known to be unreachable
_BOOTSTRAPPING = "the cluster is still bootstrapping, try again"


class ResponseTimes:
    """A moving average of each node's read latency. It decays over time, so that a slow node is tried again."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._averages: dict[int, tuple[float, float]] = {}  # node -> (ms, when it was measured)

    def expected_ms(self, node: int) -> float:
        """Return a node's expected latency, or 0 if it has never been measured."""
        ms, measured_ms = self._averages.get(node, (0.0, 0.0))
        return float(ms * 0.5 ** ((self._world.clock.monotonic_ms() - measured_ms) / RESPONSE_HALF_LIFE_MS))

    def record(self, node: int, ms: float) -> None:
        before = self.expected_ms(node)
        average = ms if node not in self._averages else before + RESPONSE_WEIGHT * (ms - before)
        self._averages[node] = (average, self._world.clock.monotonic_ms())

    def fastest_first(self, nodes: Sequence[int]) -> list[int]:
        """Sort nodes by expected latency, then by id."""
        return sorted(nodes, key=lambda node: (self.expected_ms(node), node))


async def failing_probe(node: int, _: float) -> None:
    """Fail every liveness probe. With this default, an attempt is abandoned after half of its time limit."""
    raise CallerError(Status.NO_CONNECTION, f"node {node} was not contacted")


class _Attempt:
    """One call to one node. It continues while the node passes liveness probes, so that slow work is not repeated."""

    def __init__(self, node: int, probe: LivenessProbe, patience_ms: float) -> None:
        """Start watching a call. It is abandoned after `patience_ms` without a response or a successful probe."""
        self.node = node
        self.limit = asyncio.timeout(None)
        self.is_responsive = False  # the node has passed a liveness probe since the call began
        self._probe = probe
        self._half_ms = patience_ms / 2
        self._probe_task: asyncio.Task[None] | None = None
        self._timer = asyncio.get_running_loop().call_later(self._half_ms / 1000, self._start_probe)

    def give_up(self) -> None:
        if not self.limit.expired():
            self.limit.reschedule(asyncio.get_running_loop().time())

    def end(self) -> None:
        self._timer.cancel()
        if self._probe_task is not None:
            self._probe_task.cancel()

    def _start_probe(self) -> None:
        self._probe_task = asyncio.get_running_loop().create_task(self._run_probe())

    async def _run_probe(self) -> None:
        try:
            await self._probe(self.node, self._half_ms)
        except CallerError:
            self.give_up()
        else:
            self.is_responsive = True
            self._timer = asyncio.get_running_loop().call_later(self._half_ms / 1000, self._start_probe)


class Leaders:
    """A router that sends calls to the current leader of a group, or to its fastest member."""

    def __init__(
        self,
        world: World,
        local_leader: Callable[[int], int],
        members: Callable[[int], list[int]],
        probe: LivenessProbe = failing_probe,
        patience_ms: Callable[[float], float] = lambda timeout_ms: timeout_ms,
    ) -> None:
        """Create a router. `local_leader(group)` returns the leader's node according to the local replica, or 0.

        `probe(node, ms)` returns when the node has responded, and raises CallerError if that takes longer than `ms`.
        `patience_ms(ms)` extends a short timeout for the current round trips, of which a relayed probe needs two.
        """
        self._world = world
        self._local_leader = local_leader
        self._probe = probe
        self._patience_ms = patience_ms
        self.members = members
        self._hints: dict[int, int] = {}
        self._suspects: set[int] = set()
        self._running: dict[int, dict[_Attempt, None]] = defaultdict(dict)  # by group: attempts in progress
        self._pausing: dict[int, dict[asyncio.Future[None], None]] = {}  # by group: requests waiting for a leader, FIFO
        self.response_times = ResponseTimes(world)

    def on_leader_change(self, group: int) -> None:
        """Redirect a group's waiting requests after the local replica has seen a new leader.

        A former leader that hangs or is partitioned sends no error, so waiting for it would cost `ATTEMPT_MS_MAX`. A
        request stays with a node that has passed a probe since it was sent, because that node refuses whatever only a
        leader may do.
        """
        leader = self._local_leader(group)
        if leader:
            for pause in self._pausing.pop(group, ()):
                if not pause.done():
                    pause.set_result(None)
            for attempt in self._running.get(group, ()):
                if attempt.node != leader and not attempt.is_responsive:
                    attempt.give_up()

    def suspect(self, nodes: set[int]) -> None:
        """Set the nodes with unreachable data ports, and abandon calls to them that no local replica can redirect."""
        new_suspects, self._suspects = nodes - self._suspects, nodes
        for group, attempts in self._running.items() if new_suspects else ():
            for attempt in attempts:
                if (
                    attempt.node in new_suspects
                    and self._may_be_deposed(group, attempt.node)
                    and not attempt.is_responsive
                ):
                    attempt.give_up()

    def _may_be_deposed(self, group: int, node: int) -> bool:
        """Return whether a node is unreachable and its group may have elected a new leader unnoticed by this node."""
        return node in self._suspects and not self._local_leader(group) and len(self.members(group)) > 2

    async def _attempt[T](
        self,
        node: int,
        call: Callable[[int, Deadline], Awaitable[T]],
        deadline: Deadline,
        running: dict[_Attempt, None],
        patience_ms: float = math.inf,
    ) -> T:
        """Make one retryable call, registered in `running`. Raises OutcomeUnknown if it is abandoned."""
        attempt = _Attempt(node, self._probe, min(self._patience_ms(patience_ms), ATTEMPT_MS_MAX))
        running[attempt] = None
        try:
            async with attempt.limit:
                return await call(node, deadline)
        except TimeoutError:
            if not attempt.limit.expired():
                raise
            raise OutcomeUnknown(f"node {node} did not respond, or is no longer the leader") from None
        finally:
            del running[attempt]
            attempt.end()

    def leader(self, group: int) -> int:
        """Return the group's leader node according to the local replica, or 0 without a replica or a known leader."""
        return self._local_leader(group)

    def guess(self, group: int) -> int:
        """Return the node that most probably leads the group, or 0 if there is no such group."""
        local_leader = self._local_leader(group)
        if local_leader:
            return local_leader
        members, hint = self.members(group), self._hints.get(group, 0)
        if hint in members:  # a node that has left the group cannot lead it
            return hint
        return members[0] if members else 0

    def skip_guess(self, group: int) -> None:
        """Advance `guess` to the next member, after the guessed node proved not to be the leader and gave no hint."""
        self._hints[group] = self._next_candidate(group, self.guess(group))

    async def run[T](
        self,
        group: int,
        attempt: Callable[[int, Deadline], Awaitable[T]],
        deadline: Deadline,
        *,
        repeatable: bool,
        search_ms: float = math.inf,
    ) -> T:
        """Call `attempt(node, deadline)` on the group's leader, retrying on other members until the deadline.

        A leader must respond or pass a liveness probe within `search_ms`; its response may take until the deadline.

        The call is retried after NotLeader, if the node is unreachable, if the group has no leader or is not ready for
        the slot, and, if it is `repeatable` (a read, or a write with a request id), after an unknown outcome. Other
        errors are raised at once. After an unknown outcome, however, a refusal does not prove that the request had no
        effect, so the outcome stays unknown.
        """
        unknown: OutcomeUnknown | None = None
        failures = 0
        hops, search = 0, deadline.within(search_ms)
        node = self.guess(group)
        while True:
            failure: CallerError
            hint = 0
            began_ms = self._world.clock.monotonic_ms()
            if not node:
                failure = CallerError(Status.PARTITION_NOT_READY, _BOOTSTRAPPING)
            else:
                try:
                    if repeatable:
                        limit_ms = min(search_ms, SUSPECT_MS) if self._may_be_deposed(group, node) else search_ms
                        response = await self._attempt(node, attempt, deadline, self._running[group], limit_ms)
                    else:
                        response = await attempt(node, deadline)
                    self._hints[group] = node
                    self._record_wait(deadline, f"group {group}, response from node {node}", began_ms)
                    return response
                except NotLeader as error:
                    failure, hint = error, error.leader
                except OutcomeUnknown as error:
                    if not repeatable:
                        raise
                    failure = unknown = error
                except NotReady as error:
                    if error.shard_closed:
                        raise
                    failure = error
                except CallerError as error:
                    if type(error) is not CallerError:  # its subclasses, such as Moved, are final
                        raise
                    if error.code not in _RETRYABLE_CODES:
                        raise unknown or error from None
                    failure = error
            # Advance even if this request has timed out, so that the next one does not wait for the same node.
            self._hints[group] = self._next_candidate(group, node)
            self._record_wait(deadline, f"group {group}: {failure.message}", began_ms)
            hops += 1
            if hint and hint != node and hops <= FORWARD_HOPS_MAX and not search.passed:
                node = self._hints[group] = hint
                continue
            hops = 0  # two nodes that name each other as leader: pause
            failures += 1
            wait_ms = _BACKOFF.pause_ms(failures, self._world.random)
            if search.left_ms <= wait_ms:
                raise unknown or failure
            began_ms = self._world.clock.monotonic_ms()
            await self._pause(group, wait_ms)
            self._record_wait(deadline, f"group {group}: {failure.message}", began_ms)
            node = self._next_candidate(group, node)

    async def _pause(self, group: int, ms: float) -> None:
        """Sleep for `ms`, or until the local replica sees a new leader."""
        pausing = self._pausing.setdefault(group, {})
        woken: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        pausing[woken] = None
        try:
            await asyncio.wait([woken], timeout=ms / 1000)
        finally:
            pausing.pop(woken, None)
            if not pausing and self._pausing.get(group) is pausing:
                del self._pausing[group]

    def _record_wait(self, deadline: Deadline, reason: str, since_ms: float) -> None:
        deadline.waits.add(reason, self._world.clock.monotonic_ms() - since_ms)

    async def nearest[T](self, group: int, attempt: Callable[[int, Deadline], Awaitable[T]], deadline: Deadline) -> T:
        """Run a read, `attempt(node, deadline)`, on the group's fastest member, falling back to the others."""
        failures = 0
        while True:
            failure = CallerError(Status.PARTITION_NOT_READY, _BOOTSTRAPPING)
            for node in self.response_times.fastest_first(self.members(group)):
                began_ms = self._world.clock.monotonic_ms()
                try:
                    response = await self._attempt(node, attempt, deadline, {})
                except CallerError as error:
                    retried = type(error) is CallerError and error.code in (*_RETRYABLE_CODES, Status.TIME_OUT)
                    if not retried and not isinstance(error, OutcomeUnknown | NotReady):
                        raise
                    self.response_times.record(node, ATTEMPT_MS_MAX)
                    failure = error
                else:
                    self.response_times.record(node, self._world.clock.monotonic_ms() - began_ms)
                    return response
            failures += 1
            wait_ms = _BACKOFF.pause_ms(failures, self._world.random)
            if deadline.left_ms <= wait_ms:
                raise failure
            await asyncio.sleep(wait_ms / 1000)

    def _next_candidate(self, group: int, last: int) -> int:
        local_leader = self._local_leader(group)
        if local_leader:
            return local_leader
        members = self.members(group)
        if not members:
            return 0
        return members[(members.index(last) + 1) % len(members)] if last in members else members[0]

    def add_hints(self, hints: Mapping[int, int]) -> None:
        """Record leader hints (node by group) that other nodes have reported."""
        self._hints.update(hints)
