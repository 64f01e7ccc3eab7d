"""Tells the creator of a materialized view about the impossible readings that its counters already have."""

from __future__ import annotations

import logging
from dataclasses import replace
from typing import TYPE_CHECKING

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.coordinator.read.queries import StatementCall
from iotdb_cluster.coordinator.views.services import RefreshServices

if TYPE_CHECKING:
    from iotdb_cluster.table_sql.views.analysis import RollupPlan

logger = logging.getLogger(__name__)

PROBE_MS = 2_000  # the statement must not wait for a long history


async def impossible_reading_warnings(
    services: RefreshServices, call: StatementCall, plan: RollupPlan
) -> tuple[WarningText, ...]:
    """Run a view's query, which is the text of the call, for a short time. Return its warning about such readings."""
    from iotdb_cluster.table_sql.functions.aggregates import readings

    if not plan.has_counter_function:
        return ()
    session = replace(call.session, database=call.session.database or plan.source.database, delivery=None)
    probe = StatementCall(
        session, f"SELECT count(*) FROM ({call.text}\n)", call.zone, 1, PROBE_MS, services.next_query_id()
    )
    try:
        result = await services.queries.execute(probe)
    except CallerError as error:
        if readings.IMPOSSIBLE_READING_ERROR in error.message:
            return (readings.IMPOSSIBLE_READING_WARNING,)
        # This is usually the timeout. Any other error also shows in the view's status.
        logger.info("the counters of a new view over %s were not checked: %s", plan.source.full_name, error.message)
        return ()
    await result.close()
    return ()
