"""The durable log: its records, batches, recovery, segments and cache."""

from __future__ import annotations

import asyncio
import errno
import random
import struct
from collections.abc import Callable
from typing import Any

import pytest
from crc32c import crc32c

from iotdb_cluster.cluster.log import (
    AppendRecord,
    CompactRecord,
    ConfigurationRecord,
    DurableLog,
    InstallRecord,
    RemoveRecord,
    StateRecord,
)
from iotdb_cluster.cluster.log.durable_log import LogFault, LogOptions
from iotdb_cluster.cluster.log.reads import SegmentReader
from iotdb_cluster.cluster.log.recovery import RecordedEnd, end_file
from iotdb_cluster.cluster.log.replica_log import EntryCache
from iotdb_cluster.cluster.log.viewer import describe
from iotdb_cluster.common.errors import CorruptData, InvariantViolation
from iotdb_cluster.raft import (
    Compacted,
    ConfState,
    Entries,
    HardState,
    NotInMemory,
    RaftSnapshot,
    SnapshotNotReady,
    Unavailable,
)
from tests.simulator.disk import PowerCut, SimulatedDisk
from tests.support import log_model
from tests.support.log_model import LogHarness
from tests.support.raft_drivers import watch_reads


def append(replica: int, first: int, *payloads: bytes, term: int = 1) -> AppendRecord:
    """Build an append record. Long payloads are replaced with incompressible bytes of the same length."""
    data = [
        payload[:1] + random.Random(1).randbytes(len(payload) - 1) if len(payload) > 1_000 else payload
        for payload in payloads
    ]
    return AppendRecord(replica, Entries(first, [term] * len(payloads), [0] * len(payloads), data))


def segments(bench: LogHarness) -> list[str]:
    return [
        f"{log_model.DIRECTORY}/{name}" for name in bench.disk.list(log_model.DIRECTORY) if name.startswith("segment")
    ]


def batches(bench: LogHarness) -> dict[int, tuple[str, int]]:
    """Return the path and offset of each complete batch, by sequence number."""
    contents = {}
    for line in describe(bench.disk, log_model.DIRECTORY):
        words = line.split()
        if words[0] == "batch":
            contents[int(words[1])] = (words[3], int(words[5].rstrip(":")))
    return contents


def test_new_log_is_empty_and_cannot_be_opened_twice(make_bench: Callable[..., LogHarness]) -> None:
    bench = make_bench()
    log = bench.open()
    view = log.view(1)
    assert view.initial_state() == (HardState(), ConfState())
    assert (view.first_index(), view.last_index(), view.term(0)) == (1, 0, 0)
    with pytest.raises(Unavailable):
        view.term(1)
    with pytest.raises(SnapshotNotReady):
        view.snapshot()
    view.snapshot_source = lambda: RaftSnapshot(7)
    assert view.snapshot().index == 7
    assert len(segments(bench)) == 2
    with pytest.raises(BlockingIOError):
        bench.open()
    log.abandon()


def test_replica_view_returns_the_same_entries_from_cache_and_disk(make_bench: Callable[..., LogHarness]) -> None:
    bench = make_bench()
    log = bench.open()
    first = append(1, 1, b"a", b"bb", b"ccc")
    second = AppendRecord(1, Entries(4, [2, 2, 3], [0, 1, 2], [b"d" * 100, b"", b"f"]))
    completed = bench.write(
        log, [[first, StateRecord(1, HardState(3, 2, 3))], [second, ConfigurationRecord(1, ConfState((1, 2)))], []]
    )
    assert completed == [0, 1, 2]
    for cached in (True, False):
        if not cached:
            bench.disk.power_cut()
            log = bench.open()
        view = log.view(1)
        assert log.replicas() == [1]
        assert view.initial_state() == (HardState(3, 2, 3), ConfState((1, 2)))
        assert [view.term(index) for index in range(7)] == [0, 1, 1, 1, 2, 2, 3]
        assert view.entries(1, 7, 1 << 30) == first.entries.concat(second.entries)
        assert view.entries(2, 4, 1 << 30) == first.entries.slice(2, 4)
        assert view.entries(3, 7, 0) == first.entries.slice(3, 4)
        assert view.entries(3, 7, 19 + 16 + 99).last == 3
        assert view.entries(3, 7, 19 + 16 + 100).last == 4
        with pytest.raises(Unavailable):
            view.entries(3, 8, 1)


def test_later_log_records_supersede_earlier_entries(make_bench: Callable[..., LogHarness]) -> None:
    bench = make_bench()
    log = bench.open()
    bench.write(
        log,
        [
            [append(1, 1, b"1", b"2", b"3", b"4")],
            [append(2, 1, b"x")],
            [append(1, 3, b"3'", term=2)],  # cancels 3 and 4
            [StateRecord(1, HardState(5, 1, 2)), ConfigurationRecord(1, ConfState((1,)))],
            [CompactRecord(1, 1, 1)],
            [append(1, 4, b"4'", term=2)],
            [append(2, 2, b"y")],
            [InstallRecord(2, 9, 4, ConfState((3,)))],  # cancels all of replica 2
            [append(2, 10, b"z", term=4)],
            [append(3, 1, b"gone")],
            [RemoveRecord(3)],
        ],
    )
    contents = bench.reopened()
    assert {index: entry[2] for index, entry in contents[1].entries.items()} == {2: b"2", 3: b"3'", 4: b"4'"}
    assert contents[1].mark == (1, 1)
    assert contents[1].hard_state == HardState(5, 1, 2)
    assert contents[2].mark == (9, 4)
    assert contents[2].conf_state == ConfState((3,))
    assert {index: entry[2] for index, entry in contents[2].entries.items()} == {10: b"z"}
    assert sorted(contents) == [1, 2]
    log = bench.open()
    with pytest.raises(Compacted):
        log.view(1).entries(1, 3, 100)
    with pytest.raises(Compacted):
        log.view(2).term(8)
    assert log.view(2).term(9) == 4
    for wrong in (append(1, 6, b""), append(4, 2, b"")):
        with pytest.raises(InvariantViolation):
            log.submit([wrong], lambda: None)
    log.abandon()


def test_submission_stays_in_one_batch_with_its_hard_state_first(make_bench: Callable[..., LogHarness]) -> None:
    bench = make_bench()
    log = bench.open()
    ready = [append(1, 1, b"a" * 9_000), append(2, 1, b"b" * 9_000), StateRecord(1, HardState(1, 1, 0))]
    bench.write(log, [[append(3, 1, b"c" * 9_000)], ready, [append(3, 2, b"d" * 9_000)]])
    lines = list(describe(bench.disk, log_model.DIRECTORY))
    position = next(number for number, line in enumerate(lines) if "state term" in line)
    assert "append" in lines[position + 1]
    assert "append" in lines[position + 2]
    assert sum(line.startswith("batch") for line in lines) == 4  # the last one closes the log


def test_log_syncs_one_batch_at_a_time_and_completes_submissions_in_order(
    make_bench: Callable[..., LogHarness],
) -> None:
    bench = make_bench()
    log = bench.open()
    order: list[int] = []

    async def main() -> None:
        writer = asyncio.ensure_future(log.run())
        log.submit([append(1, 1, b"a")], lambda: order.append(1))
        await asyncio.sleep(0)
        log.submit([append(1, 2, b"b")], lambda: order.append(2))
        log.submit([], lambda: order.append(3))
        assert log.view(1).last_index() == 0  # nothing shows before it is durable
        while len(order) < 3:  # noqa: ASYNC110
            await asyncio.sleep(0.0001)
        assert log.syncs.count == 2
        await asyncio.sleep(1)
        assert log.syncs.count == 3  # the empty one that closes an idle log
        await asyncio.sleep(1)
        assert log.syncs.count == 3
        log.submit([], lambda: order.append(4))
        await asyncio.sleep(1)
        await log.close()
        assert log.syncs.count == 3
        await writer

    bench.run(main())
    assert order == [1, 2, 3, 4]


def test_corrupt_batch_before_the_log_end_fails_the_start_with_its_file_and_offset(
    make_bench: Callable[..., LogHarness],
) -> None:
    bench = make_bench()
    log = bench.open()
    for replica in (1, 2):
        bench.write(log, [[append(replica, 1, b"a" * 100, b"b" * 100), StateRecord(replica, HardState(4, 1, 2))]])
        log = bench.open()
    bench.write(log, [[append(1, 3, b"c")], [append(2, 3, b"d"), StateRecord(2, HardState(5, 1, 3))]])
    log = bench.open()
    bench.write(log, [[append(1, 4, b"e")]])
    positions = batches(bench)
    path, offset = positions[3]  # replica 2's first batch; 2 and 4 are empty shutdown batches
    bench.disk.flip(path, offset + 150, 3)
    with pytest.raises(CorruptData, match=rf"{path} offset {offset}: batch 3 of the log"):
        bench.open()
    contents = bench.reopened(accept_loss=True)
    # Contiguous entries are kept, and the commit index never points past them.
    assert sorted(contents[1].entries) == [1, 2, 3, 4]
    assert contents[1].hard_state == HardState(4, 1, 2)
    assert sorted(contents[2].entries) == []
    assert contents[2].hard_state == HardState(5, 1, 0)
    assert bench.reopened() == contents  # the acceptance is persistent
    log = bench.open()
    bench.write(log, [[append(2, log.view(2).last_index() + 1, b"new")]])
    assert bench.reopened()[2].entries[max(bench.reopened()[2].entries)][2] == b"new"
    path, offset = positions[5]
    bench.disk.flip(path, offset + 60, 3)
    with pytest.raises(CorruptData, match="offset"):  # other corruption is not covered by it
        bench.open()


def test_term_is_recovered_from_entries_if_the_hard_state_is_lost(make_bench: Callable[..., LogHarness]) -> None:
    """If only Raft's hard state is lost, the log recovers the term from the entries written after it."""
    bench = make_bench()
    for records in ([append(1, 1, b"a"), StateRecord(1, HardState(1, 2, 1))], [StateRecord(1, HardState(7, 3, 1))]):
        bench.write(bench.open(), [records])
    bench.write(bench.open(), [[AppendRecord(1, Entries(2, [7], [0], [b"b"]))]])
    positions = batches(bench)
    path, offset = positions[3]  # 2, 4 and 6 are empty shutdown batches
    bench.disk.flip(path, offset + 60, 3)
    contents = bench.reopened(accept_loss=True)[1]
    assert sorted(contents.entries) == [1, 2]
    assert contents.hard_state == HardState(7, 0, 1)


def test_corrupt_batch_followed_by_a_partial_batch_is_reported_as_corruption(
    make_bench: Callable[..., LogHarness],
) -> None:
    bench = make_bench(idle_ms=1e9, batch_bytes_max=3 * log_model.BLOCK)
    log = bench.open()
    bench.write(log, [[append(1, 1, b"a" * 5_000)]], close=False)
    bench.disk.process_crash()
    log = bench.open()
    bench.write(log, [[append(1, 2, b"b" * 5_000)], [append(1, 3, b"c" * 9_000)]], close=False)
    bench.disk.process_crash()
    positions = batches(bench)
    for sequence in list(positions)[-2:]:
        path, offset = positions[sequence]
        bench.disk.flip(path, offset + 300)
    with pytest.raises(CorruptData, match="was started"):
        bench.open()
    assert bench.reopened(accept_loss=True)[1].last in (0, 1)


def test_a_torn_last_batch_is_discarded_and_zeroed(make_bench: Callable[..., LogHarness]) -> None:
    bench = make_bench(idle_ms=1e9)
    log = bench.open()
    bench.write(log, [[append(1, 1, b"a" * 100)]], close=False)
    log.abandon()
    log = bench.open()
    bench.write(log, [[append(1, 2, b"b" * 9_000)]], close=False)
    log.abandon()
    path, offset = batches(bench)[2]
    bench.disk.flip(path, offset + 5_000)
    with pytest.raises(CorruptData, match="ends at batch 1, but it had reached batch 2"):
        bench.reopened()
    end_file(bench.disk, path.rpartition("/")[0]).write(RecordedEnd(1))  # a torn batch is never recorded
    assert sorted(bench.reopened()[1].entries) == [1]
    bench.disk.power_cut()
    assert bench.disk.open(path).read(offset, 4096) == bytes(4096)
    assert sorted(bench.reopened()[1].entries) == [1]


def test_segments_are_released_in_order_and_used_again(make_bench: Callable[..., LogHarness]) -> None:
    bench = make_bench(segment_bytes=8 * log_model.BLOCK, batch_bytes_max=4 * log_model.BLOCK)
    log = bench.open()
    submissions: list[list[Any]] = [[StateRecord(9, HardState(7, 3, 0)), ConfigurationRecord(9, ConfState((9, 8)))]]
    for index in range(1, 200):
        submissions.append([append(1, index, b"a" * 5_000)])
        if index % 10 == 0:
            submissions.append([CompactRecord(1, index - 3, 1)])
    bench.write(log, submissions)
    assert len(segments(bench)) < 12
    contents = bench.reopened()
    assert contents[9].hard_state == HardState(7, 3, 0)  # an idle group does not forget its vote
    assert contents[9].conf_state == ConfState((9, 8))
    assert sorted(contents[1].entries) == list(range(188, 200))
    log = bench.open()
    assert log.bytes_pinned() <= 10 * 8 * log_model.BLOCK
    (pin,) = log.pins()
    assert (pin.replica, pin.first_needed) == (1, 188)
    assert 12 * 5_000 < pin.bytes_behind <= log.bytes_pinned()
    # The oldest pin is listed first.
    bench.write(log, [[append(1, 200, b"x")], [append(2, 1, b"y")], [CompactRecord(1, 199, 1)]])
    log = bench.open()
    assert [pin.replica for pin in log.pins()] == [1, 2]
    log.abandon()


def test_a_segment_is_not_used_again_before_its_release_is_synced(make_bench: Callable[..., LogHarness]) -> None:
    for seed in range(10):
        bench = make_bench(
            seed, segment_bytes=8 * log_model.BLOCK, batch_bytes_max=7 * log_model.BLOCK, spare_segments=0
        )
        log = bench.open()

        async def main(log: DurableLog = log, bench: LogHarness = bench) -> None:
            writer = asyncio.ensure_future(log.run())
            log.submit([append(1, 1, b"a" * 9_000)], lambda: None)
            await asyncio.sleep(0.02)
            log.submit([append(1, 2, b"b" * 9_000)], lambda: None)
            await asyncio.sleep(0.02)
            log.submit([append(1, 3, b"c" * 20_000)], lambda: None)
            await asyncio.sleep(0.02)

            def compacted() -> None:
                # This shares a batch with the release of the first segment, and does not fit into the second.
                log.submit([append(1, 4, b"d" * 20_000)], lambda: None)
                bench.disk.cut_at = bench.disk.calls + 1

            log.submit([CompactRecord(1, 3, 1)], compacted)
            await writer

        with pytest.raises(PowerCut):
            bench.run(main())
        # The power cut may hit the creation of another segment instead of the batch.
        bench.disk.power_on()
        assert bench.reopened()[1].mark == (3, 1)


@pytest.mark.parametrize("operation", ["write", "sync"])
def test_log_stops_accepting_records_after_an_io_error(make_bench: Callable[..., LogHarness], operation: Any) -> None:
    bench = make_bench()
    log = bench.open()
    bench.write(log, [[append(1, 1, b"a")]], close=False)
    log.abandon()
    log = bench.open()
    bench.disk.inject(operation, "segment", errno.EIO)
    assert bench.write(log, [[append(1, 2, b"b")], [append(1, 3, b"c")]]) == []
    assert [fault.errno for fault in bench.faults] == [errno.EIO]
    log.submit([append(1, 4, b"d")], lambda: None)
    bench.run(log.run())
    bench.disk.power_cut()
    assert set(bench.reopened()[1].entries) <= {1, 2, 3}


@pytest.mark.parametrize("operation", ["write", "sync"])
def test_log_retries_a_batch_after_a_disk_full_error(make_bench: Callable[..., LogHarness], operation: Any) -> None:
    bench = make_bench()
    log = bench.open()
    bench.disk.inject(operation, "segment", errno.ENOSPC, 3)
    assert bench.write(log, [[append(1, 1, b"a")], [append(1, 2, b"b")]]) == [0, 1]
    assert bench.faults == []
    bench.disk.power_cut()
    assert set(bench.reopened()[1].entries) == {1, 2}


def test_log_waits_for_free_space_but_cannot_open_without_a_segment(make_bench: Callable[..., LogHarness]) -> None:
    bench = make_bench(segment_bytes=8 * log_model.BLOCK)
    bench.disk.capacity = 2 * 8 * log_model.BLOCK  # one in use and one spare, not the second
    log = bench.open()
    assert len(segments(bench)) == 2
    writes = [[append(1, index, b"a" * 5_000)] for index in range(1, 20)]
    waited = []

    def free() -> None:
        waited.append(log.lacks_spares)
        bench.disk.capacity = None

    bench.loop.call_later(3, free)
    assert len(bench.write(log, writes)) == 19
    assert (waited, bench.faults) == ([True], [])
    assert not [name for name in bench.disk.list(log_model.DIRECTORY) if name.endswith(".tmp")]
    other = make_bench(segment_bytes=8 * log_model.BLOCK)
    other.disk.capacity = 7 * log_model.BLOCK
    with pytest.raises(LogFault, match="no space for a log segment"):
        other.open()


def test_log_with_an_unknown_format_version_fails_to_open(make_bench: Callable[..., LogHarness]) -> None:
    bench = make_bench()
    bench.write(bench.open(), [[append(1, 1, b"a")]])
    path, offset = batches(bench)[1]

    def patch(position: int, begin: int, end: int) -> bytes:
        """Set the version byte at `position` to 2, fix the CRC of [begin, end), and return the old bytes."""
        file = bench.disk.open(path)
        old = file.read(begin, end + 4 - begin)
        head = bytearray(old[:-4])
        head[position - begin] = 2
        file.write(begin, bytes(head) + struct.pack(">I", crc32c(head)))
        return old

    for position, begin, end in ((4, 0, 24), (offset + 4, offset, offset + 44)):
        old = patch(position, begin, end)
        with pytest.raises(CorruptData, match=r"offset.*version 2"):
            bench.open()
        bench.disk.open(path).write(begin, old)
    assert sorted(bench.reopened()[1].entries) == [1]


def test_log_with_a_corrupt_or_missing_segment_fails_to_open(make_bench: Callable[..., LogHarness]) -> None:
    bench = make_bench(segment_bytes=8 * log_model.BLOCK)
    bench.write(bench.open(), [[append(1, index, b"a" * 5_000)] for index in range(1, 20)])
    paths = segments(bench)
    bench.disk.flip(paths[1], 9)
    with pytest.raises(CorruptData, match=f"{paths[1]} offset 0"):
        bench.open()
    bench.disk.flip(paths[1], 9)
    bench.disk.open(paths[1]).truncate(5_000)
    with pytest.raises(CorruptData, match=f"{paths[1]} offset 5000"):
        bench.open()
    bench.disk.remove(paths[1])
    with pytest.raises(CorruptData, match=f"{paths[1]}: this log segment is missing"):
        bench.open()
    contents = bench.reopened(accept_loss=True)
    assert contents[1].last < 19
    assert bench.reopened() == contents


def test_corruption_is_detected_when_entries_are_read_from_disk(make_bench: Callable[..., LogHarness]) -> None:
    bench = make_bench(cache_bytes_max=0)
    log = bench.open()
    bench.write(log, [[append(1, 1, b"a" * 5_000)]], close=False)
    path, offset = batches(bench)[1]
    bench.disk.flip(path, offset + 2_000)
    with pytest.raises(CorruptData, match="offset"):
        log.view(1).entries(1, 2, 100)
    log.abandon()


def test_entry_cache_is_bounded_and_drops_compacted_entries(make_bench: Callable[..., LogHarness]) -> None:
    bench = make_bench(cache_bytes_max=10_000)
    log = bench.open()
    bench.write(log, [[append(1, index, b"a" * 1_000)] for index in range(1, 30)], close=False)
    cache = log._cache
    assert 9_000 <= cache.bytes_held <= 10_000
    reads = bench.disk.reads
    assert log.view(1).entries(25, 30, 1 << 20).data == [b"a" * 1_000] * 5
    assert bench.disk.reads == reads
    assert log.view(1).entries(1, 4, 1 << 20).data == [b"a" * 1_000] * 3
    assert bench.disk.reads > reads
    log.abandon()
    log = bench.open()
    bench.write(log, [[CompactRecord(1, 29, 1)]], close=False)
    assert log._cache.bytes_held == 0
    assert log.view(1).runs == 0
    log.abandon()


def test_evicted_entries_are_read_back_from_disk(make_bench: Callable[..., LogHarness]) -> None:
    bench = make_bench(cache_bytes_max=100_000)
    log = bench.open()
    bench.write(log, [[append(1, index, *[b"a" * 1_000] * 3)] for index in range(1, 30, 3)], close=False)
    view, cache = log.view(1), log._cache
    held = cache.bytes_held
    view.evict_through(10)  # entries 10 to 12 share a run, which stays cached
    assert cache.bytes_held == held * 7 // 10
    reads = bench.disk.reads
    assert view.entries(10, 31, 1 << 20).data == [b"a" * 1_000] * 21
    assert bench.disk.reads == reads
    assert view.entries(1, 31, 1 << 20).data == [b"a" * 1_000] * 30
    assert bench.disk.reads > reads
    view.evict_through(30)
    assert view.entries(28, 31, 1 << 20).data == [b"a" * 1_000] * 3
    log.abandon()


def test_a_submission_larger_than_a_segment_is_refused(make_bench: Callable[..., LogHarness]) -> None:
    bench = make_bench()
    log = bench.open()
    bench.write(log, [[append(1, 1, b"a" * (14 * log_model.BLOCK))]])  # over the batch bound, yet it fits
    log = bench.open()
    with pytest.raises(InvariantViolation):
        log.submit([append(1, 2, b"a" * (15 * log_model.BLOCK))], lambda: None)
    log.abandon()


def test_recovery_ignores_stale_fragments_and_batches_of_another_log(make_bench: Callable[..., LogHarness]) -> None:
    bench = make_bench()
    bench.write(bench.open(), [[append(1, 1, b"a")], [append(1, 2, b"b")]])
    path, offset = batches(bench)[1]
    stranger = SimulatedDisk(random.Random(99), directories=("/node",))
    other = DurableLog.open(
        stranger, log_model.DIRECTORY, random.Random(98), LogOptions(segment_bytes=16 * log_model.BLOCK)
    )
    other.submit([append(1, index, b"no") for index in range(1, 9)], lambda: None)
    bench.run(other.close())
    foreign_batch = stranger.open(f"{log_model.DIRECTORY}/segment-00000001.log").read(4096, 4096)
    bench.disk.open(path).write(10 * log_model.BLOCK, foreign_batch)
    bench.disk.open(path).write(12 * log_model.BLOCK, bench.disk.open(path).read(offset, 100)[:40])
    assert sorted(bench.reopened()[1].entries) == [1, 2]


def test_log_viewer_lists_all_records_without_modifying_the_log(make_bench: Callable[..., LogHarness]) -> None:
    bench = make_bench()
    records = [
        StateRecord(1, HardState(2, 3, 0)),
        append(1, 1, b"a", b"b"),
        ConfigurationRecord(1, ConfState((1, 2), (3,))),
        CompactRecord(1, 1, 1),
        InstallRecord(2, 5, 2, ConfState((2,))),
    ]
    bench.write(bench.open(), [records, [RemoveRecord(3)]])
    calls = bench.disk.calls
    text = "\n".join(describe(bench.disk, log_model.DIRECTORY))
    assert bench.disk.calls == calls
    for word in ("state term 2, vote 3", "append 1..2", "compact to 1", "install 5, term 2", "remove", "voters=(1, 2)"):
        assert word in text
    path, offset = batches(bench)[1]
    assert "the log ends after batch 2, at" in text
    detailed = [line.split() for line in describe(bench.disk, path, lambda data: data.decode().upper())]
    assert [words[0:1] + words[-1:] for words in detailed if words[1] == "term"] == [["1", "A"], ["2", "B"]]
    assert detailed[-1][:5] == ["the", "file", "ends", "after", "batch"]
    with pytest.raises(FileNotFoundError):
        list(describe(bench.disk, "/node"))
    bench.disk.flip(path, offset + 100)
    text = "\n".join(describe(bench.disk, log_model.DIRECTORY))
    assert "corrupt: " in text
    assert "torn or damaged" in text


def test_log_round_trips_on_a_real_file_system_without_workers(tmp_path: Any) -> None:
    from iotdb_cluster.runtime.world import RealFileSystem

    files = RealFileSystem()
    options = LogOptions(segment_bytes=1 << 20)
    directory = str(tmp_path / "deep" / "log")

    async def main() -> None:
        log = DurableLog.open(files, directory, random.Random(1), options)
        done: list[int] = []
        for index in range(1, 50):
            log.submit([append(1, index, bytes([index]) * 50_000)], lambda: done.append(1))
        await log.close()
        assert len(done) == 49

    asyncio.run(main())
    log = DurableLog.open(files, directory, random.Random(2), options)
    view = log.view(1)
    assert view.last_index() == 49
    assert [view.entries(index, index + 1, 1).data[0][0] for index in range(1, 50)] == list(range(1, 50))
    log.abandon()


def test_sequential_reads_of_old_entries_are_prefetched(
    make_bench: Callable[..., LogHarness], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The log prefetches old entries that are read in sequence.

    A lagging follower reads from the start. After the first read, workers do most of the disk reads.
    """
    count, size = 60, 3_000
    bench = make_bench(cache_bytes_max=40_000, segment_bytes=1 << 20)
    log = bench.open()
    bench.write(log, [[append(1, index, bytes([index]) * size)] for index in range(1, count + 1)])
    log = bench.open()
    view = log.view(1)
    on_the_loop: list[int] = []
    read = SegmentReader.read

    def seen(self: SegmentReader, run: Any) -> Any:
        if asyncio.current_task() is reader[0]:
            on_the_loop.append(run.first)
        return read(self, run)

    reader: list[Any] = []

    async def main() -> None:
        reader.append(asyncio.current_task())
        writer = asyncio.ensure_future(log.run())
        monkeypatch.setattr(SegmentReader, "read", seen)
        for index in range(1, count + 1):
            entries = view.entries(index, index + 1, 1)
            assert entries.data[0][0] == index
            assert log._cache.bytes_held <= 40_000
            await asyncio.sleep(0.05)
        await log.close()
        await writer

    bench.run(main())
    assert on_the_loop[0] == 1
    assert len(on_the_loop) < count // 3


@pytest.mark.parametrize("cache_bytes", [1, 5_000, 40_000])
def test_asynchronous_log_reader_never_reads_the_disk_on_the_event_loop(
    make_bench: Callable[..., LogHarness], cache_bytes: int
) -> None:
    """Asynchronous log reads never access the disk on the event loop.

    Two readers retry when notified, and both make progress however small the cache is.
    """
    count, size = 60, 3_000
    bench = make_bench(cache_bytes_max=cache_bytes, segment_bytes=1 << 20)
    log = bench.open()
    bench.write(log, [[append(1, index, bytes([index]) * size)] for index in range(1, count + 1)])
    log = bench.open()
    view = log.view(1)
    readers = {1: 1, 2: count // 2}  # the index that each needs next
    refused = 0
    on_the_loop: list[int] = []

    def read_next() -> None:
        nonlocal refused
        for reader, index in list(readers.items()):
            try:
                entries = view.entries(index, count + 1, 2 * size)
            except NotInMemory:
                refused += 1
                continue
            assert [data[0] for data in entries.data] == list(range(index, entries.last + 1))
            readers[reader] = entries.last + 1
            if entries.last == count:
                del readers[reader]
            asyncio.get_running_loop().call_soon(read_next)

    async def main() -> None:
        writer = asyncio.ensure_future(log.run())
        await asyncio.sleep(0)
        watch_reads(log, on_the_loop)
        view.entries_read = read_next
        read_next()
        async with asyncio.timeout(60):
            while readers:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        await log.close()
        await writer

    bench.run(main())
    assert refused
    assert not on_the_loop


def test_asynchronous_read_of_corrupt_entries_raises_corrupt_data(make_bench: Callable[..., LogHarness]) -> None:
    bench = make_bench(cache_bytes_max=1, segment_bytes=1 << 20)
    log = bench.open()
    bench.write(log, [[append(1, index, bytes([index]) * 3_000)] for index in (1, 2, 3)])
    log = bench.open()
    view = log.view(1)
    path, offset = batches(bench)[1]
    bench.disk.flip(path, offset + 4_500)  # inside the second entry
    notifications: list[int] = []
    view.entries_read = lambda: notifications.append(1)

    async def main() -> None:
        writer = asyncio.ensure_future(log.run())
        await asyncio.sleep(0)
        with pytest.raises(NotInMemory):
            view.entries(2, 4, 1 << 20)
        async with asyncio.timeout(60):
            while not notifications:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        with pytest.raises(CorruptData, match="checksum"):
            view.entries(2, 4, 1 << 20)
        await log.close()
        await writer

    bench.run(main())


def test_reading_many_old_entries_needs_a_linear_number_of_cache_lookups(
    make_bench: Callable[..., LogHarness], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A restarted node reads thousands of small entries at once, so cache lookups must stay linear."""
    count = 400
    bench = make_bench(cache_bytes_max=4_000, segment_bytes=1 << 20)
    log = bench.open()
    bench.write(log, [[append(1, index, b"%04d" % index)] for index in range(1, count + 1)])
    log = bench.open()
    view = log.view(1)
    lookups = 0
    get = EntryCache.get

    def counted(self: EntryCache, position: int) -> Any:
        nonlocal lookups
        lookups += 1
        return get(self, position)

    async def main() -> None:
        nonlocal lookups
        writer = asyncio.ensure_future(log.run())
        await asyncio.sleep(0)
        monkeypatch.setattr(EntryCache, "get", counted)
        entries = view.entries(1, count + 1, 1 << 20)
        assert [int(data) for data in entries.data] == list(range(1, count + 1))
        assert lookups < 3 * count
        await log.close()
        await writer

    bench.run(main())
