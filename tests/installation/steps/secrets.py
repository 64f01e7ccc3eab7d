"""The step that rotates the secrets of the devices."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from random import Random

from tests.installation.installation import Installation
from tests.installation.interfaces import INTERFACES
from tests.installation.model import Violation
from tests.installation.steps.registry import Subject, step
from tests.installation.wire import RequestFailed


@step(changes=Subject.ACCOUNTS, needs=Subject.CLUSTER, needs_upgrade=True)
async def rotate_secrets(installation: Installation, rng: Random) -> None:
    """Replace each device's secret or password, sometimes during a write. The old one must then store nothing."""
    edge = installation.edge
    old_logins = {unit: edge.login(INTERFACES[unit].port, unit) for unit in installation.sites}
    await installation.issue_secrets()
    await asyncio.sleep(rng.choice((0, 2)))
    await installation.drop_unused_secrets()
    await edge.execute(f"DROP PASSWORD FOR USER {', '.join(old_logins)}")

    for unit, login in old_logins.items():
        row = installation.new_row(rng, unit, installation.now_ms())
        with suppress(RequestFailed):
            await INTERFACES[unit].write(login, installation.defined.names, [row])
            raise Violation("a write with a revoked secret is acknowledged", unit)
