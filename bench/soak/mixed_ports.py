"""The clients of the mixed soak that keep every port busy: valid ones, stalled ones and oversized ones."""

from __future__ import annotations

import itertools
import json
import random
import socket
import struct
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from typing import Any, NamedTuple

import numpy as np
import psycopg

from bench.harness.http import AUTHORIZATION
from bench.harness.mqtt import CONNACK, packet, string
from bench.harness.thrift import DOUBLE, THRIFT, RequestFailed, Session
from bench.soak.mixed_clients import DATABASE, TIMEOUT_S, WRITE_PATH, Client, Web, expect, now_ms
from iotdb_cluster.cli.local_cluster.loopback import LoopbackNode
from iotdb_cluster.common.limits import GIB, KIB, MIB

STALL_EVERY_S = 45  # the stalled clients of all ports come at the same time, ...
STALL_S = 15  # ... and stay this long
DISCARD_EVERY_S = 30
CONCURRENT_LOGINS = 15  # one after another, they would take the whole time on a busy node
TABLET_ROWS = 1_000
TABLET_COLUMNS = 400  # 3 MiB in total
BULK_DEVICES = 100
BULK_TIMES = 120  # lines of over 1 MiB in total
REST_ROWS = 2_000
MQTT_DEVICES = 20
UNREAD_RESULTS = 4
PREPARED_MAX = 200  # statements of 256 KiB
PINGREQ = packet(0xC0, b"")
PINGRESP = packet(0xD0, b"")


class NodePorts(NamedTuple):
    """A node and its optional ports."""

    node: LoopbackNode
    influx: int
    mqtt: int
    postgres: int


def configure_ports(node: LoopbackNode, holders: ExitStack) -> NodePorts:
    """Enable all ports of a node that has not started yet. `holders` keeps outgoing connections from taking them."""
    numbers = []
    for _ in range(3):
        holder = holders.enter_context(socket.socket())
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("127.0.0.1", 0))
        numbers.append(holder.getsockname()[1])
    ports = NodePorts(node, *numbers)
    node.conf.mkdir(parents=True)
    (node.conf / "iotdb-engine.properties").write_text(
        f"enable_influx_port=true\ninflux_port={ports.influx}\n"
        f"enable_mqtt_service=true\nmqtt_port={ports.mqtt}\n"
        f"enable_postgres_port=true\npostgres_port={ports.postgres}\n"
    )
    return ports


# --- connections that have logged in ----------------------------------------------------------------------------------


def _connect(port: int, stack: ExitStack) -> socket.socket:
    return stack.enter_context(socket.create_connection(("127.0.0.1", port), TIMEOUT_S))


def _receive(connection: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size:
        if not (part := connection.recv(size - len(data))):
            raise ConnectionError("the server closed the connection")
        data += part
    return data


def _thrift(ports: NodePorts, stack: ExitStack) -> socket.socket:
    return stack.enter_context(closing(Session(ports.node.client_port, TIMEOUT_S))).socket


def _web(ports: NodePorts, stack: ExitStack) -> socket.socket:
    return _connect(ports.node.web_port, stack)


def _influx(ports: NodePorts, stack: ExitStack) -> socket.socket:
    return _connect(ports.influx, stack)


def _mqtt(ports: NodePorts, stack: ExitStack) -> socket.socket:
    connection = _connect(ports.mqtt, stack)
    login = string("MQTT") + b"\x04\xc2\x00\x00" + string("") + string("root") + string("root")
    connection.sendall(packet(0x10, login))
    expect("CONNACK", _receive(connection, 4), CONNACK)
    return connection


def _postgres(ports: NodePorts, stack: ExitStack) -> socket.socket:
    connection = _connect(ports.postgres, stack)
    startup = struct.pack(">i", 3 << 16) + f"user\0root\0database\0{DATABASE}\0\0".encode()
    connection.sendall(_postgres_message(b"", startup))
    expect("the request for a password", _receive(connection, 9), b"R\0\0\0\x08\0\0\0\x03")
    connection.sendall(_postgres_message(b"p", b"root\0"))
    expect("the errors of a login", _postgres_errors(connection), [])
    return connection


def _postgres_message(kind: bytes, body: bytes) -> bytes:
    return kind + struct.pack(">i", len(body) + 4) + body


def _postgres_errors(connection: socket.socket) -> list[bytes]:
    """Read messages until the server is ready for a query, and return the SQLSTATE of each error."""
    states = []
    while True:
        kind, length = struct.unpack(">ci", _receive(connection, 5))
        body = _receive(connection, length - 4)
        if kind == b"Z":
            return states
        if kind == b"E":
            states.append(body.partition(b"\0C")[2][:5])


def _http_head(size: int) -> bytes:
    head = f"POST {WRITE_PATH} HTTP/1.1\r\nHost: a\r\nAuthorization: {AUTHORIZATION}\r\nContent-Length: {size}\r\n\r\n"
    return head.encode()


def _mqtt_head(size: int) -> bytes:
    """Return the start of a PUBLISH whose size is between 16 KiB and 2 MiB."""
    return bytes([0x30, size & 127 | 128, size >> 7 & 127 | 128, size >> 14]) + string(DATABASE)


class Protocol(NamedTuple):
    """How to misbehave on one port. `head` announces a request of a given size."""

    account: str  # the memory account of its uploads
    connect: Callable[[NodePorts, ExitStack], socket.socket]
    head: Callable[[int], bytes]
    stalled_count: int
    stalled_bytes: int  # each port's stalled clients together send more than client_buffer_memory_mb
    oversized_bytes: int
    refusal: bytes  # how the response to an oversized request begins; empty if the connection is just closed
    skips_oversized: bool = False  # the node reads and discards such a request, and stays connected


PROTOCOLS = (
    Protocol("thrift", _thrift, lambda size: size.to_bytes(4), 12, 12 * MIB, GIB, b""),
    Protocol("web_writes", _web, _http_head, 36, 4 * MIB, 64 * MIB, b"HTTP/1.1 413"),
    Protocol("influx_writes", _influx, _http_head, 36, 4 * MIB, 64 * MIB, b"HTTP/1.1 413"),
    Protocol("mqtt", _mqtt, _mqtt_head, 150, 960 * KIB, 2 * MIB - 1, PINGRESP, skips_oversized=True),
    Protocol("postgres", _postgres, lambda size: b"Q" + size.to_bytes(4), 40, 3_584 * KIB, 64 * MIB, b"E"),
)


# --- misbehaving clients ----------------------------------------------------------------------------------------------


def is_quiet() -> bool:
    """Return whether the stalled clients have been absent for some time."""
    return time.monotonic() % STALL_EVERY_S > STALL_S + 5


def _until_next_stall_s() -> float:
    return -time.monotonic() % STALL_EVERY_S


def stalled_requests(ports: NodePorts, protocol: Protocol) -> Client:
    """Send large requests except for their ends, as far as the node accepts them."""
    data = memoryview(protocol.head(protocol.stalled_bytes + KIB) + b" " * protocol.stalled_bytes)
    while True:
        yield _until_next_stall_s()
        end_s = time.monotonic() + STALL_S
        with ExitStack() as stack:
            with ThreadPoolExecutor(CONCURRENT_LOGINS) as pool:
                logins = [pool.submit(protocol.connect, ports, stack) for _ in range(protocol.stalled_count)]
            unsent = {login.result(): data for login in logins}
            for connection in unsent:
                connection.setblocking(False)
            while time.monotonic() < end_s:
                unsent = {connection: rest for connection, rest in _send_available(unsent) if rest}
                yield 0.1


def _send_available(unsent: dict[socket.socket, memoryview]) -> Iterator[tuple[socket.socket, memoryview]]:
    """Send what each socket takes, and yield the rest for those that the node has not closed."""
    for connection, data in unsent.items():
        try:
            yield connection, data[connection.send(data) :]
        except BlockingIOError:
            yield connection, data
        except ConnectionError:
            continue


def oversized_requests(ports: NodePorts) -> Client:
    """Announce a request above the limit of each port, which must refuse it at once or, for MQTT, skip it."""
    for protocol in itertools.cycle(PROTOCOLS):
        with ExitStack() as stack:
            connection = protocol.connect(ports, stack)
            connection.sendall(protocol.head(protocol.oversized_bytes))
            if protocol.skips_oversized:
                connection.sendall(b" " * (protocol.oversized_bytes - len(string(DATABASE))) + PINGREQ)
            response = b""
            with suppress(ConnectionResetError):
                response = connection.recv(100)
            expect(
                f"an oversized request ({protocol.account})", response[: len(protocol.refusal) or 1], protocol.refusal
            )
        yield 2


def discarding(node: LoopbackNode) -> Client:
    """Discard the kept parts of oversized MQTT messages, which never expire."""
    with closing(Web(node)) as web:
        while True:
            web.sql("DISCARD MQTT MESSAGES", "/rest/table/v1/nonQuery")
            yield DISCARD_EVERY_S


def postgres_hoarding(ports: NodePorts) -> Client:
    """Leave large results unread, and prepare large statements until the node refuses."""
    text = b"SHOW jit --" + b" " * 256 * KIB
    while True:
        yield _until_next_stall_s()
        with ExitStack() as stack:
            for _ in range(UNREAD_RESULTS):
                _postgres(ports, stack).sendall(_postgres_message(b"Q", b"SELECT * FROM readings\0"))
            connection = _postgres(ports, stack)
            for number in range(PREPARED_MAX):
                parse = _postgres_message(b"P", b"s%d\0%s\0\0\0" % (number, text))
                try:
                    connection.sendall(parse + _postgres_message(b"S", b""))
                    errors = _postgres_errors(connection)
                except ConnectionError:  # closed together with the port's stalled uploads
                    break
                if errors:
                    expect("too many prepared statements", errors, [b"53200"])
                    break
                if time.monotonic() % STALL_EVERY_S > STALL_S:
                    break
                yield 0
            yield max(0, STALL_S - time.monotonic() % STALL_EVERY_S)


# --- valid clients ----------------------------------------------------------------------------------------------------


def _tree_sum(session: Session, device: str, first: int, last: int) -> float:
    _, columns = session.execute(f"SELECT sum(s0) FROM {device} WHERE time BETWEEN {first} AND {last}").decode()
    return float(next(iter(columns.values()))[0])


def thrift_tablets(ports: NodePorts, rng: random.Random) -> Client:
    """Write tablets that are large enough to compete with stalled uploads for memory."""
    device, names = f"root.soak.wide{ports.node.number}", [f"s{column}" for column in range(TABLET_COLUMNS)]
    numbers = np.random.default_rng(rng.getrandbits(32))
    with closing(Session(ports.node.client_port, TIMEOUT_S)) as session:
        while True:
            times = now_ms() - np.arange(TABLET_ROWS)[::-1]
            values = numbers.integers(0, 100, (TABLET_COLUMNS, TABLET_ROWS))
            cells, types = values.astype(">f8").tobytes(), [DOUBLE] * TABLET_COLUMNS
            tablet = THRIFT.TSInsertTabletReq(
                session.id, device, names, cells, times.astype(">i8").tobytes(), types, TABLET_ROWS
            )
            session.call("insertTablet", tablet)
            expect(device, _tree_sum(session, device, times[0], times[-1]), values[0].sum())
            yield 10


def rest_tablets(ports: NodePorts, rng: random.Random) -> Client:
    device = f"root.soak.rest{ports.node.number}"
    with closing(Session(ports.node.client_port, TIMEOUT_S)) as session:
        while True:
            first, values = now_ms() - REST_ROWS, rng.choices(range(100), k=REST_ROWS)
            tablet = {"device": device, "measurements": ["s0"], "data_types": ["INT64"], "is_aligned": False}
            body = json.dumps({**tablet, "timestamps": list(range(first, first + REST_ROWS)), "values": [values]})
            with closing(Web(ports.node)) as web:
                expect("a tablet", json.loads(web.call("/rest/v2/insertTablet", body)[1])["code"], 200)
            expect(device, _tree_sum(session, device, first, first + REST_ROWS - 1), sum(values))
            yield 3


def _check_table(ports: NodePorts, table: str, first: int, last: int, values: list[int]) -> None:
    condition = f"sender = 'n{ports.node.number}' AND time BETWEEN {first} AND {last}"
    with closing(Web(ports.node)) as web:
        query = f"SELECT count(*), sum(v) FROM {table} WHERE {condition}"
        expect(query, web.sql(query), [[len(values), sum(values)]])


def influx_batches(ports: NodePorts, rng: random.Random) -> Client:
    """Write bodies that are large enough to compete with stalled uploads for memory."""
    sender = f"n{ports.node.number}"
    while True:
        first, values = now_ms(), rng.choices(range(1_000), k=BULK_DEVICES * BULK_TIMES)
        with closing(Web(ports.node, ports.influx)) as web:
            web.write(
                f"bulk,sender={sender},host={index % BULK_DEVICES:060} v={v}i {first + index // BULK_DEVICES}"
                for index, v in enumerate(values)
            )
        _check_table(ports, "bulk", first, first + BULK_TIMES, values)
        yield 10


def mqtt_devices(ports: NodePorts, rng: random.Random) -> Client:
    with ExitStack() as stack:
        devices = [_mqtt(ports, stack) for _ in range(MQTT_DEVICES)]
        for number in itertools.count():
            timestamp, values = now_ms(), rng.choices(range(1_000), k=MQTT_DEVICES)
            for index, (device, value) in enumerate(zip(devices, values, strict=True)):
                line = f"published,sender=n{ports.node.number},id=d{index} v={value}i {timestamp}000000"
                device.sendall(packet(0x32, string(DATABASE) + b"\0\1" + line.encode()))
            for device in devices:
                expect("PUBACK", _receive(device, 4), b"\x40\x02\0\1")
            if number % 10 == 0:
                _check_table(ports, "published", timestamp, timestamp, values)
            yield 1


def postgres_queries(ports: NodePorts, expected: dict[str, list[list[Any]]], rng: random.Random) -> Client:
    portable = [query for query in expected if "DISTINCT" in query or "OFFSET" in query]
    try:
        with psycopg.connect(f"postgresql://root:root@127.0.0.1:{ports.postgres}/{DATABASE}", autocommit=True) as link:
            while True:
                query = rng.choice(portable)
                expect(query, [list(row) for row in link.execute(query.encode())], expected[query])
                yield 2
    except psycopg.Error as error:
        raise RequestFailed(f"{error.sqlstate}: {error}") from None
