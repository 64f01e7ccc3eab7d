"""The center removes only what a statement at the edge selected, and holds a delete if that is unknown."""

import logging
from collections.abc import Iterator
from unittest.mock import patch

import pytest
from msgspec import structs

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.coordinator.links import (
    comparison,
    linked_table,
    reconnection,
    selected_cells,
)
from iotdb_cluster.data import link_tracking
from tests.support.linked_clusters import LinkedClusters
from tests.support.linked_meters import HOUR_MS, center_rows, create_meters, insert, link_status, verify

HOURLY = (
    "MATERIALIZED VIEW hourly AS SELECT date_bin(1h, time) AS time, meter, avg(kw) AS kw FROM meters {} GROUP BY 1, 2"
)
REFRESH = "REFRESH MATERIALIZED VIEW hourly"


@pytest.fixture
def pair() -> Iterator[LinkedClusters]:
    with LinkedClusters(site_options="deletes_per_day=100") as clusters:
        yield clusters


def send(pair: LinkedClusters, *statements: str) -> None:
    for statement in statements:
        pair.edge(statement, tables="root." not in statement or " VIEW " in statement)
    pair.flush()


def keys(pair: LinkedClusters, table: str = "meters") -> set[tuple[int, str]]:
    return set(pair.center(f"SELECT time, meter FROM {table}"))


def link_with_other_rows(pair: LinkedClusters) -> set[tuple[int, str]]:
    """Link the meters a and b at even times, give the center rows of a and z between them, and return all keys."""
    create_meters(pair.edge)
    insert(pair.edge, (0, 2, 4))
    pair.link()
    pair.flush()
    pair.center("INSERT INTO meters (time, site, meter, kw) VALUES (1, 'north', 'a', 1), (2, 'north', 'z', 1)")
    return keys(pair)


@pytest.mark.parametrize("unit", [1, 1_000])
def test_each_statement_removes_only_its_cells(unit: int, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    with LinkedClusters(center_settings={"timestamp_precision": "ms" if unit == 1 else "us"}) as pair:
        devices = [(hall, meter) for hall in ("h", "é.*", None) for meter in ("a", "", None)]
        sent = {(time, *device) for time in (0, 2, 4, 6) for device in devices}
        loaded = {(3, *device) for device in devices} | {(time, "x", "z") for time in range(7)}
        pair.edge("CREATE TABLE m (hall TAG, meter TAG, kw INT32, note INT32, old INT32)")
        rows = [(*key, key[0], None, 5) for key in sorted(sent, key=str)]
        pair.edge(f"INSERT INTO m VALUES {str(rows)[1:-1].replace('None', 'NULL')}")
        pair.link()
        pair.flush()
        rows = [(time * unit, "north", *device, time, 7, 5) for time, *device in sorted(sent | loaded, key=str)]
        pair.center(f"INSERT INTO m VALUES {str(rows)[1:-1].replace('None', 'NULL')}")
        expected = {key: None if key[0] == 6 and key in sent else key[0] for key in sent | loaded}
        for statement, selects in [
            ("UPDATE m SET kw = NULL WHERE kw = 6", lambda *_: False),
            ("DELETE FROM m WHERE meter = 'none'", lambda *_: False),
            ("ALTER TABLE m DROP COLUMN old", lambda *_: False),
            ("DELETE FROM m WHERE kw IN (2, 3)", lambda *key: key in sent and key[0] == 2),
            ("DELETE FROM m WHERE meter IS NULL AND time < 4", lambda time, _, meter: meter is None and time < 4),
            ("DELETE FROM m WHERE hall = 'é.*' AND meter = ''", lambda _, *device: device == ("é.*", "")),
            ("DELETE DEVICES FROM m WHERE hall LIKE 'h%' AND meter IS NULL", lambda _, *tags: tags == ("h", None)),
            ("DELETE DEVICES FROM m WHERE hall IS NULL", lambda _, hall, __: hall is None),
        ]:
            send(pair, statement)
            expected = {key: kw for key, kw in expected.items() if not selects(*key)}
            stored = set(pair.center("SELECT time, hall, meter, kw, note, old FROM m"))
            assert stored == {(time * unit, *device, kw, 7, 5) for (time, *device), kw in expected.items()}, statement
        assert verify(pair)["m"][0] == "DIFFERENT"
    assert f"north has removed 9 rows and 0 single values from fleet.m, at times from {2 * unit}" in caplog.text


def test_selections_survive_a_restart_and_slot_moves_and_are_sent_in_pieces(pair: LinkedClusters) -> None:
    before = link_with_other_rows(pair)
    pair.edge("ALTER LINK center PAUSE")
    pair.edge("DELETE FROM meters WHERE kw = 1 AND time < 4")
    pair.edge("DELETE FROM meters WHERE meter = 'b'")
    pair.run(pair.edge.grow())
    pair.edge("FLUSH")
    pair.edge.restart()
    pair.run(pair.edge.shrink())
    with patch.object(selected_cells, "SCOPE_ROWS_BYTES_MAX", 1):
        send(pair, "ALTER LINK center RESUME")
    assert before > keys(pair) == {(1, "a"), (2, "z"), (4, "a")}
    machines = pair.edge.nodes[pair.edge.members[0]].context.machines.values()
    assert not any(
        item.claimed or item.pending for machine in machines for item in machine.data.links.trackers.values()
    )


def test_changes_of_one_meter_compare_no_rows_of_the_others(pair: LinkedClusters) -> None:
    before = link_with_other_rows(pair)
    with patch.object(comparison, "grid_for", wraps=comparison.grid_for) as grids:
        send(pair, "INSERT INTO meters (time, meter, kw) VALUES (3, 'b', 1)")
        assert keys(pair) == before | {(3, "b")}
        send(pair, "DELETE FROM meters WHERE meter = 'b'")
    assert keys(pair) == {key for key in before if key[1] != "b"}
    assert {call.args[0] for call in grids.call_args_list} == {0}


def test_only_selected_attributes_are_removed(pair: LinkedClusters) -> None:
    pair.edge("CREATE TABLE meters (meter TAG, model ATTRIBUTE, kw DOUBLE)")
    pair.link()
    send(pair, "INSERT INTO meters VALUES (1, 'a', 'x', 1), (1, 'b', NULL, 1), (1, 'c', 'y', 1)")
    pair.center("UPDATE meters SET model = 'noted' WHERE meter = 'b'")
    send(pair, "UPDATE meters SET model = NULL WHERE meter = 'a'", "DELETE DEVICES FROM meters WHERE meter = 'c'")
    assert center_rows(pair, "model") == [(1, "a", None), (1, "b", "noted")]


@pytest.mark.parametrize(("cause", "decision"), [("overflow", "ACCEPT"), ("overflow", "REJECT"), ("upgrade", "REJECT")])
def test_a_delete_without_a_selection_is_held(pair: LinkedClusters, cause: str, decision: str) -> None:
    tracked_table = linked_table.tracked_table
    with pytest.MonkeyPatch.context() as patches:
        if cause == "overflow":
            patches.setattr(link_tracking, "TRACKER_SELECTION_BYTES_MAX", 1)
        for module in (linked_table, reconnection) if cause == "upgrade" else ():
            patches.setattr(
                module, "tracked_table", lambda *args: structs.replace(tracked_table(*args), outdated_before=None)
            )
        before = link_with_other_rows(pair)
        pair.edge("ALTER LINK center PAUSE")
        pair.edge("DELETE FROM meters WHERE meter = 'b' AND time = 0")
        pair.edge("DELETE FROM meters WHERE meter = 'b' AND time = 2")
        pair.wait(2_000)
    with pytest.raises(CallerError, match="holds the deletion of 3 rows"):
        send(pair, "ALTER LINK center RESUME")
    assert keys(pair) == before
    assert "no record of which rows" in pair.center.records("SHOW SITES")[0]["error"]
    pair.center(f"ALTER SITE north {decision} DELETES")
    pair.flush()
    assert before - keys(pair) == ({(0, "b"), (2, "b"), (2, "z")} if decision == "ACCEPT" else set())
    assert link_status(pair.edge)["error"] is None


# --- views over the tree ----------------------------------------------------------------------------------------------


def test_deletes_in_the_tree_remove_only_their_series(pair: LinkedClusters) -> None:
    paths = ["h1", "h1.a", "h1.b", "h2.a", "h2.`x.y`", "k.a", "k.b"]
    for path in paths:
        pair.edge(
            f"INSERT INTO root.g.{path} (time, kw, temp, other) VALUES (1, 1.0, 2.0, 3), (2, 1.0, NULL, 3)",
            tables=False,
        )
    pair.edge("CREATE VIEW v (hall TAG, meter TAG, kw DOUBLE FIELD, temp DOUBLE FIELD) AS root.g.**")
    pair.link()
    pair.flush()
    pair.center("INSERT INTO v VALUES (1, 'north', 'z', 'z', 1.0, NULL)")

    def cells() -> set[tuple]:
        rows = pair.center("SELECT hall, meter, time, kw, temp FROM v")
        assert all(any(row[3:]) for row in rows)
        return {(*row[:3], name) for row in rows for name, value in zip(("kw", "temp"), row[3:], strict=True) if value}

    expected = cells()
    assert len(expected) == 3 * len(paths) + 1
    for statement, selects in [
        ("ALTER VIEW v DROP COLUMN temp", lambda _: False),
        ("DELETE FROM root.g.*.a.kw", lambda cell: cell[1::2] == ("a", "kw")),
        ("DELETE TIMESERIES root.g.**.other", lambda _: False),
        ("DELETE FROM root.g.h1.* WHERE time = 1", lambda cell: cell[:3] == ("h1", None, 1)),
        ("DELETE FROM root.g.h*.b.kw", lambda cell: cell[:2] == ("h1", "b") and cell[3] == "kw"),
        ("DELETE TIMESERIES root.g.h2.`x.y`.kw", lambda cell: cell[1::2] == ("x.y", "kw")),
        ("DELETE FROM root.g.k.**", lambda cell: cell[0] == "k"),
    ]:
        send(pair, statement)
        expected = {cell for cell in expected if not selects(cell)}
        assert cells() == expected, statement


def test_each_device_of_the_tree_has_its_own_cutoff(pair: LinkedClusters) -> None:
    old = pair.now_ms - 5 * HOUR_MS
    pair.link()
    inserts = (f"INSERT INTO root.g.{meter} (time, kw) VALUES ({old}, 1.0)" for meter in "ab")
    send(pair, *inserts, "CREATE VIEW v (meter TAG, kw DOUBLE FIELD) AS root.g.**")
    send(pair, f"SET TTL TO root.g.a {2 * HOUR_MS}", "DELETE FROM root.g.**")
    assert keys(pair, "v") == {(old, "a")}
    assert verify(pair)["v"][0] == "EQUAL"
    pair.center(f"INSERT INTO v VALUES ({old}, 'north', 'b', 1.0)")
    assert verify(pair)["v"] == ("DIFFERENT", 0, 0, 1, 0)


# --- materialized views -----------------------------------------------------------------------------------------------


def test_a_refresh_removes_only_the_rows_that_its_view_had(pair: LinkedClusters) -> None:
    create_meters(pair.edge)
    insert(pair.edge, (0, HOUR_MS, 3 * HOUR_MS), meters="a")
    pair.edge(f"CREATE {HOURLY.format('')}")
    pair.link(scope="TABLE hourly")
    send(pair, REFRESH)
    pair.center(f"INSERT INTO hourly VALUES (0, 'north', 'z', 1), ({2 * HOUR_MS}, 'north', 'a', 1)")
    send(pair, "DELETE FROM meters WHERE meter = 'none'", "DELETE FROM meters WHERE kw = 1", REFRESH)
    assert keys(pair, "hourly") == {(0, "z"), (2 * HOUR_MS, "a")}


@pytest.mark.parametrize("loss", ["table", "query", "database"])
def test_a_view_that_loses_its_source_removes_nothing(pair: LinkedClusters, loss: str) -> None:
    times = 0, HOUR_MS, pair.now_ms + 5 * HOUR_MS
    if loss == "database":
        pair.edge(
            f"INSERT INTO root.g.a (time, kw) VALUES {', '.join(f'({time}, 1.0)' for time in times)}", tables=False
        )
        pair.edge("CREATE VIEW meters (meter TAG, kw DOUBLE FIELD) AS root.g.**")
    else:
        create_meters(pair.edge)
        insert(pair.edge, times, meters="a")
    pair.edge(f"CREATE {HOURLY.format('')}")
    pair.edge(f"CREATE {HOURLY.format('').replace('hourly', 'chained').replace('meters', 'hourly')}")
    pair.link(scope="TABLE hourly, chained")
    refreshes = REFRESH, "REFRESH MATERIALIZED VIEW chained"
    send(pair, *refreshes)
    statements = {
        "table": [
            "DROP TABLE meters",
            "CREATE TABLE meters (meter TAG, kw DOUBLE)",
            f"CREATE OR REPLACE {HOURLY.format('')}",
        ],
        "query": [f"CREATE OR REPLACE {HOURLY.format('WHERE kw > 5')}"],
        "database": ["DELETE DATABASE root.g"],
    }
    send(pair, *statements[loss], *refreshes)
    frozen_rows = 2 if loss == "table" else 0  # the edge keeps the past windows of a dropped table
    for view in ("hourly", "chained"):
        assert len(keys(pair, view)) == 3
        assert "repeat the edge's DELETE" in link_status(pair.edge, view)["error"]
        assert verify(pair)[view] == ("DIFFERENT", frozen_rows, 0, 0, 3 - frozen_rows)


@pytest.mark.parametrize("decision", ["ACCEPT", "REJECT"])
def test_a_view_waits_for_the_decision_on_its_source(pair: LinkedClusters, decision: str) -> None:
    create_meters(pair.edge)
    insert(pair.edge, range(60))
    pair.link()
    send(pair, f"CREATE {HOURLY.format('')}", REFRESH)
    with pytest.raises(CallerError, match="120 rows"):
        send(pair, "DELETE FROM meters", REFRESH)
    assert (len(keys(pair, "hourly")), link_status(pair.edge, "hourly")["state"]) == (2, "HELD")
    pair.center(f"ALTER SITE north {decision} DELETES")
    pair.edge.restart()
    pair.flush()
    assert (len(keys(pair)), len(keys(pair, "hourly"))) == ((0, 0) if decision == "ACCEPT" else (120, 2))
