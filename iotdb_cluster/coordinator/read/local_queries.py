"""The local fast path: small queries are planned and read on the event loop, from this node's own replicas.

It runs the same plans as `queries`, and gives up on anything that is not small and simple; the statement then restarts
on the distributed path. Only the checks that replicas are up to date leave the node, all in one round.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.columns import Column, RowBatch, TextColumn
from iotdb_cluster.common.errors import CallerError, CorruptData, SystemFault
from iotdb_cluster.common.limits import (
    CACHED_RESULT_BYTES_MAX,
    MATCHES_BYTES_MAX,
    RESULT_CACHE_BYTES,
)
from iotdb_cluster.coordinator.buffered_result import BufferedResult, result_header
from iotdb_cluster.coordinator.read.dependencies import Dependencies, DependencyRecorder
from iotdb_cluster.coordinator.read.local_reads import LocalReads, MatchCache
from iotdb_cluster.coordinator.read.local_transport import BarrierNeeded, FastPathUnavailable
from iotdb_cluster.coordinator.read.query_privileges import QueryPrivileges
from iotdb_cluster.coordinator.read.read_indexes import ReadIndexes
from iotdb_cluster.coordinator.read.slow_shapes import SlowShapes
from iotdb_cluster.coordinator.read.statement_reads import ReadServices
from iotdb_cluster.coordinator.read.statement_statistics import RowsRead
from iotdb_cluster.dialects import Dialect
from iotdb_cluster.meta import META_GROUP
from iotdb_cluster.query import QueryContext, QueryPlan, Steps, prepare
from iotdb_cluster.query.budget import MemoryAccount
from iotdb_cluster.query.requests import Request
from iotdb_cluster.rpc.handler import ResultHeader
from iotdb_cluster.runtime.cancellation import Abandoned, renew_inline_limit
from iotdb_cluster.runtime.turns import TurnGate
from iotdb_cluster.runtime.world import Clock
from iotdb_cluster.sql.ast.queries import Query
from iotdb_cluster.sql.ast.statements import Statement

logger = logging.getLogger(__name__)

OVERHEAD_BYTES = 2_000  # estimated size of a result without its values
COLUMN_BYTES = 600  # estimated overhead per column
SHARD_BYTES = 300  # estimated overhead per shard read


PLANS_MAX = 3  # attempts to plan one statement while schemas keep changing
SLICE_MS = 2  # after this long, a query lets other tasks run before its next request or step
SLICES_MAX = 8
_LITERAL = re.compile(r"\d+|'[^']*'")


@dataclass(frozen=True, slots=True)
class CachedResult:
    """A cached query result. Lookups must also compare `statement`, since a text with now() changes its meaning."""

    statement: Statement
    dependencies: Dependencies
    header: ResultHeader
    rows: RowBatch


def _is_view(column: Column) -> bool:
    """Return whether a column is a view that keeps a larger buffer in memory."""
    values = column.values
    return len(values.data) > values.nbytes if isinstance(values, TextColumn) else values.base is not None


class ResultCache(Cache[Hashable, CachedResult]):
    """A cache of small query results. The caller must validate a result's dependencies, and evict it if stale.

    Dashboards repeat their queries, mostly over time ranges that no longer receive writes.
    """

    def __init__(self, bytes_max: int = RESULT_CACHE_BYTES) -> None:
        super().__init__("query_results", bytes_max=bytes_max, grows=True)

    def add(
        self, key: Hashable, statement: Statement, dependencies: Dependencies, header: ResultHeader, rows: RowBatch
    ) -> None:
        """Cache the result unless it exceeds the size limit for one entry."""
        if rows.nbytes > CACHED_RESULT_BYTES_MAX:
            self.pop(key)
            return
        size = OVERHEAD_BYTES + rows.nbytes + COLUMN_BYTES * len(rows.columns) + SHARD_BYTES * len(dependencies.shards)
        if any(map(_is_view, rows.columns)):
            rows = rows[np.arange(len(rows))]  # a copy
        self.put(key, CachedResult(statement, dependencies, header, rows), size)


def _plan_and_fetch(statement: Statement, context: QueryContext, rows: int) -> Steps[tuple[QueryPlan, RowBatch]]:
    plan = yield from prepare(statement, context)
    batch = yield from plan.fetch(rows)
    yield from plan.look_ahead()
    if not plan.ended:
        raise Abandoned
    return plan, batch


class LocalStatement[T](NamedTuple):
    """A statement for the fast path. `plan` returns its steps, and is called again if a schema changes meanwhile."""

    text: str
    statement: Statement
    user: str
    dialect: Dialect
    now_ms: int
    plan: Callable[[], Steps[T]]
    rows_read: RowsRead


class _Attempt[T]:
    """One attempt to run a statement on the fast path."""

    def __init__(self, steps: Steps[T], reads: LocalReads, privileges: QueryPrivileges, clock: Clock) -> None:
        self._clock = clock
        self._steps = steps
        self._reads = reads
        self._privileges = privileges
        self._request: Request | None = None
        self._response: object = None
        self.result: T | None = None

    def advance(self) -> bool:
        """Resume the query for one slice of time. Return whether some groups must be confirmed next."""
        until_ms = self._clock.monotonic_ms() + SLICE_MS
        try:
            while True:
                if self._request is None:
                    self._request = self._steps.send(self._response)
                else:
                    self._response = self._execute(self._request)
                    self._request = None
                if self._clock.monotonic_ms() >= until_ms:
                    return False
                renew_inline_limit()
        except BarrierNeeded:
            return True
        except StopIteration as stop:
            self.result = stop.value
            return bool(self._reads.transport.unconfirmed)

    def _execute(self, request: Request) -> object:
        for path in self._privileges.request_paths(request):
            self._privileges.require(path)
        result = self._reads.execute(request)
        for path in self._privileges.result_paths(request, result):
            self._privileges.require(path)
        return result


def only_reads_points(statement: Statement) -> bool:
    """Return whether the statement is a SELECT without INTO."""
    return isinstance(statement, Query) and not statement.into


def _cache_key(text: str, context: QueryContext, rows: int) -> Hashable:
    """Return a result's cache key: everything that it depends on, except the data and the current time."""
    return text, rows, context.user, context.dialect, context.zone, context.series_max


class LocalQueries:
    """Runs the small queries of one node's clients, and owns the result cache."""

    def __init__(self, services: ReadServices, gate: TurnGate) -> None:
        self._node = services.node
        self._services = services
        self._matches = MatchCache("matched_series", bytes_max=MATCHES_BYTES_MAX, grows=True)
        self._results = ResultCache()
        self._gate = gate
        self._slow = SlowShapes()

    async def try_execute(
        self,
        text: str,
        statement: Statement,
        context: QueryContext,
        rows: int,
        indexes: ReadIndexes,
        rows_read: RowsRead,
    ) -> BufferedResult | None:
        """Return a tree query's whole result if it has at most `rows` rows, or None if it needs the other path."""
        key = _cache_key(text, context, rows)
        cached = self._results.get(key)
        if cached is not None and (cached.statement is statement or cached.statement == statement):
            try:
                if await self._is_valid(cached, indexes):
                    return BufferedResult(cached.header, cached.rows)
            except CallerError, CorruptData:
                return None  # the distributed path retries, or reports the error
            self._results.pop(key)
        steps = partial(_plan_and_fetch, statement, context, rows)
        local = LocalStatement(text, statement, context.user, context.dialect, context.now_ms, steps, rows_read)
        if (outcome := await self.try_run(local, indexes)) is None:
            return None
        (plan, first), recorder = outcome
        header, dependencies = result_header(plan.header), recorder.dependencies()
        if dependencies is not None:
            self._results.add(key, statement, dependencies, header, first)
        return BufferedResult(header, first)

    async def try_run[T](self, local: LocalStatement[T], indexes: ReadIndexes) -> tuple[T, DependencyRecorder] | None:
        """Run a statement's steps. Return their result and what they read, or None if they need the other path."""
        shape = local.user, _LITERAL.sub("#", local.text)
        if self._slow.should_skip(shape):
            return None
        try:
            for _ in range(PLANS_MAX):
                outcome = await self._attempt(local, indexes)
                if outcome is not None:
                    self._slow.record_success(shape)
                    return outcome
        except Abandoned:
            self._slow.record_failure(shape)
        except SystemFault as fault:
            logger.warning("a read failed, and is tried again: %s", fault)
        except CallerError, FastPathUnavailable, RecursionError:
            pass  # the distributed path retries, or reports the error
        return None

    def cache(
        self,
        text: str,
        statement: Statement,
        context: QueryContext,
        rows: int,
        dependencies: Dependencies,
        plan: QueryPlan,
        all_rows: RowBatch,
    ) -> None:
        """Cache a complete result of the distributed path."""
        self._results.add(
            _cache_key(text, context, rows), statement, dependencies, result_header(plan.header), all_rows
        )

    async def _is_valid(self, cached: CachedResult, indexes: ReadIndexes) -> bool:
        """Return whether the query would give this result again. Raises CallerError or CorruptData."""
        node = self._node
        if not cached.dependencies.are_valid_at(node):
            return False
        if node.settings.consistency == "weak":
            return True
        unconfirmed = {group for group in (META_GROUP, *cached.dependencies.groups) if not indexes.is_current(group)}
        if not unconfirmed:
            return True
        await indexes.wait_until_current(unconfirmed)
        return cached.dependencies.are_valid_at(node)

    async def _attempt[T](self, local: LocalStatement[T], indexes: ReadIndexes) -> tuple[T, DependencyRecorder] | None:
        """Try to run the statement locally. Return its result, or None if a schema changed meanwhile.

        Raises `Abandoned` if it takes too long or has too many rows.
        """
        node = self._node
        reader = local.user if local.dialect.exact_patterns else ""
        privileges = QueryPrivileges(node.meta.state.auth, local.user, local.dialect, local.statement)
        reads = LocalReads(self._services, self._matches, local.now_ms, reader, indexes)
        steps = local.plan()
        run = _Attempt(steps, reads, privileges, node.world.clock)
        account = MemoryAccount(node.query_budget, node.settings)
        try:
            for _ in range(SLICES_MAX):
                if await self._gate.run(lambda: node.world.workers.inline(lambda: account.run(run.advance))):
                    await reads.transport.confirm()
                    if not reads.transport.is_unchanged:
                        return None
                if run.result is not None:
                    return run.result, reads.transport.recorder
            raise Abandoned
        finally:
            account.close()
            steps.close()
            reads.transport.close()
            local.rows_read.local += reads.transport.rows_read
