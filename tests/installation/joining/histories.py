"""Sets up a park, and runs rounds in which several of its sources change while its views are refreshed."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from random import Random

from tests.installation.joining import moves, writes
from tests.installation.joining.checks import check_park
from tests.installation.joining.park import Operator, View
from tests.installation.joining.shapes import draw_query
from tests.installation.joining.tables import Table

type Move = Callable[[Operator, Random], Awaitable[None]]

VIEWS = 4
TABLE_MOVES: dict[Callable[[Operator, Random, Table], Awaitable[None]], float] = {
    writes.send_rows: 6,
    writes.correct: 5,
    writes.import_again: 1,
    moves.undo_correction: 1.5,
}
SOLE_MOVES: dict[Move, float] = {  # the model could not follow them beside other changes
    writes.change_and_return: 3,
    moves.rename: 2,
    moves.undo_drop: 2,
    moves.widen: 1,
    moves.recompute: 1,
    moves.replace_view: 0.5,
}


def draw_move[T](operator: Operator, rng: Random, weights: Mapping[T, float]) -> T:
    (move,) = rng.choices(list(weights), list(weights.values()))
    operator.counts[move.__name__] += 1
    return move


async def set_up(operator: Operator, rng: Random) -> None:
    park = operator.park
    for table in park.tables.values():
        await writes.create(operator, rng, table)
    for name in (f"v{number}" for number in range(VIEWS)):
        query = draw_query(rng, park.tables)
        park.views[name] = View(query)
        park.tables[name] = query.empty_view(name)
        park.tables[name].rows = query.result(park.tables)
        await operator.define(name)
    await check_park(operator)


async def _change_sources(operator: Operator, rng: Random) -> None:
    """Change a few sources concurrently. With more, one change would often repair what another has missed."""

    async def change(table: Table, rng: Random) -> None:
        for _ in range(rng.choice((1, 1, 2))):
            await asyncio.sleep(rng.uniform(0, rng.choice((0.01, 0.2))))
            await draw_move(operator, rng, TABLE_MOVES)(operator, rng, table)

    sources = operator.park.sources
    tables = rng.sample(sources, min(len(sources), rng.choice((1, 2, 2, 3))))
    changes = asyncio.gather(*(change(table, Random(rng.random())) for table in tables))
    for _ in range(rng.choice((0, 3, 10))):
        if not changes.done():
            await operator.refresh(rng.choice(list(operator.park.views)))
    await changes


async def change_park(operator: Operator, rng: Random) -> None:
    await _change_sources(operator, rng)
    if rng.random() < 0.45:
        await draw_move(operator, rng, SOLE_MOVES)(operator, rng)
