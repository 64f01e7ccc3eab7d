"""Evaluates the ranges of `ctid` by which a client such as DuckDB divides the scan of a table.

Rows have no position here. All of them count as the first row of the first page, so that ranges that would cover a
table of PostgreSQL without overlap still return each row once. Any other use of `ctid` remains an unknown column.
"""

from __future__ import annotations

import re

from sqlglot import exp

from iotdb_cluster.table_sql.bind.expressions import SqlCompiler
from iotdb_cluster.table_sql.bind.scopes import only_field
from iotdb_cluster.table_sql.expressions.types import BOOLEAN
from iotdb_cluster.table_sql.expressions.values import SqlValue, constant
from iotdb_cluster.table_sql.parse.parser import Conversion

FIRST_POSITION = (0, 1)
_POSITION = re.compile(r"\((\d{1,10}),(\d{1,5})\)")


def position_range(compiler: SqlCompiler, node: exp.Between) -> SqlValue | None:
    """Return the value of `ctid BETWEEN '(0,0)'::tid AND '(9,0)'::tid`, or None for another condition."""
    column = node.this
    if not isinstance(column, exp.Column) or column.name.lower() != "ctid" or node.args.get("symmetric"):
        return None
    if only_field(compiler.scope.fields, "ctid") is not None:
        return None
    low, high = (_position(compiler, node.args[bound]) for bound in ("low", "high"))
    return None if low is None or high is None else constant(low <= FIRST_POSITION <= high, BOOLEAN)


def _position(compiler: SqlCompiler, node: exp.Expr) -> tuple[int, int] | None:
    if not isinstance(node, Conversion) or node.args["to"] != "tid" or not isinstance(node.this, exp.Literal):
        return None
    match = _POSITION.fullmatch(str(compiler.value(node.this).constant))
    return None if match is None else (int(match[1]), int(match[2]))
