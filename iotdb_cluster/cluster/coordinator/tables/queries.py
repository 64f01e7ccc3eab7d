"""SELECT in table sessions. DuckDB, sqlglot and Arrow are imported at first use, on a worker thread."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from iotdb_cluster.auth.table_privileges import Scope, TablePrivilege
from iotdb_cluster.cluster.coordinator.read.queries import Queries, RowSource, Runner, StatementCall
from iotdb_cluster.cluster.coordinator.read.reads import ReadServices
from iotdb_cluster.cluster.coordinator.tables.access import TableAccess, denial
from iotdb_cluster.cluster.coordinator.tables.queries_engine import QueryEngine
from iotdb_cluster.common.columns import ClientType, Int64Array, RowBatch
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.query.requests import Steps
from iotdb_cluster.rpc.handler import ResultHeader, ResultSet
from iotdb_cluster.runtime.native_calls import NativeCalls
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.sql.times import ParseContext

if TYPE_CHECKING:
    import pyarrow as pa

    from iotdb_cluster.tables.scans import DeviceList
    from iotdb_cluster.tables.select.execution import Execution
    from iotdb_cluster.tables.select.inputs import ClusterRead, Reads

RESULT_BUFFER_BYTES = MIB  # charged for what DuckDB has computed ahead of the client's fetches


class TableQueries:
    """Table queries are in the same process list as those of the tree, with the same timeout and memory budget."""

    def __init__(self, services: ReadServices, queries: Queries) -> None:
        self._node = services.node
        self._queries = queries
        self._engine = QueryEngine(services.node)
        self._submit = partial(services.node.world.workers.run, pool=Pool.ENGINE)

    async def execute(self, call: StatementCall, target_id: int | None = None) -> ResultSet:
        """Run a query or its EXPLAIN up to the first rows; see `QueryOptions` for `target_id`. Raises CallerError."""
        start = partial(self._start, call, target_id)
        return await self._queries.execute_with(call, lambda runner: runner.bounded(partial(start, runner)))

    async def evaluate(
        self, call: StatementCall, devices: DeviceList, where: str | None, expressions: Sequence[str]
    ) -> tuple[Int64Array, list[tuple[ClientType | None, pa.Array]]]:
        """Evaluate SQL over tags and attributes; see `execution.evaluate_devices`. Naming one needs SELECT."""
        node = self._node
        times = ParseContext(call.zone, node.world.clock.wall_ms(), node.settings.timestamp_precision)
        scope = Scope(devices.table.database, devices.table.name)
        may_read = TableAccess(node, call.session.user).permits(TablePrivilege.SELECT, scope)
        unreadable = None if may_read else CallerError(Status.NO_PERMISSION, denial(TablePrivilege.SELECT, scope))
        connection = await self._engine.connect()
        try:
            from iotdb_cluster.tables.select.execution import evaluate_devices

            calls: NativeCalls[None] = NativeCalls(self._submit, _no_reads, connection.interrupt)
            async with node.deadline(call.timeout_ms or node.settings.query_timeout_ms).timeout():
                return await calls.run(
                    partial(evaluate_devices, connection, times, devices, where, expressions, unreadable)
                )
        except TimeoutError:
            raise CallerError(Status.TIME_OUT, "timed out while evaluating the statement's expressions") from None
        finally:
            await self._engine.release(connection)

    async def _start(self, call: StatementCall, target_id: int | None, runner: Runner) -> tuple[RowSource, RowBatch]:
        node = self._node
        connection = await self._engine.connect()
        runner.release = partial(self._engine.release, connection)
        from iotdb_cluster.cluster.coordinator.tables.reader import table_reader
        from iotdb_cluster.tables.select.execution import Execution, QueryOptions

        async def answer(read: ClusterRead) -> Any:
            return await runner.run_unbounded(read.steps, inline=read.inline)

        calls = NativeCalls(self._submit, answer, connection.interrupt)
        times = ParseContext(call.zone, runner.start_ms, node.settings.timestamp_precision)
        execution = Execution(
            connection,
            table_reader(node, call.session, runner.start_ms),
            QueryOptions(times, call.session.database, node.settings.table_query_pushdown, target_id),
            calls.ask if node.world.workers.has_threads else None,
        )
        reads = execution.start(call.text, call.fetch_rows)
        step = await runner.run_unbounded(_advance(reads, None), submit=calls.run)
        while not isinstance(step, RowBatch):
            step = await runner.run_unbounded(_advance(reads, await answer(step)), submit=calls.run)
        if not execution.ended:
            runner.retain(RESULT_BUFFER_BYTES)
        return _TableRows(execution, calls), step


async def _no_reads(_question: None) -> None:
    """Devices are evaluated in memory."""


def _advance(reads: Reads[RowBatch], answer: Any) -> Steps[ClusterRead | RowBatch]:
    """Continue up to the first rows, or up to a read that must begin on the event loop.

    The steps of other reads share a worker call with the computation around them, which saves thread switches.
    """
    while True:
        try:
            read = reads.send(answer)
        except StopIteration as stop:
            first: RowBatch = stop.value
            return first
        if read.inline:
            return read
        answer = yield from read.steps


class _TableRows:
    """The `RowSource` of a table query."""

    def __init__(self, execution: Execution, calls: NativeCalls[ClusterRead]) -> None:
        self._execution, self._calls = execution, calls
        names, kinds = zip(*execution.columns, strict=True)
        self.header = ResultHeader(
            names,
            [kind.kept for kind in kinds],
            True,
            "QUERY",
            type_names=[kind.name for kind in kinds],
            physical=range(len(names)),
        )

    @property
    def ended(self) -> bool:
        return self._execution.ended

    async def fetch(self, rows: int) -> RowBatch:
        return await self._calls.run(partial(self._execution.fetch, rows))
