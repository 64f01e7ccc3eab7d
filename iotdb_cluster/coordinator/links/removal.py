"""Passes an edge's deletes on: counts the center's rows that they select, asks, and then removes them."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.time_ranges import intersect, unite
from iotdb_cluster.coordinator.links.comparison import Compared, Comparer, Mode, SliceQueue
from iotdb_cluster.coordinator.links.connection import CenterConnection
from iotdb_cluster.coordinator.links.linked_table import DeclaredTable
from iotdb_cluster.coordinator.links.progress import TableProgress
from iotdb_cluster.coordinator.links.selected_cells import SelectedCells, SelectionSet, device_slices
from iotdb_cluster.data.link_tracking import NO_CHANGES, TableChanges
from iotdb_cluster.links.messages import Announce, Decision, Repaired
from iotdb_cluster.links.rows import TableMapping
from iotdb_cluster.links.slices import PARTS_MAX, Slice
from iotdb_cluster.runtime.world import Pool

logger = logging.getLogger(__name__)

PAUSE_PER_COUNT = 10  # times the duration of a count, before held deletes are counted again
RECOUNT_MS_MIN = 60_000


@dataclass(slots=True)
class _Count:
    """The center's rows that some deletes select, as far as they have been counted."""

    deletes: TableChanges
    horizons: tuple[int, int]  # of the table and of its sources; the count is void if either moves
    versions: tuple[str, str]  # of the table at both ends; unless one changes, only a rejection moves a horizon
    began_ms: float
    selected: SelectionSet
    uncounted: SliceQueue = field(default_factory=SliceQueue)
    surplus: SliceQueue = field(default_factory=SliceQueue)  # where `rows` are left to remove
    rows: int = 0
    newest: int = INT64_MIN
    is_unproven: bool = False
    is_allowed: bool = False
    is_held: bool = False
    is_outdated: bool = False  # changes since it began may have altered the result
    is_recount_due: bool = False  # unless the center has decided meanwhile

    def add(self, repaired: Repaired) -> None:
        self.rows += repaired.surplus
        self.newest = max(self.newest, repaired.newest_surplus)
        self.is_unproven |= repaired.is_unproven


class Removal:
    """The deletes of one table. For a materialized view, `sources` returns those of the linked tables that it reads."""

    def __init__(
        self,
        node: NodeContext,
        connection: CenterConnection,
        comparer: Comparer,
        table: DeclaredTable,
        progress: TableProgress,
        sources: Callable[[], Sequence[Removal]],
    ) -> None:
        self._clock = node.world.clock
        self._workers = node.world.workers
        self._connection = connection
        self._comparer = comparer
        self._table = table
        self._progress = progress
        self._sources = sources
        self._waiting = NO_CHANGES  # recorded since the count began
        self._count: _Count | None = None
        self._has_asked = False  # in this round
        self._recount_ms = 0.0
        self.held_rows = 0
        self.hold_advice: str | None = None  # None if the center waits for a decision on this table

    @property
    def outstanding(self) -> TableChanges:
        return self._waiting | (self._count.deletes if self._count else NO_CHANGES)

    @property
    def has_work(self) -> bool:
        return bool(self._waiting or self._count or self._table.holds_deletes) and not self._has_asked

    @property
    def is_ready(self) -> bool:
        """Whether there is a step to do now. A view first waits for the center's response to its sources' deletes."""
        return self.has_work and not any(item.has_work and item._progress.error is None for item in self._sources())

    def begin_round(self, changes: TableChanges, *, is_awaited: bool) -> None:
        """Add the deletes of a claim. If the center holds earlier ones, ask it again, or count again."""
        deletes = TableChanges(deleted=changes.deleted, selections=changes.selected(removes=True))
        self._waiting |= deletes
        is_due = is_awaited or self._clock.monotonic_ms() >= self._recount_ms
        if (count := self._count) is not None:
            written = self._table.center_ranges(changes.changed)
            counted = intersect([count.surplus.outstanding(), ((INT64_MIN, count.newest),)])
            count.is_outdated |= bool(deletes or intersect([written, counted]))
            # Unproven rows may have been sorted out at the center.
            if self._has_asked and is_due and (count.is_outdated or count.is_unproven):
                count.is_recount_due = True
        self._has_asked = False

    def _start_again(self) -> None:
        self._waiting = self.outstanding
        self._count = None

    def _horizons(self) -> tuple[int, int]:
        table = self._table
        table.source_horizon = max((source._table.horizon for source in self._sources()), default=INT64_MIN)
        return table.horizon, table.source_horizon

    async def step(self) -> Compared | None:
        mapping = await self._table.declare()
        count = self._count = self._count or await self._begin_count(mapping)
        if count.uncounted:
            compared = await self._count_slice(count)
            now_ms = self._clock.monotonic_ms()
            self._recount_ms = now_ms + max(RECOUNT_MS_MIN, PAUSE_PER_COUNT * (now_ms - count.began_ms))
            return compared
        if not count.is_allowed:
            await self._ask(count)
        elif count.surplus:
            return await self._remove(count)
        if count.is_allowed and not count.surplus:
            self._finish()
        return None

    async def _begin_count(self, mapping: TableMapping) -> _Count:
        table = self._table
        await table.confirm_read()  # the mapping must have every column that the deletes name
        deletes = self.outstanding
        selected = SelectionSet(deletes.selections, table.center_ranges(deletes.deleted))
        count = _Count(deletes, self._horizons(), table.versions, self._clock.monotonic_ms(), selected)
        cells = await self._workers.run(selected.cells, mapping, pool=Pool.LONG)
        if not deletes.deleted and (slices := await self._device_slices(cells)):
            count.uncounted.slices = slices
        else:
            times = unite([cells.times, selected.unspecified])
            count.uncounted.add(intersect([times, ((table.first_unexpired(), INT64_MAX),)]))
        self._waiting = NO_CHANGES
        return count

    async def _device_slices(self, cells: SelectedCells) -> list[Slice] | None:
        """Return slices of only the deleted devices, if one time range has all deletes."""
        first = max(self._table.first_unexpired(), self._table.first_wanted())
        times = intersect([cells.times, ((first, INT64_MAX),)])
        return await self._workers.run(device_slices, cells, *times[0], pool=Pool.LONG) if len(times) == 1 else None

    async def _count_slice(self, count: _Count) -> Compared | None:
        compared = await self._comparer.step(self._table, count.uncounted, Mode(False, True, deleted=count.selected))
        if compared is not None and compared.repaired.surplus:
            if compared.piece.parts == PARTS_MAX:
                count.surplus.slices.append(compared.piece)
            else:
                count.surplus.add(compared.piece.times)
            count.add(compared.repaired)
        return compared

    async def _ask(self, count: _Count) -> None:
        table = self._table
        source = next((item._table.name for item in self._sources() if count.rows and item.outstanding), None)
        is_allowed = source is None
        if is_allowed and (count.rows or table.holds_deletes) and self._horizons()[1] == count.horizons[1]:
            counted = count.rows, count.newest, count.horizons[0], count.is_unproven
            decision, _ = await self._connection.request(
                Announce(self._connection.token, table.key, *counted), Decision
            )
            table.horizon = decision.horizon
            is_allowed = decision.is_allowed
            table.holds_deletes = not is_allowed
        if self._horizons() != count.horizons:
            self._hold(0, None)
            if count.is_held and table.versions == count.versions:  # the center has rejected the deletes
                self._finish()
            else:
                self._start_again()
        elif count.is_recount_due and not is_allowed:
            self._start_again()
        else:
            count.is_allowed = is_allowed
            count.is_held = self._has_asked = not is_allowed
            self._hold(count.rows * count.is_held, source and f"it waits for the deletes of its source '{source}'")

    async def _remove(self, count: _Count) -> Compared | None:
        mode = Mode(False, True, count.rows, deleted=count.selected)
        compared = await self._comparer.step(self._table, count.surplus, mode)
        if compared is not None and compared.repaired.is_held:  # more rows were deleted since the count
            self._start_again()
        elif compared is not None:
            count.rows = max(0, count.rows - compared.repaired.surplus)
        return compared

    def _finish(self) -> None:
        self._count = None
        self._hold(0, None)

    def _hold(self, rows: int, advice: str | None) -> None:
        if rows and rows != self._progress.held_rows:
            text = "the deletion of %d rows of %s is held: %s"
            logger.warning(text, rows, self._table.name, advice or "the center has to accept it")
        self.held_rows = rows
        self.hold_advice = advice if rows else None
