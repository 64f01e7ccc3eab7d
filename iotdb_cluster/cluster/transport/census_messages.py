"""Calls between nodes that find out which shards and devices have points. The rules of `messages` apply."""

from __future__ import annotations

from collections.abc import Sequence

from iotdb_cluster.cluster.transport.messages import GroupRequest
from iotdb_cluster.cluster.transport.methods import PeerMessage, PeerMethod
from iotdb_cluster.meta import Features


class LastDeletions(PeerMessage, frozen=True):
    """A leader's term and, by database, the last log index since its start at which points may have been deleted."""

    term: int
    indexes: dict[int, int]


class ShardsRequest(PeerMessage, frozen=True, rename={"database_id": "storage_group"}):
    """A request about shards of one database in one data group. Each shard is (key, slot, slot epoch)."""

    group: int
    database_id: int
    shards: Sequence[tuple[int, int, int]]


class FindLiveDevices(ShardsRequest, frozen=True):
    """A request for a table's devices that have rows in [low, high], start with a prefix, and sort after `after`.

    The search may stop when it has found `enough` of them.
    """

    consistency: str
    low: int
    high: int
    prefixes: tuple[str, ...]
    after: str
    enough: int | None


class DevicePage(PeerMessage, frozen=True):
    """A page of sorted device names, packed one per line into strings. It is empty if the search `has_enough`."""

    lines: list[str]
    more: bool
    has_enough: bool = False


def _supports_cleanup(features: Features) -> bool:
    return features.cleanup


DELETIONS = PeerMethod("deletions", GroupRequest, LastDeletions, read=True, needs=_supports_cleanup)
EMPTY_SHARDS = PeerMethod("empty shards", ShardsRequest, list[int], read=True, needs=_supports_cleanup)
# Response: the distinct `hash_devices` of the devices that have points.
LIVE_HASHES = PeerMethod("live hashes", ShardsRequest, memoryview, read=True, needs=_supports_cleanup)
LIVE_DEVICES = PeerMethod("live devices", FindLiveDevices, DevicePage, read=True, needs=_supports_cleanup)
