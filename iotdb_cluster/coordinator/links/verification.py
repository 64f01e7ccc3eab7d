"""Compares time ranges of all tables of a link although no change is known there, for VERIFY LINK and once a day."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping

from iotdb_cluster.cluster.transport.link_messages import TableVerification
from iotdb_cluster.common.time_ranges import Intervals, coarsen, intersect, unite
from iotdb_cluster.coordinator.links.backlog import TableBacklog
from iotdb_cluster.coordinator.links.comparison import ALL_ATTRIBUTES, Comparer, Mode, SliceQueue
from iotdb_cluster.coordinator.links.progress import Waiter
from iotdb_cluster.data.changed_ranges import RANGES_MAX

logger = logging.getLogger(__name__)


class Verification:
    """One verification, table by table. `pending` returns the times of a table that have changed since the last claim.

    Without a `waiter`, it is the daily one.
    """

    def __init__(
        self,
        comparer: Comparer,
        tables: Mapping[int, TableBacklog],
        ranges: Intervals,
        pending: Callable[[int], Awaitable[Intervals]],
        waiter: Waiter | None,
    ) -> None:
        self._comparer = comparer
        self._ranges = ranges
        self._pending = pending
        self.waiter = waiter
        self._remaining = sorted(tables, key=lambda key: tables[key].declared.name, reverse=True)
        self._queue: SliceQueue | None = None
        self._counts = Counter[str]()
        self._changing: Intervals = ()
        self.results: list[TableVerification] = []

    @property
    def is_done(self) -> bool:
        return not self._remaining

    async def step(self, tables: Mapping[int, TableBacklog], now_ms: float) -> bool:
        """Compare one slice. Return False if the present table has to finish other work first."""
        table = tables.get(self._remaining[-1]) if self._remaining else None
        if table is None or table.progress.error is not None or (self._queue is not None and not self._queue):
            self._finish_table(table)
            return True
        if not table.is_complete or now_ms < table.retry_ms:
            return False
        declared = table.declared
        if self._queue is None:
            attributes = [ALL_ATTRIBUTES] if declared.table.attributes else []
            self._queue = SliceQueue(declared.center_ranges(self._ranges), attributes)
        queue = self._queue

        async def changing(times: Intervals) -> Intervals:
            ranges = intersect([times, declared.center_ranges(await self._pending(declared.table.id))])
            self._changing = coarsen(unite([self._changing, declared.local_ranges(ranges)]), RANGES_MAX)
            return ranges

        mode = Mode(overwrites=False, counts_surplus=True, changing=changing)
        if (compared := await table.run(lambda: self._comparer.step(declared, queue, mode))) is not None:
            repaired = compared.repaired
            rows = 0 if compared.piece.of_attributes else compared.rows
            self._counts.update(rows=rows, repaired=repaired.written, surplus=repaired.surplus, kept=repaired.kept)
        return True

    def _finish_table(self, table: TableBacklog | None) -> None:
        if table is not None:  # otherwise it was dropped
            rows, repaired, surplus, kept = (self._counts[name] for name in ("rows", "repaired", "surplus", "kept"))
            name = table.declared.name
            error = table.progress.error
            self.results.append(TableVerification(name, rows, repaired, surplus, kept, self._changing, error))
            if error is None:
                table.progress.repaired_rows = repaired
                table.progress.surplus_rows = surplus
            if repaired or surplus:
                logger.warning(
                    "verified %s: %d rows were repaired, and %d are only at the center", name, repaired, surplus
                )
        del self._remaining[-1:]
        self._queue = None
        self._counts.clear()
        self._changing = ()
