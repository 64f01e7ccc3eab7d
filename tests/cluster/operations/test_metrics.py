"""The metrics and diagnostics of nodes, compared with what clients did."""

from __future__ import annotations

from typing import Any

import pytest

from iotdb_cluster.cluster.operations.growth import bytes_per_day
from iotdb_cluster.cluster.transport import messages
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import HOTTEST_WATCHED_MS
from iotdb_cluster.server.findings import findings
from iotdb_cluster.storage import FileInfo, ShardId
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession


def test_growth_by_what_is_there() -> None:
    """One database receives a megabyte a day for 40 days, with no TTL, a longer TTL and a shorter one."""
    day, week, now = 86_400_000, 604_800_000, 40 * 86_400_000
    sizes = {}
    for number in range(40):
        sizes[number * day // week] = sizes.get(number * day // week, 0) + 1_000_000
    files = [(ShardId(1, week_of), file_of(size, max(0, week_of * week))) for week_of, size in sizes.items()]
    for ttl, wanted in ((None, 1_000_000), (60 * day, 1_000_000), (39 * day, 0)):
        found = bytes_per_day(files, now, week, day, {1: ttl})
        assert found == pytest.approx(wanted, rel=0.01)
    young = [(ShardId(1, 5), file_of(500_000, now - day // 2))]  # began half a day ago
    assert bytes_per_day(young, now, week, day, {}) == pytest.approx(1_000_000)


def file_of(size: int, first_time: int) -> FileInfo:
    nowhere = (0, 0)
    return FileInfo("", "", size, 0, nowhere, nowhere, nowhere, first_time, first_time + 1)


def load(trial: Trial) -> dict[int, dict[str, Any]]:
    return {row["id"]: row for row in trial.ask(1, "load")["nodes"]}


def test_the_load_of_all_nodes_is_what_clients_did() -> None:
    with Trial(1) as trial:
        for row in range(6):
            trial.execute(f"INSERT INTO root.a.d(timestamp, x, y) VALUES ({row}, 1, 2.5)", through=1 + row % 2)
        trial.run(trial.client(2).query("SELECT x FROM root.a.d"))
        with pytest.raises(CallerError):
            trial.execute("SELEKT", through=2)
        found = load(trial)
        assert [row["state"] for row in found.values()] == ["on"] * 3
        written = [[row["figures"][f"{what}_total"] for what in ("rows_written", "points_written", "writes")]
                   for row in found.values()]  # fmt: skip
        assert written == [[3, 6, 3], [3, 6, 3], [0, 0, 0]]
        assert [row["figures"]["queries_total"] for row in found.values()] == [0, 1, 0]
        assert [row["figures"]["requests_failed_total"] for row in found.values()] == [0, 1, 0]
        assert found[1]["figures"]["disk_free_bytes"] > 0

        del trial.nodes[2].context.calls.handlers[messages.LOAD.name]  # as in releases that do not have it
        trial.crash(3)
        found = load(trial)
        assert [(row["state"], bool(row["figures"])) for row in found.values()] == [
            ("on", True), ("on", False), ("off", False),
        ]  # fmt: skip


EARLIER = {  # names from the first release, which dashboards use
    "up", "memtable_bytes", "log_pinned_bytes", "open_cursors", "requests_open", "groups", "groups_led",
    "storage_groups",
}  # fmt: skip


def metrics(trial: Trial, number: int) -> dict[str, dict[tuple[str, ...], Any]]:
    """Return a node's metric values by name and labels."""
    found = trial.nodes[number].metrics()
    assert all(len(labels) == len(one.labels) for one in found for labels, _ in one.samples)
    return {one.name: {tuple(labels): value for labels, value in one.samples} for one in found}


def test_metrics_count_what_happened() -> None:
    with Trial(2) as trial:
        leader = trial.leader(1)
        before = metrics(trial, leader)
        assert before.keys() >= EARLIER
        for row in range(5):
            trial.execute(f"INSERT INTO root.a.d(timestamp, x) VALUES ({row}, 1)", through=leader)
        for _ in range(2):
            with pytest.raises(CallerError):
                trial.execute("SELEKT", through=leader)
        trial.execute("FLUSH", through=leader)
        for _ in range(3):
            trial.run(trial.client(leader).query("SELECT x FROM root.a.d"))
        found = metrics(trial, leader)
        assert found.keys() == before.keys()
        calls = found["requests_total"]
        assert [calls[method, status] for method, status in (
            ("executeUpdateStatement", "200"), ("executeUpdateStatement", "401"), ("executeQueryStatement", "200"),
        )] == [6, 2, 3]  # fmt: skip
        assert found["request_duration_seconds"]["executeQueryStatement",].count == 3
        assert found["logins_total"]["accepted",] >= 11
        assert found["flush_seconds"][()].count >= 1
        assert found["log_sync_seconds"][()].count == trial.nodes[leader].context.log.syncs.count
        assert sum(metrics(trial, number)["series"][()] for number in trial.numbers) == 1
        assert sum(found["raft_leader"].values()) == found["groups_led"][()]
        others = set(trial.numbers) - {leader}
        assert found["peer_connected"] == {(str(number),): True for number in others}
        assert all(size > 1_000 for size in found["peer_sent_bytes_total"].values())

        gone = others.pop()
        trial.crash(gone)
        trial.simulation.run_until(5_000)
        found = metrics(trial, leader)
        assert not found["peer_connected"][str(gone),]
        assert found["peer_sent_bytes_total"][str(gone),] > 1_000
        assert all(found["raft_has_leader"].values())


def test_the_busiest_devices_are_counted_while_somebody_looks() -> None:
    with Trial(3) as trial:
        assert trial.ask(1, "hottest") == {"devices": []}
        for row in range(12):
            device = "root.a.busy" if row % 4 else "root.a.calm"
            trial.execute(f"INSERT INTO {device}(timestamp, x, y) VALUES ({row}, 1, 2)", through=1 + row % 3)
        (busy, busy_rate), (calm, calm_rate) = trial.ask(2, "hottest")["devices"]
        assert (busy, calm) == ("root.a.busy", "root.a.calm")
        assert busy_rate == pytest.approx(3 * calm_rate, rel=0.1)
        trial.simulation.run_until(HOTTEST_WATCHED_MS + 1_000)
        assert not trial.nodes[1].coordinator.writer.hot_devices.watched


def test_a_checkup_names_what_is_wrong() -> None:
    with Trial(4) as trial:

        def judged() -> list[tuple[str, str]]:
            found = findings(trial.ask(1, "checkup"), trial.ask(1, "groups"))
            wrong = [(one.node.partition(":")[0], one.what, one.do) for one in found if one.wrong]
            return [(node, what) for node, what, do in wrong if "ALTER USER root SET PASSWORD" not in do]

        found = findings(trial.ask(1, "checkup"), trial.ask(1, "groups"))
        assert [one.what.partition("password of ")[2] for one in found if one.wrong] == ["root is still 'root'"] * 3
        assert judged() == []
        trial.nodes[2].context.settings.query_timeout_ms = 1_234
        advice = findings(trial.ask(1, "checkup"), trial.ask(1, "groups"))
        (differs,) = [one.what for one in advice if "query_timeout_threshold" in one.what]
        assert "1234 on node2" in differs
        trial.simulation.nodes["node3"].clock.skew_ms += 90_000
        assert [what for node, what in judged() if node == "node3"] == [
            "its clock differs by 90.0 s from that of the queried node"
        ]
        network = trial.simulation.network
        network.block("node2", "node3")
        network.block("node3", "node2")
        trial.simulation.run_until(15_000)
        apart = {(node, what.split()[4].partition(":")[0]) for node, what in judged() if "no connection to" in what}
        assert apart == {("node2", "node3"), ("node3", "node2")}
        network.heal()
        trial.crash(3)
        trial.simulation.run_until(3_000)
        wrong = judged()
        assert any(node == "node3" and "does not respond" in what for node, what in wrong)
        assert not any("has no connection to" in what for _, what in wrong)


def test_operators_see_tables_by_name_and_tags() -> None:
    with Trial(3, nodes=1, replication=1) as trial:
        sql = SqlSession(trial)
        sql("CREATE DATABASE plant")
        sql("CREATE TABLE cpu (host TAG, rack TAG, region TAG, v INT32)")
        trial.ask(1, "hottest")
        sql("INSERT INTO cpu VALUES (1, 'web1.köln', null, 'it''s', 1)")
        ((device, _),) = trial.ask(1, "hottest")["devices"]
        assert device == "plant.cpu (host='web1.köln', region='it''s')"
        for name in ("plant.cpu", 'Plant."CPU"'):
            response = trial.ask(1, "partition", path=name, start=0, end=5)
            assert [(low, high, len(nodes)) for low, high, nodes in response["partitions"]] == [(0, 5, 1)]
            assert "warning" not in response
        assert trial.ask(1, "partition", path="plant.mem", start=0, end=5) == {"known": False}


def test_doctor_distinguishes_releases_with_one_version_by_level() -> None:
    with Trial(4, nodes=2, replication=1) as trial:
        checkup, groups = trial.ask(1, "checkup"), trial.ask(1, "groups")
    assert not [finding for finding in findings(checkup, groups) if "releases differ" in finding.what]
    checkup["nodes"][1]["level"] -= 1
    (text,) = [finding.what for finding in findings(checkup, groups) if "releases differ" in finding.what]
    assert f"(cluster level {checkup['nodes'][1]['level']}) on node2" in text
