"""Restores in simulated clusters: nothing expires and no continuous query runs until a restore is verified."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from iotdb_cluster.backup.restore.metadata import INCOMPLETE, MetadataRestore
from iotdb_cluster.cluster.replicas import barrier_at_leader
from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.meta import MetaState
from tests.backup.full_copies import snapshot_archive
from tests.simulator.client import SimulatedClient
from tests.simulator.nodes import CLIENT_PORT
from tests.support.simulated_backups import SETTINGS, Files, files_below, run_job, target_with
from tests.support.simulated_cluster import Trial

POINTS = 50


def client(trial: Trial) -> SimulatedClient:
    return SimulatedClient(trial.world, "node1", CLIENT_PORT, version="V_1_0")


def execute(trial: Trial, *statements: str) -> None:
    session = client(trial)
    for statement in statements:
        trial.run(session.execute(statement))


@pytest.fixture(scope="module")
def backup() -> Files:
    """A backup in which all points of `aged` are past their TTL; `keep` has the TTL INF."""
    with Trial(1, nodes=1, **SETTINGS) as trial:
        rows = ", ".join(f"({time}, {time}.5)" for time in range(POINTS))
        execute(
            trial,
            *(f"INSERT INTO root.a.{device}(time, v) VALUES {rows}" for device in ("keep", "aged")),
            "CREATE DEVICE TEMPLATE meter ALIGNED (volt FLOAT)",
            "SET DEVICE TEMPLATE meter TO root.a.meters",
            "CREATE TIMESERIES USING DEVICE TEMPLATE ON root.a.meters.m1",
            "CREATE USER anna 'secret12'",
            "GRANT READ_DATA ON root.a.** TO USER anna WITH GRANT OPTION",
            "CREATE CQ c BEGIN SELECT count(v) INTO root.a.out(n) FROM root.a.keep GROUP BY(10s) END",
            "CREATE MQTT RULE plugs TOPIC 'tele/{device}' INTO home.plugs WITH (tags='a.b AS c')",
            "SET TTL TO root.a.keep INF",
            "SET TTL TO root.a 86400000",
        )
        assert not run_job(trial, "backup")["failure"]
        return dict(files_below(trial.disk(1), "/backup"))


def stored_devices(trial: Trial) -> set[str]:
    """Return the devices that have points in storage, whether or not a TTL hides them."""
    groups: list[DataGroup] = [machine.data for node in trial.numbers for machine in trial.machines(node).values()]
    devices = set()
    for group in groups:
        for shard in group.store.shards():
            with group.store.reader(shard) as reader:
                devices |= {device for device, _, _ in reader.series()}
    return devices


def progress(state: MetaState) -> int:
    return state.continuous.all()[0].done


@pytest.mark.slow
def test_interrupted_restore_pauses_expiry_and_continuous_queries_until_resumed(
    backup: Files, monkeypatch: pytest.MonkeyPatch
) -> None:
    with target_with(backup, nodes=3) as trial:
        source = snapshot_archive(trial, "/backup").meta
        with monkeypatch.context() as patch:
            patch.setattr(MetadataRestore, "differences", lambda _: asyncio.Event().wait())
            trial.send_command(1, "restore", directory="/backup")
            trial.until(lambda: len(trial.state().mqtt_rules) == 1)  # the last definitions to be installed
            trial.crash(1, power_cut=False)
        trial.restart(1)
        trial.until_serving()
        trial.simulation.run_until(12_000)
        assert stored_devices(trial) == {"root.a.keep", "root.a.aged"}
        assert trial.state().export() == source.export()
        assert INCOMPLETE.sentence in trial.send_command(2, "status")["warnings"]
        trial.disk(2).make_directories("/other")
        trial.send_command(2, "backup", directory="/other")
        trial.simulation.run_until(500)
        assert "incomplete" in trial.send_command(2, "job")["failure"]

        job = run_job(trial, "restore")
        assert (job["failure"], job["result"]["equal"], job["result"]["points"]) == ("", True, 2 * POINTS)
        assert [job["result"][key] for key in ("users", "templates", "continuous_queries")] == [1, 1, 1]
        assert trial.state().mqtt_rules.topics.match("tele/plug1").tags == (("a.b", "c"),)
        assert INCOMPLETE.sentence not in trial.send_command(2, "status")["warnings"]
        trial.until(lambda: progress(trial.state()) > progress(source))
        trial.until(lambda: "root.a.aged" not in stored_devices(trial))
        assert trial.run(client(trial).points("root.a.keep.v")) == {time: time + 0.5 for time in range(POINTS)}


def test_devices_created_during_a_backup_do_not_fail_restore_verification(monkeypatch: pytest.MonkeyPatch) -> None:
    weeks = [week * 604_800_000 for week in range(8)]  # spreads each device over the groups
    tables = [f"plant.t{number}" for number in range(4)]  # some have their schema in a group that is copied early

    def inserts(site: str) -> list[str]:
        rows = ", ".join(f"({time}, '{site}', 1.5)" for time in weeks)
        return [f"INSERT INTO {table} VALUES {rows}" for table in tables]

    resumed = asyncio.Event()

    async def delay_last_group(driver: Any, group: int, *arguments: Any) -> Any:
        if group == 3:
            await resumed.wait()
        return await barrier_at_leader(driver, group, *arguments)

    monkeypatch.setattr("iotdb_cluster.backup.capture.barrier_at_leader", delay_last_group)
    with Trial(1, nodes=3, **SETTINGS) as trial:
        definitions = [f"CREATE TABLE {table} (site TAG, flow DOUBLE)" for table in tables]
        execute(trial, "SET SQL_DIALECT = TABLE", "CREATE DATABASE plant", *definitions, *inserts("early"))
        trial.send_command(1, "backup", directory="/backup")
        while trial.send_command(1, "job")["done"] < 2:
            trial.simulation.run_until(200)
        execute(trial, "SET SQL_DIALECT = TABLE", *inserts("late"))
        resumed.set()
        while not trial.send_command(1, "job")["ended"]:
            trial.simulation.run_until(200)
        files = dict(files_below(trial.disk(1), "/backup"))
    with target_with(files) as trial:
        result = run_job(trial, "restore")["result"]
        assert result["equal"]
        assert result["left_out_count"] == len(result["left_out"]) > 0
        assert set(result["left_out"]) <= {f"{table} (site='late')" for table in tables}
        session = client(trial)
        trial.run(session.execute("SET SQL_DIALECT = TABLE"))
        for table in tables:
            rows = trial.run(session.select(f"SELECT flow FROM {table} WHERE site = 'early'"))
            assert [row["flow"] for row in rows] == [1.5] * len(weeks)


def test_missing_metadata_fails_the_verification(backup: Files, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(MetadataRestore, "install_definitions", lambda _: asyncio.sleep(0))
    with target_with(backup) as trial:
        failure = run_job(trial, "restore")["failure"]
        for item in ("template meter", "database root.a", "TTL rule root.a.keep", "continuous query c"):
            assert item in failure
        assert trial.state().restoring


def test_restore_rejects_a_target_with_a_ttl_rule_missing_from_the_backup(backup: Files) -> None:
    with target_with(backup) as trial:
        execute(trial, "SET TTL TO root.** 1000")
        assert "UNSET TTL" in run_job(trial, "restore")["failure"]
        assert not trial.state().restoring
        execute(trial, "UNSET TTL FROM root.**")
        assert run_job(trial, "restore")["result"]["equal"]
