"""Admission of queries: each call waits for a grant of memory and a worker. See docs/design/query-memory.md."""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import ENGINE_THREADS, MIB
from iotdb_cluster.coordinator.read.active_query import ActiveQuery, Requeue
from iotdb_cluster.runtime.patience import Patience

QUEUED_MAX = 1_000
RESERVE_GRANTS = 2
RESERVE_GRANT_BYTES = 24 * MIB
POOL_GRANTS = ENGINE_THREADS - RESERVE_GRANTS
CLIENT_GRANTS = POOL_GRANTS * 3 // 4
STANDARD_GRANT_BYTES = 48 * MIB
QUANTUM_MS = 250  # time after which a new query may preempt one in the reserve
QUANTUM_GROWTH = 4  # multiplies that time for each earlier preemption of the waiting query
CHEAPER_FACTOR = 4  # a query is much cheaper than one that is expected to run this many times as long
RESERVE_KEPT_MS = 5_000  # long queries stay out of the reserve for this long after a short one has needed it, ...
POOL_STALL_MS = 5_000  # ... and preempt no other, unless the pool has admitted none of their client for this long
SHRINK_AFTER_MS = 2_000
OVERCOMMIT_AFTER_MS = 3_000


@dataclass(eq=False, slots=True)
class MemoryGrant:
    """A query's request for `minimum` to `maximum` bytes. `since_ms` is when it was queued, and later admitted."""

    query: ActiveQuery
    minimum: int
    maximum: int
    since_ms: float
    size: int = 0
    is_reserve: bool = False
    has_overtaken: bool = False  # it was admitted before an older, costlier query of its client
    admitted: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def quantum_ms(self) -> int:
        return int(QUANTUM_MS * QUANTUM_GROWTH ** max(self.query.preemptions, self.query.is_costly))

    @property
    def standard_bytes(self) -> int:
        """The smallest number of bytes that the pool grants for this request."""
        return max(self.minimum, min(self.maximum, STANDARD_GRANT_BYTES), self.maximum // 4)


def is_much_cheaper(query: ActiveQuery, other_ms: float) -> bool:
    """Return whether a query is expected to be much cheaper than one that runs for `other_ms`."""
    return other_ms > CHEAPER_FACTOR * query.expected_ms


class QueryQueue:
    """Grants memory to queries from a pool, in which each client has a share, or from a reserve for short queries.

    A client's share is divided between its oldest and its cheapest queries. Those that would end after their client
    has left come last. The reserve does not depend on telling clients or costs apart: it serves the newest query first,
    and preempts long ones.
    """

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self.waiting: dict[ActiveQuery, MemoryGrant] = {}
        self._granted: dict[ActiveQuery, MemoryGrant] = {}
        self._pool_admission_ms = -math.inf  # time of the latest admission to the pool
        self._short_query_ms = -math.inf  # time of the latest admission of a short query to the reserve
        self.patience = Patience(node.world.clock.monotonic_ms)
        self.is_blocked = False  # a query waits only for memory that is held without a grant, such as by idle results

    @property
    def pool_bytes(self) -> int:
        return self._node.settings.node_query_memory_bytes * 3 // 4

    @property
    def grant_bytes_max(self) -> int:
        return min(self.pool_bytes, self._node.settings.query_memory_bytes)

    async def acquire(self, query: ActiveQuery, minimum: int, maximum: int) -> MemoryGrant:
        """Wait for a grant. The caller must `release` the query afterwards, also if it was cancelled."""
        if len(self.waiting) >= QUEUED_MAX:
            self._reject_one()
        grant = self.waiting[query] = MemoryGrant(query, minimum, maximum, self._node.world.clock.monotonic_ms())
        self.dispatch()
        await grant.admitted.wait()
        return grant

    def release(self, query: ActiveQuery) -> None:
        if self._granted.pop(query, None) or self.waiting.pop(query, None):
            self.dispatch()

    def shrink(self, query: ActiveQuery) -> int | None:
        """Take back memory that a long query leaves unused while others wait. Return its new size, if it changed."""
        grant = self._granted.get(query)
        if grant is None or not self.waiting or not query.is_restartable:
            return None
        is_long = self._node.world.clock.monotonic_ms() - grant.since_ms >= SHRINK_AFTER_MS
        if not is_long or not query.used_bytes < grant.standard_bytes < grant.size:
            return None
        grant.size = grant.standard_bytes
        return grant.size

    def granted_bytes(self, query: ActiveQuery) -> int:
        return self._granted[query].size if query in self._granted else 0

    def is_in_reserve(self, query: ActiveQuery) -> bool:
        return query in self._granted and self._granted[query].is_reserve

    def dispatch(self) -> None:
        """Admit the queries that fit. Call this periodically while any are waiting."""
        self.is_blocked = False
        while self.waiting and (self._admit_to_pool() or self._admit_to_reserve()):
            pass

    def _reject_one(self) -> None:
        """Reject the newest waiting query of the client that has the most queries waiting."""
        ((client, _),) = Counter(query.client for query in self.waiting).most_common(1)
        query = next(query for query in reversed(self.waiting) if query.client == client)
        del self.waiting[query]
        query.cancel(CallerError(Status.WRITE_PROCESS_REJECT, f"{QUEUED_MAX} queries are already queued: retry later"))

    def _admit(self, grant: MemoryGrant, size: int) -> None:
        grant.size, grant.since_ms = size, self._node.world.clock.monotonic_ms()
        grant.query.started_ms = grant.since_ms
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
        granted = sum(grant.size for grant in grants)
        ungranted = pool - granted
        held = self._node.query_budget.reserved_bytes - sum(query.used_bytes for query in self._granted)
        free = min(ungranted - max(0, held - budget // 16), self._node.memory.queries.allowed_bytes - granted - held)

        held_back: set[tuple[str, str]] = set()  # clients whose newer queries must not starve an older, larger one
        for query in self._in_pool_order(grants):
            grant, client_grants = self.waiting[query], sizes.get(query.client, ())
            share = pool * 5 // 6 - sum(client_grants) if client_grants else pool
            size = min(pool, grant.standard_bytes)
            waited_ms = self._node.world.clock.monotonic_ms() - grant.since_ms
            if size > share or len(client_grants) >= CLIENT_GRANTS or query.client in held_back:
                if waited_ms >= OVERCOMMIT_AFTER_MS:
                    held_back.add(query.client)
                continue
            # Results that are being read may never all end, and must not exclude a large query for good.
            is_overdue = not grants and held <= budget // 2 and waited_ms >= OVERCOMMIT_AFTER_MS
            # A fetch already holds its memory, and frees it only by continuing.
            if size > (ungranted if is_overdue or not query.is_restartable else free):
                self.is_blocked = size <= ungranted
                return False  # smaller requests must not starve this one
            spare = min(free, share)
            grant.has_overtaken = any(
                other.info.id < query.info.id
                and is_much_cheaper(query, other.expected_ms)
                and other.client == query.client
                for other in self.waiting
            )
            is_plentiful = len(self.waiting) == 1 and grant.maximum + size <= spare
            self._admit(grant, max(size, grant.maximum if is_plentiful else min(grant.maximum * 2 // 5, spare)))
            self._pool_admission_ms = grant.since_ms
            return True
        return False

    def _in_pool_order(self, grants: Sequence[MemoryGrant]) -> list[ActiveQuery]:
        """Sort the waiting queries, given the pool's grants. Fetches come first, then the client with the least memory.

        A client's much cheaper queries overtake its oldest one only while they have fewer grants than the others.
        """
        granted_bytes: Counter[tuple[str, str]] = Counter()
        overtaking_credits: Counter[tuple[str, str]] = Counter()
        for grant in grants:
            granted_bytes[grant.query.client] += grant.size
            overtaking_credits[grant.query.client] += -1 if grant.has_overtaken else 1
        is_late = self.patience.lateness_test()
        oldest_costs_ms: dict[tuple[str, str], float] = {}

        def priority(query: ActiveQuery) -> tuple[bool, int, bool, bool, int]:
            client, query_id = query.client, query.info.id
            if query.is_restartable and is_late(query.arrived_ms):
                return True, granted_bytes[client], True, False, -query_id  # the newest has the best chance
            is_cheaper = is_much_cheaper(query, oldest_costs_ms.setdefault(client, query.expected_ms))
            overtakes = is_cheaper and overtaking_credits[client] > 0
            return query.is_restartable, granted_bytes[client], False, not overtakes, query_id

        priorities = {query: priority(query) for query in sorted(self.waiting, key=lambda query: query.info.id)}
        return sorted(priorities, key=priorities.__getitem__)

    def _stalled_ms(self, client: tuple[str, str]) -> float:
        """Return the time since the client got the newest of its grants from the pool, or else since any client did."""
        own = (grant for query, grant in self._granted.items() if query.client == client and not grant.is_reserve)
        admitted_ms = max((grant.since_ms for grant in own), default=self._pool_admission_ms)
        return self._node.world.clock.monotonic_ms() - admitted_ms

    def _admit_to_reserve(self) -> bool:
        grants = [grant for grant in self._granted.values() if grant.is_reserve]
        preemptible = [grant for grant in grants if grant.query.is_restartable]
        admits_fetch = len(grants) - len(preemptible) < RESERVE_GRANTS - 1
        now_ms = self._node.world.clock.monotonic_ms()
        # The next short query would preempt a long one, whose work would then be lost.
        is_kept = now_ms - self._short_query_ms < RESERVE_KEPT_MS
        clients = {query.client for query in self.waiting if is_kept and query.is_long}
        kept_out = {client for client in clients if self._stalled_ms(client) < POOL_STALL_MS}
        candidates = [
            grant
            for query, grant in self.waiting.items()
            if grant.minimum <= RESERVE_GRANT_BYTES
            and (query.is_restartable or admits_fetch)
            and not (query.is_long and query.is_restartable and query.client in kept_out)
        ]
        if not candidates:
            return False
        newest_first = sorted(grants + candidates, key=lambda grant: -grant.query.info.id)
        ranks = {grant: rank for rank, grant in enumerate(newest_first, 1)}
        best = min(candidates, key=lambda grant: (grant.query.is_long, grant.quantum_ms * ranks[grant]))
        if len(grants) < RESERVE_GRANTS:
            best.is_reserve = True
            if not best.query.is_long:
                self._short_query_ms = now_ms
            self._admit(best, max(best.minimum, min(best.maximum, RESERVE_GRANT_BYTES)))
            return True
        if not any(grant.query.failure for grant in preemptible):
            self._preempt_for(best, preemptible, ranks)
        return False

    def _preempt_for(
        self, waiter: MemoryGrant, holders: Sequence[MemoryGrant], ranks: Mapping[MemoryGrant, int]
    ) -> None:
        """Free reserve memory for a waiting query by restarting a query that has used up its time slice.

        The query that has held its grant longest is chosen, with the time of older queries weighted more.
        """
        now_ms = self._node.world.clock.monotonic_ms()
        elapsed = {grant: now_ms - grant.since_ms for grant in holders}
        costs = {grant: ms * ranks[grant] for grant, ms in elapsed.items() if ms >= QUANTUM_MS}
        if not costs:
            return
        if waiter.query.is_long:
            # Preempting would waste work if the pool is about to have room.
            is_pool_moving = self._stalled_ms(waiter.query.client) < max(waiter.quantum_ms, POOL_STALL_MS)
            if is_pool_moving or max(costs.values()) < waiter.quantum_ms * ranks[waiter]:
                return
        query = max(costs, key=costs.__getitem__).query
        query.preemptions += 1
        query.cancel(Requeue(query.needed_bytes))
