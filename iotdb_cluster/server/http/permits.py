"""The wait of one HTTP request for its permits, from which its pool learns how patient the clients are."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable
from enum import StrEnum

from iotdb_cluster.runtime.fair_pool import FairPool
from iotdb_cluster.runtime.patience import Patience
from iotdb_cluster.server.http.connections import HttpConnection, now_ms
from iotdb_cluster.server.http.transfers import Transfer

UNAWAITED_MS_MAX = 2_000  # a client that leaves this soon after its upload did not mean to read the response


class HttpWorkload(StrEnum):
    """The kinds of HTTP request. Each has its own pool."""

    SMALL_WRITE = "small writes"
    WRITE = "writes"
    QUERY = "queries"
    STATEMENT = "statements"
    ADMINISTRATION = "administrative requests"


class RequestPool(FairPool):
    """The permits for one kind of request."""

    def __init__(self, size: int, share: int, on_wait: Callable[[Hashable], None]) -> None:
        self.patience = Patience(now_ms)
        super().__init__(size, share, on_wait, self.patience)

    def expected_wait_ms(self, client: Hashable) -> float:
        return self.rounds_ahead(client) * self.patience.duration_ms(0.5)


class Permit:
    """A request's right to run, from one pool at a time. Create it on arrival, and `end` it after each start."""

    def __init__(self, connection: HttpConnection) -> None:
        self.connection = connection
        self.client = connection.client
        self.body = Transfer(self.client)  # the memory of the request's body, unless it is a write
        self.workload: HttpWorkload | None = None  # set while the request counts as pending
        self._arrived_ms = now_ms()
        self._pool: RequestPool | None = None  # where it waits or runs
        self._permits = 0
        self._started_ms = 0.0
        self._pool_after_trial: RequestPool | None = None

    @property
    def age_ms(self) -> float:
        return now_ms() - self._arrived_ms

    @property
    def is_trial(self) -> bool:
        return self._pool_after_trial is not None

    def try_start(self, pool: RequestPool, permits: int = 1) -> bool:
        if not pool.try_acquire(self.client, permits):
            return False
        self._hold(pool, permits)
        return True

    def _hold(self, pool: RequestPool, permits: int) -> None:
        self._pool = pool
        self._permits = permits
        self._started_ms = now_ms()

    async def start(self, pool: RequestPool, permits: int = 1) -> None:
        if not self.try_start(pool, permits):
            self._pool = pool
            await pool.wait(self.client, permits, self._arrived_ms)
            self._hold(pool, permits)

    async def start_even_if_unawaited(self, pool: RequestPool, permits: int) -> None:
        """Start a write like `start`, and also if its client has closed the connection right after sending it."""
        queued_ms = now_ms()
        try:
            await self.start(pool, permits)
        except asyncio.CancelledError:
            lost_ms, task = self.connection.lost_ms, asyncio.current_task()
            if lost_ms is None or lost_ms - queued_ms > UNAWAITED_MS_MAX or task is None:
                raise
            task.uncancel()
            await self.start(pool, permits)

    async def start_or_try(self, pool: RequestPool, trials: RequestPool) -> None:
        """Start a query like `start`. Instead of waiting, begin a trial if there is a permit for that."""
        if self.try_start(pool):
            return
        if self.try_start(trials):
            self._pool_after_trial = pool
        else:
            await self.start(pool)

    async def start_after_trial(self) -> None:
        """End the trial, and wait for an ordinary permit."""
        if (pool := self._pool_after_trial) is not None:
            self.end()
            await self.start(pool)

    def end(self) -> None:
        pool, self._pool = self._pool, None
        self._pool_after_trial = None
        if pool is None:
            return
        if self.connection.lost_ms is not None:
            pool.patience.record_departure(self.connection.lost_ms - self._arrived_ms)
        if permits := self._permits:
            self._permits = 0
            pool.patience.record_duration(now_ms() - self._started_ms)
            pool.release(self.client, permits)
