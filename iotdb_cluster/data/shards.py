"""The state that a schema slot keeps for time partitions that are divided into buckets of devices."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import filterfalse, islice
from typing import Any

import msgspec
import numpy as np

from iotdb_cluster.common.shard_keys import key_bucket, key_partition


class SpreadPartition(msgspec.Struct, frozen=True, array_like=True):
    """The bucket layout of a time partition, and the slot of each listed bucket above 0."""

    buckets: int
    fill: int
    slots: dict[int, int]


class ShardMap(msgspec.Struct, frozen=True, array_like=True):
    """The data that a reader needs to find a device's shards. Partitions that are not listed have only bucket 0."""

    first_devices: bytes
    partitions: dict[int, SpreadPartition]


@dataclass(slots=True)
class Sharding:
    """Records how a database's time partitions are divided into buckets of devices.

    `layouts` has (buckets, fill) of each partition with several buckets. `first_devices` holds little-endian
    int32 hashes.
    """

    layouts: dict[int, tuple[int, int]] = field(default_factory=dict)
    first_devices: bytes = b""
    # Both are derived from the directory.
    spread: dict[int, SpreadPartition] = field(default_factory=dict)
    further_shards: int = 0  # listed shards with a bucket above 0

    def stored_copy(self) -> Sharding:
        """Return a copy for another thread, without the fields that are derived from the directory."""
        return Sharding(self.layouts.copy(), self.first_devices)

    def enroll(self, hashes: Iterable[int], capacity: int) -> None:
        """Append new device hashes to the list of first devices until it has `capacity` entries."""
        enrolled = set(np.frombuffer(self.first_devices, "<i4").tolist())
        added = islice(filterfalse(enrolled.__contains__, dict.fromkeys(hashes)), max(0, capacity - len(enrolled)))
        self.first_devices += np.fromiter(added, "<i4").tobytes()

    def note_listed(self, key: int, slot: int) -> None:
        """Record a shard that was added to the directory."""
        if bucket := key_bucket(key):
            partition = key_partition(key)
            slots = self.spread[partition].slots if partition in self.spread else {}
            self.spread[partition] = SpreadPartition(*self.layouts[partition], {**slots, bucket: slot})
            self.further_shards += 1

    def remove(self, partition: int) -> None:
        """Remove a retired partition's bucket layout. The first devices stay, because coordinators have copies."""
        self.layouts.pop(partition, None)
        if (spread := self.spread.pop(partition, None)) is not None:
            self.further_shards -= len(spread.slots)

    def layout_to_record(self, key: int) -> tuple[int, int] | None:
        """Return the bucket layout to store with a listed shard, or None for bucket 0."""
        return self.layouts[key_partition(key)] if key_bucket(key) else None

    def shard_map(self) -> ShardMap | None:
        """Return an immutable copy of the list of first devices and layouts, or None if all data is in bucket 0."""
        return ShardMap(self.first_devices, dict(self.spread)) if self.spread else None

    def to_json(self) -> list[Any]:
        """Return the fields to append to a database's state. Without sharding there are none, as older nodes expect."""
        layouts = [[partition, *layout] for partition, layout in self.layouts.items()]
        return [layouts, self.first_devices.hex()] if layouts or self.first_devices else []

    @classmethod
    def from_json(cls, fields: list[Any]) -> Sharding:
        """Restore the layouts and the first devices. The caller must then call `note_listed` for each listed shard."""
        layouts, first_devices = fields or ([], "")
        return cls({partition: (buckets, fill) for partition, buckets, fill in layouts}, bytes.fromhex(first_devices))
