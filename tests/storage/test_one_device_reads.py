"""Small reads of one device skip planning and decode little, and repeated strings pass through a memtable as codes."""

from __future__ import annotations

from random import Random

import numpy as np
import pytest

from iotdb_cluster.common.blocks import shape_of
from iotdb_cluster.common.columns import DictionaryText, TextColumn
from iotdb_cluster.common.packed_cells import RowPacker
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage import ScanCounters, ShardId, ShardRead, Store, WindowRequest, end_rows, summarize_shards
from iotdb_cluster.storage.chunk.counters import ReadPath
from iotdb_cluster.storage.codecs import numbers, strings
from iotdb_cluster.storage.statistics.states import Needs
from tests.simulator.disk import SimulatedDisk
from tests.storage import store_model

SHARD = ShardId(1, 0)
LEVEL, STATE = ("level", DataType.DOUBLE), ("state", DataType.TEXT)
ROWS = {"root.a.d1": 3_000, "root.a.d2": 60_000, "root.a.d3": 500}
STEP_MS = 5_000
WORDS = [b"", b"\0", b"on", b"on\0", b"maintenance", b"maintenancE"]
LEVELS = (np.random.default_rng(1).integers(0, 9_000, 60_000) / 100).tolist()
STATES = Random(1).choices(WORDS, k=60_000)


@pytest.fixture
def store() -> Store:
    store = Store.open(SimulatedDisk(Random(1)), "/s")
    store.open_shard(SHARD, (1, 1))
    packer = RowPacker(shape_of(*zip(LEVEL, STATE, strict=True)))
    blocks = [
        packer.rows([device], range(0, count * STEP_MS, STEP_MS), [LEVELS[:count], STATES[:count]])
        for device, count in ROWS.items()
    ]
    store.write(SHARD, 1, 2, blocks)
    return store


def test_repeated_strings_of_packed_rows_are_held_as_codes(store: Store) -> None:
    with store.reader(SHARD) as reader:
        (run,) = reader.snapshot.memtables[0].runs()
        assert isinstance(run.column(STATE, slice(0, len(run))).values, DictionaryText)
    for _ in "memtable", "file":
        with store.reader(SHARD) as reader:
            for device, count in ROWS.items():
                batches = list(reader.read_device(device, [LEVEL, STATE], 0, 2**62))
                for number, written in enumerate((LEVELS, STATES)):
                    assert [cell for rows in batches for cell in rows.columns[number].tolist()] == written[:count]
        store_model.flush(store)


@pytest.mark.parametrize("words", [WORDS[:2], WORDS[2:4], WORDS[4:], [b"x" * 200, b"x" * 199 + b"y"]])
def test_strings_with_equal_hashes_get_no_dictionary(words: list[bytes], monkeypatch: pytest.MonkeyPatch) -> None:
    column = TextColumn.of(words * 1_000)
    assert strings.with_dictionary(column).tolist() == words * 1_000
    monkeypatch.setattr(strings, "HASH_FACTOR", np.uint64(0))
    assert strings.with_dictionary(column) is None


@pytest.mark.parametrize("is_flushed", [False, True])
def test_only_a_short_aggregation_is_read_without_a_plan(store: Store, is_flushed: bool) -> None:
    if is_flushed:
        store_model.flush(store)
    for first, count in (0, 720), (30_000, 720), (59_990, 10), (100, 30_000), (30_000, 30_000):
        low, high = first * STEP_MS, (first + count) * STEP_MS - 1
        with store.reader(SHARD) as reader:
            read = ShardRead([reader], ["root.a.d2"], [LEVEL], low, high, counters=ScanCounters())
            pieces = list(summarize_shards(read, WindowRequest(np.array([low]), np.array([high]), [Needs.SUM])))
        assert (ReadPath.CURSOR in read.counters.paths) == (count <= 720)
        if count <= 720:
            assert [cell for rows in pieces for cell in rows.columns[0].tolist()] == LEVELS[first : first + count]


@pytest.mark.parametrize(("count", "time_pages"), [(2_999, 2), (3_000, 1)])
def test_newest_rows_are_not_searched_if_all_are_wanted(store: Store, count: int, time_pages: int) -> None:
    store_model.flush(store)
    with store.reader(SHARD) as reader:
        read = ShardRead([reader], ["root.a.d1"], [LEVEL], 0, 2**62, counters=ScanCounters())
        (rows,) = end_rows(read, count, newest=True)
    assert rows.columns[0].tolist() == LEVELS[3_000 - count : 3_000]
    assert read.counters.time_pages_read == time_pages


def test_page_is_decoded_in_part_until_it_is_cached(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    store_model.flush(store)
    decoded = []
    decode = numbers.standalone.simple_decompress_into

    def counting_decode(data, out):
        decoded.append(len(out))
        return decode(data, out)

    monkeypatch.setattr(numbers.standalone, "simple_decompress_into", counting_decode)
    with store.reader(SHARD) as reader:
        for _ in range(3):
            (rows,) = reader.read_device("root.a.d1", [LEVEL], 100 * STEP_MS, 119 * STEP_MS)
            assert rows.columns[0].tolist() == LEVELS[100:120]
    assert decoded == [numbers.PCO_BATCH, 8_192]
