"""A table session needs no other dialect to erase values or to trace a query."""

import logging

import pytest

from tests.coordinator.views.support import refuses
from tests.support.simulated_backups import files_below
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession
from tests.support.stored_values import stored_doubles

SECRET = 987_654.0


def test_values_are_erased_and_queries_are_traced(caplog: pytest.LogCaptureFixture) -> None:
    with Trial(1, nodes=1, replication=1) as trial:
        sql = SqlSession(trial)
        sql("CREATE DATABASE plant")
        sql("CREATE USER anna 'opensesame'")
        sql("CREATE TABLE m (site TAG, v DOUBLE)")
        sql("INSERT INTO m VALUES " + ", ".join(f"({time}, 'a', {time or SECRET})" for time in range(50)))
        sql("FLUSH")
        sql("DELETE FROM m WHERE time = 0")
        for statement in ("FULL MERGE", "TRACING ON"):
            refuses(SqlSession(trial, user="anna"), statement, "Only the admin|MAINTAIN")
        assert SECRET in stored_doubles(data for _, data in files_below(trial.disk(1), "/data"))

        sql("PURGE UNDO ON m")
        sql("/* erase */ full merge")
        while sql("SHOW MERGE"):
            trial.simulation.run_until(100)
        trial.simulation.run_until(5_000)
        assert SECRET not in stored_doubles(data for _, data in files_below(trial.disk(1), "/data"))

        caplog.set_level(logging.INFO, "iotdb_cluster.tracing")
        for switch in ("ON", "OFF"):
            sql(f"TRACING {switch}")
            caplog.clear()
            assert sql("SELECT count(*) FROM m") == [(49,)]
            assert ("SELECT count(*) FROM m" in caplog.text) == (switch == "ON")

        query = "SELECT time_bucket('1 hour', time), avg(v) FROM m GROUP BY 1"
        refuses(sql, f"CREATE MATERIALIZED VIEW h WITH (timescaledb.continuous) AS {query}", "Leave out the options")
