"""The routes of the console: its static files, and the calls that it needs in addition to the REST API."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import asdict
from typing import Any, Protocol, TypeAlias

import msgspec
from aiohttp import web

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.histogram import BOUNDS_MS
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.server.findings import findings, group_findings, placement_findings
from iotdb_cluster.server.http.console import CONSOLE_CALLS, FRONT, HEADERS, Page, pages
from iotdb_cluster.server.http.rest import Call, Clients, QueryCall
from iotdb_cluster.sql.lexer import KEYWORDS as LATER_KEYWORDS
from iotdb_cluster.sql.v012.lexer import KEYWORDS

CONSOLE = "/console/"
LOOKED_AT = ("load", "hottest", "status", "groups", "host", "migration", "placement", "snapshots")
Handler: TypeAlias = Callable[[web.Request], Awaitable[web.StreamResponse]]


class Watched(Protocol):
    """A node that provides the console's cluster reports."""

    async def overview(self, session: Session, commands: Sequence[str]) -> dict[str, Any]:
        """Return the result of each nodetool command. Runs on the node's loop, and fails with 602 if not permitted."""
        ...


def add_console(
    router: web.UrlDispatcher, node: Watched, answering: Callable[[str, Call | QueryCall], Handler]
) -> None:
    """Add the console's routes. `make_handler(path, call)` must return a handler that requires a login."""
    found = pages()
    found["words.json"] = Page.of("words.json", json.dumps(sorted(KEYWORDS | LATER_KEYWORDS)).encode())
    for name, page in found.items():
        router.add_get(CONSOLE + name, _sending(page))
    router.add_get(CONSOLE, _sending(found[FRONT]))
    router.add_get("/", _lead_to_console)

    async def overview(_: Clients, session: Session, __: None) -> dict[str, Any]:
        told = await node.overview(session, LOOKED_AT)
        wrong = [*group_findings(told["groups"].get("groups", ())), *placement_findings(told["placement"])]
        return {**told, "findings": [asdict(one) for one in wrong], "bounds_ms": BOUNDS_MS}

    async def checkup(_: Clients, session: Session, __: None) -> dict[str, Any]:
        """Return the findings that `iotdb doctor` would print."""
        told = await node.overview(session, ("checkup", "groups"))
        for part in told.values():
            if "error" in part or part.get("forming"):
                raise CallerError(Status.PARTITION_NOT_READY, part.get("error", "the cluster is still bootstrapping"))
        return {"findings": [asdict(one) for one in findings(told["checkup"], told["groups"])]}

    for name, run in (("overview", overview), ("checkup", checkup)):
        report = Call(lambda _: None, run, msgspec.json.encode, is_query=True)
        router.add_post(CONSOLE + name, answering(CONSOLE + name, report))
    for name, call in CONSOLE_CALLS.items():
        router.add_post(CONSOLE + name, answering(CONSOLE + name, call))


def _sending(page: Page) -> Handler:
    async def answer(request: web.Request) -> web.StreamResponse:
        headers = {**HEADERS, "Content-Type": page.kind, "ETag": page.tag}
        if request.headers.get("If-None-Match") == page.tag:
            return web.Response(status=304, headers=headers)
        if "gzip" not in request.headers.get("Accept-Encoding", ""):
            return web.Response(body=page.body, headers=headers)
        return web.Response(body=page.zipped, headers={**headers, "Content-Encoding": "gzip"})

    return answer


async def _lead_to_console(_: web.Request) -> web.StreamResponse:
    """Redirect to the console by a relative path, which also works behind a proxy that adds a path prefix."""
    return web.Response(status=302, headers={"Location": CONSOLE.removeprefix("/")})
