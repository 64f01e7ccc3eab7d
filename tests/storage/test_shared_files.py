"""Sparse shards that share files, compared with one dict per shard under random operations and disk faults."""

from __future__ import annotations

import random
from contextlib import AbstractContextManager, nullcontext
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest

from iotdb_cluster.common.blocks import Block, RowBlock, Tablet, shape_of
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.limits import SHARED_SHARDS_MAX
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage import ExpectedShard, ShardId, Store, StoreOptions
from iotdb_cluster.storage.maintenance import shared_jobs, sharing
from tests.simulator.disk import PowerCut, SimulatedDisk
from tests.storage import store_model
from tests.storage.weeks import Weeks
from tests.storage.window_statistics import statistics_of
from tests.support.store_contents import all_files, copy_of

MANIFESTS = ("manifest", "manifest.copy")
WIDTH = 100  # the length of a time partition
DATABASES, PARTITIONS = 2, 8
OPTIONS = StoreOptions(compaction_files_min=2, tombstones_max=1, cache_bytes_max=20_000)
SHAPES = [
    shape_of(("a",), (DataType.DOUBLE,)),
    shape_of(("a", "b"), (DataType.DOUBLE, DataType.INT32)),
    shape_of(("t", "f"), (DataType.TEXT, DataType.BOOLEAN)),
]
Entry = tuple[ShardId, int, str, Any]


def open_store(
    disk: SimulatedDisk, path: str = "/data/store", expected: dict[ShardId, ExpectedShard] | None = None
) -> Store:
    store = Store.open(disk, path, OPTIONS, expected)
    store.shared_shards_min = 2
    return store


def blocks_of(rng: random.Random, shard: ShardId) -> list[Block]:
    """Return a few random rows within the shard's time partition."""
    blocks: list[Block] = []
    for device in rng.sample(range(3), rng.randint(1, 3)):
        shape, count = rng.choice(SHAPES), rng.choice([1, 2, 7])
        times = np.array(rng.sample(range(WIDTH), count), np.int64) + shard.shard_key * WIDTH
        cells = [[store_model.random_value(rng, kind) for _ in range(count)] for kind in shape.types]
        name = f"root.sg{shard.database_id}.d{device}"
        if DataType.TEXT not in shape.types and rng.random() < 0.5:
            table = np.zeros(count, shape.row_dtype)
            table["time"] = times
            for position, column in enumerate(cells):
                table[f"c{position}"] = column
            blocks.append(RowBlock(name, shape, table.tobytes()))
        else:
            columns = [Column.of(kind, column) for kind, column in zip(shape.types, cells, strict=True)]
            blocks.append(Tablet(name, shape, times, columns))
    return blocks


class History:
    """A store, the log applied to it, and a model of each shard."""

    def __init__(self, disk: SimulatedDisk, rng: random.Random) -> None:
        self.disk, self.rng = disk, rng
        self.log: list[Entry] = []
        self.models: dict[ShardId, Any] = {}
        self.now_ms = 0.0
        self.shared = 0  # shards that were seen with a part of a shared file
        self.store = open_store(disk)

    def add(self, shard: ShardId, kind: str, content: Any = None) -> None:
        entry = (shard, len(self.log) + 1, kind, content)
        self.log.append(entry)
        if kind == "open":
            self.models[shard] = store_model.Model()
        elif kind == "drop":
            del self.models[shard]
        elif kind == "write":
            self.models[shard].write(content)
        else:
            self.models[shard].delete(*content)
        self.apply(self.store, entry)

    @staticmethod
    def apply(store: Store, entry: Entry) -> None:
        shard, index, kind, content = entry
        if kind == "open":
            store.open_shard(shard, (1, index))
        elif kind == "drop":
            store.drop_shard(shard, (1, index))
        elif shard not in store.shards():  # a later drop is already durable
            return
        elif kind == "write":
            store.write(shard, 1, index, content)
        else:
            store.delete(shard, 1, index, *content)

    def write_some(self) -> None:
        """Write to many shards, as an import of historical data does."""
        for database in self.rng.sample(range(DATABASES), self.rng.randint(1, DATABASES)):
            for partition in self.rng.sample(range(PARTITIONS), self.rng.randint(2, PARTITIONS)):
                shard = ShardId(database, partition)
                if shard not in self.models:
                    self.add(shard, "open")
                self.add(shard, "write", blocks_of(self.rng, shard))

    def step(self) -> None:
        """Perform one random operation."""
        op = self.rng.choice(
            ["write", "write", "flush", "flush", "compact", "delete", "drop", "separate", "rest", "restart"]
        )
        existing = sorted(self.models)
        if op == "write" or not existing:
            self.write_some()
        elif op == "flush":
            store_model.flush(self.store)
        elif op == "compact":
            while store_model.compact(self.store):
                pass
        elif op == "delete":
            low = self.rng.randrange(WIDTH * PARTITIONS)
            pattern = rf"root\.sg.*\.d{self.rng.randrange(3)}\..*"
            for shard in existing:
                self.add(shard, "delete", (pattern, low, low + self.rng.choice([0, 50, 400])))
        elif op == "drop":
            self.add(self.rng.choice(existing), "drop")
            self.store.persist_drops()
        elif op == "rest":
            self.idle()
        elif op == "separate":
            self.separate(self.rng.choice(existing))
        else:
            self.restart()

    def separate(self, shard: ShardId) -> None:
        store_model.flush(self.store, [shard])
        while (job := self.store.separate(shard)) is not None:
            job.run()
            job.finish()
        assert not self.store.uses_shared_files(shard)

    def idle(self) -> None:
        """Let a long idle time pass, and run the compactions that wait for it."""
        for _ in range(2):
            self.now_ms += 1e9
            while (job := self.store.compaction.pick(self.now_ms)) is not None:
                job.run()
                job.finish()
                self.store.collect_garbage()

    def restart(self) -> None:
        self.store.close()
        self.reopen()

    def reopen(self) -> None:
        self.store = open_store(self.disk)
        assert not self.store.corrupt
        for entry in self.log:
            self.apply(self.store, entry)

    def check(self, store: Store | None = None) -> None:
        store = self.store if store is None else store
        assert set(store.shards()) == set(self.models)
        self.shared += sum(map(store.uses_shared_files, store.shards()))
        for shard, model in self.models.items():
            with store.reader(shard) as reader:
                store_model.check_reader(reader, model, self.rng)
        self.check_statistics(store)

    def check_statistics(self, store: Store) -> None:
        """Check the statistics of several series across all shards of each database."""
        for database in range(DATABASES):
            shards = [shard for shard in store.shards() if shard.database_id == database]
            series = [(f"root.sg{database}.d{position}", "a", DataType.DOUBLE) for position in range(3)]
            edges = sorted(self.rng.sample(range(WIDTH * PARTITIONS), 3))
            starts, ends = np.array([0, *edges]), np.array([*edges, WIDTH * PARTITIONS]) - 1
            readers = [store.reader(shard) for shard in shards]
            actual = statistics_of(readers, series, starts, ends)
            together: dict[Any, dict[int, Any]] = {}
            for shard in shards:
                for name, points in self.models[shard].points.items():
                    together.setdefault(name, {}).update(points)
            store_model.check_devices(readers, together, self.rng)
            for reader in readers:
                reader.close()
            wanted = []
            for item in series:
                points = together.get(item, {})
                for low, high in zip(starts.tolist(), ends.tolist(), strict=True):
                    inside = [time for time in points if low <= time <= high]
                    wanted.append((len(inside), min(inside, default=0), max(inside, default=0)))
            summaries = zip(actual.count.tolist(), actual.first_time.tolist(), actual.last_time.tolist(), strict=True)
            assert [item if item[0] else (0, 0, 0) for item in summaries] == wanted


def growth_limit(seed: int) -> AbstractContextManager[object]:
    """Return a context in which, for half of the seeds, shards outgrow shared files after a few flushes."""
    return patch.object(sharing, "TIER_BYTES", 1_000) if seed % 2 else nullcontext()


def run_history(seed: int) -> None:
    """Run random operations on shards with shared files, and check their content and the files on disk."""
    rng = random.Random(seed)
    disk = SimulatedDisk(random.Random(seed))
    with store_model.tiny_pages(), growth_limit(seed):
        history = History(disk, rng)
        history.write_some()
        store_model.flush(history.store)
        history.check()
        assert history.shared
        for _ in range(15):
            history.step()
            if rng.random() < 0.4:
                history.check()
        history.check()
        store_model.flush(history.store)
        history.store.collect_garbage()
        named = {info.path for _, info in all_files(history.store)}
        actual = {
            f"/data/store/{directory}/{name}"
            for directory in disk.list("/data/store")
            for name in disk.list(f"/data/store/{directory}")
        }
        assert {path for path in actual if path.endswith(".chunk")} == named


def run_power_cuts(seed: int) -> None:
    """Run random operations with power cuts on shards with shared files, and check each recovery."""
    rng = random.Random(seed)
    disk = SimulatedDisk(random.Random(seed))
    with store_model.tiny_pages(), growth_limit(seed):
        history = History(disk, rng)
        for _ in range(6):
            disk.cut_at = disk.calls + rng.randrange(1, 150)
            try:
                for _ in range(12):
                    history.step()
            except PowerCut:
                disk.power_on()
            disk.cut_at = None
            history.reopen()
            history.check()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_shards_in_shared_files_match_the_model(seed: int) -> None:
    run_history(seed)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(16))
def test_shards_in_shared_files_survive_power_cuts(seed: int) -> None:
    run_power_cuts(seed)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_store_snapshot_includes_its_shared_files(seed: int) -> None:
    rng = random.Random(seed)
    disk = SimulatedDisk(random.Random(seed))
    with store_model.tiny_pages():
        history = History(disk, rng)
        for _ in range(8):
            history.write_some()
            history.step()
        store_model.flush(history.store)
        copy = copy_of(history.store, len(history.log), 1, [])
        history.step()  # pinned files survive any operation
        history.check()
        log, models = list(history.log), dict(history.models)
        for file in copy.snapshot_files():
            path = f"/data/copy/{file.path.removeprefix('units/')}"
            disk.make_directories(path.rpartition("/")[0])
            disk.open(path, create=True).write(0, file.read(disk, 0, file.size))
        copy.release()
        other = open_store(disk, "/data/copy")
        assert not other.corrupt
        assert other.shards()
        for entry in log:
            history.apply(other, entry)
        history.models = models
        history.check(other)


def test_idle_compaction_moves_sparse_shards_into_shared_files() -> None:
    """Idle compaction moves sparse shards from their own files into shared files.

    Data from the first release needs this conversion, because that release gave every shard its own files.
    """
    disk = SimulatedDisk(random.Random(5))
    history = History(disk, random.Random(5))
    history.store.shared_shards_min = 0
    for _ in range(4):
        history.write_some()
        store_model.flush(history.store)
    shards = history.store.shards()
    assert not any(map(history.store.uses_shared_files, shards))
    history.idle()
    assert not any(map(history.store.uses_shared_files, shards))
    history.store.shared_shards_min = 2
    history.idle()
    assert all(map(history.store.uses_shared_files, shards))
    history.check()
    history.restart()
    assert disk.list("/data/store") == ["shared"]
    history.check()


def test_corrupt_shared_file_affects_only_the_shards_stored_in_it() -> None:
    disk = SimulatedDisk(random.Random(1))
    history = History(disk, random.Random(1))
    history.write_some()
    history.write_some()
    store_model.flush(history.store)
    store = history.store
    (broken, other), shards = {info.path for _, info in all_files(store)}, store.shards()
    disk.flip(broken, 40)
    affected = {shard for shard, info in all_files(store) if info.path == broken}
    readers = [store.reader(shard) for shard in shards]
    refused = 0
    for reader in readers:
        try:
            reader.digest()
        except CorruptData:
            refused += 1
        reader.close()
    assert refused
    assert set(store.corrupt) <= affected
    store.persist_corruption()
    store.close()
    corrupt = set(store.corrupt)
    history.store = open_store(disk)
    assert set(history.store.corrupt) == corrupt
    assert other != broken


def test_a_shard_that_fails_to_load_does_not_keep_its_shared_files_for_good() -> None:
    weeks = Weeks(shared=True)
    for measurement in "ab":
        weeks.write(["d0"], [measurement], range(3))
        store_model.flush(weeks.store)
    intact, lost = sorted(weeks.files())
    weeks.store.close()
    weeks.disk.remove(lost)

    weeks.restart()
    weeks.store.collect_garbage()
    assert (len(weeks.store.corrupt), list(weeks.files())) == (3, [intact])  # a salvage still needs it
    for shard in weeks.store.shards():
        weeks.store.drop_shard(shard)
    weeks.store.collect_garbage()
    assert not weeks.files()


def test_thousands_of_sparse_shards_use_few_files() -> None:
    disk = SimulatedDisk(random.Random(1))
    store = Store.open(disk, "/data/store")
    store.shared_shards_min = 2
    shape = SHAPES[0]
    for partition in range(SHARED_SHARDS_MAX + 200):
        shard = ShardId(1, partition)
        store.open_shard(shard, (1, 0))
        column = Column(DataType.DOUBLE, np.array([float(partition)]))
        store.write(shard, 1, 1, [Tablet("root.sg1.d0", shape, np.array([partition * WIDTH]), [column])])
    store_model.flush(store)
    assert disk.list("/data/store") == ["shared"]
    assert sorted(disk.list("/data/store/shared")) == ["000001.chunk", "000002.chunk", *MANIFESTS]
    store.close()
    store = Store.open(disk, "/data/store")
    assert len(store.shards()) == SHARED_SHARDS_MAX + 200
    with store.reader(ShardId(1, 7)) as reader:
        (batch,) = reader.read("root.sg1.d0", "a", DataType.DOUBLE, 0, 1 << 60)
        assert (batch[0].tolist(), np.asarray(batch[1]).tolist()) == ([700], [7.0])


@pytest.mark.slow
@pytest.mark.parametrize("away", [False, True])
@pytest.mark.parametrize("name", ["manifest", "manifest.copy"])
def test_one_corrupt_shared_manifest_is_restored_from_its_copy(name: str, away: bool) -> None:
    disk = SimulatedDisk(random.Random(1))
    history = History(disk, random.Random(1))
    history.write_some()
    store_model.flush(history.store)
    for other in (name, *MANIFESTS):
        history.store.close()
        path = f"/data/store/shared/{other}"
        disk.remove(path) if away else disk.flip(path, 60)
        history.store = open_store(disk, expected=dict.fromkeys(history.store.shards(), ExpectedShard()))
        assert not history.store.corrupt
        history.check()
        first, second = (disk.open(f"/data/store/shared/{name}") for name in MANIFESTS)
        assert first.read(0, first.size()) == second.read(0, second.size())
        history.write_some()
        store_model.flush(history.store)


def test_shared_file_is_kept_for_a_shard_that_could_not_be_loaded() -> None:
    disk = SimulatedDisk(random.Random(1))
    history = History(disk, random.Random(1))
    history.write_some()
    store_model.flush(history.store)
    damaged, *others = history.store.shards()
    digest, kept = history.store.digest(damaged), set(disk.list("/data/store/shared"))
    history.store.close()
    store = open_store(disk, expected={damaged: ExpectedShard(flushed=(9, 9))})  # its manifest looks outdated
    assert others
    assert set(store.corrupt) == {damaged}
    for shard in others:
        store.drop_shard(shard, (1, 1_000))
    store.collect_garbage()
    assert set(disk.list("/data/store/shared")) >= kept
    store.close()
    assert open_store(disk).digest(damaged) == digest


def test_losing_both_shared_manifests_marks_all_their_shards_corrupt() -> None:
    disk = SimulatedDisk(random.Random(1))
    history = History(disk, random.Random(1))
    history.write_some()
    store_model.flush(history.store)
    shards, kept = history.store.shards(), disk.list("/data/store/shared")
    history.store.close()
    for name in MANIFESTS:
        disk.flip(f"/data/store/shared/{name}", 60)
    for _ in range(2):  # also after a restart
        store = open_store(disk, expected=dict.fromkeys(shards, ExpectedShard()))
        assert (set(store.corrupt), store.shards()) == (set(shards), shards)
        assert set(disk.list("/data/store/shared")) >= {*kept, "manifest.damaged"} - {*MANIFESTS}
        store.close()
    store = open_store(disk, expected=dict.fromkeys(shards, ExpectedShard()))
    for shard in shards:
        store.drop_shard(shard, (1, 1_000))
    store.persist_drops()
    store.collect_garbage()
    store.close()
    store = open_store(disk)
    assert not store.shards()
    assert disk.list("/data/store/shared") == []


@pytest.mark.parametrize("seed", range(8))
def test_a_first_own_manifest_is_durable_before_a_start_deletes_the_shared_file(seed: int) -> None:
    disk = SimulatedDisk(random.Random(seed))
    history = History(disk, random.Random(seed))
    first, last = ShardId(0, 0), ShardId(0, 1)
    for shard in (first, last):
        history.add(shard, "open")
        history.add(shard, "write", blocks_of(history.rng, shard))
    store_model.flush(history.store)
    expected = {shard: ExpectedShard(flushed=history.store.flushed(shard)) for shard in (first, last)}
    history.separate(first)

    def rename_and_die(source: str, target: str) -> None:
        SimulatedDisk.rename(disk, source, target)
        if target.endswith("/manifest"):
            raise SystemExit

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(disk, "rename", rename_and_die)
        with pytest.raises(SystemExit):
            history.separate(last)
    disk.process_crash()
    store = open_store(disk, expected=expected)
    assert not store.uses_shared_files(last)
    disk.sync_directory(store.shared.directory)  # as the next flush would
    disk.power_cut()
    store = open_store(disk, expected=expected)
    assert not store.corrupt
    history.check(store)


@pytest.mark.parametrize(("dropped", "files"), [(2, 1), (3, 0)])
def test_a_new_shared_file_is_removed_if_all_its_shards_were_dropped_meanwhile(dropped: int, files: int) -> None:
    rng = random.Random(1)
    disk = SimulatedDisk(rng)
    store = open_store(disk)
    shards = [ShardId(1, partition) for partition in range(3)]
    for number, shard in enumerate(shards):
        store.open_shard(shard, (1, 2 * number + 1))
        store.write(shard, 1, 2 * number + 2, blocks_of(rng, shard))
    write_file = shared_jobs.write_file

    def drop_and_write(*arguments: Any, **options: Any) -> Any:
        for shard in shards[:dropped]:
            store.drop_shard(shard)
        return write_file(*arguments, **options)

    with patch.object(shared_jobs, "write_file", drop_and_write):
        store_model.flush(store)
    store.collect_garbage()
    assert sum(name.endswith(".chunk") for name in disk.list(store.shared.directory)) == files
    assert len(list(store.shards())) == len(shards) - dropped
