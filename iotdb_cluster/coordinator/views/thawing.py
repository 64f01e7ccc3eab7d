"""Computes windows of a materialized view that have frozen since an earlier moment. Importing this loads Arrow."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import replace

from iotdb_cluster.common.blocks import times_of
from iotdb_cluster.common.cutoffs import Cutoffs
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.common.time_ranges import Intervals, coarsen, subtract, unite
from iotdb_cluster.coordinator.tables.view_binding import DerivedTableBinding
from iotdb_cluster.coordinator.views.changes import StaleRange
from iotdb_cluster.coordinator.views.earlier_cutoffs import cutoffs_at
from iotdb_cluster.coordinator.views.job_io import store_differences
from iotdb_cluster.coordinator.views.ranges import RangeRefresher, RefreshResult
from iotdb_cluster.coordinator.views.services import RefreshServices
from iotdb_cluster.coordinator.views.slices import SliceOutcome, SliceWriter
from iotdb_cluster.data.changed_ranges import RANGES_MAX
from iotdb_cluster.meta.freezing_history import Moment
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.table_sql.views.differences import RowDifferences
from iotdb_cluster.table_sql.views.scopes import EVERYTHING, NOTHING, GroupScope, LabelChoice
from iotdb_cluster.tables.catalog import Table


class ThawingWriter(SliceWriter):
    """Writes to a view as if nothing had expired or frozen since a moment. Create it on a worker.

    It runs on the leader of the meta group. `check()` raises if it must stop.
    """

    def __init__(
        self, services: RefreshServices, binding: DerivedTableBinding, moment: Moment, check: Callable[[], None]
    ) -> None:
        super().__init__(services, binding, Counter())
        self.reads.ignores_ttls = True
        self.moment = moment
        self._check = check
        self._frozen = Cutoffs.uniform(self.windows.domain[1])  # until the first confirmation
        self._spared = NOTHING
        self._different: Intervals | None = None  # while it only compares, the windows that it would change

    async def confirm_binding(self) -> None:
        self._check()
        await super().confirm_binding()
        view = self._node.meta.state.tables.current(self.binding.table)
        self._frozen = cutoffs_at(self._node, view, self.binding.sources, self.moment).all

    def _cutoffs_at(self, _now_ms: int, /) -> Cutoffs:
        return self._frozen if self._different is None else Cutoffs.uniform(INT64_MIN)

    async def refresh(self, low: int, high: int, scope: GroupScope, *, recurs: bool) -> SliceOutcome:
        return await super().refresh(low, high, replace(scope, spared=self._spared), recurs=recurs)

    async def _store(self, table: Table, differences: RowDifferences) -> int:
        if self._different is None:
            return await store_differences(self._services, table, differences, ignores_ttl=True)
        if not table.is_internal:
            self._different = await self._node.world.workers.run(self._with_windows_of, differences, pool=Pool.LONG)
        return INT64_MIN

    def _with_windows_of(self, differences: RowDifferences) -> Intervals:
        written = (self._windows_of(times_of(tablet)) for tablet in differences.tablets)
        deleted = self.windows.covering(unite([(times,) for times in differences.deletes]))
        return coarsen(unite([self._different or (), deleted, *written]), RANGES_MAX)

    async def _report_stalled(self, windows: Intervals) -> None:
        if self._different is None:
            await super()._report_stalled(windows)
        else:
            self._different = unite([self._different, windows])

    async def equal_windows(self, windows: Intervals) -> Intervals:
        """Return those of some frozen windows that equal the query on the rows which the source still has."""
        self._different = ()
        try:
            compared = (await self.thaw(windows, EVERYTHING, NOTHING)).refreshed if windows else ()
            return subtract(compared, self._different)
        finally:
            self._different = None

    async def thaw(self, windows: Intervals, groups: LabelChoice, spared: LabelChoice) -> RefreshResult:
        """Compute the `groups` that are not `spared` in some whole windows, without a time limit."""
        ranges, result = RangeRefresher(self._node, self), RefreshResult(is_complete=True)
        self._spared = spared
        await self.confirm_binding()
        await ranges.parts.count_devices()
        is_done = False
        while not is_done:
            is_done = await ranges.refresh([StaleRange(low, high, groups) for low, high in windows], result)
        return result
