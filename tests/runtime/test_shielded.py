"""Work that continues after its caller is cancelled."""

from __future__ import annotations

import asyncio

from iotdb_cluster.runtime.tasks import shielded
from tests.support.raft_drivers import run_virtual


def test_shielded_returns_the_result_of_its_awaitable() -> None:
    assert run_virtual(lambda: shielded(asyncio.sleep(1, "done"))) == "done"


def test_shielded_failure_after_cancellation_is_not_reported_to_the_loop() -> None:
    async def main() -> None:
        loop, reports, error = asyncio.get_running_loop(), [], OSError("disk")
        loop.set_exception_handler(lambda _, context: reports.append(context))
        work = loop.create_future()
        caller = asyncio.ensure_future(shielded(work))
        await asyncio.sleep(1)
        caller.cancel()
        await asyncio.sleep(1)
        assert caller.cancelled()
        work.set_exception(error)
        await asyncio.sleep(1)
        assert work.exception() is error
        assert reports == []

    run_virtual(main)
