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

from iotdb_cluster.simulation.history import Action, Delete, History, Last, Operation, Read, State, Write, project

STEPS_MAX = 200_000
SHOWN = 24
UNSEEN = -1.0


class NotLinearizable(AssertionError):
    """No order of the operations explains the results that the clients saw."""


class Undecided(AssertionError):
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
    state: State
    owing: tuple[int, int] | None  # cells of an ordered unknown change that nothing depends on yet


class _Search:
    def __init__(self, operations: Sequence[Operation]) -> None:
        ordered = sorted(_alike(operations), key=lambda one: one.invoked)
        self.answered = [one for one in ordered if one.returned is not None]
        self.returns = [one.returned or 0 for one in self.answered]
        self.unknown = [one for one in ordered if one.returned is None and one.changes]
        self.steps = 0
        self.furthest = _Configuration(0, 0, 0, (), None)

    def run(self, state: State, steps_max: int) -> bool:
        stack = [_Configuration(0, 0, 0, state, None)]
        seen: set[_Configuration] = set()
        while stack:
            found = self._with_reads(stack.pop())
            if found in seen:
                continue
            seen.add(found)
            if found.base >= self.furthest.base:
                self.furthest = found
            if found.base == len(self.answered):
                return True
            self.steps += 1
            if self.steps > steps_max:
                raise Undecided(f"{len(self.answered)} operations: undecided after {steps_max} steps")
            stack.extend(self._next(found))
        return False

    def _window(self, found: _Configuration) -> tuple[list[int], int]:
        """Return the indexes of the operations that may come next, and the time before which they were all invoked."""
        places: list[int] = []
        until = self.returns[found.base]
        place = found.base
        while place < len(self.answered) and self.answered[place].invoked < until:
            if not found.ahead >> (place - found.base) & 1:
                places.append(place)
                until = min(until, self.returns[place])
            place += 1
        return [place for place in places if self.answered[place].invoked < until], until

    def _take(self, found: _Configuration, place: int, state: State) -> _Configuration:
        ahead = found.ahead | 1 << (place - found.base)
        base = found.base
        while ahead & 1:
            ahead >>= 1
            base += 1
        return _Configuration(base, ahead, found.used, state, None)

    def _with_reads(self, found: _Configuration) -> _Configuration:
        """Order every pending read that is correct in the configuration's state."""
        while found.base < len(self.answered):
            for place in self._window(found)[0]:
                one = self.answered[place]
                if not one.changes and one.action.apply(found.state) is not None:
                    found = self._take(found, place, found.state)
                    break
            else:
                break
        return found

    def _next(self, found: _Configuration) -> list[_Configuration]:
        """Return the configurations that one more change leads to, with the most promising last."""
        places, until = self._window(found)
        following: list[_Configuration] = []
        following += self._unknown_next(found, until)
        for place in sorted(places, key=lambda place: -self.returns[place]):
            one = self.answered[place]
            if one.changes and _may_follow(found.owing, one.action):
                state = one.action.apply(found.state)
                if state is not None:
                    following.append(self._take(found, place, state))
        return following

    def _unknown_next(self, found: _Configuration, until: int) -> list[_Configuration]:
        following: list[_Configuration] = []
        tried: set[object] = set()
        for place, one in enumerate(self.unknown):
            if one.invoked >= until:
                break
            if found.used >> place & 1 or one.action in tried:
                continue
            tried.add(one.action)
            state = one.action.apply(found.state)
            if state is not None and state != found.state:
                used = found.used | 1 << place
                following.append(_Configuration(found.base, found.ahead, used, state, _cells(one.action)))
        following.reverse()
        return following

    def tell(self) -> str:
        """Describe the operations around the point where the longest valid order ends."""
        found = self.furthest
        lines = [f"ordered: {found.base} of {len(self.answered)} answered operations; then {found.state}"]
        until = self._window(found)[1]
        for place in range(max(0, found.base - SHOWN // 2), min(len(self.answered), found.base + SHOWN)):
            one = self.answered[place]
            if one.invoked > until + SHOWN:
                break
            taken = place < found.base or found.ahead >> (place - found.base) & 1
            lines.append(f"{' ' if taken else '*'} {one.client} [{one.invoked}, {one.returned}] {one.action}")
        lines += [
            f"{'used' if found.used >> place & 1 else '?'} {one.client} [{one.invoked}, unknown] {one.action}"
            for place, one in enumerate(self.unknown)
            if one.invoked < until
        ]
        return "\n".join(lines)


def _alike(operations: Sequence[Operation]) -> list[Operation]:
    """Replace all written values that no read saw with `UNSEEN`, so that the search treats such writes as equal."""
    seen: set[float | None] = set()
    for one in operations:
        if isinstance(one.action, Read):
            seen.update(one.action.values)
        elif isinstance(one.action, Last):
            seen.add(one.action.value)
    return [
        replace(one, action=Write(one.action.cell, UNSEEN))
        if isinstance(one.action, Write) and one.action.value not in seen
        else one
        for one in operations
    ]


def _cells(action: Action) -> tuple[int, int]:
    if isinstance(action, Delete):
        return action.first, action.last
    return (action.cell, action.cell) if isinstance(action, Write) else (0, -1)


def _may_follow(owing: tuple[int, int] | None, change: Action) -> bool:
    """Return whether a change is worth ordering right after an unknown change of `pending_cells`.

    It is not if the unknown change could equally come after it, or be left out.
    """
    if owing is None:
        return True
    first, last = _cells(change)
    return owing[0] < owing[1] and first <= owing[1] and last >= owing[0]


def is_linearizable(operations: Sequence[Operation], width: int, steps_max: int = STEPS_MAX) -> bool:
    """Return whether the operations on `width` initially empty cells are linearizable. Raises SearchLimitExceeded."""
    return _Search(operations).run((None,) * width, steps_max)


def check_operations(name: str, operations: Sequence[Operation], width: int) -> None:
    """Raise NotLinearizable, with details, unless the operations are linearizable. May raise SearchLimitExceeded."""
    written = {one.action.value for one in operations if isinstance(one.action, Write)}
    search = _Search(operations)
    if not search.run((None,) * width, STEPS_MAX):
        raise NotLinearizable(f"{name} is not linearizable ({len(written)} values written)\n{search.tell()}")


def check_history(name: str, history: History) -> None:
    """Check that each cell of a series is linearizable, and the series as a whole if it lies in one shard."""
    for cell in range(history.width):
        check_operations(f"{name}, cell {cell}", project(history.operations, cell), 1)
    if history.narrow:
        check_operations(name, history.operations, history.width)


def count_bounds(history: History, invoked: int, returned: int) -> tuple[int, int]:
    """Return the fewest and the most points of a series that a read from `invoked` to `returned` can see."""

    def precedes(first: Operation, moment: int) -> bool:
        return first.returned is not None and first.returned < moment

    def is_overridden(change: Operation, others: list[Operation]) -> bool:
        return any(precedes(change, other.invoked) and precedes(other, invoked) for other in others)

    fewest = most = 0
    for cell in range(history.width):
        changes = [change for change in project(history.operations, cell) if change.invoked < returned]
        writes = [change for change in changes if isinstance(change.action, Write)]
        deletes = [change for change in changes if isinstance(change.action, Delete)]
        written = any(precedes(write, invoked) for write in writes)
        fewest += written and all(is_overridden(delete, writes) for delete in deletes)
        most += not all(is_overridden(write, deletes) for write in writes)
    return fewest, most
