"""A device that has its own account, and resends each reading until it is acknowledged."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from random import Random

from tests.installation.installation import Installation, Refusal
from tests.installation.interfaces import INTERFACES
from tests.installation.model import Insert, Row, Violation
from tests.installation.sessions import retry
from tests.installation.wire import RequestFailed

PAUSE_S_MAX = 1.0  # at the start of a round; it grows, so that a long wait costs few writes
PAUSE_GROWTH = 1.4
LATE_SHARE = 0.4


class Device:
    """A device, its account and its tag have the name of its interface. It learns of a rename between two attempts."""

    def __init__(self, installation: Installation, unit: str) -> None:
        self._installation = installation
        self._unit = unit
        self._interface = INTERFACES[unit]

    async def run(self, rng: Random, stop: asyncio.Event) -> None:
        installation = self._installation
        pause_s = PAUSE_S_MAX
        while not stop.is_set():
            with suppress(TimeoutError):
                async with asyncio.timeout(rng.uniform(0, pause_s)):
                    await stop.wait()
            pause_s *= PAUSE_GROWTH
            is_late = rng.random() < LATE_SHARE
            times = [
                installation.late_time(rng) if is_late else installation.now_ms() for _ in range(rng.randint(1, 3))
            ]
            await self._deliver([installation.new_row(rng, self._unit, time) for time in times])

    async def _deliver(self, rows: list[Row]) -> None:
        installation = self._installation
        insert = Insert({row.key: row for row in rows})
        attempts = 0

        async def attempt() -> list[Refusal]:
            nonlocal attempts
            attempts += 1
            return await self._send(rows)

        installation.table.begin(insert)
        refusals = await retry(f"a write through {self._unit}", attempt)
        installation.counts.update(readings=len(rows), resends=attempts - 1)
        if refusals and self._interface.port == "mqtt":
            installation.waiting.append(insert)
        else:
            installation.table.acknowledge(insert, was_resent=attempts > 1)

    async def _send(self, rows: list[Row]) -> list[Refusal]:
        """Make one attempt, and return the refusals that have overlapped it."""
        installation = self._installation
        restores = installation.restores
        past = [refusal for refusal in installation.refusals if refusal.has_ended]

        def refusals() -> list[Refusal]:
            return [each for each in installation.refusals if each not in past and each.unit in ("", self._unit)]

        login = installation.edge.login(self._interface.port, self._unit)
        try:
            await self._interface.write(login, dict(installation.defined.names), rows)
        except RequestFailed as error:
            if error.is_final and not refusals():  # a collector would drop the rows
                raise Violation("a valid write has got a final error", f"{self._unit}: {error}") from None
            raise
        if installation.restores != restores:
            raise RequestFailed("the acknowledgement may be that of the lost table")
        return refusals()
