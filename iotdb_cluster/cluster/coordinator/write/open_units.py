"""Opening the units that inserts need: a partition is listed at its schema slot first, then the unit opened."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any, TypeAlias

from iotdb_cluster.cluster.coordinator.schema.catalog import Catalog
from iotdb_cluster.cluster.coordinator.write.resolved_series import StorageGroupRef
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline, ProposedEntry
from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.errors import CallerError, Moved, Status
from iotdb_cluster.common.request_ids import NO_REQUEST
from iotdb_cluster.data import Header, ListPartition, OpenUnit, encode

OPEN_UNITS_MAX = 100_000  # that are remembered as open
TOGETHER_MAX = 100  # units that one call opens: the leader checks and applies them in one piece
Partition: TypeAlias = tuple[StorageGroupRef, int]


class OpenUnits:
    """Units by (storage group, partition)."""

    def __init__(self, node: NodeContext, catalog: Catalog) -> None:
        self._node = node
        self._catalog = catalog
        self._open = Cache[tuple[int, int], bool]("open_shards", entries_max=OPEN_UNITS_MAX)

    def has(self, group: StorageGroupRef, partition: int) -> bool:
        """Whether it is known to be open."""
        return self._open.get((group.id, partition)) is not None

    def forget(self, group: StorageGroupRef, partition: int) -> None:
        self._open.pop((group.id, partition))

    async def open_all(self, units: Sequence[Partition], deadline: Deadline) -> list[CallerError | None]:
        """Open several; the error of each or None."""
        if len(units) > 1:
            few = [units[at : at + TOGETHER_MAX] for at in range(0, len(units), TOGETHER_MAX)]
            await asyncio.gather(*(self._open_together(some, deadline) for some in few))
        return await asyncio.gather(*(self._opened(group, partition, deadline) for group, partition in units))

    async def _opened(self, group: StorageGroupRef, partition: int, deadline: Deadline) -> CallerError | None:
        try:
            if not self.has(group, partition):
                await self.open(group, partition, deadline)
        except CallerError as error:
            return error
        return None

    async def _open_together(self, units: Sequence[Partition], deadline: Deadline) -> None:
        """By few calls. What is refused stays closed: `open` waits for it, or says why."""
        listings = [self._listing(*unit) for unit in units]
        listed = zip(units, await self._propose(listings, deadline), strict=True)
        found = [(unit, answer) for unit, answer in listed if not isinstance(answer, CallerError)]
        openings = [self._opening(*unit, answer) for unit, answer in found]
        for (unit, _), outcome in zip(found, await self._propose(openings, deadline), strict=True):
            if not isinstance(outcome, CallerError):
                self._remember(*unit)

    async def _propose(self, entries: Sequence[tuple[int, bytes]], deadline: Deadline) -> list[Any | CallerError]:
        """The outcomes of (data group, entry), with one call per data group."""
        by_owner: dict[int, list[int]] = {}
        for at, (owner, _) in enumerate(entries):
            by_owner.setdefault(owner, []).append(at)

        async def propose(owner: int, places: Sequence[int]) -> list[Any | CallerError]:
            wanted = [ProposedEntry(lambda _, entry=entries[at][1]: entry, divisible=True) for at in places]  # type: ignore[misc]
            return await self._node.proposals.propose_together(lambda: owner, wanted, deadline)

        outcomes: list[Any | CallerError] = [None] * len(entries)
        answers = await asyncio.gather(*(propose(*item) for item in by_owner.items()))
        for places, some in zip(by_owner.values(), answers, strict=True):
            for at, outcome in zip(places, some, strict=True):
                outcomes[at] = outcome
        return outcomes

    async def open(self, group: StorageGroupRef, partition: int, deadline: Deadline) -> None:
        """List the partition, then open its unit; both steps are idempotent."""
        owner, opening = self._opening(group, partition, await self._list(group, partition, deadline))
        await self._node.proposals.propose_when_ready(lambda: owner, opening, deadline)
        self._remember(group, partition)

    def _remember(self, group: StorageGroupRef, partition: int) -> None:
        self._open.put((group.id, partition), True)

    async def _list(self, group: StorageGroupRef, partition: int, deadline: Deadline) -> Any:
        """List a partition at the schema slot; {"floor", "last_intent"} for its unit.

        Callers take `Moved` for a move of the unit's slot, so that one of the schema slot must not be raised as such.
        """

        async def propose() -> Any:
            owner, listing = self._listing(group, partition)
            return await self._node.proposals.propose_when_ready(lambda: owner, listing, deadline)

        try:
            return await self._catalog.following(propose, deadline)
        except Moved:
            raise CallerError(Status.TIME_OUT, f"the schema of {group.path} is being moved, try again") from None

    def _listing(self, group: StorageGroupRef, partition: int) -> tuple[int, bytes]:
        """(data group, entry)"""
        schema = self._catalog.schema_place(group)
        header = Header(NO_REQUEST, group.id, schema.slot, schema.epoch, 0, partition)
        return schema.group, encode(header, ListPartition(self._catalog.place(group, partition).slot))

    def _opening(self, group: StorageGroupRef, partition: int, answer: Any) -> tuple[int, bytes]:
        """(data group, entry); `answer` is that to the listing."""
        place = self._catalog.place(group, partition)
        header = Header(NO_REQUEST, group.id, place.slot, place.epoch, 0, partition)
        return place.group, encode(header, OpenUnit(int(answer["floor"]), int(answer["last_intent"])))
