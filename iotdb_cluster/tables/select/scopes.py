"""Relations, the resolution of column names in them, and the state of one translation."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import NamedTuple

from sqlglot import exp

from iotdb_cluster.tables.catalog import TIME_COLUMN, Category, TableColumn
from iotdb_cluster.tables.errors import semantic_error, syntax_error, unknown_column
from iotdb_cluster.tables.select.dialect import allow_only
from iotdb_cluster.tables.select.errors import shorten
from iotdb_cluster.tables.select.literals import QueryText
from iotdb_cluster.tables.select.plans import DirectRead, ScanPlan, WindowRead
from iotdb_cluster.tables.select.times import Calendar
from iotdb_cluster.tables.select.types import Type
from iotdb_cluster.tables.select.values import SqlValue, column_value


@dataclass(frozen=True, slots=True)
class RelationField:
    """A column of a relation. `label` is its name as the query spells it, None if it has none.

    `qualifier` is (alias,) or (database, table). A column of JOIN ... USING is `hidden` unless it is qualified.
    """

    label: str | None
    value: SqlValue
    qualifier: tuple[str, ...] = ()
    hidden: bool = False
    is_time: bool = False

    def belongs_to(self, qualifier: tuple[str, ...]) -> bool:
        return self.qualifier[-len(qualifier) :] == qualifier if qualifier else not self.hidden


class OrderTerm(NamedTuple):
    """A sort key."""

    sql: str
    type: Type
    descending: bool = False
    nulls_first: bool = False


def ascending(value: SqlValue) -> OrderTerm:
    return OrderTerm(value.sql, value.type)


def order_by(keys: Sequence[OrderTerm]) -> str:
    typed = [key for key in keys if key.type is not None]  # DuckDB refuses a bare NULL
    terms = [key.sql + " DESC" * key.descending + " NULLS FIRST" * key.nulls_first for key in typed]
    return " ORDER BY " + ", ".join(terms) if terms else ""


class ColumnOrigin(NamedTuple):
    """The scan and table column from which a generated column comes."""

    scan: ScanPlan
    column: TableColumn

    @property
    def is_label(self) -> bool:
        return self.column.category in (Category.TAG, Category.ATTRIBUTE)

    @property
    def is_time(self) -> bool:
        return self.column.category is Category.TIME


@dataclass(frozen=True, slots=True)
class Relation:
    """A translated table, join or subquery. `sql` can follow FROM, and `order` is the row order for diff and FILL.

    `origins` has the columns on which a condition may be pushed into a scan. `scan` is set for a plain table.
    A subquery that only computes columns of one has that table as `inlined`, with its expressions as the fields.
    """

    sql: str
    fields: Sequence[RelationField]
    order: Sequence[OrderTerm] = ()
    origins: dict[str, ColumnOrigin] = field(default_factory=dict)
    scan: ScanPlan | None = None
    direct: DirectRead | WindowRead | None = None
    inlined: Relation | None = None


def qualifier_of(node: exp.Column) -> tuple[str, ...]:
    allow_only(node, "this", "table", "db")
    return tuple(part.lower() for part in (node.db, node.table) if part)


def only_field(fields: Sequence[RelationField], name: str, qualifier: tuple[str, ...] = ()) -> RelationField | None:
    """Return the field with this name, ignoring case, or None. Raises CallerError if the name is ambiguous."""
    folded = name.lower()
    matches = [
        column
        for column in fields
        if column.label is not None and column.label.lower() == folded and column.belongs_to(qualifier)
    ]
    if any(match.value.sql != matches[0].value.sql for match in matches):
        raise semantic_error(f"column '{shorten(name)}' is ambiguous: qualify it with its table, or rename it")
    return matches[0] if matches else None


@dataclass(frozen=True)
class ColumnScope:
    """The columns that an expression can name. `outer` has those of enclosing queries."""

    fields: Sequence[RelationField]
    outer: ColumnScope | None = None

    @cached_property
    def _by_name(self) -> dict[str, list[RelationField]]:
        fields: dict[str, list[RelationField]] = {}
        for column in self.fields:
            if column.label is not None:
                fields.setdefault(column.label.lower(), []).append(column)
        return fields

    def resolve(self, node: exp.Column) -> RelationField:
        if not isinstance(node.this, exp.Identifier):
            raise syntax_error("* is only valid by itself in the select list, and in count(*)")
        qualifier = qualifier_of(node)
        scope: ColumnScope | None = self
        while scope is not None:
            match = only_field(scope._by_name.get(node.name.lower(), ()), node.name, qualifier)
            if match is not None:
                return match
            scope = scope.outer
        raise unknown_column(shorten(".".join((*qualifier, node.name))))

    def time(self, function: str) -> SqlValue:
        """Return the time column, for a function that orders by it."""
        times = [column for column in self.fields if column.is_time and not column.hidden]
        match = times[0] if len(times) == 1 else only_field(self.fields, TIME_COLUMN)
        if match is None:
            raise semantic_error(f"{function} needs a time column: select one, or pass it as the last argument")
        return match.value


@dataclass(slots=True)
class Workspace:
    """The mutable state shared by all parts of one query's translation.

    `definitions` are the output columns of subqueries, which need not be computed if nothing uses them. `operations`
    are what DuckDB does, for EXPLAIN.
    """

    statement: QueryText
    calendar: Calendar
    now: int
    pushdown: bool = True
    push_states: bool = True
    push_fragments: bool = True
    unreduced: frozenset[str] = frozenset()  # names of the scans whose fragments must not aggregate
    uses_now: bool = False
    scans: list[ScanPlan] = field(default_factory=list)
    definitions: dict[str, str] = field(default_factory=dict)
    operations: dict[str, None] = field(default_factory=dict)
    computing_selects: int = 0  # the number of SELECTs with an expression in their select list
    _columns: int = 0

    def new_column(self, kind: Type) -> SqlValue:
        self._columns += 1
        return column_value(f"c{self._columns}", kind)

    def record_operation(self, operation: str) -> None:
        self.operations[operation] = None
