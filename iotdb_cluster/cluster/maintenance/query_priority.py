"""Lets compaction wait for queries, with which it shares the interpreter lock."""

from __future__ import annotations

import asyncio

from iotdb_cluster.query.budget import NodeBudget
from iotdb_cluster.runtime.world import Clock

QUIET_MS = 50  # longer than the gap between two queries of a client
ALLOWANCE_MS_MAX = 15_000


class QueryPriority:
    """Delays background work while queries run, but for at most half of the time in the long run.

    Waiting uses up an allowance, and all other time adds to it. A burst of queries thus has the node to itself,
    and a constant load cannot starve the work.
    """

    def __init__(self, queries: NodeBudget, clock: Clock) -> None:
        self._queries = queries
        self._clock = clock
        self._allowance_ms: float = ALLOWANCE_MS_MAX
        self._counted_until_ms = clock.monotonic_ms()
        self._seen_steps = queries.steps

    def should_pause(self) -> bool:
        """Return whether the work should stop at its next opportunity, and call `wait`. Any thread may ask."""
        return self._allowance_ms >= QUIET_MS and self._has_queries()

    async def wait(self) -> None:
        """Return once no query has run for `QUIET_MS`, or the allowance is used up."""
        began_ms = self._clock.monotonic_ms()
        self._allowance_ms = min(ALLOWANCE_MS_MAX, self._allowance_ms + began_ms - self._counted_until_ms)
        while self.should_pause():
            self._seen_steps = self._queries.steps
            await asyncio.sleep(QUIET_MS / 1000)
            self._allowance_ms -= QUIET_MS
        self._counted_until_ms = self._clock.monotonic_ms()

    def _has_queries(self) -> bool:
        return self._queries.running > 0 or self._queries.steps != self._seen_steps
