"""Keeps a node within its memory budget by shrinking what can be read again, and returns freed memory.

See docs/design/memory.md.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable
from functools import partial

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.budget_accounts import UNLIMITED
from iotdb_cluster.common.limits import GIB, MIB
from iotdb_cluster.common.warning_text import WarningText

logger = logging.getLogger(__name__)

URGENT_DELAY_MS = 50  # lets a cancelled query free its buffers first
REUSE_DELAY_MS = 3_000  # the next scan reuses the pages meanwhile; mapping them again can cost more than the scan


CHECK_EVERY_MS = 100
CHECK_AGAIN_MS = 5  # while caches are being shrunk, which is done in steps
# An account gives way when the resident memory is this many margins below the limit. Queries are cancelled at 1.
LARGE_CACHE_MARGINS = 2  # leaves room for a flush, which allocates faster than caches can shrink, ...
LARGE_CACHE_SHARE = 1 / 3  # ... at the expense of what the caches hold beyond this share of their limit
CACHE_MARGINS = 1.5
BUFFER_MARGINS = 1.5  # buffers still displace caches, whose memory counts as room for them
GARBAGE_MARGINS = 1.25
ESSENTIAL_MARGINS = 1  # filling essential caches again takes more memory than they hold, so they stay until then ...
ESSENTIAL_SHARE_MAX = 1 / 2  # ... within this share of the caches' limit
MEMTABLE_MARGINS = 0.75
SHRINK_BUDGET_SHARE = 15 / 16  # the rest absorbs the growth between two checks
CACHE_GROWTH_MAX = 8  # growing caches get a multiple of their size for each GiB of the node, up to this
RELEASE_BYTES = 32 * MIB  # free memory is returned to the system once caches and buffers have shrunk by this much, ...
RELEASE_EVERY_MS = 1_000  # ... and at this interval while the process is large
COLLECT_EVERY_MS_MIN = 1_000
COLLECT_TIME_SHARE_MAX = 1 / 100  # a garbage collection blocks the event loop


class FreedMemory:
    """Trims the heap some seconds after large queries, and at once if the node is short of memory."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._pending_delays: set[int] = set()
        node.query_budget.on_drop = partial(self._schedule, REUSE_DELAY_MS)
        node.query_budget.on_pressure = partial(self._schedule, URGENT_DELAY_MS)

    def _schedule(self, delay_ms: int) -> None:
        if delay_ms not in self._pending_delays:
            self._pending_delays.add(delay_ms)
            self._node.tasks.start(self._trim(delay_ms), "release of memory")

    async def _trim(self, delay_ms: int) -> None:
        await asyncio.sleep(delay_ms / 1000)
        self._pending_delays.remove(delay_ms)
        await self._node.world.workers.run(self._node.world.release_memory)


class MemoryPressure:
    """Compares the accounts and the resident memory with the node's limit, periodically if it has one."""

    def __init__(self, node: NodeContext, memtable_bytes: Callable[[], int]) -> None:
        self._node = node
        node.memory.memtables.measure = memtable_bytes
        node.memory.queries.measure = lambda: node.query_budget.reserved_bytes
        node.memory.caches.measure = node.world.caches.used_bytes
        node.memory.log.measure = node.log.memory_bytes
        node.exit_stack.callback(self.stop)
        self._timer: asyncio.TimerHandle | None = None
        self._idle_round: asyncio.Future[None] | None = None  # replaces the timer on an idle node
        self._warnings: list[WarningText] = []
        self._high_bytes = 0  # the most that caches and buffers have held since memory was last returned
        self._released_ms = -math.inf
        self._next_collection_ms = -math.inf
        self.reclaimed_bytes = 0

    def reconfigure(self) -> None:
        """Apply the current memory keys. Call this at the start, and after each change of the settings."""
        memory = self._node.memory
        warnings = memory.warnings()
        for warning in warnings:
            if warning not in self._warnings:
                logger.warning(warning)
        self._warnings = warnings
        self._node.world.caches.set_growth(max(1, min(memory.limit_bytes // GIB, CACHE_GROWTH_MAX)))
        self.stop()
        if memory.limit_bytes:
            self._check()
        else:
            memory.buffers.ceiling_bytes = memory.memtables.ceiling_bytes = UNLIMITED

    def stop(self) -> None:
        self._idle_round = None
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _check(self) -> None:
        memory = self._node.memory
        resident = self._node.world.resident_bytes()

        def room_bytes(margins: float) -> int:
            return memory.limit_bytes - int(margins * memory.margin_bytes) - resident

        cached = memory.caches.measure()  # only once, because this visits every cache
        used = cached + sum(account.measure() for account in memory.root.children if account is not memory.caches)
        over_budget = used - int(memory.root.limit() * SHRINK_BUDGET_SHARE)
        surplus = cached - int(memory.caches.limit() * LARGE_CACHE_SHARE)
        early = min(surplus, -room_bytes(LARGE_CACHE_MARGINS))
        urgent = max(over_budget, -room_bytes(ESSENTIAL_MARGINS))
        freed = self._reclaim(cached, max(urgent, early, -room_bytes(CACHE_MARGINS)), urgent)
        self.reclaimed_bytes += freed
        if freed:
            cached = memory.caches.measure()
        reclaimable = (memory.caches, cached), (memory.log, memory.log.measure())
        memory.reclaimable_bytes = sum(max(0, size - account.guaranteed_bytes) for account, size in reclaimable)
        for account, margins in ((memory.buffers, BUFFER_MARGINS), (memory.memtables, MEMTABLE_MARGINS)):
            account.ceiling_bytes = account.measure() + room_bytes(margins) + memory.reclaimable_bytes + freed
        memory.root.expire_approvals()
        if room_bytes(GARBAGE_MARGINS) < 0:
            self._collect_garbage()
        self._release(cached, is_large=room_bytes(CACHE_MARGINS) < 0)
        delay_ms = CHECK_AGAIN_MS if freed else CHECK_EVERY_MS
        if not freed and self._node.driver.idle.covers(delay_ms):  # memory cannot grow without CPU time
            self._idle_round = self._node.driver.idle.next_round()
            self._idle_round.add_done_callback(self._on_idle_round)
        else:
            self._timer = asyncio.get_running_loop().call_later(delay_ms / 1000, self._check)

    def _on_idle_round(self, ended: asyncio.Future[None]) -> None:
        if ended is self._idle_round:  # otherwise the checks were stopped meanwhile
            self._idle_round = None
            self._check()

    def _collect_garbage(self) -> None:
        """Free reference cycles if that is due. Python's own schedule ignores the size of the buffers in them."""
        world = self._node.world
        began_ms = world.clock.monotonic_ms()
        if began_ms >= self._next_collection_ms:
            world.collect_garbage()
            pause_ms = world.clock.monotonic_ms() - began_ms
            self._next_collection_ms = began_ms + max(COLLECT_EVERY_MS_MIN, pause_ms / COLLECT_TIME_SHARE_MAX)
            self._node.query_budget.on_pressure()

    def _release(self, cached: int, *, is_large: bool) -> None:
        """Return freed memory to the system if that is due. The allocator would keep it for the same thread."""
        memory, now_ms = self._node.memory, self._node.world.clock.monotonic_ms()
        held = cached + memory.buffers.measure()
        self._high_bytes = max(self._high_bytes, held)
        if self._high_bytes - held >= RELEASE_BYTES or (is_large and now_ms - self._released_ms >= RELEASE_EVERY_MS):
            self._high_bytes = held
            self._released_ms = now_ms
            self._node.query_budget.on_pressure()

    def _reclaim(self, cached: int, excess: int, urgent: int) -> int:
        """Evict up to `excess` bytes from the caches, or else from the log's memory. Return the bytes evicted.

        Essential caches shrink only for the `urgent` part of the excess.
        """
        caches, log = self._node.memory.caches, self._node.memory.log
        spared = 0
        if excess > 0:
            essential = self._node.world.caches.essential_bytes()
            spared = min(essential + caches.guaranteed_bytes // 2, int(caches.limit() * ESSENTIAL_SHARE_MAX))
        target = min(caches.limit(), max(caches.guaranteed_bytes, cached - excess, min(spared, cached - urgent)))
        if cached > target:
            return self._node.world.caches.shrink(target)
        if excess > 0:
            return self._node.log.shrink_cache(max(log.guaranteed_bytes, log.measure() - excess))
        return 0
