"""SQL for `sum` and `avg`. Integers are added exactly, so that their sum does not depend on the plan.

Between nodes, a sum of integers is two doubles: its rounded value and the remainder.
"""

from __future__ import annotations

from iotdb_cluster.tables.select.calls import SqlCall
from iotdb_cluster.tables.select.types import DOUBLE, INTEGERS
from iotdb_cluster.tables.select.values import widen


def sum_sql(call: SqlCall) -> str:
    (value,) = call.values
    if value.type in INTEGERS:
        return f"CAST({call.apply('sum', value.sql)} AS DOUBLE)"
    return call.apply("sum", widen(value, DOUBLE).sql)


def avg_sql(call: SqlCall) -> str:
    (value,) = call.values
    if value.type in INTEGERS:  # DuckDB's own average would round differently from a merged one
        return f"({sum_sql(call)} / {call.apply('count', value.sql)})"
    return call.apply("avg", widen(value, DOUBLE).sql)


def remainder_sql(call: SqlCall) -> str:
    """Return SQL for the difference between a sum of integers and its value as a double."""
    return f"CAST({call.apply('sum', *call.sql)} - CAST({sum_sql(call)} AS HUGEINT) AS DOUBLE)"


def merged_integer_sum(rounded: str, remainder: str) -> str:
    """Return SQL for the total of partial integer sums, given their rounded and remainder columns."""
    return f"CAST(sum(CAST({rounded} AS HUGEINT) + CAST({remainder} AS HUGEINT)) AS DOUBLE)"
