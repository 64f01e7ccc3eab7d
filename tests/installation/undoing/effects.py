"""The effect of each kind of statement on the model. A load counts as a write of the values that it has read."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from copy import copy
from typing import NamedTuple

from tests.installation.model import Key
from tests.installation.undoing.model import Effect, Named, State, Table, Values

Rows = Mapping[Key, Mapping[Named, float]]
CellReader = Callable[[Named], float | None]  # of one row


class Selection(NamedTuple):
    """The WHERE clause of a statement. `test` is a field with the value that it must exceed."""

    unit: str | None = None
    times: tuple[int, int] | None = None
    test: tuple[Named, float] | None = None

    @property
    def sql(self) -> str:
        conditions = [f"unit = '{self.unit}'"] if self.unit else []
        conditions += ["time >= {} AND time <= {}".format(*self.times)] if self.times else []
        conditions += [f"{self.test[0].name} > {self.test[1]}"] if self.test else []
        return f" WHERE {' AND '.join(conditions)}" if conditions else ""

    def rows(self, state: State, table: Table) -> dict[Key, Values]:
        """Return the selected rows. A condition on values does not see those that a TTL hides."""
        low, high = self.times or (0, float("inf"))
        rows = table.rows
        if self.test:
            column, limit = state.column(table, self.test[0]), self.test[1]
            rows = {key: values for key, values in table.live_rows.items() if values.get(column, limit) > limit}
        return {key: values for key, values in rows.items() if low <= key[0] <= high and self.unit in (None, key[1])}


def create(target: Named, columns: Sequence[Named], cutoff: int = 0) -> Effect:
    def effect(state: State) -> None:
        table = state.table(target, cutoff)
        for column in columns:
            state.column(table, column)

    return effect


def write(target: Named, rows: Rows) -> Effect:
    def effect(state: State) -> None:
        table = state.table(target)
        for key, values in rows.items():
            table.rows.setdefault(key, {}).update({state.column(table, name): cell for name, cell in values.items()})
        state.note_written(table, rows)

    return effect


def fill(target: Named, rows: Rows, attributes: Mapping[str, str]) -> Effect:
    """Return the effect of a restore or a merge, which changes no stored value."""

    def effect(state: State) -> None:
        table = state.table(target)
        table.attributes = {**attributes, **table.attributes}
        for key, values in rows.items():
            saved = {state.column(table, name): cell for name, cell in values.items()}
            table.rows[key] = saved | table.rows.get(key, {})
        state.note_written(table, rows)

    return effect


def delete(target: Named, selection: Selection, *, with_devices: bool = False) -> Effect:
    def effect(state: State) -> None:
        table = state.table(target)
        for key in selection.rows(state, table):
            del table.rows[key]
        if with_devices:
            table.attributes.pop(selection.unit, None)

    return effect


def update(target: Named, selection: Selection, column: Named, value: Callable[[CellReader], float | None]) -> Effect:
    """Return the effect of an UPDATE of a field. In the tree, a row ends with its last value."""

    def effect(state: State) -> None:
        table = state.table(target)
        column_id = state.column(table, column)
        for key, values in selection.rows(state, table).items():
            if key[0] < table.cutoff and not state.is_tree:
                continue
            result = value(lambda source, row=values: row.get(state.column(table, source)))
            values.pop(column_id, None)
            if result is not None:
                values[column_id] = result
            elif state.is_tree and not values:
                del table.rows[key]

    return effect


def set_attribute(target: Named, unit: str, value: str) -> Effect:
    return lambda state: state.table(target).attributes.update({unit: value})


def drop_tables(targets: Iterable[Named], *, with_view: bool = False) -> Effect:
    def effect(state: State) -> None:
        for target in targets:
            del state.tables[state.table(target).id]
        if with_view:
            state.view.is_dropped = True

    return effect


def drop_column(target: Named, column: Named) -> Effect:
    def effect(state: State) -> None:
        table = state.table(target)
        del table.columns[column_id := state.column(table, column)]
        for values in table.rows.values():
            values.pop(column_id, None)

    return effect


def rename_table(target: Named, name: str) -> Effect:
    def effect(state: State) -> None:
        table = state.tables.pop(state.table(target).id)
        table.name = name
        state.tables[table.id] = table  # the last holder of a name is the one that senders have missed

    return effect


def rename_column(target: Named, column: Named, name: str) -> Effect:
    def effect(state: State) -> None:
        table = state.table(target)
        del table.columns[column_id := state.column(table, column)]
        table.columns[column_id] = name

    return effect


def expire(target: Named, cutoff: int) -> Effect:
    def effect(state: State) -> None:
        table = state.table(target)
        if table is state.view_source:
            state.freeze(cutoff)
        table.cutoff = cutoff

    return effect


def keep_and_put_back(cells: Sequence[tuple[Named, Key, Named]]) -> tuple[Effect, Effect]:
    """Return two effects, of which the second gives some cells the values that the first has found."""
    kept: list[Values | None] = []  # their rows

    def keep(state: State) -> None:
        kept[:] = [copy(state.table(target).rows.get(key)) for target, key, _ in cells]

    def put_back(state: State) -> None:
        for (target, key, column), row in zip(cells, kept, strict=True):
            table = state.table(target)
            value = (row or {}).get(state.column(table, column))
            update(target, Selection(key[1], (key[0], key[0])), column, lambda _, value=value: value)(state)
            if row is None and table.rows.get(key) == {}:
                del table.rows[key]

    return keep, put_back
