"""Steps that act on the link and at the center."""

from __future__ import annotations

import asyncio
from random import Random

from tests.installation.installation import Installation
from tests.installation.steps.registry import Subject, step


@step(changes=Subject.LINK, needs=Subject.CLUSTER)
async def pause_link(installation: Installation, rng: Random) -> None:
    await installation.edge.execute("ALTER LINK up PAUSE")
    await installation.edge.until_reported("paused")
    await asyncio.sleep(rng.uniform(0, 5))
    await installation.edge.execute("ALTER LINK up RESUME")


@step(needs=Subject.TABLE)
async def verify_link(installation: Installation, _: Random) -> None:
    await installation.edge.select("VERIFY LINK up")


@step(2)
async def load_at_center(installation: Installation, rng: Random) -> None:
    """Give the center the history of a device that the edge does not know."""
    rows = [installation.new_row(rng, "retired", installation.late_time(rng)) for _ in range(40)]
    installation.at_center.own_rows += rows
    values = ", ".join(str(("depot", *row)) for row in rows)
    await installation.center.execute(f"INSERT INTO {{table}} (origin, time, site, unit, temp, door) VALUES {values}")
