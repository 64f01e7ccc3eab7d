"""The forms of window functions that read a few neighboring rows, and so need no sort."""

from __future__ import annotations

from iotdb_cluster.table_sql.expressions.calls import SqlCall
from iotdb_cluster.table_sql.expressions.neighbor_rows import NeedsSortError, NeighborRows
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.tables.scans.fragments import NeighborFunction


def offset_value(direction: int, call: SqlCall, rows: NeighborRows) -> Sql:
    """Translate `lag`, whose direction is -1, or `lead`."""
    offset = call.values[1].constant if len(call.values) > 1 else 1
    if call.ignore_nulls or offset is None or offset < 1:
        raise NeedsSortError
    value = rows.shifted(call.values[0], direction * offset)
    if len(call.values) < 3:
        return value
    return Sql("CASE WHEN {} THEN {} ELSE {} END", rows.has_row(direction * offset), value, call.values[2])


def moving_aggregate(function: NeighborFunction, call: SqlCall, rows: NeighborRows) -> Sql:
    if call.distinct:
        raise NeedsSortError
    return rows.moving(function, call.filtered(call.values[0]))


def moving_average(call: SqlCall, rows: NeighborRows) -> Sql:
    return Sql("{} / {}", moving_aggregate("sum", call, rows), moving_aggregate("count", call, rows))
