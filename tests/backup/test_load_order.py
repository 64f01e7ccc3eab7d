"""The cost of a restore does not depend on the order in which the history was loaded."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

import pytest

from iotdb_cluster.backup.repository.reader import SnapshotArchive
from iotdb_cluster.backup.restore import installation, scratch, steps
from iotdb_cluster.backup.restore.delivery import ShardDelivery
from iotdb_cluster.storage.maintenance import sharing
from tests.backup.scenario import WEEK_MS, Fleet
from tests.support.simulated_backups import wait_for_job

WEEKS = 5
ROWS = 80
SMALL_BYTES = 1_000  # stands for the lowest size tier; a week of two meters exceeds it


@pytest.fixture(autouse=True)
def _small_limits() -> Iterator[None]:
    with (
        patch.object(sharing, "TIER_BYTES", SMALL_BYTES),
        patch.multiple(installation, TIER_BYTES=SMALL_BYTES, SPLIT_SHARDS_MAX=2),
        patch("iotdb_cluster.backup.repository.reuse.TIER_BYTES", SMALL_BYTES),
        patch.object(steps, "STEP_BYTES", 1),
    ):
        yield


class History(Fleet):
    """A table with some weeks of readings of three meters."""

    def __init__(self, shared_shards_min: int = 2) -> None:
        super().__init__(shared_shards_min=shared_shards_min, memtable_flush_bytes=1 << 20)

    def load(self, meters: range | list[int], weeks: range | list[int], rows: int = ROWS) -> None:
        keys = [(week * WEEK_MS + row, f"s{meter}") for meter in meters for week in weeks for row in range(rows)]
        self.model |= {key: self.random.random() for key in keys}
        self.sql("INSERT INTO m VALUES " + ", ".join(str((*key, self.model[key])) for key in keys))

    def load_by_meter(self) -> None:
        for meter in range(3):
            self.sql("FLUSH")
            self.load([meter], range(WEEKS))

    def back_up_shared_files(self) -> None:
        """Take a backup as release 0.7.0 did, with grown shards, a small one and a deletion in shared files."""
        with patch.object(sharing, "TIER_BYTES", math.inf):
            self.load_by_meter()
            self.load([0], [WEEKS], 1)
            self.sql("FLUSH")
            self.delete(1, 3, 7)
            self.job("backup")
        assert len(self.chunk_objects()) == 3

    def restore(self, **options: Any) -> tuple[dict[str, Any], int]:
        """Restore and check the table. Return the job's result, and the most downloads of any file."""
        self.sql("DROP DATABASE plant")
        with patch.object(SnapshotArchive, "read", autospec=True, side_effect=SnapshotArchive.read) as read:
            result = self.job("restore", database="plant", **options)
        self.check()
        return result, max(Counter(call.args[1] for call in read.call_args_list).values())


@pytest.mark.parametrize("shared_shards_min", [0, 2], ids=["overlapping", "shared"])
def test_backup_right_after_a_load_has_the_same_files_in_either_order(shared_shards_min: int) -> None:
    with History(shared_shards_min) as by_week:
        for week in range(WEEKS):
            by_week.sql("FLUSH")
            by_week.load(range(3), [week])
        week_bytes = by_week.job("backup")["bytes"]
    with History(shared_shards_min) as by_meter:
        by_meter.load_by_meter()
        assert by_meter.job("backup")["bytes"] < 1.1 * week_bytes
        assert len(by_meter.chunk_objects()) == WEEKS
        with patch("iotdb_cluster.storage.maintenance.jobs.ChunkWriter", side_effect=AssertionError("a rewrite")):
            result, downloads = by_meter.restore()
        assert (result["installed_points"], downloads) == (3 * WEEKS * ROWS, 1)


@pytest.mark.parametrize("insert_rows", [False, True])
def test_shared_files_of_an_old_backup_are_downloaded_once(insert_rows: bool) -> None:
    with History() as history:
        history.back_up_shared_files()
        result, downloads = history.restore(insert_rows=insert_rows)
        assert downloads == 1
        assert result["installed_points"] == (0 if insert_rows else len(history.model) - 1)


def test_kept_files_give_way_on_a_full_disk() -> None:
    with History() as history, patch.object(scratch, "COPIES_PER_DOWNLOAD", 1 << 60):
        with patch.object(sharing, "TIER_BYTES", math.inf):
            for weeks in ([0, 2], [1, 3]):
                history.load([0], weeks)
                history.job("backup")
        assert history.restore(insert_rows=True)[1] == 2


def test_shared_file_leaves_the_scratch_directory_with_its_last_shard() -> None:
    with History() as history, patch.object(installation, "TRANSFERS_MAX", 1):
        with patch.object(sharing, "TIER_BYTES", math.inf):
            for weeks in ([0, 1], [2, 3]):
                history.load(range(3), weeks)
                history.job("backup")
        with history.stalled((ShardDelivery, "install"), "restore", calls=2, database="plant", new_database="copy"):
            assert sum(".shared." in path for path in history.staged_files(1)) == 1
        assert not wait_for_job(history, 1)["failure"]
        assert history.rows("copy.m") == history.model


def test_next_backup_replaces_the_large_shared_files_of_an_old_one() -> None:
    with History() as history:
        with patch.object(sharing, "TIER_BYTES", math.inf):
            history.load(range(3), range(WEEKS))
            history.job("backup")
        history.job("backup")
        history.job("prune", keep_last=1)
        assert len(history.chunk_objects()) == WEEKS
