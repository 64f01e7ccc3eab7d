"""The rules that choose physical operators where a query needs no engine."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from itertools import chain, product
from typing import Any

import numpy as np

from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.table_sql.expressions.calls import Ranks
from iotdb_cluster.table_sql.expressions.nodes import (
    And,
    Cast,
    Compare,
    Integer,
    MeanOfState,
    Or,
    ValueIfFound,
    ValueInRow,
    null_test,
)
from iotdb_cluster.table_sql.expressions.ordering import OrderTerm, ascending
from iotdb_cluster.table_sql.expressions.picks import RowPick
from iotdb_cluster.table_sql.expressions.tree import LITERAL_SIZE, ColumnRef, Literal, Sql
from iotdb_cluster.table_sql.expressions.types import BOOLEAN, DOUBLE, INT32, INT64, STRING, TEXT, DecimalType, Type
from iotdb_cluster.table_sql.expressions.values import ColumnNames, SqlValue
from iotdb_cluster.table_sql.expressions.variables import Late, assume, derive, late_dict, late_record, late_tuple
from iotdb_cluster.table_sql.optimize.states import unmerged_aggregates
from iotdb_cluster.table_sql.plan.held_spans import HeldSpans
from iotdb_cluster.table_sql.plan.nodes import (
    Aggregate,
    AggregateStep,
    Compute,
    Filter,
    PlanNode,
    Select,
    SingleRow,
    TableRead,
    UnaryNode,
    Window,
)
from iotdb_cluster.table_sql.plan.operators import (
    ColumnSource,
    DirectPlan,
    EndValue,
    FilterRows,
    LimitRows,
    NumberRows,
    PhysicalOperator,
    ProjectRows,
    RepeatedConstant,
    RequireWholeGroups,
    SortColumn,
    SortRows,
    StateMean,
    WindowSeconds,
    WindowStart,
)
from iotdb_cluster.table_sql.plan.query import QueryPlan
from iotdb_cluster.table_sql.plan.scans import (
    AllRows,
    AnyRows,
    EndRows,
    LimitedRows,
    Reduction,
    RowsWithNeighbors,
    ScanPlan,
    StateColumns,
    SystemRows,
)
from iotdb_cluster.tables.scans.value_tests import ALL_ROWS, IS_NOT_NULL, IS_NULL, RowFilter, ValueTest

NODES_MAX = tunable(12, tests=(2,))
SORT_KEYS_MAX = tunable(8, tests=(1,))
_SECONDS = DecimalType(0)  # the only decimals that the operators produce are windows in seconds, as integers
_CONSTANT_TYPES = (BOOLEAN, INT32, INT64, DOUBLE, STRING, TEXT)
ALTERNATIVES_MAX = tunable(8, tests=(2,))
CONDITION_SIZE_MAX = tunable(1_000, tests=(10,))  # the engine is faster for many tests
EXACT_FLOAT_MAX = 1 << 24  # integers up to this are the same in every numeric type

_WIDENED_TYPES = ("BIGINT", "FLOAT", "DOUBLE")

type _Alternatives = tuple[tuple[Late[ValueTest], ...], ...]


class NoOperatorError(Exception):
    """Only the engine can compute some part of the plan."""


def filter_without_engine(plan: QueryPlan) -> None:
    """Let the data groups apply a filter without DuckDB, if it only compares columns with constants.

    The values are compared as they are read:

        SELECT time, kw FROM readings WHERE kw > 9
    """
    for scan in plan.scans():
        match scan.form:
            case AllRows(is_unordered=True) if not scan.filters:
                scan.form.row_filter = ALL_ROWS
            case AllRows() | LimitedRows():
                scan.form.row_filter = row_filter([condition.sql for condition in scan.filters])


def bypass_engine(plan: QueryPlan) -> None:
    """Choose physical operators if the query only filters, projects, sorts or limits the rows or states of a scan.

    Starting a DuckDB query would cost more than reading these few rows:

        SELECT time, kw FROM readings WHERE meter = 'm1' ORDER BY time
    """
    *nodes, source = node_chain(plan)
    scan = source.scan if isinstance(source, TableRead) else None
    if scan is None and not isinstance(source, SingleRow):
        return
    # Only the engine merges the groups of a fragment, and computes the edges of neighbor columns.
    if scan is not None and isinstance(scan.form, SystemRows | Reduction | RowsWithNeighbors):
        return
    builder = OperatorBuilder(plan, scan, plan.names)
    try:
        for node in reversed(nodes):
            builder.add(node)
        plan.direct = derive(DirectPlan, late_tuple(builder.operators), tuple(map(builder.result, plan.results)))
    except NoOperatorError:
        plan.direct = None


def node_chain(plan: QueryPlan) -> list[PlanNode]:
    """Return the root and the nodes below it, down to the first that does not have exactly one input."""
    nodes = [plan.root]
    while isinstance(nodes[-1], UnaryNode) and len(nodes) < NODES_MAX:
        nodes.append(nodes[-1].input)
    return nodes


class OperatorBuilder:
    """Collects the operators for a chain of nodes, from the bottom up. Its methods raise `NoOperatorError`."""

    def __init__(self, plan: QueryPlan, scan: ScanPlan | None, names: ColumnNames) -> None:
        self._names = names
        self.operators: list[Late[PhysicalOperator]] = []
        self._plan = plan
        self._scan = scan
        self._states = scan.form.columns if scan is not None and isinstance(scan.form, StateColumns) else {}
        self._seconds: dict[Sql, WindowSeconds] = {}  # by their expressions over a grouping key

    def add(self, node: PlanNode) -> None:
        match node:
            case Filter() if alternatives := row_filter([condition.sql for condition in node.conditions]):
                self.operators.append(derive(FilterRows, alternatives))
            case Compute():
                self.operators.append(derive(ProjectRows, late_dict(self._sources(node.columns)), True))
            case Aggregate():
                self._aggregate(node)
            case Window() if not node.sorted_by:
                for name, column in node.columns.items():
                    if column.ranks is not Ranks.DISTINCT:
                        raise NoOperatorError
                    self._number(name, column.partition, column.order)
            case Select():
                self._select(node)
            case _:
                raise NoOperatorError

    def result(self, value: SqlValue) -> str:
        """Return the column of a result. Arrow formats whole seconds as their conversion for the client does."""
        if value.name:
            return value.name
        root, columns = self._plan.root, value.sql.columns
        if isinstance(root, Select) and len(columns) == 1 and root.outputs[columns[0]].type == _SECONDS:
            return columns[0]
        raise NoOperatorError

    def _aggregate(self, node: Aggregate) -> None:
        scan = self._scan
        if scan is None or node.step is AggregateStep.ALL or node.has_subtotals or node.masks or node.windows:
            raise NoOperatorError
        columns: Mapping[str, Sql | RowPick] | None = node.columns
        if isinstance(scan.form, HeldSpans):
            columns = scan.form.means
        elif node.step is AggregateStep.MERGE:
            columns = unmerged_aggregates(self._plan, scan, node)
        if columns is None or not isinstance(node.input, TableRead):
            raise NoOperatorError
        sources = self._sources({**node.key_sql, **columns})
        self.operators.append(derive(ProjectRows, late_dict(sources)))
        if node.step is AggregateStep.MERGE:
            if len(node.keys) > SORT_KEYS_MAX or not all(is_sortable(key.type) for key in node.keys.values()):
                raise NoOperatorError
            self.operators.append(RequireWholeGroups(tuple(node.keys)))
        self._add_seconds(node, sources)

    def _add_seconds(self, node: Aggregate, sources: Mapping[str, Late[ColumnSource]]) -> None:
        """Note the expressions that convert the windows among an aggregation's keys to whole seconds."""
        per_second = self._plan.calendar.per_second
        names = {sql: name for name, sql in node.key_sql.items()}
        for seconds, label in self._plan.time_keys.epochs.items():
            window = sources.get(name := names.get(label.sql, ""))
            if isinstance(window, WindowStart) and not (window.width % per_second or window.origin % per_second):
                self._seconds[seconds.replaced({label.sql: ColumnRef(name)})] = WindowSeconds(name, per_second)

    def _select(self, node: Select) -> None:
        outputs = {name: self._typed_source(value.sql, value.type) for name, value in node.outputs.items()}
        if node.is_distinct:
            self._number(number := self._names.new(), list(node.outputs.values()), ())
            self.operators.append(FilterRows(((ValueTest(number, "=", 1),),)))
        if node.order:
            order = self._sort_columns(node.order)
            self.operators.append(SortRows(order, self._is_device_order(order[0])))
        if node.skips_rows:
            self.operators.append(LimitRows(node.offset, node.limit))
        self.operators.append(derive(ProjectRows, late_dict(outputs)))

    def _number(self, name: str, partition: Sequence[SqlValue], order: Sequence[OrderTerm]) -> None:
        keys = self._sort_columns(list(map(ascending, partition)))
        self.operators.append(NumberRows(name, tuple(key.name for key in keys), self._sort_columns(order)))

    def _sort_columns(self, order: Sequence[OrderTerm]) -> tuple[SortColumn, ...]:
        """Return the columns of sort keys, after adding those that are computed."""
        if len(order) > SORT_KEYS_MAX or not all(is_sortable(key.type) for key in order):
            raise NoOperatorError
        columns = []
        for key in order:
            name = key.name or self._names.new()
            if not key.name:
                added = late_dict({name: self._typed_source(key.sql, key.type)})
                self.operators.append(late_record(ProjectRows, columns=added, keeps_input=True))
            columns.append(SortColumn(name, key.descending, key.nulls_first))
        return tuple(columns)

    def _is_device_order(self, key: SortColumn) -> bool:
        """Return whether the next operator gets the rows of each device in the order of this key."""
        scan = self._scan
        if scan is None or self.operators or scan.filters or not isinstance(scan.form, AllRows | AnyRows | EndRows):
            return False
        return scan.is_time(key.name) and not key.descending

    def _typed_source(self, sql: Sql, kind: Type) -> Late[ColumnSource]:
        if sql in self._seconds and kind in (DOUBLE, _SECONDS):
            return self._seconds[sql]
        if (
            isinstance(kind, ClientType)
            and kind in _CONSTANT_TYPES
            and sql.size <= 2 * LITERAL_SIZE
            and (constant := plain_constant(sql)) is not None
        ):
            return derive(RepeatedConstant, constant, kind)
        return self._source(sql)

    def _sources(self, columns: Mapping[str, Sql | RowPick]) -> dict[str, Late[ColumnSource]]:
        return {name: self._source(sql) for name, sql in columns.items()}

    def _source(self, expression: Sql | RowPick) -> Late[ColumnSource]:
        if isinstance(expression, RowPick):
            raise NoOperatorError
        sql = expression.unwrapped()
        if sql.name:
            return sql.name
        bins = self._plan.time_keys.bins.get(expression)
        if bins is not None and bins.width and self._scan is not None and self._scan.is_time(bins.source.name):
            return WindowStart(bins.source.name, bins.width, bins.origin)
        return self._finished_state(sql)

    def _finished_state(self, sql: Sql) -> StateMean | EndValue:
        names = [operand.name for operand in sql.operands]
        if isinstance(sql, MeanOfState) and all(names):
            return StateMean(*names)
        if isinstance(sql, ValueInRow) and all(names):
            return EndValue(*names)
        if isinstance(sql, ValueIfFound) and names[0] in self._states:
            key, value = sql.operands
            if value.name:
                return EndValue(key.name, *names)
            if isinstance(value, ValueInRow) and key in value.operands[:2]:  # a null time equals no other
                return self._finished_state(value)
        raise NoOperatorError


def is_sortable(kind: Type) -> bool:
    return isinstance(kind, ClientType) or kind == _SECONDS


# --- conditions that only compare columns with constants --------------------------------------------------------------
# These match the generated expression, whose meaning is the engine's, so the rules of a dialect are not repeated.


def row_filter(conditions: Sequence[Sql]) -> Late[RowFilter] | None:
    """Return a filter that keeps the rows that satisfy all conditions, or None if that needs the engine."""
    alternatives = _conjunction(conditions)
    return None if alternatives is None else late_tuple(late_tuple(tests) for tests in alternatives)


def _conjunction(conditions: Sequence[Sql]) -> _Alternatives | None:
    if not 0 < sum(sql.size for sql in conditions) <= CONDITION_SIZE_MAX:
        return None
    filters = [each for sql in conditions if (each := _alternatives(sql))]
    if len(filters) < len(conditions) or math.prod(map(len, filters)) > ALTERNATIVES_MAX:
        return None
    return tuple(tuple(chain(*tests)) for tests in product(*filters))


def _alternatives(condition: Sql) -> _Alternatives | None:
    match condition.unwrapped():
        case ColumnRef(name=column):
            return ((ValueTest(column, "=", 1),),)
        case And(operands=operands):
            return _conjunction(operands)
        case Or(operands=operands):
            branches = [each for operand in operands if (each := _alternatives(operand))]
            return tuple(chain(*branches)) if len(branches) == len(operands) else None
        case Compare() as comparison:
            test = _value_test(comparison)
            return None if test is None else ((test,),)
        case other:
            tested = null_test(other)
            return None if tested is None else ((ValueTest(tested[0], IS_NULL if tested[1] else IS_NOT_NULL),),)


def _value_test(comparison: Compare) -> Late[ValueTest] | None:
    column = comparison.left.name
    symbol = comparison.symbol
    if not column or (comparison.excludes_nan and symbol[0] != ">"):  # that guard is for the right side
        return None
    constant = plain_constant(comparison.right)
    if constant is None or (assume(isinstance, constant, str) and symbol not in ("=", "<>")):
        return None
    return derive(ValueTest, column, symbol, constant, symbol[0] == ">" and not comparison.excludes_nan)


def plain_constant(expression: Sql) -> Late[Any] | None:
    """Return the value of a string, boolean or finite number, or None for any other expression."""
    sql = expression.unwrapped()
    if isinstance(sql, Integer):
        return sql.value
    if isinstance(sql, Cast) and sql.sql_type in _WIDENED_TYPES:
        number = plain_constant(sql.operand)
        is_exact = assume(lambda value: isinstance(value, int) and abs(value) <= EXACT_FLOAT_MAX, number)
        return number if is_exact else None
    if not isinstance(sql, Literal):
        return None
    constant = derive(_plain_value, sql.source, sql.sql_type)
    return None if assume(lambda value: value is None, constant) else constant


def _plain_value(value: object, kind: str) -> int | float | str | None:
    if isinstance(value, str):
        return value.encode(errors="replace").decode() if kind == "VARCHAR" else None
    if isinstance(value, int):
        return int(value) if kind in ("BOOLEAN", "INTEGER", "BIGINT") else None
    if not isinstance(value, float) or not math.isfinite(value):
        return None
    with np.errstate(over="ignore"):
        return value if kind == "DOUBLE" or (kind == "FLOAT" and float(np.float32(value)) == value) else None
