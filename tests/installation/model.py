"""The states that each row of a table may have, given what its clients have sent and been told.

The model imports nothing from the server. A row has several possible states while a change of it is in progress, if two
changes have overlapped, or if a request has failed. Reading the idle table leaves one.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import NamedTuple

FIELDS = ("temp", "door")
SITES = ("north", "south", "east")
TEMPS = range(1_000)  # integers, so that sums are exact in any order
DOORS = ("open", "shut", "ajar")
EXAMPLES_MAX = 3


class Violation(AssertionError):
    """A broken promise. A reduced history must break the same `promise`, with any details."""

    def __init__(self, promise: str, details: object) -> None:
        super().__init__(f"{promise}: {details}")
        self.promise = promise


Key = tuple[int, str]


class Row(NamedTuple):
    time: int
    site: str
    unit: str
    temp: float | None
    door: str | None

    @property
    def key(self) -> Key:
        return self.time, self.unit


State = Row | None  # None: the row does not exist
States = dict[Key, frozenset[State]]
ABSENT: frozenset[State] = frozenset([None])


@dataclass(eq=False)
class Insert:
    """Writes the values of rows. A null leaves the stored value."""

    rows: Mapping[Key, Row]

    def keys(self, _: Collection[Key]) -> Collection[Key]:
        return self.rows

    def written_keys(self, _: States) -> Collection[Key]:
        return self.rows

    def result(self, key: Key, state: State, fields: Collection[str] = FIELDS) -> State:
        if (row := self.rows.get(key)) is None:
            return state
        values = {name: getattr(row, name) for name in fields if getattr(row, name) is not None}
        return (state or row._replace(temp=None, door=None))._replace(**values)

    def partial_results(self, key: Key, state: State) -> Iterable[State]:
        """Return what an unsuccessful attempt can leave: a rejected value does not keep the others out."""
        return [self.result(key, state, fields) for fields in ((), *zip(FIELDS))] if key in self.rows else ()


@dataclass(eq=False)
class Correction:
    """An UPDATE or DELETE that can safely run twice."""

    selects: Callable[[Row], bool]
    corrected: Callable[[Row], State]

    def keys(self, existing: Collection[Key]) -> Collection[Key]:
        return list(existing)

    def written_keys(self, states: States) -> Collection[Key]:
        """Return the rows to which it may assign values, which can be those that they have."""
        return [key for key, rows in states.items() if any(self.selects(r) and self.corrected(r) for r in rows if r)]

    def result(self, _: Key, state: State) -> State:
        return self.corrected(state) if state and self.selects(state) else state

    def partial_results(self, key: Key, state: State) -> Iterable[State]:
        return [self.result(key, state)]


Change = Insert | Correction


class Slip(NamedTuple):
    """A mistake that is going to be undone. It deletes rows or, with a `column`, sets that to a value."""

    column: str = ""
    value: float | str | None = None

    def passing_states(self, state: State) -> set[State]:
        """Return what a row can look like meanwhile. Later writes and the undo each bring back some of its values."""
        if state is None:
            return {None}
        if self.column:
            return {state, state._replace(**{self.column: self.value})}
        return {None, state, state._replace(temp=None), state._replace(door=None), state._replace(temp=None, door=None)}


@dataclass
class TableModel:
    """The possible states of a table's rows."""

    states: States = field(default_factory=dict)
    _open: dict[Change, list[Change]] = field(default_factory=dict)  # each with the changes that have overlapped it
    # For open corrections: the rows that were written meanwhile, as they are if the correction has come first.
    _if_first: dict[Change, States] = field(default_factory=dict)
    _watchers: dict[object, States] = field(default_factory=dict)
    _slip: Slip | None = None

    def begin(self, change: Change) -> None:
        """Record that a change may take effect at any time from now on."""
        for overlapping in self._open.values():
            overlapping.append(change)
        self._open[change] = list(self._open)
        for key in change.keys(self.states):
            self._store(key, self.states.get(key, ABSENT), self._open)

    def acknowledge(self, change: Change, *, was_resent: bool = False) -> None:
        """Record that a change has taken effect. If it was resent, an earlier attempt can still repeat it."""
        overlapping = [change, *self._open[change]] if was_resent else self._open.pop(change)
        if_first = self._if_first.pop(change, {})
        for correction in (other for other in self._open if isinstance(other, Correction) and other is not change):
            self._apply_after(correction, change)
        for key in change.keys(self.states):
            results = {change.result(key, state) for state in self.states.get(key, ABSENT)}
            self._store(key, results.union(if_first.get(key, ())), overlapping)

    def _apply_after(self, correction: Correction, change: Change) -> None:
        """Repeating an insert after a correction is not the same as this order, because its nulls change nothing."""
        if_first = self._if_first.setdefault(correction, {})
        for key in change.keys(if_first):
            before = if_first.get(key) or {correction.result(key, state) for state in self.states.get(key, ABSENT)}
            if_first[key] = frozenset(change.result(key, state) for state in before)

    def replay(self, insert: Insert) -> None:
        """Record that the values of an open insert have filled the cells that were empty."""
        overlapping = [insert, *self._open[insert]]
        for key, row in insert.rows.items():
            states = self.states.get(key, ABSENT)
            filled = {Insert({key: state or row}).result(key, row) for state in states}
            self._store(key, filled | {state for state in states if _may_be_another_device(row, state)}, overlapping)

    def _store(self, key: Key, states: Iterable[State], later: Collection[Change]) -> None:
        """Give a row these states, and all that the `later` changes can make of them in any order."""
        reached = set(states)
        pending = list(reached)
        while pending:
            state = pending.pop()
            new = {result for change in later for result in change.partial_results(key, state)} - reached
            reached |= new
            pending += new
        self.states[key] = frozenset(reached)
        self._show(key)

    def _visible(self, key: Key) -> frozenset[State]:
        states = self.states[key]
        return states if self._slip is None else states.union(*map(self._slip.passing_states, states))

    def _show(self, key: Key) -> None:
        for seen in self._watchers.values():
            seen[key] = seen.get(key, ABSENT) | self._visible(key)

    @contextmanager
    def reverting(self, slip: Slip) -> Iterator[None]:
        """Record a mistake that is undone within the block. Readers may see it, but it leaves no trace."""
        self._slip = slip
        for key in self.states:
            self._show(key)
        yield
        self._slip = None

    @contextmanager
    def watch(self) -> Iterator[States]:
        """Collect all states that rows may have during a block. A query or a backup in it can see any of them."""
        token = object()
        self._watchers[token] = {key: self._visible(key) for key in self.states}
        try:
            yield self._watchers[token]
        finally:
            del self._watchers[token]

    def replace(self, states: States) -> None:
        """Record that a restore has replaced all rows."""
        for key in self.states | states:
            self._store(key, states.get(key, ABSENT), self._open)

    def expire(self, before: int) -> list[Row]:
        """Remove and return the rows before a time. None of them may have changed since `settle`."""
        expired = [self.states.pop(key) for key in list(self.states) if key[0] < before]
        return [row for (row,) in expired if row]

    def settle(self, rows: Collection[Row]) -> None:
        """Check the rows of the idle table, and make them the only possible ones."""
        check_rows("the table", rows, self.states)
        self.states = {row.key: frozenset([row]) for row in rows}
        self._open.clear()
        self._if_first.clear()


def check_rows(reader: str, rows: Collection[Row], states: States) -> None:
    """Raise a Violation unless each row, and the absence of each other one, is possible."""
    found = {row.key: row for row in rows}
    if len(found) < len(rows):
        raise Violation(f"{reader} has duplicate rows", len(rows) - len(found))
    wrong = [key for key in sorted(found | states) if found.get(key) not in states.get(key, ABSENT)]
    if wrong:
        examples = [f"{found.get(key)} instead of {sorted(map(str, states.get(key, ABSENT)))}" for key in wrong]
        problem = "has wrong rows" if wrong[0] in found else "lacks rows"
        raise Violation(f"{reader} {problem}", f"{len(wrong)}, such as {'; '.join(examples[:EXAMPLES_MAX])}")


def merged(one: States, other: States) -> States:
    """Return the states that rows have in either."""
    return {key: one.get(key, ABSENT) | other.get(key, ABSENT) for key in one | other}


def _may_be_another_device(row: Row, stored: State) -> bool:
    """Return whether a rule's row keeps waiting, because a further tag could tell it apart from the stored one."""
    if stored is None or row.unit != "mqtt_rule" or None in (row.temp, row.door):
        return False
    return stored.temp not in (None, row.temp) or stored.door not in (None, row.door)
