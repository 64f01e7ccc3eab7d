"""What a link copies from a simulated edge to a center."""

from collections.abc import Iterator
from unittest.mock import patch

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.coordinator.links import comparison, sender, site_tables
from iotdb_cluster.links import messages
from tests.support.linked_clusters import WEEK_MS, LinkedClusters
from tests.support.linked_meters import (
    DAY_MS,
    HOUR_MS,
    assert_equal,
    center_rows,
    create_meters,
    edge_rows,
    insert,
    link_status,
    verify,
)


@pytest.fixture
def pair() -> Iterator[LinkedClusters]:
    with LinkedClusters() as clusters:
        create_meters(clusters.edge)
        yield clusters


def kinds_since(pair: LinkedClusters, start: int) -> set[type]:
    return set(map(type, pair.requests()[start:]))


def test_history_new_rows_and_corrections_arrive(pair: LinkedClusters) -> None:
    insert(pair.edge, range(0, 3 * WEEK_MS, DAY_MS))
    pair.link()
    assert_equal(pair, 42)
    assert [column[0] for column in pair.center("DESCRIBE meters")] == ["time", "site", "meter", "kw", "state"]
    insert(pair.edge, [pair.now_ms, -5], 2.0)
    pair.wait(1_500)
    assert center_rows(pair) == edge_rows(pair)
    pair.edge(f"UPDATE meters SET kw = kw + 1, state = 7 WHERE time < {WEEK_MS}")
    pair.edge(f"UPDATE meters SET kw = NULL WHERE time = {DAY_MS} AND meter = 'a'")
    pair.edge(f"DELETE FROM meters WHERE time = {8 * DAY_MS}")
    pair.edge("DELETE FROM meters WHERE kw = 3 AND meter = 'b'")
    assert_equal(pair, 43)
    assert verify(pair) == {"meters": ("EQUAL", 43, 0, 0, 0)}
    assert link_status(pair.edge)["state"] == pair.center.records("SHOW SITES")[0]["state"] == "CURRENT"


def test_a_healthy_link_compares_nothing_and_an_idle_one_sends_little(pair: LinkedClusters) -> None:
    pair.link()
    insert(pair.edge, [pair.now_ms])
    pair.wait(25_000)
    start = len(pair.wan.requests)
    for _ in range(30):
        insert(pair.edge, [pair.now_ms])
        pair.wait(1_000)
    assert_equal(pair, 62)
    assert kinds_since(pair, start) == {messages.Append}
    pair.wait(sender.BUSY_RENEWAL_MS)
    start = len(pair.wan.requests)
    pair.wait(120_000, 121_000)
    assert len(pair.wan.requests) - start <= 4


def test_new_tables_columns_tags_and_attributes_arrive(pair: LinkedClusters) -> None:
    pair.link()
    insert(pair.edge, [1])
    pair.flush()
    pair.edge("CREATE TABLE pumps (meter TAG, model ATTRIBUTE, note TEXT)")
    pair.edge("INSERT INTO pumps VALUES (1, 'a', 'x', 'ok'), (1, 'b', 'y', NULL)")
    pair.edge("ALTER TABLE meters ADD COLUMN phase TAG")
    pair.edge("ALTER TABLE meters ADD COLUMN day DATE")
    pair.edge("INSERT INTO meters (time, meter, phase, day) VALUES (2, 'a', 'L1', '2026-01-02')")
    pair.wait(3_000)
    assert center_rows(pair, "model, note", "pumps") == [(1, "a", "x", "ok"), (1, "b", "y", None)]
    assert_equal(pair, 3, "phase, kw, day")
    pair.edge("UPDATE pumps SET model = 'z' WHERE meter = 'a'")
    pair.edge("UPDATE pumps SET model = NULL WHERE meter = 'b'")
    assert_equal(pair, 2, "model, note", "pumps")


def test_a_new_table_does_not_wait_for_a_long_interval(pair: LinkedClusters) -> None:
    pair.link("interval=1h")
    pair.flush()
    pair.edge("CREATE TABLE pumps (v INT32)")
    pair.wait(2_000)
    assert [table for table, _ in pair.center("SHOW TABLES")] == ["meters", "pumps"]


def test_only_the_selected_tables_and_times_are_sent(pair: LinkedClusters) -> None:
    pair.edge("CREATE TABLE private (v INT32)")
    insert(pair.edge, [DAY_MS - 1, DAY_MS])
    pair.link("since=1970-01-02T00:00:00Z", "TABLE meters")
    pair.flush()
    insert(pair.edge, [5, DAY_MS + 5])
    pair.flush()
    assert pair.center("SHOW TABLES") == [("meters", "INF")]
    assert center_rows(pair) == edge_rows(pair)[4:]


def test_materialized_views_and_views_over_the_tree_arrive_as_tables(pair: LinkedClusters) -> None:
    insert(pair.edge, range(0, 3 * HOUR_MS, HOUR_MS // 2))
    query = "SELECT date_bin(1h, time) AS time, meter, sum(kw) AS kw FROM meters GROUP BY 1, 2"
    pair.edge(f"CREATE MATERIALIZED VIEW hourly AS {query}")
    pair.edge("INSERT INTO root.tree.a (time, kw, other) VALUES (1, 1.5, 2.5)", tables=False)
    pair.edge("CREATE VIEW legacy (meter TAG, kw DOUBLE FIELD) AS root.tree.**")
    pair.link(scope="TABLE hourly, legacy")
    pair.edge("REFRESH MATERIALIZED VIEW hourly")
    assert_equal(pair, 6, "kw", "hourly")
    pair.edge(f"DELETE FROM meters WHERE time < {HOUR_MS + 1}")
    pair.edge("REFRESH MATERIALIZED VIEW hourly")
    pair.edge("INSERT INTO root.tree.b (time, kw) VALUES (2, 3.5), (3, 4.5)", tables=False)
    assert_equal(pair, 4, "kw", "hourly")
    assert_equal(pair, 3, "kw", "legacy")
    pair.edge("DELETE FROM root.tree.b.kw WHERE time = 2", tables=False)
    pair.edge("ALTER VIEW legacy ADD COLUMN other DOUBLE FIELD")
    assert_equal(pair, 2, "kw, other", "legacy")
    pair.edge("DELETE FROM root.tree.** WHERE time > 100", tables=False)
    pair.wan.is_cut = True
    pair.edge("DELETE FROM root.tree.b.kw", tables=False)
    pair.edge("DELETE DATABASE root.tree", tables=False)
    pair.wan.is_cut = False
    pair.flush()
    assert len(center_rows(pair, "kw", "legacy")) == 2


@pytest.mark.slow
@pytest.mark.parametrize("is_center_smaller", [False, True])
def test_large_ranges_are_divided_by_time_and_devices(pair: LinkedClusters, is_center_smaller: bool) -> None:
    limit = (site_tables if is_center_smaller else comparison), "SLICE_BYTES_MAX", 4_000
    with patch.object(*limit):
        insert(pair.edge, range(100), meters="abcdefghijklmnopqrst")
        pair.link()
        assert_equal(pair, 2_000)
        pair.edge("DELETE FROM meters WHERE time >= 10 AND meter IN ('a', 'k')")
        assert_equal(pair, 1_820)
        assert verify(pair) == {"meters": ("EQUAL", 1_820, 0, 0, 0)}
    assert any(request.piece.parts > 1 for request in pair.requests() if isinstance(request, messages.Compare))


@pytest.mark.slow
@pytest.mark.parametrize("range_bytes", [comparison.JOINED_RANGE_BYTES, 10])
def test_scattered_changes_share_requests_but_not_the_times_between_them(
    pair: LinkedClusters, range_bytes: int
) -> None:
    insert(pair.edge, [HOUR_MS // 2])
    pair.link()
    pair.flush()
    pair.center(
        f"INSERT INTO meters VALUES ({HOUR_MS // 2}, 'north', 'a', 7.0, 7), ({HOUR_MS // 2}, 'north', 'z', 7.0, 7)"
    )
    pair.edge("ALTER LINK center PAUSE")
    insert(pair.edge, range(0, 60 * HOUR_MS, HOUR_MS), 2.0)
    start = len(pair.wan.requests)
    with patch.object(comparison, "JOINED_RANGE_BYTES", range_bytes):
        pair.edge("ALTER LINK center RESUME")
        pair.flush()
        assert len(center_rows(pair)) == 123
        pair.edge("DELETE FROM meters WHERE kw = 2 AND meter = 'a'")
        pair.flush()
    assert (len(pair.wan.requests) - start < 30) == (range_bytes > 10)
    assert [row for row in center_rows(pair) if row[1] != "b"] == [(HOUR_MS // 2, name, 7.0, 7) for name in "az"]
    assert len(center_rows(pair)) == 63


@patch.object(comparison, "JOINED_RANGES_MAX", 1)  # makes the backlog take long
def test_new_rows_go_first_after_an_outage(pair: LinkedClusters) -> None:
    pair.link("max_rate='2KB'")
    pair.flush()
    pair.wan.is_cut = True
    pair.wait(150_000, 160_000)  # the buffers are given up
    insert(pair.edge, range(0, 40 * WEEK_MS, WEEK_MS))
    pair.wait(15_000)
    status = link_status(pair.edge)
    assert status["state"] == "CONNECTING"
    assert status["unsent"].startswith("1970-01-01")
    assert status["lag_ms"] >= 120_000
    with pytest.raises(CallerError, match="cannot be reached"):
        pair.flush()
    pair.wan.is_cut = False
    pair.wait(7_000)
    insert(pair.edge, [now := pair.now_ms])
    pair.wait(3_000)
    rows = center_rows(pair)
    assert rows[-1][0] == now
    assert len(rows) < 82
    assert link_status(pair.edge)["state"] == "CATCHING_UP"
    assert_equal(pair, 82)


def test_verification_repairs_values_and_reports_surplus_rows(pair: LinkedClusters) -> None:
    insert(pair.edge, range(1_000))
    pair.link()
    pair.flush()
    pair.center("UPDATE meters SET kw = 9 WHERE time = 5 AND meter = 'a'")
    pair.center("DELETE FROM meters WHERE time = 700")
    pair.center("INSERT INTO meters VALUES (5000, 'north', 'a', 1.0, NULL), (5000, 'south', 'a', 1.0, NULL)")
    assert verify(pair, "WHERE time < 100") == {"meters": ("REPAIRED", 200, 1, 0, 0)}
    assert verify(pair) == {"meters": ("DIFFERENT", 2_000, 2, 1, 0)}
    assert center_rows(pair) == [*edge_rows(pair), (5000, "a", 1.0, None)]


def test_the_last_week_is_verified_daily(pair: LinkedClusters) -> None:
    insert(pair.edge, [5, pair.now_ms])
    pair.link()
    pair.flush()
    pair.center("DELETE FROM meters")
    with patch.object(sender, "VERIFICATION_MS", 30_000):
        pair.wait(45_000)
    assert center_rows(pair) == edge_rows(pair)[2:]
    assert link_status(pair.edge)["last_verified"] is not None


def test_a_connection_is_renewed_without_comparing(pair: LinkedClusters) -> None:
    pair.link()
    insert(pair.edge, [1])
    pair.wait(25_000)
    start = len(pair.wan.requests)
    with patch.object(sender, "RENEWAL_MS", 5_000):
        for time in range(2, 22):
            insert(pair.edge, [time])
            pair.wait(1_000)
    assert_equal(pair, 42)
    assert kinds_since(pair, start) == {messages.Hello, messages.Append}


def test_a_paused_link_sends_nothing_and_a_read_only_edge_sends(pair: LinkedClusters) -> None:
    pair.link()
    pair.flush()
    pair.edge("ALTER LINK center PAUSE")
    insert(pair.edge, [1])
    pair.wait(15_000)
    assert center_rows(pair) == []
    assert link_status(pair.edge)["state"] == "PAUSED"
    pair.edge("SET SYSTEM TO READONLY", tables=False)
    pair.edge("ALTER LINK center RESUME")
    assert_equal(pair, 2)


def test_many_tables_resume_within_a_few_round_trips(pair: LinkedClusters) -> None:
    for number in range(100):
        pair.edge(f"CREATE TABLE t{number} (v INT32)")
    pair.link()
    pair.flush()
    pair.wan.round_trip_ms = 300
    pair.edge.restart()
    pair.wait(2_000)
    insert(pair.edge, [1])
    pair.wait(2_000)
    assert center_rows(pair) == edge_rows(pair)


def test_clusters_of_several_nodes_at_both_ends() -> None:
    with LinkedClusters(edge_nodes=3, center_nodes=3) as pair:
        create_meters(pair.edge)
        insert(pair.edge, range(0, 6 * WEEK_MS, WEEK_MS))
        pair.link()
        assert_equal(pair, 12)
        pair.edge.crash(pair.edge.meta_leader)
        insert(pair.edge, range(1, 6 * WEEK_MS, WEEK_MS), 2.0)
        pair.edge("DELETE FROM meters WHERE time = 0")
        assert_equal(pair, 22)
