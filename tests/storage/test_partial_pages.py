"""Scans that need only a part of a page."""

from __future__ import annotations

import random
from itertools import combinations

import numpy as np
import pytest

from iotdb_cluster.common.blocks import Devices, Tablet, shape_of
from iotdb_cluster.common.cache import cache_statistics
from iotdb_cluster.common.columns import Array, Column
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage import ScanCounters, ShardId, ShardRead, Store, scan_shards
from iotdb_cluster.storage.chunk import layout
from iotdb_cluster.storage.codecs.ids import CODEC_VERSION, Codec
from iotdb_cluster.storage.codecs.numbers import NumberEncoder, decode_slice
from iotdb_cluster.storage.read import shard_scan
from tests.simulator.disk import SimulatedDisk
from tests.storage import store_model

ROWS = 1_000
INTEGERS = np.random.default_rng(1).integers(1, 5_000, ROWS)
PAGES = {
    "doubles": (Codec.DECIMAL, INTEGERS / 100),
    "floats": (Codec.DECIMAL, (INTEGERS / 100).astype(np.float32)),
    "large decimals": (Codec.DECIMAL, (INTEGERS + 2**34) / 100),
    "exceptions": (Codec.DECIMAL, np.where(np.arange(ROWS) == 256, np.nan, INTEGERS / 100)),
    "integers": (Codec.PCO, INTEGERS),
    "line": (Codec.STRIDE, 7 * np.arange(ROWS)),
    "runs": (Codec.RUNS, INTEGERS[:10].repeat(100)),
}


@pytest.mark.parametrize(("expected_codec", "values"), PAGES.values(), ids=list(PAGES))
def test_decode_slice_returns_the_encoded_values(expected_codec: Codec, values: Array) -> None:
    codec, data = NumberEncoder(4).encode(values)
    assert codec == expected_codec
    for begin, end in combinations((0, 1, 255, 256, 257, 768, ROWS - 1, ROWS), 2):
        out = np.empty(end - begin, values.dtype)
        decode_slice(codec, CODEC_VERSION, data, ROWS, slice(begin, end), out)
        assert out.tobytes() == values[begin:end].tobytes()
    with pytest.raises(CorruptData):
        decode_slice(codec, CODEC_VERSION, data[:10], ROWS, slice(1, 3), np.empty(2, values.dtype))


@pytest.mark.parametrize("slice_cells", [100, 10_000])
@pytest.mark.parametrize(("cache_bytes", "is_cached"), [(8_000, False), (16_000, True)])
def test_scan_uses_the_cache_only_if_whole_pages_fit(
    monkeypatch: pytest.MonkeyPatch, slice_cells: int, cache_bytes: int, is_cached: bool
) -> None:
    """A scan uses the page cache only if the whole pages that it reads fit there.

    The selected rows take 6,400 bytes, and their three pages of times and values 14,400.
    """
    monkeypatch.setattr(layout, "MULTI_DEVICE_PAGE_ROWS", 300)
    monkeypatch.setattr(shard_scan, "PAGE_CACHE_BYTES", cache_bytes)
    store, shard = Store.open(SimulatedDisk(random.Random(1)), "/s"), ShardId(1, 0)
    store.open_shard(shard, (1, 1))
    devices = [f"root.sg.d{row // 10:02}" for row in range(ROWS)]
    times, values, kind = np.arange(ROWS) % 10, INTEGERS / 100, DataType.DOUBLE
    store.write(shard, 1, 3, [Tablet(Devices(devices), shape_of(("a",), (kind,)), times, [Column(kind, values)])])
    store_model.flush(store)
    hits = cache_statistics()["pages"].hits
    with store.reader(shard) as reader:
        for _ in range(3):
            counters, selected = ScanCounters(), devices[250:650:10]
            scan = list(
                scan_shards(
                    ShardRead([reader], selected, [("a", kind)], 0, 9, slice_cells=slice_cells, counters=counters)
                )
            )
            assert [time for rows in scan for time in rows.times] == times[250:650].tolist()
            assert [value for rows in scan for value in rows.columns[0].tolist()] == values[250:650].tolist()
            assert counters.pages_read == 3
    assert (cache_statistics()["pages"].hits > hits) == is_cached
