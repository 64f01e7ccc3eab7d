"""Long loops let other tasks run at the expected points."""

import asyncio

from iotdb_cluster.runtime.turns import TurnBudget, paced, paced_batches


class TurnCounter:
    """Counts the next few iterations of the event loop."""

    def __init__(self) -> None:
        self.count = -1
        self._tick()

    def _tick(self) -> None:
        self.count += 1
        if self.count < 10:
            asyncio.get_running_loop().call_soon(self._tick)


async def test_paced_yields_a_fixed_number_of_items_per_turn() -> None:
    turns = TurnCounter()
    assert [(item, turns.count) async for item in paced(range(8), 3)] == [(item, item // 3) for item in range(8)]


async def test_paced_batches_wait_only_after_full_batches() -> None:
    turns = TurnCounter()
    batches = [(batch, turns.count) async for batch in paced_batches(range(5), 2)]
    assert (batches, turns.count) == ([([0, 1], 0), ([2, 3], 1), ([4], 2)], 2)


async def test_a_turn_budget_is_renewed_in_each_turn() -> None:
    turns, budget, counts = TurnCounter(), TurnBudget(10), []
    for units in (9, 1, 25, 9, 1):
        await budget.spend(units)
        counts.append(turns.count)
    assert counts == [0, 1, 2, 2, 3]
