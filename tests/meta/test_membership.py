"""The meta group's membership commands: their effects, rejections and error messages."""

from __future__ import annotations

import struct
from typing import Any

import crc32c
import pytest

from iotdb_cluster.common import packing
from iotdb_cluster.common.limits import SLOTS
from iotdb_cluster.meta import META_GROUP, MetaState, NodeState, ReplicaRole, commands
from iotdb_cluster.meta.commands import DATA_REPLICAS_FROM
from iotdb_cluster.meta.records import ChangeKind, Replica
from tests.support.meta_model import AGREED, Meta, address, bootstrap


@pytest.fixture
def meta() -> Meta:
    return Meta.founded()


def roles(meta: Meta, number: int) -> dict[int, str]:
    group = meta.state.group(number)
    assert group is not None
    return {replica.node: str(replica.role) for replica in group.replicas}


def record_target_configuration(meta: Meta, number: int) -> None:
    group = meta.state.group(number)
    assert group is not None
    meta.do(commands.RecordConfiguration, number, group.generation, [replica.id for replica in group.target], [])


def replica_of(meta: Meta, number: int, node: int) -> int:
    group = meta.state.group(number)
    assert group is not None
    replica = group.replica_of(node)
    assert replica is not None
    return replica.id


def test_membership_changes_are_rejected_while_nodes_run_different_releases(meta: Meta) -> None:
    """Membership changes are rejected while nodes run different releases.

    An older release may not understand the log entries of a change.
    """
    for node in (1, 2, 3):
        meta.do(commands.RegisterNode, node, 70 + node, 1, address(node), 1)
    settings = {**AGREED, "default_replica_num": meta.state.replication}
    meta.refuses(
        "nodes 1, 2, 3 run an older release than the others, which support cluster level 2: upgrade",
        commands.JoinNode,
        address(4),
        174,
        1,
        2,
        settings,
        0,
    )
    meta.do(commands.RegisterNode, 1, 71, 2, address(1), 2)
    text = "nodes 2, 3 run an older release than the others, which support cluster level 2: upgrade them first"
    meta.refuses(text, commands.JoinNode, address(4), 174, 1, 2, settings, 0)
    meta.refuses(text, commands.SetReplication, 2)
    meta.refuses(text, commands.Rebalance, [(1, 2, [meta.state.table.slots_of(1)[0]])])
    for node in (2, 3):
        meta.do(commands.RegisterNode, node, 70 + node, 2, address(node), 2)
    assert meta.do(commands.JoinNode, address(4), 174, 1, 2, settings, 0)["node"] == 4


# --- joining ----------------------------------------------------------------------------------------------------------


def test_joining_node_becomes_a_normal_member_after_all_join_steps(meta: Meta) -> None:
    state = meta.state
    result = meta.join(4)
    assert result["node"] == 4
    assert result["founders"] == [1, 2, 3]
    assert result["nodes"] == [[node, *address(node)] for node in (1, 2, 3, 4)]
    node = state.node(4)
    assert node is not None
    assert (node.state, node.incarnation, node.start) == (NodeState.JOINING, 174, 1)
    assert state.change is not None
    assert (state.change.kind, state.change.node, state.change.id) == (ChangeKind.JOIN, 4, state.applied)
    assert state.members_changed == state.applied
    assert roles(meta, META_GROUP) == {1: "voter", 2: "voter", 3: "voter", 4: "joining"}
    assert meta.join(4) == result
    assert meta.do(commands.RegisterNode, 4, 174, 2, address(4), 1) == {"level": 1}
    change = state.change.id
    meta.refuses("[4] head no group", commands.FinishChange, change)

    meta.do(commands.CreateGroup, 4)
    group = state.group(4)
    assert group is not None
    assert group.nodes == (4, 1, 2)
    assert group.initial_members == tuple(replica.id for replica in group.replicas)
    assert min(group.initial_members) == DATA_REPLICAS_FROM + 9
    meta.do(commands.CreateGroup, 4)
    assert state.group(4) == group
    meta.refuses("groups [0] are changing members", commands.FinishChange, change)
    meta.do(commands.RecordConfiguration, META_GROUP, 1, [1, 2, 3, 4], [])

    gone = replica_of(meta, 3, 2)
    meta.do(commands.ShiftGroup, 3, [4], [gone])
    assert roles(meta, 3) == {3: "voter", 1: "voter", 2: "leaving", 4: "joining"}
    meta.refuses("is changing its members", commands.BeginMove, 3, 4, [9_999])
    meta.reload()
    state = meta.state
    assert not state.is_removed_replica(gone)
    record_target_configuration(meta, 3)
    record_target_configuration(meta, 3)
    assert roles(meta, 3) == {3: "voter", 1: "voter", 4: "voter"}
    assert state.is_removed_replica(gone)
    assert not state.is_removed_replica(gone + 1_000)
    group = state.group(3)
    assert group is not None
    assert gone in group.initial_members

    move = meta.do(commands.BeginMove, 3, 4, [9_999, 9_998])["move"]
    assert move == state.applied
    assert [(record.id, record.source, record.target, record.slots) for record in state.moves] == [
        (move, 3, 4, ((9_998, 2), (9_999, 2)))
    ]
    meta.refuses("1 moves are in progress", commands.FinishChange, change)
    meta.refuses("slots of group 3 are moving", commands.ShiftGroup, 3, [2], [])
    meta.reload()
    state = meta.state
    assert state.move(move) == state.moves[0]
    assert meta.do(commands.EndMove, move, "receiver") == {"over": False}
    assert meta.do(commands.EndMove, move, "giver") == {"over": True}
    assert state.owner_of_slot(9_999)[1] == 2
    assert state.owner_of_slot(9_999)[0].id == 4
    meta.do(commands.FinishChange, change)
    meta.do(commands.FinishChange, change)
    assert state.change is None
    node = state.node(4)
    assert node is not None
    assert node.state is NodeState.NORMAL


def test_cancelled_move_keeps_the_slot_owner_and_raises_its_epoch(meta: Meta) -> None:
    meta.join(4)
    meta.do(commands.CreateGroup, 4)
    move = meta.do(commands.BeginMove, 1, 4, [7])["move"]
    meta.do(commands.EndMove, move, "giver")
    group, epoch = meta.state.owner_of_slot(7)
    assert (group.id, epoch) == (1, 3)
    assert meta.state.moves == []
    assert meta.do(commands.BeginMove, 1, 4, [7])["move"] > move
    assert meta.state.moves[0].slots == ((7, 4),)


def test_join_with_conflicting_settings_identity_or_address_is_rejected(meta: Meta) -> None:
    def refused(part: str, number: int, incarnation: int, replaces: int = 0, **agreed: Any) -> None:
        settings = {**AGREED, **agreed}
        meta.refuses(part, commands.JoinNode, address(number), incarnation, 1, 1, settings, replaces)

    refused("cluster_name is 'other' at 127.0.0.1:9009 and 'c' in the cluster", 4, 9, cluster_name="other")
    text = "default_replica_num is 2 at 127.0.0.1:9009 and 3 in the cluster; hash_salt is 1"
    refused(text, 4, 9, hash_salt=1, default_replica_num=2)
    refused("slot_strategy is 'round_robin' at", 4, 9, slot_strategy="round_robin")
    refused("has the identity of node 2: its disks are a copy", 4, 72)
    refused("node 2 is already at 127.0.0.1:9005, with different data: replace it", 2, 9)
    refused("node 9 is not found in the cluster, so it cannot be replaced", 4, 9, 9)
    refused("node 2 is already at 127.0.0.1:9005", 2, 9, 3)
    meta.join(4)
    refused("the previous membership change has not finished (node 4 is joining)", 5, 9)
    text = "the cluster is not bootstrapped yet"
    Meta().refuses(text, commands.JoinNode, address(1), 1, 1, 1, {}, 0)


def test_replacing_a_node_marks_it_dead_and_adds_a_new_member(meta: Meta) -> None:
    result = meta.join(2, incarnation=99, replaces=2)
    assert result["node"] == 4
    state = meta.state
    assert state.change is not None
    assert (state.change.kind, state.change.node) == (ChangeKind.REPLACE, 4)
    assert [(node.id, str(node.state), node.dead) for node in state.nodes] == [
        (1, "normal", False), (2, "leaving", True), (3, "normal", False), (4, "joining", False),
    ]  # fmt: skip
    assert meta.join(2, incarnation=99, replaces=2) == result
    meta.do(commands.RegisterNode, 4, 99, 2, address(2), 1)
    assert state.cluster.ring.nodes == (1, 3, 4)


# --- leaving ----------------------------------------------------------------------------------------------------------


def test_removing_an_unknown_or_indispensable_node_is_rejected(meta: Meta) -> None:
    text = "the cluster size is too small, no node can be removed: 3 nodes for 3 replicas"
    meta.refuses(text, commands.LeaveNode, 1, False)
    meta.refuses(text, commands.LeaveNode, 1, True)
    meta.refuses("node 9 is not found in the cluster", commands.LeaveNode, 9, False)
    meta.join(4)
    text = "the previous membership change has not finished (node 4 is joining)"
    meta.refuses(text, commands.LeaveNode, 1, False)
    single = Meta.founded(1, replication=1)
    single.refuses("node 1 is the last node of the cluster", commands.LeaveNode, 1, True)
    pair = Meta.founded(2, replication=1)
    pair.refuses("node 2 holds the only copy of 5000 slots", commands.LeaveNode, 2, True)

    pair.refuses("the group headed by node 2", commands.JoinNode, address(2), 9, 1, 1, join_settings(pair), 2)


def join_settings(meta: Meta) -> dict[str, Any]:
    return {**AGREED, "default_replica_num": meta.state.replication}


def test_joining_replica_does_not_count_as_a_copy_of_the_data() -> None:
    meta = Meta.founded(3, replication=1)
    meta.do(commands.LeaveNode, 2, False)
    meta.do(commands.ShiftGroup, 2, [3], [replica_of(meta, 2, 2)])
    meta.refuses("node 2 holds the only copy of", commands.LeaveNode, 2, True)
    record_target_configuration(meta, 2)
    assert meta.do(commands.LeaveNode, 2, True) == {"change": meta.state.change.id}  # type: ignore[union-attr]
    meta.do(commands.RecordConfiguration, META_GROUP, 1, [1, 3], [])
    meta.refuses("node 2 still heads a group", commands.RemoveNode, 2)


def test_dead_node_can_be_marked_for_removal_during_a_join(meta: Meta) -> None:
    meta.join(4)
    change = meta.do(commands.LeaveNode, 2, True)["change"]
    assert meta.state.change is not None
    assert change == meta.state.change.id
    assert meta.state.change.kind is ChangeKind.JOIN
    meta.refuses("node 4 is not leaving", commands.RemoveNode, 4)
    meta.refuses("node 2 is still a member of group 0", commands.RemoveNode, 2)


def test_leaving_node_is_removed_only_after_its_slots_and_replicas(meta: Meta) -> None:
    meta = Meta.founded(4, replication=1)
    change = meta.do(commands.LeaveNode, 1, False)["change"]
    assert meta.do(commands.LeaveNode, 1, False) == {"change": change}
    node = meta.state.node(1)
    assert node is not None
    assert (node.state, node.dead) == (NodeState.LEAVING, False)
    meta.refuses("node 1 is leaving: its group cannot receive slots", commands.BeginMove, 2, 1, [2_500])
    meta.refuses("group 1 cannot be removed while it owns slots (2500)", commands.RemoveGroup, 1)
    meta.refuses("group 2 cannot be removed: the node that heads it is not leaving", commands.RemoveGroup, 2)
    move = meta.do(commands.BeginMove, 1, 2, list(range(2_500)))["move"]
    meta.do(commands.EndMove, move, "receiver")
    meta.refuses(f"change {change} is not finished: nodes [1] are leaving", commands.FinishChange, change)
    meta.do(commands.RemoveGroup, 1)
    meta.do(commands.RemoveGroup, 1)
    assert meta.state.group(1) is None
    meta.refuses("node 1 is still a member of group 0", commands.RemoveNode, 1)
    meta.refuses("the meta group needs at least one voter", commands.RecordConfiguration, META_GROUP, 1, [], [])
    meta.refuses(
        "nodes [7] are not members of the meta group", commands.RecordConfiguration, META_GROUP, 1, [2, 3, 4, 7], []
    )
    meta.refuses("node 3 is not leaving the cluster", commands.RecordConfiguration, META_GROUP, 1, [2, 4], [])
    meta.do(commands.RecordConfiguration, META_GROUP, 1, [2, 3, 4], [])
    assert meta.state.is_removed_replica(1)
    meta.do(commands.RemoveNode, 1)
    meta.do(commands.RemoveNode, 1)
    meta.do(commands.FinishChange, change)
    meta.reload()
    assert meta.state.is_removed_node(1)
    assert not meta.state.is_removed_node(5)
    meta.refused(504, "node 1 is not a member of the cluster", commands.RegisterNode, 1, 71, 2, address(1), 1)
    # Its identifier is never used again, nor is its group's.
    assert meta.join(1, incarnation=99)["node"] == 5


# --- other changes ----------------------------------------------------------------------------------------------------


def test_set_replication_starts_a_change_only_for_a_new_valid_factor(meta: Meta) -> None:
    assert meta.do(commands.SetReplication, 3) == {"change": 0}
    assert meta.state.change is None
    meta.refuses("it must be greater than 0", commands.SetReplication, 0)
    change = meta.do(commands.SetReplication, 2)["change"]
    assert meta.state.replication == meta.state.settings["replication"] == 2
    meta.refuses("(the replication factor is changing)", commands.SetReplication, 3)
    meta.do(commands.FinishChange, change)
    assert meta.state.change is None


def test_paused_membership_change_rejects_new_steps_until_resumed(meta: Meta) -> None:
    meta.refuses("no membership change is in progress", commands.PauseChange)
    meta.join(4)
    meta.do(commands.CreateGroup, 4)
    move = meta.do(commands.BeginMove, 1, 4, [7])["move"]
    meta.do(commands.PauseChange)
    meta.reload()
    for command, *fields in (
        (commands.BeginMove, 1, 4, [8]),
        (commands.ShiftGroup, 2, [4], []),
        (commands.CreateGroup, 1_000),
        (commands.FinishChange, meta.state.change.id if meta.state.change else 0),
    ):
        meta.refuses("the membership change is paused", command, *fields)
    assert meta.do(commands.EndMove, move, "receiver") == {"over": False}
    meta.do(commands.ResumeChange)
    meta.do(commands.BeginMove, 1, 4, [8])


def test_rebalance_validates_and_stores_its_planned_moves(meta: Meta) -> None:
    assert meta.do(commands.Rebalance, []) == {"change": 0}
    meta.refuses("slot 9999 is not owned by group 1", commands.Rebalance, [(1, 2, [9_999])])
    meta.refuses("no slots move from group 1 to group 1", commands.Rebalance, [(1, 1, [3])])
    meta.refuses("is not a move of slots", commands.Rebalance, [(1, 2, ["x"])])
    meta.do(commands.Rebalance, [(1, 2, [3, 1])])
    meta.reload()
    assert meta.state.change is not None
    assert meta.state.change.planned_moves == ((1, 2, (1, 3)),)
    assert str(meta.state.change.kind) == "rebalance"


# --- groups -----------------------------------------------------------------------------------------------------------


def test_replica_change_is_planned_again_if_the_new_node_dies(meta: Meta) -> None:
    """A replica change can be planned again if the node of the new replica dies.

    A later report about the old target configuration is rejected.
    """
    meta.join(4)
    meta.do(commands.CreateGroup, 4)
    old = replica_of(meta, 3, 2)
    meta.do(commands.ShiftGroup, 3, [4], [old])
    new = replica_of(meta, 3, 4)
    meta.do(commands.ShiftGroup, 3, [4], [old])
    assert replica_of(meta, 3, 4) == new
    meta.do(commands.LeaveNode, 4, True)
    meta.refuses("nodes [4] are leaving or are not members", commands.ShiftGroup, 3, [4], [])
    meta.do(commands.ShiftGroup, 3, [2], [new])
    assert roles(meta, 3) == {3: "voter", 1: "voter", 2: "joining", 4: "leaving"}
    kept = [replica_of(meta, 3, node) for node in (3, 1)]
    meta.refuses("has the target voters", commands.RecordConfiguration, 3, 1, [*kept, new], [])
    meta.do(commands.RecordConfiguration, 3, 1, [*kept, old], [])
    assert roles(meta, 3) == {3: "voter", 1: "voter", 2: "voter"}
    meta.refuses("group 77 does not exist", commands.ShiftGroup, 77, [], [])
    everything = [*kept, old]
    meta.refuses("would have no member left", commands.ShiftGroup, 3, [], everything)
    meta.refuses("the members of the meta group are derived from the cluster's nodes", commands.ShiftGroup, 0, [], [])
    meta.refuses("group 3 is at generation 1, not 2", commands.RecordConfiguration, 3, 2, everything, [])


def test_force_group_drops_dead_replicas_and_raises_the_generation() -> None:
    meta = Meta.founded(3, replication=2)
    first, second = replica_of(meta, 2, 2), replica_of(meta, 2, 3)
    meta.refuses("is at generation 1: 3 is not the next one", commands.ForceGroup, 2, 3, [first], False)
    meta.refuses("no replica of group 2 survives", commands.ForceGroup, 2, 2, [first, second], False)
    meta.refuses("not all of [5]", commands.ForceGroup, 2, 2, [5], False)
    assert meta.do(commands.ForceGroup, 2, 2, [first], False) == {"survivors": [second]}
    group = meta.state.group(2)
    assert group is not None
    assert (group.generation, group.replicas, group.initial_members) == (2, (Replica(second, 3),), (first, second))
    assert meta.state.is_removed_replica(first)
    meta.refuses("no forced recovery is needed", commands.ForceGroup, 2, 3, [], False)


def test_force_group_after_losing_a_majority_requires_accept_loss() -> None:
    meta = Meta.founded(3, replication=3)
    dead = [replica_of(meta, 1, node) for node in (1, 2)]
    meta.refuses(
        "a majority of group 1 is alive: no forced recovery is needed", commands.ForceGroup, 1, 2, dead[:1], False
    )
    text = "would be lost; bring one back, or accept the loss with --accept-loss"
    meta.refuses(text, commands.ForceGroup, 1, 2, dead, False)
    meta.refuses("its 3334 slots (0-3333)", commands.ForceGroup, 1, 2, dead, False)
    meta.do(commands.ForceGroup, 1, 2, dead, True)
    group = meta.state.group(1)
    assert group is not None
    assert [replica.node for replica in group.replicas] == [3]
    assert meta.do(commands.SetReplication, 3)["change"]  # the factor is unchanged, but group 1 lacks replicas


def test_force_group_raises_epochs_and_cancels_slot_moves() -> None:
    """The forced recovery of a group raises its slot epochs and cancels its slot moves.

    New epochs keep data of the earlier generation from being mistaken for new writes.
    """
    meta = Meta.founded(3, replication=2)
    state = meta.state
    owned, other = state.table.slots_of(2), state.table.slots_of(1)
    meta.do(commands.Rebalance, [(2, 1, owned[:2]), (3, 2, state.table.slots_of(3)[:1])])
    meta.do(commands.BeginMove, 2, 1, owned[:1])
    meta.do(commands.BeginMove, 3, 2, state.table.slots_of(3)[:1])
    meta.do(commands.ForceGroup, 2, 2, [replica_of(meta, 2, 2)], False)
    assert state.moves == []
    assert state.table.slots_of(2) == owned
    assert {state.table.owner(slot)[1] for slot in owned[1:]} == {2}
    assert state.table.owner(owned[0])[1] == 4
    assert state.table.owner(state.table.slots_of(3)[0])[1] == 3
    assert {state.table.owner(slot)[1] for slot in other} == {1}
    assert state.losses == ()


def test_removing_the_only_copy_of_slots_requires_accept_loss() -> None:
    meta = Meta.founded(3, replication=1)
    state = meta.state
    owned = state.table.slots_of(2)
    for number in range(40):
        meta.do(commands.CreateDatabase, f"root.lost{number}")
    lost = [record.path for record in state.databases() if state.slot_map.schema_slot_of(record.path) in set(owned)]
    kept = [record.path for record in state.databases() if record.path not in lost]
    meta.do(commands.Rebalance, [(2, 1, owned[:3]), (3, 2, state.table.slots_of(3)[:1])])
    meta.do(commands.BeginMove, 2, 1, owned[:3])
    meta.do(commands.BeginMove, 3, 2, state.table.slots_of(3)[:1])
    text = f"node 2 holds the only copy of {len(owned)} slots ({owned[0]}-{owned[-1]}) of the group headed by node 2: "
    meta.refuses(text + "bring it back, or accept the loss with --accept-loss", commands.LeaveNode, 2, True)
    meta.refuses(f"are dropped entirely ({lost[0]}, ", commands.LeaveNode, 2, True)
    before = state.cluster.dump()
    result = meta.do(commands.LeaveNode, 2, True, True)
    assert (result["lost"], result["dropped"]) == (len(owned), lost)
    assert before != state.cluster.dump()
    assert [record.path for record in state.databases()] == kept
    assert [group.id for group in state.groups] == [1, 3]
    assert state.moves == []
    assert [state.table.owner(slot) for slot in owned[:3]] == [(1, 3)] * 3  # the receiver may have them already
    assert {state.table.owner(slot)[1] for slot in owned[3:]} == {2}
    counts = state.table.counts()
    assert max(counts.values()) - min(counts.values()) <= 1
    assert [(loss.node, loss.groups, loss.slots) for loss in state.losses] == [(2, (2,), len(owned))]
    assert MetaState.load(state.dump()).losses == state.losses
    meta.do(commands.LeaveNode, 3, True, True)
    meta.refuses("node 1 is the last node", commands.LeaveNode, 1, True, True)


def test_replacing_the_only_copy_of_slots_requires_accept_loss() -> None:
    meta = Meta.founded(3, replication=1)
    state = meta.state
    owned = state.table.slots_of(2)
    for number in range(40):
        meta.do(commands.CreateDatabase, f"root.lost{number}")
    lost = [record.path for record in state.databases() if state.slot_map.schema_slot_of(record.path) in set(owned)]
    kept = [record.path for record in state.databases() if record.path not in lost]
    fields = (address(2), 99, 1, 1, {**AGREED, "default_replica_num": 1}, 2)
    text = f"node 2 holds the only copy of {len(owned)} slots ({owned[0]}-{owned[-1]}) of the group headed by node 2: "
    meta.refuses(text + "bring it back, or accept the loss with --accept-loss", commands.JoinNode, *fields)
    meta.refuses(f"are dropped entirely ({lost[0]}, ", commands.JoinNode, *fields)
    result = meta.do(commands.JoinNode, *fields, True)
    assert (result["node"], result["lost"], result["dropped"]) == (4, len(owned), lost)
    assert [record.path for record in state.databases()] == kept
    assert [group.id for group in state.groups] == [1, 3]
    assert {state.table.owner(slot) for slot in owned} == {(1, 2), (3, 2)}
    assert [(loss.node, loss.groups, loss.slots) for loss in state.losses] == [(2, (2,), len(owned))]
    assert MetaState.load(state.dump()).losses == state.losses
    again = meta.do(commands.JoinNode, *fields, True)  # a retry after a lost response
    assert again == {key: value for key, value in result.items() if key not in ("lost", "dropped")}
    assert len(state.losses) == 1


def test_replacing_a_node_with_replicated_data_records_no_loss(meta: Meta) -> None:
    settings = {**AGREED, "default_replica_num": meta.state.replication}
    result = meta.do(commands.JoinNode, address(2), 99, 1, 1, settings, 2, True)
    assert "lost" not in result
    assert meta.state.losses == ()


def test_forced_meta_recovery_excludes_the_dead_nodes() -> None:
    meta = Meta.founded(2, replication=2)
    state = meta.state
    meta.refuses("no member of the meta group survives", commands.ForceGroup, 0, 2, [1, 2], True)
    for _ in range(2):  # the next leader may repeat the command
        assert meta.do(commands.ForceGroup, 0, 3, [2], True) == {"survivors": [1]}
    record, node = state.meta_group, state.node(2)
    assert record is not None
    assert node is not None
    assert (record.generation, record.replicas) == (3, (Replica(1, 1),))
    assert node.dead
    assert node.stays
    assert state.is_excluded(2)
    assert not state.is_excluded(1)
    meta.refuses("recovered by force-meta without it", commands.RegisterNode, 2, 7, 9, address(2), 1)
    meta.refuses("node 1 is the last node of the cluster", commands.LeaveNode, 1, False)
    meta.do(commands.LeaveNode, 2, False)  # allowed below the replication factor, since the node is dead
    reloaded = MetaState.load(state.dump()).node(2)
    assert reloaded is not None
    assert reloaded.dead
    assert not reloaded.stays


def test_leaving_node_excluded_by_force_meta_is_removed_with_accept_loss() -> None:
    meta = Meta.founded(3, replication=1)
    slots = len(meta.state.table.slots_of(3))
    meta.do(commands.LeaveNode, 3, False)
    meta.do(commands.ForceGroup, META_GROUP, 2, [3], True)
    meta.refuses(f"node 3 holds the only copy of {slots} slots", commands.LeaveNode, 3, True)
    result = meta.do(commands.LeaveNode, 3, True, True)
    assert result["lost"] == slots
    assert meta.state.change is not None
    assert result["change"] == meta.state.change.id
    assert meta.do(commands.LeaveNode, 3, True, True) == {"change": meta.state.change.id}


def test_force_meta_cancels_the_removal_of_the_last_surviving_node() -> None:
    """The forced recovery of the meta group cancels the removal of the last surviving node.

    Otherwise no node could take over slots or join, and the removal would never finish.
    """
    meta = Meta.founded(3, replication=1)
    meta.do(commands.LeaveNode, 1, False)
    meta.do(commands.ForceGroup, META_GROUP, 2, [2, 3], True)
    node = meta.state.node(1)
    assert node is not None
    assert node.state is NodeState.NORMAL
    for dead in (2, 3):
        assert meta.do(commands.LeaveNode, dead, True, True)["lost"]
    assert len(meta.state.table.slots_of(1)) == SLOTS


def test_membership_change_can_finish_before_dead_nodes_are_removed() -> None:
    """A membership change can finish before the dead nodes are removed.

    A joining node dies before it heads a group, and the meta group is recovered without it.
    """
    meta = Meta.founded(2, replication=1)
    meta.join(3)
    meta.do(commands.ForceGroup, META_GROUP, 2, [2, 3], True)
    change = meta.state.change
    assert change is not None
    meta.do(commands.FinishChange, change.id)
    assert meta.state.change is None
    assert meta.do(commands.LeaveNode, 3, True)["change"]


def test_force_group_during_a_replica_change_checks_old_and_new_quorums() -> None:
    """A forced recovery during a replica change checks both the old and the new quorums.

    The survivors must intersect every majority of both the old and the new configuration.
    """
    meta = Meta.founded(4, replication=2)
    meta.do(commands.LeaveNode, 2, False)
    gone = replica_of(meta, 1, 2)
    meta.do(commands.ShiftGroup, 1, [3], [gone])
    assert roles(meta, 1) == {1: "voter", 2: "leaving", 3: "joining"}
    kept, new = replica_of(meta, 1, 1), replica_of(meta, 1, 3)
    meta.refuses(f"were a majority of [{kept}, {gone}]", commands.ForceGroup, 1, 2, [kept, gone], False)
    meta.refuses(f"were a majority of [{kept}, {new}]", commands.ForceGroup, 1, 2, [kept, new], False)
    meta.do(commands.ForceGroup, 1, 2, [gone], False)
    assert roles(meta, 1) == {1: "voter", 3: "voter"}


# --- snapshots --------------------------------------------------------------------------------------------------------


def test_meta_snapshot_of_version_1_still_loads() -> None:
    """A meta snapshot in format version 1 still loads.

    The first release numbered replicas right after the initial members, and stored roles as booleans.
    """
    meta = Meta()
    head, _ = packing.unpack(bootstrap(8))
    del head["settings"]["hash_salt"]
    del head["first_replica"]
    meta.entry(packing.pack(head)).unwrap()
    head, _ = packing.unpack(meta.state.dump()[9:])
    for name in ("first_replica", "highest_node", "moves", "change"):
        del head[name]
    head["nodes"] = [node[:5] for node in head["nodes"]]
    head["groups"] = [
        [number, generation, [[item, node, role == "voter"] for item, node, role in replicas]]
        for number, generation, replicas, *_ in head["groups"]
    ]
    body = packing.pack(head)
    old = struct.pack(">4sBI", b"META", 1, crc32c.crc32c(body)) + body
    loaded = MetaState.load(old)
    assert loaded.dump() == meta.state.dump()
    assert loaded.groups[0].initial_members == tuple(range(9, 12))
    assert loaded.meta_group is not None
    assert loaded.meta_group.replicas[-1].role is ReplicaRole.LEARNER
    # New nodes are numbered after the replicas, so that ids stay unique.
    meta.state = loaded
    assert meta.join(9)["node"] == 33
    assert meta.do(commands.CreateGroup, 33) is None
    assert loaded.group(33).initial_members == (34, 35, 36)  # type: ignore[union-attr]


def test_bootstrap_rejects_replica_ids_that_overlap_node_ids() -> None:
    head, _ = packing.unpack(bootstrap())
    result = Meta().entry(packing.pack({**head, "first_replica": 3}))
    assert "replica ids count from 3" in result.error.message


def test_slot_strategy_is_set_at_bootstrap_and_survives_a_snapshot() -> None:
    meta = Meta.founded(4, slot_strategy="round_robin")
    slots = meta.state.slot_map
    assert [meta.state.owner_of_slot(slots.schema_slot_of(f"root.sg_{n}"))[0].id for n in range(8)] == [1, 2, 3, 4] * 2
    meta.reload()
    assert meta.state.slot_map == slots
    assert Meta.founded(3).state.slot_map.strategy == "hash"
    result = Meta().entry(bootstrap(slot_strategy="odd"))
    assert result.error.message == "slot_strategy is 'odd': it must be one of hash, round_robin"
