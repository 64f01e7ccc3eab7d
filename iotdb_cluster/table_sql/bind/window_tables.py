"""Translates the table functions that assign rows to windows: TUMBLE, HOP, CUMULATE, SESSION, VARIATION, CAPACITY."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from decimal import Decimal

from sqlglot import exp

from iotdb_cluster.table_sql.bind.expressions import SqlCompiler
from iotdb_cluster.table_sql.bind.scopes import ColumnScope, Relation, RelationField, only_field
from iotdb_cluster.table_sql.bind.series import mixes_devices, series_of
from iotdb_cluster.table_sql.bind.temporal.binning import window_label
from iotdb_cluster.table_sql.bind.windows import ordering
from iotdb_cluster.table_sql.errors import shorten
from iotdb_cluster.table_sql.expressions.group_windows import GroupWindow
from iotdb_cluster.table_sql.expressions.ordering import ascending, order_by
from iotdb_cluster.table_sql.expressions.temporal.arguments import time_argument
from iotdb_cluster.table_sql.expressions.temporal.bins import Bins
from iotdb_cluster.table_sql.expressions.temporal.conversions import combine, duration_from, micros_of
from iotdb_cluster.table_sql.expressions.tree import ColumnRef, Sql, SqlText, as_sql, joined
from iotdb_cluster.table_sql.expressions.types import (
    AS_DURATION,
    AS_NUMBER,
    BOOLEAN,
    DOUBLE,
    INT16,
    INT64,
    INTEGERS,
    INTERVAL,
    TIMESTAMP,
    Type,
    type_name,
)
from iotdb_cluster.table_sql.expressions.values import SqlValue, constant
from iotdb_cluster.table_sql.parse.parser import WindowTable, named_arguments
from iotdb_cluster.table_sql.plan.conditions import Condition
from iotdb_cluster.table_sql.plan.nodes import (
    TABLE_FUNCTION,
    Compute,
    Filter,
    Join,
    Numbers,
    PlanNode,
    Window,
    WindowColumn,
)
from iotdb_cluster.tables.errors import semantic_error, unknown_column

WINDOWS_PER_ROW_MAX = 100_000

_PARAMETERS = {
    "tumble": ("data", "timecol", "size", "origin"),
    "hop": ("data", "timecol", "size", "slide", "origin"),
    "cumulate": ("data", "timecol", "size", "step", "origin"),
    "session": ("data", "timecol", "gap"),
    "variation": ("data", "col", "delta", "ignore_null"),
    "capacity": ("data", "size", "slide"),
}


def follows_devices(node: exp.Expr) -> bool:
    """Return whether a table function forms its windows from the consecutive rows of each device."""
    return node.name.lower() in ("session", "variation", "capacity")


def window_table(node: WindowTable, compiler: SqlCompiler, table: Callable[[exp.Expr], Relation]) -> Relation:
    """Translate a call in FROM. `table` translates its DATA argument."""
    name = node.name.lower()
    arguments = named_arguments(node, _PARAMETERS[name])
    optional = ("slide",) if name == "capacity" else ("timecol", "origin", "delta", "ignore_null")
    if missing := [each for each in _PARAMETERS[name] if each not in (*arguments, *optional)]:
        raise semantic_error(f"{name.upper()} needs the argument {missing[0].upper()}")
    call = _WindowCall(name.upper(), arguments, table(arguments["data"].this), compiler)
    translations = {"session": call.session, "variation": call.variation, "capacity": call.capacity}
    return translations.get(name, call.by_time)()


class _WindowCall:
    """A call of a window table function, with its translated input."""

    def __init__(self, name: str, arguments: Mapping[str, exp.Expr], source: Relation, outer: SqlCompiler) -> None:
        self._name, self._arguments, self._source, self._workspace = name, arguments, source, outer.workspace
        self._compiler = compiler = replace(outer, scope=ColumnScope(source.fields), clause=name, subquery=None)
        self._partition_keys = [compiler.value(key) for key in arguments["data"].args["partition_by"]]
        self._partition = tuple(key.sql for key in self._partition_keys)
        self._keys = [ordering(key, compiler.value(key.this)) for key in arguments["data"].expressions]

    def by_time(self) -> Relation:
        """Translate TUMBLE, HOP or CUMULATE. TUMBLE only adds expressions, so aggregates over it are pushed down."""
        if self._partition or self._keys:
            raise semantic_error(f"{self._name} takes neither PARTITION BY nor ORDER BY")
        source, workspace, time, size = self._source, self._workspace, self._time(), self._length("size")
        step = size if self._name == "TUMBLE" else self._length("slide" if self._name == "HOP" else "step")
        if self._name == "CUMULATE" and size % step:
            raise semantic_error("the SIZE of CUMULATE must be a multiple of its STEP")
        count = self._windows_per_row(size, step)
        bins = Bins(workspace.calendar, time.sql, width=step if self._name == "HOP" else size, origin=self._origin())
        start = window_label(workspace, time, bins)
        if self._name == "TUMBLE":
            fields = self._fields(window_start=start, window_end=combine(start, "+", size, TIMESTAMP))
            return replace(source, fields=fields)
        number = workspace.new_column(INT64).sql
        first = Sql("{} - {} * {}", start, number, step) if self._name == "HOP" else start.sql
        last = Sql("{} + {}", first, size) if self._name == "HOP" else Sql("{} + ({} + 1) * {}", first, number, step)
        rows = Filter(Join(source.node, Numbers(number.name, count)), [Condition(Sql("({} > {})", last, time))])
        columns = {label: workspace.new_column(TIMESTAMP) for label in ("window_start", "window_end")}
        bounds = {column.name: sql for column, sql in zip(columns.values(), (first, last), strict=True)}
        return Relation(Compute(rows, bounds), self._fields(**columns), source.order)

    def session(self) -> Relation:
        time = self._time()
        self._partition_by_device(time.sql)
        elapsed = Sql("abs({} - {})", time, self._over(Sql("lag({} IGNORE NULLS)", time), time))
        rows, index = self._count_breaks(Sql("{} > {}", elapsed, self._length("gap", least=0)), time)
        start, end = (GroupWindow(Sql("{}({})", side, time)).sql((*self._partition, index)) for side in ("min", "max"))
        return self._result(rows, TIMESTAMP, window_start=start, window_end=end)

    def variation(self) -> Relation:
        value = self._column("col")
        self._partition_by_device(value.sql)
        delta = self._constant("delta").constant if "delta" in self._arguments else 0
        if not isinstance(delta, int | float | Decimal) or not float(delta) >= 0:
            raise semantic_error("the DELTA of VARIATION must be a number that is not negative")
        is_break = self._null_boundary(value)
        if not delta:
            previous = self._over(Sql("lag({} IGNORE NULLS)", value))
            rows, index = self._count_breaks(Sql("({} <> {} OR {})", value, previous, is_break))
            return self._result(rows, INT64, window_index=index)
        if value.type not in (*AS_NUMBER, TIMESTAMP):
            raise semantic_error(f"VARIATION of a {type_name(value.type)} column needs DELTA => 0")
        row, flag = (ColumnRef(self._workspace.names.new()) for _ in range(2))
        column = self._workspace.new_column(INT64)
        numbered = self._window(self._source.node, {row.name: self._over("row_number()"), flag.name: is_break})
        number = Sql("coalesce(CAST({} AS DOUBLE), CAST('nan' AS DOUBLE))", value)
        limit = constant(float(delta), DOUBLE)
        call = Sql("variation_index({}, {}, {}, {}, {})", column.name[1:], row, number, limit, flag)
        node = self._window(numbered, {column.name: call})
        node.sorted_by = (*self._partition, row)
        return Relation(node, self._fields(window_index=column), self._source.order)

    def _null_boundary(self, value: SqlValue) -> Sql:
        """Return whether a row starts a window of VARIATION because a run of nulls begins or ends there."""
        ignores_null = self._constant("ignore_null") if "ignore_null" in self._arguments else constant(True, BOOLEAN)
        if ignores_null.type is not BOOLEAN:
            raise semantic_error("the IGNORE_NULL of VARIATION must be true or false")
        if ignores_null.constant:
            return Sql("false")
        return Sql("coalesce(({} IS NULL) <> {}, false)", value, self._over(Sql("lag({} IS NULL)", value)))

    def capacity(self) -> Relation:
        self._partition_by_device(joined(field.value for field in self._source.fields))
        size = self._row_count("size")
        slide = self._row_count("slide") if "slide" in self._arguments else size
        position = Sql("({} - 1)", self._over("row_number()"))
        if slide == size:
            return self._result(self._source.node, INT64, window_index=Sql("{} // {}", position, size))
        row, age, column = (self._workspace.new_column(INT64) for _ in range(3))
        numbered = self._window(self._source.node, {row.name: position})
        copies = Join(numbered, Numbers(age.name, self._windows_per_row(size, slide)))
        index = Sql("({} // {} - {})", row, slide, age)
        is_inside = Sql("({index} >= 0 AND {} - {index} * {} < {})", index, row, slide, size)
        node = Compute(Filter(copies, [Condition(is_inside)]), {column.name: index})
        return Relation(node, self._fields(window_index=column), self._source.order)

    def _partition_by_device(self, value: Sql) -> None:
        """Keep the devices of a value apart, unless the call has PARTITION BY."""
        if self._partition:
            return
        if mixes_devices(self._workspace, self._source.node, value):
            raise semantic_error(
                f"{self._name} cannot tell the devices apart after DISTINCT or a set operation: select all tags, or "
                "add PARTITION BY"
            )
        self._partition_keys = series_of(self._workspace, value, self._source.order)
        self._partition = tuple(key.sql for key in self._partition_keys)

    def _row_count(self, parameter: str) -> int:
        count = self._constant(parameter)
        if count.type not in (*INTEGERS, INT16) or count.constant <= 0:
            raise semantic_error(f"the {parameter.upper()} of {self._name} must be a positive number of rows")
        return int(count.constant)

    def _windows_per_row(self, size: int, step: int) -> int:
        if (count := -(-size // step)) > WINDOWS_PER_ROW_MAX:
            raise semantic_error(f"{self._name} may put a row into at most {WINDOWS_PER_ROW_MAX:,} windows")
        return count

    def _over(self, call: SqlText, time: SqlValue | None = None) -> Sql:
        """Return a window function over a partition. The input's own order breaks ties."""
        keys = self._keys or [ascending(time or self._compiler.scope.time(self._name))]
        return GroupWindow(as_sql(call), order_by([*keys, *self._source.order])).sql(self._partition)

    def _count_breaks(self, is_break: Sql, time: SqlValue | None = None) -> tuple[PlanNode, Sql]:
        """Return the rows with a column that counts how often a condition has been true, and that column."""
        row, flag, index = (ColumnRef(self._workspace.names.new()) for _ in range(3))
        rows = self._window(self._source.node, {row.name: self._over("row_number()", time), flag.name: is_break})
        count = GroupWindow(
            Sql("count(CASE WHEN {} THEN 1 END)", flag), Sql(" ORDER BY {} ROWS UNBOUNDED PRECEDING", row)
        )
        return self._window(rows, {index.name: count.sql(self._partition)}), index

    def _window(self, source: PlanNode, columns: Mapping[str, Sql]) -> Window:
        """Return a node that adds expressions over the rows of each partition."""
        added = {name: WindowColumn(sql, self._partition_keys) for name, sql in columns.items()}
        return Window(source, added, TABLE_FUNCTION)

    def _result(self, source: PlanNode, kind: Type, **added: Sql) -> Relation:
        columns = {label: self._workspace.new_column(kind) for label in added}
        node = self._window(source, {columns[label].name: sql for label, sql in added.items()})
        return Relation(node, self._fields(**columns), self._source.order)

    def _fields(self, **added: SqlValue) -> list[RelationField]:
        return [*(RelationField(label, value) for label, value in added.items()), *self._source.fields]

    def _constant(self, parameter: str) -> SqlValue:
        value = self._compiler.value(self._arguments[parameter])
        if not value.is_constant:
            raise semantic_error(f"the {parameter.upper()} of {self._name} must be a constant")
        return value

    def _column(self, parameter: str) -> SqlValue:
        name = str(self._constant(parameter).constant)
        if (match := only_field(self._source.fields, name)) is None:
            raise unknown_column(shorten(name))
        return match.value

    def _time(self) -> SqlValue:
        time = self._column("timecol") if "timecol" in self._arguments else self._compiler.scope.time(self._name)
        if time.type is not TIMESTAMP:
            raise semantic_error(f"the TIMECOL of {self._name} must be a TIMESTAMP, not {type_name(time.type)}")
        return time

    def _length(self, parameter: str, least: int = 1) -> int:
        value, calendar = self._constant(parameter), self._workspace.calendar
        if value.type is INTERVAL and not value.constant.months:
            value = duration_from(micros_of(value, calendar), calendar)
        if value.type not in AS_DURATION or value.constant < least:
            raise semantic_error(f"the {parameter.upper()} of {self._name} must be a positive duration without months")
        return int(value.constant)

    def _origin(self) -> int:
        if "origin" not in self._arguments:
            return 0
        rules = self._workspace.rules
        return int(rules.cast(time_argument(self._constant("origin"), rules, self._name), TIMESTAMP).constant)
