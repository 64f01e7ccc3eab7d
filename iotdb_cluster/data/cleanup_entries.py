"""The entries that retire empty partitions and remove expired devices. They exist since level 6.

All of them carry the number of their cleanup, which makes them idempotent. See docs/design/cleanup.md.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import ClassVar, NamedTuple

import mmh3
import numpy as np

from iotdb_cluster.common.columns import Array, BoolArray
from iotdb_cluster.data.bodies import Count, EntryBody, EntryKind, EntryScope, Time
from iotdb_cluster.data.moves import Slot

HASH = np.dtype("<i4")


class ShardAddress(NamedTuple):
    """The key of a shard within its database, and the slot that the shard is in."""

    key: Time
    slot: Slot
    slot_epoch: Count


def hash_devices(devices: Sequence[str]) -> Array:
    """Return the hash of each device path. Log entries store these hashes, so the function must not change."""
    return np.fromiter(map(mmh3.hash, devices), HASH, len(devices))


def contains_each(sorted_hashes: Array, hashes: Array) -> BoolArray:
    """Return for each of `hashes` whether it is in `sorted_hashes`."""
    if not len(sorted_hashes):
        return np.zeros(len(hashes), np.bool_)
    matches: BoolArray = sorted_hashes.take(sorted_hashes.searchsorted(hashes), mode="clip") == hashes
    return matches


class BeginCleanup(EntryBody[None], frozen=True):
    """An entry that starts a cleanup by locking partitions against listing, or devices against lookups.

    `devices` holds sorted hashes.
    """

    kind: ClassVar = EntryKind.BEGIN_CLEANUP
    scope: ClassVar = EntryScope.SCHEMA
    needs_request: ClassVar = False
    number: Count
    partitions: tuple[Time, ...] = ()
    devices: bytes = b""

    def __post_init__(self) -> None:
        if len(self.devices) % HASH.itemsize:
            raise ValueError(f"{len(self.devices)} bytes are not a list of device hashes")

    def locks(self, devices: Sequence[str]) -> BoolArray:
        """Return for each device whether this cleanup locks it."""
        return contains_each(np.frombuffer(self.devices, HASH), hash_devices(devices))


class MarkShards(EntryBody[None], frozen=True):
    """A log entry that marks the shards of a cleanup, so that later inserts into them are detected.

    It also raises their minimum schema epoch to `floor`, and bars requests to open them that predate the cleanup.
    """

    kind: ClassVar = EntryKind.MARK_SHARDS
    scope: ClassVar = EntryScope.DATABASE
    needs_request: ClassVar = False
    number: Count
    shards: tuple[ShardAddress, ...]
    floor: Count = 0


class CloseShards(EntryBody[list[int]], frozen=True):
    """A log entry that drops the `empty` shards of a cleanup, unless they were written after `MarkShards`.

    Its result lists the closed shards.
    """

    kind: ClassVar = EntryKind.CLOSE_SHARDS
    scope: ClassVar = EntryScope.DATABASE
    needs_request: ClassVar = False
    number: Count
    shards: tuple[ShardAddress, ...]
    empty: tuple[Time, ...]


class RemoveDevices(EntryBody[int], frozen=True):
    """An entry that removes devices locked by a cleanup from the schema. Its result is their number."""

    kind: ClassVar = EntryKind.REMOVE_DEVICES
    scope: ClassVar = EntryScope.SCHEMA
    needs_request: ClassVar = False
    number: Count
    devices: tuple[str, ...]
    with_attributes: bool


class EndCleanup(EntryBody[int], frozen=True):
    """An entry that ends a cleanup: it retires the partitions whose shards are all `closed`, and unlocks the rest.

    Its result is the number of retired partitions.
    """

    kind: ClassVar = EntryKind.END_CLEANUP
    scope: ClassVar = EntryScope.SCHEMA
    needs_request: ClassVar = False
    number: Count
    closed: tuple[Time, ...] = ()
