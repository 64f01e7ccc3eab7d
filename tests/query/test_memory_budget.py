"""Memory accounts of queries."""

import asyncio
from types import SimpleNamespace

import pytest

from iotdb_cluster.common.errors import Moved
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.query.budget import MemoryAccount, NodeBudget

LIMITS = SimpleNamespace(query_memory_bytes=64 * MIB, node_query_memory_bytes=96 * MIB)


def test_error_in_a_query_step_on_a_worker_thread_reaches_the_caller():
    async def run():
        steps = (request for request in ("read",))
        next(steps)
        try:
            raise Moved("the slot has moved")
        except Moved as error:
            await asyncio.create_task(asyncio.to_thread(MemoryAccount(NodeBudget(), LIMITS).run, steps.throw, error))

    with pytest.raises(Moved, match="the slot has moved"):
        asyncio.run(run())
