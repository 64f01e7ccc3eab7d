"""Moves that make a mistake and undo it, change a definition, or restore something."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from copy import deepcopy
from random import Random

from tests.installation.clients import in_units
from tests.installation.joining import writes
from tests.installation.joining.park import Operator
from tests.installation.joining.tables import FIELDS, Kind, Table
from tests.installation.sessions import retry
from tests.installation.times import DAY, HOUR, MINUTE

KEPT_HOURS = (90, 78, 66)  # the shortest still exceeds the longest window and the longest reach together
CUTOFF_MINUTE = 2  # so no row expires and no window freezes in the next 25 minutes
MISSING = "not exist"


async def _undo_numbers(operator: Operator) -> dict[int, str]:
    return {row["Number"]: row["Statement"] for row in await operator.records("SHOW UNDO") if row["State"] != "ENDED"}


@asynccontextmanager
async def undoing(operator: Operator, table: Table, template: str, repeated: str = "") -> AsyncIterator[None]:
    """Send a statement, and undo it after the block. A resent one has several numbers."""
    earlier = max(await _undo_numbers(operator), default=0)
    statement = in_units(operator.park.render(template), operator.edge.cluster.per_ms)
    await (operator.execute(template, repeated) if repeated else writes.send_correction(operator, table, template))
    yield
    for number, text in sorted((await _undo_numbers(operator)).items(), reverse=True):
        if number > earlier and text == statement:
            operator.note(f"UNDO {number}")
            await retry("UNDO", lambda number=number: operator.edge.execute_once(f"UNDO {number}"))
            operator.counts["undone"] += 1


async def undo_correction(operator: Operator, rng: Random, table: Table) -> None:
    async with undoing(operator, table, writes.draw_correction(operator, rng, table).sql):
        await rng.choice((operator.refresh_all, lambda: asyncio.sleep(rng.uniform(0, 0.3))))()


def _altering(table: Table) -> str:
    return f"{table.noun} {{{table.id}}}"


def _any_source(operator: Operator, rng: Random) -> Table:
    park = operator.park
    return park.tables[rng.choice(rng.choice(list(park.views.values())).query.sources)]


async def undo_drop(operator: Operator, rng: Random) -> None:
    """Drop a source or one of its fields. The other sources change while its views are stopped."""
    table = _any_source(operator, rng)
    statement = f"DROP {_altering(table)}"
    if table.kind not in (Kind.VIEW, Kind.TREE) and rng.random() < 0.5:
        statement = f"ALTER {_altering(table)} DROP COLUMN {{{table.id}_{rng.choice(list(FIELDS))}}}"
    async with undoing(operator, table, statement, MISSING):
        for other in operator.park.sources:
            if other is not table and rng.random() < 0.4:
                await writes.send_rows(operator, rng, other)
        await asyncio.sleep(rng.choice((0, 8)))


async def rename(operator: Operator, rng: Random) -> None:
    table, renamed = _any_source(operator, rng), operator.park.renamed
    if table.kind in (Kind.VIEW, Kind.TREE) or rng.random() < 0.4:
        name = f"{operator.park.name_of(table.id)}r"
        await operator.execute(f"ALTER {_altering(table)} RENAME TO {name}", MISSING)
        renamed[table.id] = name
        return
    placeholder = f"{table.id}_{rng.choice((*table.tags, *table.attributes, *FIELDS))}"
    name = operator.park.render(f"{{{placeholder}}}_r")
    await operator.execute(f"ALTER {_altering(table)} RENAME COLUMN {{{placeholder}}} TO {name}", MISSING)
    renamed[placeholder] = name


async def widen(operator: Operator, rng: Random) -> None:
    if tables := [table for table in operator.park.sources if not table.is_wide and table.kind is not Kind.TREE]:
        table = rng.choice(tables)
        await operator.execute(f"ALTER {_altering(table)} ALTER COLUMN {{{table.id}_n}} SET DATA TYPE DOUBLE")
        table.is_wide = True
        (row,) = writes.draw_rows(operator, rng, table, 1, ())
        await writes.insert(operator, table, [row | {"n": 6.5}])


async def recompute(operator: Operator, rng: Random) -> None:
    low = operator.current_hour - rng.choice((2, 3, 9)) * DAY
    await writes.recompute(operator, rng.choice(list(operator.park.views)), low)


async def replace_view(operator: Operator, rng: Random) -> None:
    await operator.define(rng.choice(list(operator.park.views)), replaces=True)


async def shorten_ttl(operator: Operator, rng: Random) -> None:
    """Let rows expire. The statement must first bring all earlier changes into the windows that it freezes."""
    if not (tables := [table for table in operator.park.sources if not table.is_reference]):
        return
    table = rng.choice(tables)
    ttl_ms = operator.now_ms() - (operator.current_hour - rng.choice(KEPT_HOURS) * HOUR + CUTOFF_MINUTE * MINUTE)
    if table.ttl_ms and ttl_ms > table.ttl_ms - HOUR // 2:
        return
    table.ttl_ms = ttl_ms
    if table.kind is Kind.TREE:
        await operator.execute(f"SET TTL TO {writes.TREE} {ttl_ms}", tables=False)
    else:
        await operator.execute(f"ALTER {_altering(table)} SET PROPERTIES TTL={ttl_ms}")
    if rng.random() < 0.5:
        await operator.edge.nodetool("erase-expired")


async def _restore(operator: Operator, rng: Random, repeated: str, **selection: object) -> None:
    edge = operator.edge
    listed = await edge.nodetool("backups", edge.cluster.members[0], repository=edge.cluster.repository)
    options = {"snapshot": listed["snapshots"][-1]["id"], "insert_rows": rng.random() < 0.3, "ignore_undo": True}
    await edge.job("restore", repeated=repeated, **options, **selection)
    operator.counts["restores"] += 1


async def restore_source(operator: Operator, rng: Random) -> None:
    """Delete rows and merge them back, or drop a table, restore it, and replace the views that have stopped."""
    park = operator.park
    if not (tables := [table for table in park.sources if table.kind is not Kind.TREE]):
        return
    table = rng.choice(tables)
    selection = {"database": park.database, "table": park.name_of(table.id)}
    await operator.refresh_all()
    await operator.edge.job("backup")
    if rng.random() < 0.5:
        await writes.send_correction(operator, table, f"DELETE FROM {{{table.id}}} WHERE {{{table.id}_n}} > 2")
        await operator.refresh_all()
        await _restore(operator, rng, "", merge=True, **selection)
        return
    await operator.execute(f"DROP {_altering(table)}", MISSING)
    await _restore(operator, rng, "exists", **selection)
    park.note_write(table)
    for name, view in park.views.items():
        if table.id in view.query.sources:
            await operator.edge.expect_refusal(park.render(f"REFRESH MATERIALIZED VIEW {{{name}}}"), "root", "dropped")
            await operator.define(name, replaces=True)


async def move_to_copy(operator: Operator, rng: Random) -> None:
    """Restore the database under another name, and continue there. Only a view of the tree does not resume."""
    park = operator.park
    await operator.edge.job("backup")
    await _restore(operator, rng, "exists", database=park.database, new_database=f"{park.database}2")
    await operator.execute(f"DROP DATABASE IF EXISTS {park.database}")
    park.database += "2"
    for name, view in park.views.items():
        if park.tables[view.query.first].kind is Kind.TREE:
            await operator.define(name, replaces=True)


async def restore_cluster(operator: Operator, rng: Random) -> None:
    """Lose all nodes and some changes, and restore a backup."""
    edge = operator.edge
    await operator.edge.job("backup")
    saved = deepcopy(operator.park)
    await writes.send_rows(operator, rng, rng.choice(operator.park.sources))
    for node in edge.cluster.members:
        edge.cluster.kill(node)
    edge.cluster.wipe()
    for node in edge.cluster.members:
        edge.cluster.start(node)
    await edge.until_serving()
    await _restore(operator, rng, "has databases")
    operator.park = saved
