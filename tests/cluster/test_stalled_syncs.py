"""Nothing takes effect before the state that it relies on is durable, however late a sync is."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from typing import Any

import pytest

from iotdb_cluster.cluster.log import CompactRecord
from iotdb_cluster.cluster.replicas import MetaMachine
from iotdb_cluster.cluster.transport import Deadline, messages
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.meta import commands
from iotdb_cluster.raft import ConfChange, ConfChangeSingle, ConfChangeType, ConfState, Entries, Message, RaftSnapshot
from iotdb_cluster.storage import MoveStage
from tests.raft.memory_log import MemoryLog
from tests.simulator.disk import PowerCut, SimulatedDisk
from tests.simulator.nodes import node_name
from tests.simulator.swarm import cheap_passwords
from tests.simulator.syncs import SlowSyncs
from tests.support.simulated_cluster import Trial

LEARNER = 999


@pytest.fixture(autouse=True)
def fast_logins() -> Any:
    with cheap_passwords():
        yield


def delay_log(trial: Trial, number: int) -> SlowSyncs:
    """Delay a node's log writes slightly, so that a later stall also holds the write that is under way."""
    syncs = trial.simulation.nodes[node_name(number)].syncs
    syncs.directories = "log"
    syncs.delay_ms = (1.0, 1.0)
    return syncs


@pytest.mark.parametrize("group_id", [0, 1], ids=["meta", "data"])
def test_checkpoint_does_not_skip_a_membership_change_that_the_log_has_not_stored(group_id: int) -> None:
    with Trial(1) as trial:
        trial.until(lambda: bool(trial.leader(group_id)) and trial.groups(group_id)[trial.leader(group_id)].raw.quiet)
        leader = trial.leader(group_id)
        victim = next(number for number in trial.numbers if number != leader)
        groups, syncs = trial.groups(group_id), delay_log(trial, victim)
        change = ConfChange((ConfChangeSingle(ConfChangeType.ADD_LEARNER, LEARNER),))
        trial.nodes[leader].context.driver.propose_change(groups[leader], change)
        index = groups[leader].raw.last_index
        trial.until(lambda: groups[victim].applied >= index)
        syncs.stall()
        assert groups[victim].log.configured < index
        checkpointer = trial.nodes[victim].maintenance.checkpointer
        trial.simulation.spawn_on(node_name(victim), checkpointer.snapshot_schema(Deadline(trial.world, 5_000)))
        trial.simulation.run_until(1_000)
        syncs.forget()  # the stalled write is lost
        trial.crash(victim)
        syncs.resume()
        trial.restart(victim)
        trial.until(lambda: victim in trial.groups(group_id))
        restarted = trial.groups(group_id)[victim]
        assert restarted.applied < index or LEARNER in restarted.raw.configuration.learners


def hold_snapshot(trial: Trial, group_id: int, receiver: int) -> Message:
    """Make a node need a snapshot and receive its files, and return the Raft message that would install it."""
    trial.crash(receiver)
    trial.until(lambda: bool(trial.leader(group_id)))
    leader = trial.leader(group_id)
    node, group = trial.nodes[leader], trial.groups(group_id)[leader]
    trial.run(wait_for(node.context.driver.propose(group, [b""])[0]))
    trial.until(trial.simulation.spawn_on(node_name(leader), node.maintenance.checkpointer.checkpoint(group_id)).done)
    published = trial.machines(leader)[group_id].data.published
    node.context.log.submit([CompactRecord(group.replica, published, group.log.term(published))], lambda: None)
    trial.restart(receiver)
    trial.until(lambda: receiver in trial.groups(group_id))
    behind, held = trial.groups(group_id)[receiver], []
    accepts = behind.accepts_snapshot
    behind.accepts_snapshot = lambda message, _: bool(held.append(message))
    trial.until(lambda: bool(held))
    trial.simulation.network.block(node_name(leader), node_name(receiver))
    behind.accepts_snapshot = accepts
    return held[0]


async def wait_for(future: Any) -> None:
    await future


def test_forced_recovery_uses_a_snapshot_whose_log_record_was_still_being_synced() -> None:
    with Trial(2, nodes=5) as trial:
        trial.until(lambda: all(len(group.raw.configuration.voters) == 5 for group in trial.groups(0).values()))
        survivor = trial.record(1).nodes[-1]
        message = hold_snapshot(trial, 1, survivor)
        dead = [replica for replica in trial.record(1).replicas if replica.node != survivor]
        for replica in dead:
            trial.lose(replica.node)
        syncs, node, group = delay_log(trial, survivor), trial.nodes[survivor], trial.groups(1)[survivor]
        meta = trial.groups(0)[survivor].machine
        apply = meta.apply

        def apply_and_deliver(entries: Entries) -> Any:
            outcomes = apply(entries)
            if node.context.meta.state.group(1).generation == 2 and not group.closed:
                syncs.stall()
                node.context.driver.step(group, message)
            return outcomes

        meta.apply = apply_and_deliver
        trial.decide(commands.ForceGroup(1, 2, [replica.id for replica in dead], True))
        trial.until(lambda: group.closed)
        assert group.raw.restoring
        trial.simulation.run_until(500)
        syncs.resume()
        trial.until(lambda: trial.leader(1) == survivor, 10_000)
        assert trial.machines(survivor)[1].data.directory.endswith(f"{group.raw.restoring:020d}")


def test_request_for_a_copy_from_before_a_restart_does_not_end_a_new_copy() -> None:
    with Trial(3) as trial:

        def call(method: Any, request: Any) -> Any:
            return trial.run(trial.nodes[1].context.send(1, method, request, 5_000))

        def share() -> int:
            return trial.nodes[1].slot_moves.copies.share([], lambda: None).copy

        old = share()
        trial.crash_and_restart(1, 10)
        trial.until_serving()
        new = share()
        with pytest.raises(CallerError, match="released"):
            call(messages.COPY_END, messages.EndOfCopy(old, ()))
        call(messages.COPY_END, messages.EndOfCopy(new, ()))


def disks_killed_before_last_sync(write: Callable[[SimulatedDisk], object]) -> Sequence[SimulatedDisk]:
    """Return disks on which `write` has done everything but its last call, a sync, when its process was killed."""
    complete = SimulatedDisk()
    write(complete)
    disks = [SimulatedDisk(random.Random(seed)) for seed in range(10)]
    for disk in disks:

        def kill(call: int) -> None:
            if call == complete.calls:
                raise PowerCut

        disk.before_change = kill
        with pytest.raises(PowerCut):
            write(disk)
        disk.before_change = None
        disk.process_crash()
    return disks


def test_meta_checkpoint_of_a_killed_process_is_durable_once_it_is_loaded() -> None:
    log = MemoryLog(ConfState((1,)))
    log.append(Entries(1, [1] * 5, [0] * 5, [b""] * 5))

    def write(disk: SimulatedDisk) -> None:
        machine = MetaMachine(disk, "/meta", lambda: None)
        machine.write_checkpoint(RaftSnapshot(5, 1, log.conf_state, machine.state.dump()))

    def load(disk: SimulatedDisk) -> int:
        machine = MetaMachine(disk, "/meta", lambda: None)
        machine.recover(log)
        return machine.checkpointed

    for disk in disks_killed_before_last_sync(write):
        assert load(disk) == 5  # from now on the log may be compacted up to here
        disk.power_cut()
        assert load(disk) == 5


def test_staged_move_of_a_killed_process_is_durable_once_it_is_reported() -> None:
    def write(disk: SimulatedDisk) -> None:
        stage = MoveStage(disk, "/move")
        stage.begin([])
        stage.finish([])

    for disk in disks_killed_before_last_sync(write):
        stage = MoveStage(disk, "/move")
        checksum = stage.durable_checksum()
        assert checksum is not None
        disk.power_cut()
        assert stage.completed() == (checksum, {})
