"""Proposes the parts of inserts as log entries that the calls of several clients share.

Each data group has a lane, and the calls of a round share one entry in it: the more clients there are, the less is
logged, sent and applied for each of them.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from itertools import chain
from typing import TypeAlias

from iotdb_cluster.cluster.coordinator.schema.catalog import Place
from iotdb_cluster.cluster.coordinator.write.lanes import Lanes, Load, Start
from iotdb_cluster.cluster.coordinator.write.parts import Part
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline, ProposedEntry, Step, step_after
from iotdb_cluster.common.columns import Block
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import ENTRY_BLOCKS_MAX, ENTRY_POINTS_BYTES_MAX, KIB
from iotdb_cluster.common.request_ids import RequestId
from iotdb_cluster.data.cutting import joined_rows
from iotdb_cluster.data.entries import UNIT_BYTES, Header, encode_insert, encode_units
from iotdb_cluster.data.state import retired_shard

WAITING_BYTES_MAX = 512 * KIB  # limit for the points that share an entry; a larger call is proposed immediately
SINGLE_NODE_BYTES_MAX = 64 * KIB  # limit for a call on a single node, where an entry costs no messages
WAITING_BLOCKS_MAX = 1_000  # limit for the blocks that share an entry, which is applied without yielding
Placed: TypeAlias = Sequence[tuple[Part, Place]]
Written: TypeAlias = list[tuple[Part, CallerError | None]]  # each part with its error or None
OpenUnit: TypeAlias = Callable[[Part, Deadline], Awaitable[None]]


class SharedEntries:
    """Writes the parts of inserts to the data groups that own their slots, combining concurrent calls into one
    entry.
    """

    def __init__(self, node: NodeContext, open_unit: OpenUnit) -> None:
        """Create the writer. `open_shard(part, deadline)` is called if a group reports a part's shard as closed."""
        self._node = node
        self._open_unit = open_unit
        load_max = Load(WAITING_BYTES_MAX, WAITING_BLOCKS_MAX)
        self._lanes = Lanes(node, self._write_calls, load_max, "an entry of group {} for several calls".format)

    async def write(self, by_owner: Mapping[int, Placed], deadline: Deadline, start: Start) -> Sequence[Written]:
        """Write the parts of one call, by data group; each part is accepted whole or not at all."""
        writes = []
        total = 0
        for owner, placed in by_owner.items():
            size = blocks = 0
            for part, _ in placed:
                size += part.bytes
                blocks += len(part.batch)
            writes.append((owner, placed, Load(size, blocks)))
            total += size
        if not writes or (total > SINGLE_NODE_BYTES_MAX and self._node.is_single):
            return await self._lanes.write_now(writes, deadline)
        return await self._lanes.submit(writes, deadline, start)

    async def _write_calls(self, owner: int, calls: Sequence[Placed], deadline: Deadline) -> list[Written]:
        if len(calls) == 1:
            return [await self._write(owner, calls[0], deadline)]
        errors = dict(await self._write(owner, list(chain.from_iterable(calls)), deadline))
        return [[(part, errors[part]) for part, _ in placed] for placed in calls]

    async def _write(self, owner: int, placed: Placed, deadline: Deadline) -> Written:
        """Write parts in as few entries as possible. If one part may have caused a refusal, retry each separately."""
        shares = _shares(placed) if len(placed) > 1 else [placed]
        written: Written = []
        apart: list[tuple[Part, Place]] = []
        for share, error in await self._propose(owner, shares, deadline):
            if len(share) > 1 and error is not None and step_after(error) is Step.OPEN:
                # A new plan opens the shards of retired partitions together, not one after another.
                written += [(part, retired_shard(part.partition)) for part, _ in share]
            elif len(share) > 1 and error is not None and concerns_one(error):
                apart += share
            else:
                written += [(part, error) for part, _ in share]
        if apart:
            alone = await self._propose(owner, [[one] for one in apart], deadline)
            written += [(part, error) for ((part, _),), error in alone]
        return written

    async def _propose(
        self, owner: int, shares: Sequence[Placed], deadline: Deadline
    ) -> list[tuple[Placed, CallerError | None]]:
        """Propose one entry for each bundle of parts, and return each bundle with its error or None."""
        entries = [self._entry(share, deadline) for share in shares]
        outcomes = await self._node.proposals.propose_together(lambda: owner, entries, deadline)
        errors = [outcome if isinstance(outcome, CallerError) else None for outcome in outcomes]
        return list(zip(shares, errors, strict=True))

    def _entry(self, share: Placed, deadline: Deadline) -> ProposedEntry:
        units: dict[tuple[int, int, int, int, int], tuple[list[int], list[Block]]] = {}
        for part, place in share:
            key = part.group.id, place.slot, place.epoch, part.partition, part.generation
            epochs, blocks = units.setdefault(key, ([], []))
            epochs.append(part.epoch)
            blocks += [piece.block for piece in part.batch]
        by_unit = [joined_rows(blocks) if len(blocks) > 1 else blocks for _, blocks in units.values()]

        def payload(request: RequestId) -> bytes:
            headers = [
                Header(request, group, slot, epoch, min(epochs), partition, generation)
                for (group, slot, epoch, partition, generation), (epochs, _) in units.items()
            ]
            if len(headers) == 1:
                return encode_insert(headers[0], by_unit[0])
            return encode_units(list(zip(headers, by_unit, strict=True)))

        async def open_units() -> None:
            for part, _ in share:
                await self._open_unit(part, deadline)

        return ProposedEntry(payload, open_units, by_unit, divisible=len(share) > 1)


def concerns_one(refusal: CallerError) -> bool:
    """Return whether a single part may have caused an entry's refusal, so that the others must not wait or fail."""
    return step_after(refusal) not in (Step.ASK, Step.END) or refusal.code == Status.EXECUTE_STATEMENT_ERROR


def _shares(placed: Placed) -> list[Placed]:
    """Pack the parts for one data group into bundles that each fit in one log entry."""
    shares: list[list[tuple[Part, Place]]] = []
    room = blocks = 0
    for part, place in placed:
        size, count = part.bytes + UNIT_BYTES, len(part.batch)
        if size > room or count > blocks:
            shares.append([])
            room, blocks = ENTRY_POINTS_BYTES_MAX, ENTRY_BLOCKS_MAX
        shares[-1].append((part, place))
        room, blocks = room - size, blocks - count
    return list(shares)
