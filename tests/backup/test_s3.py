"""The repository commands of nodetool against real nodes and a real S3 server, behind a proxy that injects faults."""

from __future__ import annotations

import os
import re
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest
from botocore import handlers

from bench.harness.s3 import BUCKET, INSTALL_HINT, BucketFiles, s3_server, weed_program
from iotdb_cluster.backup.repository.stores import OUTAGE_S_MAX, RetryPolicy, open_store
from iotdb_cluster.cli.client.admin_client import send_admin_request
from iotdb_cluster.runtime import s3
from tests.backup.test_backup import fill, query_results, refusal, tool
from tests.support.commands import run_nodetool
from tests.support.faulty_s3 import FaultyS3, Response, faulty_s3, no_fault, s3_error
from tests.support.processes import Processes
from tests.support.replay import TranscriptSession

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not weed_program(), reason=INSTALL_HINT),
]
REPOSITORY = ("--repository", BucketFiles.location)


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    with s3_server(tmp_path_factory.mktemp("s3") / "server") as direct:
        yield direct


@pytest.fixture
def proxy(client: Any) -> Iterator[FaultyS3]:
    """A proxy for the nodes and stores of one test, whose objects are removed afterwards."""
    with faulty_s3() as running:
        yield running
    for key in BucketFiles(client).sizes():
        client.delete_object(Bucket=BUCKET, Key=key)


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """A virtual clock for the pauses between the requests of a store in this process."""
    virtual = SimpleNamespace(now_s=0.0)

    def sleep(seconds: float) -> None:
        virtual.now_s += max(seconds, 0.001)

    monkeypatch.setattr(s3, "time", SimpleNamespace(monotonic=lambda: virtual.now_s, sleep=sleep))
    return virtual


def new_store(**retries: Any) -> Any:
    return open_store(None, BucketFiles.location, RetryPolicy(**retries))


def test_each_kind_of_request_outlasts_minutes_of_mixed_failures(proxy: FaultyS3, clock: SimpleNamespace) -> None:
    def outage(method: str, _path: str, forward: Callable[[], Response]) -> Response | None:
        if clock.now_s >= ends_s:
            return forward()
        failures = [s3_error(500, "InternalError"), s3_error(503, "SlowDown"), Response(502, b"Bad Gateway"), None]
        requests[method] += 1
        if method == "GET" and requests[method] % 5 == 0:
            return forward()._replace(is_cut=True)
        return failures[requests[method] % len(failures)]

    reasons: list[str] = []
    requests = Counter[str]()
    store = new_store(on_outage=reasons.append)
    proxy.fault = outage
    for request, expected in (
        (lambda: store.put("f", "a", b"data"), None),
        (lambda: store.get("f", "a"), b"data"),
        (lambda: store.durable_size("f", "a"), 4),
        (lambda: list(store.listing("f")), [("a", 4, False)]),
        (lambda: store.delete("f", "a"), None),
    ):
        ends_s = clock.now_s + 125
        assert request() == expected
        assert ends_s <= clock.now_s < ends_s + 5
        assert ("retrying" in reasons[-2], reasons[-1]) == (True, "")
    assert store.durable_size("f", "a") is None


def test_retries_end_at_their_limit_or_at_aws_max_attempts(proxy: FaultyS3, clock: SimpleNamespace) -> None:
    paths: list[str] = []
    proxy.fault = lambda _method, path, _forward: paths.append(path) or s3_error(500, "InternalError")
    with patch.dict(os.environ, AWS_MAX_ATTEMPTS="7"), pytest.raises(OSError, match="InternalError"):
        new_store().get("f", "a")
    assert len(paths) == 7
    with pytest.raises(OSError, match="InternalError"):
        new_store().get("f", "a")
    assert OUTAGE_S_MAX < clock.now_s < OUTAGE_S_MAX + 20


def test_advice_fits_the_error_and_only_transient_errors_are_retried(proxy: FaultyS3, clock: SimpleNamespace) -> None:
    store = new_store(seconds=1)
    for response, advice, is_retried in (
        (s3_error(500, "InternalError"), "the server is failing", True),
        (s3_error(503, "SlowDown"), "limiting the rate", True),
        (None, "running and reachable", True),
        (s3_error(403, "RequestTimeTooSkewed"), "correct the clock", False),
        (s3_error(403, "InvalidObjectState"), "archive storage class", False),
        (s3_error(403, "AccessDenied"), "permissions", False),
        (s3_error(403, "SignatureDoesNotMatch"), "AWS_SECRET_ACCESS_KEY", False),
        (s3_error(507, "XMinioStorageFull"), "prune", False),
    ):
        proxy.fault = lambda *_, response=response: response
        began_s = clock.now_s
        with pytest.raises(OSError, match=advice) as failure:
            store.get("f", "a")
        assert (clock.now_s > began_s) == is_retried, advice
        assert ("AWS_ACCESS_KEY_ID" in str(failure.value)) == (advice in ("permissions", "AWS_SECRET_ACCESS_KEY"))


@pytest.mark.parametrize(("status", "code"), [(403, "SignatureDoesNotMatch"), (400, "InvalidArgument"), (400, "Other")])
def test_a_refusal_by_another_server_than_aws_names_the_checksum_setting(
    proxy: FaultyS3, monkeypatch: pytest.MonkeyPatch, status: int, code: str
) -> None:
    proxy.fault = lambda *_: s3_error(status, code)
    for calculation in ("when_supported", "when_required"):
        monkeypatch.setenv("AWS_REQUEST_CHECKSUM_CALCULATION", calculation)
        with pytest.raises(OSError, match=code) as failure:
            new_store(seconds=1).put("f", "a", b"data")
        assert ("AWS_REQUEST_CHECKSUM_CALCULATION" in str(failure.value)) == (calculation == "when_supported")


def test_a_listing_has_all_pages(proxy: FaultyS3) -> None:
    small_pages = "provide-client-params.s3.ListObjectsV2", lambda params, **_: params.update(MaxKeys=2)
    with patch.object(handlers, "BUILTIN_HANDLERS", [*handlers.BUILTIN_HANDLERS, small_pages]):
        store = new_store()
    for name in "abcde":
        store.put("f", name, b"")
    pages: list[str] = []
    proxy.fault = lambda _method, path, forward: pages.append(path) or forward()
    assert (list(store.names("f")), len(pages)) == (list("abcde"), 3)


def test_jobs_outlast_an_outage_and_cope_with_other_servers_and_storage_classes(
    new_cluster: Callable[..., Processes], client: Any, proxy: FaultyS3
) -> None:
    def strict_deletes(method: str, path: str, forward: Callable[[], Response]) -> Response:
        is_missing = method == "DELETE" and path.removeprefix(f"/{BUCKET}/") not in BucketFiles(client).sizes()
        return s3_error(404, "NoSuchKey") if is_missing else forward()

    def outage(_method: str, path: str, forward: Callable[[], Response]) -> Response:
        if "/objects/" in path and not has_recovered.is_set():
            has_failed.set()
        return s3_error(500, "InternalError") if has_failed.is_set() and not has_recovered.is_set() else forward()

    def archived(method: str, path: str, forward: Callable[[], Response]) -> Response:
        response = forward()
        if method == "GET" and response.body.startswith(b"ITSCHUNK"):
            return s3_error(403, "InvalidObjectState")
        return (
            response._replace(body=response.body.replace(b"STANDARD", b"GLACIER")) if "list-type" in path else response
        )

    with new_cluster(nodes=1) as cluster, ThreadPoolExecutor(1) as pool:
        peer = TranscriptSession("127.0.0.1", cluster.ports[0], {})
        assert peer.run_sql("INSERT INTO root.a.d(timestamp, v) VALUES (1, 1.5)") == ["ok"]
        peer.close()
        has_failed, has_recovered = threading.Event(), threading.Event()
        proxy.fault = outage
        backup = pool.submit(run_nodetool, cluster, "backup", *REPOSITORY)
        try:
            assert has_failed.wait(60)
            time.sleep(2)
        finally:
            has_recovered.set()
        assert backup.result().returncode == 0, backup.result().stderr

        proxy.fault = strict_deletes
        for command in ("backup", "prune", "backup", "verify"):
            tool(cluster, command, *REPOSITORY)
        assert not [key for key in BucketFiles(client).sizes() if "/locks/" in key]

        proxy.fault = archived
        assert "archive storage class" in run_nodetool(cluster, "backup", *REPOSITORY).stdout
        assert "archive storage class" in refusal(cluster, "verify", *REPOSITORY)

        proxy.fault = lambda *_: s3_error(503, "ServiceUnavailable")
        port = cluster.member(1).nodetool_port
        verify = pool.submit(run_nodetool, cluster, "verify", *REPOSITORY)
        while not (verify.done() or send_admin_request("127.0.0.1", port, {"command": "job"})["outage"]):
            time.sleep(0.05)
        time.sleep(1)  # the command polls the job
        assert "cancelled" in send_admin_request("127.0.0.1", port, {"command": "cancel-job"})["failure"]
        assert "waiting for the repository: the server responded with ServiceUnavailable" in verify.result().stderr
        proxy.fault = no_fault
        assert tool(cluster, "restore", *REPOSITORY, "--database", "root.a", "--as", "root.b")["points"] == 1


@pytest.mark.usefixtures("proxy")
def test_snapshots_in_s3_are_listed_pruned_restored_and_verified(
    new_cluster: Callable[..., Processes], client: Any
) -> None:
    with new_cluster(nodes=2, replication=1) as cluster:
        peer, files = TranscriptSession("127.0.0.1", cluster.ports[0], {}), BucketFiles(client)
        fill(peer)
        expected = query_results(cluster)
        assert "is not a backup repository" in refusal(cluster, "backups", *REPOSITORY)
        assert "create the bucket" in refusal(cluster, "backup", "--repository", "s3://missing")
        first, second = (tool(cluster, "backup", *REPOSITORY, node=node) for node in (1, 2))
        assert second["added_bytes"] < first["added_bytes"] / 2
        assert re.search(
            f"{first['snapshot']}.*\n{second['snapshot']}", run_nodetool(cluster, "backups", *REPOSITORY).stdout
        )
        sizes, planned = files.sizes(), tool(cluster, "prune", *REPOSITORY, "--keep-last", "1", "--dry-run")
        assert (planned["removed"], files.sizes()) == ([first["snapshot"]], sizes)
        assert tool(cluster, "prune", *REPOSITORY, "--keep-last", "1") == planned
        assert peer.run_sql("DELETE STORAGE GROUP root.plant") == ["ok"]
        peer.close()
        restored = tool(cluster, "restore", *REPOSITORY, "--database", "root.plant", "--ignore-undo")
        assert restored["snapshot"] == second["snapshot"]
        assert query_results(cluster) == expected

        assert tool(cluster, "verify", *REPOSITORY)["ok"]
        files.take(next(key for key in files.sizes() if "/objects/" in key))
        verified = run_nodetool(cluster, "verify", *REPOSITORY)
        assert (verified.returncode, "is missing" in verified.stdout) == (3, True)
        followed = run_nodetool(cluster, "job")
        assert (followed.returncode, followed.stdout) == (3, verified.stdout)
        assert "no job is running" in refusal(cluster, "job", "--cancel")

        cluster.kill(2)
        with patch.dict(os.environ, AWS_SECRET_ACCESS_KEY="wrong"):  # node 2 uploads its own group
            cluster.launch(2)
        cluster.wait()
        assert "node 2: s3://" in refusal(cluster, "backup", "--repository", f"{files.location}2")

        key, secret = os.environ["AWS_ACCESS_KEY_ID"], os.environ["AWS_SECRET_ACCESS_KEY"]
        assert "without credentials" in refusal(cluster, "backup", "--repository", f"s3://{key}:{secret}@backups/x")
        logs = "".join(path.read_text() for path in cluster.directory.rglob("logs/*.log"))
        assert ("prune job" in logs, key in logs, secret in logs) == (True, False, False)
