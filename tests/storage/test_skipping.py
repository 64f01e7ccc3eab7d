"""Page bounds and device totals: what they save, and that they never change a result."""

from __future__ import annotations

import math
import random
from collections.abc import Iterator
from contextlib import nullcontext
from itertools import permutations
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest

from iotdb_cluster.common.blocks import Devices, Tablet, shape_of
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage import (
    ScanCounters,
    ShardId,
    ShardRead,
    Store,
    SummarizedRows,
    ValueBounds,
    WindowRequest,
    describe_chunk_file,
    scan_devices,
    scan_shards,
    statistics_disabled,
    summarize_shards,
)
from iotdb_cluster.storage.chunk import layout, multi_device_reader, multi_device_statistics, summary_writer
from iotdb_cluster.storage.codecs.numbers import decode_numbers, encode_lines
from iotdb_cluster.storage.read import computed_totals, shard_scan, summarizer
from iotdb_cluster.storage.read.device_scan import MultiDeviceScan
from iotdb_cluster.storage.read.overlap import overlap_groups
from iotdb_cluster.storage.read.selection import ScanSelection
from iotdb_cluster.storage.read.skipping import PageSkipper
from iotdb_cluster.storage.statistics.states import Needs
from tests.simulator.disk import SimulatedDisk
from tests.storage import store_model
from tests.storage.old_files import OldFormat, old_files
from tests.storage.scan_checks import Cells, ScanCheck, cells_of

SHARD = ShardId(1, 0)
DEVICES = [f"root.sg.d{number}" for number in range(6)]
WANTED = [("a", DataType.DOUBLE), ("b", DataType.DOUBLE)]
TIMES = range(0, 120, 10)
END = 10_000


class History:
    """A store and its model. `fill` gives each device three pages per column."""

    def __init__(self) -> None:
        self.model, self.disk, self.index = store_model.Model(), SimulatedDisk(random.Random(1)), 2
        self.store = Store.open(self.disk, "/s")
        self.store.open_shard(SHARD, (1, 1))

    def write(self, rows: list[tuple[int, int, float | None, float | None]], shard: ShardId = SHARD) -> None:
        devices, times, *cells = zip(*rows, strict=True)
        columns = [Column.of(DataType.DOUBLE, values) for values in cells]
        tablet = Tablet(
            Devices([DEVICES[n] for n in devices]), shape_of(*zip(*WANTED, strict=True)), np.array(times), columns
        )
        self.index += 1
        self.store.write(shard, 1, self.index, [tablet])
        self.model.write([tablet])

    def delete(self, pattern: str, low: int, high: int) -> None:
        self.index += 1
        self.store.delete(SHARD, 1, self.index, pattern, low, high)
        self.model.delete(pattern, low, high)

    def fill(self, peak: float = 99.0) -> None:
        self.write([(n, time, peak if (n, time) == (2, 50) else 1.0, 2.0) for n in range(6) for time in TIMES])
        self.flush()

    def flush(self) -> None:
        store_model.flush(self.store)

    def scan(self, *bounds: ValueBounds, low: int = 0, scan: Any = scan_shards) -> tuple[Cells, ScanCounters]:
        counters = ScanCounters()
        with self.store.reader(SHARD) as reader:
            return cells_of(
                scan(ShardRead([reader], DEVICES, WANTED, low, END, bounds=bounds, counters=counters))
            ), counters

    def summarized(self, low: int = 0) -> list[int]:
        """Compare all shards with the model; return how many values of `a` each device has in totals."""
        readers, counts = list(map(self.store.reader, self.store.shards())), np.zeros(6, np.int64)
        request = WindowRequest(np.array([low]), np.array([END]), [Needs.SUM] * 2)
        for piece in summarize_shards(ShardRead(readers, DEVICES, WANTED), request):
            if isinstance(piece, SummarizedRows) and (states := piece.states(0, Needs.SUM)) is not None:
                np.add.at(counts, piece.devices, states.count)
        ScanCheck(readers, DEVICES, WANTED, low, END, random.Random(self.index)).run(self.model.points)
        for reader in readers:
            reader.close()
        return counts.tolist()

    def compact(self, now_ms: float) -> int:
        """Run the jobs that are due; return their number."""
        if (survey := self.store.compaction.survey()) is not None:
            survey.run()
            assert not survey.finish()
        if (job := self.store.compaction.pick(now_ms) or self.store.compaction.pick_conversion()) is None:
            return 0
        job.run()
        job.finish()
        return 1 + self.compact(now_ms)

    def facts(self) -> list[dict[str, Any]]:
        return list(describe_chunk_file(self.disk, self.store.files_of(SHARD)[0].path, check=True, blocks=True))


@pytest.fixture
def history() -> Iterator[History]:
    with (
        patch.object(layout, "MULTI_DEVICE_PAGE_ROWS", 4),
        patch.multiple(summary_writer, SEGMENT_ROWS_MIN=4, GROUP_ROWS_MIN=4),
        patch.multiple(summarizer, REPLACED_ROWS_MIN=0, REPLACED_SHARE_MIN=0),
        patch("iotdb_cluster.storage.maintenance.jobs.PAGE_ROWS", 4),
    ):
        yield History()


@pytest.fixture(params=["table groups", "row groups"])
def either(request: pytest.FixtureRequest, history: History) -> Iterator[History]:
    with old_files(OldFormat(page_rows=4)) if request.param == "row groups" else nullcontext():
        yield history


@pytest.mark.parametrize("scan", [scan_devices, scan_shards])
def test_value_bounds_skip_the_pages_of_all_columns(either: History, scan: Any) -> None:
    either.fill()
    rows, counters = either.scan(ValueBounds(0, low=99), scan=scan)
    assert (rows[2, 50], counters) == ([99, 2], ScanCounters(pages_read=2, pages_skipped=34))
    with statistics_disabled():
        assert either.scan(ValueBounds(0, low=99), scan=scan)[1] == ScanCounters(pages_read=36)
        assert either.summarized() == [0] * 6


def test_the_cost_of_a_scan_counts_the_selected_devices_rows(either: History) -> None:
    either.fill()
    either.write([(1, 500, 1.0, 1.0), (5, 500, 1.0, 1.0)])
    with either.store.reader(SHARD) as reader:
        cost = shard_scan.scan_cost(ShardRead([reader], DEVICES[:3], (), 0, END), limit=1 << 30)
    assert cost == 3 * len(TIMES) + 1


def test_time_bounds_skip_pages(history: History) -> None:
    history.fill()
    rows, counters = history.scan(low=110)
    assert (list(rows), counters) == ([(n, 110) for n in range(6)], ScanCounters(pages_read=12, pages_skipped=24))


@pytest.mark.parametrize("bounds", [ValueBounds(0, low=50), ValueBounds(0, high=-50)])
def test_page_with_nan_is_never_skipped_by_value_bounds(either: History, bounds: ValueBounds) -> None:
    either.fill(math.nan)
    assert math.isnan(either.scan(bounds)[0][2, 50][0])


def test_page_skipping_allows_for_read_rounding(either: History) -> None:
    either.fill(9.996)
    assert not either.scan(ValueBounds(0, low=10))[0]
    assert (2, 50) in either.scan(ValueBounds(0, low=10, decimals=2))[0]


@pytest.mark.parametrize("flushed", [False, True])
def test_skipping_neither_uncovers_overwritten_values_nor_splits_rows(either: History, flushed: bool) -> None:
    either.fill()
    either.write([(2, time, 0.0, None) for time in (40, 50, 60, 70)] + [(4, 0, 77.0, None)])
    if flushed:
        either.flush()
    rows, _ = either.scan(ValueBounds(0, low=50))
    assert {key: row for key, row in rows.items() if row[0] >= 50} == {(4, 0): [77, 2]}


def test_totals_cover_late_rows_but_not_overwrites_deletes_or_partial_ranges(history: History) -> None:
    history.fill()
    assert history.summarized() == [12] * 6
    assert history.summarized(low=1) == [0] * 6
    history.write([(0, 55, 3.0, None), (1, 50, 3.0, None)])
    history.flush()
    history.delete(r"root\.sg\.d2\.a", 110, 115)
    history.delete(r"root\.sg\.d3\.a", 111, 115)
    history.write([(4, 110, 3.0, None), (5, 111, 3.0, None)])
    assert history.summarized() == [12, 0, 0, 12, 0, 12]


def test_only_the_device_of_a_late_row_is_searched_for_overwrites(history: History) -> None:
    history.fill()
    history.write([(3, 55, 3.0, 4.0), *((number, 120, 1.0, 2.0) for number in range(6))])
    history.flush()
    group = multi_device_reader.MultiDeviceGroup
    with patch.object(group, "rows_around", autospec=True, side_effect=group.rows_around) as rows_around:
        assert history.summarized() == [12] * 6
    searches = [call.args[1].tolist() for call in rows_around.call_args_list if call.args[2:] == (55, 110)]
    assert searches == [[3], [3]]  # in both files


@pytest.mark.parametrize("overwritten", [0, 110])
@pytest.mark.parametrize("late_devices", [(), (0, 1, 2, 4)])
def test_overwrite_at_the_edge_of_a_file_counts_once(
    history: History, overwritten: int, late_devices: tuple[int, ...]
) -> None:
    history.write([(number, time, 1.0, 2.0) for number in range(6) for time in TIMES if number == 3 or time % 110])
    history.flush()
    history.write(
        [(3, overwritten, 3.0, 4.0), (5, 120, 3.0, 4.0), *((number, 55, 3.0, 4.0) for number in late_devices)]
    )
    history.flush()
    assert history.summarized() == [10, 10, 10, 0, 10, 10]


@pytest.mark.parametrize("late_times", list(permutations((-1, -2, -3))))
def test_late_rows_cause_no_merge_of_other_devices(history: History, late_times: tuple[int, ...]) -> None:
    for first, late_time in zip((0, 20, 40), late_times, strict=True):
        history.write([(0, late_time, 3.0, 4.0), *((n, first + step, 1.0, 2.0) for n in range(6) for step in (0, 10))])
        history.flush()
    with history.store.reader(SHARD) as reader:
        scan = MultiDeviceScan.of(
            [reader], ScanSelection(DEVICES), PageSkipper.of(ShardRead([reader], DEVICES, WANTED)), END
        )
        (group,) = overlap_groups(scan.located)
    assert [item.positions.tolist() for item in group.overlapping] == [[0]] * 3
    history.summarized(-3)


@pytest.mark.parametrize("late_times", list(permutations((-1, -2, -3))))
def test_overwrite_among_reordered_files_counts_once(history: History, late_times: tuple[int, ...]) -> None:
    for first, late_time in zip((0, 20, 40), late_times, strict=True):
        rows = [(number, first + step, 1.0, 2.0) for number in range(1, 6) for step in (0, 10)]
        overwrite = [(2, 30, 5.0, 6.0)] if first == 40 else []
        history.write([(0, late_time, 3.0, 4.0), *rows, *overwrite])
        history.flush()
    with patch.object(shard_scan, "SMALL_PIECE_CELLS", 0):
        cells, _ = history.scan()
        history.summarized(-3)
    assert [cells[2, time][0] for time in range(0, 60, 10)] == [1.0, 1.0, 1.0, 5.0, 1.0, 1.0]


def test_counts_subtract_deleted_rows_without_decoding_times_again(history: History) -> None:
    history.fill()
    for pattern, low, high in ((".*", 20, 30), (".*", 50, 50), (r".*d[12]\..*", 30, 70), (r".*d4\..*", 0, END)):
        history.delete(pattern, low, high)
        history.summarized()
        with (
            history.store.reader(SHARD) as reader,
            patch.object(multi_device_reader.MultiDeviceGroup, "times") as times,
        ):
            request = WindowRequest(np.array([0]), np.array([END]), [Needs.COUNT] * 2, with_times=False)
            (totals,) = summarize_shards(ShardRead([reader], DEVICES, WANTED), request)
        expected = [len(history.model.points.get((device, *WANTED[0]), ())) for device in DEVICES]
        assert totals.states(0, Needs.COUNT).count.tolist() == expected
        assert not times.called


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_deletion_masks_match_the_model(history: History, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(multi_device_reader, "ROWS_PER_STEP", 17)
    monkeypatch.setattr(shard_scan, "SMALL_PIECE_CELLS", 8)
    monkeypatch.setattr(computed_totals, "SOURCE_ROWS_MIN", 1 if seed > 2 else END)
    rng, values = random.Random(seed), [1.0, -2.5, None if seed % 2 else 7.0]
    history.write([(n, time, rng.random(), rng.choice(values)) for n in range(6) for time in TIMES])
    for step in range(8):
        history.flush()
        devices, columns, low = (
            rng.choice([".", "[135]", "2"]),
            rng.choice(".a" if step > 5 else "."),
            rng.randrange(120),
        )
        history.delete(rf"root\.sg\.d{devices}\.{columns}", low, low + 15)
        for start in (0, 0, 15, low + 5):
            history.summarized(start)
        history.write([(rng.randrange(6), low + 1, 3.0, 4.0)])


@pytest.mark.parametrize("stored_rows_min", [4, END], ids=["stored totals", "no stored totals"])
def test_repeated_aggregates_use_totals_without_the_deleted_rows(history: History, stored_rows_min: int) -> None:
    with patch.object(summary_writer, "GROUP_ROWS_MIN", stored_rows_min):
        history.fill()
    with (
        patch.multiple(computed_totals, SOURCE_ROWS_MIN=1, ROWS_PER_STEP=20),
        patch.object(shard_scan, "SMALL_PIECE_CELLS", 8),
    ):
        history.summarized()
        assert history.summarized() == [12] * 6
        history.delete(".*", 50, 60)
        assert [history.summarized() for _ in range(2)] == [[0] * 6, [10] * 6]
        history.delete(r".*d1\..*", 0, END)
        history.write([(3, 10, 8.0, None)])
        assert [history.summarized() for _ in range(2)] == [[0] * 6, [10, 0, 10, 0, 10, 10]]
        assert history.summarized(low=1) == [0] * 6
        history.delete(r".*\.a", 0, 0)
        assert [history.summarized() for _ in range(2)] == [[0] * 6] * 2


def test_summaries_of_a_shared_file_require_all_shards_that_they_span(history: History) -> None:
    other, history.store.shared_shards_min = ShardId(1, 1), 2
    history.store.open_shard(other, (1, 2))
    history.write([(0, 1_000, 5.0, 5.0)], other)
    history.fill()
    assert history.summarized() == [13, 12, 12, 12, 12, 12]
    history.store.drop_shard(other)
    history.model.delete(".*", 1_000, END)
    assert history.summarized() == [0, 12, 12, 12, 12, 12]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_page_skipping_and_totals_match_the_model_after_random_changes(either: History, seed: int) -> None:
    rng = random.Random(seed)
    either.fill()
    for _ in range(8):
        values = [None, 0.5, -3.0, rng.choice([math.nan, math.inf, -0.0, 70.0])]
        either.write(
            [(rng.randrange(6), rng.randrange(140), *rng.choices(values, k=2)) for _ in range(rng.choice([2, 30]))]
        )
        if rng.random() < 0.3:
            either.delete(rf"root\.sg\.d{rng.randrange(6)}\.a", *sorted(rng.sample(range(140), 2)))
        if rng.random() < 0.7:
            either.flush()
            either.compact(0)
        either.summarized(rng.choice([0, 0, 15]))
    assert either.facts()[-1]["what"] == "checked"


@pytest.mark.parametrize("shared_shards_min", [0, 1])
def test_older_files_gain_statistics_once(history: History, shared_shards_min: int) -> None:
    history.store.shared_shards_min = shared_shards_min
    with old_files(OldFormat(version=3, has_row_groups=lambda _: False)):
        history.fill()
    assert history.facts()[0]["version"] == 3
    assert [history.compact(now_ms) for now_ms in (2, 1e5, 2e5, 3e5)] == [1, 0, 0, 0]
    assert history.summarized() == [12] * 6
    assert history.store.compaction.survey() is None


def test_flipped_bits_in_statistics_mark_the_shard_as_corrupt(history: History) -> None:
    history.fill()
    (info,) = history.store.files_of(SHARD)
    pages_end = max(fact["offset"] + fact["bytes"] for fact in history.facts() if fact["what"] == "page")
    for offset in range(pages_end, info.bytes, 7):
        history.store.close()
        history.disk.flip(info.path, offset, offset % 8)
        history.store = Store.open(history.disk, "/s")
        with pytest.raises(CorruptData):
            history.summarized()
        assert SHARD in history.store.corrupt
        history.disk.flip(info.path, offset, offset % 8)


def test_the_file_tool_prints_bounds_and_totals(history: History) -> None:
    history.fill()
    facts = [fact for fact in history.facts() if fact.get("of") == "a"]
    assert [fact["max"] for fact in facts if fact["what"] == "page"] == [1] * 7 + [99] + [1] * 10
    assert [fact["sum"] for fact in facts if fact["what"] == "block"] == [12, 12, 110, 12, 12, 12]


@pytest.mark.parametrize("wrong", ["bounds", "totals"])
def test_the_file_tool_finds_wrong_statistics(history: History, wrong: str) -> None:
    totals = summary_writer.segment_states
    faults = {
        "bounds": patch.object(multi_device_statistics.StatisticsWriter, "add_value_page"),
        "totals": patch.object(summary_writer, "segment_states", lambda column, *rest: totals(column[::-1], *rest)),
    }
    with faults[wrong]:
        history.fill()
    with pytest.raises(CorruptData, match=f"the {wrong} of"):
        history.facts()


@pytest.mark.parametrize("lines", [2, 5, 100])
@pytest.mark.parametrize("limit", [1, 1 << 20, 1 << 63])
def test_regular_times_of_several_devices_round_trip(lines: int, limit: int) -> None:
    rng = np.random.default_rng(lines)
    times = np.concatenate(
        [first + 900 * np.arange(rng.integers(20, 90)) for first in rng.integers(-limit, limit, lines)]
    )
    codec, data = encode_lines(times, 4)
    assert decode_numbers(times.dtype, codec, 1, data, len(times)).tolist() == times.tolist()
    for corrupt, count in ((data[:-1], len(times)), (data + b"\0", len(times)), (data, 10)):
        with pytest.raises(CorruptData):
            decode_numbers(times.dtype, codec, 1, corrupt, count)
