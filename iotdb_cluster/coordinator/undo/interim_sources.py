"""Closes an interim table or column to its writers, and reads what they have written; see docs/design/undo.md."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial

import numpy as np

from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.blocks import Tablet, span_of
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.common.request_ids import NO_REQUEST
from iotdb_cluster.common.shard_keys import key_partition
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef
from iotdb_cluster.coordinator.undo.ledgers import LedgerUndo
from iotdb_cluster.coordinator.undo.progress import Progress
from iotdb_cluster.coordinator.undo.sources import CopyUnavailable, list_steps, stored_pages, tablets_of
from iotdb_cluster.data.entries import DeleteIntent, EntryHeader, IntentKind
from iotdb_cluster.data.splitting import as_tablet, take_rows
from iotdb_cluster.data.undo_entries import SealDatabase
from iotdb_cluster.meta.undo_records import TableMerge
from iotdb_cluster.schema.series_declaration import DeclaredSeries
from iotdb_cluster.tables.catalog import Table, TableColumn
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.layout import field_series
from iotdb_cluster.tables.writes.deletes import field_patterns, tagged_pattern

LastTimes = Callable[[int], int]
"""Returns the last time to read in a time partition."""


def fields_regex(table: Table, fields: Sequence[TableColumn]) -> str:
    """Return a regular expression for the series of some fields of a table."""
    return "|".join(pattern.regex() for name in field_series(*fields) for pattern in field_patterns(table, name))


class InterimSource:
    """An interim table that is set aside, or an interim field or attribute. Reads may yield something twice."""

    def __init__(self, progress: Progress, merge: TableMerge, database: DatabaseRef) -> None:
        self._progress = progress
        self._node = progress.services.node
        self._merge = merge
        self._database = database

    async def close(self) -> None:
        """Make all groups refuse the writes that a node with an older catalog still sends here."""
        names = tuple(field_series(*self._merge.source.fields)) if self._merge.is_of_column else ()
        header, sealed = EntryHeader(NO_REQUEST, self._database.id), set[int]()

        async def seal_groups(deadline: Deadline) -> None:
            while groups := [group.id for group in self._node.meta.state.groups if group.id not in sealed]:
                await self._node.proposals.propose_body(groups[0], header, SealDatabase(names), deadline)
                sealed.add(groups[0])

        if names or not self._merge.is_of_column:
            await self._progress.patiently(seal_groups)
        else:  # attributes cannot be sealed, but their writers repeat what a restored column has missed
            await self._node.meta.settle(self._node.write_deadline())

    async def series(self) -> AsyncIterator[DeclaredSeries]:
        async for page in stored_pages(self._progress, self._database):
            for series in page.series:
                yield series

    async def partitions(self) -> set[int]:
        """Return the time partitions that may have rows."""
        return set(map(key_partition, (await list_steps(self._progress, self._database, 0)).slots))

    async def rows(self, last_times: LastTimes) -> AsyncIterator[Tablet]:
        """Yield the rows up to some times."""
        pattern = None
        if self._merge.is_of_column:
            table = self._progress.services.table_at(self._database.path) or self._merge.source
            if not (pattern := fields_regex(table, self._merge.source.fields)):
                return
        slots = (await list_steps(self._progress, self._database, 0)).slots
        for shard in sorted(slots.items(), key=lambda shard: key_partition(shard[0]), reverse=True):
            partition = key_partition(shard[0])
            if (high := last_times(partition)) // self._node.partition_interval >= partition:
                async for page in stored_pages(self._progress, self._database, shard, pattern, (INT64_MIN, high)):
                    for tablet in await tablets_of(self._progress, page):
                        yield tablet


class TaggedDevices(InterimSource):
    """The devices that have a value for an interim tag. They are deleted, and then read from the copies of `undo`."""

    def __init__(self, progress: Progress, merge: TableMerge, database: DatabaseRef, undo: int, position: int) -> None:
        super().__init__(progress, merge, database)
        self._undo = undo
        self._position = position

    async def close(self) -> None:
        """Delete the devices. A write that is under way then has to look them up again, and is held back."""
        node = self._node
        if short_nodes := node.undo_space.short_nodes(node.settings):
            raise semantic_error(f"node {short_nodes[0]} lacks the disk space to move rows to their earlier devices")
        await node.meta.settle(node.write_deadline())
        pattern = tagged_pattern(self._merge.source, self._position)
        intent = DeleteIntent(IntentKind.TIMESERIES, (pattern,), undo=self._undo)
        await self._progress.patiently(partial(self._progress.services.changes.delete_in, self._database, intent))

    async def _contents(self, *, of_schema: bool) -> AsyncIterator[tuple[Sequence[DeclaredSeries], list[Tablet]]]:
        ledger = LedgerUndo(self._progress, self._undo)
        await ledger.list_steps([self._database])
        try:
            async for _, page in ledger.pages(only_schema=of_schema):
                yield page.series, await tablets_of(self._progress, page)
        except CopyUnavailable as reason:
            name = self._merge.source.full_name
            raise semantic_error(
                f"a copy with rows that were written to {name} after the drop is missing: {reason}"
            ) from None

    async def series(self) -> AsyncIterator[DeclaredSeries]:
        async for listed, _ in self._contents(of_schema=True):
            for series in listed:
                yield series

    async def partitions(self) -> set[int]:
        steps = (await list_steps(self._progress, self._database, self._undo)).steps
        return {key_partition(shard_key) for step in steps for shard_key in step.shard_keys}

    async def rows(self, last_times: LastTimes) -> AsyncIterator[Tablet]:
        async for _, tablets in self._contents(of_schema=False):
            for tablet in tablets:
                first, last = span_of(tablet)
                if (high := last_times(first // self._node.partition_interval)) >= last:
                    yield tablet
                elif high >= first:
                    yield as_tablet(take_rows(tablet, np.flatnonzero(tablet.times <= high)))
