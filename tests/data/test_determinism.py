"""Replicas that apply the same log have the same content, whenever they flush, checkpoint, restart or lose power."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable

import numpy as np
import pytest

from iotdb_cluster.common.blocks import Block, RowBlock, Tablet, shape_of
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.request_ids import NO_REQUEST, RequestId
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.data.bodies import EntryKind
from iotdb_cluster.data.content import PinnedContent
from iotdb_cluster.data.deletes import DeleteProgress, due_actions
from iotdb_cluster.data.entries import (
    AlterSeries,
    DeleteIntent,
    DropDatabaseEntry,
    EnsureSeries,
    EntryHeader,
    Expire,
    IntentKind,
    ListPartition,
    encode,
    encode_insert,
)
from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.data.moves import OwnSlots
from iotdb_cluster.schema import PathPattern, SeriesChange, SeriesSpec
from tests.simulator.disk import PowerCut, SimulatedDisk

DATABASES = {5: "root.sg", 6: "root.other"}
KINDS = {"a": DataType.INT64, "b": DataType.DOUBLE, "c": DataType.TEXT, "d": DataType.BOOLEAN}
DIRECTORY = "/data/group1"


def random_block(random_: random.Random, path: str) -> Block:
    names = tuple(random_.sample(list(KINDS), random_.randrange(1, 4)))
    shape = shape_of(names, tuple(KINDS[name] for name in names))
    rows = random_.randrange(1, 6)
    times = np.array([random_.randrange(20) for _ in range(rows)], np.int64)
    device = f"{path}.d{random_.randrange(2)}"
    if not shape.has_text and random_.random() < 0.5:
        table = np.zeros(rows, shape.row_dtype)
        table["time"] = times
        raw = table.view(np.uint8).reshape(rows, -1)
        for position, kind in enumerate(shape.types):
            table[f"c{position}"] = [random_.randrange(2) for _ in range(rows)]
            raw[:, shape.row_dtype.fields[f"c{position}"][1] - 1] = int(kind)
        return RowBlock(device, shape, table.tobytes())
    cells = {DataType.TEXT: lambda: f"x{random_.randrange(9)}", DataType.BOOLEAN: lambda: random_.random() < 0.5}
    columns = []
    for kind in shape.types:
        cell: Callable[[], object] = cells.get(kind, lambda: random_.randrange(99))
        columns.append(Column.of(kind, [None if random_.random() < 0.2 else cell() for _ in range(rows)]))
    return Tablet(device, shape, times, columns)


def random_log(seed: int, length: int, taken: Counter[EntryKind] | None = None) -> list[bytes]:
    """Return a random log with many kinds of entries. `taken` counts the successful entries by kind."""
    random_ = random.Random(seed)
    log = [encode(EntryHeader(NO_REQUEST), OwnSlots(((100, 109, 1), (200, 209, 1)), 1))]
    guide = DataGroup.open(1, SimulatedDisk(), DIRECTORY)
    guide.apply(1, 1, log[0])
    epochs = dict.fromkeys([*range(100, 110), *range(200, 210)], 1)
    meta_index, dropped = 1, False
    listed: set[tuple[int, int]] = set()

    def header(group: int, partition: int) -> EntryHeader:
        slot = (100 if group == 5 else 200) + partition
        request = RequestId(random_.randrange(1, 3), 1, len(log) + 1 - random_.randrange(2), max(1, len(log) - 50))
        intents = guide.intents(group)
        return EntryHeader(request, group, slot, epochs[slot], (len(intents) and intents[-1].number) or 9, partition)

    while len(log) < length:
        group = random_.choice([5, 5, 6])
        path, partition = DATABASES[group], random_.randrange(3)
        draw = random_.random()
        if draw < 0.45:
            blocks = [random_block(random_, path) for _ in range(random_.randrange(1, 4))]
            payload = encode_insert(header(group, partition), blocks)
        elif draw < 0.55:
            specs = tuple(
                SeriesSpec.default(f"{path}.d{i}.{name}", kind) for i in (0, 1) for name, kind in KINDS.items()
            )
            payload = encode(header(group, 0), EnsureSeries(path, specs))
        elif draw < 0.65:
            payload = encode(
                header(group, 0)._replace(shard_key=partition), ListPartition((group - 4) * 100 + partition)
            )
            if (group, partition) in listed and not guide.is_dropped(group) and random_.random() < 0.7:
                opening = guide.listed(group, partition)[1]
                payload = encode(header(group, partition), opening)
        elif draw < 0.7:
            pattern = PathPattern.parse(f"{path}.d{random_.randrange(2)}.{random_.choice('abcd*')}")
            kind = random_.choice(list(IntentKind))
            low = random_.randrange(20) if kind is IntentKind.RANGE else -(2**63)
            payload = encode(header(group, 0), DeleteIntent(kind, (pattern,), low))
        elif draw < 0.88:
            progress = DeleteProgress()
            if random_.random() < 0.5:
                progress.done = {(database, n): {0, 1, 2} for database in DATABASES for n in range(length)}
            actions = list(due_actions(guide, progress))
            if not actions:
                continue
            action = random_.choice(actions)
            payload = encode(action.header._replace(slot_epoch=epochs[action.header.slot]), action.body)
        elif draw < 0.93:
            payload = encode(header(group, 0), Expire(random_.randrange(8)))
        elif draw < 0.96:
            change = SeriesChange.upsert(tags={"k": str(random_.randrange(5))})
            payload = encode(header(group, 0), AlterSeries(f"{path}.d0.a", change))
        elif draw < 0.98:
            meta_index += 1
            slot = random_.choice(list(epochs))
            epochs[slot] += 1
            payload = encode(EntryHeader(NO_REQUEST), OwnSlots(((slot, slot, epochs[slot]),), meta_index))
        elif draw < 0.985 and not dropped and len(log) > length // 2:
            dropped = True
            payload = encode(EntryHeader(NO_REQUEST, 6), DropDatabaseEntry(meta_index))
        else:
            payload = b""
        log.append(payload)
        result = guide.apply(len(log), 1, payload)
        kind_of = EntryKind(payload[1]) if payload else None
        if kind_of is EntryKind.LIST_PARTITION and result.error is None:
            listed.add((group, partition))
        if taken is not None and kind_of is not None:
            taken[kind_of] += result.error is None
    return log


def flush_one(group: DataGroup, random_: random.Random) -> None:
    shards = group.store.shards()
    for job in group.store.seal(random_.sample(shards, 1) if shards else []):
        job.run()
        job.finish()


@pytest.mark.parametrize("seed", range(8))
def test_digest_ignores_entries_applied_after_it_was_requested(seed: int) -> None:
    """A data group's digest ignores entries that are applied after it was requested.

    The digest is computed while the group applies entries and makes a checkpoint.
    """
    log = random_log(seed, 160, Counter())
    group = DataGroup.open(1, SimulatedDisk(), DIRECTORY)
    group.apply_many(1, [1] * 80, log[:80])
    expected = group.digest()
    with PinnedContent(group) as content:
        contents = content.digests()
    with group.digester() as digest, PinnedContent(group) as content:
        group.freeze()
        for index in range(81, 161):
            group.apply(index, 1, log[index - 1])
        assert digest.compute() == expected
        assert content.digests() == contents
    assert group.digest() != expected


@pytest.mark.slow
def test_replicas_with_equal_logs_have_equal_content_despite_flushes_and_restarts() -> None:
    taken: Counter[EntryKind] = Counter()
    for seed in range(12):
        log = random_log(seed, 200, taken)
        random_ = random.Random(seed)
        plain = DataGroup.open(1, SimulatedDisk(), DIRECTORY)
        plain.apply_many(1, [1] * len(log), log)
        disk = SimulatedDisk()
        group = DataGroup.open(1, disk, DIRECTORY)
        index = 0
        while index < len(log):
            step = random_.randrange(1, 20)
            results = group.apply_many(index + 1, [1] * len(log[index : index + step]), log[index : index + step])
            index += len(results)
            draw = random_.random()
            if draw < 0.3:
                group.checkpoint_now()
            elif draw < 0.6:
                flush_one(group, random_)
            elif draw < 0.8:
                group = DataGroup.open(1, disk, DIRECTORY)
                index = group.applied
        assert group.digest() == plain.digest()
        assert group.dump_state() == plain.dump_state()
        reopened = DataGroup.open(1, disk, DIRECTORY)
        reopened.apply_many(reopened.applied + 1, [1] * (len(log) - reopened.applied), log[reopened.applied :])
        assert reopened.digest() == plain.digest()
    tested_elsewhere = (
        EntryKind.CREATE_SERIES,
        EntryKind.DROP_DATABASE,
        *(kind for kind in EntryKind if kind >= EntryKind.FENCE),
    )
    assert min(taken[kind] for kind in EntryKind if kind not in tested_elsewhere) > 10


def run_replica(disk: SimulatedDisk, log: list[bytes], seed: int) -> None:
    """Apply a log with random flushes and checkpoints, as a node would."""
    random_ = random.Random(seed)
    group = DataGroup.open(1, disk.mount(), DIRECTORY)
    while group.applied < len(log):
        position = group.applied
        part = log[position : position + 12]
        group.apply_many(position + 1, [1] * len(part), part)
        if random_.random() < 0.4:
            flush_one(group, random_)
        if random_.random() < 0.4:
            group.checkpoint_now()
    group.checkpoint_now()


@pytest.mark.slow
def test_group_recovers_from_a_power_cut_at_any_disk_call() -> None:
    log = random_log(8, 90)
    plain = DataGroup.open(1, SimulatedDisk(), DIRECTORY)
    plain.apply_many(1, [1] * len(log), log)
    expected = plain.digest()
    whole = SimulatedDisk(random.Random(0))
    run_replica(whole, log, 1)
    cuts = 0
    for call in range(1, whole.calls, 3):
        disk = SimulatedDisk(random.Random(call))
        disk.cut_at = call
        try:
            run_replica(disk, log, 1)
        except PowerCut:
            cuts += 1
        disk.cut_at = None
        disk.power_on()
        group = DataGroup.open(1, disk.mount(), DIRECTORY)
        group.apply_many(group.applied + 1, [1] * (len(log) - group.applied), log[group.applied :])
        assert group.store.corrupt == {}
        assert group.digest() == expected, f"power cut at call {call}"
    assert cuts > 20


def test_corrupt_checkpoint_error_names_the_file() -> None:
    disk = SimulatedDisk()
    group = DataGroup.open(1, disk, DIRECTORY)
    group.apply_many(1, [1] * 60, random_log(1, 60))
    group.checkpoint_now()
    for name in [name for name in disk.list(DIRECTORY) if name.endswith(".ckpt")]:
        disk.flip(f"{DIRECTORY}/{name}", 30)
        with pytest.raises(CorruptData, match=name):
            DataGroup.open(1, disk, DIRECTORY)
        disk.flip(f"{DIRECTORY}/{name}", 30)
    assert DataGroup.open(1, disk, DIRECTORY).applied == 60


def test_checkpoint_does_not_rewrite_an_unchanged_schema() -> None:
    disk = SimulatedDisk()
    log = random_log(2, 120)
    group = DataGroup.open(1, disk, DIRECTORY)
    group.apply_many(1, [1] * 120, log)
    group.checkpoint_now()
    before = [name for name in disk.list(DIRECTORY) if name.startswith("schema-")]
    assert before
    for _ in range(2):
        group.apply(group.applied + 1, 1, encode(EntryHeader(NO_REQUEST), OwnSlots(((7, 7, 1),), 999)))
        assert all(blob.tree is None for blob in group.freeze().schemas)
        group.checkpoint_now()
        group = DataGroup.open(1, disk, DIRECTORY)
    assert [name for name in disk.list(DIRECTORY) if name.startswith("schema-")] == before
    assert len([name for name in disk.list(DIRECTORY) if name.startswith("state-")]) == 1
