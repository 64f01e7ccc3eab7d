"""Finds the attributes whose history an alert needs."""

from __future__ import annotations

from collections.abc import Iterable

from iotdb_cluster.meta import MetaState
from iotdb_cluster.tables.catalog import Table


def dated_attribute_ids(state: MetaState, alert: Table) -> list[int]:
    """Return the attributes that an alert reads from a history. A silence has no reading, so it uses present values."""
    source = state.tables.source_of(alert)
    if source is None or alert.derivation is None or alert.alert is None or alert.alert.is_silence:
        return []
    used = {column_id for _, column_id in alert.derivation.source_columns}
    return [column.id for column in source.attributes if column.id in used]


def lacks_history(state: MetaState, source: Table, attribute_ids: Iterable[int]) -> bool:
    """Return whether the cluster could record some of these attributes, and does not."""
    history = state.tables.history_of(source)
    recorded = history.history_source.attribute_ids if history and history.history_source else ()
    return state.features.attribute_histories and any(number not in recorded for number in attribute_ids)
