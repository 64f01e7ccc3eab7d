"""Draws a history, which is a sequence of moves, and runs it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from random import Random

from tests.installation.sessions import password_of
from tests.installation.undoing import changes, mistakes, undo, writes
from tests.installation.undoing.model import ATTRIBUTE, Entry, Table, View
from tests.installation.undoing.operator import DATABASE, GUEST, GUESTS, TREE, Operator

Move = Callable[[Operator, Random], Awaitable[None]]
MOVES = 14  # of a history
FINAL_UNDOS = 3  # its last moves
TREE_SHARE = 0.25
MOVE_S = 0.04  # for which a simulated statement runs
CRASH_SHARE = 0.2  # of the moves, in a history with crashes


def _on_a_table(move: Callable[[Operator, Random, Table], Awaitable[None]]) -> Move:
    async def run(operator: Operator, rng: Random) -> None:
        if operator.tables:
            await move(operator, rng, rng.choice(operator.tables))
        else:
            await writes.send_readings(operator, rng)

    return run


def _candidates(operator: Operator, *, with_purged: bool) -> list[Entry]:
    return [entry for entry in operator.history.entries if entry.numbers and (with_purged or not entry.is_purged)]


async def _undo_any(operator: Operator, rng: Random) -> None:
    if entries := _candidates(operator, with_purged=rng.random() < 0.2):
        await undo.undo(operator, rng.choice(entries))


async def _purge_any(operator: Operator, rng: Random) -> None:
    if entries := _candidates(operator, with_purged=False):
        await undo.purge(operator, rng.choice(entries))


COMMON_MOVES: dict[Move, float] = {
    _undo_any: 4,
    _purge_any: 1,
    writes.send_readings: 4,
    _on_a_table(writes.send_same_values): 1.5,
    _on_a_table(writes.import_rows): 1,
    _on_a_table(writes.insert_from_query): 1,
    writes.back_up: 0.3,
    writes.restore: 1.5,
    _on_a_table(mistakes.drop_table): 1.5,
    mistakes.create_again: 1,
    mistakes.change_grant: 1.5,
    _on_a_table(mistakes.expire): 1,
    mistakes.compact: 1,
}
TREE_MOVES = COMMON_MOVES | {_on_a_table(mistakes.delete_points): 6}
TABLE_MOVES = COMMON_MOVES | {
    _on_a_table(writes.copy_rows): 1,
    _on_a_table(mistakes.delete_rows): 3,
    _on_a_table(mistakes.delete_device): 1,
    _on_a_table(mistakes.update_field): 3,
    _on_a_table(mistakes.update_attribute): 1,
    _on_a_table(mistakes.drop_column): 1.5,
    _on_a_table(mistakes.drop_database): 0.5,
    _on_a_table(mistakes.migrate): 0.5,
    _on_a_table(mistakes.rename): 1.5,
    mistakes.drop_view: 0.3,
    mistakes.freeze: 1,
}


def is_in_tree(seed: int) -> bool:
    return Random(f"tree:{seed}").random() < TREE_SHARE


async def _set_up(operator: Operator, rng: Random) -> None:
    await operator.send(f"CREATE USER {GUEST} '{password_of(GUEST)}'", "already")
    await operator.send(f"CREATE ROLE {GUESTS}", "already")
    await operator.send(f"GRANT ROLE {GUESTS} TO {GUEST}", "already")
    table = await mistakes.create_table(operator, "meters", ["kw", "volts", *[ATTRIBUTE] * (not operator.is_tree)])
    await writes.fill_table(operator, rng, table)
    if not operator.is_tree:
        columns = "date_bin(1h, time) AS time, unit, count(*) AS readings, sum(kw) AS total"
        query = f"SELECT {columns} FROM {DATABASE}.meters GROUP BY 1, 2"
        source = table.id, table.fields[0].id
        statement = f"CREATE MATERIALIZED VIEW IF NOT EXISTS {DATABASE}.hourly AS {query}"
        await operator.execute(statement, lambda state: setattr(state, "view", View(*source)))
    if rng.random() < 0.3:
        await mistakes.change_grant(operator, rng)
    if rng.random() < 0.5:
        await writes.back_up(operator, rng)


async def _crash(operator: Operator, rng: Random) -> None:
    """Kill a node within the statements that start now."""
    cluster = operator.sessions.cluster
    await asyncio.sleep(rng.uniform(0, MOVE_S))
    node = rng.choice(cluster.members)
    operator.note(f"node {node} crashes")
    cluster.kill(node)
    await asyncio.sleep(rng.uniform(0.1, 1))
    if node in cluster.members:
        cluster.start(node)


async def run_history(
    operator: Operator, seed: int, moves: Iterable[int] = range(MOVES), crash_share: float = 0
) -> None:
    """Run some of a seed's moves. Each has its own random choices, so that leaving one out changes few others."""
    await _set_up(operator, Random(f"set-up:{seed}"))
    # Each seed favors some moves, so that rare combinations recur within its history.
    favors = Random(f"favors:{seed}")
    kinds = TREE_MOVES if operator.is_tree else TABLE_MOVES
    weights = [weight * favors.choice((1, 1, 3)) for weight in kinds.values()]
    for position in moves:
        rng = Random(f"move:{seed}:{position}")
        (move,) = rng.choices(list(kinds), weights) if position < MOVES - FINAL_UNDOS else [_undo_any]
        faults = Random(f"crash:{seed}:{position}")
        await asyncio.gather(
            move(operator, rng), *([_crash(operator, faults)] if faults.random() < crash_share else [])
        )
    await operator.check("the database differs from its history")


async def clean_up(operator: Operator) -> None:
    """Remove the database, its records and the guest."""
    while operator.grants:
        await changes.revoke(operator, operator.grants[-1])
    if not operator.is_tree:
        await operator.send(f"DROP DATABASE IF EXISTS {DATABASE}")
    elif operator.tables:
        await operator.send(f"DELETE DATABASE {TREE}", "not exist")
    await operator.send(f"DROP USER {GUEST}", "not exist")
    await operator.send(f"DROP ROLE {GUESTS}", "not exist")
    await operator.send("PURGE UNDO")
