"""The calls with which the replicas of a data group compare their shards. They exist since cluster level 8."""

from __future__ import annotations

from collections.abc import Sequence

from iotdb_cluster.cluster.transport.messages import ConfirmedIndex, ShardsRequest
from iotdb_cluster.cluster.transport.methods import PeerMessage, PeerMethod


class ReplicaCensus(ShardsRequest, frozen=True):
    """A request about shards to a follower, which responds once it has applied `position`."""

    position: ConfirmedIndex


class CountPoints(PeerMessage, frozen=True):
    """A request to count the points of shards, given as (database id, key), once `position` is applied."""

    group: int
    position: ConfirmedIndex
    shards: Sequence[tuple[int, int]]


class PointCounts(PeerMessage, frozen=True):
    """The number of points in each requested shard as of log index `index`, or None if it is closed or corrupt."""

    index: int
    counts: list[int | None]


class ConfirmShards(PeerMessage, frozen=True):
    """A request that a replica confirm its shards of some databases, in the time range [low, high]."""

    group: int
    database_ids: Sequence[int]
    low: int
    high: int


REPLICA_EMPTY_SHARDS = PeerMethod("replica empty shards", ReplicaCensus, list[int], read=True)
# Response: as for `LIVE_HASHES`.
REPLICA_LIVE_HASHES = PeerMethod("replica live hashes", ReplicaCensus, memoryview, read=True)
# The receiver passes a read barrier before it counts. Since cluster level 10.
COUNT_CURRENT_POINTS = PeerMethod("count current points", CountPoints, PointCounts, read=True)
# Response: why the replica's shards must not be relied on, or "" if they may.
CONFIRM_SHARDS = PeerMethod("confirm shards", ConfirmShards, str)
