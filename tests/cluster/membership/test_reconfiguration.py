"""Replicas move between nodes under load. A crash at any step loses no data, and old replicas are deleted."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from iotdb_cluster.cluster.membership.controller import MembershipController
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.meta import commands
from iotdb_cluster.raft import ConfChange, ConfChangeSingle, ConfChangeType, ConfState
from tests.simulator.nodes import node_name
from tests.support.simulated_cluster import LoadedTrial

NODES = 4


@pytest.fixture(autouse=True)
def no_plans(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable the membership controller, which would undo the placements that the tests choose."""

    async def idle(_: MembershipController) -> None:
        await asyncio.Event().wait()

    monkeypatch.setattr(MembershipController, "run", idle)


class Trial(LoadedTrial):
    """Four nodes under load, whose groups change."""

    def __init__(self, seed: int, nodes: int = NODES, **changes: Any) -> None:
        super().__init__(seed, nodes, **changes)

    def begin(self) -> None:
        """Start a membership change, because replicas can be moved only during one."""
        slot = self.state().table.slots_of(1)[0]
        self.decide(commands.Rebalance([(1, 2, [slot])]))

    def shift(self, number: int, add: int, remove: int) -> None:
        """Request that a group's replica moves from node `remove` to node `add`."""
        leaving = self.record(number).replica_of(remove)
        assert leaving is not None
        self.decide(commands.ShiftGroup(number, [add], [leaving.id]))

    def dead(self, number: int) -> list[int]:
        """Return the ids of a group's replicas on lost nodes."""
        return [replica.id for replica in self.record(number).replicas if replica.node not in self.numbers]

    def force(self, number: int, accept_loss: bool = False) -> None:
        """Force a group into its next generation without its lost replicas."""
        generation, dead = self.record(number).generation + 1, self.dead(number)
        self.decide(commands.ForceGroup(number, generation, dead, accept_loss))


@pytest.mark.slow
def test_replicas_including_leaders_move_to_other_nodes_without_data_loss() -> None:
    with Trial(1) as trial:
        trial.begin()
        gone = []
        for number, add, remove in ((1, 4, 1), (2, 1, 3), (4, 3, 4)):
            leaving = trial.record(number).replica_of(remove)
            assert leaving is not None
            gone.append((remove, leaving.id))
            trial.shift(number, add, remove)
        trial.until(lambda: all(trial.is_reconfigured(number) for number in (1, 2, 3, 4)))
        trial.until(lambda: all(trial.deleted(node, replica) for node, replica in gone))
        assert set(trial.record(1).nodes) == {2, 3, 4}
        trial.restart_all()  # the new configuration must be durable
        trial.until(lambda: all(trial.is_reconfigured(number) for number in (1, 2, 3, 4)))
        assert all(trial.deleted(node, replica) for node, replica in gone)
        trial.verify()


def _learner(trial: Trial, number: int) -> bool:
    return any(group.raw.configuration.learners for group in trial.groups(number).values())


def _joint(trial: Trial, number: int) -> bool:
    return any(group.raw.configuration.joint for group in trial.groups(number).values())


def _agreed(trial: Trial, number: int) -> bool:
    """Return whether the Raft leader has the target configuration."""
    target = sorted(replica.id for replica in trial.record(number).target)
    leader = trial.groups(number).get(trial.leader(number))
    return leader is not None and leader.raw.conf_state == ConfState(tuple(target))


def _settled(trial: Trial, number: int) -> bool:
    return trial.record(number).settled


@pytest.mark.slow
@pytest.mark.parametrize("number", [0, 1])
def test_leader_steps_down_when_it_applies_its_own_removal(number: int) -> None:
    """A leader steps down when it applies its own removal from the group.

    This happens to a leader elected with its own removal in its log. The others must elect a new one.
    """
    with Trial(78) as trial:
        node = trial.leader(number)
        group = trial.groups(number)[node]
        removal = ConfChange((ConfChangeSingle(ConfChangeType.REMOVE_NODE, group.replica),))
        trial.nodes[node].context.driver.propose_change(group, removal)
        trial.until(lambda: group.replica not in group.raw.configuration.voters, 5_000)
        assert not group.leads
        trial.until(lambda: trial.leader(number) not in (0, node), 10_000)


PHASES = {"learner": _learner, "joint": _joint, "agreed": _agreed, "told": _settled}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("victim", "replication"), [("leader", 3), ("joiner", 3), ("leaver", 3), ("all", 3), ("all", 2), ("leader", 2)]
)
def test_crash_at_any_step_of_a_replica_move_loses_no_data(victim: str, replication: int) -> None:
    with Trial(len(victim) * 10 + replication, replication=replication) as trial:
        trial.begin()
        gone = []
        for number, reached in enumerate(PHASES.values(), 1):
            record = trial.record(number)
            free = [node for node in range(1, NODES + 1) if node not in record.nodes]
            leaving = record.replica_of(trial.leader(number)) or record.replicas[-1]
            gone.append((leaving.node, leaving.id))
            trial.shift(number, free[0], leaving.node)
            trial.until(lambda reached=reached, number=number: reached(trial, number))  # type: ignore[misc]
            if victim == "all":
                trial.restart_all()
            else:
                hit = {"leader": trial.leader(number) or leaving.node, "joiner": free[0], "leaver": leaving.node}
                trial.crash_and_restart(hit[victim], trial.random.uniform(100, 5_000))
            trial.until(lambda number=number: trial.is_reconfigured(number))  # type: ignore[misc]
        trial.until(lambda: all(trial.deleted(node, replica) for node, replica in gone))
        trial.restart_all()
        assert all(trial.deleted(node, replica) for node, replica in gone)
        trial.verify()


@pytest.mark.slow
def test_sole_replica_moves_between_nodes_without_data_loss() -> None:
    with Trial(5, replication=1) as trial:
        trial.begin()
        for number, path in ((1, (2, 3, 1)), (3, (4,)), (4, (2,))):
            for add in path:
                (replica,) = trial.record(number).replicas
                trial.shift(number, add, replica.node)
                trial.until(lambda number=number: trial.is_reconfigured(number))  # type: ignore[misc]
                old_replica = (replica.node, replica.id)
                trial.until(lambda old_replica=old_replica: trial.deleted(*old_replica))  # type: ignore[misc]
        assert trial.record(1).nodes == (1,)
        trial.restart_all()
        trial.verify()


@pytest.mark.slow
def test_group_that_lost_half_its_replicas_recovers_when_forced() -> None:
    with Trial(7, replication=2) as trial:
        trial.simulation.run_until(2_000)
        trial.begin()
        trial.lose(1)
        for number in (1, 4):  # group 1 lost its header, and group 4 its other replica
            trial.force(number)
            trial.until(lambda number=number: trial.leader(number) != 0)  # type: ignore[misc]
        trial.simulation.run_until(1_000)
        trial.restart_all()
        trial.simulation.run_until(1_000)
        for number, add in ((1, 3), (4, 2)):  # a new replica never sees the previous generation
            trial.decide(commands.ShiftGroup(number, [add], []))
            trial.until(lambda number=number: trial.is_reconfigured(number))  # type: ignore[misc]
        trial.verify()


@pytest.mark.slow
def test_forced_recovery_can_be_repeated_after_a_survivor_dies() -> None:
    with Trial(9, replication=4, nodes=7) as trial:
        trial.simulation.run_until(2_000)
        first, second, third = trial.record(1).nodes[1:]
        trial.lose(first)
        trial.lose(second)
        dead = trial.dead(1)
        trial.lose(third)
        trial.decide(commands.ForceGroup(1, 2, dead, accept_loss=False))
        trial.simulation.run_until(5_000)
        assert not trial.leader(1)
        with pytest.raises(
            CallerError, match=r"were a majority of .* accept the loss with --accept-loss"
        ):  # the third node may have had the only copy of an entry
            trial.force(1)
        trial.force(1, accept_loss=True)
        trial.until(lambda: trial.leader(1) != 0, 20_000)
        assert {group.generation for group in trial.groups(1).values()} == {3}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_forced_recovery_with_several_survivors_keeps_acknowledged_writes(seed: int) -> None:
    with Trial(20 + seed, replication=4, nodes=5) as trial:
        trial.simulation.run_until(2_000)
        for node in trial.random.sample(trial.record(1).nodes, 2):
            trial.lose(node)
            trial.simulation.run_until(trial.random.uniform(0, 300))
        groups = [number for number in range(1, 6) if len(trial.dead(number)) == 2]
        for number in groups:
            trial.force(number)
        trial.restart_all()
        trial.until(lambda: all(trial.is_reconfigured(number) for number in groups))
        trial.verify()


@pytest.mark.slow
def test_survivor_never_rejoins_the_old_generation_after_reporting_its_log_end() -> None:
    """A replica that reported its log end for a forced recovery never rejoins the old generation.

    This holds even if the node restarts at once and is cut off from the meta group.
    """
    with Trial(77, replication=2) as trial:
        trial.simulation.run_until(1_000)
        trial.begin()
        trial.lose(2)
        trial.simulation.run_until(1_000)
        replica = trial.record(1).replica_of(1)
        recovery = trial.nodes[1]._replicas._recovery
        assert replica is not None
        assert recovery is not None
        trial.force(1)
        trial.until(lambda: replica.id in recovery._stopped)
        trial.simulation.network.partition({node_name(1)}, {node_name(3), node_name(4)})
        trial.crash_and_restart(1, 100)
        trial.until(lambda: 1 in trial.groups(1))
        assert trial.groups(1)[1].generation == 2
        trial.simulation.network.heal()
        trial.force(2)
        trial.verify()
