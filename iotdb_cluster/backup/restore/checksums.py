"""Computes checksums and counts of what the cluster stores, to compare restored data with its backup."""

from __future__ import annotations

from functools import partial

from iotdb_cluster.backup.restore.series import schema_checksum
from iotdb_cluster.cluster.maintenance import corrupt_replica_error
from iotdb_cluster.cluster.replicas import NodeContext, barrier_at_leader, read_pinned
from iotdb_cluster.cluster.transport import (
    RESTORED_SHARDS,
    Deadline,
    PeerMethod,
    RestoredShard,
    RestoredShardsRequest,
)
from iotdb_cluster.cluster.transport.messages import RESTORE_CHECKSUMS, ChecksumRequest
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.shard_keys import key_partition
from iotdb_cluster.data.digests import PinnedState
from iotdb_cluster.runtime.tasks import gather_all
from iotdb_cluster.storage import ShardId, Store
from iotdb_cluster.storage.read.checksum import CHECKSUM_MODULUS, shard_checksum
from iotdb_cluster.storage.read.point_count import count_points

CHECKSUM_MS = 3_600_000
LEADER_SEARCH_MS = 60_000
COMPARISONS_MAX, COMPARISON_PAUSE_S = 5, 1.0  # a comparison can fail because a slot is moving


class StoredChecksums:
    """Requests checksums and counts from the leaders of all data groups, and serves these requests."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        node.calls.serve(RESTORE_CHECKSUMS, self._serve)
        node.calls.serve(RESTORED_SHARDS, self._serve_shards)

    async def of(self, database_id: int, partitions: tuple[int, int] | None) -> int:
        """Return the checksum of a database's points in a range of partitions, or else of its schema.

        It is 0 if there are none. A shard whose slot moves during the call may be missed.
        """
        requests = [ChecksumRequest(group.id, database_id, partitions) for group in self._node.meta.state.groups]
        responses = await gather_all(self._send(request.group, RESTORE_CHECKSUMS, request) for request in requests)
        return sum(dict(pair for pairs in responses for pair in pairs).values()) % CHECKSUM_MODULUS

    async def shards_of(self, database_id: int) -> dict[int, RestoredShard]:
        """Return a database's open shards by key. One whose slot moves during the call may be missed."""
        requests = [RestoredShardsRequest(group.id, database_id) for group in self._node.meta.state.groups]
        responses = await gather_all(self._send(request.group, RESTORED_SHARDS, request) for request in requests)
        return {shard.key: shard for shards in responses for shard in shards}

    async def _send[RequestT, ResponseT](
        self, group: int, method: PeerMethod[RequestT, ResponseT], request: RequestT
    ) -> ResponseT:
        node = self._node
        return await node.leaders.run(
            group,
            lambda leader, deadline: node.calls.call(leader, method, request, deadline),
            node.deadline(CHECKSUM_MS),
            repeatable=True,
            search_ms=LEADER_SEARCH_MS,
        )

    async def _serve(self, request: ChecksumRequest, deadline: Deadline) -> list[tuple[int, int]]:
        group = await barrier_at_leader(self._node.driver, request.group, "strong", deadline)
        data, wanted = self._node.machines[group.id].data, request.database_id
        try:
            if request.partitions is None:
                pinned = PinnedState(data.store, {}, {key: tree for key, tree in data.trees().items() if key == wanted})
            else:
                low, high = request.partitions
                shards = [key for key in data.shards() if key[0] == wanted and low <= key_partition(key[1]) <= high]
                pinned = PinnedState(data.store, dict.fromkeys(shards), {})
            return await read_pinned(self._node.world.workers, pinned, partial(_checksums, pinned))
        except CorruptData as error:
            raise corrupt_replica_error(self._node.id, group.id, error) from None

    async def _serve_shards(self, request: RestoredShardsRequest, deadline: Deadline) -> list[RestoredShard]:
        group = await barrier_at_leader(self._node.driver, request.group, "strong", deadline)
        data = self._node.machines[group.id].data
        installed = {
            key: None if _has_changes(data.store, ShardId(*key)) else shard.installed
            for key, shard in data.shards().items()
            if key[0] == request.database_id
        }

        def count() -> list[RestoredShard]:
            return [
                RestoredShard(key[1], count_points(reader), installed[key]) for key, reader in pinned.readers.items()
            ]

        try:
            pinned = PinnedState(data.store, installed, {})
            return await read_pinned(self._node.world.workers, pinned, count)
        except CorruptData as error:
            raise corrupt_replica_error(self._node.id, group.id, error) from None


def _has_changes(store: Store, shard: ShardId) -> bool:
    """Return whether a shard may have applied a write or a deletion. A count does not reveal an overwritten value."""
    fingerprint = store.fingerprint(shard)
    return fingerprint is None or fingerprint.last_change[1] > 0  # files are installed at log index 0


def _checksums(pinned: PinnedState) -> list[tuple[int, int]]:
    schemas = [(0, schema_checksum(tree, tree.database)) for tree in pinned.trees.values()]
    return schemas + [(shard_key, shard_checksum(reader)) for (_, shard_key), reader in pinned.readers.items()]
