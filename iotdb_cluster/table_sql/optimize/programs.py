"""The rule that also plans a query as a program, which runs instead if the query turns out to read little."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.query.programs import SERIES_MAX
from iotdb_cluster.table_sql.expressions.calls import SqlAggregate
from iotdb_cluster.table_sql.expressions.nodes import NumericRounding
from iotdb_cluster.table_sql.expressions.tree import EMPTY, Sql
from iotdb_cluster.table_sql.expressions.types import DOUBLE, FLOATS, NUMBERS, NUMERIC
from iotdb_cluster.table_sql.expressions.values import ColumnNames, SqlValue, column_value
from iotdb_cluster.table_sql.expressions.variables import Late, derive, late_dict, late_tuple
from iotdb_cluster.table_sql.optimize.direct_reads import NoOperatorError, is_sortable, node_chain
from iotdb_cluster.table_sql.optimize.program_columns import ColumnBuilder
from iotdb_cluster.table_sql.optimize.states import ScanStates
from iotdb_cluster.table_sql.plan.conditions import Condition
from iotdb_cluster.table_sql.plan.nodes import (
    Aggregate,
    AggregateStep,
    Compute,
    Filter,
    GapFill,
    PlanNode,
    Select,
    TableRead,
    Window,
)
from iotdb_cluster.table_sql.plan.operators import FillGaps, FilterRows, NumberRows, ReduceRows, Spread
from iotdb_cluster.table_sql.plan.programs import DEVICE_GROUP, ProgramInput, TableProgram
from iotdb_cluster.table_sql.plan.query import QueryPlan
from iotdb_cluster.table_sql.plan.scans import AllRows, ScanPlan, StateColumns, tested_labels
from iotdb_cluster.table_sql.plan.table_rows import FilteredScan
from iotdb_cluster.tables.catalog import Category
from iotdb_cluster.tables.layout import field_series
from iotdb_cluster.tables.scans.value_tests import ValueTest

# The correction of the count, and the power of the variance.
_SPREADS = {"var_pop": (0, 1.0), "variance": (1, 1.0), "stddev_pop": (0, 0.5), "stddev": (1, 0.5)}
_SKIP_NULLS = ("count", "sum", "avg", "min", "max", *_SPREADS)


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


class _ProgramBuilder(ColumnBuilder):
    """Also chooses operators that aggregate rows and fill gaps, which only the few rows of a program allow."""

    def __init__(self, plan: QueryPlan, scan: ScanPlan) -> None:
        super().__init__(plan, scan)
        self._types[DEVICE_GROUP] = None
        self._grouping_labels: tuple[str, ...] = ()
        self._is_latest = False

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
        self._is_at_root = node is self._plan.root
        match node:
            case Filter():
                self._filter(node.conditions)
            case Window() if not node.sorted_by and not any(column.ranks for column in node.columns.values()):
                for name, column in node.columns.items():
                    self._add_window_column(name, column)
            case GapFill(bins=bins) if bins.width and all(is_sortable(key.type) for key in node.keys):
                labels = derive(bins.label_of, node.low), derive(bins.count, node.low, node.high), bins.width
                names = node.window, tuple(key.name for key in node.keys), tuple(node.aggregates)
                self.operators.append(derive(FillGaps, *names, *labels, node.fills_empty_input))
            case _:
                super().add(node)
                if isinstance(node, Select):
                    self._types = {name: value.type for name, value in node.outputs.items()}
                elif isinstance(node, Compute):
                    self._types |= {name: self._types.get(sql.name) for name, sql in node.columns.items()}

    def _filter(self, conditions: Sequence[Condition]) -> None:
        for condition in conditions:
            self.operators.append(derive(FilterRows, self._row_filter(condition.sql)))

    def result(self, value: SqlValue) -> str:
        """Return the column of a result. A rounded NUMERIC is already the text that the client gets."""
        root, columns = self._plan.root, value.sql.columns
        output = root.outputs[columns[0]] if isinstance(root, Select) and len(columns) == 1 else None
        if output is not None and value.type is NUMERIC and isinstance(output.sql.unwrapped(), NumericRounding):
            return columns[0]
        return super().result(value)

    def _aggregate(self, node: Aggregate) -> None:
        scan = self._table
        if node.step is not AggregateStep.ALL or node.has_subtotals or node.masks or node.windows:
            raise NoOperatorError
        if DEVICE_GROUP not in self._types:  # its input is that of an inner query
            raise NoOperatorError
        # Of equal floats, such as 0 and -0, the engine may show any.
        if any(key.type in FLOATS or not is_sortable(key.type) for key in node.keys.values()):
            raise NoOperatorError
        labels = {name: key.name for name, key in node.keys.items() if scan.is_label(key.name)}
        self._grouping_labels = tuple(labels.values())
        keys = self._sources(node.key_sql)
        grouping = (*([DEVICE_GROUP] if labels else ()), *(name for name in keys if name not in labels))
        reads_stored = not self.operators and len(labels) == len(node.keys)
        self._project(keys)
        count, form = len(self.operators), StateColumns(scan.time)
        calls = [self._without_modifiers(call, grouping) for call in node.calls]
        spreads = {
            each.column.name: Spread(self.column(each.call.sql[0]), *_SPREADS[each.function.name])
            for each in calls
            if each.function.name in _SPREADS and each.column.type is DOUBLE and each.call.values[0].type in NUMBERS
        }
        states = _ColumnStates(self._names, scan, form, self.column)
        if (finished := states.aggregates([each for each in calls if each.column.name not in spreads])) is None:
            raise NoOperatorError
        reads_ends = not spreads and all(part.startswith("last") for part in form.columns.values())
        self._is_latest = reads_ends and reads_stored and len(self.operators) == count
        self.operators.append(ReduceRows(grouping, tuple(keys), scan.time, form.fields, form.columns, spreads))
        self._states, self._types = form.columns, {}
        if not all(isinstance(sql, Sql) and sql.reads_only(form.columns) for sql in finished.values()):
            raise NoOperatorError
        self._project(self._sources(finished))
        self._types = {name: key.type for name, key in node.keys.items()}
        self._types |= {call.column.name: call.column.type for call in node.calls}
        self._add_seconds(node, keys)

    def _without_modifiers(self, aggregate: SqlAggregate, grouping: tuple[str, ...]) -> SqlAggregate:
        """Return a call without FILTER and DISTINCT, whose argument is null in the rows that they exclude."""
        call = aggregate.call
        if not (call.filter or call.distinct):
            return aggregate
        value = call.values[0]
        if aggregate.function.name not in _SKIP_NULLS or len(call.values) > 1 or not is_sortable(value.type):
            raise NoOperatorError
        sql = value.sql
        if call.filter:
            sql = self._choose([self._row_filter(call.filter)], [self._outcome(sql), None])
        if call.distinct:
            name = self.column(sql)
            self.operators.append(NumberRows(number := self._names.new(), (*grouping, name), ()))
            sql = self._choose([((ValueTest(number, "=", 1),),)], [(name, value.type), None])
        call = replace(call, values=[column_value(sql.name, value.type)], filter=EMPTY, distinct=False)
        return replace(aggregate, call=call)


class _ColumnStates(ScanStates):
    """The states of a program, which has them for computed columns as for fields. All are named as in the plan."""

    def __init__(self, names: ColumnNames, scan: ScanPlan, form: StateColumns, column: Callable[[Sql], str]) -> None:
        super().__init__(names, FilteredScan(scan, ()), form, are_merged=False)
        self._column = column
        self._columns: dict[int, tuple[str, Sql]] = {}  # by the id of the expression, which each keeps alive

    def _field_name(self, value: SqlValue) -> str | None:
        if self.is_time(value) or self._rows.is_per_device(value.sql):
            return None
        if id(value.sql) not in self._columns:
            self._columns[id(value.sql)] = self._column(value.sql), value.sql
        return self._columns[id(value.sql)][0]
