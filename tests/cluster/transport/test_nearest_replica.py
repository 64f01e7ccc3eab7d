"""Reads that need no leader go to the replica with the lowest measured latency."""

from __future__ import annotations

import asyncio

import pytest

from iotdb_cluster.cluster.transport import Deadline, Leaders
from iotdb_cluster.cluster.transport.leaders import ATTEMPT_MS_MAX, RESPONSE_HALF_LIFE_MS
from iotdb_cluster.common.errors import CallerError, Moved, Status
from tests.support.raft_drivers import run_virtual, world_of


def leaders(world: object, nodes: list[int]) -> Leaders:
    return Leaders(world, lambda _: nodes[0], lambda _: nodes)  # type: ignore[arg-type]


def test_fastest_replica_is_preferred_and_slow_ones_are_probed_again_later() -> None:
    async def main() -> None:
        world = world_of(1)
        chosen = leaders(world, [1, 2, 3])
        slow_ms = {1: 300.0, 2: 20.0, 3: 100.0}
        contacted: list[int] = []

        async def attempt(node: int, within: Deadline) -> int:
            del within
            contacted.append(node)
            await asyncio.sleep(slow_ms[node] / 1000)
            return node

        for _ in range(6):
            await chosen.nearest(7, attempt, Deadline(world, 10_000))
        assert contacted == [1, 2, 3, 2, 2, 2]
        slow_ms[1] = 1.0
        await asyncio.sleep(6 * RESPONSE_HALF_LIFE_MS / 1000)
        nodes = [await chosen.nearest(7, attempt, Deadline(world, 10_000)) for _ in range(6)]
        assert nodes[-1] == 1

    run_virtual(main)


@pytest.mark.parametrize("code", [Status.NO_CONNECTION, Status.TIME_OUT, Status.NO_LEADER])
def test_read_falls_back_to_another_replica_if_the_fastest_fails(code: Status) -> None:
    async def main() -> None:
        world = world_of(1)
        chosen = leaders(world, [1, 2, 3])
        contacted: list[int] = []

        async def attempt(node: int, within: Deadline) -> int:
            contacted.append(node)
            assert within.left_ms <= ATTEMPT_MS_MAX
            if node == 1:
                raise CallerError(code, "not now")
            return node

        assert await chosen.nearest(7, attempt, Deadline(world, 1_000)) == 2
        assert await chosen.nearest(7, attempt, Deadline(world, 1_000)) == 2
        assert contacted == [1, 2, 2]

    run_virtual(main)


def test_replica_read_stops_at_a_final_error_or_the_deadline() -> None:
    async def main() -> None:
        world = world_of(1)
        chosen = leaders(world, [1, 2, 3])

        async def refuses(node: int, within: Deadline) -> int:
            del within
            if node == 1:
                raise Moved("the slot moved")
            raise AssertionError(node)

        with pytest.raises(Moved):
            await chosen.nearest(7, refuses, Deadline(world, 1_000))

        async def unreached(node: int, within: Deadline) -> int:
            del within
            await asyncio.sleep(0.01)
            raise CallerError(Status.NO_CONNECTION, f"node {node} is away")

        began = world.clock.monotonic_ms()
        with pytest.raises(CallerError) as refused:
            await chosen.nearest(7, unreached, Deadline(world, 1_000))
        assert refused.value.code == Status.NO_CONNECTION
        assert world.clock.monotonic_ms() - began < 1_500

    run_virtual(main)
