"""Reclaims memory from queries: closes idle results when others are waiting, and limits the process's resident size."""

from __future__ import annotations

import asyncio
import logging
import math
from collections import Counter
from collections.abc import Callable, Collection

from iotdb_cluster.cluster.coordinator.read.active_query import ActiveQuery
from iotdb_cluster.cluster.coordinator.read.query_queue import QueryQueue
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import GIB, MIB, NODE_QUERY_MEMORY_BYTES
from iotdb_cluster.query.budget import DROP_BYTES, NODE_KEY, PROCESS_KEY, TENTATIVE_BYTES, MemoryShortage

logger = logging.getLogger(__name__)

CHECK_EVERY_MS = 25
# a fifth of the limit is kept for libraries, writes and growth between checks
MARGIN_DIVISOR, MARGIN_BYTES_MAX = 5, GIB
UNREAD_IDLE_MS = 2_000  # under pressure, a result is closed after this long without its first fetch, ...
READ_IDLE_MS = 10_000  # ... or without another fetch
SHORTAGE_MS = 1_000  # pressure lasts this long after a refused reservation
SETTLE_MS = 300  # time for a cancelled query's memory to return to the system
GROWTH_BYTES = 32 * MIB  # smaller growth of the process is not attributed to a running query


class MemoryWatch:
    """Checks the node's memory use periodically while it has queries. `queries` is a live view of its process list."""

    def __init__(self, node: NodeContext, queue: QueryQueue, queries: Collection[ActiveQuery]) -> None:
        self._node, self._queue, self._queries = node, queue, queries
        self.memtable_bytes: Callable[[], int] = lambda: 0
        self.cancellations = self.closed_results = 0
        self._timer: asyncio.TimerHandle | None = None
        self._baselines: dict[tuple[ActiveQuery, int], int] = {}  # the lowest size of the process during each call
        self._shortages = 0
        self._shortage_ms = self._cancelled_ms = -math.inf
        self._cancelled_at_bytes = self._trimmed_bytes = 0

    @property
    def limit_bytes(self) -> int:
        """The memory limit of the process; 0 if it has none."""
        return min(filter(None, (self._node.settings.node_memory_bytes, self._node.world.usable_bytes)), default=0)

    def headroom_bytes(self) -> float:
        """Return how much the process may grow before queries are cancelled. Safe on any thread."""
        limit = self.limit_bytes or math.inf
        return limit - min(limit / MARGIN_DIVISOR, MARGIN_BYTES_MAX) - self._node.world.resident_bytes()

    def start(self) -> None:
        if self._timer is None and self._queries:
            self._timer = asyncio.get_running_loop().call_later(CHECK_EVERY_MS / 1000, self._check)

    def _check(self) -> None:
        self._timer = None
        self.start()
        now_ms = self._node.world.clock.monotonic_ms()
        self._queue.dispatch()
        self._check_idle_results(now_ms)
        if resident := self._node.world.resident_bytes():
            self._check_process(resident - self.memtable_bytes(), now_ms)

    def _check_idle_results(self, now_ms: float) -> None:
        budget = self._node.query_budget
        if budget.shortages != self._shortages:
            self._shortages, self._shortage_ms = budget.shortages, now_ms
        is_crowded = budget.reserved_bytes > self._node.settings.node_query_memory_bytes // 2
        is_refusing = now_ms - self._shortage_ms < SHORTAGE_MS
        if self._queue.is_blocked or (is_crowded and is_refusing) or budget.reserved_bytes > self._queue.pool_bytes:
            self._close_idle_result(now_ms)

    def _close_idle_result(self, now_ms: float) -> None:
        """Close one idle result set if the idle ones together hold over an eighth of the node's query memory.

        The largest one of the session whose idle results hold the most memory is chosen.
        """
        idle_ms: dict[ActiveQuery, float] = {}
        by_session: Counter[int] = Counter()
        for query in self._queries:
            if query.idle_since_ms is not None and query.used_bytes and query.failure is None:
                by_session[query.session.id] += query.used_bytes
                if now_ms - query.idle_since_ms >= (READ_IDLE_MS if query.fetches else UNREAD_IDLE_MS):
                    idle_ms[query] = now_ms - query.idle_since_ms
        if sum(query.used_bytes for query in idle_ms) > self._node.settings.node_query_memory_bytes // 8:
            query = max(idle_ms, key=lambda query: (by_session[query.session.id], query.used_bytes))
            logger.info("closing the idle result of query %d to free %d MiB", query.info.id, query.used_bytes // MIB)
            self.closed_results += 1
            query.expire(idle_ms[query])

    def _check_process(self, size: int, now_ms: float) -> None:
        """Cancel the largest query if the process is near its memory limit or has outgrown the query budget.

        `size` is the resident memory in bytes without the memtables, which have their own limit.
        """
        previous = self._baselines
        self._baselines = {
            (query, query.fetches): min(size, previous.get((query, query.fetches), size))
            for query in self._queries
            if query.idle_since_ms is None and query not in self._queue.waiting
        }
        self._trimmed_bytes = min(self._trimmed_bytes, size)
        if size - self._trimmed_bytes >= DROP_BYTES and previous.keys() - self._baselines.keys():
            self._trimmed_bytes = size
            self._node.query_budget.on_drop()
        if now_ms - self._cancelled_ms < SETTLE_MS and size < self._cancelled_at_bytes + GROWTH_BYTES:
            return
        growth = {query: size - baseline for (query, _), baseline in self._baselines.items()}
        # Estimates miss some allocations, so the budget is also enforced on what the process really gains.
        growth_max = max(self._node.settings.node_query_memory_bytes, NODE_QUERY_MEMORY_BYTES) * 5 // 4
        if self.headroom_bytes() < 0:
            key, candidates = PROCESS_KEY, self._queries
        elif max(growth.values(), default=0) > growth_max:
            key, candidates = NODE_KEY, growth.keys()
        else:
            return
        self._cancelled_ms, self._cancelled_at_bytes = now_ms, size
        self._node.query_budget.on_drop()
        large = [
            query for query in candidates if query.used_bytes > TENTATIVE_BYTES or growth.get(query, 0) > GROWTH_BYTES
        ]
        if running := [query for query in large if query.failure is None]:
            largest = max(running, key=lambda query: max(query.used_bytes, growth.get(query, 0)) + query.used_bytes)
            self._cancel(largest, key, is_cause=len(large) == 1 and growth.get(largest, 0) > GROWTH_BYTES)

    def _cancel(self, query: ActiveQuery, key: str, *, is_cause: bool) -> None:
        """Cancel a query to free memory. Unless it is the only possible cause, it restarts with fewer competitors."""
        text = f"query {query.info.id} was cancelled because the node is running out of memory"
        logger.warning("%s: %d MiB are resident", text, self._node.world.resident_bytes() // MIB)
        self.cancellations += 1
        if is_cause:
            query.cancel(CallerError(Status.QUERY_PROCESS_ERROR, f"{text}: select less data, or raise {key}"))
        else:
            query.cancel(MemoryShortage(f"{text}: retry later", key, self._queue.grant_bytes_max))
