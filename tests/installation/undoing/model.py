"""What statements do to the tables of one database, and the replay of a history of them.

Nothing here knows how an undo works: an undone statement is simply left out. A database of the tree is one table.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from copy import deepcopy
from dataclasses import dataclass, field
from typing import NamedTuple

from tests.installation.model import Key
from tests.installation.times import HOURS

ATTRIBUTE = "model"  # the name of the only column whose value belongs to a device


class Named(NamedTuple):
    """A table or column as a statement has met it. No two share an id, even if one takes the name of the other."""

    id: int
    name: str


Values = dict[int, float]  # of a row, by column id, without nulls
Groups = dict[Key, tuple[int, float | None]]  # the number of rows and a sum, by window and unit


@dataclass
class Table:
    """A table, with the rows that its TTL hides: those before `cutoff`."""

    id: int
    name: str
    columns: dict[int, str] = field(default_factory=dict)
    rows: dict[Key, Values] = field(default_factory=dict)
    attributes: dict[str, str] = field(default_factory=dict)  # by unit
    cutoff: int = 0
    first_name: str = ""

    @property
    def named(self) -> Named:
        return Named(self.id, self.name)

    @property
    def fields(self) -> list[Named]:
        return [Named(*column) for column in self.columns.items() if column[1] != ATTRIBUTE]

    @property
    def has_attribute(self) -> bool:
        return ATTRIBUTE in self.columns.values()

    @property
    def live_rows(self) -> dict[Key, Values]:
        return {key: values for key, values in self.rows.items() if key[0] >= self.cutoff}


@dataclass
class View:
    """A materialized view with hourly counts and sums. It keeps its `frozen` groups, those before `frozen_before`.

    These ignore a late row. An undo may count it after all, which gives one of the results in `with_late_rows`.
    """

    table_id: int
    column_id: int
    is_dropped: bool = False
    frozen_before: int = 0
    frozen: Groups = field(default_factory=dict)
    with_late_rows: list[Groups] = field(default_factory=list)


@dataclass
class State:
    """A database at some point of a replay.

    A table or column that was created for lack of a dropped one does not arise in a replay without that drop. Its
    statements then reach the older one, and `aliases` has its id. That does not apply to the `separate` ones, which the
    operator has restored, set aside or given up. They can share a name with another for a while.
    """

    is_tree: bool
    separate: set[int]
    aliases: dict[int, int]
    tables: dict[int, Table] = field(default_factory=dict)
    view: View | None = None

    def resolve(self, object_id: int) -> int:
        while object_id in self.aliases:
            object_id = self.aliases[object_id]
        return object_id

    def _identify(self, wanted: Named, names: Mapping[int, str]) -> int:
        object_id = self.resolve(wanted.id)
        holders = [other for other, name in names.items() if name == wanted.name]
        if object_id in names or object_id in self.separate or not holders:
            return object_id
        self.aliases[object_id] = holders[-1]
        return holders[-1]

    def table(self, wanted: Named, cutoff: int = 0) -> Table:
        """Return a table, and create it if it does not exist."""
        table_id = self._identify(wanted, {table.id: table.name for table in self.tables.values()})
        return self.tables.setdefault(table_id, Table(table_id, wanted.name, cutoff=cutoff, first_name=wanted.name))

    def column(self, table: Table, wanted: Named) -> int:
        """Return the id of a column, and add it if it does not exist."""
        column_id = self._identify(wanted, table.columns)
        table.columns.setdefault(column_id, wanted.name)
        return column_id

    @property
    def has_unique_names(self) -> bool:
        scopes = [[table.name for table in self.tables.values()]]
        scopes += [list(table.columns.values()) for table in self.tables.values()]
        return all(len(set(names)) == len(names) for names in scopes)

    def cells(self) -> Iterator[tuple[int, Key, int, float]]:
        """Yield the table id, row, column id and value of each cell, including the hidden ones."""
        for table in self.tables.values():
            for key, values in table.rows.items():
                yield from ((table.id, key, *cell) for cell in values.items())

    # --- the view -----------------------------------------------------------------------------------------------------

    @property
    def view_source(self) -> Table | None:
        """The table that the view follows, unless the view, the table or its column is dropped."""
        if self.view is None or self.view.is_dropped:
            return None
        table = self.tables.get(self.view.table_id)
        return table if table and self.view.column_id in table.columns else None

    def _source_groups(self) -> Groups:
        groups: Groups = {}
        for (time, unit), values in self.view_source.rows.items():
            count, total = groups.get(group := (HOURS.start(time), unit), (0, None))
            value = values.get(self.view.column_id)
            groups[group] = count + 1, total if value is None else (total or 0) + value
        return groups

    def view_groups(self) -> Groups:
        live = {
            group: results for group, results in self._source_groups().items() if group[0] >= self.view.frozen_before
        }
        return self.view.frozen | live

    def note_written(self, table: Table, keys: Iterable[Key]) -> None:
        if table is self.view_source:
            late = {(HOURS.start(time), unit) for time, unit in keys if time < self.view.frozen_before}
            self.view.with_late_rows.append({group: self._source_groups()[group] for group in late})

    def freeze(self, before: int) -> None:
        self.view.frozen |= {group: results for group, results in self.view_groups().items() if group[0] < before}
        self.view.frozen_before = max(self.view.frozen_before, before)


Effect = Callable[[State], object]


@dataclass(eq=False)
class Entry:
    """A statement, with the `numbers` under which it can be undone. A resent one has several.

    One that is a part of earlier statements has no effect of its own. Once it is left out, `absence` reverts it.
    """

    text: str
    effect: Effect
    numbers: list[int] = field(default_factory=list)
    dropped: tuple[Named, ...] = ()  # the tables or the column
    readable: set[tuple[int, str]] = field(default_factory=set)  # by the guest at that time: table ids and units
    is_purged: bool = False
    absence: Effect | None = None


class History:
    """The statements that are not undone, and the state that they give."""

    def __init__(self, *, is_tree: bool) -> None:
        self.entries: list[Entry] = []
        self.state = State(is_tree, set(), {})
        self._only_set_aside: set[int] = set()  # the separate tables and columns that were not restored or given up

    def append(self, entry: Entry) -> None:
        self.entries.append(entry)
        entry.effect(self.state)

    def keep_separate(self, objects: Iterable[Named]) -> None:
        ids = {self.state.resolve(each.id) for each in objects}
        self.state.separate |= ids
        self._only_set_aside -= ids

    def set_aside(self, named: Named) -> None:
        if (object_id := self.state.resolve(named.id)) not in self.state.separate:
            self.state.separate.add(object_id)
            self._only_set_aside.add(object_id)

    def offer_for_merging(self, named: Named) -> None:
        """Reverse `set_aside`: what was in the way of one undo may belong to what another brings back."""
        if (object_id := self.state.resolve(named.id)) in self._only_set_aside:
            self.state.separate.remove(object_id)
            self._only_set_aside.remove(object_id)

    def replay(self, effects: Iterable[Effect | None]) -> State:
        state = State(self.state.is_tree, set(self.state.separate), dict(self.state.aliases))
        for effect in filter(None, effects):
            effect(state)
        return state

    def without(self, left_out: Entry) -> State:
        return self.replay(entry.absence if entry is left_out else entry.effect for entry in self.entries)

    def remove(self, entry: Entry) -> int:
        """Leave a statement out for good, and return its position."""
        self.state = self.without(entry)
        position = self.entries.index(entry)
        self.entries[position : position + 1] = [Entry(entry.text, entry.absence)] if entry.absence else []
        return position

    def snapshot(self) -> dict[str, Table]:
        return {table.name: deepcopy(table) for table in self.state.tables.values()}
