"""The part of the benchmark in which backlogs cross lines that are slow, are cut often, or limit requests."""

from __future__ import annotations

import argparse
import math
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from bench.harness.encoding import tag_column
from bench.harness.link_ends import PASSWORD, Figure, Network, Node, lines, now_ms, seconds
from bench.harness.measuring import WrongResult
from bench.harness.tablet_clients import TIMEOUT_S
from bench.harness.thrift import Session
from bench.links.shapes import DAY
from iotdb_cluster.common.limits import MIB

ROUND_TRIP_MS = 600
CONNECTION_S = 30
PROXY_BODY_BYTES_MAX = MIB  # the default of nginx
ROW_BYTES = 18.5  # of three random walks, in a large request
ROUNDED_ROW_BYTES = 3.0
LINES_PER_WRITE = 20_000


class Backlog(NamedTuple):
    """Old rows with three DOUBLE fields, and their line. Without `kbit`, that is fast and leads through a proxy."""

    title: str
    kbit: int | None
    devices: int
    rows_each: int = 1_000
    is_rounded: bool = False
    tables: int = 1
    options: str = ""
    connection_s: float = CONNECTION_S

    @property
    def target_s(self) -> float:
        """Three times the time that the line needs for the rows, plus a minute."""
        size = self.tables * self.devices * self.rows_each * (ROUNDED_ROW_BYTES if self.is_rounded else ROW_BYTES)
        return round(60 + (3 * size / (125 * self.kbit) if self.kbit else 0))


BACKLOGS = (
    Backlog("64 kbit/s, 371 KB", 64, 20),
    Backlog("64 kbit/s, 371 KB, no cuts", 64, 20, connection_s=math.inf),
    Backlog("64 kbit/s, 371 KB, max_rate", 64, 20, options="WITH (max_rate='7KB')"),
    Backlog("256 kbit/s, 1.1 MB", 256, 60),
    Backlog("64 kbit/s, 303 KB rounded", 64, 100, is_rounded=True),
    Backlog("256 kbit/s, 303 KB rounded", 256, 100, is_rounded=True),
    Backlog("proxy with 1 MiB limit, 1.1 MB", None, 60),
    Backlog("256 kbit/s, 30 tables", 256, 1, rows_each=1, tables=30),
    Backlog("256 kbit/s, 60 tables", 256, 1, rows_each=1, tables=60),
)


def _start_proxy(network: Network) -> int:
    """Start a reverse proxy for the center that refuses large bodies, and return its port."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            if len(body) > PROXY_BODY_BYTES_MAX:
                self.send_error(413)
                return
            with closing(HTTPConnection("127.0.0.1", network.center.member.web_port, TIMEOUT_S)) as center:
                center.request("POST", self.path, body, dict(self.headers))
                response = center.getresponse()
                self.send_response_only(response.status)
                self.send_header("Content-Type", response.headers["Content-Type"])
                self.end_headers()
                self.wfile.write(response.read())

    server = network.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Handler))
    threading.Thread(target=server.serve_forever, daemon=True).start()
    network.callback(server.shutdown)
    return server.server_port


def _start_line(network: Network, backlog: Backlog) -> int:
    if backlog.kbit is None:
        return _start_proxy(network)
    relay = network.relay(ROUND_TRIP_MS)
    relay.bytes_per_s = 125 * backlog.kbit
    relay.connection_s = backlog.connection_s
    return relay.port


def _load(edge: Node, database: str, backlog: Backlog, options: argparse.Namespace) -> None:
    rng = np.random.default_rng(options.seed)
    count = math.ceil(backlog.rows_each * min(1, 10 * options.scale))
    walks = rng.uniform(10, 90, (3, backlog.devices, 1)) + rng.normal(0, 0.3, (3, backlog.devices, count)).cumsum(2)
    fields = dict(zip("abc", (walks.round(1) if backlog.is_rounded else walks).reshape(3, -1), strict=True))
    times = np.tile(now_ms() - DAY + 1_000 * np.arange(count), backlog.devices)
    devices = tag_column([f"d{number}" for number in range(backlog.devices)], np.arange(backlog.devices).repeat(count))
    edge.sql(f"CREATE DATABASE {database}")
    for table in range(backlog.tables):
        for body in lines(pa.table({"time": times, "device": devices, **fields}), LINES_PER_WRITE, f"t{table}"):
            edge.client.request("/write", body, db=database, precision="ms")


def _timed(edge: Node, statement: str) -> tuple[float, dict[str, np.ndarray]]:
    """Execute a statement in a session of its own, and return its duration in seconds and its result."""
    with closing(Session(edge.server.ports[0], TIMEOUT_S)) as session:
        session.execute("SET SQL_DIALECT = TABLE")
        began = time.monotonic()
        result = session.execute(statement).decode()[1]
        return time.monotonic() - began, result


def _catch_up(edge: Node, backlogs: dict[str, Backlog]) -> dict[str, float]:
    """Write a row per table and second until each link is current, and return the monotonic times of that."""
    current: dict[str, float] = {}
    for time_ms, _ in seconds(2 * int(max(backlog.target_s for backlog in backlogs.values()))):
        links = edge.sql("SHOW LINKS")
        behind = {
            name.decode() for name, state in zip(links["link"], links["state"], strict=True) if state != b"CURRENT"
        }
        current = dict.fromkeys(backlogs.keys() - behind, time.monotonic()) | current
        if len(current) == len(backlogs):
            return current
        for name in backlogs.keys() - current.keys():
            body = "\n".join(f"t{table},device=d0 a=1,b=2,c=3 {time_ms}" for table in range(backlogs[name].tables))
            edge.client.request("/write", body.encode(), db=name, precision="ms")
    raise WrongResult(f"still behind: {[backlogs[name].title for name in backlogs.keys() - current.keys()]}")


def poor_lines(options: argparse.Namespace) -> Iterator[Figure]:
    """Send all backlogs side by side, each with its own database, link and line, and then verify them."""
    backlogs = {f"line{number}": backlog for number, backlog in enumerate(BACKLOGS)}
    with Network() as network:
        edge = network.edge()
        for name, backlog in backlogs.items():
            _load(edge, name, backlog, options)
            network.center.sql(f"CREATE USER {name} '{PASSWORD}'")
            network.center.sql(f"CREATE SITE {name} USER {name} INTO DATABASE {name}")
        began = time.monotonic()
        old_rows = f"time < {now_ms()}"
        for name, backlog in backlogs.items():
            center = f"'http://127.0.0.1:{_start_line(network, backlog)}' USER {name} PASSWORD '{PASSWORD}'"
            edge.sql(f"CREATE LINK {name} FOR DATABASE {name} TO {center} {backlog.options}")
        current = _catch_up(edge, backlogs)
        for name, backlog in backlogs.items():
            for table in (f"{name}.t{number}" for number in range(backlog.tables)):
                if edge.count(table, old_rows) != network.center.count(table, old_rows):
                    raise WrongResult(f"the center lacks rows of {table}, although its link is current")
            yield Figure(f"{backlog.title}, s", current[name] - began, most=backlog.target_s)
        with ThreadPoolExecutor(len(backlogs)) as pool:
            verified = list(pool.map(lambda name: _timed(edge, f"VERIFY LINK {name}"), backlogs))
        if any(set(result["result"].tolist()) != {b"EQUAL"} for _, result in verified):
            raise WrongResult(f"a verification has found differences: {verified}")
        yield Figure("poor lines, longest verification, s", max(duration for duration, _ in verified), most=60)
