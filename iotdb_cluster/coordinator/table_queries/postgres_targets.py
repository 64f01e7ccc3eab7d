"""The columns that an INSERT or COPY of the PostgreSQL port writes. Importing this module loads the query engine."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from functools import partial
from itertools import zip_longest

import numpy as np
import pyarrow as pa

from iotdb_cluster.common.columns import Column, Int64Array
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.postgres.inserts import ConflictUpdate, TargetName, TextValue
from iotdb_cluster.common.postgres.quoting import quote_name
from iotdb_cluster.common.postgres.types import COLUMN_TYPES
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.runtime.cancellation import interruption_point
from iotdb_cluster.table_sql.expressions.arrays import array_elements
from iotdb_cluster.table_sql.postgres.assignments import (
    TEXT_TYPES,
    UNKNOWN,
    InputSettings,
    StoredValue,
    check_assignable,
    is_assignable,
    stored_time,
    stored_value,
)
from iotdb_cluster.table_sql.postgres.column_input import InvalidRow, assigned_column, assigned_times, refuse_rows
from iotdb_cluster.tables.catalog import Table, TableColumn
from iotdb_cluster.tables.errors import expired_row, semantic_error, sqlstate_of, unknown_column
from iotdb_cluster.tables.spellings import written_column
from iotdb_cluster.tables.writes.batches import TableBatch
from iotdb_cluster.tables.writes.inserts import default_time, misplaced_names_warning

ComputedValue = tuple[pa.Array, str]  # an array of one value, and the name of its type
InputColumn = tuple[pa.Array, str] | list[TextValue] | list[TextValue | ComputedValue]


class WriteTarget:
    """Converts values for some columns of a table. Raises CallerError if the statement does not fit the table.

    `width` is the number of values in each row, if the statement determines it. `time_range` has the oldest and the
    latest time that the table accepts. The rows of a dated reference table that have no time get `now`.
    """

    def __init__(
        self,
        table: Table,
        name: TargetName,
        width: int | None,
        settings: InputSettings,
        time_range: tuple[int, int],
        now: int = 0,
    ) -> None:
        self.table = table
        self._has_list = bool(name.columns)
        self._settings = settings
        self._time_range = time_range
        self._default_time = default_time(table, now)
        self.columns = self._named(name.columns) if name.columns else list(table.visible_columns[:width])
        if width is not None and width != len(self.columns):
            more, fewer = ("expressions", "target columns")[:: 1 if width > len(self.columns) else -1]
            raise semantic_error(f"INSERT has more {more} than {fewer}", "42601")
        if table.time not in self.columns and not table.is_reference:
            text = f'the column "{table.time.name}" has no default: give each row a time, such as now()'
            raise semantic_error(text, "23502")
        self.types = [COLUMN_TYPES[column.type] for column in self.columns]
        self._never_null = set() if name.conflict is None else self._check_conflict(name.conflict)

    def _named(self, names: Sequence[str]) -> list[TableColumn]:
        columns: dict[TableColumn, None] = {}
        for name in names:
            column = written_column(self.table, name)
            if column is None or (self.table.is_undated and column is self.table.time):
                raise unknown_column(name, f"add it to {self.table.name} with ALTER TABLE in iotdb sql")
            if column in columns:
                raise semantic_error(f'column "{name}" specified more than once', "42701")
            columns[column] = None
        return list(columns)

    def has_names(self, names: Sequence[str]) -> bool:
        """Return whether these are the names of the columns, in order."""
        return [written_column(self.table, name) for name in names] == self.columns

    def misplaced_names_warning(self, query: str, results: Sequence[str]) -> WarningText | None:
        """Return the warning for a query whose results have the names of the columns in another order."""
        return misplaced_names_warning(self.table, self.columns, query, results, has_list=self._has_list)

    def marked(self, names: Collection[str]) -> list[bool]:
        """Return whether each column is among those that an option of COPY names."""
        named = self._named(list(names))
        if omitted := [column.name for column in named if column not in self.columns]:
            raise semantic_error(f'column "{omitted[0]}" is not referenced by COPY', "42P10")
        return [column in named for column in self.columns]

    def _check_conflict(self, conflict: ConflictUpdate) -> set[TableColumn]:
        """Raise unless the clause describes how every write overwrites. Return the columns that it would clear."""
        is_undated = self.table.is_undated
        keys = self.table.tags if is_undated else (self.table.time, *self.table.tags)
        if set(self._named(conflict.keys)) != set(keys):
            listed = ", ".join(quote_name(column.name) for column in keys)
            text = f"the key of {self.table.name} is its {'tags' if is_undated else 'time and tags'}"
            raise semantic_error(f"{text}: write ON CONFLICT ({listed})", "42P10")
        assigned = self._named([*conflict.replaced, *conflict.coalesced])
        replaced = set(assigned[: len(conflict.replaced)]).difference(keys)
        if kept := sorted(column.name for column in set(self.columns).difference(keys, assigned)):
            raise semantic_error(
                f"DO UPDATE must set every inserted column, because all are overwritten: add {quote_name(kept[0])}"
            )
        if cleared := sorted(column.name for column in replaced.difference(self.columns)):
            raise semantic_error(f'DO UPDATE cannot clear "{cleared[0]}", which is not inserted: remove it from SET')
        return replaced

    def check_types(self, sources: Sequence[str]) -> None:
        """Raise 42804 unless the columns can take the results of a query with these types."""
        for column, kind, source in zip(self.columns, self.types, sources, strict=True):
            try:
                if source not in TEXT_TYPES:
                    check_assignable(source, kind.name)
            except CallerError as error:
                raise semantic_error(f'column "{column.name}": {error.message}', sqlstate_of(error)) from None

    @staticmethod
    def can_cast(source: str, cast: str) -> bool:
        """Return whether `from_values` can apply a cast to a value of this type. Any other cast needs a query."""
        return source in TEXT_TYPES or is_assignable(source, cast)

    def unnested_rows(self, arrays: Sequence[TextValue]) -> Iterator[Sequence[TextValue]] | None:
        """Return the rows of `unnest` for `from_values`, or None if a cast needs a query.

        Each array has the type and the cast of its elements. Shorter arrays continue with nulls.
        """
        columns = []
        for text, source, cast in arrays:
            if source in ("text", "varchar") and cast in TEXT_TYPES:  # text from a query fits any column
                typed = partial(TextValue, source=UNKNOWN)
            elif cast not in TEXT_TYPES and self.can_cast(source, cast):
                typed = partial(TextValue, source=source, cast=cast)
            else:
                return None
            columns.append(map(typed, () if text is None else array_elements(text)))
        return zip_longest(*columns, fillvalue=TextValue(None, UNKNOWN))

    def from_arrays(self, arrays: Sequence[pa.Array], sources: Sequence[str], first_row: int) -> TableBatch:
        """Convert an array for each column. `first_row` is the number by which errors refer to the first row."""
        return self.from_columns(list(zip(arrays, sources, strict=True)), first_row)

    def from_values(self, rows: Sequence[Sequence[TextValue | ComputedValue]], first_row: int) -> TableBatch:
        """Convert rows of a VALUES list. `first_row` is the number by which errors refer to the first of them."""
        return self.from_columns(list(map(list, zip(*rows, strict=True))), first_row)

    def from_columns(self, columns: Sequence[InputColumn], first_row: int) -> TableBatch:
        """Convert an array or a list of values for each column, as `from_arrays` and `from_values` do."""
        values = {}
        remainders = np.zeros(0, np.int64)
        for column, cells in zip(self.columns, columns, strict=True):
            interruption_point()
            try:
                if not isinstance(cells, tuple):
                    values[column], cut = self._from_cells(cells, column)
                    remainders = np.array(cut, np.int64) if column is self.table.time else remainders
                elif column is self.table.time:
                    values[column], remainders = assigned_times(*cells, self._settings)
                else:
                    values[column] = assigned_column(*cells, column.type, self._settings)
                self._check(column, values[column])
            except InvalidRow as invalid:
                raise _located(invalid.error, first_row + invalid.row, column) from None
        return self._batch(values, remainders)

    def _from_cells(self, cells: Sequence[TextValue | ComputedValue], column: TableColumn) -> tuple[Column, list[int]]:
        """Return the stored values, and for the time the nanoseconds that were cut off. Raises InvalidRow."""
        stored: list[StoredValue | None] = []
        remainders = []
        try:
            for cell in cells:
                interruption_point()
                if column is self.table.time:
                    time, remainder = self._stored_time(cell)
                    stored.append(time)
                    remainders.append(remainder)
                else:
                    stored.append(self._stored(cell, column))
            return Column.of(column.type.stored_type, stored), remainders
        except (InvalidRow, CallerError) as error:
            raise InvalidRow(len(stored), error.error if isinstance(error, InvalidRow) else error) from None

    def _stored(self, cell: TextValue | ComputedValue, column: TableColumn) -> StoredValue | None:
        if isinstance(cell, TextValue):
            text, source, cast = cell
            return None if text is None else stored_value(text, source, cast, column.type, self._settings)
        value: StoredValue | None = assigned_column(*cell, column.type, self._settings).tolist()[0]
        return value

    def _stored_time(self, cell: TextValue | ComputedValue) -> tuple[int | None, int]:
        if isinstance(cell, TextValue):
            text, source, cast = cell
            return (None, 0) if text is None else stored_time(text, source, cast, self._settings)
        times, remainders = assigned_times(*cell, self._settings)
        return times.tolist()[0], int(remainders[0])

    def _check(self, column: TableColumn, values: Column) -> None:
        if column is self.table.time:
            times = np.asarray(values.values)
            oldest, latest = self._time_range
            if values.valid is not None:
                refuse_rows(~values.valid, lambda _: semantic_error("the time of a row cannot be null", "23502"))
            refuse_rows(times < oldest, lambda _: expired_row(self.table.name))
            refuse_rows(times > latest, lambda _: semantic_error("the time of a row must be before 2286", "22008"))
        elif values.valid is not None and column in self._never_null:
            name = quote_name(column.name)
            advice = f"write SET {name} = coalesce(excluded.{name}, {quote_name(self.table.name)}.{name})"
            refuse_rows(~values.valid, lambda _: semantic_error(f"a null does not replace a stored value: {advice}"))

    def _batch(self, values: dict[TableColumn, Column], remainders: Int64Array) -> TableBatch:
        if self.table.time not in values:
            count = len(values[self.columns[0]])
            return TableBatch(self.table, np.full(count, self._default_time, np.int64), values)
        times = np.asarray(values.pop(self.table.time).values)
        return TableBatch(self.table, times, values, remainders if remainders.any() else None)


def _located(error: CallerError, row: int, column: TableColumn) -> CallerError:
    return semantic_error(f'{error.message} (row {row}, column "{column.name}")', sqlstate_of(error))
