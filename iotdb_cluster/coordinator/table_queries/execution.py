"""Runs SELECT for table sessions and the PostgreSQL port.

DuckDB, sqlglot and Arrow are imported on a worker thread: at startup if there are tables, otherwise at first use.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import partial
from sys import getsizeof
from typing import TYPE_CHECKING, Any

from iotdb_cluster.auth.table_privileges import ObjectName, TablePrivilege
from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.columns import Int64Array, RowBatch
from iotdb_cluster.common.errors import CallerError, InvariantViolation
from iotdb_cluster.common.limits import KIB, MIB, SMALL_QUERY_DIVISOR, STATEMENT_CACHE_CHARS_MAX
from iotdb_cluster.common.postgres.queries import BoundParameter, PostgresSession, QueryDescription
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.coordinator.read.active_query import Requeue
from iotdb_cluster.coordinator.read.program_reads import ProgramReads
from iotdb_cluster.coordinator.read.queries import QueryExecutor, QueryStepRunner, RowSource, StatementCall
from iotdb_cluster.coordinator.read.query_queue import RESERVE_GRANT_BYTES
from iotdb_cluster.coordinator.read.read_indexes import ReadIndexes
from iotdb_cluster.coordinator.read.statement_reads import ReadServices
from iotdb_cluster.coordinator.table_queries.engine_pool import EngineLease, EnginePool
from iotdb_cluster.coordinator.tables.access import TableAccess
from iotdb_cluster.coordinator.tables.first_fill import ViewFilling, fill_deadline, wait_for_fill
from iotdb_cluster.meta import META_GROUP
from iotdb_cluster.query.budget import NODE_KEY, MemoryShortage
from iotdb_cluster.query.requests import Steps
from iotdb_cluster.rpc.handler import ResultHeader, ResultSet
from iotdb_cluster.rpc.prepared import PreparedText
from iotdb_cluster.runtime.native_calls import NativeCalls
from iotdb_cluster.runtime.offload import INLINE_ITEMS_MAX
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.sql.times import ParseContext
from iotdb_cluster.tables.granted_devices import granted_in

if TYPE_CHECKING:
    import pyarrow as pa

    from iotdb_cluster.coordinator.table_queries.arrow_results import ArrowResult
    from iotdb_cluster.coordinator.table_queries.small_queries import (
        ExecutionFactory,
        SmallTableQueries,
        TableStatementRun,
    )
    from iotdb_cluster.table_sql.execute.engine import EngineConnection
    from iotdb_cluster.table_sql.execute.execution import Execution
    from iotdb_cluster.table_sql.execute.inputs import ClusterRead, Read, Reads
    from iotdb_cluster.table_sql.execute.options import TableQueryOptions
    from iotdb_cluster.table_sql.planner import PlanExtension
    from iotdb_cluster.tables.scans.interface import DeviceList, TableReader

RESULT_BUFFER_BYTES = MIB  # charged for what DuckDB has computed ahead of the client's fetches
PREPARED_CACHE_BYTES = MIB
STATEMENT_BYTES_PER_CHAR = 400  # estimated memory for syntax trees and plans


class TableQueries:
    """Runs table queries. They share the process list, timeout and memory budget of tree queries."""

    def __init__(self, services: ReadServices, queries: QueryExecutor) -> None:
        self._node = services.node
        self._services = services
        self._queries = queries
        self._engines = EnginePool(services.node, queries.queue)
        self._submit = partial(services.node.world.workers.run, pool=Pool.ENGINE)
        self._has_postgres = False
        self._prepared = Cache[str, PreparedText]("prepared_texts", bytes_max=PREPARED_CACHE_BYTES)
        self._small: SmallTableQueries | None = None

    async def execute(self, call: StatementCall, target_id: int | None = None) -> ResultSet:
        """Run a query or EXPLAIN to its first rows; see `TableQueryOptions` for `target_id`. Raises CallerError."""

        def create(connection: EngineConnection, start_ms: int, read: Read | None) -> Execution:
            from iotdb_cluster.coordinator.table_queries.reader import ClusterTableReader
            from iotdb_cluster.table_sql.execute.execution import Execution

            options = self._options(call, start_ms, target_id=target_id, parameters=call.parameters)
            return Execution(connection, ClusterTableReader(self._node, call.session, start_ms), options, read)

        result, _ = await self._execute(call, create)
        return result

    async def _execute(
        self, call: StatementCall, create: ExecutionFactory, *, needs_latest: bool = False, confirms: bool = False
    ) -> tuple[ResultSet, Execution]:
        """Run a query to its first rows. If it `needs_latest`, it reads at strong consistency."""
        deadline = None
        while True:
            try:
                return await self._execute_once(call, create, needs_latest, confirms)
            except ViewFilling as filling:
                deadline = deadline or fill_deadline(self._node, call)
                await wait_for_fill(self._node, self._queries, call, filling, deadline)
                call = replace(call, indexes=None)
                needs_latest = True  # an earlier read index may precede the fill

    async def _execute_once(
        self, call: StatementCall, create: ExecutionFactory, needs_latest: bool, confirms: bool
    ) -> tuple[ResultSet, Execution]:
        await self._engines.load()
        from iotdb_cluster.coordinator.table_queries.small_queries import SmallTableQueries, TableStatementRun

        self._small = self._small or SmallTableQueries(self._services, self._queries)
        run = TableStatementRun(call, create)

        async def start(runner: QueryStepRunner) -> tuple[RowSource, RowBatch]:
            if needs_latest:
                runner.reads.require_latest()
            if confirms:
                runner.reads.require_confirmed()
            return await runner.with_timeout(partial(self._start, run, runner))

        try_locally = None if needs_latest else partial(self._small.try_execute, run)
        result = await self._queries.execute_with(call, start, try_locally)
        if run.execution is None:
            raise InvariantViolation("a table query has a result without an execution")
        return result, run.execution

    async def execute_in_range(
        self,
        call: StatementCall,
        reader_at: Callable[[int], TableReader],
        time_range: tuple[int, int],
        now_ms: int | None = None,
        extension: PlanExtension | None = None,
        *,
        confirms: bool = False,
    ) -> ResultSet:
        """Run a query on the rows in an inclusive time range, at strong consistency, through `reader_at(start_ms)`.

        `now_ms` replaces the query's start as the value of now(). `extension` changes the query's plan. If it
        `confirms`, the replicas of each shard are compared before it is read.
        """

        def create(connection: EngineConnection, start_ms: int, read: Read | None) -> Execution:
            from iotdb_cluster.table_sql.execute.execution import Execution

            options = self._options(
                call, start_ms if now_ms is None else now_ms, time_range=time_range, extension=extension
            )
            return Execution(connection, reader_at(start_ms), options, read)

        result, _ = await self._execute(call, create, needs_latest=True, confirms=confirms)
        return result

    async def warm_up(self) -> None:
        """Start the query engine, so that the first query is not slow."""
        await self._engines.warm_up()

    async def load(self) -> None:
        """Import the query engine's libraries on a worker, unless that is done."""
        await self._engines.load()

    async def execute_postgres(
        self, call: StatementCall, session: PostgresSession, parameters: Sequence[BoundParameter] = ()
    ) -> ArrowResult:
        """Run a query of the PostgreSQL dialect to its first rows. Raises CallerError."""
        await self._load_postgres()
        from iotdb_cluster.coordinator.table_queries.arrow_results import ArrowResult
        from iotdb_cluster.table_sql.execute.postgres import PostgresExecution, result_columns

        def create(connection: EngineConnection, start_ms: int, read: Read | None) -> Execution:
            return PostgresExecution(connection, *self._postgres_context(call, session, parameters, start_ms), read)

        result, execution = await self._execute(call, create)
        return ArrowResult(result, result_columns(execution.columns, execution.types), call.fetch_rows)

    async def describe(
        self, call: StatementCall, session: PostgresSession, oids: Sequence[int] = ()
    ) -> QueryDescription:
        """Translate a PostgreSQL query without running it. `oids` are the declared parameter types, 0 to infer one."""
        await self._load_postgres()
        from iotdb_cluster.table_sql.execute.postgres import describe

        now_ms = self._node.world.clock.wall_ms()
        parameters = [BoundParameter(oid, None) for oid in oids]

        def from_cached_plan(reads: ProgramReads) -> QueryDescription:
            reads.require_current({META_GROUP})
            return describe(call.text, *self._postgres_context(call, session, parameters, now_ms))

        if self._queries.may_run_locally(call) and len(oids) <= INLINE_ITEMS_MAX:
            shape, indexes = (call.session.user, call.text), call.indexes or ReadIndexes(self._node)
            if (description := await self._queries.programs.attempt(from_cached_plan, shape, indexes)) is not None:
                return description

        async def compute(runner: QueryStepRunner) -> QueryDescription:
            await self._admit_parsing(call, runner)
            context = self._postgres_context(call, session, parameters, runner.start_ms)
            return await self._submit(partial(runner.account.run, describe, call.text, *context))

        return await self._queries.compute(call, compute)

    async def prepare(self, call: StatementCall) -> PreparedText:
        """Number the parameters of a statement, and check its syntax if it is a query. Raises CallerError."""
        await self._engines.load()
        from iotdb_cluster.table_sql.parse.markers import number_markers

        async def compute(runner: QueryStepRunner) -> PreparedText:
            await self._admit_parsing(call, runner)
            return PreparedText(*await self._submit(partial(runner.account.run, number_markers, call.text)))

        # Libraries such as MyBatis prepare a statement again for each execution.
        if (prepared := self._prepared.get(call.text)) is None:
            prepared = await self._queries.compute(call, compute)
            if len(call.text) <= STATEMENT_CACHE_CHARS_MAX:
                self._prepared.put(call.text, prepared, KIB + getsizeof(call.text) + getsizeof(prepared.text))
        return prepared

    async def with_literals(self, text: str, parameters: Sequence[BoundParameter]) -> str:
        """Write the values of its parameters into a statement that `prepare` has returned."""
        from iotdb_cluster.table_sql.bind.parameters import with_literals

        return await self._node.world.workers.run(with_literals, text, parameters, pool=Pool.LONG)

    async def _admit_parsing(self, call: StatementCall, runner: QueryStepRunner) -> None:
        needed = min(self._engines.memory_bytes_max, STATEMENT_BYTES_PER_CHAR * len(call.text))
        await self._queries.queue.acquire(runner.query, needed, max(needed, RESERVE_GRANT_BYTES))

    async def _load_postgres(self) -> None:
        if not self._has_postgres:
            await self._engines.load()
            await self._submit(_import_postgres)
            self._has_postgres = True

    def _postgres_context(
        self, call: StatementCall, session: PostgresSession, parameters: Sequence[BoundParameter], start_ms: int
    ) -> tuple[TableReader, TableQueryOptions]:
        from iotdb_cluster.coordinator.table_queries.reader import PostgresReader
        from iotdb_cluster.table_sql.postgres.dialect import POSTGRES_DIALECT
        from iotdb_cluster.tables.pg_catalog.session_catalog import SessionCatalog

        catalog = SessionCatalog(session, TableAccess(self._node, call.session), self._node.meta.state.auth)
        options = self._options(
            call,
            start_ms,
            dialect=POSTGRES_DIALECT,
            session=session,
            catalog=catalog,
            parameters=tuple(parameters),
            target_id=session.target_id,
        )
        return PostgresReader(self._node, call.session, start_ms, session), options

    def _options(self, call: StatementCall, start_ms: int, **specific: Any) -> TableQueryOptions:
        from iotdb_cluster.table_sql.execute.options import TableQueryOptions

        settings = self._node.settings
        context = ParseContext(call.zone, start_ms, settings.timestamp_precision)
        return TableQueryOptions(context, call.session.database, settings.table_query_pushdown, **specific)

    async def evaluate(
        self, call: StatementCall, devices: DeviceList, where: str | None, expressions: Sequence[str]
    ) -> tuple[Int64Array, list[tuple[ClientType | None, pa.Array]]]:
        """Evaluate a condition and expressions over devices; see `execution.evaluate_devices`.

        Referring to a tag or attribute requires the SELECT privilege.
        """
        node = self._node
        context = ParseContext(call.zone, node.world.clock.wall_ms(), node.settings.timestamp_precision)
        scope = ObjectName(devices.table.database, devices.table.name)
        access = TableAccess(node, call.session)
        readable = access.granted_devices(TablePrivilege.SELECT, devices.table)
        may_read = readable.includes(granted_in(devices.table))
        unreadable = None if may_read else access.denial(TablePrivilege.SELECT, scope)

        async def compute(runner: QueryStepRunner) -> tuple[Int64Array, list[tuple[ClientType | None, pa.Array]]]:
            await self._engines.load()
            lease = await self._lease(runner, await self._admit(call, runner))
            from iotdb_cluster.table_sql.execute.execution import evaluate_devices

            calls: NativeCalls[None] = NativeCalls(self._submit, _no_reads, lease.connection.interrupt)
            arguments = lease.connection, context, devices, where, expressions, unreadable
            with self._requeue_if_exhausted(lease):
                return await calls.run(partial(runner.account.run, evaluate_devices, *arguments))

        return await self._queries.compute(call, compute)

    async def _admit(self, call: StatementCall, runner: QueryStepRunner) -> int:
        """Wait for admission, and return the memory that an engine may use."""
        maximum = self._engines.memory_bytes_max
        minimum = max(runner.query.needed_bytes, min(maximum, STATEMENT_BYTES_PER_CHAR * len(call.text)))
        async with nullcontext() if call.queued_ms_max is None else self._node.deadline(call.queued_ms_max).timeout():
            return min((await self._queries.queue.acquire(runner.query, minimum, maximum)).size, maximum)

    async def _lease(
        self, runner: QueryStepRunner, memory_bytes: int, connection: EngineConnection | None = None
    ) -> EngineLease:
        """Lease a DuckDB instance until the runner is closed."""
        lease = await self._engines.lease(runner.query, runner.account, memory_bytes, connection)
        runner.release = partial(self._engines.release, lease)
        return lease

    @contextmanager
    def _requeue_if_exhausted(self, lease: EngineLease) -> Iterator[None]:
        """Requeue the query for a larger grant if DuckDB runs out of memory with less than the maximum."""
        try:
            yield
        except CallerError:
            granted, maximum = lease.engine.limits.memory_bytes, self._engines.memory_bytes_max
            if lease.connection.is_exhausted and granted < maximum:
                raise Requeue(min(2 * granted, maximum)) from None
            raise

    async def _start(self, run: TableStatementRun, runner: QueryStepRunner) -> tuple[_TableRows, RowBatch]:
        from iotdb_cluster.coordinator.table_queries.small_queries import result_header
        from iotdb_cluster.table_sql.execute.engine import EngineConnection, EngineNeededError

        node, call = self._node, run.call
        memory_bytes = await self._admit(call, runner)
        connection = EngineConnection()

        async def run_read(read: ClusterRead) -> Any:
            return await runner.run_unbounded(read.steps, inline=read.inline)

        async def first_rows() -> RowBatch:
            reads = execution.start(call.text, call.fetch_rows)
            step = await runner.run_unbounded(_advance(reads, None), submit=calls.run)
            while not isinstance(step, RowBatch):
                step = await runner.run_unbounded(_advance(reads, await run_read(step)), submit=calls.run)
            return step

        calls = NativeCalls(self._submit, run_read, connection.interrupt)
        execution = run.create(
            connection, runner.start_ms, calls.request_input if node.world.workers.has_threads else None
        )
        if run.meta_index == node.meta.state.decided:
            execution.query = run.query
        first = lease = None
        if execution.may_skip_engine:
            with suppress(EngineNeededError):
                first = await first_rows()
        if first is None:
            lease = await self._lease(runner, memory_bytes, connection)
            with self._requeue_if_exhausted(lease):
                first = await first_rows()
            await (self._engines.release(lease) if connection.is_closed else self._engines.measure(lease))
        if not execution.ended:
            self._keep_open(runner)
        run.execution = execution
        return _TableRows(
            execution, result_header(execution), partial(self._fetch, execution, calls, runner, lease)
        ), first

    def _keep_open(self, runner: QueryStepRunner) -> None:
        """Charge the buffer of an open result to its query.

        Raises `MemoryShortage` if unread results would otherwise fill the memory kept for small queries.
        """
        budget, limit = self._node.query_budget, self._node.settings.node_query_memory_bytes
        runner.account.change(RESULT_BUFFER_BYTES, "the rows of its response", is_allocated=True)
        if (
            self._queries.queue.is_in_reserve(runner.query)
            and budget.reserved_bytes > limit - limit // SMALL_QUERY_DIVISOR
        ):
            raise MemoryShortage(
                "open results use the node's query memory: close them", NODE_KEY, runner.query.used_bytes
            )

    async def _fetch(
        self,
        execution: Execution,
        calls: NativeCalls[ClusterRead],
        runner: QueryStepRunner,
        lease: EngineLease | None,
        rows: int,
    ) -> RowBatch:
        fetch = partial(runner.account.run, execution.fetch, rows)
        if execution.has_buffered(rows):
            return await self._node.world.workers.run(fetch, pool=Pool.SHORT)
        # What the query holds is in the budget already, so the grant is mainly for a worker.
        await self._queries.queue.acquire(runner.query, 0, RESERVE_GRANT_BYTES)
        if lease is None:
            return await calls.run(fetch)
        if not lease.connection.is_closed:  # it cannot restart any more, so it may grow into memory that is free
            unused = self._queries.queue.pool_bytes - self._node.query_budget.reserved_bytes
            limit = min(self._engines.memory_bytes_max, lease.query.used_bytes + unused)
            self._engines.set_limits(lease, max(limit, lease.engine.limits.memory_bytes))
        with self._requeue_if_exhausted(lease):
            batch = await calls.run(fetch)
        if lease.connection.is_closed:
            await self._engines.release(lease)
        return batch


def _import_postgres() -> None:
    import iotdb_cluster.coordinator.table_queries.arrow_results
    import iotdb_cluster.table_sql.postgres.dialect  # noqa: F401


async def _no_reads(_request: None) -> None:
    """Do nothing: expressions over devices are evaluated in memory and need no reads from the cluster."""


def _advance(reads: Reads[RowBatch], result: Any) -> Steps[ClusterRead | RowBatch]:
    """Advance a query up to its first rows, or up to a read that must begin on the event loop.

    The steps of other reads share a worker call with the computation around them, which saves thread switches.
    """
    while True:
        try:
            read = reads.send(result)
        except StopIteration as stop:
            first: RowBatch = stop.value
            return first
        if read.inline:
            return read
        result = yield from read.steps


class _TableRows:
    """The `RowSource` of a table query."""

    def __init__(self, execution: Execution, header: ResultHeader, fetch: Callable[[int], Awaitable[RowBatch]]) -> None:
        self.header = header
        self._execution = execution
        self._fetch = fetch

    @property
    def ended(self) -> bool:
        return self._execution.ended

    async def fetch(self, rows: int) -> RowBatch:
        return await self._fetch(rows)
