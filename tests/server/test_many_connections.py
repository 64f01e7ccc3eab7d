"""The HTTP and MQTT ports with many connections, in front of a node whose writes wait until the test releases them."""

from __future__ import annotations

import asyncio
import resource
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack
from typing import Any

import pytest

from iotdb_cluster.cluster.config import NodeAddress, NodeMemory, Settings
from iotdb_cluster.common.limits import KIB
from iotdb_cluster.rpc.accounts import Credential
from iotdb_cluster.rpc.clients.service import ClientService
from iotdb_cluster.rpc.handler import ServerProperties, Session
from iotdb_cluster.rpc.mqtt_clients import Resumption
from iotdb_cluster.runtime.world import real_world
from iotdb_cluster.server import open_files
from iotdb_cluster.server.http import connections
from iotdb_cluster.server.http.listener import start_web
from iotdb_cluster.server.mqtt.listener import start_mqtt
from iotdb_cluster.server.port_threads import QUERIES_PER_TURN, NodeLoop
from tests.support import mqtt_packets as mqtt
from tests.support.write_interfaces import reserved_port

FILES, ALLOWED, GUARANTEED = 320, 200, 5
HEAD = b"POST /write?db=d HTTP/1.1\r\nHost: a\r\nAuthorization: Basic cm9vdDpyb290\r\nContent-Length: %d\r\n\r\n"
ACCEPTED, UNAVAILABLE = b"\x20\x02\x00\x00", b"\x20\x02\x00\x03"


class Node:
    def __init__(self, stack: ExitStack) -> None:
        self._stack, world = stack, real_world()
        stack.callback(world.workers.close)
        self.web_port, self.mqtt_port = (stack.enter_context(reserved_port()) for _ in range(2))
        self.settings = Settings(
            NodeAddress("n", 1, 2, 3), (), "", mqtt_port=self.mqtt_port, client_buffer_bytes=64 * KIB
        )
        self.memory = NodeMemory(self.settings)
        self.bodies: list[bytes] = []
        self.released = asyncio.Event()
        node: Any = self
        self.clients, budget = ClientService(world, node, print), open_files.DescriptorBudget()
        self.ports = (
            start_web(world.network, ("127.0.0.1", self.web_port), node, budget),
            start_mqtt(world.network, self.settings, self.memory.buffers, node, budget),
        )

    def patience_ms(self, timeout_ms: float) -> float:
        return timeout_ms

    def properties(self) -> ServerProperties:
        return ServerProperties()

    is_restoring = False

    def mqtt_rule(self, _topic: str) -> None:
        return None

    @property
    def mqtt_clients(self) -> Node:
        return self

    async def open_session(self, *_: object) -> Resumption:
        return Resumption.NONE

    async def login(self, *_: str) -> Credential:
        return Credential()

    async def insert_lines(self, _session: Session, _bucket: str, body: bytes, _unit_ns: int) -> None:
        self.bodies.append(body)
        await self.released.wait()

    async def insert_published_lines(self, session: Session, database: str, payload: bytes, _: object) -> None:
        await self.insert_lines(session, database, payload, 0)

    async def send(self, port: int, data: bytes) -> asyncio.StreamReader:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        self._stack.callback(writer.close)
        writer.write(data)
        return reader

    async def post(self, body: bytes = b"m v=1", missing: int = 0) -> asyncio.StreamReader:
        return await self.send(self.web_port, HEAD % (len(body) + missing) + body)

    async def connack(self, user: str = "root") -> bytes:
        return await (await self.send(self.mqtt_port, mqtt.connect(user=user))).readexactly(4)


@pytest.fixture
async def node(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Node]:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (FILES, FILES))
    with ExitStack() as stack:
        started = Node(stack)
        yield started
        started.released.set()
    for port in started.ports:
        await asyncio.to_thread(port.close)


async def until(condition: Callable[[], object]) -> None:
    for _ in range(3_000):
        if condition():
            return
        await asyncio.sleep(0.01)
    pytest.fail("the condition did not become true")


@pytest.mark.slow
async def test_active_small_writes_are_not_evicted_at_connection_limit(
    node: Node, caplog: pytest.LogCaptureFixture
) -> None:
    writes = [await node.post() for _ in range(ALLOWED)]
    await until(lambda: len(node.bodies) == ALLOWED)
    for _ in range(70):
        await node.send(node.web_port, b"")
    assert b" 503 " in await (await node.post()).readline()
    assert "open file limit (ulimit -n): closing idle and stalled connections" in caplog.text
    assert [await node.connack() for _ in range(GUARANTEED + 1)] == [ACCEPTED] * GUARANTEED + [UNAVAILABLE]
    node.released.set()
    assert {await write.readline() for write in writes} == {b"HTTP/1.1 204 No Content\r\n"}


@pytest.mark.slow
async def test_the_file_limit_is_shared_between_clients_and_ports(node: Node) -> None:
    node.released.set()
    assert [await node.connack() for _ in range(ALLOWED + 1)] == [ACCEPTED] * ALLOWED + [UNAVAILABLE]
    assert await node.connack("other") == ACCEPTED
    assert b" 204 " in await (await node.post()).readline()


async def test_stalled_large_uploads_over_limit_are_closed(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "UPLOADS_MAX", 3)
    short = await node.post(missing=1)
    stalled = [await node.post(b"#" * 20 * KIB, missing=1) for _ in range(5)]
    await until(lambda: sum(upload.at_eof() for upload in stalled) == 2)
    assert not short.at_eof()


async def test_full_mqtt_backlog_refuses_only_large_messages(node: Node) -> None:
    async def publish(size: int) -> asyncio.StreamReader:
        return await node.send(node.mqtt_port, mqtt.connect() + mqtt.publish(1, b"m v=1" + b" " * size))

    first = await publish(200 * KIB)
    await until(lambda: node.bodies)
    assert await (await publish(20 * KIB)).read() in (b"", ACCEPTED)
    short = await publish(0)
    await until(lambda: len(node.bodies) == 2)
    node.released.set()
    for device in (first, short):
        assert await device.readexactly(8) == ACCEPTED + mqtt.ack(0x40, 1)
    assert await (await publish(20 * KIB)).readexactly(8) == ACCEPTED + mqtt.ack(0x40, 1)


@pytest.mark.parametrize("turns", [1, 2, 5])
async def test_cancelling_a_caller_stops_only_its_interruptible_work(turns: int) -> None:
    node_loop, released, finished = NodeLoop(), asyncio.Event(), []

    async def work(name: str) -> str:
        await released.wait()
        finished.append(name)
        return name

    query, write, neighbor = (
        asyncio.create_task(node_loop.run(work(name), interruptible=name != "write"))
        for name in ("query", "write", "neighbor")
    )
    for _ in range(turns):
        await asyncio.sleep(0)
    query.cancel()
    write.cancel()
    await asyncio.wait([query])
    assert not write.done()
    released.set()
    await asyncio.wait([write, neighbor])
    assert (write.cancelled(), neighbor.result(), finished) == (True, "neighbor", ["write", "neighbor"])


async def test_a_write_overtakes_a_flood_of_queries_that_never_wait() -> None:
    node_loop, loop = NodeLoop(), asyncio.get_running_loop()
    turns: list[list[int]] = [[]]  # the queries that ran in each; -1 is the write

    def count_turns() -> None:
        turns.append([])
        if not all(task.done() for task in callers):
            loop.call_soon(count_turns)

    async def work(number: int) -> int:
        turns[-1].append(number)
        return number

    callers = [asyncio.create_task(node_loop.run(work(number), is_query=number >= 0)) for number in (*range(100), -1)]
    count_turns()
    while not any(turns):  # noqa: ASYNC110
        await asyncio.sleep(0)
    callers[90].cancel()
    await asyncio.wait(callers)

    assert -1 in next(filter(None, turns))
    queries = [[number for number in turn if number >= 0] for turn in turns]
    assert max(map(len, queries)) == QUERIES_PER_TURN
    assert [number for turn in queries for number in turn] == [*range(90), *range(91, 100)]
    assert [task.result() for task in callers if not task.cancelled()] == [*range(90), *range(91, 100), -1]


@pytest.mark.parametrize(("hard", "raised"), [(4_096, 4_096), (resource.RLIM_INFINITY, 160_000)])
def test_the_file_limit_is_raised_as_far_as_permitted(
    hard: int, raised: int, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    limits = [(1_024, hard)]
    monkeypatch.setattr(resource, "getrlimit", lambda _: limits[-1])
    monkeypatch.setattr(resource, "setrlimit", lambda _, new: limits.append(new))
    open_files.raise_file_limit(Settings(NodeAddress("n", 1, 2, 3), (), "", web_connections_max=100_000))
    assert limits[-1] == (raised, hard)
    assert ("allows 2560 HTTP and MQTT connections" in caplog.text) == (raised == hard)
