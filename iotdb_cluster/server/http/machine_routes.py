"""The routes of a shared web port that describe all processes of the machine: `/metrics` and `/caught-up`.

Consecutive requests reach different processes. One process's own counters would corrupt every rate, and its own probe
would let a rolling restart continue too early.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass

import aiohttp
from aiohttp import web

from iotdb_cluster.common.addresses import format_host_ports
from iotdb_cluster.common.limits import WEB_METRICS_MS_MAX
from iotdb_cluster.runtime.names import OWN_NAME_AGE_S_MAX
from iotdb_cluster.server.http.readiness import RESPONSE_MS_MAX, probe_response
from iotdb_cluster.server.http.resolver import NameResolver

FETCH_S_MAX = max(WEB_METRICS_MS_MAX, RESPONSE_MS_MAX) / 1000 + 1
DOWN_PAGE = "# HELP iotdb_up 1 while the node serves clients, else 0\n# TYPE iotdb_up gauge\niotdb_up 0.0\n"
_CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
_METRIC_NAME = re.compile(r"[^{ ]*")


def merge_pages(pages: Mapping[int, str]) -> str:
    """Merge pages in the Prometheus text format, by process number.

    This edits lines, because parsing and rendering tens of pages would hold the GIL for most of a second.
    """
    headers: dict[str, dict[str, str]] = {}
    samples: dict[str, list[str]] = {}
    for number, page in pages.items():
        family = ""
        for line in filter(None, page.split("\n")):
            if line.startswith("# "):
                _, kind, family, *_ = line.split(" ", 3)
                headers.setdefault(family, {}).setdefault(kind, line)
                continue
            rest = _METRIC_NAME.sub("", line, 1)
            labels = f",{rest[1:]}" if rest.startswith("{") else f"}}{rest}"
            samples.setdefault(family, []).append(f'{line.removesuffix(rest)}{{process="{number}"{labels}')
    return "".join(
        f"{line}\n"
        for name, header_lines in headers.items()
        for line in (*header_lines.values(), *samples.get(name, ()))
    )


@dataclass(frozen=True, slots=True)
class MachineRoutes:
    """Serves requests to the shared web `port` by repeating them at each process's own address."""

    port: int
    addresses: Mapping[int, tuple[str, int]]
    is_removed: Callable[[int], bool]

    def serves(self, request: web.Request) -> bool:
        """Return whether a request arrived on the shared port."""
        return bool(request.get_extra_info("sockname", ("", 0))[1] == self.port)

    async def serve_metrics(self, request: web.Request) -> web.Response:
        pages = await self._fetch_all(request)
        text = await asyncio.to_thread(
            merge_pages, {number: DOWN_PAGE if page is None else page for number, page in pages.items()}
        )
        response = web.Response(body=text.encode(), headers={"Content-Type": _CONTENT_TYPE})
        response.enable_compression()
        return response

    async def serve_catch_up(self, request: web.Request) -> web.Response:
        pages = await self._fetch_all(request)
        behind = ", ".join(str(number) for number, page in pages.items() if page is None)
        return probe_response(behind and f"these processes have not caught up, or are not ready: {behind}")

    async def _fetch_all(self, request: web.Request) -> dict[int, str | None]:
        """Return each member's response to a request by process number, or None if it fails."""
        numbers = [number for number in self.addresses if not self.is_removed(number)]
        timeout = aiohttp.ClientTimeout(total=FETCH_S_MAX)
        headers = {"Accept-Encoding": "identity"}
        connector = aiohttp.TCPConnector(resolver=NameResolver(OWN_NAME_AGE_S_MAX))
        async with aiohttp.ClientSession(connector=connector, timeout=timeout, headers=headers) as session:
            pages = await asyncio.gather(*(self._fetch(session, number, request) for number in numbers))
        return dict(zip(numbers, pages, strict=True))

    async def _fetch(self, session: aiohttp.ClientSession, number: int, request: web.Request) -> str | None:
        host, port = self.addresses[number]
        url = f"http://{format_host_ports(host or '127.0.0.1', port)}{request.path}"
        try:
            async with session.get(url, params=request.query, raise_for_status=True) as response:
                return await response.text("utf-8")
        except aiohttp.ClientError, TimeoutError:
            return None
