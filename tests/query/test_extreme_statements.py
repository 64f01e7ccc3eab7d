"""Extreme statements get a result or a plain refusal, in every dialect."""

from __future__ import annotations

from contextlib import suppress

import pytest

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.dialects import CURRENT_DIALECT, V0_12, V0_13, V1_0, Dialect
from iotdb_cluster.query import QueryContext, drive, prepare
from iotdb_cluster.query.expressions.patterns import compile_regex
from iotdb_cluster.sql import ParseContext, parse
from tests.query.engine import table
from tests.query.naive_database import NaiveDatabase

DIALECTS = [V0_12, V0_13, V1_0]


@pytest.fixture
def database() -> NaiveDatabase:
    database = NaiveDatabase()
    kinds = {"v": DataType.DOUBLE, "f": DataType.FLOAT, "i": DataType.INT32, "t": DataType.TEXT, "b": DataType.BOOLEAN}
    for name, kind in kinds.items():
        database.create(f"root.p.d.{name}", kind)
    for time, value in ((1, 7), (2, 999), (4, 5000)):
        for name in "vfi":
            database.put(f"root.p.d.{name}", time, value)
    database.put("root.p.d.t", 3, b"aaa")
    database.put("root.p.d.b", 3, True)
    return database


@pytest.mark.slow
@pytest.mark.parametrize("dialect", DIALECTS)
def test_conditions_with_thousands_of_terms_return_correct_rows(database: NaiveDatabase, dialect: Dialect) -> None:
    def times(condition: str) -> list[int]:
        return [row[0] for row in table(database, f"SELECT v FROM root.p.d WHERE {condition}", dialect)]

    assert times(" OR ".join(f"v = {number}" for number in range(1000))) == [1, 2]
    assert times(" AND ".join(f"v != {number}" for number in range(1000))) == [4]
    assert times(" OR ".join(f"time = {2 * number} AND v > 0" for number in range(1000))) == [2, 4]
    assert times(" OR ".join(f"time = {number}" for number in range(2, 2000))) == [2, 4]


def test_long_expressions_keep_their_column_name_and_value(database: NaiveDatabase) -> None:
    ors = " OR ".join(f"v = {number}" for number in range(100))
    statement = parse(f"SELECT {ors} FROM root.p.d", ParseContext(), CURRENT_DIALECT)
    plan = drive(prepare(statement, QueryContext(dialect=V1_0)), database.respond)
    assert plan.header.columns == (" | ".join(f"root.p.d.v = {number}" for number in range(100)),)
    assert table(database, f"SELECT {' + '.join('v' * 290)} FROM root.p.d LIMIT 1") == [(1, 290 * 7)]


DEEP = [
    *(f"SELECT v{f' {op} v' * 2000} FROM root.p.d" for op in "+-*/%"),
    f"SELECT v FROM root.p.d WHERE b{' = true' * 2000}",
    f"SELECT v FROM root.p.d WHERE v{' IS NULL' * 2000}",
    f"SELECT v FROM root.p.d WHERE b{' IN (true)' * 2000}",
    f"SELECT v FROM root.p.d WHERE {'NOT ' * 2000} b",
    f"SELECT v FROM root.p.d WHERE {'!' * 2000}(v > 1)",
    f"SELECT {'- ' * 2000}v FROM root.p.d",
    f"SELECT {'CASE WHEN b THEN ' * 1000}v{' END' * 1000} FROM root.p.d",
    f"SELECT {'CASE ' * 40}v{' WHEN 1 THEN 1 WHEN 2 THEN 2 END' * 40} FROM root.p.d",
    f"SELECT v FROM root.p.d ORDER BY v{' + 1' * 2000}",
    f"SELECT count(v) FROM root.p.d HAVING count(v){' + 1' * 2000} > 0",
    f"SELECT count(v) FROM root.p.d GROUP BY VARIATION(v{' + 1' * 2000})",
    f"SELECT count(v) FROM root.p.d GROUP BY CONDITION(v{' + 1' * 2000} > 0, 1)",
    f"SELECT count(v) FROM root.p.d GROUP BY COUNT(v{' + 1' * 2000}, 1)",
    f"SELECT jexl(v, 'expr'='x -> {{x{' + x' * 2000}}}') FROM root.p.d",
    f"DELETE FROM root.p.d.v WHERE time > 1{' AND time > 1' * 2000}",
]


@pytest.mark.slow
@pytest.mark.parametrize("dialect", DIALECTS)
def test_deeply_nested_expressions_are_rejected_without_an_internal_error(
    database: NaiveDatabase, dialect: Dialect
) -> None:
    for text in DEEP:
        with pytest.raises(CallerError) as refusal:
            table(database, text, dialect)
        assert refusal.value.code is not Status.INTERNAL_SERVER_ERROR


QUERIES = """
SELECT v + # FROM root.p.d
SELECT v FROM root.p.d WHERE v > # OR f < # OR i = # OR v > -# OR v > 1.# OR v > 1e#
SELECT v FROM root.p.d WHERE v IN (#) OR f IN (#)
SELECT v FROM root.p.d WHERE i IN (#)
SELECT v FROM root.p.d WHERE time > #
SELECT v FROM root.p.d WHERE time < -#
SELECT v FROM root.p.d WHERE time IN (1, #)
SELECT v FROM root.p.d WHERE time BETWEEN 0 AND #
SELECT v FROM root.p.d WHERE time > now() - #d
SELECT v FROM root.p.d WHERE time > #-01-31
SELECT v FROM root.p.d WHERE time > 2024-#-31
SELECT v FROM root.p.d WHERE time > 2024-01-01T#:00:00.#+#:00
SELECT v FROM root.p.d WHERE t REGEXP 'a{#}'
SELECT v FROM root.p.d LIMIT #
SELECT v FROM root.p.d LIMIT # OFFSET #
SELECT v FROM root.p.d ORDER BY v LIMIT # OFFSET #
SELECT v FROM root.p.d SLIMIT # SOFFSET #
SELECT * FROM root.p.d FILL(#)
SELECT * FROM root.p.d FILL(PREVIOUS, #ms)
SELECT * FROM root.p.d WHERE time = 3 FILL(int32[#])
SELECT v FROM root.p.d WHERE time = # FILL(double[linear, #ms, #ms])
SELECT count(v) FROM root.p.d GROUP BY ([0, #), 1ms) LIMIT 3
SELECT count(v) FROM root.p.d GROUP BY ((0, #], #ms) LIMIT 3
SELECT count(v) FROM root.p.d GROUP BY ((0, #], #ms, 1ms) LIMIT 3
SELECT count(v) FROM root.p.d GROUP BY ([-#, #), #ms)
SELECT count(v) FROM root.p.d GROUP BY ([0, #), 1mo) LIMIT 3
SELECT count(v) FROM root.p.d GROUP BY ([0, 9), #mo)
SELECT count(v) FROM root.p.d GROUP BY ([0, 9), 1ms, #y)
SELECT count(v) FROM root.p.d GROUP BY LEVEL = #
SELECT count(v) FROM root.p.d GROUP BY SESSION(#ms)
SELECT count(v) FROM root.p.d GROUP BY COUNT(v, #)
SELECT count(v) FROM root.p.d GROUP BY VARIATION(v, #)
SELECT count(v) FROM root.p.d GROUP BY CONDITION(v > 1, KEEP > #)
SELECT count_if(b, #), count_if(b, keep < #) FROM root.p.d
SELECT round(v, #), round(v, -#), substring(t, #, #), substring(t FROM # FOR #) FROM root.p.d
SELECT top_k(v, 'k'='#') FROM root.p.d
SELECT const(v, 'value'='#', 'type'='INT64') FROM root.p.d
SELECT const(v, 'value'='#', 'type'='DATE') FROM root.p.d
SELECT const(v, 'value'='#', 'type'='FLOAT'), on_off(v, 'threshold'='#') FROM root.p.d
SELECT m4(v, 'windowSize'='#'), m4(v, 'timeInterval'='#', 'displayWindowBegin'='-#') FROM root.p.d
SELECT equal_size_bucket_outlier_sample(v, 'number'='#', 'proportion'='1e-320') FROM root.p.d
SELECT equal_size_bucket_agg_sample(v, 'proportion'='1e-320') FROM root.p.d
SELECT cast(replace(t, 'aaa', '#') AS INT64) FROM root.p.d
SELECT cast(replace(t, 'aaa', '#-01-31') AS TIMESTAMP) FROM root.p.d
SELECT cast(replace(t, 'aaa', '#-01-31') AS DATE) FROM root.p.d
"""
STATEMENTS = """
INSERT INTO root.p.d(time, v) VALUES (#, 1)
INSERT INTO root.p.d(timestamp, v) VALUES (1, #), (#-01-31, 1)
DELETE FROM root.p.d.v WHERE time < #
DELETE PARTITION root.p #
SET TTL TO root.p #
KILL QUERY #
SHOW TIMESERIES root.p LIMIT # OFFSET #
SHOW DEVICES WHERE time > #
SHOW QUERIES LIMIT #
COUNT NODES root LEVEL = #
COUNT TIMESERIES root GROUP BY LEVEL = #
CREATE DATABASE root.x WITH TTL = #
CREATE TIMESERIES root.p.d.x WITH DATATYPE=FLOAT, ENCODING=RLE, MAX_POINT_NUMBER=#
CREATE CQ c RESAMPLE EVERY #s BOUNDARY # RANGE #s BEGIN SELECT count(v) INTO root.q.d(v) FROM root.p.d GROUP BY(#s) END
CREATE CQ c RESAMPLE BOUNDARY # BEGIN SELECT count(v) INTO x FROM root.p.d GROUP BY time(1s), LEVEL=# END
"""


@pytest.mark.parametrize("dialect", DIALECTS)
@pytest.mark.parametrize("number", [str((1 << 63) - 1), "9" * 20, "9" * 400, "9" * 5000], ids=len)
def test_huge_numbers_never_cause_an_internal_error(database: NaiveDatabase, dialect: Dialect, number: str) -> None:
    failures = []
    for template in (QUERIES + STATEMENTS).split("\n"):
        text = template.replace("#", number)
        try:
            with suppress(CallerError):
                if template in QUERIES:
                    table(database, text, dialect)
                elif dialect is V0_12:
                    parse(text, ParseContext())
                else:
                    parse(text, ParseContext(), dialect)
        except (ValueError, OverflowError, RuntimeWarning) as error:
            failures.append(f"{template}: {error!r:.80}")
    assert not failures, "\n".join(failures)


def test_literals_with_thousands_of_digits_compare_numerically(database: NaiveDatabase) -> None:
    huge = "9" * 5000
    assert len(table(database, f"SELECT v FROM root.p.d WHERE v < {huge} AND time < {huge}")) == 3
    assert table(database, f"SELECT v FROM root.p.d WHERE i > {huge} OR time > {huge}") == []
    assert table(database, f"SELECT v FROM root.p.d WHERE i = {'0' * 5000}7") == [(1, 7.0)]


@pytest.mark.parametrize(
    "pattern",
    [
        "((a{1000}){1000}){30}",
        "a{4000000000}",
        "(?:" * 40 + "a" + ")+" * 40,
        "(?:" * 25 + "a" + "){2,3}?" * 25,
        "(a{1000}[)(]){1000}",
        r"(a{1000}\)){1000}",
        "(a{1000}[])]){1000}",
        "(a{1000}[[:alpha:])]){1000}",
        "(a{1000})(?i){1000}",
        "(a{1000})(?#){1000}",
        "(?x)(a{1 000}) {1 000}",
        "(?x)(a{1#,\n000}){1#}\n000}",
        r"(?fi)[\w\x00-\uffff]{5000}",
    ],
)
def test_a_regular_expression_that_expands_is_refused_before_it_is_compiled(
    pattern: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("regex.compile", lambda *_, **__: pytest.fail("it was compiled"))
    with pytest.raises(CallerError, match="expands to more than"):
        compile_regex(pattern)


def test_ordinary_regular_expressions_match() -> None:
    uuid = "[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}"
    assert compile_regex(f"(?i)({uuid},?)+").fullmatch("123E4567-e89b-12d3-a456-426614174000")
    assert compile_regex(r"(\d{1,3}\.){3}\d{1,3} \(?1\)?.{0,100000}").fullmatch("10.0.0.1 (1) up")
    assert not compile_regex("[[:alpha:]]+-a{1000}").search("b-" + "a" * 999)


@pytest.mark.parametrize("dialect", DIALECTS)
@pytest.mark.parametrize("pattern", ["((a{1000}){1000}){30}", "(?R)", "(a|(?1)b)"])
def test_queries_reject_expanding_and_recursive_regular_expressions(
    database: NaiveDatabase, dialect: Dialect, pattern: str
) -> None:
    for text in (
        f"SELECT t FROM root.p.d WHERE t REGEXP '{pattern}'",
        f"SELECT string_matches(t, 'regex'='{pattern}') FROM root.p.d",
    ):
        with pytest.raises(CallerError, match=r"expands to more than|is recursive"):
            table(database, text, dialect)


@pytest.mark.parametrize(
    "expression",
    [
        "replace(" * 12 + "t" + f", 'a', '{'a' * 100}')" * 12,
        "replace(" * 12 + "t" + f", '', '{'é' * 100}')" * 12,
        "concat(" + ", ".join(["replace(" * 3 + "t" + f", 'a', '{'a' * 50}')" * 3] * 30) + ")",
    ],
    ids=["ascii", "wide", "concat"],
)
def test_exploding_string_functions_fail_with_an_error_naming_query_memory_mb(
    database: NaiveDatabase, expression: str
) -> None:
    with pytest.raises(CallerError, match="query_memory_mb"):
        table(database, f"SELECT length({expression}) FROM root.p.d", query_mb=16)


def test_measurement_named_device_needs_an_alias_only_in_0_12_align_by_device(database: NaiveDatabase) -> None:
    database.create("root.q.d.Device", DataType.INT32)
    database.put("root.q.d.Device", 1, 5)
    with pytest.raises(CallerError, match="give the measurement an alias"):
        table(database, "SELECT * FROM root.q.* ALIGN BY DEVICE", V0_12)
    assert table(database, "SELECT Device AS n FROM root.q.d ALIGN BY DEVICE", V0_12) == [(1, b"root.q.d", 5)]
    assert table(database, "SELECT * FROM root.q.* ALIGN BY DEVICE") == [(1, b"root.q.d", 5)]
