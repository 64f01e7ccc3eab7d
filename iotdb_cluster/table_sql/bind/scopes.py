"""Relations, the resolution of column names in them, and the state of binding one statement."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import count
from typing import NamedTuple

from sqlglot import exp

from iotdb_cluster.common.postgres.queries import PostgresSession
from iotdb_cluster.common.postgres.quoting import quote_name
from iotdb_cluster.table_sql.bind.dialects import SqlDialect
from iotdb_cluster.table_sql.bind.hold.predicates import PredicateLog
from iotdb_cluster.table_sql.bind.warnings.notes import WarningNotes
from iotdb_cluster.table_sql.errors import shorten
from iotdb_cluster.table_sql.expressions.calls import SqlScalarFunction, TableSqlFunction
from iotdb_cluster.table_sql.expressions.ordering import OrderTerm
from iotdb_cluster.table_sql.expressions.rules import TypeRules
from iotdb_cluster.table_sql.expressions.temporal.bins import Bins
from iotdb_cluster.table_sql.expressions.temporal.keys import TimeKeys
from iotdb_cluster.table_sql.expressions.times import Calendar
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.types import Type
from iotdb_cluster.table_sql.expressions.values import ColumnNames, SqlValue, column_value
from iotdb_cluster.table_sql.expressions.variables import Late
from iotdb_cluster.table_sql.parse.literals import QueryText
from iotdb_cluster.table_sql.parse.names import decode_names, has_encoded_capitals
from iotdb_cluster.table_sql.parse.parser import allow_only
from iotdb_cluster.table_sql.plan.nodes import PlanNode
from iotdb_cluster.table_sql.plan.scans import AllRows, ScanPlan, SystemRows
from iotdb_cluster.table_sql.plan.subqueries import Subqueries
from iotdb_cluster.tables.catalog import TIME_COLUMN, Table, TableColumn
from iotdb_cluster.tables.errors import semantic_error, syntax_error, unknown_column
from iotdb_cluster.tables.pg_catalog.session_catalog import SessionCatalog
from iotdb_cluster.tables.spellings import is_stored_apart, stored_name

SCANS_MAX = 100  # table references in one query, with its CTEs and views expanded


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
    is_listing_key: bool = False  # it sorts the rows of a statement that has no ORDER BY
    stored: TableColumn | None = None  # the column of a table that it is, if no alias has renamed it

    @property
    def is_spelled(self) -> bool:
        """Whether its label is a sender's spelling, whose lower case is not the name of the stored column."""
        return self.stored is not None and self.label == self.stored.spelling and is_stored_apart(self.stored)

    def belongs_to(self, qualifier: tuple[str, ...]) -> bool:
        return self.qualifier[-len(qualifier) :] == qualifier if qualifier else self.is_system or not self.hidden


class IndexedFields(list[RelationField]):
    """Fields that keep their indexes. Never modify the list."""

    @classmethod
    def of(cls, fields: Sequence[RelationField]) -> IndexedFields:
        return fields if isinstance(fields, IndexedFields) else IndexedFields(fields)

    @cached_property
    def by_name(self) -> dict[str, list[RelationField]]:
        """The fields with each label, in lower case."""
        fields: dict[str, list[RelationField]] = {}
        for column in self:
            if column.label is not None and not column.is_spelled:
                fields.setdefault(column.label.lower(), []).append(column)
        return fields

    @cached_property
    def by_spelling(self) -> dict[str, list[RelationField]]:
        """The fields whose stored columns have each spelling."""
        fields: dict[str, list[RelationField]] = {}
        for column in self:
            if column.stored is not None and column.stored.spelling is not None:
                fields.setdefault(column.stored.spelling, []).append(column)
        return fields

    @cached_property
    def labels(self) -> Mapping[str, str | None]:
        """The label of the first field that reads each column."""
        return {name: column.label for column in reversed(self) for name in column.value.sql.columns}


@dataclass(frozen=True, slots=True)
class Relation:
    """A bound table, join or subquery: its plan, and the names of its columns.

    `order` is the row order for diff and FILL. A subquery that only filters rows and computes columns has their
    expressions as `definitions`.
    """

    node: PlanNode
    fields: Sequence[RelationField]
    order: Sequence[OrderTerm] = ()
    definitions: Mapping[Sql, Sql] = field(default_factory=dict)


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
    return _unambiguous(matches, name)


def stored_field(fields: Sequence[RelationField], name: str, qualifier: tuple[str, ...] = ()) -> RelationField | None:
    """Return the field of the stored column that a quoted name with capitals denotes, or None. Raises CallerError."""
    if not has_encoded_capitals(name):
        return None
    candidates = [(column, column.stored) for column in fields if column.stored and column.belongs_to(qualifier)]
    written = decode_names(name)
    wanted = stored_name(written, (stored for _, stored in candidates))
    return _unambiguous([column for column, stored in candidates if stored.name == wanted], name)


def spelled_field(
    fields: Sequence[RelationField], name: exp.Expr, qualifier: tuple[str, ...] = ()
) -> RelationField | None:
    """Return the field with a suffix that a quoted name with capitals denotes in a table session, or None."""
    written = name.name
    if not name.args.get("quoted") or written == written.lower():
        return None
    spelled = [
        column for column in IndexedFields.of(fields).by_spelling.get(written, ()) if column.belongs_to(qualifier)
    ]
    if (wanted := stored_name(written, (column.stored for column in spelled if column.stored))) == written.lower():
        return None
    return _unambiguous([column for column in spelled if column.stored and column.stored.name == wanted], written)


def _unambiguous(matches: Sequence[RelationField], name: str) -> RelationField | None:
    if any(match.value.sql != matches[0].value.sql for match in matches):
        raise semantic_error(f"column '{shorten(name)}' is ambiguous: qualify it with its table, or rename it", "42702")
    return matches[0] if matches else None


@dataclass(frozen=True, eq=False)
class ColumnScope:
    """The columns that an expression can name. `outer` has those of enclosing queries."""

    fields: Sequence[RelationField]
    outer: ColumnScope | None = None

    @cached_property
    def _indexed(self) -> IndexedFields:
        return IndexedFields.of(self.fields)

    @cached_property
    def _by_name(self) -> dict[str, list[RelationField]]:
        return self._indexed.by_name

    def _spelled(self, node: exp.Column, qualifier: tuple[str, ...]) -> RelationField | None:
        """Return the innermost `spelled_field`, unless an alias in exactly that case or a nearer column hides it."""
        scope: ColumnScope | None = self
        while scope is not None:
            named = [column for column in scope._by_name.get(node.name.lower(), ()) if column.belongs_to(qualifier)]
            if any(column.stored is None and column.label == node.name for column in named):
                return None
            if (spelled := spelled_field(scope._indexed, node.this, qualifier)) is not None:
                return spelled
            scope = None if any(column.stored for column in named) else scope.outer
        return None

    def find(self, node: exp.Column) -> RelationField | None:
        """Return the innermost column with a name, or None. Raises CallerError if the name is ambiguous.

        A quoted name with capitals also denotes a stored column, unless an alias at any level is spelled exactly so.
        """
        name = node.name
        qualifier = tuple(part.lower() for part in (node.db, node.table) if part)
        if name != name.lower() and (spelled := self._spelled(node, qualifier)) is not None:
            return spelled
        scope: ColumnScope | None = self
        stored = None
        while scope is not None:
            match = only_field(scope._by_name.get(name.lower(), ()), name, qualifier)
            if match is not None:
                return match if match.stored is None else stored or match
            stored = stored or stored_field(scope.fields, name, qualifier)
            scope = scope.outer
        return stored

    def resolve(self, node: exp.Column) -> RelationField:
        if not isinstance(node.this, exp.Identifier):
            raise syntax_error("* is only valid by itself in the select list, and in count(*)")
        qualifier = qualifier_of(node)
        if (match := self.find(node)) is not None:
            return match
        name = ".".join((*qualifier, node.name))
        if qualifier and name.lower() in self._by_name:
            advice = f"put a name with a dot in double quotes, as in {quote_name(shorten(name))}"
            raise unknown_column(shorten(name), advice)
        may_be_string = node.this.quoted and not qualifier and node.arg_key != "this"
        advice = "put a string in single quotes" if may_be_string and isinstance(node.parent, exp.Predicate) else ""
        raise unknown_column(shorten(name), advice)

    @cached_property
    def _times(self) -> list[RelationField]:
        return [column for column in self.fields if column.is_time and not column.hidden]

    def time(self, function: str) -> SqlValue:
        """Return the time column, for a function that orders by it."""
        times = self._times
        if len(times) != 1:
            times = [column for column in self._by_name.get(TIME_COLUMN, ()) if column.belongs_to(())]
        if not times:
            raise semantic_error(f"{function} needs a time column: select one, or pass it as the last argument")
        if any(column.value.sql != times[0].value.sql for column in times):
            example = shorten(".".join((*times[0].qualifier[-1:], TIME_COLUMN)))
            raise semantic_error(
                f"the time column of {function} is ambiguous: pass one as the last argument, such as {example}", "42702"
            )
        return times[0].value


class GroupedSelect(NamedTuple):
    """The group keys and the select list of an aggregation, over its input rows. `bins` has the time windows by SQL."""

    keys: Sequence[SqlValue]
    fields: Sequence[RelationField]
    bins: Mapping[Sql, Bins]


class CounterStep(NamedTuple):
    """A call of `counter_diff` on a `value`. It `is_tolerant` if it has a tolerance or a rollover."""

    value: SqlValue
    is_tolerant: bool


class LostKeys(NamedTuple):
    """The device `keys` of a `column` that a node drops, or that it lacks `only_if_null` in an unmatched row."""

    column: str
    keys: Sequence[str]
    only_if_null: bool = False


@dataclass(frozen=True, slots=True)
class ComparedOperands:
    """The positions in the rows of a comparison that have local times and computed strings. A single value is at 0."""

    comparison: exp.Expr  # kept so that no other node gets its identity
    times: set[int] = field(default_factory=set)
    strings: set[int] = field(default_factory=set)


@dataclass(slots=True)
class Workspace:
    """The mutable state shared by all parts of one statement's binding. Without `pushdown`, no rule runs."""

    dialect: SqlDialect
    statement: QueryText
    calendar: Calendar
    now: Late[int]
    pushdown: bool = True
    uses_now: bool = False
    scans: list[ScanPlan] = field(default_factory=list)
    grouped_selects: list[GroupedSelect] = field(default_factory=list)
    time_keys: TimeKeys = field(default_factory=TimeKeys)
    device_keys: dict[str, tuple[str, ...]] = field(default_factory=dict)  # the columns that identify a column's device
    lost_keys: dict[PlanNode, list[LostKeys]] = field(default_factory=dict)
    merged_keys: dict[frozenset[str], str] = field(default_factory=dict)  # by the two columns that a FULL JOIN equates
    shared_rows: dict[str, PlanNode] = field(default_factory=dict)  # by the name under which a CTE is read
    # The columns of the aggregates that are refused if their groups divide a device's readings, and the message.
    whole_series_calls: dict[str, str] = field(default_factory=dict)
    span_weights: dict[str, str] = field(default_factory=dict)  # for a value of HOLD, the column with its seconds
    group_weights: dict[str, str] = field(default_factory=dict)  # the same for a group that is one span; only for `avg`
    predicate_log: PredicateLog = field(default_factory=PredicateLog)
    has_column_patterns: bool = False  # the statement may call COLUMNS
    has_checked_collations: bool = False  # once for the whole statement
    computing_selects: int = 0  # the number of SELECTs with an expression in their select list
    session: PostgresSession | None = None
    catalog: SessionCatalog | None = None
    parameters: Sequence[tuple[int, Late[str] | None]] = ()  # the OID and text of each
    transaction_start_ms: Late[int | None] = None
    is_describing: bool = False  # the parameters have no values yet
    uses_session: bool = False
    checks_resets: bool = False  # see `TableQueryOptions`
    checks_readings: bool = False  # whether `counter_diff` looks for impossible readings, which a refresh does too
    warnings: WarningNotes = field(default_factory=WarningNotes)
    counter_steps: dict[str, CounterStep] = field(default_factory=dict)  # by the columns of their results
    diff_operands: dict[str, Sql] = field(default_factory=dict)  # likewise
    rules: TypeRules = field(init=False)
    functions: Sequence[TableSqlFunction] = field(init=False)  # those that the statement may call
    has_diff: bool = field(init=False)  # one of them reads the previous row
    call_numbers: Iterator[int] = field(default_factory=count)  # tell the calls of random() apart
    query_numbers: Iterator[int] = field(default_factory=count)  # count the subqueries
    names: ColumnNames = field(default_factory=ColumnNames)
    subqueries: Subqueries = field(default_factory=Subqueries)
    view_roots: list[PlanNode] = field(default_factory=list)  # the last node of each expanded view
    view_calendars: list[Calendar] = field(default_factory=list)  # those of the expanded views
    unlisted_types: set[Type] = field(default_factory=set)  # of the columns of views that are listed with another type
    unlisted_columns: set[str] = field(default_factory=set)  # those columns, and their copies in enclosing queries
    listed_operations: dict[int, exp.Expr] = field(default_factory=dict)  # by identity; they get the listed types
    compared_operands: dict[int, ComparedOperands] = field(default_factory=dict)  # by the identity of a comparison

    def __post_init__(self) -> None:
        self.rules = self.dialect.rules(self.calendar)
        self.rules.system.catalog = self.catalog
        self.functions = self.dialect.functions_in(self.statement)
        scalars = [function for function in self.functions if isinstance(function, SqlScalarFunction)]
        self.has_diff = any(function.reads_previous_row for function in scalars)
        self.has_column_patterns = any(function.expands_columns for function in scalars)

    def device_of(self, sql: Sql) -> tuple[str, ...]:
        """Return the columns that identify the device, or the devices, whose values an expression reads."""
        return tuple(dict.fromkeys(key for name in sql.columns for key in self.device_keys.get(name, ())))

    def record_copy(self, original: SqlValue, copy: SqlValue) -> None:
        """Note that a column repeats a value, so that it has the same type in a result and the same warnings."""
        self.warnings.record_copy(original.sql, copy.sql)
        if self.unlisted_columns and original.name in self.unlisted_columns and original.type == copy.type:
            self.unlisted_columns.add(copy.name)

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
        return column_value(self.names.new(), kind)

    def add_scan(self, table: Table, columns: dict[str, TableColumn]) -> ScanPlan:
        if len(self.scans) >= SCANS_MAX:
            raise semantic_error(
                f"a query may mention tables at most {SCANS_MAX} times, with its CTEs and views expanded"
            )
        self.scans.append(ScanPlan(len(self.scans), table, columns, SystemRows() if table.is_system else AllRows()))
        return self.scans[-1]
