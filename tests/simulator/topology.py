"""Hosts and zones of simulated nodes, and a check of the placement that does not use the planner."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field

from iotdb_cluster.meta import META_VOTERS_MAX, MetaState
from iotdb_cluster.node import ClusterNode


@dataclass
class Topology:
    """The hosts and zones of simulated nodes, by name. A node without an entry has its own host and no zone."""

    hosts: dict[str, str] = field(default_factory=dict)
    zones: dict[str, str] = field(default_factory=dict)

    def host(self, name: str) -> str:
        return self.hosts.get(name, name)

    def zone(self, name: str) -> str:
        return self.zones.get(name, "")

    def settings(self, name: str) -> dict[str, str]:
        return {"node_host": self.hosts.get(name, ""), "node_zone": self.zone(name)}

    def failing_with(self, name: str, names: Iterable[str]) -> list[str]:
        """Return the nodes in this node's zone, or on its host if it has no zone."""
        domain = self.zone if self.zone(name) else self.host
        return [other for other in names if domain(other) == domain(name)]

    def crowding(self, names: Collection[str]) -> tuple[int, int]:
        """Return how many ordered pairs of these nodes share a zone, and a host. Less is better."""
        return (
            sum(self.zone(first) == self.zone(second) for first in names for second in names),
            sum(self.host(first) == self.host(second) for first in names for second in names),
        )


def newest_state(nodes: Iterable[ClusterNode]) -> MetaState:
    return max((node.context.meta.state for node in nodes if node.built), key=lambda state: state.applied)


def check_placement(state: MetaState, topology: Topology) -> None:
    """Raise AssertionError if moving one replica would improve the placement, or the meta group depends on one domain.

    This must hold whenever no membership change is running.
    """
    names = {node.id: node.address.host for node in state.nodes}
    groups = {group.id: {names[node] for node in group.nodes} for group in state.groups}
    loads = Counter(name for members in groups.values() for name in members)
    for number, members in groups.items():
        if len(members) != min(state.replication, len(names)) or names[number] not in members:
            raise AssertionError(f"group {number} is incomplete: {sorted(members)}")
        now = topology.crowding(members)
        for source in sorted(members - {names[number]}):
            for target in sorted(set(names.values()) - members):
                if (topology.crowding(members - {source} | {target}), loads[target] + 1) < (now, loads[source]):
                    raise AssertionError(f"group {number} on {sorted(members)} should move from {source} to {target}")
    _check_meta_voters(state, topology, names)


def _check_meta_voters(state: MetaState, topology: Topology, names: Mapping[int, str]) -> None:
    voters = [names[replica.node] for replica in state.meta_group.voters] if state.meta_group else []
    if not min(3, len(names)) <= len(voters) <= META_VOTERS_MAX:
        raise AssertionError(f"the meta group of {len(names)} nodes has the voters {voters}")
    for domain in (topology.zone, topology.host):
        ((largest, count),) = Counter(map(domain, voters)).most_common(1)
        if len(set(map(domain, names.values()))) >= 3 and 2 * count >= len(voters):
            raise AssertionError(f"the meta group's voters {voters} lose their majority with {largest}")
