"""Spill files stay above the disk reserve, and the memory of an ended query is freed."""

import asyncio
import errno
import gc
import weakref
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import GIB, MIB
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.coordinator.read.active_query import ActiveQuery
from iotdb_cluster.coordinator.read.query_queue import QueryQueue
from iotdb_cluster.coordinator.table_queries.engine_pool import EnginePool
from iotdb_cluster.query.budget import MemoryAccount, NodeBudget
from iotdb_cluster.query.requests import RunningQuery
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.runtime.native_calls import NativeCalls
from iotdb_cluster.runtime.world import Pool, real_world
from iotdb_cluster.table_sql.execute.engine import Engine, EngineLimits, QueryProfile

SORT = "SELECT range FROM range(3000000) ORDER BY range % 1000, range"
SHAPE = QueryProfile(2, 1, [ClientType.INT64], is_small=False)


@pytest.fixture
def world():
    world = real_world()
    yield world
    world.workers.close()


@pytest.mark.slow
def test_spills_leave_the_disk_reserve_to_writes(world, tmp_path):
    disk = SimpleNamespace(free=1_100 * MIB, free_bytes=lambda _: disk.free)
    settings = SimpleNamespace(system_path=str(tmp_path), disk_free_min_bytes=GIB)
    node = SimpleNamespace(world=replace(world, files=disk), settings=settings)

    async def until(condition):
        for _ in range(3_000):
            if condition():
                return
            await asyncio.sleep(0.01)
        pytest.fail("the condition did not become true")

    async def run():
        pool, query = EnginePool(node, QueryQueue(node)), ActiveQuery(RunningQuery(0, 1, ""), Session(1, "u", "Z", ""))
        lease = await pool.lease(query, MemoryAccount(NodeBudget(), settings), 24 * MIB)
        with pytest.raises(CallerError, match="disk_free_min_bytes"):
            lease.connection.table(SORT, {})
        disk.free = 2 * GIB
        await until(lambda: lease.engine.limits.spill_bytes > 100 * MIB)
        lease.connection.start(SORT, {}, SHAPE)
        assert lease.connection.next()[0].to_pylist() == [0, 1_000]
        disk.free = 1_050 * MIB  # writes have taken the space
        await until(lambda: query.failure)
        assert "disk_free_min_bytes" in query.failure.message
        await pool.release(lease)
        await until(lambda: not any(tmp_path.iterdir()))

    asyncio.run(run())


def test_a_query_that_needs_no_disk_runs_while_the_disk_fails(world, tmp_path, caplog):
    def fail(path):
        raise OSError(errno.EIO, "Input/output error", path)

    settings = SimpleNamespace(system_path=str(tmp_path), disk_free_min_bytes=GIB)
    node = SimpleNamespace(world=replace(world, files=SimpleNamespace(list=fail, free_bytes=fail)), settings=settings)

    async def run():
        pool = EnginePool(node, QueryQueue(node))
        query = ActiveQuery(RunningQuery(0, 1, ""), Session(1, "u", "Z", ""))
        await pool.load()
        lease = await pool.lease(query, MemoryAccount(NodeBudget(), settings), 24 * MIB)
        assert lease.connection.table("SELECT count(*) FROM range(10)", {})[0].to_pylist() == [10]
        await pool.release(lease)

    asyncio.run(run())
    assert "cannot remove the temporary files" in caplog.text
    assert "cannot be determined" in caplog.text


@pytest.mark.slow
def test_the_memory_of_a_closed_query_returns_to_the_system(world):
    engine = Engine(EngineLimits(256 * MIB))
    connection = engine.connect()
    connection.start(SORT, {}, SHAPE)
    connection.next()
    used, resident = engine.usage()[0], world.resident_bytes()
    connection.close()
    engine.return_freed_memory()
    assert resident - world.resident_bytes() > used // 2 > 16 * MIB


def test_a_failed_call_frees_its_buffers_without_the_garbage_collector(world):
    buffers = []

    def fail():
        rows = np.zeros(10)
        buffers.append(weakref.ref(rows))
        raise OverflowError

    async def run():
        submit = partial(world.workers.run, pool=Pool.ENGINE)
        with pytest.raises(OverflowError):
            await NativeCalls(submit, asyncio.sleep, lambda: None).run(fail)
        await submit(int)  # the only thread has then left the failed job
        assert buffers[0]() is None

    gc.disable()
    try:
        asyncio.run(run())
    finally:
        gc.enable()
