"""Whatever the S3 library raises becomes an OSError with advice, and only NoSuchKey means that an object is missing."""

from __future__ import annotations

import os
import ssl
import sys
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from botocore.endpoint import Endpoint
from urllib3.exceptions import SSLError
from urllib3.response import HTTPResponse

from iotdb_cluster.common.backoff import Backoff
from iotdb_cluster.runtime import s3
from iotdb_cluster.runtime.cancellation import Abandoned
from tests.support.faulty_s3 import FaultyS3, Response, faulty_s3, no_fault, s3_error
from tests.support.memory_s3 import BUCKET, memory_s3

ATTEMPTS = 6
REQUESTS: list[tuple[Callable[[Any], object], object]] = [
    (lambda store: store.put("f", "a", b"data"), None),
    (lambda store: store.put("f", "b", bytes(s3.LARGE_UPLOAD_BYTES_MIN)), None),
    (lambda store: store.delete("f", "b"), None),
    (lambda store: store.get("f", "a"), b"data"),
    (lambda store: store.durable_size("f", "a"), 4),
    (lambda store: list(store.names("f")), ["a"]),
]


def new_store() -> s3.S3Store:
    return s3.S3Store(BUCKET, "r", 60, len)


@pytest.fixture
def proxy() -> Iterator[FaultyS3]:
    with (
        memory_s3(),
        faulty_s3() as running,
        patch.dict(os.environ, AWS_MAX_ATTEMPTS=str(ATTEMPTS)),
        patch.object(s3, "RETRY_PAUSES", Backoff(0, 0)),
    ):
        yield running


@pytest.mark.parametrize("response", [Response(404, b"<html>Not here</html>"), Response(404), s3_error(404, "Gone")])
def test_a_404_without_the_code_for_a_missing_key_is_retried(proxy: FaultyS3, response: Response) -> None:
    store = new_store()
    for request, expected in REQUESTS:
        proxy.fault = lambda *_: response
        with pytest.raises(OSError, match="the server responded with") as failure:
            request(store)
        assert not isinstance(failure.value, FileNotFoundError)
        faults = [response] * (ATTEMPTS - 1)
        proxy.fault = lambda _method, _path, forward, faults=faults: faults.pop() if faults else forward()
        assert request(store) == expected
    proxy.fault = no_fault
    assert store.durable_size("f", "b") is None
    with pytest.raises(FileNotFoundError):
        store.get("f", "b")


@pytest.mark.usefixtures("proxy")
@pytest.mark.parametrize("source", ["environment", "process"])
def test_expired_credentials_get_the_advice_to_renew_them(source: str, tmp_path: Path) -> None:
    expiry = (datetime.now(UTC) - timedelta(hours=3)).isoformat()
    os.environ.update(AWS_SESSION_TOKEN="token", AWS_CREDENTIAL_EXPIRATION=expiry)
    if source == "process":
        keys = {"Version": 1, "AccessKeyId": "a", "SecretAccessKey": "b", "SessionToken": "c", "Expiration": expiry}
        (tmp_path / "keys.py").write_text(f"import json; print(json.dumps({keys}))")
        (tmp_path / "config").write_text(f"[default]\ncredential_process = {sys.executable} -S {tmp_path}/keys.py\n")
        os.environ["AWS_CONFIG_FILE"] = str(tmp_path / "config")
        del os.environ["AWS_ACCESS_KEY_ID"], os.environ["AWS_SECRET_ACCESS_KEY"]
    store = new_store()
    for request, _ in REQUESTS:
        with pytest.raises(OSError, match="renew the temporary credentials"):
            request(store)


@pytest.mark.usefixtures("proxy")
@pytest.mark.parametrize("error", [SSLError("bad record mac"), ssl.SSLError("decryption failed"), LookupError()])
def test_any_error_in_a_body_is_retried(error: Exception) -> None:
    def read_badly(*arguments: Any, **options: Any) -> bytes:
        if errors:
            raise errors.pop()
        return read(*arguments, **options)

    store, read = new_store(), HTTPResponse.read
    store.put("f", "a", b"data")
    with patch.object(HTTPResponse, "read", read_badly):
        errors = [error] * (ATTEMPTS - 1)
        assert store.get("f", "a") == b"data"
        errors = [error] * ATTEMPTS
        with pytest.raises(OSError, match=f"{type(error).__name__}: the connection is unstable"):
            store.get("f", "a")


@pytest.mark.usefixtures("proxy")
def test_an_unforeseen_error_is_tried_a_few_times_and_its_text_is_not_shown() -> None:
    class Unforeseen(Exception):
        pass

    store = new_store()
    for request, _ in REQUESTS:
        with patch.object(Endpoint, "make_request", side_effect=Unforeseen("secret")) as call:
            with pytest.raises(OSError, match="failed with Unforeseen") as failure:
                request(store)
            assert (call.call_count, "secret" in str(failure.value)) == (s3.UNKNOWN_ATTEMPTS_MAX, False)
            call.side_effect = Abandoned
            with pytest.raises(Abandoned):
                request(store)
    with patch("boto3.Session", side_effect=Unforeseen), pytest.raises(OSError, match="Unforeseen"):
        new_store()


def test_a_listing_that_cannot_be_continued_is_an_error(proxy: FaultyS3) -> None:
    proxy.fault = lambda *_: Response(200, b"<ListBucketResult><IsTruncated>true</IsTruncated></ListBucketResult>")
    with pytest.raises(OSError, match="the request failed"):
        list(new_store().names("f"))
