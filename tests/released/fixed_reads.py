"""Reads of every kind over data that does not change, so that two releases must return the same results."""

import json
from contextlib import closing
from typing import Any

from bench.harness.thrift import THRIFT, Session
from iotdb_cluster.cli.local_cluster.loopback import LoopbackNode
from tests.released.table_load import WEEK_MS, execute
from tests.support.http_calls import HttpCaller

DATABASES = "abcd"  # several, so that nodes of both releases lead their schemas
PADDING = " " * 5_000  # a statement this long skips the fast path, so it is sent to the leaders
WINDOWS = f"([0, {6 * WEEK_MS}), 14d)"
TREE = (
    "SELECT v, s FROM root.k.a.d0, root.k.b.d1 ORDER BY TIME DESC LIMIT 4",
    "SELECT v FROM root.k.** WHERE v > 3 ALIGN BY DEVICE",
    "SELECT v FROM root.k.** ORDER BY TIME DESC LIMIT 5 ALIGN BY DEVICE",
    "SELECT count(s), sum(v), max_value(v), first_value(s), max_time(v) FROM root.k.a.d0",
    f"SELECT avg(v), last_value(s) FROM root.k.*.d1 GROUP BY {WINDOWS}",
    "SELECT sum(v * 2), count(s) FROM root.k.** WHERE v > 1 ALIGN BY DEVICE",
    "SELECT sum(v) FROM root.k.** GROUP BY LEVEL = 2",
    "SELECT LAST v, s FROM root.k.a.d0 ORDER BY TIMESERIES",
    "SELECT LAST * FROM root.k.** ORDER BY TIMESERIES",
    f"SELECT LAST v FROM root.k.** WHERE time < {3 * WEEK_MS} ORDER BY TIMESERIES",
    "SHOW TIMESERIES root.k.** WHERE TAGS(unit) = 'V'",
    "SHOW DEVICES root.k.**",
    "SHOW CHILD PATHS root.k.*",
    "COUNT TIMESERIES root.k.**",
    "COUNT TIMESERIES root.k.** GROUP BY LEVEL = 2",
    "COUNT DEVICES root.k.**",
    "COUNT NODES root.k.** LEVEL = 3",
)
TREE_0_12 = (
    "SELECT volts FROM root.k.*.d0",
    "SELECT LAST v FROM root.k.a.d0, root.k.c.d1",
    f"SELECT v FROM root.k.*.d0 WHERE time = {WEEK_MS * 3 // 2} FILL(double[linear, 30d, 30d])",
    "SHOW TIMESERIES root.k WHERE unit = V",
    "SHOW DEVICES root.k",
    "SHOW CHILD PATHS root.k.*",
    "COUNT TIMESERIES root.k",
    "COUNT TIMESERIES root.k GROUP BY LEVEL = 2",
    "COUNT NODES root.k LEVEL = 3",
)
TABLES = (
    "SELECT * FROM fixed.t ORDER BY time DESC, k LIMIT 3",
    "SELECT DISTINCT k FROM fixed.t ORDER BY k",
    "SELECT min(time), max(time), count(*) FROM fixed.t",
    "SELECT k, first(v), last(v), avg(v) FROM fixed.t GROUP BY k ORDER BY k",
    "SELECT k, sum(v * v) FROM fixed.t WHERE v > 1 AND model = 'x' GROUP BY k ORDER BY k",
    "SELECT date_bin(14d, time), max(v) FROM fixed.t GROUP BY 1 ORDER BY 1 DESC LIMIT 2",
    "SELECT site, sum(v) FROM fixed.meters GROUP BY site ORDER BY site",
)


def fill(member: LoopbackNode) -> None:
    """Write the data. The database of `TableLoad` must exist."""
    rows = [f"{week * WEEK_MS}, {week}.5, 'week {week}'" for week in range(5)]
    with closing(Session(member.client_port)) as session:
        for name in DATABASES:
            session.execute(f"CREATE DATABASE root.k.{name}")
            session.execute(f"CREATE TIMESERIES root.k.{name}.d0.v(volts) DOUBLE TAGS(unit=V)")
            session.execute(f"CREATE TIMESERIES root.k.{name}.d1.v DOUBLE")
            for device, own in (("d0", rows), ("d1", rows[:2])):
                session.execute(f"INSERT INTO root.k.{name}.{device}(time, v, s) VALUES ({'), ('.join(own)})")
    execute(member.web_port, "CREATE DATABASE fixed")
    execute(member.web_port, "CREATE TABLE fixed.t (k TAG, model ATTRIBUTE, v DOUBLE, s STRING)")
    execute(member.web_port, "CREATE VIEW fixed.meters (site TAG, meter TAG, v DOUBLE FIELD) AS root.k.**")
    values = ", ".join(f"({row}, 'k{number % 2}', 'x')" for number, row in enumerate(rows))
    execute(member.web_port, f"INSERT INTO fixed.t (time, v, s, k, model) VALUES {values}")


def read(member: LoopbackNode) -> dict[str, Any]:
    """Return the result of each statement through a node."""
    results = {sql: execute(member.web_port, sql) for sql in TABLES}
    with closing(HttpCaller(member.web_port)) as caller:
        for sql in TREE:
            _, response = caller.call("POST", "/rest/v2/query", json.dumps({"sql": sql.replace(" ", PADDING, 1)}))
            assert response.get("values"), (sql, response)
            results[sql] = response
    with closing(Session(member.client_port, version="V_0_12")) as session:
        for sql in TREE_0_12:
            request = THRIFT.TSExecuteStatementReq(session.id, sql.replace(" ", PADDING, 1), session.statement_id, 100)
            response = session.call("executeStatement", request)
            assert response.queryDataSet.time, sql
            results[f"0.12: {sql}"] = response.columns, response.queryDataSet
    return results
