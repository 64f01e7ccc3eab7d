"""Calls between nodes about the shards of a time partition. The rules of `messages` apply."""

from __future__ import annotations

import msgspec

from iotdb_cluster.cluster.transport.methods import PeerMessage, PeerMethod


class ReadDigestPage(PeerMessage, frozen=True, rename={"database_id": "storage_group"}):
    """A request for the digest records of a shard's devices whose names sort after `after`."""

    group: int
    database_id: int
    shard: int
    after: str


class DigestPage(PeerMessage, frozen=True):
    """A page of (device, digest record) pairs, sorted by device. `more` is true if further pages may follow."""

    records: list[tuple[str, bytes]]
    more: bool


class DatabaseRequest(PeerMessage, frozen=True, rename={"database_id": "storage_group"}):
    """A request for the shards that a data group holds of one database."""

    group: int
    database_id: int


class ShardSurvey(PeerMessage, frozen=True, rename={"shards": "units"}):
    """A group's open shards of one database, by shard key, each encoded by `ShardState.to_json`.

    The owner of the schema slot adds the keys in the directory, the layouts and the roster.
    """

    shards: dict[int, list[int]]
    listed: list[int]
    layouts: dict[int, tuple[int, int]]
    roster: bytes
    last_cleanup: int = 0
    generations: dict[int, int] = msgspec.field(default_factory=dict)  # by listed shard; zeros are omitted


class ShardRequest(PeerMessage, frozen=True, rename={"database_id": "storage_group"}):
    """A request for the hashes of the devices that have points in a shard."""

    group: int
    database_id: int
    shard: int


SHARD_SURVEY = PeerMethod("shard survey", DatabaseRequest, ShardSurvey, read=True)
SHARD_DEVICES = PeerMethod("shard devices", ShardRequest, list[int], read=True)
DIGEST_PAGE = PeerMethod("digest page", ReadDigestPage, DigestPage, read=True)
# Request: as for `PROPOSE`, with an INSERT of one tablet. Response: the rows that collide; all others are stored.
INSERT_COMPARED = PeerMethod("insert compared", memoryview, list[int])
