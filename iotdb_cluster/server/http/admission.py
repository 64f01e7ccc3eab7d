"""Decides when an HTTP request runs. Each kind has its own pool, which a request enters only with its whole body."""

from __future__ import annotations

import math
import re
from collections.abc import Awaitable, Callable, Hashable
from functools import partial

from aiohttp import web

from iotdb_cluster.cluster.config import Settings
from iotdb_cluster.common.budget_accounts import BudgetAccount
from iotdb_cluster.common.errors import Status
from iotdb_cluster.common.limits import KIB, WEB_BODY_BYTES_MAX, WEB_LARGE_BODIES_MAX, WEB_SMALL_BODY_BYTES
from iotdb_cluster.rpc.port_limits import PROGRESS_BYTES, RESERVED_CONNECTIONS, SMALL_REQUEST_BYTES, LimitLog
from iotdb_cluster.server.http.connections import HttpConnection, HttpConnections
from iotdb_cluster.server.http.permits import HttpWorkload, Permit, RequestPool
from iotdb_cluster.server.http.rest.bodies import HttpError
from iotdb_cluster.server.http.transfers import (
    DEFAULT_UPLOAD,
    TransferBudget,
    UploadRules,
    content_encoding,
    decompress,
    take_small_body,
    too_large,
)

SMALL_WRITES_PER_REQUEST = 32  # a client may run this many for each of web_max_requests, so that they share batches
# A write takes a permit for each of these. More bytes at a time would add no throughput, but make each write slow, so
# that it is still running when its client times out.
WRITE_BYTES_PER_PERMIT = 96 * KIB
ASSUMED_COMPRESSION = 8
CONNECTIONS_PER_PENDING_REQUEST = 10  # small writes do not count
PENDING_REQUESTS_MIN = 1_000
ADMINISTRATION_REQUESTS_MAX = 4  # concurrent requests per client
CLASSIFIED_BYTES = 4_096  # how much of a body is searched for its statement
_SQL = rb'"sql"\s*+:\s*+"(?> |\\[nrt])*+'
_ADMINISTRATION = re.compile(
    _SQL + rb"(?:kill|revoke|show +(?:queries|query|cluster)|(?:alter|drop) +user|load +configuration|set +system)\b",
    re.IGNORECASE,
)
_INSERT = re.compile(_SQL + rb"insert\b(?!.*select\b)", re.IGNORECASE)


def workload_of_route(path: str, is_query: bool) -> HttpWorkload:
    if path.endswith(("/overview", "/checkup", "/clients", "/account")):
        return HttpWorkload.ADMINISTRATION
    if is_query:
        return HttpWorkload.QUERY
    return HttpWorkload.WRITE if path.endswith(("/insertTablet", "/insertRecords")) else HttpWorkload.STATEMENT


def _classify(route: HttpWorkload, body: bytes) -> HttpWorkload:
    """Refine a route's workload by the first words of its statement. This affects only where the request waits."""
    if _ADMINISTRATION.search(body, 0, CLASSIFIED_BYTES):
        return HttpWorkload.ADMINISTRATION
    if route is HttpWorkload.STATEMENT and _INSERT.search(body, 0, CLASSIFIED_BYTES):
        return HttpWorkload.WRITE
    return route


def _pool(share: int, on_wait: Callable[[Hashable], None]) -> RequestPool:
    return RequestPool(share + max(share // 4, 1), share, on_wait)


def _write_permits(data: bytes, encoding: str) -> int:
    size = len(data) * (1 if encoding in ("", "identity") else ASSUMED_COMPRESSION)
    return math.ceil(min(size, WEB_SMALL_BODY_BYTES) / WRITE_BYTES_PER_PERMIT)


class HttpAdmission:
    """The request pools of one port. Its accounts in `memory` are named after `port`."""

    def __init__(
        self, settings: Settings, memory: BudgetAccount, port: str, connections: HttpConnections, log: LimitLog
    ) -> None:
        self._settings = settings
        self._connections = connections
        self._log = log
        self._pending_max = max(settings.web_connections_max // CONNECTIONS_PER_PENDING_REQUEST, PENDING_REQUESTS_MIN)
        self._pending = dict.fromkeys(HttpWorkload, 0)  # requests that run or wait
        self._pending_by_client: dict[tuple[HttpWorkload, str], int] = {}
        self._write_bodies = TransferBudget(memory.add_port(f"{port}_writes", settings.client_buffer_bytes), log)
        self._other_bodies = TransferBudget(memory.add_port(f"{port}_requests", settings.client_buffer_bytes // 4), log)
        self._pools: dict[HttpWorkload, RequestPool] = {}
        shares = {
            HttpWorkload.ADMINISTRATION: ADMINISTRATION_REQUESTS_MAX,
            HttpWorkload.SMALL_WRITE: settings.web_requests_max * SMALL_WRITES_PER_REQUEST,
        }
        for workload in HttpWorkload:
            share = shares.get(workload, settings.web_requests_max)
            on_wait = partial(log.reached, "web_max_requests", f"{workload} wait")
            self._pools[workload] = _pool(share, on_wait)
        self._trials = _pool(settings.web_requests_max, lambda _: None)  # no query waits for one of these
        on_wait = partial(log.reached, "the limit of large bodies", "they wait")
        self._large_writes = RequestPool(WEB_LARGE_BODIES_MAX, WEB_LARGE_BODIES_MAX - 1, on_wait)
        self._large_others = RequestPool(2, 1, on_wait)

    async def write[T](
        self, request: web.Request, store: Callable[[bytes], Awaitable[T]], rules: UploadRules = DEFAULT_UPLOAD
    ) -> T:
        """Call `store` with the decompressed body when the write may run. Raises HttpError."""
        connection, encoding = self._connections.of(request), content_encoding(request)
        if not encoding and (body := take_small_body(request)) is not None:
            return await self._small_write(connection, body, store, rules)
        permit = Permit(connection)
        with self._write_bodies.transfer(connection.client) as transfer:
            data = await self._write_bodies.receive(request, transfer, rules)
            body = await decompress(data, encoding, SMALL_REQUEST_BYTES) if len(data) <= SMALL_REQUEST_BYTES else data
            if len(body) <= SMALL_REQUEST_BYTES:
                return await self._small_write(connection, body, store, rules)
            try:
                return await store(await self._start(permit, HttpWorkload.WRITE, data, encoding, rules))
            finally:
                self.leave(permit)

    async def _small_write[T](
        self, connection: HttpConnection, body: bytes, store: Callable[[bytes], Awaitable[T]], rules: UploadRules
    ) -> T:
        """Run a small write. Unless it must wait, it needs no `Permit`, which would add to its cost."""
        client, workload = connection.client, HttpWorkload.SMALL_WRITE
        pool = self._pools[workload]
        if not pool.try_acquire(client):
            permit = Permit(connection)
            try:
                return await store(await self._start(permit, workload, body, "", rules))
            finally:
                self.leave(permit)
        try:
            self._enqueue(workload, connection)
            try:
                return await store(body)
            finally:
                self._dequeue(workload, connection)
        finally:
            pool.release(client)

    async def admit(self, request: web.Request, route: HttpWorkload, permit: Permit, *, may_try: bool = False) -> bytes:
        """Return the decompressed body when a query or statement may run. Raises HttpError. Always `leave` afterwards.

        If it `may_try`, a query that would have to wait starts as a trial; see `Session.is_trial`.
        """
        encoding = content_encoding(request)
        data = await self._other_bodies.receive(request, permit.body)
        may_try &= len(data) <= PROGRESS_BYTES
        return await self._start(permit, _classify(route, data), data, encoding, may_try=may_try)

    def leave(self, permit: Permit) -> None:
        """Release what a request holds, whether or not it has started. This may be repeated."""
        permit.end()
        if permit.workload is not None:
            self._dequeue(permit.workload, permit.connection)
            permit.workload = None
        self._other_bodies.release(permit.body)

    async def _start(
        self,
        permit: Permit,
        workload: HttpWorkload,
        data: bytes,
        encoding: str,
        rules: UploadRules = DEFAULT_UPLOAD,
        *,
        may_try: bool = False,
    ) -> bytes:
        """Wait for a permit from the pool that suits the body's size, and return the decompressed body."""
        self._enqueue(workload, permit.connection)
        permit.workload = workload
        if len(data) <= WEB_SMALL_BODY_BYTES:
            pool = self._pools[workload]
            self._refuse_if_hopeless(pool, permit.client, rules)
            if workload is HttpWorkload.WRITE:
                await self._start_write(permit, _write_permits(data, encoding))
            elif workload is HttpWorkload.QUERY and may_try:
                await permit.start_or_try(pool, self._trials)
            else:
                await permit.start(pool)
            body = await decompress(data, encoding, WEB_SMALL_BODY_BYTES)
            if len(body) <= WEB_SMALL_BODY_BYTES:
                return body
            del body
            permit.end()

        pool = self._large_writes if workload is HttpWorkload.WRITE else self._large_others
        self._refuse_if_hopeless(pool, permit.client, rules)
        await permit.start(pool)
        body = await decompress(data, encoding, WEB_BODY_BYTES_MAX)
        if len(body) > WEB_BODY_BYTES_MAX:
            raise too_large()
        return body

    def _start_write(self, permit: Permit, permits: int) -> Awaitable[None]:
        """Wait for a write's permits. A client need not await the responses to its first `web_max_requests` writes."""
        pool = self._pools[HttpWorkload.WRITE]
        if self._pending_by_client[HttpWorkload.WRITE, permit.client] <= self._settings.web_requests_max:
            return permit.start_even_if_unawaited(pool, permits)
        return permit.start(pool, permits)

    def _refuse_if_hopeless(self, pool: RequestPool, client: str, rules: UploadRules) -> None:
        """Refuse a write that its sender will repeat, if it would wait longer than a write may take."""
        if rules.may_be_refused and (wait_ms := pool.expected_wait_ms(client)) > self._settings.write_timeout_ms:
            self._log.reached("write_operation_timeout_ms", "refusing writes that would wait longer", client)
            text = f"the write would have to wait about {wait_ms / 1000:.0f} s for earlier ones: send it again later"
            raise HttpError(503, Status.WRITE_PROCESS_REJECT, text)

    def _is_full(self, workload: HttpWorkload, is_first_of_client: bool) -> bool:
        total, limit = sum(self._pending.values()), self._connections.limit
        reserve = RESERVED_CONNECTIONS // 2 if is_first_of_client else 0
        if total >= limit + reserve:
            return True
        if workload is HttpWorkload.SMALL_WRITE:
            return False
        total, limit = total - self._pending[HttpWorkload.SMALL_WRITE], min(limit, self._pending_max)
        if is_first_of_client or workload is HttpWorkload.WRITE:
            # Thousands of collectors could use up the reserve, so half of it is closed to writes.
            return total >= limit + (reserve // 2 if workload is HttpWorkload.WRITE else reserve)
        return total >= limit or 2 * (total - self._pending[HttpWorkload.WRITE]) >= limit

    def _enqueue(self, workload: HttpWorkload, connection: HttpConnection) -> None:
        """Count a pending request, or refuse it. Its connection cannot be evicted, so these must not fill the port."""
        key = workload, connection.client
        count = self._pending_by_client.get(key, 0)
        if self._is_full(workload, not count):
            self._log.reached(self._connections.limit_name, f"refusing {workload}", connection.client)
            text = "too many requests are waiting (web_max_connections): try again later"
            raise HttpError(503, Status.WRITE_PROCESS_REJECT, text)
        self._pending[workload] += 1
        self._pending_by_client[key] = count + 1
        self._connections.protect(connection)

    def _dequeue(self, workload: HttpWorkload, connection: HttpConnection) -> None:
        key = workload, connection.client
        self._pending[workload] -= 1
        if count := self._pending_by_client.pop(key) - 1:
            self._pending_by_client[key] = count
        self._connections.release(connection)
