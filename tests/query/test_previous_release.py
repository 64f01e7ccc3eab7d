"""Statements that the previous release ran keep their results."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec import structs

from iotdb_cluster.auth import AuthState
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.coordinator.read.query_privileges import QueryPrivileges
from iotdb_cluster.dialects import V0_12, V0_13, V1_0, Dialect
from iotdb_cluster.query import QueryContext, drive, prepare
from iotdb_cluster.query.requests import MatchSeries
from iotdb_cluster.sql import ParseContext, parse
from tests.query.engine import table
from tests.query.fleet_database import FleetDatabase
from tests.query.naive_database import NaiveDatabase
from tests.query.test_into import Database


@pytest.fixture
def database() -> NaiveDatabase:
    database = Database()
    database.create("root.p.d.v", DataType.INT32)
    database.points["root.p.d.v"] = {10: 1, 20: 2, 30: 3}
    return database


@pytest.mark.parametrize(
    ("text", "rows"),
    [
        ("v FROM root.p.** WHERE v > 2.5", [(30, 3)]),
        ("v + 1 FROM root.p.d WHERE v > 2.5", [(30, 4.0)]),
        ("abs(v) AS size FROM root.p.d WHERE v > 2 OR missing > 0", [(30, 3)]),
        ("v + 1 FROM root.p.d, root.p.missing WHERE v > 2", [(30, 4.0)]),
        ("count(v) FROM root.p.d WHERE v > 1.5 GROUP BY ([0, 40), 40ms) FILL(previous)", [(0, 2)]),
        ("v FROM root.p.** SLIMIT 1 SOFFSET 5", []),
        ("LAST v FROM root.p.** WHERE time < 25", [(20, b"root.p.d.v", b"2", b"INT32")]),
        ("time, v FROM root.p.d LIMIT 1", [(10, 1)]),
    ],
)
def test_0_13_query_with_newer_syntax_uses_current_semantics(
    database: NaiveDatabase, text: str, rows: list[Any]
) -> None:
    assert table(database, f"SELECT {text}", V0_13) == rows


def test_0_13_query_with_0_12_syntax_keeps_strict_literal_types(database: NaiveDatabase) -> None:
    with pytest.raises(CallerError, match="For input string"):
        table(database, "SELECT abs(v) FROM root.p.d WHERE v > 2.5", V0_13)


@pytest.mark.parametrize("dialect", [V0_13, V1_0])
def test_a_number_is_no_condition(database: NaiveDatabase, dialect: Dialect) -> None:
    database.points["root.p.d.v"] = {10: 0, 20: 0, 30: 1}  # which would do as positions of rows
    with pytest.raises(CallerError, match="WHERE clause should be BOOLEAN, actual data type: INT32"):
        table(database, "SELECT v FROM root.p.d WHERE v", dialect)


@pytest.mark.parametrize(("prefix", "checked"), [("root.p.**", []), ("root.p.*", ["root.p.*.v"])])
def test_0_13_query_with_double_wildcard_skips_the_pattern_privilege_check(prefix: str, checked: list[str]) -> None:
    privileges = QueryPrivileges(AuthState(), "user", V0_13, parse(f"SELECT v FROM {prefix}", ParseContext(), V0_13))
    assert list(privileges.result_paths(MatchSeries((f"{prefix}.v",), exact=True), [[]])) == checked


@pytest.fixture(scope="module")
def fleet(tmp_path_factory: pytest.TempPathFactory) -> FleetDatabase:
    return FleetDatabase(tmp_path_factory.mktemp("fleet"), seed=1, devices=12)


@pytest.mark.parametrize(
    ("refused", "same"),
    [
        ("a FROM root.** WHERE CAST(a * 1e300 AS FLOAT) > 0", "a FROM root.** WHERE a > 0"),
        ("count(a) FROM root.** WHERE CAST(a * 1e300 AS FLOAT) > 0", "count(a) FROM root.** WHERE a > 0"),
        ("a FROM root.** WHERE NOT IN_RANGE(a, 'lower'='5', 'upper'='1')", "a FROM root.**"),
        ("ROUND(a, 1, 2) FROM root.**", "ROUND(a, 1) FROM root.**"),
        ("NON_ZERO_COUNT(a, 'min'='1.5') FROM root.**", "NON_ZERO_COUNT(a) FROM root.**"),
    ],
)
def test_stored_query_bypasses_validation_added_after_its_release(
    fleet: FleetDatabase, refused: str, same: str
) -> None:
    def run(text: str, *, stored: bool) -> list[Any]:
        query = structs.replace(parse(f"SELECT {text} ALIGN BY DEVICE", ParseContext(), V1_0), stored=stored)
        plan = drive(prepare(query, QueryContext(dialect=V1_0)), fleet.respond)
        rows = drive(plan.fetch(10_000), fleet.respond)
        return [rows.times.tolist(), *(column.tolist() for column in rows.columns)]

    with pytest.raises(CallerError):
        run(refused, stored=False)
    expected = run(same, stored=False)
    assert expected[0]
    assert run(refused, stored=True) == expected


@pytest.mark.parametrize(
    ("text", "same_as"),
    [
        (r"SELECT t FROM root.d WHERE t = 'it\'s' OR t = '5\''", V0_12),
        ("SELECT a[z] FROM root.d[x].e WHERE [y]b > 1", V0_12),
        (r"SELECT t FROM root.d WHERE t = 'c:\' OR t = 'd:\'", V1_0),
        (r"SELECT t FROM root.d WHERE t = 'c:\' OR t = 'it''s'", V1_0),
    ],
)
def test_0_13_parser_accepts_both_old_and_new_quoting(text: str, same_as: Dialect) -> None:
    assert parse(text, ParseContext(), V0_13) == parse(text, ParseContext(), same_as)
