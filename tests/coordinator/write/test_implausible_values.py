"""Typed writes of dates that do not exist, and of the present time in the wrong unit."""

from __future__ import annotations

import struct
from collections.abc import Iterator
from datetime import date

import numpy as np
import pytest

from iotdb_cluster.common.blocks import NULL, RowBlock, Tablet, client_shape
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.dates import invalid_dates
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.dialects import V0_12
from iotdb_cluster.rpc.handler import InsertKind
from tests.simulator.world import WALL_START_MS
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import FIELD, SqlSession

DAY_MS = 86_400_000


@pytest.fixture(scope="module")
def trial() -> Iterator[Trial]:
    with Trial(1, nodes=1, replication=1) as trial:
        SqlSession(trial)("CREATE DATABASE plant")
        yield trial


def exists(number: int) -> bool:
    try:
        return date(number // 10_000, number // 100 % 100, number % 100).year >= 1000
    except ValueError:
        return False


def test_invalid_dates_are_those_of_the_calendar() -> None:
    numbers = [
        year * 10_000 + rest for year in (-1, 0, 999, 1000, 1900, 2000, 2027, 9999, 10_000) for rest in range(1_400)
    ]
    numbers += [-(2**31), 2**31 - 1]
    found = invalid_dates(Column.of(DataType.INT32, [None, *numbers]))
    assert found.tolist() == [number for number in numbers if not exists(number)]


@pytest.mark.parametrize("number", [20270229, 20271301, 0, -1, 19_000])
def test_a_date_that_does_not_exist_refuses_its_request(trial: Trial, number: int) -> None:
    tree, tables = SqlSession(trial, tables=False), SqlSession(trial)
    shape = client_shape(("due",), (ClientType.DATE,))
    tablet = Tablet("root.dates.a", shape, np.array([1, 2]), [Column.of(DataType.INT32, [20270228, number])])
    records = RowBlock("root.dates.b", shape, struct.pack(">qBi", 1, DataType.INT32, number))
    for block, kind in ((tablet, InsertKind.TABLET), (records, InsertKind.RECORDS)):
        with pytest.raises(CallerError, match=f"the DATE {number} for due does not exist"):
            trial.run(tree.service.handler.insert(tree.session, [block], kind))
    with pytest.raises(CallerError, match=f"the DATE {number} for due does not exist"):
        tables.insert("orders", [("due", ClientType.DATE, FIELD)], [(1, 20270228), (2, number)])
    assert tree("SHOW TIMESERIES root.dates.**") == []
    assert "orders" not in [row[0] for row in tables("SHOW TABLES")]


def test_the_placeholder_of_a_null_date_is_not_checked(trial: Trial) -> None:
    tree = SqlSession(trial, tables=False)
    packed = struct.pack(">qBiqBi", 1, NULL, 0, 2, DataType.INT32, 20280229)
    records = RowBlock("root.nulls.a", client_shape(("due",), (ClientType.DATE,)), packed, nullable=True)
    trial.run(tree.service.handler.insert(tree.session, [records], InsertKind.RECORDS))
    assert tree("SELECT due FROM root.nulls.a") == [(20280229,)]


@pytest.mark.parametrize(("unit", "per_ms"), [("us", 1_000), ("ns", 1_000_000)])
def test_old_clients_cannot_write_the_present_in_a_finer_unit(trial: Trial, unit: str, per_ms: int) -> None:
    old, device = SqlSession(trial, tables=False, dialect=V0_12), f"root.units.{unit}"
    now_ms = WALL_START_MS

    def write(time: int) -> None:
        shape = client_shape(("s",), (ClientType.INT32,))
        tablet = Tablet(device, shape, np.array([now_ms, time]), [Column.of(DataType.INT32, [1, 2])])
        trial.run(old.service.handler.insert(old.session, [tablet], InsertKind.TABLET))

    for age_ms in (0, 300 * DAY_MS, -DAY_MS):
        time = (now_ms - age_ms) * per_ms
        with pytest.raises(CallerError, match=f"is the present in {unit}, .* send times in ms"):
            write(time)
        with pytest.raises(CallerError, match=f"is the present in {unit}"):
            old(f"INSERT INTO {device}(timestamp, s) VALUES ({time}, 3)")
    write(2**63 - 1)
    assert old(f"SELECT s FROM {device}") == [(1,), (2,)]
