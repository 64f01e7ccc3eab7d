"""Splits the rows of an insert among shards, using a cache of how devices are assigned to buckets."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.shard_keys import BUCKETS_MAX, FIRST_DEVICES_MAX, key_bucket, key_partition, shard_key
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef
from iotdb_cluster.coordinator.write.parts import WritePart
from iotdb_cluster.data.schema_outcomes import (
    ShardListing,
)
from iotdb_cluster.data.splitting import Batch
from iotdb_cluster.partition.buckets import (
    UNDIVIDED,
    BucketLayout,
    FirstDevices,
    bucket_hashes,
    bucket_slot,
    members_by_bucket,
)

RECENT_PARTITIONS, UPCOMING_PARTITIONS = 1_000, 100  # around the current partition; exempt from the partition limit
LAYOUTS_MAX = 100_000
FIRST_DEVICES_BYTES_MAX = 64 << 20
_LIST_BYTES, _DEVICE_BYTES = 500, 130
_EMPTY = FirstDevices()


class ShardLayouts:
    """Caches the bucket layouts of partitions and the first devices of databases, and proposes new layouts.

    A layout is fixed for a generation of its partition, which the shards check. Lists of first devices only grow.
    """

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._layouts = Cache[tuple[int, int], tuple[BucketLayout, int]]("partition_layouts", entries_max=LAYOUTS_MAX)
        self._first_devices = Cache[int, FirstDevices]("write_rosters", bytes_max=FIRST_DEVICES_BYTES_MAX)
        self._owned: tuple[int, dict[int, list[int]]] = (-1, {})  # by the version of the slot table

    def layout(self, database: DatabaseRef, partition: int) -> BucketLayout | None:
        """Return the layout of a partition, or None if it is not cached."""
        return self.listing(database, partition)[0]

    def listing(self, database: DatabaseRef, partition: int) -> tuple[BucketLayout | None, int]:
        """Return the cached layout and generation of a partition."""
        return self._layouts.get((database.id, partition)) or (None, 0)

    def evict(self, database: DatabaseRef, partition: int) -> None:
        self._layouts.pop((database.id, partition))

    def first_devices(self, database: DatabaseRef) -> FirstDevices:
        """Return the part of a database's list of first devices that is cached."""
        return self._first_devices.get(database.id) or _EMPTY

    def record(self, database: DatabaseRef, partition: int, listed: ShardListing) -> None:
        """Cache a time partition's bucket layout and its database's first devices.

        `listed` is the schema slot's response to adding the partition's bucket 0 to the shard directory.
        """
        layout = BucketLayout(listed.buckets, listed.fill)
        self._layouts.put((database.id, partition), (layout, listed.generation or 0))
        packed = bytes.fromhex(listed.first_devices)
        if len(packed) > 4 * len(self.first_devices(database)):
            first_devices = FirstDevices(packed)
            self._first_devices.put(database.id, first_devices, _LIST_BYTES + _DEVICE_BYTES * len(first_devices))

    def clear(self) -> None:
        self._layouts.clear()
        self._first_devices.clear()

    def is_spread(self, database: DatabaseRef) -> bool:
        """Return whether the database is known to have more devices than its first bucket takes."""
        return len(self.first_devices(database)) > self._node.settings.shard_min_devices

    def buckets(self, database: DatabaseRef, partition: int, devices: Sequence[str]) -> frozenset[int] | None:
        """Return the buckets that these devices are expected in; None if the partition is not known to be divided."""
        layout = self.layout(database, partition)
        if layout is None or layout == UNDIVIDED:
            return None
        buckets = self.first_devices(database).buckets_of(bucket_hashes(database, devices), layout)
        return frozenset([buckets] if isinstance(buckets, int) else buckets.tolist())

    # --- proposals; the first one that reaches the schema slot wins ---------------------------------------------------

    def proposed_layout(self, database: DatabaseRef) -> BucketLayout:
        """Return the bucket layout to propose for a new time partition of this database."""
        state, settings = self._node.meta.state, self._node.settings
        if not state.bootstrapped or state.slot_map.is_pinned(database.path):
            return UNDIVIDED
        buckets = settings.partition_shards
        if not buckets:
            nodes = sum(node.stays for node in state.nodes)  # joining nodes get their buckets when the slots move
            buckets = min(nodes, BUCKETS_MAX) if nodes > state.cluster.replication else 1
        if buckets <= 1:
            return UNDIVIDED
        return BucketLayout(buckets, min(settings.shard_min_devices, FIRST_DEVICES_MAX // buckets))

    def current_partition(self) -> int:
        """Return the time partition that this node's clock is in."""
        return self._node.partition_at(self._node.world.clock.wall_ms())

    def is_exempt(self, database: DatabaseRef, partition: int) -> bool:
        """Return whether a partition is exempt from the partition limit: it is near the present, or being restored."""
        node = self._node
        current = self.current_partition()
        is_restored = node.meta.state.restoring or node.meta.state.is_staged(database.path)
        return -RECENT_PARTITIONS <= partition - current <= UPCOMING_PARTITIONS or is_restored

    def proposed_slot(self, database: DatabaseRef, key: int) -> int:
        """Return the slot to propose for a new shard whose bucket is above 0."""
        slots, partition, bucket = self._node.meta.state.slot_map, key_partition(key), key_bucket(key)
        buckets = max((self.layout(database, partition) or UNDIVIDED).buckets, bucket + 1)
        schema_slot, first_slot = slots.schema_slot_of(database.path), slots.slot_of(database.path, partition)
        return bucket_slot(self._owned_slots(), schema_slot, first_slot, bucket, buckets)

    def _owned_slots(self) -> dict[int, list[int]]:
        """Return the slots of each group that has any, without the groups that are being emptied."""
        state = self._node.meta.state
        if self._owned[0] != state.members_changed:
            owned: dict[int, list[int]] = {}
            for slot, owner in enumerate(state.table.owners):
                owned.setdefault(owner, []).append(slot)
            staying = {node.id: owned[node.id] for node in state.nodes if node.stays and node.id in owned}
            self._owned = state.members_changed, staying or owned
        return self._owned[1]


def unenrolled_devices(parts: Sequence[WritePart], layout: BucketLayout, first_devices: FirstDevices) -> list[int]:
    """Return the hashes of the devices that must become first devices before these parts can be split by bucket."""
    names = chain.from_iterable(piece.block.devices.names for part in parts for piece in part.batch)
    return first_devices.unplaced(bucket_hashes(parts[0].database, names), layout)


def split_by_bucket(part: WritePart, layout: BucketLayout, first_devices: FirstDevices) -> list[WritePart] | None:
    """Return a part for each shard, or None if the list of first devices must first be extended. May run on a worker.

    The rows of a device stay together and in order, so the same row wins as without buckets.
    """
    if len(first_devices) < layout.capacity:
        if unenrolled_devices([part], layout, first_devices):
            return None
        if len(first_devices) <= layout.fill:
            return [part]
    batches: dict[int, Batch] = {}
    for piece in part.batch:
        devices = piece.block.devices
        buckets = first_devices.buckets_of(bucket_hashes(part.database, devices.names), layout)
        if isinstance(buckets, int):
            batches.setdefault(buckets, []).append(piece)
            continue
        for bucket, members in members_by_bucket(devices.per_row(buckets, len(piece.block))):
            batches.setdefault(bucket, []).append(piece.take(members))
    return [part.with_rows(batch, shard_key(part.partition, bucket)) for bucket, batch in batches.items()]
