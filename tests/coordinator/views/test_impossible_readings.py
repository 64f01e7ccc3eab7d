"""A view of a counter stores no wrong growth after a dip, or after a reading below 0 or above its rollover."""

import math

import pytest

from iotdb_cluster.common.cache import clear_caches
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.coordinator.views import refresher
from iotdb_cluster.table_sql.functions.aggregates import readings
from tests.coordinator.views.support import HOUR, insert, refreshed, status
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

GROWTH = "sum(counter_diff(kw, rollover => 65536)) AS growth"
HELD_GROWTH = "sum(counter_diff(kw, rollover => 65536, strict => false)) AS growth"


@pytest.mark.parametrize(
    "query",
    [
        f"SELECT date_bin(1h, time) AS time, {GROWTH} FROM meters GROUP BY 1",
        f"SELECT window_start AS time, {HELD_GROWTH} FROM HOLD(meters, 30d, 1d) GROUP BY 1",
    ],
)
def test_a_signed_register_is_reported(sql: SqlSession, caplog: pytest.LogCaptureFixture, query: str) -> None:
    def reports(texts: list[str]) -> int:
        return sum("above its rollover" in text for text in texts)

    insert(sql, [(1, "a", 32000), (2, "a", 32700)])
    assert not reports(sql.warnings(f"CREATE MATERIALIZED VIEW hourly AS {query}"))
    assert refreshed(sql)[0][1] == 700
    assert not reports(caplog.messages)

    for time, reading in (3, -32000), (HOUR, -31000):
        insert(sql, [(time, "a", reading)])
        refreshed(sql)
    assert math.isnan(refreshed(sql)[0][1])
    assert reports(caplog.messages) == 1
    assert reports(sql.warnings(f"CREATE MATERIALIZED VIEW other AS {query}")) == 1

    sql("UPDATE meters SET kw = kw + 65536 WHERE kw < 0")
    assert sum(growth for _, growth in refreshed(sql)) == pytest.approx(2536)


def test_a_dip_is_offset_and_an_error_code_affects_only_its_device(sql: SqlSession) -> None:
    insert(sql, [(1, "a", 8000), (2, "a", 8002), (3, "a", 7990), (HOUR, "a", 8009), (1, "b", 70), (2, "b", -9999)])
    query = "SELECT date_bin(1h, time) AS time, meter, sum(counter_diff(kw)) AS growth FROM meters GROUP BY 1, 2"
    sql(f"CREATE MATERIALIZED VIEW hourly AS {query}")
    assert refreshed(sql) == [(0, "a", -10), (0, "b", pytest.approx(math.nan, nan_ok=True)), (HOUR, "a", 19)]
    sql("UPDATE meters SET kw = 72 WHERE kw < 0")
    assert refreshed(sql) == [(0, "a", -10), (0, "b", 2), (HOUR, "a", 19)]


@pytest.mark.parametrize("kind", ["DOUBLE", "INT32"])
def test_a_passing_zero_is_no_growth_even_if_the_reading_before_it_is_in_another_window(
    sql: SqlSession, kind: str
) -> None:
    def growth() -> list[float | None]:
        return [kwh for _, kwh in refreshed(sql)]

    sql(f"CREATE TABLE plugs (plug TAG, kwh {kind})")
    query = "SELECT date_bin(1h, time), sum(counter_diff(kwh)) AS kwh FROM plugs GROUP BY 1"
    sql(f"CREATE MATERIALIZED VIEW hourly AS {query}")
    for hour, reading in (0, 610), (5, 0), (9, 0), (30, 617), (31, 620):
        sql(f"INSERT INTO plugs VALUES ({hour * HOUR}, 'a', {reading})")
        growth()
    assert growth() == [None, 0, 0, pytest.approx(math.nan, nan_ok=True), 3]
    sql("UPDATE plugs SET kwh = 9000 WHERE time = 0")
    assert growth() == [None, 0, 0, 617, 3]
    sql("UPDATE plugs SET kwh = 612 WHERE time = 0")
    assert "growth in that window is NaN" in sql.warnings(f"CREATE MATERIALIZED VIEW other AS {query}")[0]
    sql("DELETE FROM plugs WHERE kwh = 0")
    assert growth() == [None, 5, 3]


def test_a_stored_view_of_increase_stops_until_it_is_replaced(sql: SqlSession, monkeypatch: pytest.MonkeyPatch) -> None:
    create = "CREATE OR REPLACE MATERIALIZED VIEW hourly AS SELECT date_bin(1h, time), {} AS kwh FROM meters GROUP BY 1"
    insert(sql, [(hour * HOUR, "a", 7 * hour) for hour in range(3)])
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr("iotdb_cluster.table_sql.planner.check_readings", lambda *_: None)
        sql(create.format("increase(kw)"))
        assert [kwh for _, kwh in refreshed(sql)] == [0, 0, 0]
    clear_caches()  # the plans of the earlier release
    insert(sql, [(3 * HOUR, "a", 21)])
    with pytest.raises(CallerError, match="counter_diff"):
        refreshed(sql)
    assert status(sql)["state"] == "FAILING"
    sql(create.format("sum(counter_diff(kw))"))
    assert [kwh for _, kwh in refreshed(sql)] == [None, 7, 7, 7]


def test_the_upgrade_corrects_windows_that_took_a_dip_for_a_reset(
    trial: Trial, sql: SqlSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    insert(sql, [(1, "a", 8000), (2, "a", 7999), (3, "a", 8003)])
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(refresher, "COUNTER_RULES", "")
        earlier_release.setattr(readings, "DIP_DIVISOR", 10**9)
        earlier_release.setattr(readings, "RETURN_SHARE", 2)
        clear_caches()
        sql(
            "CREATE MATERIALIZED VIEW hourly AS "
            "SELECT date_bin(1h, time), sum(counter_diff(kw)) AS kwh FROM meters GROUP BY 1"
        )
        assert refreshed(sql) == [(0, 8003)]
    clear_caches()  # the plans of the earlier release
    trial.restart_all()
    assert refreshed(SqlSession(trial)) == [(0, 3)]
