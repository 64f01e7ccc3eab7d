"""A semaphore that is fair between clients."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import AsyncIterator, Callable, Hashable
from contextlib import asynccontextmanager


class FairPool:
    """A semaphore with `size` permits, of which one client may hold `share`. Waiting clients are served round-robin.

    `on_wait` is called with each client that has to wait. The caller must bound the number of waiting tasks.
    """

    def __init__(self, size: int, share: int, on_wait: Callable[[Hashable], None] = lambda _: None) -> None:
        self._free = size
        self._share = share
        self._on_wait = on_wait
        self._held: dict[Hashable, int] = {}
        self._queues = OrderedDict[Hashable, OrderedDict[asyncio.Future[None], None]]()

    @asynccontextmanager
    async def permit(self, client: Hashable) -> AsyncIterator[None]:
        if not self.try_acquire(client):
            await self.wait(client)
        try:
            yield
        finally:
            self.release(client)

    def try_acquire(self, client: Hashable) -> bool:
        """Take a permit if the client can have one now."""
        held = self._held.get(client, 0)
        if not self._free or held >= self._share:
            return False
        self._free -= 1
        self._held[client] = held + 1
        return True

    async def wait(self, client: Hashable) -> None:
        """Wait for a permit after `try_acquire` has failed."""
        self._on_wait(client)
        granted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._queues.setdefault(client, OrderedDict())[granted] = None
        try:
            await granted
        except asyncio.CancelledError:
            if not granted.cancelled():
                self.release(client)
            elif granted in self._queues.get(client, ()):
                self._dequeue(client, granted)
            raise

    def _dequeue(self, client: Hashable, waiter: asyncio.Future[None]) -> None:
        del self._queues[client][waiter]
        if not self._queues[client]:
            del self._queues[client]

    def release(self, client: Hashable) -> None:
        self._free += 1
        self._held[client] -= 1
        if not self._held[client]:
            del self._held[client]
        while self._free and self._queues:
            successor = next((waiting for waiting in self._queues if self._held.get(waiting, 0) < self._share), None)
            if successor is None:
                return
            waiter = next(iter(self._queues[successor]))
            self._queues.move_to_end(successor)
            self._dequeue(successor, waiter)
            if not waiter.cancelled():
                self.try_acquire(successor)
                waiter.set_result(None)
