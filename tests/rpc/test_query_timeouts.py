"""`with_query_timeout` starts its timer only if the call waits, and passes on results, errors and cancellations."""

import asyncio
from unittest.mock import patch

import pytest

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.rpc.clients.calls import with_query_timeout
from iotdb_cluster.runtime.tasks import completes_within


async def test_call_that_does_not_wait_needs_no_timer() -> None:
    async def call() -> int:
        return 7

    with patch("asyncio.timeout") as timeout:
        assert await with_query_timeout(1, call()) == 7
    timeout.assert_not_called()


@pytest.mark.parametrize("waits_before", [0, 1, 3])
async def test_timeout_cancels_any_wait_and_lets_the_call_clean_up(waits_before: int) -> None:
    cleaned = []

    async def call() -> None:
        try:
            for _ in range(waits_before):
                await asyncio.sleep(0)
            await completes_within(asyncio.Event().wait(), 60_000)
        finally:
            await asyncio.sleep(0.001)
            cleaned.append(True)

    with pytest.raises(CallerError) as caught:
        await with_query_timeout(20, call())
    assert (caught.value.code, cleaned) == (Status.TIME_OUT, [True])


@pytest.mark.parametrize("waits_after", [0, 2])
async def test_call_survives_its_own_timeout_in_its_first_wait(waits_after: int) -> None:
    async def call() -> bool:
        has_completed = await completes_within(asyncio.Event().wait(), 1)
        for _ in range(waits_after):
            await asyncio.sleep(0.001)
        return has_completed

    assert await with_query_timeout(60_000, call()) is False


async def test_failure_and_cancellation_of_the_first_wait_reach_the_caller() -> None:
    async def call(future: asyncio.Future[None]) -> None:
        await future

    failing, endless = asyncio.Future[None](), asyncio.Future[None]()
    failed, cancelled = (asyncio.create_task(with_query_timeout(60_000, call(each))) for each in (failing, endless))
    await asyncio.sleep(0)
    failing.set_exception(KeyError("lost"))
    cancelled.cancel()
    with pytest.raises(KeyError, match="lost"):
        await failed
    with pytest.raises(asyncio.CancelledError):
        await cancelled
    assert endless.cancelled()
