"""Grown shards and deleted values leave shared files, at a bounded cost."""

from __future__ import annotations

import math
from collections.abc import Iterable
from unittest.mock import patch

import numpy as np
import pytest

from iotdb_cluster.common.blocks import Tablet, shape_of
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.errors import NoRoom
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage import MergeRequest, ShardId
from iotdb_cluster.storage.maintenance import sharing
from iotdb_cluster.storage.maintenance.rewrite import SPLIT_SHARDS_MAX
from iotdb_cluster.storage.maintenance.standalone import separate_shards
from tests.storage.store_model import flush
from tests.storage.test_consolidation import HOUR_MS, MINUTE_MS, Replica
from tests.support.simulated_backups import files_below
from tests.support.store_contents import all_files
from tests.support.stored_values import stored_doubles

SHAPE = shape_of(("kw",), (DataType.DOUBLE,))
WEEK = 1 << 20
SECRET = 987_654.0


class Meters(Replica):
    """A replica whose shards share files, and the readings of each meter in each week."""

    def __init__(self) -> None:
        super().__init__()
        self.readings: dict[tuple[str, int], np.ndarray] = {}

    def restart(self) -> None:
        super().restart()
        self.store.shared_shards_min = 2

    def add(self, meter: str, weeks: Iterable[int], rows: int, value: float | None = None) -> None:
        for week in weeks:
            self.index += 1
            values = np.random.default_rng(self.index).random(rows) if value is None else np.full(rows, value)
            self.readings[meter, week] = values
            tablet = Tablet(f"root.sg.{meter}", SHAPE, week * WEEK + np.arange(rows), [Column(DataType.DOUBLE, values)])
            self.store.open_shard(ShardId(1, week), (1, 0))
            self.store.write(ShardId(1, week), 1, self.index, [tablet])

    def load_by_meter(self, meters: int, weeks: int, rows: int, value: float | None = None) -> None:
        for meter in range(meters):
            flush(self.store)
            self.add(f"m{meter}", range(weeks), rows, value)
            self.wait(2_000)
        flush(self.store)

    def delete(self, meter: str, week: int) -> None:
        self.index += 1
        self.store.delete(ShardId(1, week), 1, self.index, rf"root\.sg\.{meter}\..*", INT64_MIN, INT64_MAX)
        self.readings[meter, week] = np.empty(0)

    def shared_files(self) -> list[str]:
        return [name for name in self.disk.list("/s/shared") if name.endswith(".chunk")]

    def has_secret(self) -> bool:
        return SECRET in stored_doubles(data for _, data in files_below(self.disk, "/s"))

    def check_values(self) -> None:
        for (meter, week), written in self.readings.items():
            with self.store.reader(ShardId(1, week)) as reader:
                batches = reader.read(f"root.sg.{meter}", "kw", DataType.DOUBLE, INT64_MIN, INT64_MAX)
                assert np.array_equal(np.concatenate([[], *(values for _, values in batches)]), written)


@pytest.mark.parametrize(
    ("meters", "rows", "value", "passes_max"),
    [(1, 12_000, None, 1), (6, 3_000, None, 1), (30, 2_000, None, 2), (3, 6_000, 1.5, 1)],
)
def test_load_by_meter_ends_in_one_file_per_shard(meters: int, rows: int, value: float | None, passes_max: int) -> None:
    replica = Meters()
    replica.load_by_meter(meters, 4, rows, value)
    assert replica.shared_files()
    replica.wait(500)
    for _ in range(2):
        assert replica.shared_files() == []
        assert len(all_files(replica.store)) == 4
        replica.restart()
        replica.wait(HOUR_MS)
    assert replica.passes() <= passes_max
    replica.check_values()


def test_large_shared_file_of_an_earlier_release_is_divided_in_few_passes_once_there_is_room() -> None:
    replica = Meters()
    with patch.object(sharing, "TIER_BYTES", math.inf):
        replica.load_by_meter(2, SPLIT_SHARDS_MAX + 2, 6_000)
        replica.wait(HOUR_MS)
    assert len(replica.shared_files()) == 1
    replica.restart()
    replica.jobs.clear()
    replica.wait(HOUR_MS, room_bytes=5 * sum(replica.sizes(0)))
    assert not replica.jobs
    replica.wait(MINUTE_MS)
    assert replica.shared_files() == []
    assert len(replica.jobs) == 2
    replica.check_values()


def test_late_rows_leave_their_shared_file_without_a_rewrite_of_the_large_ones() -> None:
    replica = Meters()
    replica.load_by_meter(1, 3, 12_000)
    replica.wait(500)
    replica.add("late", range(3), 1)
    flush(replica.store)
    replica.wait(10_000)
    assert replica.shared_files() == []
    assert replica.passes() == 1
    replica.check_values()


def test_shards_whose_parts_are_overestimated_do_not_move_in_and_out() -> None:
    replica = Meters()
    replica.add("constant", range(2), 16_000, 1.5)
    replica.add("noisy", range(2, 10), 8_000)
    flush(replica.store)
    replica.wait(500)
    assert not replica.store.uses_shared_files(ShardId(1, 0))
    replica.jobs.clear()
    replica.wait(HOUR_MS)
    assert not replica.jobs


def sparse_weeks_with_a_secret() -> Meters:
    replica = Meters()
    replica.add("kept", range(10), 50)
    replica.add("gone", [0], 1, SECRET)
    flush(replica.store)
    replica.wait(HOUR_MS)
    assert replica.has_secret()
    assert not replica.jobs
    return replica


@pytest.mark.parametrize("is_requested", [False, True], ids=["waiting", "FULL MERGE"])
@pytest.mark.parametrize("change", ["delete", "overwrite", "expire", "move, then delete"])
def test_erased_value_leaves_the_shared_file(change: str, is_requested: bool) -> None:
    replica = sparse_weeks_with_a_secret()
    if change == "overwrite":
        replica.add("gone", [0], 1)
        flush(replica.store)
    elif change == "expire":
        replica.store.expire(ShardId(1, 0), 1, replica.index + 1, WEEK)
        replica.readings["gone", 0] = replica.readings["kept", 0] = np.empty(0)
    else:
        replica.run(None if change == "delete" else replica.store.separate(ShardId(1, 0)))
        replica.delete("gone", 0)
    if is_requested:
        replica.store.compaction.request_merge(MergeRequest.FULL)
    for _ in range(2 if change == "overwrite" else 1):
        replica.wait(0 if is_requested else MINUTE_MS + 1_000)
    assert not replica.has_secret()
    replica.check_values()


@pytest.mark.parametrize(("weeks", "rows"), [(10, 5_000), (700, 1)], ids=["tiny part", "more parts than bytes"])
def test_dead_part_is_noticed_after_a_restart_however_small(weeks: int, rows: int) -> None:
    replica = Meters()
    replica.add("m", [0], 1, SECRET)
    replica.add("m", range(1, weeks), rows, 1.5)
    flush(replica.store)
    replica.store.drop_shard(ShardId(1, 0))
    replica.store.collect_garbage()
    assert replica.has_secret()
    for needs_rewrite in (True, False):
        replica.restart()
        replica.jobs.clear()
        for _ in range(3):  # a search examines only some of the shards
            replica.wait(HOUR_MS)
        assert not replica.has_secret()
        assert bool(replica.jobs) == needs_rewrite


def test_stream_of_deletes_does_not_rewrite_the_shared_file_for_each() -> None:
    replica = Meters()
    replica.add("m", range(60), 200)
    flush(replica.store)
    for week in range(12):
        replica.delete("m", week)
        replica.wait(3_000)
    replica.wait(MINUTE_MS)
    assert replica.passes() == 1
    replica.check_values()


def test_bad_sector_in_an_index_does_not_fail_the_count_of_rows() -> None:
    replica = Meters()
    replica.load_by_meter(1, 4, 10)
    replica.restart()
    replica.disk.inject("read", replica.shared_files()[0], skip=1)  # the header is readable
    replica.wait(HOUR_MS)
    assert replica.disk.damaged_paths
    replica.check_values()


def test_separation_without_room_closes_its_files() -> None:
    replica = Meters()
    replica.load_by_meter(1, 2, 10)
    replica.check_values()  # opens the shared file
    open_files = replica.disk.open_files
    with (
        replica.store.reader(ShardId(1, 0)) as first,
        replica.store.reader(ShardId(1, 1)) as second,
        patch.object(replica.disk, "write_data", side_effect=NoRoom("no room")),
        pytest.raises(NoRoom),
    ):
        separate_shards(replica.store, [first, second])
    assert replica.disk.open_files == open_files
