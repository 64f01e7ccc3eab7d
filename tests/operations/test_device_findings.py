"""A simulated cluster lists its clients, and reports locked-out ones and points dated in the future."""

import asyncio
from collections.abc import Iterator
from contextlib import ExitStack
from unittest import mock

import pytest

from iotdb_cluster.common.findings import LocatedFinding
from iotdb_cluster.common.time_units import DAY_MS
from iotdb_cluster.operations import checkup, client_listing, future_devices
from tests.support.doctor import findings
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession


@pytest.fixture(scope="module")
def trial() -> Iterator[Trial]:
    with Trial(1, nodes=2, replication=2) as trial:
        yield trial


def reported(trial: Trial, words: str) -> list[LocatedFinding]:
    report = findings(trial.send_command(1, "checkup"), trial.send_command(1, "groups"))
    return [finding for finding in report if words in finding.what]


def test_read_only_mode_is_reported_once_until_it_ends(trial: Trial) -> None:
    trial.execute("SET SYSTEM TO READONLY")
    assert [finding.wrong for finding in reported(trial, "read-only")] == [False]
    trial.execute("SET SYSTEM TO WRITABLE")
    assert reported(trial, "read-only") == []


def test_future_points_are_reported_until_they_are_deleted(trial: Trial, monkeypatch: pytest.MonkeyPatch) -> None:
    def gauge() -> float:
        metrics = [metric for node in trial.nodes.values() for metric in node.metrics()]
        return sum(metric.samples[0][1] for metric in metrics if metric.name == "future_devices")

    sql = SqlSession(trial)
    sql("CREATE DATABASE plant")
    sql("CREATE TABLE rooms (unit TAG, temp DOUBLE)")
    now_ms = trial.nodes[1].context.world.clock.wall_ms()
    leads_ms = {"exact": 0, "drift": 120_000, "zone": 3_600_000, "ntp": 10**11}
    for unit, lead_ms in leads_ms.items():
        sql(f"INSERT INTO rooms VALUES ({now_ms}, '{unit}', 1), ({now_ms + lead_ms}, '{unit}', 2)")
        trial.execute(f"INSERT INTO root.cold.{unit}(timestamp, temp) VALUES ({now_ms + lead_ms}, 2)")
    for _ in ("in memory", "in files"):
        text = " ".join(finding.what for finding in reported(trial, "in the future") if not finding.wrong)
        for name in ("plant.rooms (unit='{}')", "root.cold.{}"):
            assert [text.count(name.format(unit)) for unit in leads_ms] == [0, 0, 1, 1]
        assert gauge() == 4
        sql("FLUSH")
    sql("DELETE FROM rooms WHERE time >= now() + INTERVAL '5 minutes'")
    trial.execute(f"DELETE FROM root.cold.* WHERE time > {now_ms}")
    monkeypatch.setattr(future_devices, "COUNT_AGE_MS_MAX", 100)
    trial.until(lambda: gauge() == 0, 2_000)
    assert reported(trial, "in the future") == []


def test_the_search_for_future_points_opens_no_shard_of_the_past() -> None:
    with Trial(1, nodes=1, replication=1, partition_interval_ms=DAY_MS) as trial:
        node = trial.nodes[1].context
        for partitions in (*range(-20, 0), 2):
            time = node.world.clock.wall_ms() + partitions * node.partition_interval
            trial.execute(f"INSERT INTO root.cold.room(timestamp, temp) VALUES ({time}, 2)")
        with mock.patch.object(future_devices, "live_devices", wraps=future_devices.live_devices) as search:
            assert len(reported(trial, "in the future")) == 1
        assert search.call_count == 1


def test_a_slow_search_outlasts_one_checkup_and_serves_the_next() -> None:
    async def search_slowly() -> None:
        await asyncio.sleep(1.5 * checkup.MEASUREMENT_MS_MAX / 1000)

    with (
        Trial(1, nodes=1, replication=1) as trial,
        mock.patch.object(future_devices, "next_turn", side_effect=search_slowly) as search,  # once per database
    ):
        trial.execute("INSERT INTO root.cold.room(timestamp, temp) VALUES (1, 2)")
        assert [len(reported(trial, "in the future")) for _ in range(2)] == [1, 0]
        assert search.call_count == 1


def test_a_refusal_is_a_problem_while_the_client_keeps_trying(trial: Trial, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_listing, "LOCKED_OUT_MS", 5_000)
    records = SqlSession(trial, 2).service.client_records
    for attempt, is_problem in enumerate((False, False, True)):
        records.add_refusal("MQTT", "room:1", "password", "no user my-secret", "my-secret", f"random{attempt}")
        (finding,) = reported(trial, "refused (MQTT, password)")
        assert finding.wrong == is_problem
    assert "my-secret" not in finding.what + str(trial.send_command(1, "clients"))
    trial.run(asyncio.sleep(5))
    assert [finding.wrong for finding in reported(trial, "3 logins refused")] == [False]


def test_a_search_finds_the_clients_that_another_node_does_not_list(trial: Trial) -> None:
    def connected(text: str) -> tuple[int, int]:
        clients = trial.send_command(1, "clients", containing=text)["nodes"][1]["clients"]
        return len(clients["connected"]), clients["connected_total"]

    records = SqlSession(trial, 2).service.client_records
    with ExitStack() as stack:
        for number in range(500):
            stack.enter_context(records.mqtt_connection("host:1", "root", f"room{number:03}"))
        assert connected("mqtt") == (client_listing.LISTED_CLIENTS_MAX, 500)
        assert connected("ROOM49") == (10, 10)
        figures = trial.send_command(1, "load")["nodes"][1]["figures"]
        assert (figures["connections"], figures["clients"]) == (0, 500)
    assert connected("mqtt") == (0, 0)


def test_stopped_nodes_are_named_as_missing(trial: Trial) -> None:
    trial.crash(2)
    first, second = trial.send_command(1, "clients")["nodes"]
    assert first["clients"] is not None
    assert "does not respond" in second["failure"]
    trial.restart(2)
    trial.until_serving()
