"""Calls between nodes about the shards of a time partition. The rules of `messages` apply."""

from __future__ import annotations

from iotdb_cluster.cluster.transport.methods import Message, Method
from iotdb_cluster.meta import FLEET_LEVEL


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


DIGEST_PAGE = Method("digest page", ReadDigestPage, DigestPage, read=True, level=lambda _: FLEET_LEVEL)
