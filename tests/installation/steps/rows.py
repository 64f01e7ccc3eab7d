"""Steps that correct, delete, load and read rows."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from random import Random

from tests.installation.checks import Reader
from tests.installation.installation import SITES, Installation
from tests.installation.interfaces import INTERFACES
from tests.installation.model import Correction, Row, State, check_rows
from tests.installation.queries import (
    DOORS,
    TEMPS,
    Condition,
    draw_condition,
    draw_range,
    draw_value_test,
    of_unit,
)
from tests.installation.steps.registry import Subject, step
from tests.installation.wire import RequestFailed

READING = Subject.TABLE | Subject.TTL | Subject.CUSTOMER
CORRECTING = READING | Subject.OVERWRITES


async def _examples(installation: Installation, rng: Random) -> AsyncIterator[Row]:
    """Yield a row for each statement of a short series."""
    for _ in range(rng.randint(1, 4)):
        yield installation.example(rng)
        await asyncio.sleep(rng.uniform(0, 0.6))


async def _correct(
    installation: Installation, rng: Random, head: str, condition: Condition, corrected: Callable[[Row], State]
) -> None:
    """Run a correction as the operator, or as the customer, who reaches only some of the selected rows."""
    user = rng.choice(("root", "root", "acme"))
    sites = SITES if user == "root" else tuple(installation.defined.customer_sites)
    correction = Correction(lambda row: row.site in sites and condition.holds(row), corrected)
    await installation.change(correction, f"{head} WHERE {condition.sql}", user)


async def _set(installation: Installation, rng: Random, example: Row, column: str, value: int | str | None) -> None:
    head = f"UPDATE {{table}} SET {{{column}}} = {'NULL' if value is None else repr(value)}"
    await _correct(installation, rng, head, draw_condition(rng, example), lambda row: row._replace(**{column: value}))


@step(4, needs=CORRECTING)
async def update(installation: Installation, rng: Random) -> None:
    async for example in _examples(installation, rng):
        column, values = rng.choice((("temp", TEMPS), ("door", DOORS)))
        await _set(installation, rng, example, column, rng.choice((rng.choice(values), None)))


@step(needs=CORRECTING)
async def recalibrate(installation: Installation, rng: Random) -> None:
    """Compute values from the stored ones, with a condition that excludes the corrected rows."""
    uncorrected = Condition("{temp} >= 0", lambda row: row.temp is not None and row.temp >= 0)
    condition = draw_range(rng, installation.example(rng)) & uncorrected
    head = f"UPDATE {{table}} SET {{temp}} = {{temp}} - {len(TEMPS)}"
    await _correct(installation, rng, head, condition, lambda row: row._replace(temp=row.temp - len(TEMPS)))


@step(2, needs=CORRECTING)
async def delete_range(installation: Installation, rng: Random) -> None:
    async for example in _examples(installation, rng):
        condition = draw_range(rng, example)
        installation.at_center.range_deletes.append(condition)
        await _correct(installation, rng, "DELETE FROM {table}", condition, lambda _: None)


@step(2, needs=CORRECTING)
async def delete_by_value(installation: Installation, rng: Random) -> None:
    async for example in _examples(installation, rng):
        await _correct(installation, rng, "DELETE FROM {table}", draw_value_test(rng, example), lambda _: None)


@step(changes=Subject.ATTRIBUTES, needs=CORRECTING)
async def delete_device(installation: Installation, rng: Random) -> None:
    unit = installation.example(rng).unit
    condition = of_unit(unit)
    installation.at_center.range_deletes.append(condition)
    statement = f"DELETE DEVICES FROM {{table}} WHERE {condition.sql}"
    await installation.change(Correction(condition.holds, lambda _: None), statement)
    installation.defined.models.pop(unit, None)


@step(changes=Subject.ATTRIBUTES, needs=Subject.TABLE | Subject.TTL)
async def set_attribute(installation: Installation, rng: Random) -> None:
    models = installation.defined.models
    unit = installation.example(rng).unit
    changes = {unit: f"mark{rng.randrange(100)}"} | {other: None for other in models if rng.random() < 0.5}
    for unit, model in changes.items():
        models[unit] = model
        value = repr(model) if model else "NULL"
        await installation.edge.execute(f"UPDATE {{table}} SET model = {value} WHERE {of_unit(unit).sql}")


@step(2, needs=Subject.TABLE)
async def backfill(installation: Installation, rng: Random) -> None:
    units = rng.choices(list(installation.sites), k=rng.choice((5, 150)))
    await installation.insert([installation.new_row(rng, unit, installation.late_time(rng)) for unit in units])


@step(changes=Subject.OVERWRITES, needs=Subject.TABLE | Subject.TTL)
async def overwrite(installation: Installation, rng: Random) -> None:
    rows = dict.fromkeys(installation.example(rng) for _ in range(rng.choice((1, 60))))
    await installation.insert([row._replace(temp=rng.choice(TEMPS), door=rng.choice((*DOORS, None))) for row in rows])


@step()
async def forge(installation: Installation, rng: Random) -> None:
    """Let each device send a reading of another unit. The model does not get it, so nobody may see it."""
    for unit in installation.sites:
        port, write = INTERFACES[unit]
        row = installation.new_row(rng, "stranger", installation.now_ms())
        installation.counts["forged"] += 1
        with suppress(RequestFailed):
            await write(installation.edge.login(port, unit), installation.defined.names, [row])


@step(2, needs=READING)
async def read(installation: Installation, rng: Random) -> None:
    """Read the table while it changes."""
    for user, sites in (("root", SITES), ("acme", installation.defined.customer_sites)) * 2:
        with installation.table.watch() as states:
            rows = await Reader(user, installation.edge, rng, user).rows()
        visible = {key: possible for key, possible in states.items() if installation.sites.get(key[1]) in sites}
        check_rows("a concurrent query", rows, visible)
        await asyncio.sleep(rng.uniform(0, 1))
