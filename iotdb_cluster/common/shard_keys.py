"""One int64 that names a shard within its database: a time partition and a bucket of devices.

The key of bucket 0 is the partition number itself. Log entries, directories and files therefore have the same form for
all shards, and data that was written before partitions had buckets is simply bucket 0.
"""

from __future__ import annotations

BUCKETS_MAX = 128  # per time partition
FIRST_DEVICES_MAX = 16_384  # per database; each schema response to a query carries four bytes per device
_SHIFT = 55
_PARTITION_END = 1 << (_SHIFT - 1)  # partitions are at least 1,000 timestamps long, so their numbers are smaller


def shard_key(partition: int, bucket: int) -> int:
    """Return the key of a shard. Must never change: stored data depends on it."""
    return (bucket << _SHIFT) + partition


def key_bucket(key: int) -> int:
    """Return the bucket of a shard."""
    return 0 if key < _PARTITION_END else (key + _PARTITION_END) >> _SHIFT


def key_partition(key: int) -> int:
    """Return the time partition of a shard."""
    return key if key < _PARTITION_END else key - (key_bucket(key) << _SHIFT)


def key_text(key: int) -> str:
    """Format a shard key for display: its partition, followed by its bucket unless that is 0."""
    return f"{key_partition(key)}/{bucket}" if (bucket := key_bucket(key)) else str(key)
