"""Decides when an HTTP request runs. Each kind has its own pool, which a request enters only with its whole body."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from enum import StrEnum
from functools import partial

from aiohttp import web

from iotdb_cluster.cluster.config import Settings
from iotdb_cluster.common.errors import Status
from iotdb_cluster.common.limits import WEB_BODY_BYTES_MAX, WEB_LARGE_BODIES_MAX, WEB_SMALL_BODY_BYTES
from iotdb_cluster.rpc.port_limits import RESERVED_CONNECTIONS, LimitLog
from iotdb_cluster.runtime.fair_pool import FairPool
from iotdb_cluster.server.http.connections import HttpConnections
from iotdb_cluster.server.http.request_bodies import content_encoding, decompress, too_large
from iotdb_cluster.server.http.rest import Refused
from iotdb_cluster.server.http.transfers import TransferBudget

ADMINISTRATION_REQUESTS_MAX = 4  # of one client at a time
CLASSIFIED_BYTES = 4_096  # of a body, in which its statement is looked for
_SQL = rb'"sql"\s*+:\s*+"(?> |\\[nrt])*+'
_ADMINISTRATION = re.compile(
    _SQL + rb"(?:kill|revoke|show +(?:queries|query|cluster)|(?:alter|drop) +user|load +configuration|set +system)\b",
    re.IGNORECASE,
)
_INSERT = re.compile(_SQL + rb"insert\b(?!.*select\b)", re.IGNORECASE)


class Workload(StrEnum):
    WRITE = "writes"
    QUERY = "queries"
    STATEMENT = "statements"
    ADMINISTRATION = "administrative requests"


def workload_of_route(path: str, is_query: bool) -> Workload:
    if path.endswith(("/overview", "/checkup")):
        return Workload.ADMINISTRATION
    if is_query:
        return Workload.QUERY
    return Workload.STATEMENT if path.endswith("/nonQuery") else Workload.WRITE


def _classify(route: Workload, body: bytes) -> Workload:
    """Refine a route's workload by the first words of its statement. This affects only where the request waits."""
    if route is not Workload.WRITE and _ADMINISTRATION.search(body, 0, CLASSIFIED_BYTES):
        return Workload.ADMINISTRATION
    if route is Workload.STATEMENT and _INSERT.search(body, 0, CLASSIFIED_BYTES):
        return Workload.WRITE
    return route


class Admission:
    """The request pools of one port."""

    def __init__(self, settings: Settings, connections: HttpConnections, log: LimitLog) -> None:
        self._connections = connections
        self._log = log
        self._pending_max = settings.web_connections_max
        self._pending = Counter[Workload]()  # requests that run or wait
        self._pending_by_client = Counter[tuple[Workload, str]]()
        self._write_bodies = TransferBudget(settings.client_buffer_bytes, log)
        self._other_bodies = TransferBudget(settings.client_buffer_bytes // 4, log)
        self._pools: dict[Workload, FairPool] = {}
        for workload in Workload:
            share = ADMINISTRATION_REQUESTS_MAX if workload is Workload.ADMINISTRATION else settings.web_requests_max
            on_wait = partial(log.reached, "web_max_requests", f"{workload} wait")
            self._pools[workload] = FairPool(share + max(share // 4, 1), share, on_wait)
        on_wait = partial(log.reached, "the limit of large bodies", "they wait")
        self._large_writes = FairPool(WEB_LARGE_BODIES_MAX, WEB_LARGE_BODIES_MAX - 1, on_wait)
        self._large_others = FairPool(2, 1, on_wait)

    @asynccontextmanager
    async def admit(self, request: web.Request, route: Workload) -> AsyncIterator[bytes]:
        """Yield the decompressed body when the request may run. Raises Refused."""
        connection, encoding = self._connections.of(request), content_encoding(request)
        client, budget = connection.client, self._write_bodies if route is Workload.WRITE else self._other_bodies
        with budget.transfer(client) as transfer:
            data = await budget.receive(request, transfer)
            workload = _classify(route, data)
            with self._queued(workload, client), self._connections.protected(connection):
                if len(data) <= WEB_SMALL_BODY_BYTES:
                    async with self._pools[workload].permit(client):
                        body = await decompress(data, encoding, WEB_SMALL_BODY_BYTES)
                        if len(body) <= WEB_SMALL_BODY_BYTES:
                            yield body
                            return
                    del body
                async with (self._large_writes if workload is Workload.WRITE else self._large_others).permit(client):
                    body = await decompress(data, encoding, WEB_BODY_BYTES_MAX)
                    if len(body) > WEB_BODY_BYTES_MAX:
                        raise too_large()
                    yield body

    @contextmanager
    def _queued(self, workload: Workload, client: str) -> Iterator[None]:
        """Count a request. Its connection cannot be evicted, so such requests must never fill the port."""
        total, key = self._pending.total(), (workload, client)
        if key not in self._pending_by_client:
            is_full = total >= self._pending_max + RESERVED_CONNECTIONS // 2
        elif workload is Workload.WRITE:
            is_full = total >= self._pending_max
        else:
            is_full = total >= self._pending_max or 2 * (total - self._pending[Workload.WRITE]) >= self._pending_max
        if is_full:
            self._log.reached("web_max_connections", f"refusing {workload}", client)
            text = "too many requests are waiting (web_max_connections): try again later"
            raise Refused(503, Status.WRITE_PROCESS_REJECT, text)
        self._pending[workload] += 1
        self._pending_by_client[key] += 1
        try:
            yield
        finally:
            self._pending[workload] -= 1
            self._pending_by_client[key] -= 1
            if not self._pending_by_client[key]:
                del self._pending_by_client[key]
