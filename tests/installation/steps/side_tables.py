"""Steps that change, expire and recreate the side tables."""

from __future__ import annotations

import asyncio
from random import Random

from tests.installation.installation import Installation
from tests.installation.model import TEMPS
from tests.installation.side_tables import AGE_MS, UNITS, SideTable, pick_side_table
from tests.installation.steps.registry import step
from tests.installation.subjects import Subject

ERASURE_S = 7  # more than a round of expiry
BOTH_ENDS = Subject.CLUSTER | Subject.CENTER


async def _delete(table: SideTable, rng: Random) -> None:
    high = table.time_of_age(rng.randint(-1, table.rows.oldest_age))
    await table.delete(rng.choice(UNITS), rng.choice((0, high, high - AGE_MS // 2, high - AGE_MS // 2)), high)


@step(2, changes=Subject.SIDE_TABLES, needs=BOTH_ENDS | Subject.TTL)
async def change_side_table(installation: Installation, rng: Random) -> None:
    table = await pick_side_table(installation, rng)
    for _ in range(rng.randint(1, 3)):
        await _delete(table, rng)
        await table.insert(rng.choice(UNITS), [rng.randint(-1, table.rows.oldest_age)])
        await table.write([rng.choice(list(table.rows.live.values()))._replace(temp=rng.choice(TEMPS))])
        await asyncio.sleep(rng.uniform(0, 1))


@step(changes=Subject.SIDE_TABLES | Subject.TTL | Subject.LINK, needs=BOTH_ENDS)
async def expire_side_table(installation: Installation, rng: Random) -> None:
    """Let rows expire before the link can send them, and then delete others."""
    edge = installation.edge
    table = await pick_side_table(installation, rng)
    await edge.execute("ALTER LINK up PAUSE")
    await table.insert(rng.choice(UNITS), [table.rows.oldest_age] * 3)
    await table.refresh_view()
    await table.shorten_ttl()
    await edge.nodetool("erase-expired")
    await edge.execute("FLUSH")
    await asyncio.sleep(ERASURE_S)
    await edge.execute("ALTER LINK up RESUME")
    await edge.execute("FLUSH LINK up")  # the delete may select the expired rows
    await _delete(table, rng)


@step(changes=Subject.SIDE_TABLES, needs=BOTH_ENDS | Subject.TTL)
async def recreate_side_table(installation: Installation, rng: Random) -> None:
    table = await pick_side_table(installation, rng)
    await table.drop()
    await table.create()
