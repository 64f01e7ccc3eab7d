"""A restore loses nothing under a power cut at any disk call, or if old files are put back."""

from __future__ import annotations

from itertools import count
from posixpath import basename, dirname

import pytest

from iotdb_cluster.storage.disk.filenames import ABSENT, MANIFEST
from tests.backup.scenario import Fleet
from tests.simulator.file_loss import put_back, take_image
from tests.simulator.nodes import small_groups
from tests.support.simulated_backups import wait_for_job

pytestmark = pytest.mark.slow
PARTS = 16


@pytest.mark.parametrize("part", range(PARTS))
@pytest.mark.parametrize("victim", [1, 2], ids=["contacted", "remote"])
def test_a_power_cut_at_every_disk_call(victim: int, part: int) -> None:
    """Each shard has one replica, so no repair can hide a loss. The cuts continue through the next checkpoint."""
    with Fleet(victim, partition_shards=victim, shard_min_devices=2, memtable_flush_age_ms=500) as fleet:
        fleet.write([0], 16)
        fleet.sql("FLUSH")
        fleet.delete(1, 0, 5)
        fleet.write([0], 4)
        fleet.job("backup")
        disk = fleet.disk(victim)

        def is_checkpointed() -> bool:
            data = fleet.machines(victim)[victim].data
            return fleet.state().tables.get("plant", "m") is not None and data.published == data.applied

        for cut in count(1 + part, PARTS):
            fleet.sql("DROP TABLE m")
            fleet.start("restore", database="plant")
            disk.cut_at = disk.calls + cut
            fleet.until(lambda: not fleet.is_up(victim) or is_checkpointed())
            if fleet.is_up(victim):
                break
            fleet.start_stopped()
            if victim != 1:
                assert not wait_for_job(fleet)["failure"], cut
            elif not fleet.sql("SHOW TABLES"):
                assert fleet.job("restore", database="plant")["installed_points"] == len(fleet.model), cut
            fleet.check()
        assert cut > 2 * PARTS


def test_old_files_do_not_leave_a_dropped_shard_corrupt() -> None:
    with small_groups(), Fleet(3, 3) as fleet:
        fleet.write([0, 1], 24)
        fleet.sql("FLUSH")
        fleet.job("backup")
        fleet.sql("DROP TABLE m")
        fleet.crash(2)
        fleet.job("restore", database="plant", table="m")
        fleet.restart(2)  # its repair may end before it serves
        disk = fleet.disk(2)

        def marked_stores() -> set[str]:
            paths = {path for path, _ in disk.files("/data/data")}
            marked = [dirname(path) for path in paths if basename(path) == ABSENT]
            return {dirname(shard) for shard in marked if f"{shard}/{MANIFEST}" in paths}

        while not (stores := marked_stores()):
            assert fleet.simulation.now_ms < 60_000
            fleet.simulation.run_until(5)
        image = take_image(disk)
        fleet.until_serving()
        fleet.check()
        fleet.sql("DROP TABLE m")
        fleet.sql("PURGE UNDO")  # or the shards would stay, and could be repaired
        fleet.job("restore", database="plant", table="m")
        fleet.sql("FLUSH")
        fleet.check()

        fleet.crash(2)
        for path in sorted(stores):
            put_back(disk, image, path)
        fleet.start_stopped()
        fleet.check()
        fleet.until(lambda: not marked_stores(), 120_000)
