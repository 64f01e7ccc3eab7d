"""The routes of the console: its static files, and the calls that it needs in addition to the REST API."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Protocol

import msgspec
from aiohttp import web

from iotdb_cluster.common import nodetool
from iotdb_cluster.common.findings import LocatedFinding
from iotdb_cluster.common.histogram import BOUNDS_MS
from iotdb_cluster.coordinator.table_queries.function_names import table_function_names
from iotdb_cluster.operations.findings import CHECKUP_REQUESTS, findings_of, group_findings, placement_findings
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.server.http.chart_routes import CHART_CALLS
from iotdb_cluster.server.http.console.pages import HEADERS, INDEX_PAGE, StaticFile, pages
from iotdb_cluster.server.http.rest.bodies import JsonBody, RestVersion
from iotdb_cluster.server.http.rest.calls import CallService, RestCall, read_statement, success, update
from iotdb_cluster.server.http.rest.queries import QueryCall, read_query
from iotdb_cluster.server.http.rest.responses import JsonColumnEncoder, Outline
from iotdb_cluster.sql.lexer import KEYWORDS as LATER_KEYWORDS
from iotdb_cluster.sql.v012.lexer import KEYWORDS

CONSOLE = "/console/"
OVERVIEW_REQUESTS: tuple[nodetool.Request[Any], ...] = (
    nodetool.GetLoad(),
    nodetool.GetBusiestDevices(),
    nodetool.GetStatus(),
    nodetool.GetGroups(),
    nodetool.GetHostedGroups(all=True),
    nodetool.GetMigration(),
    nodetool.GetPlacement(),
    nodetool.GetSnapshotTransfers(),
)
type Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


class _FirstRows(JsonColumnEncoder):
    """A column-oriented JSON response with the extra field `more`, which is true if rows were omitted."""

    def outline(self, truncated: bool) -> Outline:
        more = b',"more":%b}' % msgspec.json.encode(truncated)
        return [*super().outline(truncated)[:-1], self._warnings_member() + more]


# POST routes, relative to the console's path. Queries return the first rows instead of failing at the row limit.
CONSOLE_CALLS: dict[str, RestCall | QueryCall] = {
    "query": QueryCall(partial(read_query, RestVersion.V2, truncates=True), _FirstRows),
    "table-query": QueryCall(partial(read_query, RestVersion.V2, tables=True, truncates=True), _FirstRows),
    "update": RestCall(lambda data: read_statement(RestVersion.V2, data), update, success),  # it names the undo
}


class OverviewSource(Protocol):
    """A node that provides the console's cluster reports."""

    async def overview(self, session: Session, requests: Sequence[nodetool.Request[Any]]) -> list[nodetool.Response]:
        """Return the response to each request. Runs on the node's loop, and fails with 602 if not permitted."""
        ...

    def may_maintain(self, session: Session) -> bool: ...


def add_console(
    router: web.UrlDispatcher, node: OverviewSource, make_handler: Callable[[str, RestCall | QueryCall], Handler]
) -> None:
    """Add the console's routes. `make_handler(path, call)` must return a handler that requires a login."""
    static_files = pages()
    static_files["words.json"] = StaticFile.of("words.json", json.dumps(sorted(KEYWORDS | LATER_KEYWORDS)).encode())
    for name, page in static_files.items():
        router.add_get(CONSOLE + name, _static_handler(page))
    router.add_get(CONSOLE, _static_handler(static_files[INDEX_PAGE]))
    router.add_get("/", _redirect_to_console)

    async def overview(_: CallService, session: Session, __: None) -> dict[str, Any]:
        responses = await node.overview(session, OVERVIEW_REQUESTS)
        problems: list[LocatedFinding] = []
        for response in responses:
            if isinstance(response, nodetool.Groups):
                problems += group_findings(response)
            elif isinstance(response, nodetool.Placement):
                problems += [finding.at("") for finding in placement_findings(response)]
        reports = {request.command(): response for request, response in zip(OVERVIEW_REQUESTS, responses, strict=True)}
        return {**reports, "findings": problems, "bounds_ms": BOUNDS_MS}

    async def checkup(_: CallService, session: Session, __: None) -> dict[str, Any]:
        """Return the findings that `iotdb doctor` would print."""
        return {"findings": findings_of(await node.overview(session, CHECKUP_REQUESTS))}

    async def account(_: CallService, session: Session, __: None) -> dict[str, Any]:
        return {"may_maintain": node.may_maintain(session), "is_administrator": session.account.is_administrator}

    async def clients(_: CallService, session: Session, request: nodetool.GetClients) -> nodetool.Response:
        (response,) = await node.overview(session, (request,))
        return response

    reports: dict[str, Callable[[CallService, Session, None], Awaitable[object]]] = {
        "overview": overview,
        "checkup": checkup,
        "account": account,
        "table-functions": _table_functions,
    }
    calls = {name: RestCall(lambda _: None, run, msgspec.json.encode, is_query=True) for name, run in reports.items()}
    calls["clients"] = RestCall(_read_client_search, clients, msgspec.json.encode, is_query=True)
    for name, call in (calls | CONSOLE_CALLS | CHART_CALLS).items():
        router.add_post(CONSOLE + name, make_handler(CONSOLE + name, call))


def _read_client_search(data: bytes) -> nodetool.GetClients:
    return nodetool.GetClients(JsonBody(data, RestVersion.V2).required("containing", str))


async def _table_functions(_: CallService, __: Session, ___: None) -> list[str]:
    return await asyncio.to_thread(table_function_names)


def _static_handler(page: StaticFile) -> Handler:
    async def respond(request: web.Request) -> web.StreamResponse:
        headers = {**HEADERS, "Content-Type": page.content_type, "ETag": page.etag}
        if request.headers.get("If-None-Match") == page.etag:
            return web.Response(status=304, headers=headers)
        if "gzip" not in request.headers.get("Accept-Encoding", ""):
            return web.Response(body=page.body, headers=headers)
        return web.Response(body=page.zipped, headers={**headers, "Content-Encoding": "gzip"})

    return respond


async def _redirect_to_console(_: web.Request) -> web.StreamResponse:
    """Redirect to the console by a relative path, which also works behind a proxy that adds a path prefix."""
    return web.Response(status=302, headers={"Location": CONSOLE.removeprefix("/")})
