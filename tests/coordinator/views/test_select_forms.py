"""Stored queries can start with FROM, use earlier aliases, and compute rates across partitions."""

import pytest

from tests.coordinator.views.support import create_meters, insert, refreshed
from tests.support.simulated_cluster import Trial


def test_a_later_column_does_not_replace_an_alias_of_a_view() -> None:
    with Trial(1, nodes=2, replication=1) as trial:
        sql = create_meters(trial)
        query = "FROM meters SELECT date_bin(1h, time) AS time, meter, delta(kw) AS d, d * 2 AS twice GROUP BY 1, 2"
        sql(f"CREATE MATERIALIZED VIEW hourly AS {query}")
        sql(f"CREATE VIEW saved AS {query}")
        sql("CREATE TABLE copied (meter TAG, d DOUBLE, twice DOUBLE)")
        sql("ALTER TABLE meters ADD COLUMN d DOUBLE")
        insert(sql, [(1, "a", 1.0), (2, "a", 4.0)])
        sql("INSERT INTO copied FROM saved")
        assert refreshed(sql) == sql("FROM saved") == sql("FROM copied") == [(0, "a", 3.0, 6.0)]

        step = trial.state().partition_interval // 2
        insert(sql, [(number * step, "b", number**2) for number in range(9)])
        (rates,) = sql("SELECT rate(kw), irate(kw), delta(kw) FROM meters WHERE meter = 'b'")
        assert rates == pytest.approx((8_000 / step, 15_000 / step, 64))
