"""Sends a step of a correction to its shards. Each shard gets one entry, and applies it at most once."""

from __future__ import annotations

from functools import partial

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline, ProposedEntry
from iotdb_cluster.common.errors import CallerError, check
from iotdb_cluster.common.request_ids import RequestId
from iotdb_cluster.coordinator.schema.catalog import SlotLocation
from iotdb_cluster.coordinator.write.parts import PartOutcomes, WritePart
from iotdb_cluster.coordinator.write.shared_entries import LocatedParts, OpenShardCallback
from iotdb_cluster.data.correction_entries import RowChange
from iotdb_cluster.data.entries import EntryHeader, encode_row_change
from iotdb_cluster.runtime.tasks import gather_all


class ChangeEntries:
    """Proposes CHANGE_ROWS entries. A step is small enough for one entry, so it has one part per shard."""

    def __init__(self, node: NodeContext, open_shard: OpenShardCallback) -> None:
        self._node = node
        self._open_shard = open_shard

    async def write(self, located: LocatedParts, change: RowChange, deadline: Deadline) -> PartOutcomes:
        """Write the parts, with one call per data group. Return each part with its error or None."""
        shards = {part.partition for part, _ in located}
        check(len(shards) == len(located), "a step of a correction has several parts for one shard")
        by_owner: dict[int, list[tuple[WritePart, SlotLocation]]] = {}
        for part, location in located:
            by_owner.setdefault(location.group, []).append((part, location))
        outcomes: PartOutcomes = []

        async def write_to(owner: int, parts: LocatedParts) -> None:
            entries = [
                ProposedEntry(partial(_payload, part, location, change), partial(self._open_shard, part, deadline))
                for part, location in parts
            ]
            results = await self._node.proposals.propose_together(lambda: owner, entries, deadline)
            for (part, _), result in zip(parts, results, strict=True):
                outcomes.append((part, result if isinstance(result, CallerError) else None))

        await gather_all(write_to(owner, parts) for owner, parts in by_owner.items())
        return outcomes


def _payload(part: WritePart, location: SlotLocation, change: RowChange, request: RequestId) -> bytes:
    header = EntryHeader(
        request, part.database.id, location.slot, location.epoch, part.epoch, part.partition, part.generation
    )
    return encode_row_change(header, change, [piece.block for piece in part.batch])
