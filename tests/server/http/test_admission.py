"""The order in which HTTP requests start when there are too many, in virtual time and without sockets."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine
from functools import wraps
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from iotdb_cluster.common.budget_accounts import unlimited_account
from iotdb_cluster.common.limits import KIB
from iotdb_cluster.rpc.port_limits import LimitLog
from iotdb_cluster.server.http.admission import HttpAdmission
from iotdb_cluster.server.http.connections import HttpConnection, HttpConnections
from iotdb_cluster.server.http.permits import HttpWorkload, Permit
from iotdb_cluster.server.http.rest.bodies import HttpError
from iotdb_cluster.server.http.transfers import DEFAULT_UPLOAD, UploadRules
from tests.simulator.nodes import node_settings
from tests.support.stub_nodes import simulate

BATCH = bytes(350 * KIB)
WRITE_S = 0.2  # of the node's only core


class Socket:
    """The parts of a transport and of aiohttp's protocol that a connection uses."""

    def __init__(self, host: str) -> None:
        self.get_extra_info = lambda _: (host, 1)
        self.connection_made = self.connection_lost = lambda _: None


class Body:
    """A request body that has arrived completely."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self.total_bytes = len(data)
        self.is_eof = lambda: True
        self.exception = lambda: None
        self.at_eof = lambda: not self._data

    def read_nowait(self) -> bytes:
        data, self._data = self._data, b""
        return data

    async def readany(self) -> bytes:
        return self.read_nowait()


class Port:
    """A port in front of a node that stores one write at a time, and completes each that it has been given."""

    def __init__(self, **settings: Any) -> None:
        log = LimitLog("web")
        self.connections = HttpConnections(10_000, Mock(allowance=lambda _: 10_000), log)
        configured = node_settings("node1", **settings)
        self.admission = HttpAdmission(configured, unlimited_account(), "web", self.connections, log)
        self.stored = 0
        self._core = asyncio.Lock()

    def request(self, body: bytes, host: str = "10.0.0.1") -> Any:
        socket: Any = Socket(host)
        HttpConnection(self.connections, socket).connection_made(socket)
        return SimpleNamespace(transport=socket, headers={}, content=Body(body), content_length=len(body))

    async def _store(self, _: bytes) -> None:
        async def run() -> None:
            async with self._core:
                await asyncio.sleep(WRITE_S)
            self.stored += 1

        task = asyncio.create_task(run())
        try:
            await asyncio.shield(task)
        finally:
            await task

    async def write(
        self, timeout_s: float | None, host: str = "10.0.0.1", rules: UploadRules = DEFAULT_UPLOAD, body: bytes = BATCH
    ) -> bool:
        """Send a write, and return whether it was acknowledged. After the timeout, the client disconnects."""
        request = self.request(body, host)
        connection = self.connections.of(request)
        handler = asyncio.create_task(self.admission.write(request, self._store, rules))
        await asyncio.wait([handler], timeout=timeout_s)
        if handler.done():
            handler.result()
            return True
        connection.connection_lost(None)
        handler.cancel()
        return False


def simulated(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    async def run(**parameters: Any) -> None:
        await test(**parameters)
        await asyncio.sleep(60)  # for the writes whose clients have left

    return wraps(test)(lambda **parameters: simulate(run(**parameters)))


@pytest.mark.parametrize("hosts", [1, 60])
@simulated
async def test_gateways_that_time_out_and_retry_get_nearly_the_whole_capacity(hosts: int) -> None:
    port = Port()
    acknowledged = Counter[int]()
    random = Random(1)

    async def deliver(gateway: int) -> None:
        await asyncio.sleep(gateway / 60)
        while asyncio.get_running_loop().time() < 60:
            if await port.write(5, f"10.0.0.{gateway % hosts}"):
                acknowledged[gateway] += 1
            else:
                await asyncio.sleep(random.uniform(0.5, 1.5))

    await asyncio.gather(*map(deliver, range(60)))
    assert acknowledged.total() >= 0.95 * port.stored >= 0.95 * 60 / WRITE_S
    assert len(acknowledged) >= 55


@simulated
async def test_a_patient_client_is_served_among_impatient_ones() -> None:
    port = Port()
    results = await asyncio.gather(*(port.write(None if number % 10 == 9 else 5) for number in range(100)))
    assert all(results[9::10])
    assert port.stored < 45


@pytest.mark.parametrize(("writes", "stored"), [(32, 32), (50, 32)])
@simulated
async def test_writes_are_stored_up_to_web_max_requests_if_their_clients_do_not_wait(writes: int, stored: int) -> None:
    port = Port()
    assert not any(await asyncio.gather(*(port.write(0.01) for _ in range(writes))))
    await asyncio.sleep(60)
    assert port.stored == stored


@pytest.mark.parametrize("may_be_refused", [True, False])
@simulated
async def test_a_write_that_would_wait_too_long_is_refused_at_once_only_if_its_sender_repeats_it(
    may_be_refused: bool,
) -> None:
    port = Port(write_timeout_ms=5_000)
    rules = UploadRules(may_be_refused=may_be_refused)
    queue = asyncio.gather(*(port.write(None) for _ in range(80)))
    await asyncio.sleep(5)
    if may_be_refused:
        with pytest.raises(HttpError, match="send it again later") as refusal:
            await port.write(0.01, rules=rules)
        assert refusal.value.http_status == 503
    else:
        assert await port.write(None, rules=rules)
    assert await port.write(5, "10.0.0.2", rules)
    assert all(await queue)


@simulated
async def test_a_query_without_a_permit_gets_a_trial_and_then_waits_for_one() -> None:
    port = Port(web_requests_max=1)
    events = []

    async def query(name: str, is_cheap: bool) -> None:
        request = port.request(b"{}")
        permit = Permit(port.connections.of(request))
        await port.admission.admit(request, HttpWorkload.QUERY, permit, may_try=True)
        if permit.is_trial and not is_cheap:
            await permit.start_after_trial()
        events.append((name, permit.is_trial, round(permit.age_ms)))
        await asyncio.sleep(0 if is_cheap else 2)
        port.admission.leave(permit)

    await asyncio.gather(query("first", False), query("second", False), query("cheap", True))
    assert events == [("first", False, 0), ("cheap", True, 0), ("second", False, 2_000)]
