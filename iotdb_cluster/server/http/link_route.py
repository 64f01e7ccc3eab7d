"""The route on which a center receives the requests of its sites. See docs/design/link-protocol.md."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from typing import Protocol

from aiohttp import web

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.runtime.channels import LINK_CONTENT_TYPE, LINK_PATH, REQUEST_BYTES_MAX
from iotdb_cluster.server.http.connections import HttpConnections
from iotdb_cluster.server.http.rest.bodies import HttpError
from iotdb_cluster.server.http.rest.calls import CallService
from iotdb_cluster.server.http.transfers import UploadRules

_UPLOAD = UploadRules(REQUEST_BYTES_MAX, may_be_slow=True)


class LinkPort(Protocol):
    """The services that this route shares with the others: logins, limits and the node's event loop."""

    connections: HttpConnections

    def clients(self) -> CallService: ...

    async def session(self, request: web.Request, authorization: str | None) -> Session: ...

    async def on_node[T](self, work: Coroutine[object, object, T]) -> T: ...

    def admit_write[T](
        self, request: web.Request, store: Callable[[bytes], Awaitable[T]], rules: UploadRules
    ) -> Awaitable[T]: ...

    async def change[T](self, path: str, session: Session, work: Callable[[CallService], Awaitable[T]]) -> T: ...


async def serve_link(port: LinkPort, request: web.Request) -> web.Response:
    """Pass a site's request to the node. Unlike those of the REST API, its errors never have the HTTP status 200."""
    try:
        result = await _receive(port, request)
    except HttpError:
        raise
    except CallerError as error:
        raise HttpError(403 if error.code is Status.NO_PERMISSION else 503, error.code, error.message) from None
    port.connections.of(request).stay_open()
    return web.Response(body=result, headers={"Content-Type": LINK_CONTENT_TYPE})


async def _receive(port: LinkPort, request: web.Request) -> bytes:
    session = await port.session(request, request.headers.get("Authorization"))
    # A foreign web page cannot send this type with the browser's stored password.
    if request.headers.get("Content-Type") != LINK_CONTENT_TYPE or "Content-Encoding" in request.headers:
        raise HttpError(415, Status.ILLEGAL_PARAMETER, f"{LINK_PATH} is only for links: see docs/replication.md")
    if not request.content.is_eof():  # only a site may keep memory occupied with a slow upload
        await port.on_node(port.clients().handler.require_site(session))

    def store(body: bytes) -> Awaitable[bytes]:
        return port.change(LINK_PATH, session, lambda node: node.handler.receive_from_site(session, body))

    return await port.admit_write(request, store, _UPLOAD)
