"""Calls between nodes about the shards of a time partition. The rules of `messages` apply."""

from __future__ import annotations

import msgspec

from iotdb_cluster.cluster.transport.methods import Message, Method


class ReadDigestPage(Message, frozen=True):
    """Request the digest records of a shard's devices whose names come after `after`."""

    group: int
    storage_group: int
    shard: int
    after: str


class DigestPage(Message, frozen=True):
    """(device, record) in the order of the devices, and whether more may follow."""

    records: list[tuple[str, bytes]]
    more: bool


class OfDatabase(Message, frozen=True):
    """Request what a data group holds of a database."""

    group: int
    storage_group: int


class ShardSurvey(Message, frozen=True):
    """A group's open units by shard key, each as `UnitState.to_json`.

    The owner of the schema slot adds the keys in the directory, the layouts and the roster.
    """

    units: dict[int, list[int]]
    listed: list[int]
    layouts: dict[int, tuple[int, int]]
    roster: bytes
    last_cleanup: int = 0
    generations: dict[int, int] = msgspec.field(default_factory=dict)  # of the listed shards, unless 0


class OfShard(Message, frozen=True):
    """Request the hashes of the devices that have points in a shard."""

    group: int
    storage_group: int
    shard: int


SHARD_SURVEY = Method("shard survey", OfDatabase, ShardSurvey, read=True)
SHARD_DEVICES = Method("shard devices", OfShard, list[int], read=True)
DIGEST_PAGE = Method("digest page", ReadDigestPage, DigestPage, read=True)
# Request: as for `PROPOSE`, with an INSERT of one tablet. Response: the rows that collide; all others are stored.
INSERT_COMPARED = Method("insert compared", memoryview, list[int])
