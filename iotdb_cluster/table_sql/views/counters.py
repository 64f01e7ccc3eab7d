"""Extends the plan of a view's query with `counter_diff`, so that a time range also sees the readings before it."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

from msgspec import structs
from sqlglot import exp

from iotdb_cluster.common.errors import InvariantViolation
from iotdb_cluster.common.postgres.quoting import quote_string
from iotdb_cluster.table_sql.bind.counter_options import TOLERANT_OPTIONS, option_name
from iotdb_cluster.table_sql.bind.queries import BoundQuery
from iotdb_cluster.table_sql.bind.scopes import Workspace
from iotdb_cluster.table_sql.expressions.calls import SqlAggregate, SqlCall
from iotdb_cluster.table_sql.expressions.group_windows import GroupWindow
from iotdb_cluster.table_sql.expressions.nodes import NullTest
from iotdb_cluster.table_sql.expressions.tree import ColumnRef, Sql, joined
from iotdb_cluster.table_sql.expressions.types import BOOLEAN, FLOATS, INT64
from iotdb_cluster.table_sql.expressions.values import NULL, SqlValue, column_value, computed_value, constant, widen
from iotdb_cluster.table_sql.functions.aggregates.readings import counter_reading
from iotdb_cluster.table_sql.functions.registry import AGGREGATES
from iotdb_cluster.table_sql.plan.conditions import Condition
from iotdb_cluster.table_sql.plan.nodes import (
    Aggregate,
    Filter,
    PlanNode,
    Select,
    SetOperation,
    TableRead,
    Window,
    WindowColumn,
)
from iotdb_cluster.table_sql.plan.scans import ScanPlan
from iotdb_cluster.tables.catalog import INFORMATION_SCHEMA, Category, Table, TableColumn
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.layout import ARE_READINGS_KEPT, EARLIEST_READING, HAS_FIRST_READING

FUNCTION = "counter_diff"
# They follow the view's own columns. Those have names in lower case, so these cannot conflict.
HIDDEN_COLUMNS = (
    TableColumn("Earliest reading", INT64, Category.FIELD, -1, source=EARLIEST_READING),
    TableColumn("Has first reading", BOOLEAN, Category.FIELD, -2, source=HAS_FIRST_READING),
)
# It follows those if the view has a table of last readings. The query does not return it.
KEPT_COLUMN = TableColumn("Are readings kept", BOOLEAN, Category.FIELD, -3, source=ARE_READINGS_KEPT)
type End = Literal["first", "last"]
type TagChoices = tuple[frozenset[str] | None, ...]  # the values of each tag, or None for any value


class ViewCounter(NamedTuple):
    """A field of which a view takes `counter_diff`. If it `is_tolerant`, only its values above 0 are readings."""

    field: TableColumn
    is_tolerant: bool

    @property
    def skips_values(self) -> bool:
        return self.is_tolerant or self.field.type in FLOATS

    def is_reading(self, value: str) -> str:
        """Return the condition, in table SQL, under which the counter does not skip a value."""
        return f"({value} > 0)" if self.is_tolerant else f"(NOT isnan({value}))"


class Lookback(NamedTuple):
    """The devices whose last value before a range a counter skips. Their previous readings lie at or after `low`."""

    field_id: int
    is_tolerant: bool
    low: int
    choices: TagChoices


@dataclass(frozen=True, slots=True)
class ViewCounters:
    """The `counters` of a view. The columns of `source` are named by their ids."""

    source: Table
    counters: Sequence[ViewCounter]
    has_having: bool

    def first_reading_times(self) -> str:
        """Return a query for the distinct times at which a counter of some device has its first reading."""
        tags = ", ".join(tag.name for tag in self.source.tags)
        grouping = f" GROUP BY {tags}" if tags else ""
        fields = sorted({counter.field.name for counter in self.counters})
        firsts = (f"SELECT first_by({self.source.time.name}, {name}) AS t FROM source{grouping}" for name in fields)
        return f"SELECT DISTINCT t FROM ({' UNION ALL '.join(firsts)}) WHERE t IS NOT NULL"

    def skipping(self) -> list[ViewCounter]:
        """Return the counters whose first or last value need not be a reading.

        Each counts as tolerant too, because the step after a zero depends on the last reading above 0.
        """
        tolerant = (counter._replace(is_tolerant=True) for counter in self.counters)
        return [counter for counter in dict.fromkeys((*self.counters, *tolerant)) if counter.skips_values]

    def skipped_ends(self, counter: ViewCounter, end: End) -> str:
        """Return a query for the time and tags of each device's first or last value, if the counter skips that."""
        field = counter.field.name
        return f"{self._end_times(field, end)} HAVING NOT {counter.is_reading(f'{end}({field})')}"

    def reading_ends(self, counter: ViewCounter, end: End, choices: TagChoices) -> str:
        """Return a query for the time and tags of a counter's first or last reading, for some devices."""
        field = counter.field.name
        tests = [
            f" AND {tag.name} IN ({', '.join(map(quote_string, sorted(values)))})"
            for tag, values in zip(self.source.tags, choices, strict=True)
            if values is not None
        ]
        where = f" WHERE {counter.is_reading(field)}{''.join(tests)}"
        return f"{self._end_times(field, end, where)} HAVING count(*) > 0"

    def _end_times(self, field: str, end: End, where: str = "") -> str:
        tags = [tag.name for tag in self.source.tags]
        items = ", ".join([f"{end}_by({self.source.time.name}, {field})", *tags])
        grouping = f" GROUP BY {', '.join(tags)}" if tags else ""
        return f"SELECT {items} FROM source{where}{grouping}"


def _counter_calls(node: exp.Expr) -> list[exp.Anonymous]:
    return [call for call in node.find_all(exp.Anonymous) if call.name.lower() == FUNCTION]


def view_counters(tree: exp.Expr, table: Table) -> ViewCounters:
    """Return the counters of a view's query. Raises CallerError if only the whole history has their last readings."""
    columns = {column.name: structs.replace(column, name=f"column_{column.id}") for column in table.columns}
    counters = []
    for call in _counter_calls(tree):
        argument, *options = call.expressions
        has_only_options = all(isinstance(option, exp.Kwarg) and not _counter_calls(option) for option in options)
        column = columns.get(argument.name.lower()) if isinstance(argument, exp.Column) else None
        if not has_only_options or column is None or column.category is not Category.FIELD:
            raise semantic_error(
                "in a materialized view, the only argument of counter_diff must be a field, besides its named "
                "options: compute with its result instead, as in sum(counter_diff(wh)) / 1000"
            )
        counters.append(ViewCounter(column, any(option_name(option) in TOLERANT_OPTIONS for option in options)))
    source = structs.replace(table, columns=tuple(columns.values()))
    return ViewCounters(source, list(dict.fromkeys(counters)), bool(tree.args.get("having")))


@dataclass(frozen=True, slots=True)
class PreviousReadings:
    """The plan extension `with_previous_readings` with its arguments. Equal instances share a cached plan."""

    lookbacks: tuple[Lookback, ...]
    reads_frozen: bool

    def __call__(self, workspace: Workspace, query: BoundQuery) -> BoundQuery:
        return with_previous_readings(workspace, query, self.lookbacks, reads_frozen=self.reads_frozen)


@dataclass(frozen=True, slots=True)
class LastReadingsByWindow:
    """A plan extension that replaces the results of a view's query by the rows of its table of last readings."""

    counters: tuple[ViewCounter, ...]

    def __call__(self, workspace: Workspace, query: BoundQuery) -> BoundQuery:
        plan = query.plan
        (scan,) = plan.scans()
        rows, where, *_ = plan.bottom_up()
        (select,) = workspace.grouped_selects
        stored = {column.id: column_value(name, column.type) for name, column in scan.columns.items()}
        time = stored[scan.table.time.id]
        window = next(key for key in select.keys if key.sql in select.bins and select.bins[key.sql].source == time.sql)
        keys = {workspace.names.new(): window} | {stored[tag.id].name: stored[tag.id] for tag in scan.table.tags}
        calls = []
        for counter in self.counters:
            reading = counter_reading(stored[counter.field.id], is_tolerant=counter.is_tolerant)
            calls += [
                _aggregate(workspace, "last_by", time, reading, time),
                _aggregate(workspace, "last", reading, time),
            ]
        groups = Aggregate(where if isinstance(where, Filter) else rows, keys, [keys.keys()], calls)
        values = *(column_value(name, key.type) for name, key in keys.items()), *(call.column for call in calls)
        outputs = {workspace.names.new_result(): value for value in values}
        plan.root = Select(groups, outputs)
        plan.results = [column_value(name, value.type) for name, value in outputs.items()]
        return query._replace(labels=list(outputs))


def with_previous_readings(
    workspace: Workspace, query: BoundQuery, lookbacks: Sequence[Lookback] = (), *, reads_frozen: bool = False
) -> BoundQuery:
    """Let the counters of a view's query see each device's last readings before the time range of an execution.

    If it `reads_frozen`, these include the readings that the view has kept, as a system table. Its results gain
    `HIDDEN_COLUMNS`. Raises CallerError if WHERE could exclude those readings.
    """
    plan = query.plan
    (scan,) = plan.scans()
    nodes = plan.bottom_up()
    select = plan.root
    groups = next(node for node in nodes if isinstance(node, Aggregate))
    if not isinstance(select, Select):
        raise InvariantViolation("the query of a materialized view is not a SELECT")
    if isinstance(where := nodes[1], Filter) and not all(map(scan.is_label, joined(where.conditions).columns)):
        raise semantic_error(
            "the WHERE of a materialized view with counter_diff can only test tags and attributes: to leave out "
            "steps, use FILTER (WHERE ...) on the aggregate"
        )
    windows = [node for node in nodes if isinstance(node, Window)]
    steps = {name: column for window in windows for name, column in window.columns.items()}
    counters = workspace.counter_steps.values()
    used = plan.used_columns()
    columns = {name: column for name, column in scan.columns.items() if name in used}
    is_in_range = workspace.new_column(BOOLEAN)
    values = (counter_reading(counter.value, is_tolerant=counter.is_tolerant).sql for counter in counters)
    previous_times = {value: workspace.names.new() for value in values}
    steps |= {name: _previous_time(workspace, scan, value) for value, name in previous_times.items()}
    fields = dict.fromkeys(counter.value.name for counter in counters)
    searches: list[tuple[str, Lookback | None]] = [(field, None) for field in fields]
    searches += [(field, each) for field in fields for each in lookbacks if each.field_id == columns[field].id]
    readings = _readings(workspace, scan.table, columns, searches, fields if reads_frozen else (), is_in_range.name)
    # The steps come first, so that the query's other expressions are evaluated only for the rows in the range.
    rows = Filter(Window(readings, steps, FUNCTION), [Condition(is_in_range.sql)])

    def replacement(node: PlanNode) -> PlanNode:
        return rows if isinstance(node, TableRead) else node.input if isinstance(node, Window) else node

    plan.replace_nodes(replacement)
    for call in _hidden_aggregates(workspace, scan, previous_times):
        groups.calls = [*groups.calls, call]
        groups.columns[call.column.name] = call.sql
        result = column_value(workspace.names.new_result(), call.column.type)
        select.outputs[result.name] = call.column
        plan.results = [*plan.results, result]
    return query._replace(labels=[*query.labels, *(column.name for column in HIDDEN_COLUMNS)])


def _previous_time(workspace: Workspace, scan: ScanPlan, reading: Sql) -> WindowColumn:
    """Return the time of the reading before the current row."""
    time = ColumnRef(scan.time)
    tags = [column_value(name, scan.columns[name].type) for name in workspace.device_of(time)]
    call = Sql("lag(CASE WHEN {} IS NOT NULL THEN {} END IGNORE NULLS)", reading, time)
    return WindowColumn(GroupWindow(call, Sql(" ORDER BY {}", time)).sql([tag.sql for tag in tags]), tags)


def _hidden_aggregates(workspace: Workspace, scan: ScanPlan, previous_times: Mapping[Sql, str]) -> list[SqlAggregate]:
    """Return the aggregates of `HIDDEN_COLUMNS`, given the column with the previous time of each counter."""
    pairs = [(reading, ColumnRef(time)) for reading, time in previous_times.items()]
    used_times = joined(Sql("CASE WHEN {} IS NOT NULL THEN {} END", *pair) for pair in pairs)
    earliest = computed_value(Sql("least({}, {})", ColumnRef(scan.time), used_times), INT64)
    is_first = computed_value(joined((Sql("{} IS NOT NULL AND {} IS NULL", *pair) for pair in pairs), " OR "), BOOLEAN)
    return [_aggregate(workspace, "min", earliest), _aggregate(workspace, "bool_or", is_first)]


def _readings(
    workspace: Workspace,
    table: Table,
    columns: Mapping[str, TableColumn],
    searches: Sequence[tuple[str, Lookback | None]],
    frozen_counters: Collection[str],
    is_in_range: str,
) -> PlanNode:
    """Return the rows in the range and each counter's last readings before it, with the names of `columns`."""
    scan, values = _new_scan(workspace, table, columns)
    rows: PlanNode = TableRead(scan)
    values[is_in_range] = constant(True, BOOLEAN)
    branches = [_last_readings(workspace, table, columns, *search) for search in searches]
    if frozen_counters:
        branches.append(_frozen_readings(workspace, table, columns, frozen_counters))
    for earlier, earlier_values in branches:
        earlier_values[is_in_range] = constant(False, BOOLEAN)
        names = {name: name if earlier is branches[-1][0] else workspace.names.new() for name in values}
        sides = {names[name]: (value, earlier_values[name]) for name, value in values.items()}
        rows = SetOperation(rows, earlier, "UNION ALL", sides)
        values = {name: column_value(names[name], value.type) for name, value in values.items()}
    return rows


def _last_readings(
    workspace: Workspace, table: Table, columns: Mapping[str, TableColumn], counter: str, lookback: Lookback | None
) -> tuple[PlanNode, dict[str, SqlValue]]:
    """Return each device's last reading of a counter before the range, and its value for each of `columns`.

    Without a `lookback`, that needs no scan of rows, but the counter may skip the value.
    """
    scan, stored = _new_scan(workspace, table, columns)
    scan.precedes_range = True
    rows: PlanNode = TableRead(scan)
    if lookback is not None:
        scan.narrow(lookback.low, scan.high)
        for tag, choices in zip(table.tags, lookback.choices, strict=True):
            if choices is not None:
                scan.choose(tag.name, choices)
        reading = counter_reading(stored[counter], is_tolerant=lookback.is_tolerant)
        rows = Filter(rows, [Condition(NullTest(reading.sql, is_null=False))])
    time = column_value(scan.time, table.time.type)
    last_time = _aggregate(workspace, "last_by", time, stored[counter], time)
    last_value = _aggregate(workspace, "last", stored[counter], time)
    labels = {value.name: value for value in stored.values() if scan.is_label(value.name)}
    known = {**labels, time.name: last_time.column, stored[counter].name: last_value.column}
    values = {name: known.get(value.name) or widen(NULL, value.type) for name, value in stored.items()}
    return Aggregate(rows, labels, [labels.keys()], [last_time, last_value]), values


def _frozen_readings(
    workspace: Workspace, table: Table, columns: Mapping[str, TableColumn], counters: Collection[str]
) -> tuple[PlanNode, dict[str, SqlValue]]:
    """Return each device's last readings of some counters in frozen windows, and their value for each of `columns`."""
    kept = Table(INFORMATION_SCHEMA, table.name, (table.time, *table.tags, *map(columns.__getitem__, counters)))
    scan, stored = _new_scan(workspace, kept, {name: each for name, each in columns.items() if each in kept.columns})
    return TableRead(scan), {name: stored.get(name) or widen(NULL, each.type) for name, each in columns.items()}


def _new_scan(
    workspace: Workspace, table: Table, columns: Mapping[str, TableColumn]
) -> tuple[ScanPlan, dict[str, SqlValue]]:
    """Return another scan of a table, and its own column for each of `columns`."""
    values = {name: workspace.new_column(column.type) for name, column in columns.items()}
    return workspace.add_scan(table, {values[name].name: column for name, column in columns.items()}), values


def _aggregate(workspace: Workspace, name: str, *values: SqlValue) -> SqlAggregate:
    function = AGGREGATES[name]
    call = SqlCall(values, workspace.calendar)
    value = function.translate(call)
    pick = function.pick(call) if function.pick else None
    return SqlAggregate(call, value.sql, workspace.new_column(value.type), pick, function)
