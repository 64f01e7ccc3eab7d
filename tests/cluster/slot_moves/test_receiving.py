"""Copy rounds at a move's target: only one uses the staging directory at a time, and the latest wins."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from iotdb_cluster.cluster.slot_moves.target import MoveTarget, _FetchState
from iotdb_cluster.cluster.transport.calls import Deadline
from iotdb_cluster.cluster.transport.messages import MOVE_FETCH, FetchMove, FetchProgress, FetchRound
from iotdb_cluster.common.errors import CallerError, CorruptData, InvariantViolation, Status
from iotdb_cluster.data.moves import SlotRuns
from iotdb_cluster.runtime.tasks import cancel_and_wait
from iotdb_cluster.runtime.world import World
from tests.support.raft_drivers import context_of, run_virtual, world_of

MOVE, GROUP, STOPS_S = 50, 7, 3.0


class Slow(MoveTarget):
    """A move target whose rounds take a minute, and several seconds to stop."""

    def __init__(self, world: World | None = None) -> None:
        self.faults: list[BaseException] = []
        self.fails: BaseException | None = None
        self.working: list[int] = []
        self.stops = asyncio.Event()
        self.most = 0
        group = SimpleNamespace(id=GROUP, raw=SimpleNamespace(term=1))
        self.context = context_of(
            world or world_of(1),
            driver=SimpleNamespace(groups={GROUP: group}),
            machines={},
            meta=SimpleNamespace(
                state=SimpleNamespace(move=lambda move: move, cluster=SimpleNamespace(moves={MOVE: None})), index=90
            ),
            fault=self.faults.append,
        )
        super().__init__(self.context, SimpleNamespace(sample=lambda: None))  # type: ignore[arg-type]

    async def _fetch(self, fetch: _FetchState, group_id: int, runs: SlotRuns) -> int:
        del group_id, runs
        self.working.append(fetch.round.number)
        self.most = max(self.most, len(self.working))
        try:
            await asyncio.sleep(60)
            if self.fails is not None:
                raise self.fails
        finally:
            self.stops.set()
            await asyncio.sleep(STOPS_S)
            self.working.remove(fetch.round.number)
        return 0

    async def ask(self, number: int) -> FetchProgress:
        asked = FetchMove(GROUP, [], FetchRound(MOVE, 1, number, 1, 1, False))
        return await self.context.calls.call(1, MOVE_FETCH, asked, Deadline(self.context.world, 5_500))


def test_rounds_that_come_while_another_stops_do_not_meet_in_the_stage() -> None:
    async def main() -> None:
        receiving = Slow()
        assert not (await receiving.ask(1)).done
        asked = [asyncio.create_task(receiving.ask(number)) for number in (2, 3, 2, 3)]
        outcomes = await asyncio.gather(*asked, return_exceptions=True)
        assert all(isinstance(one, FetchProgress | CallerError) for one in outcomes), outcomes
        assert receiving.most == 1
        assert receiving.working == [3]
        assert isinstance((await asyncio.gather(receiving.ask(2), return_exceptions=True))[0], CallerError)
        assert receiving.working == [3]
        await receiving.close()
        assert receiving.working == []

    run_virtual(main)


class Working(Slow):
    """A move target whose rounds run on workers that cannot be interrupted."""

    def __init__(self) -> None:
        world, workers = world_of(1), SimpleNamespace(run=self._run)
        self._slow: Any = world.workers
        self._slow.work_ms = (STOPS_S * 1000, STOPS_S * 1000)
        super().__init__(replace(world, workers=workers))  # type: ignore[arg-type]

    async def _run(self, _: Any, number: int) -> None:
        self.working.append(number)
        self.most = max(self.most, len(self.working))
        try:
            await self._slow.run(int)
        finally:
            self.working.remove(number)

    async def _fetch(self, fetch: _FetchState, group_id: int, runs: SlotRuns) -> int:
        del group_id, runs
        for _ in range(20):
            await self._node.world.workers.run(int, fetch.round.number)
        return 0


def test_a_round_that_is_ended_by_several_is_waited_for_by_each() -> None:
    async def main() -> None:
        receiving = Working()
        await receiving.ask(1)
        asked = []
        for number in (2, 3, 4):
            asked.append(asyncio.create_task(receiving.ask(number)))
            await asyncio.sleep(0.1)
        await asyncio.gather(*asked, return_exceptions=True)
        assert receiving.most == 1
        assert receiving.working == [4]
        await receiving.close()
        assert receiving.working == []

    run_virtual(main)


def test_what_is_over_ends_while_another_asks_for_it() -> None:

    async def main() -> None:
        receiving = Slow()
        sweep = asyncio.create_task(receiving.run())
        await receiving.ask(1)
        await receiving.stops.wait()
        await receiving.ask(2)
        assert receiving.working == [2]
        assert receiving.most == 1
        await cancel_and_wait(sweep)
        await receiving.close()

    run_virtual(main)


@pytest.mark.parametrize("fails", [OSError("no disk"), CorruptData("x"), CallerError(Status.NO_LEADER, "n")], ids=repr)
def test_a_round_that_fails_while_nobody_asks_is_told_to_who_asks_next(fails: BaseException) -> None:
    async def main() -> None:
        receiving = Slow()
        receiving.fails = fails
        await receiving.ask(1)
        await asyncio.sleep(70)
        assert not receiving.faults
        with pytest.raises(CallerError, match=r"no disk|x|n"):
            await receiving.ask(1)
        await receiving.close()

    run_virtual(main)


@pytest.mark.parametrize("fails", [InvariantViolation("a bug"), TypeError("another")], ids=repr)
def test_a_bug_in_a_round_stops_the_node_also_where_nobody_asks(fails: BaseException) -> None:
    async def main() -> None:
        receiving = Slow()
        receiving.fails = fails
        await receiving.ask(1)
        await asyncio.sleep(70)
        assert receiving.faults == [fails]
        await receiving.close()

    run_virtual(main)
