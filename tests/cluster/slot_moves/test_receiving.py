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


class SlowTarget(MoveTarget):
    """A move target whose rounds take a minute, and several seconds to stop."""

    def __init__(self, world: World | None = None) -> None:
        self.faults: list[BaseException] = []
        self.fails: BaseException | None = None
        self.working: list[int] = []
        self.stops = asyncio.Event()
        self.peak_rounds = 0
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
        self.peak_rounds = max(self.peak_rounds, len(self.working))
        try:
            await asyncio.sleep(60)
            if self.fails is not None:
                raise self.fails
        finally:
            self.stops.set()
            await asyncio.sleep(STOPS_S)
            self.working.remove(fetch.round.number)
        return 0

    async def request_round(self, number: int) -> FetchProgress:
        request = FetchMove(GROUP, [], FetchRound(MOVE, 1, number, 1, 1, False))
        return await self.context.calls.call(1, MOVE_FETCH, request, Deadline(self.context.world, 5_500))


def test_copy_rounds_never_overlap_and_the_latest_wins() -> None:
    async def main() -> None:
        receiving = SlowTarget()
        assert not (await receiving.request_round(1)).done
        requests = [asyncio.create_task(receiving.request_round(number)) for number in (2, 3, 2, 3)]
        outcomes = await asyncio.gather(*requests, return_exceptions=True)
        assert all(isinstance(outcome, FetchProgress | CallerError) for outcome in outcomes), outcomes
        assert receiving.peak_rounds == 1
        assert receiving.working == [3]
        assert isinstance((await asyncio.gather(receiving.request_round(2), return_exceptions=True))[0], CallerError)
        assert receiving.working == [3]
        await receiving.close()
        assert receiving.working == []

    run_virtual(main)


class UninterruptibleTarget(SlowTarget):
    """A move target whose rounds run on workers that cannot be interrupted."""

    def __init__(self) -> None:
        world, workers = world_of(1), SimpleNamespace(run=self._run)
        self._slow: Any = world.workers
        self._slow.work_ms = (STOPS_S * 1000, STOPS_S * 1000)
        super().__init__(replace(world, workers=workers))  # type: ignore[arg-type]

    async def _run(self, _: Any, number: int) -> None:
        self.working.append(number)
        self.peak_rounds = max(self.peak_rounds, len(self.working))
        try:
            await self._slow.run(int)
        finally:
            self.working.remove(number)

    async def _fetch(self, fetch: _FetchState, group_id: int, runs: SlotRuns) -> int:
        del group_id, runs
        for _ in range(20):
            await self._node.world.workers.run(int, fetch.round.number)
        return 0


def test_every_new_copy_round_waits_for_the_cancelled_worker() -> None:
    async def main() -> None:
        receiving = UninterruptibleTarget()
        await receiving.request_round(1)
        requests = []
        for number in (2, 3, 4):
            requests.append(asyncio.create_task(receiving.request_round(number)))
            await asyncio.sleep(0.1)
        await asyncio.gather(*requests, return_exceptions=True)
        assert receiving.peak_rounds == 1
        assert receiving.working == [4]
        await receiving.close()
        assert receiving.working == []

    run_virtual(main)


def test_new_copy_round_waits_while_an_idle_round_is_being_stopped() -> None:

    async def main() -> None:
        receiving = SlowTarget()
        sweep = asyncio.create_task(receiving.run())
        await receiving.request_round(1)
        await receiving.stops.wait()
        await receiving.request_round(2)
        assert receiving.working == [2]
        assert receiving.peak_rounds == 1
        await cancel_and_wait(sweep)
        await receiving.close()

    run_virtual(main)


@pytest.mark.parametrize("fails", [OSError("no disk"), CorruptData("x"), CallerError(Status.NO_LEADER, "n")], ids=repr)
def test_background_copy_failure_is_reported_to_the_next_request(fails: BaseException) -> None:
    async def main() -> None:
        receiving = SlowTarget()
        receiving.fails = fails
        await receiving.request_round(1)
        await asyncio.sleep(70)
        assert not receiving.faults
        with pytest.raises(CallerError, match=r"no disk|x|n"):
            await receiving.request_round(1)
        await receiving.close()

    run_virtual(main)


@pytest.mark.parametrize("fails", [InvariantViolation("a bug"), TypeError("another")], ids=repr)
def test_unexpected_error_in_a_background_copy_stops_the_node(fails: BaseException) -> None:
    async def main() -> None:
        receiving = SlowTarget()
        receiving.fails = fails
        await receiving.request_round(1)
        await asyncio.sleep(70)
        assert receiving.faults == [fails]
        await receiving.close()

    run_virtual(main)
