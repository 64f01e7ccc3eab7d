"""Keeps a link's selections of dropped columns, which it must send if an undo brings the columns back."""

from __future__ import annotations

from collections.abc import Sequence

from iotdb_cluster.data.link_selections import CellSelection
from iotdb_cluster.data.link_tracking import NO_CHANGES, TableChanges
from iotdb_cluster.meta import MetaState
from iotdb_cluster.tables.catalog import Category
from iotdb_cluster.tables.layout import attribute_key, field_series


def _revivable_series(state: MetaState, table_id: int) -> set[str]:
    """Return the series and attribute keys of a table's columns whose drop can still be undone."""
    return {
        series
        for column in state.undo.dropped_columns(table_id)
        for series in (field_series(column) if column.category is Category.FIELD else [attribute_key(column)])
    }


def _may_include(selection: CellSelection, series: set[str]) -> bool:
    # A deleted row that was written again stays at the center, with its values in the dropped columns.
    return selection.series is None or not series.isdisjoint(selection.series)


class DroppedCells:
    """The selections of one table that may include a dropped column. They are no work, but stay `outstanding`."""

    def __init__(self, table_id: int) -> None:
        self._table_id = table_id
        self._series: set[str] = set()
        self.outstanding = NO_CHANGES

    def follow(self, state: MetaState, selections: Sequence[CellSelection]) -> bool:
        """Choose them from all outstanding `selections`. Return whether earlier ones must be claimed again."""
        earlier = self._series
        dropped = _revivable_series(state, self._table_id) if selections else set()
        kept = {item.id: item for item in selections if dropped and _may_include(item, dropped)}
        has_attributes = any(item.of_attributes for item in kept.values())
        self.outstanding = TableChanges(
            attributes=has_attributes, attributes_removed=has_attributes, selections=tuple(kept.values())
        )
        self._series = dropped if kept else set()
        return not earlier <= dropped
