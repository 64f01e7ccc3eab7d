"""Aggregates have the same results with and without tallies, with which DuckDB gets few rows."""

import math
import random
import statistics
from collections import Counter
from unittest.mock import PropertyMock, patch
from zoneinfo import ZoneInfo

import pytest

from iotdb_cluster.common.columns import DictionaryText
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.query.shard_reads import rows as shard_rows
from iotdb_cluster.table_sql.execute import fragment_execution
from iotdb_cluster.table_sql.optimize.rules import RULES, tally_similar_rows
from iotdb_cluster.tables.scans import fragment_input, tallies, tally_keys
from tests.support import memory_tables
from tests.support.memory_tables import MemoryTables
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import FIELD, TAG, SqlSession

RULES_WITHOUT_TALLIES = tuple(rule for rule in RULES if rule is not tally_similar_rows)
CLOCK_CHANGE = 1_698_541_200_000  # 2023-10-29, when Berlin repeated an hour
WORDS = ["", "ok", "OK", "o\u212a", "\u0130dle", "\u0131dle", "Idle", "\u017ftop", "größe", "GRÖSSE", None]
KEYS = """s; upper(s); length(s); coalesce(s, 'none'); k; k || s; n; n % 2; flag; x > 1; s IS NULL
date_trunc('hour', time); date_trunc('day', time); date_trunc('month', time); extract(hour FROM time)
CAST(time AS DATE); time_bucket(INTERVAL '7 hours', time)"""
CONDITIONS = """s <> 'ok'; lower(s) LIKE '%k'; lower(s) LIKE 'Id%'; upper(s) NOT LIKE '%ID%'; s ILIKE 'Idle'
s ILIKE 'GRÖ%'; lower(s) IN ('ok', 'idle'); upper(s) = 'STOP'; s LIKE '%ß%'; x > 0.5; NOT x <= y; x * y >= 1
f = 0.1; f > 0.1; n < 2; n <> x; big > 9007199254740992; flag; y IS NOT NULL; (k = 'a' OR s = ''); x BETWEEN 0 AND 2"""
AGGREGATES = """count(*); count(s); count(x); count(DISTINCT s); count(DISTINCT lower(s)); min(s); max(upper(s)); sum(x)
avg(x * y); sum(x / 4 - n); max(x / y); min(y); max(y); max(f); sum(n); avg(n); sum(big); min(big); sum(length(s))
min(time); bool_or(flag); sum(CASE WHEN s = 'ok' THEN 1 ELSE 0 END); avg(CASE WHEN s > 'a' THEN x END)
sum(CASE WHEN flag THEN n ELSE 7 END); min(CASE WHEN x > 0 THEN y ELSE x END)"""


def listed(text):
    return text.replace("\n", "; ").split("; ")


def random_table(rng, has_extremes):
    numbers = [None, 0.0, 0.5, -1.25, 2.0, *[math.nan, math.inf, -math.inf] * has_extremes]
    integers = [None, 2**53, 2**53 + 1, -5, *[2**63 - 1, -(2**63)] * has_extremes]
    choices = "abc", WORDS, [None, -1, 0, 3], integers, [None, 0.1, 0.5], numbers[:5], numbers, [None, True, False]
    rows = [(CLOCK_CHANGE + step * 1_800_000 - step % 2, *map(rng.choice, choices)) for step in range(-90, 160)]
    columns = "k STRING TAG, s STRING, n INT32, big INT64, f FLOAT, x DOUBLE, y DOUBLE, flag BOOLEAN"
    return MemoryTables().create("m", columns, rows)


def random_query(rng):
    keys = rng.sample(listed(KEYS), rng.randrange(3))
    conditions = listed(CONDITIONS)
    calls = [
        call + f" FILTER (WHERE {rng.choice(conditions)})" * (rng.random() < 0.2)
        for call in rng.sample(listed(AGGREGATES), rng.randint(1, 3))
    ]
    where = rng.choice((" AND ", " OR ")).join(rng.sample(conditions, rng.randrange(3))) or "true"
    return f"SELECT {', '.join(keys + calls)} FROM m WHERE {where}" + f" GROUP BY {', '.join(keys)}" * bool(keys)


def outcome(query, text, **options):
    try:
        rows = query(text, **options)[1]
    except CallerError as error:
        if "division by zero" not in error.message:
            raise
        return error.message
    return Counter(repr([cell + 0 if isinstance(cell, float) else cell for cell in row]) for row in rows)


@pytest.fixture
def tallied(monkeypatch):
    """The number of rows of each attempt to tally, and the number of its classes or None."""
    attempts = []

    def record(tally, devices, indexes, counts, columns):
        classes = tallies.tally_rows(tally, devices, indexes, counts, columns)
        attempts.append((int(counts.sum()), None if classes is None else len(classes)))
        return classes

    for module in (memory_tables, fragment_input):
        monkeypatch.setattr(module, "tally_rows", record)
    return attempts


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_generated_queries_agree_with_and_without_tallies(seed, tallied, monkeypatch):
    rng = random.Random(seed)
    monkeypatch.setattr(tallies, "RUN_ROWS_MIN", rng.choice((1, 12)))
    tables = random_table(rng, has_extremes=seed % 4 > 1)
    query = tables.postgres_query if seed % 2 else tables.query
    for _ in range(20):
        text = random_query(rng)
        zone = ZoneInfo(rng.choice(("UTC", "Europe/Berlin", "Asia/Kolkata")))
        assert outcome(query, text, zone=zone) == outcome(query, text, zone=zone, rules=RULES_WITHOUT_TALLIES), text
    assert sum(classes is not None for _, classes in tallied) >= 10


@pytest.mark.slow
@pytest.mark.parametrize("dialect", ["query", "postgres_query"])
def test_each_kind_of_key_condition_and_aggregate_is_tallied(dialect, tallied):
    query = getattr(random_table(random.Random(1), has_extremes=False), dialect)
    texts = [
        *(f"SELECT {key}, count(*) FROM m WHERE n <> 0 GROUP BY 1" for key in listed(KEYS)),
        *(f"SELECT count(*) FILTER (WHERE {condition}) FROM m" for condition in listed(CONDITIONS)),
        *(f"SELECT flag, {call} FROM m GROUP BY 1" for call in listed(AGGREGATES) if "/ y" not in call),
    ]
    untallied = []
    zone = ZoneInfo("Europe/Berlin")
    for text in texts:
        tallied.clear()
        assert outcome(query, text, zone=zone) == outcome(query, text, zone=zone, pushdown=False), text
        untallied += [text] * (not tallied or tallied[0][1] is None)
    assert not untallied


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_generated_variances_agree_with_and_without_tallies(seed, tallied, monkeypatch):
    rng = random.Random(seed)
    monkeypatch.setattr(tallies, "RUN_ROWS_MIN", rng.choice((1, 12)))
    tables = random_table(rng, has_extremes=seed > 1)
    query = tables.postgres_query if seed % 2 else tables.query
    for _ in range(20):
        call = f"{rng.choice(('stddev', 'var_pop'))}({rng.choice(('x', 'y', 'f', 'n', 'x * y'))})"
        kept, counted = (rng.choice((condition, "true")) for condition in rng.sample(listed(CONDITIONS), 2))
        call = f"coalesce({call} FILTER (WHERE {counted}), -1)"
        text = f"SELECT {rng.choice(listed(KEYS))}, {call} FROM m WHERE {kept} GROUP BY 1"
        actual, expected = (
            {key: float(value) for key, value in query(text, rules=rules)[1]}
            for rules in (RULES, RULES_WITHOUT_TALLIES)
        )
        assert actual == pytest.approx(expected, rel=1e-12, abs=0, nan_ok=True), text
    assert sum(classes is not None for _, classes in tallied) >= 5


@pytest.mark.parametrize(("level", "noise"), [(0.1, 0), (0, 1), (1e9, 1), (-1e-9, 1e-12)])
def test_tallied_variances_do_not_cancel(level, noise, tallied):
    rng = random.Random(1)
    rows = [(time, rng.choice((0, 1, 1, 1, 2)), rng.gauss(level, noise) if time % 7 else None) for time in range(500)]
    query = MemoryTables().create("m", "n INT32, x DOUBLE", rows).query
    text = "SELECT var_pop(x), var_pop(x) FILTER (WHERE n = 5) FROM m WHERE n % 3 <> 2"
    variance = statistics.pvariance(x for _, n, x in rows if n != 2 and x is not None)
    expected = [(pytest.approx(variance, rel=1e-7, abs=0), None)]
    assert query(text)[1] == expected
    assert {classes for _, classes in tallied} == {3}


@pytest.mark.parametrize("product", ["x * 1e308 * 4", "x * 1e-300 * 1e-300", "x / y"])
def test_arithmetic_of_postgres_fails_only_in_rows_that_are_kept(product):
    query = MemoryTables().create("m", "s STRING, x DOUBLE, y DOUBLE", [(1, "ok", 2.0, 0.0)]).postgres_query
    with pytest.raises(CallerError, match=r"out of range|division by zero"):
        query(f"SELECT sum({product}) FROM m")
    assert query(f"SELECT sum({product}) FROM m WHERE s <> 'ok'")[1] == [(None,)]


def test_a_cached_plan_tallies_with_the_constants_of_each_execution():
    query = random_table(random.Random(1), has_extremes=False).query
    for first, second, pattern in ((1, 1, "%k"), (0, 1, "i%"), (1, 0, "%ö%"), (2, 2, "%d_e"), (0, 3, "%D%")):
        text = f"SELECT sum(x * {first}), sum(x * {second}), count_if(y > {first}), count_if(y > {second}) FROM m "
        text += f"WHERE s NOT ILIKE '{pattern}'"
        assert query(text) == query(text, pushdown=False), text


@pytest.fixture(scope="module")
def stored():
    """A session and its flushed (time, k, status, note, x). Only the notes of two devices differ in each row."""
    rng = random.Random(1)
    rows = [
        (time, f"k{device}", rng.choice(("ok", "OK", "fault", None)), f"n{time * (device in (2, 5))}", time / 4)
        for device in range(8)
        for time in range(2_500)
    ]
    fields = [("status", ClientType.STRING, FIELD), ("note", ClientType.STRING, FIELD), ("x", ClientType.DOUBLE, FIELD)]
    with Trial(1, nodes=1, replication=1) as trial:
        sql = SqlSession(trial)
        sql("CREATE DATABASE plant")
        for first in range(0, len(rows), 2_500):
            sql.insert("m", [("k", ClientType.STRING, TAG), *fields], rows[first : first + 2_500])
        sql("FLUSH")
        yield sql, rows


def test_grouping_by_a_status_builds_no_string_for_each_row(stored, tallied):
    sql, rows = stored
    expansion = PropertyMock(side_effect=AssertionError("the codes were expanded"))
    with patch.multiple(DictionaryText, offsets=expansion, data=expansion):
        result = sql("SELECT upper(status), count(*) FROM m GROUP BY 1")
    assert dict(result) == Counter(status and status.upper() for _, _, status, _, _ in rows)
    assert tallied == [(len(rows), 4)]


def test_each_row_counts_once_if_only_some_slices_suit_the_tally(stored, tallied, monkeypatch):
    sql, rows = stored
    monkeypatch.setattr(shard_rows, "SLICE_CELLS", 2_000)
    for name in ("TALLIED_ROWS_MIN", "RUN_ROWS_FIRST", "RUN_ROWS_MAX"):
        monkeypatch.setattr(fragment_execution, name, 700)
    for module in (tallies, tally_keys):
        monkeypatch.setattr(module, "FEW_ROWS", 16)
    expected = Counter()
    for _, _, _, note, x in rows:
        expected[len(note)] += x
    assert dict(sql("SELECT length(note), sum(x) FROM m GROUP BY 1")) == expected
    suited = [classes is not None for _, classes in tallied]
    assert (suited[0], all(suited), suited[-1]) == (True, False, True)
