"""Binds joins."""

from __future__ import annotations

from dataclasses import replace

from sqlglot import exp

from iotdb_cluster.table_sql.bind.conditions import bound_conditions
from iotdb_cluster.table_sql.bind.expressions import COMPARISONS, SqlCompiler
from iotdb_cluster.table_sql.bind.listed_types import combine_over_views
from iotdb_cluster.table_sql.bind.scopes import (
    ColumnScope,
    Relation,
    RelationField,
    only_field,
    spelled_field,
    stored_field,
)
from iotdb_cluster.table_sql.bind.series import with_unmatched_rows
from iotdb_cluster.table_sql.errors import shorten, unsupported
from iotdb_cluster.table_sql.expressions.operators import MIRRORED
from iotdb_cluster.table_sql.expressions.temporal.conversions import duration_from, micros_of
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.types import AS_DURATION, AS_TIME, INTERVAL, MICRO_TIMESTAMP
from iotdb_cluster.table_sql.expressions.values import SqlValue, computed_value
from iotdb_cluster.table_sql.parse.parser import allow_only, operands
from iotdb_cluster.table_sql.plan.conditions import Condition
from iotdb_cluster.table_sql.plan.nodes import AsofJoin, Comparison, Filter, Join, JoinKind, PlanNode, TableRead
from iotdb_cluster.table_sql.plan.scans import ScanPlan
from iotdb_cluster.tables.errors import semantic_error, unknown_column


def cross_join(left: Relation, right: Relation) -> Relation:
    return Relation(Join(left.node, right.node), [*left.fields, *right.fields], [*left.order, *right.order])


def join(left: Relation, right: Relation, node: exp.Join, outer: SqlCompiler, follows_series: bool) -> Relation:
    """Join two relations. The scope of `outer` has the columns of enclosing queries."""
    result = _join(left, right, node, outer)
    if follows_series and node.side and isinstance(result.node, Join | AsofJoin):
        return with_unmatched_rows(outer.workspace, result, result.node, left, right)
    return result


def _join(left: Relation, right: Relation, node: exp.Join, outer: SqlCompiler) -> Relation:
    allow_only(node, "this", "on", "using", "side", "kind", "method", "tolerance")
    if node.kind not in ("", "INNER", "OUTER", "CROSS") or node.method not in ("", "ASOF", "NATURAL"):
        raise unsupported(f"{node.kind or node.method} JOIN")
    if (node.kind == "OUTER" and not node.side) or (node.side and node.kind in ("INNER", "CROSS")):
        raise unsupported(" ".join(filter(None, (node.side, node.kind, "JOIN"))))
    kind = JoinKind(node.side or "INNER")
    both = cross_join(left, right)
    if node.kind == "CROSS":
        if node.args.get("on") or node.args.get("using") or node.method:
            raise semantic_error("CROSS JOIN takes no condition")
        return both
    compiler = replace(outer, scope=ColumnScope(both.fields, outer.scope), clause="a join condition")
    if node.method == "ASOF":
        return replace(both, node=_asof(left, right, node, kind, compiler))
    _check_asof_alias(left, node)
    fields = both.fields
    if node.args.get("on"):
        tests = [(test, compiler.condition(test)) for test in operands(node.args["on"], exp.And)]
        conditions = bound_conditions(tests, fields, outer.workspace)
    else:
        fields, equalities = _using(left, right, node, kind.value, compiler)
        conditions = [Condition(equality.sql, equality.facts) for equality in equalities]
    return Relation(Join(left.node, right.node, kind, conditions), fields, both.order)


def _check_asof_alias(left: Relation, node: exp.Join) -> None:
    """Refuse a join if the word ASOF before it has become an alias that the query never uses."""
    is_named_asof = any(field.qualifier[-1:] == ("asof",) for field in left.fields[-1:])
    if is_named_asof and all(column.table.lower() != "asof" for column in node.root().find_all(exp.Column)):
        raise semantic_error(
            "ASOF would be the name of the left table here: for an ASOF join, put an alias before it, as in "
            "FROM meters m ASOF JOIN prices p, and for an ordinary join, choose another name",
            "42601",
        )


def _joined_name(name: exp.Expr, left: Relation, right: Relation) -> str:
    """Return the label in lower case for a column of USING. Raises CallerError if the two sides disagree on it."""
    identifier = name.this if isinstance(name, exp.Column) else name
    spelled = (spelled_field(relation.fields, identifier) for relation in (left, right))
    first, second = (((field and field.label) or name.name).lower() for field in spelled)
    if first != second:
        raise semantic_error(f'"{shorten(name.name)}" is {first} on the left and {second} on the right: join with ON')
    return first


def _using(
    left: Relation, right: Relation, node: exp.Join, side: str, compiler: SqlCompiler
) -> tuple[list[RelationField], list[SqlValue]]:
    """Return the columns and the conditions of JOIN ... USING or NATURAL JOIN."""
    names = [_joined_name(name, left, right) for name in node.args.get("using") or ()]
    if node.method == "NATURAL":
        shared = {field.label.lower() for field in right.fields if field.label and not field.hidden}
        names = [field.label.lower() for field in left.fields if field.label and not field.hidden]
        names = [name for name in names if name in shared]
    if len(set(names)) < len(names):
        raise semantic_error("a column appears twice among the join columns")
    merged, equalities = [], []
    labels: set[str] = set()
    for name in names:
        left_field, right_field = (
            only_field(relation.fields, name) or stored_field(relation.fields, name) for relation in (left, right)
        )
        if left_field is None or right_field is None:
            raise unknown_column(shorten(name))
        equality, (first, second) = combine_over_views(
            compiler.workspace,
            (left_field.value, right_field.value),
            lambda sides: (compiler.rules.compare("=", *sides), compiler.rules.unify(sides, "USING")),
        )
        equalities.append(equality)
        either = computed_value(Sql("coalesce({}, {})", first, second), first.type)
        value = {"RIGHT": second, "FULL": either}.get(side, first)
        merged.append(RelationField(left_field.label, value, is_time=left_field.is_time, stored=left_field.stored))
        labels.update((field.label or name).lower() for field in (left_field, right_field))
    rest = [
        replace(field, hidden=True) if field.label and field.label.lower() in labels else field
        for field in (*left.fields, *right.fields)
    ]
    return [*merged, *rest], equalities


def _asof(left: Relation, right: Relation, node: exp.Join, kind: JoinKind, compiler: SqlCompiler) -> PlanNode:
    if kind.keeps_right or not node.args.get("on"):
        raise unsupported(f"ASOF {kind.value} JOIN" if node.args.get("on") else "ASOF JOIN with USING")
    pairs = [_pair(test, left, right, compiler) for test in operands(node.args["on"], exp.And)]
    nearest = [pair for pair in pairs if pair.symbol != "="]
    if len(nearest) != 1 or nearest[0].left.type not in (*AS_TIME, MICRO_TIMESTAMP):
        raise semantic_error("ASOF JOIN needs exactly one comparison of two times with <, <=, > or >=")
    joined = AsofJoin(left.node, right.node, kind, pairs, versions=_dated_scan(right.node))
    if not node.args.get("tolerance"):
        return joined
    tolerance = compiler.value(node.args["tolerance"])
    calendar = compiler.workspace.calendar
    is_duration = tolerance.type in AS_DURATION and calendar.conventions.has_durations
    if kind.keeps_left or not (is_duration or tolerance.type is INTERVAL):
        raise semantic_error(
            "TOLERANCE needs an inner join and a duration. After a left join, select "
            "CASE WHEN a.time - b.time <= INTERVAL '10 minutes' THEN b.x END"
        )
    if tolerance.type is INTERVAL:
        micros = micros_of(tolerance, calendar)
        tolerance = micros if nearest[0].left.type is MICRO_TIMESTAMP else duration_from(micros, calendar)
    joined.tolerance = tolerance
    return Filter(joined, [Condition(Sql("(abs({} - {}) <= {})", nearest[0].left, nearest[0].right, tolerance))])


def _dated_scan(node: PlanNode) -> ScanPlan | None:
    return node.scan if isinstance(node, TableRead) and node.scan.has_versions else None


def _pair(test: exp.Expr, left: Relation, right: Relation, compiler: SqlCompiler) -> Comparison:
    def is_of(value: SqlValue, relation: Relation) -> bool:
        columns = {name for field in relation.fields for name in field.value.sql.columns}
        return bool(value.sql.columns) and value.sql.reads_only(columns)

    symbol = COMPARISONS.get(type(test))
    if symbol is not None and symbol != "<>":
        sides = compiler.value(test.this), compiler.value(test.expression)
        first, second = compiler.rules.comparable(*sides, "ASOF JOIN")
        if is_of(first, left) and is_of(second, right):
            return Comparison(first, symbol, second)
        if is_of(second, left) and is_of(first, right):
            return Comparison(second, MIRRORED[symbol], first)
    raise semantic_error("each condition of an ASOF JOIN must compare the left side with the right side")
