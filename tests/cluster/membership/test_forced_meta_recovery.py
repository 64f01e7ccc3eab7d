"""Forced recovery after the meta group or a data group has lost its majority."""

from __future__ import annotations

import asyncio
import contextlib
import json
from typing import Any

import pytest

from iotdb_cluster.cluster.membership.forced_meta_recovery import CHECK_MS
from iotdb_cluster.cluster.transport import messages
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.meta import LEVEL, META_GROUP, commands
from tests.simulator.nodes import node_address, node_name, nodetool_port, send_nodetool_command
from tests.support.simulated_cluster import LoadedTrial

pytestmark = pytest.mark.slow

COMMAND = "force-meta"


class RecoveryTrial(LoadedTrial):
    """A simulated cluster under load, with helpers for forced recovery."""

    removes = True

    def refused(self, node: int, text: str, group: int = 0) -> None:
        response = self.send_command(node, "force-group", group=group) if group else self.send_command(node, COMMAND)
        assert response["code"] == 504
        assert text in response["error"]

    def force(self, node: int, accept_loss: bool = False) -> None:
        response = self.send_command(node, COMMAND, accept_loss=accept_loss)
        assert response.get("node") == node, response
        self.settled(node)

    def log_end(self, node: int) -> tuple[int, int]:
        """Return the last term and index of a node's meta log."""
        log = self.groups(META_GROUP)[node].log
        return log.term(log.last_index()), log.last_index()

    def begin_and_crash(self, winner: int, victim: int) -> None:
        """Send force-meta to `winner`, and crash and restart `victim` while the command runs."""

        async def send_command() -> None:
            with contextlib.suppress(CallerError):
                await send_nodetool_command(self.world, node_name(winner), COMMAND)

        self.simulation.spawn(send_command())
        self.simulation.run_until(
            lambda: self.groups(META_GROUP).keys() != {1, 3}, 20_000
        )  # one of them has left the old generation
        self.simulation.run_until(self.random.uniform(0, 60))
        self.crash_and_restart(victim, 500)

    def force_groups(self, through: int, lost: list[int]) -> None:
        """Force every data group to continue without the lost nodes, which were its majority."""
        self.refused(through, "data group 77 does not exist", group=77)
        for group in self.state().groups:
            self.refused(
                through, "would be lost; bring one back, or accept the loss with --accept-loss", group=group.id
            )
            forced = self.send_command(through, "force-group", group=group.id, accept_loss=True)
            assert sorted(forced["left_out"]) == sorted(lost), forced
            self.refused(
                through, f"every member of group {group.id} is reachable: no forced recovery is needed", group=group.id
            )

    def accept(self) -> None:
        """Mark all points acknowledged so far as possibly lost."""
        for series, points in self.written.acknowledged.items():
            self.written.maybe.setdefault(series, {}).update(points)
        self.written.acknowledged.clear()

    def settled(self, node: int) -> None:
        """Wait until all survivors are voters of the meta group and `node`'s meta state agrees."""

        def is_settled() -> bool:
            groups, survivor = self.groups(META_GROUP), self.nodes.get(node)
            record = survivor.context.meta.state.meta_group if survivor is not None and survivor.built else None
            return (
                record is not None
                and set(record.nodes) == set(self.numbers) == set(groups)
                and all(group.generation == record.generation for group in groups.values())
                and all(sorted(group.raw.conf_state.voters) == self.numbers for group in groups.values())
                and record.settled
            )

        self.until(is_settled)

    def remove(self, through: int, node: int) -> None:
        response = self.send_command(through, "remove-node", target=str(node))
        assert response.get("dead"), response
        self.until(lambda: self.state().node(node) is None and self.state().change is None, 240_000)

    def lose_the_other(self) -> None:
        """Permanently crash node 2 of a two-node cluster."""
        self.simulation.run_until(2_000)
        self.lose(2)
        self.simulation.run_until(2_000)

    def wait_for_writes(self) -> None:
        before = self.written.count()
        self.until(lambda: self.written.count() > before + 10)


def test_force_meta_recovers_a_two_node_cluster_after_losing_one_node() -> None:
    with RecoveryTrial(1, replication=2, nodes=2) as trial:
        trial.refused(1, "every member of the meta group is reachable: no forced recovery is needed")
        trial.lose_the_other()
        trial.force(1)
        assert trial.record(META_GROUP).generation == 2
        trial.remove(1, 2)
        trial.wait_for_writes()
        trial.restart_all()
        assert trial.record(META_GROUP).generation == 2
        trial.wait_for_writes()
        trial.verify()


def test_force_meta_completes_if_the_client_disconnects() -> None:
    with RecoveryTrial(3, replication=2, nodes=2) as trial:
        trial.lose_the_other()
        connection = trial.world.network.connect(node_name(1), nodetool_port(node_name(1)), asyncio.Protocol, 5_000)
        transport, _ = trial.simulation.run(connection)
        transport.write(json.dumps({"command": COMMAND}).encode() + b"\n")
        trial.simulation.run_until(lambda: 1 not in trial.groups(META_GROUP), 60_000)
        transport.abort()
        trial.settled(1)
        assert trial.record(META_GROUP).generation == 2
        trial.remove(1, 2)
        trial.wait_for_writes()


def test_node_that_joins_right_after_force_meta_is_not_marked_dead() -> None:
    """A node that joins right after `force-meta` is not marked as dead.

    The new node replaces the dead one, and recording the recovery must not confuse the two.
    """
    with RecoveryTrial(4, replication=2, nodes=2) as trial:
        trial.lose_the_other()
        node = trial.nodes[1].context
        join_request = messages.JoinRequest(
            node_address("node3"), 303, 1, LEVEL, node.settings.bootstrap_values(), replaces=2
        )

        async def join() -> dict[str, Any]:
            while True:
                with contextlib.suppress(CallerError):
                    response = await node.send(1, messages.JOIN, join_request, 5_000)
                    if "busy" not in response:
                        return dict(response)
                await asyncio.sleep(0.01)

        joining = trial.simulation.spawn(join())
        response = trial.send_command(1, COMMAND)
        assert response.get("node") == 1, response
        trial.until(lambda: joining.done() and trial.record(META_GROUP).generation == 2)
        newcomer = trial.state().node(joining.result()["node"])
        assert newcomer is not None
        assert not newcomer.dead


def test_recovery_after_losing_two_of_three_nodes_requires_accept_loss() -> None:
    with RecoveryTrial(2, replication=3, nodes=3) as trial:
        trial.simulation.run_until(1_000)
        lost = [node for node in (1, 2, 3) if node != trial.leader(META_GROUP)]
        trial.lose(lost[0])
        (survivor,) = set(trial.numbers) - {lost[1]}
        trial.simulation.run_until(1_000)
        trial.refused(survivor, "a majority of the meta group is alive: no forced recovery is needed")
        trial.lose(lost[1])
        trial.simulation.run_until(1_000)
        trial.refused(survivor, f"unreachable nodes {sorted(lost)} were a majority of the members [1, 2, 3]")
        trial.refused(survivor, "or accept the loss with --accept-loss")
        trial.force(survivor, accept_loss=True)
        trial.decide(commands.SetTtl("root.shape0", 1_000_000_000_000))
        with pytest.raises(CallerError, match="recovered by force-meta without it"):
            trial.decide(commands.RegisterNode(lost[0], 0, 9, trial.state().nodes[lost[0] - 1].address, 1))
        for node in lost:  # they are a majority of the old generation
            trial.restart(node)
        trial.until(lambda: sorted(trial.removed()) == sorted(lost))
        trial.settled(survivor)
        group = trial.state().database_of("root.shape0.d1")
        assert group is not None
        assert group.ttl_ms == 1_000_000_000_000
        trial.force_groups(survivor, lost)
        for node in lost:
            trial.remove(survivor, node)
        trial.wait_for_writes()
        trial.restart_all()
        trial.wait_for_writes()


@pytest.mark.parametrize("seed", range(2))
def test_force_meta_chooses_the_longest_log_despite_a_crash(seed: int) -> None:
    with RecoveryTrial(10 + seed, replication=2, nodes=4) as trial:
        trial.simulation.run_until(1_000)
        for node in trial.random.sample((2, 4), 2):
            trial.lose(node)
            trial.simulation.run_until(trial.random.uniform(0, 300))
        trial.simulation.run_until(2_000)
        ends = {node: trial.log_end(node) for node in (1, 3)}
        winner = max(ends, key=lambda node: (ends[node], -node))
        if len(set(ends.values())) == 2:
            trial.refused(4 - winner, f"run it on node {winner}")
        trial.begin_and_crash(winner, winner if seed % 2 else 4 - winner)
        trial.until(lambda: trial.groups(META_GROUP).keys() == {1, 3})
        if trial.groups(META_GROUP)[winner].generation == 1:
            trial.force(winner)
        trial.settled(winner)
        for node in (2, 4):
            trial.remove(1, node)
        trial.wait_for_writes()
        trial.restart_all()
        trial.verify()


def follow_and_lose(trial: RecoveryTrial, among: tuple[int, ...]) -> list[int]:
    """Run force-meta and lose the winner before it records the recovery. Return the nodes that followed it."""
    ends = {node: trial.log_end(node) for node in among}
    winner = max(ends, key=lambda node: (ends[node], -node))
    left = [node for node in among if node != winner]

    async def send_command() -> None:
        with contextlib.suppress(CallerError):
            await send_nodetool_command(trial.world, node_name(winner), COMMAND, accept_loss=True)

    def followed() -> bool:
        groups = trial.groups(META_GROUP)
        return all(node in groups and groups[node].generation == 2 for node in left)

    trial.simulation.spawn(send_command())
    trial.until(followed)
    trial.lose(winner)
    return left


def test_follower_can_repeat_force_meta_after_the_recovering_node_is_lost(
    caplog: pytest.LogCaptureFixture,
) -> None:
    with RecoveryTrial(50, replication=2, nodes=5) as trial:
        trial.simulation.run_until(1_000)
        for node in (1, 3):
            trial.lose(node)
        trial.lose(trial.leader(META_GROUP) or 2)
        trial.simulation.run_until(2_000)
        (left,) = follow_and_lose(trial, tuple(trial.numbers))
        text = "run iotdb nodetool force-meta --accept-loss on this node"
        assert text not in caplog.text
        trial.simulation.run_until(3 * CHECK_MS)
        assert text in caplog.text
        trial.refused(left, text)
        trial.crash_and_restart(left, 500)
        trial.until(lambda: left in trial.groups(META_GROUP))
        trial.force(left, accept_loss=True)
        assert trial.groups(META_GROUP)[left].generation == 3
        assert [node.id for node in trial.state().nodes if not node.dead] == [left]
        caplog.clear()
        trial.simulation.run_until(3 * CHECK_MS)
        assert text not in caplog.text


def test_force_meta_is_rejected_once_the_missing_majority_returns() -> None:
    with RecoveryTrial(60, replication=3, nodes=5) as trial:
        trial.simulation.run_until(1_000)
        away = [1, 2, 3]
        for node in away:
            trial.crash(node)
        trial.simulation.run_until(2_000)
        (left,) = follow_and_lose(trial, (4, 5))
        for node in away:
            trial.restart(node)
        trial.until(lambda: trial.leader(META_GROUP) in away)
        response = trial.send_command(left, COMMAND, accept_loss=True)
        assert "nodes [1, 2, 3] are reachable" in response["error"], response
        trial.simulation.run_until(5_000)
        assert trial.leader(META_GROUP) in away
        assert not any(trial.state().is_excluded(node) for node in away)


@pytest.mark.parametrize("seed", range(2))
def test_concurrent_force_meta_commands_produce_one_meta_group(seed: int) -> None:
    with RecoveryTrial(20 + seed, replication=3, nodes=5) as trial:
        trial.simulation.run_until(1_000)
        for node in trial.random.sample(trial.numbers, 3):
            trial.lose(node)
        trial.simulation.run_until(2_000)
        responses: dict[int, dict[str, Any]] = {}

        async def send_command(node: int) -> None:
            await asyncio.sleep(trial.random.uniform(0, 0.02))
            responses[node] = await send_nodetool_command(trial.world, node_name(node), COMMAND, accept_loss=True)

        for node in trial.numbers:
            trial.simulation.spawn(send_command(node))
        trial.until(lambda: len(responses) == 2)
        begun = [node for node, response in responses.items() if "error" not in response]
        assert len(begun) <= 1, responses
        if not begun:
            again = {node: trial.send_command(node, COMMAND, accept_loss=True) for node in trial.numbers}
            begun = [node for node, response in again.items() if "error" not in response]
            assert len(begun) == 1, (responses, again)
        trial.settled(begun[0])
        assert len({group.generation for group in trial.groups(META_GROUP).values()}) == 1
        assert len([group for group in trial.groups(META_GROUP).values() if group.leads]) == 1


def test_removing_the_only_replica_with_accept_loss_resets_its_slots() -> None:
    with RecoveryTrial(30, replication=1, nodes=3) as trial:
        trial.simulation.run_until(2_000)
        owner, _ = trial.state().owner_of_slot(trial.state().slot_map.schema_slot_of("root.shape0"))
        victim = owner.id
        survivor, other = [node for node in trial.numbers if node != victim]
        trial.lose(victim)
        refusal = trial.send_command(survivor, "remove-node", target=str(victim))
        assert f"node {victim} holds the only copy of 333" in refusal["error"]
        assert "are dropped entirely (root.shape0" in refusal["error"]
        response = trial.send_command(other, "remove-node", target=str(victim), accept_loss=True)
        assert response["dead"]
        assert "root.shape0" in response["dropped"]
        trial.until(lambda: trial.state().change is None and not [
            group for group in trial.state().databases(dropping=True) if group.dropping
        ])  # fmt: skip
        trial.accept()
        trial.until(lambda: trial.written.count() > 60)
        trial.execute("DELETE FROM root.shape1.*.* WHERE time >= 100000000", survivor)
        trial.restart_all()
        trial.verify()
        status = trial.send_command(survivor, "migration")
        assert [loss[1:] for loss in status["losses"]] == [[victim, [victim], response["lost"]]]


def test_returning_old_majority_cannot_override_a_forced_group() -> None:
    """Lost nodes that return cannot override a group that was recovered with `force-group`.

    The returning nodes are still cluster members, and form a majority of the groups' previous generation.
    """
    with RecoveryTrial(40, replication=3, nodes=5) as trial:
        trial.simulation.run_until(2_000)
        trial.execute("CREATE SNAPSHOT FOR SCHEMA")  # without it, the isolated nodes would have no meta state
        lost = [1, 2]
        for node in lost:
            trial.lose(node)
        survivor = trial.numbers[0]
        gone = [(r.node, r.id) for number in (1, 5) for r in trial.record(number).replicas if r.node in lost]
        for number in (1, 5):
            response = trial.send_command(survivor, "force-group", group=number, accept_loss=True)
            assert response["generation"] == 2, response
        trial.accept()
        trial.until(lambda: trial.written.count() > 40)
        names = {node_name(node) for node in lost}
        trial.simulation.network.partition(names, {node_name(node) for node in trial.numbers} | {"client"})
        for node in lost:
            trial.restart(node)
        trial.until(lambda: set(lost) <= {node for node, group in trial.groups(1).items() if group.leader_node})
        assert {trial.groups(1)[node].generation for node in lost} == {1}  # unaware of the recovery
        trial.simulation.run_until(2_000)
        trial.simulation.network.heal()
        trial.until(lambda: all(trial.deleted(node, replica) for node, replica in gone))
        trial.numbers = sorted([*trial.numbers, *lost])
        response = trial.send_command(lost[0], "set-replication", replication=3)
        assert response["change"]
        trial.until(lambda: trial.state().change is None and all(map(trial.is_reconfigured, range(1, 6))), 240_000)
        assert {len(trial.record(number).nodes) for number in range(1, 6)} == {3}
        trial.restart_all()
        trial.verify()


class PartitionedTrial(RecoveryTrial):
    """A cluster that a network partition has split into two halves."""

    def __init__(self, seed: int, nodes: int) -> None:
        super().__init__(seed, replication=2, nodes=nodes)
        self.simulation.run_until(2_000)
        self.halves = self.initial_members[: nodes // 2], self.initial_members[nodes // 2 :]
        first, second = ({node_name(node) for node in half} for half in self.halves)
        self.simulation.network.partition(first, second)
        self.simulation.run_until(3_000)

    def force_half(self, half: tuple[int, ...], **fields: Any) -> list[dict[str, Any]]:
        """Send force-meta to the nodes of a half until one accepts, and return their responses."""
        responses: list[dict[str, Any]] = []
        for node in half:
            responses.append(self.send_command(node, COMMAND, **fields))
            if "error" not in responses[-1]:
                break
        return responses


@pytest.mark.parametrize("nodes", [2, 4])
def test_only_one_half_of_a_partition_can_force_meta_without_accept_loss(nodes: int) -> None:
    with PartitionedTrial(70, nodes) as trial:
        first, second = trial.halves
        refusals = trial.force_half(second)
        assert len(refusals) == len(second)
        message = "are half of the members" if nodes == 4 else "unreachable nodes [1] are half of the members"
        assert any(message in response["error"] for response in refusals), refusals
        assert "error" not in trial.force_half(first)[-1]
        trial.simulation.run_until(8_000)
        trial.simulation.network.heal()
        trial.until(lambda: sorted(trial.removed()) == sorted(second))
        trial.numbers = list(first)
        trial.settled(first[0])


@pytest.mark.parametrize("nodes", [2, 4])
def test_two_forced_halves_remain_separate_clusters_after_the_partition_heals(nodes: int) -> None:
    """Two halves of a cluster that each ran `force-meta` stay separate after the network heals.

    Accepting the loss on both sides leaves two clusters, and a restarted node stays in its own.
    """
    with PartitionedTrial(71, nodes) as trial:
        for half in trial.halves:
            assert "error" not in trial.force_half(half, accept_loss=True)[-1]
        trial.simulation.run_until(8_000)
        trial.simulation.network.heal()
        trial.simulation.run_until(3_000)
        trial.stop = True  # the rest depends on membership checks, not on writes
        trial.simulation.run_until(17_000)
        for half in trial.halves:
            trial.crash_and_restart(half[-1], 500)
        trial.simulation.run_until(30_000)
        assert trial.removed() == {}
        groups = trial.groups(META_GROUP)
        for half in trial.halves:
            assert {groups[node].leader_node for node in half} <= set(half)
            assert {groups[node].log.elected for node in half} <= set(half)


def test_a_new_node_joins_after_the_meta_group_was_forced() -> None:
    with RecoveryTrial(72, replication=2, nodes=2) as trial:
        trial.lose_the_other()
        trial.force(1)
        trial.remove(1, 2)
        trial.initial_members = (1,)
        trial.add(3)
        trial.numbers.append(3)
        trial.until_serving()
        trial.until(lambda: trial.state().change is None and trial.is_reconfigured(3), 240_000)
        trial.restart_all()
        trial.verify()
