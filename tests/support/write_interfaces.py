"""Every write interface behind one method, for the contract tests. A new interface must be added to INTERFACES."""

from __future__ import annotations

import base64
import csv
import http.client
import itertools
import json
import socket
import struct
import subprocess
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from enum import Enum
from pathlib import Path
from typing import Any

import paho.mqtt.client as paho

from iotdb_cluster.cli.client.connection import Disconnected, RemoteResultSet, RequestRefused, ServerConnection
from iotdb_cluster.cli.main import main
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.dialects import V0_12, V1_0, Dialect
from iotdb_cluster.dialects.write_outcomes import WriteOutcome, outcome_of_code
from iotdb_cluster.rpc.codec.idl import client
from tests.support.processes import Processes

ROOT = Path(__file__).parents[2]
PASSWORD = "contract-1"
WAIT_S = 60
_numbers = itertools.count(1)
_PACKED = {"BOOLEAN": "?", "INT32": "i", "INT64": "q", "FLOAT": "f", "DOUBLE": "d", "TIMESTAMP": "q", "DATE": "i"}


class Reply(Enum):
    """The outcome of a request, as an interface reports it to the sender."""

    STORED = "everything is stored"
    REJECTED = "some of it can never be stored; do not send it again"
    SEND_AGAIN = "not acknowledged"


@dataclass(frozen=True)
class Point:
    """A point to write, with names spelled as in SQL. A DATE value is yyyymmdd, and a BLOB value is bytes."""

    device: str
    time: int
    value: Any
    name: str = "v"
    type: str = "DOUBLE"

    @property
    def path(self) -> str:
        return f"{self.device}.{self.name}"

    @property
    def text(self) -> str:
        """The value as an untyped string, without quotes."""
        if self.type == "DATE":
            return f"{self.value // 10_000}-{self.value // 100 % 100:02}-{self.value % 100:02}"
        if self.type == "BLOB":
            return f"X'{self.value.hex()}'"
        return str(self.value).lower() if self.type == "BOOLEAN" else str(self.value)

    @property
    def literal(self) -> str:
        return f"'{self.text}'" if self.type in ("TEXT", "STRING", "DATE") else self.text

    @property
    def packed(self) -> bytes:
        if self.type in _PACKED:
            return struct.pack(f">{_PACKED[self.type]}", self.value)
        data = self.value if self.type == "BLOB" else self.value.encode()
        return struct.pack(">i", len(data)) + data


def unique(prefix: str) -> str:
    return f"{prefix}{next(_numbers)}"


def password_of(user: str) -> str:
    return "root" if user == "root" else PASSWORD


def connect(port: int, user: str = "root", dialect: Dialect | None = V1_0, tables: bool = False) -> ServerConnection:
    """Open a session. With `dialect=None`, send no version, as 0.12 clients and Go 1.x clients do."""
    connection = ServerConnection("127.0.0.1", port)
    try:
        if dialect is None:
            response = connection.call("openSession", client().TSOpenSessionReq(2, "UTC", user, password_of(user)))
            connection.raise_for_status(response.status)
            connection.session = response.sessionId
            connection.socket.settimeout(WAIT_S)
        else:
            connection.open(user, password_of(user), "UTC", dialect, tables)
    except BaseException:
        connection.abandon()
        raise
    return connection


def rows_of(connection: ServerConnection, text: str) -> list[tuple[Any, ...]]:
    results = connection.execute(text)
    assert isinstance(results, RemoteResultSet), results
    pages = [zip(*(column.cells.tolist() for column in page.columns), strict=True) for page in results.pages()]
    return [row for page in pages for row in page]


def until(condition: Callable[[], Any], seconds: float = WAIT_S) -> Any:
    """Poll a condition until it is true or the time is up, and return its last result."""
    end = time.monotonic() + seconds
    while not (result := condition()) and time.monotonic() < end:
        time.sleep(0.05)
    return result


@contextmanager
def reserved_port() -> Iterator[int]:
    """Reserve a port that a node can listen on and that the system does not assign to other sockets."""
    with socket.socket() as held:
        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        held.bind(("127.0.0.1", 0))
        yield held.getsockname()[1]


@dataclass
class Target:
    """Node 1 of a cluster of processes, with a connection logged in as root."""

    cluster: Processes
    mqtt_port: int
    admin: ServerConnection = field(init=False)

    def __post_init__(self) -> None:
        self.admin = connect(self.port)

    @property
    def port(self) -> int:
        return self.cluster.ports[0]

    def run(self, *statements: str) -> None:
        for statement in statements:
            self.admin.execute(statement)

    def user(self, *grants: str) -> str:
        """Create a user with grants such as "WRITE ON root.a.**"."""
        name = unique("user")
        self.run(f"CREATE USER {name} '{PASSWORD}'", *(f"GRANT {grant} TO USER {name}" for grant in grants))
        return name

    def stored(self, points: Sequence[Point], connection: ServerConnection | None = None) -> list[Point]:
        """Return those of the points that a query finds with their value."""
        values = {}
        for device, name in {(point.device, point.name) for point in points}:
            rows = rows_of(connection or self.admin, f"SELECT {name} FROM {device}")
            values |= {(f"{device}.{name}", row[0]): row[1] for row in rows}
        return [point for point in points if values.get((point.path, point.time)) == _as_read(point)]

    def http(self, method: str, path: str, body: Any = None, user: str = "root") -> str:
        token = base64.b64encode(f"{user}:{password_of(user)}".encode()).decode()
        with closing(http.client.HTTPConnection("127.0.0.1", self.cluster.member(1).web_port, WAIT_S)) as connection:
            headers = {"Authorization": f"Basic {token}", "Content-Type": "application/json"}
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            return connection.getresponse().read().decode()

    def metric(self, sample: str) -> float:
        lines = self.http("GET", "/metrics").splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith(sample))


def _as_read(point: Point) -> Any:
    if point.type == "BLOB":
        return point.value.decode("latin-1").encode()
    return point.value.encode() if isinstance(point.value, str) else point.value


def _reply(statuses: Sequence[tuple[int, str | None, bool | None]], dialect: Dialect) -> Reply:
    outcome = max(outcome_of_code(code, dialect, message, retry) for code, message, retry in statuses)
    return {WriteOutcome.STORED: Reply.STORED, WriteOutcome.REJECTED: Reply.REJECTED}.get(outcome, Reply.SEND_AGAIN)


class Interface:
    """One request of one user. It is prepared while the cluster is healthy; `send` may be called repeatedly.

    `modules`: the source files that hand this interface's rows to the write service. `has_current_types`: the client
    can name all ten types. `reports_errors`: it returns an error to the sender, which is not so for MQTT and
    continuous queries. `copies`: the rows come from a query, so a column has one type.
    """

    modules: tuple[str, ...] = ()
    has_current_types = True
    reports_errors = True
    copies = False

    def __init__(self, target: Target, points: Sequence[Point], user: str = "root") -> None:
        self.target, self.points, self.user = target, points, user

    def send(self) -> Reply:
        raise NotImplementedError

    def close(self) -> None:
        """Release the resources used to send the write, such as its connection."""


class Thrift(Interface):
    modules = ("rpc/clients/insert_calls.py",)
    dialect: Dialect | None = V1_0
    tables = False

    def __init__(self, target: Target, points: Sequence[Point], user: str = "root") -> None:
        super().__init__(target, points, user)
        self.connection = connect(target.port, user, self.dialect, self.tables)
        weakref.finalize(self, self.connection.abandon)  # a node may be killed before the constructor returns

    def request(self) -> tuple[str, Any]:
        raise NotImplementedError

    def send(self) -> Reply:
        try:
            response = self.connection.call(*self.request())
        except Disconnected:
            return Reply.SEND_AGAIN
        status = getattr(response, "status", response)
        parts = status.subStatus if status.code in (302, 506) else [status]
        if self.dialect is not V1_0 and status.code == 506:  # there 400 is the code of a malformed path
            parts = [client().TSStatus(315) if "legal path" in (part.message or "") else part for part in parts]
        return _reply([(part.code, part.message, part.needRetry) for part in parts], self.dialect or V0_12)

    def close(self) -> None:
        self.connection.close()

    def lists(self) -> tuple[int, list[str], list[list[str]]]:
        return self.connection.session, [point.device for point in self.points], [[point.name] for point in self.points]


class Records(Thrift):
    def request(self) -> tuple[str, Any]:
        values = [bytes([ClientType[point.type]]) + point.packed for point in self.points]
        return "insertRecords", client().TSInsertRecordsReq(*self.lists(), values, [p.time for p in self.points])


class RecordsWithoutVersion(Records):
    """Sends `insertRecords` without a client version, as Go 1.x clients and Telegraf do."""

    dialect = None


class Tablets(Thrift):
    def request(self) -> tuple[str, Any]:
        points = self.points
        return "insertTablets", client().TSInsertTabletsReq(
            *self.lists(),
            [point.packed for point in points],
            [struct.pack(">q", point.time) for point in points],
            [[int(ClientType[point.type])] for point in points],
            [1] * len(points),
        )


class StringRecords(Thrift):
    def request(self) -> tuple[str, Any]:
        values, times = [[point.text] for point in self.points], [point.time for point in self.points]
        return "insertStringRecords", client().TSInsertStringRecordsReq(*self.lists(), values, times)


class OldStringRecords(StringRecords):
    dialect = V0_12
    has_current_types = False


def _insert(point: Point) -> str:
    return f"INSERT INTO {point.device}(timestamp, {point.name}) VALUES ({point.time}, {point.literal})"


class SqlInsert(Thrift):
    modules = ("coordinator/tree_statements.py",)

    def request(self) -> tuple[str, Any]:
        statements = list(map(_insert, self.points))
        return "executeBatchStatement", client().TSExecuteBatchStatementReq(self.connection.session, statements)


class Rest(Interface):
    modules = ("server/http/rest/calls.py", "server/http/rest/inserts.py")

    def send(self) -> Reply:
        body = {
            "devices": [point.device for point in self.points],
            "timestamps": [point.time for point in self.points],
            "measurements_list": [[point.name] for point in self.points],
            "data_types_list": [[point.type] for point in self.points],
            "values_list": [[p.value.decode() if p.type == "BLOB" else p.value] for p in self.points],
            "is_aligned": False,
        }
        try:
            response = json.loads(self.target.http("POST", "/rest/v2/insertRecords", body, self.user))
        except OSError, http.client.HTTPException:
            return Reply.SEND_AGAIN
        message = response["message"].partition(" (and ")[0]
        return _reply([(response["code"], message, None)], V1_0)


class Mqtt(Interface):
    """Publishes one message per point with Paho and MQTT 5, whose acknowledgements distinguish stored from rejected."""

    modules = ("server/mqtt/ingest.py", "server/mqtt/payloads.py")
    reports_errors = False

    def __init__(self, target: Target, points: Sequence[Point], user: str = "root") -> None:
        super().__init__(target, points, user)
        self.client: Any = None
        self._connect()

    def _connect(self) -> None:
        self.close()
        self.reasons: list[Any] = []
        self.client = paho.Client(paho.CallbackAPIVersion.VERSION2, protocol=paho.MQTTv5)
        self.client.username_pw_set(self.user, password_of(self.user))
        self.client.on_publish = lambda _client, _data, _id, reason, _properties: self.reasons.append(reason)
        self.client.connect("127.0.0.1", self.target.mqtt_port)
        self._loop(self.client.is_connected)

    def _loop(self, done: Callable[[], bool]) -> None:
        end = time.monotonic() + WAIT_S
        while not done() and self.client.loop(0.1) == paho.MQTT_ERR_SUCCESS:
            assert time.monotonic() < end, "neither an acknowledgement nor a disconnection"

    def message(self, point: Point) -> tuple[str, dict[str, Any]]:
        value = point.text if point.type in ("DATE", "BLOB") else point.value
        message = {"device": point.device, "timestamp": point.time, "measurements": [point.name], "values": [value]}
        return "contract", message

    def send(self) -> Reply:
        if self.client.socket() is None:
            self._connect()
        self.reasons.clear()
        for point in self.points:
            topic, message = self.message(point)
            self.client.publish(topic, json.dumps(message), qos=1)
        self._loop(lambda: len(self.reasons) == len(self.points))
        if len(self.reasons) < len(self.points):
            return Reply.SEND_AGAIN
        return Reply.REJECTED if any(reason.is_failure for reason in self.reasons) else Reply.STORED

    def close(self) -> None:
        if self.client is not None and self.client.socket() is not None:
            self.client.socket().close()


class Import(Interface):
    """`iotdb import` of a CSV file with typed headers, as exporters write it."""

    modules = ("cli/import_export/tablet_sender.py",)

    def send(self) -> Reply:
        file = self.target.cluster.directory / f"{unique('points')}.csv"
        columns = {point.path: point.type for point in reversed(self.points)}
        with file.open("w", newline="", encoding="utf-8") as opened:
            writer = csv.writer(opened)
            writer.writerow(["Time", *(f"{path}({kind})" for path, kind in columns.items())])
            for point in self.points:
                text = f"0x{point.value.hex()}" if point.type == "BLOB" else point.text
                writer.writerow([point.time, *(text if path == point.path else "" for path in columns)])
        login = ["-p", str(self.target.port), "-u", self.user, "-pw", password_of(self.user)]
        words = ["import", str(file), *login, "--time-format", "ms", "--replace", "--retry-seconds", "1"]
        if threading.current_thread() is threading.main_thread():  # saves the start of a process
            try:
                code = main(words)
            except SystemExit as ended:
                code = ended.code
        else:
            command = [sys.executable, "-m", "iotdb_cluster", *words]
            result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=3 * WAIT_S)
            assert "Traceback" not in result.stderr, result.stderr
            code = result.returncode
        if not code:
            return Reply.STORED
        return Reply.REJECTED if file.with_name(f"{file.name}.failed").exists() else Reply.SEND_AGAIN


class SelectInto(Thrift):
    """Copies the points from series that root has filled."""

    modules = ("query/planner/into.py",)
    copies = True

    def __init__(self, target: Target, points: Sequence[Point], user: str = "root") -> None:
        source = f"root.source.{unique('d')}"
        series = list({point.path: point for point in points}.values())
        names = {point.path: f"s{number}" for number, point in enumerate(series)}
        target.run(*(f"CREATE TIMESERIES {source}.{names[point.path]} {point.type}" for point in series))
        target.run(*(_insert(Point(source, p.time, p.value, names[p.path], p.type)) for p in points))
        if user != "root":
            target.run(f"GRANT READ_DATA ON {source}.** TO USER {user}")
        targets = ", ".join(f"{point.device}({point.name})" for point in series)
        self.select = f"SELECT {', '.join(names.values())} INTO {targets} FROM {source}"
        super().__init__(target, points, user)

    def request(self) -> tuple[str, Any]:
        connection = self.connection
        return "executeStatementV2", client().TSExecuteStatementReq(
            connection.session, self.select, connection.statement, 1_000, 5_000
        )


class ContinuousQuery(SelectInto):
    """Writes through a continuous query with one window that covers all time. A skipped window counts as rejected."""

    reports_errors = False

    def __init__(self, target: Target, points: Sequence[Point], user: str = "root", delay_s: float = 0.3) -> None:
        super().__init__(target, points, user)
        self.name = unique("cq")
        if user != "root":
            target.run(f"GRANT USE_CQ ON root.** TO USER {user}")
        while True:
            self.due_s = time.time() + delay_s
            resample = f"EVERY 1000d BOUNDARY {int(self.due_s * 1000)} RANGE 30000d"
            self.connection.execute(f"CREATE CQ {self.name} RESAMPLE {resample} BEGIN {self.select} END")
            if time.time() < self.due_s - delay_s / 2:  # the caller has as long again to prepare a fault
                break
            target.run(f"DROP CQ {self.name}")
            delay_s *= 2

    def _failures(self) -> list[str]:
        logs = "".join(self.target.cluster.log(member.number) for member in self.target.cluster.members)
        return [line for line in logs.splitlines() if f"continuous query {self.name} from" in line]

    def send(self) -> Reply:
        earlier = len(self._failures())

        def reply() -> Reply | None:
            failures = self._failures()[earlier + bool(earlier) :]  # an attempt may have begun before this call
            if failures:
                return Reply.SEND_AGAIN if "until it succeeds" in failures[-1] else Reply.REJECTED
            try:
                with closing(connect(self.target.port)) as reader:
                    if reader.properties.isReadOnly:
                        return Reply.SEND_AGAIN if time.time() > self.due_s + 1 else None
                    return Reply.STORED if len(self.target.stored(self.points, reader)) == len(self.points) else None
            except RequestRefused:  # no quorum
                return Reply.SEND_AGAIN if time.time() > self.due_s + 1 else None

        result = until(reply)
        assert result is not None, "the window neither succeeded nor failed"
        return result

    def close(self) -> None:
        super().close()
        self.target.run(f"DROP CQ {self.name}")


INTERFACES: list[type[Interface]] = [
    Records,
    RecordsWithoutVersion,
    Tablets,
    StringRecords,
    OldStringRecords,
    SqlInsert,
    Rest,
    Mqtt,
    Import,
    SelectInto,
    ContinuousQuery,
]
