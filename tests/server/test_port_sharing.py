"""Writes, probes and administration succeed while other clients, even of the same user, exhaust a connection pool."""

from __future__ import annotations

import json
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection

import pytest

from bench.harness.http import AUTHORIZATION
from iotdb_cluster.cli.client.connection import RequestRefused
from iotdb_cluster.common.limits import KIB, MIB
from tests.support import mqtt_packets as mqtt
from tests.support.processes import Processes
from tests.support.write_interfaces import Target, connect, reserved_port, rows_of, unique, until

pytestmark = pytest.mark.slow

KEYS = {
    "enable_mqtt_service": "true",
    "mqtt_max_connections": 3,
    "max_concurrent_client_num": 8,
    "web_max_connections": 10,
    "web_max_requests": 2,
    "client_buffer_memory_mb": 1,
}
HEADERS = {"Authorization": AUTHORIZATION, "Content-Type": "application/json"}
ACCEPTED, UNAVAILABLE = b"\x20\x02\x00\x00", b"\x20\x02\x00\x03"


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Target]:
    directory = tmp_path_factory.mktemp("sharing")
    with reserved_port() as port, Processes(directory, nodes=1, mqtt_port=port, **KEYS) as cluster:
        target = Target(cluster, port)
        with closing(target.admin):
            target.run("INSERT INTO root.s.d(time, v) VALUES (1, 1)")
            yield target
        assert cluster.complaints() == []


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as opened:
        yield opened


def post(node: Target, stack: ExitStack, path: str, body: str, missing: int = 0) -> HTTPConnection:
    """Send a request, except for `missing` bytes. The timeout is shorter than those of the server."""
    connection = stack.enter_context(closing(HTTPConnection("127.0.0.1", node.cluster.member(1).web_port, 25)))
    connection.request("POST", path, body, {**HEADERS, "Content-Length": str(len(body) + missing)})
    return connection


def sql(node: Target, route: str, text: str, user: str = "root") -> dict:
    return json.loads(node.http("POST", f"/rest/{route}", {"sql": text}, user))


def write(node: Target, padding: int = 0) -> None:
    table = unique("t")
    with ExitStack() as stack:
        lines = f"#{' ' * padding}\n{table} v=7 1"
        assert stack.enter_context(post(node, stack, "/write?db=d", lines).getresponse()).status == 204
    with closing(connect(node.port, tables=True)) as session:
        assert rows_of(session, f"SELECT v FROM d.{table}") == [(7,)]


def assert_probes_pass(node: Target) -> None:
    assert json.loads(node.http("GET", "/health"))["serving"] is True
    assert json.loads(node.http("GET", "/ready")) == {"ready": True}
    assert node.metric("iotdb_up ") == 1


def assert_logged(node: Target, text: str) -> None:
    assert until(lambda: text in node.cluster.log(1))


def test_all_writers_are_served_beyond_connection_limit(node: Target, stack: ExitStack) -> None:
    responses = [stack.enter_context(post(node, stack, "/write?db=d", "c v=1").getresponse()) for _ in range(15)]
    assert {response.status for response in responses} == {204}
    assert responses[-1].will_close
    assert_probes_pass(node)
    assert_logged(node, "web_max_connections: closing connections after their response")


def test_stalled_uploads_do_not_block_writes_or_probes(node: Target, stack: ExitStack) -> None:
    for _ in range(100):
        post(node, stack, "/write?db=d", "c v=", missing=100)
    write(node)
    assert_probes_pass(node)
    assert_logged(node, "web_max_connections: closing idle and stalled connections")


def test_stalled_uploads_are_evicted_when_writes_need_memory(node: Target, stack: ExitStack) -> None:
    for _ in range(5):
        post(node, stack, "/write?db=d", "#" * 300 * KIB, missing=100)
    assert_logged(node, "transfers wait for memory")
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda padding: write(node, padding), (0, 500 * KIB, 2 * MIB, 3 * MIB)))
    assert_logged(node, "ending stalled transfers")


def test_an_unread_response_blocks_no_other_and_stays_readable(node: Target, stack: ExitStack) -> None:
    node.run(f"INSERT INTO root.s.long(time, v) VALUES (1, '{'x' * MIB}')")
    text = f"SELECT {', '.join('v' * 20)} FROM root.s.long"
    unread = stack.enter_context(post(node, stack, "/rest/v2/query", json.dumps({"sql": text})).getresponse())
    assert sql(node, "v2/query", text)["values"] == [["x" * MIB]] * 20
    assert json.load(unread)["values"] == [["x" * MIB]] * 20


def test_slow_queries_delay_only_the_queries_of_their_client(node: Target, stack: ExitStack) -> None:
    user = node.user("READ ON root.**")
    endless = "SELECT count(v) FROM root.s.d GROUP BY ([0, 100000000000), 1ms) HAVING count(v) > 5"
    for _ in range(8):
        post(node, stack, "/rest/v2/query", json.dumps({"sql": endless}))
    assert_logged(node, "web_max_connections: refusing queries")
    assert until(lambda: str(sql(node, "v2/query", "SHOW QUERIES")).count("HAVING") == 2)
    write(node)
    assert sql(node, "v2/query", "SELECT v FROM root.s.d", user)["values"] == [[1]]
    assert sql(node, "v2/nonQuery", "KILL ALL QUERIES")["code"] == 200


def test_a_cheap_query_gets_past_the_slow_ones_of_its_own_client(node: Target, stack: ExitStack) -> None:
    def running() -> int:
        return str(sql(node, "v2/query", "SHOW QUERIES")).count("HAVING")

    assert until(lambda: running() == 0)
    endless = "SELECT count(v) FROM root.s.d GROUP BY ([0, 100000000000), 1ms) HAVING count(v) > 5"
    for _ in range(2):
        post(node, stack, "/rest/v2/query", json.dumps({"sql": endless}))
    assert until(lambda: running() == 2)
    assert sql(node, "v2/query", "SELECT v FROM root.s.d")["values"] == [[1]]
    assert running() == 2
    assert sql(node, "v2/nonQuery", "KILL ALL QUERIES")["code"] == 200


def test_a_full_mqtt_port_allows_takeovers_and_other_clients(node: Target, stack: ExitStack) -> None:
    def device(name: str, user: str = "root") -> mqtt.Link:
        return stack.enter_context(closing(mqtt.Link(node.mqtt_port, mqtt.connect(user=user, client_id=name))))

    first, second, third = map(device, "abc")
    for _ in range(80):
        stack.enter_context(socket.create_connection(("127.0.0.1", node.mqtt_port)))
    assert device("d").connack == UNAVAILABLE
    assert device("a").acknowledged(mqtt.message("root.s.a", 1)) == [0]
    assert device("e", node.user()).connack == ACCEPTED
    assert (first.receive(), second.receive()) == (mqtt.CLOSED, mqtt.CLOSED)
    assert third.exchange(mqtt.PINGREQ) == mqtt.PINGRESP
    assert_logged(node, "mqtt_max_connections: refusing logins")


def test_a_full_client_port_admits_the_administrator_and_other_clients(node: Target, stack: ExitStack) -> None:
    leaking, other = node.user(), node.user("READ ON root.**")
    for _ in range(7):
        stack.callback(connect(node.port, leaking).abandon)
    for _ in range(5):
        stack.enter_context(socket.create_connection(("127.0.0.1", node.port)))
    with pytest.raises(RequestRefused, match="max_concurrent_client_num"):
        connect(node.port, leaking)
    for user in ("root", other):
        assert rows_of(stack.enter_context(closing(connect(node.port, user))), "SELECT v FROM root.s.d") == [(1, 1)]
