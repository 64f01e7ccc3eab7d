"""Translates a correction into the query that computes it, and divides a large one by time.

A correction is an UPDATE of fields, or a DELETE whose condition is not a set of time ranges and tags.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, replace
from hashlib import sha256
from itertools import pairwise

import numpy as np

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.postgres.quoting import quote_name
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.tables.catalog import Table, TableColumn
from iotdb_cluster.tables.granted_devices import ALL_DEVICES, GrantedDevices
from iotdb_cluster.tables.parsing.lexer import STRING, TOKEN

SAMPLES_MAX = 65_536
_WRITTEN_AS_STRINGS = (ClientType.DATE, ClientType.TIMESTAMP)
_SUFFIX = re.compile("(?=__)")
_STRING = re.compile(STRING)
_BEFORE_OPERAND = frozenset({"and", "or", "not", "in", "between", "when", "then", "else", "cast"})  # not functions


@dataclass(frozen=True, slots=True)
class RowCorrection:
    """The new values of some fields, as SQL, for the rows that meet a condition. Without any, the rows are deleted.

    Only rows of the `granted` devices change, although subqueries read all devices to which `table` is restricted.

    A row stays as it is if one of its `tested` fields changes between the query and the write, and so does a single
    cell of the `replaced` fields.
    """

    table: Table
    assignments: tuple[tuple[TableColumn, str], ...]
    where: str | None
    granted: GrantedDevices = ALL_DEVICES
    tested: tuple[TableColumn, ...] = ()
    replaced: tuple[TableColumn, ...] = ()

    def made_conditional(self) -> RowCorrection:
        """Return the correction with the fields that must not have changed when its rows are written.

        One that reads no field needs none: it has the same effect as if it had run after the concurrent inserts.
        """
        if not _named(self.expressions, self.table.fields):
            return self
        tested = _named([self.where or ""], self.table.fields)
        replaced = tuple(field for field, _ in self.assignments if field not in tested)
        return replace(self, tested=tested, replaced=replaced)

    @property
    def seen_fields(self) -> tuple[TableColumn, ...]:
        return self.tested + self.replaced

    @property
    def named_column_ids(self) -> tuple[int, ...]:
        """The fields and attributes that it sets or may read."""
        named = _named(self.expressions, (*self.table.fields, *self.table.attributes))
        return tuple(sorted({column.id for column in (*named, *(column for column, _ in self.assignments))}))

    @property
    def has_subquery(self) -> bool:
        return any(_starts_query(*pair) for text in self.expressions for pair in pairwise([*_tokens(text), ""]))

    @property
    def deletes(self) -> bool:
        return not self.assignments

    @property
    def expressions(self) -> list[str]:
        return [text for _, text in self.assignments] + ([] if self.where is None else [self.where])

    @property
    def clauses(self) -> str:
        """The text of the statement after the table's name."""
        values = ", ".join(f"{_shown_name(field.name)} = {text}" for field, text in self.assignments)
        return " ".join(filter(None, [values and f"SET {values}", self.where and f"WHERE {self.where}"]))

    @property
    def key(self) -> str:
        """A digest of the statement that ignores spaces, comments and the case of words."""
        return sha256(repr(list(_tokens(self.clauses))).encode()).hexdigest()

    @property
    def is_repeatable(self) -> bool:
        """Whether a second execution is certain to change nothing, unless the rows were written in between."""
        assigned = [column.name for column, _ in self.assignments]
        values = (text for _, text in self.assignments)
        return is_independent(self.where or "", ()) and all(is_independent(value, assigned) for value in values)

    @property
    def query(self) -> str:
        """The query that returns the time, the tags, the new values and the `seen_fields` of each selected row."""
        table = self.table
        columns = [quote_name(column.name) for column in (table.time, *table.tags)]
        for number, (field, text) in enumerate(self.assignments):
            is_date = field.type in _WRITTEN_AS_STRINGS and _STRING.fullmatch(text)
            value = f"CAST({text} AS {field.type.name})" if is_date else f"({text})"
            columns.append(f'{value} AS "new value {number + 1}"')
        columns += [f'{quote_name(field.name)} AS "old value {field.id}"' for field in self.seen_fields]
        return select_from(table, ", ".join(columns), self.where)


def _named(expressions: Iterable[str], columns: Iterable[TableColumn]) -> tuple[TableColumn, ...]:
    tokens = {token for text in expressions for token in _tokens(text)}
    return tuple(column for column in columns if not tokens.isdisjoint(_spellings([column.name])))


def _starts_query(token: str, following: str) -> bool:
    return token == "select" or (token == "(" and following in ("table", "from", "with"))


def _spellings(columns: Collection[str]) -> set[str]:
    """Return the tokens, in lower case, that can denote one of these columns."""
    names = {spelling.lower() for name in columns for spelling in (name, quote_name(name), f'"{name}"', f"`{name}`")}
    # In quotes, "Battery" can denote battery__2.
    stems = [name[: suffix.start()] for name in columns for suffix in _SUFFIX.finditer(name)]
    names.update(spelling for stem in stems for spelling in (quote_name(stem), f'"{stem}"', f"`{stem}`"))
    return names


def is_independent(expression: str, columns: Collection[str]) -> bool:
    """Return whether an expression is certain to depend only on its row, and there on none of these columns."""
    names = _spellings(columns)
    for token, following in pairwise([*_tokens(expression), ""]):
        is_call = following == "(" and (token[-1].isalnum() or token[-1] in '_"`') and token not in _BEFORE_OPERAND
        if is_call or _starts_query(token, following) or token in names:
            return False
    return True


def select_from(table: Table, columns: str, where: str | None) -> str:
    condition = "" if where is None else f" WHERE ({where})"
    return f"SELECT {columns} FROM {quote_name(table.database)}.{quote_name(table.name)}{condition}"


def _shown_name(name: str) -> str:
    return name if name.isidentifier() else quote_name(name)


def _tokens(text: str) -> Iterator[str]:
    position = 0
    while (match := TOKEN.match(text, position)) is not None:
        token, position = match[match.lastgroup or 0], match.end()
        yield token if match.lastgroup == "STRING" else token.lower()


class TimeSample:
    """An evenly spaced sample of the times of a query's rows, in bounded memory."""

    def __init__(self) -> None:
        self._times: Int64Array = np.empty(0, np.int64)
        self._stride = 1
        self._rows = 0

    def add(self, times: Int64Array) -> None:
        self._times = np.concatenate((self._times, np.sort(times)[-self._rows % self._stride :: self._stride]))
        self._rows += len(times)
        while len(self._times) > SAMPLES_MAX:
            self._times = np.sort(self._times)[::2]
            self._stride *= 2

    def bounds(self, rows: int) -> list[int]:
        """Return ascending times, all after the first row's, that divide the rows into parts of about this size."""
        bounds: list[int] = np.unique(np.sort(self._times)[:: max(1, rows // self._stride)])[1:].tolist()
        return bounds
