"""The metrics and diagnostics of nodes, compared with what clients did."""

from __future__ import annotations

from typing import Any

import pytest

from iotdb_cluster.cluster.transport import messages
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import HOTTEST_WATCHED_MS
from iotdb_cluster.operations.load import bytes_per_day
from iotdb_cluster.storage import FileExtent, ShardId
from tests.support.doctor import findings
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession


def test_daily_disk_growth_is_estimated_from_file_sizes_and_ttl() -> None:
    """Daily disk growth is estimated from file sizes and the TTL.

    One database receives a megabyte a day for 40 days, with no TTL, a longer TTL and a shorter one.
    """
    day, week, now = 86_400_000, 604_800_000, 40 * 86_400_000
    sizes = {}
    for number in range(40):
        sizes[number * day // week] = sizes.get(number * day // week, 0) + 1_000_000
    files = [FileExtent(ShardId(1, week_of), size, max(0, week_of * week)) for week_of, size in sizes.items()]
    for ttl, wanted in ((None, 1_000_000), (60 * day, 1_000_000), (39 * day, 0)):
        growth = bytes_per_day(files, now, week, day, {1: ttl})
        assert growth == pytest.approx(wanted, rel=0.01)
    young = [FileExtent(ShardId(1, 5), 500_000, now - day // 2)]  # began half a day ago
    assert bytes_per_day(young, now, week, day, {}) == pytest.approx(1_000_000)


def load(trial: Trial) -> dict[int, dict[str, Any]]:
    return {row["id"]: row for row in trial.send_command(1, "load")["nodes"]}


def test_load_report_counts_the_client_requests_of_each_node() -> None:
    with Trial(1) as trial:
        for row in range(6):
            trial.execute(f"INSERT INTO root.a.d(timestamp, x, y) VALUES ({row}, 1, 2.5)", through=1 + row % 2)
        trial.run(trial.client(2).query("SELECT x FROM root.a.d"))
        with pytest.raises(CallerError):
            trial.execute("SELEKT", through=2)
        current = load(trial)
        assert [row["state"] for row in current.values()] == ["on"] * 3
        written = [[row["figures"][f"{what}_total"] for what in ("rows_written", "points_written", "writes")]
                   for row in current.values()]  # fmt: skip
        assert written == [[3, 6, 3], [3, 6, 3], [0, 0, 0]]
        assert [row["figures"]["queries_total"] for row in current.values()] == [0, 1, 0]
        assert [row["figures"]["requests_failed_total"] for row in current.values()] == [0, 1, 0]
        assert current[1]["figures"]["disk_free_bytes"] > 0

        del trial.nodes[2].context.calls.handlers[messages.LOAD.name]  # as in releases that do not have it
        trial.crash(3)
        current = load(trial)
        assert [(row["state"], bool(row["figures"])) for row in current.values()] == [
            ("on", True), ("on", False), ("off", False),
        ]  # fmt: skip


FIRST_RELEASE_METRICS = {  # names from the first release, which dashboards use
    "up", "memtable_bytes", "log_pinned_bytes", "open_cursors", "requests_open", "groups", "groups_led",
    "storage_groups",
}  # fmt: skip


def metrics(trial: Trial, number: int) -> dict[str, dict[tuple[str, ...], Any]]:
    """Return a node's metric values by name and labels."""
    current = trial.nodes[number].metrics()
    assert all(len(labels) == len(metric.labels) for metric in current for labels, _ in metric.samples)
    return {metric.name: {tuple(labels): value for labels, value in metric.samples} for metric in current}


def test_metrics_reflect_requests_flushes_and_peer_connections() -> None:
    with Trial(2) as trial:
        leader = trial.leader(1)
        before = metrics(trial, leader)
        assert before.keys() >= FIRST_RELEASE_METRICS
        for row in range(5):
            trial.execute(f"INSERT INTO root.a.d(timestamp, x) VALUES ({row}, 1)", through=leader)
        for _ in range(2):
            with pytest.raises(CallerError):
                trial.execute("SELEKT", through=leader)
        trial.execute("FLUSH", through=leader)
        for _ in range(3):
            trial.run(trial.client(leader).query("SELECT x FROM root.a.d"))
        current = metrics(trial, leader)
        assert current.keys() == before.keys()
        calls = current["requests_total"]
        assert [calls[method, status] for method, status in (
            ("executeUpdateStatement", "200"), ("executeUpdateStatement", "401"), ("executeQueryStatement", "200"),
        )] == [6, 2, 3]  # fmt: skip
        assert current["request_duration_seconds"]["executeQueryStatement",].count == 3
        assert current["logins_total"]["accepted",] >= 11
        assert current["flush_seconds"][()].count >= 1
        assert current["log_sync_seconds"][()].count == trial.nodes[leader].context.log.syncs.count
        assert sum(metrics(trial, number)["series"][()] for number in trial.numbers) == 1
        assert sum(current["raft_leader"].values()) == current["groups_led"][()]
        others = set(trial.numbers) - {leader}
        assert current["peer_connected"] == {(str(number),): True for number in others}
        assert all(size > 1_000 for size in current["peer_sent_bytes_total"].values())

        gone = others.pop()
        trial.crash(gone)
        trial.simulation.run_until(5_000)
        current = metrics(trial, leader)
        assert not current["peer_connected"][str(gone),]
        assert current["peer_sent_bytes_total"][str(gone),] > 1_000
        assert all(current["raft_has_leader"].values())


@pytest.mark.slow
def test_hottest_devices_are_tracked_only_after_a_recent_request() -> None:
    with Trial(3) as trial:
        assert trial.send_command(1, "hottest") == {"devices": []}
        for row in range(12):
            device = "root.a.busy" if row % 4 else "root.a.calm"
            trial.execute(f"INSERT INTO {device}(timestamp, x, y) VALUES ({row}, 1, 2)", through=1 + row % 3)
        (busy, busy_rate), (calm, calm_rate) = trial.send_command(2, "hottest")["devices"]
        assert (busy, calm) == ("root.a.busy", "root.a.calm")
        assert busy_rate == pytest.approx(3 * calm_rate, rel=0.1)
        trial.simulation.run_until(HOTTEST_WATCHED_MS + 1_000)
        assert not trial.nodes[1].coordinator.writer.hot_devices.watched


def test_checkup_reports_default_passwords_clock_skew_and_unreachable_nodes() -> None:
    with Trial(4) as trial:

        def problems() -> list[tuple[str, str]]:
            current = findings(trial.send_command(1, "checkup"), trial.send_command(1, "groups"))
            wrong = [(finding.node.partition(":")[0], finding.what, finding.do) for finding in current if finding.wrong]
            return [(node, what) for node, what, do in wrong if "ALTER USER root SET PASSWORD" not in do]

        current = findings(trial.send_command(1, "checkup"), trial.send_command(1, "groups"))
        assert [finding.what.partition("password of ")[2] for finding in current if finding.wrong] == [
            "root is still 'root'"
        ] * 3
        assert problems() == []
        trial.nodes[2].context.settings.query_timeout_ms = 1_234
        advice = findings(trial.send_command(1, "checkup"), trial.send_command(1, "groups"))
        (differs,) = [finding.what for finding in advice if "query_timeout_threshold" in finding.what]
        assert "1234 on node2" in differs
        trial.simulation.nodes["node3"].clock.skew_ms += 90_000
        assert [what for node, what in problems() if node == "node3"] == [
            "its clock differs by 90.0 s from that of the queried node"
        ]
        network = trial.simulation.network
        network.block("node2", "node3")
        network.block("node3", "node2")
        trial.simulation.run_until(15_000)
        apart = {(node, what.split()[4].partition(":")[0]) for node, what in problems() if "no connection to" in what}
        assert apart == {("node2", "node3"), ("node3", "node2")}
        network.heal()
        trial.crash(3)
        trial.simulation.run_until(3_000)
        wrong = problems()
        assert any(node == "node3" and "does not respond" in what for node, what in wrong)
        assert not any("has no connection to" in what for _, what in wrong)


def test_nodetool_identifies_table_devices_by_table_name_and_tags() -> None:
    with Trial(3, nodes=1, replication=1) as trial:
        sql = SqlSession(trial)
        sql("CREATE DATABASE plant")
        sql("CREATE TABLE cpu (host TAG, rack TAG, region TAG, v INT32)")
        trial.send_command(1, "hottest")
        sql("INSERT INTO cpu VALUES (1, 'web1.köln', null, 'it''s', 1)")
        ((device, _),) = trial.send_command(1, "hottest")["devices"]
        assert device == "plant.cpu (host='web1.köln', region='it''s')"
        for name in ("plant.cpu", 'Plant."CPU"'):
            response = trial.send_command(1, "partition", path=name, start=0, end=5)
            assert [(low, high, len(nodes)) for low, high, nodes in response["partitions"]] == [(0, 5, 1)]
            assert "warning" not in response
        assert trial.send_command(1, "partition", path="plant.mem", start=0, end=5) == {"known": False}


def test_doctor_distinguishes_releases_with_one_version_by_level() -> None:
    with Trial(4, nodes=2, replication=1) as trial:
        checkup, groups = trial.send_command(1, "checkup"), trial.send_command(1, "groups")
    assert not [finding for finding in findings(checkup, groups) if "releases differ" in finding.what]
    checkup["nodes"][1]["level"] -= 1
    (text,) = [finding.what for finding in findings(checkup, groups) if "releases differ" in finding.what]
    assert f"(cluster level {checkup['nodes'][1]['level']}) on node2" in text
