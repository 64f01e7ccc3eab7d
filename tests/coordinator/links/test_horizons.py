"""Before a horizon, the end with the newer value wins, and what the center keeps is reported."""

from collections.abc import Iterator
from unittest.mock import patch

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.time_ranges import ALL_TIME
from iotdb_cluster.data.link_tracking import TableChanges
from iotdb_cluster.operations.link_health import check_links
from tests.support.linked_clusters import PASSWORD, LinkedClusters
from tests.support.linked_meters import HOUR_MS, assert_equal, center_rows, create_meters, insert, link_status, verify


@pytest.fixture
def pair() -> Iterator[LinkedClusters]:
    with LinkedClusters() as clusters:
        create_meters(clusters.edge)
        insert(clusters.edge, range(3))
        clusters.link()
        clusters.flush()
        yield clusters


def relink(pair: LinkedClusters, *statements: str) -> None:
    for statement in ("DROP LINK center", *statements):
        pair.edge(statement)
    pair.accept_new_edge()
    pair.link()
    pair.flush()


def reports(pair: LinkedClusters, text: str, table: str = "meters") -> set[bool]:
    """Return whether SHOW and doctor have a text, at each end."""
    pair.flush()
    checkups = [pair.run(check_links(end.nodes[end.members[0]].context)) for end in (pair.edge, pair.center)]
    errors = link_status(pair.edge, table)["error"], pair.center.records("SHOW SITES")[0]["error"]
    return {text in str(report) for report in (*checkups, *errors)}


@pytest.mark.parametrize("is_accepted", [False, True])
def test_a_delete_before_the_horizon_is_reported(
    pair: LinkedClusters, is_accepted: bool, caplog: pytest.LogCaptureFixture
) -> None:
    relink(pair)
    assert reports(pair, "keeps") == {False}
    pair.edge("DELETE FROM meters WHERE time = 0")
    pair.flush()
    pair.edge.restart()
    assert verify(pair) == {"meters": ("DIFFERENT", 4, 0, 0, 2)}
    assert reports(pair, "keeps rows") == {True}
    assert "keeps rows" in caplog.text
    if is_accepted:
        pair.edge("ALTER LINK center ACCEPT GAPS")
    else:
        pair.center("DELETE FROM meters WHERE time = 0")
        assert verify(pair)["meters"][0] == "EQUAL"
    assert reports(pair, "keeps") == {False}
    assert len(center_rows(pair)) == (6 if is_accepted else 4)


def test_rows_that_were_deleted_without_a_link_stay_and_are_a_difference(pair: LinkedClusters) -> None:
    insert(pair.edge, [pair.now_ms + HOUR_MS])
    pair.flush()
    relink(pair, "DELETE FROM meters WHERE meter = 'a'")
    pair.edge("DELETE FROM meters WHERE meter = 'test'")
    assert verify(pair) == {"meters": ("DIFFERENT", 4, 0, 1, 3)}


@pytest.mark.parametrize("has_break", [False, True])
def test_an_older_copy_of_the_centers_table_gets_the_edges_values(pair: LinkedClusters, has_break: bool) -> None:
    if has_break:
        relink(pair)
    pair.wait(1_000)
    insert(pair.edge, [now := pair.now_ms], meters="a")
    pair.flush()
    pair.edge("ALTER LINK center PAUSE")
    pair.wait(2_000)
    pair.center("DROP TABLE meters")
    pair.center("CREATE TABLE meters (site TAG, meter TAG, kw DOUBLE)")
    pair.center(f"INSERT INTO meters VALUES (0, 'north', 'a', 9), ({now}, 'north', 'a', 9)")
    pair.edge("ALTER LINK center RESUME")
    assert reports(pair, "keeps values") == {has_break}
    assert [row[2] for row in center_rows(pair)] == [9.0 if has_break else 1.0] + [1.0] * 6


def test_a_corrected_view_is_reported_until_it_overwrites(pair: LinkedClusters) -> None:
    pair.edge("INSERT INTO root.g.a (time, wrong, kw) VALUES (1, 1.0, 2.0), (2, 1.0, 2.0)", tables=False)
    for source in ("wrong", "kw"):
        pair.edge(f"CREATE OR REPLACE VIEW v (meter TAG, kw DOUBLE FIELD FROM {source}) AS root.g.**")
        pair.flush()
    pair.edge("INSERT INTO root.g.a (time, kw) VALUES (2, 3.0)", tables=False)
    assert reports(pair, "keeps values", "v") == {True}
    assert center_rows(pair, "kw", "v") == [(1, "a", 1.0), (2, "a", 3.0)]
    with pytest.raises(CallerError, match="sends no table 'w'"):
        pair.edge("ALTER LINK center OVERWRITE TABLE w")
    pair.edge("ALTER LINK center OVERWRITE TABLE v")
    assert_equal(pair, 2, "kw", "v")
    assert reports(pair, "keeps", "v") == {False}


def test_a_restored_edge_overwrites_only_the_values_that_it_writes(pair: LinkedClusters) -> None:
    pair.edge("ALTER TABLE meters ADD COLUMN model ATTRIBUTE")
    pair.edge("UPDATE meters SET model = 'old'")
    backup = pair.run(pair.edge.back_up())
    pair.edge("UPDATE meters SET kw = 2")
    pair.edge("UPDATE meters SET model = 'corrected'")
    pair.flush()
    pair.run(pair.edge.restore(backup))
    pair.edge(f"ALTER LINK center PASSWORD '{PASSWORD}'")
    pair.accept_new_edge()
    pair.edge("ALTER LINK center RESUME")
    pair.flush()
    pair.edge("ALTER LINK center PAUSE")
    insert(pair.edge, [1], 3.0, "bc")
    pair.edge("UPDATE meters SET state = 4 WHERE meter = 'a' AND time = 0")
    pair.edge("UPDATE meters SET model = 'new' WHERE meter = 'b'")
    pair.edge("DELETE FROM meters WHERE meter = 'none'")
    pair.edge.restart()
    pair.edge("ALTER LINK center RESUME")
    pair.flush()
    assert center_rows(pair, "kw, state, model") == [
        (0, "a", 2.0, 4, "corrected"),
        (0, "b", 2.0, None, "new"),
        (1, "a", 2.0, None, "corrected"),
        (1, "b", 3.0, None, "new"),
        (1, "c", 3.0, None, None),
        (2, "a", 2.0, None, "corrected"),
        (2, "b", 2.0, None, "new"),
    ]


def test_a_verification_that_skips_its_rows_is_incomplete(pair: LinkedClusters) -> None:
    pair.center("DELETE FROM meters")
    with patch.object(TableChanges, "times", ALL_TIME):
        assert verify(pair) == {"meters": ("INCOMPLETE", 0, 0, 0, 0)}
