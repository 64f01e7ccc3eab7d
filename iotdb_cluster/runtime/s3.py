"""Objects in an S3 bucket. The endpoint, region and credentials come from the standard AWS variables and files."""

from __future__ import annotations

import errno
import http.client
import logging
import random
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import cached_property, partial
from typing import Any
from urllib.parse import urlsplit

import boto3
import botocore.session
from botocore import exceptions
from botocore.config import Config
from botocore.parsers import ResponseParserError

from iotdb_cluster.common.backoff import Backoff
from iotdb_cluster.common.limits import KIB, MIB
from iotdb_cluster.runtime.cancellation import Abandoned, interruption_point

logger = logging.getLogger(__name__)

# After an outage, a heartbeat must get through within one timeout and one pause, before its lock counts as stale.
CONNECT_TIMEOUT_S, READ_TIMEOUT_S = 10, 20
# The library also applies the first timeout to each write of 128 KiB, and starts the second before all data has left.
SLOW_TIMEOUT_FACTOR = 6  # extends both for large uploads on a slow connection
LARGE_UPLOAD_BYTES_MIN = 32 * KIB
FAST_BYTES_MIN = 8 * MIB  # a connection is no longer slow if it sends this much per CONNECT_TIMEOUT_S
RETRY_PAUSES = Backoff(first_ms=100, longest_ms=4_000)
CANCEL_POLL_S = 0.1
UNKNOWN_ATTEMPTS_MAX = 3  # of a request whose error is not known to be either transient or permanent
ARCHIVE_CLASSES = ("GLACIER", "DEEP_ARCHIVE")  # their objects must be retrieved before they can be read

_AWS_DOMAINS = (".amazonaws.com", ".amazonaws.com.cn")
_NETWORK_ERRORS = (
    exceptions.ConnectionError,
    exceptions.HTTPClientError,
    exceptions.IncompleteReadError,
    http.client.HTTPException,
    ConnectionError,
    TimeoutError,
)
_TLS_MISCONFIGURATIONS = ("CERTIFICATE_VERIFY_FAILED", "WRONG_VERSION_NUMBER")
_THROTTLING_CODES = ("SlowDown", "Throttling", "ThrottlingException", "TooManyRequests", "RequestLimitExceeded", "429")
_TRANSIENT_CODES = (*_THROTTLING_CODES, "InternalError", "RequestTimeout", "OperationAborted", "IncompleteBody")
_CHECK_KEYS = "check AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY in the environment of every node"
_RENEW = "renew the temporary credentials of the nodes"
_CHECK_ENDPOINT = "check AWS_ENDPOINT_URL and AWS_DEFAULT_REGION in the environment of every node"
_OMIT_CHECKSUMS = (
    "if the server rejects checksum headers, set AWS_REQUEST_CHECKSUM_CALCULATION=when_required on every node"
)
_ADVICE = {
    code: advice
    for codes, advice in (
        (("NoSuchBucket",), "create the bucket first"),
        (("404",), f"a proxy may have lost its S3 server; otherwise {_CHECK_ENDPOINT}"),
        (("InvalidAccessKeyId", "SignatureDoesNotMatch", "InvalidToken", "401"), _CHECK_KEYS),
        (("ExpiredToken", "TokenRefreshRequired"), _RENEW),
        (("AccessDenied", "AllAccessDisabled", "403"), f"check the bucket's permissions, and {_CHECK_KEYS}"),
        (("RequestTimeTooSkewed",), "correct the clock of this node, or of the server"),
        (
            ("InvalidObjectState",),
            "the object is in an archive storage class: retrieve all objects, and remove the lifecycle rule",
        ),
        (("PermanentRedirect", "AuthorizationHeaderMalformed", "InvalidRegion", "301"), _CHECK_ENDPOINT),
        (("NotImplemented", "XAmzContentSHA256Mismatch", "MissingContentLength", "BadDigest"), _OMIT_CHECKSUMS),
        (
            ("QuotaExceeded", "XMinioStorageFull", "InsufficientStorage", "507"),
            "the store is full: prune the repository, or add space",
        ),
        (_THROTTLING_CODES, "the server is limiting the rate of requests: try again when it is less busy"),
    )
    for code in codes
}


class _BrokenResponse(Exception):
    """A response began, but could not be read to its end."""


class _Turns:
    """A lock that threads get in the order of their arrival. A cancelled job stops waiting for it."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._queue = deque[object]()  # one entry per thread; the first holds the lock

    @contextmanager
    def take(self) -> Iterator[None]:
        ticket = object()
        try:
            with self._changed:
                self._queue.append(ticket)
            while not self._wait_for(ticket):
                interruption_point()
            yield
        finally:
            with self._changed:
                self._queue.remove(ticket)
                self._changed.notify_all()

    def _wait_for(self, ticket: object) -> bool:
        with self._changed:
            return self._changed.wait_for(lambda: self._queue[0] is ticket, CANCEL_POLL_S)


class S3Store:
    """The objects below a prefix of a bucket, by folder and name. All methods block, and raise OSError.

    Only the code NoSuchKey means that an object is missing: a proxy also responds with 404 while its server is down.

    A request that fails for a transient reason is repeated for `retry_s`, or as often as AWS_MAX_ATTEMPTS allows.
    `on_outage` receives the reason for each wait, and "" when such a request ends. It is called on any thread.

    After a large upload has timed out, such uploads run one at a time and with longer timeouts, until one is fast.
    """

    def __init__(self, bucket: str, prefix: str, retry_s: float, on_outage: Callable[[str], None]) -> None:
        for library in ("boto3", "botocore", "urllib3"):  # their debug messages contain signed headers and tokens
            logging.getLogger(library).setLevel(logging.ERROR)
        self._bucket = bucket
        self._prefix = prefix
        self._retry_s = retry_s
        self._on_outage = on_outage
        self._is_slow = False
        self._slow_turns = _Turns()
        try:
            session = botocore.session.get_session()
            self._attempts_max = int(session.get_config_variable("max_attempts") or 0)
            self._session = boto3.Session(botocore_session=session)
            self._client = self._new_client(1)
        except Exception as error:
            raise _as_os_error(error, f"s3://{bucket}/{prefix}") from None
        is_aws = (urlsplit(self._client.meta.endpoint_url).hostname or "").endswith(_AWS_DOMAINS)
        sends_checksums = session.get_config_variable("request_checksum_calculation") != "when_required"
        self._may_reject_checksums = sends_checksums and not is_aws

    def _new_client(self, timeout_factor: int) -> Any:
        config = Config(
            connect_timeout=CONNECT_TIMEOUT_S * timeout_factor,
            read_timeout=READ_TIMEOUT_S * timeout_factor,
            # The library's own retries cannot be cancelled, and do not cover the body of a response.
            retries={"mode": "standard", "total_max_attempts": 1},
        )
        return self._session.client("s3", config=config)

    @cached_property
    def _slow_client(self) -> Any:
        """The client for uploads on a slow connection. Only the thread that has the turn may use it."""
        return self._new_client(SLOW_TIMEOUT_FACTOR)

    def _key(self, folder: str, name: str) -> str:
        return "/".join(filter(None, (self._prefix, folder, name)))

    def _request[T](self, key: str, send: Callable[[], T]) -> T:
        """Send a request until it succeeds or fails for good. The library's exceptions are of no fixed classes."""
        url = f"s3://{self._bucket}/{key}"
        until_s = time.monotonic() + self._retry_s
        failures = unknown_failures = 0
        reason = ""
        try:
            while True:
                began_s = time.monotonic()
                try:
                    return send()
                except Abandoned:
                    raise
                except Exception as error:
                    failures += 1
                    unknown_failures += _is_unknown(error)
                    # An attempt that outlasted every timeout was making progress, so that time is no outage.
                    until_s += max(0.0, time.monotonic() - began_s - READ_TIMEOUT_S * SLOW_TIMEOUT_FACTOR)
                    is_last = failures == self._attempts_max or time.monotonic() >= until_s
                    may_pass = unknown_failures < UNKNOWN_ATTEMPTS_MAX if _is_unknown(error) else _is_transient(error)
                    if is_last or not may_pass:
                        raise _as_os_error(error, url, may_reject_checksums=self._may_reject_checksums) from None
                    if not reason:
                        logger.warning("%s: %s; retrying for up to %d s", url, _describe(error), self._retry_s)
                    reason = _describe(error)
                    self._on_outage(f"{reason}; retrying for up to {self._retry_s:g} s")
                _sleep(RETRY_PAUSES.pause_ms(failures, random.Random()) / 1000)
        finally:
            if reason:
                self._on_outage("")

    def get(self, folder: str, name: str) -> bytes:
        key = self._key(folder, name)

        def download() -> bytes:
            with closing(self._client.get_object(Bucket=self._bucket, Key=key)["Body"]) as body:
                try:
                    return bytes(body.read())
                except (exceptions.FlexibleChecksumError, *_NETWORK_ERRORS):
                    raise
                except Exception as error:  # the library passes on those of TLS and of its HTTP client
                    raise _BrokenResponse from error

        return self._request(key, download)

    def put(self, folder: str, name: str, data: bytes) -> None:
        key = self._key(folder, name)
        if len(data) < LARGE_UPLOAD_BYTES_MIN:  # locks and heartbeats must not wait for a turn
            self._request(key, partial(self._client.put_object, Bucket=self._bucket, Key=key, Body=data))
        else:
            self._put_large(key, data)

    def _put_large(self, key: str, data: bytes) -> None:
        has_turn = False

        def upload() -> None:
            nonlocal has_turn
            if self._is_slow and not has_turn:
                turn.enter_context(self._slow_turns.take())
                has_turn = True
            client = self._slow_client if has_turn else self._client
            began_s = time.monotonic()
            try:
                client.put_object(Bucket=self._bucket, Key=key, Body=data)
            except Exception:
                # Timeouts are reported in many ways, also by servers and proxies, so the duration decides.
                if time.monotonic() - began_s >= CONNECT_TIMEOUT_S and not self._is_slow:
                    logger.warning("uploads to s3://%s time out, so they now run one at a time", self._bucket)
                    self._is_slow = True
                raise
            if has_turn and len(data) * CONNECT_TIMEOUT_S >= FAST_BYTES_MIN * (time.monotonic() - began_s):
                self._is_slow = False

        with ExitStack() as turn:  # kept for the retries, or each waiting upload would prolong an outage
            self._request(key, upload)

    def durable_size(self, folder: str, name: str) -> int | None:
        key = self._key(folder, name)

        def read_size() -> int:
            try:
                response = self._client.head_object(Bucket=self._bucket, Key=key)
            except exceptions.ClientError as error:
                if _code_and_status(error)[1] != 404:
                    raise
                response = self._client.get_object(Bucket=self._bucket, Key=key)  # only its errors have a code
                response["Body"].close()
            return int(response["ContentLength"])

        with suppress(FileNotFoundError):
            return self._request(key, read_size)
        return None

    def names(self, folder: str) -> Iterator[str]:
        return (name for name, _, _ in self.listing(folder))

    def listing(self, folder: str) -> Iterator[tuple[str, int, bool]]:
        prefix = f"{self._key(folder, '')}/"

        def read_page(position: dict[str, str]) -> tuple[list[tuple[str, int, bool]], dict[str, str]]:
            page = self._client.list_objects_v2(Bucket=self._bucket, Prefix=prefix, **position)
            items = [
                (item["Key"][len(prefix) :], item["Size"], item.get("StorageClass") in ARCHIVE_CLASSES)
                for item in page.get("Contents", ())
            ]
            return items, {"ContinuationToken": page["NextContinuationToken"]} if page.get("IsTruncated") else {}

        position: dict[str, str] = {}
        while True:
            items, position = self._request(prefix, partial(read_page, position))
            yield from items
            if not position:
                return

    def delete(self, folder: str, name: str) -> None:
        key = self._key(folder, name)
        with suppress(FileNotFoundError):  # AWS reports success for a missing key, but some other servers do not
            self._request(key, partial(self._client.delete_object, Bucket=self._bucket, Key=key))


def _sleep(seconds: float) -> None:
    """Wait, unless the job is cancelled."""
    until_s = time.monotonic() + seconds
    while (left_s := until_s - time.monotonic()) > 0:
        interruption_point()
        time.sleep(min(left_s, CANCEL_POLL_S))


def _code_and_status(error: Exception) -> tuple[str, int]:
    """Return the error code and the HTTP status of a server's response, or "" and 0 if there was none."""
    if not isinstance(error, exceptions.ClientError):
        return "", 0
    status = error.response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0)
    return error.response.get("Error", {}).get("Code") or str(status), status


def _is_transient(error: Exception) -> bool:
    if isinstance(error, exceptions.SSLError):
        return not any(reason in str(error) for reason in _TLS_MISCONFIGURATIONS)
    code, status = _code_and_status(error)
    is_server_fault = status >= 500 and status not in (501, 507)  # not implemented, and full
    is_retry_requested = status in (408, 429) or code in _TRANSIENT_CODES
    is_misrouted = status == 404 and code not in ("NoSuchKey", "NoSuchBucket")
    is_broken = isinstance(error, (*_NETWORK_ERRORS, ResponseParserError, _BrokenResponse))
    return is_server_fault or is_retry_requested or is_misrouted or is_broken


def _concerns_credentials(error: Exception) -> bool:
    """Return whether credentials have expired or cannot be fetched. For the former, the library has no class."""
    if isinstance(error, RuntimeError):
        return "credentials" in str(error).lower()
    kinds = exceptions.CredentialRetrievalError, exceptions.TokenRetrievalError, exceptions.SSOError
    return isinstance(error, kinds)


def _is_unknown(error: Exception) -> bool:
    is_of_library = isinstance(error, exceptions.BotoCoreError | exceptions.ClientError)
    return not (is_of_library or _is_transient(error) or _concerns_credentials(error))


def _describe(error: Exception) -> str:
    """Name an error without its text, which may quote credentials."""
    code, _ = _code_and_status(error)
    cause = error.__cause__ if isinstance(error, _BrokenResponse) else error
    return f"the server responded with {code}" if code else f"the request failed with {type(cause).__name__}"


def _as_os_error(error: Exception, url: str, *, may_reject_checksums: bool = False) -> OSError:
    code, status = _code_and_status(error)
    if code == "NoSuchKey":
        return FileNotFoundError(errno.ENOENT, "No such object", url)
    if isinstance(error, exceptions.FlexibleChecksumError):
        return OSError(errno.EIO, "The content does not match the server's checksum", url)
    if isinstance(error, exceptions.NoCredentialsError | exceptions.PartialCredentialsError):
        return OSError(f"{url}: the node has no S3 credentials: {_CHECK_KEYS}")
    if _concerns_credentials(error):
        return OSError(f"{url}: the node's S3 credentials have expired, or cannot be fetched: {_RENEW}")
    if code in _ADVICE:
        advice = _ADVICE[code]
    elif isinstance(error, exceptions.SSLError):
        advice = "check the scheme of AWS_ENDPOINT_URL, the server's certificate and AWS_CA_BUNDLE"
    elif isinstance(error, _NETWORK_ERRORS):
        advice = f"check that the server is running and reachable, and {_CHECK_ENDPOINT}"
        if isinstance(error, exceptions.ConnectionClosedError | exceptions.ReadTimeoutError):
            advice = f"the connection may be too slow or unstable; otherwise {advice}"
    elif isinstance(error, _BrokenResponse):
        advice = "the connection is unstable: check the network, and any proxy"
    elif _is_transient(error):
        advice = "the server is failing: try again when it has recovered"
    else:
        advice = "look up this code in the server's manual" if code else "check the AWS settings of every node"
    # Servers that lack checksum headers report them with many codes, or compute another signature.
    is_unexplained = code == "SignatureDoesNotMatch" or (code not in _ADVICE and status in (400, 403, 411, 501))
    if may_reject_checksums and is_unexplained and not _is_transient(error):
        advice += f"; {_OMIT_CHECKSUMS}"
    return OSError(f"{url}: {_describe(error)}: {advice}")
