"""Window functions over the rows of each group, which aggregates such as percentiles take as their input.

DuckDB's own holistic aggregates keep all values in memory, whereas the sort of a window can spill to disk.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from iotdb_cluster.table_sql.expressions.tree import EMPTY, Sql, joined

WHOLE_PARTITION = " ROWS BETWEEN UNBOUNDED PRECEDING AND UNBOUNDED FOLLOWING"


class GroupWindow(NamedTuple):
    """A call of a window function over a group, or over its parts with equal `partition`. `order` may have a frame."""

    call: Sql
    order: Sql = EMPTY
    partition: tuple[Sql, ...] = ()

    def sql(self, keys: Sequence[Sql] = ()) -> Sql:
        partition = joined(dict.fromkeys((*keys, *self.partition)))
        return Sql("{} OVER ({}{}{})", self.call, "PARTITION BY " if partition else "", partition, self.order)
