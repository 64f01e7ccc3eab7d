"""The rules that let the data groups compute counters and short windows in the stored order."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.table_sql.expressions.calls import SqlAggregate
from iotdb_cluster.table_sql.expressions.neighbor_rows import NeedsSortError, ReadingStep
from iotdb_cluster.table_sql.expressions.nodes import WithoutNan
from iotdb_cluster.table_sql.expressions.ordering import OrderTerm
from iotdb_cluster.table_sql.expressions.temporal.keys import TimeKeys
from iotdb_cluster.table_sql.expressions.tree import ColumnRef, Sql, joined
from iotdb_cluster.table_sql.expressions.types import DOUBLE, FLOATS, INT32, INT64, SQL_TYPES, TIMESTAMP, client_type
from iotdb_cluster.table_sql.expressions.values import ColumnNames, SqlValue, column_value
from iotdb_cluster.table_sql.expressions.variables import assume
from iotdb_cluster.table_sql.optimize.reductions import push_rewritten
from iotdb_cluster.table_sql.plan.nodes import (
    Aggregate,
    AggregateStep,
    Compute,
    Filter,
    PlanNode,
    Select,
    TableRead,
    Window,
)
from iotdb_cluster.table_sql.plan.query import Probe, QueryPlan
from iotdb_cluster.table_sql.plan.scans import FRAGMENT_CHARS_MAX, AllRows, RowsWithNeighbors, ScanPlan
from iotdb_cluster.table_sql.plan.table_rows import FilteredScan
from iotdb_cluster.tables.catalog import Category, TableColumn
from iotdb_cluster.tables.scans.fragments import NeighborColumn, NeighborFunction

CHAIN_NODES_MAX = 16
type _RowNode = Compute | Filter | Select | Window
REACH_MAX = tunable(128, tests=(1,))  # rows on either side; with more, most rows of a shard would be edges
NEIGHBOR_COLUMNS_MAX = tunable(64, tests=(1,))


def push_neighbors(plan: QueryPlan) -> None:
    """Move functions of a few neighboring rows into a fragment, with the aggregation or the filter above them.

    The rows are stored in time order, so the data groups add up these steps without sorting:

        SELECT meter, sum(counter_diff(kw)) FROM readings GROUP BY meter
    """
    for node in plan.top_down():
        with suppress(NeedsSortError):  # nothing has been changed
            if isinstance(node, Aggregate) and node.step is AggregateStep.ALL:
                _push_aggregate(plan, node)
            elif isinstance(node, Filter) and node.conditions:
                _push_filter(plan, node)


def skip_nan_without_engine(plan: QueryPlan) -> None:
    """Spare the data groups a query for each batch of rows, if it would only remove NaN from counters.

    The operand of these steps is a stored field:

        SELECT meter, increase(kw, strict => false) FROM readings GROUP BY meter
    """
    for scan in plan.scans():
        if (neighbors := scan.neighbors) is not None and not neighbors.filters:
            fields = {
                name: sql.operand.name
                for sql, name in neighbors.operands.items()
                if isinstance(sql, WithoutNan) and scan.category_of(sql.operand.name) is Category.FIELD
            }
            if len(fields) == len(neighbors.operands):
                neighbors.without_nan = fields


def _push_aggregate(plan: QueryPlan, node: Aggregate) -> None:
    source = _inline_chain(plan, node)
    calls = [_inline_call(plan, source, node, call) for call in node.calls]
    key_sql = {name: source.inline(sql) for name, sql in node.key_sql.items()}
    push_rewritten(plan, node, FilteredScan(source.scan, ()), key_sql, calls)
    if node.step is AggregateStep.MERGE:
        _drop_probes_below(plan, node, source.scan)


def _push_filter(plan: QueryPlan, node: Filter) -> None:
    source = _inline_chain(plan, node)
    node.input = Compute(TableRead(source.scan), source.definitions)
    node.conditions = []
    _drop_probes_below(plan, node, source.scan)
    for name in source.definitions.keys() - plan.columns_read_above(node):
        del source.definitions[name]


def _probes_below(plan: QueryPlan, top: PlanNode, scan: ScanPlan) -> list[Probe]:
    """Return the probes that read the rows of a scan before they reach a node. A pushed scan no longer has those."""
    return [
        probe
        for probe, query in plan.probes.items()
        if scan.name in probe.inputs and top not in plan.subqueries.walk(query)
    ]


def _drop_probes_below(plan: QueryPlan, top: PlanNode, scan: ScanPlan) -> None:
    for probe in _probes_below(plan, top, scan):
        del plan.probes[probe]


def _inline_chain(plan: QueryPlan, top: Aggregate | Filter) -> NeighborScan:
    """Merge the operators from a node down to its table into one scan. They must include a window, or feed readings."""
    has_readings = isinstance(top, Aggregate) and any(call.function.is_per_device for call in top.calls)
    node = top.input if isinstance(top, Aggregate) else top
    chain: list[_RowNode] = []
    while isinstance(node, Compute | Filter | Window) or (isinstance(node, Select) and not node.operations()):
        chain.append(node)
        node = node.input
    if len(chain) > CHAIN_NODES_MAX or not (has_readings or any(isinstance(each, Window) for each in chain)):
        raise NeedsSortError
    if not isinstance(node, TableRead) or not isinstance(node.scan.form, AllRows):
        raise NeedsSortError
    if node.scan.name in plan.fallbacks.unreduced:
        raise NeedsSortError
    is_looked_up = any(probe.lookup and probe.target == node.scan.name for probe in plan.probes)
    if is_looked_up or any(probe.is_exact or probe.lookup for probe in _probes_below(plan, top, node.scan)):
        raise NeedsSortError
    source = NeighborScan(node.scan, plan.names)
    for step in reversed(chain):
        if isinstance(step, Filter):
            conditions = source.scan.filters if source.neighbors.columns else source.neighbors.filters
            conditions += [replace(condition, sql=source.inline(condition.sql)) for condition in step.conditions]
        elif isinstance(step, Select):
            source.definitions |= {name: source.inline(value.sql) for name, value in step.outputs.items()}
        elif isinstance(step, Compute):
            source.definitions |= {name: source.inline(sql) for name, sql in step.columns.items()}
        else:
            _inline_window(source, step)
    return source


def _inline_window(source: NeighborScan, node: Window) -> None:
    for name, column in node.columns.items():
        if column.from_neighbors is None:
            raise NeedsSortError
        source.partition_by([key.sql for key in column.partition])
        sql = column.from_neighbors(CallNeighbors(source, column.order, column.frame))
        source.definitions[name] = source.inline(sql)


def _inline_call(plan: QueryPlan, source: NeighborScan, node: Aggregate, aggregate: SqlAggregate) -> SqlAggregate:
    function = aggregate.function
    call = aggregate.call
    values = list(map(source.inline_value, call.values))
    call = replace(call, values=values, filter=source.inline(call.filter), order=source.inline(call.order))
    if not function.is_per_device:
        pick = aggregate.pick and aggregate.pick.rewritten(source.inline)
        return replace(aggregate, call=call, sql=source.inline(aggregate.sql), pick=pick)
    source.partition_by(call.device)
    call = replace(call, neighbors=CallNeighbors(source, periods=_periods(plan.time_keys, source, node)))
    sql = function.translate(replace(call, values=function.check_arguments(values))).sql
    return replace(aggregate, call=call, sql=sql)


def _periods(time_keys: TimeKeys, source: NeighborScan, node: Aggregate) -> Sequence[Sql]:
    """Return the group keys that vary within a device. Each group must be one stretch of the device's rows."""
    periods = []
    for name, key in node.keys.items():
        if not source.scan.is_per_device(sql := source.inline(node.key_sql[name])):
            bins = (time_keys.steps if key.sql in time_keys.dates else time_keys.bins).get(key.sql)
            if (period := time_keys.named_periods.get(key.sql)) is not None:
                bins = period.bins
                sql = source.inline(period.number)
            if bins is None or not source.is_time(bins.source) or node.has_subtotals:
                raise NeedsSortError
            if assume(bins.may_recur, source.scan.late("low"), source.scan.late("high")):
                raise NeedsSortError
            periods.append(sql)
    return periods


# --- a chain of operators over one scan, with neighbor columns in place of window functions ---------------------------


class NeighborScan:
    """A copy of a scan that gains neighbor columns. `definitions` has later columns in terms of the scan's own.

    All methods raise NeedsSortError.
    """

    def __init__(self, scan: ScanPlan, names: ColumnNames) -> None:
        self.neighbors = RowsWithNeighbors(list(scan.filters))
        self.scan = scan.changed(columns=dict(scan.columns), filters=[], form=self.neighbors)
        self.definitions: dict[str, Sql] = {}
        self._stored = scan
        self._names = names
        self._columns: dict[tuple[NeighborFunction, str, int, int, str], ColumnRef] = {}

    def inline(self, sql: Sql) -> Sql:
        """Return an expression in terms of the scan's columns."""
        sql = sql.with_columns(self.definitions)
        if sql.size > FRAGMENT_CHARS_MAX or sql.is_random or not self.scan.is_local(sql):
            raise NeedsSortError
        return sql

    def inline_value(self, value: SqlValue) -> SqlValue:
        sql = self.inline(value.sql)
        return value if sql is value.sql else SqlValue(sql, value.type, is_column=bool(sql.name))

    def is_time(self, sql: Sql) -> bool:
        return self.scan.is_time(self.inline(sql).name)

    def partition_by(self, keys: Sequence[Sql]) -> None:
        """Set the labels by which rows are neighbors. All calls must agree on them, and see the same rows."""
        names = [self.inline(key).name for key in keys]
        if self.scan.filters or not all(map(self.scan.is_label, names)):
            raise NeedsSortError
        labels = sorted({self.scan.columns[name].name for name in names})
        if self.neighbors.columns and labels != self.neighbors.partition:
            raise NeedsSortError
        self.neighbors.partition = labels

    def operand(self, value: SqlValue) -> str:
        """Return the name of a column with this value, which is computed before the neighbor columns if necessary."""
        sql = self.inline(value.sql)
        if self._stored.category_of(sql.name) in (Category.TIME, Category.FIELD):
            return sql.name
        if value.type is None or not self._stored.is_local(sql):
            raise NeedsSortError
        kind = client_type(value.type)
        if SQL_TYPES[kind] != SQL_TYPES[value.type] or not kind.stored_type.width:  # strings could have any size
            raise NeedsSortError
        if sql not in self.neighbors.operands:
            name = self.neighbors.operands[sql] = self._names.new()
            self.scan.columns[name] = TableColumn("", kind, Category.FIELD)
        return self.neighbors.operands[sql]

    def column(self, function: NeighborFunction, operand: str, first: int, last: int, among: str = "") -> Sql:
        """Return the `NeighborColumn` with these fields."""
        key = function, operand, first, last, among
        if key not in self._columns:
            if not -REACH_MAX <= first <= last <= REACH_MAX or len(self._columns) >= NEIGHBOR_COLUMNS_MAX:
                raise NeedsSortError
            source = self.scan.columns[operand]
            kind = {"shift": source.type, "count": INT64}.get(function, DOUBLE)
            column = self._columns[key] = ColumnRef(self._names.new())
            self.neighbors.columns.append(NeighborColumn(column.name, kind, *key))
            self.scan.columns[column.name] = TableColumn(source.name, kind, Category.FIELD)
        return self._columns[key]


@dataclass(frozen=True, slots=True)
class CallNeighbors:
    """The `NeighborRows` of one call. A step counts only if the `periods`, which are functions of time, stay equal."""

    source: NeighborScan
    order: Sequence[OrderTerm] = ()
    frame: tuple[int, int] | None = None
    periods: Sequence[Sql] = ()

    def shifted(self, value: SqlValue, offset: int) -> Sql:
        return self.source.column("shift", self.source.operand(value), *self._in_time_order(offset, offset))

    def latest(self, _: SqlValue, /) -> Sql:
        raise NeedsSortError  # it may be in any earlier shard

    def has_row(self, offset: int) -> Sql:
        return Sql("({} IS NOT NULL)", self.shifted(column_value(self.source.scan.time, TIMESTAMP), offset))

    def moving(self, function: NeighborFunction, value: SqlValue) -> Sql:
        if self.frame is None or (function != "count" and value.type not in (*FLOATS, INT32)):  # exact as DOUBLE
            raise NeedsSortError
        return self.source.column(function, self.source.operand(value), *self._in_time_order(*self.frame))

    def step(self, value: SqlValue, time: SqlValue) -> ReadingStep:
        source = self.source
        table = source.scan.table
        is_device = table.view is None and all(tag.name in source.neighbors.partition for tag in table.tags)
        if not is_device or not source.is_time(time.sql):  # otherwise two readings can have the same time
            raise NeedsSortError
        operand = source.operand(value)
        now = source.scan.time
        previous, then = (source.column("shift", name, -1, -1, operand) for name in (operand, now))
        if self.periods:
            test = joined((Sql("{} = {}", key, key.with_columns({now: then})) for key in self.periods), " AND ")
            previous, then = (Sql("(CASE WHEN {} THEN {} END)", test, column) for column in (previous, then))
        return ReadingStep(ColumnRef(operand), previous, Sql("({} - {})", ColumnRef(now), then))

    def _in_time_order(self, first: int, last: int) -> tuple[int, int]:
        """Convert a range of offsets from the call's order to ascending time."""
        source = self.source
        scan = source.scan
        partition = {name for name, column in scan.columns.items() if column.name in source.neighbors.partition}
        keys = [key for key in self.order if source.inline(key.sql).name not in partition]
        if len(keys) != 1 or not source.is_time(keys[0].sql):
            raise NeedsSortError
        return (-last, -first) if keys[0].descending else (first, last)
