"""InfluxDB's HTTP API for collectors: writes of line protocol, statements about databases, and probes."""

from __future__ import annotations

import base64
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Protocol
from urllib.parse import parse_qsl

import msgspec
from aiohttp import web

import iotdb_cluster
from iotdb_cluster.common.cache import cached
from iotdb_cluster.common.errors import CallerError, CreationDenied, Status
from iotdb_cluster.common.limits import KIB
from iotdb_cluster.dialects.write_outcomes import outcome_of
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.rpc.rejected_writes import WriteInterface
from iotdb_cluster.server.http.influx_phrases import with_retry_phrase
from iotdb_cluster.server.http.rest.bodies import HttpError
from iotdb_cluster.server.http.rest.calls import CallService
from iotdb_cluster.server.http.transfers import UploadRules
from iotdb_cluster.tables.errors import PartialWrite, RejectedLines, TableStatus

type Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]

QUERY_BYTES_MAX = 16 * KIB
QUERY_STRINGS_MAX, CACHED_QUERY_CHARS_MAX = 1_000, 256
RETRY_AFTER_S = 5
API_VERSION = "1.8.10"  # the release whose API has both write routes and accepts `Token user:password`
_HEADERS = {"X-Influxdb-Version": API_VERSION, "X-Influxdb-Build": "OSS"}
_UNITS_NS = {
    **dict.fromkeys(("", "n", "ns"), 1),
    **dict.fromkeys(("u", "us", "µ"), 1_000),
    "ms": 10**6,
    "s": 10**9,
    "m": 60 * 10**9,
    "h": 3_600 * 10**9,
}
_V3_UNITS_NS = {
    **dict.fromkeys(("", "auto"), 0),  # by the magnitude of each timestamp
    **dict.fromkeys(("nanosecond", "ns", "n"), 1),
    **dict.fromkeys(("microsecond", "us", "u"), 1_000),
    **dict.fromkeys(("millisecond", "ms"), 10**6),
    **dict.fromkeys(("second", "s"), 10**9),
}
_LINES = UploadRules(may_be_refused=True)
_MSGPACK = "application/x-msgpack"
_V3_WRITE = "/api/v3/write_lp"
_WRITE_PATHS = ("/write", "/api/v2/write", _V3_WRITE)
# The clients of InfluxDB 3 recognize these two messages.
_V3_PARTIAL, _V3_REFUSED = "partial write of line protocol occurred", "parsing failed for write_lp endpoint"
_V2_CODES = {
    401: "unauthorized",
    403: "forbidden",
    404: "not found",
    413: "request too large",
    415: "unsupported media type",
    422: "unprocessable entity",
    500: "internal error",
    503: "unavailable",
}
_USE_SQL = "Flux is not supported: query the tables with SQL in a table session; see docs/influx.md"
_USE_VERSION_1 = "organizations and buckets cannot be listed or managed: set the client to InfluxDB 1.x"


class Site(Protocol):
    """The services that these routes share with the REST API: logins, limits and the node's event loop."""

    def clients(self) -> CallService: ...

    async def session(self, request: web.Request, authorization: str | None) -> Session: ...

    def admit_write[T](
        self, request: web.Request, store: Callable[[bytes], Awaitable[T]], rules: UploadRules = ...
    ) -> Awaitable[T]: ...

    def count_rejection(self, interface: WriteInterface, request: web.Request, error: CallerError) -> None: ...

    async def change[T](self, path: str, session: Session, work: Callable[[CallService], Awaitable[T]]) -> T: ...


def add_influx_api(router: web.UrlDispatcher, site: Site) -> None:
    for path in ("/write", "/api/v2/write"):
        router.add_post(path, _handler(site, partial(_write, path)))
    router.add_post(_V3_WRITE, _handler(site, _write_v3))
    router.add_get("/query", _handler(site, _query))
    router.add_post("/query", _handler(site, _query))
    router.add_post("/api/v2/query", _handler(site, _flux))


def add_influx_probes(router: web.UrlDispatcher, site: Site) -> None:
    """Add InfluxDB's `/ping`, `/health` and fallback routes, which the web port serves differently."""
    router.add_get("/ping", _handler(site, _ping))
    router.add_get("/health", _handler(site, _health))
    router.add_route("*", "/{path:.*}", _handler(site, _unknown))


def _handler(site: Site, respond: Callable[[Site, web.Request], Awaitable[web.Response]]) -> Handler:
    async def handle(request: web.Request) -> web.StreamResponse:
        try:
            response = await respond(site, request)
        except CallerError as error:
            if request.path in _WRITE_PATHS:
                site.count_rejection("Line protocol", request, error)
            response = _error_response(request, error)
        response.headers.update(_HEADERS)
        return response

    return handle


def _status(error: CallerError, is_v2: bool) -> int:
    """Return an error's HTTP status. Clients retry after 5xx but not most 4xx, so only final errors get 4xx."""
    if isinstance(error, HttpError):
        return 503 if error.http_status == 408 else error.http_status
    if not (isinstance(error, CreationDenied) or outcome_of(error).is_final):
        return 500 if error.code is Status.INTERNAL_SERVER_ERROR else 503
    if error.code is Status.NO_PERMISSION:
        return 422 if is_v2 and isinstance(error, PartialWrite) else 403  # 2.x clients repeat a batch after 403
    if error.detailed_code == TableStatus.DATABASE_NOT_EXIST:
        return 404
    return 422 if is_v2 and error.code is not Status.SQL_PARSE_ERROR else 400


def _error_response(request: web.Request, error: CallerError) -> web.Response:
    is_v2 = request.path.startswith("/api/v2/")
    is_v1_write = request.path == "/write"
    status = _status(error, is_v2)
    message = error.message or error.code.name
    if is_v1_write:
        message = with_retry_phrase(message, status, error.code)
    body = {"code": _V2_CODES.get(status, "invalid"), "message": message} if is_v2 else {"error": message}
    headers = {503: {"Retry-After": str(RETRY_AFTER_S)}, 401: {"WWW-Authenticate": 'Basic realm="IoTDB"'}}
    if is_v1_write and request.headers.get("Accept") == _MSGPACK:  # influxdb-java then cannot read JSON, and retries
        packed = msgspec.msgpack.encode({"error": message.encode(errors="replace").decode()})
        return web.Response(body=packed, status=status, headers=headers.get(status), content_type=_MSGPACK)
    return web.json_response(body, status=status, headers=headers.get(status))


def _invalid(message: str) -> HttpError:
    return HttpError(400, Status.ILLEGAL_PARAMETER, message)


def _parameters(request: web.Request) -> Mapping[str, str]:
    """Return the URL's parameters. Senders repeat them, so they are cached unless they may contain a password."""
    text = request.rel_url.raw_query_string
    if len(text) > CACHED_QUERY_CHARS_MAX or text.startswith("p=") or "&p=" in text:
        return request.query
    return _parse_parameters(text)


@cached("influx_parameters", entries_max=QUERY_STRINGS_MAX)
def _parse_parameters(text: str) -> Mapping[str, str]:
    return dict(reversed(parse_qsl(text, keep_blank_values=True)))  # the first of repeated parameters counts


async def _session(site: Site, request: web.Request, parameters: Mapping[str, str]) -> Session:
    """Log in with basic authentication, `Token user:password`, or the parameters `u` and `p`."""
    origin, fetch_site = request.headers.get("Origin"), request.headers.get("Sec-Fetch-Site", "none")
    if fetch_site not in ("none", "same-origin") or (origin and origin.partition("://")[2] != request.host):
        # A browser adds the password that it has stored to the requests of any site.
        raise HttpError(403, Status.NOT_LOGIN, "cross-site requests are not accepted")
    authorization = request.headers.get("Authorization")
    scheme, _, credentials = (authorization or "").partition(" ")
    if parameters.get("u"):
        authorization = _basic(f"{parameters['u']}:{parameters.get('p', '')}")
    elif scheme.lower() in ("token", "bearer"):
        if ":" not in credentials:
            raise HttpError(401, Status.NOT_LOGIN, "the token must have the form USER:PASSWORD")
        authorization = _basic(credentials)
    try:
        return await site.session(request, authorization)
    except HttpError as error:
        raise HttpError(401 if error.http_status == 400 else error.http_status, error.code, error.message) from None


def _basic(credentials: str) -> str:
    return "Basic " + base64.b64encode(credentials.encode(errors="surrogateescape")).decode()


def _bucket(parameters: Mapping[str, str], name: str) -> str:
    """Return the `database/policy` of a write. The policy may be empty."""
    database, _, policy = parameters.get(name, "").partition("/")
    if not database:
        raise _invalid(f"database is required: add the parameter {name}")
    return f"{database}/{parameters.get('rp') or policy}"


async def _write(path: str, site: Site, request: web.Request) -> web.Response:
    parameters = _parameters(request)
    session = await _session(site, request, parameters)
    bucket = _bucket(parameters, "db" if path == "/write" else "bucket")
    unit_ns = _UNITS_NS.get(parameters.get("precision", ""))
    if unit_ns is None:
        raise _invalid("invalid precision: use ns, us, ms, s, m or h")

    async def store(body: bytes) -> None:
        await site.change(path, session, lambda node: node.handler.insert_lines(session, bucket, body, unit_ns))

    await site.admit_write(request, store, _LINES)
    return web.Response(status=204)


async def _write_v3(site: Site, request: web.Request) -> web.Response:
    parameters = _parameters(request)
    session = await _session(site, request, parameters)
    bucket, unit_ns = _bucket(parameters, "db"), _V3_UNITS_NS.get(parameters.get("precision", ""))
    if unit_ns is None:
        raise _invalid("invalid precision: use auto, second, millisecond, microsecond or nanosecond")
    accept_partial = parameters.get("accept_partial", "true").lower()
    if accept_partial not in ("true", "false"):
        raise _invalid("invalid accept_partial: use true or false")
    is_writing = False

    async def write(body: bytes, clients: CallService) -> None:
        nonlocal is_writing
        if accept_partial == "false":
            await clients.handler.check_lines(session, bucket, body, unit_ns)
        is_writing = True
        await clients.handler.insert_lines(session, bucket, body, unit_ns)

    async def store(body: bytes) -> None:
        await site.change(_V3_WRITE, session, partial(write, body))

    try:
        await site.admit_write(request, store, _LINES)
    except RejectedLines as error:
        site.count_rejection("Line protocol", request, error)
        # Telegraf repeats a batch after 403, which is wrong if a part of it is stored.
        status = 400 if isinstance(error, PartialWrite) else _status(error, is_v2=False)
        lines = [{"line_number": number, "error_message": message} for number, message in error.lines]
        summary, details = (_V3_PARTIAL, lines) if is_writing else (_V3_REFUSED, lines[0])
        return web.json_response({"error": summary, "data": details}, status=status)
    return web.Response(status=204)


async def _query(site: Site, request: web.Request) -> web.Response:
    parameters = dict(request.query)
    session = await _session(site, request, parameters)

    async def execute(body: bytes) -> web.Response:
        if "q" not in parameters and len(body) <= QUERY_BYTES_MAX:
            parameters.update(parse_qsl(body.decode(errors="replace")))
        text, database = parameters.get("q", ""), parameters.get("db", "")
        results = await site.change(
            "/query", session, lambda node: node.handler.execute_influxql(session, text, database)
        )
        return web.json_response({"results": results})

    return await site.admit_write(request, execute)


async def _flux(_: Site, __: web.Request) -> web.Response:
    raise _invalid(_USE_SQL)


async def _unknown(_: Site, request: web.Request) -> web.Response:
    if request.path in _WRITE_PATHS:
        raise HttpError(405, Status.ILLEGAL_PARAMETER, f"{request.path} requires POST")
    if request.path in ("/api/v2/orgs", "/api/v2/buckets"):
        raise HttpError(404, Status.ILLEGAL_PARAMETER, _USE_VERSION_1)
    raise HttpError(
        404,
        Status.ILLEGAL_PARAMETER,
        "this port serves only /write, /api/v2/write, /api/v3/write_lp, /query, /ping and /health",
    )


async def _ping(site: Site, request: web.Request) -> web.Response:
    site.clients()
    if request.query.get("verbose", "false") in ("", "0", "false"):
        return web.Response(status=204)
    return web.json_response({"version": API_VERSION})


async def _health(site: Site, _: web.Request) -> web.Response:
    code, status, message = 200, "pass", f"ready for writes (iotdb-cluster {iotdb_cluster.__version__})"
    try:
        site.clients()
    except HttpError as error:
        code, status, message = error.http_status, "fail", error.message
    body = {"name": "influxdb", "message": message, "status": status, "checks": [], "version": API_VERSION}
    return web.json_response(body, status=code)
