"""Proposes the parts of inserts as log entries that the calls of several clients share.

The calls of a round share one entry for each data group: the more clients there are, the less is
logged, sent and applied for each of them.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from itertools import chain

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline, ProposedEntry, RetryStep, step_after
from iotdb_cluster.common.blocks import Block
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import ENTRY_BLOCKS_MAX, ENTRY_POINTS_BYTES_MAX, KIB
from iotdb_cluster.common.request_ids import RequestId
from iotdb_cluster.coordinator.schema.catalog import SlotLocation
from iotdb_cluster.coordinator.write.batcher import StartPolicy, WriteBatcher, WriteSize
from iotdb_cluster.coordinator.write.parts import PartOutcomes, WritePart
from iotdb_cluster.data.entries import SHARD_HEADER_BYTES, EntryHeader, encode_insert, encode_shards
from iotdb_cluster.data.splitting import coalesce_row_blocks
from iotdb_cluster.data.state import retired_shard
from iotdb_cluster.runtime.tasks import gather_all

WAITING_BYTES_MAX = 512 * KIB  # limit for the points that share an entry; a larger call is proposed immediately
SINGLE_NODE_BYTES_MAX = 64 * KIB  # limit for a call on a single node, where an entry costs no messages
WAITING_BLOCKS_MAX = 1_000  # limit for the blocks that share an entry, which is applied without yielding
MARKED_ENTRIES_MAX = 100  # proposed together; each queues a copy, and a leader checks its backlog only beforehand
type LocatedParts = Sequence[tuple[WritePart, SlotLocation]]
type OpenShardCallback = Callable[[WritePart, Deadline], Awaitable[None]]


class SharedEntries:
    """Writes the parts of inserts to the groups that own their slots, combining concurrent calls into one entry."""

    def __init__(self, node: NodeContext, open_shard: OpenShardCallback) -> None:
        """Create the writer. `open_shard(part, deadline)` is called if a group reports a part's shard as closed."""
        self._node = node
        self._open_shard = open_shard
        load_max = WriteSize(WAITING_BYTES_MAX, WAITING_BLOCKS_MAX)
        self._batcher = WriteBatcher(node, self._write_calls, load_max, "an entry of group {} for several calls".format)

    async def write(
        self, by_owner: Mapping[int, LocatedParts], deadline: Deadline, start: StartPolicy
    ) -> Sequence[PartOutcomes]:
        """Write the parts of one call, by data group; each part is accepted whole or not at all."""
        writes = []
        total = 0
        for owner, located in by_owner.items():
            size = blocks = 0
            for part, _ in located:
                size += part.bytes
                blocks += len(part.batch)
            writes.append((owner, located, WriteSize(size, blocks)))
            total += size
        if not writes or (total > SINGLE_NODE_BYTES_MAX and self._node.is_single):
            return await self._batcher.write_now(writes, deadline)
        return await self._batcher.submit(writes, deadline, start)

    async def write_marked(
        self, by_owner: Mapping[int, LocatedParts], mark: int, deadline: Deadline
    ) -> Sequence[PartOutcomes]:
        """Write each part as an INSERT_MARKED entry of its own."""

        async def write_to(owner: int, located: LocatedParts) -> PartOutcomes:
            outcomes: PartOutcomes = []
            for first in range(0, len(located), MARKED_ENTRIES_MAX):
                bundles = [[item] for item in located[first : first + MARKED_ENTRIES_MAX]]
                outcomes += [
                    (part, error) for ((part, _),), error in await self._propose(owner, bundles, deadline, mark)
                ]
            return outcomes

        return await gather_all(write_to(owner, located) for owner, located in by_owner.items())

    async def _write_calls(self, owner: int, calls: Sequence[LocatedParts], deadline: Deadline) -> list[PartOutcomes]:
        if len(calls) == 1:
            return [await self._write(owner, calls[0], deadline)]
        errors = dict(await self._write(owner, list(chain.from_iterable(calls)), deadline))
        return [[(part, errors[part]) for part, _ in located] for located in calls]

    async def _write(self, owner: int, located: LocatedParts, deadline: Deadline) -> PartOutcomes:
        """Write parts in as few entries as possible. If one part may have caused a refusal, retry each separately."""
        bundles = _pack_into_entries(located) if len(located) > 1 else [located]
        results: PartOutcomes = []
        retries: list[tuple[WritePart, SlotLocation]] = []
        for bundle, error in await self._propose(owner, bundles, deadline):
            if len(bundle) > 1 and error is not None and step_after(error) is RetryStep.OPEN:
                # A new plan opens the shards of retired partitions together, not one after another.
                results += [(part, retired_shard(part.partition)) for part, _ in bundle]
            elif len(bundle) > 1 and error is not None and may_concern_one_part(error):
                retries += bundle
            else:
                results += [(part, error) for part, _ in bundle]
        if retries:
            retried = await self._propose(owner, [[item] for item in retries], deadline)
            results += [(part, error) for ((part, _),), error in retried]
        return results

    async def _propose(
        self, owner: int, bundles: Sequence[LocatedParts], deadline: Deadline, mark: int = 0
    ) -> list[tuple[LocatedParts, CallerError | None]]:
        """Propose one entry for each bundle of parts, and return each bundle with its error or None."""
        entries = [self._entry(bundle, deadline, mark) for bundle in bundles]
        outcomes = await self._node.proposals.propose_together(lambda: owner, entries, deadline)
        errors = [outcome if isinstance(outcome, CallerError) else None for outcome in outcomes]
        return list(zip(bundles, errors, strict=True))

    def _entry(self, bundle: LocatedParts, deadline: Deadline, mark: int) -> ProposedEntry:
        shards: dict[tuple[int, int, int, int, int], tuple[list[int], list[Block]]] = {}
        for part, location in bundle:
            key = part.database.id, location.slot, location.epoch, part.partition, part.generation
            epochs, blocks = shards.setdefault(key, ([], []))
            epochs.append(part.epoch)
            blocks += [piece.block for piece in part.batch]
        by_shard = [coalesce_row_blocks(blocks) if len(blocks) > 1 else blocks for _, blocks in shards.values()]

        def payload(request: RequestId) -> bytes:
            headers = [
                EntryHeader(request, database_id, slot, epoch, min(epochs), shard_key, generation)
                for (database_id, slot, epoch, shard_key, generation), (epochs, _) in shards.items()
            ]
            if len(headers) == 1:
                return encode_insert(headers[0], by_shard[0], mark)
            return encode_shards(list(zip(headers, by_shard, strict=True)))

        async def open_shards() -> None:
            for part, _ in bundle:
                await self._open_shard(part, deadline)

        return ProposedEntry(payload, open_shards, by_shard, divisible=len(bundle) > 1)


def may_concern_one_part(refusal: CallerError) -> bool:
    """Return whether a single part may have caused an entry's refusal, so that the others must not wait or fail."""
    is_of_rows = refusal.code in (Status.EXECUTE_STATEMENT_ERROR, Status.STORAGE_GROUP_NOT_READY)  # the latter: a seal
    return is_of_rows or step_after(refusal) not in (RetryStep.RESEND, RetryStep.FAIL)


def _pack_into_entries(located: LocatedParts) -> list[LocatedParts]:
    """Pack the parts for one data group into bundles that each fit in one log entry."""
    bundles: list[list[tuple[WritePart, SlotLocation]]] = []
    remaining_bytes = blocks = 0
    for part, location in located:
        size, count = part.bytes + SHARD_HEADER_BYTES, len(part.batch)
        if size > remaining_bytes or count > blocks:
            bundles.append([])
            remaining_bytes, blocks = ENTRY_POINTS_BYTES_MAX, ENTRY_BLOCKS_MAX
        bundles[-1].append((part, location))
        remaining_bytes, blocks = remaining_bytes - size, blocks - count
    return list(bundles)
