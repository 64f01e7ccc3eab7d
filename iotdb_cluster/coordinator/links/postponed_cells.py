"""Keeps the selections that a link cannot send in full now, but must send if a mistake is corrected."""

from __future__ import annotations

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.cutoffs import Cutoffs
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.coordinator.links.linked_table import DeclaredTable
from iotdb_cluster.data.link_selections import CellSelection
from iotdb_cluster.data.link_tracking import NO_CHANGES, TableChanges
from iotdb_cluster.tables.catalog import Category
from iotdb_cluster.tables.layout import attribute_key, field_series

_NOTHING_HIDDEN = Cutoffs.uniform(INT64_MIN)


def _may_include(selection: CellSelection, series: set[str]) -> bool:
    # A deleted row that was written again stays at the center, with its values in the dropped columns.
    return bool(series) and (selection.series is None or not series.isdisjoint(selection.series))


def _removes_before(selection: CellSelection, time: int) -> bool:
    return selection.removes and not selection.of_attributes and selection.low < time


class PostponedCells:
    """The selections of one table that reach into a dropped column, or into rows that are hidden in a grace period.

    They are no work, but stay `outstanding` for as long as the column or the rows can return.
    """

    def __init__(self, node: NodeContext, table: DeclaredTable) -> None:
        self._node = node
        self._table = table
        # What they lack: if any of it returns, they are sent again.
        self._dropped: set[str] = set()
        self._hidden = _NOTHING_HIDDEN
        self.outstanding = NO_CHANGES

    def _revivable_series(self) -> set[str]:
        """Return the series and attribute keys of the columns whose drop can still be undone."""
        return {
            series
            for column in self._node.meta.state.undo.dropped_columns(self._table.table.id)
            for series in (field_series(column) if column.category is Category.FIELD else [attribute_key(column)])
        }

    def _revivable_before(self) -> Cutoffs:
        """Return the times before which rows are hidden, if the correction of a TTL or a clock can still show some."""
        grace = self._node.meta.state.grace
        is_held = grace.steps or any(database in grace.holds for database in self._table.tracked.databases)
        return self._table.cutoffs() if is_held else _NOTHING_HIDDEN

    def add(self, changes: TableChanges) -> None:
        """Keep those of some deletes and overwrites that cannot be sent in full."""
        if not (changes.selections or changes.deleted):
            return
        dropped, hidden = self._revivable_series(), self._revivable_before()
        latest = hidden.latest
        kept = tuple(
            item for item in changes.selections if _may_include(item, dropped) or _removes_before(item, latest)
        )
        deleted = tuple(times for times in changes.deleted if dropped or times[0] < latest)
        if kept or deleted:
            flag = any(item.of_attributes for item in kept)
            self.outstanding |= TableChanges(deleted=deleted, attributes=flag, attributes_removed=flag, selections=kept)
            self._dropped |= dropped
            self._hidden |= hidden

    def follow(self, unsent: TableChanges) -> bool:
        """Adapt to a change of the meta state. Return whether the kept changes must be claimed and sent again."""
        earlier, dropped, hidden = self.outstanding, self._dropped, self._hidden
        is_due = bool(earlier) and not (dropped <= self._revivable_series() and self._table.cutoffs().covers(hidden))
        self.outstanding, self._dropped, self._hidden = NO_CHANGES, set(), _NOTHING_HIDDEN
        self.add(unsent | earlier)
        return is_due
