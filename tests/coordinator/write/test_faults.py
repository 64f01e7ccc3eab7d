"""No interface loses an acknowledged point when a three-node cluster loses its quorum or nodes are killed."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import dataclass

import pytest

from iotdb_cluster.cli.client.connection import Disconnected, RequestRefused
from tests.coordinator.write.table_interfaces import TABLE_INTERFACES, TableInsert
from tests.coordinator.write.table_interfaces import stored as stored_in_tables
from tests.support.processes import Processes
from tests.support.write_interfaces import (
    INTERFACES,
    ContinuousQuery,
    Interface,
    Point,
    Reply,
    SqlInsert,
    Target,
    connect,
    reserved_port,
    unique,
    until,
)

pytestmark = pytest.mark.slow

ALL = INTERFACES + TABLE_INTERFACES
T0 = 1_700_000_000_000
TIMEOUT_MS = 1_500
every_interface = pytest.mark.parametrize("interface", ALL, ids=lambda interface: interface.__name__)


@pytest.fixture(scope="module")
def three_nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Target]:
    with reserved_port() as port, reserved_port() as postgres_port:
        ports = (
            f"enable_mqtt_service=true\nmqtt_port={port}\nenable_postgres_port=true\npostgres_port={postgres_port}\n"
        )
        cluster = Processes(tmp_path_factory.mktemp("faults"))
        with cluster:
            node = Target(cluster, port)
            for member in cluster.members:
                with (member.conf / "iotdb-engine.properties").open("a") as file:
                    file.write(ports if member.number == 1 else "")
            restart(node, 1)
            yield node
            node.admin.close()


def stored_by(interface: type[Interface], target: Target, points: list[Point]) -> list[Point]:
    return stored_in_tables(target, points) if interface in TABLE_INTERFACES else target.stored(points)


def set_timeouts(target: Target, milliseconds: int) -> None:
    with (target.cluster.member(1).conf / "iotdb-cluster.properties").open("a") as file:
        file.write(f"write_operation_timeout_ms={milliseconds}\nread_operation_timeout_ms={milliseconds}\n")
    target.run("LOAD CONFIGURATION")


def restart(target: Target, *numbers: int) -> None:
    for number in numbers:
        target.cluster.kill(number)
    target.cluster.launch(*numbers)
    target.cluster.wait()
    if 1 in numbers:
        target.admin.abandon()
        target.admin = connect(target.port)


# --- no quorum --------------------------------------------------------------------------------------------------------


@dataclass
class Outage:
    """One interface's replies during and after the loss of the quorum."""

    points: list[Point]
    during: Reply
    after: Reply


@pytest.fixture(scope="module")
def outages(three_nodes: Target) -> dict[type[Interface], Outage]:
    """One outage for all interfaces. Each writes to a series that exists and to one that does not."""
    target = three_nodes
    with ExitStack() as stack, ThreadPoolExecutor(len(ALL)) as pool:
        requests: list[Interface] = []
        for interface in ALL:
            device = f"root.outage.{unique('d')}"
            with closing(
                (TableInsert if interface in TABLE_INTERFACES else SqlInsert)(target, [Point(device, T0, 0.5)])
            ) as first:
                assert first.send() is Reply.STORED
            points = [Point(device, T0 + 1, 1.5), Point(device, T0 + 2, 2.5, "fresh")]
            delay = {"delay_s": 3.0} if interface is ContinuousQuery else {}
            requests.append(stack.enter_context(closing(interface(target, points, **delay))))
        set_timeouts(target, TIMEOUT_MS)
        target.cluster.kill(2)
        target.cluster.kill(3)
        during = list(pool.map(lambda request: request.send(), requests))
        restart(target, 2, 3)
        until(lambda: is_served(target))
        set_timeouts(target, 30_000)
        after = [until(lambda request=request: request.send() is Reply.STORED) for request in requests]
    return {
        type(request): Outage(list(request.points), reply, Reply.STORED if stored else Reply.SEND_AGAIN)
        for request, reply, stored in zip(requests, during, after, strict=True)
    }


def is_served(target: Target) -> bool:
    try:
        target.run("FLUSH")
    except RequestRefused:
        return False
    return True


@every_interface
def test_nothing_is_acknowledged_without_a_quorum(
    interface: type[Interface], outages: dict[type[Interface], Outage], three_nodes: Target
) -> None:
    outage = outages[interface]
    assert (outage.during, outage.after) == (Reply.SEND_AGAIN, Reply.STORED)
    assert stored_by(interface, three_nodes, outage.points) == outage.points


# --- kill -9 ----------------------------------------------------------------------------------------------------------


def write_until(stop: threading.Event, interface: type[Interface], shared: Target, acknowledged: list[Point]) -> None:
    device, time = f"root.killed.{unique('d')}", T0
    while not stop.wait(0.05):
        points = [Point(device, time + row, row + 0.5) for row in range(3)]
        time += len(points)
        try:
            target = Target(shared.cluster, shared.mqtt_port)
            with closing(target.admin), closing(interface(target, points)) as request:
                reply = request.send()
        # the request could not be prepared, so nothing was acknowledged
        except Disconnected, RequestRefused, OSError:
            continue
        # A valid point must not be rejected either: the sender would drop it.
        acknowledged += points if reply is not Reply.SEND_AGAIN else []


@pytest.fixture(scope="module")
def acknowledged(three_nodes: Target) -> dict[type[Interface], list[Point]]:
    """The points that each interface acknowledged while one node, and then all nodes, were killed."""
    points: dict[type[Interface], list[Point]] = {interface: [] for interface in ALL}
    stop = threading.Event()

    def wait_for_progress() -> None:
        before = {interface: len(written) for interface, written in points.items()}
        assert until(lambda: all(len(points[interface]) > count for interface, count in before.items()), 120), before

    with ThreadPoolExecutor(len(ALL)) as pool:
        writers = [pool.submit(write_until, stop, interface, three_nodes, points[interface]) for interface in points]
        try:
            for numbers in ([2], [1, 2, 3]):
                wait_for_progress()
                restart(three_nodes, *numbers)
            wait_for_progress()
        finally:
            stop.set()
        for writer in writers:
            writer.result()
    return points


@every_interface
def test_acknowledged_points_survive_kill_9(
    interface: type[Interface], acknowledged: dict[type[Interface], list[Point]], three_nodes: Target
) -> None:
    assert len(acknowledged[interface]) >= 9
    assert stored_by(interface, three_nodes, acknowledged[interface]) == acknowledged[interface]
