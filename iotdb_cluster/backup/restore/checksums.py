"""Computes checksums of what the cluster stores, to compare restored data with its backup."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from functools import partial

import msgspec

from iotdb_cluster.cluster.maintenance import corrupt_replica_error
from iotdb_cluster.cluster.replicas import NodeContext, barrier_at_leader, read_pinned
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.cluster.transport.messages import RESTORE_CHECKSUMS, ChecksumRequest
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.shard_keys import key_partition
from iotdb_cluster.data.digests import PinnedGroup
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.runtime.tasks import gather_all
from iotdb_cluster.schema import PathPattern, SeriesSpec
from iotdb_cluster.storage.read.checksum import CHECKSUM_MODULUS, shard_checksum

CHECKSUM_MS = 3_600_000
LEADER_SEARCH_MS = 60_000
_encode = msgspec.json.Encoder(order="sorted").encode


def schema_checksum(series: Iterable[SeriesSpec]) -> int:
    """Return the sum of a hash of each series with all its properties."""
    digests = (hashlib.blake2b(_encode(item.to_json()), digest_size=8).digest() for item in interruptible(series))
    return sum(map(int.from_bytes, digests)) % CHECKSUM_MODULUS


class StoredChecksums:
    """Requests checksums from the leaders of all data groups, and serves these requests."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        node.calls.serve(RESTORE_CHECKSUMS, self._serve)

    async def of(self, database_id: int, partitions: tuple[int, int] | None) -> int:
        """Return the checksum of a database's points in a range of partitions, or else of its schema.

        It is 0 if there are none. A shard whose slot moves during the call may be missed.
        """
        requests = [ChecksumRequest(group.id, database_id, partitions) for group in self._node.meta.state.groups]
        by_shard = dict(pair for pairs in await gather_all(map(self._send, requests)) for pair in pairs)
        return sum(by_shard.values()) % CHECKSUM_MODULUS

    async def _send(self, request: ChecksumRequest) -> list[tuple[int, int]]:
        node = self._node
        return await node.leaders.run(
            request.group,
            lambda leader, deadline: node.calls.call(leader, RESTORE_CHECKSUMS, request, deadline),
            node.deadline(CHECKSUM_MS),
            repeatable=True,
            search_ms=LEADER_SEARCH_MS,
        )

    async def _serve(self, request: ChecksumRequest, deadline: Deadline) -> list[tuple[int, int]]:
        group = await barrier_at_leader(self._node.driver, request.group, "strong", deadline)
        data, wanted = self._node.machines[group.id].data, request.database_id
        try:
            if request.partitions is None:
                pinned = PinnedGroup(data.store, {}, {key: tree for key, tree in data.trees().items() if key == wanted})
            else:
                low, high = request.partitions
                shards = [key for key in data.shards() if key[0] == wanted and low <= key_partition(key[1]) <= high]
                pinned = PinnedGroup(data.store, dict.fromkeys(shards), {})
            return await read_pinned(self._node.world.workers, pinned, partial(_checksums, pinned))
        except CorruptData as error:
            raise corrupt_replica_error(self._node.id, group.id, error) from None


def _checksums(pinned: PinnedGroup) -> list[tuple[int, int]]:
    schemas = [(0, schema_checksum(tree.iterate(PathPattern.parse(tree.database)))) for tree in pinned.trees.values()]
    return schemas + [(shard_key, shard_checksum(reader)) for (_, shard_key), reader in pinned.readers.items()]
