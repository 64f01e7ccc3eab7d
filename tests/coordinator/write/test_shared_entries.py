"""Concurrent inserts share log entries, and each gets the outcome of its own rows."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import pytest

from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.errors import CallerError, InvariantViolation, OutcomeUnknown, StaleSchema, Status
from iotdb_cluster.coordinator.write.parts import WriteFailure
from iotdb_cluster.coordinator.write.shared_entries import WAITING_BYTES_MAX
from iotdb_cluster.coordinator.write.writer import BlockWriter
from iotdb_cluster.data.bodies import EntryKind
from iotdb_cluster.data.splitting import batch_of
from iotdb_cluster.runtime.group_commit import WAIT_MS_MIN
from iotdb_cluster.runtime.world import World
from tests.coordinator.write.test_insert_routing import (
    INTERVAL,
    FakeCatalog,
    FakeProposals,
    Refuse,
    tablet,
    writer_with,
)
from tests.support.raft_drivers import run_virtual, world_of

Inserts = Callable[[BlockWriter, World], Awaitable[Any]]


def run(work: Inserts, refuse: Refuse = lambda *_: None) -> tuple[Any, FakeProposals]:
    """Run `work` with a writer whose shards are already open, and return its result and the recorded proposals."""
    proposals = FakeProposals(refuse)

    async def main() -> Any:
        world = world_of(3)
        writer = writer_with(world, FakeCatalog(), proposals)
        refusing, proposals.refuse = proposals.refuse, lambda *_: None
        await writer.insert(batch_of([tablet([0, 100, 200])]), 0, Deadline(world, 1_000))
        proposals.refuse, proposals.calls_together = refusing, 0
        proposals.entries.clear()
        proposals.written.clear()
        return await work(writer, world)

    return run_virtual(main), proposals


def clients(*calls: Sequence[int]) -> Inserts:
    """Return a workload that inserts each list of timestamps concurrently and returns each insert's failures."""

    async def work(writer: BlockWriter, world: World) -> list[list[WriteFailure]]:
        inserts = (writer.insert(batch_of([tablet(list(times))]), 0, Deadline(world, 1_000)) for times in calls)
        return await asyncio.gather(*inserts)

    return work


def test_inserts_that_arrive_while_an_entry_is_in_flight_share_the_next_entry() -> None:
    failures, proposals = run(clients([1], [2], [101], [3, 4], [202]))
    assert failures == [[]] * 5
    assert proposals.entries == [(EntryKind.INSERT, 1), (EntryKind.INSERT_SHARDS, 3)]
    assert sorted(proposals.written) == [1, 2, 3, 4, 101, 202]


def test_calls_that_span_partitions_share_entries_with_each_other() -> None:
    failures, proposals = run(clients([1, 101], [2, 102], [3, 203]))
    assert failures == [[]] * 3
    assert proposals.entries == [(EntryKind.INSERT_SHARDS, 2), (EntryKind.INSERT_SHARDS, 3)]
    assert sorted(proposals.written) == [1, 2, 3, 101, 102, 203]


def test_rows_for_a_single_shard_use_the_plain_insert_entry() -> None:
    _, proposals = run(clients([1], [2], [3]))
    assert proposals.entries == [(EntryKind.INSERT, 1)] * 2


@pytest.mark.parametrize("stale", [StaleSchema("s"), CallerError(Status.EXECUTE_STATEMENT_ERROR, "a broken text")])
def test_error_of_one_insert_does_not_fail_others_in_the_shared_entry(stale: CallerError) -> None:
    def refuse(_: object, times: list[int]) -> CallerError | None:
        return stale if 3 in times else None

    failures, proposals = run(clients([1], [2], [3], [4]), refuse)
    assert [[outcome.error.code for outcome in outcomes] for outcomes in failures] == [[], [], [stale.code], []]
    assert sorted(proposals.written) == [1, 2, 4]


def test_unknown_outcome_of_a_shared_entry_is_reported_to_all_its_callers() -> None:
    failures, proposals = run(clients([1], [2], [3]), lambda _, times: OutcomeUnknown("?") if 3 in times else None)
    assert [[outcome.error.code for outcome in outcomes] for outcomes in failures] == [
        [],
        [Status.TIME_OUT],
        [Status.TIME_OUT],
    ]
    assert proposals.written == [1]


def test_stalled_entry_delays_later_inserts_only_briefly() -> None:
    class Stuck(FakeProposals):
        async def propose_together(self, group: Any, wanted: Any, deadline: Deadline) -> list[Any]:
            if not self.calls_together:
                self.calls_together += 1
                await asyncio.sleep(0.5)
            return await super().propose_together(group, wanted, deadline)

    async def main() -> float:
        world = world_of(3)
        writer = writer_with(world, FakeCatalog(), proposals := Stuck(lambda *_: None))
        await writer.insert(batch_of([tablet([0])]), 0, Deadline(world, 1_000))  # so that both calls have the same key
        proposals.calls_together = 0
        stuck = asyncio.create_task(writer.insert(batch_of([tablet([1])]), 0, Deadline(world, 1_000)))
        await asyncio.sleep(0.1)
        began = world.clock.monotonic_ms()
        assert not await writer.insert(batch_of([tablet([2])]), 0, Deadline(world, 1_000))
        took = world.clock.monotonic_ms() - began
        assert not stuck.done()
        assert not await stuck
        return took

    assert run_virtual(main) == pytest.approx(WAIT_MS_MIN, abs=3)


def test_large_insert_does_not_wait_for_batching() -> None:
    """A large insert is proposed without waiting to share a log entry with others.

    A small insert waits for the first entry, but not for the large one.
    """
    many = list(range(INTERVAL)) * (WAITING_BYTES_MAX // (16 * INTERVAL) + 1)
    _, proposals = run(clients([1], many, [2]))
    assert proposals.peak_bytes > 16 * len(many)
    assert proposals.entries == [(EntryKind.INSERT, 1)] * 3
    assert proposals.written[-1] == 2


def test_unexpected_exception_reaches_every_caller_of_a_shared_entry() -> None:
    def refuse(_: object, times: list[int]) -> CallerError | None:
        if 2 in times:
            raise InvariantViolation("a bug")
        return None

    class Raising(FakeProposals):
        async def propose_together(self, group: Any, wanted: Any, deadline: Deadline) -> list[Any]:
            outcomes = await super().propose_together(group, wanted, deadline)
            for outcome in outcomes:
                if isinstance(outcome, InvariantViolation):
                    raise outcome
            return outcomes

    async def main() -> list[Any]:
        world = world_of(3)
        writer = writer_with(world, FakeCatalog(), Raising(refuse))
        inserts = [writer.insert(batch_of([tablet([time])]), 0, Deadline(world, 1_000)) for time in (1, 2, 3)]
        return await asyncio.gather(*inserts, return_exceptions=True)

    first, *others = run_virtual(main)
    assert first == []
    assert [type(outcome) for outcome in others] == [InvariantViolation] * 2
