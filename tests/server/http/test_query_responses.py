"""Spooled and streamed responses over real sockets, with generated batches and small limits."""

from __future__ import annotations

import asyncio
import json
import os
import socket
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import aiohttp
import numpy as np
import pytest
from aiohttp import test_utils, web

from iotdb_cluster.common.budget_accounts import unlimited_account
from iotdb_cluster.common.columns import Column, RowBatch
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import KIB, MIB
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.rpc.handler import ResultHeader
from iotdb_cluster.rpc.port_limits import LimitLog
from iotdb_cluster.server.http import downloads, query_responses, spool, spool_files
from iotdb_cluster.server.http.query_responses import QueryResponse, ResponseResources
from iotdb_cluster.server.http.rest.calls import failure
from iotdb_cluster.server.http.rest.queries import Consumer, ResultTail
from iotdb_cluster.server.http.rest.responses import JsonColumnEncoder, JsonRowEncoder
from iotdb_cluster.server.http.transfers import TransferBudget

HEADER = ResultHeader(["a", "b", "a"], [DataType.INT64] * 3, False, "QUERY")
BATCH_ROWS, ENDLESS, FULL_DISK = 5_000, 10**9, 1 << 62


class Site:
    """Serves /SHAPE/BATCHES, where row n has the time n and the values n, -n and n."""

    def __init__(self, directory: Path, executor: ThreadPoolExecutor) -> None:
        self.settings: Any = SimpleNamespace(system_path=str(directory), disk_free_min_bytes=0)
        self.memory, self.disk = (
            TransferBudget(unlimited_account().add_port("web", MIB), LimitLog("web")),
            spool_files.SpoolSpace(lambda: self.settings),
        )
        self.resources = ResponseResources(self.memory, self.disk, executor)
        self.error: Exception | None = None  # raised after the last batch
        self.running = self.batches = self.peak_memory = self.peak_disk = self.released_permits = 0
        self.get: Any = None

    def release_permit(self) -> None:
        self.released_permits += 1

    async def handle(self, request: web.Request) -> web.StreamResponse:
        async def run(consume: Consumer) -> ResultTail:
            for number in range(int(request.match_info["batches"])):
                times = number * BATCH_ROWS + np.arange(BATCH_ROWS)
                batch = RowBatch(times, [Column(DataType.INT64, times), Column(DataType.INT64, -times)])
                await consume(HEADER, [batch[:7], batch[7:]])
                self.batches += 1
                self.peak_memory = max(self.peak_memory, self.memory.used_bytes)
                self.peak_disk = max(self.peak_disk, self.disk.used_bytes)
            if self.error:
                raise self.error
            return ResultTail(HEADER, [])

        shape = JsonRowEncoder if request.match_info["shape"] == "rows" else JsonColumnEncoder
        self.running += 1
        try:
            with self.memory.transfer("client") as transfer:
                return await QueryResponse(request, transfer, self.resources, shape, self.release_permit).respond(run)
        except CallerError as error:
            return web.json_response(body=failure(error))
        finally:
            self.running -= 1


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(30):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


def socket_with_small_buffer(_: Any) -> socket.socket:
    connection = socket.socket()
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 * KIB)
    return connection


def listener_with_small_buffer(host: str, port: int, family: socket.AddressFamily) -> socket.socket:
    listener = test_utils.get_port_socket(host, port, family)
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 64 * KIB)  # Linux would let it grow to megabytes
    return listener


@pytest.fixture
async def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    monkeypatch.setattr(query_responses, "WEB_UNSTREAMED_BYTES_MAX", 500 * KIB)
    monkeypatch.setattr(spool, "WEB_SPOOL_MEMORY_BYTES", 200 * KIB)
    with ThreadPoolExecutor(1) as executor:
        site, application = Site(tmp_path, executor), web.Application()
        application.router.add_get("/{shape}/{batches}", site.handle)
        options = {"connector": aiohttp.TCPConnector(socket_factory=socket_with_small_buffer), "read_bufsize": 16 * KIB}
        server = test_utils.TestServer(application, socket_factory=listener_with_small_buffer)
        async with test_utils.TestClient(server, **options) as client:
            site.get = client.get
            yield site
            await until(lambda: not (site.running or site.disk.used_bytes))
    assert (site.memory.used_bytes, os.listdir(tmp_path)) == (0, [])


def assert_complete(body: bytes, batches: int) -> None:
    result, numbers = json.loads(body), np.arange(batches * BATCH_ROWS)
    columns = np.array([numbers, -numbers, numbers])
    assert result["values"] == (columns if "timestamps" in result and batches else columns.T).tolist()
    assert result.get("timestamps") in (None, numbers.tolist())


@pytest.mark.parametrize("shape", ["rows", "columns"])
@pytest.mark.parametrize("batches", [0, 1, 5, 6, 25])
async def test_memory_does_not_grow_with_the_result(site: Site, shape: str, batches: int) -> None:
    response = await site.get(f"/{shape}/{batches}")
    assert_complete(await response.read(), batches)
    assert (response.content_length is None) == (shape == "rows" and batches > 5)
    assert site.peak_memory <= 200 * KIB
    assert shape == "columns" or site.peak_disk < MIB


@pytest.mark.parametrize("path", ["/rows/4", "/columns/10"])
async def test_a_failure_before_the_response_starts_is_an_ordinary_error(site: Site, path: str) -> None:
    site.error = CallerError(Status.QUERY_PROCESS_ERROR, "killed")
    assert await (await site.get(path)).read() == failure(site.error)


@pytest.mark.parametrize("error", [CallerError(Status.QUERY_PROCESS_ERROR, "killed"), ValueError("a bug")])
async def test_a_failed_stream_is_an_incomplete_http_response(site: Site, error: Exception) -> None:
    site.error = error
    response = await site.get("/rows/10")
    with pytest.raises(aiohttp.ClientPayloadError):
        await response.read()


async def test_an_unread_stream_pauses_its_query_and_a_disconnect_ends_it(site: Site) -> None:
    response = await site.get(f"/rows/{ENDLESS}")
    assert site.released_permits == 1
    assert_complete(await (await site.get("/columns/30")).read(), 30)
    assert site.batches < 30 + 15
    response.close()
    await until(lambda: not site.running)


async def test_client_that_stops_reading_is_disconnected(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(downloads, "CHECK_S", 0.001)
    response = await site.get(f"/rows/{ENDLESS}")
    await until(lambda: not site.running)
    with pytest.raises(aiohttp.ClientPayloadError):
        await response.read()


@pytest.mark.slow
async def test_paused_clients_keep_responses_that_exceed_the_memory_budget(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(downloads, "CHECK_S", 0.001)
    monkeypatch.setattr(downloads, "CHECKS_MAX", ENDLESS)
    responses = await asyncio.gather(*(site.get("/columns/8") for _ in range(16)))
    (body,) = {await response.read() for response in responses}
    assert_complete(body, 8)


@pytest.mark.slow
async def test_unread_response_is_evicted_from_memory_when_disk_is_full(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(downloads, "CHECK_S", 0.05)
    site.settings.disk_free_min_bytes = FULL_DISK
    unread = await site.get("/columns/20")
    assert_complete(await (await site.get("/columns/20")).read(), 20)
    assert site.peak_disk == 0
    with pytest.raises(aiohttp.ClientPayloadError):
        await unread.read()


async def test_response_over_spool_limit_falls_back_to_memory_then_fails(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(spool_files, "WEB_SPOOL_BYTES_MAX", MIB)
    monkeypatch.setattr(spool, "WEB_RESPONSE_BYTES_MAX", MIB)
    assert_complete(await (await site.get("/columns/15")).read(), 15)
    error = await (await site.get(f"/columns/{ENDLESS}")).json()
    assert (error["code"], "disk_free_min_bytes" in error["message"]) == (708, True)
    assert 0 < site.peak_disk <= 3 * MIB // 4
