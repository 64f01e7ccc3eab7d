"""Sharded databases after accepted losses and corrupt files, on simulated nodes."""

import asyncio
from dataclasses import replace

import pytest

from iotdb_cluster.cluster.log.viewer import log_facts
from iotdb_cluster.common.errors import NotLeader
from iotdb_cluster.common.request_ids import RequestId
from iotdb_cluster.common.shard_keys import key_bucket, key_partition
from iotdb_cluster.meta import command_codec, commands
from tests.simulation.test_shards import DEVICES, Cluster, cluster_of
from tests.simulator.client import InsertRow
from tests.simulator.nodes import PARTITION_MS, SERVES_AGAIN_MS, send_nodetool_command, until_serving
from tests.support.store_contents import all_files


def schema_nodes(cluster: Cluster) -> list[str]:
    state = cluster.nodes["node1"].context.meta.state
    group, _ = state.owner_of_slot(state.slot_map.schema_slot_of("root.f"))
    return [f"node{node}" for node in group.nodes]


def create_series(cluster: Cluster) -> None:
    for device in DEVICES:
        cluster.execute(f"CREATE TIMESERIES {device}.v WITH DATATYPE=DOUBLE, ENCODING=GORILLA")


def stored_points(cluster: Cluster, groups: list[int]) -> set[tuple[str, int]]:
    """Return the (device, time) of the points in these groups. Each device has one time per partition."""
    points = set()
    for name in cluster.names:
        for number, machine in cluster.nodes[name].context.machines.items():
            for shard in machine.data.store.shards() if number in groups else ():
                with machine.data.store.reader(shard) as reader:
                    time = key_partition(shard.shard_key) * PARTITION_MS
                    points |= {(device, time) for device, _, _ in reader.series()}
    return points


def depose_before_the_report(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Make the first meta leader that has recovered the shards lose its report. Return the terms of all reports."""
    encode, terms = command_codec.encode, []

    def report(command: commands.Command, request: RequestId) -> bytes:
        if not isinstance(command, commands.FinishRollback):
            return encode(command, request)
        contexts = (node.context for name, node in cluster.nodes.items() if cluster.simulation.is_running(name))
        (driver,) = [context.driver for context in contexts if context.meta.leads]
        terms.append(driver.groups[0].raw.term)
        if len(terms) == 1:
            driver.step_down(driver.groups[0])
            raise NotLeader(0, "the leader was deposed")
        return encode(command, request)

    monkeypatch.setattr(command_codec, "encode", report)
    return terms


@pytest.mark.slow
@pytest.mark.parametrize("case", ["series survive", "series are lost", "the meta leader changes"])
def test_surviving_points_stay_readable_and_deletable_after_a_forced_recovery(
    case: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with cluster_of(5, replication=3) as cluster:
        simulation = cluster.simulation
        terms = depose_before_the_report(cluster, monkeypatch) if case == "the meta leader changes" else None
        cluster.execute("SET STORAGE GROUP TO root.f")
        if case != "series are lost":
            create_series(cluster)
            cluster.write([(DEVICES[0], 0)])
        lagging, *dead = schema_nodes(cluster)
        cluster.names[:] = [name for name in cluster.names if name != lagging and name not in dead]
        simulation.run(asyncio.sleep(1))
        simulation.crash(lagging)
        cells = [(device, time) for time in (0, PARTITION_MS) for device in DEVICES]
        cluster.write([("root.f.gone", 0), *(cell for cell in cells if cell not in cluster.points)])
        cluster.execute("DELETE TIMESERIES root.f.gone.v")
        simulation.run(asyncio.sleep(1))
        for name in dead:
            simulation.crash(name)
        simulation.restart(lagging)
        simulation.run(asyncio.sleep(5))
        groups = cluster.nodes[lagging].context.meta.state.groups
        forced = [group.id for group in groups if set(dead) <= {f"node{node}" for node in group.nodes}]
        for name in cluster.names:
            cluster.nodes[name].context.settings.partition_shards = 2
        for group in forced:
            cluster.nodetool("force-group", group=group, accept_loss=True)
        simulation.run(asyncio.sleep(6))
        cluster.names.append(lagging)
        cluster.nodes[lagging].context.settings.partition_shards = 2
        surviving = stored_points(cluster, [group.id for group in groups])
        assert len(DEVICES) < len(surviving) < 2 * len(DEVICES)
        cluster.points = {cell: value for cell, value in cluster.points.items() if cell in surviving}

        cluster.write([(device, PARTITION_MS + 1) for device in DEVICES[::-1]])
        cluster.check()
        cluster.execute("DELETE FROM root.f.*.v WHERE time < 1000")
        cluster.points = {cell: value for cell, value in cluster.points.items() if cell[1] >= 1_000}
        cluster.write([(device, PARTITION_MS) for device in DEVICES[::2]])
        cluster.check()
        assert terms is None or len(set(terms)) > 1


def test_coordinators_drop_their_caches_when_a_node_starts_without_part_of_its_log() -> None:
    with cluster_of(3) as cluster:
        simulation = cluster.simulation
        cluster.write([(DEVICES[0], 0)])
        (victim,) = schema_nodes(cluster)
        context = cluster.nodes[victim].context
        coordinator = next(name for name in cluster.names if name != victim)
        replica = context.driver.groups[context.id]
        first_lost = replica.applied + 1

        def write(devices: list[str], time: int) -> None:
            cluster.request("insert_records", [InsertRow(device, time, {"v": 1.0}) for device in devices], coordinator)

        write(DEVICES, 0)
        simulation.crash(victim)
        disk = cluster.disks[victim]
        disk.power_on()
        facts = list(log_facts(disk, context.settings.wal_path))
        appends = [fact for fact in facts if fact.get("kind") == "append" and fact["replica"] == replica.replica]
        sequence = next(fact["batch"] for fact in appends if fact["first"] == first_lost)
        batch = next(fact for fact in facts if fact["what"] == "batch" and fact["sequence"] == sequence)
        disk.flip(batch["path"], batch["offset"] + batch["bytes"] - 1)
        cluster.node_settings[victim] = replace(cluster.node_settings[victim], accept_loss=True)
        simulation.restart(victim)
        simulation.run(until_serving(cluster.world, cluster.names), SERVES_AGAIN_MS)
        simulation.run(asyncio.sleep(3))
        assert len(cluster.select("SHOW DEVICES")) == 1, "the other series are lost"

        surviving = stored_points(cluster, [1, 2, 3])
        assert len(surviving) > 1
        write(DEVICES[::-1], 1)
        cluster.points |= dict.fromkeys([*surviving - {(DEVICES[0], 0)}, *((device, 1) for device in DEVICES)], 1.0)
        cluster.check()
        ((_, node, groups, _),) = cluster.nodetool("migration")["losses"]
        assert (node, groups) == (context.id, [])


def test_new_replicas_report_no_damage_while_they_fetch_moved_shards(caplog: pytest.LogCaptureFixture) -> None:
    with cluster_of(1) as cluster:
        cluster.fill(range(4))
        cluster.join()
        cluster.nodetool("set-replication", replication=2)
        context = cluster.nodes["node1"].context
        cluster.simulation.run_until(lambda: any(m.data.corrupt_shards() for m in context.machines.values()), 60_000)
        reports = [cluster.nodetool("groups")["groups"]]
        assert any(machine.data.corrupt_shards() for machine in context.machines.values())
        while cluster.nodetool("migration")["change"] is not None:
            reports.append(cluster.nodetool("groups")["groups"])
            cluster.simulation.run(asyncio.sleep(0.05))
        assert not any(row["damaged"] for rows in reports for row in rows)
        assert "corrupt" not in caplog.text
        cluster.check()


@pytest.mark.slow
def test_corrupt_shards_are_repaired_from_other_replicas(caplog: pytest.LogCaptureFixture) -> None:
    with cluster_of(4, replication=2) as cluster:
        cluster.fill(range(2))
        cluster.execute("FLUSH")
        stores = [machine.data.store for machine in cluster.nodes["node2"].context.machines.values()]
        files = [(shard, info.path) for store in stores for shard, info in all_files(store)]
        assert any(key_bucket(shard.shard_key) for shard, _ in files)
        cluster.fill(range(2))  # stays in memory
        content = cluster.nodetool("content")
        cluster.simulation.crash("node2")
        disk = cluster.disks["node2"]
        disk.power_on()
        chunks = [(path, size) for path, size in disk.files("/data/data") if path.endswith(".chunk")]
        assert chunks
        for path, size in chunks:
            disk.flip(path, size - 1)
        cluster.simulation.restart("node2")
        cluster.simulation.run(until_serving(cluster.world, cluster.names), SERVES_AGAIN_MS)
        for _ in range(len(files) + 1):  # a digest stops at the first corrupt file that it reads
            digest = cluster.simulation.run(send_nodetool_command(cluster.world, "node1", "digest"))
            if "error" not in digest:
                break
            cluster.simulation.run(asyncio.sleep(3))
        assert not any(machine.data.store.corrupt for machine in cluster.nodes["node2"].context.machines.values())
        assert all(group["equal"] and len(group["digests"]) == 2 for group in digest["groups"] if group["group"])
        assert cluster.nodetool("content") == content
        cluster.check()
        assert caplog.text.count("is repaired with a copy") == len({shard for shard, _ in files})
