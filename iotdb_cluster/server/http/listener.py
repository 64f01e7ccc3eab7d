"""The web port of a node's process: the console, `/metrics`, `/health`, the REST interface and InfluxDB's API.

The HTTP server has its own thread and event loop, so that `/health` and `/metrics` respond while the node's loop is
busy, and JSON conversion does not delay the node. The calls themselves run on the node's loop, like those of the client
port.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from functools import partial
from typing import Any, Protocol, TypeVar, cast

from aiohttp import web

import iotdb_cluster
from iotdb_cluster.cluster.config import Settings
from iotdb_cluster.cluster.operations.metrics import Metric, not_serving
from iotdb_cluster.common.addresses import place_text
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import (
    WEB_FIGURES_MS_MAX,
    WEB_IDLE_MS_MAX,
    WEB_SMALL_BODY_BYTES,
)
from iotdb_cluster.rpc.accounts import SessionEnded
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.rpc.port_limits import SMALL_REQUEST_BYTES, LimitLog
from iotdb_cluster.runtime.tls import Tls, is_encrypted
from iotdb_cluster.runtime.world import Network
from iotdb_cluster.server.http.admission import Admission, Workload, workload_of_route
from iotdb_cluster.server.http.connections import HttpConnection, HttpConnections
from iotdb_cluster.server.http.console_routes import Handler, Watched, add_console
from iotdb_cluster.server.http.downloads import Download
from iotdb_cluster.server.http.influx_routes import add_influx_api, add_influx_probes
from iotdb_cluster.server.http.machine_metrics import MachineMetrics
from iotdb_cluster.server.http.metrics import MetricsPage
from iotdb_cluster.server.http.query_responses import QueryResponse, ResponseResources
from iotdb_cluster.server.http.readiness import ReadinessProbe
from iotdb_cluster.server.http.rest import CALLS, LOGINS, PING, SUCCESS, Call, Clients, Refused, failure, login
from iotdb_cluster.server.http.rest.queries import Consumer, QueryCall, ResultTail, run_query
from iotdb_cluster.server.http.spool_files import SpoolSpace
from iotdb_cluster.server.http.transfers import TransferBudget
from iotdb_cluster.server.local_zone import machine_zone
from iotdb_cluster.server.open_files import DescriptorBudget
from iotdb_cluster.server.port_threads import STOP_S_MAX, NodeLoop, PortThread

logger = logging.getLogger(__name__)
T = TypeVar("T")

_JSON = "application/json"
_REALM = {"WWW-Authenticate": 'Basic realm="IoTDB"'}


class Served(Watched, Protocol):
    """The node as the web port uses it. Any thread may read its properties; its methods run on its own loop."""

    def metrics(self) -> list[Metric]:
        """Collect the node's metrics. Call this only on the node's loop, which modifies their sources."""
        ...

    @property
    def serving(self) -> bool: ...

    @property
    def clients(self) -> Clients | None:
        """The service that executes client calls, or None while the node is not serving."""
        ...

    @property
    def settings(self) -> Settings: ...

    async def unready_reason(self) -> str: ...


class _Site:
    """The routes of the web port, or with `is_influx` those of InfluxDB's port."""

    def __init__(
        self,
        node: Served,
        node_loop: NodeLoop,
        descriptors: DescriptorBudget,
        machine: MachineMetrics | None,
        is_influx: bool,
    ) -> None:
        self._node = node
        self._machine = machine
        self._node_loop = node_loop
        self._metrics = MetricsPage()
        self._zone = machine_zone()
        log = LimitLog("Influx" if is_influx else "web")
        self.connections = HttpConnections(node.settings.web_connections_max, descriptors, log)
        self._admission = Admission(node.settings, self.connections, log)
        self._responses = TransferBudget(node.settings.client_buffer_bytes, log)
        self._large_json = ThreadPoolExecutor(1, "web-json")  # large JSON takes many times its size while converted
        self._resources = ResponseResources(self._responses, SpoolSpace(lambda: node.settings), self._large_json)
        self.application = web.Application(middlewares=[_plainly])
        self.application.on_response_prepare.append(self.connections.prepare_response)
        router = self.application.router
        router.add_get("/ready", ReadinessProbe(lambda: node_loop.run(node.unready_reason())).respond)
        add_influx_api(router, self)
        if is_influx:
            add_influx_probes(router, self)
            return
        router.add_get("/metrics", self._answer_metrics)
        router.add_get("/health", self._answer_health)
        router.add_get(PING, self._answer_ping)
        for path in LOGINS:
            router.add_get(path, self._answer_login)
        for path, call in CALLS.items():
            router.add_post(path, self._handler(path, call))
        add_console(router, node, self._handler)

    # --- monitoring ---------------------------------------------------------------------------------------------------

    async def _answer_health(self, _: web.Request) -> web.Response:
        up = self._node.serving
        body = json.dumps({"serving": up, "version": iotdb_cluster.__version__}).encode()
        return web.Response(status=200 if up else 503, body=body, headers={"Content-Type": _JSON})

    async def _answer_metrics(self, request: web.Request) -> web.Response:
        if self._machine is not None and request.get_extra_info("sockname", ("", 0))[1] == self._machine.port:
            return await self._machine.answer(request)

        async def tell() -> list[Metric]:
            return self._node.metrics()

        try:
            async with asyncio.timeout(WEB_FIGURES_MS_MAX / 1000):
                metrics = await self._node_loop.run(tell())
        except TimeoutError:
            logger.warning("the node did not report its metrics within %d ms", WEB_FIGURES_MS_MAX)
            metrics = not_serving()
        except RuntimeError:  # the node has ended
            metrics = not_serving()
        return await self._metrics.answer(request, metrics)

    async def _answer_ping(self, _: web.Request) -> web.Response:
        self.clients()
        return _answered(SUCCESS)

    # --- client calls -------------------------------------------------------------------------------------------------

    def clients(self) -> Clients:
        found = self._node.clients
        if found is None:
            raise Refused(503, Status.INTERNAL_SERVER_ERROR, "the node is not serving clients yet: try again later")
        return found

    async def session(self, request: web.Request, authorization: str | None) -> Session:
        """Log in, or reuse the connection's last login if it had the same credentials and they are still valid."""
        connection = self.connections.of(request)
        if "Origin" in request.headers and connection.is_local and _is_page_of_a_site(request):
            text = "open the console as http://127.0.0.1 with this port; a proxy must send that as Host"
            raise Refused(403, Status.NOT_LOGIN, text)
        if connection.session and connection.authorization == authorization and not connection.session.has_ended:
            return connection.session
        if not (self._node.settings.web_plain_passwords or is_encrypted(connection.transport) or connection.is_local):
            text = (
                "this port accepts passwords from other machines only over TLS: use https (or set web_plain_passwords)"
            )
            raise Refused(403, Status.NOT_LOGIN, text)
        session = await self._node_loop.run(
            login(self.clients(), authorization, place_text(*connection.peer), self._zone)
        )
        connection.log_in(authorization, session)
        return session

    def admit_write(self, request: web.Request, store: Callable[[bytes], Awaitable[T]]) -> Awaitable[T]:
        """Call `store` with the body of a write when it may run."""
        return self._admission.write(request, store)

    async def change(self, path: str, session: Session, work: Callable[[Clients], Awaitable[T]]) -> T:
        """Run a change on the node's loop, counted under `path`. It is completed even if the client disconnects."""
        clients = self.clients()

        async def counted() -> T:
            return await clients.counted(path, session, work(clients))

        try:
            return await self._node_loop.run(counted(), interruptible=False)
        except SessionEnded as error:
            raise Refused(401, error.code, error.message) from None
        except CallerError:
            raise
        except Exception as error:
            raise CallerError(Status.INTERNAL_SERVER_ERROR, clients.unexpected(error, f"answering {path}")) from None

    async def on_node(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a cancellable coroutine on the node's loop."""
        try:
            return await self._node_loop.run(work)
        except SessionEnded as error:
            raise Refused(401, error.code, error.message) from None

    async def _answer_login(self, request: web.Request) -> web.Response:
        await self.session(request, request.headers.get("Authorization"))
        return _answered(SUCCESS)

    async def _insert(self, path: str, call: Call, request: web.Request) -> web.Response:
        clients = self.clients()
        session = await self.session(request, request.headers.get("Authorization"))
        _require_json(request)
        return _answered(await self._admission.write(request, partial(self._carried_out, path, call, clients, session)))

    def _handler(self, path: str, call: Call | QueryCall) -> Handler:
        if isinstance(call, QueryCall):
            return partial(self._query, path, call)
        is_insert = workload_of_route(path, call.is_query) is Workload.WRITE
        return partial(self._insert if is_insert else self._statement, path, call)

    async def _statement(self, path: str, call: Call, request: web.Request) -> web.StreamResponse:
        clients = self.clients()
        session = await self.session(request, request.headers.get("Authorization"))
        _require_json(request)
        with self._responses.transfer(self.connections.of(request).client) as transfer:
            async with self._admission.admit(request, workload_of_route(path, call.is_query)) as body:
                result = await self._carried_out(path, call, clients, session, body)
                await self._responses.reserve(transfer, len(result))
            del body
            if not transfer.reserved_bytes:
                return _answered(result)
            return await Download(request, partial(self._responses.must_yield, transfer)).send(result)

    async def _query(self, path: str, call: QueryCall, request: web.Request) -> web.StreamResponse:
        clients = self.clients()
        session = await self.session(request, request.headers.get("Authorization"))
        _require_json(request)

        async def execute(parsed: Any, consume: Consumer) -> ResultTail:
            query = call.prepare(clients, parsed)
            return await clients.counted(path, session, run_query(clients, session, query, consume))

        async def run(consume: Consumer) -> ResultTail:
            body = await permit.enter_async_context(self._admission.admit(request, Workload.QUERY))
            is_small = len(body) <= SMALL_REQUEST_BYTES
            parsed = call.read(body) if is_small else await self._converted(len(body), call.read, body)
            del body  # a stream outlasts its permit
            return await self.on_node(execute(parsed, consume))

        with self._responses.transfer(self.connections.of(request).client) as transfer:
            async with AsyncExitStack() as permit:
                try:
                    response = QueryResponse(request, transfer, self._resources, call.shape, permit.aclose)
                    return await response.respond(run)
                except (CallerError, ConnectionError):
                    raise
                except Exception as error:
                    text = clients.unexpected(error, f"answering {path}")
                    raise CallerError(Status.INTERNAL_SERVER_ERROR, text) from None

    async def _carried_out(self, path: str, call: Call, clients: Clients, session: Session, body: bytes) -> bytes:
        """Parse a request body, run the call on the node's loop, and return the encoded result."""

        async def run() -> Any:
            return await clients.counted(path, session, call.run(clients, session, asked))

        try:
            if len(body) <= SMALL_REQUEST_BYTES:
                asked = call.read(body)
            else:
                asked = await self._converted(len(body), call.read, body)
            if not call.is_query:
                return call.write(await self.change(path, session, lambda node: call.run(node, session, asked)))
            result = await self.on_node(run())
            return await asyncio.to_thread(call.write, result)
        except CallerError:
            raise
        except Exception as error:
            raise CallerError(Status.INTERNAL_SERVER_ERROR, clients.unexpected(error, f"answering {path}")) from None

    async def _converted(self, size: int, convert: Callable[[Any], T], value: Any) -> T:
        """Convert about `size` bytes of JSON on a worker thread."""
        executor = self._large_json if size > WEB_SMALL_BODY_BYTES else None
        return await asyncio.get_running_loop().run_in_executor(executor, convert, value)

    def close(self) -> None:
        self._large_json.shutdown(wait=False, cancel_futures=True)


def _require_json(request: web.Request) -> None:
    """Require a JSON content type. A foreign web page could send other types with the browser's stored password."""
    if request.headers.get("Content-Type") != _JSON and request.content_type != _JSON:
        raise Refused(415, Status.ILLEGAL_PARAMETER, f"send JSON (curl -H 'Content-Type: {_JSON}')")


def _is_page_of_a_site(request: web.Request) -> bool:
    """Return whether the request's Host is a DNS name other than localhost.

    On a local connection this may be DNS rebinding: any site can resolve its name to 127.0.0.1 to reach this port.
    """
    _, dot, top = request.host.partition(":")[0].rpartition(".")
    return bool(dot) and not (top.isdigit() or top == "localhost")


def _answered(body: bytes, status: int = 200) -> web.Response:
    return web.Response(status=status, body=body, headers={"Content-Type": _JSON, **(_REALM if status == 401 else {})})


@web.middleware
async def _plainly(request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]) -> Any:
    """Report errors as Apache IoTDB's REST API does: as JSON with a code and a message, mostly with HTTP status 200."""
    try:
        return await handler(request)
    except Refused as error:
        return _answered(failure(error), error.http)
    except CallerError as error:
        return _answered(failure(error))
    except web.HTTPNotFound:
        text = (
            "not found; this port serves /console/, /metrics, /health, /ready, /ping, /rest/v2/query and more: see "
            "docs/rest.md\n"
        )
        return web.Response(status=404, text=text)
    except web.HTTPMethodNotAllowed as error:
        text = f"{request.path} takes {' and '.join(sorted(error.allowed_methods))}"
        response = _answered(failure(CallerError(Status.ILLEGAL_PARAMETER, text)), 405)
        response.headers["Allow"] = error.headers["Allow"]
        return response


class WebPort(PortThread):
    """The thread that serves the web port or the InfluxDB port."""

    def __init__(
        self,
        network: Network,
        place: tuple[str, int],
        node: Served,
        descriptors: DescriptorBudget,
        tls: Tls | None,
        machine: MachineMetrics | None,
        is_influx: bool = False,
    ) -> None:
        super().__init__("influx" if is_influx else "web")
        self._is_influx = is_influx
        self._machine = machine
        self._network = network
        self._place = place
        self._node = node
        self._descriptors = descriptors
        self._tls = tls

    async def serve(self, listens: Callable[[], None], ended: asyncio.Event) -> None:
        site = _Site(self._node, self.node_loop, self._descriptors, self._machine, self._is_influx)
        runner = web.AppRunner(
            site.application,
            access_log=None,
            auto_decompress=False,  # `Admission` does it, off the event loop and within limits
            handler_cancellation=True,
            keepalive_timeout=WEB_IDLE_MS_MAX / 1000,
            shutdown_timeout=STOP_S_MAX / 2,
        )
        await runner.setup()
        try:
            http = cast(web.Server, runner.server)

            def connected() -> asyncio.BaseProtocol:
                return HttpConnection(site.connections, http())

            servers = [await self._network.listen(*self._place, connected, self._tls)]
            if self._machine is not None:
                servers.append(await self._network.listen(self._place[0], self._machine.port, connected, self._tls))
            listens()
            await ended.wait()
            for server in servers:
                await server.close()
        finally:
            await runner.cleanup()
            site.close()


def start_web(
    network: Network,
    place: tuple[str, int],
    node: Served,
    descriptors: DescriptorBudget,
    tls: Tls | None = None,
    machine: MachineMetrics | None = None,
) -> WebPort:
    """Start the web port from the node's loop. Raises OSError if the address is in use.

    A supervised process also serves the shared web port of its `machine`.
    """
    port = WebPort(network, place, node, descriptors, tls, machine)
    port.start()
    return port


def start_influx(
    network: Network, place: tuple[str, int], node: Served, descriptors: DescriptorBudget, tls: Tls | None
) -> WebPort:
    """Start the port that serves only InfluxDB's API. Raises OSError if the address is in use."""
    port = WebPort(network, place, node, descriptors, tls, None, is_influx=True)
    port.start()
    return port
