"""The step that creates and corrects the reference tables."""

from __future__ import annotations

import asyncio
from random import Random

from tests.installation.installation import REPEATED_CORRECTION, Installation
from tests.installation.references import COLUMNS, NAN, NO_FACTS, Key, overlaid, values_list
from tests.installation.steps.registry import step
from tests.installation.steps.side_tables import BOTH_ENDS
from tests.installation.subjects import Subject
from tests.installation.times import DAY

MAKERS = ("acme", "frost", None)
PRICES = (0.25, 0.5, 2.0, NAN, None, None)


def _draw_key(installation: Installation, rng: Random, name: str) -> Key:
    """Return a key, often a stored one. A date is that of a reading, one beside it, or far from all."""
    stored = list(installation.defined.references.tables[name])
    if stored and rng.random() < 0.3:
        return rng.choice(stored)
    row = installation.example(rng)
    offset_ms = rng.choice((0, 0, 1, -1, -3_650 * DAY, 365 * DAY))
    return (row.unit,) if name == "makes" else (row.time + offset_ms, row.unit)


async def _insert(installation: Installation, rng: Random, name: str) -> None:
    stored = installation.defined.references.tables[name]
    rows = {_draw_key(installation, rng, name): (rng.choice(MAKERS), rng.choice(PRICES)) for _ in range(8)}
    stored |= {key: overlaid(stored.get(key, NO_FACTS), facts) for key, facts in rows.items()}
    await installation.edge.execute(f"INSERT INTO cold.{name} VALUES {values_list(rows)}")


async def _correct(installation: Installation, rng: Random, name: str) -> None:
    stored = installation.defined.references.tables[name]
    *times, unit = _draw_key(installation, rng, name)
    condition = " AND ".join([f"unit = '{unit}'", *(f"since <= {time}" for time in times)])
    selected = [key for key in stored if key[-1] == unit and list(key[:-1]) <= times]
    if rng.random() < 0.5:
        price = rng.choice((0.75, None))
        stored |= {key: (stored[key][0], price) for key in selected}
        statement = f"UPDATE cold.{name} SET price = {price or 'NULL'} WHERE {condition}"
    else:
        for key in selected:
            del stored[key]
        statement = f"DELETE FROM cold.{name} WHERE {condition}"
    await installation.edge.execute(statement, repeated=REPEATED_CORRECTION)


@step(2, changes=Subject.SIDE_TABLES, needs=BOTH_ENDS | Subject.TABLE, needs_upgrade=True)
async def change_references(installation: Installation, rng: Random) -> None:
    tables = installation.defined.references.tables
    for name, columns in COLUMNS.items():
        if name not in tables:
            await installation.edge.execute(f"CREATE REFERENCE TABLE IF NOT EXISTS cold.{name} ({columns})")
            tables[name] = {}
    for name in rng.choices(list(COLUMNS), k=rng.randint(2, 4)):
        await _insert(installation, rng, name)
        await _correct(installation, rng, name)
        await asyncio.sleep(rng.uniform(0, 1))
