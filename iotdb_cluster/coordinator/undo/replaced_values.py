"""Keeps the old values that interim rows replace, under an undo record of their own; see docs/design/undo.md."""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.blocks import Tablet, span_of
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.common.shard_keys import key_partition
from iotdb_cluster.coordinator.access.undoable import LOADED_DEVICES_MAX
from iotdb_cluster.coordinator.read.stored_values import StoredValues
from iotdb_cluster.coordinator.schema.catalog import database_ref
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef
from iotdb_cluster.coordinator.tables.attributes import AttributeValues
from iotdb_cluster.coordinator.undo.progress import Progress, UndoServices
from iotdb_cluster.coordinator.undo.rows import RowRestorer
from iotdb_cluster.coordinator.undo.sources import list_steps, stored_pages, tablets_of
from iotdb_cluster.coordinator.views.health import time_text
from iotdb_cluster.meta import commands
from iotdb_cluster.meta.undo_records import DroppedDatabases, UndoOrigin, UndoRecord, UndoState
from iotdb_cluster.meta.undo_refusals import refusal
from iotdb_cluster.meta.undo_selections import Effect, Selection
from iotdb_cluster.partition.slots import partition_bounds


class _DividedAttributes(NamedTuple):
    """Interim attributes by what the restored table has: no value, the same one or another one."""

    added: AttributeValues
    equal: AttributeValues
    replacing: AttributeValues


class ReplacingWriter:
    """Writes interim values over those of restored tables, while their writers are held back.

    Whatever replaces another value belongs to one new record. Empty cells are filled first, so that its undo leaves
    the interim values in them.
    """

    def __init__(self, progress: Progress, drop: UndoRecord) -> None:
        self._progress = progress
        self._node = progress.services.node
        self._drop = drop

    def _record(self) -> UndoRecord | None:
        """Return the record that this or an earlier attempt has made."""
        own = (record for record in self._node.meta.state.undo.all() if record.origin.part_of == self._drop.id)
        return next((record for record in own if record.state is UndoState.AVAILABLE), None)

    async def _select(self, selection: Selection, deadline: Deadline) -> int:
        """Add a selection to the record, which is made if necessary, and return its id."""
        node, drop = self._node, self._drop
        await node.meta.barrier(deadline)
        record = self._record()
        if record is not None and any(known.includes(selection) for known in record.selections):
            return record.id
        state, now_ms = node.meta.state, node.clock.wall_ms()
        origin = UndoOrigin(
            state.auth.administrator,
            f"The writes since statement {drop.number} that have replaced older values",
            now_ms,
            now_ms + drop.origin.end_ms - drop.origin.time_ms,
            now_ms - node.clock.without_steps(state.grace, now_ms),
            part_of=drop.id,
        )
        command = commands.RecordChangedRows(origin, [selection.database_id], record.id if record else 0, [selection])
        value = await node.meta.propose(command, deadline)
        await node.meta.barrier(deadline)
        return int(value["undo"]) if record is None else record.id

    @property
    def must_confirm(self) -> bool:
        """Whether the interim values that replace nothing must first be written, even where they are stored already.

        That protects them from the undo of an earlier statement. Once a value is replaced, it would count among them.
        """
        state = self._node.meta.state
        has_earlier = any(record.id < self._drop.id and record.selections for record in state.undo.all())
        return state.features.exact_undo and has_earlier and self._record() is None

    async def confirm_rows(self, target: DatabaseRef, tablet: Tablet) -> None:
        await RowRestorer(self._progress, target).write(tablet, confirms=True)

    async def confirm_attributes(self, target: DatabaseRef, values: AttributeValues) -> None:
        await self._prepare_history(target, values)
        divided = await self._progress.patiently(partial(self._divide, target, values))
        await self._progress.patiently(partial(self._progress.services.attributes.store, target, divided.equal))

    async def _prepare_history(self, target: DatabaseRef, values: AttributeValues) -> None:
        services = self._progress.services
        if (table := services.table_at(target.path)) is not None:
            await self._progress.patiently(lambda _: services.histories.before_values(table, values))

    async def write_rows(self, target: DatabaseRef, tablet: Tablet) -> None:
        progress, node = self._progress, self._node
        if not node.meta.state.features.exact_undo:
            await RowRestorer(progress, target).write(tablet, overwrites=True)
            return
        await RowRestorer(progress, target).write(tablet)
        stored = await progress.patiently(lambda _: StoredValues.open(node, progress.services.catalog, target))
        if await progress.patiently(partial(_differs, stored, tablet)):
            devices = sorted(set(tablet.devices.names))
            globs = tuple(f"{device}.*" for device in devices) if len(devices) <= LOADED_DEVICES_MAX else ()
            selection = Selection(target.id, Effect.LOADS, *span_of(tablet), globs)
            undo = await progress.patiently(partial(self._select, selection))
            await RowRestorer(progress, target, undo).write(tablet, overwrites=True)

    async def write_attributes(self, target: DatabaseRef, values: AttributeValues) -> None:
        progress, writer = self._progress, self._progress.services.attributes
        await self._prepare_history(target, values)
        if not self._node.meta.state.features.exact_undo:
            await progress.patiently(partial(writer.store, target, values))
            return
        added, _, replacing = await progress.patiently(partial(self._divide, target, values))
        await progress.patiently(partial(writer.store, target, added))
        if replacing:
            # The one time meets every statement on devices or attributes, but hardly any on rows.
            selection = Selection(target.id, Effect.LOADS, INT64_MIN, INT64_MIN, columns=tuple(map(int, replacing)))
            undo = await progress.patiently(partial(self._select, selection))
            await progress.patiently(partial(writer.undoable(undo).store, target, replacing))

    async def _divide(self, target: DatabaseRef, values: AttributeValues, deadline: Deadline) -> _DividedAttributes:
        added, equal, replacing = divided = _DividedAttributes({}, {}, {})
        devices = list(dict.fromkeys(device for by_device in values.values() for device in by_device))
        async for _, page in self._progress.services.attributes.stored_pages(target, devices, deadline):
            for device, stored in page.items():
                for key, by_device in values.items():
                    if (value := by_device.get(device)) is not None:
                        part = added if key not in stored else equal if value == stored[key] else replacing
                        part.setdefault(key, {})[device] = value
        return divided

    def report(self) -> None:
        if (record := self._record()) is not None:
            self._progress.notes.add(
                "Values that were written after the drop have replaced other ones at the same tags and times. "
                f"UNDO {record.number} brings back the older ones."
            )


async def check_no_hidden_points(services: UndoServices, record: UndoRecord) -> None:
    """Raise CallerError if the successor of a dropped tree database has other values for some of its points.

    No writer is held back while those two are merged, so the older values could not be kept under a record.
    """
    state, progress = services.node.meta.state, Progress(services, lambda: None, "")
    database_ids = record.subject.database_ids if isinstance(record.subject, DroppedDatabases) else ()
    for dropped in filter(None, map(state.database, database_ids)):
        successor = state.registry.successor_of(dropped.path)
        if successor and (span := await _hidden_span(progress, database_ref(dropped), database_ref(successor))):
            low, high = (time_text(time, services.node.settings.timestamp_precision) for time in span)
            raise refusal(
                f"{successor.path} has other values for some of the dropped points, first between {low} and {high}",
                f"If they are wrong, first delete them. UNDO {record.number} FORCE keeps those that remain, and "
                "discards the dropped ones at the same times",
            )


async def _hidden_span(progress: Progress, dropped: DatabaseRef, successor: DatabaseRef) -> tuple[int, int] | None:
    """Return the times of some points of a database, one of which has another value in its successor."""
    services, span = progress.services, None
    newer = await progress.patiently(lambda _: StoredValues.open(services.node, services.catalog, successor))
    shards = (await list_steps(progress, dropped, 0)).slots.items()
    for shard in sorted(shards, key=lambda shard: key_partition(shard[0])):
        if span is None and newer.has_shards(
            *partition_bounds(key_partition(shard[0]), services.node.partition_interval)
        ):
            async for page in stored_pages(progress, dropped, shard):  # it is read to its end, which closes it
                for tablet in await tablets_of(progress, page):
                    if span is None and await progress.patiently(partial(_differs, newer, tablet)):
                        span = span_of(tablet)
    return span


async def _differs(stored: StoredValues, tablet: Tablet, _: Deadline) -> bool:
    return (await stored.compare(tablet, finds_changes=True)).changes_values
