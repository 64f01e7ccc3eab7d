"""CURRENT, EQUAL and `complete_until` need evidence, also after a loss at the center and with a wrong clock."""

import struct
from collections.abc import Iterator
from unittest.mock import patch

import pytest

from iotdb_cluster.coordinator.links import connection
from iotdb_cluster.coordinator.links.progress import LinkProgress
from iotdb_cluster.links import messages
from tests.support.linked_clusters import LinkedClusters
from tests.support.linked_meters import DAY_MS, assert_equal, center_rows, create_meters, insert, link_status, verify
from tests.support.simulated_wan import Fate

YEAR_MS = 365 * DAY_MS


@pytest.fixture(params=[messages.VERSION_1, messages.VERSION_2])
def version(request: pytest.FixtureRequest) -> int:
    return request.param


@pytest.fixture
def pair(version: int) -> Iterator[LinkedClusters]:
    """Clusters whose link has sent two rows. The center keeps rows for 90 days."""
    with patch.object(connection, "HIGHEST_VERSION", version), LinkedClusters() as clusters:
        clusters.center("ALTER DATABASE fleet SET PROPERTIES TTL=90d")
        create_meters(clusters.edge)
        insert(clusters.edge, [clusters.now_ms - 40 * DAY_MS])
        clusters.link()
        clusters.flush()
        yield clusters


def site_status(pair: LinkedClusters) -> dict:
    return pair.center.records("SHOW SITES")[0]


def assert_incomplete(*statuses: dict) -> None:
    for status in statuses:
        assert status["state"] != "CURRENT"
        assert status["complete_until"] is None


def losing_repairs(body: bytes) -> Fate:
    return Fate.LOST if isinstance(messages.decode_request(body), messages.Repair) else Fate.DELIVERED


def step_edge_clock(pair: LinkedClusters, duration_ms: int) -> None:
    pair.simulation.nodes[pair.edge.members[0]].clock.jump(duration_ms)


@pytest.mark.parametrize("loss", ["restore", "DROP TABLE meters", "ALTER TABLE meters DROP COLUMN kw"])
def test_neither_end_claims_to_be_complete_until_lost_rows_are_back(pair: LinkedClusters, loss: str) -> None:
    backup = pair.run(pair.center.back_up())
    insert(pair.edge, [pair.now_ms])
    pair.flush()
    assert site_status(pair)["state"] == "CURRENT"
    pair.wan.fate_of = losing_repairs
    if loss == "restore":
        pair.run(pair.center.restore(backup))
    else:
        pair.center(loss)
    assert_incomplete(site_status(pair))
    pair.wait(35_000)  # the link is idle
    assert_incomplete(site_status(pair), link_status(pair.edge))
    pair.wan.is_cut = True
    pair.edge.restart()
    pair.center.restart()
    pair.wait(2_000)
    assert_incomplete(site_status(pair), link_status(pair.edge))
    pair.wan.is_cut = False
    pair.wan.fate_of = lambda _: Fate.DELIVERED
    repaired_ms = pair.now_ms
    assert_equal(pair, 4)
    for status in (site_status(pair), link_status(pair.edge)):
        assert status["state"] == "CURRENT"
        assert status["complete_until"] >= repaired_ms


@pytest.mark.parametrize("version", [messages.VERSION_1])
def test_the_center_ignores_the_time_that_an_older_edge_repeats(pair: LinkedClusters) -> None:
    with patch.object(LinkProgress, "clear_completeness"):  # release 0.6.0 never clears it
        pair.center("DROP TABLE meters")
        pair.wan.fate_of = losing_repairs
        pair.wait(50_000)
        assert link_status(pair.edge)["complete_until"] is not None
        assert_incomplete(site_status(pair))


def test_an_edge_whose_clock_is_ahead_sends_its_backlog(pair: LinkedClusters) -> None:
    now_ms = pair.now_ms
    pair.edge("ALTER LINK center PAUSE")
    pair.wait(2_000)
    insert(pair.edge, range(now_ms - 30 * DAY_MS, now_ms, DAY_MS))
    step_edge_clock(pair, YEAR_MS)
    pair.edge("ALTER LINK center RESUME")
    assert_equal(pair, 62)
    status = site_status(pair)
    assert "clock is" in status["error"]
    assert (status["complete_until"] or 0) <= status["last_contact"]
    step_edge_clock(pair, -YEAR_MS)
    pair.flush()
    assert site_status(pair)["state"] == "CURRENT"


def test_rows_that_have_expired_at_the_center_are_no_difference(pair: LinkedClusters) -> None:
    pair.advance_clocks(60 * DAY_MS)
    assert verify(pair) == {"meters": ("EQUAL", 0, 0, 0, 0)}


@pytest.mark.parametrize("version", [messages.VERSION_2])
@pytest.mark.parametrize("step_ms", [YEAR_MS, -YEAR_MS])
def test_a_verification_uses_the_centers_clock(pair: LinkedClusters, step_ms: int) -> None:
    insert(pair.edge, [pair.now_ms - 100 * DAY_MS])
    pair.flush()
    step_edge_clock(pair, step_ms)
    pair.flush()
    pair.wait(5_000)  # the step makes the daily verification due
    pair.center("DELETE FROM meters")
    assert verify(pair) == {"meters": ("REPAIRED", 2, 2, 0, 0)}
    assert ("ahead of" if step_ms > 0 else "behind") in site_status(pair)["error"]


@pytest.mark.parametrize("version", [messages.VERSION_2])
def test_a_small_lead_of_the_edges_clock_is_subtracted(pair: LinkedClusters) -> None:
    step_edge_clock(pair, 60_000)
    pair.flush()
    assert site_status(pair)["state"] == "CURRENT"
    assert link_status(pair.edge)["complete_until"] - site_status(pair)["complete_until"] >= 60_000


@pytest.mark.parametrize("version", [messages.VERSION_2])
@pytest.mark.parametrize(("old", "new"), [((9, 0), (0, 1)), ((0, 17, 0), (0, 0, 9)), ((9, 2), (18, 1))])
def test_blobs_whose_words_are_multiples_of_each_other_differ(pair: LinkedClusters, old: tuple, new: tuple) -> None:
    pair.edge("CREATE TABLE frames (meter TAG, frame BLOB)")
    time = pair.now_ms
    for words in (old, new):
        frame = struct.pack(f"<{len(words)}Q", *words)
        pair.edge("ALTER LINK center PAUSE")
        pair.wait(2_000)
        pair.edge(f"INSERT INTO frames VALUES ({time}, 'a', X'{frame.hex()}')")
        pair.edge("ALTER LINK center RESUME")
        pair.flush()
        assert center_rows(pair, f"frame = X'{frame.hex()}'", "frames") == [(time, "a", True)]
