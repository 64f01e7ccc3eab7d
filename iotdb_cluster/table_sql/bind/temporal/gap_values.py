"""Translates `locf` and `interpolate`, which give values to the windows that gap filling adds.

As in TimescaleDB, a window that has rows keeps its own value, even if that is null.
"""

from __future__ import annotations

from dataclasses import replace

from sqlglot import exp

from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.table_sql.bind.expressions import SqlCompiler
from iotdb_cluster.table_sql.expressions.temporal.arguments import number_argument, time_argument
from iotdb_cluster.table_sql.expressions.tree import Sql, joined
from iotdb_cluster.table_sql.expressions.types import DOUBLE, FLOATS, INT16, INTEGERS, SQL_TYPES, TIMESTAMP, Type
from iotdb_cluster.table_sql.expressions.values import NULL, SqlValue, bind, computed_value
from iotdb_cluster.table_sql.parse.parser import named_arguments, operands
from iotdb_cluster.tables.errors import semantic_error

_EARLIER = "ROWS UNBOUNDED PRECEDING"
_LATER = "ROWS BETWEEN CURRENT ROW AND UNBOUNDED FOLLOWING"


class _FilledSeries:
    """The windows of a gap-filled SELECT, for each combination of its other keys. `compiler` translates arguments."""

    def __init__(self, compiler: SqlCompiler, function: str) -> None:
        state = compiler.select_state
        windows = [column for key, column in state.group_keys.items() if key in state.gap_filled]
        if not windows:
            raise semantic_error(f"{function} needs time_bucket_gapfill or date_bin_gapfill in GROUP BY")
        if compiler.rows is None or compiler.clause == "HAVING":
            raise semantic_error(f"{function} is not allowed in {compiler.clause}")
        state.has_window = True
        self.compiler = replace(compiler, windows=None, clause=function)
        self.time = windows[0]
        self._keys = [column for key, column in state.group_keys.items() if key not in state.gap_filled]
        # Every aggregate is null in an added window.
        self.has_rows = Sql("{} IS NOT NULL", compiler.value(exp.Anonymous(this="count", expressions=[exp.Star()])))

    def nearest(self, value: Sql, kind: Type, *, is_later: bool = False) -> SqlValue:
        """Return a column with the value in the nearest window that has rows, and in which it is not null."""
        known = self.compiler.as_column(computed_value(Sql("CASE WHEN {} THEN {} END", self.has_rows, value), kind))
        partition = Sql("PARTITION BY {} ", joined(self._keys)) if self._keys else ""
        function, frame = ("first_value", _LATER) if is_later else ("last_value", _EARLIER)
        sql = Sql("{}({} IGNORE NULLS) OVER ({}ORDER BY {} {})", function, known, partition, self.time, frame)
        return self.compiler.as_column(computed_value(sql, kind), "fill values", self._keys)


def _arguments(compiler: SqlCompiler, call: exp.Anonymous, *optional: str) -> dict[str, exp.Expr]:
    given = named_arguments(call, ("value", *optional))
    if "value" not in given:
        raise semantic_error(f"{call.name} needs a value, such as avg(x)", "42883")
    compiler.select_state.has_outer_values |= "prev" in given
    return {**dict.fromkeys(optional, exp.Null()), **given}


def _point(time: SqlValue, value: SqlValue) -> Sql:
    return Sql("struct_pack(t := {}, v := {})", time, value)


def _check_first_windows(compiler: SqlCompiler, node: exp.Anonymous, value: SqlValue) -> None:
    """Warn if `locf` repeats a single reading, such as the last setpoint, but has none from before the range."""
    is_reading = any(each.pick and each.column.name == value.name for each in compiler.select_state.aggregates.values())
    if is_reading and "prev" not in named_arguments(node, ("value", "prev", "treat_null_as_missing")):
        compiler.workspace.warnings.add(
            WarningText(
                "locf does not see the value from before the time range, so the first windows can be null. Pass it as "
                "prev, or use HOLD; see docs/recipes.md#resampling."
            )
        )


def locf(compiler: SqlCompiler, node: exp.Anonymous) -> SqlValue:
    series = _FilledSeries(compiler, "locf")
    given = {
        name: series.compiler.value(part)
        for name, part in _arguments(compiler, node, "prev", "treat_null_as_missing").items()
    }
    value, initial = compiler.rules.unify([given["value"], given["prev"]], "locf")
    _check_first_windows(compiler, node, given["value"])
    option = given["treat_null_as_missing"]
    skips_nulls = option.type is not None and compiler.rules.condition(option, "treat_null_as_missing").constant
    if skips_nulls is None:
        raise semantic_error("treat_null_as_missing must be true or false", "22023")
    if skips_nulls:
        return computed_value(Sql("coalesce({}, {})", series.nearest(value.sql, value.type), initial), value.type)
    last = series.nearest(_point(series.time, value), None)
    return computed_value(Sql("if({last} IS NULL, {}, struct_extract({last}, 'v'))", last, initial), value.type)


def interpolate(compiler: SqlCompiler, node: exp.Anonymous) -> SqlValue:
    series = _FilledSeries(compiler, "interpolate")
    given = _arguments(compiler, node, "prev", "next")
    value = series.compiler.value(given["value"])
    if value.type not in (INT16, *INTEGERS, *FLOATS):
        value = number_argument(value, compiler.rules, "interpolate", DOUBLE)

    def neighbor(argument: str) -> Sql:
        inside = series.nearest(_point(series.time, value), None, is_later=argument == "next")
        return Sql("coalesce({}, {})", inside, _outer_point(series.compiler, given[argument], value.type))

    # The point `a` is the window's own if that has rows.
    body = Sql("if(has_rows OR a['v'] = b['v'], a['v'], CAST({} AS {}))", _line(value.type), SQL_TYPES[value.type])
    sql = bind(body, a=neighbor("prev"), b=neighbor("next"), w=series.time.sql, has_rows=series.has_rows)
    return computed_value(sql, value.type)


def _line(kind: Type) -> Sql:
    """Return the value at the time `w` on the line through the points `a` and `b`. Integers round away from zero."""
    wide = "DOUBLE" if kind in FLOATS else "HUGEINT"
    total = Sql("CAST(a['v'] AS {wide}) * (b['t'] - w) + CAST(b['v'] AS {wide}) * (w - a['t'])", wide)
    quotient = "n / d" if kind in FLOATS else "(2 * n + sign(n) * abs(d)) // d // 2"
    return bind(quotient, n=total, d="nullif(b['t'] - a['t'], 0)")


def _outer_point(compiler: SqlCompiler, node: exp.Expr, kind: Type) -> Sql:
    """Translate a point outside the time range: `(time, value)`, or a subquery that selects such a pair."""
    node = operands(node, exp.Paren)[0]
    if isinstance(node, exp.Null):
        return NULL.sql
    rules = compiler.rules
    time, value = (compiler.value(_pair_member(node, index)) for index in range(2))
    return _point(rules.cast(time_argument(time, rules, "interpolate"), TIMESTAMP), rules.cast(value, kind))


def _pair_member(node: exp.Expr, index: int) -> exp.Expr:
    """Return the syntax of one member of a pair, or a subquery that selects only that member."""
    if isinstance(node, exp.Tuple) and len(node.expressions) == 2:
        member: exp.Expr = node.expressions[index]
        return member
    if isinstance(node, exp.Subquery) and isinstance(node.this, exp.Select) and len(node.this.expressions) == 1:
        order = node.this.args.get("order")
        if order is None or not any(isinstance(key.this, exp.Literal) for key in order.expressions):
            query = node.copy()
            query.this.set("expressions", [_pair_member(query.this.expressions[0], index)])
            return exp.Paren(this=query)
    raise semantic_error("write prev and next of interpolate like (SELECT (time, x) FROM ... ORDER BY time LIMIT 1)")
