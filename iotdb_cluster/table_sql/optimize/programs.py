"""The rule that also plans a query as a program, which runs instead if the query turns out to read little."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.query.programs import SERIES_MAX
from iotdb_cluster.table_sql.expressions.nodes import NumericRounding
from iotdb_cluster.table_sql.expressions.picks import RowPick
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.types import DOUBLE, FLOATS, NUMERIC, Type
from iotdb_cluster.table_sql.expressions.values import ColumnNames, SqlValue
from iotdb_cluster.table_sql.expressions.variables import Late, derive, late_dict, late_tuple
from iotdb_cluster.table_sql.optimize.direct_reads import (
    NoOperatorError,
    OperatorBuilder,
    is_sortable,
    node_chain,
    row_filter,
)
from iotdb_cluster.table_sql.optimize.states import ScanStates
from iotdb_cluster.table_sql.optimize.terms import TermColumns, comparison_term, numeric_term
from iotdb_cluster.table_sql.plan.conditions import Condition
from iotdb_cluster.table_sql.plan.nodes import Aggregate, AggregateStep, Compute, Filter, PlanNode, Select, TableRead
from iotdb_cluster.table_sql.plan.operators import (
    CalendarWindow,
    ColumnSource,
    FilterRows,
    ProjectRows,
    ReduceRows,
    RoundedNumeric,
)
from iotdb_cluster.table_sql.plan.programs import DEVICE_GROUP, ProgramInput, TableProgram
from iotdb_cluster.table_sql.plan.query import QueryPlan
from iotdb_cluster.table_sql.plan.scans import AllRows, ScanPlan, StateColumns, tested_labels
from iotdb_cluster.table_sql.plan.table_rows import FilteredScan
from iotdb_cluster.tables.catalog import Category
from iotdb_cluster.tables.layout import field_series
from iotdb_cluster.tables.scans.value_tests import ValueTest

ROUNDED_PLACES_MAX = 6  # with more, Arrow writes small numbers with an exponent
_FIRST_NAME = 1 << 30  # of the columns that only a program has, so that it does not renumber those of the plan


def compile_program(plan: QueryPlan) -> None:
    """Plan a program for a query that filters, computes, groups, sorts or limits the rows of one table.

    It reads the rows of a few devices on the event loop, and needs no engine:

        SELECT round(avg(kw * 1000), 1) FROM readings WHERE meter = 'm1'
    """
    *nodes, source = node_chain(plan)
    if not isinstance(source, TableRead) or plan.probes:
        return
    scan = source.scan
    if type(scan.form) is not AllRows or scan.table.view is not None:
        return
    if scan.range_tests or scan.precedes_range or len(scan.columns) > SERIES_MAX:
        return
    if any(test.is_optional for test in scan.device_tests):
        return
    try:
        plan.program = _ProgramBuilder(plan, scan).build(nodes[::-1])
        plan.program_tests = [test.condition.sql for test in scan.device_tests]
        scan.device_tests = [replace(test, is_in_program=True) for test in scan.device_tests]
    except NoOperatorError:
        plan.program = None


class _ProgramBuilder(OperatorBuilder):
    """Also chooses operators that compute terms and aggregate rows, which only the few rows of a program allow."""

    def __init__(self, plan: QueryPlan, scan: ScanPlan) -> None:
        names = ColumnNames()
        names.reserve(_FIRST_NAME)
        super().__init__(plan, scan, names)
        self._table = scan
        self._types: dict[str, Type] = {name: column.type for name, column in scan.columns.items()}
        self._types[DEVICE_GROUP] = None
        self._terms = TermColumns(self._type_of, with_rounding=True)
        self._grouping_labels: tuple[str, ...] = ()
        self._is_latest = False
        self._is_at_root = False  # no later node reads the columns that are added

    def build(self, nodes: Sequence[PlanNode]) -> Late[TableProgram]:
        scan = self._table
        self._filter(scan.filters)
        end_rows = 0 if self.operators or not nodes else self._end_rows(nodes[0])
        for node in nodes:
            self.add(node)
        used = self._plan.used_columns().union(*(condition.sql.columns for condition in scan.filters))
        columns = {name: column for name, column in scan.columns.items() if name in used}
        if any(column.type is ClientType.BLOB for column in columns.values()):  # stored with escapes, in another order
            raise NoOperatorError
        fields = {name: column for name, column in columns.items() if column.category is Category.FIELD}
        series = field_series(*fields.values())
        positions = {name: [*map(list(series).index, field_series(column))] for name, column in fields.items()}
        rows = ProgramInput(
            scan.time,
            {name: (column, positions[name]) for name, column in fields.items()},
            [(name, kind.stored_type) for name, kind in series.items()],
            {name: column for name, column in columns.items() if scan.is_label(name)},
            self._grouping_labels,
            [scan.table.by_name[label] for label in tested_labels(scan.device_tests)],
            end_rows,
            self._is_latest,
        )
        bounds = {
            positions[name][0]: scan.bounds[column.name]
            for name, column in fields.items()
            if column.name in scan.bounds
        }
        arguments = *map(scan.late, ("low", "high", "choices")), late_dict(bounds), late_tuple(self.operators)
        return derive(partial(TableProgram, rows), *arguments, tuple(map(self.result, self._plan.results)))

    def _end_rows(self, node: PlanNode) -> int:
        """Return how many rows from the start, or if negative from the end, of each device are enough for a node."""
        if not isinstance(node, Select) or node.is_distinct or not node.limit:
            return 0
        if node.order and not self._table.is_time(node.order[0].name):
            return 0
        return (node.limit + node.offset) * (-1 if node.order and node.order[0].descending else 1)

    def add(self, node: PlanNode) -> None:
        if isinstance(node, Filter):
            self._filter(node.conditions)
            return
        self._is_at_root = node is self._plan.root
        super().add(node)
        if isinstance(node, Select):
            self._types = {name: value.type for name, value in node.outputs.items()}
        elif isinstance(node, Compute):
            self._types |= {name: self._types.get(sql.name) for name, sql in node.columns.items()}

    def _type_of(self, sql: Sql) -> ClientType | None:
        return kind if isinstance(kind := self._types.get(sql.name), ClientType) else None

    def _filter(self, conditions: Sequence[Condition]) -> None:
        for condition in conditions:
            if (alternatives := row_filter([condition.sql])) is None:
                if (term := comparison_term(self._terms, condition.sql.unwrapped())) is None:
                    raise NoOperatorError
                self._project({(name := self._names.new()): term})
                alternatives = ((ValueTest(name, "=", 1),),)
            self.operators.append(derive(FilterRows, alternatives))

    def _project(self, sources: dict[str, Late[ColumnSource]]) -> None:
        if sources:
            self.operators.append(derive(ProjectRows, late_dict(sources), True))

    def result(self, value: SqlValue) -> str:
        """Return the column of a result. A rounded NUMERIC is already the text that the client gets."""
        root, columns = self._plan.root, value.sql.columns
        output = root.outputs[columns[0]] if isinstance(root, Select) and len(columns) == 1 else None
        if output is not None and value.type is NUMERIC and isinstance(output.sql.unwrapped(), NumericRounding):
            return columns[0]
        return super().result(value)

    def _typed_source(self, sql: Sql, kind: Type) -> Late[ColumnSource]:
        if not isinstance(rounding := sql.unwrapped(), NumericRounding) or not self._is_at_root:
            return super()._typed_source(sql, kind)
        number = numeric_term(self._terms, rounding.number)
        if number is None or number.type not in FLOATS or rounding.places > ROUNDED_PLACES_MAX:
            raise NoOperatorError
        return derive(RoundedNumeric, number.term, rounding.digits, rounding.places)

    def _source(self, expression: Sql | RowPick) -> Late[ColumnSource]:
        if not isinstance(expression, RowPick) and not expression.unwrapped().name:
            if (number := numeric_term(self._terms, expression)) is not None and number.type is DOUBLE:
                return number.term
            bins = self._plan.time_keys.bins.get(expression)
            if bins is not None and not bins.width and self._table.is_time(bins.source.name):
                return CalendarWindow(bins.source.name, bins)
        return super()._source(expression)

    def _aggregate(self, node: Aggregate) -> None:
        scan = self._table
        if node.step is not AggregateStep.ALL or node.has_subtotals or node.masks or node.windows:
            raise NoOperatorError
        if DEVICE_GROUP not in self._types:  # its input is that of an inner query
            raise NoOperatorError
        # Of equal floats, such as 0 and -0, the engine may show any.
        if any(key.type in FLOATS or not is_sortable(key.type) for key in node.keys.values()):
            raise NoOperatorError
        form = StateColumns(scan.time)
        states = _TermStates(self._names, scan, form, self._terms)
        if (finished := states.aggregates(node.calls)) is None:
            raise NoOperatorError
        labels = {name: key.name for name, key in node.keys.items() if scan.is_label(key.name)}
        self._grouping_labels = tuple(labels.values())
        reads_ends = all(part.startswith("last") for part in form.columns.values())
        self._is_latest = reads_ends and len(labels) == len(node.keys) and not self.operators and not states.terms
        keys = self._sources(node.key_sql)
        self._project(keys | states.terms)
        grouping = (*([DEVICE_GROUP] if labels else ()), *(name for name in keys if name not in labels))
        self.operators.append(ReduceRows(grouping, tuple(keys), scan.time, form.fields, form.columns))
        self._states, self._types = form.columns, {}
        if not all(isinstance(sql, Sql) and sql.reads_only(form.columns) for sql in finished.values()):
            raise NoOperatorError
        self._project(self._sources(finished))
        self._types = {name: key.type for name, key in node.keys.items()}
        self._types |= {call.column.name: call.column.type for call in node.calls}
        self._add_seconds(node, keys)


class _TermStates(ScanStates):
    """The states of a program, which has them for `terms` as for fields. Its `fields` are named as in the plan."""

    def __init__(self, names: ColumnNames, scan: ScanPlan, form: StateColumns, columns: TermColumns) -> None:
        super().__init__(names, FilteredScan(scan, ()), form, are_merged=False)
        self._columns = columns
        self._term_names: dict[int, str] = {}
        self.terms: dict[str, Late[ColumnSource]] = {}

    def _field_name(self, value: SqlValue) -> str | None:
        if super()._field_name(value) is not None:
            return value.name
        if id(value.sql) not in self._term_names:
            if value.type is not DOUBLE or (number := numeric_term(self._columns, value.sql)) is None:
                return None
            self.terms[name := self._names.new()] = number.term
            self._term_names[id(value.sql)] = name
        return self._term_names[id(value.sql)]
