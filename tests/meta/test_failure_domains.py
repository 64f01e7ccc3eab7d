"""Hosts and zones in meta's state: labels, joins that share a change, and removals of several nodes."""

from __future__ import annotations

from typing import Any

from iotdb_cluster.meta import LEVEL, MetaState, cluster_view, commands
from iotdb_cluster.meta.records import ChangeKind
from iotdb_cluster.partition.domains import Domain
from iotdb_cluster.partition.plan import Finish, next_steps
from tests.support.meta_model import AGREED, Meta, address, bootstrap


def register(meta: Meta, node: int, labels: Domain | None = None, level: int = LEVEL) -> None:
    meta.do(commands.RegisterNode, node, 70 + node, 1, address(node), level, labels)


def formed(nodes: int, replication: int = 3, registered: int | None = None) -> Meta:
    meta = Meta()
    meta.entry(bootstrap(nodes, LEVEL, replication=replication)).unwrap()
    for node in range(1, nodes + 1)[:registered]:
        register(meta, node, Domain())
    return meta


def join_fields(node: int) -> tuple[Any, ...]:
    return address(node), 70 + node, 1, LEVEL, AGREED, 0, False, Domain("new", "z")


def test_zone_labels_survive_a_snapshot_and_start_no_rebalance() -> None:
    meta = formed(3)
    assert b"labels" not in meta.state.dump()
    register(meta, 2, Domain("", "z"))
    meta.reload()
    assert [node.domain for node in meta.state.nodes] == [("127.0.0.1", ""), ("127.0.0.1", "z"), ("127.0.0.1", "")]
    assert meta.state.change is None


def test_rebalance_across_zones_starts_when_the_last_initial_member_registers() -> None:
    meta = formed(5, registered=3)
    register(meta, 4, Domain("", "z"))
    meta.reload()
    assert meta.state.change is None
    register(meta, 5, Domain())
    assert (meta.state.change.kind, meta.state.change.spread) == (ChangeKind.REBALANCE, True)


def test_rebalance_begun_before_the_upgrade_keeps_ring_placement() -> None:
    meta = Meta.founded(6)
    slot = meta.state.table.slots_of(1)[0]
    change = meta.do(commands.Rebalance, [(1, 2, [slot])])["change"]
    meta.do(commands.EndMove, meta.do(commands.BeginMove, 1, 2, [slot])["move"], "receiver")
    for node in range(1, 7):
        register(meta, node)
    for node in range(1, 7):
        register(meta, node, Domain(f"host{(node + 1) // 2}"))
    assert next_steps(cluster_view(MetaState.load(meta.state.dump()))) == [Finish(change)]


def test_node_can_join_during_another_join_but_not_during_other_changes() -> None:
    meta = formed(3)
    meta.do(commands.JoinNode, *join_fields(4))
    change = meta.state.change
    meta.reload()
    assert meta.do(commands.JoinNode, *join_fields(5))["node"] == 5
    assert (meta.state.change, meta.state.node(5).domain) == (change, ("new", "z"))
    meta.do(commands.PauseChange)
    meta.refuses("has not finished", commands.JoinNode, *join_fields(6))
    shrinking = formed(4)
    shrinking.do(commands.LeaveNode, 4, False)
    shrinking.refuses("has not finished", commands.JoinNode, *join_fields(5))


def test_several_nodes_leave_together_or_not_at_all() -> None:
    meta = formed(5)
    meta.refuses("node 9 is not found", commands.LeaveNodes, [4, 9], [])
    meta.refuses("3 nodes cannot be removed: 5 nodes for 3 replicas", commands.LeaveNodes, [3, 4, 5], [])
    meta.refuses("are the last nodes", commands.LeaveNodes, [1, 2, 3, 4, 5], [])
    value = meta.do(commands.LeaveNodes, [4, 5], [5])
    assert [(node.stays, node.dead) for node in meta.state.nodes[2:]] == [(True, False), (False, False), (False, True)]
    assert meta.do(commands.LeaveNodes, [4, 5], [5]) == value


def test_dead_nodes_that_together_hold_the_only_copies_need_an_accepted_loss() -> None:
    meta = formed(4, replication=2)
    meta.refuses("nodes [1, 2] hold the only copy of 2500 slots", commands.LeaveNodes, [1, 2], [1, 2])
    assert meta.do(commands.LeaveNodes, [1, 2], [1, 2], True)["lost"] == 2_500
    assert set(meta.state.table.owners) <= {2, 3, 4}


def test_a_group_is_not_created_on_a_leaving_node() -> None:
    meta = formed(4)
    meta.do(commands.JoinNode, *join_fields(5))
    meta.do(commands.LeaveNode, 2, True)
    meta.refuses("the members have changed", commands.CreateGroup, 5, (5, 2, 3))
    meta.do(commands.CreateGroup, 5, (5, 3, 4))
    assert meta.state.group(5).nodes == (5, 3, 4)
