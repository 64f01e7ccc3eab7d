"""Moves the rows of an interim table or column into the one that had its name before; see docs/design/undo.md."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

from iotdb_cluster.common.blocks import Tablet, span_of
from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.shard_keys import key_partition
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef
from iotdb_cluster.coordinator.tables.attributes import AttributeValues
from iotdb_cluster.coordinator.undo.interim_sources import InterimSource, TaggedDevices, fields_regex
from iotdb_cluster.coordinator.undo.progress import Progress
from iotdb_cluster.coordinator.undo.replaced_values import ReplacingWriter
from iotdb_cluster.coordinator.undo.series import attribute_values
from iotdb_cluster.coordinator.undo.sources import list_steps, stored_pages, tablets_of
from iotdb_cluster.coordinator.undo.table_rows import TableRowWriter
from iotdb_cluster.meta.undo_records import TableMerge, UndoRecord
from iotdb_cluster.runtime.turns import paced
from iotdb_cluster.tables.catalog import Category
from iotdb_cluster.tables.writes.table_mapping import TimedAttribute

type _Store[T] = Callable[[DatabaseRef, T], Awaitable[None]]


class InterimMerge:
    """One attempt to carry out a `TableMerge` of a record, from the database `source` to `target`.

    The interim values are newer than those of the target, but older than those that are written after the undo.
    """

    def __init__(
        self, progress: Progress, record: UndoRecord, merge: TableMerge, source: DatabaseRef, target: DatabaseRef
    ) -> None:
        self._progress = progress
        self._node = progress.services.node
        self._merge = merge
        self._target = target
        self._drop_time = from_ms(record.origin.time_ms, self._node.settings.timestamp_precision)
        self._source = InterimSource(progress, merge, source)
        if (position := merge.interim_tag) is not None:
            self._source = TaggedDevices(progress, merge, source, record.id, position)
        self._writer = TableRowWriter(progress, merge.source, target, dict(merge.column_ids))
        self._replacing = ReplacingWriter(progress, record)

    @property
    def _is_of_rows(self) -> bool:
        """Whether whole rows move, not only the values of one column."""
        return not self._merge.is_of_column or self._merge.interim_tag is not None

    @property
    def _moves_cells(self) -> bool:
        return self._is_of_rows or len(self._merge.source.fields) > len(self._writer.mapping().to_attributes)

    async def confirm(self) -> None:
        """Write the values that the target has too. This must precede the `overwrite` of all merges of the record."""
        if self._replacing.must_confirm:
            await self._move_contested(self._replacing.confirm_attributes, self._replacing.confirm_rows)

    async def overwrite(self) -> None:
        await self._move_contested(self._replacing.write_attributes, self._replacing.write_rows)

    async def _move_contested(self, store_attributes: _Store[AttributeValues], store_rows: _Store[Tablet]) -> None:
        """While writers are held back, move the attributes, and the rows that may meet older values in the target."""
        await self._source.close()
        if self._is_of_rows or not self._moves_cells:
            await self._move_attributes(store_attributes)
        if self._moves_cells:
            last_times = await self._last_times(await self._source.partitions())
            async for tablet in self._source.rows(lambda partition: last_times.get(partition, self._drop_time)):
                await self._confirm_leadership()
                await self._writer.write(tablet, partial(store_rows, self._target))

    async def fill(self) -> None:
        """Move the other rows, while clients write."""
        if self._moves_cells:
            async for tablet in self._source.rows(lambda _: INT64_MAX):
                await self._writer.write(tablet)
        self._replacing.report()

    async def _confirm_leadership(self) -> None:
        """Keep a deposed leader from overwriting what clients have written since its successor has let them."""
        await self._progress.patiently(self._node.meta.barrier)

    async def _move_attributes(self, store: _Store[AttributeValues]) -> None:
        progress = self._progress
        newest = await self._newest_attributes() if await self._attributes_depend_on_rows() else {}
        async for series in self._source.series():
            moved = await self._node.world.workers.run(self._writer.mapping().devices, series)
            values = attribute_values(moved)
            for key, by_device in newest.items():
                known = (by_device[device] for device in moved.devices if device in by_device)
                values.setdefault(key, {}).update((item.device, item.value) for item in known)
            await progress.patiently(partial(progress.services.catalog.ensure, self._target, [moved[:2]]))
            if any(values.values()):
                await self._confirm_leadership()
                await store(self._target, values)

    async def _attributes_depend_on_rows(self) -> bool:
        """Return whether an attribute was sent as a field, or as a tag with several values for one device."""
        mapping, sources = self._writer.mapping(), dict[str, str]()
        categories = {column.category for column in mapping.to_attributes}
        if categories != {Category.TAG}:
            return bool(categories)
        has_several = False
        async for series in self._source.series():
            targets = await self._node.world.workers.run(mapping.device_names, series.devices)
            async for device, target in paced(zip(series.devices, targets, strict=True)):
                has_several |= sources.setdefault(target, device) != device
        return has_several

    async def _newest_attributes(self) -> dict[str, dict[str, TimedAttribute]]:
        """Return, by key and device, the attributes that the rows with the latest times have set."""
        newest: dict[str, dict[str, TimedAttribute]] = {}
        async for tablet in self._source.rows(lambda _: INT64_MAX):
            async for item in paced(
                await self._node.world.workers.run(self._writer.mapping().newest_attributes, tablet)
            ):
                by_device = newest.setdefault(item.key, {})
                by_device[item.device] = max(by_device.get(item.device, item), item)
        return newest

    async def _last_times(self, partitions: set[int]) -> dict[int, int]:
        """Return the last time of the target's values in each of these partitions, if it is after the drop."""
        mapping, drop_time, last_times = self._writer.mapping(), self._drop_time, dict[int, int]()
        fields = [mapping.columns[field.id] for field in mapping.source.fields if field.id in mapping.columns]
        pattern = None if self._is_of_rows else fields_regex(mapping.target, fields)
        first = drop_time // self._node.partition_interval
        for shard in (await list_steps(self._progress, self._target, 0)).slots.items():
            if (partition := key_partition(shard[0])) < first or partition not in partitions:
                continue
            async for page in stored_pages(self._progress, self._target, shard, pattern, (drop_time + 1, INT64_MAX)):
                for tablet in await tablets_of(self._progress, page):
                    last_times[partition] = max(last_times.get(partition, drop_time), span_of(tablet)[1])
        return last_times
