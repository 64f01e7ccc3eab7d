"""Tests views over series that have the same name but different types."""

import ast
from collections.abc import Iterator

import pytest

from iotdb_cluster.common.errors import CallerError
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

POINTS = {  # device: the types of its series v and s, and the values of v at times 1 and 2
    "a": ("FLOAT", "TEXT", (1.5, 20.25)),
    "b": ("INT32", "STRING", (100, -7)),
    "c": ("DOUBLE", "TEXT", (1015.5, 0.1)),
    "d": ("INT64", "STRING", (2**40, 3)),
}
ROWS = [(device, time, value) for device, (*_, values) in POINTS.items() for time, value in enumerate(values, 1)]


@pytest.fixture(scope="module")
def trial() -> Iterator[Trial]:
    with Trial(1, nodes=1, replication=1) as trial:
        tree, tables = SqlSession(trial, tables=False), SqlSession(trial)
        for device, (number_type, string_type, _) in POINTS.items():
            tree(f"CREATE TIMESERIES root.p.{device}.v {number_type}")
            tree(f"CREATE TIMESERIES root.p.{device}.s {string_type}")
        for device, time, value in ROWS:
            tree(f"INSERT INTO root.p.{device}(time, v, s) VALUES ({time}, {value}, '{device}{time}')")
        tables("CREATE DATABASE plant")
        tables("CREATE VIEW inferred (k TAG) AS root.p.**")
        tables("CREATE VIEW declared (k TAG, v DOUBLE FIELD, s STRING FIELD, n INT64 FIELD FROM v) AS root.p.**")
        yield trial


@pytest.fixture
def sql(trial: Trial) -> SqlSession:
    return SqlSession(trial)


@pytest.mark.parametrize("view", ["inferred", "declared"])
def test_view_widens_series_of_narrower_types_in_all_query_kinds(sql: SqlSession, view: str) -> None:
    values = [value for *_, value in ROWS]
    assert sql(f"SELECT k, time, v, s FROM {view} ORDER BY k, time") == [(k, t, v, f"{k}{t}") for k, t, v in ROWS]
    assert sql(f"SELECT v FROM {view} WHERE v > 2.5 ORDER BY v") == [(v,) for v in sorted(values) if v > 2.5]
    assert sql(f"SELECT sum(v), count(s) FROM {view}") == [(pytest.approx(sum(values), rel=1e-15), 8)]
    assert sql(f"SELECT min(v), max(v), count(v) FROM {view}") == [(min(values), max(values), 8)]
    expected = [(device, pair[0], max(pair), 2) for device, (*_, pair) in POINTS.items()]
    assert sql(f"SELECT k, first(v), max(v), count(*) FROM {view} GROUP BY k ORDER BY k") == expected
    latest = [(device, value, f"{device}2") for device, time, value in ROWS if time == 2]
    assert sql(f"SELECT k, last(v), last(s) FROM {view} GROUP BY k ORDER BY k") == latest


def test_an_integer_field_does_not_truncate_floating_point_series(sql: SqlSession) -> None:
    rows = sql("SELECT last(n), last(v) FROM declared GROUP BY k ORDER BY k")
    assert rows == [(None, 20.25), (-7, -7), (None, 0.1), (3, 3)]
    assert sql("SELECT min(n), count(n), count(v) FROM declared") == [(-7, 4, 8)]


def test_create_view_reports_series_omitted_for_their_type(trial: Trial, sql: SqlSession) -> None:
    text = "CREATE VIEW narrow (k TAG, v INT64 FIELD) AS root.p.**"
    options = {"fetch_rows": 1, "timeout_ms": 0, "query_id": sql.service.next_query_id()}
    done = trial.run(sql.service.handler.execute(sql.session, text, "any", **options))
    assert "2 series of other types, such as root.p.a.v (FLOAT), root.p.c.v (DOUBLE)." in done.warnings[0]


@pytest.mark.parametrize(
    "query",
    [
        "SELECT * FROM {view} WHERE {devices}",
        "SELECT level FROM {view} WHERE {devices} ORDER BY time DESC LIMIT 1",
        "SELECT max(level) FROM {view} WHERE {devices}",
        "SELECT k, last(level) FROM {view} WHERE {devices} GROUP BY k",
        "SELECT sum(level * 2) FROM {view} WHERE {devices}",
        "SELECT count(*) FROM {view} WHERE level > 3 AND {devices}",
    ],
)
@pytest.mark.parametrize(("kind", "value"), [("DOUBLE", "7.25"), ("TEXT", "'full'")])
def test_a_query_fails_for_a_later_series_that_its_field_cannot_read(
    trial: Trial, sql: SqlSession, query: str, kind: str, value: str
) -> None:
    tree = SqlSession(trial, tables=False)
    tree("CREATE TIMESERIES root.q.first.level INT32")
    tree("INSERT INTO root.q.first(time, level, flow) VALUES (1, 4, 0.5)")
    sql("CREATE OR REPLACE VIEW tanks (k TAG) AS root.q.**")
    before = sql(query.format(view="tanks", devices="true"))
    tree(f"CREATE TIMESERIES root.q.later.level {kind}")
    tree(f"INSERT INTO root.q.later(time, level) VALUES (2, {value})")
    try:
        with pytest.raises(CallerError, match=f"series root.q.later.level has the type {kind}") as refusal:
            sql(query.format(view="tanks", devices="true"))
        assert sql(query.format(view="tanks", devices="k <> 'later'")) == before
        assert sql("SELECT count(*), max(flow) FROM tanks") == [(2, 0.5)]
        sql(f"ALTER VIEW tanks ADD COLUMN {refusal.value.message.partition('add the field ')[2]}")
        assert sql(f"SELECT count(level), max(level__{kind}) FROM tanks") == [(1, ast.literal_eval(value))]
    finally:
        tree("DELETE DATABASE root.q")
