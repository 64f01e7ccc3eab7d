"""Sends the values that were written since a break at times before it. Other values of those times may be outdated."""

from __future__ import annotations

from collections.abc import Sequence

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.coordinator.links.comparison import ALL_ATTRIBUTES, Compared, Comparer, Mode, SliceQueue
from iotdb_cluster.coordinator.links.linked_table import DeclaredTable
from iotdb_cluster.coordinator.links.selected_cells import SelectionSet
from iotdb_cluster.data.link_selections import CellSelection
from iotdb_cluster.data.link_tracking import NO_CHANGES, TableChanges
from iotdb_cluster.runtime.world import Pool


class Overwrites:
    """The selections of one table's writes that the center may lack."""

    def __init__(self, node: NodeContext, comparer: Comparer, table: DeclaredTable) -> None:
        self._workers = node.world.workers
        self._comparer = comparer
        self._table = table
        self._waiting = NO_CHANGES
        self._sending = NO_CHANGES  # those that `_queue` covers
        self._selected = SelectionSet()
        self._queue = SliceQueue()

    def __bool__(self) -> bool:
        return bool(self._waiting or self._sending)

    @property
    def outstanding(self) -> TableChanges:
        return self._waiting | self._sending

    def add(self, selections: Sequence[CellSelection]) -> None:
        self._waiting |= TableChanges(selections=tuple(selections))

    async def step(self) -> Compared | None:
        if not self._sending:
            mapping = await self._table.declare()
            await self._table.confirm_read()  # the mapping must have every column that the writes name
            # Until the horizon is known, trackers record all writes. The later ones need no selection.
            current = self._table.first_current()
            self._selected = SelectionSet(
                [item for item in self._waiting.selections if item.low * mapping.time_factor < current]
            )
            self._queue.add((await self._workers.run(self._selected.cells, mapping, pool=Pool.LONG)).times)
            self._sending = self._waiting
            self._waiting = NO_CHANGES
            if any(item.of_attributes for item in self._sending.selections):
                self._queue.slices.append(ALL_ATTRIBUTES)
        compared = await self._comparer.step(self._table, self._queue, Mode(overwrites=True, written=self._selected))
        if not self._queue:
            self._sending = NO_CHANGES
            self._selected = SelectionSet()
        return compared
