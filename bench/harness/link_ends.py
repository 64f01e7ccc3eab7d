"""The real nodes at both ends of a link, and the rows that they carry."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from bench.harness.certificates import make_certificate
from bench.harness.encoding import line_bodies, tag_column
from bench.harness.launcher import this_server
from bench.harness.measuring import WrongResult
from bench.harness.relay import Relay
from bench.harness.resources import cpu_ms
from bench.harness.tablet_clients import TIMEOUT_S, TabletClient
from bench.harness.thrift import Session

PASSWORD = "the-password"
FIELDS = 5
METERS = "CREATE TABLE meters (meter TAG, temperature DOUBLE, kw DOUBLE, volts DOUBLE, pulses INT64, running BOOLEAN)"


class Figure(NamedTuple):
    """A measured value, with the range that meets its target."""

    name: str
    value: float
    most: float | None = None
    least: float | None = None

    @property
    def is_missed(self) -> bool:
        return (self.most is not None and self.value > self.most) or (
            self.least is not None and self.value < self.least
        )


class Meters:
    """Devices with three rounded random walks, a counter and a boolean. Their clocks are off by `offsets_ms`."""

    def __init__(self, count: int, seed: int) -> None:
        self.count = count
        self.offsets_ms = np.zeros(count, np.int64)
        self._rng = np.random.default_rng(seed)
        self._names = [f"meter-{number:05}" for number in range(count)]
        self._levels = self._rng.normal([[20], [50], [230]], 5, (3, count))
        self._pulses = self._rng.integers(1_000_000, size=count)
        self._switches = self._rng.integers(2, size=count)

    def rows(self, times_ms: np.ndarray | list[int]) -> pa.Table:
        """Return the next rows of all devices, one time after another."""
        shape = len(times_ms), self.count
        levels = self._levels[:, None] + self._rng.normal(0, 0.1, (3, *shape)).cumsum(axis=1)
        pulses = self._pulses + self._rng.integers(3, size=shape).cumsum(axis=0)
        switches = self._switches + (self._rng.random(shape) < 0.01).cumsum(axis=0)
        self._levels, self._pulses, self._switches = levels[:, -1], pulses[-1], switches[-1]
        columns = {
            "time": np.add.outer(times_ms, self.offsets_ms).ravel(),
            "meter": tag_column(self._names, np.tile(np.arange(self.count), len(times_ms))),
            "temperature": levels[0].round(1).ravel(),
            "kw": levels[1].round(2).ravel(),
            "volts": levels[2].round(1).ravel(),
            "pulses": pulses.ravel(),
            "running": switches.ravel() % 2 == 1,
        }
        return pa.table(columns)


class Node:
    """A running cluster of one node, with a session in one database."""

    def __init__(self, stack: ExitStack, database: str, **keys: Any) -> None:
        self.server = stack.enter_context(this_server(**keys))
        self.member = self.server.processes.member(1)
        self.client = stack.enter_context(closing(TabletClient(self.server, database)))
        self._session = stack.enter_context(closing(Session(self.server.ports[0], TIMEOUT_S)))
        for statement in ("SET SQL_DIALECT = TABLE", f"CREATE DATABASE {database}", f"USE {database}"):
            self.sql(statement)

    def sql(self, statement: str) -> dict[str, np.ndarray]:
        return self._session.execute(statement).decode()[1]

    def count(self, table: str, where: str = "true") -> int:
        return int(self.sql(f"SELECT count(*) AS n FROM {table} WHERE {where}")["n"][0])

    def write(self, body: bytes) -> None:
        self.client.request("/write", body, db=self.client.database, precision="ms")

    @property
    def cpu_ms(self) -> float:
        return cpu_ms(*self.server.pids)


class Network(ExitStack):
    """A center, and the edges and relays that are added to it. They stop at the end of a `with` block."""

    def __init__(self) -> None:
        super().__init__()
        self._nodes: list[Node] = []
        self._sites = 0

    def __enter__(self) -> Network:
        with ExitStack() as stack:
            keys = make_certificate(Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="iotdb-bench-"))))
            self._certificate = keys["rpc_tls_certificate"]
            self.center = Node(stack, "fleet", rpc_tls_optional="true", **keys)
            self.push(stack.pop_all())
        self._nodes.append(self.center)
        return self

    def edge(self, checkout: Path | None = None) -> Node:
        """Start an edge with an empty table of meters."""
        self._nodes.append(node := Node(self, "plant", checkout=checkout))
        node.sql(METERS)
        return node

    def relay(self, round_trip_ms: float = 0) -> Relay:
        relay = self.enter_context(closing(Relay([self.center.member.web_port])))
        relay.delay_s = round_trip_ms / 2_000
        return relay

    def add_site(self) -> str:
        self._sites += 1
        name = f"site{self._sites}"
        self.center.sql(f"CREATE USER {name} '{PASSWORD}'")
        self.center.sql(f"CREATE SITE {name} USER {name} INTO DATABASE fleet")
        return name

    def link(self, edge: Node, relay: Relay, interval_s: int = 1, site: str | None = None) -> str:
        """Link an edge over TLS, as a new site unless one is given. Return the name of both the link and the site."""
        name = site or self.add_site()
        edge.sql(
            f"CREATE LINK {name} FOR DATABASE plant TO 'https://127.0.0.1:{relay.port}' USER {name} "
            f"PASSWORD '{PASSWORD}' WITH (interval={interval_s}s, ca_file='{self._certificate}')"
        )
        return name

    def check(self, edge: Node, site: str, table: str = "meters") -> None:
        """Raise WrongResult unless the center has as many rows of a site as its edge, and no node has logged errors."""
        sent, received = edge.count(table), self.center.count(table, f"site = '{site}'")
        if sent != received:
            raise WrongResult(f"{site} has {sent} rows in {table}, and the center {received}")
        for node in self._nodes:
            if complaints := node.server.processes.complaints():
                raise WrongResult(f"{complaints[0]}\n{node.server.processes.tails()}")


def lines(rows: pa.Table, count: int, table: str = "meters") -> list[bytes]:
    """Return rows as requests of line protocol with `count` lines each."""
    return list(line_bodies(table, rows, count))


def now_ms() -> int:
    return time.time_ns() // 1_000_000


def seconds(count: int) -> Iterator[tuple[int, float]]:
    """Yield once a second, `count` times: the time of that second's rows, and its start on the monotonic clock."""
    began = time.monotonic()
    first_ms = now_ms()
    for number in range(count):
        sleep_until(began + number)
        yield first_ms + 1_000 * number, began + number


def sleep_until(moment: float) -> None:
    time.sleep(max(0, moment - time.monotonic()))
