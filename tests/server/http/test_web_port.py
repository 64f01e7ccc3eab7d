"""Tests the web port with a fake node: monitoring of a busy node, password transport, and timeouts."""

from __future__ import annotations

import asyncio
import json
import socket
import ssl
import threading
import time
import urllib.error
import urllib.request
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from urllib.error import HTTPError

import pytest

from bench.harness.http import AUTHORIZATION
from iotdb_cluster.cluster.config import NodeAddress, NodeMemory, Settings
from iotdb_cluster.operations.metrics import Metric
from iotdb_cluster.rpc.accounts import Credential
from iotdb_cluster.rpc.client_records import ClientRecords
from iotdb_cluster.runtime.tls import Tls
from iotdb_cluster.runtime.world import real_world
from iotdb_cluster.server.http.listener import start_web
from iotdb_cluster.server.open_files import DescriptorBudget
from tests.support import processes
from tests.support.certificates import make_authority, make_certificate
from tests.support.http_calls import HttpCaller
from tests.support.write_interfaces import until


class Node:
    """A fake node that accepts only root and counts logins."""

    serving = True

    def __init__(self, metrics: Callable[[], list[Metric]] = lambda: [Metric("up", "", [((), 1)])]) -> None:
        self.metrics = metrics
        self.logins = 0
        self.client_records = ClientRecords(lambda: 0)
        self.settings = Settings(NodeAddress("node", 1, 2, 3), (), "")
        self.memory = NodeMemory(self.settings)
        self.handler = SimpleNamespace(login=self._login)
        self.clients: Any = self

    def patience_ms(self, timeout_ms: float) -> float:
        return timeout_ms

    def next_id(self, _: str) -> int:
        return 1

    async def _login(self, user: str, password: str, _: str, _interface: str, _is_proxied: bool) -> Credential:
        assert (user, password) == ("root", "root")
        self.logins += 1
        return Credential()


def get(port: int, path: str, scheme: str = "http", **options: Any) -> bytes:
    request = urllib.request.Request(f"{scheme}://127.0.0.1:{port}{path}")
    request.add_header("Authorization", AUTHORIZATION)
    with urllib.request.urlopen(request, timeout=20, **options) as response:
        return bytes(response.read())


def serve(
    port: int, node: Node, client: Callable[[], Any], meanwhile: Callable[[], None], tls: Tls | None = None
) -> Any:
    """Start the web port and return the result of `client`, run on a thread while the loop repeats `meanwhile`."""

    async def run() -> Any:
        web = start_web(real_world().network, ("127.0.0.1", port), node, DescriptorBudget(), tls)
        try:
            pending = asyncio.get_running_loop().run_in_executor(None, client)
            while not pending.done():
                meanwhile()
                await asyncio.sleep(0)
            return await pending
        finally:
            web.close()

    return asyncio.run(run())


def test_metrics_are_consistent_while_node_state_changes() -> None:
    """Scraped metrics are consistent while the node's state changes.

    The node's loop keeps changing the source of the metric, as it does with the log's segment list.
    """
    port = 18_080 + processes.free_offset()
    changing = deque(range(5))

    def metrics() -> list[Metric]:
        total = 0
        for item in changing:
            time.sleep(0.001)  # other threads run
            total += item
        return [Metric("sum", "", [((), total)])]

    def change() -> None:
        changing.rotate()
        changing.append(changing.popleft())

    for text in serve(port, Node(metrics), lambda: [get(port, "/metrics") for _ in range(20)], change):
        assert b"iotdb_sum 10.0" in text


@pytest.mark.slow
def test_health_responds_and_metrics_report_down_while_node_loop_is_blocked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("iotdb_cluster.server.http.listener.WEB_METRICS_MS_MAX", 300)
    port = 18_080 + processes.free_offset()
    busy = [3.0]

    def client() -> list[Any]:
        time.sleep(0.2)  # the loop is busy by now
        began = time.monotonic()
        health = json.loads(get(port, "/health"))
        return [health["serving"], time.monotonic() - began, b"iotdb_up 0.0" in get(port, "/metrics")]

    serving, took_s, down = serve(port, Node(), client, lambda: time.sleep(busy.pop() if busy else 0))
    assert serving
    assert took_s < 2
    assert down


def test_a_stuck_node_fails_its_probes_until_it_runs_again(monkeypatch: pytest.MonkeyPatch) -> None:
    port = 18_080 + processes.free_offset()
    blocked = threading.Event()
    released = threading.Event()

    def status(path: str) -> int:
        try:
            get(port, path)
        except urllib.error.HTTPError as error:
            with error:
                return error.code
        return 200

    def client() -> None:
        blocked.wait(60)
        assert [status("/live"), status("/health")] == [200, 200]
        monkeypatch.setattr("iotdb_cluster.server.port_threads.STUCK_S", 0)
        assert [status("/live"), status("/health")] == [503, 503]
        released.set()
        assert until(lambda: status("/live") == 200)

    def block() -> None:
        blocked.set()
        assert released.wait(60)

    serve(port, Node(), client, block)


def test_a_node_that_does_not_serve_yet_is_live() -> None:
    port = 18_080 + processes.free_offset()
    node = Node()
    node.serving = False
    assert json.loads(serve(port, node, lambda: get(port, "/live"), lambda: None)) == {"live": True}


def test_remote_passwords_require_tls_unless_plaintext_is_enabled(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Passwords from remote clients require TLS unless plaintext is enabled.

    The test treats every client as remote.
    """
    port, node = 18_080 + processes.free_offset(), Node()
    monkeypatch.setattr("iotdb_cluster.server.http.connections.is_loopback", lambda _: False)
    authority = make_authority(tmp_path)
    files = make_certificate(tmp_path)
    server_context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    server_context.load_cert_chain(files["certificate"], files["key"])
    client_context = ssl.create_default_context(cafile=authority)

    def client() -> None:
        with pytest.raises(HTTPError) as refused:
            get(port, "/grafana/v1/login")
        assert (refused.value.code, node.logins) == (403, 0)
        with refused.value as response:
            assert b"web_plain_passwords" in response.read()
        assert b"iotdb_up 1.0" in get(port, "/metrics")
        assert [(each.user, each.reason) for each in node.client_records.refusals()] == [("root", "tls_required")]
        with closing(HttpCaller(port)) as caller:
            assert caller.call("POST", "/console/screen/definition", "{}", "", Authorization="Bearer t")[0] == 403
        assert not json.loads(get(port, "/console/login-rules"))["accepts_passwords"]
        assert json.loads(get(port, "/console/login-rules", "https", context=client_context))["accepts_passwords"]
        assert b"SUCCESS" in get(port, "/grafana/v1/login", "https", context=client_context)
        node.settings.web_plain_passwords = True
        assert json.loads(get(port, "/console/login-rules"))["accepts_passwords"]
        assert b"SUCCESS" in get(port, "/grafana/v1/login")

    serve(port, node, client, lambda: None, Tls(server_context))
    assert node.logins == 2


def test_incomplete_http_requests_time_out(monkeypatch: pytest.MonkeyPatch) -> None:
    port = 18_080 + processes.free_offset()
    monkeypatch.setattr("iotdb_cluster.server.http.listener.WEB_IDLE_MS_MAX", 500)
    monkeypatch.setattr("iotdb_cluster.server.http.transfers.WEB_BODY_MS_MAX", 300)

    def connect(data: bytes = b"") -> socket.socket:
        connection = stack.enter_context(socket.create_connection(("127.0.0.1", port), timeout=10))
        connection.sendall(data)
        return connection

    def client() -> tuple[list[bytes], bytes]:
        head = b"POST /rest/v2/query HTTP/1.1\r\nHost: node\r\nAuthorization: Basic cm9vdDpyb290\r\n"
        slow = connect(head + b"Content-Type: application/json\r\nContent-Length: 9\r\n\r\n{")
        response = slow.recv(100)
        slow.close()
        waiting = [connect(), connect(b"GET /ping HTTP/1.1\r\n"), connect(), connect()]
        return [item.recv(100) for item in reversed(waiting)], response

    with ExitStack() as stack:
        silent, response = serve(port, Node(), client, lambda: None)
    assert silent == [b""] * 4
    assert response.startswith(b"HTTP/1.1 408")
