"""Parts of inserts as entries of their data group's log, which calls of several clients share.

A call goes at once where this node has nothing under way to the group. Those that come meanwhile wait for that and then
share one entry: the more clients there are, the less is logged, sent and applied for each of them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import TypeAlias

from iotdb_cluster.cluster.coordinator.catalog import Place
from iotdb_cluster.cluster.coordinator.known import StorageGroupRef
from iotdb_cluster.cluster.coordinator.parts import Part
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline, ProposedEntry, Step, step_after
from iotdb_cluster.columns import Block
from iotdb_cluster.data import UNIT_BYTES, Header, encode_insert, encode_units
from iotdb_cluster.data.cutting import joined_rows
from iotdb_cluster.errors import CallerError, Status
from iotdb_cluster.limits import ENTRY_BLOCKS_MAX, ENTRY_POINTS_BYTES_MAX, KIB
from iotdb_cluster.meta import FLEET_LEVEL
from iotdb_cluster.requests import RequestId

SEVERAL_UNITS_LEVEL = 3  # the cluster level from which on an entry may have points of several units
WAIT_MS_MAX = 10.0  # for what is under way: who comes later does not suffer where a leader is lost
WAITING_BYTES_MAX = 64 * KIB  # of points that share an entry; a call with more gains nothing by it, and goes at once
WAITING_BLOCKS_MAX = 1_000  # the same: they are applied in one piece
Placed: TypeAlias = Sequence[tuple[Part, Place]]
Written: TypeAlias = list[tuple[Part, CallerError | None]]  # each part with the error that it met
OpenUnit: TypeAlias = Callable[[StorageGroupRef, int, Deadline], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class _Call:
    placed: Placed
    deadline: Deadline
    written: asyncio.Future[Written]


@dataclass(slots=True)
class _Lane:
    """What this node's clients insert into one data group."""

    under_way: int = 0  # entries, or several that were proposed together
    waiting: list[_Call] = field(default_factory=list)
    bytes: int = 0  # of their points
    blocks: int = 0
    timer: asyncio.TimerHandle | None = None


class SharedEntries:
    """Writes parts to the data groups that own their slots."""

    def __init__(self, node: NodeContext, open_unit: OpenUnit) -> None:
        """`open_unit(storage group, partition, deadline)` opens a unit, where a group says that it is closed."""
        self._node = node
        self._open_unit = open_unit
        self._lanes: dict[int, _Lane] = {}

    async def write(self, owner: int, placed: Placed, deadline: Deadline) -> Written:
        """Write parts of one data group; each is taken whole or not at all."""
        size = sum([part.bytes for part, _ in placed])
        blocks = sum([len(part.batch.blocks) for part, _ in placed])
        if size > WAITING_BYTES_MAX or blocks > WAITING_BLOCKS_MAX:
            return await self._write(owner, placed, deadline)
        lane = self._lanes.get(owner)
        if lane is None:
            lane = self._lanes[owner] = _Lane()
        if lane.under_way:
            return await self._join(owner, lane, _Call(placed, deadline, asyncio.Future()), size, blocks)
        lane.under_way += 1
        try:
            return await self._write(owner, placed, deadline)
        finally:
            self._ended(owner, lane)

    async def _join(self, owner: int, lane: _Lane, call: _Call, size: int, blocks: int) -> Written:
        if lane.bytes + size > WAITING_BYTES_MAX or lane.blocks + blocks > WAITING_BLOCKS_MAX:
            self._send(owner, lane)
        lane.waiting.append(call)
        lane.bytes += size
        lane.blocks += blocks
        if lane.timer is None:
            lane.timer = asyncio.get_running_loop().call_later(WAIT_MS_MAX / 1000, self._send, owner, lane)
        return await call.written

    def _ended(self, owner: int, lane: _Lane) -> None:
        lane.under_way -= 1
        if lane.waiting and not lane.under_way:
            self._send(owner, lane)

    def _send(self, owner: int, lane: _Lane) -> None:
        """Write for all calls that wait."""
        calls, lane.waiting = lane.waiting, []
        lane.bytes = lane.blocks = 0
        if lane.timer is not None:
            lane.timer.cancel()
            lane.timer = None
        lane.under_way += 1
        self._node.tasks.start(self._write_together(owner, lane, calls))

    async def _write_together(self, owner: int, lane: _Lane, calls: Sequence[_Call]) -> None:
        first = calls[0].deadline  # the others have at most `WAIT_MS_MAX` more
        began_ms = first.elapsed_ms
        try:
            errors = {
                id(part): error
                for part, error in await self._write(owner, [one for call in calls for one in call.placed], first)
            }
            for call in calls:
                if call.deadline is not first:
                    call.deadline.waits.add(f"an entry of group {owner} for several calls", first.elapsed_ms - began_ms)
                if not call.written.done():
                    call.written.set_result([(part, errors[id(part)]) for part, _ in call.placed])
        except Exception as error:  # each caller tells of it as if it had been alone
            for call in calls:
                if not call.written.done():
                    call.written.set_exception(error)
        finally:
            for call in calls:
                call.written.cancel()  # where this task was: the node stops
            self._ended(owner, lane)

    async def _write(self, owner: int, placed: Placed, deadline: Deadline) -> Written:
        """As few entries as possible; where one is refused for the sake of one part, each gets its own."""
        several = len(placed) > 1 and self._node.meta.state.level >= SEVERAL_UNITS_LEVEL
        shares = _shares(placed) if several else [[one] for one in placed]
        written: Written = []
        apart: list[tuple[Part, Place]] = []
        for share, error in await self._propose(owner, shares, deadline):
            if len(share) > 1 and error is not None and _concerns_one(error):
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
        """Propose an entry for each share; the error of each or None."""
        entries = [self._entry(share, deadline) for share in shares]
        outcomes = await self._node.proposals.propose_together(lambda: owner, entries, deadline)
        errors = [outcome if isinstance(outcome, CallerError) else None for outcome in outcomes]
        return list(zip(shares, errors, strict=True))

    def _entry(self, share: Placed, deadline: Deadline) -> ProposedEntry:
        units: dict[tuple[int, int, int, int], tuple[list[int], list[Block]]] = {}
        for part, place in share:
            key = part.group.id, place.slot, place.epoch, part.partition
            epochs, blocks = units.setdefault(key, ([], []))
            epochs.append(part.epoch)
            blocks += part.batch.blocks
        joins = self._node.meta.state.level >= FLEET_LEVEL
        by_unit = [joined_rows(blocks) if joins and len(blocks) > 1 else blocks for _, blocks in units.values()]

        def payload(request: RequestId) -> bytes:
            headers = [
                Header(request, group, slot, epoch, min(epochs), partition)
                for (group, slot, epoch, partition), (epochs, _) in units.items()
            ]
            if len(headers) == 1:
                return encode_insert(headers[0], by_unit[0])
            return encode_units(list(zip(headers, by_unit, strict=True)))

        async def open_units() -> None:
            for part, _ in share:
                await self._open_unit(part.group, part.partition, deadline)

        return ProposedEntry(payload, open_units, by_unit, divisible=len(share) > 1)


def _concerns_one(refusal: CallerError) -> bool:
    """Whether an entry may have been refused for the sake of a part of it: the others must not wait, or fail."""
    return step_after(refusal) not in (Step.ASK, Step.END) or refusal.code == Status.EXECUTE_STATEMENT_ERROR


def _shares(placed: Placed) -> list[Placed]:
    """The parts of one data group by the entries that take them."""
    shares: list[list[tuple[Part, Place]]] = []
    room = blocks = 0
    for part, place in placed:
        size, count = part.bytes + UNIT_BYTES, len(part.batch.blocks)
        if size > room or count > blocks:
            shares.append([])
            room, blocks = ENTRY_POINTS_BYTES_MAX, ENTRY_BLOCKS_MAX
        shares[-1].append((part, place))
        room, blocks = room - size, blocks - count
    return list(shares)
