"""Moves the rows of an interim table or column into the one that had its name before; see docs/design/undo.md."""

from __future__ import annotations

from functools import partial

from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.blocks import Tablet, span_of
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.request_ids import NO_REQUEST
from iotdb_cluster.common.shard_keys import key_partition
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef
from iotdb_cluster.coordinator.undo.progress import Progress
from iotdb_cluster.coordinator.undo.series import attribute_values
from iotdb_cluster.coordinator.undo.sources import list_steps, stored_pages, tablets_of
from iotdb_cluster.coordinator.undo.table_rows import TableRowWriter
from iotdb_cluster.data.entries import EntryHeader
from iotdb_cluster.data.undo_entries import SealDatabase
from iotdb_cluster.meta.undo_records import TableMerge
from iotdb_cluster.schema.series_declaration import DeclaredSeries
from iotdb_cluster.tables.catalog import TableColumn
from iotdb_cluster.tables.layout import field_series
from iotdb_cluster.tables.writes.deletes import field_patterns


class InterimMerge:
    """One attempt to carry out a `TableMerge` from the database `source` to `target`.

    The interim values are newer than those of the target, but older than those that are written after the undo.
    """

    def __init__(self, progress: Progress, merge: TableMerge, source: DatabaseRef, target: DatabaseRef) -> None:
        self._progress = progress
        self._node = progress.services.node
        self._merge = merge
        self._source = source
        self._target = target
        self._writer = TableRowWriter(progress, merge.source, target, dict(merge.column_ids))

    async def overwrite(self, drop_time: int) -> None:
        """While writers are held back, move the attributes, and the rows that may meet older values in the target."""
        await self._seal()
        if not self._merge.is_of_column:
            async for page in stored_pages(self._progress, self._source):
                for series in page.series:
                    await self._move_attributes(series)
        source_slots = (await list_steps(self._progress, self._source, 0)).slots
        last_times = await self._last_times(set(map(key_partition, source_slots)), drop_time)
        for shard in source_slots.items():
            partition = key_partition(shard[0])
            if (high := last_times.get(partition, drop_time)) // self._node.partition_interval >= partition:
                await self._move_rows(shard, high, overwrites=True)

    async def fill(self) -> None:
        """Move the other rows, while clients write."""
        slots = (await list_steps(self._progress, self._source, 0)).slots
        for shard in sorted(slots.items(), key=lambda shard: key_partition(shard[0]), reverse=True):
            await self._move_rows(shard, INT64_MAX, overwrites=False)

    async def _seal(self) -> None:
        """Make all groups refuse the writes that a node with an older catalog still sends to the source. (R)"""
        names = tuple(field_series(*self._merge.source.fields)) if self._merge.is_of_column else ()
        header, sealed = EntryHeader(NO_REQUEST, self._source.id), set[int]()

        async def seal_groups(deadline: Deadline) -> None:
            while groups := [group.id for group in self._node.meta.state.groups if group.id not in sealed]:
                await self._node.proposals.propose_body(groups[0], header, SealDatabase(names), deadline)
                sealed.add(groups[0])

        await self._progress.patiently(seal_groups)

    async def _move_attributes(self, series: DeclaredSeries) -> None:
        services, moved = self._progress.services, self._writer.mapping().devices(series)
        await self._progress.patiently(partial(services.catalog.ensure, self._target, [moved[:2]]))
        await self._progress.patiently(partial(services.attributes.store, self._target, attribute_values(moved)))

    def _pattern(self, fields: list[TableColumn]) -> str | None:
        if not self._merge.is_of_column:
            return None
        table = self._writer.mapping().target
        return "|".join(pattern.regex() for name in field_series(*fields) for pattern in field_patterns(table, name))

    async def _last_times(self, partitions: set[int], drop_time: int) -> dict[int, int]:
        """Return the last time of the target's values in each of these partitions, if it is after `drop_time`."""
        mapping, last_times = self._writer.mapping(), dict[int, int]()
        fields = [mapping.columns[field.id] for field in mapping.source.fields if field.id in mapping.columns]
        pattern, first = self._pattern(fields), drop_time // self._node.partition_interval
        for shard in (await list_steps(self._progress, self._target, 0)).slots.items():
            if (partition := key_partition(shard[0])) < first or partition not in partitions:
                continue
            async for page in stored_pages(self._progress, self._target, shard, pattern, (drop_time + 1, INT64_MAX)):
                for tablet in await tablets_of(self._progress, page):
                    last_times[partition] = max(last_times.get(partition, drop_time), span_of(tablet)[1])
        return last_times

    async def _move_rows(self, shard: tuple[int, int], high: int, *, overwrites: bool) -> None:
        pattern = self._pattern(list(self._merge.source.fields))
        async for page in stored_pages(self._progress, self._source, shard, pattern, (INT64_MIN, high)):
            for tablet in await tablets_of(self._progress, page):
                await self._write(tablet, overwrites)

    async def _write(self, tablet: Tablet, overwrites: bool) -> None:
        if overwrites:  # a deposed leader must not overwrite what clients have written since its successor let them
            await self._progress.patiently(self._node.meta.barrier)
        await self._writer.write(tablet, overwrites=overwrites)
