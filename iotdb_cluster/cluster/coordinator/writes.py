"""Inserts at the coordinator: resolve the series, split the rows by slot, and write them there."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from iotdb_cluster.cluster.coordinator.auto_creation import AutoCreation
from iotdb_cluster.cluster.coordinator.catalog import Catalog, Place
from iotdb_cluster.cluster.coordinator.heat import Heat
from iotdb_cluster.cluster.coordinator.known import Known, Resolved, StorageGroupRef, WriteOptions
from iotdb_cluster.cluster.coordinator.open_units import OpenUnits
from iotdb_cluster.cluster.coordinator.parts import Batch, Failure, Members, Part, waves
from iotdb_cluster.cluster.coordinator.shared_entries import SharedEntries
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline, Step, step_after
from iotdb_cluster.columns import Block, ClientType, Shape, Tablet, nulls_in, points_in
from iotdb_cluster.data import times_of
from iotdb_cluster.durations import Durations
from iotdb_cluster.errors import CallerError, Moved, Status
from iotdb_cluster.limits import SERIES_CACHE_MAX
from iotdb_cluster.partition import partition_of
from iotdb_cluster.world import Pool

CUT_INLINE_ROWS, CUT_INLINE_BLOCKS = 50_000, 5_000  # calls with more are split into entries on a worker thread
REPLAN_PAUSE_MS = 5.0
_INTERNAL = WriteOptions()
_NO_SCHEMA = CallerError(Status.INTERNAL_SERVER_ERROR, "no schema was returned for a device")


class Writer:
    """Writes blocks to the groups that own their slots."""

    def __init__(self, node: NodeContext, catalog: Catalog, creation: AutoCreation) -> None:
        self._creation = creation
        self._catalog = catalog
        self._node = node
        self._cache: OrderedDict[tuple[str, Shape], Resolved] = OrderedDict()
        self._units = OpenUnits(node, catalog)
        self._entries = SharedEntries(node, self._units.open)
        self.took = Durations()  # each call
        self.rows = self.points = 0  # written since the start
        self.heat = Heat(node.world.clock)

    async def insert(
        self, blocks: Sequence[Block], now_ms: int, deadline: Deadline, options: WriteOptions = _INTERNAL
    ) -> list[Failure]:
        """Write all blocks; the failures. Rows that are older than their TTL fail with 305."""
        try:
            return await self._insert(blocks, now_ms, deadline, options)
        finally:
            self.took.add(deadline.log_if_slow("an insert"))

    async def _insert(
        self, blocks: Sequence[Block], now_ms: int, deadline: Deadline, options: WriteOptions
    ) -> list[Failure]:
        failures: list[Failure] = []
        batch = Batch.whole(blocks)
        pause_ms = 0.0
        while batch.blocks:
            seen = self._catalog.version
            parts, refused = await self._plan(batch, now_ms, deadline, options)
            failures += refused
            batch, moved = Batch(), False
            for wave in waves(parts):
                for part, error in await self._write(wave, deadline):
                    if error is None:
                        self._count(part)
                    elif step_after(error) is Step.PLAN and deadline.left_ms > pause_ms:
                        if isinstance(error, Moved):
                            moved = True
                        else:
                            self._forget(part)
                        batch.extend(part.batch)
                    else:
                        failures += part.batch.failures(error)
            if batch.blocks:
                await asyncio.sleep(pause_ms / 1000)
                pause_ms = min(2 * pause_ms + REPLAN_PAUSE_MS, 20 * REPLAN_PAUSE_MS)
                try:
                    await (self._catalog.moved(seen, deadline) if moved else self._catalog.refresh(deadline))
                except CallerError as error:
                    return failures + batch.failures(error)
        return failures

    def _count(self, part: Part) -> None:
        blocks = part.batch.blocks
        self.rows += sum(map(len, blocks))
        self.points += points_in(blocks) - sum([nulls_in(block) for block in blocks if isinstance(block, Tablet)])
        if self.heat.watched:
            for block in blocks:
                self.heat.add(block.device, len(block) * len(block.shape) - nulls_in(block))

    def clear_cache(self) -> None:
        """Forget all resolved series, so that they are resolved again."""
        self._cache.clear()

    def leader_hint(self, blocks: Sequence[Block]) -> Place | None:
        """Where the device of these blocks is written, for the redirect hint to clients; None if it is unknown."""
        first = blocks[0]
        resolved = self._cache.get((first.device, first.shape))
        if resolved is None or not len(first):
            return None
        partition = int(times_of(first)[0]) // self._node.partition_interval
        return self._catalog.place(resolved.group, partition)

    # --- planning -----------------------------------------------------------------------------------------------------

    async def _plan(
        self, batch: Batch, now_ms: int, deadline: Deadline, options: WriteOptions
    ) -> tuple[list[Part], list[Failure]]:
        failures: list[Failure] = []
        found, unknown = self._known(batch.blocks, options)
        if unknown:
            learned = await self._resolve(unknown, deadline, options)
            found = [
                known if known is not None else learned[block.device, block.shape]
                for block, known in zip(batch.blocks, found, strict=True)
            ]
        by_group: dict[int, Members] = {}
        for origin, block, some, resolved in zip(batch.origins, batch.blocks, batch.rows, found, strict=True):
            if not isinstance(resolved, Resolved):
                failures.append(Failure(origin, some, resolved or _NO_SCHEMA))
                continue
            if resolved.error is not None:
                failures.append(Failure(origin, some, resolved.error))
            group = resolved.group
            members = by_group.get(group.id)
            if members is None:
                members = by_group[group.id] = Members(group, self._node.oldest_of(now_ms, group))
            expired = members.add(origin, block, some, resolved)
            if expired is not None:
                failures.append(expired)
        interval = self._node.partition_interval
        rows = sum([members.row_count for members in by_group.values()])
        if rows > CUT_INLINE_ROWS or len(batch.blocks) > CUT_INLINE_BLOCKS:
            run = self._node.world.workers.run
            cut = [await run(members.cut, interval, pool=Pool.SHORT) for members in by_group.values()]
        else:
            cut = [members.cut(interval) for members in by_group.values()]
        return [part for parts in cut for part in parts], failures

    def _known(
        self, blocks: Sequence[Block], options: WriteOptions
    ) -> tuple[list[Resolved | CallerError | None], list[Block]]:
        """(the cached resolution of each block's columns, where there is one, with the current TTL; blocks without)."""
        found: list[Resolved | CallerError | None] = []
        unknown: list[Block] = []
        cache = self._cache
        existing: dict[int, StorageGroupRef | None] = {}
        for block in blocks:
            resolved = cache.get((block.device, block.shape))
            if resolved is not None and resolved.holds_for(options):
                group = resolved.group
                current = existing[group.id] if group.id in existing else self._catalog.current(group)
                existing[group.id] = current
                if current is not None:
                    if current is not group and current != group:
                        resolved = cache[block.device, block.shape] = replace(resolved, group=current)
                    found.append(resolved)
                    continue
            found.append(None)
            unknown.append(block)
        return found, unknown

    async def _resolve(
        self, blocks: Sequence[Block], deadline: Deadline, options: WriteOptions
    ) -> dict[tuple[str, Shape], Resolved | CallerError]:
        """Look up the series of these blocks, and create missing ones if that is allowed."""
        learned: dict[tuple[str, Shape], Resolved | CallerError] = {}
        refusals: dict[str, CallerError] = {}
        wanted: dict[int, dict[str, dict[str, ClientType | None]]] = {}
        groups: dict[int, StorageGroupRef] = {}
        for block in blocks:
            if block.device in refusals:
                continue
            try:
                group = await self._creation.database(block.device, block.shape.measurements, options.user, deadline)
            except CallerError as error:
                refusals[block.device] = error
                continue
            groups[group.id] = group
            columns = wanted.setdefault(group.id, {}).setdefault(block.device, {})
            for name, kind in zip(block.shape.measurements, block.shape.client_types, strict=True):
                columns.setdefault(name, kind)
        answers = await asyncio.gather(
            *(self._ensure(groups[identifier], devices, deadline, options) for identifier, devices in wanted.items())
        )
        for (identifier, devices), known in zip(wanted.items(), answers, strict=True):
            if isinstance(known, CallerError):
                refusals.update(dict.fromkeys(devices, known))
                continue
            for block in blocks:
                if block.device in devices:
                    resolved = known.resolve(groups[identifier], block.device, block.shape, options)
                    learned[block.device, block.shape] = resolved
                    # Errors are not cached: the schema may change until the next call.
                    if resolved.error is None and not resolved.of_old_clients:
                        self._remember(block, resolved)
        for block in blocks:
            if block.device in refusals:
                learned[block.device, block.shape] = refusals[block.device]
        return learned

    async def _ensure(
        self,
        group: StorageGroupRef,
        devices: dict[str, dict[str, ClientType | None]],
        deadline: Deadline,
        options: WriteOptions,
    ) -> Known | CallerError:
        """Return the error of a storage group instead of raising it, so that rows of others are still written."""
        try:
            return await self._creation.series(group, devices, options, deadline)
        except CallerError as error:
            return error

    def _remember(self, block: Block, resolved: Resolved) -> None:
        self._cache[block.device, block.shape] = resolved
        while len(self._cache) > SERIES_CACHE_MAX:
            self._cache.popitem(last=False)

    def _forget(self, part: Part) -> None:
        """Drop the cached series and open unit of a part that was refused because they are outdated.

        After a move of the slot both remain valid, because the new owner has them.
        """
        self._units.forget(part.group, part.partition)
        for block in part.batch.blocks:
            self._cache.pop((block.device, block.shape), None)

    # --- writing ------------------------------------------------------------------------------------------------------

    async def _write(self, parts: Sequence[Part], deadline: Deadline) -> list[tuple[Part, CallerError | None]]:
        """Write parts, with one call per data group; each part with its error or None."""
        closed = [part for part in parts if not self._units.has(part.group, part.partition)]
        outcomes: list[tuple[Part, CallerError | None]] = []
        if closed:
            refused = await self._units.open_all([(part.group, part.partition) for part in closed], deadline)
            outcomes = [(part, error) for part, error in zip(closed, refused, strict=True) if error is not None]
            failed = {id(part) for part, _ in outcomes}
            parts = [part for part in parts if id(part) not in failed]
        by_owner: dict[int, list[tuple[Part, Place]]] = {}
        for part in parts:
            place = self._catalog.place(part.group, part.partition)
            by_owner.setdefault(place.group, []).append((part, place))
        if len(by_owner) == 1:
            written = [await self._entries.write(*by_owner.popitem(), deadline)]
        else:
            written = await asyncio.gather(*(self._entries.write(*item, deadline) for item in by_owner.items()))
        return [*outcomes, *(outcome for some in written for outcome in some)]


def partition_range(low: int, high: int, interval: int) -> tuple[int, int]:
    """The first and last time partition of [low, high]."""
    bounds = partition_of(np.array([low, high], np.int64), interval)
    return int(bounds[0]), int(bounds[1])
