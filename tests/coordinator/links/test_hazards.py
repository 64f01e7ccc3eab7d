"""Accidents at an edge or a center, and on the link between them, must neither lose nor revive a row."""

import asyncio
from collections.abc import Iterator
from unittest.mock import patch

import msgspec
import pytest

from iotdb_cluster.cluster.replicas.meta_access import MetaAccess
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.coordinator.links import sender
from iotdb_cluster.coordinator.links.tables import TableRowStore
from iotdb_cluster.coordinator.undo.interim_tables import InterimMerge
from iotdb_cluster.data import link_buffers
from iotdb_cluster.data.link_tracking import LinkTracker
from iotdb_cluster.links import messages
from iotdb_cluster.meta import commands
from iotdb_cluster.meta.levels import FEATURE_LEVELS
from iotdb_cluster.operations.link_health import check_links
from tests.support import simulated_wan as wan
from tests.support.linked_clusters import PASSWORD, LinkedClusters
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
from tests.support.simulated_wan import Fate, SentRequest

NO_GRACE = {"ttl_grace_ms": 0}


def trackers_of(pair: LinkedClusters) -> list[LinkTracker]:
    machines = pair.edge.nodes[pair.edge.members[0]].context.machines.values()
    return [tracker for machine in machines for tracker in machine.data.links.trackers.values()]


@pytest.fixture
def pair() -> Iterator[LinkedClusters]:
    """Clusters whose link has sent two meters' rows at the times 0 to 9, and has found its buffer complete."""
    with LinkedClusters(site_options="deletes_per_day=25", edge_settings=NO_GRACE) as clusters:
        create_meters(clusters.edge)
        insert(clusters.edge, range(10))
        clusters.link()
        for _ in range(3):
            insert(clusters.edge, [0])
            clusters.flush()
        yield clusters


def times_at_center(pair: LinkedClusters) -> list[int]:
    return [time for (time,) in pair.center("SELECT time FROM meters WHERE meter = 'a' ORDER BY time")]


def last_undo(pair: LinkedClusters) -> int:
    return pair.edge("SHOW UNDO")[-1][0]


def site_status(pair: LinkedClusters) -> dict:
    return pair.center.records("SHOW SITES")[0]


def flush_error(pair: LinkedClusters) -> str:
    with pytest.raises(CallerError) as failure:
        pair.flush()
    return failure.value.message


def respond(pair: LinkedClusters, body: bytes) -> messages.Response:
    last = pair.wan.requests[-1]
    return messages.decode_response(pair.run(pair.wan.deliver(SentRequest(last.endpoint, last.node, body))))


# --- the center's history ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_ttl_raised", [False, True])
def test_expiry_at_the_edge_is_no_delete(pair: LinkedClusters, is_ttl_raised: bool) -> None:
    insert(pair.edge, [now := pair.now_ms])
    pair.flush()
    pair.edge("FLUSH")
    pair.edge(f"ALTER TABLE meters SET PROPERTIES ttl={DAY_MS}")
    pair.wait(30_000)
    if is_ttl_raised:
        pair.edge("ALTER TABLE meters SET PROPERTIES ttl='INF'")
    assert len(edge_rows(pair)) == 2
    pair.edge("DELETE DEVICES FROM meters WHERE meter = 'a'")
    pair.flush()
    rows = center_rows(pair)
    assert len(rows) == 21
    assert rows[-1] == (now, "b", 1.0, None)
    assert verify(pair)["meters"][0] == "EQUAL"


def test_an_empty_replacement_erases_nothing(pair: LinkedClusters) -> None:
    pair.run(pair.edge.wipe())
    pair.edge("CREATE DATABASE plant")
    create_meters(pair.edge)
    pair.accept_new_edge()
    pair.link()
    pair.flush()
    insert(pair.edge, [3, 20, now := pair.now_ms + HOUR_MS], 2.0)
    pair.flush()
    pair.edge("DELETE FROM meters")
    pair.flush()
    assert [row[0] for row in center_rows(pair)[::2]] == [*range(10), 20]
    assert 20 < site_status(pair)["horizon"] < now


def test_a_restored_edge_stays_paused_and_then_reverts_nothing(pair: LinkedClusters) -> None:
    backup = pair.run(pair.edge.back_up())
    assert not any(PASSWORD.encode() in content for content in backup.values())
    insert(pair.edge, [5, 10], 2.0)
    pair.flush()
    expected = center_rows(pair)
    pair.run(pair.edge.restore(backup))
    sent = len(pair.wan.requests)
    pair.wait(20_000)
    assert link_status(pair.edge)["state"] == "PAUSED"
    assert len(pair.wan.requests) == sent
    pair.edge(f"ALTER LINK center PASSWORD '{PASSWORD}'")
    pair.accept_new_edge()
    pair.edge("ALTER LINK center RESUME")
    pair.edge("DELETE FROM meters WHERE time >= 9")
    pair.flush()
    assert center_rows(pair) == expected
    assert verify(pair) == {"meters": ("DIFFERENT", 18, 0, 0, 6)}  # two rows each at the times 5, 9 and 10


def test_rows_are_removed_only_where_a_delete_was_recorded(pair: LinkedClusters) -> None:
    pair.center("INSERT INTO meters VALUES (15, 'north', 'a', 1.0, NULL), (25, 'north', 'a', 1.0, NULL)")
    pair.wan.is_cut = True
    insert(pair.edge, [16])
    pair.edge("DELETE FROM meters WHERE time >= 20")
    pair.wait(5_000)
    pair.wan.is_cut = False
    pair.flush()
    assert [row[0] for row in center_rows(pair)[20:]] == [15, 16, 16]


@pytest.mark.parametrize("decision", ["ACCEPT", "REJECT"])
def test_a_mass_delete_is_held_while_inserts_continue(pair: LinkedClusters, decision: str) -> None:
    insert(pair.edge, range(0, 100 * DAY_MS, 10 * DAY_MS), meters="abc")
    pair.flush()
    pair.edge("DELETE FROM meters WHERE meter IN ('a', 'b')")  # no partition alone exceeds the allowance
    assert "holds the deletion of 38 rows" in flush_error(pair)
    insert(pair.edge, [pair.now_ms])
    pair.wait(2_000)
    assert len(center_rows(pair)) == 50
    assert (site_status(pair)["held_deletes"], link_status(pair.edge)["state"]) == (38, "HELD")
    pair.edge.restart()
    pair.center.restart()
    pair.advance_clocks(2 * DAY_MS)
    assert "38 rows" in flush_error(pair)
    pair.center(f"ALTER SITE north {decision} DELETES")
    pair.flush()
    assert len(center_rows(pair)) == (12 if decision == "ACCEPT" else 50)
    assert (site_status(pair)["held_deletes"], link_status(pair.edge)["state"]) == (0, "CURRENT")


def test_a_daily_verification_leaves_no_warning_about_deletes_that_were_held(pair: LinkedClusters) -> None:
    insert(pair.edge, range(pair.now_ms - 20, pair.now_ms))
    pair.flush()
    pair.edge("DELETE FROM meters WHERE time > 9")
    assert "holds the deletion of 40 rows" in flush_error(pair)
    with patch.object(sender, "VERIFICATION_MS", 5_000):
        pair.wait(10_000)
    assert link_status(pair.edge)["last_verified"] is not None
    pair.center("ALTER SITE north ACCEPT DELETES")
    assert_equal(pair, 20)
    assert "edge lacks" not in str(pair.run(check_links(pair.edge.nodes[pair.edge.members[0]].context)))


def test_small_deletes_add_up_and_writing_the_rows_again_ends_the_hold(pair: LinkedClusters) -> None:
    pair.edge("DELETE FROM meters")
    assert_equal(pair, 0)
    insert(pair.edge, range(10))
    pair.flush()
    pair.edge("UPDATE meters SET kw = NULL")
    assert "20 rows" in flush_error(pair)
    insert(pair.edge, range(10), 2.0)
    assert_equal(pair, 20)
    assert site_status(pair)["held_deletes"] == 0


def test_an_edge_that_announces_too_few_deletes_gains_nothing(pair: LinkedClusters) -> None:
    insert(pair.edge, range(10, 20))
    pair.flush()
    last = next(request for request in reversed(pair.requests()) if isinstance(request, messages.Compare))
    piece, grid = messages.Slice(0, 100), messages.Grid(1, 1, 0, 100)
    request = messages.Repair(last.token, last.table, piece, grid, b"\x80", None, True, 0, 1)
    assert respond(pair, messages.encode(request)).is_held
    assert len(center_rows(pair)) == 40


def test_drops_are_not_sent_and_a_new_table_or_column_is_a_break(pair: LinkedClusters) -> None:
    expected = center_rows(pair)
    pair.edge("ALTER TABLE meters DROP COLUMN kw")
    pair.flush()
    assert center_rows(pair) == expected
    pair.edge("ALTER TABLE meters ADD COLUMN kw DOUBLE")
    pair.edge("DELETE FROM meters WHERE meter = 'nobody'")
    pair.flush()
    assert center_rows(pair) == expected
    pair.edge("DROP TABLE meters")
    pair.flush()
    assert link_status(pair.edge)["state"] == "DROPPED"
    create_meters(pair.edge)
    insert(pair.edge, [10])
    pair.flush()
    pair.edge("DELETE FROM meters WHERE time < 10")
    pair.flush()
    assert center_rows(pair) == [*expected, *edge_rows(pair)]


def test_a_dropped_table_is_not_listed_beside_another_of_its_name(pair: LinkedClusters) -> None:
    def listed() -> list[tuple[str, str]]:
        pair.flush()
        return [(row["table_name"], row["state"]) for row in pair.edge.records("SHOW LINKS")]

    pair.edge("DROP TABLE meters")
    number = last_undo(pair)
    create_meters(pair.edge)
    insert(pair.edge, [10])
    assert listed() == [("meters", "CURRENT")]
    pair.edge(f"UNDO {number}")
    assert listed() == [("meters", "CURRENT")]
    pair.edge("DROP TABLE meters")
    assert listed() == [("meters", "DROPPED")]


def test_rows_that_were_sent_without_a_dropped_column_get_it_after_an_undo(pair: LinkedClusters) -> None:
    pair.edge("ALTER LINK center PAUSE")
    insert(pair.edge, [10, 11])
    pair.edge("ALTER TABLE meters DROP COLUMN kw")
    pair.edge("ALTER LINK center RESUME")
    pair.flush()
    pair.edge(f"UNDO {pair.edge('SHOW UNDO')[0][0]}")
    assert_equal(pair, 24)


@pytest.mark.parametrize("wait_ms", [0, 30_000])
@pytest.mark.parametrize("is_claimed", [False, True])
@pytest.mark.parametrize("dropped", ["TABLE meters", "DATABASE plant"])
def test_a_delete_before_a_drop_reaches_the_center_after_its_undo(
    pair: LinkedClusters, dropped: str, is_claimed: bool, wait_ms: int
) -> None:
    insert(pair.edge, range(10, 20))
    pair.flush()
    pair.edge("DELETE FROM meters WHERE time < 15")  # more rows than the center deletes without approval
    if is_claimed:
        with pytest.raises(CallerError, match="holds the deletion"):
            pair.flush()
    pair.edge(f"DROP {dropped}")
    pair.wait(wait_ms)
    pair.edge(f"UNDO {last_undo(pair)}")
    with pytest.raises(CallerError, match="holds the deletion of 30 rows"):
        pair.flush()
    pair.center("ALTER SITE north ACCEPT DELETES")
    assert_equal(pair, 10)


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(("column", "condition"), [("kw", "time < 2"), ("owner", "meter = 'a'")])
def test_a_cleared_value_reaches_the_center_after_the_undo_of_its_columns_drop(
    pair: LinkedClusters, column: str, condition: str, restarts: bool
) -> None:
    pair.edge("ALTER TABLE meters ADD COLUMN owner ATTRIBUTE")
    pair.edge("UPDATE meters SET owner = 'anna'")
    pair.flush()
    pair.edge("ALTER LINK center PAUSE")
    pair.edge(f"UPDATE meters SET {column} = NULL WHERE {condition}")
    pair.edge(f"ALTER TABLE meters DROP COLUMN {column}")
    pair.edge("ALTER LINK center RESUME")
    pair.flush()
    if restarts:
        pair.edge.restart()
    pair.wait(30_000)
    pair.edge(f"UNDO {last_undo(pair)}")
    assert_equal(pair, 20, "kw, owner")


def test_a_cleared_value_reaches_the_center_after_an_undo_during_a_rolling_upgrade() -> None:
    previous_level = patch("iotdb_cluster.cluster.membership.registration.LEVEL", FEATURE_LEVELS["exact_undo"] - 1)
    with previous_level, LinkedClusters(edge_settings=NO_GRACE) as pair:
        create_meters(pair.edge)
        insert(pair.edge, range(10))
        pair.link()
        pair.flush()
        pair.edge("ALTER LINK center PAUSE")
        pair.edge("UPDATE meters SET kw = NULL WHERE time < 2")
        pair.edge("DELETE FROM meters WHERE time = 9")
        pair.edge("ALTER TABLE meters DROP COLUMN kw")
        pair.edge("ALTER LINK center RESUME")
        pair.flush()
        pair.wait(30_000)
        kept = [selection for tracker in trackers_of(pair) for selection in tracker.claimed.selections]
        assert not any(selection.origin for selection in kept), "older nodes cannot store narrowed patterns"
        pair.edge(f"UNDO {last_undo(pair)}")
        assert_equal(pair, 18)


@pytest.mark.parametrize("condition", ["time = 1", "time = 1 AND kw IS NOT NULL"])
def test_a_row_that_was_written_again_loses_its_old_value_after_the_undo_of_its_columns_drop(
    pair: LinkedClusters, condition: str
) -> None:
    pair.edge("ALTER LINK center PAUSE")
    pair.edge(f"DELETE FROM meters WHERE {condition}")
    pair.edge("INSERT INTO meters (time, meter, state) VALUES (1, 'a', 77)")
    pair.edge("ALTER TABLE meters DROP COLUMN kw")
    pair.edge("ALTER LINK center RESUME")
    pair.flush()
    pair.wait(30_000)
    pair.edge(f"UNDO {last_undo(pair)}")
    assert_equal(pair, 19)


@pytest.mark.parametrize("deletes_first", [False, True])
@pytest.mark.parametrize(("series", "rows"), [("a.kw", 2), ("*.kw", 2), ("a.k*", 2), ("**.kw", 2), ("a.*", 1)])
def test_a_delete_in_the_tree_reaches_the_center_after_the_undo_of_its_columns_drop(
    pair: LinkedClusters, series: str, rows: int, deletes_first: bool
) -> None:
    pair.edge("INSERT INTO root.grid.a (time, kw, hz) VALUES (1, 1.5, 50.0), (2, 2.5, 50.0)", tables=False)
    pair.edge("CREATE VIEW grid (meter TAG, power DOUBLE FIELD FROM kw, hz DOUBLE FIELD) AS root.grid.**")
    assert_equal(pair, 2, "power, hz", "grid")
    pair.edge("ALTER LINK center PAUSE")
    statements = [f"DELETE FROM root.grid.{series} WHERE time = 1", "ALTER VIEW grid DROP COLUMN power"]
    for statement in statements if deletes_first else reversed(statements):
        pair.edge(statement, tables=statement.startswith("ALTER"))
    pair.edge("ALTER LINK center RESUME")
    pair.flush()
    pair.wait(30_000)
    (drop,) = (record for record in pair.edge.records("SHOW UNDO") if "DROP" in record["Statement"])
    pair.edge(f"UNDO {drop['Number']}")
    assert_equal(pair, rows, "power, hz", "grid")


def test_the_selections_of_a_dropped_column_end_with_its_undo_record(pair: LinkedClusters) -> None:
    pair.edge("ALTER LINK center PAUSE")
    pair.edge("UPDATE meters SET kw = NULL WHERE time < 2")
    pair.edge("ALTER TABLE meters DROP COLUMN kw")
    pair.edge("ALTER LINK center RESUME")
    pair.flush()
    assert any(tracker.claimed.selections for tracker in trackers_of(pair))
    assert link_status(pair.edge)["state"] == "CURRENT"
    pair.edge(f"PURGE UNDO {last_undo(pair)}")
    pair.wait(lambda: not any(tracker.claimed for tracker in trackers_of(pair)))


@pytest.fixture
def pair_with_grace() -> Iterator[LinkedClusters]:
    """Clusters with a grace period of five minutes, whose link has sent rows of a table and of the tree."""
    with LinkedClusters(edge_settings={"ttl_grace_ms": 300_000}) as clusters:
        create_meters(clusters.edge)
        insert(clusters.edge, range(10))
        clusters.edge("INSERT INTO root.grid.a (time, kw) VALUES (1, 1.5), (2, 2.5)", tables=False)
        clusters.edge("CREATE VIEW grid (meter TAG, kw DOUBLE FIELD) AS root.grid.**")
        clusters.link()
        clusters.flush()
        yield clusters


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("deletes_first", [False, True])
@pytest.mark.parametrize(("table", "count"), [("meters", 16), ("grid", 1)])
def test_a_delete_reaches_the_center_after_a_mistyped_ttl(
    pair_with_grace: LinkedClusters, table: str, count: int, deletes_first: bool, restarts: bool
) -> None:
    pair, tables = pair_with_grace, table == "meters"
    set_ttl = "ALTER TABLE meters SET PROPERTIES TTL={}" if tables else "SET TTL TO root.grid.a {}"
    statements = [f"DELETE FROM {'meters' if tables else 'root.grid.a.kw'} WHERE time < 2", set_ttl.format(100)]
    pair.edge("ALTER LINK center PAUSE")
    for statement in statements if deletes_first else reversed(statements):
        pair.edge(statement, tables=tables)
    pair.edge("ALTER LINK center RESUME")
    pair.flush()
    if restarts:
        pair.edge.restart()
    pair.wait(30_000)
    pair.edge(set_ttl.format(100 * 365 * DAY_MS), tables=tables)
    assert_equal(pair, count, "kw", table)


@pytest.mark.parametrize("restarts", [False, True])
def test_a_postponed_delete_reaches_only_what_the_mistake_has_hidden(
    pair_with_grace: LinkedClusters, restarts: bool
) -> None:
    pair = pair_with_grace
    ((now,),) = pair.edge("SELECT now()")
    insert(pair.edge, [hidden := now - DAY_MS, visible := now - HOUR_MS])
    pair.edge(f"ALTER TABLE meters SET PROPERTIES TTL={10 * DAY_MS}")
    pair.wait(400_000)
    pair.edge(f"ALTER TABLE meters SET PROPERTIES TTL={2 * HOUR_MS}")
    pair.edge("DELETE FROM meters WHERE meter = 'a'")
    pair.flush()
    assert times_at_center(pair) == [*range(10), hidden]
    pair.center(f"INSERT INTO meters (time, site, meter, kw) VALUES ({visible + 1}, 'north', 'a', 9)")
    if restarts:
        pair.edge.restart()
    pair.flush()
    pair.edge("ALTER TABLE meters SET PROPERTIES TTL='INF'")
    pair.flush()
    assert times_at_center(pair) == [*range(10), visible + 1]


def test_a_delete_before_a_columns_drop_spares_a_later_row_of_the_center(pair: LinkedClusters) -> None:
    pair.edge("ALTER LINK center PAUSE")
    pair.edge("DELETE FROM meters WHERE meter = 'a'")
    pair.edge("ALTER TABLE meters DROP COLUMN state")
    pair.edge("ALTER LINK center RESUME")
    pair.flush()
    pair.center("INSERT INTO meters (time, site, meter, kw) VALUES (5, 'north', 'a', 9)")
    pair.edge.restart()
    pair.flush()
    pair.edge(f"UNDO {last_undo(pair)}")
    pair.flush()
    assert times_at_center(pair) == [5]


@pytest.mark.parametrize("is_sent", [False, True])
def test_a_cleared_value_reaches_the_center_after_an_interim_column(pair: LinkedClusters, is_sent: bool) -> None:
    pair.edge("ALTER LINK center PAUSE")
    pair.edge("UPDATE meters SET kw = NULL WHERE time < 2")
    pair.edge("ALTER TABLE meters DROP COLUMN kw")
    number = last_undo(pair)
    pair.edge("ALTER TABLE meters ADD COLUMN kw DOUBLE")
    pair.edge("INSERT INTO meters (time, meter, kw) VALUES (1, 'a', 7)")
    for statement in ["ALTER LINK center RESUME", "FLUSH LINK center"] * is_sent:
        pair.edge(statement)
    fill = InterimMerge.fill

    async def fill_slowly(merge: InterimMerge) -> None:
        await asyncio.sleep(20)
        await fill(merge)

    with patch.object(InterimMerge, "fill", fill_slowly):
        pair.edge(f"UNDO {number}")
    pair.edge("ALTER LINK center RESUME")
    assert_equal(pair, 20)
    assert (link_status(pair.edge)["state"], site_status(pair)["state"]) == ("CURRENT", "CURRENT")


def test_a_warning_of_kept_rows_outlasts_the_end_of_their_break(pair: LinkedClusters) -> None:
    pair.edge("ALTER LINK center PAUSE")
    pair.edge("DELETE FROM meters WHERE meter = 'a'")
    pair.edge("ALTER TABLE meters DROP COLUMN kw")
    number = last_undo(pair)
    pair.edge("ALTER TABLE meters ADD COLUMN kw DOUBLE")
    pair.edge("ALTER LINK center RESUME")
    pair.flush()
    pair.edge(f"UNDO {number}")
    assert verify(pair)["meters"][0] == "DIFFERENT"
    assert "keeps rows" in link_status(pair.edge)["error"]
    pair.center("DELETE FROM meters WHERE meter = 'a'")
    assert verify(pair)["meters"][0] == "EQUAL"
    assert link_status(pair.edge)["error"] is None


@pytest.mark.parametrize(
    ("change", "mistake"),
    [
        ("DELETE FROM meters", "SET PROPERTIES TTL=100"),
        ("UPDATE meters SET kw = NULL", "SET PROPERTIES TTL=100"),
        ("UPDATE meters SET kw = NULL", "DROP COLUMN kw"),
    ],
)
def test_a_warning_of_kept_rows_outlasts_a_verification_during_a_mistake(
    pair_with_grace: LinkedClusters, change: str, mistake: str
) -> None:
    pair = pair_with_grace
    pair.edge("DROP LINK center")
    pair.accept_new_edge()
    pair.link()
    pair.flush()
    pair.edge(f"{change} WHERE time = 3")
    verify(pair)
    pair.edge(f"ALTER TABLE meters {mistake}")
    verify(pair)
    pair.edge("ALTER TABLE meters SET PROPERTIES TTL='INF'" if "TTL" in mistake else f"UNDO {last_undo(pair)}")
    pair.flush()
    (status,) = (row for row in pair.edge.records("SHOW LINKS") if row["table_name"] == "meters")
    assert "keeps" in status["error"]


def test_a_delete_of_hidden_rows_ends_with_the_grace_period(pair_with_grace: LinkedClusters) -> None:
    pair = pair_with_grace
    pair.edge(f"ALTER TABLE meters SET PROPERTIES TTL={DAY_MS}")
    pair.edge("DELETE FROM meters WHERE time < 2")
    pair.flush()
    assert any(tracker.claimed.selections for tracker in trackers_of(pair))
    pair.wait(400_000)
    assert not any(tracker.claimed for tracker in trackers_of(pair))
    assert len(center_rows(pair)) == 20


def test_a_tag_that_the_center_has_got_does_not_become_an_attribute_by_an_undo(pair: LinkedClusters) -> None:
    pair.edge("ALTER TABLE meters ADD COLUMN tenant ATTRIBUTE")
    pair.edge("ALTER TABLE meters DROP COLUMN tenant")
    pair.edge("ALTER TABLE meters ADD COLUMN tenant TAG")
    with pytest.raises(CallerError, match=r"the center of a link.*RENAME COLUMN tenant TO tenant_new"):
        pair.edge(f"UNDO {pair.edge('SHOW UNDO')[0][0]}")


def test_rows_that_are_loaded_again_into_a_new_table_overwrite(pair: LinkedClusters) -> None:
    pair.edge("ALTER LINK center PAUSE")
    pair.edge("DROP TABLE meters")
    create_meters(pair.edge)
    insert(pair.edge, range(10), 2.0)
    pair.edge("ALTER LINK center RESUME")
    assert_equal(pair, 20)


def test_a_site_that_is_created_again_keeps_its_history(pair: LinkedClusters) -> None:
    pair.center("DROP SITE north")
    pair.center("CREATE SITE north USER north_gw INTO DATABASE fleet")
    pair.edge("DELETE FROM meters")
    pair.flush()
    assert len(center_rows(pair)) == 20


# --- buffers and delayed requests -------------------------------------------------------------------------------------


def test_a_buffered_row_does_not_revive_a_deleted_one(pair: LinkedClusters) -> None:
    pair.edge("ALTER LINK center SET (interval=60s)")
    pair.flush()
    insert(pair.edge, [20])
    pair.edge("DELETE FROM meters WHERE time = 20")
    pair.flush()
    pair.wait(65_000, 70_000)
    assert_equal(pair, 20)


def test_rows_that_overflow_the_buffer_are_compared(pair: LinkedClusters) -> None:
    with patch.object(link_buffers, "BUFFER_BYTES_MAX", 5_000):
        pair.edge.restart()
        for _ in range(2):
            insert(pair.edge, [0])
            pair.flush()
    insert(pair.edge, range(10, 500))
    assert_equal(pair, 1_000)


@pytest.mark.parametrize("fate", [Fate.LOST, Fate.UNANSWERED])
def test_rows_of_a_failed_request_are_compared(pair: LinkedClusters, fate: Fate) -> None:
    pair.next_request(messages.Append, fate)
    insert(pair.edge, [10])
    pair.wait(2_000)
    assert_equal(pair, 22)


def test_rows_that_were_buffered_at_a_crash_are_compared(pair: LinkedClusters) -> None:
    insert(pair.edge, [10])
    pair.edge.restart()
    assert_equal(pair, 22)


@pytest.mark.parametrize("is_first", [False, True], ids=["later", "first"])
def test_a_delayed_request_overwrites_nothing(pair: LinkedClusters, is_first: bool) -> None:
    if is_first:  # the first rows of a connection do not depend on earlier ones, so the center can still decode them
        pair.wan.is_cut = True
        pair.wait(60_000)
        pair.wan.is_cut = False
        pair.flush()
    pair.next_request(messages.Append, Fate.HELD)
    insert(pair.edge, [10], 1.0)
    pair.wait(lambda: bool(pair.wan.held))
    insert(pair.edge, [10], 2.0)
    pair.flush()
    pair.run(pair.wan.deliver_held())
    assert_equal(pair, 22)


def test_a_delayed_hello_does_not_displace_the_edge(pair: LinkedClusters) -> None:
    hellos = [
        request for request in pair.wan.requests if isinstance(messages.decode_request(request.body), messages.Hello)
    ]
    pair.edge.restart()
    pair.flush()
    assert respond(pair, hellos[0].body).reason is messages.Reason.UNKNOWN_EDGE
    insert(pair.edge, [10])
    assert_equal(pair, 22)


def test_a_write_in_flight_inside_the_center_is_compared_again(pair: LinkedClusters) -> None:
    append = TableRowStore.append

    async def slow_append(store: TableRowStore, batches: list) -> None:
        delaying.stop()
        await asyncio.sleep(8)  # longer than a write's timeout
        await append(store, batches)

    delaying = patch.object(TableRowStore, "append", slow_append)
    delaying.start()
    pair.next_request(messages.Append, Fate.ABANDONED)
    insert(pair.edge, [10], 1.0)
    pair.wait(3_000)
    insert(pair.edge, [10], 2.0)
    pair.wait(8_000)
    assert center_rows(pair)[-1][2] == 1.0
    assert_equal(pair, 22)


# --- outages and rollbacks --------------------------------------------------------------------------------------------


@pytest.mark.parametrize("restarts", [False, True])
def test_rows_that_expire_during_an_outage_still_arrive(pair: LinkedClusters, restarts: bool) -> None:
    pair.edge(f"ALTER TABLE meters SET PROPERTIES ttl={HOUR_MS}")
    pair.wan.is_cut = True
    insert(pair.edge, [now := pair.now_ms])
    pair.edge("FLUSH")
    pair.advance_clocks(21 * DAY_MS)
    pair.wait(50_000)
    assert edge_rows(pair) == []
    if restarts:  # otherwise the link may still have the rows in memory
        pair.edge.restart()
    pair.wan.is_cut = False
    pair.flush()
    assert [row[0] for row in center_rows(pair)[20:]] == [now, now]
    assert link_status(pair.edge)["gaps"] is None


def test_rows_that_expire_after_a_month_are_reported_as_a_gap(pair: LinkedClusters) -> None:
    pair.edge(f"ALTER TABLE meters SET PROPERTIES ttl={HOUR_MS}")
    pair.wan.is_cut = True
    insert(pair.edge, [pair.now_ms])
    pair.edge("FLUSH")
    pair.advance_clocks(32 * DAY_MS)
    pair.wait(50_000)
    pair.wan.is_cut = False
    pair.flush()
    assert link_status(pair.edge)["gaps"] is not None
    assert "expired at the edge" in site_status(pair)["error"]


def test_a_rolled_back_edge_pauses_and_resumes_with_a_break(pair: LinkedClusters) -> None:
    images = pair.edge.images()
    with patch.object(sender, "RENEWAL_MS", 5_000):
        insert(pair.edge, [10])
        pair.wait(8_000)
    pair.run(pair.edge.roll_back(images))
    pair.edge("DELETE FROM meters WHERE time > 8")
    pair.wait(5_000)
    assert link_status(pair.edge)["state"] == "PAUSED"
    assert "rolled back" in link_status(pair.edge)["error"]
    pair.accept_new_edge()
    pair.edge("ALTER LINK center RESUME")
    pair.flush()
    assert len(center_rows(pair)) == 22


def test_a_resumed_edge_compares_what_its_trackers_had_released(pair: LinkedClusters) -> None:
    pair.center("DELETE FROM meters WHERE time = 3")
    pair.accept_new_edge()
    pair.link(edge=pair.add_edge(11))
    pair.wait(2_000)
    insert(pair.edge, [DAY_MS])
    pair.wait(5_000)
    assert link_status(pair.edge)["state"] == "PAUSED"
    pair.accept_new_edge()
    pair.edge("ALTER LINK center RESUME")
    assert_equal(pair, 22)


def test_a_replaced_edge_that_is_still_running_pauses(pair: LinkedClusters) -> None:
    replacement = pair.add_edge(11)
    create_meters(replacement)
    pair.accept_new_edge()
    pair.link(edge=replacement)
    replacement("FLUSH LINK center")
    insert(pair.edge, [10])
    insert(replacement, [11])
    pair.wait(10_000)
    assert link_status(pair.edge)["state"] == "PAUSED"
    assert [row[0] for row in center_rows(pair)[20:]] == [11, 11]


@pytest.mark.parametrize("accident", ["rollback", "restore", "drop table", "drop column"])
def test_a_center_that_has_lost_rows_gets_them_again(pair: LinkedClusters, accident: str) -> None:
    images, backup = pair.center.images(), pair.run(pair.center.back_up())
    pair.edge.restart()
    insert(pair.edge, [0, 10], 2.0)
    pair.flush()
    if accident.startswith("drop"):
        pair.center("DROP TABLE meters" if accident == "drop table" else "ALTER TABLE meters DROP COLUMN kw")
    else:
        pair.run(pair.center.roll_back(images) if accident == "rollback" else pair.center.restore(backup))
    assert_equal(pair, 22)


def test_a_node_of_the_center_does_not_use_an_earlier_declaration() -> None:
    with LinkedClusters(center_nodes=2) as pair, patch.object(wan, "NEW_NODE_SHARE", 0.3):
        create_meters(pair.edge)
        pair.link()
        for time in range(8):
            insert(pair.edge, [time])
            pair.flush()
        expected = center_rows(pair)
        pair.edge("ALTER TABLE meters DROP COLUMN kw")
        for _ in range(8):
            pair.edge("DELETE FROM meters WHERE meter = 'nobody'")
            assert verify(pair)["meters"][0] == "EQUAL"
        assert center_rows(pair) == expected


# --- several sites, and schemas ---------------------------------------------------------------------------------------


def test_a_site_changes_only_its_own_rows(pair: LinkedClusters) -> None:
    pair.add_site("south")
    south = pair.add_edge(11)
    create_meters(south)
    south("CREATE TABLE forged (site TAG, v INT32)")
    insert(south, range(5), 2.0)
    pair.link(site="south", edge=south)
    pair.wait(3_000)
    assert len(center_rows(pair, site="south")) == 10
    assert "another tag" in link_status(south, "forged")["error"]
    south("DROP TABLE forged")
    south("DELETE FROM meters")
    south("FLUSH LINK center")
    assert center_rows(pair, site="south") == []
    assert_equal(pair, 20)


@pytest.mark.parametrize("restores_center", [False, True])
def test_an_edge_with_the_account_of_another_sends_nothing(pair: LinkedClusters, restores_center: bool) -> None:
    south = pair.add_edge(11)
    create_meters(south)
    insert(south, range(5, 15), 2.0)
    if restores_center:  # it then has no connection
        pair.edge("ALTER LINK center PAUSE")
        pair.run(pair.center.restore(pair.run(pair.center.back_up())))
    pair.link(edge=south)
    with pytest.raises(CallerError, match="ALTER SITE north ACCEPT NEW EDGE"):
        south("FLUSH LINK center")
    assert {link["state"] for link in south.records("SHOW LINKS")} == {"FAILING"}
    pair.edge("ALTER LINK center RESUME")
    pair.flush()
    assert_equal(pair, 20)


@pytest.mark.parametrize("is_accepted", [False, True])
def test_the_center_shows_a_refused_edge_until_it_is_accepted_or_gives_up(
    pair: LinkedClusters, is_accepted: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    south = pair.add_edge(11)
    create_meters(south)
    pair.link(edge=south)
    with pytest.raises(CallerError, match="ACCEPT NEW EDGE"):
        south("FLUSH LINK center")
    (site,) = pair.center.records("SHOW SITES")
    assert site["state"] == "FAILING"
    assert "another edge or link logs in with its user, and is refused" in site["error"]
    if is_accepted:
        pair.accept_new_edge()
    else:
        south("DROP LINK center")
        monkeypatch.setattr("iotdb_cluster.coordinator.links.receiver.WAITING_EDGE_MS", 2_000)
        pair.run(asyncio.sleep(2))
    assert [(site["state"], site["error"]) for site in pair.center.records("SHOW SITES")] == [("CURRENT", None)]


def test_a_new_edge_that_is_approved_while_it_is_refused_connects(pair: LinkedClusters) -> None:
    propose, approvals = MetaAccess.propose, []

    async def approve_after_refusal(meta: MetaAccess, command: commands.Command, deadline: Deadline) -> object:
        result = await propose(meta, command, deadline)
        if isinstance(command, commands.AcceptConnection) and not result:
            approvals.append(await propose(meta, commands.AcceptNewEdge(command.site), deadline))
        return result

    pair.edge("ALTER LINK center PAUSE")
    south = pair.add_edge(11)
    create_meters(south)
    with patch.object(MetaAccess, "propose", approve_after_refusal):
        pair.link(edge=south)
        pair.wait(1_000)
    assert len(approvals) == 1
    south("FLUSH LINK center")
    assert {link["state"] for link in south.records("SHOW LINKS")} == {"CURRENT"}


def test_the_approval_of_a_new_edge_lapses_if_the_present_one_connects(pair: LinkedClusters) -> None:
    pair.edge("ALTER LINK center PAUSE")
    pair.wait(1_000)
    pair.accept_new_edge()
    pair.edge("ALTER LINK center RESUME")
    pair.flush()
    south = pair.add_edge(11)
    create_meters(south)
    pair.link(edge=south)
    with pytest.raises(CallerError, match="has had another edge"):
        south("FLUSH LINK center")


def test_the_rows_of_an_edge_that_was_accepted_by_mistake_can_be_removed(pair: LinkedClusters) -> None:
    south = pair.add_edge(11)
    create_meters(south)
    insert(south, range(5, 15), 2.0)
    pair.accept_new_edge()
    pair.link(edge=south)
    south("FLUSH LINK center")
    assert len(center_rows(pair)) == 30
    assert "copied or replaced" in flush_error(pair)
    south("DROP LINK center")
    pair.center("DELETE FROM meters WHERE site = 'north'")
    pair.accept_new_edge()
    pair.edge("ALTER LINK center RESUME")
    verify(pair)
    assert_equal(pair, 20)


def test_a_table_that_receives_rows_is_not_passed_on(pair: LinkedClusters) -> None:
    pair.center.open_channel = pair.wan.open_channel
    pair.center.restart()
    pair.add_site("loop")
    login = f"TO 'https://center.test' USER loop_gw PASSWORD '{PASSWORD}'"
    with pytest.raises(CallerError, match="receives"):
        pair.center(f"CREATE LINK back FOR TABLE meters {login}")
    pair.center(f"CREATE LINK back FOR DATABASE fleet {login}")
    pair.wait(3_000)
    assert "cannot pass them on" in link_status(pair.center)["error"]
    assert pair.center("SELECT count(*) FROM meters") == [(20,)]


def test_a_flush_waits_for_a_node_that_the_center_needs_for_widening() -> None:
    with LinkedClusters(center_nodes=3) as pair:
        create_meters(pair.edge)
        insert(pair.edge, range(2))
        pair.link()
        pair.flush()
        pair.center.crash(down := pair.center.members[-1])
        pair.edge("ALTER TABLE meters ALTER COLUMN state SET DATA TYPE INT64")
        pair.edge(f"INSERT INTO meters VALUES (5, 'a', 1.0, {2**40})")
        flush = pair.simulation.spawn(pair.edge.execute("FLUSH LINK center"))
        pair.wait(8_000)
        assert not flush.done()
        pair.center.start(down)
        pair.wait(flush.done)
        flush.result()
        assert center_rows(pair) == edge_rows(pair)


def test_the_center_widens_and_a_conflict_stops_only_its_table(pair: LinkedClusters) -> None:
    pair.center("CREATE TABLE pumps (site TAG, meter TAG, speed BOOLEAN)")
    pair.edge("CREATE TABLE pumps (meter TAG, speed DOUBLE)")
    pair.edge("INSERT INTO pumps VALUES (1, 'a', 2.5)")
    pair.edge("ALTER TABLE meters ALTER COLUMN state SET DATA TYPE INT64")
    pair.edge(f"INSERT INTO meters VALUES (1, 'a', 1.0, {2**60 + 1})")
    assert "DOUBLE FIELD at the edge, but BOOLEAN FIELD at the center" in flush_error(pair)
    assert center_rows(pair) == edge_rows(pair)
    assert "pumps" in site_status(pair)["error"]
    pair.center("ALTER TABLE pumps RENAME COLUMN speed TO was_running")
    assert_equal(pair, 1, "speed", "pumps")
    assert site_status(pair)["error"] is None
    pair.edge("ALTER TABLE meters ALTER COLUMN state SET DATA TYPE DOUBLE")
    assert "DOUBLE would round" in flush_error(pair)
    assert center_rows(pair)[2][3] == 2**60 + 1


def test_renames_at_the_edge_change_nothing_at_the_center(pair: LinkedClusters) -> None:
    pair.edge("ALTER TABLE meters RENAME COLUMN kw TO power")
    pair.edge("ALTER TABLE meters RENAME TO readings")
    pair.edge("INSERT INTO readings VALUES (10, 'a', 2.0, 1)")
    pair.flush()
    assert center_rows(pair) == edge_rows(pair, "power, state", "readings")
    pair.edge("ALTER TABLE readings ADD COLUMN kw INT32")
    assert "another name" in flush_error(pair)
    pair.edge("ALTER TABLE readings RENAME COLUMN kw TO kw2")
    create_meters(pair.edge)
    insert(pair.edge, [11])
    pair.flush()
    assert len(center_rows(pair)) == 23
    assert center_rows(pair, "kw, state", "readings") == edge_rows(pair, "power, state", "readings")


@pytest.mark.parametrize(("column", "error"), [("site STRING TAG", "also has"), ("note STRING", "BOOLEAN FIELD at")])
@pytest.mark.parametrize("table", ["meters", "pumps"])
def test_a_rename_at_the_edge_resolves_the_conflict_of_a_new_column(
    pair: LinkedClusters, table: str, column: str, error: str
) -> None:
    name = column.split()[0]
    pair.center("CREATE TABLE pumps (site TAG, meter TAG, note BOOLEAN)")
    pair.center("ALTER TABLE meters ADD COLUMN note BOOLEAN")
    is_new = table == "pumps"
    pair.edge(f"CREATE TABLE pumps (meter TAG, {column})" if is_new else f"ALTER TABLE meters ADD COLUMN {column}")
    pair.edge(f"INSERT INTO {table} (time, meter, {name}) VALUES (50, 'a', 'x')")
    assert error in flush_error(pair)
    pair.edge.restart()
    pair.edge(f"ALTER TABLE {table} RENAME COLUMN {name} TO hall")
    assert_equal(pair, 1 if is_new else 21, "hall", table)
    pair.edge(f"ALTER TABLE {table} RENAME COLUMN hall TO room")
    pair.edge(f"INSERT INTO {table} (time, meter, room) VALUES (51, 'a', 'y')")
    pair.flush()
    assert center_rows(pair, "hall", table) == edge_rows(pair, "room", table)


def test_a_table_that_the_center_has_refused_is_sent_under_its_new_name(pair: LinkedClusters) -> None:
    pair.center("CREATE TABLE pumps (unit TAG, flow DOUBLE)")
    pair.edge("CREATE TABLE pumps (meter TAG, speed DOUBLE)")
    pair.edge("INSERT INTO pumps VALUES (1, 'a', 2.5)")
    assert "has no tag 'site'" in flush_error(pair)
    pair.edge("ALTER TABLE pumps RENAME TO drives")
    assert_equal(pair, 1, "speed", "drives")


def test_the_edge_says_that_the_center_has_dropped_the_database(pair: LinkedClusters) -> None:
    pair.center("DROP DATABASE fleet")
    assert "'fleet' was dropped at the center" in flush_error(pair)
    pair.center("CREATE DATABASE fleet")
    pair.center("USE fleet")
    assert_equal(pair, 20)


def test_a_later_version_is_answered_with_this_one_and_garbage_is_refused(pair: LinkedClusters) -> None:
    pair.accept_new_edge()
    hello = msgspec.msgpack.encode([1, 7, "new edge", None, "token", "ms", False, False, "a later field"])
    assert respond(pair, b"\x01" + hello).version == messages.VERSION
    for body in (b"", b"\x07" + hello, b"\x01\xc1", b"\x01" + b"\x91" * 100_000):
        assert respond(pair, body).reason is messages.Reason.INCOMPATIBLE


def test_a_coarser_precision_is_refused() -> None:
    with LinkedClusters(edge_settings={"timestamp_precision": "us"}) as pair:
        pair.link()
        assert "same or a finer precision" in flush_error(pair)


def test_a_finer_precision_and_a_shorter_ttl_are_applied() -> None:
    with LinkedClusters(center_settings={"timestamp_precision": "ns"}) as pair:
        pair.center(f"ALTER DATABASE fleet SET PROPERTIES ttl={DAY_MS}")
        create_meters(pair.edge)
        now = pair.now_ms
        insert(pair.edge, [5, now - 2, now - 1])
        pair.link()
        pair.flush()
        insert(pair.edge, [6, now])
        pair.edge(f"DELETE FROM meters WHERE time = {now - 1}")
        pair.flush()
        assert [row[0] for row in center_rows(pair)[::2]] == [(now - 2) * 10**6, now * 10**6]
        assert verify(pair) == {"meters": ("EQUAL", 4, 0, 0, 0)}
