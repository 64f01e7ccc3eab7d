"""The contract that every interface to tables keeps on one node. Faults of a cluster are in test_faults."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import closing

import pytest

from tests.coordinator.write.table_interfaces import TABLE_INTERFACES, run, stored
from tests.support.write_interfaces import Interface, Point, Reply, Target, unique

T0 = 1_700_000_000_000
pytestmark = [
    pytest.mark.slow,
    pytest.mark.parametrize("interface", TABLE_INTERFACES, ids=lambda interface: interface.__name__),
]


def send(interface: type[Interface], target: Target, points: Sequence[Point], user: str = "root") -> Reply:
    with closing(interface(target, points, user)) as request:
        return request.send()


def table(target: Target, properties: str = "") -> str:
    database = unique("db")
    run(target, f"CREATE DATABASE {database}", f"CREATE TABLE {database}.t (v DOUBLE FIELD) {properties}")
    return f"root.{database}.t"


def test_table_writes_store_values_exactly(interface: type[Interface], target: Target) -> None:
    device = table(target)
    points = [Point(device, T0 + row, value, "n", "INT64") for row, value in enumerate([2**53 + 1, -(2**63)])]
    points += [Point(device, T0, 52.5200066), Point(device, T0, True, "flag", "BOOLEAN")]
    assert send(interface, target, points) is Reply.STORED
    assert stored(target, points) == points


@pytest.mark.parametrize("fault", ["expired", "type"])
def test_invalid_table_row_is_rejected_and_the_other_rows_are_stored(
    interface: type[Interface], fault: str, target: Target
) -> None:
    device, now = table(target, "WITH (ttl=3600000)"), int(time.time() * 1000) - 60_000
    good = [Point(device, now + row, 1.5 + row) for row in range(4)]
    bad = Point(device, T0, 9.5) if fault == "expired" else Point(device, now + 9, True, type="BOOLEAN")
    assert send(interface, target, [*good[:2], bad, *good[2:]]) is Reply.REJECTED
    assert stored(target, [*good, bad]) == good


def test_no_table_write_is_acknowledged_in_read_only_mode(interface: type[Interface], target: Target) -> None:
    points = [Point(table(target), T0, 1.5)]
    with closing(interface(target, points)) as request:
        target.run("SET SYSTEM TO READONLY")
        try:
            reply, written = request.send(), stored(target, points)
        finally:
            target.run("SET SYSTEM TO RUNNING")
        assert (reply, written) == (Reply.SEND_AGAIN, [])
        assert request.send() is Reply.STORED
    assert stored(target, points) == points


def test_writing_needs_the_insert_privilege(interface: type[Interface], target: Target) -> None:
    points, user = [Point(table(target), T0, 1.5)], target.user()
    name = points[0].device.removeprefix("root.")
    run(target, f"GRANT SELECT ON {name} TO USER {user}")
    assert (send(interface, target, points, user), stored(target, points)) == (Reply.REJECTED, [])
    run(target, f"GRANT INSERT ON {name} TO USER {user}")
    assert (send(interface, target, points, user), stored(target, points)) == (Reply.STORED, points)
