"""The reads and writes that the jobs of materialized views and of alerts share. Importing this module loads Arrow."""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice

from iotdb_cluster.common.columns import RowBatch
from iotdb_cluster.common.errors import Status
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.coordinator.read.queries import QueryExecutor, QueryStepRunner, StatementCall
from iotdb_cluster.coordinator.tables.steps import range_steps
from iotdb_cluster.coordinator.views.services import RefreshServices
from iotdb_cluster.coordinator.write.ttl import OutOfTtl
from iotdb_cluster.dialects.write_outcomes import most_severe
from iotdb_cluster.query.budget import MemoryAccount
from iotdb_cluster.query.requests import Steps
from iotdb_cluster.rpc.handler import ResultSet
from iotdb_cluster.runtime.tasks import gather_all
from iotdb_cluster.table_sql.views.differences import RowDifferences
from iotdb_cluster.tables.catalog import Table

FETCH_ROWS = 100_000
COPIES = 3  # of the rows, at the peak of their comparison
DELETES_RUNNING_MAX = 8  # concurrent deletes share their log syncs


async def run_steps[T](executor: QueryExecutor, call: StatementCall, steps: Callable[[int], Steps[T]]) -> T:
    """Run the steps that a function returns for the current time, as a query at strong consistency."""

    async def search(runner: QueryStepRunner) -> T:
        runner.reads.require_latest()
        if needed := runner.query.needed_bytes:
            await executor.queue.acquire(runner.query, needed, needed)
        return await runner.run_unbounded(steps(runner.start_ms))

    return await executor.compute(call, search)


async def fetch_all(result: ResultSet, account: MemoryAccount, purpose: str) -> list[RowBatch]:
    """Return all rows of a result, which are charged to `account`, and close it."""
    batches = []
    try:
        while (batch := await result.fetch(FETCH_ROWS)) is not None:
            account.change(COPIES * batch.nbytes, purpose)
            batches.append(batch)
    finally:
        await result.close()
    return batches


async def store_differences(
    services: RefreshServices, table: Table, differences: RowDifferences, *, ignores_ttl: bool = False
) -> int:
    """Write and then delete rows of a derived table. Return the time before which its TTL may have rejected rows."""
    node = services.node
    stored_from = INT64_MIN
    for tablet in differences.tablets:
        failures = await services.writes.write_table_rows(
            [tablet], node.write_deadline(), compared=False, ignores_ttl=ignores_ttl
        )
        # A row can pass the table's own TTL between its computation and this write.
        if error := most_severe(item.error for item in failures if item.error.code is not Status.OUT_OF_TTL):
            raise error
        stored_from = max([stored_from, *(item.error.oldest for item in failures if isinstance(item.error, OutOfTtl))])
    intents = range_steps(differences.deletes, node.partition_interval)
    while batch := list(islice(intents, DELETES_RUNNING_MAX)):
        storage = services.catalog.table_storage(table.storage_path)
        await gather_all(services.schema.delete_in(storage, intent, node.write_deadline()) for intent in batch)
    return stored_from
