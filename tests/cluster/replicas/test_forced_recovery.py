"""The choice of a log in a forced recovery, checked against random Raft histories."""

from __future__ import annotations

import random
from types import SimpleNamespace
from typing import Any

import pytest

from iotdb_cluster.cluster.replicas.forced_recovery import ForcedRecovery, apply_up_to, most_current_replica
from iotdb_cluster.cluster.transport.calls import Deadline
from iotdb_cluster.cluster.transport.messages import LOG_END, LogEnd, ReplicaRequest
from iotdb_cluster.common.limits import APPLY_ENTRIES_MAX
from iotdb_cluster.raft import ConfState
from tests.support.raft_drivers import context_of, run_virtual, world_of


def logs_of(rng: random.Random, size: int) -> tuple[list[list[int]], list[int]]:
    """Generate a random history, and return the entry terms of each member's log and of the committed prefix.

    In each term, a majority elects a leader, which appends entries and replicates them to random members.
    """
    logs: list[list[int]] = [[] for _ in range(size)]
    committed: list[int] = []
    majority = size // 2 + 1
    for term in range(1, rng.randrange(3, 10)):
        voters = rng.sample(range(size), majority)
        leader = max(voters, key=lambda member: (logs[member][-1:] or [0], len(logs[member])))
        assert logs[leader][: len(committed)] == committed
        logs[leader] = logs[leader] + [term] * rng.randrange(1, 8)
        reached = [member for member in range(size) if member == leader or rng.randrange(2)]
        cut = rng.randrange(len(committed), len(logs[leader]) + 1)
        for member in reached:
            has = logs[member][:cut] == logs[leader][:cut]
            if member != leader and (
                not has or len(logs[member]) < cut or logs[member] != logs[leader][: len(logs[member])]
            ):
                logs[member] = logs[leader][:cut]
        agreed = [
            member for member in range(size) if logs[member][:cut] == logs[leader][:cut] and len(logs[member]) >= cut
        ]
        if len(agreed) >= majority and logs[leader][:cut][-1:] == [term]:
            committed = logs[leader][:cut]
    return logs, committed


@pytest.mark.parametrize("seed", range(10))
def test_the_log_that_wins_forced_recovery_has_all_committed_entries(seed: int) -> None:
    rng = random.Random(seed)
    shorter = 0
    for _ in range(300):
        size = rng.choice((2, 4, 6))
        logs, committed = logs_of(rng, size)
        survivors = sorted(rng.sample(range(size), size // 2))
        ends = {10 + member: LogEnd(1, (logs[member] or [0])[-1], len(logs[member])) for member in survivors}
        chosen = logs[most_current_replica(ends) - 10]
        assert chosen[: len(committed)] == committed
        shorter += len(chosen) < max(len(logs[member]) for member in survivors)
    assert shorter  # the longest log is not always the right one


def test_forced_recovery_prefers_a_later_generation_over_a_higher_term() -> None:
    assert most_current_replica({7: LogEnd(1, 9, 900), 3: LogEnd(2, 8, 10), 5: LogEnd(2, 8, 10)}) == 3


def test_learner_still_being_filled_ranks_below_its_source_in_forced_recovery() -> None:
    """A forced recovery prefers the log of a source replica to that of a learner still copying from it.

    Replica 2 entered generation 2 with only its committed prefix. Replica 1 won generation 2 but never began it.
    """

    async def main() -> None:
        logs = {1: (1, 100, ConfState((1, 2, 3, 4))), 2: (2, 60, ConfState((1,), (2,)))}
        views = {
            replica: SimpleNamespace(
                replica=replica,
                generation=generation,
                elected=1,
                last_index=lambda last=last: last,
                term=lambda _: 5,
                initial_state=lambda conf=conf: (None, conf),
            )
            for replica, (generation, last, conf) in logs.items()
        }
        world = world_of(1)
        log = SimpleNamespace(replicas=lambda: list(views), view=views.__getitem__, submit=lambda _, written: written())
        node = context_of(world, log=log)
        nothing: Any = None
        forcing = ForcedRecovery(node, nothing)
        record: Any = SimpleNamespace(id=1, generation=3, replicas=())

        async def end(replica: int) -> LogEnd:
            return await node.calls.call(1, LOG_END, ReplicaRequest(1, 3, replica), Deadline(world, 1_000))

        ends = {}
        for replica, view in views.items():
            # Stop the replica without waiting for the others.
            await forcing.start_generation(record, view, nothing, lambda: False)
            ends[replica] = await end(replica)
        assert ends == {1: LogEnd(1, 5, 100), 2: LogEnd(1, 5, 60)}
        assert most_current_replica(ends) == 1
        views[2].initial_state = lambda: (None, ConfState((1, 2)))  # promoted, so its log is complete
        assert (await end(2)).generation == 2

    run_virtual(main)


async def test_forced_recovery_applies_the_log_in_bounded_batches() -> None:
    """A forced recovery applies the log in bounded batches, so that the node keeps serving other groups."""
    last, runs = 3 * APPLY_ENTRIES_MAX, []
    machine: Any = SimpleNamespace(data=SimpleNamespace(applied=10))

    def apply(run: range) -> None:
        assert run.start == machine.data.applied + 1
        machine.data.applied = run.stop - 1
        runs.append(len(run))

    machine.apply = apply
    view: Any = SimpleNamespace(first_index=lambda: 5, read=lambda low, high, _: range(low, high))
    await apply_up_to(last, view, machine)
    assert machine.data.applied == last
    assert max(runs) <= APPLY_ENTRIES_MAX
