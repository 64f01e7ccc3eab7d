"""The number of a shard's points equals the model's, and comes from metadata wherever no change cuts a file."""

from __future__ import annotations

import random
import re
from collections import Counter
from contextlib import nullcontext
from unittest.mock import patch

import numpy as np
import pytest

from iotdb_cluster.common.blocks import Devices, Tablet, shape_of
from iotdb_cluster.common.cache import cache_statistics, clear_caches
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage import ShardId, ShardReader, Store
from iotdb_cluster.storage.chunk.pages import PageReader
from iotdb_cluster.storage.read.point_count import count_each, count_points, counting_batches
from iotdb_cluster.storage.tombstones import Tombstone
from tests.storage import store_model
from tests.storage.old_files import OldFormat, old_files
from tests.storage.test_model import SHARD
from tests.storage.test_page_copies import DEVICES, Fleet
from tests.storage.weeks import Weeks


def counted(store: Store) -> int:
    with store.reader(SHARD) as reader:
        return count_points(reader)


@pytest.mark.parametrize("seed", range(8))
def test_count_matches_the_model_after_each_change(seed: int) -> None:
    fleet = Fleet(seed)
    rng = fleet.rng
    with store_model.tiny_pages() if seed % 2 else nullcontext():
        for change in ["write", *rng.choices(["write", "delete", "rows", "expire", "merge"], [6, 2, 2, 1, 1], k=11)]:
            first = rng.randrange(0, 24, 4)
            if change == "write":
                devices = rng.sample(DEVICES[:6], rng.choice([1, 4]))
                shape = rng.choice(["a", "abc", "d"]), rng.choice([0, 0.3])
                fleet.apply("write", [fleet.tablet(devices, range(first, first + rng.choice([4, 5])), *shape)])
            elif change == "delete":
                fleet.delete(rng.choice(DEVICES[:6]), rng.choice([".*", "a"]), first, first + rng.choice([0, 9]))
            elif change == "rows":
                fleet.apply("rows", [(rng.choice([None, "a"]), {(device, first): None for device in DEVICES[:3]})])
            elif change == "expire":
                fleet.apply("expire", first // 2)
            else:
                fleet.merge()
            if rng.random() < 0.7:
                with old_files(OldFormat.drawn(seed)) if rng.random() < 0.3 else nullcontext():
                    store_model.flush(fleet.store)
            assert counted(fleet.store) == sum(map(len, fleet.model.points.values()))


def test_files_with_one_common_time_count_its_points_once() -> None:
    fleet = Fleet()
    for times in (range(4, 20), range(5), range(19, 22)):
        fleet.write(DEVICES[:1], times, "a")
        assert counted(fleet.store) == sum(map(len, fleet.model.points.values()))


def test_points_of_other_shards_in_a_shared_file_do_not_count() -> None:
    fleet = Fleet()
    other = ShardId(SHARD.database_id, SHARD.shard_key + 1)
    fleet.store.shared_shards_min = 1
    fleet.store.open_shard(other, (1, 0))
    fleet.store.write(other, 1, 1, [fleet.tablet(DEVICES, [100])])
    fleet.write(DEVICES[:2], range(3), "a")
    assert counted(fleet.store) == 6


@pytest.mark.parametrize("seed", range(6))
def test_shards_that_are_counted_together_match_the_model(seed: int) -> None:
    with store_model.tiny_pages() if seed % 2 else nullcontext():
        weeks = Weeks(seed, shared=True)
        expected: dict[ShardReader, int] = {}
        for _ in range(3):  # the readers of earlier states stay open, so a shard has several with the same times
            for _ in range(2):
                weeks.write_at_random()
                store_model.flush(weeks.store)
                weeks.delete_at_random()
                store_model.flush(weeks.store)
            weeks.delete_at_random()
            expected |= {weeks.store.reader(shard): weeks.point_count(shard) for shard in weeks.store.shards()}
            store_model.flush(weeks.store)
        for readers in (expected, list(expected)[-len(weeks.store.shards()) :]):
            batches = counting_batches(readers)
            assert 0 < len(batches) < len(readers) == sum(map(len, batches))
            for batch in batches:
                assert count_each(batch) == [expected[reader] for reader in batch]


def test_reads_of_a_shared_file_do_not_grow_with_its_shards() -> None:
    def reads(shards: int) -> int:
        weeks = Weeks(shared=True)
        weeks.write(["d0", "d1"], "ab", range(shards), nulls=0.3)
        store_model.flush(weeks.store)
        (batch,) = counting_batches(map(weeks.store.reader, weeks.store.shards()))
        with patch.object(PageReader, "read", autospec=True, side_effect=PageReader.read) as read:
            assert count_each(batch) == list(map(weeks.point_count, weeks.store.shards()))
        return read.call_count

    assert 0 < reads(100) == reads(10)


def test_count_reports_a_missing_file() -> None:
    fleet = Fleet()
    fleet.write(DEVICES, range(3))
    fleet.disk.remove(fleet.path)
    with pytest.raises(CorruptData):
        counted(fleet.store)
    assert SHARD in fleet.store.corrupt


def reads_after_restart(devices: int, rows: int, change: str) -> Counter[str]:
    """Count the points of two consecutive files, and return the number of reads of each kind of section."""
    fleet = Fleet()
    names = [f"root.sg.d{number:05}" for number in range(devices)]
    owners = Devices(names, np.arange(devices, dtype=np.int32).repeat(rows))
    for half in range(2):
        times = np.tile(half * rows + np.arange(rows), devices)
        tablet = Tablet(owners, shape_of(("a",), (DataType.DOUBLE,)), times, [Column(DataType.DOUBLE, times / 2)])
        fleet.index += 1
        fleet.store.write(SHARD, 1, fleet.index, [tablet])
        store_model.flush(fleet.store)
    if change == "update":
        fleet.write([names[3]], [1], "a")
    elif change == "delete":
        fleet.delete(names[3], low=1, high=2)
    store_model.flush(fleet.store)
    fleet.store.close()
    store = Store.open(fleet.disk, "/s")
    with patch.object(PageReader, "read", autospec=True, side_effect=PageReader.read) as read:
        assert counted(store) == 2 * devices * rows - 2 * (change == "delete")
    return Counter(call.args[-1] for call in read.call_args_list)


def test_unchanged_files_are_counted_from_their_indexes_and_heads() -> None:
    reads = reads_after_restart(3_000, 4, "")
    assert reads["a table group"] == 2
    assert reads.total() <= 4


@pytest.mark.parametrize("change", ["update", "delete"])
@pytest.mark.parametrize(("devices", "rows"), [(2_000, 20), (40, 1_000)])
def test_reads_for_a_changed_device_do_not_grow_with_the_fleet(change: str, devices: int, rows: int) -> None:
    reads = reads_after_restart(devices, rows, change)
    assert reads["a page"] <= 10
    assert reads_after_restart(3 * devices, rows, change) == reads


def test_search_for_a_literal_node_never_hides_a_match() -> None:
    rng = random.Random(1)
    nodes = ["a", "b", "ab", "ab?", "a{2}", "[^.]+", r"(?:a\.b\.)?a", "(?:a|b)", r"\x61", r"b\.?", "a|b", r"a\.b", ".*"]
    paths = [".".join(rng.choices(["a", "b", "ab", "aa"], k=rng.randint(2, 4))) for _ in range(40)]
    for _ in range(300):
        alternatives = (r"\.".join(rng.choices(nodes, k=rng.randint(2, 4))) for _ in range(rng.randint(1, 2)))
        pattern = "|".join(f"(?s:{alternative})" for alternative in alternatives)
        for path in paths:
            device, measurement = path.split(".", 1) if rng.random() < 0.5 else path.rsplit(".", 1)
            (is_covered,) = Tombstone((1, 1), pattern, 0, 0).covers_each([device], measurement)
            assert is_covered == bool(re.fullmatch(pattern, path)), (pattern, path)


def test_devices_without_the_tag_of_a_deletion_are_not_matched_one_by_one() -> None:
    tombstone = Tombstone((1, 1), r"(?s:root\.[^.]+\.d99\.[^.]+)", 0, 0)
    clear_caches()
    assert tombstone.prefixes == ("root.",)  # its literals share the cache of compiled patterns
    entries = cache_statistics()["tombstone_patterns"].entries
    assert not tombstone.covers_each(DEVICES, "a").any()
    assert cache_statistics()["tombstone_patterns"].entries == entries
    assert tombstone.covers_each(["root.sg.d99"], "a").all()
    assert cache_statistics()["tombstone_patterns"].entries == entries + 1
