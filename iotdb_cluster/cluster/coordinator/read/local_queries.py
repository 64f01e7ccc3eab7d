"""The local fast path: small queries are planned and read on the event loop, from this node's own replicas.

It runs the same plans as `queries`, and gives up on anything that is not small and simple; the statement then restarts
on the distributed path. Only the checks that replicas are up to date leave the node, all in one round.
"""

from __future__ import annotations

import re
from collections.abc import Hashable

from iotdb_cluster.cluster.coordinator.buffered_result import BufferedResult, result_header
from iotdb_cluster.cluster.coordinator.read.dependencies import Dependencies
from iotdb_cluster.cluster.coordinator.read.local_reads import LocalReads, MatchCache
from iotdb_cluster.cluster.coordinator.read.local_transport import BarrierNeeded, FastPathUnavailable
from iotdb_cluster.cluster.coordinator.read.query_privileges import QueryPrivileges
from iotdb_cluster.cluster.coordinator.read.result_cache import CachedResult, ResultCache
from iotdb_cluster.cluster.coordinator.schema.catalog import SchemaCatalog
from iotdb_cluster.cluster.replicas import NodeContext, is_current, wait_until_current
from iotdb_cluster.common.columns import RowBatch
from iotdb_cluster.common.errors import CallerError, CorruptData
from iotdb_cluster.common.limits import INLINE_SKIPS_FIRST, INLINE_SKIPS_MAX, INLINE_SLOW_SHAPES_MAX, MATCHES_CACHED_MAX
from iotdb_cluster.meta import META_GROUP
from iotdb_cluster.query import QueryContext, QueryPlan, Steps, prepare
from iotdb_cluster.query.budget import MemoryAccount
from iotdb_cluster.query.requests import Request
from iotdb_cluster.runtime.cancellation import Abandoned, interruption_point
from iotdb_cluster.sql.ast.queries import Query
from iotdb_cluster.sql.ast.statements import Statement

PLANS_MAX = 3  # attempts to plan one statement while schemas keep changing
CONFIRM_MS_MAX = 500  # timeout for the leaders' responses; the distributed path also tries other nodes
_NUMBER = re.compile(r"\d+")


class _SlowShapes:
    """Tracks statements that were too slow for the fast path, by their text without numbers.

    Each skips the fast path a few times: twice as often after each further failure, half as often after a success. The
    oldest entry is evicted first.
    """

    def __init__(self) -> None:
        self._skips: dict[str, tuple[int, int]] = {}  # (skips remaining, total skips)

    def should_skip(self, text: str) -> bool:
        """Return whether the statement skips the fast path this time."""
        if not self._skips:
            return False
        shape = _NUMBER.sub("#", text)
        remaining, total = self._skips.get(shape, (0, 0))
        if remaining:
            self._skips[shape] = remaining - 1, total
        return remaining > 0

    def record_success(self, text: str) -> None:
        if not self._skips:
            return
        shape = _NUMBER.sub("#", text)
        _, before = self._skips.pop(shape, (0, 0))
        if before > INLINE_SKIPS_FIRST:
            self._skips[shape] = 0, before // 2

    def record_failure(self, text: str) -> None:
        shape = _NUMBER.sub("#", text)
        _, before = self._skips.pop(shape, (0, 0))
        if len(self._skips) >= INLINE_SLOW_SHAPES_MAX:
            self._skips.pop(next(iter(self._skips)))
        skips = min(2 * before or INLINE_SKIPS_FIRST, INLINE_SKIPS_MAX)
        self._skips[shape] = skips, skips


def _plan_and_fetch(statement: Statement, context: QueryContext, rows: int) -> Steps[tuple[QueryPlan, RowBatch]]:
    plan = yield from prepare(statement, context)
    batch = yield from plan.fetch(rows)
    yield from plan.look_ahead()
    return plan, batch


class _Attempt:
    """One attempt to run a statement on the fast path."""

    def __init__(
        self, steps: Steps[tuple[QueryPlan, RowBatch]], reads: LocalReads, privileges: QueryPrivileges
    ) -> None:
        self._steps = steps
        self._reads = reads
        self._privileges = privileges
        self._request: Request | None = None
        self.result: tuple[QueryPlan, RowBatch] | None = None

    def advance(self) -> bool:
        """Resume the query. Return True if its result is complete, or False if some groups must be confirmed first."""
        if self.result is None:
            try:
                request = self._request or next(self._steps)
                while True:
                    self._request = request
                    interruption_point()
                    request = self._steps.send(self._execute(request))
            except BarrierNeeded:
                return False
            except StopIteration as stop:
                self.result = stop.value
        return not self._reads.transport.unconfirmed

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

    def __init__(self, node: NodeContext, catalog: SchemaCatalog) -> None:
        self._node = node
        self._catalog = catalog
        self._matches = MatchCache("matched_series", entries_max=MATCHES_CACHED_MAX)
        self._results = ResultCache()
        self._slow = _SlowShapes()

    async def try_execute(
        self, text: str, statement: Statement, context: QueryContext, rows: int
    ) -> BufferedResult | None:
        """Return the whole result if it has at most `rows` rows, or None if the query needs the distributed path."""
        if not only_reads_points(statement):
            return None
        key = _cache_key(text, context, rows)
        try:
            cached = self._results.get(key)
            if cached is not None and (cached.statement is statement or cached.statement == statement):
                if await self._is_valid(cached):
                    return BufferedResult(cached.header, cached.rows)
                self._results.pop(key)
            if self._slow.should_skip(text):
                return None
            confirmed: set[int] = set()  # shared, so that planning again after a schema change needs no new round
            for _ in range(PLANS_MAX):
                result = await self._attempt(key, statement, context, rows, confirmed)
                if result is not None:
                    self._slow.record_success(text)
                    return result
        except Abandoned:
            self._slow.record_failure(text)
        except (CallerError, CorruptData, FastPathUnavailable, RecursionError):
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

    async def _is_valid(self, cached: CachedResult) -> bool:
        """Return whether the query would give this result again. Raises CallerError or CorruptData."""
        node = self._node
        if not cached.dependencies.are_valid_at(node):
            return False
        if node.settings.consistency == "weak":
            return True
        unconfirmed = {
            group for group in (META_GROUP, *cached.dependencies.groups) if not is_current(node.driver, group)
        }
        if not unconfirmed:
            return True
        await wait_until_current(node.driver, unconfirmed, node.patient_deadline(CONFIRM_MS_MAX))
        return cached.dependencies.are_valid_at(node)

    async def _attempt(
        self, key: Hashable, statement: Statement, context: QueryContext, rows: int, confirmed: set[int]
    ) -> BufferedResult | None:
        """Try to run the statement locally. Return its result, or None if a schema changed meanwhile.

        Raises `Abandoned` if it takes too long or has too many rows.
        """
        node = self._node
        reader = context.user if context.dialect.exact_patterns else ""
        privileges = QueryPrivileges(node.meta.state.auth, context.user, context.dialect, statement)
        reads = LocalReads(node, self._catalog, self._matches, context.now_ms, reader, confirmed)
        steps = _plan_and_fetch(statement, context, rows)
        run = _Attempt(steps, reads, privileges)
        account = MemoryAccount(node.query_budget, node.settings)
        try:
            while not node.world.workers.inline(lambda: account.run(run.advance)):
                await wait_until_current(
                    node.driver, reads.transport.unconfirmed, node.patient_deadline(CONFIRM_MS_MAX)
                )
                reads.transport.confirm()
                if not reads.transport.is_unchanged:
                    return None
            if run.result is None or not run.result[0].ended:
                raise Abandoned
            plan, first = run.result
            header, dependencies = result_header(plan.header), reads.transport.recorder.dependencies()
            if dependencies is not None:
                self._results.add(key, statement, dependencies, header, first)
            return BufferedResult(header, first)
        finally:
            account.close()
            steps.close()
            reads.transport.close()
