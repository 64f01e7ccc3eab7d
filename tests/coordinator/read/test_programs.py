"""Programs give the results and errors of the distributed path, while everything that they depend on changes."""

import math
import random
import re
from collections import Counter
from dataclasses import replace

import numpy as np
import pytest

from iotdb_cluster.common.blocks import Tablet, client_shape
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.coordinator import client_handler
from iotdb_cluster.coordinator.read import slow_shapes
from iotdb_cluster.coordinator.read.program_runner import ProgramRunner
from iotdb_cluster.dialects import DIALECTS_BY_NAME
from iotdb_cluster.query.planner import programs
from tests.coordinator.read.program_queries import DEVICES, PARTITION_MS, SPAN_MS, TABLE, Generator
from tests.support.fast_path import set_fast_path
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import FIELD, SqlSession


class Comparison:
    """Runs each query on both paths, and counts by `served` whether it ran as a program."""

    def __init__(self, trial, monkeypatch):
        self.trial, self.monkeypatch, self.served = trial, monkeypatch, Counter()
        self._ran = False
        run = ProgramRunner.run

        async def watched(*arguments):
            result = await run(*arguments)
            self._ran = result is not None
            return result

        monkeypatch.setattr(ProgramRunner, "run", watched)
        monkeypatch.setattr(slow_shapes, "INLINE_SKIPS_FIRST", 0)

    async def _outcome(self, sql, text):
        options = {"fetch_rows": 5_000, "timeout_ms": 0, "query_id": sql.service.next_query_id()}
        try:
            result = await sql.service.handler.execute(sql.session, text, "query", **options)
            rows = []
            while (batch := await result.fetch(5_000)) is not None:
                rows += zip(batch.times.tolist(), *(column.tolist() for column in batch.columns), strict=True)
                assert len(batch.columns) == len(set(result.header.column_positions()))
        except CallerError as error:
            return error.code, []
        if sql.session.tables and re.search(r"(first|last|last_by)\(", text):  # these may return -0.0 as 0.0
            rows = [tuple(cell + 0.0 if isinstance(cell, float) else cell for cell in row) for row in rows]
        header = result.header
        header = replace(header, columns=list(header.columns), types=list(header.types))
        return header, rows if "ORDER BY" in text or not sql.session.tables else sorted(rows, key=_exact_cells)

    def check(self, sql, text):
        """Assert that a query has the same outcome either way, and return whether it ran as a program."""
        set_fast_path(self.monkeypatch, works=False)
        expected_header, expected = self.trial.run(self._outcome(sql, f"{text} "))  # not the text of a cached result
        set_fast_path(self.monkeypatch, works=True)
        self._ran = False
        header, rows = self.trial.run(self._outcome(sql, text))
        assert header == expected_header, text
        assert len(rows) == len(expected), text
        for row, expected_row in zip(rows, expected, strict=True):
            assert all(map(_is_same, row, expected_row)), (text, row, expected_row)
        self.served[self._ran] += 1
        return self._ran


def _exact_cells(row):
    return [f"{cell:.9g}" if isinstance(cell, float) else repr(cell) for cell in row]


def _is_same(cell, expected):
    """Compare two cells. The engine adds floats in another order."""
    if isinstance(cell, float) and isinstance(expected, float) and cell != 0:
        return math.isclose(cell, expected, rel_tol=1e-12) or (math.isnan(cell) and math.isnan(expected))
    return repr(cell) == repr(expected)


def change(sql, text):
    try:
        sql(text)
    except CallerError as error:
        assert text.startswith("DELETE"), f"{text}: {error}"  # noqa: PT017 - of what does not exist


def cluster(seed):
    """Start one node for an odd seed, and otherwise three. For some seeds, each partition has several shards."""
    nodes = 1 if seed % 2 else 3
    shards = {"partition_shards": 3, "shard_min_devices": 1} if seed % 3 == 1 else {}
    return Trial(seed, nodes, replication=nodes, partition_interval_ms=PARTITION_MS, ttl_grace_ms=10**9, **shards)


def generator(trial, seed):
    SqlSession(trial)("CREATE USER anna 'Long-password-1'")
    now_ms = trial.nodes[1].context.world.clock.wall_ms()
    return Generator(random.Random(seed), now_ms - now_ms % PARTITION_MS - SPAN_MS)


def disturb(trial, step):
    """On a cluster, change the leaders at one step, and start to move slots to a new node at another."""
    if len(trial.numbers) > 1 and step == 18:
        trial.crash(2)
        trial.simulation.run_until(4_000)
        trial.restart(2)
        trial.until_serving()
    elif len(trial.numbers) > 1 and step == 30:
        trial.add(4)
        trial.numbers.append(4)
        trial.until_serving()


SEEDS = [1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 7))]


@pytest.mark.parametrize("seed", SEEDS)
def test_tree_programs_equal_the_distributed_path(monkeypatch, seed):
    monkeypatch.setattr(programs, "JOINED_DEVICES_MAX", 2 + seed % 2)  # with more, devices share a read
    with cluster(seed) as trial:
        generate, comparison = generator(trial, seed), Comparison(trial, monkeypatch)
        root = SqlSession(trial, tables=False)
        for device in DEVICES:
            root(f"CREATE TIMESERIES {device}.rounded(r) WITH DATATYPE=DOUBLE, ENCODING=RLE")
            root(f"INSERT INTO {device}(time, rounded) VALUES ({generate.time()}, 1.23456)")
        others = {
            5: "GRANT READ_DATA ON root.p.** TO USER anna",
            19: "GRANT READ_DATA ON root.q.d1.kw TO USER anna",
            33: "REVOKE READ_DATA ON root.p.** FROM USER anna",
            36: "GRANT READ_DATA ON root.p.d2.** TO USER anna",
            40: "SET TTL TO root.p.d2.** 3600000",
            42: "SET TTL TO root.p 3600000",
        }
        for step in range(46):
            disturb(trial, step)
            if step in others or step < 40:  # a TTL refuses old rows
                change(root, others.get(step) or generate.tree_change())
            for _ in range(11):
                dialect = generate.one(*DIALECTS_BY_NAME.values(), *[root.session.dialect] * 4)
                user = generate.one("root", "root", "root", "anna")
                sql = SqlSession(trial, generate.one(*trial.numbers), user, tables=False, dialect=dialect)
                comparison.check(sql, generate.tree_query())
        assert comparison.served[True] > 60


@pytest.mark.parametrize("seed", SEEDS)
def test_table_programs_equal_the_distributed_path(monkeypatch, seed):
    with cluster(seed) as trial:
        generate, comparison = generator(trial, seed), Comparison(trial, monkeypatch)
        root = SqlSession(trial)
        root("CREATE DATABASE plant")
        root(TABLE)
        others = {
            9: "GRANT SELECT ON plant.m WHERE site = 'a' TO USER anna",
            23: "ALTER TABLE m ALTER COLUMN n SET DATA TYPE INT64",
            35: "GRANT SELECT ON plant.m WHERE meter = 'm1' TO USER anna",
            40: "ALTER TABLE m SET PROPERTIES TTL = 3600000",
        }
        for step in range(46):
            disturb(trial, step)
            if step <= 40:  # a TTL refuses old rows
                change(root, others.get(step) or generate.table_change())
            for _ in range(4):
                sql = SqlSession(trial, generate.one(*trial.numbers), generate.one("root", "root", "anna"))
                comparison.check(sql, generate.table_query())
        assert comparison.served[True] > 60


USERS = ("root", "anna")
PANELS = [
    "SELECT kw AS power FROM m WHERE meter = 'm1' AND time > now() - 1h ORDER BY time DESC LIMIT 1",
    "SELECT date_bin(1h, time) AS hour, round(avg(kw * 1000), 1) FROM m WHERE site = 'a' AND n > 0 GROUP BY 1",
    "SELECT date_bin(1mo, time), count(*) FROM m WHERE owner = 'ann' GROUP BY 1 HAVING sum(kw) / 2 > 0",
    "SELECT meter, max(kw) FROM m WHERE meter LIKE 'm%' AND owner <> 'bob' GROUP BY 1",
    "SELECT avg(kw) FROM root.p.d1 GROUP BY ([0, 2000000000000), 999d, 333d)",
    "SELECT meter, last(kw) FROM m GROUP BY meter ORDER BY 2 DESC",
    "SELECT time, meter FROM m WHERE kw > 2 ORDER BY 1 DESC",
    "SELECT CASE WHEN kw > 2 THEN 'high' ELSE 'low' END, coalesce(f, 0), abs(kw) FROM m WHERE n IN (1, 2) ORDER BY kw",
    "SELECT time, kw - lag(kw) OVER (PARTITION BY meter ORDER BY time) FROM m WHERE meter = 'm1'",
    "SELECT stddev(kw), count(DISTINCT n), count(*) FILTER (WHERE kw > 3), sum(CASE WHEN ok THEN 1 ELSE 0 END) FROM m",
    "SELECT date_bin_gapfill(1d, time), meter, avg(kw) FROM m WHERE time BETWEEN now() - 2d AND now() + 2d "
    "GROUP BY 1, 2 FILL METHOD PREVIOUS",
    "SELECT max(watts) FROM watts WHERE meter = 'm1'",
    "EXECUTE IMMEDIATE 'SELECT sum(kw) FROM m WHERE meter = ? AND kw < ?' USING 'm1', 9.5",
    "SELECT round(avg(kw * 1000), 1) AS watts FROM root.p.d1 WHERE time > now() - 1h AND n > 0",
    "SELECT max_value(kw) FROM root.p.d1 WHERE time < now() GROUP BY ([0, 2000000000000), 999d) HAVING count(n) > 0",
    "SELECT LAST * FROM root.p.d1",
    "SELECT last_value(kw) FROM root.p.d1 GROUP BY ([0, 2000000000000), 999d) FILL(previous)",
    "SELECT kw FROM root.p.d1 ORDER BY n DESC LIMIT 5",
    "SELECT p.d1.kw, p.d2.kw FROM root WHERE time > now() - 1h",
    "SELECT LAST p.d1.kw, p.d2.kw FROM root WHERE time >= 0",
    "SELECT LAST * FROM root.p.**",
    "SELECT max_value(kw) FROM root.p.* WHERE time > now() - 1h",
    "SELECT avg(kw) FROM root.p.* GROUP BY ([0, 2000000000000), 999d), LEVEL = 1",
    "SELECT round(avg(kw * 1000), 1) FROM root.p.* WHERE n > 0 ALIGN BY DEVICE",
    "SELECT kw FROM root.p.* WHERE time > now() - 1h ALIGN BY DEVICE",
]


def test_the_forms_of_real_panels_are_programs_also_under_a_grant_by_tag(monkeypatch):
    with cluster(3) as trial:
        time, comparison, root = generator(trial, 3).start, Comparison(trial, monkeypatch), SqlSession(trial)
        for statement in (
            "CREATE DATABASE plant",
            TABLE,
            f"INSERT INTO m (time, site, meter, owner, kw, n) VALUES ({time}, 'a', 'm1', 'ann', 2.5, 1)",
            f"INSERT INTO m (time, site, meter, owner, kw, n) VALUES ({time}, 'b', 'm2', 'ann', 4.5, 1)",
            "CREATE VIEW watts AS SELECT time, site, meter, kw * 1000 AS watts FROM m",
            "GRANT SELECT ON DATABASE plant WHERE site = 'a' TO USER anna",
        ):
            root(statement)
        for device in ("d1", "d2"):
            SqlSession(trial, tables=False)(f"INSERT INTO root.p.{device}(time, kw, n) VALUES ({time}, 2.5, 1)")
        SqlSession(trial, tables=False)("GRANT READ_DATA ON root.p.** TO USER anna")
        sessions = [(text, SqlSession(trial, 1, user, tables="root" not in text)) for text in PANELS for user in USERS]
        assert [text for text, sql in sessions if not comparison.check(sql, text)] == []
        assert SqlSession(trial, 1, "anna")(PANELS[5]) == [("m1", 2.5)]


def test_conditions_on_devices_follow_new_devices_and_attributes(monkeypatch):
    with cluster(1) as trial:
        comparison, sql = Comparison(trial, monkeypatch), SqlSession(trial)
        sql("CREATE DATABASE plant")
        sql(TABLE)
        texts = [f"SELECT kw FROM m WHERE {label} LIKE 'x%' ORDER BY kw" for label in ("site", "meter", "owner")]
        for statement, expected in (
            ("INSERT INTO m (time, site, meter, kw) VALUES (1, 'x', 'y', 1), (1, 'y', 'x', 2)", ([1], [2], [])),
            (
                "INSERT INTO m (time, site, meter, kw) VALUES (1, 'x2', 'x2', 3), (1, 'z', null, 4)",
                ([1, 3], [2, 3], []),
            ),
            ("UPDATE m SET owner = 'xavier' WHERE site = 'z'", ([1, 3], [2, 3], [4])),
            ("UPDATE m SET owner = 'zoe' WHERE site = 'z'", ([1, 3], [2, 3], [])),
        ):
            sql(statement)
            for text, values in zip(texts, expected, strict=True):
                assert [kw for (kw,) in sql(f"{text}  ")] == values  # before the engine has seen the change
                assert comparison.check(sql, text)


def test_a_stored_date_that_does_not_exist_is_read_alike_on_both_paths(monkeypatch):
    with cluster(1) as trial:
        comparison, sql = Comparison(trial, monkeypatch), SqlSession(trial)
        sql("CREATE DATABASE plant")
        columns = [Column.of(DataType.INT32, [20250431])]
        tablet = Tablet("m", client_shape(("due",), (ClientType.DATE,)), np.array([1]), columns)
        with monkeypatch.context() as earlier_release:
            earlier_release.setattr(client_handler, "require_valid_dates", lambda _: None)
            trial.run(sql.service.handler.insert_table(sql.session, tablet, bytes([FIELD])))
        for text in ("SELECT due FROM m", "SELECT max(due) FROM m", "SELECT time FROM m WHERE due = DATE '2025-05-01'"):
            comparison.check(sql, text)
        assert sql("SELECT due FROM m") == [(20250501,)]
