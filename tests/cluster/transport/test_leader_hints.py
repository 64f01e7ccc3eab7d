"""The leader hints that a coordinator keeps between calls."""

from __future__ import annotations

import asyncio

import pytest

from iotdb_cluster.cluster.transport import Deadline, Leaders
from iotdb_cluster.cluster.transport.leaders import ATTEMPT_MS_MAX
from iotdb_cluster.common.errors import CallerError, OutcomeUnknown, Status
from tests.support.raft_drivers import run_virtual, world_of

GROUP = 7


def test_next_call_skips_a_node_that_timed_out() -> None:
    """After a call to a node times out, the next search for the leader starts with another node."""
    contacted: list[int] = []

    async def main() -> list[object]:
        world = world_of(1)
        leaders = Leaders(world, lambda _: 0, lambda _: [1, 2, 3])

        async def attempt(node: int, within: Deadline) -> str:
            contacted.append(node)
            if node == 1:
                await asyncio.sleep(within.left_ms / 1000)
                raise CallerError(Status.NO_CONNECTION, "no connection in time")
            if node == 2:
                raise CallerError(Status.NO_LEADER, "this node has no replica")
            return "there"

        outcomes: list[object] = []
        for _ in range(3):
            try:
                outcomes.append(await leaders.run(GROUP, attempt, Deadline(world, 1_000), repeatable=True))
            except CallerError as error:
                outcomes.append(error.code)
        return outcomes

    assert run_virtual(main) == [Status.NO_CONNECTION, "there", "there"]
    assert contacted == [1, 2, 3, 3]


def test_leader_known_to_the_local_replica_overrides_the_cached_hint() -> None:
    contacted: list[int] = []
    known_leaders = {GROUP: 0}

    async def main() -> None:
        world = world_of(1)
        leaders = Leaders(world, lambda group: known_leaders[group], lambda _: [1, 2])

        async def attempt(node: int, within: Deadline) -> None:
            del within
            contacted.append(node)
            if node == 1:
                raise OutcomeUnknown("no answer")

        await leaders.run(GROUP, attempt, Deadline(world, 1_000), repeatable=True)
        known_leaders[GROUP] = 2
        await leaders.run(GROUP, attempt, Deadline(world, 1_000), repeatable=True)
        known_leaders[GROUP] = 0
        await leaders.run(GROUP, attempt, Deadline(world, 1_000), repeatable=True)

    run_virtual(main)
    assert contacted == [1, 2, 2, 2]


def test_leader_change_redirects_repeatable_calls_from_an_unresponsive_node() -> None:
    async def main() -> None:
        world = world_of(1)
        known_leaders = {GROUP: 1}
        leaders = Leaders(world, lambda group: known_leaders[group], lambda _: [1, 2])
        cancelled = []

        async def attempt(node: int, within: Deadline) -> int:
            if node == 1:
                try:
                    await asyncio.sleep(within.left_ms / 1000)
                except asyncio.CancelledError:
                    cancelled.append(node)
                    raise
                raise OutcomeUnknown("no answer")
            return node

        def another_leads() -> None:
            leaders.on_leader_change(GROUP)  # nothing has changed yet
            known_leaders[GROUP] = 2
            leaders.on_leader_change(GROUP)
            leaders.on_leader_change(GROUP)

        loop = asyncio.get_running_loop()
        loop.call_later(0.7, another_leads)
        began = loop.time()
        waiting = [leaders.run(GROUP, attempt, Deadline(world, 20_000), repeatable=True) for _ in range(3)]
        once = asyncio.create_task(leaders.run(GROUP, attempt, Deadline(world, 2_000), repeatable=False))
        assert await asyncio.gather(*waiting) == [2, 2, 2]
        assert loop.time() - began < 0.8
        assert cancelled == [1, 1, 1]
        with pytest.raises(OutcomeUnknown):
            await once  # not repeatable, so it is not redirected
        assert not any(leaders._running.values())

    run_virtual(main)


@pytest.mark.parametrize("how", ["leader", "nearest"])
@pytest.mark.parametrize("dies_at_s", [1_000, 12])
def test_long_call_is_retried_only_if_its_node_dies(how: str, dies_at_s: float) -> None:
    """A long-running call is retried only if the node that serves it dies.

    Neither `ATTEMPT_MS_MAX` nor a leader change may start the call a second time.
    """
    contacted: list[int] = []

    async def main() -> int:
        loop, world, known_leaders = asyncio.get_running_loop(), world_of(1), {GROUP: 1}

        async def alive(node: int, _: float) -> None:
            if node == 1 and loop.time() > dies_at_s:
                raise CallerError(Status.NO_CONNECTION, "gone")

        async def attempt(node: int, _: Deadline) -> int:
            contacted.append(node)
            await asyncio.sleep(4 * ATTEMPT_MS_MAX / 1000)
            return node

        leaders = Leaders(world, lambda group: known_leaders[group], lambda _: [1, 2], alive)
        deadline = Deadline(world, 100_000)
        if how == "nearest":
            return await leaders.nearest(GROUP, attempt, deadline)
        call = asyncio.ensure_future(leaders.run(GROUP, attempt, deadline, repeatable=True))
        await asyncio.sleep(ATTEMPT_MS_MAX / 1000)
        known_leaders[GROUP] = 2
        leaders.on_leader_change(GROUP)
        return await call

    if dies_at_s > 100:
        assert (run_virtual(main), contacted) == (1, [1])
    else:
        assert (run_virtual(main, limit_s=dies_at_s + 5 * ATTEMPT_MS_MAX / 1000 + 1), contacted) == (2, [1, 2])


def test_leader_search_timeout_does_not_limit_a_call_to_a_live_leader() -> None:
    async def main() -> None:
        world, living = world_of(1), {1}

        async def alive(node: int, _: float) -> None:
            if node not in living:
                raise CallerError(Status.NO_CONNECTION, "gone")

        async def attempt(node: int, _: Deadline) -> int:
            await asyncio.sleep(10)
            return node

        leaders = Leaders(world, lambda _: 1, lambda _: [1], alive)
        assert await leaders.run(GROUP, attempt, Deadline(world, 60_000), repeatable=True, search_ms=1_000) == 1
        living.clear()
        began_ms = world.clock.monotonic_ms()
        with pytest.raises(OutcomeUnknown):
            await leaders.run(GROUP, attempt, Deadline(world, 60_000), repeatable=True, search_ms=1_000)
        assert world.clock.monotonic_ms() - began_ms < 1_500

    run_virtual(main)
