"""Calls between nodes about the shards of a time partition. The rules of `messages` apply."""

from __future__ import annotations

import msgspec

from iotdb_cluster.cluster.transport.methods import Message, Method


class ReadDigestPage(Message, frozen=True):
    """A request for the digest records of a shard's devices whose names sort after `after`."""

    group: int
    storage_group: int
    shard: int
    after: str


class DigestPage(Message, frozen=True):
    """A page of (device, digest record) pairs, sorted by device. `more` is true if further pages may follow."""

    records: list[tuple[str, bytes]]
    more: bool


class OfDatabase(Message, frozen=True):
    """A request for the shards that a data group holds of one database."""

    group: int
    storage_group: int


class ShardSurvey(Message, frozen=True):
    """A group's open shards of one database, by shard key, each encoded by `ShardState.to_json`.

    The owner of the schema slot adds the keys in the directory, the layouts and the roster.
    """

    units: dict[int, list[int]]
    listed: list[int]
    layouts: dict[int, tuple[int, int]]
    roster: bytes
    last_cleanup: int = 0
    generations: dict[int, int] = msgspec.field(default_factory=dict)  # by listed shard; zeros are omitted


class OfShard(Message, frozen=True):
    """A request for the hashes of the devices that have points in a shard."""

    group: int
    storage_group: int
    shard: int


SHARD_SURVEY = Method("shard survey", OfDatabase, ShardSurvey, read=True)
SHARD_DEVICES = Method("shard devices", OfShard, list[int], read=True)
DIGEST_PAGE = Method("digest page", ReadDigestPage, DigestPage, read=True)
# Request: as for `PROPOSE`, with an INSERT of one tablet. Response: the rows that collide; all others are stored.
INSERT_COMPARED = Method("insert compared", memoryview, list[int])
