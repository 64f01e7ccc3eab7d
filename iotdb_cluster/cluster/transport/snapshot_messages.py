"""The calls with which the receiver of a snapshot keeps its unchanged shards. They exist since cluster level 9."""

from __future__ import annotations

from iotdb_cluster.cluster.transport.messages import SnapshotCall, SnapshotOffer, SnapshotOfferResponse
from iotdb_cluster.cluster.transport.methods import PeerMessage, PeerMethod
from iotdb_cluster.storage.shards.fingerprint import FileFingerprint, ShardFingerprint
from iotdb_cluster.storage.types import Position


class OfferedShard(PeerMessage, frozen=True):
    """A shard of a snapshot, with the name of its directory, and its chunk files by their paths in the snapshot."""

    name: str
    fingerprint: ShardFingerprint
    opened: Position
    slot_epoch: int  # 0 if the leader no longer has the shard
    files: dict[str, FileFingerprint]


class MatchShards(SnapshotCall, frozen=True, kw_only=True):
    """Asks a member which of these shards it has unchanged."""

    shards: list[OfferedShard]


class MatchedShards(PeerMessage, frozen=True):
    """The number of points in each shard that the member has with the same fingerprint and intact files, by name."""

    point_counts: dict[str, int]


class PartialOffer(SnapshotOffer, frozen=True, kw_only=True):
    """An offer without the files of the `kept` shards, which the member has matched in the same transfer."""

    kept: list[str]


SNAPSHOT_MATCH = PeerMethod("snapshot match", MatchShards, MatchedShards)
SNAPSHOT_PARTIAL_OFFER = PeerMethod("snapshot partial offer", PartialOffer, SnapshotOfferResponse)
