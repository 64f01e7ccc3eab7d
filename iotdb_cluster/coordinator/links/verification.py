"""Compares time ranges of all tables of a link although no change is known there, for VERIFY LINK and once a day."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial

from iotdb_cluster.cluster.transport.link_messages import TableVerification
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.time_ranges import ALL_TIME, Intervals, coarsen, intersect, subtract, unite
from iotdb_cluster.coordinator.links.backlog import TableBacklog
from iotdb_cluster.coordinator.links.bundles import Step
from iotdb_cluster.coordinator.links.comparison import ALL_ATTRIBUTES, Compared, Comparer, Mode, SliceQueue
from iotdb_cluster.coordinator.links.linked_table import DeclaredTable
from iotdb_cluster.coordinator.links.progress import Waiter
from iotdb_cluster.coordinator.links.selected_cells import SelectionSet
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
    # The times with a warning about kept rows at the start, except those in which such rows were found again.
    resolved_deletes: Intervals = ()
    resolved_values: Intervals = ()
    is_compared: bool = False
    result: TableVerification | None = None

    def keep_warnings(self, deletes: Intervals, values: Intervals) -> None:
        """Leave the warnings about kept rows and values in place at these times."""
        self.resolved_deletes = subtract(self.resolved_deletes, deletes)
        self.resolved_values = subtract(self.resolved_values, values)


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
            if verified.tracked != table.declared.tracked:
                self._tables[key] = _VerifiedTable(table.declared.tracked)
            elif verified.result is None and (verified.is_compared or table.progress.error is not None):
                verified.result = _finish_table(table, verified)
        results = [verified.result for verified in self._tables.values() if verified.result is not None]
        return results if len(results) == len(self._tables) else None

    def steps(self, tables: Mapping[int, TableBacklog], now_ms: float) -> Iterator[Step]:
        """Yield the next step of each table, except those that have to finish other work first."""
        for key, table in tables.items():
            verified = self._tables.get(key)
            if verified is not None and verified.result is None and table.is_complete and now_ms >= table.retry_ms:
                yield partial(table.run, partial(self._compare_slice, table, verified))

    async def _start(self, declared: DeclaredTable, verified: _VerifiedTable) -> SliceQueue:
        """Return a table's slices. Before a break, the center's rows count only from the edge's first one on."""
        copy = declared.copy
        attributes = [ALL_ATTRIBUTES] if declared.table.attributes else []
        first = declared.horizon
        if first > INT64_MIN and (first_row := await self._comparer.first_row_time(declared, first)) is not None:
            first = first_row
        relevant = unite([((first, INT64_MAX),), declared.center_ranges(copy.kept_deletes)])
        verified.resolved_deletes = intersect([copy.kept_deletes, self._ranges])
        verified.resolved_values = intersect([copy.kept_values, self._ranges])
        retained = ((declared.first_retained(), INT64_MAX),)
        return SliceQueue(intersect([declared.center_ranges(self._ranges), relevant, retained]), attributes)

    async def _compare_slice(self, table: TableBacklog, verified: _VerifiedTable) -> Compared | None:
        declared = table.declared
        if verified.queue is None:
            verified.queue = await self._start(declared, verified)
        hidden = table.postponed.hidden_times()

        async def changing(times: Intervals) -> Intervals:
            unsettled = await self._pending(declared.table.id)
            if self.waiter is None:  # its warning would outlast the acceptance of held deletes by up to a day
                unsettled = unite([unsettled, table.unsent_delete_times])
            ranges = intersect([times, declared.center_ranges(unsettled)])
            verified.changing = coarsen(unite([verified.changing, declared.local_ranges(ranges)]), RANGES_MAX)
            return ranges

        mode = Mode(False, counts_surplus=True, changing=changing, deleted=SelectionSet(unspecified=ALL_TIME))
        if (compared := await self._comparer.step(declared, verified.queue, mode)) is not None:
            repaired = compared.repaired
            rows = 0 if compared.piece.of_attributes else compared.rows
            kept = repaired.kept + repaired.protected
            verified.counts.update(rows=rows, repaired=repaired.written, surplus=repaired.surplus, kept=kept)
            if intersect([compared.piece.times, declared.center_ranges(table.unsent_delete_times)]):
                unexplained = max(0, table.progress.held_rows - verified.counts["held"])
                verified.counts["held"] += min(repaired.surplus, unexplained)
            # Once an undo has ended a break, the rows that were kept count as surplus.
            has_surplus = repaired.surplus and not compared.piece.of_attributes
            remaining = unite([repaired.protected_times, compared.piece.times if has_surplus else ()])
            different = compared.piece.times if repaired.kept else ()
            verified.keep_warnings(declared.local_ranges(remaining), declared.local_ranges(different))
        hidden = unite([hidden, table.postponed.hidden_times()])
        verified.keep_warnings(hidden, hidden)  # what is hidden has not been compared
        if not verified.queue:
            resolved = verified.resolved_deletes, verified.resolved_values
            await declared.forget_kept(*(subtract(times, verified.changing) for times in resolved))
            verified.is_compared = True
        return compared


def _finish_table(table: TableBacklog, verified: _VerifiedTable) -> TableVerification:
    rows, repaired, surplus, kept = (verified.counts[name] for name in ("rows", "repaired", "surplus", "kept"))
    name = table.declared.name
    error = table.progress.error
    if error is None:
        table.progress.repaired_rows = repaired
        table.progress.surplus_rows = surplus - verified.counts["held"]  # those have a finding that ends by itself
    if repaired or surplus:
        logger.warning("verified %s: %d rows were repaired, and %d are only at the center", name, repaired, surplus)
    return TableVerification(name, rows, repaired, surplus, kept, verified.changing, error)
