"""Refuses to restore a definition that the nodes of an unfinished upgrade would apply differently."""

from __future__ import annotations

from collections.abc import Iterable

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.meta import Features
from iotdb_cluster.tables.catalog import Table

NAMES_SHOWN_MAX = 5


def check_supported(tables: Iterable[Table], features: Features) -> None:
    """Raise CallerError if one of a backup's tables needs a feature that the cluster lacks."""
    if names := [table.full_name for table in tables if _lacks_feature(table, features)]:
        shown = ", ".join(names[:NAMES_SHOWN_MAX])
        text = f"the previous release cannot restore {shown}: upgrade all nodes of this cluster first"
        raise CallerError(Status.QUERY_PROCESS_ERROR, text)


def _lacks_feature(table: Table, features: Features) -> bool:
    has_stalled = table.rollup is not None and bool(table.rollup.stalled)
    if table.alert and not features.alerts:
        return True
    return (table.is_internal or has_stalled) and not features.kept_readings
