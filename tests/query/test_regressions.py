"""Regression tests for bugs that random query scripts have found."""

from __future__ import annotations

from typing import Any

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.dialects import CURRENT_DIALECT, V1_0
from iotdb_cluster.query import QueryContext, drive, prepare
from iotdb_cluster.sql import ParseContext, parse
from tests.query.naive_database import NaiveDatabase


@pytest.fixture
def database() -> NaiveDatabase:
    database = NaiveDatabase()
    for path, kind in (
        ("root.a.d1.i", DataType.INT32),
        ("root.a.d1.b", DataType.BOOLEAN),
        ("root.a.d2.i", DataType.INT32),
        ("root.a.d2.f", DataType.DOUBLE),
    ):
        database.create(path, kind)
        for time in range(3):
            database.put(path, time, bool(time) if kind is DataType.BOOLEAN else time)
    return database


def rows(database: NaiveDatabase, text: str) -> list[list[Any]]:
    _, result = database.query(text)
    return [list(row) for row in zip(*(column.tolist() for column in result.columns), strict=True)]


@pytest.mark.parametrize("condition", ["f >= 1", "not (f < 1)", "f >= 1 and time >= 0", "f != 0"])
def test_condition_on_a_missing_measurement_matches_no_rows_of_the_device(
    database: NaiveDatabase, condition: str
) -> None:
    counted = rows(database, f"SELECT count(i) FROM root.a WHERE {condition} ALIGN BY DEVICE")
    assert counted == [[b"root.a.d1", 0], [b"root.a.d2", 2]]
    raw = rows(database, f"SELECT i FROM root.a WHERE {condition} ALIGN BY DEVICE")
    assert raw == [[b"root.a.d2", 1], [b"root.a.d2", 2]]


def test_duplicate_alias_returns_the_first_column_and_its_type(database: NaiveDatabase) -> None:
    plan, result = database.query("SELECT i AS x, f AS x FROM root.a.d2")
    assert plan.header.types == (DataType.INT32, DataType.INT32)
    assert [column.type for column in result.columns] == [DataType.INT32]


def test_only_columns_kept_by_slimit_are_type_checked(database: NaiveDatabase) -> None:
    assert rows(database, "SELECT sum(i), max_value(b) FROM root.a.d1 SLIMIT 1") == [[3.0]]
    assert len(rows(database, "SELECT abs(i), abs(b) FROM root.a.d1 SLIMIT 1")) == 3
    with pytest.raises(CallerError):
        rows(database, "SELECT sum(i), max_value(b) FROM root.a.d1 SLIMIT 1 SOFFSET 1")


def test_count_devices_with_a_partial_wildcard_returns_zero(database: NaiveDatabase) -> None:
    assert rows(database, "COUNT DEVICES root.a.d*") == [[0]]
    assert rows(database, "COUNT DEVICES root.a.*") == [[2]]


@pytest.mark.parametrize("more", ["", ", max_value(i)", ", mode(i)"])
def test_is_null_sees_rows_from_the_other_series_of_an_aggregation(database: NaiveDatabase, more: str) -> None:
    """IS NULL in an aggregate also sees the rows in which only another selected series has a value.

    This holds even if the other series could be aggregated in storage, without returning rows.
    """
    database.create("root.a.d1.late", DataType.INT32)
    database.put("root.a.d1.late", 2, 7)
    text = f"SELECT count_if(late IS NULL, 1){more} FROM root.a.d1"
    statement = parse(text, ParseContext(), CURRENT_DIALECT)
    plan = drive(prepare(statement, QueryContext(dialect=V1_0)), database.respond)
    result = drive(plan.fetch(10), database.respond)
    assert result.columns[0].tolist() == [1 if more else 0]


@pytest.mark.parametrize(
    "condition",
    [
        "time < 1 + 1ms",
        "time < 60002 - 1m",
        "1s - 999 + 1ms > time",
        "time + 1m < 60002",
        "1m + time < 60002",
        "time between 1000 - 1s and 0 + 1ms",
    ],
)
def test_a_duration_beside_a_time_is_not_a_series(database: NaiveDatabase, condition: str) -> None:
    statement = parse(f"SELECT i FROM root.a.d1 WHERE {condition}", ParseContext(), CURRENT_DIALECT)
    plan = drive(prepare(statement, QueryContext(dialect=V1_0)), database.respond)
    assert drive(plan.fetch(10), database.respond).times.tolist() == [0, 1]
