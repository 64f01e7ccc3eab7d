"""Reclaims memory from queries: closes idle results when others are waiting, and limits the process's resident size."""

from __future__ import annotations

import asyncio
import logging
import math
from collections import Counter, deque
from collections.abc import Collection

from iotdb_cluster.cluster.config import default_query_bytes
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import MIB, NODE_QUERY_MEMORY_BYTES
from iotdb_cluster.coordinator.read.active_query import ActiveQuery
from iotdb_cluster.coordinator.read.query_queue import STANDARD_GRANT_BYTES, QueryQueue
from iotdb_cluster.query.budget import DROP_BYTES, NODE_KEY, PROCESS_KEY, TENTATIVE_BYTES, MemoryShortage

logger = logging.getLogger(__name__)

CHECK_EVERY_MS = 25
UNREAD_IDLE_MS = 2_000  # under pressure, a result is closed after this long without its first fetch, ...
READ_IDLE_MS = 10_000  # ... or without another fetch
SHORTAGE_MS = 1_000  # pressure lasts this long after a refused reservation
SETTLE_MS = 300  # time for a cancelled query's memory to return to the system
RETURN_CHECKS = 20  # memory that other accounts free stays resident for up to this many checks
GROWTH_BYTES = 32 * MIB  # smaller growth of the process is not attributed to a running query
UNTRIMMED_BYTES_MAX = 192 * MIB  # growth after which freed memory is returned while queries still run


class MemoryWatch:
    """Checks the node's memory use periodically while it has queries. `queries` is a live view of its process list."""

    def __init__(self, node: NodeContext, queue: QueryQueue, queries: Collection[ActiveQuery]) -> None:
        self._node, self._queue, self._queries = node, queue, queries
        self.cancellations = self.closed_results = 0
        self._timer: asyncio.TimerHandle | None = None
        self._baselines: dict[tuple[ActiveQuery, int], int] = {}  # the lowest size of the process during each call
        self._other_accounts = deque[int](maxlen=RETURN_CHECKS)  # their total at the latest checks
        self._shortages = 0
        self._shortage_ms = self._cancelled_ms = -math.inf
        self._cancelled_at_bytes = self._dropped_at_bytes = self._trimmed_at_bytes = 0

    def headroom_bytes(self) -> float:
        """Return how much more the node can give to queries, if it shrinks its caches. Safe on any thread."""
        memory = self._node.memory
        in_budget = memory.queries.allowed_bytes - self._node.query_budget.reserved_bytes
        return min(in_budget, self._resident_headroom_bytes())

    def _resident_headroom_bytes(self) -> float:
        """Return how much the process may grow before queries are cancelled.

        Memory that caches are about to give up counts as free, up to half of the margin.
        """
        memory = self._node.memory
        margin = memory.margin_bytes - min(memory.reclaimable_bytes, memory.margin_bytes // 2)
        return (memory.limit_bytes or math.inf) - margin - self._node.world.resident_bytes()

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
            memory = self._node.memory
            self._other_accounts.append(memory.root.measure() - memory.queries.measure())
            self._check_process(resident - self._other_accounts[-1], now_ms)
        if self._timer is None:
            self._other_accounts.clear()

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

        `size` is the resident memory in bytes without the other accounts, which have their own limits.
        """
        previous = self._baselines
        self._baselines = {
            (query, query.fetches): min(size, previous.get((query, query.fetches), size))
            for query in self._queries
            if query.idle_since_ms is None and query not in self._queue.waiting
        }
        self._return_freed_memory(size, has_call_ended=bool(previous.keys() - self._baselines.keys()))
        if now_ms - self._cancelled_ms < SETTLE_MS and size < self._cancelled_at_bytes + GROWTH_BYTES:
            return
        unreturned = max(self._other_accounts) - self._other_accounts[-1]
        growth = {query: size - unreturned - baseline for (query, _), baseline in self._baselines.items()}
        if self._resident_headroom_bytes() < 0:
            key, candidates = PROCESS_KEY, self._queries
        elif max(growth.values(), default=0) > self._growth_bytes_max(len(growth)):
            key, candidates = NODE_KEY, growth.keys()
        else:
            return
        self._cancelled_ms, self._cancelled_at_bytes = now_ms, size
        self._node.query_budget.on_pressure()
        large = [
            query for query in candidates if query.used_bytes > TENTATIVE_BYTES or growth.get(query, 0) > GROWTH_BYTES
        ]
        if running := [query for query in large if query.failure is None]:
            largest = max(running, key=lambda query: max(query.used_bytes, growth.get(query, 0)) + query.used_bytes)
            self._cancel(largest, key, is_cause=len(large) == 1 and growth.get(largest, 0) > GROWTH_BYTES)

    def _return_freed_memory(self, size: int, *, has_call_ended: bool) -> None:
        """Trim the heap after it has grown, so that no query is cancelled for gaps that the allocator cannot reuse."""
        self._dropped_at_bytes = min(self._dropped_at_bytes, size)
        self._trimmed_at_bytes = min(self._trimmed_at_bytes, size)
        if size - self._trimmed_at_bytes >= UNTRIMMED_BYTES_MAX:
            self._trimmed_at_bytes = size
            self._node.query_budget.on_pressure()
        if size - self._dropped_at_bytes >= DROP_BYTES and has_call_ended:
            self._dropped_at_bytes = size
            self._node.query_budget.on_drop()

    def _growth_bytes_max(self, calls: int) -> int:
        """Return how much the process may gain during a call, which catches allocations that the estimates miss."""
        settings = self._node.settings
        limit = settings.node_query_memory_bytes
        if limit == default_query_bytes(self._node.memory.limit_bytes):  # a large default must not hide a runaway query
            limit = min(limit, max(calls * settings.query_memory_bytes, self._node.query_budget.reserved_bytes))
        return max(limit, NODE_QUERY_MEMORY_BYTES) * 5 // 4

    def _cancel(self, query: ActiveQuery, key: str, *, is_cause: bool) -> None:
        """Cancel a query to free memory. Unless it is the only possible cause, it restarts with fewer competitors."""
        text = f"query {query.info.id} was cancelled because the node is running out of memory"
        logger.warning("%s: %d MiB are resident", text, self._node.world.resident_bytes() // MIB)
        self.cancellations += 1
        if is_cause:
            query.cancel(CallerError(Status.QUERY_PROCESS_ERROR, f"{text}: select less data, or raise {key}"))
        else:
            query.cancel(MemoryShortage(f"{text}: retry later", key, self._needed_bytes(query, key)))

    def _needed_bytes(self, query: ActiveQuery, key: str) -> int:
        """Estimate the memory that a cancelled query needed. It queues for twice as much."""
        if key == NODE_KEY:  # some query far exceeds its estimate, and running this one alone shows which
            return self._queue.grant_bytes_max
        # Uploads or a flush may have filled the process, and the largest grant would make all other queries wait.
        return max(STANDARD_GRANT_BYTES, query.used_bytes, self._queue.granted_bytes(query))
