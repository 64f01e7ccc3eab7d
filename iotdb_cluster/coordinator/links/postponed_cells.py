"""Keeps the parts of selections that a link cannot send now, but must send if a mistake is corrected."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from iotdb_cluster.cluster.maintenance import SourceTtls, source_databases
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.cutoffs import Cutoffs
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.common.time_ranges import ALL_TIME, Intervals, intersect
from iotdb_cluster.coordinator.links.linked_table import DeclaredTable
from iotdb_cluster.data.link_selections import CellSelection, part_of
from iotdb_cluster.data.link_tracking import NO_CHANGES, TableChanges
from iotdb_cluster.tables.catalog import Category
from iotdb_cluster.tables.layout import attribute_key, field_series

_NO_CUTOFFS = Cutoffs.uniform(INT64_MIN)


class _Absent(NamedTuple):
    """What can return: the `series` of dropped columns, and the rows at some `times` before the `cutoffs`."""

    series: frozenset[str]
    times: Intervals
    cutoffs: Cutoffs

    def parts(self, selection: CellSelection) -> Iterator[CellSelection]:
        """Yield what a selection has of it. Patterns are narrowed, as they also match rows that the center adds."""
        # A deleted row that was written again stays at the center, with its values in the dropped columns.
        series = self.series if selection.series is None else self.series.intersection(selection.series)
        span = selection.low, selection.high
        hidden = intersect([(span,), self.times]) if selection.removes and not selection.of_attributes else ()
        if not selection.patterns:
            yield from [selection] if series or hidden else ()
            return
        if series:
            yield part_of(selection, *span, tuple(sorted(series)))
        for low, high in hidden:
            is_unchanged = selection.origin and high == selection.high  # or it would be replaced as time passes
            yield selection if is_unchanged else part_of(selection, low, high, selection.series)


class PostponedCells:
    """The selected cells of one table that are in a dropped column, or hidden during a grace period.

    They are no work, but stay `outstanding` for as long as the column or the rows can return.
    """

    def __init__(self, node: NodeContext, table: DeclaredTable) -> None:
        self._node = node
        self._table = table
        self._clear()

    def _clear(self) -> None:
        self._parts: dict[tuple[str, tuple[str, ...] | None], CellSelection] = {}  # by origin and series
        self._deleted = NO_CHANGES
        # If anything that these leave out returns, the parts are sent.
        self._dropped = frozenset[str]()
        self._cutoffs = _NO_CUTOFFS

    @property
    def outstanding(self) -> TableChanges:
        flag = any(item.of_attributes for item in self._parts.values())
        selections = tuple(self._parts.values())
        return self._deleted | TableChanges(attributes=flag, attributes_removed=flag, selections=selections)

    def _absent(self) -> _Absent:
        node, table = self._node, self._table.table
        state = node.meta.state
        series = frozenset(
            name
            for column in state.undo.dropped_columns(table.id)
            for name in (field_series(column) if column.category is Category.FIELD else [attribute_key(column)])
        )
        databases = source_databases(state, table)
        if not (state.grace.steps or any(database.id in state.grace.holds for database in databases)):
            return _Absent(series, (), _NO_CUTOFFS)
        trusted_ms = node.clock.without_steps(state.grace, node.world.clock.wall_ms())
        earlier = SourceTtls.of_policies(table, list(map(node.erasure_policy, databases)))
        cutoffs = self._table.cutoffs()
        times = earlier.cutoffs(trusted_ms, node.settings.timestamp_precision).until(cutoffs)
        return _Absent(series, times, cutoffs)

    def hidden_times(self) -> Intervals:
        """Return the times at which this edge may lack rows or values that can return."""
        absent = self._absent()
        return ALL_TIME if absent.series else absent.times

    def add(self, changes: TableChanges) -> None:
        """Keep what cannot be sent of some deletes and overwrites."""
        if changes.selections or changes.deleted:
            self._add(changes, self._absent())

    def _add(self, changes: TableChanges, absent: _Absent) -> None:
        if not (absent.series or absent.times):
            return
        can_narrow = self._node.meta.state.features.exact_undo
        selections = (selection for selection in changes.selections if can_narrow or not selection.patterns)
        for part in (part for selection in selections for part in absent.parts(selection)):
            known = self._parts.get(key := (part.origin or part.id, part.series), part)
            low, high = min(known.low, part.low), max(known.high, part.high)
            self._parts[key] = (
                known if (low, high) == (known.low, known.high) else part_of(part, low, high, part.series)
            )
        deleted = changes.deleted if absent.series else intersect([changes.deleted, absent.times])
        self._deleted |= TableChanges(deleted=deleted)
        if self._parts or self._deleted:
            self._dropped |= absent.series
            self._cutoffs |= absent.cutoffs

    def _is_merging(self) -> bool:
        """Whether an undo has yet to end the break of an interim column, which would protect the center's values."""
        merges = (merge for record in self._node.meta.state.undo.unfinished for merge in record.table_merges)
        return any(merge.target_id in self._table.tracked.databases for merge in merges)

    def follow(self, unsent: TableChanges) -> bool:
        """Adapt to a change of the meta state. Return whether the outstanding changes must be claimed and sent."""
        if (earlier := self.outstanding) and not self._is_merging():
            absent = self._absent()
            is_due = not (self._dropped <= absent.series and self._table.cutoffs().covers(self._cutoffs))
            self._clear()
            self._add(unsent | earlier, absent)
            return is_due
        self.add(unsent)
        return False
