"""Expands each row of a relation into the rows of set-returning functions, in order and in bounded memory."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from decimal import Decimal
from typing import NamedTuple

from iotdb_cluster.table_sql.bind.scopes import Workspace
from iotdb_cluster.table_sql.expressions.arrays import element_type
from iotdb_cluster.table_sql.expressions.decimals import sortable_text
from iotdb_cluster.table_sql.expressions.tree import BulkText, Sql, as_sql, joined
from iotdb_cluster.table_sql.expressions.types import BLOB, INT64, INTERVAL, NUMERIC, SQL_TYPES, Type
from iotdb_cluster.table_sql.expressions.values import SqlValue, failure
from iotdb_cluster.table_sql.expressions.variables import assume
from iotdb_cluster.table_sql.plan.nodes import Expand, PlanNode

SET_ROWS_MAX = 10_000_000  # rows of one call
BULK_ELEMENTS_MIN = 256  # from this length on, a constant array reaches DuckDB as one string

# DuckDB builds the lists of 2,048 rows at once. Counting in these strides keeps each list within 256 numbers.
_STRIDES = (65_536, 256, 1)


class SetCall(NamedTuple):
    """A call of a set-returning function, whose values become the column `column`.

    `size` returns SQL for the number of rows, given the operands as columns. `element` returns SQL for the value of a
    row, given its position from 0 and the operands.
    """

    column: SqlValue
    operands: Sequence[SqlValue]
    size: Callable[..., Sql]
    element: Callable[..., Sql]


def expand_rows(
    workspace: Workspace, source: PlanNode, sets: Sequence[SetCall], resolve: Callable[[Sql], Sql] = as_sql
) -> tuple[Expand, Sql]:
    """Return a node that adds the sets' columns to the rows of `source`, and the column of each row's position.

    Several sets advance together, and the shorter ones end in nulls. `resolve` rewrites the SQL of their operands.
    """
    node = Expand(source, {})

    def add_column(sql: Sql, kind: Type = INT64) -> SqlValue:
        column = workspace.new_column(kind)
        node.columns[column.name] = sql
        return column

    operands = [
        [value if value.is_constant else add_column(resolve(value.sql), value.type) for value in each.operands]
        for each in sets
    ]
    counts = [add_column(each.size(*values)).sql for each, values in zip(sets, operands, strict=True)]
    longest = Sql("greatest(0, {})", joined(counts))
    too_many = failure(f"a function may return at most {SET_ROWS_MAX:,} rows: use a shorter range or a larger step")
    template = "CASE WHEN {longest} > {} THEN {too_many} ELSE CAST({longest} AS BIGINT) END"
    total = add_column(Sql(template, longest, SET_ROWS_MAX, too_many)).sql
    position, end = Sql("0"), total
    for stride in _STRIDES:
        position = add_column(Sql("unnest(range({}, {}, {}))", position, end, stride)).sql
        end = Sql("least({}, {} + {})", total, position, stride)
    for each, values, count in zip(sets, operands, counts, strict=True):
        workspace.device_keys[each.column.name] = workspace.device_of(joined(each.operands))
        node.columns[each.column.name] = Sql(
            "CASE WHEN {} < {} THEN {} END", position, count, each.element(position, *values)
        )
    return node, position


def array_rows(workspace: Workspace, array: SqlValue) -> SetCall:
    column = workspace.new_column(element_type(array, "unnest"))
    if array.is_constant and column.type not in (BLOB, INTERVAL) and assume(_is_bulk, array.known):
        elements = array.constant
        text = ",".join([_element_text(element, column.type) for element in elements])
        bulk = Sql("CAST({} AS {})", BulkText(f"[{text}]"), SQL_TYPES[array.type])
        return SetCall(column, [], lambda: Sql("{}", len(elements)), lambda position: Sql("{}[{} + 1]", bulk, position))
    return SetCall(column, [array], lambda a: Sql("len({})", a), lambda position, a: Sql("{}[{} + 1]", a, position))


def _is_bulk(elements: object) -> bool:
    return isinstance(elements, tuple) and len(elements) >= BULK_ELEMENTS_MIN


def _element_text(element: object, kind: Type) -> str:
    """Return a constant as it is written in a string that DuckDB casts to a list."""
    if isinstance(element, Decimal):
        element = sortable_text(element) if kind is NUMERIC else f"{element:f}"
    if isinstance(element, str):
        return '"' + element.replace("\\", "\\\\").replace('"', '\\"') + '"'
    return "NULL" if element is None else str(element)
