"""Compares the windows of a new view with those of the materialized views from which it is computed."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from iotdb_cluster.coordinator.tables.view_binding import RollupStopped, with_query_names
from iotdb_cluster.meta import MetaState
from iotdb_cluster.rpc.zones import zone_info
from iotdb_cluster.sql import ParseContext
from iotdb_cluster.tables.catalog import Table


def crossed_window_warnings(
    state: MetaState, query: str, times: ParseContext, lookup: Callable[[str | None, str], Table]
) -> tuple[str, ...]:
    """Return the warnings for the valid query of a new materialized view or saved query. Call it on a worker."""
    from iotdb_cluster.table_sql.views.nesting import Definition, nesting_warnings

    def definition_of(view: Table) -> Definition:
        source = state.tables.source_of(view)
        if source is None or view.rollup is None:
            raise RollupStopped("its source was dropped")
        bound = with_query_names(source, view.rollup)
        return Definition(view.rollup.query, replace(times, zone=zone_info(view.rollup.zone)), lambda *_: bound)

    return nesting_warnings(Definition(query, times, lookup), definition_of)
