"""Decides which windows of a materialized view are *open*, and keeps their states valid. Importing this loads Arrow."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field
from functools import cache
from itertools import accumulate

import numpy as np
import pyarrow as pa

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.columns import RowBatch
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.time_ranges import Intervals, covers, intersect
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.coordinator.views.changes import ViewChanges
from iotdb_cluster.coordinator.views.health import current_time
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.table_sql.views.analysis import RollupPlan
from iotdb_cluster.table_sql.views.scopes import EVERYTHING, GroupScope, ViewLabels
from iotdb_cluster.table_sql.views.settled_scans import SettledStates, Settlement
from iotdb_cluster.tables.catalog import Category

WINDOW_MS_MIN = tunable(300_000, tests=(0,))  # a shorter window has too few refreshes to gain from states
OPEN_WINDOWS_MAX = tunable(3, tiny_views=1)
ASSUMED_DELAY_MS = 60_000  # of rows, if the changes do not show it
AWAITED_DELAY_MS_MAX = 600_000  # of a tenth of the devices; with more, they lose their states instead
CLOSING_MS = 180_000  # after which a window that is neither the current nor the newest one loses its states
DELAY_MEMORY_MS = 3_600_000  # for which a delay is expected again after it has cost all states twice
ADDED_CUTS_MAX = 64  # of one window, because each part adds to the cost of every refresh

type WindowCache = Cache[Hashable, SettledStates | list[RowBatch] | pa.Table]  # also the copies of reference tables


@dataclass(slots=True)
class _OpenWindow:
    """A window whose rows before `settled_before` are unlikely to change.

    `keys` are those of its cached states. `written` has the keys of the cached rows of the view, with their scopes.
    `added_cuts` divide its parts that have timed out.
    """

    settled_before: int
    wanted_ms: float = 0
    keys: set[Hashable] = field(default_factory=set)
    written: dict[Hashable, GroupScope] = field(default_factory=dict)
    added_cuts: list[str] = field(default_factory=list)
    is_unsuitable: bool = False


class OpenWindows:
    """The windows of one view that keep receiving rows. `follow` must get every change of the view."""

    def __init__(self, node: NodeContext, states: WindowCache, plan: RollupPlan, labels: ViewLabels) -> None:
        self._node = node
        self._states = states
        self._windows = plan.windows
        self._labels = labels
        self._time_column = [column.category for column in plan.columns].index(Category.TIME)
        self._is_enabled = (
            plan.is_window_local and not plan.joined and plan.windows.length >= self._units(WINDOW_MS_MIN)
        )
        self._open: dict[tuple[int, int], _OpenWindow] = {}
        self._newest: tuple[int, int] | None = None  # of the windows that changed before the last claim
        self._misses: list[tuple[float, int]] = []  # the last two times that most rows were late, and their delays
        self._owner = object()  # part of each key, because all views share the cache

    def _units(self, duration_ms: int) -> int:
        return from_ms(duration_ms, self._node.settings.timestamp_precision)

    @property
    def bounds(self) -> list[tuple[int, int]]:
        """The first and last time of each open window, newest first."""
        return sorted(self._open, reverse=True)

    def drop_states(self) -> None:
        for window in self._open.values():
            self._drop(window)

    def _drop(self, window: _OpenWindow) -> None:
        self._drop_written(window)
        while window.keys:
            self._states.pop(window.keys.pop())

    def _drop_written(self, window: _OpenWindow) -> None:
        while window.written:
            self._states.pop(window.written.popitem()[0])

    def close(self) -> None:
        """Free all states, and keep no further ones."""
        self._is_enabled = False
        self.drop_states()
        self._open.clear()

    def close_idle(self) -> None:
        now, now_ms = current_time(self._node), self._node.world.clock.monotonic_ms()
        for low, high in self.bounds:
            is_current = low <= now <= high + self._units(CLOSING_MS)
            if not is_current and now_ms > self._open[low, high].wanted_ms + CLOSING_MS:
                self._close((low, high))

    def _close(self, bounds: tuple[int, int]) -> None:
        self._drop(self._open.pop(bounds))

    # --- changes ------------------------------------------------------------------------------------------------------

    async def follow(self, changes: ViewChanges) -> None:
        """Drop the states that the changes since the last call concern, and choose what settles next."""
        for (low, _), window in self._open.items():
            at_label = (change for change in changes.by_device if covers(change.times, low, low))
            if covers(changes.common, low, low) or any(self._labels.selects_view(item.selectors) for item in at_label):
                self._drop_written(window)

        cached = {key: self._states.peek(key) for window in self._open.values() for key in window.keys}
        if kept := {key: states for key, states in cached.items() if isinstance(states, SettledStates)}:
            changed = await self._node.world.workers.run(self._without, kept, changes, pool=Pool.LONG)
            for key, states in changed.items():
                if self._states.pop(key) is not None and states.periods:
                    self._states.put(key, states, states.size)

        if self._is_enabled:
            self._choose(changes)

    def _choose(self, changes: ViewChanges) -> None:
        # The timestamps of a replay, or of devices with a wrong clock, are not those of the current window.
        wanted = [self._windows.bounds(current_time(self._node))]
        if inserted := [high for low, high in changes.times if low > INT64_MIN and high < INT64_MAX]:
            newest = self._windows.bounds(inserted[-1])
            wanted += [newest] if newest == self._newest else []
            self._newest = newest
        for bounds in wanted:
            self._open.setdefault(bounds, _OpenWindow(bounds[0])).wanted_ms = self._node.world.clock.monotonic_ms()
        while len(self._open) > OPEN_WINDOWS_MAX:
            self._close(min(self._open, key=lambda bounds: self._open[bounds].wanted_ms))
        for bounds, window in self._open.items():
            self._settle(bounds, window, changes)

    def _without(self, kept: dict[Hashable, SettledStates], changes: ViewChanges) -> dict[Hashable, SettledStates]:
        """Return what remains of those states that some changes touch."""
        devices_of = cache(lambda index: self._labels.devices(changes.by_device[index].selectors))
        changed = {}
        for key, states in kept.items():
            rest = states.without(changes.common, EVERYTHING) if states.is_touched(changes.common) else states
            for index, change in enumerate(changes.by_device):
                if rest.is_touched(change.times):
                    rest = rest.without(change.times, devices_of(index))
            if rest is not states:
                changed[key] = rest
        return changed

    def _settle(self, bounds: tuple[int, int], window: _OpenWindow, changes: ViewChanges) -> None:
        """Let a window settle up to where most of its new rows began. The choice affects only the cost."""
        now, now_ms = current_time(self._node), self._node.world.clock.monotonic_ms()
        start = self._usual_start(changes, (bounds,))
        if start is not None and start < window.settled_before and intersect([changes.common, (bounds,)]):
            self._misses = [*self._misses[-1:], (now_ms, now - start)]
        if start is None or start == bounds[0]:
            start = now - self._units(ASSUMED_DELAY_MS) if now <= bounds[1] else window.settled_before
        if len(self._misses) > 1 and now_ms < self._misses[0][0] + DELAY_MEMORY_MS:
            delay = min(delay for _, delay in self._misses) + self._units(ASSUMED_DELAY_MS)
            # Reading most of the window in every refresh would cost more than an occasional miss.
            start = min(start, now - delay) if 2 * delay < self._windows.length else start
        window.settled_before = min(start, now) if now >= bounds[0] else start

    def _usual_start(self, changes: ViewChanges, window: Intervals) -> int | None:
        """Return the time from which most of the changed devices have changed in a window, if any has."""
        if common := intersect([changes.common, window]):
            return common[0][0]
        inside = ((intersect([change.times, window]), change.selectors) for change in changes.by_device)
        starts = sorted((times[0][0], self._labels.guess_devices(selectors)) for times, selectors in inside if times)
        if not starts:
            return None
        totals = list(accumulate(count for _, count in starts))
        early, median = (starts[bisect_right(totals, totals[-1] // divisor)][0] for divisor in (10, 2))
        return early if median - early <= self._units(AWAITED_DELAY_MS_MAX) else median

    # --- slices -------------------------------------------------------------------------------------------------------

    def _key(self, low: int, scope: GroupScope) -> Hashable:
        # The states of a few changed groups must not replace those of all.
        return self._owner, low, scope.first, scope.stop, scope.chosen.is_all

    def added_cuts(self, low: int, high: int) -> Sequence[str]:
        return self._open[low, high].added_cuts if (low, high) in self._open else ()

    def divide(self, low: int, high: int, scope: GroupScope, cuts: Sequence[str]) -> None:
        """Keep a part divided while its window is open. As a whole, it would lack states and time out again."""
        if (window := self._open.get((low, high))) is None or len(window.added_cuts) + len(cuts) > ADDED_CUTS_MAX:
            return
        window.added_cuts += cuts
        window.keys.discard(key := self._key(low, scope))
        self._states.pop(key)

    def settlement(self, low: int, high: int, scope: GroupScope) -> Settlement | None:
        """Return the states for a query of some groups in [low, high], if that is an open window."""
        if (window := self._open.get((low, high))) is None or window.is_unsuitable:
            return None
        states = self._states.get(self._key(low, scope))
        return Settlement(window.settled_before, states if isinstance(states, SettledStates) else None)

    def keep(self, low: int, high: int, scope: GroupScope, settlement: Settlement) -> None:
        """Keep the states that a query has computed."""
        if (window := self._open.get((low, high))) is None:
            return
        window.is_unsuitable = settlement.is_unsuitable and scope.chosen.is_all
        if (states := settlement.states) is not None:
            window.keys.add(key := self._key(low, scope))
            # If the parts of a window displaced each other in turn, none would ever find its states.
            self._states.put(key, states, states.size, evict_first=settlement.earlier is None)

    def take_written(self, low: int, high: int, scope: GroupScope) -> list[RowBatch] | None:
        """Forget the view's rows that a slice may overwrite. Return them if they are exactly those of the slice."""
        rows = None
        for (first, last), window in self._open.items():
            for key, other in list(window.written.items()):
                if first <= high and low <= last and other.may_overlap(scope):
                    del window.written[key]
                    cached = self._states.pop(key)
                    if (first, last, other) == (low, high, scope) and isinstance(cached, list):
                        rows = cached
        return rows

    def keep_written(self, low: int, high: int, scope: GroupScope, rows: list[RowBatch]) -> None:
        """Keep the rows that the view now has. Reading them would merge all versions that refreshes have written."""
        # `follow` looks for changes only at the start, but a repeated hour of local time has further labels.
        has_one_label = all((np.asarray(batch.columns[self._time_column].values) == low).all() for batch in rows)
        if (window := self._open.get((low, high))) is not None and has_one_label:
            key = "written", self._key(low, scope)
            window.written[key] = scope
            self._states.put(key, rows, sum(batch.nbytes for batch in rows), evict_first=True)
