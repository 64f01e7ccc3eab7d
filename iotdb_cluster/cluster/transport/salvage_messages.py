"""The call with which a replica collects what the others have left of a shard. It exists since cluster level 9."""

from __future__ import annotations

from typing import Any

from iotdb_cluster.cluster.transport.messages import FileListing, ShardCopyRequest
from iotdb_cluster.cluster.transport.methods import PeerMessage, PeerMethod
from iotdb_cluster.storage.shards.remains import Hole
from iotdb_cluster.storage.types import FileInfo, Position


class ShardRemains(PeerMessage, frozen=True, omit_defaults=True):
    """The `Remains` of one generation of a shard, with the tombstones as in a manifest."""

    generation: int
    opened: Position
    listed: Position
    required: Position
    flushed: Position
    files: list[FileInfo]
    holes: list[Hole]
    tombstones: list[list[Any]]
    keeps_outdated: bool
    is_outvoted: bool = False  # since cluster level 10


class RemainsOffer(FileListing, frozen=True, kw_only=True):
    """A replica's intact files of a shard, named by their paths, and the extent of its log."""

    remains: ShardRemains | None  # None if the replica does not have the shard
    is_current: bool  # it has applied the requested index
    first_index: int
    last_index: int


OFFER_REMAINS = PeerMethod("offer remains", ShardCopyRequest, RemainsOffer)
