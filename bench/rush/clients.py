"""The HTTP and MQTT clients of the rush benchmark. Each request goes to the node that its number selects."""

from __future__ import annotations

import asyncio
import base64
import re
import struct
from collections.abc import AsyncIterator, Sequence
from contextlib import closing
from typing import Any

import aiohttp

from bench.harness.http import AUTHORIZATION
from bench.harness.thrift import RequestFailed

DATABASE = "grid"
FAILURES = (RequestFailed, aiohttp.ClientError, TimeoutError, OSError, asyncio.IncompleteReadError)
WRITE_TIMEOUT_S = 5  # Telegraf's default
QUERY_TIMEOUT_S = 30  # Grafana's default
SETUP_TIMEOUT_S = 120
MQTT_TIMEOUT_S = 30
MESSAGES_IN_FLIGHT = 20
_PUBACK_BYTES = 4


def basic_login(user: str, password: str) -> str:
    return "Basic " + base64.b64encode(f"{user}:{password}".encode()).decode()


class WebClient:
    """Sends statements and line protocol over any number of connections."""

    def __init__(self, ports: Sequence[int]) -> None:
        self._ports = ports
        self._http = aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0))

    async def aclose(self) -> None:
        await self._http.close()

    def _post(self, number: int, path: str, timeout_s: float, login: str = AUTHORIZATION, **content: Any) -> Any:
        url = f"http://127.0.0.1:{self._ports[number % len(self._ports)]}{path}"
        timeout = aiohttp.ClientTimeout(timeout_s)
        return self._http.post(url, headers={"Authorization": login}, timeout=timeout, **content)

    async def _statement(self, number: int, route: str, sql: str, timeout_s: float, login: str) -> Any:
        path, body = f"/rest/table/v1/{route}", {"database": DATABASE, "sql": sql}
        async with self._post(number, path, timeout_s, login, json=body) as response:
            result = await response.json()
        if response.status != 200 or result.get("code", 200) != 200:
            raise RequestFailed(f"{response.status}: {result}")
        return result.get("values")

    async def query(self, number: int, sql: str, login: str = AUTHORIZATION) -> Any:
        """Return the rows of a query."""
        return await self._statement(number, "query", sql, QUERY_TIMEOUT_S, login)

    async def execute(self, sql: str) -> None:
        await self._statement(0, "nonQuery", sql, SETUP_TIMEOUT_S, AUTHORIZATION)

    async def write(self, number: int, lines: bytes) -> None:
        async with self._post(number, f"/write?db={DATABASE}&precision=ms", WRITE_TIMEOUT_S, data=lines) as response:
            if response.status != 204:
                raise RequestFailed(f"{response.status}: {await response.text()}")

    async def _by_group(self, port: int, metric: str) -> dict[int, int]:
        async with self._http.get(f"http://127.0.0.1:{port}/metrics") as response:
            samples = re.findall(rf'^{metric}\S*group="(\d+)"\S* (\S+)', await response.text(), re.MULTILINE)
        if not samples:
            raise RequestFailed(f"the node at port {port} did not report {metric}")
        return {int(group): int(float(value)) for group, value in samples}

    async def is_balanced(self) -> bool:
        """Return whether each node leads one data group."""
        leaders = [await self._by_group(port, "iotdb_raft_leader") for port in self._ports]
        return all(sum(leads for group, leads in groups.items() if group) == 1 for groups in leaders)

    async def terms(self) -> int:
        """Return the sum of the terms of all groups, each as the node with the highest one reports it."""
        terms: dict[int, int] = {}
        for port in self._ports:
            for group, term in (await self._by_group(port, "iotdb_raft_term")).items():
                terms[group] = max(terms.get(group, 0), term)
        return sum(terms.values())


def _string(text: str) -> bytes:
    return struct.pack(">H", len(text)) + text.encode()


def _packet(first_byte: int, body: bytes) -> bytes:
    """Return an MQTT packet whose body has at most 127 bytes."""
    return bytes([first_byte, len(body)]) + body


async def publish_queue(port: int, device: int, newest_ms: int) -> AsyncIterator[int]:
    """Publish a message for each second before `newest_ms` with QoS 1. Yield the size of each acknowledged batch."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    with closing(writer):
        login = _string("MQTT") + b"\x04\xc2\x00\x3c" + _string(f"d{device}") + _string("root") + _string("root")
        writer.write(_packet(0x10, login))
        async with asyncio.timeout(MQTT_TIMEOUT_S):
            if code := (await reader.readexactly(4))[3]:
                raise RequestFailed(f"the MQTT login was refused with code {code}")
        topic = _string(f"units/u{device}")
        while True:
            for packet_id in range(1, MESSAGES_IN_FLIGHT + 1):
                newest_ms -= 1_000
                payload = b'{"ts":%d,"a":1.5,"b":2.5}' % newest_ms
                writer.write(_packet(0x32, topic + struct.pack(">H", packet_id) + payload))
            async with asyncio.timeout(MQTT_TIMEOUT_S):
                await reader.readexactly(MESSAGES_IN_FLIGHT * _PUBACK_BYTES)
            yield MESSAGES_IN_FLIGHT
