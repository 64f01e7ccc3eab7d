"""Table queries on real nodes: streaming, timeouts, KILL QUERY, cleanup, memory limits, and one node against four."""

import re
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from datetime import UTC, datetime
from pathlib import Path

import numpy as np
import pytest

from iotdb_cluster.cli.client.connection import RequestRefused
from tests.support.processes import Processes
from tests.table_sql import agree

DEVICES, POINTS = 20, 50_000
ENDLESS = "SELECT max(a.v * b.v + c.v) FROM big a, small b, big c"
pytestmark = [
    pytest.mark.slow,
    pytest.mark.parametrize("cluster", [{"nodes": 1, "query_memory_mb": 64}], indirect=True, ids=[""]),
]


@pytest.fixture(scope="module")
def connect(cluster: Processes):
    with closing(agree.TableClient(cluster.ports[0], "fleet")) as session:
        session.start("CREATE DATABASE fleet")
        for device in range(DEVICES):
            values = np.arange(POINTS) + device * POINTS
            session.insert_doubles("big", [f"d{device}"], np.arange(POINTS), {"v": values})
        session.insert_doubles("small", ["d0", "d1"], np.arange(5), {"v": np.arange(10)})
    return lambda: closing(agree.TableClient(cluster.ports[0], "fleet"))


@pytest.fixture
def utc_session(cluster: Processes):
    with closing(agree.TableClient(cluster.ports[0], zone="UTC")) as session:
        yield session


@pytest.fixture
def session(connect: Callable[[], closing[agree.TableClient]]):
    with connect() as session:
        yield session


def running(session: agree.TableClient, text):
    rows = session.query("SELECT query_id, statement FROM information_schema.queries")[1]
    return [query_id for query_id, statement in rows if statement == text]


def eventually(condition):
    deadline = time.monotonic() + 60
    while not (result := condition()):
        assert time.monotonic() < deadline
        time.sleep(0.02)
    return result


def rows_read(plan):
    (count,) = [int(line.removeprefix("  Rows read: ")) for (line,) in plan if "Rows read" in line]
    return count


def spilled_bytes(cluster: Processes):
    return sum(path.stat().st_size for path in Path(cluster.directory).rglob("query-spill-*/*"))


def test_a_result_is_streamed_and_a_limit_ends_the_scan(session: agree.TableClient):
    rows = session.query("SELECT v FROM big WHERE v % 25 = 0", fetch_rows=7_000)[1]
    assert sorted(value for (value,) in rows) == list(range(0, DEVICES * POINTS, 25))
    plan = session.query("EXPLAIN ANALYZE SELECT v FROM big WHERE v >= 0 LIMIT 3")[1]
    assert plan[-1] == ("Rows: 3",)
    assert 0 < rows_read(plan) < DEVICES * POINTS


def test_insert_select_does_not_read_its_own_rows(session: agree.TableClient):
    session.start("CREATE TABLE own (device TAG, v DOUBLE)")
    session.start("INSERT INTO own SELECT time, device, v FROM big WHERE device < 'd17' OR device = 'd9'")
    session.start(f"INSERT INTO own SELECT time + {POINTS}, 'd9', v % {POINTS} FROM own WHERE v % 2 = 0")
    assert session.query("SELECT count(*) FROM own WHERE device = 'd9'")[1] == [(POINTS + POINTS // 2,)]
    session.start("INSERT INTO own SELECT 0, 'last', min(v) FROM own WHERE time % 1000 = 0 OR v < 0")
    assert session.query("SELECT v FROM own WHERE device = 'last'")[1] == [(0,)]


def test_filters_and_aggregates_are_pushed_down_to_data_groups(session: agree.TableClient):
    session.insert_doubles("wide", [f"d{device}" for device in range(50)], np.arange(4), {"v": np.arange(200)})
    for text, result, count in (
        ("SELECT device, v FROM wide WHERE v > 198.5", [("d49", 199)], 1),
        ("SELECT count(v), count(*), sum(v), min(v), max(time) FROM wide", [(200, 200, 19_900, 0, 3)], 1),
        ("SELECT date_bin(2ms, time), max(v) FROM wide GROUP BY 1 ORDER BY 1", [(0, 197), (2, 199)], 2),
        ("SELECT count(v) FROM wide WHERE device LIKE 'd4%'", [(44,)], 1),
        ("SELECT v > 9, sum(v * 2) FROM wide WHERE v < 12 GROUP BY 1 ORDER BY 1", [(False, 90), (True, 42)], 2),
    ):
        assert session.query(text)[1] == result
        assert rows_read(session.query(f"EXPLAIN ANALYZE {text}")[1]) == count


def test_value_range_pushdown_keeps_boundary_rows(session: agree.TableClient):
    session.start("CREATE TABLE edges (i INT32, l INT64, f FLOAT, d DOUBLE)")
    rows = "(1, 0, 0, 0.0, 0.0), (2, null, null, -0.0, -0.0), (3, 16777217, 9007199254740993, 16777216, 0.1)"
    session.start(f"INSERT INTO edges (time, i, l, f, d) VALUES {rows}, (4, -1, -1, 0.1, null)")
    for column in "ilfd":
        for test in (
            ">= 0",
            "<= -0.0",
            "= 16777217",
            "<= 9007199254740992.0",
            "= 9007199254740993",
            "> 0.1",
            "< 1e300",
        ):
            text = f"SELECT time FROM edges WHERE {column} {test} ORDER BY time"
            assert session.query(text) == session.query(f"{text} /*+ NO_PUSHDOWN */"), text


def test_view_pushdown_handles_devices_with_different_series(session: agree.TableClient):
    for text in (
        "SET SQL_DIALECT = TREE",
        "INSERT INTO root.mixed.d0 (time, a, b) VALUES (1, 1.5, 2.5), (2, null, 3.5), (3, 7.5, null)",
        "INSERT INTO root.mixed.d1 (time, a) VALUES (1, 4.5), (4, 0.5)",
        "INSERT INTO root.mixed.d2 (time, b) VALUES (5, 9.5)",
        "SET SQL_DIALECT = TABLE",
        "USE fleet",
        "CREATE VIEW mixed (device TAG, a DOUBLE FIELD, b DOUBLE FIELD) AS root.mixed.**",
    ):
        session.start(text)
    for text, rows in (
        ("SELECT device, time FROM mixed WHERE a > 1 ORDER BY 1, 2", [("d0", 1), ("d0", 3), ("d1", 1)]),
        ("SELECT device, time FROM mixed WHERE a > 1 AND b < 10", [("d0", 1)]),
        ("SELECT count(a), sum(b), max(a), max(time) FROM mixed", [(4, 15.5, 7.5, 5)]),
        ("SELECT count(*), count(b) FROM mixed", [(6, 3)]),
    ):
        assert session.query(text)[1] == rows


def test_kill_query_ends_a_computation_while_the_node_keeps_serving(
    connect: Callable[[], closing[agree.TableClient]], session: agree.TableClient
):
    with connect() as other, ThreadPoolExecutor(1) as threads:
        outcome = threads.submit(other.query, ENDLESS)
        (query_id,) = eventually(lambda: running(session, ENDLESS))
        assert any(ENDLESS in row for row in session.query("SHOW QUERIES")[1])
        assert session.query("SELECT count(*) FROM small")[1] == [(10,)]
        session.start(f"KILL QUERY '{query_id}'")
        with pytest.raises(RequestRefused, match="killed"):
            outcome.result()
        assert other.query("SELECT 1")[1] == [(1,)]
    assert not running(session, ENDLESS)


def test_a_query_ends_at_its_timeout(session: agree.TableClient):
    with pytest.raises(RequestRefused) as caught:
        session.start(ENDLESS, timeout_ms=300)
    assert caught.value.code == 720
    assert not running(session, ENDLESS)


def test_a_disconnect_ends_a_running_query(
    connect: Callable[[], closing[agree.TableClient]], session: agree.TableClient
):
    with connect() as other, ThreadPoolExecutor(1) as threads:
        threads.submit(other.query, ENDLESS)
        eventually(lambda: running(session, ENDLESS))
        other.connection.socket.shutdown(2)
    eventually(lambda: not running(session, ENDLESS))


@pytest.mark.parametrize("ending", ["disconnect", "kill"])
def test_spill_files_are_removed_after_kill_or_disconnect(
    cluster: Processes, connect: Callable[[], closing[agree.TableClient]], session: agree.TableClient, ending
):
    text = "SELECT a.v, a.time, a.device, b.v FROM big a JOIN small b ON b.device = 'd0' AND b.v < 2 ORDER BY -a.v"
    with connect() as other:
        response = other.start(text, rows=10)
        assert response.moreData
        assert spilled_bytes(cluster) > 1_000_000
        if ending == "kill":
            session.start(f"KILL QUERY '{running(session, text)[0]}'")
            with pytest.raises(RequestRefused, match="killed"):
                other.fetch(response.queryId)
    eventually(lambda: not running(session, text))
    eventually(lambda: spilled_bytes(cluster) < 1_000)


def test_a_join_beyond_the_memory_budget_completes(session: agree.TableClient):
    text = "SELECT count(*), sum(b.v - a.v) FROM big a JOIN big b ON a.v + 1 = b.v AND a.device = b.device"
    assert session.query(text)[1] == [(DEVICES * (POINTS - 1), DEVICES * (POINTS - 1.0))]


def test_concurrent_joins_all_succeed_beside_unread_results(
    connect: Callable[[], closing[agree.TableClient]], session: agree.TableClient
):
    def join(_):
        with connect() as other:
            return other.query("SELECT count(*) FROM big a JOIN big b USING (device, time) WHERE time < 8000")[1]

    for _ in range(9):
        assert session.start("SELECT * FROM big WHERE time < 15000 ORDER BY -v", rows=10).moreData
    with ThreadPoolExecutor(20) as threads:
        assert list(threads.map(join, range(20))) == [[(DEVICES * 8_000,)]] * 20


def test_more_concurrent_fragments_than_engine_threads_all_finish(connect: Callable[[], closing[agree.TableClient]]):
    def count(divisor):
        with connect() as other:
            return other.query(f"SELECT mode(v % {divisor}), count(*) FROM big WHERE time % {divisor} = 0")[1]

    with ThreadPoolExecutor(20) as threads:
        divisors = [5, 100, 500, 1_000] * 5
        assert list(threads.map(count, divisors)) == [[(0, DEVICES * POINTS // divisor)] for divisor in divisors]


def test_pushed_down_group_by_exceeding_memory_completes(session: agree.TableClient):
    text = "SELECT count(*), sum(t) FROM (SELECT v, last(v % 50000 + 1) AS t FROM big WHERE time < 20000 GROUP BY v)"
    assert session.query(text)[1] == [(DEVICES * 20_000, DEVICES * sum(range(20_001)))]


def test_fragments_that_time_out_free_their_threads(session: agree.TableClient):
    slow = " + ".join(f"length(upper(concat('{'é' * 2_000}', CAST(v + {number} AS STRING))))" for number in range(2))
    for _ in range(3):
        with pytest.raises(RequestRefused) as caught:
            session.start(f"SELECT sum({slow}) FROM big", timeout_ms=200)
        assert caught.value.code == 720
    session.start("SELECT sum(v + 1) FROM small", timeout_ms=10_000)


def test_short_statements_are_not_blocked_by_long_queries_of_same_user(
    connect: Callable[[], closing[agree.TableClient]], session: agree.TableClient
):
    with ExitStack() as sessions, ThreadPoolExecutor(20) as threads:
        outcomes = [threads.submit(sessions.enter_context(connect()).query, ENDLESS) for _ in range(20)]
        eventually(lambda: len(running(session, ENDLESS)) == 20)
        assert session.query("SELECT v + 1 FROM small ORDER BY v LIMIT 3")[1] == [(1,), (2,), (3,)]
        assert sum(ENDLESS in row for row in session.query("SHOW QUERIES")[1]) == 20
        session.start("KILL ALL QUERIES")
        assert all("was killed" in str(outcome.exception()) for outcome in outcomes)


def as_shown(cell: object) -> str:
    """Write a cell as the manual does. Its only large integers are times."""
    if isinstance(cell, int) and cell > 10**12:
        return f"{datetime.fromtimestamp(cell / 1000, UTC):%Y-%m-%d %H:%M}"
    return "" if cell is None else str(cell)


def test_documented_table_query_examples_give_the_results_shown(utc_session: agree.TableClient):
    docs = Path(__file__).parents[2] / "docs"
    names = "table-queries", "table-select", "saved-queries", "reference-tables"
    pages = "".join((docs / f"{name}.md").read_text() for name in names)
    examples = re.findall(r"```sql\n(.*?);\n```\n\n((?:\|[^\n]*\n)*)(?:```text\n(.*?)```)?", pages, re.DOTALL)
    assert len(examples) == pages.count("```sql")
    for statements, table, plan in examples:
        for statement in statements.split(";\n"):
            header, rows = utc_session.query(statement)
            assert rows or not header, statement
        if table:
            shown = [[cell.strip() for cell in line.split("|")[1:-1]] for line in table.splitlines()[2:]]
            assert [list(map(as_shown, row)) for row in rows] == shown, statements
        if plan:
            assert [line for (line,) in rows] == plan.splitlines()


def test_random_queries_agree_on_one_node_and_four(cluster: Processes, new_cluster: Callable[..., Processes]):
    with new_cluster(nodes=4, replication=2) as four:
        assert agree.run([cluster.ports, four.ports], 20, seed=1) == ""
