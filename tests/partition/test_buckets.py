"""Buckets: the functions that stored data depends on, and how evenly devices and buckets are spread."""

from collections import Counter

import numpy as np
import pytest

from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.shard_keys import BUCKETS_MAX, key_bucket, key_partition, shard_key
from iotdb_cluster.data.shards import Sharding
from iotdb_cluster.partition.balance import even_moves
from iotdb_cluster.partition.buckets import BucketLayout, FirstDevices, bucket_slot, device_hashes
from iotdb_cluster.partition.slots import SlotMap
from iotdb_cluster.partition.table import PartitionTable


def fleet(count: int) -> list[int]:
    return device_hashes(f"root.fleet.d{number}" for number in range(count))


def joined(owners: list[int], groups: int) -> list[int]:
    owners = list(owners)
    for (_, target), slots in even_moves(owners, range(1, groups + 1)).items():
        for slot in slots:
            owners[slot] = target
    return owners


def slots_of(owners: list[int], partition: int) -> list[int]:
    owned: dict[int, list[int]] = {}
    for slot, owner in enumerate(owners):
        owned.setdefault(owner, []).append(slot)
    schema, first = SlotMap().schema_slot_of("root.fleet"), SlotMap().slot_of("root.fleet", partition)
    return [first, *(bucket_slot(owned, schema, first, bucket, len(owned)) for bucket in range(1, len(owned)))]


def test_device_hashes_buckets_and_shard_keys_are_stable() -> None:
    hashes = device_hashes(["foo", "root.fleet.d0", "root.plant.`größe 1`"])
    assert hashes == [-156_908_512, -1_339_840_553, 288_832_200]
    assert [FirstDevices().bucket_of(device_hash, BucketLayout(12, 64)) for device_hash in hashes] == [8, 7, 0]
    assert [shard_key(2_817, 0), shard_key(2_817, 1), shard_key(-1, 2)] == [2_817, 2**55 + 2_817, 2**56 - 1]


@pytest.mark.parametrize("partition", [0, -1, 2_817, INT64_MIN // 1_000, INT64_MAX // 1_000])
def test_shard_key_round_trips_any_partition_and_bucket(partition: int) -> None:
    for bucket in range(BUCKETS_MAX):
        key = shard_key(partition, bucket)
        assert (key_partition(key), key_bucket(key)) == (partition, bucket)
        assert INT64_MIN <= key <= INT64_MAX


def test_a_placed_device_keeps_its_bucket_however_the_first_devices_grows() -> None:
    rng, hashes, sharding = np.random.default_rng(1), fleet(200), Sharding()
    layouts, decided = [BucketLayout(2, 3), BucketLayout(5, 4), BucketLayout(12, 8)], {}
    for _ in range(200):
        layout = layouts[rng.integers(len(layouts))]
        call = rng.choice(hashes, rng.choice([1, 2, 40], p=[0.6, 0.37, 0.03])).tolist()
        sharding.enroll(FirstDevices(sharding.first_devices).unplaced(call, layout), layout.capacity)
        first_devices = FirstDevices(sharding.first_devices)
        assert not first_devices.unplaced(call, layout)
        buckets = np.broadcast_to(first_devices.buckets_of(call, layout), len(call)).tolist()
        for device, bucket in zip(call, buckets, strict=True):
            assert decided.setdefault((layout, device), bucket) == bucket == first_devices.bucket_of(device, layout)
            assert 0 <= bucket < layout.buckets


@pytest.mark.parametrize(
    ("devices", "buckets", "used", "share_max"),
    [(10, 12, 1, 1.0), (200, 12, 4, 0.32), (2_000, 4, 4, 0.28), (100_000, 12, 12, 0.087)],
)
def test_number_of_used_buckets_grows_with_the_device_count(
    devices: int, buckets: int, used: int, share_max: float
) -> None:
    hashes, layout, sharding = fleet(devices), BucketLayout(buckets, 64), Sharding()
    sharding.enroll(hashes, layout.capacity)
    counts = Counter(np.broadcast_to(FirstDevices(sharding.first_devices).buckets_of(hashes, layout), devices).tolist())
    assert len(counts) == used
    assert max(counts.values()) <= share_max * devices


def test_each_group_gets_one_bucket_and_a_new_node_takes_at_most_one() -> None:
    owners, taken = list(PartitionTable.initial([1, 2, 3]).owners), []
    for groups in range(4, 13):
        before, owners = owners, joined(owners, groups)
        for partition in range(2_800, 2_808):
            assert sorted(owners[slot] for slot in slots_of(owners, partition)) == list(range(1, groups + 1))
            taken.append(sum(owners[slot] == groups for slot in slots_of(before, partition)))
    assert max(taken) == 1
    assert sum(taken) > 0.7 * len(taken)
