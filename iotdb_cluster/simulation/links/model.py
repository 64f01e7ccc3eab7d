"""A model of one linked table: the rows of the edge, and the values that the center may have for each cell.

Until either end loses data, that is exactly the edge's value, or the last one before it expired. Afterwards the rules
of docs/design/links.md allow several, and each comparison narrows them down to the one that it has seen. Rows that
were loaded at the center must stay until a statement at the edge selects them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from copy import deepcopy
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN

ROW: Final = ""  # a column with the value 1 in every row


class Cell(NamedTuple):
    """A field of a row, by its name at the center."""

    time: int
    device: str
    column: str


class Delete(NamedTuple):
    """The cells that a statement has selected for removal: one `column`, or else whole rows."""

    device: str
    low: int = INT64_MIN
    high: int = INT64_MAX
    column: str | None = None

    def selects(self, cell: Cell) -> bool:
        return cell.device == self.device and self.low <= cell.time <= self.high and self.column in (None, cell.column)


@dataclass(slots=True)
class EdgeTable:
    """A table at the edge. `cells` includes the rows before `cutoff`, which have expired.

    `names` has the edge's name of each field, by the center's, and is empty if the table does not exist. The cells in
    `changed` and `deleted` may still be in the trackers.
    """

    names: dict[str, str] = field(default_factory=dict)
    cells: dict[Cell, int] = field(default_factory=dict)
    attributes: dict[str, str] = field(default_factory=dict)
    cutoff: int = INT64_MIN
    changed: set[Cell] = field(default_factory=set)
    deleted: list[Delete] = field(default_factory=list)

    def rows(self, low: int = INT64_MIN, high: int = INT64_MAX, device: str | None = None) -> list[Cell]:
        return [
            cell
            for cell in self.cells
            if cell.column == ROW and low <= cell.time <= high and device in (None, cell.device)
        ]


class TableModel:
    """The model of one table. Call its methods after the edge has acknowledged the corresponding statement."""

    def __init__(self) -> None:
        self.edge = EdgeTable()
        self._possible: defaultdict[Cell, set[int | None]] = defaultdict(lambda: {None})
        self._written: defaultdict[Cell, set[int | None]] = defaultdict(lambda: {None})  # at any time
        self._written_attributes: set[tuple[str, str | None]] = set()
        self._due: set[Cell] = set()  # changed since the last comparison or loss
        self._due_devices: set[str] = set()  # the same for attributes
        self._protected: set[Cell] = set()  # the center had these at a break
        self._exact_from = INT64_MIN  # no horizon is later; INT64_MAX until a comparison follows a break
        self.has_lost = False

    # --- statements ---------------------------------------------------------------------------------------------------

    def write(self, time: int, device: str, values: Mapping[str, int | None]) -> None:
        """Insert or update a row. None removes a value."""
        edge = self.edge
        for column, value in {ROW: 1, **values}.items():
            cell = Cell(time, device, column)
            if value is None:
                self.delete(Delete(device, time, time, column))
                continue
            self._due.add(cell)
            self._written[cell].add(value)
            self._possible[cell].add(value)
            edge.cells[cell] = value
            edge.changed.add(cell)

    def delete(self, delete: Delete) -> None:
        removed = list(filter(delete.selects, self.edge.cells))
        for cell in removed:
            del self.edge.cells[cell]
        self._due.update(removed)
        self.edge.deleted.append(delete)
        self._allow_removals()

    def load_at_center(self, time: int, device: str, values: Mapping[str, int]) -> None:
        """Insert a row at the center that the edge has never had."""
        for column, value in {ROW: 1, **values}.items():
            self._possible[Cell(time, device, column)] = {value}
            self._written[Cell(time, device, column)].add(value)
        self._allow_removals()

    def set_attribute(self, device: str, value: str | None) -> None:
        if value != self.edge.attributes.get(device):
            self._due_devices.add(device)
        self._written_attributes.add((device, value))
        if value is None:
            self.edge.attributes.pop(device, None)
        else:
            self.edge.attributes[device] = value

    def drop_column(self, column: str) -> None:
        edge = self.edge
        del edge.names[column]
        edge.cells = {cell: value for cell, value in edge.cells.items() if cell.column != column}
        self._due = {cell for cell in self._due if cell.column != column}

    def _allow_values(self, cells: Iterable[Cell]) -> None:
        for cell in cells:
            self._possible[cell].add(self.edge.cells[cell])

    def _allow_removals(self) -> None:
        edge = self.edge
        for cell, values in self._possible.items():
            is_compared = cell.column in edge.names or cell._replace(column=ROW) not in edge.cells
            is_surplus = is_compared and cell not in edge.cells and cell not in self._protected
            if is_surplus and cell.time >= edge.cutoff and any(delete.selects(cell) for delete in edge.deleted):
                values.add(None)

    # --- losses -------------------------------------------------------------------------------------------------------

    def break_edge(self, earlier: EdgeTable, now_ms: int) -> None:
        """Replace the edge's table with an earlier, new or missing one. The center must keep what it has."""
        self._forget_changes()
        self._exact_from = INT64_MAX
        self._protected |= {
            cell for cell, values in self._possible.items() if cell.time < now_ms and None not in values
        }
        edge = self.edge = deepcopy(earlier)
        self._allow_values(
            cell for cell in edge.cells if cell.time >= now_ms or cell in edge.changed or None in self._possible[cell]
        )
        self._allow_removals()

    def roll_back_center(self) -> None:
        """Let the center return to an earlier state, which also revives the rows that were deleted since."""
        self._forget_changes()
        self._protected.clear()
        self._possible.update(deepcopy(self._written))
        if self._exact_from > INT64_MIN:  # it may notice an earlier break again
            self._exact_from = INT64_MAX

    def _forget_changes(self) -> None:
        self.has_lost = True
        self._due.clear()
        self._due_devices.clear()

    # --- comparisons --------------------------------------------------------------------------------------------------

    def check(self, cells: Mapping[Cell, int], attributes: Mapping[str, str | None], horizon: int) -> None:
        """Check the center's table after a FLUSH LINK. Its horizon is at most `horizon`. Raises AssertionError."""
        if self._exact_from == INT64_MAX and self.edge.names:
            self._exact_from = horizon
        for cell in sorted({*self._possible, *cells}):
            if cells.get(cell) not in (allowed := self._allowed(cell)):
                raise AssertionError(
                    f"the center has {cells.get(cell)} in {cell} instead of {sorted(allowed, key=str)}; the edge has "
                    f"{self.edge.cells.get(cell)}, its cutoff is {self.edge.cutoff}, and the horizon {self._exact_from}"
                )
            self._possible[cell] = {cells.get(cell)}
        present = {row.device for row in self.edge.rows(self.edge.cutoff)}
        for device, value in attributes.items():
            expected = self.edge.attributes.get(device)
            is_exact = device in present and (device in self._due_devices or not self.has_lost)
            is_exact &= expected is not None or self._exact_from == INT64_MIN  # after a break, none is removed
            if value != expected and (is_exact or (value and (device, value) not in self._written_attributes)):
                raise AssertionError(f"the center has the attribute {value} for {device} instead of {expected}")
        self._due.clear()
        self._due_devices.clear()

    def _allowed(self, cell: Cell) -> set[int | None]:
        value = self.edge.cells.get(cell)
        has_expired = cell.time < self.edge.cutoff
        is_exact = cell.time >= self._exact_from and not has_expired
        if value is None:
            return {None} if is_exact and cell in self._due else self._possible[cell]
        if is_exact or cell in self._due:
            return {value}
        return self._possible[cell] if has_expired else self._possible[cell] - {None}

    def release_ranges(self) -> None:
        """Record that the trackers are empty."""
        self.edge.changed.clear()
        self.edge.deleted.clear()
