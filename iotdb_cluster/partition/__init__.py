"""Slots, time partitions, the ring, the partition table, and plans of membership changes: pure functions over values.

`plan` has the steps of a membership change, `view` the values that they are computed from, `balance` who gets which
slots, `placement` and `domains` which nodes get which replicas, `buckets` which shard a device is in.
"""

from __future__ import annotations

from iotdb_cluster.partition.domains import Domain
from iotdb_cluster.partition.ring import Ring
from iotdb_cluster.partition.slots import SlotMap, SlotStrategy, partition_bounds, partition_of
from iotdb_cluster.partition.table import PartitionTable

__all__ = [
    "Domain",
    "PartitionTable",
    "Ring",
    "SlotMap",
    "SlotStrategy",
    "partition_bounds",
    "partition_of",
]
