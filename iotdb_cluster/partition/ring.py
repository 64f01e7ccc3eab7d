"""The ring of nodes, which gives the members of each data group if all nodes share one failure domain."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable

from iotdb_cluster.common.errors import check


class Ring:
    """Nodes sorted by identifier. The ring gives the target; the actual members are in a group's Raft configuration."""

    __slots__ = ("nodes",)

    def __init__(self, nodes: Iterable[int]) -> None:
        self.nodes: tuple[int, ...] = tuple(sorted(set(nodes)))
        check(all(node > 0 for node in self.nodes), "node ids must be positive: %s", self.nodes)

    def members(self, header: int, replication: int) -> tuple[int, ...]:
        """Return a group's header and the next `replication - 1` nodes clockwise, or all nodes if there are fewer."""
        start = bisect_left(self.nodes, header)
        check(
            start < len(self.nodes) and self.nodes[start] == header, "node %s is not on the ring %s", header, self.nodes
        )
        count = min(replication, len(self.nodes))
        return tuple(self.nodes[(start + i) % len(self.nodes)] for i in range(count))
