"""Expands ROLLUP, CUBE and GROUPING SETS, and translates the function `grouping`."""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Sequence
from itertools import combinations, product
from typing import NamedTuple

from sqlglot import exp

from iotdb_cluster.table_sql.bind.expressions import SqlCompiler, bound_function
from iotdb_cluster.table_sql.expressions.types import INT32
from iotdb_cluster.table_sql.expressions.values import SqlValue
from iotdb_cluster.table_sql.parse.parser import operands
from iotdb_cluster.tables.errors import semantic_error, syntax_error

GROUPING_SETS_MAX = 64
GROUPING_ARGUMENTS_MAX = 31


class GroupKey(NamedTuple):
    """A key of GROUP BY over the input rows, with its `SqlCompiler.spelling`, or its SQL without grouping sets."""

    value: SqlValue
    spelling: Hashable


def has_grouping_sets(select: exp.Expr) -> bool:
    group = select.args.get("group")
    return group is not None and group.find(exp.GroupingSets, exp.Rollup, exp.Cube) is not None


def expand_sets(entries: Sequence[exp.Expr], key: Callable[[exp.Expr], GroupKey]) -> list[list[GroupKey]]:
    """Return the keys of each grouping set that the entries of GROUP BY describe."""
    choices = [_sets_of(entry, key) for entry in entries]
    _check_count(math.prod(map(len, choices)))
    return [[value for keys in chosen for value in keys] for chosen in product(*choices)]


def _check_count(count: int) -> None:
    if count > GROUPING_SETS_MAX:
        raise semantic_error(f"GROUP BY may have at most {GROUPING_SETS_MAX} grouping sets")


def _sets_of(node: exp.Expr, key: Callable[[exp.Expr], GroupKey]) -> list[list[GroupKey]]:
    if isinstance(node, exp.GroupingSets | exp.Rollup | exp.Cube) and not node.expressions:
        raise syntax_error("ROLLUP, CUBE and GROUPING SETS need at least one expression")
    if isinstance(node, exp.GroupingSets):
        return [keys for entry in node.expressions for keys in _sets_of(entry, key)]
    if not isinstance(node, exp.Rollup | exp.Cube):
        return [
            [key(part) for part in (node.expressions if isinstance(node, exp.Tuple) else operands(node, exp.Paren))]
        ]
    parts = [_sets_of(entry, key)[0] for entry in node.expressions]
    is_cube, sizes = isinstance(node, exp.Cube), range(len(parts), -1, -1)
    _check_count(2 ** len(parts) if is_cube else len(sizes))
    subsets = [subset for size in sizes for subset in (combinations(parts, size) if is_cube else [tuple(parts[:size])])]
    return [[value for keys in subset for value in keys] for subset in subsets]


def _grouping_mask(compiler: SqlCompiler, node: exp.Anonymous) -> SqlValue:
    if compiler.rows is None:
        raise semantic_error(f"grouping needs GROUP BY, and is not allowed in {compiler.clause} here", "42803")
    if len(node.expressions) > GROUPING_ARGUMENTS_MAX:
        raise semantic_error(f"grouping takes at most {GROUPING_ARGUMENTS_MAX} arguments", "54023")
    rows = compiler.rows
    keys = tuple((rows.spelling(argument), rows.value(argument).sql) for argument in node.expressions)
    return compiler.select_state.grouping_masks.setdefault(keys, compiler.workspace.new_column(INT32))


GROUPING = bound_function("grouping(key, ...)", _grouping_mask)
