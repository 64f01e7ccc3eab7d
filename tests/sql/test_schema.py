"""Tests the parsing of tree-model statements about databases, series and privileges."""

import re
from pathlib import Path

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.value_types import Compressor, DataType, Encoding
from iotdb_cluster.dialects import V0_13, V1_0, Dialect
from iotdb_cluster.sql import ParseContext, parse
from iotdb_cluster.sql.ast.queries import Explain
from iotdb_cluster.sql.ast.statements import (
    AlterRename,
    AlterTimeseries,
    AlterUpsert,
    ChangePrivileges,
    CreateSeries,
    CreateTimeseries,
    DeleteStorageGroups,
    DeleteTimeseries,
    PrivilegeChange,
    SetStorageGroup,
    Statement,
    Unsupported,
)


def read(text: str, dialect: Dialect = V1_0) -> Statement:
    return parse(text, ParseContext(), dialect)


def error_code(text: str) -> int:
    with pytest.raises(CallerError) as caught:
        read(text)
    return V1_0.status.code(caught.value)


def parse_series(text: str, dialect: Dialect = V1_0) -> CreateTimeseries:
    statement = read(text, dialect)
    assert isinstance(statement, CreateSeries)
    (series,) = statement.series
    return series


@pytest.mark.parametrize("words", ["CREATE DATABASE", "create storage group", "SET STORAGE GROUP TO"])
def test_create_database_and_storage_group_synonyms_parse_alike(words: str) -> None:
    assert read(f"{words} root.`db-1`;") == SetStorageGroup("root.db-1")
    assert read(f"{words} root.a.b WITH TTL=5, DATA_REGION_GROUP_NUM=2") == SetStorageGroup("root.a.b", 5)


def test_drop_database_and_timeseries_parse_to_exact_patterns() -> None:
    for verb in ("DROP", "DELETE"):
        for kind in ("DATABASE", "STORAGE GROUP"):
            assert read(f"{verb} {kind} root.a, root.b.**") == DeleteStorageGroups(("root.a", "root.b.**"), exact=True)
        assert read(f"{verb} TIMESERIES root.a.d*.**.s") == DeleteTimeseries(("root.a.d*.**.s",), exact=True)


def test_create_timeseries_parses_options_and_dialect_defaults() -> None:
    assert parse_series("CREATE TIMESERIES root.a.b.s INT32") == CreateTimeseries(
        "root.a.b.s", DataType.INT32, Encoding.TS_2DIFF, Compressor.LZ4
    )
    assert parse_series("CREATE TIMESERIES root.a.b.s INT32", V0_13) == CreateTimeseries(
        "root.a.b.s", DataType.INT32, Encoding.RLE, Compressor.SNAPPY
    )
    expected = CreateTimeseries(
        "root.a.b.with",
        DataType.FLOAT,
        Encoding.RLE,
        Compressor.GZIP,
        "tags",
        (("max_point_number", "3"),),
        (("u v", "5"),),
        (("k", "-1.5"),),
    )
    rest = "TAGS('u v'=5) ATTRIBUTES(k=-1.5)"
    for form in (
        "WITH DATATYPE=FLOAT, ENCODING=RLE COMPRESSION=gzip, MAX_POINT_NUMBER=3",
        "float encoding=rle compressor=GZIP max_point_number=3",
    ):
        assert parse_series(f"CREATE TIMESERIES root.a.b.with(tags) {form} {rest}") == expected


def test_create_aligned_timeseries_parses_all_series() -> None:
    statement = read(
        "CREATE ALIGNED TIMESERIES root.a.b(s INT32, time_(t) TEXT ENCODING=PLAIN TAGS(a=b), `x y` DOUBLE)"
    )
    assert isinstance(statement, CreateSeries)
    assert [series.path for series in statement.series] == ["root.a.b.s", "root.a.b.time_", "root.a.b.x y"]
    assert all(series.aligned for series in statement.series)
    assert statement.series[1].alias == "t"


def test_alter_timeseries_parses_rename_and_upsert() -> None:
    assert read("ALTER TIMESERIES root.a.set.s RENAME 'x' TO y") == AlterTimeseries(
        "root.a.set.s", AlterRename("x", "y")
    )
    assert read("ALTER TIMESERIES root.a.b.s UPSERT ALIAS=n TAGS(a=b)") == AlterTimeseries(
        "root.a.b.s", AlterUpsert("n", (("a", "b"),))
    )


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("CREATE DATABASE nosuch", 700),
        ("CREATE DATABASE root.a WITH SCHEMA_REPLICATION_FACTOR=1", 700),
        ("CREATE DATABASE root.a WITH TTL=-5", 700),
        ("CREATE TIMESERIES root.a.d.* INT32", 700),
        ("CREATE TIMESERIES root.a.d.root INT32", 700),
        ("CREATE TIMESERIES root.a.d.timestamp INT32", 700),
        ("CREATE TIMESERIES root.a.123.s INT32", 700),
        ("CREATE TIMESERIES root.a.d.s float, encoding=gorilla", 700),
        ("CREATE TIMESERIES root.a.d.s VARCHAR", 701),
        ("CREATE TIMESERIES root.a.d.s WITH ENCODING=RLE", 701),
        ("CREATE TIMESERIES root.a.d.s INT32 COMPRESSOR=BZIP", 701),
        ("CREATE TIMESERIES root.a.d.s INT32 TAGS(a=b, a=c)", 701),
        ("CREATE TIMESERIES root.a.d.s INT32 foo=bar", 507),
        ("CREATE ALIGNED TIMESERIES root.a.d()", 700),
        ("CREATE ALIGNED TIMESERIES root.a.d(a INT32, a INT64)", 701),
        ("DELETE FROM root.a.d.s WHERE time > 3 AND time < 2", 305),
    ],
)
def test_invalid_schema_statement_gets_iotdb_status_code(text: str, expected: int) -> None:
    assert error_code(text) == expected


def test_0_13_dialect_accepts_numeric_path_nodes() -> None:
    assert parse_series("CREATE TIMESERIES root.p.d3.111 WITH DATATYPE=BOOLEAN", V0_13).path == "root.p.d3.111"


def test_explain_parses_select_and_reports_error_position() -> None:
    statement = read("EXPLAIN ANALYZE VERBOSE SELECT a FROM root.b.d")
    assert isinstance(statement, Explain)
    assert (statement.analyze, statement.query) == (True, read("SELECT a FROM root.b.d"))
    with pytest.raises(CallerError, match="line 1:17"):
        read("EXPLAIN SELECT a WHERE")
    assert error_code("EXPLAIN INSERT INTO root.b.d(time, a) VALUES (1, 1)") == 700


@pytest.mark.parametrize("name", ["`a b`", "`a privileges`", "`a``b` "])
@pytest.mark.parametrize("verb", ["GRANT", "REVOKE"])
def test_0_13_grant_parses_with_quoted_user_name(verb: str, name: str) -> None:
    statement = read(f"{verb} USER {name}PRIVILEGES READ_TIMESERIES ON root.a.**", V0_13)
    assert isinstance(statement, PrivilegeChange)
    assert statement == PrivilegeChange(verb == "GRANT", False, statement.name, ("READ_TIMESERIES",), "root.a")


def test_grant_syntax_depends_on_dialect() -> None:
    older = "GRANT USER someone PRIVILEGES INSERT_TIMESERIES, 'READ_TIMESERIES' ON root.a.**"
    assert read(older, V0_13) == PrivilegeChange(
        True, False, "someone", ("INSERT_TIMESERIES", "READ_TIMESERIES"), "root.a"
    )
    assert error_code(older) == 700
    assert read("GRANT READ ON root.a.**, root.b TO ROLE some WITH GRANT OPTION") == ChangePrivileges(
        True, True, "some", ("READ",), ("root.a.**", "root.b"), True
    )


@pytest.mark.parametrize("text", ["CREATE PIPE p", "create view root.a.v.s as select 1", "SET CONFIGURATION a=b"])
def test_unimplemented_statements_parse_as_unsupported(text: str) -> None:
    statement = read(text)
    assert isinstance(statement, Unsupported)
    assert "not supported" in statement.message


def test_create_view_in_the_tree_points_to_a_table_session() -> None:
    statement = read("CREATE VIEW busy AS SELECT * FROM meters WHERE kw > 1")
    assert isinstance(statement, Unsupported)
    assert "iotdb sql --database" in statement.message


TIME_MIN, TIME_MAX = -(2**63), 2**63 - 1


@pytest.mark.parametrize(
    ("condition", "times"),
    [
        ("TIME = 7", ((7, 7),)),
        ("7 < time", ((8, TIME_MAX),)),
        ("time > 3 AND time <= 9", ((4, 9),)),
        ("time < 3 OR time >= 9 OR time IN (3, 5)", ((TIME_MIN, 3), (5, 5), (9, TIME_MAX))),
        ("time != 7", ((TIME_MIN, 6), (8, TIME_MAX))),
        ("NOT (time > 7)", ((TIME_MIN, 7),)),
        ("time NOT BETWEEN 1 AND 4", ((TIME_MIN, 0), (5, TIME_MAX))),
        ("time NOT IN (3)", ((TIME_MIN, 2), (4, TIME_MAX))),
        ("time > 9 AND time < 3", ()),
    ],
)
@pytest.mark.parametrize("command", ["SHOW TIMESERIES", "COUNT TIMESERIES", "SHOW DEVICES", "COUNT DEVICES"])
def test_show_and_count_convert_time_condition_to_ranges(
    command: str, condition: str, times: tuple[tuple[int, int], ...]
) -> None:
    assert getattr(read(f"{command} root.a.** WHERE {condition}"), "times", None) == times


@pytest.mark.parametrize(
    "condition", ["a > 7", "a = 7", "time = '7'", "time > 3 OR true", "time > 3 GROUP BY LEVEL = 1"]
)
def test_count_timeseries_rejects_condition_not_on_time(condition: str) -> None:
    assert error_code(f"COUNT TIMESERIES root.a.** WHERE {condition}") == 701


def test_documented_schema_statements_parse() -> None:
    page = (Path(__file__).parents[2] / "docs" / "sql-schema.md").read_text()
    statements = [line for block in re.findall(r"```sql\n(.*?)```", page, re.DOTALL) for line in block.splitlines()]
    assert len(statements) > 40
    assert not [text for text in statements if isinstance(read(text), Unsupported)]
