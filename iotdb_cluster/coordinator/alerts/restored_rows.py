"""Recognizes the episodes whose rows an undo brings back. Importing this loads Arrow."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from iotdb_cluster.alerts.devices import tags_of
from iotdb_cluster.alerts.spans import TIME_MAX, Spans
from iotdb_cluster.cluster.maintenance import lineage_of
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.columns import BoolArray
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.coordinator.tables.view_binding import DerivedTableBinding
from iotdb_cluster.meta.undo_records import UndoState
from iotdb_cluster.meta.undo_selections import Selection
from iotdb_cluster.meta.undo_views import device_selectors, returning_rows
from iotdb_cluster.table_sql.views.scopes import ViewLabels
from iotdb_cluster.tables.arrays import to_arrow


def restored_rows(node: NodeContext, binding: DerivedTableBinding) -> list[Selection]:
    """Return the rows of an alert's source that are coming back. An undo runs until the alert has evaluated them."""
    state, found = node.meta.state, []
    records = [record for record in state.undo.unfinished if record.state is UndoState.RUNNING]
    if not records or (lineage := lineage_of(state, binding.table)) is None:
        return []
    for record in records:
        for selection in returning_rows(record):
            if selection.database_id in binding.databases:
                found.append(selection)
            else:
                reached = lineage.reached_times([selection])
                found += (Selection(0, low=low, high=high) for low, high in reached)
    return found


def are_restored(episodes: Spans, rows: Sequence[Selection], labels: ViewLabels) -> BoolArray:
    """Return which episodes have times and devices whose rows are coming back. `labels` has all tags as its keys."""
    is_restored = np.zeros(len(episodes), np.bool_)
    if not (rows and len(episodes)):
        return is_restored
    tags = (to_arrow(column, ClientType.STRING) for column in tags_of(episodes["device"], len(labels.keys)))
    values = dict(zip(labels.keys, tags, strict=True))
    for selection in rows:
        is_inside = (episodes["end"] >= max(selection.low, -TIME_MAX)) & (episodes["start"] <= selection.high)
        is_inside &= labels.groups(device_selectors(selection)).matches(values, len(episodes))
        is_restored |= is_inside
    return is_restored
