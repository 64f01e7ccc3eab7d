"""The membership planner: the plans for simple cases, and properties of all plans."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from iotdb_cluster.common.errors import InvariantViolation
from iotdb_cluster.partition.balance import even_moves, load_moves, quotas
from iotdb_cluster.partition.plan import (
    AddMetaMember,
    CreateGroup,
    DissolveGroup,
    EndMove,
    Finish,
    ForceGroup,
    MoveSlots,
    RemoveMetaMember,
    RemoveNode,
    ShiftGroup,
    complete_plan,
    next_steps,
    rebalance,
    waiting_for,
)
from iotdb_cluster.partition.ring import Ring
from iotdb_cluster.partition.view import ClusterView, GroupView, MemberView, MoveView, ReplicaView
from tests.partition.histories import fewest_moves

SLOTS = 60


def groups_of(ring: Ring, replication: int) -> tuple[GroupView, ...]:
    """Return the groups that a ring defines. A replica's id is 100 * header + node."""
    members = {header: ring.members(header, replication) for header in ring.nodes}
    return tuple(
        GroupView(header, 1, tuple(ReplicaView(100 * header + node, node) for node in nodes))
        for header, nodes in members.items()
    )


def formed(nodes: int, replication: int, slots: int = SLOTS) -> ClusterView:
    """Return the view of a newly bootstrapped cluster."""
    ring = Ring(range(1, nodes + 1))
    owners = tuple(1 + slot * nodes // slots for slot in range(slots))
    voters, learners = ring.nodes[:7], ring.nodes[7:]
    return ClusterView(
        tuple(map(MemberView, ring.nodes)), replication, groups_of(ring, replication), owners, voters, learners
    )


def joining(view: ClusterView, node: int) -> ClusterView:
    """Return the view with `node` added as a joining member."""
    return replace(view, nodes=(*view.nodes, MemberView(node, joining=True)), change=view.change or 1)


def leaving(view: ClusterView, node: int, *, dead: bool = False) -> ClusterView:
    """Return the view with `node` marked as leaving."""
    nodes = tuple(replace(member, stays=False, dead=dead) if member.id == node else member for member in view.nodes)
    return replace(view, nodes=nodes, change=view.change or 1)


def kinds(steps: list[Any]) -> list[str]:
    return [type(step).__name__ for step in steps]


# --- plain cases ------------------------------------------------------------------------------------------------------


def test_plan_is_empty_without_a_membership_change() -> None:
    assert next_steps(formed(3, 3)) == []
    assert complete_plan(formed(3, 3)) == []
    assert next_steps(replace(formed(3, 3), change=9)) == [Finish(9)]


def test_join_plan_creates_a_group_and_moves_an_even_share_of_slots() -> None:
    plan = complete_plan(joining(formed(3, 3), 4))
    assert plan[:2] == [AddMetaMember(4), CreateGroup(4, (4, 1, 2))]
    assert plan[2:4] == [ShiftGroup(2, (4,), (201,)), ShiftGroup(3, (4,), (302,))]
    assert plan[4:] == [
        MoveSlots(1, 4, tuple(range(15, 20))),
        MoveSlots(2, 4, tuple(range(35, 40))),
        MoveSlots(3, 4, tuple(range(55, 60))),
        Finish(1),
    ]


def test_join_plan_adds_the_meta_member_before_creating_its_group() -> None:
    view = joining(formed(3, 3), 4)
    assert next_steps(view) == [AddMetaMember(4)]
    assert next_steps(view.with_meta(4, voter=True)) == [CreateGroup(4, (4, 1, 2))]
    assert next_steps(replace(view, paused=True)) == []
    assert waiting_for(replace(view, paused=True)) == ["the change is paused"]
    assert complete_plan(replace(view, paused=True)) == complete_plan(view)


def test_join_adds_replicas_while_there_are_fewer_nodes_than_the_replication_factor() -> None:
    plan = complete_plan(joining(formed(1, 3), 2))
    assert plan[:3] == [AddMetaMember(2), CreateGroup(2, (2, 1)), ShiftGroup(1, (2,), ())]
    assert plan[3:] == [MoveSlots(1, 2, tuple(range(30, 60))), Finish(1)]


def test_the_eighth_node_is_a_learner_of_the_meta_group_until_a_voter_leaves() -> None:
    assert complete_plan(joining(formed(7, 3), 8))[0] == AddMetaMember(8, voter=False)
    plan = complete_plan(leaving(formed(8, 3), 2))
    assert plan[0] == AddMetaMember(8, voter=True)
    assert RemoveMetaMember(2) in plan


def test_leave_plan_moves_replicas_and_slots_before_removing_the_node() -> None:
    plan = complete_plan(leaving(formed(4, 3), 1))
    shifts = [ShiftGroup(3, (2,), (301,)), ShiftGroup(4, (3,), (401,))]
    assert plan[:2] == shifts
    assert [step for step in plan if isinstance(step, MoveSlots)] == [
        MoveSlots(1, 2, tuple(range(5))), MoveSlots(1, 3, tuple(range(5, 10))), MoveSlots(1, 4, tuple(range(10, 15))),
    ]  # fmt: skip
    assert plan[-4:] == [DissolveGroup(1), RemoveMetaMember(1), RemoveNode(1), Finish(1)]


@pytest.mark.parametrize("replication", [1, 2])
def test_live_node_leaves_without_forced_recovery_at_low_replication(replication: int) -> None:
    plan = complete_plan(leaving(formed(3, replication), 2))
    assert "ForceGroup" not in kinds(plan)
    assert sum(len(step.slots) for step in plan if isinstance(step, MoveSlots)) == 20
    assert kinds(plan)[-4:] == ["DissolveGroup", "RemoveMetaMember", "RemoveNode", "Finish"]


def test_dead_node_with_replication_two_needs_a_forced_recovery() -> None:
    plan = complete_plan(leaving(formed(3, 2), 2, dead=True))
    assert plan[:4] == [
        RemoveMetaMember(2), ForceGroup(1, 2, (102,)), ForceGroup(2, 2, (202,)), ShiftGroup(1, (3,), ()),
    ]  # fmt: skip
    assert kinds(plan)[-3:] == ["DissolveGroup", "RemoveNode", "Finish"]


def test_dead_node_with_replication_three_needs_no_forced_recovery() -> None:
    plan = complete_plan(leaving(formed(4, 3), 2, dead=True))
    assert kinds(plan)[0] == "RemoveMetaMember"
    assert "ForceGroup" not in kinds(plan)


def test_replacement_plan_gives_the_new_node_the_replicas_and_slots_of_the_dead_one() -> None:
    view = joining(leaving(formed(3, 3), 2, dead=True), 4)
    plan = complete_plan(view)
    assert plan[:3] == [RemoveMetaMember(2), AddMetaMember(4), CreateGroup(4, (4, 1, 3))]
    assert {(step.group, step.add, step.remove) for step in plan if isinstance(step, ShiftGroup)} == {
        (1, (4,), (102,)), (3, (4,), (302,)),
    }  # fmt: skip
    assert {(step.source, step.target) for step in plan if isinstance(step, MoveSlots)} == {(2, 4)}


def test_dead_node_yet_to_be_removed_gets_no_replicas_or_slots() -> None:
    """A dead node that has yet to be removed is assigned no replicas or slots.

    The meta group was recovered without nodes 1 and 3, and only node 1 is being removed.
    """
    view = formed(4, 2)
    view = replace(view, nodes=tuple(replace(node, dead=node.id == 3) for node in view.nodes), meta_voters=(2, 4))
    plan = complete_plan(leaving(view, 1, dead=True))
    assert kinds(plan).count("ForceGroup") == 4  # each has one copy left, and loses it once
    assert {step.group: step.add for step in plan if isinstance(step, ShiftGroup)} == {2: (4,), 4: (2,)}
    moves = [step for step in plan if isinstance(step, MoveSlots)]
    assert {step.target for step in moves} == {2, 4}
    assert {slot for step in moves for slot in step.slots} == {slot for slot in range(SLOTS) if slot // 15 in (0, 2)}
    assert plan[-3:] == [DissolveGroup(1), RemoveNode(1), Finish(1)]


def test_plan_waits_for_the_operator_if_a_group_has_lost_its_majority() -> None:
    view = leaving(leaving(formed(5, 3), 1, dead=True), 2, dead=True)
    plan = complete_plan(view)
    assert "Finish" not in kinds(plan)
    reasons = waiting_for(view)
    assert (
        "group 1 has lost its majority with nodes [1, 2]: bring one back, or run iotdb nodetool force-group"
        in reasons[0]
    )


def test_changing_the_replication_factor_adds_or_removes_replicas() -> None:
    adds = [(1, (2, 3)), (2, (3, 4)), (3, (1, 4)), (4, (1, 2))]
    up = [*(ShiftGroup(group, add, ()) for group, add in adds), Finish(1)]
    assert complete_plan(replace(formed(4, 1), replication=3, change=1)) == up
    removes = [(1, 103), (2, 204), (3, 301), (4, 402)]
    down = [*(ShiftGroup(group, (), (replica,)) for group, replica in removes), Finish(1)]
    assert complete_plan(replace(formed(4, 3), replication=2, change=1)) == down


def test_replica_shift_waits_for_the_slot_moves_of_its_group() -> None:
    move = MoveView(9, 1, 4, (19,))
    view = leaving(formed(4, 3), 2, dead=True).with_meta(2, voter=None)
    assert {step.group for step in next_steps(view) if isinstance(step, ShiftGroup)} == {1, 4}
    moving = replace(view, moves=(move,))
    assert next_steps(moving) == []
    assert waiting_for(moving) == ["move 9: 1 slot from group 1 to group 4"]


def test_slot_move_to_a_leaving_node_is_cancelled() -> None:
    view = replace(leaving(formed(4, 3), 4, dead=True), moves=(MoveView(9, 1, 4, (3,)),))
    assert next_steps(view)[0] == EndMove(9)


def test_empty_group_of_a_dead_node_is_dissolved_without_a_quorum() -> None:
    view = formed(3, 1)
    view = leaving(replace(view, owners=tuple(1 + slot % 2 for slot in range(SLOTS))), 3, dead=True)
    plan = complete_plan(view)
    assert plan == [RemoveMetaMember(3), DissolveGroup(3, has_quorum=False), RemoveNode(3), Finish(1)]


def test_rebalance_plan_skips_slots_that_are_already_moving() -> None:
    view = replace(formed(3, 3), planned_moves=((1, 2, (3, 4)), (3, 2, (50,))), change=1)
    assert complete_plan(view) == [MoveSlots(1, 2, (3, 4)), MoveSlots(3, 2, (50,)), Finish(1)]
    arriving = replace(view, moves=(MoveView(9, 2, 1, (3,)),))
    assert next_steps(arriving) == [MoveSlots(1, 2, (4,)), MoveSlots(3, 2, (50,))]
    half = replace(view, moves=(MoveView(9, 1, 2, (3,)),))
    assert next_steps(half) == [MoveSlots(1, 2, (4,)), MoveSlots(3, 2, (50,))]


def test_rebalance_by_load_spreads_heavy_slots_of_an_even_table() -> None:
    view = formed(3, 3)
    assert rebalance(view) == []
    heavy = [0] * SLOTS
    heavy[0] = heavy[1] = heavy[2] = 100
    steps = rebalance(view, heavy)
    assert sum(len(step.slots) for step in steps) == 2
    assert {step.target for step in steps} == {2, 3}


# --- properties -------------------------------------------------------------------------------------------------------

OWNERS = st.lists(st.integers(1, 6), min_size=1, max_size=60)
GROUPS = st.sets(st.integers(1, 7), min_size=1, max_size=6)


def apply_moves(owners: list[int], moves: dict[tuple[int, int], tuple[int, ...]]) -> list[int]:
    after = list(owners)
    for (source, target), slots in moves.items():
        assert source != target
        assert all(low < high for low, high in pairwise(slots))
        for slot in slots:
            assert after[slot] == source
            after[slot] = target
    return after


@given(OWNERS, GROUPS)
@settings(max_examples=400, deadline=None)
def test_slots_become_even_by_the_fewest_moves(owners: list[int], groups: set[int]) -> None:
    moves = even_moves(owners, groups)
    after = Counter(apply_moves(owners, moves))
    assert set(after) <= groups
    assert max(after.values()) - min(after[group] for group in groups) <= 1
    counts = dict.fromkeys(groups, 0) | Counter(owners)
    assert sum(map(len, moves.values())) == fewest_moves(counts, sorted(groups))
    assert even_moves(apply_moves(owners, moves), groups) == {}


@given(OWNERS, GROUPS, st.data())
@settings(max_examples=400, deadline=None)
def test_replanning_after_some_slot_moves_yields_the_remaining_moves(
    owners: list[int], groups: set[int], data: st.DataObject
) -> None:
    """Planning again after some slot moves yields the remaining moves, so no slot moves back and forth."""
    moves = even_moves(owners, groups)
    done = {
        pair: tuple(slot for slot in slots if data.draw(st.booleans(), label=str(slot)))
        for pair, slots in moves.items()
    }
    left = {pair: tuple(slot for slot in slots if slot not in done[pair]) for pair, slots in moves.items()}
    assert even_moves(apply_moves(owners, done), groups) == {pair: slots for pair, slots in left.items() if slots}


@given(st.dictionaries(st.integers(1, 9), st.integers(0, 30), min_size=1))
@settings(deadline=None)
def test_slot_quotas_differ_by_at_most_one(counts: dict[int, int]) -> None:
    total = sum(counts.values())
    quota = quotas(counts, total)
    assert sum(quota.values()) == total
    assert max(quota.values()) - min(quota.values()) <= 1
    assert quotas(dict(reversed(counts.items())), total) == quota


@given(OWNERS, st.data())
@settings(max_examples=300, deadline=None)
def test_load_based_moves_never_increase_the_imbalance(owners: list[int], data: st.DataObject) -> None:
    groups = set(owners) | data.draw(GROUPS)
    weights = [data.draw(st.sampled_from([0, 0, 1, 2, 5, 100, 1_000])) for _ in owners]
    moves = load_moves(owners, groups, weights)
    after = apply_moves(owners, moves)
    taken = {slot for slots in moves.values() for slot in slots}
    assert all(weights[slot] for slot in taken)

    def loads(table: list[int]) -> dict[int, int]:
        return {group: sum(w for w, owner in zip(weights, table, strict=True) if owner == group) for group in groups}

    before, now = loads(owners), loads(after)
    average = sum(weights) / len(groups)
    assert sum(now.values()) == sum(before.values())
    assert max(now.values()) <= max(before.values())
    assert max(now.values()) - min(now.values()) <= max(before.values()) - min(before.values())
    # Either it is even within the tolerance, or no slot that is still where it was would lessen the difference of the
    # heaviest and the lightest.
    heavy = max(groups, key=lambda group: (now[group], -group))
    light = min(groups, key=lambda group: (now[group], group))
    left = [weights[slot] for slot, owner in enumerate(after) if owner == heavy and slot not in taken and weights[slot]]
    assert now[heavy] <= average * 1.02 or all(weight >= now[heavy] - now[light] for weight in left)
    assert load_moves(owners, sorted(groups, reverse=True), weights) == moves


def test_load_based_rebalance_moves_one_heavy_slot_instead_of_many_light_ones() -> None:
    owners = [1] * 50 + [2] * 50
    weights = [1] * 100
    weights[7] = weights[8] = 1_000
    moves = load_moves(owners, [1, 2], weights)
    assert sum(map(len, moves.values())) == 1


def test_planning_slot_moves_with_missing_groups_raises_invariant_violation() -> None:
    with pytest.raises(InvariantViolation):
        even_moves([1, 1], [])
    with pytest.raises(InvariantViolation):
        load_moves([1, 3], [1, 2], [1, 1])


@pytest.mark.slow
@given(st.integers(1, 9), st.integers(1, 4), st.data())
@settings(max_examples=200, deadline=None)
def test_join_and_leave_plans_balance_slots_with_minimal_movement(
    nodes: int, replication: int, data: st.DataObject
) -> None:
    view = formed(nodes, replication)
    highest = nodes
    for _ in range(data.draw(st.integers(1, 3))):
        staying = len(view.staying)
        joins = data.draw(st.booleans()) or staying <= max(replication, 1)
        if joins:
            highest += 1
            changed = joining(view, highest)
        else:
            changed = leaving(view, data.draw(st.sampled_from(view.staying)))
        plan = complete_plan(changed)
        assert plan == complete_plan(changed)
        assert plan[-1] == Finish(1)
        assert plan[: len(next_steps(changed))] == next_steps(changed)
        owners = list(changed.owners)
        for step in plan:
            if isinstance(step, MoveSlots):
                for slot in step.slots:
                    assert owners[slot] == step.source
                    owners[slot] = step.target
        counts = Counter(owners)
        assert set(counts) <= set(changed.staying)
        assert max(counts.values()) - min(counts[group] for group in changed.staying) <= 1
        total = sum(len(step.slots) for step in plan if isinstance(step, MoveSlots))
        before = dict.fromkeys(changed.staying, 0) | Counter(changed.owners)
        assert total == fewest_moves(before, list(changed.staying))
        view = replace(
            formed(1, replication),
            nodes=tuple(map(MemberView, changed.staying)),
            groups=groups_of(Ring(changed.staying), replication),
            owners=tuple(owners),
            meta_voters=changed.staying[:7],
            meta_learners=changed.staying[7:],
        )
