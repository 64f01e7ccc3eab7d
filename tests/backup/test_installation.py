"""A restore installs the files of shards where that is safe, and otherwise inserts their rows and says why."""

from __future__ import annotations

import hashlib
import json
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest

from iotdb_cluster.backup import capture
from iotdb_cluster.backup.repository.reader import SnapshotArchive
from iotdb_cluster.backup.restore import installation
from iotdb_cluster.backup.restore.data import DataRestore
from iotdb_cluster.backup.restore.delivery import ShardDelivery
from iotdb_cluster.backup.restore.reasons import InsertReason
from iotdb_cluster.backup.restore.series import schema_checksum
from iotdb_cluster.cluster.slot_moves import FileFetcher
from iotdb_cluster.cluster.slot_moves.repair import ShardRepair
from iotdb_cluster.common.shard_keys import key_bucket
from iotdb_cluster.data.shards import ShardMap
from iotdb_cluster.meta import MetaState
from iotdb_cluster.schema import PathPattern
from iotdb_cluster.storage.chunk.renaming import DeviceRenamer
from tests.backup.scenario import WEEK_MS, Fleet
from tests.storage.old_files import WITHOUT_ROW_GROUPS, old_files
from tests.support.simulated_backups import wait_for_job

INSTALL = ShardDelivery, "install"
BUCKETS = {"partition_shards": 3, "shard_min_devices": 1}


def back_up_and_drop(fleet: Fleet) -> None:
    fleet.job("backup")
    fleet.sql("DROP DATABASE plant")


def inserted(result: dict[str, Any]) -> dict[str, int]:
    assert result["installed_points"] + sum(item["points"] for item in result["inserted"]) == result["points"]
    return {item["reason"]: item["points"] for item in result["inserted"]}


def test_old_deletes_stay_applied_and_new_changes_win_in_a_shorter_log() -> None:
    with Fleet(shared_shards_min=2) as source:
        for week in (0, 1, *[0] * 30):
            source.write([week], 24)
            if source.random.random() < 0.1 or len(source.model) == 24 or week:
                source.sql("FLUSH")
        source.sql("FLUSH")
        source.delete(1)
        source.sql(f"DELETE FROM m WHERE v = {source.model.pop((10, 's2'))}")
        source.sql("FLUSH")
        source.write(range(3), 4)  # into a shared file
        source.job("backup")
        files = source.files("")
    with Fleet(seed=2) as fleet:
        fleet.put_files(files)
        fleet.model = source.model
        fleet.sql("DROP TABLE m")
        result = fleet.job("restore", database="plant")
        assert inserted(result) == {InsertReason.SMALL: 4}
        assert result["points"] == result["rows"] == len(fleet.model)
        fleet.check()
        fleet.write(range(2), 12)
        fleet.delete(3)
        fleet.restart_all()
        fleet.sql("FLUSH")
        fleet.check()


def test_files_of_an_earlier_version_are_inserted_as_rows_under_a_new_name() -> None:
    with old_files(WITHOUT_ROW_GROUPS), Fleet() as source:
        source.write([0], 24)
        source.job("backup")
        files = source.files("")
    with Fleet(seed=2) as fleet:
        fleet.put_files(files)
        fleet.model = source.model
        fleet.sql("DROP TABLE m")
        assert inserted(fleet.job("restore", database="plant")) == {InsertReason.OLD_FILES: 24}
        fleet.check()


def test_devices_keep_their_buckets_under_every_new_name() -> None:
    with Fleet(**BUCKETS) as fleet:
        fleet.write(range(2), 24)
        for options in ({"database": "plant"}, {"database": "plant"}, {}):
            back_up_and_drop(fleet)
            fleet.until(lambda: not fleet.state().databases(dropping=True, hidden=True))
            assert inserted(fleet.job("restore", **options)) == {}
            assert {key_bucket(key) for _, key in fleet.replicas()[0].shards()} == {0, 1, 2}
            state = fleet.state()
            assert MetaState.load(state.dump()).databases(hidden=True) == state.databases(hidden=True)
            fleet.write(range(3), 12)
            fleet.check()


def test_a_tree_database_keeps_its_buckets_and_counts_expired_points_by_device() -> None:
    with Fleet(**BUCKETS) as fleet:
        for device in range(8):
            fleet.tree(f"INSERT INTO root.a.d{device}(time, x, y) VALUES (1, 1, 'a'), (9000000, {device}, NULL)")
        expected = fleet.tree("SELECT ** FROM root.a")
        fleet.tree(f"SET TTL TO root.a.d3 {fleet.world.clock.wall_ms() + 1_000_000}")
        fleet.job("backup")
        with patch.object(fleet.nodes[1].context.__class__, "valid_from", lambda _, __, ttl: 2 if ttl else -1):
            result = fleet.job("restore", database="root.a", new_database="root.b.c")
        assert (result["installed_points"], result["expired"][0]["count"]) == (24, 2)
        fleet.job("restore", database="root.a", new_database="root.e", without_ttl=True)
        assert fleet.tree("SELECT ** FROM root.e") == expected


@pytest.mark.parametrize("change", ["unknown", "reordered", "shortened"])
def test_rows_are_inserted_if_the_recorded_buckets_do_not_fit(change: str) -> None:
    shard_maps = capture.shard_maps_of

    def changed(data: Any) -> dict[int, ShardMap]:
        ((database_id, real),) = shard_maps(data).items()
        devices = real.first_devices[4:] + real.first_devices[:4] if change == "reordered" else real.first_devices[:4]
        return {} if change == "unknown" else {database_id: ShardMap(devices, real.partitions)}

    with Fleet(**BUCKETS) as fleet, patch.object(capture, "shard_maps_of", changed):
        fleet.write([0], 24)
        back_up_and_drop(fleet)
        reason = InsertReason.UNKNOWN_BUCKETS if change == "unknown" else InsertReason.OTHER_BUCKETS
        assert inserted(fleet.job("restore", database="plant")) == {reason: 24}
        fleet.check()


def test_points_of_undeclared_series_are_not_installed() -> None:
    schema_of = DataRestore.schema_of

    async def without_last_device(*arguments: Any) -> Any:
        schema = await schema_of(*arguments)
        schema.remove_devices(schema.all_devices().paths[-1:], with_labels=True)
        return schema

    with Fleet() as fleet, patch.object(DataRestore, "schema_of", without_last_device):
        fleet.write([0, 2], 4)
        fleet.write([1], 8)
        back_up_and_drop(fleet)
        result = fleet.job("restore", database="plant")
        assert (inserted(result), result["left_out"]) == ({InsertReason.UNDECLARED: 7}, ["plant.m (site='s7')"])
        del fleet.model[WEEK_MS + 7, "s7"]
        fleet.check()


def test_a_resumed_restore_reads_only_the_missing_shards() -> None:
    with Fleet() as fleet, patch.object(installation, "CONCURRENT_BYTES_MAX", 1):
        fleet.write(range(5))
        back_up_and_drop(fleet)
        with fleet.stalled(INSTALL, "restore", calls=3, database="plant"):
            progress = fleet.send_command(1, "job")
            assert 0.6 < progress["done"] / progress["total"] < 0.8
            fleet.tree("FLUSH")
            fleet.restart_all()
        with patch.object(SnapshotArchive, "read", autospec=True, side_effect=SnapshotArchive.read) as read:
            result = fleet.job("restore", database="plant")
        assert (result["resumed_points"], result["installed_points"], read.call_count) == (30, 50, 1 + 2)
        progress = fleet.send_command(1, "job")
        assert progress["done"] == progress["total"]
        fleet.check()


def test_a_file_that_changes_in_the_scratch_directory_gets_no_new_checksum() -> None:
    rename = DeviceRenamer.rename

    def flip_first(renamer: DeviceRenamer, file: Any) -> Any:
        fleet.disk(1).flip(file.info.path, 60)
        return rename(renamer, file)

    with Fleet() as fleet:
        fleet.write([0], 100)
        back_up_and_drop(fleet)
        with patch.object(DeviceRenamer, "rename", flip_first):
            assert "checksum" in fleet.failure("restore", database="plant")
        assert inserted(fleet.job("restore", database="plant")) == {}
        fleet.check()


def test_a_shard_that_lacks_points_after_its_installation_gets_its_rows() -> None:
    install = ShardDelivery.install
    with Fleet() as fleet:
        fleet.write([0])
        back_up_and_drop(fleet)
        with patch.object(*INSTALL, lambda self, shard, slot, _, body: install(self, shard, slot, [], body)):
            assert inserted(fleet.job("restore", database="plant")) == {InsertReason.CHANGED: 10}
        fleet.check()


def test_a_full_restore_keeps_a_row_that_a_client_wrote_first() -> None:
    with Fleet() as fleet:
        fleet.write([0])
        back_up_and_drop(fleet)
        fleet.until(lambda: not fleet.state().databases(dropping=True, hidden=True))
        with fleet.stalled(INSTALL, "restore"), patch.object(MetaState, "excludes_writers", False):  # as beside 0.7.0
            fleet.sql("INSERT INTO m VALUES (99, 's0', 7)")
        assert "differs from the backup" in wait_for_job(fleet)["failure"]
        fleet.model[99, "s0"] = 7
        with patch.object(MetaState, "excludes_writers", False):
            fleet.check()


def test_files_are_installed_only_with_a_majority_and_the_other_replica_is_repaired() -> None:
    with Fleet(3, 3) as fleet:
        fleet.write([0])
        back_up_and_drop(fleet)
        with fleet.stalled(INSTALL, "restore", database="plant"):
            (database,) = fleet.state().databases(hidden=True)
            group, _ = fleet.state().owner_of_slot(fleet.state().slot_map.slot_of(database.path, 0))
            followers = [number for number in fleet.numbers if number != fleet.leader(group.id)]
            for number in followers:
                fleet.disk(number).inject("write", ".restores", times=1_000)
        fleet.simulation.run_until(2_000)
        assert not any((database.id, 0) in data.shards() for data in fleet.replicas())
        fleet.disk(followers[0]).rules.clear()
        assert inserted(wait_for_job(fleet)["result"]) == {}
        fleet.check()
        assert sum(data.store.repairs_finished for data in fleet.replicas()) == 1


@pytest.mark.parametrize("seed", range(4))
def test_staged_files_survive_a_power_cut_and_leave_with_an_aborted_restore(seed: int) -> None:
    with Fleet(seed=seed) as fleet:
        fleet.write([0])
        back_up_and_drop(fleet)
        with fleet.stalled((FileFetcher, "end"), "restore", database="plant"):  # just before the proposal
            fleet.restart_all()
        fleet.simulation.run_until(5_000)
        assert len(fleet.staged_files(1)) == 2
        fleet.send_command(1, "abort-restore", database="plant")
        fleet.until(lambda: not fleet.staged_files(1))


def test_a_replica_without_room_stops_the_restore() -> None:
    with Fleet(2, 2) as fleet:
        fleet.write([0])
        back_up_and_drop(fleet)
        with patch.object(fleet.disk(2), "free_bytes", lambda _: 100):
            assert "node 2 has no room" in fleet.failure("restore", database="plant")
        assert inserted(fleet.job("restore", database="plant")) == {}
        fleet.check()


def test_a_voter_stays_until_the_leader_has_fetched_its_shards() -> None:
    with Fleet(2, 2, partition_shards=2, shard_min_devices=1) as fleet:
        fleet.write([0])
        fleet.sql("FLUSH")
        fleet.until(lambda: fleet.leader(1) == 1)
        with patch.multiple(ShardRepair, _repair_group=AsyncMock(), _transfer_leadership=AsyncMock()):
            store = fleet.machines(1)[1].data.store
            fleet.mark_corrupt(1, 1, store.shards()[0], "its files did not arrive")
            fleet.send_command(1, "set-replication", replication=1)
            fleet.simulation.run_until(5_000)
            assert set(fleet.groups(1)) == {1, 2}
        fleet.until(lambda: fleet.is_reconfigured(1))
        fleet.check()


def test_the_checksum_of_a_schema_is_that_of_earlier_releases() -> None:
    with Fleet() as fleet:
        fleet.tree("CREATE TIMESERIES root.a.d.x(e) WITH DATATYPE=INT32 TAGS(unit=km, a=b) ATTRIBUTES(k=v)")
        for device in ("root.a", "root.a.d.g", 'root.a.`ü"`', "root.a.f"):
            fleet.tree(f"INSERT INTO {device}(time, y, `z.z`) ALIGNED VALUES (1, 2, 'a')")
        (tree,) = fleet.replicas()[0].trees().values()
        texts = [
            json.dumps(series.to_json(), sort_keys=True, ensure_ascii=False, separators=(",", ":"))
            for series in tree.iterate(PathPattern.parse("root.a"))
        ]
        total = sum(int.from_bytes(hashlib.blake2b(text.encode(), digest_size=8).digest()) for text in texts)
        assert (len(texts), schema_checksum(tree, "root.a")) == (9, total % 2**64)
        fleet.job("backup")
        assert fleet.job("restore", database="root.a", new_database="root.b")["series"] == 9
