"""Logs with foreign, repeated or lost parts, and the index of a log that is compacted after many appends."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from iotdb_cluster.cluster.log import CompactRecord, StateRecord, replica_log
from iotdb_cluster.cluster.log.recovery import ACCEPTED_LOSS_FILE
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.raft import HardState
from iotdb_cluster.runtime.world import read_file, replace_file
from tests.cluster.log.test_rules import append, batches, segments
from tests.support.log_model import BLOCK, DIRECTORY, LogHarness


def payloads(view: replica_log.ReplicaLog) -> list[bytes]:
    return list(view.entries(view.first_index(), view.last_index() + 1, 1 << 30).data)


def test_segment_of_another_log_is_refused(make_bench: Callable[..., LogHarness]) -> None:
    own, other = make_bench(1), make_bench(2)
    for bench in (own, other):
        bench.write(bench.open(), [[append(1, 1, b"a")]])
    path = segments(own)[0]
    replace_file(own.disk, path, read_file(other.disk, path))
    with pytest.raises(CorruptData, match="belong to 2 different logs"):
        own.open()


def test_batch_that_exists_twice_is_refused(make_bench: Callable[..., LogHarness]) -> None:
    bench = make_bench()
    bench.write(bench.open(), [[append(1, 1, b"a")]])
    path, offset = batches(bench)[1]
    bench.disk.open(segments(bench)[1]).write(offset, bench.disk.peek(path, offset, BLOCK))
    with pytest.raises(CorruptData, match="batch 1 of the log exists twice"):
        bench.open()


@pytest.mark.parametrize("lost", [1, 2])
def test_log_continues_before_an_accepted_loss(make_bench: Callable[..., LogHarness], lost: int) -> None:
    bench = make_bench()
    written = [b"first", b"second", b"third"]
    for index, payload in enumerate(written, 1):
        bench.write(bench.open(), [[append(1, index, payload), StateRecord(1, HardState(1, 1, index))]])
    path = segments(bench)[0]
    bench.disk.flip(path, read_file(bench.disk, path).index(written[lost - 1]))
    log = bench.open(accept_loss=True)
    assert log.view(1).last_index() == lost - 1
    assert log.view(1).hard_state == HardState(1, 1, lost - 1)
    bench.write(log, [[append(1, lost, b"new", term=2), StateRecord(1, HardState(2, 1, lost))]])

    log = bench.open()
    assert payloads(log.view(1)) == [*written[: lost - 1], b"new"]
    log.abandon()
    bench.disk.flip(f"{DIRECTORY}/{ACCEPTED_LOSS_FILE}", 20)
    with pytest.raises(CorruptData, match="accepted losses is corrupt"):
        bench.open()


def test_entries_keep_their_indexes_when_compacted_runs_are_trimmed(
    make_bench: Callable[..., LogHarness], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replica_log, "TRIM_RUNS", 2)
    bench = make_bench(cache_bytes_max=1)
    records = [append(1, index, b"x" * index, b"x" * (index + 1)) for index in range(1, 20, 2)]
    bench.write(bench.open(), [records, [CompactRecord(1, 15, 1)], [append(1, 20, b"new", term=2)]])
    log = bench.open()
    assert log.view(1).first_index() == 16
    assert payloads(log.view(1)) == [*(b"x" * index for index in range(16, 20)), b"new"]
    log.abandon()
