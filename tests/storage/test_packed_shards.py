"""Stores that pack every idle shard, compared with one dict per shard, and with stores that pack none."""

from __future__ import annotations

import copy
import random
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import numpy as np
import pytest

from iotdb_cluster.common.blocks import Tablet, shape_of
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage import MergeRequest, ShardId, Store
from iotdb_cluster.storage.disk.manifest import ManifestState
from iotdb_cluster.storage.maintenance import packing, stranded
from iotdb_cluster.storage.maintenance.compaction_policy import IDLE_MS
from iotdb_cluster.storage.shards.shard import Shard
from tests.simulator.disk import PowerCut, SimulatedDisk
from tests.simulator.thresholds import use_thresholds
from tests.storage import store_model
from tests.storage.latest_lookup import Series, latest_by_series
from tests.storage.test_shared_files import WIDTH, History, blocks_of, growth_limit, open_store
from tests.support.store_contents import all_files, copy_of

PACKING = {
    "storage.maintenance.packing.UNPACKED_SHARDS_MAX": 0,
    "storage.maintenance.packing.STEP_SHARDS": 3,
    "storage.chunk.pool.IDLE_FILES_MAX": 1,
}


@pytest.fixture(autouse=True)
def _packing_everything() -> Iterator[None]:
    with use_thresholds(PACKING), store_model.tiny_pages():
        yield


def survey(store: Store) -> None:
    while (job := store.compaction.survey()) is not None:
        job.run()
        assert not job.finish()


def packed_count(store: Store) -> int:
    return store.shard_count - len(store.unpacked_shards())


def chunk_paths(disk: SimulatedDisk) -> set[str]:
    paths = (
        f"/data/store/{directory}/{name}"
        for directory in disk.list("/data/store")
        for name in disk.list(f"/data/store/{directory}")
    )
    return {path for path in paths if path.endswith(".chunk")}


class PackingHistory(History):
    """A history with the maintenance of a node, in which readers and copies stay open across later steps."""

    def __init__(self, disk: SimulatedDisk, rng: random.Random) -> None:
        super().__init__(disk, rng)
        self.packed_total = 0
        self.pinned = ExitStack()

    def maintain(self) -> None:
        """Run rounds of compaction and packing until all waits are over."""
        for _ in range(3):
            self.store.current_partition = 1_000
            survey(self.store)
            self.idle()
            survey(self.store)
            for shard in self.store.compaction.take_settled():
                self.store.rewrite_manifest(shard)
            self.pack()

    def pack(self) -> None:
        """Pack what can be packed. That must change nothing that the store reports."""
        before = self.description()
        while self.store.pack_idle():
            pass
        assert self.description() == before
        self.packed_total += packed_count(self.store)

    def description(self) -> list[object]:
        store = self.store
        questions = (
            store.version,
            store.flushed,
            store.position,
            store.position_after_flush,
            store.fingerprint,
            store.files_of,
            store.is_confirmed,
            store.generation,
            store.shard_bytes,
            store.oldest_unflushed,
            store.verify_manifest,
            store.positions_after_flush().of,
        )
        sections = [store.pin_section(key) for key in store.section_keys()]
        copies = [(section.digest(), [shard[:2] for shard in section.shards()]) for section in sections]
        for section in sections:
            section.release()
        answers = [[question(shard) for question in questions] for shard in store.shards()]
        assert store.file_bytes() == sum(info.bytes for _, info in all_files(store))
        return [copies, answers, list(store.file_extents())]

    def pin_readers(self) -> None:
        """Open readers that are first used after later steps, and must then show the present points."""
        whole = self.store.pin_all()
        self.pinned.callback(whole.close)
        for shard in self.rng.sample(sorted(self.models), min(3, len(self.models))):
            reader = self.rng.choice([lambda shard: self.pinned.enter_context(self.store.reader(shard)), whole.reader])(
                shard
            )
            self.pinned.callback(store_model.check_reader, reader, copy.deepcopy(self.models[shard]), self.rng)

    def pin_database(self) -> None:
        """Open the readers of a database together, like those of `pin_readers`."""
        database_id = self.rng.choice(sorted(self.models)).database_id
        shards = [shard for shard in sorted(self.models) if shard.database_id == database_id]
        readers = self.store.readers(database_id, [shard.shard_key for shard in shards], self.pinned)
        points: dict[Series, dict[int, Any]] = {}
        for shard in shards:
            for series, values in self.models[shard].points.items():
                points.setdefault(series, {}).update(values)
        self.pinned.callback(store_model.check_devices, readers, points, self.rng)

    def pin_copy(self) -> None:
        store_model.flush(self.store)
        pinned = copy_of(self.store, len(self.log), 1, [])
        models = copy.deepcopy(self.models)

        def check_copy() -> None:
            disk = SimulatedDisk()
            for file in pinned.snapshot_files():
                path = f"/data/store/{file.path.removeprefix('units/')}"
                disk.make_directories(path.rpartition("/")[0])
                disk.open(path, create=True).write(0, file.read(self.disk, 0, file.size))
            pinned.release()
            store = open_store(disk)
            assert (store.shards(), store.corrupt) == (sorted(models), {})
            for shard, model in models.items():
                with store.reader(shard) as reader:
                    store_model.check_reader(reader, model, self.rng)

        self.pinned.callback(check_copy)

    def write_one(self) -> None:
        shard = self.rng.choice(sorted(self.models))
        self.add(shard, "write", blocks_of(self.rng, shard))

    def drop_one(self) -> None:
        self.add(self.rng.choice(sorted(self.models)), "drop")
        self.store.collect_garbage()

    def confirm_one(self) -> None:
        self.store.set_confirmed(self.rng.choice(sorted(self.models)), self.rng.random() < 0.8)

    def merge(self) -> None:
        store_model.flush(self.store)
        self.store.compaction.request_merge(MergeRequest.FULL)
        self.maintain()

    def restart(self) -> None:
        self.pinned.close()
        super().restart()

    def step(self) -> None:
        operations = [super().step, self.maintain, self.merge, self.pack, self.write_one, self.drop_one]
        operations += [self.confirm_one, self.pin_readers, self.pin_database, self.pin_copy]
        self.rng.choice(operations if self.models else [self.write_some])()


def started_history(seed: int) -> PackingHistory:
    history = PackingHistory(SimulatedDisk(random.Random(seed)), random.Random(seed))
    history.write_some()
    history.merge()
    assert packed_count(history.store)
    return history


@pytest.mark.parametrize("seed", range(6))
def test_packed_shards_match_the_model(seed: int) -> None:
    with growth_limit(seed):
        history = started_history(seed)
        for _ in range(25):
            history.step()
        history.check()
        history.pinned.close()
        history.merge()
        history.store.collect_garbage()
        history.merge()
    assert chunk_paths(history.disk) == {info.path for _, info in all_files(history.store)}
    assert history.store.idle
    assert not history.store.compaction.pending_merges()
    history.store.close()
    assert history.disk.open_files == 0


@pytest.mark.parametrize("seed", range(4))
def test_packed_shards_survive_power_cuts(seed: int) -> None:
    with growth_limit(seed):
        history = started_history(seed)
        for _ in range(4):
            history.disk.cut_at = history.disk.calls + history.rng.randrange(1, 200)
            try:
                for _ in range(12):
                    history.step()
            except PowerCut:
                history.disk.power_on()
            history.disk.cut_at = None
            history.pinned.pop_all()
            history.reopen()
        history.check()


def test_a_restart_keeps_the_digests_of_sections() -> None:
    history = started_history(1)
    before = history.description()[0]
    history.restart()
    assert history.description()[0] == before
    history.write_one()
    store_model.flush(history.store)
    assert history.description()[0] != before


def test_reads_and_needless_expiry_unpack_nothing() -> None:
    history = started_history(2)
    store = history.store
    unpacked = store.unpacked_shards()
    history.check()
    for shard in store.shards():
        store.expire(shard, 1, len(history.log) + 1, shard.shard_key * WIDTH)
    assert store.unpacked_shards() == unpacked


@pytest.mark.parametrize("seed", range(4))
def test_a_search_for_retired_devices_opens_only_parts_within_their_times(seed: int) -> None:
    rng = random.Random(seed)
    history = PackingHistory(SimulatedDisk(rng), rng)
    shape = shape_of(("a",), (DataType.DOUBLE,))
    keys = range(100)
    first_keys = {f"root.sg.d{number}": rng.randrange(20, 70) for number in range(rng.choice([1, 12]))}
    times = {
        device: [WIDTH * key + rng.choice([0, WIDTH - 1]) for key in range(first, first + 3)]
        for device, first in first_keys.items()
    }
    times["root.sg.steady"] = [WIDTH * key + WIDTH // 2 for key in keys]
    for key in keys:
        history.add(ShardId(1, key), "open")
    for device, device_times in times.items():
        for time in device_times:
            tablet = Tablet(device, shape, np.array([time]), [Column.of(DataType.DOUBLE, [float(time)])])
            history.add(ShardId(1, time // WIDTH), "write", [tablet])
    history.merge()
    assert packed_count(history.store) == len(keys)

    for earliest, end in ((False, max), (True, min)):
        with ExitStack() as pins:
            readers = history.store.readers(1, keys, pins)
            points = latest_by_series(readers, list(first_keys), [("a", DataType.DOUBLE)], earliest=earliest)
            opened_count = sum("snapshot" in vars(reader) for reader in readers)
        assert points == {(device, "a", DataType.DOUBLE): (end(times[device]),) * 2 for device in first_keys}
        assert opened_count <= max(first_keys.values()) - min(first_keys.values()) + 8


def test_a_reader_of_a_packed_shard_reports_corruption() -> None:
    history = started_history(3)
    store = history.store
    shard = next(shard for shard in store.shards() if shard not in store.unpacked_shards())
    (info,) = store.files_of(shard)
    history.disk.open(info.path).write(0, bytes(info.whole_bytes))
    with store.reader(shard) as reader, pytest.raises(CorruptData):
        reader.digest()
    store.persist_corruption()
    while store.pack_idle():
        pass
    assert store.is_durably_corrupt(shard)
    assert list(open_store(history.disk).corrupt) == [shard]
    with ExitStack() as pins, pytest.raises(CorruptData):
        store.readers(shard.database_id, [shard.shard_key], pins)


def test_compaction_examines_the_shards_that_start_packed() -> None:
    """A dropped shard leaves its values in a shared file, which must be rewritten even if the node restarts first."""
    history = started_history(1)
    shard, info = next((shard, info) for shard, info in all_files(history.store) if info.is_shared)
    history.add(shard, "drop")
    history.store.collect_garbage()
    history.store = open_store(history.disk)
    assert packed_count(history.store) == history.store.shard_count
    history.maintain()
    history.maintain()
    assert info.path not in chunk_paths(history.disk)
    history.check()


@pytest.mark.parametrize("restarts", [False, True])
def test_shards_stay_packed_until_their_shared_file_is_rewritten(
    restarts: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Slots that move away take a part out of every shared file. Unpacking all others would exceed a node's memory."""
    woken_max = 8
    monkeypatch.setattr(stranded, "WOKEN_SHARDS_MAX", woken_max)
    history = PackingHistory(SimulatedDisk(random.Random(1)), random.Random(1))
    shards = [ShardId(database_id, key) for database_id in range(2) for key in range(20)]
    for shard in shards:
        history.add(shard, "open")
        history.add(shard, "write", blocks_of(history.rng, shard))
    history.merge()
    history.restart()  # which forgets the FULL MERGE
    history.maintain()
    old_paths = chunk_paths(history.disk)
    for shard in (shards[0], shards[-1]):
        history.add(shard, "drop")
    history.store.collect_garbage()
    if restarts:
        history.store = open_store(history.disk)
    store = history.store

    def run_rounds() -> int:
        """Compact and pack without letting time pass, and return the largest number of unpacked shards."""
        unpacked_count = 0
        for _ in range(12):
            job = store.compaction.pick(history.now_ms)
            unpacked_count = max(unpacked_count, len(store.unpacked_shards()))
            if job is not None:
                job.run()
                job.finish()
                store.collect_garbage()
            survey(store)
            history.pack()
        return unpacked_count

    run_rounds()
    assert (store.unpacked_shards(), chunk_paths(history.disk)) == ([], old_paths)
    history.now_ms += 2 * IDLE_MS
    assert run_rounds() <= 2 * woken_max
    assert chunk_paths(history.disk).isdisjoint(old_paths)
    history.check()


def test_shards_that_may_not_be_compacted_are_not_all_unpacked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(packing, "EXAMINED_SHARDS_MAX", 1)
    history = started_history(1)
    store = history.store = open_store(history.disk)
    store.kept_for_snapshot = set(store.shards())
    history.maintain()
    assert len(store.unpacked_shards()) == 1
    store.kept_for_snapshot.clear()
    for _ in store.shards():
        history.maintain()
    assert not store.has_unexamined


def test_each_attribute_of_a_shard_is_considered_by_packing() -> None:
    """A new attribute must be added to `PackedShard`, or prevent packing in `is_packable`, or be safe to forget."""
    kept = {"id", "directory", "name", "directory_number", "generation", "manifest", "state", "opened", "flushed"}
    kept |= {"lineage", "position", "sequence", "settled", "instance_id", "files", "is_confirmed", "adopted_index"}
    preventing = {"log_generation", "dropped", "compacting", "merge", "is_compacted", "job_count", "readers"}
    preventing |= {"worker_holds", "required", "spill", "is_new", "delays_backup", "abandoned", "active", "sealed"}
    preventing |= {"tombstones", "outdated"}
    forgotten = {"lock", "flushing", "backlog", "activity", "hidden", "rows"}
    assert vars(Shard(ShardId(1, 1), "/store/1.1.1", None, ManifestState())).keys() == kept | preventing | forgotten
