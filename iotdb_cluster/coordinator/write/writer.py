"""Executes inserts and row changes: resolves the series, splits the rows by shard, and sends them to the owners."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from functools import partial
from typing import NamedTuple

import numpy as np

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline, ProposedEntry, RetryStep, step_after
from iotdb_cluster.cluster.transport.messages import (
    CHANGE_UNCHANGED,
    CHANGE_UNCHANGED_TOGETHER,
    PROPOSE,
    PROPOSE_TOGETHER,
)
from iotdb_cluster.common.backoff import Backoff
from iotdb_cluster.common.blocks import Block, span_of, times_of
from iotdb_cluster.common.errors import CallerError, Moved, StaleSchema, Status, check
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.request_ids import RequestId
from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.coordinator.access.account_limits import latest_time_ms
from iotdb_cluster.coordinator.access.loads import RecordedLoad
from iotdb_cluster.coordinator.schema.auto_creation import AutoCreation
from iotdb_cluster.coordinator.schema.catalog import SchemaCatalog, SlotLocation
from iotdb_cluster.coordinator.schema.resolved_series import (
    DatabaseRef,
    ResolvedColumns,
    RetrySeparately,
    WriteOptions,
)
from iotdb_cluster.coordinator.write.batcher import StartPolicy, WriteBatcher
from iotdb_cluster.coordinator.write.block_resolver import (
    BlockResolution,
    BlockResolver,
    RoutedRows,
    routes_of,
)
from iotdb_cluster.coordinator.write.compared_entries import ComparedEntries
from iotdb_cluster.coordinator.write.hot_devices import HotDeviceCounter
from iotdb_cluster.coordinator.write.joined_calls import (
    JOINED_LOAD_MAX,
    DestinationPredictor,
    JoinableCall,
    JoinedCalls,
    WriteDestination,
    failed_pieces,
)
from iotdb_cluster.coordinator.write.parts import (
    PartOutcomes,
    WriteFailure,
    WritePart,
    cut_parts,
    failures_of,
    split_into_waves,
    without_rows,
)
from iotdb_cluster.coordinator.write.shard_opener import ShardOpener
from iotdb_cluster.coordinator.write.shared_entries import (
    LocatedParts,
    OpenShardCallback,
    SharedEntries,
    may_concern_one_part,
)
from iotdb_cluster.coordinator.write.ttl import expired_rows
from iotdb_cluster.data.correction_entries import RowChange
from iotdb_cluster.data.entries import EntryHeader, encode_row_change
from iotdb_cluster.data.splitting import Batch, BlockPiece, batch_of, nulls_in, take_rows
from iotdb_cluster.dialects import CURRENT_DIALECT, DEFAULT_DIALECT
from iotdb_cluster.dialects.write_outcomes import future_time_error, most_severe
from iotdb_cluster.runtime.offload import run_by_cost
from iotdb_cluster.runtime.tasks import completes_within, gather_all
from iotdb_cluster.runtime.turns import next_turn
from iotdb_cluster.schema.text_conversion import INLINE_FORMATTED_CELLS_MAX
from iotdb_cluster.tables.layout import has_tag

CUT_INLINE_ROWS, CUT_INLINE_BLOCKS = 50_000, 5_000  # calls with more are split into entries on a worker thread
ROWS_PER_TURN = 10_000  # rows of several devices that are planned before other tasks get a turn
_REPLAN_BACKOFF = Backoff(first_ms=10, longest_ms=100)
_INTERNAL = WriteOptions()
PARTITIONS_PER_STEP = 1_000  # an insert opens and writes this many partitions before the next ones


class ChangeEntries:
    """Proposes CHANGE_ROWS entries. A step is small enough for one entry, so it has one part per shard."""

    def __init__(self, node: NodeContext, open_shard: OpenShardCallback) -> None:
        self._node = node
        self._open_shard = open_shard

    async def write(
        self, located: LocatedParts, change: RowChange, seen: Block | None, deadline: Deadline
    ) -> PartOutcomes:
        """Write the parts, with one call per data group. Return each part with its error or None.

        With `seen`, the leaders leave out the cells that no longer have those values.
        """
        shards = {part.partition for part, _ in located}
        check(len(shards) == len(located), "a step of a correction has several parts for one shard")
        by_owner: dict[int, list[tuple[WritePart, SlotLocation]]] = {}
        for part, location in located:
            by_owner.setdefault(location.group, []).append((part, location))
        outcomes: PartOutcomes = []

        async def write_to(owner: int, parts: LocatedParts) -> None:
            entries = [
                ProposedEntry(
                    partial(_payload, part, location, change, seen),
                    partial(self._open_shard, part, deadline),
                    method=PROPOSE if seen is None else CHANGE_UNCHANGED,
                    joint_method=PROPOSE_TOGETHER if seen is None else CHANGE_UNCHANGED_TOGETHER,
                )
                for part, location in parts
            ]
            results = await self._node.proposals.propose_together(lambda: owner, entries, deadline)
            for (part, _), result in zip(parts, results, strict=True):
                outcomes.append((part, result if isinstance(result, CallerError) else None))

        await gather_all(write_to(owner, parts) for owner, parts in by_owner.items())
        return outcomes


def _payload(
    part: WritePart, location: SlotLocation, change: RowChange, seen: Block | None, request: RequestId
) -> bytes:
    header = EntryHeader(
        request, part.database.id, location.slot, location.epoch, part.epoch, part.partition, part.generation
    )
    if seen is None:
        return encode_row_change(header, change, [piece.block for piece in part.batch])
    blocks = [
        block
        for piece in part.batch
        for block in (piece.block, seen if piece.rows is None else take_rows(seen, piece.rows))
    ]
    return encode_row_change(header, change, blocks)


class TypesNotCached(StaleSchema):
    """The failure of rows with `WriteOptions.cached_types` whose series must be looked up again."""


class _ResolvedPiece(NamedTuple):
    """Rows of one database whose series were resolved at the schema `epoch`. Their times are within [low, high]."""

    database: DatabaseRef
    piece: BlockPiece
    epoch: int
    low: int
    high: int


def _unless_expired(failures: Sequence[WriteFailure]) -> list[CallerError]:
    return [failure.error for failure in failures if failure.error.code is not Status.OUT_OF_TTL]


def _extent(blocks: Sequence[Block]) -> tuple[set[str], int, int]:
    """Return the devices of some blocks, and their earliest and latest time."""
    lows, highs = zip(*map(span_of, blocks), strict=True)
    return set[str]().union(*(block.devices.names for block in blocks)), min(lows), max(highs)


def _held_error() -> CallerError:
    return CallerError(Status.STORAGE_GROUP_NOT_READY, "an UNDO is merging rows into the table: try again")


def _sent_by(sender: str | None, options: WriteOptions) -> WriteOptions:
    return options if sender is None else options._replace(sender_of=lambda _: sender)


def _without_late_rows(batch: Batch, latest: int, failures: list[WriteFailure]) -> Batch:
    """Return the rows up to the time `latest`, and add the others to `failures`."""
    pieces = []
    for piece in batch:
        if not len(piece.block) or span_of(piece.block)[1] <= latest:
            pieces.append(piece)
            continue
        late = np.flatnonzero(times_of(piece.block) > latest)
        if (kept := without_rows(piece, [(late, future_time_error())], failures)) is not None:
            pieces.append(kept)
    return pieces


class BlockWriter:
    """Writes blocks to the groups that own their slots."""

    def __init__(self, node: NodeContext, catalog: SchemaCatalog, creation: AutoCreation) -> None:
        self._catalog = catalog
        self._node = node
        self._resolver = BlockResolver(catalog, creation)
        self._shards = ShardOpener(node, catalog)
        self.cache = self._resolver.cache
        self.destinations = DestinationPredictor(node, self.cache, self._shards.layouts)
        self._entries = SharedEntries(node, self._shards.open)
        self.compared = ComparedEntries(node, self._shards.open)
        self._changes = ChangeEntries(node, self._shards.open)
        self._batcher = WriteBatcher(node, self._insert_calls, JOINED_LOAD_MAX, lambda _: "a write for several calls")
        self._losses: object = ()  # the accepted losses of data when the caches were last cleared
        self.latencies = node.write_latencies
        self.rows = self.points = 0  # written since the start
        self.hot_devices = HotDeviceCounter(node.world.clock)

    async def insert(
        self,
        batch: Batch,
        now_ms: int,
        deadline: Deadline,
        options: WriteOptions = _INTERNAL,
        sender: str | None = None,
        load: RecordedLoad | None = None,
    ) -> list[WriteFailure]:
        """Write all blocks, and return the failures. Rows that are older than their TTL fail with 305.

        `sender` is the account that writes to a table. Unlike the user in `options`, it does not keep calls apart.
        The rows are added to the record of `load` once their databases are known.
        """
        late: list[WriteFailure] = []
        if (account := sender or options.user) and (latest_ms := latest_time_ms(self._node, account)) is not None:
            batch = _without_late_rows(batch, from_ms(latest_ms, self._node.settings.timestamp_precision), late)
        try:
            if load is not None or (joinable := self.destinations.predict(batch, now_ms, options, sender)) is None:
                options = _sent_by(sender, options)
                return late + await self._insert(batch, now_ms, deadline, options, StartPolicy.ROUND, load=load)
            (failures,) = await self._batcher.submit([joinable], deadline)
            if failures and (
                retried := [failure for failure in failures if isinstance(failure.error, RetrySeparately)]
            ):
                failures = [failure for failure in failures if not isinstance(failure.error, RetrySeparately)]
                failures += await self._insert(
                    failed_pieces(batch, retried), now_ms, deadline, _sent_by(sender, options), StartPolicy.ROUND
                )
            return late + failures
        finally:
            self.latencies.add(deadline.log_if_slow("an insert"))

    async def change_rows(self, change: RowChange, blocks: Sequence[Block], deadline: Deadline) -> set[int]:
        """Apply a step of a correction, except to rows that have expired, and return the keys of its shards.

        The step has a block of rows, and possibly one with the values that its query has seen. After a CallerError,
        repeat the call.
        """
        change = change._replace(is_watched=not change.deletes and self._node.meta.state.features.exact_undo)
        options = WriteOptions(CURRENT_DIALECT, change=change, seen=blocks[1] if len(blocks) > 1 else None)
        now_ms = self._node.world.clock.wall_ms()
        shard_keys: set[int] = set()
        failures = await self._insert(batch_of(blocks[:1]), now_ms, deadline, options, StartPolicy.NOW, shard_keys)
        if errors := _unless_expired(failures):
            raise errors[0]
        return shard_keys

    async def restore(
        self, block: Block, deadline: Deadline, *, overwrites: bool, confirms: bool = False, undo: int = 0
    ) -> None:
        """Write old points, whatever their age, by default only into empty cells. After a CallerError, repeat it.

        For `confirms` and `undo`, see `WriteOptions`.
        """
        dialect = CURRENT_DIALECT if is_table_path(block.devices.names[0]) else DEFAULT_DIALECT
        options = WriteOptions(dialect, lenient=True, ignores_ttl=True, fills=not overwrites, is_undo=True)
        if self._node.meta.state.features.exact_undo:
            options = options._replace(confirms=confirms, undo=undo)
        now_ms = self._node.world.clock.wall_ms()
        failures = await self._insert(batch_of([block]), now_ms, deadline, options, StartPolicy.NOW)
        if (error := most_severe(failure.error for failure in failures)) is not None:
            raise error

    async def _insert_calls(
        self, destination: WriteDestination, calls: Sequence[JoinableCall], deadline: Deadline
    ) -> list[list[WriteFailure]]:
        """Plan and write several calls as one. Return the failures of each."""
        options, start = destination.options, StartPolicy.TURN if self._batcher.in_progress > 1 else StartPolicy.NOW
        if len(calls) == 1:
            options = _sent_by(calls[0].sender, options)
            return [await self._insert(calls[0].batch, calls[0].now_ms, deadline, options, start)]
        joined = JoinedCalls(calls, options.compared)
        options = options._replace(shared=True, sender_of=joined.sender_of)
        return joined.split(await self._insert(joined.batch, calls[0].now_ms, deadline, options, start))

    async def _insert(
        self,
        batch: Batch,
        now_ms: int,
        deadline: Deadline,
        options: WriteOptions,
        start: StartPolicy,
        shard_keys: set[int] | None = None,
        load: RecordedLoad | None = None,
    ) -> list[WriteFailure]:
        """Write a batch, and return its failures. Add the shards that were written to `shard_keys`."""
        failures: list[WriteFailure] = []
        replans = 0
        pause_ms = 0.0
        while batch:
            slots_version, losses = self._catalog.slots_version, self._clear_caches_after_loss()
            parts, refused = await self._plan(batch, now_ms, deadline, options)
            failures += refused
            if options.change is not None and _unless_expired(refused):  # a shard accepts only one entry for a step
                return failures
            undo = self._node.meta.state.undo
            if (undo.held_ids or undo.closed_tags) and not options.is_undo and not await self._pass(parts, deadline):
                return failures + [failure for part in parts for failure in failures_of(part.batch, _held_error())]
            if load is not None:
                try:
                    options = options._replace(undo=await self._record(load, parts, deadline))
                except CallerError as refusal:
                    return failures + [failure for part in parts for failure in failures_of(part.batch, refusal)]
            batch, moved = [], False
            for wave in split_into_waves(parts):
                for part, error in await self._write(wave, losses, options, deadline, start):
                    if error is None:
                        self._count(part)
                        if shard_keys is not None:
                            shard_keys.add(part.partition)
                    elif (
                        options.shared
                        and may_concern_one_part(error)
                        and (replans or step_after(error) is not RetryStep.REPLAN)
                    ):
                        failures += failures_of(part.batch, RetrySeparately(error.code, error.message))
                    elif step_after(error) is RetryStep.REPLAN and deadline.left_ms > pause_ms:
                        if isinstance(error, Moved):
                            moved = True
                        else:
                            self._evict(part)
                        batch.extend(part.batch)
                    else:
                        failures += failures_of(part.batch, error)
            if batch:
                await asyncio.sleep(pause_ms / 1000)
                replans += 1
                pause_ms = _REPLAN_BACKOFF.pause_ms(replans, self._node.world.random)
                try:
                    await (
                        self._catalog.wait_for_newer_slots(slots_version, deadline)
                        if moved
                        else self._catalog.refresh(deadline)
                    )
                except CallerError as error:
                    return failures + failures_of(batch, error)
        return failures

    async def _record(self, load: RecordedLoad, parts: Sequence[WritePart], deadline: Deadline) -> int:
        """Add the rows of these parts to a load's record, and return its id."""
        by_database: dict[int, list[Block]] = {}
        for part in parts:
            by_database.setdefault(part.database.id, []).extend(piece.block for piece in part.batch)
        for database_id, blocks in by_database.items():
            cost = max(sum(map(len, blocks)) / CUT_INLINE_ROWS, len(blocks) / CUT_INLINE_BLOCKS)
            await load.before_write(
                database_id, *await run_by_cost(self._node.world.workers, cost, _extent, blocks), deadline
            )
        return load.undo

    async def _pass(self, parts: Sequence[WritePart], deadline: Deadline) -> bool:
        """Wait until no undo holds back the writers of these parts.

        Return False if the deadline comes first, or if they were planned with a tag that is now an attribute again.
        """
        meta, database_ids = self._node.meta, {part.database.id for part in parts}
        while not meta.state.undo.held_ids.isdisjoint(database_ids):
            if not await completes_within(meta.wait_for_change(), deadline.left_ms):
                return False
        closed = meta.state.undo.closed_tags
        tested = (
            (piece.block, closed[part.database.id])
            for part in parts
            if part.database.id in closed
            for piece in part.batch
        )
        return not any(has_tag(device, position) for block, position in tested for device in block.devices.names)

    def _clear_caches_after_loss(self) -> object:
        """Return the accepted losses of data, and clear the caches if there is a new one.

        A schema slot may have lost series, listings and part of a list of first devices. The groups that hold the
        shards cannot detect that, so they would accept rows that no query finds.
        """
        losses = self._node.meta.state.losses
        if losses != self._losses:
            self._losses = losses
            self.cache.clear()
            self._shards.clear()
        return losses

    def _count(self, part: WritePart) -> None:
        for piece in part.batch:
            rows = len(block := piece.block)
            self.rows += rows
            self.points += rows * len(block.shape.types) - nulls_in(block)
            if self.hot_devices.watched:
                self.hot_devices.add_block(block)

    def has_series(self, device: str, measurements: Iterable[str]) -> bool:
        """Return whether these series existed when the device was last resolved."""
        profile = self.cache.profiles.get(device)
        return profile is not None and profile.measurements.issuperset(measurements)

    def leader_hint(self, block: Block) -> SlotLocation | None:
        """Return where the device of a block is written, for the redirect hint to clients; None if it is unknown."""
        device, *others = block.devices.names
        if others or not len(block) or not (profile := self.cache.profiles.get(device)):
            return None
        partition = int(times_of(block)[0]) // self._node.partition_interval
        return self._shards.device_location(profile.database, device, partition)

    # --- planning -----------------------------------------------------------------------------------------------------

    async def _plan(
        self, batch: Batch, now_ms: int, deadline: Deadline, options: WriteOptions
    ) -> tuple[list[WritePart], list[WriteFailure]]:
        """Resolve the series of a batch, and cut its rows into parts that each fit in a log entry of one partition.

        Return the parts, and the failures of the rows that were refused. Missing series may be created, but no row is
        written.
        """
        # The cache is tried for all blocks first, so that the misses of the whole batch are looked up together.
        results: list[ResolvedColumns | BlockResolution] = []
        incomplete: list[tuple[Block, BlockResolution]] = []
        total = since_turn = 0
        for piece in batch:
            block = piece.block
            if since_turn > ROWS_PER_TURN:
                since_turn = 0
                await next_turn()
            results.append(result := self._resolver.resolve_cached(block, options))
            if isinstance(result, BlockResolution) and not result.by_device:
                incomplete.append((block, result))
            total += len(block)
            since_turn += len(block.devices.names)

        # If the rows got their types from the cache, a miss may mean that those series were deleted. They must not be
        # created again with the old types. `complete` updates the resolutions in `results` in place.
        if incomplete and options.cached_types:
            return [], failures_of(batch, TypesNotCached("the series have changed: try again"))
        if incomplete:
            await self._resolver.complete(incomplete, options, deadline)

        # Refused rows do not fail the rest of the batch. The others are grouped by database, because a part belongs to
        # one, and a block can span several.
        failures: list[WriteFailure] = []
        by_database: dict[int, list[_ResolvedPiece]] = {}
        for piece, result in zip(batch, results, strict=True):
            try:
                routes = (
                    await self._text_routes(piece.block, result)
                    if result.formats_text
                    else routes_of(piece.block, result)
                )
            except CallerError as error:
                failures += failures_of(
                    [piece], RetrySeparately(error.code, error.message) if options.shared else error
                )
                continue
            if isinstance(result, BlockResolution):
                if total > ROWS_PER_TURN:
                    await next_turn()
                failures += [
                    WriteFailure(piece.origin, piece.rows_in_call(rows), error) for rows, error in result.errors()
                ]
            if not len(piece.block):
                continue
            low, high = span_of(piece.block)
            for block, rows, resolved in routes:
                # A cached resolution may have an outdated TTL.
                database = self._catalog.current(resolved.database) or resolved.database
                routed = BlockPiece(block, piece.origin, piece.rows_in_call(rows))
                expired = [] if options.ignores_ttl else expired_rows(self._node, now_ms, database, block, low)
                if (kept := without_rows(routed, expired, failures) if expired else routed) is not None:
                    by_database.setdefault(database.id, []).append(
                        _ResolvedPiece(database, kept, resolved.epoch, low, high)
                    )

        # A part carries the lowest schema epoch of its database's rows, so that a shard refuses it if any of them was
        # resolved before a delete of series.
        parts: list[WritePart] = []
        cost = max(total / CUT_INLINE_ROWS, len(batch) / CUT_INLINE_BLOCKS)
        for members in by_database.values():
            databases, pieces, epochs, lows, highs = zip(*members, strict=True)
            span, interval = (min(lows), max(highs)), self._node.partition_interval
            cut = partial(cut_parts, databases[0], min(epochs), list(pieces), span, interval, failures)
            parts += await run_by_cost(self._node.world.workers, cost, cut)
        return parts, failures

    async def _text_routes(self, block: Block, result: ResolvedColumns | BlockResolution) -> list[RoutedRows]:
        """Split a block of which some values become text, which takes much longer than other conversions."""
        await next_turn()  # a call may have many small blocks
        cost = len(block) * len(block.shape) / INLINE_FORMATTED_CELLS_MAX
        return await run_by_cost(self._node.world.workers, cost, routes_of, block, result)

    def _evict(self, part: WritePart) -> None:
        """Evict the cached series and shard of a part that was refused because they are outdated.

        After a move of the slot both remain valid, because the new owner has them.
        """
        self._shards.evict(part.database, part.partition)
        for piece in part.batch:
            self.cache.evict(piece.block.devices.names)

    # --- writing ------------------------------------------------------------------------------------------------------

    async def _write(
        self, parts: Sequence[WritePart], losses: object, options: WriteOptions, deadline: Deadline, start: StartPolicy
    ) -> list[tuple[WritePart, CallerError | None]]:
        """Write parts, with one call per data group. Return the part for each shard with its error or None.

        `losses` has the data losses that had been accepted when the parts were planned.
        """
        if len(parts) <= PARTITIONS_PER_STEP:
            return await self._write_step(parts, losses, options, deadline, start)
        # If opening all shards used up the timeout, they would be retired as empty, and no retry could get further.
        by_partition: dict[int, list[WritePart]] = {}
        for part in parts:
            by_partition.setdefault(part.partition, []).append(part)
        current = self._shards.layouts.current_partition()
        nearest_first = sorted(by_partition, key=lambda partition: abs(partition - current))
        outcomes = []
        for first in range(0, len(nearest_first), PARTITIONS_PER_STEP):
            partitions = sorted(nearest_first[first : first + PARTITIONS_PER_STEP])
            step = [part for partition in partitions for part in by_partition[partition]]
            outcomes += await self._write_step(step, losses, options, deadline, start)
        return outcomes

    async def _write_step(
        self, parts: Sequence[WritePart], losses: object, options: WriteOptions, deadline: Deadline, start: StartPolicy
    ) -> list[tuple[WritePart, CallerError | None]]:
        located, outcomes = await self._shards.locate(parts, deadline)
        if self._clear_caches_after_loss() != losses:  # the call may have waited for the group that was recovered
            error = StaleSchema("data loss was accepted during the write: try again")
            return [(part, error) for part in parts]
        if options.change is not None:
            return [*outcomes, *await self._changes.write(located, options.change, options.seen, deadline)]
        if options.compared or options.fills:
            return [*outcomes, *await self.compared.write(located, options, deadline)]
        by_owner: dict[int, list[tuple[WritePart, SlotLocation]]] = {}
        for part, location in located:
            by_owner.setdefault(location.group, []).append((part, location))
        if options.undo:
            written = await self._entries.write_marked(by_owner, options.undo, deadline)
        else:
            written = await self._entries.write(by_owner, deadline, start)
        return [*outcomes, *(outcome for group_outcomes in written for outcome in group_outcomes)]
