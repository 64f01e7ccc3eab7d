"""Every way to write or correct the rows of a reference table."""

import asyncio
import json
from types import SimpleNamespace

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.operations.future_devices import FutureDevices
from iotdb_cluster.server.mqtt.ingest import Ingest
from iotdb_cluster.server.mqtt.packets import Publish
from tests.support.line_protocol import send
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import ATTRIBUTE, FIELD, TAG, SqlSession

TURBINE = "turbine", ClientType.STRING, TAG
RATED = "rated", ClientType.DOUBLE, FIELD
REGISTER = [("T1", "E82", 2000.0), ("T2", "V90", 3000.0)]


def register(sql: SqlSession) -> list[tuple]:
    return sql("SELECT * FROM turbines ORDER BY turbine")


def fill(sql: SqlSession) -> None:
    sql(f"INSERT INTO turbines VALUES {', '.join(map(str, REGISTER))}")


def undo(sql: SqlSession, option: str = "") -> None:
    sql(f"UNDO {max(row[0] for row in sql('SHOW UNDO'))} {option}")


def test_the_times_of_a_tablet_are_ignored(sql: SqlSession) -> None:
    sql.insert("turbines", [TURBINE, RATED], [(9, "T1", 1.0), (2**62, "T2", 2.0), (-5, "T1", 3.0)])
    assert register(sql) == [("T1", None, 3.0), ("T2", None, 2.0)]
    with pytest.raises(CallerError, match="no attributes"):
        sql.insert("turbines", [TURBINE, ("maker", ClientType.STRING, ATTRIBUTE)], [(1, "T1", "x")])


def test_the_times_of_lines_are_ignored(trial: Trial, sql: SqlSession) -> None:
    for number, time in enumerate(["9000000", "5000000", "1234567", "7654321", ""]):  # the later ones know the table
        assert send(trial, 1, f"turbines,turbine=T1 rated={number} {time}".strip()) == []
        assert register(sql) == [("T1", None, number)]


@pytest.mark.parametrize("options", ["", "WITH (time='ts')"])
def test_the_last_message_of_a_rule_counts(trial: Trial, sql: SqlSession, options: str) -> None:
    sql(f"CREATE MQTT RULE register TOPIC 'register/{{turbine}}' INTO plant.turbines {options}")
    ingest = Ingest(SimpleNamespace(clients=sql.service), asyncio.ensure_future)
    times = [{"ts": 1_700_000_000_000 - number} if options else {} for number in range(5)]
    payloads = [{"rated": 1}, {"model": "E82", "rated": 2}, {"rated": 3}, {"model": "V90", "rated": 4}, {"rated": 5}]
    packets = [Publish(1, 1, "register/T1", json.dumps(a | b).encode()) for a, b in zip(payloads, times, strict=True)]
    for batch, row in (packets[:3], ("T1", "E82", 3.0)), (packets[3:], ("T1", "V90", 5.0)):
        assert not any(trial.run(ingest.store(sql.session, "client", batch, is_bridge=False)))
        assert register(sql) == [row]
    sql("DROP MQTT RULE register")


def test_an_omitted_time_is_now(sql: SqlSession) -> None:
    fill(sql)
    ((before,),) = sql("SELECT now()")
    sql("INSERT INTO terms (turbine, owner) VALUES ('T3', 'a'), ('T4', 'b')")
    sql("INSERT INTO terms (turbine, owner) SELECT turbine, model FROM turbines")
    assert sql(f"SELECT count(*) FROM terms WHERE since BETWEEN {before} AND now()") == [(4,)]


def test_a_query_fills_an_undated_table_unless_a_key_repeats(sql: SqlSession) -> None:
    sql("INSERT INTO terms VALUES (1, 'T1', 'seller', 0.5), (2, 'T1', 'buyer', 0.5)")
    with pytest.raises(CallerError, match=r"both have turbine = 'T1', with 'seller' and 'buyer'.*each key"):
        sql("INSERT INTO turbines SELECT turbine, owner, price FROM terms")
    sql("INSERT INTO turbines (turbine, rated) SELECT turbine, price FROM terms")
    assert register(sql) == [("T1", None, 0.5)]


@pytest.mark.parametrize(
    ("statement", "rows"),
    [
        ("UPDATE turbines SET rated = rated + 1 WHERE model = 'E82'", [("T1", "E82", 2001.0), REGISTER[1]]),
        ("UPDATE turbines SET model = NULL WHERE turbine = 'T2'", [REGISTER[0], ("T2", None, 3000.0)]),
        ("DELETE FROM turbines WHERE rated > 2500", REGISTER[:1]),
        ("DELETE FROM turbines WHERE turbine = 'T1'", REGISTER[1:]),
        ("DELETE DEVICES FROM turbines WHERE turbine = 'T1'", REGISTER[1:]),
        ("DELETE FROM turbines", []),
        ("INSERT INTO turbines (turbine, rated) SELECT 'T1', 5.0", [("T1", "E82", 5.0), REGISTER[1]]),
        ("ALTER TABLE turbines DROP COLUMN model", [("T1", 2000.0), ("T2", 3000.0)]),
    ],
)
def test_a_correction_can_be_undone(sql: SqlSession, statement: str, rows: list[tuple]) -> None:
    fill(sql)
    sql(statement)
    assert register(sql) == rows
    assert "$time" not in str(sql("SHOW UNDO"))
    undo(sql)
    assert register(sql) == REGISTER


def test_a_dropped_table_returns_with_its_kind_unless_its_successor_has_times(sql: SqlSession) -> None:
    fill(sql)
    sql("DROP TABLE turbines")
    ((now,),) = sql("SELECT now()")
    sql.insert("turbines", [TURBINE, RATED], [(now, "T1", 1.0)])
    with pytest.raises(CallerError, match="an ordinary table, and the dropped one an undated reference table"):
        undo(sql)
    sql("ALTER TABLE turbines RENAME TO sent FORCE")
    undo(sql, "FORCE")
    sql("INSERT INTO turbines (turbine, rated) SELECT turbine, rated FROM sent")
    assert register(sql) == [("T1", "E82", 1.0), REGISTER[1]]


def test_rows_outlive_the_ttl_of_the_database_and_future_ones_are_not_reported(trial: Trial, sql: SqlSession) -> None:
    fill(sql)
    sql("INSERT INTO terms VALUES (-1000, 'T1', 'seller', 0.5), (2200-01-01T00:00:00Z, 'T1', 'buyer', NULL)")
    sql("ALTER DATABASE plant SET PROPERTIES ttl=1s")
    sql("FLUSH")
    trial.simulation.run_until(60_000)
    assert register(sql) == REGISTER
    assert sql("SELECT count(*) FROM terms") == [(2,)]
    search = FutureDevices(trial.nodes[1].context)

    async def findings() -> list:
        running = asyncio.ensure_future(search.run())
        await search.refresh()
        running.cancel()
        return list(search.findings())

    assert trial.run(findings()) == []


def test_an_undated_table_does_not_make_the_time_of_a_join_ambiguous(sql: SqlSession) -> None:
    fill(sql)
    sql("CREATE TABLE yields (turbine TAG, kw DOUBLE) WITH (ttl='INF')")
    sql("INSERT INTO yields VALUES (1, 'T1', 500), (2, 'T1', 1000)")
    assert sql("SELECT last(kw) / max(rated) FROM yields JOIN turbines USING (turbine) WHERE time > 0") == [(0.5,)]
    assert sql("SELECT * FROM yields NATURAL JOIN turbines WHERE kw > 600") == [("T1", 2, 1000.0, "E82", 2000.0)]
    sql("CREATE VIEW large AS SELECT * FROM turbines t (name, kind, kw) WHERE kw > 2500")
    assert sql("SELECT * FROM large") == REGISTER[1:]
