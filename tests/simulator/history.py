"""Histories of client operations on the cells of one series, for the linearizability checker.

A cell is one timestamp of a series. Values are unique, so a read identifies the write that it saw. The times of calls
and responses are event numbers, since everything runs in one thread. An action's `apply` returns the next state, or
None if the action is a read that contradicts the state.
"""

from __future__ import annotations

from dataclasses import dataclass, field

type CellValues = tuple[float | None, ...]  # one value per cell; None if it has no point


@dataclass(frozen=True, slots=True)
class WriteCell:
    """A write that stores a value in one cell, replacing any earlier one."""

    cell: int
    value: float

    def apply(self, state: CellValues) -> CellValues | None:
        return (*state[: self.cell], self.value, *state[self.cell + 1 :])


@dataclass(frozen=True, slots=True)
class DeleteCells:
    """A delete that empties the cells from `first` to `last`, inclusive."""

    first: int
    last: int

    def apply(self, state: CellValues) -> CellValues | None:
        return (*state[: self.first], *((None,) * (self.last + 1 - self.first)), *state[self.last + 1 :])


@dataclass(frozen=True, slots=True)
class ReadCells:
    """A read that returned these values for the consecutive cells from `first` on."""

    first: int
    values: CellValues

    def apply(self, state: CellValues) -> CellValues | None:
        return state if state[self.first : self.first + len(self.values)] == self.values else None


@dataclass(frozen=True, slots=True)
class ReadLast:
    """A LAST query that returned this cell and value as the latest point; cell -1 means that there was none."""

    cell: int
    value: float | None

    def apply(self, state: CellValues) -> CellValues | None:
        if any(value is not None for value in state[self.cell + 1 :]):
            return None
        return state if self.cell < 0 or state[self.cell] == self.value else None


@dataclass(frozen=True, slots=True)
class CountCells:
    """A count query that found `number` points in the cells from `first` to `last`."""

    first: int
    last: int
    number: int

    def apply(self, state: CellValues) -> CellValues | None:
        count = sum(value is not None for value in state[self.first : self.last + 1])
        return state if count == self.number else None


type Action = WriteCell | DeleteCells | ReadCells | ReadLast | CountCells


@dataclass(frozen=True, slots=True)
class ClientOperation:
    """A client's action with the event numbers of its call and response.

    If `returned` is None, the outcome is unknown: the action may take effect at any later time, or never.
    """

    client: str
    invoked: int
    returned: int | None
    action: Action

    @property
    def is_change(self) -> bool:
        return isinstance(self.action, WriteCell | DeleteCells)


@dataclass(slots=True)
class SeriesHistory:
    """The operations of one series of `width` cells, in the order in which they ended.

    If the series is `narrow`, all cells lie in one shard, so a read of several cells is atomic.
    """

    width: int
    narrow: bool
    operations: list[ClientOperation] = field(default_factory=list)
    refused: int = 0


def project(operations: list[ClientOperation], cell: int) -> list[ClientOperation]:
    """Restrict a history to one cell, as operations on a one-cell series. LAST and count queries are left out."""
    projected: list[ClientOperation] = []
    for operation in operations:
        action = operation.action
        cell_action: Action | None = None
        if isinstance(action, WriteCell) and action.cell == cell:
            cell_action = WriteCell(0, action.value)
        elif isinstance(action, DeleteCells) and action.first <= cell <= action.last:
            cell_action = DeleteCells(0, 0)
        elif isinstance(action, ReadCells) and action.first <= cell < action.first + len(action.values):
            cell_action = ReadCells(0, (action.values[cell - action.first],))
        if cell_action is not None:
            projected.append(ClientOperation(operation.client, operation.invoked, operation.returned, cell_action))
    return projected
