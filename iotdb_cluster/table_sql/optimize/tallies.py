"""The rule that lets the data groups combine similar rows before the engine aggregates them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.time_units import DAY_US
from iotdb_cluster.table_sql.expressions.calls import SqlAggregate, SqlCall
from iotdb_cluster.table_sql.expressions.group_windows import GroupWindow
from iotdb_cluster.table_sql.expressions.nodes import Finite, Not, NullTest, is_choice
from iotdb_cluster.table_sql.expressions.picks import RowPick
from iotdb_cluster.table_sql.expressions.temporal.bins import Bins
from iotdb_cluster.table_sql.expressions.temporal.zones import clock_changes, offset_at
from iotdb_cluster.table_sql.expressions.tree import EMPTY, ColumnRef, Sql, joined
from iotdb_cluster.table_sql.expressions.types import (
    BOOLEAN,
    FLOATS,
    INT32,
    INT64,
    SQL_TYPES,
    STRING_TYPES,
    WHOLE_NUMBERS,
    Type,
)
from iotdb_cluster.table_sql.expressions.values import SqlValue
from iotdb_cluster.table_sql.expressions.variables import Late, assume
from iotdb_cluster.table_sql.optimize.local_times import searched_micros
from iotdb_cluster.table_sql.optimize.terms import TermColumns, condition_term, numeric_term, stored_type
from iotdb_cluster.table_sql.plan.nodes import Aggregate, AggregateStep, TableRead, expressions_of
from iotdb_cluster.table_sql.plan.query import QueryPlan
from iotdb_cluster.table_sql.plan.scans import Reduction, ScanPlan, TallyPlan
from iotdb_cluster.table_sql.plan.table_rows import joined_parts
from iotdb_cluster.tables.scans.tallies import ROWS
from iotdb_cluster.tables.scans.tally_keys import TimeGrid
from iotdb_cluster.tables.scans.terms import Stored, Term

KEYS_MAX = 12  # each at least doubles the possible classes
AGGREGATES_MAX = 48  # with more, finding a row's group is a small part of the engine's work
_KEY_TYPES = *STRING_TYPES, BOOLEAN, INT32, INT64
_TOTALS = "count", "sum", "min", "max"
_MOMENTS = "favg", "var_pop"


class _NoTallyError(Exception):
    """A fragment needs more of its rows than a tally keeps."""


def tally_similar_rows(plan: QueryPlan) -> None:
    """Give a grouped fragment a second query over classes of rows, if its aggregates can be merged from theirs.

    DuckDB gets one weighted row for each outcome of the comparison, instead of all rows:

        SELECT kw > 5, count(*), sum(kw) FROM readings GROUP BY 1
    """
    for node in plan.top_down():
        if not isinstance(node, Aggregate) or node.step is not AggregateStep.MERGE:
            continue
        for scan in (part.scan for part in joined_parts(node.input) if isinstance(part, TableRead)):
            if isinstance(scan.form, Reduction) and scan.neighbors is None:
                try:
                    scan.form.tally = _TallyBuilder(plan, scan).build(scan.form, node.calls)
                except _NoTallyError:
                    scan.form.tally = None


@dataclass(frozen=True, slots=True)
class _CallOverClasses(SqlCall):
    """A call whose aggregates are built by `over_classes`."""

    over_classes: Callable[[SqlCall, str, Sql], Sql] = field(kw_only=True)

    def apply(self, function: str, *arguments: Sql) -> Sql:
        if len(arguments) != 1:
            raise _NoTallyError
        return self.over_classes(self, function, arguments[0])


class _RequestedAggregates(list[Sql]):
    """The `Partials` that only list the aggregates that a function requests."""

    def key(self, value: SqlValue) -> Sql:
        raise _NoTallyError(value)

    def window(self, window: GroupWindow) -> Sql:
        del window  # the coordinator computes it from the partial rows
        return EMPTY

    def aggregate(self, sql: Sql | RowPick, kind: Type) -> Sql:
        if not isinstance(sql, Sql):
            raise _NoTallyError(kind)
        self.append(sql)
        return EMPTY


class _TallyBuilder:
    """Rewrites the expressions of one fragment, and collects the columns that they need of each class."""

    def __init__(self, plan: QueryPlan, scan: ScanPlan) -> None:
        self._plan = plan
        self._scan = scan
        self._tally = TallyPlan()
        self._test_names: dict[Sql, str] = {}
        self._measure_names: dict[Sql, str] = {}
        self._constants: list[Sql] = []  # expressions that must have one value in all rows of a class
        self._aggregates: dict[str, Sql] = {}  # by the name of their placeholder

    def build(self, reduction: Reduction, calls: Sequence[SqlAggregate]) -> TallyPlan:
        tally = self._tally
        test = joined(self._scan.filters, " AND ")
        everything = joined((test, *reduction.keys, *expressions_of(reduction.aggregates)))
        if everything.is_random or len(reduction.aggregates) > AGGREGATES_MAX:
            raise _NoTallyError
        tally.test = self._constant(test)
        tally.group_keys = {name: self._constant(sql) for sql, name in reduction.keys.items()}
        partials: dict[Sql | RowPick, Sql] = {}
        for call in calls:
            if not call.call.distinct and self._scan.is_local(call.sql):
                partials.update(self._partials(call))
        time = ColumnRef(self._scan.time)
        if (first_time := Sql("min({})", time)) in reduction.aggregates:  # from which a period gets its name
            partials[first_time] = Sql("min({})", self._of_class("min", time, INT64))
        if not all(sql in partials for sql in reduction.aggregates):
            raise _NoTallyError
        tally.aggregates = {name: partials[sql] for sql, name in reduction.aggregates.items()}
        self._add_stored_keys(joined(self._constants))
        return tally

    def _partials(self, aggregate: SqlAggregate) -> list[tuple[Sql, Sql]]:
        """Pair each partial aggregate of a call over rows with its equivalent over classes."""
        if (split := aggregate.function.split) is None:
            return []
        call = aggregate.call
        values = aggregate.function.check_arguments(call.values)
        over_rows = _RequestedAggregates()
        over_classes = _RequestedAggregates()
        split(_CallOverClasses(values, call.calendar, filter=call.filter, over_classes=self._aggregate), over_classes)
        split(SqlCall(values, call.calendar, filter=call.filter), over_rows)
        if not all(sql.columns and sql.reads_only(self._aggregates) for sql in over_classes):
            raise _NoTallyError  # the function aggregates without `apply`
        return list(zip(over_rows, (sql.with_columns(self._aggregates) for sql in over_classes), strict=True))

    def _aggregate(self, call: SqlCall, function: str, argument: Sql) -> Sql:
        """Return a placeholder for an aggregate of the rows that a call's FILTER keeps."""
        if function not in _TOTALS and function not in _MOMENTS:
            raise _NoTallyError
        argument = argument.rewritten(self._known_finite)
        if function in _MOMENTS:
            total = self._moment(call, function, argument)
        else:
            part = self._filtered(call, self._of_class(function, argument, call.values[0].type))
            is_count = function == "count"
            total = Sql("CAST(coalesce(sum({}), 0) AS BIGINT)", part) if is_count else Sql("{}({})", function, part)
        name = f"aggregate{len(self._aggregates)}"
        self._aggregates[name] = total
        return ColumnRef(name)

    def _known_finite(self, sql: Sql) -> Sql | None:
        """Return a number without its test for finite values: a slice with others suits no tally of its variance."""
        test = sql.unwrapped()
        if not isinstance(test, Finite) or (number := numeric_term(TermColumns.of(self._scan), test.operand)) is None:
            return None
        for function in ("min", "max", "variance"):
            self._measure(test.operand, number.term, function)
        return test.operand

    def _filtered(self, call: SqlCall, part: Sql) -> Sql:
        return Sql("CASE WHEN {} THEN {} END", self._constant(call.filter), part) if call.filter else part

    def _moment(self, call: SqlCall, function: str, argument: Sql) -> Sql:
        """Return the mean or the population variance of a number, merged from those of the classes."""
        if (number := numeric_term(TermColumns.of(self._scan), argument)) is None or number.type not in FLOATS:
            raise _NoTallyError
        count, mean, variance = (
            self._filtered(call, self._measure(argument, number.term, name)) for name in ("count", "mean", "variance")
        )
        rows = Sql("nullif(sum({}), 0)", count)
        # The bounds undo any rounding if all values are equal, so that their variance is exactly 0.
        center = Sql("least(max({mean}), greatest(min({mean}), fsum({mean} * {}) / {}))", mean, count, rows)
        if function == "favg":
            return center

        # Sums of squares would cancel, so the deviations take a second pass over the classes. DuckDB does not
        # support aggregates inside a lambda, so each class is paired with the center.
        pairs = Sql("list_zip(list([CAST({} AS DOUBLE), {}]), repeat([{}], count(*)))", count, mean, center)
        between = Sql("list_sum(list_transform({}, lambda e: e[1][1] * pow(e[1][2] - e[2], 2)))", pairs)
        return Sql("((sum({} * {}) + {}) / {})", count, variance, between, rows)

    def _of_class(self, function: str, argument: Sql, kind: Type) -> Sql:
        """Return the result of an aggregate function for the rows of one class."""
        if function == "sum" and kind not in (*WHOLE_NUMBERS, *FLOATS):
            raise _NoTallyError
        if (number := numeric_term(TermColumns.of(self._scan), argument)) is not None:
            column = self._measure(argument, number.term, function)
            return Sql("CAST({} AS {})", column, SQL_TYPES[number.type]) if function in ("min", "max") else column
        if function == "count" and stored_type(self._scan, argument) is not None:
            return self._measure(argument, Stored(argument.name), function)
        if is_choice(argument):
            test, *outcomes = argument.operands
            parts = (self._of_class(function, outcome, kind) for outcome in outcomes)
            return Sql("CASE WHEN {} THEN {} ELSE {} END", self._constant(test), *parts)
        value = self._constant(argument)
        if function == "count":
            return Sql("CASE WHEN ({}) IS NOT NULL THEN {} END", value, ColumnRef(ROWS))
        if function == "sum":
            return Sql("({}) * CAST({} AS {})", value, ColumnRef(ROWS), "DOUBLE" if kind in FLOATS else "HUGEINT")
        return value

    def _measure(self, argument: Sql, term: Late[Term], function: str) -> Sql:
        name = self._measure_names.setdefault(argument, f"measure{len(self._measure_names)}")
        self._tally.measures[name] = term
        functions = self._tally.functions.setdefault(name, [])
        if function not in ("count", *functions):
            functions.append(function)
        return ColumnRef(f"{name}_{function}")

    def _constant(self, sql: Sql) -> Sql:
        """Divide the classes so that an expression has one value in each, and return that value."""
        self._constants.append(sql.rewritten(self._test_column))
        return self._constants[-1]

    def _test_column(self, sql: Sql) -> Sql | None:
        """Return the key that replaces a condition. Return a window of time unchanged, so that it stays recognized."""
        if not sql.columns or (self._scan.time in sql.columns and sql in self._plan.time_keys.steps):
            return sql
        if isinstance(sql, NullTest) and not sql.is_null and stored_type(self._scan, sql.operand) is not None:
            return Not(NullTest(sql.operand, is_null=True).rewritten(self._test_column))
        if (term := condition_term(self._scan, sql)) is None:
            return None
        name = self._test_names.setdefault(sql, f"test{len(self._test_names)}")
        self._tally.keys[name] = term
        return ColumnRef(name)

    def _add_stored_keys(self, constants: Sql) -> None:
        scan = self._scan
        if scan.time in constants.columns:
            bins, constants = self._plan.time_keys.common_windows(constants, scan.time)
            self._tally.grid = None if bins is None else self._grid(bins)
        for name in constants.columns:
            if (kind := stored_type(scan, ColumnRef(name))) is not None:
                if kind not in _KEY_TYPES:
                    raise _NoTallyError
                self._tally.keys[name] = Stored(name)
        if len(self._tally.keys) > KEYS_MAX:
            raise _NoTallyError

    def _grid(self, bins: Bins) -> TimeGrid:
        """Return regular windows, each of which lies within one of the bins."""
        scan = self._scan
        calendar = bins.calendar
        width = bins.width or calendar.units_of(bins.span_us or DAY_US)
        if not 0 < width <= INT64_MAX:
            raise _NoTallyError
        if bins.width:
            return TimeGrid(scan.time, width, [(INT64_MIN, INT64_MAX, bins.origin % width)])
        first, end = assume(searched_micros, calendar, scan.late("low"), scan.late("high"), self._plan.now)
        if first >= end:
            raise _NoTallyError
        starts = first, *clock_changes(calendar.zone, first, end - 1)
        periods = []
        for start, stop in zip(starts, (*starts[1:], end), strict=True):
            origin = calendar.units_of(bins.origin - offset_at(calendar.zone, start))
            periods.append((calendar.units_of(start), calendar.units_of(stop) - 1, origin % width))
        return TimeGrid(scan.time, width, periods)
