"""The last snapshot before a mistake survives the prune after it, and a restore finds it by its time."""

from types import SimpleNamespace
from typing import Any

import pytest
from msgspec import convert

from iotdb_cluster.backup.capture import Capturer
from iotdb_cluster.backup.repository.pruning import expired_snapshots
from iotdb_cluster.cli.nodetool.backup import restore_report
from iotdb_cluster.common.nodetool import Prune, Restore, RestoreResult, requested_retention
from iotdb_cluster.common.time_units import HOUR_MS
from tests.backup.scenario import REPOSITORY, Plant
from tests.support.simulated_backups import wait_for_job

YEAR_H = 8_760
TWO_DAYS = {"keep_within_ms": 48 * HOUR_MS}


@pytest.mark.parametrize(
    ("hours", "options", "kept"),
    [
        (range(100), {}, range(100)),
        (range(100), {"keep_within_ms": 0}, range(100)),
        (range(100), {"keep_daily": 2}, [95, 99]),
        (range(100), {"keep_daily": 1, **TWO_DAYS}, range(52, 100)),
        (range(100), {"keep_daily": 4, **TWO_DAYS}, [47, *range(52, 100)]),
        (range(100), {"keep_daily": 2, "keep_within_ms": 0}, [95, 99]),
        (range(100), {"keep_last": 2}, [98, 99]),
        (range(100), {"keep_last": 2, **TWO_DAYS}, range(52, 100)),
        (range(100), {"keep_within_ms": 3 * HOUR_MS}, [97, 98, 99]),
        ([0, 200, 400], {"keep_within_ms": HOUR_MS}, [200, 400]),
        # A clock that is a year ahead, and then correct again, costs only half of the window.
        ([*range(100), YEAR_H], TWO_DAYS, [*range(76, 100), YEAR_H]),
        ([*range(100), YEAR_H, 101], TWO_DAYS, [*range(76, 100), YEAR_H, 101]),
    ],
)
def test_snapshots_that_stay(hours: list[int], options: dict[str, int], kept: list[int]) -> None:
    snapshots: Any = [SimpleNamespace(id=hour, taken_ms=hour * HOUR_MS, cluster_id="a", last_loss=0) for hour in hours]
    expired = expired_snapshots(requested_retention(Prune(**options)), snapshots)
    assert [hour for hour in hours if hour not in expired] == list(kept)


def test_a_mistake_is_repaired_from_the_last_snapshot_before_it_after_a_backup_and_a_prune() -> None:
    with Plant() as plant:
        plant.job("backup")
        plant.write([0])
        good = plant.job("backup")["snapshot"]
        with plant.stalled((Capturer, "_pin"), "backup"):  # it begins before the mistake, but contains it
            plant.simulation.run_until(1_000)
            mistake_ms = plant.world.clock.wall_ms()
            plant.sql("DELETE FROM m WHERE site = 's1'")
        assert not wait_for_job(plant)["failure"]
        assert plant.job("prune", keep_daily=7, keep_weekly=4, keep_monthly=12, **TWO_DAYS)["removed"] == []

        result = plant.job("restore", before_ms=mistake_ms, database="plant", new_database="copy")
        assert plant.rows("copy.m") == plant.model != plant.rows()
        first, second, *_ = restore_report(convert(result, RestoreResult), Restore(before_ms=1_700_000_009_000))
        assert (first, second) == (f"snapshot {good}", "it was chosen as the last one before 2023-11-14 22:13:29 UTC")

        for arguments, error in (
            ({"before_ms": mistake_ms + HOUR_MS}, "is in the future"),
            ({"before_ms": mistake_ms, "snapshot": good}, "excludes --snapshot"),
        ):
            assert error in plant.send_command(1, "restore", repository=REPOSITORY, **arguments)["error"]
