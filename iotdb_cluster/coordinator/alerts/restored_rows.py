"""Recognizes the episodes that an undo brings back, which the receivers know already. Importing this loads Arrow."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from iotdb_cluster.alerts.devices import tags_of
from iotdb_cluster.alerts.spans import TIME_MAX, Spans
from iotdb_cluster.cluster.maintenance import lineage_of
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.columns import BoolArray
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.coordinator.tables.view_binding import RollupBinding
from iotdb_cluster.meta.undo_records import UndoState
from iotdb_cluster.meta.undo_selections import Selection
from iotdb_cluster.meta.undo_views import device_selectors, returning_rows
from iotdb_cluster.table_sql.views.scopes import ViewLabels
from iotdb_cluster.tables.arrays import to_arrow

UNREPORTED_MS = 30_000  # an episode that ended this shortly before a statement may not have been found


class RestoredRows(NamedTuple):
    """Rows that a running undo brings back. The alert had reported their episodes that ended before `known_until`."""

    selection: Selection
    known_until: int


def restored_rows(node: NodeContext, binding: RollupBinding) -> list[RestoredRows]:
    """Return the rows of an alert's source that are coming back. An undo runs until the alert has evaluated them."""
    state, found = node.meta.state, []
    records = [record for record in state.undo.unfinished if record.state is UndoState.RUNNING]
    if not records or (lineage := lineage_of(state, binding.view, state.tables.source_of)) is None:
        return []
    for record in records:
        known_until = from_ms(record.origin.time_ms - UNREPORTED_MS, node.settings.timestamp_precision)
        for selection in returning_rows(record):
            if selection.database_id in binding.databases:
                found.append(RestoredRows(selection, known_until))
            else:
                reached = lineage.reached_times([selection])
                found += (RestoredRows(Selection(0, low=low, high=high), known_until) for low, high in reached)
    return found


def are_restored(episodes: Spans, rows: Sequence[RestoredRows], labels: ViewLabels) -> BoolArray:
    """Return which episodes were reported before a statement removed them. `labels` has all tags as its keys."""
    is_restored = np.zeros(len(episodes), np.bool_)
    if not (rows and len(episodes)):
        return is_restored
    tags = (to_arrow(column, ClientType.STRING) for column in tags_of(episodes["device"], len(labels.keys)))
    values = dict(zip(labels.keys, tags, strict=True))
    for selection, known_until in rows:
        is_inside = (episodes["end"] >= max(selection.low, -TIME_MAX)) & (episodes["start"] <= selection.high)
        is_inside &= labels.groups(device_selectors(selection)).matches(values, len(episodes))
        is_restored |= is_inside & (episodes["end"] < known_until)
    return is_restored
