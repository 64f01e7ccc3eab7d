"""Translates joins, and decides which conditions may be pushed through them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from sqlglot import exp

from iotdb_cluster.tables.catalog import Category
from iotdb_cluster.tables.errors import semantic_error, unknown_column
from iotdb_cluster.tables.select.errors import shorten, unsupported
from iotdb_cluster.tables.select.expressions import COMPARISONS, SqlCompiler
from iotdb_cluster.tables.select.operators import MIRRORED, all_of, comparable
from iotdb_cluster.tables.select.parser import allow_only, operands
from iotdb_cluster.tables.select.pushdown import push_condition
from iotdb_cluster.tables.select.scopes import ColumnScope, Relation, RelationField, only_field
from iotdb_cluster.tables.select.types import AS_DURATION, AS_TIME, DURATION, INTERVAL
from iotdb_cluster.tables.select.values import SqlValue, computed_value, names_in

_SIDES = {"": "INNER", "LEFT": "LEFT", "RIGHT": "RIGHT", "FULL": "FULL"}


@dataclass(frozen=True, slots=True)
class _Pair:
    """A comparison between the two sides of an ASOF join."""

    left: SqlValue
    symbol: str
    right: SqlValue


def cross_join(left: Relation, right: Relation) -> Relation:
    sql = f"({left.sql} CROSS JOIN {right.sql})"
    return Relation(sql, [*left.fields, *right.fields], [*left.order, *right.order], left.origins | right.origins)


def join(left: Relation, right: Relation, node: exp.Join, outer: SqlCompiler) -> Relation:
    """Join two relations. The scope of `outer` has the columns of enclosing queries."""
    allow_only(node, "this", "on", "using", "side", "kind", "method", "tolerance")
    if node.kind not in ("", "INNER", "OUTER", "CROSS") or node.method not in ("", "ASOF", "NATURAL"):
        raise unsupported(f"{node.kind or node.method} JOIN")
    if (node.kind == "OUTER" and not node.side) or (node.side and node.kind in ("INNER", "CROSS")):
        raise unsupported(" ".join(filter(None, (node.side, node.kind, "JOIN"))))
    workspace, side = outer.workspace, _SIDES[node.side]
    both = cross_join(left, right)
    workspace.record_operation(
        f"{'asof' if node.method == 'ASOF' else 'cross' if node.kind == 'CROSS' else side.lower()} join"
    )
    if node.kind == "CROSS":
        if node.args.get("on") or node.args.get("using") or node.method:
            raise semantic_error("CROSS JOIN takes no condition")
        return both
    compiler = replace(outer, scope=ColumnScope(both.fields, outer.scope), clause="a join condition")
    if node.method == "ASOF":
        return replace(both, sql=_asof(left, right, node, side, compiler), origins=left.origins)
    fields = both.fields
    tests: Sequence[tuple[exp.Expr | None, SqlValue]]
    if node.args.get("on"):
        tests = [(test, compiler.condition(test)) for test in operands(node.args["on"], exp.And)]
    else:
        fields, equalities = _using(left, right, node, side, compiler)
        tests = [(None, equality) for equality in equalities]
    # The condition cannot remove rows of a preserved side; later conditions must see all rows of the other side.
    filtered = {"INNER": both.origins, "LEFT": right.origins, "RIGHT": left.origins, "FULL": {}}[side]
    preserved = {"INNER": both.origins, "LEFT": left.origins, "RIGHT": right.origins, "FULL": {}}[side]
    for test, value in tests if workspace.pushdown else ():
        push_condition(test, value, workspace, filtered, both.origins)
    sql = f"({left.sql} {side} JOIN {right.sql} ON {all_of([value for _, value in tests]).sql})"
    return Relation(sql, fields, both.order, preserved)


def _using(
    left: Relation, right: Relation, node: exp.Join, side: str, compiler: SqlCompiler
) -> tuple[list[RelationField], list[SqlValue]]:
    """Return the columns and the conditions of JOIN ... USING or NATURAL JOIN."""
    names = [name.name.lower() for name in node.args.get("using") or ()]
    if node.method == "NATURAL":
        shared = {field.label.lower() for field in right.fields if field.label and not field.hidden}
        names = [field.label.lower() for field in left.fields if field.label and not field.hidden]
        names = [name for name in names if name in shared]
    if len(set(names)) < len(names):
        raise semantic_error("a column appears twice among the join columns")
    merged, equalities = [], []
    for name in names:
        left_field, right_field = only_field(left.fields, name), only_field(right.fields, name)
        if left_field is None or right_field is None:
            raise unknown_column(shorten(name))
        equalities.append(compiler.rules.compare("=", left_field.value, right_field.value))
        first, second = compiler.rules.unify((left_field.value, right_field.value), "USING")
        either = computed_value(f"coalesce({first.sql}, {second.sql})", first.type)
        merged.append(
            RelationField(
                left_field.label, {"RIGHT": second, "FULL": either}.get(side, first), is_time=left_field.is_time
            )
        )
    rest = [
        replace(field, hidden=True) if field.label and field.label.lower() in names else field
        for field in (*left.fields, *right.fields)
    ]
    return [*merged, *rest], equalities


def _asof(left: Relation, right: Relation, node: exp.Join, side: str, compiler: SqlCompiler) -> str:
    if side not in ("INNER", "LEFT") or not node.args.get("on"):
        raise unsupported(f"ASOF {side} JOIN" if node.args.get("on") else "ASOF JOIN with USING")
    pairs = [_pair(test, left, right, compiler) for test in operands(node.args["on"], exp.And)]
    nearest = [pair for pair in pairs if pair.symbol != "="]
    if len(nearest) != 1 or nearest[0].left.type not in AS_TIME:
        raise semantic_error("ASOF JOIN needs exactly one comparison of two times with <, <=, > or >=")
    tags = {name for name, origin in right.origins.items() if origin.column.category is Category.TAG}
    time = right.origins.get(nearest[0].right.sql)
    if right.scan is not None and time is not None and time.is_time and tags <= {pair.right.sql for pair in pairs}:
        conditions = " AND ".join(f"{pair.left.sql} {pair.symbol} {pair.right.sql}" for pair in pairs)
        sql = f"({left.sql} ASOF {side} JOIN {right.sql} ON {conditions})"
    else:
        # Several rows can share the nearest time. DuckDB would pick any one of them; IoTDB returns all.
        keys = [(compiler.workspace.new_column(None).sql, pair) for pair in pairs]
        rows = right.sql if right.scan is not None else f"{keys[0][0]}_rows"
        times = f"(SELECT DISTINCT {', '.join(f'{pair.right.sql} AS {key}' for key, pair in keys)} FROM {rows})"
        conditions = " AND ".join(f"{pair.left.sql} {pair.symbol} {key}" for key, pair in keys)
        matches = " AND ".join(f"{key} = {pair.right.sql}" for key, pair in keys)
        sql = f"(({left.sql} ASOF {side} JOIN {times} ON {conditions}) {side} JOIN {rows} ON {matches})"
        if right.scan is None:  # a table is read twice, but a subquery may contain further joins of this kind
            sql = f"(WITH {rows} AS MATERIALIZED (SELECT * FROM {right.sql}) SELECT * FROM {sql})"
    if not node.args.get("tolerance"):
        return sql
    tolerance = compiler.value(node.args["tolerance"])
    if tolerance.type is INTERVAL:
        tolerance = compiler.rules.cast(tolerance, DURATION)
    if side != "INNER" or tolerance.type not in AS_DURATION:
        raise semantic_error("TOLERANCE needs an inner join and a duration")
    return f"(SELECT * FROM {sql} WHERE abs({nearest[0].left.sql} - {nearest[0].right.sql}) <= {tolerance.sql})"


def _pair(test: exp.Expr, left: Relation, right: Relation, compiler: SqlCompiler) -> _Pair:
    def is_of(value: SqlValue, relation: Relation) -> bool:
        names = set(names_in(value.sql))
        return bool(names) and names <= {name for field in relation.fields for name in names_in(field.value.sql)}

    symbol = COMPARISONS.get(type(test))
    if symbol is not None and symbol != "<>":
        sides = compiler.value(test.this), compiler.value(test.expression)
        first, second = comparable(*sides, compiler.workspace.calendar, "ASOF JOIN")
        if is_of(first, left) and is_of(second, right):
            return _Pair(first, symbol, second)
        if is_of(second, left) and is_of(first, right):
            return _Pair(second, MIRRORED[symbol], first)
    raise semantic_error("each condition of an ASOF JOIN must compare the left side with the right side")
