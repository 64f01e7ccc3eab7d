"""The calls with which a restore installs and verifies the files of shards. They exist since cluster level 9."""

from __future__ import annotations

from iotdb_cluster.cluster.transport.messages import FileListing
from iotdb_cluster.cluster.transport.methods import PeerMessage, PeerMethod
from iotdb_cluster.data.entries import InstalledCounts
from iotdb_cluster.storage.disk.restore_stage import RestoredCopy


class StageShard(FileListing, frozen=True, kw_only=True):
    """A request that a replica fetch a restored shard's files from the node `source`. The buffer is its manifest."""

    group: int
    source: int
    shard: RestoredCopy


class RestoredShardsRequest(PeerMessage, frozen=True):
    """A request for a group's open shards of a database."""

    group: int
    database_id: int


class RestoredShard(PeerMessage, frozen=True):
    """An open shard, the number of its live points, and what a restore has installed, unless it changed since."""

    key: int
    stored_points: int
    installed: InstalledCounts | None

    @property
    def is_complete(self) -> bool:
        return self.installed is not None and self.installed.stored_points == self.stored_points


STAGE_SHARD = PeerMethod("stage restored shard", StageShard, type(None))
RESTORED_SHARDS = PeerMethod("restored shards", RestoredShardsRequest, list[RestoredShard])
