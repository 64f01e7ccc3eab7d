"""Refuses groups that separate a reading from the one before it, and warns about conditions that do."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import filterfalse

from sqlglot import exp

from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.table_sql.bind.scopes import Workspace
from iotdb_cluster.table_sql.bind.series import mixes_devices
from iotdb_cluster.table_sql.bind.warnings.lineage import Lineage
from iotdb_cluster.table_sql.expressions.calls import SqlAggregate
from iotdb_cluster.table_sql.expressions.nodes import And, Compare, Not, NullTest, Or
from iotdb_cluster.table_sql.expressions.temporal.preimages import RecurringField
from iotdb_cluster.table_sql.expressions.tree import Sql, joined
from iotdb_cluster.table_sql.expressions.types import STRING_TYPES
from iotdb_cluster.table_sql.plan.conditions import Condition
from iotdb_cluster.table_sql.plan.nodes import Aggregate, AsofJoin, Filter, Join, PlanNode, SetOperation, Window
from iotdb_cluster.table_sql.plan.query import QueryPlan
from iotdb_cluster.tables.errors import semantic_error

_REMOVED_READINGS = WarningText(
    "A condition can remove readings of a counter between those that it keeps, and their growth then counts for the "
    "next kept one. To select growth, write sum(counter_diff(x)) FILTER (WHERE ...). To skip bad readings, write "
    "counter_diff(CASE WHEN ... THEN x END). See docs/recipes.md#tariffs."
)
_UNDIVIDED_DURATIONS = WarningText(
    "A duration from lead or lag counts entirely for the window of its row, even if it reaches into other windows. "
    "To divide it between them, use sum(seconds) over HOLD; see docs/recipes.md#running-hours-by-day."
)


def check_readings(workspace: Workspace, plan: QueryPlan) -> None:
    """Check the differences, counters, time-weighted means and durations of a bound plan. Raises CallerError."""
    nodes = list(plan.top_down())
    calls = [(node, call) for node in nodes if isinstance(node, Aggregate) for call in node.calls]
    steps = workspace.counter_steps
    has_steps = steps or workspace.diff_operands
    if not (has_steps or workspace.warnings.neighbor_times or any(call.function.is_per_device for _, call in calls)):
        return

    checks = _Checks(workspace, Lineage(nodes))
    for node, call in calls:
        checks.aggregate(node, call)
    for window in (node for node in nodes if isinstance(node, Window)):
        for name in window.columns.keys() & steps.keys():
            checks.require_devices(window, steps[name].value.sql, "counter_diff")
            checks.counter(window, steps[name].value.sql)
        for name in window.columns.keys() & workspace.diff_operands.keys():
            checks.require_devices(window, workspace.diff_operands[name], "diff")


def _plain_test(condition: Condition) -> Sql:
    """Return the test of a condition, without the CASE by which one comparison of BETWEEN can guard the other."""
    parts = condition.sql.walk() if isinstance(condition.node, exp.Between) else ()
    comparisons = [part for part in parts if isinstance(part, Compare) and part.columns]
    return And(comparisons) if comparisons else condition.sql


class _Checks:
    """Checks the calls of one plan, and adds their warnings to the workspace."""

    def __init__(self, workspace: Workspace, lineage: Lineage) -> None:
        self._workspace = workspace
        self._notes = workspace.warnings
        self._lineage = lineage
        self._scans = [scan for scan in workspace.scans if scan.is_stored]
        self._times = {scan.time for scan in self._scans}
        self._row_columns = {scan.name: set(filterfalse(scan.is_label, scan.columns)) for scan in self._scans}

    def aggregate(self, node: Aggregate, aggregate: SqlAggregate) -> None:
        function = aggregate.function
        call = aggregate.call
        keys = self._lineage.origins(joined(node.keys.values()))
        if function.reads_counter:
            self.counter(node, call.sql[0], [Condition(call.filter)] if call.filter else [])
        if function.is_per_device:
            self.require_devices(node, call.sql[0], function.name)
        message = self._workspace.whole_series_calls.get(aggregate.column.name)
        if message and keys & (self._varying_columns(node, call.sql[0]) | self._joined_bounds(node, call.sql[0])):
            raise semantic_error(message)
        if aggregate.column.name in self._notes.sums and keys & self._times:
            summed = self._lineage.origins(call.sql[0], skips_comparisons=True)
            # A key from another table is a calendar, to whose periods the query cuts the durations itself.
            if summed & self._notes.neighbor_times and len((summed | keys) & self._times) == 1:
                self._notes.add(_UNDIVIDED_DURATIONS)

    def require_devices(self, node: Aggregate | Window, value: Sql, function: str) -> None:
        """Refuse a function of a series if its input no longer says to which device a value belongs."""
        if mixes_devices(self._workspace, node.input, value):
            raise semantic_error(
                f"{function} cannot tell the devices apart after DISTINCT or a set operation: select all tags there, "
                "or use UNION ALL"
            )
        origins = self._lineage.origins(value)
        unions = (each for each in self._lineage.below(node) if isinstance(each, SetOperation))
        if any(union.operator.startswith("UNION") and self._combines_fields(union, origins) for union in unions):
            raise semantic_error(
                f"{function} cannot tell whether equal tags in the different tables or fields of a UNION are one "
                "series: select a constant string on each side. Different ones, such as 'gas' AS kind and 'water' AS "
                "kind, keep the sides apart, and equal ones join them"
            )

    def _combines_fields(self, union: SetOperation, origins: set[str]) -> bool:
        """Return whether a union takes a value with these origins from different fields, and labels neither side."""
        fields = {
            name: (scan.table.full_name, scan.columns[name].name)
            for scan in self._scans
            for name in self._row_columns[scan.name] - self._times
        }
        is_combined = False
        for sides in union.columns.values():
            left, right = (self._lineage.origins(side.sql) for side in sides)
            if not (left or right) and sides[0].type in STRING_TYPES:
                return False
            first, second = ({fields[name] for name in side & origins & fields.keys()} for side in (left, right))
            is_combined |= bool(first and second) and first != second
        return is_combined

    def counter(self, node: PlanNode, value: Sql, own_conditions: Sequence[Condition] = ()) -> None:
        """Warn unless the conditions before a counter select only devices, one period, and plausible values."""
        filters = [each for each in self._lineage.below(node) if isinstance(each, Filter)]
        written = [condition for each in filters for condition in each.conditions if condition.node is not None]
        varying = self._varying_columns(node, value) - (self._lineage.origins(value) - self._times)
        conditions = [each for each in (*written, *own_conditions) if self._lineage.origins(each.sql) & varying]
        for condition in conditions:
            is_list = isinstance(condition.node, exp.In) and len(condition.node.expressions) != 1
            if is_list or not self._is_period(_plain_test(condition), varying, has_other_bounds=len(conditions) > 1):
                self._notes.add(_REMOVED_READINGS)

    def _varying_columns(self, node: PlanNode, value: Sql) -> set[str]:
        """Return the stored columns that can change between two readings of a value, in the input of a node."""
        origins = self._lineage.origins(value)
        own_times = {scan.time for scan in self._scans if not origins.isdisjoint(scan.columns)}
        for join in self._lineage.below(node):
            if isinstance(join, Join | AsofJoin):
                compared = self._lineage.origins(joined(join.expressions()))
                origins |= compared if compared & own_times else set()  # such as the price at each reading
        scans = (scan for scan in self._scans if not origins.isdisjoint(scan.columns))
        return set[str]().union(*(self._row_columns[scan.name] for scan in scans))

    def _joined_bounds(self, node: PlanNode, value: Sql) -> set[str]:
        """Return the columns with which joins compare the time of a value, such as a series of hours."""
        origins = self._lineage.origins(value)
        own_times = {scan.time for scan in self._scans if not origins.isdisjoint(scan.columns)}
        tests = (
            sql for each in self._lineage.below(node) if isinstance(each, Join | Filter) for sql in each.expressions()
        )
        compared = (self._lineage.origins(part) for part in joined(tests).walk() if isinstance(part, Compare))
        stored = {name for scan in self._scans for name in scan.columns}
        return set[str]().union(*(columns for columns in compared if columns & own_times)) - stored

    def _is_period(self, test: Sql, varying: set[str], *, has_other_bounds: bool) -> bool:
        """Return whether a test that reads `varying` columns keeps a single range of each device's times."""
        test = test.unwrapped()
        operands = (test.left, test.right) if isinstance(test, Compare) else test.operands or (test,)
        parts = [part for part in operands if self._lineage.origins(part) & varying]
        if isinstance(test, Or) and len(parts) > 1:
            return False
        if isinstance(test, And | Or):
            return all(self._is_period(part, varying, has_other_bounds=has_other_bounds) for part in parts)
        if isinstance(test, Not):
            inner = test.operand
            is_one_sided = isinstance(inner, NullTest) or (isinstance(inner, Compare) and inner.symbol != "=")
            return is_one_sided and self._is_period(inner, varying, has_other_bounds=has_other_bounds)
        if isinstance(test, Compare) and test.symbol == "<>":
            return False

        for part in parts:
            steps = self._lineage.steps(part)
            if steps is None or not self._lineage.origins(part) <= self._times:
                return False
            # A month recurs, but another condition on the time usually selects its year.
            if any(isinstance(step, RecurringField) and not (step.months and has_other_bounds) for step in steps):
                return False
        return True
