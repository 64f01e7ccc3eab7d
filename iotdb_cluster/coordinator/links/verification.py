"""Compares time ranges of all tables of a link although no change is known there, for VERIFY LINK and once a day."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial

from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.cluster.transport.link_messages import TableVerification
from iotdb_cluster.common.time_ranges import Intervals, coarsen, intersect, unite
from iotdb_cluster.coordinator.links.backlog import TableBacklog
from iotdb_cluster.coordinator.links.bundles import Step
from iotdb_cluster.coordinator.links.comparison import ALL_ATTRIBUTES, Comparer, Mode, SliceQueue
from iotdb_cluster.coordinator.links.progress import Waiter
from iotdb_cluster.data.changed_ranges import RANGES_MAX
from iotdb_cluster.data.link_tracking import TrackedTable

logger = logging.getLogger(__name__)


@dataclass(slots=True)
class _VerifiedTable:
    """The position and the findings of a verification in one table."""

    tracked: TrackedTable  # if this changes, the center may have lost rows that were already compared
    queue: SliceQueue | None = None
    counts: Counter[str] = field(default_factory=Counter)
    changing: Intervals = ()
    result: TableVerification | None = None


class Verification:
    """One verification of all tables. `pending` returns the times of a table that have changed since the last claim.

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
        self._tables = {key: _VerifiedTable(table.declared.tracked) for key, table in tables.items()}

    def results(self, tables: Mapping[int, TableBacklog]) -> list[TableVerification] | None:
        """Return the results for those tables that still exist, or None while any of them has work left."""
        self._tables = {key: verified for key, verified in self._tables.items() if key in tables}
        for key, verified in self._tables.items():
            table = tables[key]
            is_compared = verified.queue is not None and not verified.queue
            if verified.tracked != table.declared.tracked:
                self._tables[key] = _VerifiedTable(table.declared.tracked)
            elif verified.result is None and (is_compared or table.progress.error is not None):
                verified.result = _finish_table(table, verified)
        results = [verified.result for verified in self._tables.values() if verified.result is not None]
        return results if len(results) == len(self._tables) else None

    def steps(self, tables: Mapping[int, TableBacklog], now_ms: float) -> Iterator[Step]:
        """Yield the next step of each table, except those that have to finish other work first."""
        for key, table in tables.items():
            verified = self._tables.get(key)
            if verified is not None and verified.result is None and table.is_complete and now_ms >= table.retry_ms:
                yield partial(self._compare_slice, table, verified)

    async def _compare_slice(self, table: TableBacklog, verified: _VerifiedTable) -> None:
        declared = table.declared
        if verified.queue is None:
            attributes = [ALL_ATTRIBUTES] if declared.table.attributes else []
            retained = intersect([declared.center_ranges(self._ranges), ((declared.first_retained(), INT64_MAX),)])
            verified.queue = SliceQueue(retained, attributes)
        queue = verified.queue

        async def changing(times: Intervals) -> Intervals:
            ranges = intersect([times, declared.center_ranges(await self._pending(declared.table.id))])
            verified.changing = coarsen(unite([verified.changing, declared.local_ranges(ranges)]), RANGES_MAX)
            return ranges

        mode = Mode(overwrites=False, counts_surplus=True, changing=changing)
        if (compared := await table.run(lambda: self._comparer.step(declared, queue, mode))) is not None:
            repaired = compared.repaired
            rows = 0 if compared.piece.of_attributes else compared.rows
            verified.counts.update(rows=rows, repaired=repaired.written, surplus=repaired.surplus, kept=repaired.kept)


def _finish_table(table: TableBacklog, verified: _VerifiedTable) -> TableVerification:
    rows, repaired, surplus, kept = (verified.counts[name] for name in ("rows", "repaired", "surplus", "kept"))
    name = table.declared.name
    error = table.progress.error
    if error is None:
        table.progress.repaired_rows = repaired
        table.progress.surplus_rows = surplus
    if repaired or surplus:
        logger.warning("verified %s: %d rows were repaired, and %d are only at the center", name, repaired, surplus)
    return TableVerification(name, rows, repaired, surplus, kept, verified.changing, error)
