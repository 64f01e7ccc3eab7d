"""The store against a dict: any sequence of writes, deletions, flushes, compactions, restarts and power cuts."""

from __future__ import annotations

import random
import re
from contextlib import nullcontext
from dataclasses import replace
from itertools import count, product
from typing import Any

import numpy as np
import pytest
from crc32c import crc32c
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from iotdb_cluster.common.columns import factorize
from iotdb_cluster.common.errors import CorruptData, SystemFault
from iotdb_cluster.storage import MergeRequest, PinnedShard, RowKeys, ShardId, ShardReader, Store, StoreOptions
from iotdb_cluster.storage.maintenance.deletion_check import DeletionCheck
from iotdb_cluster.storage.maintenance.standalone import standalone_files
from iotdb_cluster.storage.tombstones import ALL_SERIES
from tests.simulator.disk import PowerCut, SimulatedDisk
from tests.storage import store_model
from tests.storage.edge_times import PARTITION, EdgeTimes, around
from tests.storage.old_files import OldFormat, old_files
from tests.support.packed_names import pack_all_names

SHARD = ShardId(7, -2)
OPTIONS = StoreOptions(compaction_files_min=2, tombstones_max=0, cache_bytes_max=10_000)
# Disk fault tests are not about eviction, and with a tiny cache much of their time goes into reloading indexes.
FAULT_OPTIONS = StoreOptions(compaction_files_min=2, tombstones_max=0)
OPS = ["write"] * 6 + ["delete", "delete", "expire", "flush", "flush", "compact", "restart", "check", "half", "copy"]
OPS += ["damage"]
STEPS_MAX = 25
steps = st.lists(st.tuples(st.sampled_from(OPS), st.integers(0, 1 << 32)), min_size=1, max_size=STEPS_MAX)


class Log:
    """A group's log, whose entries are replayed after a restart."""

    def __init__(self) -> None:
        self.entries: list[tuple[int, int, str, Any]] = [(1, 1, "open", None)]
        self.epoch, self.index = 1, 1

    def add(self, kind: str, content: Any, rng: random.Random) -> tuple[int, int, str, Any]:
        if rng.random() < 0.1:  # the slot moved away and back: the epoch grows and indexes restart
            self.epoch, self.index = self.epoch + 1, 0
        self.index += 1
        entry = (self.epoch, self.index, kind, content)
        self.entries.append(entry)
        return entry


def open_store(disk: SimulatedDisk, shared: bool = False, options: StoreOptions = OPTIONS) -> Store:
    """Open the test store. With `shared`, flushes use shared files even for a single shard."""
    store = Store.open(disk, "/data/store", options)
    store.shared_shards_min = int(shared)
    return store


def apply(target: Store, entry: tuple[int, int, str, Any]) -> None:
    epoch, index, kind, content = entry
    if kind == "open":
        target.open_shard(SHARD, (epoch, index))
    elif kind == "write":
        target.write(SHARD, epoch, index, content)
    elif kind == "delete":
        target.delete(SHARD, epoch, index, *content)
    elif kind == "rows":
        for measurement, rows in content:
            devices, times = zip(*rows, strict=True)
            target.delete_rows(SHARD, epoch, index, measurement, RowKeys.of(*factorize(devices), np.array(times)))
    elif kind == "expire":
        target.expire(SHARD, epoch, index, content)


def apply_to_model(model: store_model.Model, entry: tuple[int, int, str, Any]) -> None:
    _, _, kind, content = entry
    if kind == "write":
        model.write(content)
    elif kind == "delete":
        model.delete(*content)
    elif kind == "rows":
        for (measurement, rows), ((device, name, _), points) in product(content, model.points.items()):
            for time in [time for time in points if measurement in (None, name) and (device, time) in rows]:
                del points[time]
        for _, rows in content:
            model.edges.record_deletion(min(time for _, time in rows), max(time for _, time in rows))
    elif kind == "expire":
        model.delete(None, -(1 << 63), content - 1)


def copied_digest(disk: SimulatedDisk, copied: PinnedShard, directory: str, log: Log) -> int:
    """Copy a pinned shard into another store, apply the whole log there, and return the digest."""
    disk.make_directories(f"{directory}/{copied.name}")
    contents = {"manifest": copied.manifest}
    for info in copied.files:
        contents[info.name] = disk.open(info.path).read(0, info.bytes)
        assert crc32c(contents[info.name]) == info.crc32c
    for name, data in contents.items():
        disk.open(f"{directory}/{copied.name}/{name}", create=True).write(0, data)
    copied.release()
    other = Store.open(disk, directory, OPTIONS)
    assert not other.corrupt
    assert other.flushed(SHARD) == copied.flushed
    for entry in log.entries:
        apply(other, entry)
    return other.digest(SHARD)


def restored_digest(disk: SimulatedDisk, reader: ShardReader, directory: str) -> int:
    """Return the digest of the files without tombstones that a restore would make of a flushed shard."""
    with standalone_files(Store.open(disk, directory, FAULT_OPTIONS), reader.snapshot) as files:
        return ShardReader.unpinned(replace(reader.snapshot, files=tuple(files), memtables=(), tombstones=())).digest()


def corrupt_and_repair(
    disk: SimulatedDisk, store: Store, log: Log, model: store_model.Model, rng: random.Random
) -> Store:
    """Mark the shard as corrupt, repair it from another replica that may be ahead, and return the store.

    Writes continue during the repair, and the store may restart before or during it.
    """
    store.mark_corrupt(SHARD, "planted")
    store.persist_corruption()
    if rng.random() < 0.5:
        store.close()
        store = open_store(disk, bool(store.shared_shards_min))
        if disk.exists("/data/store/7.-2.1"):  # otherwise nothing was flushed, and the log rebuilds the shard
            assert SHARD in store.corrupt or SHARD not in store.shards() or not store.files_of(SHARD)
        for entry in log.entries:
            apply(store, entry)
    if SHARD not in store.corrupt:
        return store

    def write() -> None:
        entry = make_entry(log, model.edges, rng.choice(["write", "delete", "expire"]), rng)
        apply(store, entry)
        apply_to_model(model, entry)

    write()
    directory = store.begin_repair(SHARD)
    write()
    other = Store.open(disk, "/data/other", OPTIONS)
    for entry in log.entries[: len(log.entries) - rng.randrange(2)]:  # at least all that was frozen
        apply(other, entry)
    if rng.random() < 0.5:
        write()
    ahead: list[tuple[int, int, str, Any]] = []  # what the other replica has applied, and this one not yet
    if rng.random() < 0.5:
        applied = other.position(SHARD)
        for _ in range(rng.randint(1, 3)):
            ahead.append(make_entry(log, model.edges, rng.choice(["write", "delete", "expire"]), rng))
            apply_to_model(model, ahead[-1])
        for entry in log.entries:
            if (entry[0], entry[1]) > applied:
                apply(other, entry)
    store_model.flush(other)
    pinned = other.pin_files(SHARD)
    disk.make_directories(directory)
    for info in pinned.files:
        disk.open(f"{directory}/{info.name}", create=True).write(0, disk.open(info.path).read(0, info.bytes))
        disk.open(f"{directory}/{info.name}").sync()
    repaired = store.open_repaired(SHARD, directory, pinned.manifest)
    pinned.release()
    other.close()
    disk.remove_tree("/data/other")
    if rng.random() < 0.3:  # crash before `finish_repair`
        store.close()
        store = open_store(disk, bool(store.shared_shards_min))
        assert not store.corrupt
        for entry in log.entries:
            apply(store, entry)
        return store
    store.finish_repair(repaired)
    assert not store.corrupt
    for entry in ahead:
        apply(store, entry)
    return store


def _devices_of(blocks: list[Any]) -> list[str]:
    return [name for block in blocks for name in block.devices.names]


def make_entry(log: Log, edges: EdgeTimes, op: str, rng: random.Random) -> tuple[int, int, str, Any]:
    if op == "write":
        return log.add("write", store_model.random_blocks(rng, edges), rng)
    if op == "rows":  # one entry can delete other rows in each of several measurements
        devices = {device for *_, kind, blocks in log.entries if kind == "write" for device in _devices_of(blocks)}
        near_edges = [time for _ in range(len(PARTITION) // 6) for time in around(edges.edge(rng))]
        times = [store_model.MIN, *PARTITION, *near_edges, store_model.MAX]
        rows = list(product(sorted({*devices, "root.sg.none"}), times))
        measurements = rng.choice([[None], rng.sample("abcdef", 2)])
        sizes = rng.choices([1, len(rows) // 10, len(rows) // 2], k=len(measurements))
        content = [
            (name, dict.fromkeys(rng.sample(rows, size))) for name, size in zip(measurements, sizes, strict=True)
        ]
        return log.add("rows", content, rng)
    if op == "expire":
        before = edges.time(rng, range(40)) if rng.random() < 0.5 else rng.choice(around(store_model.MIN))
        return log.add("expire", before, rng)
    low, high = edges.bounds(rng, range(-5, 70))
    if rng.random() < 0.3:
        low, high = store_model.MIN, store_model.MAX
    return log.add("delete", (random_pattern(rng), low, high), rng)


def random_pattern(rng: random.Random) -> str:
    series = re.escape(f"root.sg.d0.{rng.choice('abcdef')}")
    either = rf"(?s:{series})|(?s:root\.sg\.d10(?:\..+)?)"
    return rng.choice([series, either, r"root\.sg\.d1\..*", r"root\.sg\.d10?\.b", r".*\.[ace]", "none"])


def unshare_files(store: Store) -> None:
    while (job := store.separate(SHARD)) is not None:
        job.run()
        job.finish()


def run_history(script: list[tuple[str, int]], seed: int) -> None:
    """Run a script on a store and on the model, and compare them at each check."""
    disk = SimulatedDisk(random.Random(seed))
    log = Log()
    model = store_model.Model()
    with store_model.tiny_pages():
        store = open_store(disk, bool(seed % 2))
        apply(store, log.entries[0])
        old: list[tuple[Any, Any, int]] = []
        copies: list[PinnedShard] = []
        for op, argument in script:
            rng = random.Random(argument)
            if op in ("write", "delete", "expire", "rows"):
                entry = make_entry(log, model.edges, op, rng)
                apply(store, entry)
                apply_to_model(model, entry)
            elif op == "flush":
                with old_files(OldFormat.drawn(argument)) if argument % 2 else nullcontext():
                    store_model.flush(store)
                assert old or store.memory_bytes() == 0
            elif op == "half":  # sealed, run but not finished: a snapshot is taken in between
                jobs = store.seal()
                with store.reader(SHARD) as reader:
                    store_model.check_reader(reader, model, rng)
                for job in reversed(jobs) if argument % 2 else jobs:
                    job.run()
                with store.reader(SHARD) as reader:
                    store_model.check_reader(reader, model, rng)
                for job in jobs:
                    job.finish()
            elif op == "compact":
                before = store.digest(SHARD)
                store_model.compact(store)
                assert store.digest(SHARD) == before
            elif op == "restart":
                store.close()
                old.clear()
                copies.clear()
                store = open_store(disk, bool(store.shared_shards_min))
                assert not store.corrupt
                for entry in log.entries:
                    apply(store, entry)
            elif op == "damage":
                for pinned, _, _ in old:
                    pinned.close()
                old.clear()
                for copied in copies:
                    copied.release()
                copies.clear()
                store = corrupt_and_repair(disk, store, log, model, rng)
            elif op == "copy":
                unshare_files(store)
                copies.append(store.pin_files(SHARD))
            else:
                with store.reader(SHARD) as reader:
                    store_model.check_reader(reader, model, rng)
                pinned = store.reader(SHARD)
                old.append((pinned, pinned.digest(), argument))
        for pinned, digest, _ in old:  # an open reader is unaffected by later changes
            assert pinned.digest() == digest
            pinned.close()
        with store.reader(SHARD) as reader:
            store_model.check_reader(reader, model, random.Random(seed))
        digest = store.digest(SHARD)
        store_model.flush(store)
        assert store.memory_bytes() == 0
        assert store.oldest_unflushed(SHARD) is None
        assert store.digest(SHARD) == digest
        for number, copied in enumerate(copies):  # the pinned files and the rest of the log give the same shard
            assert copied_digest(disk, copied, f"/data/copy{number}", log) == digest
        assert store.idle
        store.collect_garbage()
        directories = [name for name in disk.list("/data/store") if name.startswith(("7.-2.", "shared"))]
        on_disk = {
            f"/data/store/{directory}/{name}"
            for directory in directories
            for name in disk.list(f"/data/store/{directory}")
        }
        assert {path for path in on_disk if path.endswith(".chunk")} == {info.path for info in store.files_of(SHARD)}


@pytest.mark.slow
@settings(max_examples=60, deadline=None, suppress_health_check=list(HealthCheck))
@given(steps, st.integers(0, 1 << 32))
def test_store_matches_the_model_on_hypothesis_scripts(script: list[tuple[str, int]], seed: int) -> None:
    run_history(script, seed)


def random_script(rng: random.Random) -> list[tuple[str, int]]:
    """Return a random script of store operations, on average longer than those that Hypothesis generates."""
    return [(rng.choice(OPS), rng.getrandbits(32)) for _ in range(rng.randint(1, STEPS_MAX))]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(80))
def test_store_matches_the_model_after_a_random_history(seed: int) -> None:
    rng = random.Random(seed)
    run_history(random_script(rng), rng.getrandbits(32))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(16))
def test_store_matches_the_model_after_deleting_scattered_rows(seed: int) -> None:
    rng = random.Random(seed)
    run_history([(rng.choice([*OPS, *["rows"] * 5]), rng.getrandbits(32)) for _ in range(STEPS_MAX)], seed)


def deletions_across_an_edge(form: str, edge: int, rng: random.Random) -> list[tuple[int, str, Any]]:
    """Return (time to check, kind, content) of deletions whose bound is next to an edge, or on it."""
    pattern = ALL_SERIES if rng.random() < 0.7 else random_pattern(rng)
    if form == "at":  # the neighbors come first, and leave a gap of one tick
        return [(edge, "delete", (pattern, time, time)) for time in sorted(around(edge), key=lambda time: time == edge)]

    # The last deletion falls one tick short of the one before it, which it must therefore not supersede.
    times = sorted(around(edge), reverse=form == "from")
    times.append(times[-2])
    if form == "expire":
        return [(time, "expire", time) for time in times]
    end = store_model.MAX if form == "from" else store_model.MIN
    return [(time, "delete", (pattern, *sorted((time, end)))) for time in times]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_store_matches_the_model_while_deletions_cross_an_edge(seed: int) -> None:
    """In a long history, later operations hide most errors of one tick. These are short, and each step is checked."""
    rng = random.Random(f"edges {seed}")
    with store_model.tiny_pages():
        for case in product(["expire", "until", "from", "at"], ["first", "last"], ["memory", "files", "compacting"]):
            run_edge_history(*case, rng)


def run_edge_history(form: str, end: str, state: str, rng: random.Random) -> None:
    """Write a few rows, and move the bound of deletions across their first or last time."""
    disk = SimulatedDisk(random.Random(0))
    store = open_store(disk, rng.random() < 0.3, FAULT_OPTIONS)
    log = Log()
    model = store_model.Model()
    apply(store, log.entries[0])
    for _ in range(rng.choice([1, 1, 2])):
        apply(store, entry := make_entry(log, model.edges, "write", rng))
        apply_to_model(model, entry)
        if state != "memory":
            store_model.flush(store)

    first, last = model.edges.written_span(rng)
    for time, kind, content in deletions_across_an_edge(form, first if end == "first" else last, rng):
        apply(store, entry := log.add(kind, content, rng))
        apply_to_model(model, entry)
        if state == "compacting":
            store_model.compact(store)
        with store.reader(SHARD) as reader:
            store_model.check_time(reader, model, time, rng)
            if state == "files":
                expected = store_model.expected_digest(model.points)
                assert restored_digest(disk, reader, f"/data/restored{len(log.entries)}") == expected

    for maintain in (store_model.flush, store_model.compact):
        maintain(store)
        with store.reader(SHARD) as reader:
            store_model.check_time(reader, model, rng.choice(model.edges.written_span(rng)), rng)


def _run_until_cut(disk: SimulatedDisk, log: Log, rng: random.Random, model: store_model.Model) -> None:
    """Recover the store from the log, check it, and run random operations that a power cut may interrupt."""
    store = open_store(disk, rng.random() < 0.5, FAULT_OPTIONS)
    assert not store.corrupt
    for entry in log.entries:
        apply(store, entry)
    with store.reader(SHARD) as reader:
        store_model.check_reader(reader, model, rng)
    for _ in range(12):
        op = rng.choice(["write", "write", "delete", "expire", "flush", "flush", "compact"])
        if op == "flush":
            store_model.flush(store)
        elif op == "compact":
            store_model.compact(store)
        else:
            entry = make_entry(log, model.edges, op, rng)
            apply_to_model(model, entry)
            apply(store, entry)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(40))
def test_store_matches_the_model_with_sparse_columns(seed: int) -> None:
    with store_model.sparse_limits():
        run_history(random_script(random.Random(f"sparse {seed}")), seed)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_store_matches_the_model_with_packed_names(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    pack_all_names(monkeypatch)
    run_history(random_script(random.Random(f"packed {seed}")), seed)


def run_power_cuts(seed: int) -> None:
    """Cut the power repeatedly at random disk calls, and check that log replay restores the content."""
    rng = random.Random(seed)
    disk = SimulatedDisk(random.Random(seed))
    log = Log()
    model = store_model.Model()
    with store_model.tiny_pages():
        for _ in range(6):
            disk.cut_at = disk.calls + rng.randrange(1, 60)
            try:
                _run_until_cut(disk, log, rng, model)
            except PowerCut:
                disk.power_on()
        disk.cut_at = None
        _run_until_cut(disk, log, rng, model)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(60))
def test_store_recovers_all_data_after_a_power_cut(seed: int) -> None:
    run_power_cuts(seed)


@pytest.mark.parametrize("is_flushed", [False, True], ids=["tombstones in memory", "flushed tombstones"])
@pytest.mark.parametrize("shared", [False, True], ids=["own", "shared"])
def test_power_cut_while_an_unmatched_deletion_is_recorded_loses_no_other(shared: bool, is_flushed: bool) -> None:
    for call in count(1):
        rng = random.Random(call)
        disk = SimulatedDisk(random.Random(call))
        store = open_store(disk, shared, FAULT_OPTIONS)
        log = Log()
        model = store_model.Model()
        apply(store, log.entries[0])
        apply(store, entry := make_entry(log, model.edges, "write", rng))
        apply_to_model(model, entry)
        store_model.flush(store)
        (stored,) = store.files_of(SHARD)
        apply(store, log.add("delete", ("none", store_model.MIN, store_model.MAX), rng))
        if is_flushed:
            store_model.flush(store)
        store.compaction.request_merge(MergeRequest.FULL)
        check = store.compaction.pick()
        assert isinstance(check, DeletionCheck)

        # The check does not know this deletion, and must not record it as applied.
        apply(store, entry := log.add("delete", (ALL_SERIES, stored.first_time, stored.first_time), rng))
        apply_to_model(model, entry)
        disk.cut_at = disk.calls + call
        try:
            check.run()
        except PowerCut:
            disk.power_on()
            disk.cut_at = None
            _run_until_cut(disk, log, rng, model)
        else:
            break
    disk.cut_at = None
    disk.power_cut()
    assert call > 2
    assert open_store(disk).files_of(SHARD) == [stored._replace(folded=log.entries[2][:2])]
    _run_until_cut(disk, log, rng, model)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(40))
def test_disk_errors_during_flush_and_compaction_lose_no_data(seed: int) -> None:
    """Disk errors during flushes and compactions lose no data.

    A failed disk call raises SystemFault and aborts the job. A later job writes the same content.
    """
    rng = random.Random(seed)
    disk = SimulatedDisk(random.Random(seed))
    log = Log()
    model = store_model.Model()
    with store_model.tiny_pages():
        store = open_store(disk, bool(seed % 2), FAULT_OPTIONS)
        apply(store, log.entries[0])
        for round_ in range(10):
            for _ in range(3):
                entry = make_entry(log, model.edges, rng.choice(["write", "write", "delete"]), rng)
                apply_to_model(model, entry)
                apply(store, entry)
            operation = rng.choice(["write", "sync", "open", "rename", "sync_directory"])
            disk.inject(operation, skip=rng.randrange(3))
            job: Any
            for job in [*store.seal(), *filter(None, [store.compaction.pick()])]:
                try:
                    job.run()
                except SystemFault:
                    pass
                finally:
                    job.finish()
            disk.rules.clear()
            with store.reader(SHARD) as reader:
                store_model.check_reader(reader, model, rng)
            if round_ % 3 == 2:
                disk.power_cut()
                store = open_store(disk, bool(seed % 2), FAULT_OPTIONS)
                assert not store.corrupt
                for entry in log.entries:
                    apply(store, entry)
        store_model.flush(store)
        with store.reader(SHARD) as reader:
            store_model.check_reader(reader, model, rng)


def test_expiry_during_a_shard_repair_applies_to_the_repaired_copy() -> None:
    """An expiry during a shard repair also applies to the repaired copy.

    The expired points exist only in the copy that is being fetched.
    """
    disk = SimulatedDisk(random.Random(1))
    log = Log()
    rng = random.Random(1)
    written = log.add("write", store_model.random_blocks(rng, EdgeTimes()), rng)
    stores = {name: Store.open(disk, f"/data/{name}", OPTIONS) for name in ("store", "other")}
    for store in stores.values():
        for entry in (log.entries[0], written):
            apply(store, entry)
        store_model.flush(store)
    stores["store"].mark_corrupt(SHARD, "planted")
    stores["store"].persist_corruption()
    stores["store"].close()
    store = Store.open(disk, "/data/store", OPTIONS)
    directory = store.begin_repair(SHARD)
    pinned = stores["other"].pin_files(SHARD)
    expired = log.add("expire", store_model.MAX, rng)
    for replica in (store, stores["other"]):
        apply(replica, expired)
    disk.make_directories(directory)
    for info in pinned.files:
        disk.open(f"{directory}/{info.name}", create=True).write(0, disk.open(info.path).read(0, info.bytes))
    store.finish_repair(store.open_repaired(SHARD, directory, pinned.manifest))
    pinned.release()
    assert store.digest(SHARD) == stores["other"].digest(SHARD)


def test_recreated_shard_is_unaffected_by_repairs_and_readers_of_its_dropped_predecessor() -> None:
    disk = SimulatedDisk(random.Random(1))
    store = Store.open(disk, "/data/store", OPTIONS)
    store.open_shard(SHARD, (1, 1))
    store.write(SHARD, 1, 2, store_model.random_blocks(random.Random(1), EdgeTimes()))
    store_model.flush(store)
    pinned, reader = store.pin_files(SHARD), store.reader(SHARD)
    store.mark_corrupt(SHARD, "planted")
    directory = store.begin_repair(SHARD)
    store.drop_shard(SHARD)
    with pytest.raises(CorruptData, match="dropped"):
        store.open_repaired(SHARD, directory, pinned.manifest)
    store.open_shard(SHARD, (1, 3))
    disk.flip(pinned.files[0].path, 20)
    with pytest.raises(CorruptData):
        reader.digest()
    assert not store.corrupt
    reader.close()
    pinned.release()


def test_replayed_adoption_without_files_counts_as_missing_until_the_drop() -> None:
    store = Store.open(SimulatedDisk(random.Random(1)), "/data/store", OPTIONS)
    store.adopt_shard(SHARD, 3, 7, "/data/moves/removed")
    assert store.missing == store.corrupt.keys() == {SHARD}
    store.drop_shard(SHARD, (4, 9))
    assert store.missing == store.corrupt.keys() == set()


@pytest.mark.parametrize("when", ["before it is opened", "before it takes its place"])
def test_stale_repair_does_not_replace_a_newly_adopted_shard(when: str) -> None:
    """An outdated repair does not replace a shard that the store has adopted since it began.

    The slot moves away and back during the repair, so the fetched copy lacks the newer writes.
    """
    disk = SimulatedDisk(random.Random(1))
    store, other = (Store.open(disk, f"/data/{name}", OPTIONS) for name in ("store", "other"))
    for replica in (store, other):
        replica.open_shard(SHARD, (1, 1))
        replica.write(SHARD, 1, 2, store_model.random_blocks(random.Random(1), EdgeTimes()))
        store_model.flush(replica)
    pinned = other.pin_files(SHARD)
    store.mark_corrupt(SHARD, "planted")
    directory = store.begin_repair(SHARD)
    disk.make_directories(directory)
    for info in pinned.files:
        disk.open(f"{directory}/{info.name}", create=True).write(0, disk.open(info.path).read(0, info.bytes))

    def away_and_back() -> str:
        store.drop_shard(SHARD, (2, 5))
        store.adopt_shard(SHARD, 3, 7, None, "its files are not here")
        store.write(SHARD, 3, 8, store_model.random_blocks(random.Random(2), EdgeTimes()))
        return str(store.corrupt[SHARD])

    if when == "before it is opened":
        reason = away_and_back()
        with pytest.raises(CorruptData, match="dropped"):
            store.open_repaired(SHARD, directory, pinned.manifest)
    else:
        repaired = store.open_repaired(SHARD, directory, pinned.manifest)
        reason = away_and_back()
        store.finish_repair(repaired)
    store.end_repair(SHARD)
    assert store.corrupt == {SHARD: reason}
    assert store.oldest_unflushed(SHARD) == 7
    pinned.release()
    store.persist_drops()
    store.collect_garbage()
    reopened = Store.open(disk, "/data/store", OPTIONS)
    assert reopened.shards() == []  # neither the old shard nor its copy; log replay recreates the new one
