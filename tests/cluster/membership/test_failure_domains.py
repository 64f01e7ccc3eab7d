"""Failure domains in simulated nodes: upgrades, late initial members, and machines that join and leave."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from msgspec import convert

from iotdb_cluster.cluster.config import Settings
from iotdb_cluster.cluster.membership import registration, upgrade_guard
from iotdb_cluster.common.nodetool import Placement
from iotdb_cluster.meta import LEVEL, META_GROUP, META_VOTERS_MAX, commands
from iotdb_cluster.meta.cluster import DOMAINS_LEVEL
from iotdb_cluster.operations.findings import placement_findings
from tests.simulator.client import InsertRow
from tests.simulator.nodes import node_name, until_serving
from tests.simulator.topology import Topology, check_placement
from tests.support.simulated_cluster import Trial

pytestmark = pytest.mark.slow


class Machines(Trial):
    """A simulated cluster whose node i runs on host `hosts[i - 1]`. Initial members in `late` start later."""

    removes = True

    def __init__(self, hosts: str, nodes: int, late: tuple[int, ...] = (), **changes: Any) -> None:
        self.topology = Topology({node_name(number): host for number, host in enumerate(hosts, 1)})
        self.late = late
        super().__init__(1, nodes, **changes)

    def settings(self, number: int) -> Settings:
        return replace(super().settings(number), **self.topology.settings(node_name(number)))

    def add(self, number: int) -> None:
        if number not in self.late:
            super().add(number)

    def until_serving(self) -> None:
        self.run(until_serving(self.world, [node_name(number) for number in self.numbers if number not in self.late]))

    def write(self) -> None:
        for number in range(self.written.count(), self.written.count() + 8):
            self.run(self.written.insert(self.client(self.numbers[0]), "root.db.d.s", 1_000 * number, 1.5))

    def settle(self) -> None:
        """Wait for the running change, then check the placement and the meta group's Raft configuration."""
        self.until(lambda: self.state().change is None, 120_000)
        check_placement(self.state(), self.topology)
        voters = self.groups(META_GROUP)[self.leader(META_GROUP)].raw.configuration.incoming
        assert set(voters) == {replica.node for replica in self.record(META_GROUP).voters}

    def layout(self) -> Any:
        return self.state().groups, self.record(META_GROUP), self.state().table.dump()

    def findings(self) -> list[tuple[bool, str, str]]:
        return list(placement_findings(convert(self.send_command(1, "placement"), Placement)))


def test_an_upgrade_moves_nothing_until_rebalance(monkeypatch: pytest.MonkeyPatch) -> None:
    async def ring_layout(_: object, command: commands.Bootstrap, __: object) -> commands.Bootstrap:
        return command

    # The nodes only pretend to be old, and would refuse each other. Full restarts have their own tests.
    monkeypatch.setattr(upgrade_guard, "needs_full_restart", lambda _: False)
    monkeypatch.setattr(upgrade_guard, "possibly_outdated", lambda _: [])
    with monkeypatch.context() as release:
        release.setattr(registration, "LEVEL", DOMAINS_LEVEL - 1)
        release.setattr(registration.Registration, "_placed", ring_layout)
        trial = Machines("aaabc", 5)
    with trial:
        trial.write()
        before = trial.layout()
        assert not any(any(node.labels) for node in trial.state().nodes)  # older releases would not store them
        assert "older release" in trial.send_command(1, "remove-node", target="1,2")["error"]
        trial.topology.zones = dict.fromkeys(trial.topology.hosts, "new")
        for number in trial.numbers:
            trial.crash_and_restart(number, 100)
            trial.until_serving()
        trial.until(lambda: all(node.labels.zone == "new" for node in trial.state().nodes))
        trial.simulation.run_until(3_000)
        assert (trial.state().level, trial.state().change, trial.layout()) == (LEVEL, None, before)
        what = "losing host a would lose a quorum (the meta group, group 1, group 2, group 5)"
        assert trial.findings() == [(True, what, "run iotdb nodetool rebalance")]
        assert trial.send_command(1, "rebalance", dry_run=True)["steps"]
        assert trial.layout() == before

        assert trial.send_command(1, "rebalance")["change"]
        trial.settle()
        assert (trial.findings(), trial.state().table.dump()) == ([], before[2])
        assert trial.send_command(1, "rebalance")["change"] == 0
        for number in (1, 2, 3):
            trial.lose(number)
        trial.write()
        trial.verify()


def test_an_initial_member_that_starts_late_is_placed_by_its_labels() -> None:
    with Machines("abca", 4, late=(4,)) as trial:
        trial.late = ()
        trial.add(4)
        trial.until(lambda: all(node.registered for node in trial.state().nodes))
        trial.settle()


def test_all_nodes_of_a_host_join_or_leave_in_one_membership_change() -> None:
    with Machines("aabcdd", 4) as trial:
        trial.write()
        trial.add(5)
        trial.add(6)
        trial.until(lambda: trial.state().change is not None)
        change = trial.state().change
        trial.until(lambda: len(trial.state().nodes) == 6)
        assert trial.state().change == change
        trial.settle()

        assert "whose hosts are: a, b, c, d" in trial.send_command(3, "remove-node", target="host=e")["error"]
        held = {replica.id for group in trial.state().groups for replica in group.replicas}
        response = trial.send_command(3, "remove-node", target="host=a")
        assert [(row["node"], row["dead"]) for row in response["removed"]] == [(1, False), (2, False)]

        def nothing_moves_to_them() -> bool:
            state = trial.nodes[3].context.meta.state
            assert all(r.id in held or r.node > 2 for group in state.groups for r in group.replicas)
            assert all(move.target > 2 for move in state.moves)
            return len(state.nodes) == 4

        trial.until(nothing_moves_to_them, 120_000)
        trial.until(lambda: set(trial.removed()) == {1, 2})
        trial.numbers = [3, 4, 5, 6]
        trial.settle()
        trial.verify()


def test_a_node_catches_up_from_a_leader_that_joined_while_it_was_down() -> None:
    with Machines("abcd", 3) as trial:
        trial.crash(3)
        trial.add(4)
        trial.until(lambda: 4 in [replica.node for replica in trial.record(META_GROUP).voters])
        trial.until(lambda: trial.state().change is None)  # during the join, node 4 may lose the election
        leader = trial.leader(META_GROUP)
        driver, group = trial.nodes[leader].context.driver, trial.groups(META_GROUP)[leader]
        trial.simulation.run_as(node_name(leader), driver.transfer_leader, group, 4)
        trial.until(lambda: trial.leader(META_GROUP) == 4)
        trial.restart(3)
        trial.until_serving()
        trial.settle()


def test_learner_replaces_a_voter_that_leaves_the_meta_group() -> None:
    with Machines("abcdefgh", 8) as trial:
        trial.until(lambda: len(trial.groups(META_GROUP)[1].raw.configuration.incoming) == META_VOTERS_MAX)
        leaving = trial.record(META_GROUP).voters[0].node
        trial.numbers.remove(leaving)
        assert not trial.send_command(trial.numbers[0], "remove-node", target=str(leaving))["dead"]
        trial.until(lambda: leaving in trial.removed(), 120_000)
        trial.settle()
        assert [replica.node for replica in trial.record(META_GROUP).voters] == trial.numbers


def test_a_learner_that_is_down_is_not_chosen_to_replace_a_voter() -> None:
    with Machines("abcdefghi", 9, replication=1) as trial:
        trial.until(lambda: len(trial.groups(META_GROUP)[1].raw.configuration.incoming) == META_VOTERS_MAX)
        trial.crash(8)
        trial.simulation.run_until(3_000)
        trial.send_command(1, "remove-node", target="7")
        trial.until(lambda: bool(trial.state().moves), 10_000)
        assert [replica.node for replica in trial.record(META_GROUP).voters] == [1, 2, 3, 4, 5, 6, 9]


def test_a_partition_that_begins_during_a_join_has_shards_for_the_new_nodes() -> None:
    with Machines("abcabc", 3, shard_min_devices=1) as trial:
        for number in (4, 5, 6):
            trial.add(number)
        trial.until(lambda: len(trial.nodes[1].context.meta.state.nodes) == 6)
        assert set(trial.state().table.owners) == {1, 2, 3}
        rows = [InsertRow(f"root.db.d{number}", 1, {"s": 1.5}) for number in range(12)]
        trial.run(trial.client(1).insert_records(rows))
        trial.settle()
        held = trial.nodes[1].membership.controller.slot_usage
        slots = [trial.run(held(group)) for group in range(1, 7)]
        assert [sum(shards for _, shards, *_ in rows) for rows in slots] == [1] * 6
