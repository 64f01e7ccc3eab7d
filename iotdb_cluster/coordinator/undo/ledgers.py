"""Reverts the steps that the schema slots have recorded for a statement, from the copies on the nodes."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from functools import partial
from itertools import groupby

from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.cluster.transport.messages import OPEN_DELETES
from iotdb_cluster.cluster.transport.undo_messages import SETTLE_COPIES, SourcePage
from iotdb_cluster.common.errors import InvariantViolation
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.shard_keys import key_partition
from iotdb_cluster.coordinator.histories.writer import HistoryWriter
from iotdb_cluster.coordinator.schema.catalog import database_ref
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef
from iotdb_cluster.coordinator.undo.deleted_rows import without_deleted
from iotdb_cluster.coordinator.undo.progress import Progress
from iotdb_cluster.coordinator.undo.rows import RevertedShard, RowRestorer
from iotdb_cluster.coordinator.undo.series import SeriesRestorer
from iotdb_cluster.coordinator.undo.sources import LISTING_MS, CopyHolders, CopyUnavailable, list_steps, tablets_of
from iotdb_cluster.coordinator.undo.watches import list_watches, retract_notes, with_load_steps
from iotdb_cluster.coordinator.views.health import time_text
from iotdb_cluster.data.entries import RESTORED, DeleteIntent, IntentKind
from iotdb_cluster.data.undo_entries import CopyKey, StepKind, UndoListing, WatchedShard
from iotdb_cluster.meta.commands import UndoEvent
from iotdb_cluster.meta.undo_selections import Selection
from iotdb_cluster.partition.slots import partition_bounds
from iotdb_cluster.schema import PathPattern, SeriesSpec
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.errors import semantic_error

RANGES_SHOWN_MAX = 5
JOINT_COPIES_MAX = 200  # of one step, which a node reads together because their shards may share files


async def _refuse_events(event: UndoEvent) -> None:
    raise InvariantViolation(f"a ledger that is only read cannot record the event {event}")


async def _confirm(histories: HistoryWriter, table: Table, changed: dict[str, set[str]], _: Deadline) -> None:
    await histories.confirm(table, changed)


class LedgerUndo:
    """One attempt to revert the steps of the record `undo`. `advance` records an event of that attempt.

    What the final `deletes` select does not come back.
    """

    def __init__(
        self,
        progress: Progress,
        undo: int,
        advance: Callable[[UndoEvent], Awaitable[None]] = _refuse_events,
        deletes: Sequence[Selection] = (),
    ) -> None:
        self._deletes = deletes
        self._progress = progress
        self._node = progress.services.node
        self._undo = undo
        self._advance = advance
        self._listings: dict[DatabaseRef, UndoListing] = {}
        self._watched: dict[DatabaseRef, list[WatchedShard]] = {}
        self._holders = CopyHolders(progress, {}, ())
        self._heirs: dict[DatabaseRef, DatabaseRef] = {}  # the database that has the rows of a merged one
        self._has_new_steps = False  # since the last listing

    async def list_steps(self, databases: Collection[DatabaseRef]) -> None:
        """Wait for the statement's end in these databases, and find its steps and their copies."""
        state, live = self._node.meta.state, {database.id: database for database in databases}
        for heir in record.heirs if (record := state.undo.by_id(self._undo)) else ():
            if heir.target_id in live and (merged := state.database(heir.source_id)) is not None:
                self._heirs[database_ref(merged)] = live[heir.target_id]
        for database in dict.fromkeys([*databases, *self._heirs]):
            wait = partial(self._progress.services.changes.wait_until_retired, database, OPEN_DELETES)
            await self._progress.patiently(wait)
            listing = await list_steps(self._progress, database, self._undo)
            self._watched[database] = await list_watches(self._progress, database, self._undo, listing)
            self._listings[database] = with_load_steps(listing, self._watched[database])
        self._holders = await CopyHolders.find(self._progress, self._undo)

    async def pages(self, *, only_schema: bool = False) -> AsyncIterator[tuple[DatabaseRef, SourcePage]]:
        """Yield the content of all copies, and write nothing. Raises CopyUnavailable."""
        for database, listing in self._listings.items():
            for step in listing.steps:
                for shard_key in (*[None] * step.kind.changes_schema, *(() if only_schema else step.shard_keys)):
                    key = CopyKey(self._undo, database.id, step.number, step.step, shard_key)
                    async for page in self._holders.pages(key):
                        yield self._heirs.get(database, database), page

    async def _pages_to_restore(self, key: CopyKey, *others: CopyKey) -> AsyncIterator[SourcePage]:
        database_ids = {key.database_id, *(heir.id for old, heir in self._heirs.items() if old.id == key.database_id)}
        deletes = [delete for delete in self._deletes if delete.database_id in database_ids]
        async for page in self._holders.joint_pages([key, *others]) if others else self._holders.pages(key):
            if not deletes:
                yield page
            elif kept := await self._node.world.workers.run(
                without_deleted, deletes, page, await tablets_of(self._progress, page)
            ):
                yield kept

    @property
    def later_records(self) -> set[int]:
        """The ids of the records that have replaced attributes which the statement had set."""
        return {undo for listing in self._listings.values() for undo in listing.later_records}

    @property
    def lacks_notes(self) -> bool:
        """Whether so much was written over the statement's cells that an equal later value could be reverted."""
        return any(shard.lacks_notes for shards in self._watched.values() for shard in shards)

    # --- series -------------------------------------------------------------------------------------------------------

    def series_restorer(self, database: DatabaseRef) -> SeriesRestorer:
        return SeriesRestorer(self._progress, database, self._replace_series)

    async def restore_schemas(self) -> None:
        for database, listing in self._listings.items():
            restorer = self.series_restorer(self._heirs.get(database, database))
            for step in (step for step in reversed(listing.steps) if step.kind.changes_schema):
                try:
                    async for page in self._pages_to_restore(
                        CopyKey(self._undo, database.id, step.number, step.step, None)
                    ):
                        if page.attributes is not None:
                            await restorer.revert_attributes(page.attributes)
                        for series in page.series:
                            await restorer.restore(series)
                except CopyUnavailable as reason:
                    part = "attributes" if step.kind is StepKind.CHANGE_ATTRIBUTES else "definitions of deleted series"
                    name = self._progress.services.name_of(database.path)
                    self._progress.problems.add(f"A copy with {part} of {name} is missing: {reason}.")

    async def confirm_attributes(self) -> None:
        """Let the reverted attributes apply from now on, where a history still ends with another value."""
        services = self._progress.services
        tables = {database: services.table_at(self._heirs.get(database, database).path) for database in self._listings}
        for database, table in tables.items():
            if table is None or self._node.meta.state.tables.history_of(table) is None:
                continue
            for step in (step for step in self._listings[database].steps if step.kind is StepKind.CHANGE_ATTRIBUTES):
                async for page in self._pages_to_restore(
                    CopyKey(self._undo, database.id, step.number, step.step, None)
                ):
                    changed: dict[str, set[str]] = {}
                    for device, changes in page.attributes.devices.items() if page.attributes else ():
                        for key in changes:
                            changed.setdefault(key, set()).add(device)
                    await self._progress.patiently(partial(_confirm, services.histories, table, changed))

    async def _replace_series(self, database: DatabaseRef, specs: Sequence[SeriesSpec]) -> None:
        """Delete series and create them with these declarations. Their points stay in copies, for `restore_newer`."""
        node = self._node
        if short_nodes := node.undo_space.short_nodes(node.settings):
            raise semantic_error(f"node {short_nodes[0]} lacks the disk space to give series their earlier types")
        if not self._has_new_steps:
            await self._advance(UndoEvent.REPLACING_SERIES)
            await node.meta.settle(node.write_deadline())
            self._has_new_steps = True
        patterns = tuple(PathPattern.exact(spec.path) for spec in specs)
        intent = DeleteIntent(IntentKind.TIMESERIES, patterns, undo=self._undo, replacements=tuple(specs))

        async def replace_once(deadline: Deadline) -> None:
            await self._progress.services.changes.delete_in(database, intent, deadline)
            # Otherwise the queue of a slow disk could overflow.
            await node.poll(node.registered, SETTLE_COPIES, LISTING_MS)

        await self._progress.patiently(replace_once)

    # --- points -------------------------------------------------------------------------------------------------------

    async def restore_newer(self) -> bool:
        """Restore the points that replaced series had. Call this first. Return whether none of them is missing."""
        if self._has_new_steps:
            await self.list_steps(list(self._listings))
        problem_count = self._progress.problems.count
        await self._restore_points({StepKind.REPLACE_SERIES})
        return self._progress.problems.count == problem_count

    async def restore_older(self) -> None:
        """Restore the points that the statement has deleted or changed."""
        await self._restore_points(set(StepKind) - {StepKind.REPLACE_SERIES})
        if self.lacks_notes:
            self._progress.notes.add("Later writes of the very values that it had written may have been reverted too.")
        for database, shards in self._watched.items() if not self._progress.problems.count else ():
            await retract_notes(self._progress, database, self._undo, shards)

    async def _restore_points(self, kinds: Collection[StepKind]) -> None:
        for database, listing in self._listings.items():
            restorer = RowRestorer(self._progress, self._heirs.get(database, database), RESTORED)
            missing: dict[int, str] = {}  # the reason, by time partition
            # Only empty cells are filled, so of two values the one that is written first stays.
            for step in (step for step in reversed(listing.steps) if step.kind in kinds):
                shard_keys = sorted(step.shard_keys, key=key_partition, reverse=True)
                keys = [CopyKey(self._undo, database.id, step.number, step.step, shard) for shard in shard_keys]
                if step.kind is StepKind.CHANGE_CELLS:
                    missing |= await self._revert_cells(restorer, listing, keys)
                    continue
                for first in range(0, len(keys), JOINT_COPIES_MAX):
                    missing |= await self._fill_cells(restorer, keys[first : first + JOINT_COPIES_MAX])
            if missing:
                name, ranges = self._progress.services.name_of(database.path), self._describe(sorted(missing))
                self._progress.problems.add(f"A copy with rows of {name} {ranges} is missing: {min(missing.values())}.")

    async def _fill_cells(self, restorer: RowRestorer, keys: Sequence[CopyKey]) -> dict[int, str]:
        """Restore what one step has deleted from some shards. Return why a copy is missing, by time partition."""
        try:
            async for page in self._pages_to_restore(*keys):
                await restorer.fill(*await tablets_of(self._progress, page))
        except CopyUnavailable as reason:
            if len(keys) == 1:
                return {key_partition(keys[0].shard_key or 0): str(reason)}
            reasons = [await self._fill_cells(restorer, [key]) for key in keys]
            return {partition: text for own in reasons for partition, text in own.items()}
        return {}

    async def _revert_cells(
        self, restorer: RowRestorer, listing: UndoListing, keys: Sequence[CopyKey]
    ) -> dict[int, str]:
        """Revert what one step has written to some shards. Return why a copy is missing, by time partition."""
        missing = {}
        for key in keys:
            shard_key = key.shard_key or 0
            if (slot := listing.slots.get(shard_key)) is None:  # all its rows are gone
                continue
            shard = RevertedShard(key, shard_key, slot, listing.generations.get(shard_key, 0))
            try:
                async for page in self._pages_to_restore(key):
                    await restorer.revert(shard, *await tablets_of(self._progress, page))
            except CopyUnavailable as reason:
                missing[key_partition(shard_key)] = str(reason)
        return missing

    def _describe(self, partitions: Sequence[int]) -> str:
        interval, precision = self._node.partition_interval, self._node.settings.timestamp_precision
        ranges = []
        for _, run in groupby(enumerate(partitions), lambda pair: pair[1] - pair[0]):
            adjacent = [partition for _, partition in run]
            low = max(partition_bounds(adjacent[0], interval)[0], INT64_MIN)
            end = min(partition_bounds(adjacent[-1], interval)[1] + 1, INT64_MAX)
            ranges.append((time_text(low, precision), time_text(end, precision)))
        if len(ranges) > RANGES_SHOWN_MAX:
            ranges[RANGES_SHOWN_MAX - 1 :] = [(ranges[RANGES_SHOWN_MAX - 1][0], ranges[-1][1])]
        return " and ".join(f"between {low} and {end}" for low, end in ranges)
