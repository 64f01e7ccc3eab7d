"""A view of a counter reports the readings below 0 or above its rollover: to its creator, and later in the log."""

import pytest

from tests.coordinator.views.support import HOUR, insert, refreshed
from tests.support.simulated_sessions import SqlSession

GROWTH = "sum(counter_diff(kw, rollover => 65536)) AS growth"


@pytest.mark.parametrize(
    "query",
    [
        f"SELECT date_bin(1h, time) AS time, {GROWTH} FROM meters GROUP BY 1",
        f"SELECT window_start AS time, {GROWTH} FROM HOLD(meters, 30d, 1d) GROUP BY 1",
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
    assert reports(caplog.messages) == 1
    assert reports(sql.warnings(f"CREATE MATERIALIZED VIEW other AS {query}")) == 1

    sql("UPDATE meters SET kw = kw + 65536 WHERE kw < 0")
    assert sum(growth for _, growth in refreshed(sql)) == pytest.approx(2536)
