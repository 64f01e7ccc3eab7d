"""A semaphore that is fair between clients."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import AsyncIterator, Callable, Hashable
from contextlib import asynccontextmanager
from dataclasses import dataclass

from iotdb_cluster.runtime.patience import Patience


@dataclass(eq=False, slots=True)
class _Waiter:
    client: Hashable
    permits: int
    arrived_ms: float
    granted: asyncio.Future[None]


class FairPool:
    """A semaphore with `size` permits, of which one client may hold `share`. Waiting clients are served round-robin.

    A task that needs several permits starts as soon as it can have one, so smaller ones never overtake it. With
    `patience`, tasks that would end too late for their clients come last.

    `on_wait` is called with each client that has to wait. The caller must bound the number of waiting tasks.
    """

    def __init__(
        self,
        size: int,
        share: int,
        on_wait: Callable[[Hashable], None] = lambda _: None,
        patience: Patience | None = None,
    ) -> None:
        self._free = size
        self._share = share
        self._on_wait = on_wait
        self._patience = patience
        self._running = 0
        self._held: dict[Hashable, int] = {}
        self._queues = OrderedDict[Hashable, OrderedDict[_Waiter, None]]()

    @asynccontextmanager
    async def permit(self, client: Hashable) -> AsyncIterator[None]:
        if not self.try_acquire(client):
            await self.wait(client)
        try:
            yield
        finally:
            self.release(client)

    def try_acquire(self, client: Hashable, permits: int = 1) -> bool:
        """Take permits if the client can have one now."""
        held = self._held.get(client, 0)
        if self._free <= 0 or held >= self._share:
            return False
        self._free -= min(permits, self._share - held)  # what exceeds its share is not taken from the other clients
        self._held[client] = held + permits
        self._running += 1
        return True

    def rounds_ahead(self, client: Hashable) -> float:
        """Return how often all running tasks must be replaced before a new task of the client would start."""
        turns = len(self._queues.get(client, ())) + 1
        return sum(min(len(queue), turns) for queue in self._queues.values()) / max(self._running, 1)

    async def wait(self, client: Hashable, permits: int = 1, arrived_ms: float = 0.0) -> None:
        """Wait for permits after `try_acquire` has failed. `arrived_ms` is a time on the clock of `patience`."""
        self._on_wait(client)
        waiter = _Waiter(client, permits, arrived_ms, asyncio.get_running_loop().create_future())
        self._queues.setdefault(client, OrderedDict())[waiter] = None
        try:
            await waiter.granted
        except asyncio.CancelledError:
            if not waiter.granted.cancelled():
                self.release(client, permits)
            elif waiter in self._queues.get(client, ()):
                self._dequeue(waiter)
            raise

    def _dequeue(self, waiter: _Waiter) -> None:
        del self._queues[waiter.client][waiter]
        if not self._queues[waiter.client]:
            del self._queues[waiter.client]

    def release(self, client: Hashable, permits: int = 1) -> None:
        self._running -= 1
        self._free += min(self._held[client], self._share)
        self._held[client] -= permits
        self._free -= min(self._held[client], self._share)
        if not self._held[client]:
            del self._held[client]
        while self._free > 0 and self._queues and (waiter := self._successor()) is not None:
            self._queues.move_to_end(waiter.client)
            self._dequeue(waiter)
            if not waiter.granted.cancelled():
                self.try_acquire(waiter.client, waiter.permits)
                waiter.granted.set_result(None)

    def _successor(self) -> _Waiter | None:
        """Return the next waiter that is not late, or else the newest, which has the best chance."""
        is_late = None if self._patience is None else self._patience.lateness_test()
        newest = None
        for client, queue in self._queues.items():
            for waiter in queue if self._held.get(client, 0) < self._share else ():
                if is_late is None or not is_late(waiter.arrived_ms):
                    return waiter
                if newest is None or waiter.arrived_ms > newest.arrived_ms:
                    newest = waiter
        return newest
