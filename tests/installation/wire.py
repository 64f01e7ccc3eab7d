"""Minimal clients of the HTTP, MQTT and PostgreSQL ports, for a simulated or a real network."""

from __future__ import annotations

import asyncio
import base64
import re
import struct
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any, NamedTuple

from iotdb_cluster.runtime.world import World
from tests.installation.cluster import Address
from tests.support import mqtt_packets

MQTT_UNAVAILABLE = 3
WRONG_LOGIN = 801  # the status of the client port, which stands for those of all ports
TIMEOUT_S = 40  # longer than the server's timeouts, so that a request rarely outlives its client


class RequestFailed(Exception):
    """A request that was not acknowledged. With `is_final`, the server has told the client not to send it again."""

    def __init__(self, message: str, *, is_final: bool = False) -> None:
        super().__init__(message)
        self.is_final = is_final


def _wrong_login(message: str) -> RequestFailed:
    return RequestFailed(f"{WRONG_LOGIN}: {message}", is_final=True)


class Login(NamedTuple):
    world: World
    address: Address
    user: str
    password: str
    per_ms: int = 1  # units of the cluster's timestamps


class Receiver(asyncio.Protocol):
    def __init__(self, reader: asyncio.StreamReader) -> None:
        self._reader = reader

    def data_received(self, data: bytes) -> None:
        self._reader.feed_data(data)

    def connection_lost(self, _: Exception | None) -> None:
        self._reader.feed_eof()


@asynccontextmanager
async def _connect(login: Login) -> AsyncIterator[tuple[asyncio.StreamReader, Callable[[bytes], None]]]:
    reader = asyncio.StreamReader()
    transport: Any = None

    def write(data: bytes) -> None:
        if not transport.is_closing():  # the next read fails
            transport.write(data)

    try:
        async with asyncio.timeout(TIMEOUT_S):
            transport, _ = await login.world.network.connect(*login.address, lambda: Receiver(reader), 5_000)
            yield reader, write
    except (OSError, EOFError) as error:
        raise RequestFailed(f"no response ({type(error).__name__})") from None
    finally:
        if transport is not None:
            transport.close()


async def post(
    login: Login, path: str, body: bytes, content_type: str = "application/json", *, screen_token: str = ""
) -> tuple[int, bytes]:
    """Send an HTTP request, and return the status and the body of its response."""
    basic = base64.b64encode(f"{login.user}:{login.password}".encode()).decode()
    authorization = f"Bearer {screen_token}" if screen_token else f"Basic {basic}"
    headers = f"Authorization: {authorization}\r\nContent-Type: {content_type}\r\nContent-Length: {len(body)}"
    async with _connect(login) as (reader, write):
        write(f"POST {path} HTTP/1.1\r\nHost: {login.address[0]}\r\n{headers}\r\n\r\n".encode() + body)
        head = await reader.readuntil(b"\r\n\r\n")
        length = re.search(rb"(?i)content-length: (\d+)", head)
        response = await reader.readexactly(int(length[1]) if length else 0)
    if (status := int(head.split()[1])) == 401 and not screen_token:
        raise _wrong_login(response.decode())
    return status, response


async def publish(login: Login, topic: str, payloads: list[str]) -> None:
    """Publish messages with MQTT 3.1.1 and QoS 1, whose acknowledgements cannot report an error."""
    async with _connect(login) as (reader, write):
        write(mqtt_packets.connect(user=login.user, client_id=login.user, password=login.password))
        if code := (await reader.readexactly(4))[3]:
            message = f"the MQTT login was refused with code {code}"
            raise RequestFailed(message) if code == MQTT_UNAVAILABLE else _wrong_login(message)
        for number, payload in enumerate(payloads, 1):
            write(mqtt_packets.publish(number, payload.encode(), topic=topic))
        expected = b"".join(mqtt_packets.ack(0x40, number + 1) for number in range(len(payloads)))
        assert await reader.readexactly(len(expected)) == expected
        write(mqtt_packets.DISCONNECT)


async def publish_exactly_once(login: Login, topic: str, payload: str, *, is_resent: bool) -> None:
    """Publish one message with QoS 2 in a persistent session. The client disappears before its PUBREL."""
    async with _connect(login) as (reader, write):
        write(mqtt_packets.connect(user=login.user, client_id=topic, clean=False, password=login.password))
        if code := (await reader.readexactly(4))[3]:
            raise RequestFailed(f"the MQTT login was refused with code {code}")
        write(mqtt_packets.publish(1, payload.encode(), 2, topic, resent=is_resent))
        assert await reader.readexactly(4) == mqtt_packets.ack(0x50, 1)


def _postgres_message(kind: bytes, body: bytes) -> bytes:
    return kind + struct.pack(">I", len(body) + 4) + body


async def execute_on_postgres_port(login: Login, database: str, statement: str, copy_data: str = "") -> None:
    async with _connect(login) as (reader, write):

        async def until_ready() -> None:
            kind = b""
            while kind != b"Z":
                kind, length = struct.unpack(">cI", await reader.readexactly(5))
                body = await reader.readexactly(length - 4)
                if kind == b"E":
                    fields = {part[:1]: part[1:] for part in body.decode().split("\0")}
                    if fields["C"] == "28P01":
                        raise _wrong_login(fields["M"])
                    is_final = fields["C"].startswith(("0A", "22", "23", "42", "54"))
                    raise RequestFailed(f"{fields['C']}: {fields['M']}", is_final=is_final)
                if kind == b"R" and any(body):
                    write(_postgres_message(b"p", f"{login.password}\0".encode()))
                if kind == b"G":
                    write(_postgres_message(b"d", copy_data.encode()) + _postgres_message(b"c", b""))

        write(_postgres_message(b"", f"\0\3\0\0user\0{login.user}\0database\0{database}\0\0".encode()))
        await until_ready()
        write(_postgres_message(b"Q", f"{statement}\0".encode()))
        await until_ready()
        write(_postgres_message(b"X", b""))
