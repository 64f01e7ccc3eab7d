"""Joins and removals under write load lose no data, even if nodes crash during them."""

from __future__ import annotations

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import SLOTS
from iotdb_cluster.meta import ReplicaRole
from iotdb_cluster.raft import ConfState
from tests.simulator.nodes import META_PORT, node_name
from tests.support.simulated_cluster import LoadedTrial

pytestmark = pytest.mark.slow


class Trial(LoadedTrial):
    """Three simulated nodes under load, with methods to add and remove nodes."""

    removes = True

    def join(self, number: int) -> None:
        """Start a new node without waiting for its join to finish."""
        self.add(number)
        self.until(lambda: number in self.nodes and self.nodes[number].built)
        self.numbers.append(number)

    def remove(self, number: int) -> None:
        """Request the removal of a node through the first node that responds."""
        for through in self.numbers:
            try:
                self.send_command(through, "remove-node", target=f"{node_name(number)}:{META_PORT}")
            except CallerError:
                continue
            return
        raise AssertionError(f"no member removes node {number}")

    def leave(self, number: int) -> None:
        self.remove(number)
        self.numbers.remove(number)

    def finished(self) -> bool:
        """Return whether no change is running and all groups have the members that the meta state lists."""
        state = self.state()
        if state.change is not None or not all(self.is_reconfigured(group.id) for group in state.groups):
            return False
        record = state.meta_group
        assert record is not None
        voters = tuple(sorted(replica.id for replica in record.replicas if replica.role is ReplicaRole.VOTER))
        return all(group.raw.conf_state == ConfState(voters) for group in self.groups(0).values())

    def check(self) -> None:
        state = self.state()
        assert [node.id for node in state.nodes] == [group.id for group in state.groups]
        counts = state.table.counts()
        assert max(counts.values()) - min(counts.values()) <= 1
        assert sum(counts.values()) == SLOTS
        self.verify()


def test_joins_and_removals_keep_all_data_and_balance_the_slots() -> None:
    with Trial(1) as trial:
        for number in (4, 5):
            trial.join(number)
            trial.until(trial.finished, 300_000)
        trial.leave(1)
        trial.until(trial.finished, 300_000)
        trial.until(lambda: 1 in trial.removed())
        trial.lose(2)
        trial.simulation.run_until(5_000)
        trial.remove(2)
        trial.until(trial.finished, 300_000)
        trial.check()
        assert [node.id for node in trial.state().nodes] == [3, 4, 5]


def _finish_with_crashes(trial: Trial, crashes: int) -> None:
    """Crash and restart random nodes one at a time, then wait for the running change to finish."""
    for _ in range(crashes):
        trial.simulation.run_until(trial.random.uniform(200, 6_000))
        victims = [number for number in trial.numbers if trial.is_up(number)]
        trial.crash_and_restart(trial.random.choice(victims), trial.random.uniform(100, 4_000))
    trial.until(trial.finished, 600_000)


@pytest.mark.parametrize(("seed", "replication"), [(11, 3), (12, 2), (13, 1)])
def test_membership_changes_finish_despite_random_crashes(seed: int, replication: int) -> None:
    with Trial(seed, replication=replication) as trial:
        trial.join(4)
        _finish_with_crashes(trial, 4)
        trial.leave(trial.random.choice([1, 2, 3]))
        _finish_with_crashes(trial, 4)
        trial.check()
