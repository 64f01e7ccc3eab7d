"""The web port of a node's process: the console, `/metrics`, `/health`, REST, links and InfluxDB's API.

The HTTP server has its own thread and event loop, so that `/health` and `/metrics` respond while the node's loop is
busy, and JSON conversion does not delay the node. The calls themselves run on the node's loop, like those of the client
port.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Protocol, cast

from aiohttp import web

import iotdb_cluster
from iotdb_cluster.cluster.config import NodeMemory, Settings
from iotdb_cluster.common.addresses import format_host_ports
from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import WEB_IDLE_MS_MAX, WEB_METRICS_MS_MAX
from iotdb_cluster.operations.metrics import Metric, not_serving_metrics
from iotdb_cluster.rpc.accounts import SessionEnded
from iotdb_cluster.rpc.deliveries import Delivery
from iotdb_cluster.rpc.handler import Deferred, Session
from iotdb_cluster.rpc.port_limits import SMALL_REQUEST_BYTES, LimitLog
from iotdb_cluster.rpc.rejected_writes import WriteInterface
from iotdb_cluster.runtime.channels import LINK_PATH
from iotdb_cluster.runtime.offload import run_by_cost
from iotdb_cluster.runtime.tls import Tls, is_encrypted
from iotdb_cluster.runtime.world import Network
from iotdb_cluster.server.http.admission import HttpAdmission, workload_of_route
from iotdb_cluster.server.http.connections import PROXY_HEADERS, HttpConnection, HttpConnections
from iotdb_cluster.server.http.console_routes import CONSOLE, Handler, OverviewSource, add_console
from iotdb_cluster.server.http.downloads import Download
from iotdb_cluster.server.http.influx_routes import add_influx_api, add_influx_probes
from iotdb_cluster.server.http.link_route import serve_link
from iotdb_cluster.server.http.machine_routes import MachineRoutes
from iotdb_cluster.server.http.metrics import MetricsPage
from iotdb_cluster.server.http.permits import HttpWorkload, Permit
from iotdb_cluster.server.http.query_responses import QueryResponse, ResponseResources
from iotdb_cluster.server.http.readiness import ReadinessProbe
from iotdb_cluster.server.http.rest.bodies import HttpError
from iotdb_cluster.server.http.rest.calls import SUCCESS, CallService, RestCall, copy_session, failure
from iotdb_cluster.server.http.rest.logins import claimed_user, login
from iotdb_cluster.server.http.rest.queries import Consumer, QueryCall, ResultTail, run_query
from iotdb_cluster.server.http.rest.routes import CALLS, LOGINS, PING
from iotdb_cluster.server.http.screen_routes import SCREEN_CALLS, open_screen
from iotdb_cluster.server.http.spool_files import SpoolSpace
from iotdb_cluster.server.http.transfers import DEFAULT_UPLOAD, Transfer, TransferBudget, UploadRules
from iotdb_cluster.server.local_zone import machine_zone
from iotdb_cluster.server.open_files import DescriptorBudget
from iotdb_cluster.server.port_threads import STOP_S_MAX, NodeLoop, PortThread
from iotdb_cluster.tables.errors import RejectedLines

logger = logging.getLogger(__name__)

ZONE_HEADER = "IoTDB-Time-Zone"
ZONES_CACHED_MAX = 1_000
_JSON = "application/json"
_REALM = {"WWW-Authenticate": 'Basic realm="IoTDB"'}


class WebNode(OverviewSource, Protocol):
    """The node as the web port uses it. Any thread may read its properties; its methods run on its own loop."""

    def metrics(self) -> list[Metric]:
        """Collect the node's metrics. Call this only on the node's loop, which modifies their sources."""
        ...

    @property
    def serving(self) -> bool: ...

    @property
    def clients(self) -> CallService | None:
        """The service that executes client calls, or None while the node is not serving."""
        ...

    @property
    def settings(self) -> Settings: ...

    @property
    def memory(self) -> NodeMemory: ...

    def patience_ms(self, timeout_ms: float) -> float:
        """Extend a short timeout by the time that a few round trips to other nodes take. Any thread may call this."""
        ...

    async def unready_reason(self) -> str: ...
    async def catch_up_reason(self) -> str: ...


class _Site:
    """The routes of the web port, or with `is_influx` those of InfluxDB's port."""

    def __init__(
        self,
        node: WebNode,
        node_loop: NodeLoop,
        descriptors: DescriptorBudget,
        machine: MachineRoutes | None,
        is_influx: bool,
    ) -> None:
        self._node = node
        self._machine = machine
        self._node_loop = node_loop
        self._metrics = MetricsPage()
        self._zone = machine_zone()
        self._canonical_zones = Cache[str, str]("web_time_zones", entries_max=ZONES_CACHED_MAX)
        log = LimitLog("Influx" if is_influx else "web")
        self.connections = HttpConnections(node.settings.web_connections_max, descriptors, log)
        port = "influx" if is_influx else "web"
        memory = node.memory.buffers
        self._admission = HttpAdmission(node.settings, memory, port, self.connections, log)
        self._responses = TransferBudget(memory.add_port(f"{port}_responses", node.settings.client_buffer_bytes), log)
        self._large_json = ThreadPoolExecutor(1, "web-json")  # large JSON takes many times its size while converted
        self._resources = ResponseResources(self._responses, SpoolSpace(lambda: node.settings), self._large_json)
        self.application = web.Application(middlewares=[_error_middleware])
        self.application.on_response_prepare.append(self.connections.prepare_response)
        router = self.application.router
        readiness = ReadinessProbe(lambda: node_loop.run(node.unready_reason()), node.patience_ms)
        router.add_get("/ready", readiness.respond)
        router.add_get("/live", self._serve_liveness)
        add_influx_api(router, self)
        if is_influx:
            add_influx_probes(router, self)
            return
        router.add_get("/metrics", self._serve_metrics)
        router.add_get("/health", self._serve_health)
        self._catch_up = ReadinessProbe(lambda: node_loop.run(node.catch_up_reason()), node.patience_ms, "/caught-up")
        router.add_get("/caught-up", self._serve_catch_up)
        router.add_get(PING, self._serve_ping)
        for path in LOGINS:
            router.add_get(path, self._serve_login)
        for path, call in (CALLS | SCREEN_CALLS).items():
            router.add_post(path, self._handler(path, call))
        router.add_post(LINK_PATH, partial(serve_link, self))
        router.add_get(CONSOLE + "login-rules", self._serve_login_rules)
        add_console(router, node, self._handler)

    # --- monitoring ---------------------------------------------------------------------------------------------------

    async def _serve_liveness(self, _: web.Request) -> web.Response:
        """Succeed even while the node starts or waits for a quorum, because a restart would only delay it."""
        is_live = not (self._node.serving and self._node_loop.is_stuck())
        return web.json_response({"live": is_live}, status=200 if is_live else 503)

    async def _serve_health(self, _: web.Request) -> web.Response:
        is_serving = self._node.serving and not self._node_loop.is_stuck()
        body = json.dumps({"serving": is_serving, "version": iotdb_cluster.__version__}).encode()
        return web.Response(status=200 if is_serving else 503, body=body, headers={"Content-Type": _JSON})

    async def _serve_catch_up(self, request: web.Request) -> web.Response:
        if self._machine is not None and self._machine.serves(request):
            return await self._machine.serve_catch_up(request)
        return await self._catch_up.respond(request)

    async def _serve_metrics(self, request: web.Request) -> web.Response:
        if self._machine is not None and self._machine.serves(request):
            return await self._machine.serve_metrics(request)

        async def collect() -> list[Metric]:
            return self._node.metrics()

        try:
            async with asyncio.timeout(WEB_METRICS_MS_MAX / 1000):
                metrics = await self._node_loop.run(collect())
        except TimeoutError:
            logger.warning("the node did not report its metrics within %d ms", WEB_METRICS_MS_MAX)
            metrics = not_serving_metrics()
        except RuntimeError:  # the node has ended
            metrics = not_serving_metrics()
        return await self._metrics.respond(request, metrics)

    async def _serve_ping(self, _: web.Request) -> web.Response:
        self.clients()
        return _json_response(SUCCESS)

    # --- client calls -------------------------------------------------------------------------------------------------

    def clients(self) -> CallService:
        clients = self._node.clients
        if clients is None:
            raise HttpError(503, Status.INTERNAL_SERVER_ERROR, "the node is not serving clients yet: try again later")
        return clients

    async def session(self, request: web.Request, authorization: str | None) -> Session:
        """Log in, or reuse the connection's last login if it had the same credentials and they are still valid."""
        connection = self._trusted_connection(request)
        is_proxied = not PROXY_HEADERS.isdisjoint(map(str.lower, request.headers))
        is_repeated = (connection.authorization, connection.is_proxied) == (authorization, is_proxied)
        if connection.session and is_repeated and not connection.session.has_ended:
            return connection.session
        address = self._address_for_login(connection, authorization)
        session = await self._node_loop.run(login(self.clients(), authorization, address, self._zone, is_proxied))
        connection.log_in(authorization, session, is_proxied=is_proxied)
        return session

    async def _screen_session(self, request: web.Request, authorization: str | None) -> Session:
        """Check the token of a screen. Its session is never reused, so a revocation affects the next request."""
        connection = self._trusted_connection(request)
        address = self._address_for_login(connection, authorization)
        is_repeated = connection.authorization == authorization
        opening = open_screen(self.clients(), authorization, address, self._zone, is_repeated=is_repeated)
        session = await self._node_loop.run(opening)
        connection.log_in(authorization, session)
        return session

    def _trusted_connection(self, request: web.Request) -> HttpConnection:
        connection = self.connections.of(request)
        if "Origin" in request.headers and connection.is_local and _has_dns_host(request):
            text = "open the console as http://127.0.0.1 with this port; a proxy must send that as Host"
            raise HttpError(403, Status.NOT_LOGIN, text)
        return connection

    def _address_for_login(self, connection: HttpConnection, authorization: str | None) -> str:
        """Return the client's address. Raises HttpError if the connection must not carry a password."""
        address = format_host_ports(*connection.peer)
        if not self._accepts_passwords(connection):
            text = (
                "this port accepts passwords from other machines only over TLS: use https (or set web_plain_passwords)"
            )
            if (clients := self._node.clients) is not None:
                clients.client_records.add_refusal("HTTP", address, "tls_required", text, claimed_user(authorization))
            raise HttpError(403, Status.NOT_LOGIN, text)
        return address

    async def _statement_session(self, path: str, request: web.Request) -> Session:
        """Log in, and return a copy of the session with the request's time zone. Browser tabs share connections."""
        log_in = self._screen_session if path in SCREEN_CALLS else self.session
        session = copy_session(await log_in(request, request.headers.get("Authorization")))
        if (name := request.headers.get(ZONE_HEADER)) is not None:
            session.zone = self._canonical_zones.get(name) or await self._look_up_zone(name)
        return session

    async def _look_up_zone(self, name: str) -> str:
        try:
            zone = await self.on_node(self.clients().canonical_zone(name))
        except ValueError:
            text = f"the node does not know the time zone {name!r}: choose another, such as UTC or Europe/Berlin"
            raise HttpError(400, Status.ILLEGAL_PARAMETER, text) from None
        self._canonical_zones.put(name, zone)
        return zone

    def _accepts_passwords(self, connection: HttpConnection) -> bool:
        return self._node.settings.web_plain_passwords or is_encrypted(connection.transport) or connection.is_local

    async def _serve_login_rules(self, request: web.Request) -> web.Response:
        """Tell the console whether it may send a password on this connection, before it asks the user for one."""
        rules = {
            "accepts_passwords": self._accepts_passwords(self.connections.of(request)),
            "has_tls": self._node.settings.credentials.client_tls is not None,
        }
        return web.Response(
            body=json.dumps(rules).encode(), headers={"Content-Type": _JSON, "Cache-Control": "no-store"}
        )

    def admit_write[T](
        self, request: web.Request, store: Callable[[bytes], Awaitable[T]], rules: UploadRules = DEFAULT_UPLOAD
    ) -> Awaitable[T]:
        """Call `store` with the body of a write when it may run."""
        return self._admission.write(request, store, rules)

    async def change[T](self, path: str, session: Session, work: Callable[[CallService], Awaitable[T]]) -> T:
        """Run a change on the node's loop, counted under `path`. It is completed even if the client disconnects."""
        clients = self.clients()

        async def run_tracked() -> T:
            return await clients.track_call(path, session, work(clients))

        try:
            return await self._node_loop.run(run_tracked(), interruptible=False)
        except SessionEnded as error:
            raise HttpError(401, error.code, error.message) from None
        except CallerError:
            raise
        except Exception as error:
            raise CallerError(
                Status.INTERNAL_SERVER_ERROR, clients.report_unexpected(error, f"serving {path}")
            ) from None

    async def on_node[T](self, work: Coroutine[Any, Any, T], *, is_query: bool = False) -> T:
        """Run a cancellable coroutine on the node's loop."""
        try:
            return await self._node_loop.run(work, is_query=is_query)
        except SessionEnded as error:
            raise HttpError(401, error.code, error.message) from None

    async def _serve_login(self, request: web.Request) -> web.Response:
        await self.session(request, request.headers.get("Authorization"))
        return _json_response(SUCCESS)

    async def _insert(self, path: str, call: RestCall, request: web.Request) -> web.Response:
        clients = self.clients()
        try:
            session = await self.session(request, request.headers.get("Authorization"))
            _require_json(request)
            return _json_response(
                await self._admission.write(request, partial(self._execute, path, call, clients, session))
            )
        except CallerError as error:
            self.count_rejection("REST", request, error)
            raise

    def count_rejection(self, interface: WriteInterface, request: web.Request, error: CallerError) -> None:
        """Record a failed write request, if the node is serving."""
        if (clients := self._node.clients) is not None:
            clients.rejected_writes.add(interface, request.remote, error, is_itemized=isinstance(error, RejectedLines))

    def _handler(self, path: str, call: RestCall | QueryCall) -> Handler:
        if isinstance(call, QueryCall):
            return partial(self._query, path, call)
        is_insert = workload_of_route(path, call.is_query) is HttpWorkload.WRITE
        return partial(self._insert if is_insert else self._statement, path, call)

    async def _statement(self, path: str, call: RestCall, request: web.Request) -> web.StreamResponse:
        clients = self.clients()
        session = await self._statement_session(path, request)
        _require_json(request)
        connection = self.connections.of(request)
        with self._responses.transfer(connection.client) as transfer, self._delivery(connection) as delivery:
            session.delivery = delivery
            permit = Permit(connection)
            try:
                body = await self._admission.admit(request, workload_of_route(path, call.is_query), permit)
                result = await self._execute(path, call, clients, session, body)
                await self._responses.reserve(transfer, len(result))
            finally:
                self._admission.leave(permit)
            del body
            if not transfer.reserved_bytes:
                return _json_response(result)
            return await Download(request, partial(self._responses.must_yield, transfer)).send(result)

    @contextmanager
    def _delivery(self, connection: HttpConnection) -> Iterator[Delivery]:
        """Follow the response that aiohttp writes at the end of the block. HTTP clients do not confirm a response."""
        delivery = Delivery()

        def complete() -> None:
            delivery.mark_sent()
            delivery.mark_received()

        connection.on_lost = partial(self._node_loop.notify, delivery.mark_broken)
        try:
            yield delivery
        finally:
            if not connection.transport.is_closing():
                connection.on_lost = None
                asyncio.get_running_loop().call_soon(self._node_loop.notify, complete)

    async def _query(self, path: str, call: QueryCall, request: web.Request) -> web.StreamResponse:
        clients = self.clients()
        session = await self._statement_session(path, request)
        _require_json(request)
        permit = Permit(self.connections.of(request))

        async def execute(parsed: Any, consume: Consumer) -> ResultTail:
            query = await call.prepare(clients, session, parsed)
            return await clients.track_call(path, session, run_query(clients, session, query, consume))

        def attempt(parsed: Any, consume: Consumer) -> Awaitable[ResultTail]:
            session.waited_ms = permit.age_ms
            session.is_trial = permit.is_trial
            return self.on_node(execute(parsed, consume), is_query=True)

        async def run(consume: Consumer) -> ResultTail:
            body = await self._admission.admit(request, HttpWorkload.QUERY, permit, may_try=True)
            parsed = await self._parse(call.read, body)
            del body  # a stream outlasts its permit
            with suppress(Deferred):
                return await attempt(parsed, consume)
            await permit.start_after_trial()
            return await attempt(parsed, consume)

        transfer, leave = Transfer(permit.client), partial(self._admission.leave, permit)
        try:
            return await QueryResponse(request, transfer, self._resources, call.make_encoder, leave).respond(run)
        except CallerError, ConnectionError:
            raise
        except Exception as error:
            text = clients.report_unexpected(error, f"serving {path}")
            raise CallerError(Status.INTERNAL_SERVER_ERROR, text) from None
        finally:
            leave()
            self._responses.release(transfer)

    async def _execute(self, path: str, call: RestCall, clients: CallService, session: Session, body: bytes) -> bytes:
        """Parse a request body, run the call on the node's loop, and return the encoded result."""

        async def run() -> Any:
            return await clients.track_call(path, session, call.run(clients, session, parsed))

        try:
            parsed = await self._parse(call.read, body)
            if not call.is_query:
                return call.write(await self.change(path, session, lambda node: call.run(node, session, parsed)))
            result = await self.on_node(run())
            return await asyncio.to_thread(call.write, result)
        except CallerError:
            raise
        except Exception as error:
            raise CallerError(
                Status.INTERNAL_SERVER_ERROR, clients.report_unexpected(error, f"serving {path}")
            ) from None

    def _parse[T](self, read: Callable[[bytes], T], body: bytes) -> Awaitable[T]:
        """Parse a JSON body. Large bodies are parsed one at a time."""
        return run_by_cost(self._resources.json_workers(len(body)), len(body) / SMALL_REQUEST_BYTES, read, body)

    def close(self) -> None:
        self._large_json.shutdown(wait=False, cancel_futures=True)


def _require_json(request: web.Request) -> None:
    """Require a JSON content type. A foreign web page could send other types with the browser's stored password."""
    if request.headers.get("Content-Type") != _JSON and request.content_type != _JSON:
        raise HttpError(415, Status.ILLEGAL_PARAMETER, f"send JSON (curl -H 'Content-Type: {_JSON}')")


def _has_dns_host(request: web.Request) -> bool:
    """Return whether the request's Host is a DNS name other than localhost.

    On a local connection this may be DNS rebinding: any site can resolve its name to 127.0.0.1 to reach this port.
    """
    _, dot, top = request.host.partition(":")[0].rpartition(".")
    return bool(dot) and not (top.isdigit() or top == "localhost")


def _json_response(body: bytes, status: int = 200) -> web.Response:
    return web.Response(status=status, body=body, headers={"Content-Type": _JSON, **(_REALM if status == 401 else {})})


@web.middleware
async def _error_middleware(
    request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
) -> Any:
    """Report errors as Apache IoTDB's REST API does: as JSON with a code and a message, mostly with HTTP status 200."""
    try:
        return await handler(request)
    except HttpError as error:
        return _json_response(failure(error), error.http_status)
    except CallerError as error:
        return _json_response(failure(error))
    except web.HTTPNotFound:
        text = (
            "not found; this port serves /console/, /metrics, /health, /ready, /ping, /rest/v2/query and more: see "
            "docs/rest.md\n"
        )
        return web.Response(status=404, text=text)
    except web.HTTPMethodNotAllowed as error:
        text = f"{request.path} takes {' and '.join(sorted(error.allowed_methods))}"
        response = _json_response(failure(CallerError(Status.ILLEGAL_PARAMETER, text)), 405)
        response.headers["Allow"] = error.headers["Allow"]
        return response


class WebPort(PortThread):
    """The thread that serves the web port or the InfluxDB port."""

    def __init__(
        self,
        network: Network,
        address: tuple[str, int],
        node: WebNode,
        descriptors: DescriptorBudget,
        tls: Tls | None,
        machine: MachineRoutes | None,
        is_influx: bool = False,
    ) -> None:
        super().__init__("influx" if is_influx else "web")
        self._is_influx = is_influx
        self._machine = machine
        self._network = network
        self._address = address
        self._node = node
        self._descriptors = descriptors
        self._tls = tls

    async def serve(self, on_listening: Callable[[], None], stop: asyncio.Event) -> None:
        site = _Site(self._node, self.node_loop, self._descriptors, self._machine, self._is_influx)
        runner = web.AppRunner(
            site.application,
            access_log=None,
            auto_decompress=False,  # `HttpAdmission` does it, off the event loop and within limits
            handler_cancellation=True,
            keepalive_timeout=WEB_IDLE_MS_MAX / 1000,
            shutdown_timeout=STOP_S_MAX / 2,
        )
        await runner.setup()
        try:
            http = cast(web.Server, runner.server)

            def make_connection() -> asyncio.BaseProtocol:
                return HttpConnection(site.connections, http())

            servers = [await self._network.listen(*self._address, make_connection, self._tls)]
            if self._machine is not None:
                servers.append(
                    await self._network.listen(self._address[0], self._machine.port, make_connection, self._tls)
                )
            on_listening()
            await stop.wait()
            for server in servers:
                await server.close()
        finally:
            await runner.cleanup()
            site.close()


def start_web(
    network: Network,
    address: tuple[str, int],
    node: WebNode,
    descriptors: DescriptorBudget,
    tls: Tls | None = None,
    machine: MachineRoutes | None = None,
) -> WebPort:
    """Start the web port from the node's loop. Raises OSError if the address is in use.

    A supervised process also serves the shared web port of its `machine`.
    """
    port = WebPort(network, address, node, descriptors, tls, machine)
    port.start()
    return port


def start_influx(
    network: Network, address: tuple[str, int], node: WebNode, descriptors: DescriptorBudget, tls: Tls | None
) -> WebPort:
    """Start the port that serves only InfluxDB's API. Raises OSError if the address is in use."""
    port = WebPort(network, address, node, descriptors, tls, None, is_influx=True)
    port.start()
    return port
