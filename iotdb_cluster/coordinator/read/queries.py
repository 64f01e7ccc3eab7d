"""Plans queries on the coordinator, runs them against the cluster, and advances them as the client fetches rows."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field, replace
from datetime import tzinfo
from functools import partial
from typing import Any, Protocol

from iotdb_cluster.cluster.config import NodeAddress
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.backoff import Backoff
from iotdb_cluster.common.columns import Column, Int64Array, RowBatch
from iotdb_cluster.common.errors import CallerError, Moved, StaleSchema, Status, check
from iotdb_cluster.common.limits import CURSOR_IDLE_MS_MAX, KIB, SMALL_QUERY_BYTES
from iotdb_cluster.common.password_masking import without_passwords
from iotdb_cluster.common.postgres.queries import BoundParameter
from iotdb_cluster.common.value_masking import error_without_values
from iotdb_cluster.coordinator.access.account_limits import query_ms_max, query_time_error
from iotdb_cluster.coordinator.access.loads import records_loads
from iotdb_cluster.coordinator.access.logged_text import logged_text
from iotdb_cluster.coordinator.buffered_result import BufferedResult, non_null_points, result_header
from iotdb_cluster.coordinator.read.active_query import ActiveQuery, Requeue
from iotdb_cluster.coordinator.read.announced_addresses import announced_nodes
from iotdb_cluster.coordinator.read.dependencies import DependencyRecorder
from iotdb_cluster.coordinator.read.into_loads import IntoLoad
from iotdb_cluster.coordinator.read.memory_watch import MemoryWatch
from iotdb_cluster.coordinator.read.program_runner import ProgramRunner
from iotdb_cluster.coordinator.read.query_costs import QueryCosts
from iotdb_cluster.coordinator.read.query_privileges import QueryPrivileges
from iotdb_cluster.coordinator.read.query_queue import CLIENT_GRANTS, QUANTUM_MS, QueryQueue, is_much_cheaper
from iotdb_cluster.coordinator.read.read_indexes import ReadIndexes
from iotdb_cluster.coordinator.read.remote_cursors import QueryInterrupted
from iotdb_cluster.coordinator.read.result_cache import ResultCache, result_key
from iotdb_cluster.coordinator.read.series_listing import SeriesListing
from iotdb_cluster.coordinator.read.slow_queries import SlowQueryLog
from iotdb_cluster.coordinator.read.slow_shapes import SlowShapes
from iotdb_cluster.coordinator.read.statement_reads import ReadServices, StatementReads, advance
from iotdb_cluster.coordinator.read.statement_statistics import RowsRead, StatementStatistics, statement_key
from iotdb_cluster.coordinator.read.tracing import QueryTrace
from iotdb_cluster.coordinator.read.tree_programs import TreePrograms
from iotdb_cluster.query import QueryContext, QueryPlan, Steps, prepare
from iotdb_cluster.query.budget import MemoryAccount, MemoryShortage, shortage_key
from iotdb_cluster.query.metadata.show import announces_nodes
from iotdb_cluster.query.requests import (
    Aggregate,
    Concurrent,
    FindChange,
    FindTargets,
    Latest,
    ListLiveDevices,
    ListQueries,
    ListTableDevices,
    MatchSets,
    Pull,
    Request,
    RunningQuery,
    Scan,
    Write,
)
from iotdb_cluster.rpc.handler import Deferred, ResultHeader, ResultSet, Session
from iotdb_cluster.runtime.cancellation import Abandoned
from iotdb_cluster.runtime.offload import (
    INLINE_ITEMS_MAX,
    INLINE_STATEMENT_CHARS_MAX,
    UNBOUNDED_COST,
    fits_inline,
    run_by_cost,
)
from iotdb_cluster.runtime.tasks import gather_all
from iotdb_cluster.runtime.turns import TurnBudget
from iotdb_cluster.runtime.world import Pool, World
from iotdb_cluster.sql.ast.queries import Explain, Query
from iotdb_cluster.sql.ast.statements import GroupByTime, Statement

_Submit = Callable[[Callable[[], Any]], Awaitable[tuple[bool, Any]]]

REPLANS_MAX = 5  # attempts to plan a statement while slots are moving or series are being deleted
SHORTAGES_MAX = 4  # maximum number of attempts that lack memory despite the largest grant
BRIEF_STEPS_MAX = 16  # steps and reads that a query may run on the event loop, although their cost is unknown
TRIAL_MS_MIN = 1_000  # a trial lasts this long, ...
TRIAL_FACTOR = 4  # ... or this many times as long as the query is expected to run
_SHORTAGE_BACKOFF = Backoff(first_ms=100, longest_ms=800)
_REPLAN_BACKOFF = Backoff(first_ms=40, longest_ms=160)
# Processing the results of these requests may take long, so it runs on a worker thread.
HEAVY_REQUESTS = (Concurrent, Pull, MatchSets, ListTableDevices, ListLiveDevices, Scan, Aggregate)
RESERVED_INLINE_BYTES = 256 * KIB  # a query that holds more runs all its steps on a worker thread
RESERVED_BRIEF_BYTES = 1_024 * KIB  # the same for steps that can be abandoned


@dataclass(frozen=True, slots=True)
class StatementCall:
    """A client's statement. `timeout_ms` 0 means the default; `query_id` is the id for KILL QUERY."""

    session: Session
    text: str
    zone: tzinfo
    fetch_rows: int
    timeout_ms: int
    query_id: int
    rows_read: RowsRead = field(default_factory=RowsRead, init=False, compare=False)
    indexes: ReadIndexes | None = None  # those that were requested since the statement arrived
    parameters: tuple[BoundParameter, ...] = ()  # of a prepared statement of a table session
    around_write: Callable[[str], Awaitable[None]] | None = None  # see `ResendGuard.protect_insert`
    queued_ms_max: int | None = None  # a query of tables that waits longer for its admission raises TimeoutError


# `ResendGuard.protect_insert`, which is in a higher layer.
type InsertProtection = Callable[[StatementCall], AbstractContextManager[Callable[[str], Awaitable[None]]]]


class RowSource(Protocol):
    """The rows of a query that has started. `fetch` runs within the timeout, and returns no rows only at the end."""

    @property
    def header(self) -> ResultHeader: ...

    @property
    def ended(self) -> bool: ...

    async def fetch(self, rows: int) -> RowBatch: ...


type QueryStarter = Callable[["QueryStepRunner"], Awaitable[tuple[RowSource, RowBatch]]]
"""A function that plans a query and reads its first rows. It is called again, with a new runner, if data moved."""
type LocalStarter = Callable[[ReadIndexes], Awaitable[BufferedResult | None]]
"""A function that returns the whole result of a query's program, or None."""


@dataclass(frozen=True, slots=True)
class _PlanRows:
    plan: QueryPlan
    runner: QueryStepRunner

    @property
    def header(self) -> ResultHeader:
        header, load = result_header(self.plan.header), self.runner.query.load
        return header if load is None else replace(header, undo=load.note)

    @property
    def ended(self) -> bool:
        return self.plan.ended

    async def fetch(self, rows: int) -> RowBatch:
        return await self.runner.run_unbounded(self.plan.fetch(rows), inline=False)


class QueryExecutor:
    """Runs statements with a result set."""

    def __init__(self, world: World, services: ReadServices) -> None:
        self._world = world
        self._services = services
        self.programs = ProgramRunner(services)
        self._tree_programs = TreePrograms(services, self.programs)
        self._results = ResultCache()
        self._long_shapes = SlowShapes()  # whose brief attempts have failed
        self._running: dict[int, ActiveQuery] = {}
        self._closing_tasks: set[asyncio.Task[None]] = set()
        self.queue = QueryQueue(services.node)
        self.memory_watch = MemoryWatch(services.node, self.queue, self._running.values())
        self._costs = QueryCosts(world.clock.monotonic_ms)
        self.protect_insert: InsertProtection | None = None  # set once the node is assembled
        self.tracing = False  # set by TRACING ON
        self.latencies = services.node.query_latencies
        self.slow_log = SlowQueryLog(services.node.settings, self._logged_text)
        self.statistics = StatementStatistics(services.node)

    # --- the process list ---------------------------------------------------------------------------------------------

    def running(self) -> list[RunningQuery]:
        """Return this node's queries that have an open result set, sorted by id."""
        return [entry.info for _, entry in sorted(self._running.items())]

    def kill(self, query_id: int | None) -> int:
        """Kill one query of this node, or all for None. Return the number killed."""
        targets = [entry for running_id, entry in self._running.items() if query_id is None or running_id == query_id]
        for entry in targets:
            entry.kill()
        return len(targets)

    def close_later(self, result: QueryResult) -> None:
        task = asyncio.get_running_loop().create_task(result.close())
        self._closing_tasks.add(task)
        task.add_done_callback(self._closing_tasks.discard)

    @property
    def is_short_of_memory(self) -> bool:
        node = self._services.node
        return node.query_budget.reserved_bytes > node.settings.node_query_memory_bytes // 2

    def leader_address(self, group: int) -> NodeAddress | None:
        """Return the address of a data group's leader, or None if the leader is unknown or is this node."""
        leader = self._services.node.leaders.guess(group)
        record = self._services.node.meta.state.node(leader)
        if record is None or leader == self._services.node.id:
            return None
        return record.address

    # --- running ------------------------------------------------------------------------------------------------------

    async def execute(self, call: StatementCall, statement: Statement) -> ResultSet:
        """Plan a query and read its first rows, as a program if possible. The client fetches the remaining rows."""
        is_resendable = isinstance(statement, Query) and statement.into and call.session.delivery is not None
        if is_resendable and call.around_write is None and self.protect_insert and not call.session.is_trial:
            with self.protect_insert(call) as around_write:
                return await self.execute(replace(call, around_write=around_write), statement)
        clock = self._world.clock
        began_ms = clock.monotonic_ms()
        timeout_ms = self._timeout_ms(call)
        deadline = Deadline(self._world, timeout_ms)
        indexes = self.new_indexes() if only_reads_points(statement) else None
        try:
            if indexes is not None and isinstance(statement, Query) and self.may_run_locally(call):
                context = self._context(call, clock.wall_ms())
                key = result_key(call.text, context, call.fetch_rows)
                result = await self._results.find(self._services.node, key, statement, indexes)
                result = result or await self._tree_programs.try_execute(
                    call.text, statement, context, call.fetch_rows, indexes, call.rows_read
                )
                if result is not None:
                    self._record_local(call, clock.monotonic_ms() - began_ms, result.rows)
                    return result
            start = partial(self._start, call, statement)
            return await self._execute(call, statement, deadline, timeout_ms, start, indexes, indexes is not None)
        finally:
            self.latencies.add(clock.monotonic_ms() - began_ms)

    def _timeout_ms(self, call: StatementCall) -> int:
        node = self._services.node
        return int(min(call.timeout_ms or node.settings.query_timeout_ms, query_ms_max(node, call.session)))

    def _logged_text(self, session: Session, text: str) -> str:
        return logged_text(self._services.node.meta.state.tables, session, text)

    def _record_local(self, call: StatementCall, duration_ms: float, rows: int) -> None:
        self.slow_log.record(call.session, call.text, duration_ms, rows)
        self.statistics.record(call.session, call.text, duration_ms, call.rows_read.total, rows)

    def new_indexes(self) -> ReadIndexes:
        return ReadIndexes(self._services.node)

    def may_run_locally(self, call: StatementCall) -> bool:
        return not self.tracing and fits_inline(len(call.text) / INLINE_STATEMENT_CHARS_MAX)

    async def execute_with(
        self, call: StatementCall, start: QueryStarter, try_locally: LocalStarter | None = None
    ) -> ResultSet:
        """Run a query that `start` plans and authorizes, such as a table query, unless `try_locally` completes it."""
        timeout_ms = self._timeout_ms(call)
        deadline = Deadline(self._world, timeout_ms)
        indexes = call.indexes or self.new_indexes()
        try:
            if try_locally is not None and self.may_run_locally(call):
                result = await try_locally(indexes)
                if result is not None:
                    self._record_local(call, deadline.elapsed_ms, result.rows)
                    return result
            return await self._execute(call, Statement(), deadline, timeout_ms, start, indexes, try_locally is not None)
        finally:
            self.latencies.add(deadline.elapsed_ms)

    async def compute[T](self, call: StatementCall, work: Callable[[QueryStepRunner], Awaitable[T]]) -> T:
        """Run a part of another statement as a query: it is listed, can be killed, and may be restarted."""
        timeout_ms = self._timeout_ms(call)
        entry, deadline = self._register(call, timeout_ms), Deadline(self._world, timeout_ms)
        try:
            runner, result = await self._start_with_retries(
                Statement(), entry, deadline, lambda runner: runner.with_timeout(partial(work, runner))
            )
            await runner.close()
            return result
        finally:
            self.unregister(call.query_id)

    def _register(self, call: StatementCall, timeout_ms: int) -> ActiveQuery:
        shown = without_passwords(call.text)
        info = RunningQuery(self._world.clock.wall_ms(), call.query_id, shown)
        entry = self._running[call.query_id] = ActiveQuery(info, call.session, timeout_ms)
        entry.worked_ms_max = query_ms_max(self._services.node, call.session)
        entry.arrived_ms = self.now_ms() - call.session.waited_ms
        self.memory_watch.start()
        return entry

    async def _start(
        self, call: StatementCall, statement: Statement, runner: QueryStepRunner
    ) -> tuple[RowSource, RowBatch]:
        if needed := runner.query.needed_bytes:
            await runner.with_timeout(partial(self.queue.acquire, runner.query, needed, needed))
        elif runner.query.is_costly and self._calls_of(runner.query.client) > CLIENT_GRANTS:
            # If all of them shared the workers, each would end only when its client had given up.
            await runner.with_timeout(partial(self.queue.acquire, runner.query, 0, SMALL_QUERY_BYTES))
            runner.account.is_tentative = True  # the grant is for a worker, not for memory
        context = self._context(call, runner.start_ms)
        if runner.query.load is not None:
            context = replace(context, records_loads=True)
        node, transport = self._services.node, runner.reads.transport
        if announces_nodes(statement):
            announced = await runner.with_timeout(partial(announced_nodes, node, call.session))
            context = replace(context, announced_nodes=announced)
        if only_reads_points(statement) and node.settings.consistency == "strong":  # otherwise it may read older data
            transport.recorder = DependencyRecorder(node)
        plan = await runner.run(prepare(statement, context))
        if runner.query.load is not None and runner.query.load.recorded is not None:
            await runner.query.load.recorded.statement.finish()
        first = await runner.run(plan.fetch(call.fetch_rows), inline=not _has_calendar_windows(statement))
        recorder, transport.recorder = transport.recorder, None
        dependencies = recorder.dependencies() if recorder is not None and plan.ended else None
        if dependencies is not None:
            key = result_key(call.text, context, call.fetch_rows)
            self._results.add(key, statement, dependencies, result_header(plan.header), first)
        return _PlanRows(plan, runner), first

    def _calls_of(self, client: tuple[str, str]) -> int:
        return sum(query.client == client and query.idle_since_ms is None for query in self._running.values())

    def _context(self, call: StatementCall, now_ms: int) -> QueryContext:
        return QueryContext(
            zone=call.zone,
            precision=self._services.node.settings.timestamp_precision,
            series_max=self._services.node.settings.query_series_max,
            dialect=call.session.dialect,
            now_ms=now_ms,
            user=call.session.user,
        )

    async def _execute(
        self,
        call: StatementCall,
        statement: Statement,
        deadline: Deadline,
        timeout_ms: int,
        start: QueryStarter,
        indexes: ReadIndexes | None,
        may_be_brief: bool,
    ) -> QueryResult:
        """Run a query on the distributed path, where it can be listed, killed and, until its first rows, restarted."""
        entry = self._register(call, timeout_ms)
        entry.indexes = indexes
        entry.rows_read = call.rows_read
        entry.around_write = call.around_write
        if isinstance(statement, Query) and statement.into and records_loads(self._services.node):
            entry.load = IntoLoad(self._services, call.session, call.text)
        if self.tracing:
            text = self._logged_text(call.session, call.text)
            entry.trace = QueryTrace(self._world.clock, call.query_id, call.session.user, text, deadline.waits)
        try:
            with self._scheduling(call, statement, entry):
                may_be_brief = may_be_brief and not entry.is_costly and self.may_run_locally(call)
                entry.is_brief = may_be_brief and not self._long_shapes.should_skip(entry.cost_key)
                runner, (source, first) = await self._start_with_retries(statement, entry, deadline, start)
            result = QueryResult(self, source, runner, entry, first)
        except BaseException as error:
            entry.worked_ms = deadline.elapsed_ms
            self.count_refusal(error)
            if isinstance(error, CallerError) and not (
                call.rows_read.total or entry.killed or error.code == Status.TIME_OUT
            ):
                entry.rows_read = None  # the text may be malformed, so that its literals cannot be told from names
            is_cancelled = isinstance(error, asyncio.CancelledError)
            outcome = "cancelled" if is_cancelled else f"failed ({error_without_values(error)})"
            self.unregister(call.query_id, None if isinstance(error, Deferred) else outcome)
            if entry.has_written and type(error) is CallerError:
                text = f"{error.message} (SELECT INTO has already written some rows, which remain)"
                if entry.load is not None and entry.load.recorded is not None:
                    text = entry.load.recorded.with_note(text)
                raise CallerError(error.code, text, error.parts, detailed_code=error.detailed_code) from error
            raise
        else:
            entry.close_result = partial(self.close_later, result)
            entry.worked_ms = deadline.elapsed_ms
            if entry.trace is not None:
                entry.trace.log_first_rows(len(result.header.columns))
            return result
        finally:
            deadline.log_if_slow(f"query {call.query_id} until its first rows")

    @contextmanager
    def _scheduling(self, call: StatementCall, statement: Statement, entry: ActiveQuery) -> Iterator[None]:
        """Predict the cost of a query, and learn from the block that starts it. Raises Deferred to end a trial."""
        key = entry.cost_key = statement_key(call.session, call.text)
        entry.expected_ms = self._costs.expected_ms(key)
        entry.is_costly = entry.expected_ms >= QUANTUM_MS and not any(
            is_much_cheaper(entry, other.expected_ms) and other.client == entry.client
            for other in self._running.values()
        )
        trial_timer = None
        if call.session.is_trial:
            if entry.is_costly or (isinstance(statement, Query) and statement.into):
                raise Deferred
            trial_ms = max(TRIAL_MS_MIN, TRIAL_FACTOR * entry.expected_ms)
            trial_timer = asyncio.get_running_loop().call_later(trial_ms / 1000, entry.cancel, Requeue(0))
        try:
            yield
        except (asyncio.CancelledError, CallerError) as error:
            if not isinstance(error, CallerError) or error.code == Status.TIME_OUT or entry.killed:
                self.queue.patience.record_departure(self.now_ms() - entry.arrived_ms)
            raise
        finally:
            if trial_timer is not None:
                trial_timer.cancel()
        duration_ms = self.now_ms() - entry.started_ms
        if self._costs.record(key, duration_ms):
            for other in self._running.values():  # or newer queries of this shape would pass for cheaper ones
                if other.cost_key == key:
                    other.expected_ms = duration_ms
        if duration_ms >= QUANTUM_MS:  # cheap queries hardly wait, and would hide how long the others take
            self.queue.patience.record_duration(duration_ms)

    async def _start_with_retries[T](
        self,
        statement: Statement,
        entry: ActiveQuery,
        deadline: Deadline,
        start: Callable[[QueryStepRunner], Awaitable[T]],
    ) -> tuple[QueryStepRunner, T]:
        """Start a query. It restarts if it must queue for memory, or if its data is moved or deleted."""
        await self._services.node.confirm_clock()
        replans = shortages = 0
        while True:
            is_brief, entry.is_brief = entry.is_brief, False
            try:
                return await self._attempt(statement, entry, deadline, start, is_brief)
            except Abandoned:
                if is_brief:
                    continue
                raise
            except (Moved, StaleSchema, QueryInterrupted) as refusal:
                replans += 1
                if replans == REPLANS_MAX or deadline.passed:
                    if isinstance(refusal, QueryInterrupted):
                        raise
                    raise QueryInterrupted(
                        f"data is being moved or deleted, run the query again: {refusal.message}"
                    ) from None
                pause_ms = _REPLAN_BACKOFF.pause_ms(replans, self._world.random)
            except Requeue as requeue:
                if not entry.is_restartable:
                    raise
                entry.needed_bytes, pause_ms = requeue.needed_bytes, 0
            except CallerError as error:
                shortages += entry.needed_bytes >= self.queue.grant_bytes_max
                if not shortage_key(error) or not entry.is_restartable or shortages == SHORTAGES_MAX:
                    raise
                needed = error.needed_bytes if isinstance(error, MemoryShortage) else SMALL_QUERY_BYTES
                entry.needed_bytes = min(2 * max(needed, entry.needed_bytes), self.queue.grant_bytes_max)
                pause_ms = _SHORTAGE_BACKOFF.pause_ms(shortages + 1, self._world.random)
            if entry.session.is_trial:
                raise Deferred
            await asyncio.sleep(pause_ms / 1000)
            entry.resume()

    async def _attempt[T](
        self,
        statement: Statement,
        entry: ActiveQuery,
        deadline: Deadline,
        start: Callable[[QueryStepRunner], Awaitable[T]],
        is_brief: bool,
    ) -> tuple[QueryStepRunner, T]:
        session, node = entry.session, self._services.node
        # A query of 0.12 is denied if it matches unreadable series, so its matches must include them.
        reader = "" if isinstance(statement, Query | Explain) and not session.dialect.exact_patterns else session.user
        reads = StatementReads(self._services, deadline, entry.info.start_ms, session.client, reader, entry.indexes)
        if entry.indexes is not None:  # another attempt must see the change that ended this one
            entry.indexes = ReadIndexes(node)
        if entry.rows_read is not None:
            entry.rows_read.remote.append(reads.transport.counters)
        account = entry.account = MemoryAccount(node.query_budget, node.settings)
        account.is_tentative = entry.is_restartable
        entry.started_ms = self.now_ms()
        runner = QueryStepRunner(self._world, reads, entry, statement, deadline, account)
        inline = reads.inline_steps
        inline.left = BRIEF_STEPS_MAX if is_brief else 0
        try:
            await runner.with_timeout(reads.begin)
            result = await start(runner)
        except BaseException:
            await runner.close()
            raise
        finally:
            self.queue.release(entry)
            if is_brief:
                (self._long_shapes.record_success if inline.left else self._long_shapes.record_failure)(entry.cost_key)
            inline.end()  # a step that is abandoned needs a restart
        entry.resume()  # a preemption may have come too late
        entry.forbid_restart()
        return runner, result

    def count_refusal(self, error: BaseException) -> None:
        if isinstance(error, CallerError) and (key := shortage_key(error)):
            self._services.node.query_budget.refusals[key] += 1

    def now_ms(self) -> float:
        return self._world.clock.monotonic_ms()

    def unregister(self, query_id: int, outcome: str | None = "closed") -> None:
        """Remove a query from the process list. One without an outcome will run again, and is not logged or counted."""
        entry = self._running.pop(query_id, None)
        if entry is None:
            return
        entry.close_result = None
        if entry.failure is not None:  # its frames refer to the entry, and to the query's buffers
            entry.failure.drop_tracebacks()
        if outcome is None:
            return
        outcome = "killed" if entry.killed else outcome
        self.slow_log.record(entry.session, entry.info.statement, entry.worked_ms, entry.rows, outcome)
        if entry.rows_read is not None:
            self.statistics.record(
                entry.session, entry.info.statement, entry.worked_ms, entry.rows_read.total, entry.rows
            )
        if entry.trace is not None:
            entry.trace.log_end(outcome, entry.rows)


class QueryStepRunner:
    """Drives a query's generators: executes their requests within the timeout, and checks the user's privileges."""

    def __init__(
        self,
        world: World,
        reads: StatementReads,
        entry: ActiveQuery,
        statement: Statement,
        deadline: Deadline,
        account: MemoryAccount,
    ) -> None:
        self._world = world
        self.reads = reads
        self.query = entry
        self._deadline = deadline
        self.account = account
        self._privileges = QueryPrivileges(reads.auth, entry.session.user, entry.session.dialect, statement)
        self._has_inline_steps = isinstance(statement, Query)  # those of tables may call DuckDB
        self.release: Callable[[], Awaitable[None]] | None = None  # frees memory that the account does not count

    @property
    def start_ms(self) -> int:
        return self.query.info.start_ms

    async def run[T](self, steps: Steps[T], *, inline: bool = True) -> T:
        """Run a generator to completion and return its result. Raises 701 at the deadline.

        With `inline`, the first step may run on the event loop.
        """
        try:
            return await self.with_timeout(lambda: self._run(steps, inline))
        finally:
            steps.close()

    async def run_unbounded[T](self, steps: Steps[T], *, inline: bool = False, submit: _Submit | None = None) -> T:
        """Run a generator like `run`, from within `with_timeout`. If `submit` is given, it executes every step."""
        try:
            return await self._run(steps, inline, submit)
        finally:
            steps.close()

    async def fetch[T](self, work: Callable[[], Awaitable[T]], timeout_ms: float) -> T:
        """Run the work of one fetch under a new deadline, so that the time between fetches does not count."""
        if (left_ms := self.query.worked_ms_max - self.query.worked_ms) <= 0:
            raise query_time_error(self.query.worked_ms_max)
        timeout_ms = min(timeout_ms, left_ms)
        self._deadline = Deadline(self._world, timeout_ms, self._deadline.waits)
        self.reads.reset_deadline(timeout_ms)
        try:
            return await self.with_timeout(work)
        finally:
            self.query.worked_ms += self._deadline.elapsed_ms

    async def close(self) -> None:
        """Release the query's memory, and close its cursors on all nodes."""
        self.account.close()
        release, self.release = self.release, None
        try:
            if release is not None:
                await release()
        finally:
            await self.reads.close()

    async def with_timeout[T](self, work: Callable[[], Awaitable[T]]) -> T:
        """Await `work` under the query's deadline. Raises 701 on timeout, and 411 if the query is killed."""
        try:
            async with self._deadline.timeout() as self.query.scope:
                self.query.check()
                return await work()
        except TimeoutError:
            self.query.check()
            if self.query.worked_ms + self.query.timeout_ms >= self.query.worked_ms_max:
                raise query_time_error(self.query.worked_ms_max) from None
            raise CallerError(
                Status.TIME_OUT,
                "Current query is time out, please check your statement or modify timeout parameter.",
            ) from None
        finally:
            self.query.scope = None

    async def _run[T](self, steps: Steps[T], inline: bool, submit: _Submit | None = None) -> T:
        text_cost = len(self.query.info.statement) / INLINE_STATEMENT_CHARS_MAX
        ended, value = await self._advance(steps, None, text_cost if inline else UNBOUNDED_COST, submit)
        while not ended:
            self.query.check()
            request: Request = value
            await self._check_privileges(self._privileges.request_paths(request))
            if isinstance(request, Write):
                self.query.forbid_restart()
                await self._record_write(request)
            try:
                response = await self._send(request)
                if isinstance(request, Write):
                    self.query.has_written = True
                    await self._record_write(request)
            except CallerError as error:
                throw = partial(self.account.run, _throw, steps, error)
                ended, value = throw() if submit is None else await submit(throw)
                continue
            await self._check_privileges(self._privileges.result_paths(request, response))
            if isinstance(request, ListQueries) and not self.query.session.dialect.exact_patterns:  # omit this query
                response = [query for query in response if query.id != self.query.info.id]
            items = sum(map(len, response.values())) if isinstance(request, Latest) else _item_count(response)
            cost = UNBOUNDED_COST if isinstance(request, HEAVY_REQUESTS) else max(text_cost, items / INLINE_ITEMS_MAX)
            ended, value = await self._advance(steps, response, cost, submit)
        result: T = value
        return result

    async def _record_write(self, request: Write) -> None:
        if self.query.around_write is not None:
            await self.query.around_write(request.tablet.device)

    async def _send(self, request: Request) -> Any:
        if isinstance(request, Concurrent):
            distinct = list(dict.fromkeys(request.requests))  # scans of one table often list the same devices
            responses = dict(zip(distinct, await gather_all(map(self._send, distinct)), strict=True))
            return [responses[each] for each in request.requests]
        began_ms = self._world.clock.monotonic_ms()
        if self.query.load is not None and isinstance(request, FindTargets | FindChange):
            response = await self.query.load.serve(request, self._deadline)
            self.reads.load = self.query.load.recorded
        else:
            response = await self._privileges.execute(self.reads, request)
        if self.query.trace is not None:
            self.query.trace.record_request(request, response, self._world.clock.monotonic_ms() - began_ms)
        return response

    async def _advance[T](self, steps: Steps[T], result: Any, cost: float, submit: _Submit | None) -> tuple[bool, Any]:
        """Run one step: on a worker if its `cost` is high, or if the query holds enough rows to make any step long."""
        if submit is not None:
            return await submit(partial(self.account.run, advance, steps, result))
        inline, reserved = self.reads.inline_steps, self.account.reserved_bytes
        cost = max(cost, reserved / RESERVED_INLINE_BYTES)
        if inline.left and self._has_inline_steps and not fits_inline(cost) and reserved <= RESERVED_BRIEF_BYTES:
            with inline.spend():
                return await self.reads.node.run_inline(partial(self.account.run, advance, steps, result))
        return await run_by_cost(self._world.workers, cost, self.account.run, advance, steps, result, pool=Pool.LONG)

    async def _check_privileges(self, paths: Iterable[str]) -> None:
        turn = TurnBudget(INLINE_ITEMS_MAX)
        for path in paths:
            self._privileges.require(path)
            await turn.spend()


def only_reads_points(statement: Statement) -> bool:
    """Return whether the statement is a SELECT without INTO."""
    return isinstance(statement, Query) and not statement.into


def _has_calendar_windows(statement: Statement) -> bool:
    """Return whether the query has calendar windows, whose bounds are slow to compute."""
    grouping = statement.grouping if isinstance(statement, Query) else None
    return isinstance(grouping, GroupByTime) and bool(grouping.interval.months or grouping.step.months)


def _item_count(result: Any) -> int:
    """Return the number of items in a result, including the nested items of a short list of lists."""
    if not isinstance(result, list) or len(result) > INLINE_ITEMS_MAX:
        return len(result) if isinstance(result, list | dict | SeriesListing) else 0
    return sum(len(item) if isinstance(item, list) else 1 for item in result)


def _throw[T](steps: Steps[T], error: BaseException) -> tuple[bool, Any]:
    try:
        return False, steps.throw(error)
    except StopIteration as stop:
        return True, stop.value


class QueryResult:
    """The open result set of a query on the distributed path (`rpc.handler.ResultSet`)."""

    def __init__(
        self,
        queries: QueryExecutor,
        source: RowSource,
        runner: QueryStepRunner,
        entry: ActiveQuery,
        first: RowBatch,
    ) -> None:
        self._queries = queries
        self._source: RowSource | None = source  # None once closed, so that its buffers are freed
        self._runner = runner
        self._entry = entry
        self._first = first if len(first) else None
        self._header = source.header
        self._idle_timer: asyncio.TimerHandle | None = None
        self._watch_idle()

    def _watch_idle(self) -> None:
        self._entry.idle_since_ms = self._queries.now_ms()
        if self._source is not None and self._entry.used_bytes:
            self._idle_timer = asyncio.get_running_loop().call_later(CURSOR_IDLE_MS_MAX / 1000, self._on_idle)

    def _stop_idle_timer(self) -> None:
        if self._idle_timer is not None:
            self._idle_timer.cancel()
            self._idle_timer = None

    def _on_idle(self) -> None:
        """Close an idle result, unless it holds little memory and the node has enough."""
        is_large = self._runner.release is not None or self._entry.used_bytes > SMALL_QUERY_BYTES
        if is_large or self._queries.is_short_of_memory:
            self._entry.expire(CURSOR_IDLE_MS_MAX)
        else:
            self._watch_idle()

    @property
    def header(self) -> ResultHeader:
        return self._header

    @property
    def done(self) -> bool:
        if self._entry.failure is not None:  # the next fetch reports it
            return False
        return self._source is None or (self._source.ended and self._first is None)

    async def fetch(self, rows: int) -> RowBatch | None:
        """Return up to `rows` more rows, or None at the end. Raises 411 if the query was killed."""
        self._entry.check()
        if self._source is None:
            return None
        batch, self._first = self._first, None
        if batch is None and not self._source.ended:
            batch = await self._next(self._source, rows)
        if batch is None or not len(batch):
            await self.close()
            return None
        check(len(batch) <= rows, "%d rows were returned for a fetch of %d", len(batch), rows)
        self._entry.rows += len(batch)
        return batch

    async def _next(self, source: RowSource, rows: int) -> RowBatch:
        self._stop_idle_timer()
        self._entry.idle_since_ms = None
        self._entry.fetches += 1
        try:
            batch = await self._runner.fetch(partial(source.fetch, rows), self._entry.timeout_ms)
        except (Moved, StaleSchema) as refusal:
            await self.close()
            raise QueryInterrupted(f"the data was moved or deleted, run the query again ({refusal.message})") from None
        except BaseException as error:
            self._queries.count_refusal(error)
            await self.close()
            raise
        finally:
            self._queries.queue.release(self._entry)
        self._watch_idle()
        if self._entry.failure is not None:  # it was cancelled just as the fetch ended
            await self.close()
            self._entry.check()
        return batch

    async def fetch_columns(self, rows: int) -> list[tuple[Int64Array, Column]] | None:
        """Return the next points of each series, or None at the end."""
        batch = await self.fetch(rows)
        if batch is None:
            return None
        return [non_null_points(batch.times, column) for column in batch.columns]

    @contextmanager
    def processing(self, size: int) -> Iterator[None]:
        account, purpose = self._runner.account, "the rows of its response"
        account.change(size, purpose, is_allocated=True)
        self._stop_idle_timer()
        self._entry.idle_since_ms = None
        try:
            yield
        finally:
            account.change(-size, purpose)
            self._watch_idle()

    async def close(self) -> None:
        if self._source is None:
            return
        self._source = self._first = None
        self._stop_idle_timer()
        self._queries.unregister(self._entry.info.id)
        await self._runner.close()
