"""What SHOW, `doctor` and the metrics say at both ends of a link: its lag, and what is held back."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from iotdb_cluster.common import nodetool
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.meta import commands
from iotdb_cluster.node import ClusterNode
from iotdb_cluster.operations.link_health import check_links
from tests.support.linked_clusters import LinkedClusters, ScriptedCluster

MINUTE_MS = 60_000


@pytest.fixture
def pair() -> Iterator[LinkedClusters]:
    settings = {"ttl_grace_ms": 0, "query_timeout_ms": 5_000}
    with LinkedClusters(edge_settings=settings, site_options="deletes_per_day=1") as clusters:
        clusters.edge("CREATE TABLE meters (meter TAG, kw DOUBLE) WITH (ttl=1h)")
        clusters.edge("INSERT INTO meters VALUES (now(), 'a', 1), (now(), 'b', 2)")
        assert problems(clusters, clusters.center) == [(False, "the site 'north' has never connected")]
        clusters.link()
        clusters.flush()
        yield clusters


def checkup(pair: LinkedClusters, cluster: ScriptedCluster) -> nodetool.LinkCheckup:
    return pair.run(cluster.run_on(cluster.members[0], lambda node: check_links(node.context)))


def problems(pair: LinkedClusters, cluster: ScriptedCluster) -> list[tuple[bool, str]]:
    return [(finding.wrong, finding.what) for finding in checkup(pair, cluster).findings]


def metrics(pair: LinkedClusters) -> dict[str, float]:
    """Return the metrics of the link and of the site."""

    async def collect(node: ClusterNode) -> dict[str, float]:
        families = [item for item in node.metrics() if item.labels in (("link",), ("site",))]
        return {family.name: value for family in families for _, value in family.samples}

    at_edge, at_center = (pair.run(end.run_on(end.members[0], collect)) for end in (pair.edge, pair.center))
    return at_edge | at_center


def shown(pair: LinkedClusters) -> tuple[dict[str, Any], dict[str, Any]]:
    return pair.edge.records("SHOW LINKS")[0], pair.center.records("SHOW SITES")[0]


def test_healthy_link_is_complete_at_both_ends(pair: LinkedClusters) -> None:
    before_ms = pair.now_ms
    pair.wait(45_000)
    for row in shown(pair):
        assert (row["state"], row["error"], row["held_deletes"]) == ("CURRENT", None, 0)
        assert before_ms < row["complete_until"] <= pair.now_ms
        assert row["complete_until"] + row["lag_ms"] == pytest.approx(pair.now_ms, abs=1_000)
    assert problems(pair, pair.edge) == problems(pair, pair.center) == []
    assert [(end.name, end.state) for end in checkup(pair, pair.edge).links] == [("center", "CURRENT")]
    assert [(end.name, end.state) for end in checkup(pair, pair.center).sites] == [("north", "CURRENT")]
    values = metrics(pair)
    assert max(values["link_lag_seconds"], values["site_lag_seconds"]) < 45
    assert values["site_received_rows_total"] == 2
    assert values["link_failing"] == values["link_expiry_delay_seconds"] == values["site_problems"] == 0
    assert [row[:3] for row in pair.edge("VERIFY LINK center")] == [("meters", "EQUAL", 2)]


def test_a_table_that_takes_the_name_of_a_sent_one_needs_force(pair: LinkedClusters) -> None:
    pair.edge("CREATE TABLE meters_new (meter TAG, kw DOUBLE)")
    pair.flush()
    pair.edge("ALTER TABLE meters RENAME TO meters_old")
    assert (pair.edge.message, problems(pair, pair.edge)) == ("", [])
    with pytest.raises(CallerError, match="would go on sending it under its first name"):
        pair.edge("ALTER TABLE meters_new RENAME TO meters")
    pair.edge("ALTER TABLE meters_new RENAME TO meters FORCE")
    ((_, warning),) = problems(pair, pair.edge)
    assert "sends 'meters' under its first name, 'meters_new'" in warning
    pair.edge("DROP LINK center")
    pair.accept_new_edge()
    pair.link()
    pair.edge("INSERT INTO meters VALUES (now(), 'c', 4)")
    pair.flush()
    assert pair.center("SELECT sum(kw) FROM meters") == [(7.0,)]
    assert problems(pair, pair.edge) == []


def test_outage_shows_the_lag_and_the_delay_of_expiry(pair: LinkedClusters) -> None:
    pair.wan.is_cut = True
    pair.edge("INSERT INTO meters VALUES (now(), 'a', 3)")
    pair.wait(2_000)
    pair.advance_clocks(180 * MINUTE_MS)
    pair.wait(MINUTE_MS)
    link, site = shown(pair)
    assert (link["state"], site["state"]) == ("CONNECTING", "SILENT")
    assert link["expiry_delay_ms"] == pytest.approx(121 * MINUTE_MS, abs=2 * MINUTE_MS)
    assert problems(pair, pair.edge) == [
        (True, "the link 'center' is 3 h behind, and cannot send"),
        (False, "rows of meters expired up to 2 h ago, and are kept until the link 'center' sends them"),
    ]
    assert problems(pair, pair.center) == [(True, "the site 'north': no contact for 3 h")]
    values = metrics(pair)
    assert values["link_expiry_delay_seconds"] == pytest.approx(link["expiry_delay_ms"] / 1000, abs=1)
    for name in "link_lag_seconds", "site_lag_seconds", "site_silence_seconds":
        assert values[name] == pytest.approx(181 * 60, abs=60), name
    with pytest.raises(CallerError, match="cannot flush the link 'center'"):
        pair.flush()

    pair.wan.is_cut = False
    pair.flush()
    pair.wait(45_000)
    assert problems(pair, pair.edge) == problems(pair, pair.center) == []


@pytest.mark.parametrize("has_other_surplus", [False, True])
def test_a_verification_of_held_deletes_leaves_no_finding_behind(pair: LinkedClusters, has_other_surplus: bool) -> None:
    pair.edge("DELETE FROM meters WHERE kw > 0")
    if has_other_surplus:
        pair.center("INSERT INTO meters VALUES (now(), 'north', 'c', 3)")
    pair.wait(70_000)  # the current minute is not compared
    assert [row[1] for row in pair.edge("VERIFY LINK center")] == ["DIFFERENT"]
    pair.center("ALTER SITE north ACCEPT DELETES")
    pair.flush()
    assert ["that this edge lacks" in text for _, text in problems(pair, pair.edge)] == [True] * has_other_surplus


def test_held_deletes_are_shown_until_they_are_decided(pair: LinkedClusters) -> None:
    pair.edge("DELETE FROM meters")
    with pytest.raises(CallerError, match="the center holds"):
        pair.flush()
    assert [(row["state"], row["held_deletes"]) for row in shown(pair)] == [("HELD", 2)] * 2
    values = metrics(pair)
    assert values["link_held_deletes"] == values["site_held_deletes"] == 2
    for end in pair.edge, pair.center:
        ((is_wrong, text),) = problems(pair, end)
        assert is_wrong
        assert "2 rows of" in text
    pair.center("ALTER SITE north ACCEPT DELETES")
    assert pair.center.message == "The site may now remove 2 rows."
    pair.flush()
    assert problems(pair, pair.edge) == problems(pair, pair.center) == []


def test_gaps_are_shown_at_both_ends_until_they_are_accepted(pair: LinkedClusters) -> None:
    state = pair.edge.state
    gap = commands.RecordLinkGap(state.links.named("center").id, state.tables.get("plant", "meters").id, ((0, 999),))
    leader = pair.edge.members[0]
    pair.run(pair.edge.run_on(leader, lambda node: node.context.meta.propose(gap, node.context.write_deadline())))
    pair.flush()
    assert "expired before the link could send them" in pair.edge.message
    pair.wait(15_000)
    link, site = shown(pair)
    assert link["gaps"] == "1970-01-01T00:00:00Z to 1970-01-01T00:00:01Z"
    assert "meters: rows expired at the edge" in site["error"]
    values = metrics(pair)
    assert values["link_gaps"] == values["site_problems"] == 1
    assert problems(pair, pair.edge) == [(True, "rows of meters expired before the link 'center' could send them")]
    pair.edge("ALTER LINK center ACCEPT GAPS")
    pair.wait(15_000)
    assert problems(pair, pair.edge) == problems(pair, pair.center) == []


def test_verification_outlasts_the_query_timeout(pair: LinkedClusters) -> None:
    pair.center("DELETE FROM meters WHERE meter = 'a'")
    pair.center("INSERT INTO meters VALUES (now() - 1m, 'north', 'c', 9)")
    pair.wan.round_trip_ms = 4_000
    began_ms = pair.now_ms
    (row,) = pair.edge.records("VERIFY LINK center WHERE time > now() - 30m")
    assert pair.now_ms - began_ms > 5_000
    assert (row["result"], row["repaired"], row["surplus"]) == ("DIFFERENT", 1, 1)
    assert metrics(pair)["link_surplus_rows"] == 1
    assert "that this edge lacks" in problems(pair, pair.edge)[0][1]
    handler = pair.edge.nodes[pair.edge.members[0]].coordinator.port.service.handler
    assert handler.query_timeout_ms("SHOW LINKS") == 5_000 < handler.query_timeout_ms("verify link center")
