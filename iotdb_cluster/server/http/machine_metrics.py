"""`/metrics` on a shared web port: the metrics of all processes of the machine, each with a `process` label.

Consecutive scrapes reach different processes, so serving one process's own counters would corrupt every rate.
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
from iotdb_cluster.server.http.resolver import NameResolver

FETCH_S_MAX = WEB_METRICS_MS_MAX / 1000 + 1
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
class MachineMetrics:
    """Serves the merged metrics of a machine on the shared web `port`, fetching them from each process's address."""

    port: int
    addresses: Mapping[int, tuple[str, int]]
    is_removed: Callable[[int], bool]

    async def respond(self, request: web.Request) -> web.Response:
        timeout, headers = aiohttp.ClientTimeout(total=FETCH_S_MAX), {"Accept-Encoding": "identity"}
        connector = aiohttp.TCPConnector(resolver=NameResolver(OWN_NAME_AGE_S_MAX))
        async with aiohttp.ClientSession(connector=connector, timeout=timeout, headers=headers) as session:
            pages = await asyncio.gather(*(self._fetch(session, number, request) for number in self.addresses))
        text = await asyncio.to_thread(merge_pages, dict(zip(self.addresses, pages, strict=True)))
        response = web.Response(body=text.encode(), headers={"Content-Type": _CONTENT_TYPE})
        response.enable_compression()
        return response

    async def _fetch(self, session: aiohttp.ClientSession, number: int, request: web.Request) -> str:
        if self.is_removed(number):
            return ""
        host, port = self.addresses[number]
        url = f"http://{format_host_ports(host or '127.0.0.1', port)}/metrics"
        try:
            async with session.get(url, params=request.query, raise_for_status=True) as response:
                return await response.text("utf-8")
        except (aiohttp.ClientError, TimeoutError):
            return DOWN_PAGE
