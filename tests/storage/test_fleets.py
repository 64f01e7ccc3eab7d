"""The layout of data from many devices in memtables and files. The model tests check the points themselves."""

from __future__ import annotations

import random
import re
from typing import Any

import numpy as np
import pytest

from iotdb_cluster.common.blocks import Devices, Tablet, shape_of
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage import (
    ShardId,
    ShardRead,
    Store,
    SummarizedRows,
    WindowRequest,
    describe_chunk_file,
    scan_devices,
    scan_shards,
    summarize_shards,
)
from iotdb_cluster.storage.chunk.counters import ReadPath
from iotdb_cluster.storage.read.live_devices import live_devices
from iotdb_cluster.storage.rows.device_names import DeviceNames, GrowingNames
from iotdb_cluster.storage.statistics.states import Needs
from iotdb_cluster.storage.tombstones import Tombstone
from tests.simulator.disk import SimulatedDisk
from tests.storage import store_model

SHARD = ShardId(1, 0)
MIN, MAX = -(1 << 63), (1 << 63) - 1


class Fleet:
    def __init__(self) -> None:
        self.disk, self.index = SimulatedDisk(random.Random(1)), 1
        self.store = Store.open(self.disk, "/data/store")
        self.store.open_shard(SHARD, (1, 1))
        self.model, self.rng = store_model.Model(), np.random.default_rng(1)

    def write(self, devices: list[str], times: Any, measurements: list[str], missing: float = 0.0) -> None:
        count = len(devices)
        columns = [
            Column(DataType.DOUBLE, self.rng.integers(0, 100, count) / 4, self.rng.random(count) >= missing)
            for _ in measurements
        ]
        shape = shape_of(tuple(measurements), (DataType.DOUBLE,) * len(measurements))
        self.add(Tablet(Devices(devices), shape, np.broadcast_to(times, count).astype(np.int64), columns))

    def add(self, tablet: Tablet) -> None:
        self.index += 1
        self.store.write(SHARD, 1, self.index, [tablet])
        self.model.write([tablet])

    def flushed(self, what: str) -> list[dict[str, Any]]:
        """Flush, compare with the model, and return what `iotdb chunk-file --check` prints of one kind."""
        store_model.flush(self.store)
        with self.store.reader(SHARD) as reader:
            store_model.check_devices([reader], self.model.points, random.Random(1))
        facts = describe_chunk_file(self.disk, self.store.files_of(SHARD)[-1].path, check=True)
        return [fact for fact in facts if fact["what"] == what]


@pytest.fixture
def fleet() -> Fleet:
    return Fleet()


def names(count: int, prefix: str = "d") -> list[str]:
    return [f"root.sg.{prefix}{number}" for number in range(count)]


def test_devices_of_one_model_share_a_file_group_despite_missing_cells(fleet: Fleet) -> None:
    for tick in range(2):
        for model in range(5):
            own = [f"m{model}_{number}" for number in range(4)]
            fleet.write(names(200, f"m{model}.d"), tick, ["a", "b", "c", "d", *own], missing=0.05)
    assert [(group["devices"], group["columns"]) for group in fleet.flushed("table group")] == [(200, 8)] * 5


def test_rows_with_different_missing_cells_share_a_file_group(fleet: Fleet) -> None:
    fleet.write(names(100), 1, [f"s{number}" for number in range(60)], missing=0.2)
    assert [group["devices"] for group in fleet.flushed("table group")] == [100]


def test_series_with_their_own_times_do_not_share_a_time_column(fleet: Fleet) -> None:
    for number in range(8):
        fleet.write(names(100), number, [f"s{number}"])
    assert [(group["rows"], group["columns"]) for group in fleet.flushed("table group")] == [(100, 1)] * 8


def test_a_device_with_a_long_history_shares_a_group_with_the_others(fleet: Fleet) -> None:
    fleet.write(names(50), 1, ["a"])
    fleet.write(["root.sg.d7"] * 300, np.arange(300), ["a"])
    assert [(group["devices"], group["rows"]) for group in fleet.flushed("table group")] == [(50, 349)]


def test_finding_a_device_that_is_ahead_does_not_read_the_rows_of_the_others() -> None:
    def disk_reads(rows: int) -> int:
        fleet = Fleet()
        devices = names(1_000)
        shape = shape_of(("a",), (DataType.DOUBLE,))
        column = Column(DataType.DOUBLE, np.ones(len(devices)))
        times = fleet.rng.integers(0, 1_000, (rows, len(devices))) + 1_000 * np.arange(rows)[:, None]
        times[-1, 7] = 2_000 * rows
        fleet.store.write(SHARD, 1, 2, [Tablet(Devices(devices), shape, tick, [column]) for tick in times])
        store_model.flush(fleet.store)
        before = fleet.disk.reads
        with fleet.store.reader(SHARD) as reader:
            assert list(live_devices([reader], low=3_000 * rows)) == []
            assert fleet.disk.reads == before
            assert list(live_devices([reader], low=1_000 * rows)) == [[devices[7]]]
        return fleet.disk.reads - before

    assert 0 < disk_reads(400) <= disk_reads(100) + 1  # the device's rows may span two pages


def test_a_flush_writes_the_latest_chunk_version(fleet: Fleet) -> None:
    fleet.write(names(5) * 100, np.arange(500) // 5, ["a"])
    assert [file["version"] for file in fleet.flushed("file")] == [5]
    assert any(page["codec"] == "LINES" for page in fleet.flushed("page"))


def test_scan_slices_stay_within_their_byte_limit_with_long_strings(fleet: Fleet) -> None:
    column = Column.of(DataType.TEXT, [bytes([97 + number % 26]) * 100_000 for number in range(100)])
    fleet.add(Tablet(Devices(names(100)), shape_of(("t",), (DataType.TEXT,)), np.zeros(100, np.int64), [column]))
    for _ in range(2):
        with fleet.store.reader(SHARD) as reader:
            slices = list(
                scan_devices(ShardRead([reader], names(100), [("t", DataType.TEXT)], MIN, MAX, slice_cells=1 << 17))
            )
        assert sum(map(len, slices)) == 100
        assert max(rows.columns[0].values.nbytes for rows in slices) <= 1.1 * (8 << 17)
        store_model.flush(fleet.store)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_tombstones_cover_the_series_that_their_pattern_matches(seed: int) -> None:
    """A tombstone covers exactly the series that its pattern matches.

    The literal start and end of a pattern rule series out before it is evaluated.
    """
    rng = random.Random(seed)
    devices = sorted({".".join(rng.choices(["a", "ab", "b", '"a.b"'], k=rng.randint(1, 3))) for _ in range(60)})
    measurements = ["a", "b", "ab", '"a.b"']
    growing, numbers = GrowingNames(), np.arange(len(devices))
    growing.add_all(devices[::-1])
    parts = [
        "a",
        "b",
        r"\.",
        r"\.a",
        r"\.b",
        "a?",
        "b*",
        "[^.]+",
        r"(?:\..+)?",
        "(a|b)",
        "|",
        "a{0,1}",
        '"',
        r"\x61",
        ".*",
    ]
    for _ in range(400):
        alternatives = ["".join(rng.choices(parts, k=rng.randint(1, 5))) for _ in range(rng.randint(1, 2))]
        pattern = "|".join(f"(?s:{text})" if rng.random() < 0.7 else text for text in alternatives)
        for device_names in (DeviceNames(devices), growing):
            covered = device_names.covered(Tombstone((1, 1), pattern, MIN, MAX), numbers, measurements)
            assert [indexes.tolist() for indexes in covered] == [
                [
                    number
                    for number, device in enumerate(device_names.names)
                    if re.fullmatch(pattern, f"{device}.{name}")
                ]
                for name in measurements
            ], pattern


def test_counts_use_stored_totals_for_files_that_do_not_overlap(fleet: Fleet) -> None:
    devices, wanted = names(300), [("a", DataType.DOUBLE), ("b", DataType.DOUBLE)]
    for times in ((10, 20), (30, 40), (35, 50), (60, 70)):
        for time in times:
            fleet.write(devices, time, ["a", "b"], missing=0.2)
        fleet.flushed("table")
    fleet.write(devices, 80, ["a"])
    with fleet.store.reader(SHARD) as reader:
        series = [[fleet.model.points.get((device, *key), {}) for key in wanted] for device in devices]
        for low, high, counted in ((0, 100, (10, 20, 60, 70)), (15, 75, (60, 70))):
            counts = np.zeros(len(devices), np.int64)
            request = WindowRequest(
                np.array([low, high]), np.array([high - 1, high]), [Needs.COUNT] * 2, with_times=False
            )
            for piece in summarize_shards(ShardRead([reader], devices, wanted), request):
                if isinstance(piece, SummarizedRows):
                    counts[piece.devices] += sum(piece.states(number, Needs.COUNT).count for number in range(2))
                else:
                    assert not np.isin(piece.times, counted).any()
                    counts[piece.devices] += np.add.reduceat(sum(c.mask() for c in piece.columns), piece.starts[:-1])
            assert counts.tolist() == [sum(low <= t <= high for points in own for t in points) for own in series]


def test_one_device_is_read_from_all_unsorted_tablets(fleet: Fleet) -> None:
    """A read of one device finds its rows in all unsorted tablets of a memtable.

    The buffer is large enough that the reader picks the device's rows instead of sorting all.
    """
    devices, key = names(3_000), ("a", DataType.DOUBLE)
    for time in (10, 20, 30):
        fleet.write(devices, time, ["a"])
    with fleet.store.reader(SHARD) as reader:
        batches = list(reader.read(devices[7], *key, MIN, MAX))
    assert [time for times, _ in batches for time in times.tolist()] == [10, 20, 30]


@pytest.mark.parametrize("repeated_ticks", [0, 1])
def test_a_few_devices_of_overlapping_files_are_merged_only_if_their_own_times_overlap(
    fleet: Fleet, repeated_ticks: int
) -> None:
    devices = sorted(names(4_000))
    offsets = fleet.rng.integers(0, 3_000, len(devices))
    expected = {}
    for index, tick in enumerate([*range(20), *range(20 - repeated_ticks, 40)], 2):
        sending = np.arange(tick not in (19, 20), len(devices))  # the first device has a single row in a file
        times = offsets[sending] + 1_000 * tick
        column = Column(DataType.INT64, np.full(len(sending), index))
        tablet = Tablet(Devices(devices[sending[0] :]), shape_of(("a",), (DataType.INT64,)), times, [column])
        fleet.store.write(SHARD, 1, index, [tablet])
        expected |= {key: index for key in zip(sending.tolist(), times.tolist(), strict=True) if key[0] < 100}
        if index == 21 or tick == 39:
            store_model.flush(fleet.store)

    with fleet.store.reader(SHARD) as reader:
        read = ShardRead([reader], devices[:100], [("a", DataType.INT64)], slice_cells=1_000)
        points = [
            ((device, time), value)
            for rows in scan_shards(read)
            for device, time, value in zip(
                rows.devices.repeat(np.diff(rows.starts)), rows.times, rows.columns[0].values, strict=True
            )
        ]
    assert sorted(points) == sorted(expected.items())
    assert (ReadPath.MERGED_ROWS in read.counters.paths) == bool(repeated_ticks)
