"""Passes an edge's deletes on: counts the center's surplus rows in the deleted ranges, asks, and then removes them."""

from __future__ import annotations

from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.time_ranges import Intervals, coarsen, intersect, unite
from iotdb_cluster.coordinator.links.comparison import Compared, Comparer, Mode, SliceQueue
from iotdb_cluster.coordinator.links.connection import CenterConnection
from iotdb_cluster.coordinator.links.linked_table import DeclaredTable
from iotdb_cluster.data.changed_ranges import RANGES_MAX
from iotdb_cluster.links.messages import Announce, Decision
from iotdb_cluster.runtime.world import Clock

PAUSE_PER_COUNT = 10  # times the duration of a count, before held deletes are counted again
RECOUNT_MS_MIN = 60_000


class Removal:
    """The deleted ranges of one table. `held_rows` is their count while the center waits for a decision."""

    def __init__(self, clock: Clock, connection: CenterConnection, comparer: Comparer, table: DeclaredTable) -> None:
        self._clock = clock
        self._connection = connection
        self._comparer = comparer
        self._table = table
        self._waiting: Intervals = ()  # recorded since the count began
        self._counted: Intervals = ()
        self._uncounted = SliceQueue()
        self._surplus = SliceQueue()
        self._rows = 0
        self._newest = INT64_MIN
        self._horizon = INT64_MIN
        self._is_allowed = False
        self._is_outdated = False
        self._has_asked = False  # in this round
        self._began_ms = 0.0
        self._recount_ms = 0.0
        self.held_rows = 0

    @property
    def outstanding(self) -> Intervals:
        return unite([self._waiting, self._counted])

    @property
    def has_work(self) -> bool:
        return bool(self.outstanding or self._table.holds_deletes) and not self._has_asked

    def begin_round(self, deleted: Intervals, written: Intervals, *, is_awaited: bool) -> None:
        """Add the ranges of a claim. If the center holds earlier deletes, ask it again, or count again."""
        self._waiting = coarsen(unite([self._waiting, deleted]), RANGES_MAX)
        self._is_outdated |= bool(deleted or intersect([written, ((INT64_MIN, self._newest),), self._counted]))
        if self._has_asked and self._is_outdated and (is_awaited or self._clock.monotonic_ms() >= self._recount_ms):
            self._start_again()
        self._has_asked = False

    def _start_again(self) -> None:
        self._waiting = self.outstanding
        self._counted = ()

    async def step(self) -> Compared | None:
        await self._table.declare()
        if not self._counted:
            self._begin_count()
        if self._uncounted:
            return await self._count()
        compared = None
        if not self._is_allowed:
            await self._ask()
        elif self._surplus:
            compared = await self._comparer.step(self._table, self._surplus, Mode(True, True, self._rows))
            if compared is not None and compared.repaired.is_held:  # more rows were deleted since the count
                self._start_again()
            elif compared is not None:
                self._rows = max(0, self._rows - compared.repaired.surplus)
        if self._is_allowed and not self._surplus:
            self._counted = ()
        return compared

    def _begin_count(self) -> None:
        self._counted = self._waiting
        self._waiting = ()
        self._uncounted = SliceQueue(intersect([self._counted, ((self._table.first_complete(), INT64_MAX),)]))
        self._surplus = SliceQueue()
        self._rows = 0
        self._newest = INT64_MIN
        self._horizon = self._table.horizon
        self._is_allowed = False
        self._is_outdated = False
        self._began_ms = self._clock.monotonic_ms()

    async def _count(self) -> Compared | None:
        compared = await self._comparer.step(self._table, self._uncounted, Mode(True, True))
        if compared is not None and compared.repaired.surplus:
            # Merged ranges must not reach beyond those in which rows were deleted.
            self._surplus.add(compared.piece.times)
            self._surplus.ranges = intersect([self._surplus.ranges, self._counted])
            self._rows += compared.repaired.surplus
            self._newest = max(self._newest, compared.repaired.newest_surplus)
        now_ms = self._clock.monotonic_ms()
        self._recount_ms = now_ms + max(RECOUNT_MS_MIN, PAUSE_PER_COUNT * (now_ms - self._began_ms))
        return compared

    async def _ask(self) -> None:
        table = self._table
        if not (self._rows or table.holds_deletes):
            self._is_allowed = True
            return
        request = Announce(self._connection.token, table.key, self._rows, self._newest, self._horizon)
        decision, _ = await self._connection.request(request, Decision)
        table.horizon = decision.horizon
        if decision.horizon != self._horizon:  # the center has rejected the deletes
            self.held_rows = 0
            self._start_again()
            return
        self._is_allowed = decision.is_allowed
        table.holds_deletes = self._has_asked = not decision.is_allowed
        self.held_rows = 0 if decision.is_allowed else self._rows
