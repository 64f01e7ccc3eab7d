"""The log's files shrink once no replica needs their entries."""

from __future__ import annotations

import asyncio
import errno
import itertools
from collections.abc import Callable
from contextlib import suppress

import pytest

from iotdb_cluster.cluster.log import CompactRecord, DurableLog
from iotdb_cluster.cluster.log.record import StateRecord
from iotdb_cluster.cluster.log.segment import segment_numbers
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.raft import HardState
from tests.cluster.log.test_rules import append
from tests.simulator.disk import PowerCut
from tests.support.log_model import DIRECTORY, LogHarness
from tests.support.simulated_cluster import Trial

ENTRIES, VOTE = 30, HardState(7, 3, 0)


def open_grown_log(bench: LogHarness) -> DurableLog:
    """Return a log of many segments, in which only a vote and the last entry are needed."""
    entries = [[append(1, index, bench.rng.randbytes(9_000))] for index in range(1, ENTRIES + 1)]
    bench.write(bench.open(), [[StateRecord(9, VOTE)], *entries, [CompactRecord(1, ENTRIES - 1, 1)]])
    assert len(segment_numbers(bench.disk, DIRECTORY)) > 5
    return bench.open()


async def shrink(log: DurableLog, *, compacts: bool) -> None:
    writer = asyncio.ensure_future(log.run())
    for _ in range(15):
        log.shrink()
        if compacts and log.pins_old_segment(1):
            log.submit([CompactRecord(1, ENTRIES, 1)], lambda: None)
        await asyncio.sleep(0.2)
    await log.close()
    await writer


def test_power_cut_at_any_step_of_shrinking_loses_nothing(make_bench: Callable[..., LogHarness]) -> None:
    for call in itertools.count(1):
        bench = make_bench(call)
        log = open_grown_log(bench)
        bench.disk.cut_at = bench.disk.calls + call
        with suppress(PowerCut):
            bench.run(shrink(log, compacts=True))
        finished, bench.disk.cut_at = bench.disk.powered, None
        bench.disk.power_on()
        contents = bench.reopened()
        assert (contents[9].hard_state, contents[1].last) == (VOTE, ENTRIES)
        if finished:
            break
    assert call > 10
    assert segment_numbers(bench.disk, DIRECTORY) == [1, 2, 3]


def test_shrinking_keeps_entries_that_are_not_compacted(make_bench: Callable[..., LogHarness]) -> None:
    bench = make_bench()
    bench.run(shrink(open_grown_log(bench), compacts=False))
    assert list(bench.reopened()[1].entries) == [ENTRIES]


def test_failed_deletion_leaves_no_gap_in_the_segment_numbers(make_bench: Callable[..., LogHarness]) -> None:
    bench = make_bench()
    log = open_grown_log(bench)
    bench.disk.inject("remove", "segment", errno.EIO)
    bench.run(shrink(log, compacts=True))
    assert bench.reopened()[1].last == ENTRIES


class GrownLogs(Trial):
    def grow(self) -> None:
        client = self.client(1)
        while self.segment_counts()[0] < 5:
            self.run(self.written.insert(client, "root.db.d.s", 40 * self.written.count(), 1.5))

    def segment_counts(self) -> list[int]:
        return [len(segment_numbers(self.disk(number), self.settings(number).wal_path)) for number in self.numbers]

    def until_shrunk(self, limit_s: int) -> None:
        for _ in range(limit_s):
            if max(self.segment_counts()) == 2:
                return
            self.simulation.run_until(1_000)
        raise AssertionError(f"the logs have {self.segment_counts()} segments")


SIZES = {"log_segment_bytes": 1 << 20, "log_bytes_max": 1 << 30, "memtable_flush_bytes": 1 << 30}


@pytest.mark.slow
@pytest.mark.parametrize("flush", [True, False])
def test_idle_node_shrinks_its_log_and_then_stops_writing(flush: bool) -> None:
    with GrownLogs(1, nodes=1, replication=1, **SIZES) as trial:
        trial.grow()
        if flush:
            trial.execute("FLUSH")
        trial.until_shrunk(15 if flush else 80)
        written = trial.nodes[1].context.log.bytes_written
        trial.simulation.run_until(15_000)
        assert trial.nodes[1].context.log.bytes_written == written
        trial.restart_all()
        trial.verify()


@pytest.mark.slow
def test_log_is_kept_for_a_member_that_is_down_and_shrinks_after_its_return() -> None:
    with GrownLogs(1, **SIZES) as trial:
        trial.crash(3)
        trial.simulation.run_until(3_000)
        trial.grow()
        with pytest.raises(CallerError):  # the other nodes are flushed nevertheless
            trial.execute("FLUSH")
        trial.simulation.run_until(12_000)
        assert trial.nodes[1].maintenance.checkpointer.memory_bytes() == 0
        assert trial.segment_counts()[0] >= 4
        trial.restart(3)
        trial.verify()
        assert not any("." in name for name in trial.disk(3).list("/data/data"))  # it needed no snapshot
        trial.execute("FLUSH")
        trial.until_shrunk(20)
        trial.restart_all()
        trial.verify()
