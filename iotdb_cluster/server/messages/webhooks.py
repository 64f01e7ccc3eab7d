"""Posts JSON to webhooks and to Alertmanager."""

from __future__ import annotations

import asyncio
import base64
import ssl
import time
from dataclasses import dataclass, field
from email.utils import parsedate_to_datetime
from urllib.parse import SplitResult, unquote_to_bytes

import aiohttp
from yarl import URL

from iotdb_cluster.runtime.messengers import DeliveryError, Destination, InvalidUrl, Message, ReceiverKind
from iotdb_cluster.runtime.sockets import AUTHORITIES, create_context
from iotdb_cluster.runtime.world import Workers, read_outside
from iotdb_cluster.server.http.resolver import NameResolver
from iotdb_cluster.server.messages.failures import Failure, exception_failure, status_failure, timeout_failure
from iotdb_cluster.server.messages.urls import ESCAPE_ADVICE, address_of, split_server_url

WEBHOOK_SEND_S_MAX = 15.0
ALERTMANAGER_PORT = 9093
ALERTMANAGER_PATH = "/api/v2/alerts"

_FORMS = {
    ReceiverKind.WEBHOOK: "https://[USER:PASSWORD@]HOST[:PORT][/PATH]",
    ReceiverKind.ALERTMANAGER: "alertmanager://[USER:PASSWORD@]HOST[:PORT][/PREFIX]",
}


@dataclass(frozen=True, slots=True)
class _Target:
    """The request for a receiver's URL. Only `description` has no secrets."""

    description: str
    url: URL = field(repr=False)
    headers: dict[str, str] = field(repr=False)


def _split(url: str, kind: ReceiverKind) -> SplitResult:
    """Split a valid URL. Raises InvalidUrl."""
    if not url.isascii():
        raise InvalidUrl("the URL is not ASCII: percent-encode other characters, and write a host in its xn-- form")
    parts = split_server_url(url, _FORMS[kind])
    # After an unescaped delimiter in a password, a piece of the login would be displayed and contacted as the host.
    if "#" in url or (":" in parts.netloc and "@" in parts.path + parts.query):
        raise InvalidUrl(f"the URL has a #, or an @ after its host: write %23 or %40; {ESCAPE_ADVICE}")
    if kind is ReceiverKind.ALERTMANAGER and parts.query:
        raise InvalidUrl(f"the URL of Alertmanager takes no options: write {_FORMS[kind]}")
    return parts


def _pause_ms(retry_after: str) -> float:
    """Return the pause in a Retry-After header, which has seconds or a date. It is 0 if the header is invalid."""
    if retry_after.isascii() and retry_after.isdigit():
        return float(retry_after) * 1000
    try:
        return max(0, (parsedate_to_datetime(retry_after).timestamp() - time.time()) * 1000)
    except ValueError, OverflowError:
        return 0


def _target(url: str) -> _Target:
    kind = ReceiverKind.of(url)
    parts = _split(url, kind)
    login = parts.netloc.rpartition("@")[0]
    address = address_of(parts, ALERTMANAGER_PORT if kind is ReceiverKind.ALERTMANAGER else None)
    if kind is ReceiverKind.ALERTMANAGER:
        scheme = "https" if parts.scheme == "alertmanagers" else "http"
        path = parts.path.rstrip("/").removesuffix(ALERTMANAGER_PATH) + ALERTMANAGER_PATH
        request_parts = parts._replace(scheme=scheme, netloc=address, path=path)
    else:
        request_parts = parts._replace(netloc=address)

    headers = {"Content-Type": "application/json", "User-Agent": "iotdb-cluster"}
    if login:
        credentials = unquote_to_bytes(login if ":" in login else f"{login}:")
        headers["Authorization"] = f"Basic {base64.b64encode(credentials).decode()}"
    try:  # `encoded` keeps the path and the query as written, because they may be signed
        request_url = URL(request_parts.geturl(), encoded=True)
    except ValueError:
        raise InvalidUrl(f"the URL is not valid: write {_FORMS[kind]}") from None
    return _Target(f"{parts.scheme}://{address}", request_url, headers)


class WebhookSender:
    """The sender of JSON over HTTP. It follows no redirects, and keeps no cookies."""

    def __init__(self, workers: Workers, timeout_s: float) -> None:
        self._workers = workers
        self._timeout_s = timeout_s
        self._tls_context: ssl.SSLContext | None = None

    async def check(self, url: str) -> Destination:
        return Destination(_target(url).description)

    async def send(self, url: str, message: Message) -> None:
        target = _target(url)
        pause_ms = 0.0
        try:
            async with asyncio.timeout(self._timeout_s):
                status, pause_ms = await self._post(target, message.body)
        except TimeoutError:
            failure = timeout_failure(self._timeout_s)
        except aiohttp.ClientHttpProxyError as error:
            failure = Failure(f"the proxy refused it with HTTP status {error.status}: check HTTPS_PROXY and NO_PROXY")
        except aiohttp.ClientResponseError:
            failure = Failure("it does not respond with HTTP: check the port, and whether it needs TLS")
        except (aiohttp.ClientError, OSError, ValueError) as error:  # ValueError: a host that TLS or IDNA refuses
            if isinstance(error, aiohttp.ClientConnectorCertificateError):
                self._tls_context = None  # the next message reads the authorities again
            reason = "the connection failed or was lost: check the host, the port and TLS"
            failure = exception_failure(error) or Failure(reason)
        except Exception as error:  # the library may raise anything on an unusual response
            reason = f"the request failed with {type(error).__name__}: check the receiver"
            failure = exception_failure(error) or Failure(reason)
        else:
            if 200 <= status < 300:
                return
            failure = status_failure(status)
        # Outside the handlers, so that no traceback has the library's exception, which may quote the URL.
        text = f"cannot send to {target.description}: {failure.reason}"
        raise DeliveryError(text, failure.kind, retry_after_ms=pause_ms)

    async def _post(self, target: _Target, body: bytes) -> tuple[int, float]:
        """Post a body, and return the HTTP status and the pause that the response asks for. Its body is not read."""
        tls: ssl.SSLContext | bool = await self._context() if target.url.scheme == "https" else True
        async with (
            aiohttp.ClientSession(
                connector=aiohttp.TCPConnector(ssl=tls, resolver=NameResolver(), force_close=True),
                cookie_jar=aiohttp.DummyCookieJar(),
                skip_auto_headers=("Accept-Encoding",),
                auto_decompress=False,
                trust_env=True,  # for the proxy
            ) as session,
            session.post(target.url, data=body, headers=target.headers, allow_redirects=False) as response,
        ):
            return response.status, _pause_ms(response.headers.get("Retry-After", ""))

    async def _context(self) -> ssl.SSLContext:
        if self._tls_context is None:
            self._tls_context = await read_outside(
                self._workers, AUTHORITIES, create_context, ssl.Purpose.SERVER_AUTH, ""
            )
        return self._tls_context
