"""Background work waits for a burst of queries, but keeps half of the time under a constant load."""

import asyncio
from types import SimpleNamespace
from unittest.mock import patch

from iotdb_cluster.cluster.maintenance.query_priority import ALLOWANCE_MS_MAX, QUIET_MS, QueryPriority
from iotdb_cluster.query.budget import MemoryAccount, NodeBudget

STEP_MS = 20


def worked_ms(*, queries_until_ms, until_ms):
    """Return how long work runs in virtual time, while a query arrives every few milliseconds."""
    budget = NodeBudget()
    account = MemoryAccount(budget, SimpleNamespace())
    clock = SimpleNamespace(now_ms=0, monotonic_ms=lambda: clock.now_ms)
    priority = QueryPriority(budget, clock)

    async def elapse(seconds):
        clock.now_ms += round(1_000 * seconds)
        if clock.now_ms <= queries_until_ms:
            account.run(int)

    async def work():
        total_ms = 0
        while clock.now_ms < until_ms:
            await elapse(STEP_MS / 1_000)
            total_ms += STEP_MS
            await priority.wait()
        return total_ms

    with patch.object(asyncio, "sleep", elapse):
        return asyncio.run(work())


def test_work_is_not_delayed_without_queries():
    assert worked_ms(queries_until_ms=0, until_ms=1_000) == 1_000


def test_work_waits_until_a_burst_of_queries_is_over():
    assert 1_000 - 2 * QUIET_MS <= worked_ms(queries_until_ms=5_000, until_ms=6_000) <= 1_000 + STEP_MS


def test_constant_queries_leave_half_of_the_time():
    total_ms = ALLOWANCE_MS_MAX + 100_000
    assert abs(worked_ms(queries_until_ms=total_ms, until_ms=total_ms) - 50_000) <= 2 * QUIET_MS
