"""A list of first devices rebuilt from surviving shards keeps every device in the buckets that have its points."""

import random

import numpy as np

from iotdb_cluster.partition.buckets import BucketLayout, FirstDevices
from iotdb_cluster.partition.first_devices_recovery import ShardDevices, recover_first_devices


def packed(hashes: list[int]) -> bytes:
    return np.array(hashes, "<i4").tobytes()


def test_recovered_first_devices_keeps_every_surviving_device_in_its_buckets() -> None:
    for seed in range(400):
        rng = random.Random(seed)
        devices, enrolled, shards = rng.sample(range(-60, 60), rng.randint(1, 40)), list[int](), []
        for _ in range(rng.randint(1, 4)):
            layout = BucketLayout(rng.randint(2, 6), rng.randint(1, 4))
            written = rng.sample(devices, rng.randint(1, len(devices)))
            enrolled += FirstDevices(packed(enrolled)).unplaced(written, layout)
            first_devices = FirstDevices(packed(enrolled))
            for bucket in rng.sample(range(layout.buckets), layout.buckets - rng.randint(0, 1)):
                members = [device for device in written if first_devices.bucket_of(device, layout) == bucket]
                shards.append(ShardDevices(layout, bucket, members))
        kept = enrolled[: rng.randint(0, len(enrolled))]
        rebuilt = kept + recover_first_devices(packed(kept), shards)
        assert len(set(rebuilt)) == len(rebuilt), seed
        first_devices = FirstDevices(packed(rebuilt))
        for layout, bucket, hashes in shards:
            assert not first_devices.unplaced(hashes, layout), seed
            assert all(first_devices.bucket_of(device, layout) == bucket for device in hashes), seed


def test_recovered_first_devices_of_a_small_database_has_no_padding() -> None:
    assert recover_first_devices(packed([7]), [ShardDevices(BucketLayout(4, 64), 0, [7, 8, 9])]) == [9, 8]
