"""A device that has its own account, and resends each reading until it is acknowledged."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from random import Random

from tests.installation.installation import Installation
from tests.installation.interfaces import INTERFACES
from tests.installation.model import DOORS, FIELDS, TEMPS, Row

PAUSE_S_MAX = 1.0  # at the start of a round; it grows, so that a long wait costs few writes
PAUSE_GROWTH = 1.4
HABIT_SHARE = 0.3  # of the readings, for each habit of the firmware


class Device:
    """A device, its account and its tag have the name of its interface. It learns of a rename between two attempts."""

    def __init__(self, installation: Installation, unit: str) -> None:
        self._installation = installation
        self._unit = unit
        self._firmware = installation.forms.firmware[unit]

    async def run(self, rng: Random, stop: asyncio.Event, late_share: float) -> None:
        installation = self._installation
        writable_from = installation.round.writable_from
        sent = [row for row in installation.rows if late_share and row.unit == self._unit and row.time >= writable_from]
        pause_s = PAUSE_S_MAX
        while not stop.is_set():
            with suppress(TimeoutError):
                async with asyncio.timeout(rng.uniform(0, pause_s)):
                    await stop.wait()
            pause_s *= PAUSE_GROWTH
            is_late = rng.random() < late_share
            readings = (self._draw_reading(rng, sent, is_late=is_late) for _ in range(rng.randint(1, 3)))
            rows = list({row.key: row for row in readings}.values())
            resends = await installation.deliver(rows, self._unit, INTERFACES[self._unit], self._firmware)
            installation.counts.update(readings=len(rows), resends=resends)
            sent += rows

    def _draw_reading(self, rng: Random, sent: list[Row], *, is_late: bool) -> Row:
        installation = self._installation
        if sent and self._firmware.corrects and installation.round.allows_overwrites and rng.random() < HABIT_SHARE:
            row = rng.choice((sent[-1], rng.choice(sent)))._replace(temp=rng.choice(TEMPS), door=rng.choice(DOORS))
            if self._unit == "mqtt_rule":  # a rule takes another text for the name of another device
                return row._replace(door=None)
        elif is_late:
            row = installation.late_row(rng, self._unit)
        else:
            row = installation.new_row(rng, self._unit, installation.now_ms())
        if self._firmware.omits_fields and rng.random() < HABIT_SHARE:
            return row._replace(**{rng.choice(FIELDS): None})
        return row
