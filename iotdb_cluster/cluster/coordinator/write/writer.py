"""Inserts at the coordinator: resolve the series, split the rows by slot, and write them there."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from itertools import accumulate
from typing import NamedTuple

import numpy as np

from iotdb_cluster.cluster.coordinator.schema.auto_creation import AutoCreation
from iotdb_cluster.cluster.coordinator.schema.catalog import Catalog, Place
from iotdb_cluster.cluster.coordinator.write.compared_entries import ComparedEntries
from iotdb_cluster.cluster.coordinator.write.hot_devices import Heat
from iotdb_cluster.cluster.coordinator.write.lanes import Lanes, Load
from iotdb_cluster.cluster.coordinator.write.open_units import OpenUnits
from iotdb_cluster.cluster.coordinator.write.parts import Batch, Failure, Members, Part, waves, within
from iotdb_cluster.cluster.coordinator.write.resolved_series import Resolved, WriteOptions
from iotdb_cluster.cluster.coordinator.write.routing import Resolution, Route, Router, converted
from iotdb_cluster.cluster.coordinator.write.shared_entries import SharedEntries
from iotdb_cluster.cluster.coordinator.write.ttl import OutOfTtl, expired_rows
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline, Step, step_after
from iotdb_cluster.common.columns import Block, Rows, Shape
from iotdb_cluster.common.errors import CallerError, Moved, StaleSchema
from iotdb_cluster.common.histogram import Durations
from iotdb_cluster.common.limits import KIB
from iotdb_cluster.data.cutting import RowsOf, concat_rows, nulls_in, span_of, take_rows, times_of
from iotdb_cluster.runtime.world import Pool

CUT_INLINE_ROWS, CUT_INLINE_BLOCKS = 50_000, 5_000  # calls with more are split into entries on a worker thread
ROWS_PER_TURN = 10_000  # rows of several devices that are planned before other tasks get a turn
REPLAN_PAUSE_MS = 5.0
JOINED_LOAD_MAX = Load(128 * KIB, 1_000)  # of concurrent calls that are planned together
_INTERNAL = WriteOptions()
PARTITIONS_PER_STEP = 1_000  # of one insert: these are opened and written before the next ones


class _Destination(NamedTuple):
    """What calls have in common if they are planned together. They then wait for the same data groups."""

    shape: Shape
    options: WriteOptions
    databases: frozenset[int]
    partitions: tuple[int, int]  # the first and the last


class Writer:
    """Writes blocks to the groups that own their slots."""

    def __init__(self, node: NodeContext, catalog: Catalog, creation: AutoCreation) -> None:
        self._catalog = catalog
        self._node = node
        self._router = Router(catalog, creation)
        self._units = OpenUnits(node, catalog)
        self._entries = SharedEntries(node, self._units.open)
        self._compared = ComparedEntries(node, self._units.open)
        self._lanes = Lanes(node, self._insert_calls, JOINED_LOAD_MAX, lambda _: "a write for several calls")
        self._losses: object = ()  # the accepted losses of data when the caches were last cleared
        self.took = Durations()  # each call
        self.rows = self.points = 0  # written since the start
        self.heat = Heat(node.world.clock)

    async def insert(
        self, blocks: Sequence[Block] | Batch, now_ms: int, deadline: Deadline, options: WriteOptions = _INTERNAL
    ) -> list[Failure]:
        """Write all blocks; the failures. Rows that are older than their TTL fail with 305."""
        batch = blocks if isinstance(blocks, Batch) else Batch.whole(blocks)
        try:
            rows = batch.blocks[0] if len(batch.blocks) == 1 and batch.rows[0] is None else None
            if isinstance(rows, Rows) and (destination := self._destination(rows, options)) is not None:
                load = Load(len(rows.packed) + len(rows.texts), 1)
                return (await self._lanes.submit([(destination, (rows, now_ms), load)], deadline))[0]
            return await self._insert(batch, now_ms, deadline, options)
        finally:
            self.took.add(deadline.log_if_slow("an insert"))

    def _destination(self, rows: Rows, options: WriteOptions) -> _Destination | None:
        """Return the lane of a small call with rows for several databases, most of whose cost is per database."""
        devices = rows.device
        if isinstance(devices, str) or devices.index is not None or rows.named is not None:
            return None
        if 2 * len(rows.packed) > JOINED_LOAD_MAX.bytes:
            return None
        profiles = set(map(self._router.cache.profiles.get, devices.names))
        groups = {profile.group for profile in profiles if profile is not None}
        databases = frozenset([group.id for group in groups])
        if len(databases) < 2 or None in profiles or any(map(self._units.layouts.is_spread, groups)):
            return None
        (low, high), interval = span_of(rows), self._node.partition_interval
        return _Destination(rows.shape, options, databases, (low // interval, high // interval))

    async def _insert_calls(
        self, destination: _Destination, calls: Sequence[tuple[Rows, int]], deadline: Deadline
    ) -> list[list[Failure]]:
        """Write the (rows, wall time) of several calls as one block. Return the failures of each."""
        blocks = [rows for rows, _ in calls]
        batch = Batch.whole(blocks if len(blocks) == 1 else [concat_rows(blocks)])
        failures = await self._insert(batch, calls[0][1], deadline, destination.options)
        starts = accumulate(map(len, blocks), initial=0)
        return [_failures_of(rows, start, failures) for rows, start in zip(blocks, starts, strict=False)]

    async def _insert(self, batch: Batch, now_ms: int, deadline: Deadline, options: WriteOptions) -> list[Failure]:
        failures: list[Failure] = []
        pause_ms = 0.0
        while batch.blocks:
            seen, losses = self._catalog.version, self._clear_caches_after_loss()
            parts, refused = await self._plan(batch, now_ms, deadline, options)
            failures += refused
            batch, moved = Batch(), False
            for wave in waves(parts):
                for part, error in await self._write(wave, losses, options, deadline):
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

    def _clear_caches_after_loss(self) -> object:
        """Return the accepted losses of data, and clear the caches if there is a new one.

        A schema slot may have lost series, listings and part of a roster. The groups that hold the shards cannot know
        that, so they would accept rows that no query finds.
        """
        losses = self._node.meta.state.losses
        if losses != self._losses:
            self._losses = losses
            self._router.cache.clear()
            self._units.clear()
        return losses

    def _count(self, part: Part) -> None:
        for block in part.batch.blocks:
            rows = len(block)
            self.rows += rows
            self.points += rows * len(block.shape.types) - nulls_in(block)
            if self.heat.watched:
                self.heat.add_block(block)

    def has_series(self, device: str, measurements: Iterable[str]) -> bool:
        """Return whether these series existed when the device was last resolved."""
        profile = self._router.cache.profiles.get(device)
        return profile is not None and profile.measurements.issuperset(measurements)

    def leader_hint(self, block: Block) -> Place | None:
        """Return where the device of a block is written, for the redirect hint to clients; None if it is unknown."""
        device = block.device
        if not isinstance(device, str) or not len(block) or not (profile := self._router.cache.profiles.get(device)):
            return None
        partition = int(times_of(block)[0]) // self._node.partition_interval
        return self._units.place_of_device(profile.group, device, partition)

    # --- planning -----------------------------------------------------------------------------------------------------

    async def _plan(
        self, batch: Batch, now_ms: int, deadline: Deadline, options: WriteOptions
    ) -> tuple[list[Part], list[Failure]]:
        results: list[Resolved | Resolution] = []
        incomplete: list[tuple[Block, Resolution]] = []
        total = since_turn = 0
        for block in batch.blocks:
            if since_turn > ROWS_PER_TURN:
                since_turn = 0
                await asyncio.sleep(0)
            results.append(result := self._router.cached(block, options))
            if isinstance(result, Resolution) and not result.by_device:
                incomplete.append((block, result))
            total += len(block)
            since_turn += 1 if isinstance(block.device, str) else len(block.device.names)
        if incomplete:
            await self._router.complete(incomplete, options, deadline)
        failures: list[Failure] = []
        by_group: dict[int, Members] = {}
        for origin, block, rows, result in zip(batch.origins, batch.blocks, batch.rows, results, strict=True):
            if isinstance(result, Resolved):
                routes: list[Route] = [(converted(block, result), None, result)]
            else:
                if total > ROWS_PER_TURN:
                    await asyncio.sleep(0)
                routes = result.routes(block)
                failures += [Failure(origin, within(rows, failed), error) for failed, error in result.errors()]
            if len(block):
                failures += self._collect(by_group, origin, rows, routes, span_of(block), now_ms)
        interval = self._node.partition_interval
        if total > CUT_INLINE_ROWS or len(batch.blocks) > CUT_INLINE_BLOCKS:
            run = self._node.world.workers.run
            cut = [await run(members.cut, interval, failures, pool=Pool.SHORT) for members in by_group.values()]
            return [part for parts in cut for part in parts], failures
        return [part for members in by_group.values() for part in members.cut(interval, failures)], failures

    def _collect(
        self,
        by_group: dict[int, Members],
        origin: int,
        rows: RowsOf,
        routes: Sequence[Route],
        span: tuple[int, int],
        now_ms: int,
    ) -> list[Failure]:
        """Add the routes of one block to their databases. Return the failures of the rows that have expired."""
        failures: list[Failure] = []
        for block, routed, resolved in routes:
            group, own = self._catalog.current(resolved.group) or resolved.group, within(rows, routed)
            expired = expired_rows(self._node, now_ms, group, block, span[0])
            if expired:
                is_all = len(expired[0][0]) == len(block)
                failures += [Failure(origin, own if is_all else within(own, old), error) for old, error in expired]
                kept = np.delete(np.arange(len(block)), np.concatenate([old for old, _ in expired]))
                if not len(kept):
                    continue
                block, own = take_rows(block, kept), within(own, kept)
            members = by_group.get(group.id)
            if members is None:
                members = by_group[group.id] = Members(group)
            members.add(origin, block, own, resolved.epoch, span)
        return failures

    def _forget(self, part: Part) -> None:
        """Drop the cached series and open unit of a part that was refused because they are outdated.

        After a move of the slot both remain valid, because the new owner has them.
        """
        self._units.forget(part.group, part.partition)
        for block in part.batch.blocks:
            self._router.cache.evict([block.device] if isinstance(block.device, str) else block.device.names)

    # --- writing ------------------------------------------------------------------------------------------------------

    async def _write(
        self, parts: Sequence[Part], losses: object, options: WriteOptions, deadline: Deadline
    ) -> list[tuple[Part, CallerError | None]]:
        """Write parts, with one call per data group. Return the part for each shard with its error or None.

        `losses`: the accepted losses of data when the parts were planned.
        """
        if len(parts) <= PARTITIONS_PER_STEP:
            return await self._write_step(parts, losses, options, deadline)
        # If opening all shards used up the timeout, they would be retired as empty, and no retry could get further.
        by_partition: dict[int, list[Part]] = {}
        for part in parts:
            by_partition.setdefault(part.partition, []).append(part)
        current = self._units.layouts.current_partition()
        nearest_first = sorted(by_partition, key=lambda partition: abs(partition - current))
        outcomes = []
        for start in range(0, len(nearest_first), PARTITIONS_PER_STEP):
            partitions = sorted(nearest_first[start : start + PARTITIONS_PER_STEP])
            step = [part for partition in partitions for part in by_partition[partition]]
            outcomes += await self._write_step(step, losses, options, deadline)
        return outcomes

    async def _write_step(
        self, parts: Sequence[Part], losses: object, options: WriteOptions, deadline: Deadline
    ) -> list[tuple[Part, CallerError | None]]:
        placed, outcomes = await self._units.place(parts, deadline)
        if self._clear_caches_after_loss() != losses:  # the call may have waited for the group that was recovered
            error = StaleSchema("data loss was accepted during the write: try again")
            return [(part, error) for part in parts]
        if options.compared:
            return [*outcomes, *await self._compared.write(placed, deadline)]
        by_owner: dict[int, list[tuple[Part, Place]]] = {}
        for part, place in placed:
            by_owner.setdefault(place.group, []).append((part, place))
        written = await self._entries.write(by_owner, deadline)
        return [*outcomes, *(outcome for some in written for outcome in some)]


def _failures_of(block: Rows, start: int, failures: Sequence[Failure]) -> list[Failure]:
    """Return the failures of a call, whose rows begin at row `start` of the block that has `failures`."""
    own = []
    for failure in failures:
        rows, error = failure.rows, failure.error
        if rows is not None:
            rows = rows[(rows >= start) & (rows < start + len(block))] - start
            if not len(rows):
                continue
        if isinstance(error, OutOfTtl):  # its message names a time
            error = OutOfTtl(int(times_of(block)[0 if rows is None else rows[0]]), error.oldest)
        own.append(Failure(0, rows, error))
    return own
