"""Finding the leader of a group: follow hints, and do not wait long for a node that does not respond."""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TypeAlias, TypeVar

from iotdb_cluster.cluster.transport.calls import Deadline
from iotdb_cluster.common.errors import CallerError, NotLeader, OutcomeUnknown, Status
from iotdb_cluster.common.limits import FORWARD_HOPS_MAX
from iotdb_cluster.data.outcomes import NotReady
from iotdb_cluster.runtime.world import World

T = TypeVar("T")
Alive: TypeAlias = Callable[[int, float], Awaitable[object]]

RETRY_MS_FIRST = 5
RETRY_MS_MAX = 200
_RETRIED = (
    Status.NO_CONNECTION,
    Status.NO_LEADER,
    Status.PARTITION_NOT_READY,
    Status.CONSISTENCY_FAILURE,  # from a partitioned leader: there may be a new one by now
)
RESPONSE_WEIGHT = 0.2  # of the newest measurement in the moving average
RESPONSE_HALF_LIFE_MS = 10_000  # of a measurement
ATTEMPT_MS_MAX = 5_000  # of one attempt without a sign of life: a dead node must not use up the whole deadline
SUSPECT_MS = 600  # the same for a node whose data port is known to be cut
_FORMING = "the cluster is still bootstrapping, try again"


class ResponseTimes:
    """How fast nodes answer reads: a moving average per node that decays, so that a slow node is tried again."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._averages: dict[int, tuple[float, float]] = {}  # node -> (ms, when it was measured)

    def expected_ms(self, node: int) -> float:
        """0 for a node that was never asked."""
        ms, at = self._averages.get(node, (0.0, 0.0))
        return float(ms * 0.5 ** ((self._world.clock.monotonic_ms() - at) / RESPONSE_HALF_LIFE_MS))

    def took(self, node: int, ms: float) -> None:
        before = self.expected_ms(node)
        average = ms if node not in self._averages else before + RESPONSE_WEIGHT * (ms - before)
        self._averages[node] = (average, self._world.clock.monotonic_ms())

    def ordered(self, nodes: Sequence[int]) -> list[int]:
        """Fastest first; ties go to the lower node id."""
        return sorted(nodes, key=lambda node: (self.expected_ms(node), node))


async def no_sign_of_life(node: int, _: float) -> None:
    """For `Leaders` that cannot ask: an attempt gets half of its time, however busy its node is."""
    raise CallerError(Status.NO_CONNECTION, f"node {node} was not contacted")


class _Attempt:
    """A call at one node. It goes on as long as that node lives: what takes long is not begun a second time."""

    def __init__(self, node: int, alive: Alive, patience_ms: float) -> None:
        """Without an answer or a sign of life for `patience_ms` it is given up."""
        self.node = node
        self.limit = asyncio.timeout(None)
        self.at_work = False  # its node has shown since that it lives
        self._alive = alive
        self._half_ms = patience_ms / 2
        self._asking: asyncio.Task[None] | None = None
        self._timer = asyncio.get_running_loop().call_later(self._half_ms / 1000, self._look)

    def give_up(self) -> None:
        if not self.limit.expired():
            self.limit.reschedule(asyncio.get_running_loop().time())

    def end(self) -> None:
        self._timer.cancel()
        if self._asking is not None:
            self._asking.cancel()

    def _look(self) -> None:
        self._asking = asyncio.get_running_loop().create_task(self._ask())

    async def _ask(self) -> None:
        try:
            await self._alive(self.node, self._half_ms)
        except CallerError:
            self.give_up()
        else:
            self.at_work = True
            self._timer = asyncio.get_running_loop().call_later(self._half_ms / 1000, self._look)


class Leaders:
    """Runs calls at the current leader of a group, or at the member that answers fastest."""

    def __init__(
        self,
        world: World,
        known: Callable[[int], int],
        members: Callable[[int], list[int]],
        alive: Alive = no_sign_of_life,
    ) -> None:
        """`known(group)`: the node that leads according to this node's own replica, or 0.

        `alive(node, ms)` returns when the node has answered; CallerError where it does not within that time.
        """
        self._world = world
        self._known = known
        self._alive = alive
        self.members = members
        self._hints: dict[int, int] = {}
        self._suspects: set[int] = set()
        self._running: dict[int, dict[_Attempt, None]] = defaultdict(dict)  # by group: attempts in progress
        self._pausing: dict[int, dict[asyncio.Future[None], None]] = {}  # by group: requests waiting for a leader, FIFO
        self.response_times = ResponseTimes(world)

    def changed(self, group: int) -> None:
        """This node's replica has learned of a new leader: requests that wait for one, or for the former one, ask it.

        A former leader that hangs or is partitioned does not refuse; waiting for it would cost `ATTEMPT_MS_MAX`. One
        that was seen at work since the request came goes on with it: it refuses what a leader alone may do.
        """
        leader = self._known(group)
        if leader:
            for pause in self._pausing.pop(group, ()):
                if not pause.done():
                    pause.set_result(None)
            for attempt in self._running.get(group, ()):
                if attempt.node != leader and not attempt.at_work:
                    attempt.give_up()

    def suspect(self, nodes: set[int]) -> None:
        """Set the nodes whose data port is cut. Requests that `changed` will not redirect stop waiting for them."""
        fresh, self._suspects = nodes - self._suspects, nodes
        for group, attempts in self._running.items() if fresh else ():
            for attempt in attempts:
                if attempt.node in fresh and self._is_doubtful(group, attempt.node) and not attempt.at_work:
                    attempt.give_up()

    def _is_doubtful(self, group: int, node: int) -> bool:
        """Whether a node is cut off, and others may have elected a leader without this node learning of it."""
        return node in self._suspects and not self._known(group) and len(self.members(group)) > 2

    async def _attempt(
        self,
        node: int,
        call: Callable[[int, Deadline], Awaitable[T]],
        deadline: Deadline,
        running: dict[_Attempt, None],
        patience_ms: float = math.inf,
    ) -> T:
        """One repeatable attempt, listed in `running`; OutcomeUnknown if it is given up."""
        attempt = _Attempt(node, self._alive, min(patience_ms, ATTEMPT_MS_MAX))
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
        """The node that leads the group according to this node's own replica; 0 if it has none or knows none."""
        return self._known(group)

    def guess(self, group: int) -> int:
        """The node that most probably leads the group; 0 if there is no such group."""
        known = self._known(group)
        if known:
            return known
        members, hint = self.members(group), self._hints.get(group, 0)
        if hint in members:  # a node that has left the group cannot lead it
            return hint
        return members[0] if members else 0

    def pass_over(self, group: int) -> None:
        """The node that `guess` named is not the leader and gave no hint: guess another one."""
        self._hints[group] = self._next(group, self.guess(group))

    async def run(
        self,
        group: int,
        attempt: Callable[[int, Deadline], Awaitable[T]],
        deadline: Deadline,
        *,
        repeatable: bool,
        search_ms: float = math.inf,
    ) -> T:
        """`attempt(node, deadline)` at the leader, retried at other members until the deadline.

        Within `search_ms` a leader must have answered or shown that it lives; its answer has until the deadline.

        Retried are NotLeader, an unreachable node, a group without a leader, one that is not ready for the slot yet,
        and, if `repeatable` (a read, or the same request id again), an unknown outcome. Other errors are raised at
        once, with one exception: after an unknown outcome a later refusal does not prove that the request had no
        effect, so that the outcome stays unknown.
        """
        unknown: OutcomeUnknown | None = None
        wait_ms = float(RETRY_MS_FIRST)
        hops, search = 0, deadline.within(search_ms)
        node = self.guess(group)
        while True:
            failure: CallerError
            hint = 0
            began_ms = self._world.clock.monotonic_ms()
            if not node:
                failure = CallerError(Status.PARTITION_NOT_READY, _FORMING)
            else:
                try:
                    if repeatable:
                        limit_ms = min(search_ms, SUSPECT_MS) if self._is_doubtful(group, node) else search_ms
                        answer = await self._attempt(node, attempt, deadline, self._running[group], limit_ms)
                    else:
                        answer = await attempt(node, deadline)
                    self._hints[group] = node
                    self._waited(deadline, f"group {group}, response from node {node}", began_ms)
                    return answer
                except NotLeader as error:
                    failure, hint = error, error.leader
                except OutcomeUnknown as error:
                    if not repeatable:
                        raise
                    failure = unknown = error
                except NotReady as error:
                    if error.unit_closed:
                        raise
                    failure = error
                except CallerError as error:
                    if type(error) is not CallerError:  # its subclasses, such as Moved, are final answers
                        raise
                    if error.code not in _RETRIED:
                        raise unknown or error from None
                    failure = error
            # Also if this request has timed out: the next one must not spend its deadline on the same partitioned node.
            self._hints[group] = self._next(group, node)
            self._waited(deadline, f"group {group}: {failure.message}", began_ms)
            hops += 1
            if hint and hint != node and hops <= FORWARD_HOPS_MAX and not search.passed:
                self._hints[group] = hint
                node = hint
                continue
            hops = 0  # two nodes that name each other as leader: pause
            if search.left_ms <= wait_ms:
                raise unknown or failure
            began_ms = self._world.clock.monotonic_ms()
            await self._pause(group, wait_ms)
            self._waited(deadline, f"group {group}: {failure.message}", began_ms)
            wait_ms = min(wait_ms * 2, RETRY_MS_MAX)
            node = self._next(group, node)

    async def _pause(self, group: int, ms: float) -> None:
        """Sleep, or until this node's replica learns of a new leader."""
        pausing = self._pausing.setdefault(group, {})
        woken: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        pausing[woken] = None
        try:
            await asyncio.wait([woken], timeout=ms / 1000)
        finally:
            pausing.pop(woken, None)
            if not pausing and self._pausing.get(group) is pausing:
                del self._pausing[group]

    def _waited(self, deadline: Deadline, why: str, since_ms: float) -> None:
        deadline.waits.add(why, self._world.clock.monotonic_ms() - since_ms)

    async def nearest(self, group: int, attempt: Callable[[int, Deadline], Awaitable[T]], deadline: Deadline) -> T:
        """A read, `attempt(node, deadline)`, at the member that answers fastest; if that fails, at the others."""
        wait_ms = float(RETRY_MS_FIRST)
        while True:
            failure = CallerError(Status.PARTITION_NOT_READY, _FORMING)
            for node in self.response_times.ordered(self.members(group)):
                began_ms = self._world.clock.monotonic_ms()
                try:
                    answer = await self._attempt(node, attempt, deadline, {})
                except CallerError as error:
                    retried = type(error) is CallerError and error.code in (*_RETRIED, Status.TIME_OUT)
                    if not retried and not isinstance(error, OutcomeUnknown | NotReady):
                        raise
                    self.response_times.took(node, ATTEMPT_MS_MAX)
                    failure = error
                else:
                    self.response_times.took(node, self._world.clock.monotonic_ms() - began_ms)
                    return answer
            if deadline.left_ms <= wait_ms:
                raise failure
            await asyncio.sleep(wait_ms / 1000)
            wait_ms = min(wait_ms * 2, RETRY_MS_MAX)

    def _next(self, group: int, last: int) -> int:
        known = self._known(group)
        if known:
            return known
        members = self.members(group)
        if not members:
            return 0
        return members[(members.index(last) + 1) % len(members)] if last in members else members[0]

    def learned(self, hints: Mapping[int, int]) -> None:
        """Take over leaders (node by group) that other nodes have named."""
        self._hints.update(hints)
