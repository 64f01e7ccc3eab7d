"""Finds the shards that hold the points of some devices. Pure functions, which may run on a worker."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from itertools import chain
from typing import NamedTuple

from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.shard_keys import key_bucket, shard_key
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.data.shards import ShardMap
from iotdb_cluster.data.state import DatabaseState
from iotdb_cluster.partition.buckets import (
    BucketLayout,
    Buckets,
    FirstDevices,
    HashedDatabase,
    bucket_hashes,
    first_devices_of,
    members_by_bucket,
)
from iotdb_cluster.partition.slots import SlotMap
from iotdb_cluster.query.requests import DevicePart

CACHED_DEVICES_MIN = tunable(1_000, tests=(2,))  # shorter lists of devices are hashed each time
BUCKETS_CACHE_BYTES = 8 << 20
_bucket_cache = Cache[tuple[str, str, str, FirstDevices, BucketLayout], int | Buckets](
    "device_buckets", bytes_max=BUCKETS_CACHE_BYTES
)


class ShardRoute(NamedTuple):
    """The shards that store a subset of a request's devices, as (key, slot) in time order.

    `members` has the indexes of those devices, or is None for all. The shards of a route never overlap in time. Those
    of two routes do only if the routes have different members, or are for `EVERY_DEVICE`.
    """

    members: Int64Array | None
    shards: list[tuple[int, int]]


class ShardDirectory(NamedTuple):
    """The shards of a database within some time range. `partitions` is in ascending order."""

    database: HashedDatabase
    slot_map: SlotMap
    partitions: Sequence[int]
    shard_map: ShardMap | None

    @classmethod
    def of(cls, database: HashedDatabase, slot_map: SlotMap, state: DatabaseState) -> ShardDirectory:
        """Return a database's complete shard directory from a local replica."""
        return cls(database, slot_map, state.partitions(), state.sharding.shard_map())

    def between(self, low: int, high: int, interval: int) -> ShardDirectory:
        """Return the directory restricted to the partitions that overlap the time range [low, high]."""
        first = INT64_MIN if low == INT64_MIN else low // interval
        last = INT64_MAX if high == INT64_MAX else high // interval
        return self._with_partitions(
            self.partitions[bisect_left(self.partitions, first) : bisect_right(self.partitions, last)]
        )

    def split(self, count: int, *, oldest: bool) -> tuple[ShardDirectory, ShardDirectory]:
        """Split the directory into its `count` newest, or oldest, partitions and the rest."""
        partitions = self.partitions
        taken, rest = (partitions[:count], partitions[count:]) if oldest else (partitions[-count:], partitions[:-count])
        return self._with_partitions(taken), ShardDirectory(self.database, self.slot_map, rest, self.shard_map)

    def _with_partitions(self, partitions: Sequence[int]) -> ShardDirectory:
        shard_map = self.shard_map
        if shard_map is not None and shard_map.partitions.keys().isdisjoint(partitions):
            shard_map = None
        return ShardDirectory(self.database, self.slot_map, partitions, shard_map)

    def all(self) -> ShardRoute:
        """Return all shards. Unlike those of other routes they overlap in time, so they cannot be read together."""
        spread = {} if self.shard_map is None else self.shard_map.partitions
        shards = []
        for partition in self.partitions:
            shards.append((partition, self.slot_map.slot_of(self.database.path, partition)))
            slots = spread[partition].slots if partition in spread else {}
            shards += [(shard_key(partition, bucket), slot) for bucket, slot in sorted(slots.items())]
        return ShardRoute(None, shards)

    def routes(self, devices: Callable[[], Sequence[str]]) -> list[ShardRoute]:
        """Group devices by the shards that store them. The first route is for all devices, and may have no shards."""
        slot_of, database = self.slot_map.slot_of, self.database.path
        if self.shard_map is None:
            return [ShardRoute(None, [(partition, slot_of(database, partition)) for partition in self.partitions])]
        names, first_devices = devices(), first_devices_of(self.shard_map.first_devices)
        common = ShardRoute(None, [])
        by_layout: dict[BucketLayout, list[tuple[int, ShardRoute]]] = {}
        for partition in self.partitions:
            spread = self.shard_map.partitions.get(partition)
            if spread is None:
                common.shards.append((partition, slot_of(database, partition)))
                continue
            layout = BucketLayout(spread.buckets, spread.fill)
            if layout not in by_layout:
                buckets = _buckets_of(self.database, names, first_devices, layout)
                by_layout[layout] = (
                    [(buckets, common)]
                    if isinstance(buckets, int)
                    else [(bucket, ShardRoute(members, [])) for bucket, members in members_by_bucket(buckets)]
                )
            for bucket, route in by_layout[layout]:
                slot = spread.slots.get(bucket) if bucket else slot_of(database, partition)
                if slot is not None:
                    route.shards.append((shard_key(partition, bucket), slot))
        routes = (route for _, route in chain.from_iterable(by_layout.values()))
        return [common, *(route for route in routes if route is not common and route.shards)]

    def part_routes(self, parts: Sequence[DevicePart], indexes: Sequence[int]) -> list[ShardRoute]:
        """Return the routes for the devices of the parts at `indexes`, numbering the devices consecutively."""
        if parts[indexes[0]].is_whole_database:
            return self._bucket_routes()
        return self.routes(lambda: [*chain.from_iterable(parts[index].devices for index in indexes)])

    def _bucket_routes(self) -> list[ShardRoute]:
        """Return all shards, with a route for each bucket number."""
        by_bucket: dict[int, list[tuple[int, int]]] = {0: []}
        for key, slot in self.all().shards:
            by_bucket.setdefault(key_bucket(key), []).append((key, slot))
        return [ShardRoute(None, shards) for shards in by_bucket.values()]


def _buckets_of(
    database: HashedDatabase, devices: Sequence[str], first_devices: FirstDevices, layout: BucketLayout
) -> int | Buckets:
    """Return the bucket of each device. Queries over a fleet repeat the same long lists, so those are cached."""
    if len(devices) < CACHED_DEVICES_MIN:
        return first_devices.buckets_of(bucket_hashes(database, devices), layout)
    key = "\0".join(devices), database.path, database.hashed_path, first_devices, layout
    buckets = _bucket_cache.get(key)
    if buckets is None:
        buckets = first_devices.buckets_of(bucket_hashes(database, devices), layout)
        _bucket_cache.put(key, buckets, len(key[0]) + len(devices))
    return buckets
