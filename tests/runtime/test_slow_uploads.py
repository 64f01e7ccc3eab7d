"""Uploads to S3 over a connection that is too slow for the normal timeouts, which the tests shorten."""

from __future__ import annotations

import random
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from types import SimpleNamespace
from unittest.mock import patch

import pytest
from botocore.exceptions import ConnectionClosedError

from iotdb_cluster.runtime import s3
from iotdb_cluster.runtime.cancellation import Abandoned, Work
from tests.support.memory_s3 import BUCKET, MemoryS3, memory_s3

OBJECT_BYTES = 256 * 1024


@pytest.fixture
def bucket() -> Iterator[MemoryS3]:
    with memory_s3() as server:
        yield server


def put_concurrently(store: s3.S3Store, objects: dict[str, bytes]) -> None:
    with ThreadPoolExecutor(len(objects)) as pool:
        list(pool.map(store.put, [""] * len(objects), objects, objects.values()))


@pytest.mark.slow
def test_uploads_that_time_out_together_succeed_one_at_a_time_until_the_connection_is_fast(bucket: MemoryS3) -> None:
    objects = {name: random.Random(name).randbytes(OBJECT_BYTES) for name in "abcd"}
    bucket.bytes_per_s = OBJECT_BYTES / 0.5
    with patch.multiple(
        s3, CONNECT_TIMEOUT_S=0.2, READ_TIMEOUT_S=0.4, SLOW_TIMEOUT_FACTOR=50, FAST_BYTES_MIN=OBJECT_BYTES
    ):
        store = s3.S3Store(BUCKET, "", 10, print)
        put_concurrently(store, objects)
        assert bucket.objects == objects
        assert len(bucket.uploads) <= 2 * len(objects)
        last_attempts = sorted({key: (began_s, ended_s) for key, began_s, ended_s in sorted(bucket.uploads)}.values())
        assert all(earlier[1] <= later[0] for earlier, later in pairwise(last_attempts))

        bucket.bytes_per_s = float("inf")
        with patch.object(s3, "CONNECT_TIMEOUT_S", 60):
            store.put("", "a", objects["a"])
        with store._slow_turns.take():
            store.put("", "b", objects["b"])


@pytest.mark.usefixtures("bucket")
def test_a_heartbeat_does_not_wait_for_a_slow_upload_and_a_waiting_upload_can_be_cancelled() -> None:
    store = s3.S3Store(BUCKET, "", 10, print)
    store._is_slow = True
    work = Work()
    with ThreadPoolExecutor(1) as pool, store._slow_turns.take():
        store.put("heartbeats", "a", b"1")
        waiting = pool.submit(work.run, store.put, "objects", "a", bytes(OBJECT_BYTES))
        while len(store._slow_turns._queue) < 2:
            time.sleep(0.01)
        work.abandon()
        assert isinstance(waiting.exception(30), Abandoned)
    store.put("objects", "b", bytes(OBJECT_BYTES))
    assert list(store.names("objects")) == ["b"]


@pytest.mark.usefixtures("bucket")
@pytest.mark.parametrize(("attempt_s", "attempts"), [(1_000, 4), (60, 8)])
def test_the_time_of_a_long_transfer_is_not_counted_as_an_outage(attempt_s: int, attempts: int) -> None:
    def advance(seconds: float) -> None:
        times_s.append(times_s[-1] + max(seconds, 0.001))

    def fail(**_: object) -> None:
        advance(attempt_s)
        raise ConnectionClosedError(endpoint_url="")

    times_s = [0.0]
    store = s3.S3Store(BUCKET, "", 480, print)
    store._client = store._slow_client = SimpleNamespace(put_object=fail)
    clock = SimpleNamespace(monotonic=lambda: times_s[-1], sleep=advance)
    with patch.object(s3, "time", clock), pytest.raises(OSError, match="may be too slow"):
        store.put("objects", "a", bytes(OBJECT_BYTES))
    assert times_s[-1] // attempt_s == attempts
