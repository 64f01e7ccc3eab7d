"""Rows with different columns create the same series and points, whether sent together or one by one."""

import random
from collections.abc import Sequence
from contextlib import closing
from typing import Any

import pytest

from iotdb_cluster.cli.client.connection import ServerConnection
from iotdb_cluster.rpc.codec.idl import client
from tests.support.write_interfaces import Point, Target, connect, rows_of, unique

pytestmark = pytest.mark.slow

T0 = 1_700_000_000_000
NAMES = [f"s{number}" for number in range(10)]
DEVICES = ["new0", "new1", "new2", "known", "other", "aliased", "aligned", "leaf", "t.d0", "t.d1", "ta.d0"]
Row = tuple[str, int, list[str]]


def prepare(target: Target, path: str) -> None:
    template, columns = unique("template"), [f"{name} DOUBLE" for name in NAMES]
    target.run(
        f"CREATE DATABASE {path}",
        f"CREATE TIMESERIES {path}.known.s1 DOUBLE",
        f"CREATE TIMESERIES {path}.other.s2 BOOLEAN",
        f"CREATE TIMESERIES {path}.aliased.real(s3) DOUBLE",
        f"CREATE ALIGNED TIMESERIES {path}.aligned(s0 DOUBLE)",
        f"CREATE TIMESERIES {path}.leaf DOUBLE",
        f"CREATE DEVICE TEMPLATE {template} ({', '.join(columns[1:])}, s0 TEXT, spare INT32)",
        f"CREATE DEVICE TEMPLATE {template}a ALIGNED ({', '.join(columns)})",
        f"SET DEVICE TEMPLATE {template} TO {path}.t",
        f"SET DEVICE TEMPLATE {template}a TO {path}.ta",
    )


def insert(connection: ServerConnection, path: str, rows: Sequence[Row], aligned: bool) -> bool:
    """Return whether all rows were written completely."""
    cells = [b"".join(b"\4" + Point(path, time, time % 97 + 0.5).packed for _ in names) for _, time, names in rows]
    devices, times, lists = zip(*rows, strict=True)
    paths = [f"{path}.{device}" for device in devices]
    request = client().TSInsertRecordsReq(connection.session, paths, list(lists), cells, list(times), aligned)
    return bool(connection.call("insertRecords", request).code == 200)


def content(connection: ServerConnection, path: str) -> list[Any]:
    series = [
        (row[0].removeprefix(path.encode()), *row[3:]) for row in rows_of(connection, f"SHOW TIMESERIES {path}.**")
    ]
    devices = [row[1] for row in rows_of(connection, f"SHOW DEVICES {path}.**")]
    return [series, devices, list(rows_of(connection, f"SELECT ** FROM {path}"))]


@pytest.mark.parametrize("aligned", [False, True])
def test_rows_with_different_columns_give_the_same_result_batched_or_one_by_one(target: Target, aligned: bool) -> None:
    rng = random.Random(aligned)
    together, singly = (f"root.{unique('bulk')}" for _ in range(2))
    prepare(target, together)
    prepare(target, singly)
    with closing(connect(target.port)) as connection:
        for tick in range(4):
            rows = [(device, T0 + tick, sorted(rng.sample(NAMES, 8))) for device in DEVICES]
            rows.append(("new0", T0 + 100 + tick, sorted(rng.sample(NAMES, 8))))
            expected = [insert(connection, singly, [row], aligned) for row in rows]
            assert insert(connection, together, rows, aligned) == all(expected)
            assert content(connection, together) == content(connection, singly)


def test_deleting_by_alias_and_wildcard_also_deletes_the_points(target: Target) -> None:
    path = f"root.{unique('alias')}"
    target.run(f"CREATE TIMESERIES {path}.d.s(speed) DOUBLE", f"INSERT INTO {path}.d(time, s) VALUES ({T0}, 1.5)")
    target.run(f"DELETE TIMESERIES {path}.*.speed", f"CREATE TIMESERIES {path}.d.s DOUBLE")
    assert list(rows_of(target.admin, f"SELECT s FROM {path}.d")) == []


@pytest.mark.parametrize("others", [[], ["e.speed", "f.speed.front"]])
def test_a_0_12_client_deletes_the_points_of_series_that_it_names_by_alias(target: Target, others: list[str]) -> None:
    path = f"root.{unique('alias')}"
    target.run(f"CREATE TIMESERIES {path}.d.s(speed) DOUBLE")
    deleted, kept = ["d.s", *others], ["d.t", "e.s"]
    for device, _, name in (series.rpartition(".") for series in deleted + kept):
        target.run(f"INSERT INTO {path}.{device}(time, {name}) VALUES ({T0}, 1.5)")
    with closing(connect(target.port, dialect=None)) as connection:
        connection.execute(f"DELETE TIMESERIES {path}.*.speed")
    target.run(*(f"CREATE TIMESERIES {path}.{series} DOUBLE" for series in deleted))
    for series in deleted + kept:
        assert len(rows_of(target.admin, f"SELECT {series} FROM {path}")) == (series in kept), series
