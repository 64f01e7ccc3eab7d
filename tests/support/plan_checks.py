"""Checks after each rule of the table planner that every column of a plan is defined below its use."""

from __future__ import annotations

from functools import cache

from iotdb_cluster.table_sql.expressions.tree import HOLE, ColumnRef
from iotdb_cluster.table_sql.plan import nodes, scans
from iotdb_cluster.table_sql.plan.subqueries import subqueries_in


class UndefinedColumnError(AssertionError):
    """A node reads a column that neither its inputs nor an enclosing query supply."""


@cache
def with_checks(rules):
    """Return the same rules with a check before the first and after each. Equal rules keep sharing cached plans."""
    steps = [_check_after("binding")]
    for rule in rules:
        steps += rule, _check_after(rule.__name__)
    return tuple(steps)


def _check_after(step):
    def check(plan):
        try:
            check_columns(plan)
        except UndefinedColumnError as error:
            raise UndefinedColumnError(f"after {step}, {error}") from None

    return check


def check_columns(plan):
    """Raise UndefinedColumnError unless the query and its probes can evaluate all their expressions."""
    checker = _Checker()
    checker.require("the result", [value.sql for value in plan.results], checker.columns(plan.root, set()))
    for query in plan.probes.values():
        checker.columns(query, set())


def _scan_columns(scan):
    """Return the columns that a scan returns. One that aggregates lacks the fields."""
    labels = set(filter(scan.is_label, scan.columns))
    match form := scan.form:
        case scans.LatestValues():
            return {*labels, form.time, *form.columns}
        case scans.WindowStates():
            return {*labels, form.time, form.label, *form.columns}
        case scans.Reduction():
            return {*labels, *form.types}
    return set(scan.columns)


def _own_columns(sql):
    """Return the columns that an expression defines for itself, as a series of months does."""
    return {
        operand.name
        for part in sql.walk()
        for text, operand in zip(part.template.split(HOLE), part.operands, strict=False)
        if text.endswith("WITH RECURSIVE steps(")
    }


class _Checker:
    def __init__(self):
        self._shared = {}  # the columns of each shared CTE
        self._renamings = ()  # of the subqueries that enclose the current node

    def require(self, reader, expressions, visible):
        for sql in expressions:
            enclosing = self._renamings
            for renaming in enclosing:
                sql = sql.replaced(renaming)
            subqueries = subqueries_in(sql)
            read = [part.name for part in sql.walk() if isinstance(part, ColumnRef)] if subqueries else sql.columns
            # An expression such as ARRAY(query) selects from its subquery.
            undefined = set(read).difference(visible, *(subquery.results for subquery in subqueries))
            if undefined and (undefined := undefined - _own_columns(sql)):
                raise UndefinedColumnError(f"{reader} reads the undefined {sorted(undefined)}")
            for subquery in subqueries:
                self._renamings = (*subquery.renamings, *enclosing)
                results = self.columns(subquery.root, visible)
                self._renamings = enclosing
                if not results.issuperset(subquery.results):
                    raise UndefinedColumnError(f"a subquery of {reader} lacks a result")

    def columns(self, node, outer):
        """Check a node that may read the `outer` columns, and return the columns of its rows."""
        reader = type(node).__name__
        match node:
            case nodes.TableRead():
                return _scan_columns(node.scan)
            case nodes.With():
                if not node.name.endswith("_bound"):  # nothing reads the copy of a probe, which is checked itself
                    self._shared[node.name] = self.columns(node.left, outer)
                return self.columns(node.right, outer)
            case nodes.Recursion():
                self._shared[node.name] = set(node.input.new_columns())
            case nodes.SharedRead():
                self.require(reader, node.expressions(), self._shared.get(node.name, set()))
                return set(node.columns)
            case nodes.SetOperation():
                for index, side in enumerate(node.inputs()):
                    values = [sides[index].sql for sides in node.columns.values()]
                    self.require(reader, values, outer | self.columns(side, outer))
                return set(node.columns)
        below = set()
        for source in node.inputs():
            below |= self.columns(source, outer | below)
        own = set(node.new_columns())
        if isinstance(node, nodes.Aggregate):
            below.update(node.windows.values())
        elif isinstance(node, nodes.Expand):  # its columns read each other
            below |= own
        self.require(reader, node.expressions(), outer | below)
        return own if isinstance(node, nodes.Aggregate | nodes.Select) else below | own
