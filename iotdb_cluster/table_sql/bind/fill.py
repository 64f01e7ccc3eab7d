"""Translates the FILL clause into window functions over the result."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Sequence
from itertools import takewhile
from operator import methodcaller

from sqlglot import exp

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.table_sql.bind.constants import integer_literal, position
from iotdb_cluster.table_sql.bind.expressions import SqlCompiler
from iotdb_cluster.table_sql.bind.scopes import Workspace
from iotdb_cluster.table_sql.expressions.casts import DECIMAL_TEXT, INTEGER_TEXT, cast
from iotdb_cluster.table_sql.expressions.ordering import OrderTerm, ascending, order_by
from iotdb_cluster.table_sql.expressions.times import Calendar
from iotdb_cluster.table_sql.expressions.tree import EMPTY, Sql, joined
from iotdb_cluster.table_sql.expressions.types import (
    AS_DURATION,
    AS_NUMBER,
    BLOB,
    BOOLEAN,
    DATE,
    DURATION,
    FLOATS,
    INT64,
    INTEGERS,
    INTERVAL,
    LOCAL_TIMESTAMP,
    SQL_TYPES,
    STRING,
    STRING_TYPES,
    TIMESTAMP,
    client_type,
    fits,
)
from iotdb_cluster.table_sql.expressions.values import SqlValue, constant
from iotdb_cluster.table_sql.parse.parser import Fill
from iotdb_cluster.table_sql.plan.nodes import WindowColumn
from iotdb_cluster.tables.errors import semantic_error, syntax_error


def translate_fill(
    node: Fill,
    columns: Sequence[SqlValue],
    order: Sequence[OrderTerm],
    compiler: SqlCompiler,
    series_of: Callable[[SqlValue], Sequence[SqlValue]],
) -> tuple[list[WindowColumn], list[OrderTerm]]:
    """Translate FILL. Return each filled result column, and the order in which the rows are filled.

    Without FILL_GROUP, a column is filled within the keys that `series_of` returns for it.
    """
    workspace, method = compiler.workspace, node.this
    if method == "CONSTANT":
        if node.args.get("time") or node.args.get("groups"):
            raise syntax_error("FILL METHOD CONSTANT takes neither TIME_COLUMN nor FILL_GROUP")
        value = compiler.value(node.args["constant"])
        if not value.is_constant and value.type is not None:
            raise semantic_error("FILL METHOD CONSTANT needs a literal")
        return [WindowColumn(_with_constant(column, value, workspace.calendar)) for column in columns], list(order)
    groups = [_column_at(group, columns, "FILL_GROUP", workspace) for group in node.args.get("groups") or ()]
    bound = compiler.value_or_months(node.args["bound"]) if node.args.get("bound") else None
    if bound is not None and bound.type not in (*AS_DURATION, INTERVAL):
        raise semantic_error("TIME_BOUND needs a duration, such as 90m")
    nearest = _next if method == "NEXT" else _previous

    def filled(fill: Callable[[SqlValue, Sql], Sql], terms: Sequence[OrderTerm]) -> list[WindowColumn]:
        results = []
        for column in columns:
            keys = groups or series_of(column)
            partition = Sql("PARTITION BY {}", joined(keys)) if keys else EMPTY
            result = WindowColumn(fill(column, partition + order_by(terms)), keys)
            if method == "PREVIOUS" and bound is None and column not in groups:
                result = result._replace(order=terms, from_neighbors=methodcaller("latest", column))
            results.append(result)
        return results

    if method != "LINEAR" and not groups and bound is None and not node.args.get("time"):
        return filled(lambda column, window: nearest(column.sql, window), order), list(order)
    time = _time_column(node, columns, workspace)
    keys = [ascending(time), *order] if groups or not order else list(order)
    is_backwards = next((key.descending for key in keys if key.type is TIMESTAMP), False)
    takes_later_time = is_backwards != (method == "NEXT")

    def fill(column: SqlValue, window: Sql) -> Sql:
        if column in groups or (column.sql == time.sql and (bound is not None or method == "LINEAR")):
            return column.sql
        if method == "LINEAR":
            return _linear(column, time.sql, window)
        if bound is None:
            return nearest(column.sql, window)
        source_time = SqlValue(Sql("({})", nearest(_time_of(column.sql, time.sql), window)), TIMESTAMP)
        limit = workspace.rules.arithmetic("-" if takes_later_time else "+", source_time, bound).sql
        low, high = (limit, source_time.sql) if takes_later_time else (source_time.sql, limit)
        source = nearest(Sql("CASE WHEN {} IS NOT NULL THEN {} END", time, column), window)
        template = "coalesce({column}, CASE WHEN {time} BETWEEN {low} AND {high} THEN {source} END)"
        return Sql(template, column, time, low, high, source)

    return filled(fill, _in_time_order(keys, time) if method == "LINEAR" else keys), [*map(ascending, groups), *keys]


def _in_time_order(keys: Sequence[OrderTerm], time: SqlValue) -> list[OrderTerm]:
    """Return an order in which time ascends within each series.

    The keys before the first TIMESTAMP identify a series. If there is no TIMESTAMP, the leading strings do.
    """
    has_time = any(key.type is TIMESTAMP for key in keys)
    series = list(takewhile(lambda key: key.type is not TIMESTAMP if has_time else key.type in STRING_TYPES, keys))
    return [*series, ascending(time), *keys[len(series) :]]


def _column_at(node: exp.Expr, columns: Sequence[SqlValue], clause: str, workspace: Workspace) -> SqlValue:
    number = integer_literal(node, workspace)
    if number is None:
        raise syntax_error(f"{clause} needs the position of a column")
    return columns[position(number, len(columns), clause)]


def _time_column(node: Fill, columns: Sequence[SqlValue], workspace: Workspace) -> SqlValue:
    if node.args.get("time"):
        columns = [_column_at(node.args["time"], columns, "TIME_COLUMN", workspace)]
    time = next((column for column in columns if column.type is TIMESTAMP), None)
    if time is None:
        raise semantic_error("this FILL needs a TIMESTAMP column: select one, or name it with TIME_COLUMN")
    return time


def _previous(sql: Sql, window: Sql) -> Sql:
    return Sql("last_value({} IGNORE NULLS) OVER ({} ROWS UNBOUNDED PRECEDING)", sql, window)


def _next(sql: Sql, window: Sql) -> Sql:
    return Sql("first_value({} IGNORE NULLS) OVER ({} ROWS BETWEEN CURRENT ROW AND UNBOUNDED FOLLOWING)", sql, window)


def _time_of(column: Sql, time: Sql) -> Sql:
    return Sql("CASE WHEN {} IS NOT NULL THEN {} END", column, time)


def _linear(column: SqlValue, time: Sql, window: Sql) -> Sql:
    kind, sql = client_type(column.type), column.sql
    if column.type not in (*AS_NUMBER, TIMESTAMP, LOCAL_TIMESTAMP, DATE):
        return sql
    number = Sql("CAST({} - DATE '1970-01-01' AS DOUBLE)", sql) if kind is DATE else Sql("CAST({} AS DOUBLE)", sql)
    value_and_time = Sql("CASE WHEN {} IS NOT NULL THEN {} END", time, number), _time_of(sql, time)
    start, start_time = (_previous(part, window) for part in value_and_time)
    end, end_time = (_next(part, window) for part in value_and_time)
    template = "{start} + ({end} - {start}) * (({time} - {start_time}) / greatest({end_time} - {start_time}, 1))"
    value = Sql(template, start, end, time, start_time, end_time)
    if kind is DATE:
        value = Sql("DATE '1970-01-01' + CAST(floor({}) AS INTEGER)", value)
    else:
        value = Sql("CAST({} AS {})", value if kind in FLOATS else Sql("trunc({})", value), SQL_TYPES[kind])
    template = "coalesce({sql}, CASE WHEN {time} BETWEEN {start_time} AND {end_time} THEN {value} END)"
    return Sql(template, sql, time, start_time, end_time, value)


def _with_constant(column: SqlValue, value: SqlValue, calendar: Calendar) -> Sql:
    is_convertible = {column.type, value.type} <= {*ClientType, DURATION}
    converted = _convert_constant(value, client_type(column.type), calendar) if is_convertible else None
    return column.sql if converted is None else Sql("coalesce({}, {})", column, converted)


def _convert_constant(value: SqlValue, target: ClientType, calendar: Calendar) -> SqlValue | None:
    """Convert a FILL constant to a column's type; return None if impossible. Unlike CAST, this truncates decimals."""
    source, number = value.type, value.constant
    if source is STRING and target in INTEGERS and re.fullmatch(INTEGER_TEXT, number) and len(number) <= 20:
        number = int(number)
    elif source is STRING and target in FLOATS and re.fullmatch(DECIMAL_TEXT, number):
        return cast(value, target, calendar, safe=True)
    if target in (*INTEGERS, TIMESTAMP) and isinstance(number, int | float):
        usable = math.isfinite(number) and fits(int(number), target if target in INTEGERS else INT64)
        return constant(int(number), target) if usable else None
    if (target is DATE and source not in (DATE, TIMESTAMP, *STRING_TYPES)) or (
        source is BLOB and target in (BOOLEAN, DATE)
    ):
        return None
    try:
        return cast(value, target, calendar, safe=True)
    except CallerError:  # the types have no conversion
        return None
