"""Posts JSON to webhooks and to Alertmanager."""

from __future__ import annotations

import asyncio
import base64
import re
import ssl
from dataclasses import dataclass, field
from urllib.parse import SplitResult, unquote_to_bytes, urlsplit

import aiohttp
from yarl import URL

from iotdb_cluster.runtime.messengers import DeliveryError, Message, ReceiverKind
from iotdb_cluster.runtime.sockets import AUTHORITIES, create_context
from iotdb_cluster.runtime.world import Workers, read_outside
from iotdb_cluster.server.http.resolver import NameResolver
from iotdb_cluster.server.messages.failures import exception_reason, status_reason, timeout_reason

WEBHOOK_SEND_S_MAX = 15.0
ALERTMANAGER_PORT = 9093
ALERTMANAGER_PATH = "/api/v2/alerts"

_HOST = re.compile(r"[a-z0-9_.-]+|[0-9a-f:.]+")
_FORMS = {
    ReceiverKind.WEBHOOK: "https://[USER:PASSWORD@]HOST[:PORT][/PATH]",
    ReceiverKind.ALERTMANAGER: "alertmanager://[USER:PASSWORD@]HOST[:PORT][/PREFIX]",
}
_ESCAPE_ADVICE = "in a login, write / ? # @ as %2F %3F %23 %40"


@dataclass(frozen=True, slots=True)
class _Target:
    """The request for a receiver's URL. Only `description` has no secrets."""

    description: str
    url: URL = field(repr=False)
    headers: dict[str, str] = field(repr=False)


def _split(url: str, kind: ReceiverKind) -> SplitResult:
    """Split a valid URL. Raises DeliveryError."""
    invalid = DeliveryError(f"the URL has no valid host and port: write {_FORMS[kind]}; {_ESCAPE_ADVICE}")
    if not url.isascii():
        raise DeliveryError("the URL is not ASCII: percent-encode other characters, and write a host in its xn-- form")
    try:
        parts = urlsplit(url)
        port = parts.port
    except ValueError:  # its text quotes the URL
        raise invalid from None
    if port == 0 or not _HOST.fullmatch(parts.hostname or ""):
        raise invalid

    # After an unescaped delimiter in a password, a piece of the login would be displayed and contacted as the host.
    if "#" in url or (":" in parts.netloc and "@" in parts.path + parts.query):
        raise DeliveryError(f"the URL has a #, or an @ after its host: write %23 or %40; {_ESCAPE_ADVICE}")
    if kind is ReceiverKind.ALERTMANAGER and parts.query:
        raise DeliveryError(f"the URL of Alertmanager takes no options: write {_FORMS[kind]}")
    return parts


def _target(url: str) -> _Target:
    kind = ReceiverKind.of(url)
    parts = _split(url, kind)
    login, _, address = parts.netloc.rpartition("@")
    address = address.lower().removesuffix(":")
    if kind is ReceiverKind.ALERTMANAGER:
        address += "" if parts.port else f":{ALERTMANAGER_PORT}"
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
        raise DeliveryError(f"the URL is not valid: write {_FORMS[kind]}") from None
    return _Target(f"{parts.scheme}://{address}", request_url, headers)


class WebhookSender:
    """The sender of JSON over HTTP. It follows no redirects, keeps no cookies and uses no proxy."""

    def __init__(self, workers: Workers, timeout_s: float) -> None:
        self._workers = workers
        self._timeout_s = timeout_s
        self._tls_context: ssl.SSLContext | None = None

    async def check(self, url: str) -> str:
        return _target(url).description

    async def send(self, url: str, message: Message) -> None:
        target = _target(url)
        try:
            async with asyncio.timeout(self._timeout_s):
                status = await self._post(target, message.body)
        except TimeoutError:
            reason = timeout_reason(self._timeout_s)
        except aiohttp.ClientResponseError:
            reason = "it does not respond with HTTP: check the port, and whether it needs TLS"
        except (aiohttp.ClientError, OSError, ValueError) as error:  # ValueError: a host that TLS or IDNA refuses
            if isinstance(error, aiohttp.ClientConnectorCertificateError):
                self._tls_context = None  # the next message reads the authorities again
            reason = exception_reason(error) or "the connection failed or was lost: check the host, the port and TLS"
        except Exception as error:  # the library may raise anything on an unusual response
            reason = exception_reason(error) or f"the request failed with {type(error).__name__}: check the receiver"
        else:
            if 200 <= status < 300:
                return
            reason = status_reason(status)
        # Outside the handlers, so that no traceback has the library's exception, which may quote the URL.
        raise DeliveryError(f"cannot send to {target.description}: {reason}")

    async def _post(self, target: _Target, body: bytes) -> int:
        """Post a body and return the HTTP status. The response's body is not read, so its size does not matter."""
        tls: ssl.SSLContext | bool = await self._context() if target.url.scheme == "https" else True
        async with (
            aiohttp.ClientSession(
                connector=aiohttp.TCPConnector(ssl=tls, resolver=NameResolver(), force_close=True),
                cookie_jar=aiohttp.DummyCookieJar(),
                skip_auto_headers=("Accept-Encoding",),
                auto_decompress=False,
            ) as session,
            session.post(target.url, data=body, headers=target.headers, allow_redirects=False) as response,
        ):
            return response.status

    async def _context(self) -> ssl.SSLContext:
        if self._tls_context is None:
            self._tls_context = await read_outside(
                self._workers, AUTHORITIES, create_context, ssl.Purpose.SERVER_AUTH, ""
            )
        return self._tls_context
