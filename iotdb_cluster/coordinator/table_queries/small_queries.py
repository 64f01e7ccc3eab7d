"""Plans table queries, and tries their programs. Importing this module loads Arrow and DuckDB."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from iotdb_cluster.common.columns import RowBatch
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import KIB
from iotdb_cluster.coordinator.buffered_result import BufferedResult
from iotdb_cluster.coordinator.read.program_reads import ProgramReads
from iotdb_cluster.coordinator.read.queries import QueryExecutor, StatementCall
from iotdb_cluster.coordinator.read.read_indexes import ReadIndexes
from iotdb_cluster.coordinator.read.statement_reads import ReadServices
from iotdb_cluster.coordinator.table_queries.table_programs import TablePrograms
from iotdb_cluster.query.budget import MemoryAccount
from iotdb_cluster.query.programs import NotAProgram
from iotdb_cluster.rpc.handler import ResultHeader
from iotdb_cluster.runtime.cancellation import Abandoned
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.table_sql.execute.engine import EngineConnection
from iotdb_cluster.table_sql.execute.execution import Execution
from iotdb_cluster.table_sql.execute.inputs import Read
from iotdb_cluster.table_sql.plan.programs import TableProgram
from iotdb_cluster.table_sql.planner import Translation

type ExecutionFactory = Callable[[EngineConnection, int, Read | None], Execution]
"""Creates an execution from its connection, the start of the statement in ms, and the function that reads."""

PLANNING_THREADS = 2
PLANNING_WAITERS_MAX = 32  # further statements are planned after they have passed the query queue
KEPT_SQL_CHARS_MAX = 64 * KIB  # a longer translation is not kept while the query waits


@dataclass(slots=True)
class TableStatementRun:
    """One run of a table query, with the plan that the attempt of its program leaves to the distributed path.

    `query` is valid while the meta state is at `meta_index`. `execution` produces the result.
    """

    call: StatementCall
    create: ExecutionFactory
    meta_index: int = 0
    query: Translation | None = None
    execution: Execution | None = None


def result_header(execution: Execution) -> ResultHeader:
    names, kinds = zip(*execution.columns, strict=True)
    return ResultHeader(
        names,
        [kind.stored_type for kind in kinds],
        True,
        "QUERY",
        type_names=[kind.name for kind in kinds],
        physical=range(len(names)),
        warnings=execution.warnings,
    )


class SmallTableQueries:
    """Plans queries without waiting for the query queue, and runs those that are programs."""

    def __init__(self, services: ReadServices, queries: QueryExecutor) -> None:
        self._node = services.node
        self._runner = queries.programs
        self._programs = TablePrograms(services)
        self._planning = asyncio.Semaphore(PLANNING_THREADS)
        self._planning_count = 0

    async def try_execute(self, run: TableStatementRun, indexes: ReadIndexes) -> BufferedResult | None:
        """Return the whole result of a query's program, or None after recording its plan in `run`."""
        node, call = self._node, run.call
        if not node.clock.confirmed.is_set():
            return None
        now_ms = node.world.clock.wall_ms()
        run.meta_index = node.meta.state.decided
        try:
            execution = run.create(EngineConnection(), now_ms, None)
            query = await self._translate(execution, call.text)
        except CallerError:
            return None  # this node's catalog may be outdated, so the distributed path reports errors
        if query is None or len(query.sql) > KEPT_SQL_CHARS_MAX:
            return None
        run.query = query
        if query.program is None:
            return None
        program = partial(self._run_program, run, execution, query, query.program)
        shape = call.session.user, query.statement.shape
        if result := await self._runner.run(program, shape, call.fetch_rows, indexes, call.rows_read):
            run.execution = execution
        return result

    def _run_program(
        self,
        run: TableStatementRun,
        execution: Execution,
        query: Translation,
        program: TableProgram,
        reads: ProgramReads,
    ) -> tuple[ResultHeader, RowBatch]:
        if self._node.meta.state.decided != run.meta_index:  # the plan may be outdated
            raise NotAProgram
        execution.query, execution.columns, execution.types = query, query.columns, query.types
        rows = self._programs.run(execution, query.scans[0].table, program, reads)
        return result_header(execution), rows

    async def _translate(self, execution: Execution, text: str) -> Translation | None:
        """Return a cached plan, or make one on a worker. Return None if too many statements wait for that."""
        node = self._node
        try:
            return node.world.workers.inline(partial(execution.translation, text))
        except Abandoned:
            if self._planning_count >= PLANNING_WAITERS_MAX:
                return None
        self._planning_count += 1
        account = MemoryAccount(node.query_budget, node.settings)
        try:
            async with self._planning:
                return await node.world.workers.run(account.run, execution.translation, text, pool=Pool.LONG)
        finally:
            account.close()
            self._planning_count -= 1
