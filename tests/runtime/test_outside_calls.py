"""A call to an outside place that hangs is abandoned, and holds up neither other calls nor the end of its pool."""

import asyncio
import threading
import time
from collections.abc import Iterator
from functools import partial
from types import SimpleNamespace

import pytest

from iotdb_cluster.runtime import outside_calls
from iotdb_cluster.runtime.cancellation import interruption_point
from iotdb_cluster.runtime.outside_calls import NoResponse, OutsideThreads, call_outside, clean_up_outside

SILENCE_S = 0.2
PATIENCE_S = 20


@pytest.fixture
def pool(monkeypatch: pytest.MonkeyPatch) -> Iterator[OutsideThreads]:
    for name, value in {"SILENCE_S_MAX": SILENCE_S, "CANCEL_GRACE_S": 0.05, "CHECK_S": 0.01}.items():
        monkeypatch.setattr(outside_calls, name, value)
    threads = OutsideThreads(1, "test")
    yield threads
    threads.close()


@pytest.fixture
def mount() -> Iterator[threading.Event]:
    """An event that hanging calls wait for."""
    returns = threading.Event()
    yield returns
    returns.set()


async def test_a_hung_call_fails_and_later_does_only_its_cleanup(pool: OutsideThreads, mount: threading.Event) -> None:
    steps, ended = [], threading.Event()

    def work() -> None:
        try:
            call_outside("/mnt/nas", mount.wait)
            steps.append("used what the caller has released")
        finally:
            clean_up_outside("/mnt/nas", partial(steps.append, "closed"))
            ended.set()

    hung, queued = asyncio.ensure_future(pool.run_watched(work)), asyncio.ensure_future(pool.run_watched(lambda: 7))
    with pytest.raises(NoResponse, match="/mnt/nas does not respond"):
        await hung
    assert (await queued, pool.open, steps) == (7, 0, [])
    mount.set()
    assert ended.wait(PATIENCE_S)
    assert steps == ["closed"]


async def test_a_cancelled_caller_waits_for_its_own_work_but_not_for_a_hung_call(
    pool: OutsideThreads, mount: threading.Event, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outside_calls, "SILENCE_S_MAX", 3_600)
    began, steps = threading.Event(), []

    def work() -> None:
        began.set()
        time.sleep(SILENCE_S)
        steps.append("computed")
        call_outside("/mnt/nas", mount.wait)

    task = asyncio.ensure_future(pool.run_watched(work))
    await asyncio.to_thread(began.wait)
    task.cancel()
    await asyncio.wait([task], timeout=PATIENCE_S)
    assert (task.cancelled(), steps) == (True, ["computed"])


async def test_long_work_large_transfers_and_retries_are_not_taken_to_hang(
    pool: OutsideThreads, monkeypatch: pytest.MonkeyPatch
) -> None:
    now_s = [0.0]
    monkeypatch.setattr(outside_calls, "time", SimpleNamespace(monotonic=lambda: now_s[0]))

    def spend(duration_s: float) -> None:
        now_s[0] += duration_s
        time.sleep(0.05)  # for several checks

    def retry() -> None:
        for _ in range(4):
            interruption_point()
            spend(SILENCE_S / 2)

    def work() -> str:
        spend(2 * SILENCE_S)
        call_outside("s3://bucket", spend, 2 * SILENCE_S, extra_s=2 * SILENCE_S)
        call_outside("s3://bucket", retry)
        return "done"

    assert await pool.run_watched(work) == "done"


async def test_a_dead_place_gets_a_limited_number_of_threads_until_it_recovers(
    pool: OutsideThreads, mount: threading.Event, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outside_calls, "HUNG_CALLS_PER_PLACE_MAX", 2)
    threads = []

    def wait() -> bool:
        threads.append(threading.current_thread())
        return mount.wait()

    for evidence in ("has not returned", "has not returned", "2 earlier calls"):
        with pytest.raises(NoResponse, match=evidence):
            await pool.run_watched(partial(call_outside, "/mnt/nas", wait))
    assert await pool.run_watched(partial(call_outside, "/mnt/other", abs, -1)) == 1
    mount.set()
    for thread in threads:
        await asyncio.to_thread(thread.join, PATIENCE_S)
    assert [thread.is_alive() for thread in threads] == [False, False]
    assert await pool.run_watched(partial(call_outside, "/mnt/nas", wait))
