"""Steps that correct, delete, load and read rows."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from random import Random

from tests.installation.firmware import Firmware
from tests.installation.histories import before_change
from tests.installation.installation import Installation
from tests.installation.interfaces import LOADERS
from tests.installation.model import DOORS, SITES, TEMPS, Correction, Insert, Row, State
from tests.installation.queries import Condition, draw_condition, draw_range, draw_value_test, of_unit
from tests.installation.readers import check_changing_rows
from tests.installation.steps.registry import step
from tests.installation.subjects import Subject
from tests.installation.times import HOURS

CORRECTING = Subject.TABLE | Subject.TTL | Subject.CUSTOMER | Subject.OVERWRITES


async def _examples(installation: Installation, rng: Random) -> AsyncIterator[Row]:
    """Yield a row for each statement of a short series."""
    for _ in range(rng.randint(1, 4)):
        yield installation.example(rng)
        await asyncio.sleep(rng.uniform(0, 0.6))


async def _correct(
    installation: Installation, rng: Random, head: str, condition: Condition, corrected: Callable[[Row], State]
) -> Condition:
    """Run a correction, and return what it has selected. The customer reaches only some of the rows."""
    user = rng.choice(("root", "clerk", "acme"))
    sites = SITES if user != "acme" else tuple(installation.defined.customer_sites)
    correction = Correction(lambda row: row.site in sites and condition.holds(row), corrected)
    await installation.change(rng, correction, f"{head} WHERE {condition.sql}", user)
    return condition._replace(holds=correction.selects)


async def _set(installation: Installation, rng: Random, example: Row, column: str, value: int | str | None) -> None:
    head = f"UPDATE {{table}} SET {{{column}}} = {'NULL' if value is None else repr(value)}"
    await _correct(
        installation,
        rng,
        head,
        draw_condition(rng, installation.times, example),
        lambda row: row._replace(**{column: value}),
    )


@step(4, needs=CORRECTING)
async def update(installation: Installation, rng: Random) -> None:
    async for example in _examples(installation, rng):
        column, values = rng.choice((("temp", TEMPS), ("door", DOORS)))
        await _set(installation, rng, example, column, rng.choice((rng.choice(values), None)))


@step(needs=CORRECTING)
async def recalibrate(installation: Installation, rng: Random) -> None:
    """Compute values from the stored ones, with a condition that excludes the corrected rows."""
    uncorrected = Condition("{temp} >= 0", lambda row: row.temp is not None and row.temp >= 0)
    condition = draw_range(rng, installation.times, installation.example(rng)) & uncorrected
    head = f"UPDATE {{table}} SET {{temp}} = {{temp}} - {len(TEMPS)}"
    await _correct(installation, rng, head, condition, lambda row: row._replace(temp=row.temp - len(TEMPS)))


@step(2, needs=CORRECTING)
async def delete_range(installation: Installation, rng: Random) -> None:
    async for example in _examples(installation, rng):
        condition = draw_range(rng, installation.times, example)
        selected = await _correct(installation, rng, "DELETE FROM {table}", condition, lambda _: None)
        installation.record_range_delete(selected)


@step(2, needs=CORRECTING)
async def delete_by_value(installation: Installation, rng: Random) -> None:
    async for example in _examples(installation, rng):
        await _correct(
            installation, rng, "DELETE FROM {table}", draw_value_test(rng, installation.times, example), lambda _: None
        )


@step(changes=Subject.ATTRIBUTES, needs=CORRECTING)
async def delete_device(installation: Installation, rng: Random) -> None:
    unit = installation.example(rng).unit
    condition = of_unit(unit)
    installation.record_range_delete(condition)
    statement = f"DELETE DEVICES FROM {{table}} WHERE {condition.sql}"
    await installation.change(rng, Correction(condition.holds, lambda _: None), statement)
    installation.defined.models.pop(unit, None)
    installation.defined.first_models.pop(unit, None)
    for view in installation.defined.views.values():
        view.forget(unit)


@step(changes=Subject.ATTRIBUTES, needs=Subject.TABLE | Subject.TTL)
async def set_attribute(installation: Installation, rng: Random) -> None:
    models = installation.defined.models
    unit = installation.example(rng).unit
    changes = {unit: f"mark{rng.randrange(100)}"} | {other: None for other in models if rng.random() < 0.5}
    for unit, model in changes.items():
        await before_change(installation, unit, model)
        models[unit] = model
        value = repr(model) if model else "NULL"
        await installation.change(rng, Insert({}), f"UPDATE {{table}} SET model = {value} WHERE {of_unit(unit).sql}")


async def _load(installation: Installation, rng: Random, rows: list[Row]) -> None:
    """Write rows through any client, perhaps with a script that has the first names of the tags."""
    # The administrator's tablets would create a table or field again that has just been renamed.
    user = "clerk" if Subject.COLUMNS in installation.round.changes else rng.choice(("root", "clerk"))
    loader = rng.choice(LOADERS)
    firmware = Firmware(is_old=rng.random() < 0.5)
    installation.note(f"{user} loads {len(rows)} rows with {loader.write.__name__}")
    await installation.deliver(rows, user, loader, firmware)


@step(2, needs=Subject.TABLE)
async def backfill(installation: Installation, rng: Random) -> None:
    """Load a few or many late rows, of all times or of one hour."""
    units = rng.choices(list(installation.sites), k=rng.choice((5, 150)))
    rows = [installation.late_row(rng, unit) for unit in units]
    if rng.random() < 0.5:
        rows = [row for row in rows if HOURS.start(row.time) == HOURS.start(rows[0].time)]
    await _load(installation, rng, rows)


@step(changes=Subject.OVERWRITES, needs=Subject.TABLE | Subject.TTL)
async def overwrite(installation: Installation, rng: Random) -> None:
    examples = dict.fromkeys(installation.example(rng) for _ in range(rng.choice((1, 60))))
    rows = [row._replace(temp=rng.choice(TEMPS), door=rng.choice((*DOORS, None))) for row in examples]
    await _load(installation, rng, rows)


@step(2, needs=Subject.TABLE)
async def read(installation: Installation, rng: Random) -> None:
    """Read the table while it changes."""
    for user in ("root", "acme", "clerk", "acme"):
        await check_changing_rows(installation, user, rng.choice(("", "", "cold.saved")))
        await asyncio.sleep(rng.uniform(0, 1))
