"""Steps that act on the link and at the center."""

from __future__ import annotations

import asyncio
from random import Random

from tests.installation.installation import Installation
from tests.installation.model import DOORS, TEMPS
from tests.installation.sessions import retry
from tests.installation.steps.registry import step
from tests.installation.subjects import Subject
from tests.installation.views import HOURLY_VIEW
from tests.support.simulated_wan import Fate


@step(changes=Subject.LINK, needs=Subject.CLUSTER)
async def pause_link(installation: Installation, rng: Random) -> None:
    await installation.edge.execute("ALTER LINK up PAUSE")
    await installation.edge.until_reported("the link 'up' is paused")
    await asyncio.sleep(rng.uniform(0, 5))
    await installation.edge.execute("ALTER LINK up RESUME")


@step(needs=Subject.TABLE)
async def verify_link(installation: Installation, _: Random) -> None:
    """Verify the link, as soon as no other step keeps it paused."""
    edge, statement = installation.edge, "VERIFY LINK up"

    async def attempt() -> None:
        with edge.refusals.checking("root", statement, "has paused it"):
            await edge.query_once(statement)

    await retry("the verification of the link", attempt)


@step(2, is_simulated=True)
async def cut_line(installation: Installation, rng: Random) -> None:
    with installation.line.cut():
        await asyncio.sleep(rng.uniform(0.5, 7))


@step(2, is_simulated=True)
async def disturb_requests(installation: Installation, rng: Random) -> None:
    """Lose or hold some of the link's next requests or their responses, and deliver those that were held earlier."""
    line = installation.line
    for _ in range(rng.randint(1, 3)):
        line.fates += [*[Fate.DELIVERED] * rng.randrange(6), rng.choice((*Fate, Fate.HELD))]
    await asyncio.sleep(rng.uniform(0, 2))
    await line.deliver_held()


@step(3, needs=Subject.CENTER)
async def load_at_center(installation: Installation, rng: Random) -> None:
    """Give the center history that the edge lacks: of the edge's site, of another one, and in the copy of a view."""
    model = installation.at_center
    center = installation.center
    for origin, loaded in (("depot", model.own_rows), ("harbor", model.other_sites_rows)):
        # The rows are those of the edge's devices at other times, and those of another device at the same times.
        retired = f"{origin}{len(loaded)}"
        samples = {row.time: row for row in (installation.example(rng) for _ in range(40))}
        rows = [installation.late_row(rng, unit) for unit in installation.sites]
        rows += [row._replace(unit=retired, temp=rng.choice(TEMPS), door=rng.choice(DOORS)) for row in samples.values()]
        loaded.extend(rows)
        values = ", ".join(str((origin, *row)) for row in rows)
        await center.execute(f"INSERT INTO {{table}} (origin, time, site, unit, temp, door) VALUES {values}")

    unit = f"retired{len(model.own_view_rows)}"
    windows = HOURLY_VIEW.result([row._replace(unit=unit) for row in rows])
    model.own_view_rows += windows
    values = ", ".join(str(("depot", *window)) for window in windows)
    await center.execute(f"INSERT INTO fleet.hourly (origin, {HOURLY_VIEW.columns}) VALUES {values}")
