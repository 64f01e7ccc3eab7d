"""The values that the center's copy of a table may have, by the rules of docs/replication-reference.md.

Until either end loses data, they are those of the edge. Afterwards some cells may have several, and each check narrows
them down to the one that it has seen.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable
from itertools import product

from tests.installation.model import FIELDS, Key, Row, State, States

Cell = tuple[Key, str]
Value = float | str | None
COLUMNS = ("site", *FIELDS)  # the first has a value whenever the row exists


def _cells(rows: Iterable[Row]) -> dict[Cell, Value]:
    return {(row.key, column): getattr(row, column) for row in rows for column in COLUMNS}


class CopyModel:
    """The rows of one table that the edge has sent. No correction may share a round with a break."""

    def __init__(self, start_ms: int) -> None:
        self.horizon = 0  # the center's lies between the start and this, after a break
        self._start_ms = start_ms
        self._breaks = 0
        self._has_certain_break = False
        self._center_losses = 0
        self._all_values: defaultdict[Cell, set[Value]] = defaultdict(set)
        self.settle([], [])

    def settle(self, at_edge: Iterable[Row], at_center: Iterable[Row]) -> None:
        """Begin a round with the rows that were checked."""
        self._at_edge = _cells(at_edge)
        self._at_center = _cells(at_center)
        self._recent_values: defaultdict[Cell, set[Value]] = defaultdict(set)
        self._is_broken = False
        self._has_overwrites = False
        self._is_center_lost = False

    @property
    def has_lost(self) -> bool:
        """Whether either end has ever lost data."""
        return bool(self._breaks or self._center_losses)

    @property
    def has_just_lost(self) -> bool:
        return self._is_broken or self._is_center_lost

    def record(self, states: Iterable[State]) -> None:
        """Record states that rows may have had at the edge in this round."""
        for row, column in product(filter(None, states), COLUMNS):
            if (value := getattr(row, column)) is not None:
                self._recent_values[row.key, column].add(value)
                self._all_values[row.key, column].add(value)

    def record_break(self, now_ms: int, *, is_undone: bool = False) -> None:
        """Record that the center has learned of a loss at the edge.

        If the loss `is_undone`, the link may never have seen it, and its round may have overwritten old rows.
        """
        self._has_overwrites |= is_undone
        self._has_certain_break |= not is_undone
        self._breaks += 1
        self._is_broken = True
        self.horizon = now_ms

    def record_center_loss(self, now_ms: int) -> None:
        """Record that the edge has learned of a loss at the center, which may have noticed a break again."""
        self._center_losses += 1
        self._is_center_lost = True
        self.horizon = now_ms if self._breaks else 0

    def states(self, live: Collection[Row], expired: Collection[Row]) -> States:
        """Return the possible states after FLUSH LINK, given the rows of the edge."""
        self.record([*live, *expired])
        at_edge = _cells([*live, *expired])
        unrecoverable = {row.key for row in expired if self._center_losses}

        def allowed(cell: Cell) -> set[Value]:
            if cell[0] in unrecoverable:
                return (
                    {None, *self._all_values[cell]}
                    if self.has_just_lost
                    else {at_edge[cell], self._at_center.get(cell)}
                )
            value = at_edge.get(cell)
            return self._in_place_of_null(cell) if value is None else self._in_place_of(cell, value)

        states = {}
        for time, unit in {key for key, _ in self._all_values}:
            versions = product(*(allowed(((time, unit), column)) for column in COLUMNS))
            states[time, unit] = frozenset(Row(time, site, unit, *rest) if site else None for site, *rest in versions)
        return states

    def _in_place_of(self, cell: Cell, value: Value) -> set[Value]:
        (time, _), _ = cell
        seen = self._at_center.get(cell)
        if time > self.horizon or (value != self._at_edge.get(cell) and not self.has_just_lost):
            return {value}
        if self._is_center_lost:
            return self._all_values[cell]
        # History adds only missing values. From the second break on, a restored edge may also have unsent overwrites.
        if (
            self._is_broken
            and self._breaks == 1
            and not self._has_overwrites
            and seen is not None
            and time < self._start_ms
        ):
            return {seen}
        return {seen, *self._recent_values[cell]} - {None}

    def _in_place_of_null(self, cell: Cell) -> set[Value]:
        (time, _), _ = cell
        seen = self._at_center.get(cell)
        if self._is_center_lost:  # deleted rows return
            return {None, *self._all_values[cell]}
        if self._is_broken or time <= self.horizon:
            kept = {seen, *self._recent_values[cell]}
            return kept if time < self._start_ms and self._has_certain_break else kept | {None}
        # A surplus value from an earlier loss stays until a statement selects it.
        return {None, seen} if self._at_edge.get(cell) is None else {None}
