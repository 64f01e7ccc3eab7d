"""Each rule of the optimizer reads less for the queries that it is meant for, and none changes a result."""

import inspect
import operator
import random
import re
from datetime import UTC
from zoneinfo import ZoneInfo

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.sql.times import ParseContext
from iotdb_cluster.table_sql.execute.inputs import OpenInput
from iotdb_cluster.table_sql.execute.options import TableQueryOptions
from iotdb_cluster.table_sql.generate import queries
from iotdb_cluster.table_sql.optimize.neighbors import push_neighbors
from iotdb_cluster.table_sql.optimize.rules import RULES
from iotdb_cluster.table_sql.plan.scans import RowForm
from iotdb_cluster.table_sql.planner import translate
from tests.support.memory_tables import MemoryTables
from tests.table_sql import random_queries
from tests.table_sql.combined_queries import CombinedQueries

METERS, TIMES = 6, 20
ALL_ROWS = METERS * TIMES
BATCH = 7  # rows that are read of a table before it is known to be large
BY_METER = "OVER (PARTITION BY meter ORDER BY time)"
NEAREST = "FROM readings r WHERE r.meter = a.meter AND r.time {} a.time ORDER BY r.time {} LIMIT 1"
RANKED = "SELECT * FROM (SELECT *, {}() OVER (PARTITION BY {} ORDER BY {}) AS n FROM readings) AS r WHERE n {}"
SECONDS = "(SELECT floor(extract(epoch FROM time) / 60) * 60 AS t, kw FROM readings) s"

# fmt: off
# For each rule, queries in the syntax of both dialects unless they are marked, with the rows that each scan returns.
# A fragment aggregates in two parts. A time is written as @ and its milliseconds.
READS = {
    "inline_subqueries": {
        "SELECT site, avg(x) FROM (SELECT site, kw AS x FROM readings) s GROUP BY 1": [2],
        "SELECT max(y) FROM (SELECT x + 1 AS y FROM (SELECT kw + 1 AS x FROM readings) a) b": [2],
        f"SELECT t, avg(kw) FROM {SECONDS} GROUP BY 1": [1],
        f"SELECT to_timestamp(t), avg(kw) FROM {SECONDS} GROUP BY t ORDER BY 1 LIMIT 1": [1],
        "table: SELECT t, avg(kw) FROM (SELECT date_bin(100ms, time) AS t, kw FROM readings) s GROUP BY 1": [2],
        "SELECT code, sum(kw) FROM alarms JOIN (SELECT meter, kw FROM readings) r USING (meter) GROUP BY 1": [3, 2],
        "SELECT code, sum(kw) FROM (SELECT code, kw FROM alarms JOIN readings USING (meter)) j GROUP BY 1": [3, 2],
    },
    "push_conditions": {
        "SELECT d FROM (SELECT CAST(time AS DATE) AS d FROM readings) s WHERE d > DATE '1970-02-01'": [0],
        f"SELECT max(d) FROM (SELECT meter, kw - lag(kw) {BY_METER} AS d FROM readings) s WHERE meter = 'm2'": [TIMES],
        "SELECT * FROM (SELECT time, kw FROM readings UNION ALL SELECT time, code FROM alarms) u WHERE time > @180":
            [METERS, 0],
        "SELECT * FROM (SELECT meter FROM readings EXCEPT SELECT meter FROM alarms) u WHERE meter = 'm1'": [TIMES, 1],
        "SELECT * FROM (SELECT time, sum(kw) FROM readings GROUP BY 1) g WHERE time = @50": [2],
        "SELECT code, kw FROM readings r JOIN alarms a ON r.site < a.meter OR code > 0 WHERE floor(kw) > 9": [8, 3],
    },
    "simplify_outer_joins": {
        "SELECT code, kw FROM alarms a LEFT JOIN readings r ON a.meter <> r.meter WHERE r.time >= @190": [3, METERS],
        "SELECT code, kw FROM alarms a FULL JOIN readings r USING (time) WHERE r.meter = 'm2'": [3, TIMES],
        "SELECT code FROM alarms a LEFT JOIN readings r ON code > 0 WHERE kw IS NOT NULL": [3, 102],
    },
    "preselect_devices": {
        "SELECT kw FROM readings WHERE substr(meter, 2) = '1'": [TIMES],
        "SELECT kw FROM readings WHERE CAST(substr(meter, 2) AS INTEGER) % 3 = 0": [2 * TIMES],
        f"SELECT * FROM (SELECT upper(meter) AS m, lag(kw) {BY_METER} FROM readings) s WHERE m = 'M1'": [TIMES],
    },
    "share_join_keys": {
        "SELECT kw FROM readings r LEFT JOIN readings o USING (meter, kw) WHERE r.meter = 'm1'": [TIMES, TIMES],
        "SELECT kw FROM alarms a JOIN readings r ON a.time = r.time WHERE a.time = @50": [1, METERS],
    },
    "read_end_rows": {
        RANKED.format("row_number", "meter", "time DESC", "= 1"): [METERS],
        RANKED.format("rank", "site", "time", "<= 4"): [4 * METERS],
        RANKED.format("dense_rank", "site", "time DESC, kw", "BETWEEN 2 AND 3"): [3 * METERS],
        "SELECT DISTINCT ON (site) site, time, kw FROM readings ORDER BY site, time DESC, meter": [METERS],
        "SELECT DISTINCT ON (meter) time, kw FROM readings WHERE kw IS NOT NULL ORDER BY meter, time DESC": [METERS],
    },
    "push_distinct": {
        "SELECT DISTINCT site FROM readings": [METERS],
    },
    "aggregate_from_states": {
        "SELECT code, (SELECT max(time) FROM readings r WHERE r.meter = a.meter) FROM alarms a": [3, METERS],
        "SELECT avg(kw) FROM readings WHERE meter NOT IN (SELECT meter FROM alarms)": [METERS, 3],
    },
    "aggregate_before_joins": {
        "SELECT code, sum(kw), count(*), min(code) FROM alarms JOIN readings USING (meter) GROUP BY 1": [3, 2],
        "SELECT code, count(code), avg(kw) FROM readings r LEFT JOIN alarms a ON r.meter < a.meter GROUP BY 1":
            [METERS, 3],
        "SELECT site, code, max(kw), avg(kw) FROM readings, alarms WHERE kw > 2 GROUP BY 1, 2": [4, 3],
        "table: SELECT date_bin(100ms, r.time), last(kw, r.time) FROM readings r, alarms a WHERE r.meter < a.meter "
        "GROUP BY 1": [2 * METERS, 3],
    },
    "push_limits": {
        "SELECT kw, code FROM readings r LEFT JOIN alarms USING (meter) ORDER BY kw DESC NULLS LAST, r.time LIMIT 2":
            [2, 3],
        "postgres: SELECT code, x.* FROM alarms a, LATERAL (SELECT time, kw FROM readings r WHERE r.meter = a.meter "
        "ORDER BY time DESC LIMIT 1) x": [3, METERS],
        "SELECT code, (SELECT sum(kw) FROM (SELECT kw FROM readings r WHERE r.meter <> a.meter AND site = 's0' "
        "ORDER BY time, meter LIMIT 3) x) FROM alarms a": [3, 9],
        "SELECT kw FROM readings WHERE meter = 'm1' ORDER BY time DESC LIMIT 2": [2],
    },
    "join_lookups": {
        f"SELECT code, (SELECT kw {NEAREST.format('<', 'DESC')}) FROM alarms a": [3, BATCH + 2],
        f"SELECT code FROM alarms a WHERE EXISTS (SELECT kw {NEAREST.format('>=', 'ASC')})": [3, BATCH + 2],
        "postgres: SELECT * FROM alarms a LEFT JOIN LATERAL (SELECT time, coalesce(kw, 0), code "
        f"{NEAREST.format('<=', 'DESC')}) x ON true": [3, BATCH + 2],
        f"postgres: SELECT kw FROM alarms a, LATERAL (SELECT kw {NEAREST.format('>', 'ASC')}) x": [3, BATCH + 2],
    },
    "read_nearest_pairs": {
        "SELECT code, max(r.time) FROM alarms a JOIN readings r ON r.meter = a.meter AND r.time < a.time GROUP BY 1":
            [3, BATCH + 2],
    },
    "resolve_time_bounds": {
        "SELECT avg(kw) FROM readings WHERE time > (SELECT max(time) FROM readings) - INTERVAL '15 ms'": [1, METERS],
    },
    "probe_small_sides": {
        "SELECT kw FROM readings WHERE time = (SELECT max(time) FROM readings)": [METERS, METERS],
        # Any of the rows that tie for the limit may be chosen, so the probe returns the meters of all.
        "SELECT count(*) FROM readings WHERE meter IN (SELECT meter FROM (VALUES ('m1'), ('m2')) v(meter) LIMIT 1)":
            [2],
        "SELECT kw FROM readings WHERE meter IN (SELECT meter FROM alarms ORDER BY code LIMIT 1)": [TIMES, 1],
        "SELECT kw FROM readings WHERE meter IN (SELECT meter FROM alarms WHERE code > 1)": [TIMES, 2],
        "SELECT kw FROM readings WHERE time IN (SELECT time FROM alarms WHERE code > 9)": [0, 0],
        "WITH b AS (SELECT @20 AS low, @35 AS high) SELECT kw FROM readings, b WHERE time BETWEEN low AND high":
            [2 * METERS],
        "SELECT h, kw FROM generate_series(@20, @40, INTERVAL '20 ms') AS s(h) "
        "LEFT JOIN readings ON time >= h AND time < h + INTERVAL '5 ms'": [2 * METERS],
        "SELECT code, kw FROM alarms a JOIN readings r ON a.meter = r.meter": [3, BATCH + 2 * TIMES],
        "SELECT code, (SELECT sum(kw) FROM readings r WHERE r.time < a.time) FROM alarms a": [3, BATCH + 8 * METERS],
        # These joins read their right side twice, to return all rows with the nearest time.
        "table: SELECT code, kw FROM alarms a ASOF JOIN readings r ON a.meter = r.meter AND a.time > r.time":
            [3, BATCH + 2 * 2],
        "table: SELECT code, kw FROM alarms a ASOF LEFT JOIN readings r ON a.time <= r.time":
            [3, BATCH + 2 * 3 * METERS],
        "table: SELECT code, kw FROM alarms a ASOF JOIN readings r ON a.time >= r.time AND kw = code":
            [3, BATCH + 2 * 8 * METERS],
    },
}
# Without a rule, this other one would serve some of its queries.
SUBSTITUTES = {
    "push_limits": "read_nearest_pairs",
    "join_lookups": "read_nearest_pairs",
    "probe_small_sides": "resolve_time_bounds",
}
# Queries in which a rule must leave all readings to the coordinator.
FULL_READS = [
    "SELECT kw FROM readings r JOIN alarms a ON r.meter < a.meter ORDER BY kw DESC NULLS LAST LIMIT 1",
    "SELECT sum(9 / CAST(substr(r.meter, 2) AS INTEGER)) FROM readings r JOIN alarms a "
    "ON r.meter > a.meter AND code < 3",
    "SELECT kw, code FROM readings r LEFT JOIN alarms a ON a.meter = r.meter AND a.time = r.time",
    "SELECT kw FROM readings WHERE time > ALL (SELECT time FROM alarms WHERE code > 9)",
    "SELECT kw FROM readings WHERE meter IN (SELECT meter FROM readings WHERE kw IS NULL OR kw > 0 AND site > 's0')",
    "SELECT code, count(*), sum(kw) FROM alarms a LEFT JOIN readings r ON a.meter < r.meter OR code > 2 GROUP BY 1",
    "SELECT code, sum(kw) FROM alarms a JOIN readings r ON kw <> code GROUP BY 1",
    "SELECT sum(kw * code) FROM alarms, readings",
    "SELECT code, (SELECT sum(kw) FROM readings r WHERE r.kw > a.code) FROM alarms a",
    "SELECT kw, code FROM readings r LEFT JOIN alarms a ON a.meter = r.meter AND a.meter = 'm1'",
    "SELECT code FROM alarms a LEFT JOIN readings r ON a.meter <> r.meter WHERE r.time >= @190 OR r.time IS NULL",
    "SELECT code FROM readings r LEFT JOIN alarms a ON a.time = r.time AND code = 1 WHERE kw IS NULL OR code > 0",
    f"SELECT d FROM (SELECT time, kw - lag(kw) {BY_METER} AS d FROM readings) s WHERE time > @100",
    f"SELECT * FROM (SELECT meter, lag(kw) {BY_METER} AS d, count(*) OVER () AS n FROM readings) s WHERE meter = 'm2'",
    RANKED.format("rank", "site", "meter", "= 1"),
    RANKED.format("row_number", "meter", "kw, time", "= 1"),
    RANKED.format("row_number", "kw", "time, meter", "= 1"),
    RANKED.format("row_number", "meter", "time", "> 1"),
    f"SELECT * FROM (SELECT row_number() {BY_METER} AS n, lead(kw) {BY_METER} AS x FROM readings) s WHERE n = 1",
]
# fmt: on


@pytest.fixture(scope="module")
def db():
    readings = [
        (10 * step, f"s{meter % 2}", f"m{meter}", None if (step + meter) % 7 == 5 else float(step * meter % 11))
        for meter in range(METERS)
        for step in range(TIMES)
    ]
    tables = MemoryTables().create("readings", "site STRING TAG, meter STRING TAG, kw DOUBLE", readings)
    tables.create_dated("prices", "meter STRING TAG, price DOUBLE", [(20, "m1", 0.5), (90, "m1", 0.25)])
    return tables.create("alarms", "meter STRING TAG, code INT32", [(50, "m1", 1), (75, "m4", 2), (60, "gone", 3)])


@pytest.fixture(autouse=True)
def short_read_ahead(monkeypatch):
    """Make the readings a large input, of which only one batch is read ahead."""
    read_ahead = OpenInput.read_ahead

    def read_one_batch(opened, bytes_max):
        is_large = opened.plan.table.name in ("readings", "m") and isinstance(opened.plan.form, RowForm)
        return read_ahead(opened, 1 if is_large else bytes_max)

    monkeypatch.setattr(OpenInput, "read_ahead", read_one_batch)


def in_dialects(db, text):
    """Yield the function that runs a query and its text, for each dialect in which it is valid."""
    dialect, _, body = text.partition(": ") if text.startswith(("table: ", "postgres: ")) else ("", "", text)
    if dialect != "postgres":
        yield db.query, re.sub(r"@(\d+)", r"CAST(\1 AS TIMESTAMP)", body)
    if dialect != "table":
        yield (
            db.postgres_query,
            re.sub(r"@(\d+)", lambda time: f"timestamptz '1970-01-01 00:00:00.{time[1]:0>3}Z'", body),
        )


def rows_returned(run, text, rules):
    _, lines = run(f"EXPLAIN ANALYZE {text}", rules=rules)
    return [int(line.removeprefix("  Rows read: ")) for (line,) in lines if "Rows read" in line]


def rows_read(run, text, rules=RULES):
    # The fragments of this rule return fewer rows than they read.
    return rows_returned(run, text, tuple(rule for rule in rules if rule is not push_neighbors))


def check_same_result(run, text, rules):
    header, rows = run(text)
    other_header, other_rows = run(text, rules=rules)
    assert header == other_header, text
    assert random_queries.same_rows(rows, other_rows), text
    return rows


@pytest.mark.slow
@pytest.mark.parametrize(("name", "query"), [(name, query) for name in READS for query in READS[name]])
def test_a_rule_reads_less_and_keeps_the_result(db, name, query):
    others = tuple(rule for rule in RULES if rule.__name__ not in (name, SUBSTITUTES.get(name)))
    for run, text in in_dialects(db, query):
        assert rows_read(run, text) == READS[name][query]
        assert sum(rows_read(run, text, others)) > sum(READS[name][query])
        check_same_result(run, text, others)
        check_same_result(run, text, ())


def planned(db, text, rules):
    options = TableQueryOptions(ParseContext(UTC, db.now, "ms"), "db")
    return translate(options.workspace(options.dialect.split(text)), db.table, rules)


def searches_clock_changes(query):
    return "CASE WHEN" in query.scans[0].fragment.sql


# What a plan gains from each rule that saves other work than returning rows to the coordinator.
GAINS = {
    "drop_unused_columns": lambda query: all(len(scan.columns) == 1 for scan in query.scans),
    "unroll_calendar_windows": searches_clock_changes,
    "join_lookups": lambda query: "ASOF" in query.sql,
    "hash_versions": lambda query: "ASOF" not in query.sql,
    "tally_similar_rows": lambda query: query.scans[0].form.tally is not None,
    "unroll_zone_offsets": searches_clock_changes,
    "run_by_devices": lambda query: query.staged is not None,
    "skip_nan_without_engine": lambda query: bool(query.scans[0].neighbors.without_nan),
    "filter_without_engine": lambda query: query.scans[0].form.row_filter is not None,
    "compile_program": lambda query: query.program is not None,
    "bypass_engine": lambda query: query.direct is not None,
}


@pytest.mark.parametrize("rule", RULES)
def test_a_rule_improves_the_query_in_its_docstring(db, rule):
    text = inspect.getdoc(rule).rpartition("\n\n")[2]
    assert text.startswith("    SELECT "), "end the docstring with an indented query"
    others = tuple(other for other in RULES if other is not rule)
    assert check_same_result(db.query, text, others)
    if has_gain := GAINS.get(rule.__name__):
        assert has_gain(planned(db, text, RULES))
        assert not has_gain(planned(db, text, others))
    else:
        assert sum(rows_returned(db.query, text, RULES)) < sum(rows_returned(db.query, text, others))


@pytest.mark.slow
@pytest.mark.parametrize("query", FULL_READS)
def test_rows_that_affect_the_result_are_read(db, query):
    for run, text in in_dialects(db, query):
        assert check_same_result(run, text, ())
        assert max(rows_read(run, text)) >= ALL_ROWS


@pytest.mark.slow
def test_any_subset_of_the_rules_gives_the_same_result():
    rng, tables = random.Random(11), MemoryTables()
    for name, count in (("m", 150), ("n", 15)):
        tables.create(name, random_queries.COLUMNS, random_queries.random_rows(rng, count))
    generator, with_rows = CombinedQueries(rng), 0
    for _ in range(100):
        share = rng.choice((0, 0.7))
        rules = tuple(rule for rule in RULES if rng.random() < share)
        with_rows += bool(check_same_result(tables.query, generator.query(), rules))
    assert with_rows > 50


@pytest.mark.parametrize(
    "rows",
    [
        NEAREST.format("<=", "ASC"),
        NEAREST.format("<=", "DESC") + " OFFSET 1",
        NEAREST.format("<=", "DESC").replace("WHERE", "WHERE kw > 5 AND"),
        NEAREST.format("<=", "DESC").replace("WHERE", "WHERE kw > code * 3 AND"),
        NEAREST.format("<=", "DESC, kw").replace("r.meter = a.meter AND", ""),
        NEAREST.format("<=", "DESC").replace("r.time <= a.time", "(r.time <= a.time AND kw > 5)"),
        NEAREST.format("<=", "DESC").replace("r.time <= a.time", "(r.time, kw) < (a.time, 0)"),
    ],
)
def test_variations_of_a_lookup_return_their_own_row(db, rows):
    for run, text in in_dialects(db, f"SELECT code, (SELECT kw {rows}), (SELECT r.time {rows}) FROM alarms a"):
        assert any(time is not None for _, _, time in check_same_result(run, text, ()))


@pytest.mark.parametrize("listed_max", [2, 99])
@pytest.mark.parametrize("symbol", ["<", "<=", ">", ">="])
def test_lookups_find_the_nearest_row_between_milliseconds_and_beyond_the_data(db, monkeypatch, symbol, listed_max):
    monkeypatch.setattr(queries, "PROBED_VALUES_MAX", listed_max)
    micros = [-1_500, 0, 29_999, 30_000, 30_001, 50_000, 51_000, 190_000, 190_500]
    micros = micros[2:] if listed_max == 2 else micros  # also gives another text, which is not cached
    times = ", ".join(f"(timestamptz '1970-01-01Z' + interval '{time} us')" for time in micros)
    order = "DESC" if "<" in symbol else "ASC"
    nearest = f"SELECT time, kw FROM readings WHERE meter = 'm2' AND time {symbol} h ORDER BY time {order} LIMIT 1"
    text = f"SELECT kw, x.time IS NULL FROM (VALUES {times}) v(h) LEFT JOIN LATERAL ({nearest}) x ON true ORDER BY h"
    holds = {"<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge}[symbol]
    rows = [row for row in db.rows["readings"] if row["meter"] == "m2"][:: -1 if order == "DESC" else 1]
    found = [next((row for row in rows if holds(row["time"] * 1_000, time)), None) for time in micros]
    assert db.postgres_query(text)[1] == [(row and row["kw"], row is None) for row in found]
    assert ("Pushed lookups" in str(db.postgres_query(f"EXPLAIN ANALYZE {text}"))) == (listed_max > 2)


def test_a_recursion_can_step_through_times(db):
    following = "SELECT time FROM readings WHERE time > t ORDER BY time LIMIT 1"
    steps = f"SELECT timestamptz '1970-01-01Z' UNION ALL SELECT ({following}) FROM w WHERE t IS NOT NULL"
    assert db.postgres_query(f"WITH RECURSIVE w(t) AS ({steps}) SELECT count(t) FROM w")[1] == [(TIMES,)]


def test_a_device_condition_fails_only_for_rows_that_the_query_tests(db):
    text = "SELECT code FROM alarms WHERE CAST(substr(meter, 2) AS INTEGER) = 4"
    assert db.query(f"{text} AND time > 60")[1] == [(2,)]
    with pytest.raises(CallerError, match="one"):
        db.query(text)


def test_a_device_condition_in_python_fails_only_for_rows_that_the_query_tests(db):
    text = "SELECT kw FROM readings WHERE ln(substr(meter, 2)::numeric) > 1.5 AND time = timestamptz 'epoch'"
    guarded = "SELECT count(*) FROM readings WHERE kw > 0 AND ln(substr(meter, 2)::numeric) > 1.5"  # m0 has only zeros
    assert db.postgres_query(guarded)[1] == [
        (sum(row["meter"] == "m5" and bool(row["kw"]) for row in db.rows["readings"]),)
    ]
    with pytest.raises(CallerError, match="logarithm"):
        db.postgres_query(text)


@pytest.mark.parametrize("key", ["date_trunc('month', t.time)", "date_trunc('month', due)"])
def test_an_extreme_time_does_not_fail_a_join_that_drops_its_device(key):
    rows = [(5, "m1", 5, 1.0), (6, "m1", 6, 2.0), (2**62, "far", 5, 1.0), (7, "other", -(2**63) + 1, 1.0)]
    db = MemoryTables().create("t", "meter STRING TAG, due TIMESTAMP, kw DOUBLE", rows)
    db.create("a", "meter STRING TAG", [(0, "m1")])
    query = f"SELECT sum(kw) FROM t JOIN a USING (meter) WHERE kw > 0 AND t.time >= @0 {{}} GROUP BY {key}"
    for bound in ("", "AND t.time < @9"):
        for run, text in in_dialects(db, query.format(bound)):
            assert run(text)[1] == [(3.0,)]
            assert ("Pushed aggregates" in str(run(f"EXPLAIN {text}"))) == bool(bound and "due" not in key)


@pytest.mark.parametrize(
    "rows",
    [
        "(SELECT * FROM alarms ORDER BY code DESC) a",
        "(VALUES (3, 'gone', @60), (2, 'm4', @75), (1, 'm1', @50)) a(code, meter, time)",
    ],
)
def test_lookups_keep_the_order_of_sorted_or_listed_rows(db, rows):
    nearest = f"(SELECT kw {NEAREST.format('<=', 'DESC')})"
    later = f"(SELECT kw {NEAREST.format('>', 'ASC')})"
    expected = [(3, None), (2, 6.0), (1, 5.0)]
    for query, count in (
        (f"SELECT code, {nearest} FROM {rows}", 3),
        (f"SELECT code, {nearest} FROM {rows} WHERE EXISTS {later} OR code = 3 LIMIT 2", 2),
        (f"postgres: SELECT code, kw FROM {rows} LEFT JOIN LATERAL {nearest} x ON true", 3),
    ):
        for run, text in in_dialects(db, query):
            assert run(text)[1] == expected[:count]
            assert "asof join" in str(run(f"EXPLAIN {text}"))


def test_a_condition_guards_the_time_of_a_lookup(db):
    nearest = "SELECT kw FROM readings WHERE meter = 'm1' AND time <= t::timestamptz ORDER BY time DESC LIMIT 1"
    times = "(VALUES ('never'), ('1971-01-01')) v(t)"
    assert db.postgres_query(f"SELECT kw FROM {times}, LATERAL ({nearest}) x WHERE t LIKE '1%'")[1] == [(8.0,)]
    text = f"SELECT t FROM {times} WHERE t IN (SELECT '1971-01-01') AND ({nearest}) > 0"
    assert db.postgres_query(text)[1] == [("1971-01-01",)]


def test_a_filtered_lookup_at_a_shifted_time_is_still_a_join(db):
    nearest = NEAREST.format("<=", "DESC").replace("a.time", "a.time - INTERVAL '20 ms'")
    for run, text in in_dialects(db, f"SELECT code FROM alarms a WHERE (SELECT kw {nearest}) > 5"):
        assert run(text)[1] == [(2,)]
        assert "asof join" in str(run(f"EXPLAIN {text}"))


def probed_scans(db, text):
    """Return the scans that each probe of a query reads, by its target and column."""
    probes = planned(db, text, RULES).probes
    return {(probe.target, probe.column): sorted(probe.inputs) for probe in probes}


def test_a_probe_does_not_multiply_tables_that_a_later_condition_joins(db):
    rows = "SELECT kw FROM alarms a, alarms b, readings r WHERE a.code = b.code AND r.time = a.time"
    assert probed_scans(db, rows)["input2", "time"] == ["input0"]
    rows = "SELECT kw FROM alarms a JOIN alarms b ON a.code = b.code JOIN readings r ON r.time = a.time"
    assert probed_scans(db, rows)["input2", "time"] == ["input0", "input1"]


def test_a_probe_does_not_repeat_a_choice_among_ties(db):
    first, second = (f"(SELECT kw {NEAREST.format(*parts)})" for parts in (("<", "DESC"), (">", "ASC")))
    probes = probed_scans(db, f"SELECT {first}, {second} FROM alarms a")
    assert probes["input1", "time"] == probes["input2", "time"] == ["input0"]


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("SELECT DISTINCT site FROM readings ORDER BY rank() OVER (ORDER BY site DESC)", ["s1", "s0"]),
        ("SELECT DISTINCT upper(site) FROM readings ORDER BY -rank() OVER (ORDER BY upper(site)) LIMIT 1", ["S1"]),
        ("SELECT DISTINCT count(kw) FROM readings GROUP BY site ORDER BY rank() OVER (ORDER BY count(kw))", [51]),
        (
            "table: SELECT kw, time FROM readings WHERE meter = 'm1' AND time BETWEEN 20 AND 50 FILL METHOD PREVIOUS "
            "ORDER BY rank() OVER (ORDER BY kw DESC)",
            [5.0, 3.0, 3.0, 2.0],
        ),
        (
            "table: SELECT DISTINCT kw FROM readings WHERE meter = 'm1' AND time BETWEEN 20 AND 50 "
            "FILL METHOD CONSTANT 4 ORDER BY rank() OVER (ORDER BY kw)",
            [2.0, 3.0, 4.0, 5.0],
        ),
    ],
)
def test_a_window_call_in_order_by_reads_the_results(db, query, expected):
    for run, text in in_dialects(db, query):
        assert [row[0] for row in run(text)[1]] == expected


def test_distinct_refuses_to_sort_by_a_window_call_over_other_columns(db):
    with pytest.raises(CallerError, match="must appear in the select list"):
        db.query("SELECT DISTINCT site FROM readings ORDER BY sum(kw) OVER (PARTITION BY site)")


def test_an_outer_join_keeps_the_unmatched_rows_that_a_condition_allows(db):
    text = "SELECT code, kw FROM alarms a {} JOIN readings r USING (time, meter) WHERE code > 1 ORDER BY 1"
    assert db.query(text.format("LEFT"))[1] == db.query(text.format("FULL"))[1] == [(2, None), (3, None)]


@pytest.mark.parametrize(
    "query",
    [
        "SELECT code, x FROM alarms LEFT JOIN (SELECT meter, coalesce(kw, 1) AS x FROM readings) r USING (meter)",
        "SELECT x, y, count(*) FROM (SELECT site AS x, site AS y FROM readings) s GROUP BY x, y",
        "SELECT x, y, count(*) FROM (SELECT site AS x, site AS y FROM readings) s GROUP BY ROLLUP (x, y)",
        "SELECT percentile_cont(0.5) WITHIN GROUP (ORDER BY x), percentile_cont(0.5) WITHIN GROUP (ORDER BY y) "
        "FROM (SELECT kw AS x, kw AS y FROM readings) s",
        "SELECT rank() OVER (ORDER BY n) FROM (SELECT CAST(substr(meter, 2) AS INTEGER) AS n FROM readings) s",
        "SELECT x, (SELECT max(code) FROM alarms WHERE code < x) FROM (SELECT kw / 2 AS x FROM readings) s GROUP BY 1",
        "SELECT upper(r.meter), (SELECT count(*) FROM alarms WHERE upper(meter) < upper(r.meter)) "
        "FROM (SELECT meter FROM readings) r JOIN alarms a ON r.meter = a.meter GROUP BY 1",
        f"SELECT to_timestamp(t), count(*) FROM {SECONDS} WHERE to_timestamp(t) < @50 GROUP BY 1",
    ],
)
def test_inlining_keeps_the_result(db, query):
    for run, text in in_dialects(db, query):
        assert check_same_result(run, text, ())


@pytest.mark.parametrize(
    ("test", "plain"),
    [
        ("a < @20 OR b < @50", "time < @20 OR time < @50"),
        ("(a > @10 AND b < @30) OR (b > @40 AND a < @60)", "time > @10 AND time < @30 OR time > @40 AND time < @60"),
        ("a = @5 OR (kw > 0 AND (a = @20 OR b = @30))", "time = @5 OR (kw > 0 AND (time = @20 OR time = @30))"),
        ("a < @20 OR b > @50", "time < @20 OR time > @50"),
    ],
)
def test_two_names_of_the_time_narrow_a_scan_like_one(db, test, plain):
    query = f"SELECT a, kw FROM (SELECT time AS a, time AS b, kw FROM readings) s WHERE {test}"
    plain_texts = dict(in_dialects(db, f"SELECT time, kw FROM readings WHERE {plain}"))
    for run, text in in_dialects(db, query):
        ranges = [
            [line for (line,) in run(f"EXPLAIN {each}")[1] if "Pushed time range" in line]
            for each in (text, plain_texts[run])
        ]
        assert ranges[0] == ranges[1]
        assert bool(ranges[0]) == ("b > @50" not in test)
        assert check_same_result(run, text, ())


def test_a_cached_plan_merges_inlined_keys_only_if_their_literals_are_equal(db):
    text = "SELECT x, y FROM (SELECT code + 1 AS x, code + {} AS y FROM alarms) s GROUP BY x, y ORDER BY 1 LIMIT 1"
    assert [db.query(text.format(number))[1] for number in (1, 2, 1)] == [[(2, 2)], [(2, 3)], [(2, 2)]]


def test_neighbor_columns_read_the_expression_of_an_inlined_column(db):
    rows = "(SELECT time, meter, kw * 2 AS x FROM readings) s"
    text = f"SELECT max(d) FROM (SELECT x - lag(x) {BY_METER} AS d FROM {rows}) w"
    assert "merge partial aggregates" in str(db.query(f"EXPLAIN {text}"))
    assert check_same_result(db.query, text, ())


@pytest.mark.parametrize("rules", [RULES, ()])
@pytest.mark.parametrize(
    "query",
    [
        "SELECT code FROM (SELECT code, * FROM alarms) s ORDER BY 1",
        "SELECT n - 1 FROM (SELECT code, code + 1 AS n FROM alarms) s GROUP BY code ORDER BY 1",
        "SELECT DISTINCT code FROM (SELECT code, code + 1 AS n FROM alarms) s ORDER BY n",
    ],
)
def test_a_column_of_a_plain_subquery_stands_for_its_expression(db, query, rules):
    assert db.query(query, rules=rules)[1] == [(1,), (2,), (3,)]


def test_an_expression_of_a_subquery_does_not_group_its_operand(db):
    with pytest.raises(CallerError, match="'code' must appear in GROUP BY"):
        db.query("SELECT code FROM (SELECT code, code % 2 AS n FROM alarms) s GROUP BY n")


def test_a_subquery_reads_the_computed_keys_of_its_enclosing_query(db):
    count = "(SELECT count(*) FROM readings WHERE kw > code * 4)"
    text = f"SELECT code * 4, {count}, sum({count}) FROM alarms GROUP BY code * 4 ORDER BY 1"
    counts = {limit: sum((row["kw"] or 0) > limit for row in db.rows["readings"]) for limit in (4, 8, 12)}
    assert db.query(text)[1] == [(limit, count, count) for limit, count in counts.items()]


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("SELECT count(*) FROM (SELECT DISTINCT site, meter FROM readings) d", [(METERS,)]),
        ("SELECT DISTINCT meter FROM readings WHERE kw IS NULL AND time < @10", [("m5",)]),
        ("SELECT count(*) FROM readings WHERE kw > 9", [(8,)]),
        ("SELECT count(*) FROM readings WHERE kw > (SELECT 9)", [(8,)]),
        ("SELECT code FROM alarms WHERE code > 1 AND code < 3", [(2,)]),
        ("SELECT rank() OVER () FROM alarms", [(1,)] * 3),
    ],
)
def test_query_at_the_limit_of_a_rule_has_its_result(db, query, expected):
    for run, text in in_dialects(db, query):
        assert run(text)[1] == expected


def test_local_days_of_another_column_do_not_depend_on_the_time_range():
    midnight = 1_719_784_800_000  # of July 1, 2024, in Berlin
    db = MemoryTables().create("t", "due TIMESTAMP", [(1_704_067_200_000, midnight + 5)])
    text = "SELECT date_trunc('day', due) FROM t WHERE time BETWEEN 2024-01-01 AND 2024-01-02 GROUP BY 1"
    assert db.query(text, zone=ZoneInfo("Europe/Berlin"))[1] == [(midnight,)]


def test_explain_prints_the_tree(db):
    text = (
        "SELECT site, max(kw) FROM readings FULL JOIN alarms USING (time) WHERE kw > (SELECT 1) GROUP BY 1 ORDER BY 2"
    )
    assert [line for (line,) in db.query(f"EXPLAIN {text}", rules=())[1]][1:10] == [
        "Coordinator: full join, subquery, aggregate, sort",
        "  sort",
        "    aggregate",
        "      filter",
        "        full join",
        "          scan 1 of db.readings",
        "          scan 2 of db.alarms",
        "        subquery: project",
        "          single row",
    ]
