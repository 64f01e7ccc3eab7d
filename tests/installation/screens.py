"""Creates, shares and drops a screen, as part of a step that changes accounts."""

from __future__ import annotations

import json
from random import Random

from tests.installation.installation import Installation
from tests.installation.model import Violation


async def share_screen(installation: Installation, rng: Random) -> None:
    """Check that each acknowledged change of a screen is listed, whatever happens to the nodes meanwhile."""
    edge = installation.edge
    chart = f"database=cold&table=rooms&page={rng.randrange(1_000)}"

    async def expect(*expected: tuple[list[str], bool]) -> None:
        rows = await edge.records("SHOW SCREENS")
        listed = tuple((json.loads(row["Charts"]), row["Shared"] is not None) for row in rows)
        if listed != expected:
            raise Violation("a screen differs from its last acknowledged change", f"{listed} instead of {expected}")

    await edge.execute(f"CREATE OR REPLACE SCREEN wall CHARTS ('{chart}')")
    await edge.records("SHARE SCREEN wall")
    await expect(([chart], True))
    await edge.execute("UNSHARE SCREEN wall")
    await expect(([chart], False))
    await edge.execute("DROP SCREEN IF EXISTS wall")
    await expect()
