"""Manages continuous queries, and runs their windows on the leader of the meta group.

A window is a SELECT INTO, so running it again writes the same points. Each completed window is recorded in the meta
state before the next one starts, so a new leader resumes there and repeats at most one.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any

from msgspec import structs

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.findings import Finding
from iotdb_cluster.common.limits import (
    CONTINUOUS_QUERIES_MAX,
    CONTINUOUS_RETRY_MS,
    CONTINUOUS_RUNNING_MAX,
    CONTINUOUS_TRIES,
    FETCH_ROWS_DEFAULT,
)
from iotdb_cluster.common.precision import PER_MS, PER_SECOND, from_ms
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.coordinator.buffered_result import LiteralResult
from iotdb_cluster.coordinator.jobs.scheduler import POLL_INTERVAL_MS, JobScheduler, RecurringJob, is_permanent
from iotdb_cluster.coordinator.read.queries import QueryExecutor, StatementCall
from iotdb_cluster.dialects import CURRENT_DIALECT, Dialect
from iotdb_cluster.meta import ContinuousQuery, commands
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.rpc.zones import zone_info
from iotdb_cluster.sql import ParseContext, outline, parse_window
from iotdb_cluster.sql.ast.queries import Query
from iotdb_cluster.sql.ast.statements import CreateContinuousQuery, DropContinuousQuery
from iotdb_cluster.sql.names import display_path

logger = logging.getLogger(__name__)

CLOCKS_WAIT_MS_MAX = 5_000
CLOCKS_POLL_MS = 100
BLOCKED_RETRY_MS = 5_000  # pause after an error that needs a user's action
QUERIES_NAMED_MAX = 5  # in a finding
_CQ_EXISTS, _CQ_MISSING = 1402, 1400  # status codes for 1.0+ clients


@dataclass(eq=False, repr=False)
class ContinuousQueryRunner:
    """Creates, drops and lists continuous queries, and runs them while this node leads the meta group.

    `clock_ms()` returns the median of the members' clocks, so that one fast clock cannot start a window early.
    `next_query_id()` returns the id by which a window can be killed.
    """

    _node: NodeContext
    _scheduler: JobScheduler
    _queries: QueryExecutor
    _clock_ms: Callable[[], int | None]
    _next_query_id: Callable[[], int]

    def __post_init__(self) -> None:
        self._query_ids: dict[str, int] = {}  # query id of the running window, by name
        self._inactive: set[str] = set()
        self._blocked: dict[str, str] = {}  # the error that a query's due window keeps failing with, by name
        self._permits = asyncio.Semaphore(CONTINUOUS_RUNNING_MAX)
        self._scheduler.sources.append(self._jobs)
        self._scheduler.reporters.append(self._findings)

    # --- statements ---------------------------------------------------------------------------------------------------

    async def create(self, session: Session, statement: CreateContinuousQuery, deadline: Deadline) -> None:
        meta = self._node.meta
        await meta.barrier(deadline)
        patience = deadline.within(CLOCKS_WAIT_MS_MAX)
        now = self._now()
        while now is None and not patience.passed:  # a node that has just started has no reports yet
            await asyncio.sleep(CLOCKS_POLL_MS / 1000)
            now = self._now()
        if now is None:
            raise CallerError(Status.CONSISTENCY_FAILURE, "too few nodes have reported their clocks: try again later")
        # The last run time that has passed; no run comes before the boundary.
        done = max(now - (now - statement.boundary) % statement.every, statement.boundary - statement.every)
        clauses = {name: getattr(statement, name) for name in statement.__struct_fields__}
        query = ContinuousQuery(id=0, user=session.user, zone=session.zone, done=done, **clauses)
        await self._validate(query)
        session.require_open()
        existing = meta.state.continuous
        if existing.get(statement.name) is not None:
            text = f"CQ {statement.name} has already been created."
            raise CallerError(Status.CONTINUOUS_QUERY_ERROR, text, detailed_code=_CQ_EXISTS)
        if len(existing) >= CONTINUOUS_QUERIES_MAX:
            text = f"the limit of {CONTINUOUS_QUERIES_MAX} continuous queries is reached: drop some"
            raise CallerError(Status.CONTINUOUS_QUERY_ERROR, text)
        command = commands.CreateContinuousQuery(user=query.user, zone=query.zone, done=done, **clauses)
        await meta.propose(command, deadline)

    async def _validate(self, query: ContinuousQuery) -> None:
        """Run the SELECT with a limit of 0 rows, and reject it if it can never succeed with the current series."""
        select = structs.replace(self._select_of(query, query.done), limit=0, offset=0, stored=False)
        try:
            await self._execute(query, select, self._next_query_id())
        except CallerError as error:
            if not is_permanent(error) and error.code is not Status.UNSUPPORTED_OPERATION:
                raise
            raise CallerError(Status.CONTINUOUS_QUERY_ERROR, f"CQ: {error.message}") from None

    async def drop(self, statement: DropContinuousQuery, deadline: Deadline) -> None:
        await self._node.meta.barrier(deadline)
        if self._node.meta.state.continuous.get(statement.name) is None:
            text = f"CQ {statement.name} doesn't exist."
            raise CallerError(Status.CONTINUOUS_QUERY_ERROR, text, detailed_code=_CQ_MISSING)
        await self._node.meta.propose(commands.DropContinuousQuery(statement.name), deadline)

    async def show(self, dialect: Dialect, deadline: Deadline) -> LiteralResult:
        """Return the result of SHOW CQS."""
        await self._node.meta.barrier(deadline)
        queries = self._node.meta.state.continuous.all()
        if dialect.lists_cq_intervals:
            rows = [_legacy_row(query, self._node.settings.timestamp_precision) for query in queries]
            return LiteralResult(tuple(_LEGACY_COLUMNS), rows, "SHOW", tuple(_LEGACY_COLUMNS.values()))
        rows = [(query.name, query.statement, "ACTIVE" if self._has_owner(query) else "INACTIVE") for query in queries]
        return LiteralResult(("CQId", "Query", "State"), rows, "SHOW")

    # --- windows ------------------------------------------------------------------------------------------------------

    def _findings(self) -> Iterator[Finding]:
        """Yield a problem for each of the first queries whose window waits for a user's action."""
        for name, message in sorted(self._blocked.items())[:QUERIES_NAMED_MAX]:
            yield Finding.problem(
                f"continuous query {name} cannot write its results: {message}",
                "remove the cause, and it catches up; to skip the waiting ranges, drop and recreate it",
            )

    def _has_owner(self, query: ContinuousQuery) -> bool:
        return self._node.meta.state.auth.password_of(query.user) is not None

    def _stop_ownerless(self) -> None:
        inactive = {query.name for query in self._node.meta.state.continuous.all() if not self._has_owner(query)}
        for name in sorted(inactive - self._inactive):
            logger.warning("continuous query %s is inactive because its user was dropped: drop and recreate it", name)
            if name in self._query_ids:
                self._queries.kill(self._query_ids[name])
        self._inactive = inactive

    def _now(self) -> int | None:
        """Return the cluster's time in the timestamp unit, or None if too few nodes have reported their clocks."""
        now_ms = self._clock_ms()
        return None if now_ms is None else from_ms(now_ms, self._node.settings.timestamp_precision)

    def _jobs(self) -> Iterator[RecurringJob]:
        """Yield a job for each active query, which is due with its next window."""
        self._stop_ownerless()
        queries = [query for query in self._node.meta.state.continuous.all() if query.name not in self._inactive]
        now, per_ms = self._now() if queries else None, PER_MS[self._node.settings.timestamp_precision]
        for query in queries:
            delay_ms = POLL_INTERVAL_MS if now is None else (query.done + query.every - now) / per_ms
            yield RecurringJob(("continuous query", query.name), delay_ms, partial(self._catch_up, query.name))

    async def _catch_up(self, name: str) -> None:
        """Run the windows of a query that are due, one after another."""
        meta, rejections = self._node.meta, 0
        try:
            while self._scheduler.is_active:
                async with self._permits:
                    query, now = meta.state.continuous.get(name), self._now()
                    due = None if query is None or now is None else query.due(now)
                    if query is None or due is None or not self._has_owner(query):
                        return
                    error = await self._run_window(query, due)
                    if error is not None and error.code is Status.OUT_OF_TTL:
                        rejections += 1
                    if (error is None or rejections >= CONTINUOUS_TRIES) and await self._record_window(query, due):
                        rejections = 0
                        continue
                await asyncio.sleep((BLOCKED_RETRY_MS if name in self._blocked else CONTINUOUS_RETRY_MS) / 1000)
        finally:
            self._query_ids.pop(name, None)
            self._blocked.pop(name, None)

    async def _run_window(self, query: ContinuousQuery, due: int) -> CallerError | None:
        """Run one window of a query. Return its error, or None on success."""
        start, end = query.window(due)
        query_id = self._query_ids[query.name] = self._next_query_id()
        try:
            await self._execute(query, self._select_of(query, due), query_id)
        except CallerError as error:
            if self._blocked.get(query.name) == error.message:
                return error
            consequence = "it is retried until it succeeds"
            if error.code is Status.OUT_OF_TTL:  # waiting would only make its results older
                consequence = f"it is skipped after {CONTINUOUS_TRIES} attempts"
                self._blocked.pop(query.name, None)
            elif is_permanent(error):
                self._blocked[query.name] = error.message
            logger.warning(
                "continuous query %s from %d to %d failed: %s; %s", query.name, start, end, error.message, consequence
            )
            return error
        self._blocked.pop(query.name, None)
        return None

    async def _record_window(self, query: ContinuousQuery, due: int) -> bool:
        """Record in the meta group that a window is finished. Return whether the record was confirmed."""
        deadline = self._node.write_deadline()
        try:
            await self._node.meta.propose(commands.EndWindow(query.name, query.id, due), deadline)
        except CallerError as error:
            logger.warning("continuous query %s: cannot record a completed window yet: %s", query.name, error.message)
            return False
        return True

    def _select_of(self, query: ContinuousQuery, due: int) -> Query:
        """Parse the query's SELECT for the window that is due at `due`, which is also the value of `now()`."""
        precision = self._node.settings.timestamp_precision
        now_ms, remainder = divmod(due, PER_MS[precision])
        context = ParseContext(zone_info(query.zone), now_ms, precision, remainder * 1_000_000 // PER_MS[precision])
        return parse_window(query.select, context, query.window(due))

    async def _execute(self, query: ContinuousQuery, select: Query, query_id: int) -> None:
        """Run a SELECT to completion with the current privileges of the continuous query's owner."""
        session = Session(0, query.user, query.zone, f"continuous query {query.name}", CURRENT_DIALECT)
        timeout_ms = self._node.settings.query_timeout_ms
        call = StatementCall(session, query.select, zone_info(query.zone), FETCH_ROWS_DEFAULT, timeout_ms, query_id)
        result = await self._queries.execute(call, select)
        try:
            while await result.fetch(call.fetch_rows) is not None:
                pass
        finally:
            await result.close()


# --- SHOW CQS before 1.0 ----------------------------------------------------------------------------------------------

_LEGACY_COLUMNS = {
    "cq name": DataType.TEXT,
    "every interval": DataType.INT64,
    "for interval": DataType.INT64,
    "boundary": DataType.INT64,
    "query sql": DataType.TEXT,
    "target path": DataType.TEXT,
}


def _legacy_row(query: ContinuousQuery, precision: str) -> tuple[Any, ...]:
    """Return a query's SHOW CQS row for clients before 1.0, which has the INTO target in a separate column."""
    parsed, items, interval = outline(query.select, ParseContext(precision=precision))
    prefix, target = parsed.from_[0], parsed.into[0]
    select = f"select {items} from {', '.join(map(display_path, parsed.from_))}"
    if interval:
        select += f" group by ([now() - {query.start_offset // PER_SECOND[precision]}s, now()), {interval})"
    levels = ".".join(f"${{{level}}}" for level in range(1, prefix.count(".") + 1))
    path = f"{target.device.replace('::', levels)}.{', '.join(target.names)}"
    return query.name, query.every, query.start_offset, query.boundary, select, path
