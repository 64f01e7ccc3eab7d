"""Finished partitions become one file, at a bounded cost, and files of earlier versions are converted."""

from __future__ import annotations

import math
import random

import numpy as np
import pytest

from iotdb_cluster.common.blocks import Tablet, shape_of
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.runtime.world import read_file
from iotdb_cluster.storage import AnyCompactionJob, ShardId, ShardRead, Store, StoreOptions
from iotdb_cluster.storage.chunk import layout
from iotdb_cluster.storage.maintenance import compaction_policy, jobs
from iotdb_cluster.storage.read.device_scan import scan_devices
from tests.simulator.disk import SimulatedDisk
from tests.storage.old_files import WITHOUT_ROW_GROUPS, old_files
from tests.storage.store_model import flush
from tests.support.store_contents import all_files

CURRENT_PARTITION = 100
FLUSH_ROWS = 12_000  # above the lowest size tier
MINUTE_MS = 60_000
HOUR_MS = 60 * MINUTE_MS
DEVICE = "root.sg.d"
SHAPE = shape_of(("v",), (DataType.INT64,))


class Replica:
    """A store with a clock, the values that were written to it, and the compactions that it has run."""

    def __init__(self, options: StoreOptions | None = None) -> None:
        self.disk = SimulatedDisk(random.Random(1))
        self.options = options
        self.values: dict[int, list[np.ndarray]] = {}
        self.jobs: list[AnyCompactionJob] = []
        self.index = 0
        self.now_ms = 0.0
        self.restart()

    def restart(self) -> None:
        self.store = Store.open(self.disk, "/s", self.options)
        self.store.current_partition = CURRENT_PARTITION

    def write(self, partition: int, rows: int = FLUSH_ROWS, *, compressible: bool = False) -> None:
        self.index += 1
        values = np.random.default_rng(self.index).integers(0, 1 << 60, rows)
        if compressible:
            values[values % 4 > 0] %= 16
        written = self.values.setdefault(partition, [])
        times = (partition << 32) + sum(map(len, written)) + np.arange(rows)
        written.append(values)
        self.store.open_shard(ShardId(1, partition), (1, 0))
        tablet = Tablet(DEVICE, SHAPE, times, [Column(DataType.INT64, values)])
        self.store.write(ShardId(1, partition), 1, self.index, [tablet])

    def add_files(self, partition: int, count: int, rows: int = FLUSH_ROWS) -> None:
        for _ in range(count):
            self.write(partition, rows)
            flush(self.store)

    def run(self, job: AnyCompactionJob | None) -> bool:
        if job is not None:
            job.run()
            job.finish()
            self.store.collect_garbage()
            self.jobs.append(job)
        return job is not None

    def wait(self, duration_ms: float, room_bytes: float = math.inf) -> None:
        """Run the compactions that are due now, and those that are due after a time."""
        for step_ms in (0, duration_ms):
            self.now_ms += step_ms
            self._run_round(room_bytes)
            while self.store.has_unexamined:
                self.store.pack_idle()
                self._run_round(room_bytes)

    def _run_round(self, room_bytes: float) -> None:
        if (survey := self.store.compaction.survey()) is not None:
            survey.run()
            assert not survey.finish()
        while self.run(self.store.compaction.pick(self.now_ms, room_bytes)):
            pass

    def sizes(self, partition: int) -> list[int]:
        return [info.bytes for info in self.store.files_of(ShardId(1, partition))]

    def passes(self) -> float:
        """Return the bytes that compaction has written, as a multiple of those that are stored."""
        return sum(job.written for job in self.jobs) / sum(info.bytes for _, info in all_files(self.store))

    def versions(self) -> list[int]:
        paths = {info.path for _, info in all_files(self.store)}
        return sorted(layout.HEADER.unpack_from(read_file(self.disk, path))[1] for path in paths)

    def check_values(self) -> None:
        for partition, written in self.values.items():
            with self.store.reader(ShardId(1, partition)) as reader:
                slices = scan_devices(ShardRead([reader], [DEVICE], [("v", DataType.INT64)], INT64_MIN, INT64_MAX))
                stored = np.concatenate([np.asarray(rows.columns[0].values) for rows in slices])
            assert np.array_equal(stored, np.concatenate(written))


@pytest.mark.parametrize(("flushes", "passes_max"), [(2, 1), (5, 1), (16, 1), (17, 1.2), (24, 1.7), (86, 2)])
def test_load_in_time_order_ends_in_one_file_after_few_passes(flushes: int, passes_max: float) -> None:
    replica = Replica()
    for _ in range(flushes):
        flush(replica.store)
        replica.write(1)
        replica.wait(2_000)
        assert len(replica.sizes(1)) < 30
    flush(replica.store)
    replica.wait(500)
    assert len(replica.sizes(1)) == 1
    assert replica.passes() <= passes_max
    assert max(len(job.input_paths) for job in replica.jobs) <= compaction_policy.MERGED_FILES_MAX
    replica.check_values()


@pytest.mark.parametrize("flushes", [1, 2, 17, 25])
def test_interim_files_are_compressed_even_after_a_restart(flushes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(jobs, "INTERIM_MEMTABLE_BYTES_MIN", 0)
    replica = Replica()
    for _ in range(flushes):
        replica.write(1, compressible=True)
        replica.wait(2_000)
        flush(replica.store)
    assert (sum(replica.sizes(1)) > 4 * flushes * FLUSH_ROWS) == (flushes > 1)
    replica.restart()
    replica.wait(2 * MINUTE_MS)
    (size,) = replica.sizes(1)
    assert size < 3 * flushes * FLUSH_ROWS
    replica.check_values()


def test_partition_is_consolidated_when_the_clock_passes_it_and_not_when_a_device_does() -> None:
    replica = Replica()
    replica.add_files(CURRENT_PARTITION, 3)
    replica.add_files(CURRENT_PARTITION + 500, 1)
    replica.wait(10 * MINUTE_MS)
    assert not replica.jobs
    replica.write(CURRENT_PARTITION, 1)  # a late row in memory does not delay it
    replica.store.current_partition += 1
    replica.wait(0)
    assert len(replica.sizes(CURRENT_PARTITION)) == 1


def test_open_partition_is_consolidated_after_an_idle_hour() -> None:
    replica = Replica()
    replica.add_files(CURRENT_PARTITION, 3)
    replica.wait(HOUR_MS + MINUTE_MS)
    assert len(replica.sizes(CURRENT_PARTITION)) == 1


def test_small_shards_are_consolidated_only_when_their_partition_is_finished() -> None:
    replica = Replica()
    replica.store.shared_shards_min = 2
    for _ in range(2):
        for partition in (CURRENT_PARTITION, CURRENT_PARTITION + 1):
            replica.write(partition, 20)
        flush(replica.store)
    replica.wait(24 * HOUR_MS)
    assert not replica.jobs
    replica.store.current_partition += 2
    replica.wait(MINUTE_MS)
    assert len(replica.versions()) == len(replica.jobs) == 1
    replica.check_values()


def test_trickle_of_late_rows_rarely_rewrites_a_large_file() -> None:
    replica = Replica()
    replica.add_files(1, 2, 100_000)
    replica.wait(500)
    for _ in range(50):
        replica.add_files(1, 1, 3)
        replica.wait(HOUR_MS)
        assert len(replica.sizes(1)) <= 4
    assert replica.passes() < 3.1
    replica.wait(24 * HOUR_MS)
    assert len(replica.sizes(1)) == 1
    replica.check_values()


@pytest.mark.parametrize("restarts", [False, True])
def test_one_corrected_cell_does_not_rewrite_a_finished_partition_at_once(restarts: bool) -> None:
    replica = Replica()
    replica.add_files(1, 1, 100_000)
    replica.wait(HOUR_MS)
    if restarts:
        replica.restart()
    replica.add_files(1, 1, 1)
    replica.wait(1.5 * MINUTE_MS)
    assert not replica.jobs
    replica.wait(HOUR_MS)
    assert len(replica.sizes(1)) == 1


def test_row_in_memory_does_not_keep_deleted_values_on_disk() -> None:
    replica = Replica()
    replica.add_files(1, 1)
    (size,) = replica.sizes(1)
    replica.write(1, 1)
    replica.store.delete(ShardId(1, 1), 1, replica.index + 1, ".*", 0, (1 << 32) + FLUSH_ROWS // 10)
    replica.wait(MINUTE_MS)
    assert not replica.jobs
    replica.wait(1_000)
    assert sum(replica.sizes(1)) < 0.95 * size


@pytest.mark.parametrize("pause_ms", [1_000, 30_000, 5 * MINUTE_MS])
def test_backfill_with_pauses_has_bounded_write_amplification(pause_ms: int) -> None:
    replica = Replica()
    for _ in range(64):
        replica.add_files(1, 1)
        replica.wait(pause_ms)
    assert replica.passes() < 5


def test_consolidation_stays_within_the_size_limit_and_waits_for_disk_space() -> None:
    replica = Replica(StoreOptions(compaction_bytes_max=300_000))
    replica.add_files(1, 6)
    replica.wait(HOUR_MS, room_bytes=100_000)
    assert not replica.jobs
    replica.wait(MINUTE_MS)
    assert [len(job.input_paths) for job in replica.jobs] == [3, 3]


def test_old_files_are_converted_newest_first_in_one_pass() -> None:
    replica = Replica()
    with old_files(WITHOUT_ROW_GROUPS):
        for partition, count in ((2, 3), (CURRENT_PARTITION, 2), (1, 1)):
            replica.add_files(partition, count)
    replica.restart()
    store = replica.store
    replica.wait(24 * HOUR_MS)
    assert not replica.jobs
    assert store.compaction.outdated_bytes == sum(info.bytes for _, info in all_files(store))
    assert store.compaction.pick_conversion(room_bytes=1_000) is None
    replica.write(CURRENT_PARTITION)
    while replica.run(store.compaction.pick_conversion()):
        replica.wait(0)
    assert [job.shard.shard_key for job in replica.jobs] == [CURRENT_PARTITION, 2, 1]
    assert replica.versions() == [layout.SUMMARIES_VERSION] * 3
    assert store.compaction.outdated_bytes == 0
    replica.check_values()


def test_shared_files_are_converted_into_a_shared_file_without_dropped_shards() -> None:
    replica = Replica()
    replica.store.shared_shards_min = 4
    with old_files(WITHOUT_ROW_GROUPS):
        for _ in range(2):
            for partition in range(10):
                replica.write(partition, 20)
            flush(replica.store)
    replica.restart()
    replica.store.shared_shards_min = 4
    replica.wait(0)
    replica.store.drop_shard(ShardId(1, 9))
    del replica.values[9]
    assert replica.run(replica.store.compaction.pick_conversion())
    assert replica.versions() == [layout.SUMMARIES_VERSION]
    assert replica.store.compaction.outdated_bytes == 0
    replica.check_values()


def test_a_backlog_of_flushes_leaves_no_small_file_before_a_merged_one() -> None:
    replica = Replica()
    for _ in range(2):
        for extra_rows in (900, 800, 0, 0, 0, 0):
            replica.add_files(CURRENT_PARTITION, 1, FLUSH_ROWS + extra_rows)
        replica.wait(0)
    assert len(replica.jobs) == len(replica.store.files_of(ShardId(1, CURRENT_PARTITION))) == 3


def test_a_merge_includes_the_smaller_files_before_it() -> None:
    replica = Replica()
    replica.add_files(CURRENT_PARTITION, 2, 100)
    replica.add_files(CURRENT_PARTITION, 4)
    replica.wait(0)
    assert len(replica.jobs) == len(replica.store.files_of(ShardId(1, CURRENT_PARTITION))) == 1
