"""Multi-device inserts on a real node: errors and series creation apply only to the rows that cause them."""

from __future__ import annotations

from contextlib import closing

import pytest

from iotdb_cluster.dialects import V0_12
from iotdb_cluster.rpc.codec.idl import client
from tests.support.write_interfaces import (
    Import,
    OldStringRecords,
    Point,
    Records,
    Reply,
    Rest,
    SqlInsert,
    StringRecords,
    Tablets,
    Target,
    connect,
    rows_of,
    unique,
)

pytestmark = pytest.mark.slow

T0 = 1_700_000_000_000


@pytest.mark.parametrize("interface", [Records, Tablets, StringRecords, OldStringRecords, SqlInsert, Rest, Import])
def test_invalid_device_does_not_fail_the_other_devices_of_an_insert(interface: type, target: Target) -> None:
    path = f"root.{unique('fleet')}"
    target.run(f"CREATE TIMESERIES {path}.d7.v BOOLEAN")
    points = [Point(f"{path}.d{number}", T0 + number, number + 0.5) for number in range(12)]
    with closing(interface(target, points)) as request:
        assert request.send() is Reply.REJECTED
    assert target.stored(points) == points[:7] + points[8:]


@pytest.mark.parametrize("interface", [Records, Tablets, StringRecords, Rest])
def test_a_grant_on_a_subtree_covers_only_that_subtree(interface: type, target: Target) -> None:
    path = f"root.{unique('fleet')}"
    target.run(f"CREATE DATABASE {path}")
    user = target.user(f"WRITE ON {path}.a.**")
    points = [Point(f"{path}.a.d{number}", T0, 1.5) for number in range(10)]
    for outside in (Point(f"{path}.ab.d", T0, 1.5), Point(f"{path}.b", T0, 1.5)):
        with closing(interface(target, [*points[:5], outside, *points[5:]], user)) as request:
            assert request.send() is Reply.REJECTED
    assert rows_of(target.admin, f"SHOW TIMESERIES {path}.**") == []
    with closing(interface(target, points, user)) as request:
        assert request.send() is Reply.STORED
    assert target.stored(points) == points


@pytest.mark.parametrize("strings", [False, True])
def test_rows_neither_create_nor_fail_on_columns_that_they_lack(strings: bool, target: Target) -> None:
    path, names = f"root.{unique('fleet')}", ["a", "b", "c", "d"]
    target.run(f"CREATE TIMESERIES {path}.d0.a BOOLEAN", f"CREATE TIMESERIES {path}.d1.a BOOLEAN")
    devices = [f"{path}.d{number}" for number in range(12)]
    lists = [[name for name in names if name != names[number % 4]] for number in range(12)]
    rows = [[Point(device, T0, 2.5, name) for name in own] for device, own in zip(devices, lists, strict=True)]
    with closing(connect(target.port, dialect=V0_12)) as connection:
        common = connection.session, devices, lists
        for _ in range(2):  # the second call finds the devices in the cache
            if strings:
                request = client().TSInsertStringRecordsReq(*common, [["2.5"] * 3] * 12, [T0] * 12)
            else:
                values = [b"".join(b"\4" + point.packed for point in row) for row in rows]
                request = client().TSInsertRecordsReq(*common, values, [T0] * 12)
            status = connection.call("insertStringRecords" if strings else "insertRecords", request)
            assert [part.code for part in status.subStatus] == [200, 313, *[200] * 10]
    points = [point for row in rows for point in row]
    assert target.stored(points) == [point for point in points if point.path != f"{path}.d1.a"]
    created = {row[0].decode() for row in rows_of(target.admin, f"SHOW TIMESERIES {path}.**")}
    assert created == {f"{path}.d0.a", *(point.path for point in points)}
