"""Replica placement: which nodes hold each data group, and which hosts and zones a quorum depends on.

Every node heads one group and is a member of it. The other members are chosen by these goals, each of which takes
precedence over the next:

1. A group's replicas are spread evenly over zones.
2. They are spread evenly over hosts.
3. Nodes hold equally many replicas.
4. As few replicas as possible move.
5. Members follow their header closely on the ring.

This is a minimum-cost flow problem. Each group first takes its own best members, ignoring goal 3. Then replicas are
passed from fuller to emptier nodes along cheapest chains of swaps that preserve goals 1 and 2, until no chain improves
the result.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

import numpy as np
from numpy.typing import NDArray

from iotdb_cluster.common.nodetool import Risk
from iotdb_cluster.partition.domains import SCOPES, Domain, DomainScope, critical_domains, pick_spread, pick_voters
from iotdb_cluster.partition.ring import Ring
from iotdb_cluster.partition.view import ClusterView, GroupView

_META_GROUP = 0

type Placement = dict[int, tuple[int, ...]]  # by header: the members, in ring order from the header
type _Matrix = NDArray[np.int64]

_SETTLED, _JOINING, _ABSENT = 0, 1, 2  # the cost of a replica on a node, by how much is left to copy
_WITH_DATA = 4  # cost factor for a group that owns slots
_FORBIDDEN = 1 << 61


def quorum_risks(cluster: ClusterView) -> list[Risk]:
    """Return the risks of the current placement. The only host of a cluster, or its only zone, is not reported."""
    domains = {node.id: node.domain for node in cluster.nodes}
    staying = {node: domains[node] for node in cluster.staying}
    voters = {group.id: [replica.node for replica in group.replicas if replica.in_target] for group in cluster.groups}
    voters[_META_GROUP] = list(cluster.meta_voters)
    best_meta, best_data = pick_voters(staying, cluster.meta_voters_max), pick_spread(staying, cluster.replication, int)
    stopped: dict[tuple[DomainScope, str, bool], list[int]] = {}
    for scope in SCOPES:
        if len({domain.name(scope) for domain in domains.values()}) == 1:
            continue
        for group, nodes in sorted(voters.items()):
            avoidable = not critical_domains(staying, best_meta if group == _META_GROUP else best_data, scope)
            for name in filter(None, critical_domains(domains, nodes, scope)):
                stopped.setdefault((scope, name, avoidable), []).append(group)
    return [Risk(scope, name, tuple(groups), avoidable) for (scope, name, avoidable), groups in sorted(stopped.items())]


def place_replicas(
    domains: Mapping[int, Domain], replication: int, groups: Collection[GroupView] = (), owners: Collection[int] = ()
) -> Placement:
    """Return the members of the group of each node in `domains`.

    `groups` are the existing groups and `owners` those of them that own slots. If all nodes share one domain, the
    result is the ring's. Applying part of the result and calling again never adds to the total number of moves.
    """
    ring = Ring(domains)
    if len(set(domains.values())) <= 1 or not 1 < replication < len(domains):
        return {header: ring.members(header, replication) for header in ring.nodes}
    # From here on, nodes and groups are positions on the ring.
    size = len(ring.nodes)
    located = {position: domains[node] for position, node in enumerate(ring.nodes)}
    distance = (np.arange(size)[None, :] - np.arange(size)[:, None]) % size
    # No chain has more than `size` swaps, so these factors keep the goals apart.
    costs = (_move_costs(ring, groups, owners) * size * size + distance) * size
    members = np.array([pick_spread(located, replication, costs[group].item, [group]) for group in range(size)])
    same_zone = np.array([[here.zone == there.zone for there in located.values()] for here in located.values()])
    same_host = np.array([[here == there for there in located.values()] for here in located.values()])
    while _pass_replica(members, costs, same_zone, same_host):
        pass
    return {
        header: tuple(ring.nodes[position] for position in sorted(members[group], key=distance[group].item))
        for group, header in enumerate(ring.nodes)
    }


def _move_costs(ring: Ring, groups: Collection[GroupView], owners: Collection[int]) -> _Matrix:
    """Return the cost of each [group, node] pair. A group that does not exist yet can be anywhere for free."""
    positions = {node: position for position, node in enumerate(ring.nodes)}
    costs = np.zeros((len(positions), len(positions)), np.int64)
    for group in groups:
        if group.id not in positions:
            continue
        row = costs[positions[group.id]]
        row[:] = _ABSENT
        for replica in group.replicas:
            if replica.in_target and replica.node in positions:
                row[positions[replica.node]] = _SETTLED if replica.settled else _JOINING
        row *= _WITH_DATA if group.id in owners else 1
    return costs


def _pass_replica(members: _Matrix, costs: _Matrix, same_zone: NDArray[np.bool_], same_host: NDArray[np.bool_]) -> bool:
    """Improve a placement by the best chain of replica moves between nodes. Return False if no chain helps.

    `members` has a row of nodes for each group, with the header first, and is changed in place.
    """
    size, replication = members.shape
    # One row for each replica that may move, one column for each node that it may move to.
    groups, sources = np.repeat(np.arange(size), replication - 1), members[:, 1:].flatten()
    allowed = ~(members[:, :, None] == np.arange(size)).any(axis=1)[groups]
    for same in (same_zone, same_host):
        neighbours = same[members].sum(axis=1)  # [group, node]: the group's replicas in the node's zone or host
        allowed &= same[sources] | (neighbours[groups] == neighbours[groups, sources][:, None] - 1)
    # The 1 prefers the shortest of equally cheap chains: only then are several swaps in one group valid together.
    swaps = np.where(allowed, costs[groups] - costs[groups, sources][:, None] + 1, _FORBIDDEN)

    # Bellman-Ford from all nodes at once; a chain from a fuller node starts cheaper.
    imbalance_cost = (int(costs.max()) + 1) * size
    loads = np.bincount(members.ravel(), minlength=size)
    cheapest, last_swap = -imbalance_cost * loads, np.full(size, -1)
    for _ in range(size):
        chains = cheapest[sources][:, None] + swaps
        improved = chains.min(axis=0) < cheapest
        if not improved.any():
            break
        last_swap[improved] = chains.argmin(axis=0)[improved]
        cheapest[improved] = chains.min(axis=0)[improved]

    totals = cheapest + imbalance_cost * (loads + 1)
    node = int(totals.argmin())
    if totals[node] >= 0:
        return False
    while (swap := int(last_swap[node])) >= 0:
        members[groups[swap], 1 + swap % (replication - 1)] = node
        node = int(sources[swap])
    return True
