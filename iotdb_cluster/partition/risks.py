"""Finds the hosts and zones whose loss would cost a group its quorum."""

from __future__ import annotations

from iotdb_cluster.common.nodetool import Risk
from iotdb_cluster.partition.domains import SCOPES, DomainScope, critical_domains, pick_spread, pick_voters
from iotdb_cluster.partition.view import ClusterView

_META_GROUP = 0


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
