"""Translates the table functions that assign rows to windows: TUMBLE, HOP, CUMULATE, SESSION, VARIATION, CAPACITY."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from decimal import Decimal

from sqlglot import exp

from iotdb_cluster.tables.errors import semantic_error, unknown_column
from iotdb_cluster.tables.select.errors import shorten
from iotdb_cluster.tables.select.expressions import SqlCompiler
from iotdb_cluster.tables.select.group_windows import GroupWindow
from iotdb_cluster.tables.select.parser import WindowTable, named_arguments
from iotdb_cluster.tables.select.scopes import ColumnScope, Relation, RelationField, ascending, only_field, order_by
from iotdb_cluster.tables.select.temporal.arguments import time_argument
from iotdb_cluster.tables.select.temporal.binning import window_label
from iotdb_cluster.tables.select.temporal.bins import Bins
from iotdb_cluster.tables.select.temporal.conversions import combine, duration_from, micros_of
from iotdb_cluster.tables.select.types import (
    AS_DURATION,
    AS_NUMBER,
    DOUBLE,
    INT16,
    INT64,
    INTEGERS,
    INTERVAL,
    TIMESTAMP,
    Type,
    type_name,
)
from iotdb_cluster.tables.select.values import SqlValue, constant
from iotdb_cluster.tables.select.windows import ordering

WINDOWS_PER_ROW_MAX = 100_000

_PARAMETERS = {
    "tumble": ("data", "timecol", "size", "origin"),
    "hop": ("data", "timecol", "size", "slide", "origin"),
    "cumulate": ("data", "timecol", "size", "step", "origin"),
    "session": ("data", "timecol", "gap"),
    "variation": ("data", "col", "delta"),
    "capacity": ("data", "size"),
}


def window_table(node: WindowTable, compiler: SqlCompiler, table: Callable[[exp.Expr], Relation]) -> Relation:
    """Translate a call in FROM. `table` translates its DATA argument."""
    name = node.name.lower()
    arguments = named_arguments(node, _PARAMETERS[name])
    if missing := [each for each in _PARAMETERS[name] if each not in (*arguments, "timecol", "origin")]:
        raise semantic_error(f"{name.upper()} needs the argument {missing[0].upper()}")
    call = _WindowCall(name.upper(), arguments, table(arguments["data"].this), compiler)
    translations = {"session": call.session, "variation": call.variation, "capacity": call.capacity}
    if name != "tumble":
        compiler.workspace.record_operation("window table function")
    return translations.get(name, call.by_time)()


class _WindowCall:
    """A call of a window table function, with its translated input."""

    def __init__(self, name: str, arguments: Mapping[str, exp.Expr], source: Relation, outer: SqlCompiler) -> None:
        self._name, self._arguments, self._source, self._workspace = name, arguments, source, outer.workspace
        self._compiler = compiler = replace(outer, scope=ColumnScope(source.fields), clause=name, subquery=None)
        self._partition = tuple(compiler.value(key).sql for key in arguments["data"].args["partition_by"])
        self._keys = [ordering(key, compiler.value(key.this)) for key in arguments["data"].expressions]

    def by_time(self) -> Relation:
        """Translate TUMBLE, HOP or CUMULATE. TUMBLE only adds expressions, so aggregates over it are pushed down."""
        if self._partition or self._keys:
            raise semantic_error(f"{self._name} takes neither PARTITION BY nor ORDER BY")
        source, workspace, time, size = self._source, self._workspace, self._time(), self._length("size")
        step = size if self._name == "TUMBLE" else self._length("slide" if self._name == "HOP" else "step")
        if self._name == "CUMULATE" and size % step:
            raise semantic_error("the SIZE of CUMULATE must be a multiple of its STEP")
        if (count := -(-size // step)) > WINDOWS_PER_ROW_MAX:
            raise semantic_error(f"{self._name} may put a row into at most {WINDOWS_PER_ROW_MAX:,} windows")
        bins = Bins(workspace.calendar, time.sql, width=step if self._name == "HOP" else size, origin=self._origin())
        start = window_label(workspace, time, bins)
        if self._name == "TUMBLE":
            fields = self._fields(window_start=start, window_end=combine(start, "+", size, TIMESTAMP))
            return replace(source, fields=fields, inlined=None, direct=None)
        number = workspace.new_column(INT64).sql
        first = f"{start.sql} - {number} * {step}" if self._name == "HOP" else start.sql
        last = f"{first} + {size}" if self._name == "HOP" else f"{first} + ({number} + 1) * {step}"
        body = f"FROM {source.sql} CROSS JOIN range({count}) AS numbers({number}) WHERE {last} > {time.sql}"
        return replace(self._result(body, TIMESTAMP, window_start=first, window_end=last), origins=source.origins)

    def session(self) -> Relation:
        time = self._time()
        elapsed = f"abs({time.sql} - {self._over(f'lag({time.sql} IGNORE NULLS)', time)})"
        body, index = self._count_breaks(f"{elapsed} > {self._length('gap', least=0)}", time)
        start, end = (GroupWindow(f"{side}({time.sql})").sql((*self._partition, index)) for side in ("min", "max"))
        return self._result(body, TIMESTAMP, window_start=start, window_end=end)

    def variation(self) -> Relation:
        value, delta = self._column("col"), self._constant("delta").constant
        if not isinstance(delta, int | float | Decimal) or not float(delta) >= 0:
            raise semantic_error("the DELTA of VARIATION must be a number that is not negative")
        if not delta:
            body, index = self._count_breaks(f"{value.sql} <> {self._over(f'lag({value.sql} IGNORE NULLS)')}")
            return self._result(body, INT64, window_index=index)
        if value.type not in (*AS_NUMBER, TIMESTAMP):
            raise semantic_error(f"VARIATION of a {type_name(value.type)} column needs DELTA => 0")
        row, index = (self._workspace.new_column(INT64).sql for _ in range(2))
        order = ", ".join((*self._partition, row))
        # OFFSET keeps the conditions of enclosing queries from removing rows early.
        rows = f"SELECT *, {self._over('row_number()')} AS {row} FROM {self._source.sql} ORDER BY {order} OFFSET 0"
        number = f"coalesce(CAST({value.sql} AS DOUBLE), CAST('nan' AS DOUBLE))"
        call = f"variation_index({index[1:]}, {row}, {number}, {constant(float(delta), DOUBLE).sql})"
        return self._result(f"FROM (SELECT *, {call} AS {index} FROM ({rows}) OFFSET 0)", INT64, window_index=index)

    def capacity(self) -> Relation:
        size = self._constant("size")
        if size.type not in (*INTEGERS, INT16) or size.constant <= 0:
            raise semantic_error("the SIZE of CAPACITY must be a positive number of rows")
        index = f"({self._over('row_number()')} - 1) // {size.sql}"
        return self._result(f"FROM {self._source.sql}", INT64, window_index=index)

    def _over(self, call: str, time: SqlValue | None = None) -> str:
        """Return a window function over a partition. The input's own order breaks ties."""
        keys = self._keys or [ascending(time or self._compiler.scope.time(self._name))]
        return GroupWindow(call, order_by([*keys, *self._source.order])).sql(self._partition)

    def _count_breaks(self, is_break: str, time: SqlValue | None = None) -> tuple[str, str]:
        """Return the rows with a column that counts how often a condition has been true, and that column."""
        row, flag, index = (self._workspace.new_column(None).sql for _ in range(3))
        rows = f"SELECT *, {self._over('row_number()', time)} AS {row}, {is_break} AS {flag} FROM {self._source.sql}"
        count = GroupWindow(f"count(CASE WHEN {flag} THEN 1 END)", f" ORDER BY {row} ROWS UNBOUNDED PRECEDING")
        return f"FROM (SELECT *, {count.sql(self._partition)} AS {index} FROM ({rows}))", index

    def _result(self, body: str, kind: Type, **added: str) -> Relation:
        columns = {label: self._workspace.new_column(kind) for label in added}
        items = ", ".join(f"{sql} AS {columns[label].sql}" for label, sql in added.items())
        origins = {name: origin for name, origin in self._source.origins.items() if name in self._partition}
        return Relation(f"(SELECT *, {items} {body})", self._fields(**columns), self._source.order, origins)

    def _fields(self, **added: SqlValue) -> list[RelationField]:
        return [*(RelationField(label, value) for label, value in added.items()), *self._source.fields]

    def _constant(self, parameter: str) -> SqlValue:
        value = self._compiler.value(self._arguments[parameter])
        if value.constant is None:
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
