"""The short way of small queries: planned and read on the event loop, from this node's own replicas.

It runs the same plans as `queries`, and gives up wherever that is not small and simple: the statement then goes the
long way from its beginning. Only questions whether replicas are up to date leave the node, all of them together.
"""

from __future__ import annotations

import re
from collections.abc import Hashable

from iotdb_cluster.cluster.coordinator.catalog import Catalog
from iotdb_cluster.cluster.coordinator.dependencies import Grounds
from iotdb_cluster.cluster.coordinator.query_privileges import QueryPrivileges
from iotdb_cluster.cluster.coordinator.reads_here import Matches, NotHere, ReadsHere, Unconfirmed
from iotdb_cluster.cluster.coordinator.ready_result import ReadyResult, result_header
from iotdb_cluster.cluster.coordinator.result_cache import Remembered, RememberedResults
from iotdb_cluster.cluster.replicas import NodeContext, current_here, is_current
from iotdb_cluster.columns import RowBatch
from iotdb_cluster.errors import CallerError, CorruptData
from iotdb_cluster.interruption import Abandoned, interruption_point
from iotdb_cluster.limits import BRIEF_LONG_MAX, BRIEF_LONG_SKIPS_FIRST, BRIEF_LONG_SKIPS_MAX
from iotdb_cluster.meta import META_GROUP
from iotdb_cluster.query import Plan, QueryContext, Steps, prepare
from iotdb_cluster.query.budget import Account
from iotdb_cluster.query.requests import Request
from iotdb_cluster.sql.ast.queries import Query
from iotdb_cluster.sql.statements import Statement

PLANS_MAX = 3  # of one statement, while schemas change
CONFIRM_MS_MAX = 500  # for the answers of leaders; the long way looks for others
_NUMBER = re.compile(r"\d+")


class _LongKinds:
    """Kinds of statements that took too long lately: texts without their numbers. The oldest goes first.

    Each goes the long way a few times before it is tried again: twice as often with every further failure, half as
    often after a success, which says that what it reads is remembered by now.
    """

    def __init__(self) -> None:
        self._skips: dict[str, tuple[int, int]] = {}  # (how many are left, how many there were)

    def skips(self, text: str) -> bool:
        """Whether the statement is of such a kind, and not to be tried again."""
        if not self._skips:
            return False
        kind = _NUMBER.sub("#", text)
        left, most = self._skips.get(kind, (0, 0))
        if left:
            self._skips[kind] = left - 1, most
        return left > 0

    def succeeded(self, text: str) -> None:
        if not self._skips:
            return
        kind = _NUMBER.sub("#", text)
        _, before = self._skips.pop(kind, (0, 0))
        if before > BRIEF_LONG_SKIPS_FIRST:
            self._skips[kind] = 0, before // 2

    def add(self, text: str) -> None:
        kind = _NUMBER.sub("#", text)
        _, before = self._skips.pop(kind, (0, 0))
        if len(self._skips) >= BRIEF_LONG_MAX:
            self._skips.pop(next(iter(self._skips)))
        skips = min(2 * before or BRIEF_LONG_SKIPS_FIRST, BRIEF_LONG_SKIPS_MAX)
        self._skips[kind] = skips, skips


def _all_rows(statement: Statement, context: QueryContext, rows: int) -> Steps[tuple[Plan, RowBatch]]:
    plan = yield from prepare(statement, context)
    found = yield from plan.fetch(rows)
    yield from plan.look_ahead()
    return plan, found


class _Run:
    """One attempt at a statement."""

    def __init__(self, steps: Steps[tuple[Plan, RowBatch]], reads: ReadsHere, privileges: QueryPrivileges) -> None:
        self._steps = steps
        self._reads = reads
        self._privileges = privileges
        self._request: Request | None = None
        self.result: tuple[Plan, RowBatch] | None = None

    def advance(self) -> bool:
        """Go on. True: the result is there; False: the unconfirmed groups of the reads stand in the way."""
        if self.result is None:
            try:
                request = self._request or next(self._steps)
                while True:
                    self._request = request
                    interruption_point()
                    request = self._steps.send(self._answer(request))
            except Unconfirmed:
                return False
            except StopIteration as stop:
                self.result = stop.value
        return not self._reads.unconfirmed

    def _answer(self, request: Request) -> object:
        for path in self._privileges.asked(request):
            self._privileges.require(path)
        answer = self._reads.answer(request)
        for path in self._privileges.answered(request, answer):
            self._privileges.require(path)
        return answer


def only_reads_points(statement: Statement) -> bool:
    """Whether it is a SELECT, and writes nothing."""
    return isinstance(statement, Query) and not statement.into


def _key(text: str, context: QueryContext, rows: int) -> Hashable:
    """What a result depends on, beside data and the moment."""
    return text, rows, context.user, context.dialect, context.zone, context.series_max


class BriefQueries:
    """Answers small queries of one node's clients."""

    def __init__(self, node: NodeContext, catalog: Catalog) -> None:
        self._node = node
        self._catalog = catalog
        self._matches = Matches()
        self.results = RememberedResults()
        self._long = _LongKinds()

    async def answer(self, text: str, statement: Statement, context: QueryContext, rows: int) -> ReadyResult | None:
        """The whole result, if it has at most `rows` rows; None: the query is to go the long way."""
        if not only_reads_points(statement):
            return None
        key = _key(text, context, rows)
        try:
            known = self.results.find(key, statement)
            if known is not None:
                if await self._stands(known):
                    return ReadyResult(known.header, known.rows)
                self.results.forget(key)
            if self._long.skips(text):
                return None
            for _ in range(PLANS_MAX):
                found = await self._attempt(key, statement, context, rows)
                if found is not None:
                    self._long.succeeded(text)
                    return found
        except Abandoned:
            self._long.add(text)
        except (CallerError, CorruptData, NotHere, RecursionError):
            pass  # the long way knows what to do, and what to say
        return None

    def remember(
        self,
        text: str,
        statement: Statement,
        context: QueryContext,
        rows: int,
        grounds: Grounds,
        plan: Plan,
        whole: RowBatch,
    ) -> None:
        """A result that was found the long way, with all its rows."""
        self.results.keep(_key(text, context, rows), statement, grounds, result_header(plan.header), whole)

    async def _stands(self, known: Remembered) -> bool:
        """Whether a result is the one that its query would give. Raises CallerError or CorruptData."""
        node = self._node
        if not known.grounds.stand_at(node):
            return False
        if node.settings.consistency == "weak":
            return True
        doubtful = {group for group in (META_GROUP, *known.grounds.groups) if not is_current(node.driver, group)}
        if not doubtful:
            return True
        await current_here(node.driver, doubtful, node.deadline(CONFIRM_MS_MAX))
        return known.grounds.stand_at(node)

    async def _attempt(
        self, key: Hashable, statement: Statement, context: QueryContext, rows: int
    ) -> ReadyResult | None:
        """None where schemas have changed meanwhile; Abandoned where it takes too long, or not all rows fit."""
        node = self._node
        reader = context.user if context.dialect.exact_patterns else ""
        privileges = QueryPrivileges(node.meta.state.auth, context.user, context.dialect, statement)
        reads = ReadsHere(node, self._catalog, self._matches, context.now_ms, reader)
        steps = _all_rows(statement, context, rows)
        run = _Run(steps, reads, privileges)
        account = Account(node.query_budget, node.settings)
        try:
            while not node.world.workers.brief(lambda: account.run(run.advance)):
                await current_here(node.driver, reads.unconfirmed, node.deadline(CONFIRM_MS_MAX))
                reads.confirm()
                if not reads.stands:
                    return None
            if run.result is None or not run.result[0].ended:
                raise Abandoned
            plan, first = run.result
            header, grounds = result_header(plan.header), reads.grounds()
            if grounds is not None:
                self.results.keep(key, statement, grounds, header, first)
            return ReadyResult(header, first)
        finally:
            account.close()
            steps.close()
            reads.close()
