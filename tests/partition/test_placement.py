"""Placement over hosts and zones, compared with an exhaustive search."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import replace
from itertools import combinations

from hypothesis import given, settings
from hypothesis import strategies as st

from iotdb_cluster.common.nodetool import Risk
from iotdb_cluster.partition.domains import Domain, pick_voters
from iotdb_cluster.partition.placement import place_replicas, quorum_risks
from iotdb_cluster.partition.plan import AddMetaMember, ShiftGroup, complete_plan, placement_repairs
from iotdb_cluster.partition.ring import Ring
from iotdb_cluster.partition.view import ClusterView, GroupView, ReplicaView
from tests.partition.test_membership_plans import formed, leaving

SEEDED = settings(max_examples=120, deadline=None)
Members = Mapping[int, Collection[int]]


@st.composite
def topologies(draw: st.DrawFn, nodes_max: int) -> dict[int, Domain]:
    zones = draw(st.lists(st.sampled_from(["", "a", "b", "c"][: draw(st.integers(1, 4))]), min_size=1, max_size=5))
    hosts = draw(st.lists(st.integers(0, len(zones) - 1), min_size=1, max_size=nodes_max))
    return {node: Domain(f"host{host}", zones[host]) for node, host in enumerate(hosts, 1)}


def hosts_of(*sizes: int) -> dict[int, Domain]:
    return dict(enumerate((Domain(f"h{host}") for host, size in enumerate(sizes, 1) for _ in range(size)), 1))


def views(members: Members) -> list[GroupView]:
    return [GroupView(group, 1, tuple(ReplicaView(node, node) for node in nodes)) for group, nodes in members.items()]


def crowding(domains: Mapping[int, Domain], nodes: Collection[int]) -> tuple[int, int]:
    pairs = [(domains[first], domains[second]) for first, second in combinations(nodes, 2)]
    return sum(first.zone == second.zone for first, second in pairs), sum(first == second for first, second in pairs)


def moves(before: Members, after: Members) -> int:
    return sum(len(set(nodes) - set(before[group])) for group, nodes in after.items() if group in before)


def best_possible(domains: Mapping[int, Domain], size: int, before: Members) -> tuple[int, int]:
    """Return the least (sum of squared replica counts, moves) of all placements in which every group is best spread."""
    fewest_moves = {(0,) * len(domains): 0}  # by replica counts
    for header in domains:
        choices = [nodes for nodes in combinations(domains, size) if header in nodes]
        least = min(crowding(domains, nodes) for nodes in choices)
        extended: dict[tuple[int, ...], int] = {}
        for nodes in [nodes for nodes in choices if crowding(domains, nodes) == least]:
            cost = moves(before, {header: nodes})
            for loads, moved in fewest_moves.items():
                after = tuple(load + (node in nodes) for node, load in zip(domains, loads, strict=True))
                extended[after] = min(extended.get(after, moved + cost), moved + cost)
        fewest_moves = extended
    return min((sum(load**2 for load in loads), moved) for loads, moved in fewest_moves.items())


@SEEDED
@given(topologies(6).filter(lambda domains: len(set(domains.values())) > 1), st.integers(1, 4), st.data())
def test_replica_placement_prefers_spread_then_even_load_then_fewest_moves(
    domains: dict[int, Domain], replication: int, data: st.DataObject
) -> None:
    holders = st.sets(st.integers(1, len(domains) + 1), max_size=4)  # one node has left
    before = {group: data.draw(holders) | {group} for group in domains if data.draw(st.integers(0, 5))}
    after, size = place_replicas(domains, replication, views(before), before), min(replication, len(domains))
    for header, nodes in after.items():
        assert (nodes[0], len(set(nodes))) == (header, size)
        assert crowding(domains, nodes) == min(crowding(domains, other) for other in combinations(domains, size))
    loads = Counter(node for nodes in after.values() for node in nodes)
    assert (sum(load**2 for load in loads.values()), moves(before, after)) == best_possible(domains, size, before)


@SEEDED
@given(topologies(24), st.integers(2, 5), st.data())
def test_replanning_replica_placement_adds_no_moves(
    domains: dict[int, Domain], replication: int, data: st.DataObject
) -> None:
    before = place_replicas(dict.fromkeys(domains, Domain()), replication)
    target = place_replicas(domains, replication, views(before), before)
    assert place_replicas(domains, replication, views(target), target) == target
    halfway = {group: (target if data.draw(st.booleans()) else before)[group] for group in domains}
    end = place_replicas(domains, replication, views(halfway), halfway)
    assert moves(before, halfway) + moves(halfway, end) == moves(before, target)


def test_placement_uses_the_ring_if_nodes_share_one_host_or_none() -> None:
    for domains in (hosts_of(7), hosts_of(*[1] * 7)):
        before = place_replicas({node: domains[node] for node in range(1, 7)}, 3)
        assert place_replicas(domains, 3, views(before), before) == {
            node: Ring(domains).members(node, 3) for node in domains
        }


def test_new_host_receives_only_its_share_of_replicas() -> None:
    before = place_replicas(hosts_of(*[4] * 24), 3)
    after = place_replicas(hosts_of(*[4] * 25), 3, views(before), before)
    assert set(Counter(node for nodes in after.values() for node in nodes).values()) == {3}
    assert moves(before, after) == 4 * 2  # each new node also heads a new, empty group


@SEEDED
@given(topologies(9), st.sets(st.integers(1, 9)))
def test_meta_voter_choice_maximizes_fault_tolerance_then_voter_count(
    domains: dict[int, Domain], current: set[int]
) -> None:
    def merit(voters: Collection[int]) -> tuple[bool, bool, int]:
        zones, hosts = Counter(domains[node].zone for node in voters), Counter(domains[node] for node in voters)
        return 2 * max(zones.values()) < len(voters), 2 * max(hosts.values()) < len(voters), len(voters)

    choices = []
    for size in range(min(3, len(domains)), min(7, len(domains)) + 1):
        least = min(crowding(domains, voters) for voters in combinations(domains, size))
        choices += [voters for voters in combinations(domains, size) if crowding(domains, voters) == least]
    picked = pick_voters(domains, 7, current)
    assert tuple(picked) in choices
    assert (merit(picked), len(current & {*picked})) == max((merit(v), len(current & {*v})) for v in choices)


def upgraded(domains: Mapping[int, Domain], replication: int = 3) -> ClusterView:
    """Return the view of a cluster whose replicas were placed in ring order before it had failure domains."""
    view = formed(len(domains), replication)
    return replace(view, nodes=tuple(replace(node, domain=domains[node.id]) for node in view.nodes), spread=True)


def test_meta_group_demotes_voters_to_survive_losing_its_largest_host() -> None:
    view = upgraded(hosts_of(4, 1, 1))
    assert quorum_risks(view) == [Risk("host", "h1", (0, 1, 2, 3, 6), avoidable=True)]
    demoted = [step for step in placement_repairs(view) if isinstance(step, AddMetaMember)]
    assert demoted == [AddMetaMember(node, voter=False) for node in (2, 3, 4)]


def test_quorum_risk_with_two_hosts_or_zones_is_reported_as_unavoidable() -> None:
    assert quorum_risks(upgraded(hosts_of(3))) == quorum_risks(upgraded(hosts_of(1, 1, 1))) == []
    assert quorum_risks(upgraded(hosts_of(2, 1))) == [Risk("host", "h1", (0, 1, 2, 3), avoidable=False)]
    two_zones = {1: Domain("h1", "a"), 2: Domain("h2", "a"), 3: Domain("h3", "b")}
    assert quorum_risks(upgraded(two_zones)) == [Risk("zone", "a", (0, 1, 2, 3), avoidable=False)]
    assert placement_repairs(upgraded(two_zones)) == []


def test_no_replica_moves_to_a_node_that_leaves_in_the_same_change() -> None:
    plan = complete_plan(leaving(leaving(upgraded(hosts_of(2, 2, 2, 2)), 3), 4))
    added = {node for step in plan if isinstance(step, ShiftGroup) for node in step.add}
    assert added
    assert not added & {3, 4}
