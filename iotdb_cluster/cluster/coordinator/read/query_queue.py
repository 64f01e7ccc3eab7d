"""Admission of queries: each call waits for a grant of memory and a worker. See docs/design/query-memory.md."""

from __future__ import annotations

import asyncio
from collections import Counter
from dataclasses import dataclass, field

from iotdb_cluster.cluster.coordinator.read.active_query import ActiveQuery, Requeue
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import ENGINE_THREADS, MIB

QUEUED_MAX = 1_000
RESERVE_GRANTS = 2
RESERVE_GRANT_BYTES = 24 * MIB
POOL_GRANTS = ENGINE_THREADS - RESERVE_GRANTS
CLIENT_GRANTS = POOL_GRANTS * 3 // 4
STANDARD_GRANT_BYTES = 48 * MIB
QUANTUM_MS = 250  # a query may keep the reserve from a new one for this long, ...
QUANTUM_GROWTH = 4  # ... and this many times longer for each preemption of the waiting query
OVERCOMMIT_AFTER_MS = 3_000


@dataclass(eq=False, slots=True)
class Grant:
    """A request for `minimum` to `maximum` bytes. `since_ms` is the time of the request, and then of its admission."""

    query: ActiveQuery
    minimum: int
    maximum: int
    since_ms: float
    size: int = 0
    is_reserve: bool = False
    admitted: asyncio.Event = field(default_factory=asyncio.Event)


class QueryQueue:
    """Grants come from a pool, in which each client has a share, or from a small reserve for short queries.

    The reserve does not depend on telling clients apart: it serves the newest query first, and preempts long ones.
    """

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self.waiting: dict[ActiveQuery, Grant] = {}
        self._granted: dict[ActiveQuery, Grant] = {}
        self._pool_admission_ms = 0.0  # of the latest
        self.is_blocked = False  # a query waits only for memory that is held without a grant, such as by idle results

    @property
    def pool_bytes(self) -> int:
        return self._node.settings.node_query_memory_bytes * 3 // 4

    @property
    def grant_bytes_max(self) -> int:
        return min(self.pool_bytes, self._node.settings.query_memory_bytes)

    async def acquire(self, query: ActiveQuery, minimum: int, maximum: int) -> Grant:
        """Wait for a grant. The caller must `release` the query afterwards, also if it was cancelled."""
        if len(self.waiting) >= QUEUED_MAX:
            self._reject_one()
        grant = self.waiting[query] = Grant(query, minimum, maximum, self._node.world.clock.monotonic_ms())
        self.dispatch()
        await grant.admitted.wait()
        return grant

    def release(self, query: ActiveQuery) -> None:
        if self._granted.pop(query, None) or self.waiting.pop(query, None):
            self.dispatch()

    def is_in_reserve(self, query: ActiveQuery) -> bool:
        return query in self._granted and self._granted[query].is_reserve

    def dispatch(self) -> None:
        """Admit the queries that fit. Call this periodically while any are waiting."""
        self.is_blocked = False
        while self.waiting and (self._admit_to_pool() or self._admit_to_reserve()):
            pass

    def _reject_one(self) -> None:
        """Make room at the expense of the client with the most waiting queries."""
        ((client, _),) = Counter(query.client for query in self.waiting).most_common(1)
        query = next(query for query in reversed(self.waiting) if query.client == client)
        del self.waiting[query]
        query.cancel(CallerError(Status.WRITE_PROCESS_REJECT, f"{QUEUED_MAX} queries are already queued: retry later"))

    def _admit(self, grant: Grant, size: int) -> None:
        grant.size, grant.since_ms = size, self._node.world.clock.monotonic_ms()
        self._granted[grant.query] = self.waiting.pop(grant.query)
        if grant.query.account is not None:
            grant.query.account.is_tentative = False
        grant.admitted.set()

    def _admit_to_pool(self) -> bool:
        grants = [grant for grant in self._granted.values() if not grant.is_reserve]
        if len(grants) >= POOL_GRANTS:
            return False
        sizes: dict[tuple[str, str], list[int]] = {}
        for grant in grants:
            sizes.setdefault(grant.query.client, []).append(grant.size)
        pool, budget = self.pool_bytes, self._node.settings.node_query_memory_bytes
        ungranted = pool - sum(grant.size for grant in grants)
        held = self._node.query_budget.reserved_bytes - sum(query.used_bytes for query in self._granted)
        free = ungranted - max(0, held - budget // 16)

        def priority(query: ActiveQuery) -> tuple[bool, int, int]:
            return query.is_restartable, sum(sizes.get(query.client, ())), query.info.id

        for query in sorted(self.waiting, key=priority):
            grant, own = self.waiting[query], sizes.get(query.client, ())
            share = pool * 5 // 6 - sum(own) if own else pool
            size = min(pool, max(grant.minimum, min(grant.maximum, max(STANDARD_GRANT_BYTES, grant.maximum // 4))))
            if size > share or len(own) >= CLIENT_GRANTS:
                continue
            waited_ms = self._node.world.clock.monotonic_ms() - grant.since_ms
            # Results that are being read may never all end, and must not exclude a large query for good.
            is_overdue = not grants and held <= budget // 2 and waited_ms >= OVERCOMMIT_AFTER_MS
            # A fetch already holds its memory, and frees it only by continuing.
            if size > (ungranted if is_overdue or not query.is_restartable else free):
                self.is_blocked = size <= ungranted
                return False  # smaller requests must not starve this one
            is_plentiful = len(self.waiting) == 1 and grant.maximum + size <= min(free, share)
            self._admit(grant, max(size, grant.maximum) if is_plentiful else size)
            self._pool_admission_ms = grant.since_ms
            return True
        return False

    def _admit_to_reserve(self) -> bool:
        grants = [grant for grant in self._granted.values() if grant.is_reserve]
        preemptible = [grant for grant in grants if grant.query.is_restartable]
        admits_fetch = len(grants) - len(preemptible) < RESERVE_GRANTS - 1
        candidates = [
            grant
            for query, grant in self.waiting.items()
            if grant.minimum <= RESERVE_GRANT_BYTES and (query.is_restartable or admits_fetch)
        ]
        if not candidates:
            return False
        best = min(reversed(candidates), key=lambda grant: grant.query.preemptions)
        if len(grants) < RESERVE_GRANTS:
            best.is_reserve = True
            self._admit(best, max(best.minimum, min(best.maximum, RESERVE_GRANT_BYTES)))
            return True
        cutoff_ms = self._node.world.clock.monotonic_ms() - QUANTUM_MS * QUANTUM_GROWTH**best.query.preemptions
        if best.query.preemptions and self._pool_admission_ms > cutoff_ms:
            return False  # the queue is moving, so a preemption would only waste work
        overdue = [grant for grant in preemptible if grant.since_ms <= cutoff_ms]
        if overdue and not any(grant.query.failure for grant in grants):
            query = overdue[-1].query  # it loses the least work
            query.preemptions += 1
            query.cancel(Requeue(query.needed_bytes))
        return False
