"""Window functions over the rows of each group, which aggregates such as percentiles take as their input.

DuckDB's own holistic aggregates keep all values in memory, whereas the sort of a window can spill to disk.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

WHOLE_PARTITION = " ROWS BETWEEN UNBOUNDED PRECEDING AND UNBOUNDED FOLLOWING"


class GroupWindow(NamedTuple):
    """A call of a window function over a group, or over its parts with equal `partition`. `order` may have a frame."""

    call: str
    order: str = ""
    partition: tuple[str, ...] = ()

    def sql(self, keys: Sequence[str] = ()) -> str:
        partition = ", ".join(dict.fromkeys((*keys, *self.partition)))
        return f"{self.call} OVER ({'PARTITION BY ' * bool(partition)}{partition}{self.order})"
