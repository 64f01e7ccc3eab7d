"""Window functions over the rows of each group, which aggregates such as percentiles take as their input.

DuckDB's own holistic aggregates keep all values in memory, whereas the sort of a window can spill to disk.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from iotdb_cluster.tables.select.values import is_volatile, names_in

WHOLE_PARTITION = " ROWS BETWEEN UNBOUNDED PRECEDING AND UNBOUNDED FOLLOWING"


class GroupWindow(NamedTuple):
    """A call of a window function over a group, or over its parts with equal `partition`. `order` may have a frame."""

    call: str
    order: str = ""
    partition: tuple[str, ...] = ()

    def sql(self, keys: Sequence[str] = ()) -> str:
        partition = ", ".join(dict.fromkeys((*keys, *self.partition)))
        return f"{self.call} OVER ({'PARTITION BY ' * bool(partition)}{partition}{self.order})"


def with_group_windows(body: str, windows: Mapping[GroupWindow, str], keys: Sequence[str]) -> str:
    """Add named windows to the rows in `body`. Those that do not depend on each other can share a sort."""
    # DuckDB allows no volatile function in OVER.
    computed = {key: f"key{index}" for index, key in enumerate(keys) if windows and is_volatile(key)}
    if computed:
        body = f"FROM (SELECT *, {', '.join(f'{key} AS {name}' for key, name in computed.items())} {body})"
        keys = [computed.get(key, key) for key in keys]
    layers: list[dict[str, str]] = []
    for window, name in windows.items():
        sql = window.sql(keys)
        if not layers or not layers[-1].keys().isdisjoint(names_in(sql)):
            layers.append({})
        layers[-1][name] = sql
    for layer in layers:
        body = f"FROM (SELECT *, {', '.join(f'{sql} AS {name}' for name, sql in layer.items())} {body})"
    return body
