"""The clients of the mixed soak. Each is a generator that yields the seconds between one step and the next."""

from __future__ import annotations

import itertools
import json
import random
import socket
import time
from collections import deque
from collections.abc import Generator, Iterable
from contextlib import ExitStack, closing
from typing import Any

import numpy as np

from bench.harness.http import AUTHORIZATION, HttpClient
from bench.harness.thrift import RequestFailed, Session
from iotdb_cluster.cli.client.connection import LoginOptions
from iotdb_cluster.cli.local_cluster.loopback import LoopbackNode
from iotdb_cluster.dialects import CURRENT_DIALECT

Client = Generator[float]

DATABASE = "soak"
TIMEOUT_S = 90
TTL_MS, CHURN_TTL_MS = 120_000, 30_000
WEEK_MS = 604_800_000
COLLECTOR_DEVICES = 100
CHURN_DEVICES = 500  # per second
STRAY_LINES_FIRST, STRAY_LINES = 10_000, 20
STRAY_RETRIES_MAX = 5
STALLED_UPLOADS = 40  # per node
ABANDONED_RESULTS = 15  # per session
METERS, READINGS = 100, 3_000
CHECK_EVERY = 10  # requests of a collector
HEADERS = {"Authorization": AUTHORIZATION, "Content-Type": "application/json"}
WRITE_PATH = f"/write?db={DATABASE}&precision=ms"
QUERY_PATH = "/rest/table/v1/query"


def now_ms() -> int:
    return time.time_ns() // 1_000_000


def expect(what: str, actual: object, expected: object) -> None:
    if actual != expected:
        raise RequestFailed(f"{what}: {str(actual)[:300]} instead of {str(expected)[:100]}")


class Web(HttpClient):
    """A connection to a node's web port, or to `port`. Calls are never retried: the soak counts every failure."""

    def __init__(self, node: LoopbackNode, port: int = 0) -> None:
        super().__init__(port or node.web_port, TIMEOUT_S)

    def send(self, path: str, body: str | None = None) -> None:
        self.connection.request("GET" if body is None else "POST", path, body, HEADERS)

    def call(self, path: str, body: str | None = None) -> tuple[int, bytes]:
        self.send(path, body)
        response = self.connection.getresponse()
        return response.status, response.read()

    def write(self, lines: Iterable[str]) -> None:
        expect("a valid write", self.call(WRITE_PATH, "\n".join(lines)), (204, b""))

    def sql(self, text: str, path: str = QUERY_PATH) -> Any:
        response = json.loads(self.call(path, json.dumps({"sql": text, "database": DATABASE}))[1])
        if response.get("code", 200) != 200:
            raise RequestFailed(f"{text}: {response}")
        return response.get("values")


def prepare(node: LoopbackNode, seed: int) -> dict[str, list[list[Any]]]:
    """Create the schema and a fixed table of readings. Return queries of that table with numpy's results."""
    values = np.random.default_rng(seed).integers(0, 1_000_000, (METERS, READINGS))
    start = now_ms() - READINGS
    with closing(Web(node)) as web:
        for statement in (
            f"CREATE DATABASE {DATABASE} WITH (TTL={TTL_MS})",
            "CREATE TABLE readings (meter TAG, v INT64) WITH (TTL='INF')",
            "CREATE TABLE cpu (collector TAG, host TAG, v INT64)",
            "CREATE TABLE bulk (sender TAG, host TAG, v INT64)",
            "CREATE TABLE published (sender TAG, id TAG, v INT64)",
            f"CREATE TABLE requests (v INT64) WITH (TTL={CHURN_TTL_MS})",
        ):
            web.sql(statement, "/rest/table/v1/nonQuery")
        web.sql(f"CREATE DATABASE root.soak WITH TTL={TTL_MS}", "/rest/v2/nonQuery")
        for meter, row in enumerate(values.tolist()):
            web.write(f"readings,meter=m{meter:03} v={value}i {start + index}" for index, value in enumerate(row))
    join = "readings a JOIN readings b ON a.meter = b.meter AND a.time = b.time + 1"
    steps = "SELECT v - lag(v) OVER (PARTITION BY meter ORDER BY time) AS step FROM readings"
    return {
        f"SELECT count(*) FROM {join} WHERE a.v > b.v": [[int((np.diff(values) > 0).sum())]],
        f"SELECT max(step) FROM ({steps})": [[int(np.diff(values).max())]],
        "SELECT count(DISTINCT v) FROM readings GROUP BY meter ORDER BY meter": [[len(np.unique(v))] for v in values],
        "SELECT v FROM readings ORDER BY v OFFSET 200000 LIMIT 1": [[int(np.sort(values, axis=None)[200_000])]],
        "SELECT last(v) FROM readings GROUP BY meter ORDER BY meter": values[:, -1:].tolist(),
        "SELECT count(*) FROM requests WHERE time > now() - 5s AND v <> 1": [[0]],
        "SELECT count(*) FROM cpu WHERE time BETWEEN now() - 1m AND now() AND v < 0": [[0]],
    }


class Collector:
    """Sends a line per device every second, and checks through another node that the recent lines are stored."""

    def __init__(self, name: str, rng: random.Random) -> None:
        self._name, self._rng = name, rng
        self._sums: deque[tuple[int, int]] = deque(maxlen=CHECK_EVERY)  # time and sum of the acknowledged requests

    def write(self, node: LoopbackNode) -> Client:
        with closing(Web(node)) as web:
            while True:
                timestamp, values = now_ms(), self._rng.choices(range(1_000), k=COLLECTOR_DEVICES)
                web.write(f"cpu,collector={self._name},host=h{n} v={v}i {timestamp}" for n, v in enumerate(values))
                self._sums.append((timestamp, sum(values)))
                yield 1

    def check(self, node: LoopbackNode) -> Client:
        with closing(Web(node)) as web:
            while True:
                if rows := [[timestamp, total, COLLECTOR_DEVICES] for timestamp, total in self._sums.copy()]:
                    condition = f"collector = '{self._name}' AND time BETWEEN {rows[0][0]} AND {rows[-1][0]}"
                    query = f"SELECT time, sum(v), count(*) FROM cpu WHERE {condition} GROUP BY time ORDER BY time"
                    expect(query, web.sql(query), rows)
                yield CHECK_EVERY


def tree_writes(node: LoopbackNode) -> Client:
    with closing(Session(node.client_port, TIMEOUT_S)) as session:
        for number in itertools.count():
            device, timestamp = f"root.soak.n{node.number}.d{number % COLLECTOR_DEVICES}", now_ms()
            session.execute(f"INSERT INTO {device}(time, v) VALUES ({timestamp}, {number})")
            _, columns = session.execute(f"SELECT v FROM {device} WHERE time = {timestamp}").decode()
            expect(device, [column.tolist() for column in columns.values()], [[number]])
            yield 0.5


def tag_churn(node: LoopbackNode, rng: random.Random) -> Client:
    """Write devices with 200 bytes of tags that never report again."""
    tags = "cluster=prod.eu-west.example,host=node-1.prod.example,image=images.example/team/app:1.2.3"
    with closing(Web(node)) as web:
        while True:
            timestamp = now_ms()
            unique = (f"container={rng.randbytes(32).hex()},id={rng.randbytes(16).hex()}" for _ in range(CHURN_DEVICES))
            web.write(f"requests,{tags},{own} v=1i {timestamp}" for own in unique)
            yield 1


def wrong_clocks(node: LoopbackNode, rng: random.Random) -> Client:
    """Send the collectors' table lines from 1970 and from the next 190 years. A current line among them is stored."""
    with closing(Web(node)) as web:
        for count in itertools.chain([STRAY_LINES_FIRST], itertools.repeat(STRAY_LINES)):
            strays = [5, *(now_ms() + rng.randrange(WEEK_MS, 10_000 * WEEK_MS) for _ in range(count))]
            for _ in range(1 + (STRAY_RETRIES_MAX if count == STRAY_LINES_FIRST else 0)):
                current = now_ms()  # that of an earlier attempt could expire before it is read
                lines = "\n".join(f"cpu,collector=broken v=1i {t}" for t in (*strays, current))
                status, body = web.call(WRITE_PATH, lines)
                if status != 503:  # opening that many partitions can take longer than the write timeout
                    break
                print(f"{count} stray lines were not written: {body[:100]!r}", flush=True)
            query = f"SELECT v FROM cpu WHERE collector = 'broken' AND time = {current}"
            if status not in (400, 422):
                raise RequestFailed(f"lines with wrong times: {status} {body[:300]!r} instead of a partial write")
            expect(query, web.sql(query), [[1]])
            yield 2


def stalled_uploads(node: LoopbackNode) -> Client:
    head = f"POST {WRITE_PATH} HTTP/1.1\r\nHost: a\r\nAuthorization: {AUTHORIZATION}\r\nContent-Length: 2000000\r\n\r\n"
    while True:
        with ExitStack() as uploads:
            for _ in range(STALLED_UPLOADS):
                upload = uploads.enter_context(socket.create_connection(("127.0.0.1", node.web_port), TIMEOUT_S))
                upload.sendall(head.encode() + b"cpu,collector=stalled v=")
            yield 45


def queries(node: LoopbackNode, expected: dict[str, list[list[Any]]], rng: random.Random) -> Client:
    with closing(Web(node)) as web:
        while True:
            query = rng.choice(list(expected))
            expect(query, web.sql(query), expected[query])
            yield 0


def abandoned_results(node: LoopbackNode) -> Client:
    """Open sorted results over Thrift and REST without reading them, and eventually drop the connections."""
    query = f"SELECT * FROM {DATABASE}.readings ORDER BY v"
    while True:
        with ExitStack() as connections:
            session = LoginOptions("127.0.0.1", node.client_port, "root", "root", "UTC").connect(
                CURRENT_DIALECT, tables=True
            )
            connections.callback(session.abandon)
            web = connections.enter_context(closing(Web(node)))
            web.send(QUERY_PATH, json.dumps({"sql": query, "database": DATABASE, "row_limit": METERS * READINGS}))
            for _ in range(ABANDONED_RESULTS):
                session.execute(query)
                yield 4


def probes(node: LoopbackNode) -> Client:
    while True:
        with closing(Web(node)) as web:
            for path in ("/health", "/ready"):
                status, body = web.call(path)
                expect(f"{path} {body!r}", status, 200)
            web.sql("SHOW QUERIES")
        yield 2
