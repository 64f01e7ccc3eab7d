"""Chunk files and manifests: statistics, large data, corruption, dropped shards and compaction."""

from __future__ import annotations

import math
import random
from typing import Any

import numpy as np
import pytest

from iotdb_cluster.common.blocks import Tablet, shape_of
from iotdb_cluster.common.columns import Column, TextColumn
from iotdb_cluster.common.errors import CorruptData, InvariantViolation, SystemFault
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.simulation.disk import SimulatedDisk
from iotdb_cluster.storage import MergeRequest, ShardId, Store, StoreOptions, round_values
from iotdb_cluster.storage.disk.manifest import Manifest, ManifestState, manifest_bytes
from iotdb_cluster.storage.disk.record_file import MARK, RECORD
from iotdb_cluster.storage.maintenance.compaction_policy import choose_files
from tests.storage import store_model
from tests.storage.window_statistics import statistics_of

U, V = ShardId(1, 0), ShardId(1, 1)
D = DataType.DOUBLE
DEVICE = "root.sg.d0"
MIN, MAX = -(1 << 63), (1 << 63) - 1
PLAIN = shape_of(("a", "b"), (DataType.DOUBLE, DataType.INT32))


def tablet(times: Any, seed: int = 0, device: str = DEVICE) -> Tablet:
    generator = np.random.default_rng(seed)
    times = np.asarray(times, np.int64)
    doubles = generator.normal(size=len(times)).round(2)
    ints = generator.integers(-100, 100, len(times)).astype(np.int32)
    return Tablet(
        device, PLAIN, times, [Column(D, doubles), Column(DataType.INT32, ints, generator.random(len(times)) < 0.7)]
    )


def points(store: Store, unit: ShardId, name: str, kind: DataType, device: str = DEVICE) -> tuple[Any, Any]:
    with store.reader(unit) as reader:
        batches = list(reader.read(device, name, kind, MIN, MAX))
    if not batches:
        return np.empty(0, np.int64), np.empty(0)
    return np.concatenate([times for times, _ in batches]), np.concatenate([values for _, values in batches])


def check_windows(store: Store, unit: ShardId, name: str, kind: DataType, starts: Any, ends: Any, **how: Any) -> None:
    times, values = points(store, unit, name, kind)
    with store.reader(unit) as reader:
        got = statistics_of([reader], [(DEVICE, name, kind)], starts, ends, **how)
    if how.get("decimals") is not None:
        values = round_values(values, how["decimals"])
    for at, (low, high) in enumerate(zip(starts.tolist(), ends.tolist(), strict=True)):
        inside = slice(np.searchsorted(times, low), np.searchsorted(times, high, "right"))
        mine, when = values[inside], times[inside]
        assert got.count[at] == len(mine)
        if len(mine):
            assert (got.first_time[at], got.last_time[at]) == (when[0], when[-1])
            assert np.isclose(got.first[at], mine[0])
            assert np.isclose(got.last[at], mine[-1])
            assert np.isclose(got.low[at], mine.min())
            assert np.isclose(got.high[at], mine.max())
            assert np.isclose(got.sum_hi[at] + got.sum_lo[at], mine.astype(np.float64).sum(), atol=1e-6)


@pytest.mark.slow(seconds=3)
def test_statistics_of_large_series_equal_numpy() -> None:
    disk = SimulatedDisk(random.Random(1))
    store = Store.open(disk, "/s")
    store.open_shard(U, (1, 0))
    generator = np.random.default_rng(5)
    for index, low in enumerate((0, 40_000, 35_000, 90_000), 1):  # the third overlaps, the last stays in memory
        store.write(U, 1, index, [tablet(generator.permutation(np.arange(low, low + 30_000)), index)])
        if low < 90_000:
            store_model.flush(store)
    store.delete(U, 1, 8, r"root\.sg\.d0\.a", 20_000, 20_100)
    store.delete(U, 1, 9, r"root\.sg\.d0\.a", 12_000, 12_100)
    for name, kind in PLAIN_SERIES:  # block statistics apply, except near a delete or another file
        check_windows(store, U, name, kind, np.array([0, 50_000]), np.array([49_999, 200_000]))
    store.write(U, 1, 10, [tablet([5, 50_000, 12_050], 10)])
    for step, width in ((1000, 1000), (50_000, 50_000), (4096, 3000), (77, 60), (200_000, 200_000)):
        starts = np.arange(-100, 130_000, step)
        for name, kind in PLAIN_SERIES:
            check_windows(store, U, name, kind, starts, starts + width - 1)
            check_windows(store, U, name, kind, starts, starts + width - 1, decimals=1 if kind is D else None)
    with store.reader(U) as reader:
        whole = statistics_of([reader], [(DEVICE, "a", D)], np.array([MIN]), np.array([MAX]))
        parts = statistics_of([reader], [(DEVICE, "a", D)], np.arange(0, 130_000, 13), np.arange(12, 130_012, 13))
    assert parts.sum_hi is not None
    assert parts.sum_lo is not None
    assert math.fsum([*parts.sum_hi, *parts.sum_lo]) == whole.sum_hi[0]  # to the last bit, however it was grouped
    digest = store.digest(U)
    store_model.flush(store)
    while store_model.compact(store):
        pass
    assert store.digest(U) == digest
    store.close()


PLAIN_SERIES = (("a", D), ("b", DataType.INT32))


def test_aggregation_decodes_edges_only() -> None:
    disk = SimulatedDisk(random.Random(1))
    store = Store.open(disk, "/s")
    store.open_shard(U, (1, 0))
    store.write(U, 1, 1, [tablet(np.arange(200_000))])
    store_model.flush(store)
    with store.reader(U) as reader:
        statistics_of([reader], [(DEVICE, "a", D)], np.array([0]), np.array([5]))
        before = disk.reads
        got = statistics_of([reader], [(DEVICE, "a", D)], np.array([MIN]), np.array([MAX]))
        assert disk.reads == before
        assert got.count[0] == 200_000
        statistics_of([reader], [(DEVICE, "a", D)], np.array([10]), np.array([199_990]))
        assert disk.reads <= before + 4  # time and value page at both ends


def test_a_million_rows_and_five_thousand_columns() -> None:
    disk = SimulatedDisk(random.Random(1))
    store = Store.open(disk, "/s")
    store.open_shard(U, (1, 0))
    times = np.arange(1_000_000) * 1000 + MIN
    one = shape_of(("x",), (DataType.INT64,))
    store.write(U, 1, 1, [Tablet("root.sg.long", one, times, [Column(DataType.INT64, np.arange(1_000_000))])])
    names = tuple(f"m{at}" for at in range(5000))
    wide = shape_of(names, (DataType.FLOAT,) * 5000)
    columns = [Column(DataType.FLOAT, np.full(3, at, np.float32)) for at in range(5000)]
    store.write(U, 1, 2, [Tablet("root.sg.wide", wide, np.array([MAX, 0, MIN]), columns)])
    for _ in range(2):
        with store.reader(U) as reader:
            assert len(reader.series()) == 5001
            got = np.concatenate([v for _, v in reader.read("root.sg.long", "x", DataType.INT64, MIN, MAX)])
            assert (got == np.arange(1_000_000)).all()
            ((when, values),) = list(reader.read("root.sg.wide", "m4999", DataType.FLOAT, MIN, MAX))
            assert when.tolist() == [MIN, 0, MAX]
            assert values.tolist() == [4999.0] * 3
            (batch,) = reader.read_device("root.sg.wide", [(name, DataType.FLOAT) for name in names], 0, MAX)
            assert len(batch.columns) == 5000
        store_model.flush(store)


def test_large_texts() -> None:
    store = Store.open(SimulatedDisk(random.Random(1)), "/s")
    store.open_shard(U, (1, 0))
    shape = shape_of(("t",), (DataType.TEXT,))
    texts = [b"", b"x" * (1 << 20), "ü€𝄞".encode(), b""]
    store.write(U, 1, 1, [Tablet(DEVICE, shape, np.arange(4), [Column(DataType.TEXT, TextColumn.of(texts))])])
    for _ in range(2):
        with store.reader(U) as reader:
            ((_, values),) = list(reader.read(DEVICE, "t", DataType.TEXT, MIN, MAX))
            assert values.tolist() == texts
            got = statistics_of([reader], [(DEVICE, "t", DataType.TEXT)], np.array([0, 2, 9]), np.array([1, 3, 9]))
            assert got.count.tolist() == [2, 2, 0]
            assert isinstance(got.last, TextColumn)
            assert got.last.tolist() == [texts[1], texts[3], b""]
        store_model.flush(store)


def _damaged_store(disk: SimulatedDisk) -> tuple[int, str]:
    """Write two shards for a corruption test. Return the digest and directory of the first."""
    with store_model.tiny_pages():
        store = Store.open(disk, "/s")
        shape = shape_of(("a", "t", "f"), (D, DataType.TEXT, DataType.BOOLEAN))
        for unit in (U, V):
            store.open_shard(unit, (1, 0))
            rows = 40
            columns = [
                Column(D, np.arange(rows) * 1.5),
                Column.of(DataType.TEXT, [None if at % 3 else f"text {at}" for at in range(rows)]),
                Column(DataType.BOOLEAN, np.arange(rows) % 2 == 0),
            ]
            store.write(unit, 1, 1, [Tablet(DEVICE, shape, np.arange(rows), columns)])
            store.delete(unit, 1, 2, r".*\.a", 3, 5)
        store_model.flush(store)
        store.delete(U, 1, 3, r".*\.a", 7, 9)
        store_model.flush(store)
        digest = store.digest(U)
        store.close()
    return digest, "/s/1.0.1"


@pytest.mark.slow(seconds=9)
@pytest.mark.parametrize("name", ["000001.chunk", "manifest"])
def test_every_flipped_bit_is_noticed(name: str) -> None:
    disk = SimulatedDisk(random.Random(1))
    digest, directory = _damaged_store(disk)
    path = f"{directory}/{name}"
    size = disk.open(path).size()
    whole = disk.open(path).read(0, size)
    rng = random.Random(4)
    spots = range(size) if size < 700 else sorted(rng.sample(range(size), 700))
    with store_model.tiny_pages():
        for offset in spots:
            disk.flip(path, offset, offset % 8)
            store = Store.open(disk, "/s")
            try:
                same = store.digest(U) == digest
                # only in the empty record that closes a manifest may a bit go unnoticed
                harmless = same and name == "manifest" and offset >= size - 40
                assert harmless, f"the flipped bit at {offset} was not noticed"
            except CorruptData:
                assert U in store.corrupt
                with pytest.raises(SystemFault):
                    store.reader(U)
            store.digest(V)  # the other shard is still readable
            store.close()
            file = disk.open(path)
            file.truncate(0)
            file.write(0, whole)


def test_a_missing_cut_or_strange_file_is_noticed() -> None:
    for harm in ("remove", "cut", "version", "no manifest header"):
        disk = SimulatedDisk(random.Random(1))
        _, directory = _damaged_store(disk)
        path = f"{directory}/000001.chunk"
        if harm == "remove":
            disk.remove(path)
        elif harm == "cut":
            disk.open(path).truncate(100)
        elif harm == "version":
            disk.open(path).write(8, b"\x63")
        else:
            disk.open(f"{directory}/manifest").write(8, b"\x63")
        store = Store.open(disk, "/s")
        with pytest.raises(CorruptData):
            store.digest(U)
        assert list(store.corrupt) == [U]
        store.write(U, 1, 9, [tablet([1])])  # writes are applied, but not flushed over the corrupt files
        assert store.seal() == [] or all(job.shard != U for job in store.seal())
        store.drop_shard(U)
        assert store.shards() == [V]
        assert store.corrupt == {}
        assert Store.open(disk, "/s").shards() == [U, V]  # the drop is not durable yet
        store.persist_drops()
        assert Store.open(disk, "/s").shards() == [V]


def test_drop_keeps_readers_alive_and_a_replayed_drop_spares_what_came_back() -> None:
    disk = SimulatedDisk(random.Random(1))
    store = Store.open(disk, "/s")
    store.open_shard(U, (1, 1))
    store.write(U, 1, 2, [tablet(range(100))])
    store_model.flush(store)
    store.write(U, 1, 3, [tablet(range(100, 200))])
    reader = store.reader(U)
    digest = reader.digest()
    running = store.seal()
    store.drop_shard(U, (1, 4))
    for job in running:
        job.run()
        job.finish()
    assert store.shards() == []
    assert Store.open(disk.mount(), "/other").shards() == []
    store.open_shard(U, (1, 5))
    store.write(U, 1, 6, [tablet([7])])
    store_model.flush(store)
    store.collect_garbage()
    assert reader.digest() == digest
    assert store.memory_bytes() == store.pinned_bytes() > 0  # by the reader
    reader.close()
    assert store.pinned_bytes() == 0
    assert store.memory_bytes() == 0
    store.collect_garbage()
    assert disk.list("/s") == ["1.0.2"]
    store = Store.open(disk, "/s")
    store.open_shard(U, (1, 1))
    store.drop_shard(U, (1, 4))
    assert store.shards() == [U]
    assert points(store, U, "a", D)[0].tolist() == [7]
    with pytest.raises(InvariantViolation):
        reader.series()


def test_a_new_unit_becomes_durable_without_writes() -> None:
    disk = SimulatedDisk(random.Random(1))
    store = Store.open(disk, "/s")
    store.open_shard(U, (1, 1))
    (job,) = store.seal([U])
    job.run()
    job.finish()
    assert store.seal() == []
    disk.power_cut()
    store = Store.open(disk, "/s")
    assert store.shards() == [U]
    assert store.flushed(U) == (1, 1)


def test_compaction_folds_tombstones_and_joins_files() -> None:
    disk = SimulatedDisk(random.Random(1))
    store = Store.open(disk, "/s", StoreOptions(compaction_files_min=3, tombstones_max=1))
    store.open_shard(U, (1, 0))
    for index in range(1, 4):
        store.write(U, 1, index, [tablet(range(index * 50, index * 50 + 100), index)])
        store_model.flush(store)
    store.delete(U, 1, 5, r".*\.a", 0, 90)
    store.expire(U, 1, 6, 60)
    store_model.flush(store)
    digest = store.digest(U)
    assert len(store.tombstones_of(U)) == 2
    while store_model.compact(store):
        pass
    assert len(store.files_of(U)) == 1
    assert store.tombstones_of(U) == []
    assert store.digest(U) == digest
    store = Store.open(disk, "/s")
    assert store.tombstones_of(U) == []
    assert store.digest(U) == digest
    store.expire(U, 1, 7, MAX)
    store.delete(U, 1, 8, ".*", MAX, MAX)
    store_model.flush(store)
    store = Store.open(disk, "/s", StoreOptions(tombstones_max=1))
    while store_model.compact(store):
        pass
    assert store.files_of(U) == []
    with store.reader(U) as reader:
        assert reader.series() == []


def test_positions_must_not_go_back() -> None:
    store = Store.open(SimulatedDisk(random.Random(1)), "/s")
    store.open_shard(U, (1, 4))
    store.write(U, 1, 4, [tablet([1])])  # ignored, since it is not after the opening
    assert store.oldest_unflushed(U) is None
    store.write(U, 1, 9, [tablet([1])])
    assert store.oldest_unflushed(U) == 9
    with pytest.raises(InvariantViolation):
        store.write(U, 1, 8, [tablet([1])])
    with pytest.raises(InvariantViolation):
        store.write(V, 1, 9, [tablet([1])])


def test_deletions_are_folded_in_when_the_unit_rests() -> None:
    """A few deletes do not cause an immediate rewrite of the file."""
    store = Store.open(SimulatedDisk(random.Random(1)), "/s")
    store.open_shard(U, (1, 0))
    store.write(U, 1, 1, [tablet(range(5_000))])
    store_model.flush(store)
    before = sum(info.bytes for info in store.files_of(U))
    store.delete(U, 1, 2, r".*", 100, MAX)
    assert store.pick_compaction(0.0) is None
    store_model.flush(store)
    assert store.pick_compaction(1_000.0) is None
    assert store.pick_compaction(50_000.0) is None  # the idle period began at the previous call
    store.delete(U, 1, 3, r".*", 0, 5)
    store_model.flush(store)
    assert store.pick_compaction(62_000.0) is None
    job = store.pick_compaction(62_000.0 + 61_000.0)
    assert job is not None
    job.run()
    job.finish()
    store.collect_garbage()
    assert store.tombstones_of(U) == []
    assert sum(info.bytes for info in store.files_of(U)) < before / 10
    assert points(store, U, "a", D)[0].tolist() == list(range(6, 100))
    assert store.pick_compaction(1e9) is None


def test_files_that_have_expired_go_without_being_read() -> None:
    disk = SimulatedDisk(random.Random(1))
    store = Store.open(disk, "/s")
    store.open_shard(U, (1, 0))
    for index in range(3):
        store.write(U, 1, index + 1, [tablet(range(index * 100, index * 100 + 100))])
        store_model.flush(store)
    assert not store.is_expiry_worthwhile(U, 30)
    assert store.is_expiry_worthwhile(U, 51)
    assert store.is_expiry_worthwhile(U, 110)
    store.expire(U, 1, 10, 110)
    store.expire(U, 1, 11, 120)  # supersedes the previous expiry
    assert not store.is_expiry_worthwhile(U, 120)
    store_model.flush(store)
    reads = disk.reads
    job = store.pick_compaction()
    assert job is not None
    job.run()
    job.finish()
    assert disk.reads == reads
    assert len(store.files_of(U)) == 2
    assert [stone.high for stone in store.tombstones_of(U)] == [119]
    assert points(store, U, "a", D)[0].tolist() == list(range(120, 300))
    store = Store.open(disk, "/s")
    assert points(store, U, "a", D)[0].tolist() == list(range(120, 300))
    store.expire(U, 1, 12, 50)  # hides nothing: the shard stays clean
    assert store.oldest_unflushed(U) is None


def test_storage_groups_take_turns() -> None:
    store = Store.open(SimulatedDisk(random.Random(1)), "/s", StoreOptions(compaction_files_min=2))
    units = [ShardId(1, 0), ShardId(1, 1), ShardId(1, 2), ShardId(2, 0), ShardId(3, 5)]
    for unit in units:
        store.open_shard(unit, (1, 0))
        for index in (1, 2):
            store.write(unit, 1, index, [tablet(range(index))])
            store_model.flush(store)
    served = []
    while (job := store.pick_compaction()) is not None:
        served.append(job.shard)
        job.run()
        job.finish()
    assert served == [ShardId(1, 0), ShardId(2, 0), ShardId(3, 5), ShardId(1, 1), ShardId(1, 2)]


def test_a_job_that_is_given_up_between_two_steps_leaves_the_unit_as_it_was() -> None:
    disk = SimulatedDisk(random.Random(1))
    with store_model.tiny_pages():
        store = Store.open(disk, "/s", StoreOptions(compaction_files_min=2))
        store.open_shard(U, (1, 0))
        for index in (1, 2):
            store.write(U, 1, index, [tablet(range(index * 50, index * 50 + 90), index)])
            store_model.flush(store)
        digest, files = store.digest(U), store.files_of(U)
        job = store.pick_compaction()
        assert job is not None
        assert not job.step(1)
        assert store.pick_compaction() is None  # never two on the same files
        job.finish()
        assert (store.digest(U), store.files_of(U)) == (digest, files)
        store.collect_garbage()
        assert sorted(disk.list("/s/1.0.1")) == ["000001.chunk", "000002.chunk", "manifest"]
        job = store.pick_compaction()
        assert job is not None
        steps = 1
        while not job.step(1):
            steps += 1
        job.finish()
        assert steps > 5
        assert store.digest(U) == digest


@pytest.mark.parametrize("length", range(1, 12))
def test_a_record_that_was_torn_to_its_mark_and_zeros_is_the_end(length: int) -> None:
    whole = manifest_bytes(ManifestState())
    torn = (RECORD.pack(MARK, 300, 12345)[:4] + bytes(400))[: 4 + 30 * length]
    assert Manifest.read("/unit", whole + torn).to_json() == Manifest.read("/unit", whole).to_json()


def test_a_unit_is_looked_at_by_compaction_only_after_it_has_changed(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node may have thousands of sparse shards, and looks for compactions every two seconds."""
    looked: list[ShardId] = []

    def noted(unit: Any, *others: Any) -> Any:
        looked.append(unit.id)
        return choose_files(unit, *others)

    monkeypatch.setattr("iotdb_cluster.storage.store.choose_files", noted)
    store = Store.open(SimulatedDisk(random.Random(1)), "/s")
    for unit in (U, V):
        store.open_shard(unit, (1, 0))
        store.write(unit, 1, 1, [tablet(range(200_000))])
    store_model.flush(store)
    assert store.pick_compaction(0.0) is None
    looked.clear()
    assert store.pick_compaction(1e9) is None
    assert not looked
    store.delete(V, 1, 2, r".*", 100, MAX)
    store_model.flush(store)
    assert store.pick_compaction(1e9) is None
    assert looked == [V]
    assert store.pick_compaction(2e9) is not None
    store.request_merge(MergeRequest.FULL)
    looked.clear()
    assert store.pick_compaction(2e9) is None  # the other shard is being compacted
    assert looked == [U]
