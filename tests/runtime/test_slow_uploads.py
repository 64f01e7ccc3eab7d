"""Uploads to S3 over a connection that is too slow for the normal timeouts, which the tests shorten."""

from __future__ import annotations

import random
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager
from itertools import pairwise
from types import SimpleNamespace
from typing import Any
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


@contextmanager
def scripted_store(put_object: Callable[..., None]) -> Iterator[s3.S3Store]:
    """Yield a store that calls a function in place of each upload."""
    client = SimpleNamespace(put_object=put_object, meta=SimpleNamespace(endpoint_url=""))
    with patch("boto3.Session.client", return_value=client):
        yield s3.S3Store(BUCKET, "", 480, print)


def put_concurrently(store: s3.S3Store, objects: dict[str, bytes]) -> None:
    with ThreadPoolExecutor(len(objects)) as pool:
        list(pool.map(store.put, [""] * len(objects), objects, objects.values()))


@pytest.mark.slow
def test_uploads_that_time_out_together_succeed_one_at_a_time(bucket: MemoryS3) -> None:
    objects = {name: random.Random(name).randbytes(OBJECT_BYTES) for name in "abcd"}
    bucket.bytes_per_s = OBJECT_BYTES / 0.5
    with patch.multiple(s3, CONNECT_TIMEOUT_S=0.2, READ_TIMEOUT_S=0.4, SLOW_TIMEOUT_FACTOR=50):
        store = s3.S3Store(BUCKET, "", 10, print)
        put_concurrently(store, objects)
        assert bucket.objects == objects
        assert len(bucket.uploads) <= 2 * len(objects)
        last_attempts = sorted({key: (began_s, ended_s) for key, began_s, ended_s in sorted(bucket.uploads)}.values())
        assert all(earlier[1] <= later[0] for earlier, later in pairwise(last_attempts))


@pytest.mark.usefixtures("bucket")
def test_only_large_uploads_wait_for_a_slow_one_and_only_until_they_are_cancelled_or_one_is_fast() -> None:
    def put_object(**request: Any) -> None:
        keys.append(request["Key"])
        if keys == ["first"]:
            raise ConnectionClosedError(endpoint_url="")
        if request["Key"] == "first":
            is_sending.set()
            assert may_end.wait(30)
        elif request["Key"].startswith("parallel"):
            both_sending.wait(30)

    keys: list[str] = []
    is_sending = threading.Event()
    may_end = threading.Event()
    both_sending = threading.Barrier(2)
    data = bytes(OBJECT_BYTES)
    work = Work()
    with scripted_store(put_object) as store, ThreadPoolExecutor(2) as pool:
        with patch.object(s3, "CONNECT_TIMEOUT_S", 0):  # any failure counts as a timeout, and no upload as fast
            first = pool.submit(store.put, "", "first", data)
            assert is_sending.wait(30)
            waiting = pool.submit(work.run, store.put, "", "cancelled", data)
            store.put("", "heartbeat", b"1")
            assert not wait([waiting], 0.2).done
            work.abandon()
            assert isinstance(waiting.exception(30), Abandoned)
            may_end.set()
            first.result()
        store.put("", "fast", bytes(s3.FAST_BYTES_MIN))
        put_concurrently(store, {"parallel1": data, "parallel2": data})
    assert keys[:4] == ["first", "first", "heartbeat", "fast"]


@pytest.mark.usefixtures("bucket")
@pytest.mark.parametrize(("attempt_s", "attempts"), [(1_000, 4), (60, 8)])
def test_the_time_of_a_long_transfer_is_not_counted_as_an_outage(attempt_s: int, attempts: int) -> None:
    def advance(seconds: float) -> None:
        times_s.append(times_s[-1] + max(seconds, 0.001))

    def fail(**_: object) -> None:
        advance(attempt_s)
        raise ConnectionClosedError(endpoint_url="")

    times_s = [0.0]
    clock = SimpleNamespace(monotonic=lambda: times_s[-1], sleep=advance)
    with (
        scripted_store(fail) as store,
        patch.object(s3, "time", clock),
        pytest.raises(OSError, match="may be too slow"),
    ):
        store.put("objects", "a", bytes(OBJECT_BYTES))
    assert times_s[-1] // attempt_s == attempts
