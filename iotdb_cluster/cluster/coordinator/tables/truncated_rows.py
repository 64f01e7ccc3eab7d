"""Finds the rows with truncated timestamps that would overwrite another stored point."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from iotdb_cluster.cluster.coordinator.read.reads import ReadServices, StatementReads
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.columns import Int64Array, Tablet
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.outcomes import outcome_of
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.query import Steps
from iotdb_cluster.query.device_pages import Page
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.tables.catalog import Table

if TYPE_CHECKING:
    from iotdb_cluster.tables.line_protocol.stored_rows import Comparison

INLINE_VALUES_MAX = 20_000  # more values are arranged or compared on a worker thread
GAP_MS = 600_000  # a longer period without rows is worth a separate read


def advance(steps: Steps[Any], response: Any) -> tuple[bool, Any]:
    """Return whether the computation has ended, and its result or its next request."""
    try:
        return False, steps.send(response)
    except StopIteration as stop:
        return True, stop.value


async def compare_with_stored(
    services: ReadServices, table: Table, tablet: Tablet, remainders: Int64Array, deadline: Deadline
) -> Comparison:
    """Raises only errors after which the write can be repeated. The line protocol parser must have been imported."""
    from iotdb_cluster.tables.line_protocol.stored_rows import compare

    node = services.node
    steps = compare(table, tablet, remainders, from_ms(GAP_MS, node.settings.timestamp_precision))
    reads = StatementReads(services, deadline, node.world.clock.wall_ms())
    is_small, response = len(tablet) * len(tablet.columns) <= INLINE_VALUES_MAX, None
    try:
        while True:
            if is_small and not _may_have_rows(response):
                ended, value = advance(steps, response)
            else:
                ended, value = await node.world.workers.run(advance, steps, response, pool=Pool.SHORT)
            if ended:
                result: Comparison = value
                return result
            response = await reads.answer(value)
    except CallerError as error:
        if not outcome_of(error).is_final:
            raise
        text = f"the stored rows of {table.full_name} could not be read ({error.message}): try again"
        raise CallerError(Status.STORAGE_GROUP_NOT_READY, text) from None
    finally:
        await reads.close()


def _may_have_rows(response: Any) -> bool:
    return isinstance(response, list) and not all(isinstance(item, Page) and item.rows is None for item in response)
