"""Relations, the resolution of column names in them, and the state of one translation."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import NamedTuple

from sqlglot import exp

from iotdb_cluster.common.postgres_queries import BoundParameter, PostgresSession
from iotdb_cluster.tables.catalog import TIME_COLUMN, Category, Table, TableColumn
from iotdb_cluster.tables.errors import semantic_error, syntax_error, unknown_column
from iotdb_cluster.tables.pg_catalog.session_catalog import SessionCatalog
from iotdb_cluster.tables.select.dialects import SqlDialect
from iotdb_cluster.tables.select.errors import shorten
from iotdb_cluster.tables.select.literals import QueryText
from iotdb_cluster.tables.select.parser import allow_only
from iotdb_cluster.tables.select.plans import DirectRead, ScanPlan, WindowRead
from iotdb_cluster.tables.select.rules import TypeRules
from iotdb_cluster.tables.select.temporal.bins import Bins
from iotdb_cluster.tables.select.temporal.keys import TimeKeys
from iotdb_cluster.tables.select.times import Calendar
from iotdb_cluster.tables.select.types import Type
from iotdb_cluster.tables.select.values import SqlValue, column_value, comparison_key, names_in

SCANS_MAX = 100  # table references in one query, with its CTEs expanded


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
    is_whole_row: bool = False  # the only result of a function, which the alias of the function also denotes
    is_system: bool = False  # a hidden column that an alias keeps and `alias.*` omits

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
    terms = [
        comparison_key(key.sql, key.type) + " DESC" * key.descending + " NULLS FIRST" * key.nulls_first for key in typed
    ]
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
        raise semantic_error(f"column '{shorten(name)}' is ambiguous: qualify it with its table, or rename it", "42702")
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


class GroupedSelect(NamedTuple):
    """The group keys and the select list of an aggregation, over its input rows. `bins` has the time windows by SQL."""

    keys: Sequence[SqlValue]
    fields: Sequence[RelationField]
    bins: Mapping[str, Bins]


@dataclass(slots=True)
class Workspace:
    """The mutable state shared by all parts of one query's translation.

    `definitions` are the output columns of subqueries, which need not be computed if nothing uses them. `operations`
    are what DuckDB does, for EXPLAIN.
    """

    dialect: SqlDialect
    statement: QueryText
    calendar: Calendar
    now: int
    pushdown: bool = True
    push_states: bool = True
    unreduced: frozenset[str] = frozenset()  # names of the scans whose fragments must not aggregate
    uses_now: bool = False
    scans: list[ScanPlan] = field(default_factory=list)
    definitions: dict[str, str] = field(default_factory=dict)
    operations: dict[str, None] = field(default_factory=dict)
    grouped_selects: list[GroupedSelect] = field(default_factory=list)
    time_keys: TimeKeys = field(default_factory=TimeKeys)
    device_keys: dict[str, tuple[str, ...]] = field(default_factory=dict)  # the columns that identify a column's device
    has_column_patterns: bool = False  # the statement may call COLUMNS
    computing_selects: int = 0  # the number of SELECTs with an expression in their select list
    session: PostgresSession | None = None
    catalog: SessionCatalog | None = None
    parameters: Sequence[BoundParameter] = ()
    is_describing: bool = False  # the parameters have no values yet
    uses_session: bool = False
    rules: TypeRules = field(init=False)
    _columns: int = 0

    def __post_init__(self) -> None:
        self.rules = self.dialect.rules(self.calendar)
        self.rules.system.catalog = self.catalog
        self.time_keys.needs_exact_ranges = "_gapfill" in self.statement.shape.lower()
        self.has_column_patterns = "columns" in self.dialect.calls and "columns" in self.statement.shape.lower()

    def device_of(self, sql: str) -> tuple[str, ...]:
        """Return the columns that identify the device, or the devices, whose values an expression reads."""
        return tuple(dict.fromkeys(key for name in names_in(sql) for key in self.device_keys.get(name, ())))

    def read_session(self) -> PostgresSession:
        """Return the session's state. The translation is then not cached."""
        if self.session is None:
            raise semantic_error("this function needs a session of the PostgreSQL port")
        self.uses_session = True
        return self.session

    def check_database(self, name: str) -> None:
        """Check the first part of a name such as plant.public.readings. Raises CallerError."""
        if name != self.read_session().database:
            raise semantic_error(f"cross-database references are not supported: connect to '{shorten(name)}'")

    def new_column(self, kind: Type) -> SqlValue:
        self._columns += 1
        return column_value(f"c{self._columns}", kind)

    def add_scan(self, table: Table, columns: dict[str, TableColumn]) -> ScanPlan:
        if len(self.scans) >= SCANS_MAX:
            raise semantic_error(f"a query may mention tables at most {SCANS_MAX} times, with its CTEs expanded")
        self.scans.append(ScanPlan(f"input{len(self.scans)}", table, columns))
        return self.scans[-1]

    def record_operation(self, operation: str) -> None:
        self.operations[operation] = None
