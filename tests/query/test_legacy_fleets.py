"""Statements of 0.12 clients use the requests for many devices, with the same results as series by series."""

from __future__ import annotations

from contextlib import nullcontext
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from iotdb_cluster.auth import AuthState
from iotdb_cluster.auth.privileges import Privilege
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.coordinator.read.query_privileges import QueryPrivileges
from iotdb_cluster.dialects import CURRENT_DIALECT, V0_12, V1_0
from iotdb_cluster.query import QueryContext, drive, prepare
from iotdb_cluster.query import requests as query_requests
from iotdb_cluster.query.devices.series_reads import scan_parts
from iotdb_cluster.query.devices.sets import DeviceSelection, is_empty_subtree
from iotdb_cluster.query.planner import choice, last_rows
from iotdb_cluster.query.planner.matching import interleaves
from iotdb_cluster.schema import Glob
from iotdb_cluster.sql import ParseContext, parse
from tests.query.fleet_database import FleetDatabase, reference_plans

WINDOWS = "GROUP BY ([10, 290), 70ms)"
STATEMENTS = f"""
SELECT * FROM root ALIGN BY DEVICE
SELECT alpha, b, 'x', none FROM root.b.north, root.a WHERE a > 0 OR NOT (b < 2) ALIGN BY DEVICE
SELECT a, note FROM root.b, root.a.d* WHERE note != 'on' ORDER BY TIME DESC LIMIT 20 OFFSET 2 ALIGN BY DEVICE
SELECT a, b FROM root WHERE flag > false WITHOUT NULL ANY LIMIT 9 ALIGN BY DEVICE
SELECT count(a), sum(flag), sum(b) FROM root WHERE time < 200 ALIGN BY DEVICE
SELECT count(a), sum(flag) FROM root.a WHERE b IN (1, 2, 3) OR c > 1.5 {WINDOWS} ALIGN BY DEVICE
SELECT LAST * FROM root
SELECT LAST b, alpha, a, * FROM root.b.*, root.a.* WHERE time >= 100 AND time < 280
SELECT LAST b, r, a, flag, b FROM root.b.*, root.a.*
SELECT LAST n, c, a FROM root.a.* WHERE time >= 100 AND time < 280
SELECT LAST * FROM root.b, root.a ORDER BY TIME DESC LIMIT 15 OFFSET 1
SELECT count(*) FROM root GROUP BY LEVEL = 1
SELECT count(*), max_time(*), sum(flag) FROM root.b.*, root.a.* WHERE time > 30 GROUP BY LEVEL = 1
SELECT last_value(north.*.b), last_value(south.*.*.b), sum(*.a) FROM root.* {WINDOWS}, LEVEL = 0
SELECT count(*), sum(*.flag) FROM root.a {WINDOWS} ORDER BY TIME DESC
""".strip().splitlines()


@pytest.fixture(scope="module", params=[(), ("d", "d-1", "d.ab", "d1")], ids=["flat", "nested"])
def database(tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> FleetDatabase:
    named = [f"root.a.z.{name}" for name in request.param]
    return FleetDatabase(tmp_path_factory.mktemp("fleet"), seed=1, devices=20, named=named)


def result(database: FleetDatabase, text: str, **context: Any) -> tuple[Any, ...]:
    plan, rows = database.query(text, **context)
    return plan.header, rows.times.tolist(), [column.tolist() for column in rows.columns]


@pytest.mark.slow
@pytest.mark.parametrize("text", STATEMENTS)
def test_multi_device_plans_match_series_by_series_plans_for_0_12_clients(
    database: FleetDatabase, text: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with reference_plans():
        expected = result(database, text)
    assert expected[1]
    monkeypatch.setattr(choice, "WIDE_SERIES_MIN", 5)
    database.requests.clear()
    assert result(database, text) == expected
    assert {query_requests.ReadPages, query_requests.Aggregate, query_requests.Latest} & set(
        map(type, database.requests)
    )


@pytest.mark.parametrize("chunk", [7, 1_000])
def test_last_query_reads_each_device_once_for_all_items(
    tmp_path: Path, chunk: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    database = FleetDatabase(tmp_path, seed=2, devices=0, named=[f"root.a.d{number}" for number in range(30)])
    text = "SELECT LAST b, flag, a, b FROM root.a.d2*, root.a.*"
    with reference_plans():
        expected = result(database, text)
    monkeypatch.setattr(last_rows, "CHUNK_SERIES_MAX", chunk)
    monkeypatch.setattr(last_rows, "SCAN_BATCH_ROWS", 4)
    database.requests.clear()
    assert result(database, text) == expected
    requests = [request for request in database.requests if isinstance(request, query_requests.Latest)]
    assert sum(len(part.devices) for request in requests for part in request.parts) == 30


@given(st.sets(st.from_regex(r"[ab]([-./ é\n]?[ab]){0,2}", fullmatch=True), max_size=5))
def test_interleaves_detects_devices_whose_series_paths_sort_out_of_device_order(names: set[str]) -> None:
    devices, numbers = sorted(names), np.zeros(len(names), np.int64)
    expected = any(after < f"{before}/" for before, after in pairwise(devices))
    assert interleaves(DeviceSelection(devices, numbers, numbers, [], frozenset())) == expected


@pytest.mark.parametrize("pattern", ["d.**", "d.**.a", "d.ab.**", "d.ab.**.a", "d1.**.a", "d1.a.**", "**.a", "**.d.a"])
def test_is_empty_subtree_is_true_only_for_patterns_without_matches(database: FleetDatabase, pattern: str) -> None:
    tree, pattern = database.trees["root.a"], f"root.a.z.{pattern}"
    is_empty = not tree.select_sets(Glob.parse(pattern))
    assert is_empty_subtree(tree, pattern) == (is_empty and not pattern.endswith(".d.a"))


def test_group_by_level_counts_a_series_matched_by_two_items_once(database: FleetDatabase) -> None:
    both = result(database, "SELECT count(a), count(a*) FROM root.a.* GROUP BY LEVEL = 1")
    with reference_plans():
        assert both == result(database, "SELECT count(a) FROM root.a.* GROUP BY LEVEL = 1")


def test_filter_literal_is_type_checked_against_every_device(database: FleetDatabase) -> None:
    with pytest.raises(CallerError, match="For input string"):
        database.query("SELECT c FROM root WHERE n > 1.5 ALIGN BY DEVICE")


@pytest.mark.parametrize(
    ("text", "allowed"),
    [
        ("SELECT a FROM root.a.* ALIGN BY DEVICE", True),
        ("SELECT a FROM root.b.north, root.a ALIGN BY DEVICE", True),
        ("SELECT a FROM root.b ALIGN BY DEVICE", False),
        ("SELECT count(*) FROM root.a.* GROUP BY LEVEL = 1", True),
        ("SELECT count(*) FROM root.b.* GROUP BY LEVEL = 1", False),
        ("SELECT LAST * FROM root.b.north.*", True),
        ("SELECT LAST a FROM root.*.*", False),
        ("SELECT LAST * FROM root.a.*, root.b.missing", False),
    ],
)
def test_0_12_query_needs_the_read_privilege_on_every_matched_device(
    database: FleetDatabase, text: str, allowed: bool
) -> None:
    auth = AuthState()
    auth.create_user("user", "hash")
    for path in ("root.a", "root.b.north"):
        auth.grant_user("user", [Privilege.READ_TIMESERIES], path)
    statement = database.parse(text)
    privileges = QueryPrivileges(auth, "user", V0_12, statement)

    def respond(request: Any) -> Any:
        response = database.respond(request)
        for path in privileges.result_paths(request, response):
            privileges.require(path)
        return response

    with nullcontext() if allowed else pytest.raises(CallerError, match="No permissions"):
        drive(prepare(statement, QueryContext()), respond)


def test_explain_needs_the_privilege_of_its_query(database: FleetDatabase) -> None:
    statement = parse("EXPLAIN ANALYZE SELECT a FROM root.a.*", ParseContext(), CURRENT_DIALECT)
    series = database.select("root.a.*.a")
    privileges = QueryPrivileges(AuthState(), "user", V1_0, statement)
    assert privileges.request_paths(query_requests.OpenScan(scan_parts(series), ((0, 9),), batch_rows=10)) == [
        info.path for info in series
    ]
