"""A linearizability checker: searches for an order of a history's operations in which every read is correct.

Each operation must take effect between its call and its response. The search is Wing and Gong's, with Lowe's cache of
visited configurations, and three prunings that lose no valid order:

* A read that is correct in the current state is ordered at once, since it changes nothing.
* An operation with an unknown outcome is ordered as late as possible: right before a read that it makes correct (alone
  or with others) or, if it deletes several cells, before a change of one of them.
* Of two such changes with the same effect, only the older is tried. Values that no read saw count as equal.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from tests.simulator.history import (
    Action,
    CellValues,
    ClientOperation,
    DeleteCells,
    ReadCells,
    ReadLast,
    SeriesHistory,
    WriteCell,
    project,
)

STEPS_MAX = 200_000
OPERATIONS_SHOWN = 24
UNSEEN = -1.0


class NotLinearizable(AssertionError):
    """No order of the operations explains the results that the clients saw."""


class SearchLimitExceeded(AssertionError):
    """The linearizability search exceeded its step limit without a result."""


@dataclass(frozen=True, slots=True)
class _Configuration:
    """A state of the search: which operations have been ordered, and the resulting cell values.

    The first `base` completed operations are ordered, and so are the later ones in the bit mask `ahead`. `used` is the
    bit mask of the ordered operations whose outcome is unknown.
    """

    base: int
    ahead: int
    used: int
    state: CellValues
    pending_cells: tuple[int, int] | None  # cells of an ordered unknown change that nothing depends on yet


class _Search:
    def __init__(self, operations: Sequence[ClientOperation]) -> None:
        ordered = sorted(_merge_unseen_values(operations), key=lambda operation: operation.invoked)
        self.completed = [operation for operation in ordered if operation.returned is not None]
        self.returns = [operation.returned or 0 for operation in self.completed]
        self.unknown = [operation for operation in ordered if operation.returned is None and operation.is_change]
        self.steps = 0
        self.furthest = _Configuration(0, 0, 0, (), None)

    def run(self, state: CellValues, steps_max: int) -> bool:
        stack = [_Configuration(0, 0, 0, state, None)]
        seen: set[_Configuration] = set()
        while stack:
            config = self._take_correct_reads(stack.pop())
            if config in seen:
                continue
            seen.add(config)
            if config.base >= self.furthest.base:
                self.furthest = config
            if config.base == len(self.completed):
                return True
            self.steps += 1
            if self.steps > steps_max:
                raise SearchLimitExceeded(f"{len(self.completed)} operations: undecided after {steps_max} steps")
            stack.extend(self._successors(config))
        return False

    def _candidates(self, config: _Configuration) -> tuple[list[int], int]:
        """Return the indexes of the operations that may come next, and the time before which they were all invoked."""
        indexes: list[int] = []
        until = self.returns[config.base]
        index = config.base
        while index < len(self.completed) and self.completed[index].invoked < until:
            if not config.ahead >> (index - config.base) & 1:
                indexes.append(index)
                until = min(until, self.returns[index])
            index += 1
        return [index for index in indexes if self.completed[index].invoked < until], until

    def _take(self, config: _Configuration, index: int, state: CellValues) -> _Configuration:
        ahead = config.ahead | 1 << (index - config.base)
        base = config.base
        while ahead & 1:
            ahead >>= 1
            base += 1
        return _Configuration(base, ahead, config.used, state, None)

    def _take_correct_reads(self, config: _Configuration) -> _Configuration:
        """Order every pending read that is correct in the configuration's state."""
        while config.base < len(self.completed):
            for index in self._candidates(config)[0]:
                operation = self.completed[index]
                if not operation.is_change and operation.action.apply(config.state) is not None:
                    config = self._take(config, index, config.state)
                    break
            else:
                break
        return config

    def _successors(self, config: _Configuration) -> list[_Configuration]:
        """Return the configurations that one more change leads to, with the most promising last."""
        indexes, until = self._candidates(config)
        successors: list[_Configuration] = []
        successors += self._unknown_successors(config, until)
        for index in sorted(indexes, key=lambda index: -self.returns[index]):
            operation = self.completed[index]
            if operation.is_change and _may_follow(config.pending_cells, operation.action):
                state = operation.action.apply(config.state)
                if state is not None:
                    successors.append(self._take(config, index, state))
        return successors

    def _unknown_successors(self, config: _Configuration, until: int) -> list[_Configuration]:
        successors: list[_Configuration] = []
        tried: set[object] = set()
        for index, operation in enumerate(self.unknown):
            if operation.invoked >= until:
                break
            if config.used >> index & 1 or operation.action in tried:
                continue
            tried.add(operation.action)
            state = operation.action.apply(config.state)
            if state is not None and state != config.state:
                used = config.used | 1 << index
                successors.append(_Configuration(config.base, config.ahead, used, state, _cells(operation.action)))
        successors.reverse()
        return successors

    def describe_failure(self) -> str:
        """Describe the operations around the point where the longest valid order ends."""
        config = self.furthest
        lines = [f"ordered: {config.base} of {len(self.completed)} completed operations; then {config.state}"]
        until = self._candidates(config)[1]
        for index in range(
            max(0, config.base - OPERATIONS_SHOWN // 2), min(len(self.completed), config.base + OPERATIONS_SHOWN)
        ):
            operation = self.completed[index]
            if operation.invoked > until + OPERATIONS_SHOWN:
                break
            taken = index < config.base or config.ahead >> (index - config.base) & 1
            lines.append(
                f"{' ' if taken else '*'} {operation.client} [{operation.invoked}, "
                f"{operation.returned}] {operation.action}"
            )
        lines += [
            f"{'used' if config.used >> index & 1 else '?'} {operation.client} [{operation.invoked}, "
            f"unknown] {operation.action}"
            for index, operation in enumerate(self.unknown)
            if operation.invoked < until
        ]
        return "\n".join(lines)


def _merge_unseen_values(operations: Sequence[ClientOperation]) -> list[ClientOperation]:
    """Replace all written values that no read saw with `UNSEEN`, so that the search treats such writes as equal."""
    seen: set[float | None] = set()
    for operation in operations:
        if isinstance(operation.action, ReadCells):
            seen.update(operation.action.values)
        elif isinstance(operation.action, ReadLast):
            seen.add(operation.action.value)
    return [
        replace(operation, action=WriteCell(operation.action.cell, UNSEEN))
        if isinstance(operation.action, WriteCell) and operation.action.value not in seen
        else operation
        for operation in operations
    ]


def _cells(action: Action) -> tuple[int, int]:
    if isinstance(action, DeleteCells):
        return action.first, action.last
    return (action.cell, action.cell) if isinstance(action, WriteCell) else (0, -1)


def _may_follow(pending_cells: tuple[int, int] | None, change: Action) -> bool:
    """Return whether the search should try `change` right after a change whose outcome is unknown.

    `pending_cells` is the cell range of the unknown change.

    The order is skipped if the unknown change could equally come after `change`, or be left out.
    """
    if pending_cells is None:
        return True
    first, last = _cells(change)
    return pending_cells[0] < pending_cells[1] and first <= pending_cells[1] and last >= pending_cells[0]


def is_linearizable(operations: Sequence[ClientOperation], width: int, steps_max: int = STEPS_MAX) -> bool:
    """Return whether the operations on `width` initially empty cells are linearizable. Raises SearchLimitExceeded."""
    return _Search(operations).run((None,) * width, steps_max)


def check_operations(name: str, operations: Sequence[ClientOperation], width: int) -> None:
    """Raise NotLinearizable, with details, unless the operations are linearizable. May raise SearchLimitExceeded."""
    written = {operation.action.value for operation in operations if isinstance(operation.action, WriteCell)}
    search = _Search(operations)
    if not search.run((None,) * width, STEPS_MAX):
        raise NotLinearizable(
            f"{name} is not linearizable ({len(written)} values written)\n{search.describe_failure()}"
        )


def check_history(name: str, history: SeriesHistory) -> None:
    """Check that each cell of a series is linearizable, and the series as a whole if it lies in one shard."""
    for cell in range(history.width):
        check_operations(f"{name}, cell {cell}", project(history.operations, cell), 1)
    if history.narrow:
        check_operations(name, history.operations, history.width)


def count_bounds(history: SeriesHistory, invoked: int, returned: int) -> tuple[int, int]:
    """Return the fewest and the most points of a series that a read from `invoked` to `returned` can see."""

    def precedes(first: ClientOperation, timestamp: int) -> bool:
        return first.returned is not None and first.returned < timestamp

    def is_overridden(change: ClientOperation, others: list[ClientOperation]) -> bool:
        return any(precedes(change, other.invoked) and precedes(other, invoked) for other in others)

    fewest = most = 0
    for cell in range(history.width):
        changes = [change for change in project(history.operations, cell) if change.invoked < returned]
        writes = [change for change in changes if isinstance(change.action, WriteCell)]
        deletes = [change for change in changes if isinstance(change.action, DeleteCells)]
        written = any(precedes(write, invoked) for write in writes)
        fewest += written and all(is_overridden(delete, writes) for delete in deletes)
        most += not all(is_overridden(write, deletes) for write in writes)
    return fewest, most
