"""The messages of small senders, and a minimal client for each protocol."""

from __future__ import annotations

import asyncio
import json
import random
import re
import socket
import struct
import urllib.parse
import urllib.request
from dataclasses import dataclass
from typing import Any, NamedTuple

from bench.harness.http import AUTHORIZATION
from bench.harness.thrift import RequestFailed

START_NS, TICK_NS = 1_760_000_000 * 10**9, 10 * 10**9
TIMEOUT_S = 120
Totals = tuple[int, float]  # rows, and the sum of their first field


class Row(NamedTuple):
    table: str
    tags: dict[str, str]
    fields: dict[str, float]
    time_ns: int | None

    def line(self) -> str:
        tags, fields = (",".join(f"{name}={value}" for name, value in own.items()) for own in (self.tags, self.fields))
        return f"{self.table},{tags} {fields}" + ("\n" if self.time_ns is None else f" {self.time_ns}\n")

    def path(self, database: str) -> str:
        return ".".join(["root", database, self.table, *self.tags.values()])

    @property
    def time_ms(self) -> int:
        return (self.time_ns or 0) // 10**6


@dataclass(frozen=True)
class Workload:
    """The shape of a request. `times` is "whole" (seconds), "fine" (nanoseconds) or "none"."""

    rows: int
    tables: int
    fields: int
    times: str

    def request(self, rng: random.Random, sender: int, tick: int) -> list[Row]:
        rows = []
        for number in range(self.rows):
            tags = {"host": f"h{sender}", "part": f"p{number}"} if self.tables > 1 else {"id": f"d{sender}_{number}"}
            fields = {f"f{field}": int(rng.random() * 10_000) / 100 for field in range(self.fields)}
            time_ns = START_NS + tick * TICK_NS + (rng.randrange(1, 10**9) if self.times == "fine" else 0)
            rows.append(Row(f"m{number % self.tables}", tags, fields, None if self.times == "none" else time_ns))
        return rows


def _post(port: int, path: str, document: object = None) -> Any:
    headers = {"Authorization": AUTHORIZATION, "Content-Type": "application/json"}
    body = b"" if document is None else json.dumps(document).encode()
    request = urllib.request.Request(f"http://127.0.0.1:{port}{path}", body, headers)
    with urllib.request.urlopen(request, timeout=TIMEOUT_S) as response:
        return json.load(response)


def _values(response: Any) -> Any:
    if "values" not in response:
        raise RequestFailed(str(response))
    return response["values"]


def execute(port: int, statement: str, api: str = "table/v1") -> None:
    if (response := _post(port, f"/rest/{api}/nonQuery", {"sql": statement}))["code"] != 200:
        raise RequestFailed(str(response))


def table_totals(port: int, database: str, table: str) -> Totals:
    query = {"database": database, "sql": f"SELECT count(f0), sum(f0) FROM {table}"}
    ((count, total),) = _values(_post(port, "/rest/table/v1/query", query))
    return count, total


def tree_totals(port: int, database: str, table: str) -> Totals:
    query = {"sql": f"SELECT count(f0), sum(f0) FROM root.{database}.{table}.** GROUP BY LEVEL = 1"}
    (count,), (total,) = _values(_post(port, "/rest/v2/query", query))
    return count, total


class Sender:
    """One connection with one request in flight. This class sends line protocol over HTTP."""

    writes_tree = uses_mqtt = False

    def __init__(self, database: str, number: int) -> None:
        self.database, self.number = database, number

    async def connect(self, port: int) -> None:
        self.reader, self.writer = await asyncio.open_connection("127.0.0.1", port)
        # Without TIME_WAIT, thousands of closed connections do not occupy the ports that the next cluster needs.
        self.writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))

    async def send(self, rows: list[Row]) -> None:
        await self._post(f"/write?db={self.database}", "text/plain", "".join(map(Row.line, rows)))

    def login_header(self) -> str:
        return f"Authorization: {AUTHORIZATION}\r\n"

    async def _post(self, path: str, kind: str, body: str) -> bytes:
        headers = f"Host: 127.0.0.1\r\n{self.login_header()}Content-Type: {kind}\r\n"
        self.writer.write(f"POST {path} HTTP/1.1\r\n{headers}Content-Length: {len(body)}\r\n\r\n{body}".encode())
        head = await self.reader.readuntil(b"\r\n\r\n")
        length = re.search(rb"(?i)content-length: (\d+)", head)
        response = await self.reader.readexactly(int(length[1]) if length else 0)
        if head.split()[1] not in (b"200", b"204"):
            raise RequestFailed(f"{head.splitlines()[0]!r}: {response[:300]!r}")
        return response


def _strings(*strings: str) -> bytes:
    return b"".join(struct.pack(">H", len(string)) + string.encode() for string in strings)


class MqttLineSender(Sender):
    """Publishes with QoS 1 in MQTT 3.1.1."""

    uses_mqtt = True
    user = password = "root"

    async def connect(self, port: int) -> None:
        await super().connect(port)
        login = _strings("MQTT") + b"\x04\xc2\0\0" + _strings(f"{self.database}{self.number}", self.user, self.password)
        await self._exchange(0x10, login, b"\x20\x02\0\0")

    def payload(self, rows: list[Row]) -> str:
        return "".join(map(Row.line, rows))

    async def send(self, rows: list[Row]) -> None:
        await self._exchange(0x32, _strings(self.database) + b"\0\1" + self.payload(rows).encode(), b"\x40\x02\0\1")

    async def _exchange(self, kind: int, body: bytes, expected: bytes) -> None:
        head, length = [kind], len(body)
        while length:
            length, digit = divmod(length, 128)
            head.append(digit | 128 * bool(length))
        self.writer.write(bytes(head) + body)
        if (response := await self.reader.readexactly(len(expected))) != expected:
            raise RequestFailed(f"unexpected MQTT packet {response.hex()}")


class MqttJsonSender(MqttLineSender):
    writes_tree = True

    def payload(self, rows: list[Row]) -> str:
        objects = [
            {
                "device": row.path(self.database),
                "timestamp": row.time_ms,
                "measurements": list(row.fields),
                "values": list(row.fields.values()),
            }
            for row in rows
        ]
        return json.dumps(objects if len(objects) > 1 else objects[0])


class MqttRuleSender(MqttLineSender):
    """Publishes a device's own JSON under a rule. A rule has one table, so a row's table becomes the tag `kind`."""

    def payload(self, rows: list[Row]) -> str:
        objects = [
            {"kind": row.table, **row.tags, **row.fields} | ({"ts": row.time_ms} if row.time_ns else {}) for row in rows
        ]
        return json.dumps(objects if len(objects) > 1 else objects[0])


def create_rule(port: int, database: str, workload: Workload) -> None:
    options = "tags='kind, id, host, part'" + ("" if workload.times == "none" else ", time='ts'")
    execute(port, f"CREATE MQTT RULE {database} TOPIC '{database}' INTO {database}.readings WITH ({options})")


def rule_totals(port: int, database: str, table: str) -> Totals:
    return table_totals(port, database, f"readings WHERE kind = '{table}'")
