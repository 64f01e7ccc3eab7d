"""Chunk files and manifests: statistics, large data, corruption, dropped shards and compaction."""

from __future__ import annotations

import math
import random
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest

from iotdb_cluster.common.blocks import Tablet, shape_of
from iotdb_cluster.common.columns import Column, TextColumn
from iotdb_cluster.common.errors import CorruptData, InvariantViolation, SystemFault
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage import MergeRequest, ShardId, Store, StoreOptions, round_values
from iotdb_cluster.storage.disk.manifest import Manifest, ManifestState, manifest_bytes
from iotdb_cluster.storage.disk.record_file import MARK, RECORD
from iotdb_cluster.storage.maintenance.compaction_policy import choose_files
from iotdb_cluster.storage.maintenance.deletion_check import DeletionCheck
from iotdb_cluster.storage.maintenance.jobs import CompactionJob
from iotdb_cluster.storage.statistics.states import stored_needs
from tests.simulator.disk import SimulatedDisk
from tests.storage import store_model
from tests.storage.window_statistics import statistics_of

SHARD, OTHER_SHARD = ShardId(1, 0), ShardId(1, 1)
DOUBLE = DataType.DOUBLE
DEVICE = "root.sg.d0"
MIN, MAX = -(1 << 63), (1 << 63) - 1
PLAIN = shape_of(("a", "b"), (DataType.DOUBLE, DataType.INT32))


def tablet(times: Any, seed: int = 0, device: str = DEVICE) -> Tablet:
    generator = np.random.default_rng(seed)
    times = np.asarray(times, np.int64)
    doubles = generator.normal(size=len(times)).round(2)
    ints = generator.integers(-100, 100, len(times)).astype(np.int32)
    return Tablet(
        device,
        PLAIN,
        times,
        [Column(DOUBLE, doubles), Column(DataType.INT32, ints, generator.random(len(times)) < 0.7)],
    )


def points(store: Store, shard: ShardId, name: str, kind: DataType, device: str = DEVICE) -> tuple[Any, Any]:
    with store.reader(shard) as reader:
        batches = list(reader.read(device, name, kind, MIN, MAX))
    if not batches:
        return np.empty(0, np.int64), np.empty(0)
    return np.concatenate([times for times, _ in batches]), np.concatenate([values for _, values in batches])


def check_windows(
    store: Store, shard: ShardId, name: str, kind: DataType, starts: Any, ends: Any, **options: Any
) -> None:
    times, values = points(store, shard, name, kind)
    with store.reader(shard) as reader:
        actual = statistics_of([reader], [(DEVICE, name, kind)], starts, ends, **options)
    if options.get("decimals") is not None:
        values = round_values(values, options["decimals"])
    for position, (low, high) in enumerate(zip(starts.tolist(), ends.tolist(), strict=True)):
        inside = slice(np.searchsorted(times, low), np.searchsorted(times, high, "right"))
        window_values, when = values[inside], times[inside]
        assert actual.count[position] == len(window_values)
        if len(window_values):
            assert (actual.first_time[position], actual.last_time[position]) == (when[0], when[-1])
            assert np.isclose(actual.first[position], window_values[0])
            assert np.isclose(actual.last[position], window_values[-1])
            assert np.isclose(actual.low[position], window_values.min())
            assert np.isclose(actual.high[position], window_values.max())
            assert np.isclose(
                actual.sum_hi[position] + actual.sum_lo[position], window_values.astype(np.float64).sum(), atol=1e-6
            )


@pytest.mark.slow
def test_window_statistics_of_large_series_match_numpy() -> None:
    disk = SimulatedDisk(random.Random(1))
    store = Store.open(disk, "/s")
    store.open_shard(SHARD, (1, 0))
    generator = np.random.default_rng(5)
    for index, low in enumerate((0, 40_000, 35_000, 90_000), 1):  # the third overlaps, the last stays in memory
        store.write(SHARD, 1, index, [tablet(generator.permutation(np.arange(low, low + 30_000)), index)])
        if low < 90_000:
            store_model.flush(store)
    store.delete(SHARD, 1, 8, r"root\.sg\.d0\.a", 20_000, 20_100)
    store.delete(SHARD, 1, 9, r"root\.sg\.d0\.a", 12_000, 12_100)
    for name, kind in PLAIN_SERIES:  # block statistics apply, except near a delete or another file
        check_windows(store, SHARD, name, kind, np.array([0, 50_000]), np.array([49_999, 200_000]))
    store.write(SHARD, 1, 10, [tablet([5, 50_000, 12_050], 10)])
    for step, width in ((1000, 1000), (50_000, 50_000), (4096, 3000), (77, 60), (200_000, 200_000)):
        starts = np.arange(-100, 130_000, step)
        for name, kind in PLAIN_SERIES:
            check_windows(store, SHARD, name, kind, starts, starts + width - 1)
            check_windows(store, SHARD, name, kind, starts, starts + width - 1, decimals=1 if kind is DOUBLE else None)
    with store.reader(SHARD) as reader:
        whole = statistics_of([reader], [(DEVICE, "a", DOUBLE)], np.array([MIN]), np.array([MAX]))
        parts = statistics_of([reader], [(DEVICE, "a", DOUBLE)], np.arange(0, 130_000, 13), np.arange(12, 130_012, 13))
    assert parts.sum_hi is not None
    assert parts.sum_lo is not None
    assert math.fsum([*parts.sum_hi, *parts.sum_lo]) == whole.sum_hi[0]  # to the last bit, however it was grouped
    digest = store.digest(SHARD)
    store_model.flush(store)
    while store_model.compact(store):
        pass
    assert store.digest(SHARD) == digest
    store.close()


PLAIN_SERIES = (("a", DOUBLE), ("b", DataType.INT32))


def test_aggregation_reads_only_the_pages_at_window_edges() -> None:
    disk = SimulatedDisk(random.Random(1))
    store = Store.open(disk, "/s")
    store.open_shard(SHARD, (1, 0))
    store.write(SHARD, 1, 1, [tablet(np.arange(200_000))])
    store_model.flush(store)
    with store.reader(SHARD) as reader:
        statistics_of([reader], [(DEVICE, "a", DOUBLE)], np.array([0]), np.array([59_999]))
        before = disk.reads
        actual = statistics_of([reader], [(DEVICE, "a", DOUBLE)], np.array([MIN]), np.array([MAX]))
        assert disk.reads == before
        assert actual.count[0] == 200_000
        statistics_of([reader], [(DEVICE, "a", DOUBLE)], np.array([10]), np.array([199_990]))
        assert disk.reads <= before + 4  # time and value page at both ends


def test_store_round_trips_a_million_rows_and_five_thousand_columns() -> None:
    disk = SimulatedDisk(random.Random(1))
    store = Store.open(disk, "/s")
    store.open_shard(SHARD, (1, 0))
    times = np.arange(1_000_000) * 1000 + MIN
    narrow = shape_of(("x",), (DataType.INT64,))
    store.write(SHARD, 1, 1, [Tablet("root.sg.long", narrow, times, [Column(DataType.INT64, np.arange(1_000_000))])])
    names = tuple(f"m{position}" for position in range(5000))
    wide = shape_of(names, (DataType.FLOAT,) * 5000)
    columns = [Column(DataType.FLOAT, np.full(3, position, np.float32)) for position in range(5000)]
    store.write(SHARD, 1, 2, [Tablet("root.sg.wide", wide, np.array([MAX, 0, MIN]), columns)])
    for _ in range(2):
        with store.reader(SHARD) as reader:
            assert len(reader.series()) == 5001
            actual = np.concatenate([v for _, v in reader.read("root.sg.long", "x", DataType.INT64, MIN, MAX)])
            assert (actual == np.arange(1_000_000)).all()
            ((when, values),) = list(reader.read("root.sg.wide", "m4999", DataType.FLOAT, MIN, MAX))
            assert when.tolist() == [MIN, 0, MAX]
            assert values.tolist() == [4999.0] * 3
            (batch,) = reader.read_device("root.sg.wide", [(name, DataType.FLOAT) for name in names], 0, MAX)
            assert len(batch.columns) == 5000
        store_model.flush(store)


def test_store_round_trips_megabyte_strings() -> None:
    store = Store.open(SimulatedDisk(random.Random(1)), "/s")
    store.open_shard(SHARD, (1, 0))
    shape = shape_of(("t",), (DataType.TEXT,))
    strings = [b"", b"x" * (1 << 20), "ü€𝄞".encode(), b""]
    store.write(SHARD, 1, 1, [Tablet(DEVICE, shape, np.arange(4), [Column(DataType.TEXT, TextColumn.of(strings))])])
    for _ in range(2):
        with store.reader(SHARD) as reader:
            ((_, values),) = list(reader.read(DEVICE, "t", DataType.TEXT, MIN, MAX))
            assert values.tolist() == strings
            actual = statistics_of([reader], [(DEVICE, "t", DataType.TEXT)], np.array([0, 2, 9]), np.array([1, 3, 9]))
            assert actual.count.tolist() == [2, 2, 0]
            assert isinstance(actual.last, TextColumn)
            assert actual.last.tolist() == [strings[1], strings[3], b""]
        store_model.flush(store)


def _write_two_shards(disk: SimulatedDisk) -> tuple[int, str]:
    """Write two shards for a corruption test. Return the digest and directory of the first."""
    # A digest does not read the filters of pages, whose corruption `test_text_conditions.py` covers.
    with store_model.tiny_pages(), patch("iotdb_cluster.storage.chunk.page_filters.PAGE_VALUES_MIN", 100):
        store = Store.open(disk, "/s")
        shape = shape_of(("a", "t", "f"), (DOUBLE, DataType.TEXT, DataType.BOOLEAN))
        for shard in (SHARD, OTHER_SHARD):
            store.open_shard(shard, (1, 0))
            rows = 40
            columns = [
                Column(DOUBLE, np.arange(rows) * 1.5),
                Column.of(DataType.TEXT, [None if position % 3 else f"text {position}" for position in range(rows)]),
                Column(DataType.BOOLEAN, np.arange(rows) % 2 == 0),
            ]
            store.write(shard, 1, 1, [Tablet(DEVICE, shape, np.arange(rows), columns)])
            store.delete(shard, 1, 2, r".*\.a", 3, 5)
        store_model.flush(store)
        store.delete(SHARD, 1, 3, r".*\.a", 7, 9)
        store_model.flush(store)
        digest = store.digest(SHARD)
        store.close()
    return digest, "/s/1.0.1"


@pytest.mark.slow
@pytest.mark.parametrize("name", ["000001.chunk", "manifest"])
def test_flipped_bit_in_a_chunk_file_or_manifest_is_detected(name: str) -> None:
    disk = SimulatedDisk(random.Random(1))
    digest, directory = _write_two_shards(disk)
    path = f"{directory}/{name}"
    size = disk.open(path).size()
    whole = disk.open(path).read(0, size)
    rng = random.Random(4)
    spots = range(size) if size < 700 else sorted(rng.sample(range(size), 700))
    # As in a large file, which is not verified as a whole.
    with store_model.tiny_pages(), patch("iotdb_cluster.storage.chunk.index.VERIFIED_FILE_BYTES_MAX", 0):
        for offset in spots:
            disk.flip(path, offset, offset % 8)
            store = Store.open(disk, "/s")
            try:
                same = store.digest(SHARD) == digest
                with store.reader(SHARD) as reader:  # a digest reads no summaries
                    for series in reader.series():
                        statistics_of([reader], [series], np.array([MIN]), np.array([MAX]), stored_needs(series[2]))
                # only in the empty record that closes a manifest may a bit go unnoticed
                harmless = same and name == "manifest" and offset >= size - 40
                assert harmless, f"the flipped bit at {offset} was not noticed"
            except CorruptData:
                assert SHARD in store.corrupt
                with pytest.raises(SystemFault):
                    store.reader(SHARD)
            store.digest(OTHER_SHARD)  # the other shard is still readable
            store.close()
            file = disk.open(path)
            file.truncate(0)
            file.write(0, whole)


def test_missing_truncated_or_unknown_version_file_marks_the_shard_corrupt() -> None:
    for fault in ("remove", "cut", "version", "no manifest header"):
        disk = SimulatedDisk(random.Random(1))
        _, directory = _write_two_shards(disk)
        path = f"{directory}/000001.chunk"
        if fault == "remove":
            disk.remove(path)
        elif fault == "cut":
            disk.open(path).truncate(100)
        elif fault == "version":
            disk.open(path).write(8, b"\x63")
        else:
            disk.open(f"{directory}/manifest").write(8, b"\x63")
        store = Store.open(disk, "/s")
        with pytest.raises(CorruptData):
            store.digest(SHARD)
        assert list(store.corrupt) == [SHARD]
        store.write(SHARD, 1, 9, [tablet([1])])  # writes are applied, but not flushed over the corrupt files
        assert store.seal() == [] or all(job.shard != SHARD for job in store.seal())
        store.drop_shard(SHARD)
        assert store.shards() == [OTHER_SHARD]
        assert store.corrupt == {}
        assert Store.open(disk, "/s").shards() == [SHARD, OTHER_SHARD]  # the drop is not durable yet
        store.persist_drops()
        assert Store.open(disk, "/s").shards() == [OTHER_SHARD]


def test_shard_drop_keeps_open_readers_valid_and_its_replay_spares_a_recreated_shard() -> None:
    disk = SimulatedDisk(random.Random(1))
    store = Store.open(disk, "/s")
    store.open_shard(SHARD, (1, 1))
    store.write(SHARD, 1, 2, [tablet(range(100))])
    store_model.flush(store)
    store.write(SHARD, 1, 3, [tablet(range(100, 200))])
    reader = store.reader(SHARD)
    digest = reader.digest()
    running = store.seal()
    store.drop_shard(SHARD, (1, 4))
    for job in running:
        job.run()
        job.finish()
    assert store.shards() == []
    assert Store.open(disk.mount(), "/other").shards() == []
    store.open_shard(SHARD, (1, 5))
    store.write(SHARD, 1, 6, [tablet([7])])
    store_model.flush(store)
    store.collect_garbage()
    assert reader.digest() == digest
    assert store.memory_bytes() == store.pinned_bytes() > 0  # by the reader
    assert store.unflushed_bytes() == 0
    reader.close()
    assert store.pinned_bytes() == 0
    assert store.memory_bytes() == 0
    store.collect_garbage()
    assert disk.list("/s") == ["1.0.2"]
    store = Store.open(disk, "/s")
    store.open_shard(SHARD, (1, 1))
    store.drop_shard(SHARD, (1, 4))
    assert store.shards() == [SHARD]
    assert points(store, SHARD, "a", DOUBLE)[0].tolist() == [7]
    with pytest.raises(InvariantViolation):
        reader.series()


def test_empty_shard_is_durable_after_a_flush() -> None:
    disk = SimulatedDisk(random.Random(1))
    store = Store.open(disk, "/s")
    store.open_shard(SHARD, (1, 1))
    (job,) = store.seal([SHARD])
    job.run()
    job.finish()
    assert store.seal() == []
    disk.power_cut()
    store = Store.open(disk, "/s")
    assert store.shards() == [SHARD]
    assert store.flushed(SHARD) == (1, 1)


def test_compaction_applies_tombstones_and_merges_files() -> None:
    disk = SimulatedDisk(random.Random(1))
    store = Store.open(disk, "/s", StoreOptions(compaction_files_min=3, tombstones_max=1))
    store.open_shard(SHARD, (1, 0))
    for index in range(1, 4):
        store.write(SHARD, 1, index, [tablet(range(index * 50, index * 50 + 100), index)])
        store_model.flush(store)
    store.delete(SHARD, 1, 5, r".*\.a", 0, 90)
    store.expire(SHARD, 1, 6, 60)
    store_model.flush(store)
    digest = store.digest(SHARD)
    assert len(store.tombstones_of(SHARD)) == 2
    while store_model.compact(store):
        pass
    assert len(store.files_of(SHARD)) == 1
    assert store.tombstones_of(SHARD) == []
    assert store.digest(SHARD) == digest
    store = Store.open(disk, "/s")
    assert store.tombstones_of(SHARD) == []
    assert store.digest(SHARD) == digest
    store.expire(SHARD, 1, 7, MAX)
    store.delete(SHARD, 1, 8, ".*", MAX, MAX)
    store_model.flush(store)
    store = Store.open(disk, "/s", StoreOptions(tombstones_max=1))
    while store_model.compact(store):
        pass
    assert store.files_of(SHARD) == []
    with store.reader(SHARD) as reader:
        assert reader.series() == []


def test_store_rejects_a_write_at_an_earlier_log_position() -> None:
    store = Store.open(SimulatedDisk(random.Random(1)), "/s")
    store.open_shard(SHARD, (1, 4))
    store.write(SHARD, 1, 4, [tablet([1])])  # ignored, since it is not after the opening
    assert store.oldest_unflushed(SHARD) is None
    store.write(SHARD, 1, 9, [tablet([1])])
    assert store.oldest_unflushed(SHARD) == 9
    with pytest.raises(InvariantViolation):
        store.write(SHARD, 1, 8, [tablet([1])])
    with pytest.raises(InvariantViolation):
        store.write(OTHER_SHARD, 1, 9, [tablet([1])])


def test_deleted_space_is_reclaimed_once_the_shard_is_idle() -> None:
    """The disk space of deleted points is reclaimed once their shard is idle.

    A few deletes do not cause an immediate rewrite of the file.
    """
    store = Store.open(SimulatedDisk(random.Random(1)), "/s")
    store.open_shard(SHARD, (1, 0))
    store.write(SHARD, 1, 1, [tablet(range(5_000))])
    store_model.flush(store)
    before = sum(info.bytes for info in store.files_of(SHARD))
    store.delete(SHARD, 1, 2, r".*", 100, MAX)
    assert store.compaction.pick(0.0) is None
    store_model.flush(store)
    assert store.compaction.pick(1_000.0) is None
    assert store.compaction.pick(50_000.0) is None  # the idle period began at the previous call
    store.delete(SHARD, 1, 3, r".*", 0, 5)
    store_model.flush(store)
    assert store.compaction.pick(62_000.0) is None
    for kind in (DeletionCheck, CompactionJob):
        job = store.compaction.pick(62_000.0 + 61_000.0)
        assert isinstance(job, kind)
        job.run()
        job.finish()
    store.collect_garbage()
    assert store.tombstones_of(SHARD) == []
    assert sum(info.bytes for info in store.files_of(SHARD)) < before / 10
    assert points(store, SHARD, "a", DOUBLE)[0].tolist() == list(range(6, 100))
    assert store.compaction.pick(1e9) is None


def test_fully_expired_files_are_removed_without_being_read() -> None:
    disk = SimulatedDisk(random.Random(1))
    store = Store.open(disk, "/s")
    store.open_shard(SHARD, (1, 0))
    for index in range(3):
        store.write(SHARD, 1, index + 1, [tablet(range(index * 100, index * 100 + 100))])
        store_model.flush(store)
    assert not store.is_expiry_worthwhile(SHARD, 30)
    assert store.is_expiry_worthwhile(SHARD, 51)
    assert store.is_expiry_worthwhile(SHARD, 110)
    store.expire(SHARD, 1, 10, 110)
    store.expire(SHARD, 1, 11, 120)  # supersedes the previous expiry
    assert not store.is_expiry_worthwhile(SHARD, 120)
    store_model.flush(store)
    reads = disk.reads
    job = store.compaction.pick()
    assert job is not None
    job.run()
    job.finish()
    assert disk.reads == reads
    assert len(store.files_of(SHARD)) == 2
    assert [stone.high for stone in store.tombstones_of(SHARD)] == [119]
    assert points(store, SHARD, "a", DOUBLE)[0].tolist() == list(range(120, 300))
    store = Store.open(disk, "/s")
    assert points(store, SHARD, "a", DOUBLE)[0].tolist() == list(range(120, 300))
    store.expire(SHARD, 1, 12, 50)  # hides nothing: the shard stays clean
    assert store.oldest_unflushed(SHARD) is None


def test_compaction_serves_databases_in_round_robin_order() -> None:
    store = Store.open(SimulatedDisk(random.Random(1)), "/s", StoreOptions(compaction_files_min=2))
    shards = [ShardId(1, 0), ShardId(1, 1), ShardId(1, 2), ShardId(2, 0), ShardId(3, 5)]
    for shard in shards:
        store.open_shard(shard, (1, 0))
        for index in (1, 2):
            store.write(shard, 1, index, [tablet(range(index))])
            store_model.flush(store)
    served = []
    while (job := store.compaction.pick()) is not None:
        served.append(job.shard)
        job.run()
        job.finish()
    assert served == [ShardId(1, 0), ShardId(2, 0), ShardId(3, 5), ShardId(1, 1), ShardId(1, 2)]


def test_abandoned_compaction_leaves_the_shard_unchanged() -> None:
    disk = SimulatedDisk(random.Random(1))
    with store_model.tiny_pages():
        store = Store.open(disk, "/s", StoreOptions(compaction_files_min=2))
        store.open_shard(SHARD, (1, 0))
        for index in (1, 2):
            store.write(SHARD, 1, index, [tablet(range(index * 50, index * 50 + 90), index)])
            store_model.flush(store)
        digest, files = store.digest(SHARD), store.files_of(SHARD)
        job = store.compaction.pick()
        assert job is not None
        assert not job.step(1)
        assert store.compaction.pick() is None  # never two on the same files
        job.finish()
        assert (store.digest(SHARD), store.files_of(SHARD)) == (digest, files)
        store.collect_garbage()
        assert sorted(disk.list("/s/1.0.1")) == ["000001.chunk", "000002.chunk", "manifest"]
        job = store.compaction.pick()
        assert job is not None
        steps = 1
        while not job.step(1):
            steps += 1
        job.finish()
        assert steps > 5
        assert store.digest(SHARD) == digest


@pytest.mark.parametrize("length", range(1, 12))
def test_manifest_ignores_a_torn_final_record(length: int) -> None:
    whole = manifest_bytes(ManifestState())
    torn = (RECORD.pack(MARK, 300, 12345)[:4] + bytes(400))[: 4 + 30 * length]
    assert Manifest.read("/unit", whole + torn).to_json() == Manifest.read("/unit", whole).to_json()


def test_compaction_examines_only_changed_shards(monkeypatch: pytest.MonkeyPatch) -> None:
    """The search for compactions examines only shards that have changed.

    A node may have thousands of sparse shards, and looks for compactions every two seconds.
    """
    examined: list[ShardId] = []

    def recording(shard: Any, *others: Any) -> Any:
        examined.append(shard.id)
        return choose_files(shard, *others)

    monkeypatch.setattr("iotdb_cluster.storage.maintenance.scheduler.choose_files", recording)
    store = Store.open(SimulatedDisk(random.Random(1)), "/s")
    for shard in (SHARD, OTHER_SHARD):
        store.open_shard(shard, (1, 0))
        store.write(shard, 1, 1, [tablet(range(200_000))])
    store_model.flush(store)
    assert store.compaction.pick(0.0) is None
    examined.clear()
    assert store.compaction.pick(1e9) is None
    assert not examined
    store.delete(OTHER_SHARD, 1, 2, r".*", 100, MAX)
    store_model.flush(store)
    assert store.compaction.pick(1e9) is None
    assert examined == [OTHER_SHARD]
    assert store.compaction.pick(2e9) is not None
    store.compaction.request_merge(MergeRequest.FULL)
    examined.clear()
    assert store.compaction.pick(2e9) is None  # the other shard is being compacted
    assert examined == [SHARD]
