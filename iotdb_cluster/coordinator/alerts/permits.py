"""Takes the permits for the parts of an alert's round, and adds up the time spent waiting."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager

from iotdb_cluster.coordinator.alerts.services import AlertServices
from iotdb_cluster.runtime.tasks import completes_within

PAST_WAIT_MS = 4_000  # after which a round leaves its backlog for the next one


class Permits:
    """The permits of one alert. Its owner resets `waited_ms`, which does not count as work."""

    def __init__(self, services: AlertServices) -> None:
        self._services = services
        self._clock = services.refreshing.node.world.clock
        self.waited_ms = 0.0

    @contextmanager
    def waiting(self) -> Iterator[None]:
        began_ms = self._clock.monotonic_ms()
        try:
            yield
        finally:
            self.waited_ms += self._clock.monotonic_ms() - began_ms

    @asynccontextmanager
    async def for_present(self) -> AsyncIterator[None]:
        with self.waiting():
            await self._services.present.acquire()
        try:
            yield
        finally:
            self._services.present.release()

    @asynccontextmanager
    async def for_past(self, *, is_new: bool) -> AsyncIterator[bool]:
        """Yield whether the permit was free in time. Changes that are new never wait for another alert's fill."""
        permit: asyncio.Semaphore = self._services.late_rows if is_new else self._services.fills
        with self.waiting():
            is_held = await completes_within(permit.acquire(), PAST_WAIT_MS)
        try:
            yield is_held
        finally:
            if is_held:
                permit.release()
