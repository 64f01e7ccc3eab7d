"""Extends DELETE DEVICES to the last readings that the counters of materialized views have kept, and to a history."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Iterator
from dataclasses import replace
from functools import partial

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.coordinator.access.undoable import UndoableStatement
from iotdb_cluster.coordinator.corrections.statement_queue import StatementQueue
from iotdb_cluster.coordinator.schema.catalog import SchemaCatalog
from iotdb_cluster.coordinator.tables.steps import delete_steps
from iotdb_cluster.data.entries import IntentKind
from iotdb_cluster.data.statement_steps import StatementStep
from iotdb_cluster.schema import PathPattern, split_path
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.layout import STORAGE_NODES


class DeletedDevices:
    """The devices that one statement deletes from a table. The size limit of that statement also bounds them."""

    def __init__(self, node: NodeContext, table: Table) -> None:
        self._node = node
        self._table = table
        self._patterns: list[PathPattern] = []

    def recorded(self, patterns: Iterable[PathPattern]) -> Iterator[PathPattern]:
        """Yield some patterns of the statement, and remember them."""
        for pattern in patterns:
            self._patterns.append(pattern)
            yield pattern

    async def forget_readings(
        self, catalog: SchemaCatalog, queue: StatementQueue, undo: UndoableStatement | None
    ) -> None:
        """Delete their kept readings and their history, so that a new device with their tags starts afresh."""
        tables = self._node.meta.state.tables
        # The internal table of an alert has events, which its receivers must still get.
        views = (view for view in tables.derived_tables() if self._table.id in view.source_ids and not view.alert)
        copies = [(tables.history_of(self._table), "the table's history may still have their attributes")]
        copies += [
            (tables.internal_table_of(view), "a materialized view may still have their last readings") for view in views
        ]
        for copy, remainder in copies if self._patterns else ():
            if copy is None:
                continue
            try:
                await queue.execute(catalog.table_storage(copy.storage_path), partial(self._plan, copy), undo=undo)
            except CallerError as error:
                if self._node.meta.state.tables.by_id(copy.database, copy.id) is not None:
                    advice = "Run DELETE DEVICES again, with only = or IN on tags"
                    raise CallerError(
                        error.code, f"the devices were deleted, but {remainder} ({error.message}). {advice}"
                    ) from None

    async def _plan(self, readings: Table) -> AsyncIterator[Iterable[StatementStep]]:
        root = split_path(readings.storage_path)  # below it, a device has the same path as in the source
        patterns = (replace(pattern, nodes=(*root, *pattern.nodes[STORAGE_NODES:])) for pattern in self._patterns)
        yield delete_steps(IntentKind.TIMESERIES, patterns)
