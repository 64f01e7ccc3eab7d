"""Compaction copies the pages that no delete or late row touches, and the result equals that of a full rewrite."""

from __future__ import annotations

import random
import re
import struct
from collections.abc import Iterable, Iterator, Sequence
from contextlib import nullcontext
from itertools import product
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest

from iotdb_cluster.common.blocks import Devices, Tablet, shape_of
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.runtime.world import read_file
from iotdb_cluster.storage import MergeRequest, ShardId, Store, describe_chunk_file
from iotdb_cluster.storage.chunk import layout, multi_device_writer, page_copies
from iotdb_cluster.storage.chunk.multi_device_statistics import StatisticsWriter
from iotdb_cluster.storage.chunk.pages import page_record
from iotdb_cluster.storage.chunk.summary_writer import SummaryWriter
from iotdb_cluster.storage.shared.parts import whole_file
from tests.simulator.disk import SimulatedDisk
from tests.storage import store_model
from tests.storage.scan_checks import ScanCheck
from tests.storage.test_model import SHARD, apply, apply_to_model

DEVICES = [f"root.sg.d{number:02}" for number in range(16)]
KINDS = {"a": DataType.DOUBLE, "b": DataType.TEXT, "c": DataType.INT64, "d": DataType.BOOLEAN}
ROWS = 13  # of each device, so that devices begin within pages


class Fleet:
    """A shard and its model. `fill` stores every second device in one compacted file."""

    def __init__(self, seed: int = 1) -> None:
        self.rng = random.Random(seed)
        self.disk = SimulatedDisk(random.Random(seed))
        self.store = Store.open(self.disk, "/s")
        self.model = store_model.Model()
        self.index = 0
        self.apply("open", None)

    def apply(self, kind: str, content: Any) -> None:
        self.index += 1
        apply(self.store, (1, self.index, kind, content))
        apply_to_model(self.model, (1, self.index, kind, content))

    def tablet(self, devices: Sequence[str], times: Iterable[int], names: str = "abc", nulls: float = 0) -> Tablet:
        def cell(name: str) -> Any:
            number = self.rng.getrandbits(60)
            values = {"a": self.rng.random(), "b": b"%x" % (number >> 28), "c": number, "d": number % 2 == 0}
            return None if self.rng.random() < nulls else values[name]

        owners, row_times = zip(*product(devices, times), strict=True)
        columns = [Column.of(KINDS[name], [cell(name) for _ in owners]) for name in names]
        shape = shape_of(tuple(names), tuple(KINDS[name] for name in names))
        return Tablet(Devices(owners), shape, np.array(row_times), columns)

    def write(self, *arguments: Any) -> None:
        self.apply("write", [self.tablet(*arguments)])
        store_model.flush(self.store)

    def fill(self, nulls: float = 0) -> None:
        for times in (range(5), range(5, ROWS)):
            self.write(DEVICES[::2], times, "abc", nulls)
        self.merge()

    def delete(self, device: str, measurement: str = ".*", low: int = 0, high: int = 99) -> None:
        self.apply("delete", (rf"{re.escape(device)}\.{measurement}", low, high))

    def merge(self) -> int:
        """Merge all files, and return the number of rows that were encoded."""
        self.store.compaction.request_merge(MergeRequest.FULL)
        encode = StatisticsWriter.add_time_page
        with patch.object(StatisticsWriter, "add_time_page", autospec=True, side_effect=encode) as pages:
            while store_model.compact(self.store):
                pass
        return sum(len(call.args[1]) for call in pages.call_args_list)

    @property
    def path(self) -> str:
        (info,) = self.store.files_of(SHARD)
        return info.path

    def check(self) -> list[dict[str, Any]]:
        """Compare scans with the model, and the file's statistics with its pages. Return the file's description."""
        with self.store.reader(SHARD) as reader:
            ScanCheck([reader], DEVICES, list(KINDS.items()), -999, 999, self.rng).run(self.model.points)
        return list(describe_chunk_file(self.disk, self.path, check=True))


@pytest.fixture
def fleet() -> Iterator[Fleet]:
    with store_model.tiny_pages(), patch.object(multi_device_writer, "GROUP_ROWS_MAX", 1_000):
        yield Fleet()


@pytest.mark.parametrize("seed", range(12))
def test_small_changes_of_a_compacted_file_match_the_model(seed: int) -> None:
    fleet = Fleet(seed)
    rng = fleet.rng
    with (
        store_model.tiny_pages(),
        store_model.sparse_limits() if seed % 3 == 2 else nullcontext(),
        patch.object(multi_device_writer, "GROUP_ROWS_MAX", rng.choice([20, 60, 1_000])),
    ):
        fleet.fill(rng.choice([0, 0.2, 0.6]))
        for _ in range(4):
            for change in rng.choices(["write", "delete", "rows"], k=rng.randint(1, 2)):
                device = rng.choice(DEVICES)
                if change == "write":
                    fleet.write([device], rng.sample(range(-3, 20), 2), rng.choice(["a", "abc", "abcd", "d"]))
                elif change == "delete":
                    fleet.delete(device, rng.choice([".*", "a", "b"]), *rng.choice([(0, 99), (-9, 0), (ROWS - 1, 50)]))
                else:
                    fleet.apply("rows", [(rng.choice([None, "c"]), {(device, rng.randrange(ROWS)): None})])
            fleet.merge()
            fleet.check()


@pytest.mark.parametrize("device", [DEVICES[6], DEVICES[7]], ids=["stored", "new"])
def test_late_row_encodes_only_the_pages_of_its_device(fleet: Fleet, device: str) -> None:
    fleet.fill()
    fleet.write([device], [3])
    assert 0 < fleet.merge() <= 2 * ROWS
    fleet.check()


def test_deleted_values_leave_the_file_while_other_pages_are_copied(fleet: Fleet) -> None:
    fleet.fill()
    traces = [struct.pack("<d", value) for value in fleet.model.points[DEVICES[6], "a", DataType.DOUBLE].values()]
    traces += fleet.model.points[DEVICES[6], "b", DataType.TEXT].values()
    assert sum(trace in read_file(fleet.disk, fleet.path) for trace in traces) > ROWS
    fleet.delete(DEVICES[6])
    assert fleet.merge() < ROWS
    assert not any(trace in read_file(fleet.disk, fleet.path) for trace in traces)
    fleet.check()


def test_second_delete_of_the_same_series_applies_to_a_group_that_the_first_missed(fleet: Fleet) -> None:
    fleet.write(DEVICES[:4], range(ROWS), "a")
    fleet.write(DEVICES[4:8], range(50, 50 + ROWS), "bcd")
    fleet.merge()
    fleet.delete(DEVICES[5], low=0, high=5)
    fleet.delete(DEVICES[5], low=52, high=55)
    fleet.merge()
    fleet.check()


def test_pages_of_a_flush_are_compressed_again(fleet: Fleet) -> None:
    fleet.write(DEVICES[:2], range(ROWS))
    fleet.write(DEVICES[2:4], range(ROWS))
    assert fleet.merge() == 4 * ROWS


def test_device_that_moves_to_another_group_is_not_copied_with_its_neighbors(fleet: Fleet) -> None:
    for times in (range(5), range(5, ROWS)):
        fleet.write(DEVICES[:8], times, "a")
    fleet.merge()
    fleet.write([DEVICES[3]], range(ROWS), "abcd")
    assert fleet.merge() <= 2 * ROWS
    fleet.check()


def test_rows_of_other_shards_are_not_copied_from_a_shared_file(fleet: Fleet) -> None:
    other = ShardId(SHARD.database_id, SHARD.shard_key + 1)
    fleet.store.shared_shards_min = 1
    fleet.store.open_shard(other, (1, 0))
    for index in (1, 2):
        fleet.store.write(other, 1, index, [fleet.tablet(DEVICES[:4], [100 + index])])
        fleet.write(DEVICES[:4], range(ROWS))
    fleet.merge()
    job = fleet.store.separate(SHARD)
    assert job is not None
    job.run()
    job.finish()
    fleet.check()


def test_untouched_groups_keep_their_encoded_summaries(fleet: Fleet) -> None:
    with patch.object(multi_device_writer, "GROUP_ROWS_MAX", 2 * ROWS):
        fleet.fill(nulls=0.2)
        fleet.write([DEVICES[3]], [1])
        with patch.object(SummaryWriter, "finish", autospec=True, side_effect=SummaryWriter.finish) as encode:
            fleet.merge()
    assert encode.call_count == 1
    fleet.check()


def long_fleet() -> Fleet:
    """Return a shard with one compacted file, whose pages are long enough for filters."""
    fleet = Fleet()
    with patch.object(layout, "MULTI_DEVICE_PAGE_ROWS", 300):
        for times in (range(150), range(150, 300)):
            fleet.write(DEVICES[:8], times)
        fleet.merge()
    fleet.delete(DEVICES[7], high=999)
    return fleet


def test_adjacent_pages_are_copied_with_one_read() -> None:
    fleet = long_fleet()
    with patch.object(page_copies, "open_listed_file", side_effect=page_copies.open_listed_file) as read:
        assert fleet.merge() == 0
    assert read.call_count == 1
    fleet.check()


def test_corrupt_filter_is_not_copied() -> None:
    fleet = long_fleet()
    with fleet.store.reader(SHARD) as reader:
        (group,) = whole_file(reader.snapshot.files[0]).multi_device_groups()
        page = page_record(group.head.values[group.head.columns["b", DataType.TEXT]], 0)
    assert page.filter_words
    fleet.disk.flip(fleet.path, page.offset + page.length, 1)
    with pytest.raises(CorruptData, match="checksum"):
        fleet.merge()


def test_corrupt_page_is_not_copied(fleet: Fleet) -> None:
    fleet.fill()
    page = next(fact for fact in fleet.check() if fact["what"] == "page" and fact["of"] == "a")
    fleet.disk.flip(fleet.path, page["offset"], 1)
    fleet.delete(DEVICES[14])
    with pytest.raises(CorruptData, match="checksum"):
        fleet.merge()
