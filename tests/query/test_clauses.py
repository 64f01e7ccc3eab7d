"""Time-only expressions, FILL of dates, aliases in results, and clauses that depend on the dialect."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec import structs

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.dialects import CURRENT_DIALECT, V0_12, V1_0
from iotdb_cluster.query import QueryContext, drive, prepare
from iotdb_cluster.query.requests import Write
from iotdb_cluster.schema.series import HIDDEN_TYPE
from iotdb_cluster.sql import ParseContext, parse
from tests.query.engine import table
from tests.query.naive_database import NaiveDatabase


@pytest.fixture
def database() -> NaiveDatabase:
    database = NaiveDatabase(batch_rows=2)
    database.create("root.p.d.v", DataType.INT32, alias="speed")
    database.create("root.p.d.due", DataType.INT32, hidden=((HIDDEN_TYPE, "DATE"),))
    database.create("root.p.e.w", DataType.INT32)
    database.create("root.p.e.x.w", DataType.INT32)
    database.points["root.p.d.v"] = {10: 1, 20: 2, 30: 3, 40: 4, 50: 5}
    database.points["root.p.d.due"] = {10: 20231230, 50: 20240103}
    database.points["root.p.e.w"] = {20: 7, 40: 9}
    database.points["root.p.e.x.w"] = {20: 1, 40: 0}
    return database


def test_time_expression_is_evaluated_at_the_rows_of_the_selected_series(database: NaiveDatabase) -> None:
    assert table(database, "SELECT time, time > 30, w FROM root.p.e") == [(20, False, 7), (40, True, 9)]
    assert table(database, "SELECT time > 30, w FROM root.p.* ALIGN BY DEVICE") == [
        (20, b"root.p.e", False, 7),
        (40, b"root.p.e", True, 9),
    ]
    for suffix in ("", "ALIGN BY DEVICE"):
        assert table(database, f"SELECT time > 30, w FROM root.p.e SLIMIT 1 {suffix}") == []
    with pytest.raises(CallerError, match="hybrid"):
        table(database, "SELECT time > 30, count(w) FROM root.p.e")


def test_stored_select_into_needs_no_target_for_a_time_expression(database: NaiveDatabase) -> None:
    query = parse("SELECT time + 1, w INTO root.p.copy(w) FROM root.p.e", ParseContext(), CURRENT_DIALECT)
    written = []

    def respond(request: Any) -> Any:
        if isinstance(request, Write):
            return written.extend(request.tablet.columns[0].tolist())
        return database.respond(request)

    drive(prepare(structs.replace(query, stored=True), QueryContext(dialect=V1_0)), respond)
    assert written == [7, 9]


def test_fill_of_a_date_column_uses_calendar_dates(database: NaiveDatabase) -> None:
    def dates(fill: str) -> list[Any]:
        return [row[2] for row in table(database, f"SELECT v, due FROM root.p.d FILL({fill})")]

    assert dates("LINEAR") == [20231230, 20231231, 20240101, 20240102, 20240103]
    assert dates("'2000-02-29'") == [20231230, 20000229, 20000229, 20000229, 20240103]
    assert dates("'soon'") == dates("7") == [20231230, None, None, None, 20240103]


def test_last_shows_an_alias_only_to_old_clients(database: NaiveDatabase) -> None:
    text = "SELECT LAST speed FROM root.p.d"
    assert table(database, text) == [(50, b"root.p.d.v", b"5", b"INT32")]
    assert table(database, text, V0_12) == [(50, b"root.p.d.speed", b"5", b"INT32")]


def test_0_12_clients_read_a_date_series_as_int32(database: NaiveDatabase) -> None:
    assert table(database, "SELECT LAST due FROM root.p.d", V0_12) == [(50, b"root.p.d.due", b"20240103", b"INT32")]
    assert table(database, "SELECT sum(due) FROM root.p.d WHERE due > 20231231", V0_12) == [(0, 20240103.0)]


def test_old_clients_filter_a_device_by_the_series_of_another(database: NaiveDatabase) -> None:
    assert table(database, "SELECT v FROM root.p WHERE root.p.e.w > 8 ALIGN BY DEVICE", V0_12) == [(40, b"root.p.d", 4)]
    assert table(database, "SELECT w FROM root.p.e WHERE x.w = 1 ALIGN BY DEVICE", V0_12) == [(20, b"root.p.e", 7)]


def test_having_accepts_count_if_with_a_keep_argument(database: NaiveDatabase) -> None:
    assert table(database, "SELECT count(v) FROM root.p.d HAVING count_if(v > 1, keep >= 2) > 0") == [(0, 5)]


def test_count_time_with_group_by_level_is_rejected(database: NaiveDatabase) -> None:
    with pytest.raises(CallerError, match="group by level is not supported"):
        table(database, "SELECT count_time(*) FROM root.p.* GROUP BY LEVEL = 1")


@pytest.mark.parametrize(
    ("items", "expected"),
    [
        ("sum(e.w), sum(f.w)", (116,)),
        ("sum(e.w), sum(f*.w)", (116,)),
        ("sum(e.w), sum(*.w)", (116,)),  # e.w counts once
        ("count(e.*), count(f.*)", (3,)),
        ("sum(e.w) AS e, sum(*.w) AS total", (16, 116)),
        ("sum(e.w) - sum(f.w)", (-84,)),
    ],
)
def test_group_by_level_merges_items_with_one_name(database: NaiveDatabase, items: str, expected: Any) -> None:
    database.create("root.p.f.w", DataType.INT32)
    database.points["root.p.f.w"] = {20: 100}
    ((_, *values),) = table(database, f"SELECT {items} FROM root.p GROUP BY LEVEL = 1")
    assert tuple(dict.fromkeys(values)) == expected


def test_group_by_level_rejects_different_expressions_with_one_name(database: NaiveDatabase) -> None:
    database.create("root.p.f.w", DataType.INT32)
    with pytest.raises(CallerError, match="name each with AS"):
        table(database, "SELECT sum(e.w) + 1, sum(f.w) + 1 FROM root.p GROUP BY LEVEL = 1")


def test_group_by_level_ignores_an_aggregate_of_the_window_end(database: NaiveDatabase) -> None:
    assert table(database, "SELECT count(__endTime), count(v) FROM root.p.* GROUP BY LEVEL = 1") == [(0, 5)]
