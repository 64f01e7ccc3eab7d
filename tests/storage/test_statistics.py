"""Statistics of several series across several shards, compared with a dict."""

from __future__ import annotations

import random
from fractions import Fraction
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from iotdb_cluster.common.blocks import Tablet, shape_of
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage import ShardId, Store, StoreOptions
from iotdb_cluster.storage.chunk.summary_writer import segment_states
from iotdb_cluster.storage.statistics.extremes import segment_bounds
from iotdb_cluster.storage.statistics.states import States, merge_states
from tests.simulator.disk import SimulatedDisk
from tests.storage import store_model
from tests.storage.window_statistics import statistics_of

SPAN = 100  # the time range of one shard
SHARDS = [ShardId(1, number) for number in range(4)]
SERIES = [
    ("root.sg.d0", "a", DataType.DOUBLE),
    ("root.sg.d0", "b", DataType.DOUBLE),
    ("root.sg.d1", "a", DataType.DOUBLE),
]
OPTIONS = StoreOptions(compaction_files_min=2, tombstones_max=1)


def windows(rng: random.Random) -> tuple[Any, Any]:
    """Return random window starts and ends: all time, or regular windows with gaps and some empty ones."""
    if rng.random() < 0.3:
        return np.array([-(1 << 63)]), np.array([(1 << 63) - 1])
    step = rng.choice([7, 60, SPAN, 2 * SPAN])
    starts = np.arange(rng.randrange(SPAN), len(SHARDS) * SPAN + step, step)
    return np.where(np.array([rng.random() < 0.1 for _ in starts]), starts + step, starts), starts + step - 1 - (
        step > 9
    )


def write(rng: random.Random, store: Store, index: int, points: dict[Any, dict[int, float]]) -> None:
    shard = rng.choice(SHARDS)
    device, names = rng.choice([("root.sg.d0", ("a", "b")), ("root.sg.d0", ("b",)), ("root.sg.d1", ("a",))])
    begin = shard.shard_key * SPAN
    times = sorted(rng.sample(range(begin, begin + SPAN), rng.choice([1, 1, 3, 20])))
    columns = [[rng.randrange(-9, 9) / 4 for _ in times] for _ in names]
    shape = shape_of(names, tuple([DataType.DOUBLE] * len(names)))
    store.write(
        shard,
        1,
        index,
        [Tablet(device, shape, np.array(times), [Column(DataType.DOUBLE, np.array(values)) for values in columns])],
    )
    for name, column in zip(names, columns, strict=True):
        points[device, name, DataType.DOUBLE].update(zip(times, column, strict=True))


def check(rng: random.Random, store: Store, points: dict[Any, dict[int, float]]) -> None:
    starts, ends = windows(rng)
    readers = [store.reader(shard) for shard in SHARDS]
    for _ in range(rng.choice([1, 2])):  # the second call uses the caches
        actual = statistics_of(readers, SERIES, starts, ends)
    for reader in readers:
        reader.close()
    assert len(actual.count) == len(SERIES) * len(starts)
    position = 0
    for series in SERIES:
        for low, high in zip(starts.tolist(), ends.tolist(), strict=True):
            inside = sorted((time, value) for time, value in points[series].items() if low <= time <= high)
            values = [value for _, value in inside]
            assert actual.count[position] == len(inside), (series, low, high)
            if inside:
                assert (actual.first_time[position], actual.last_time[position]) == (inside[0][0], inside[-1][0])
                assert (actual.first[position], actual.last[position]) == (values[0], values[-1])
                assert (actual.low[position], actual.high[position]) == (min(values), max(values))
                assert actual.sum_hi[position] == sum(values)
            position += 1


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(30))
def test_statistics_of_several_series_and_shards_read_together_match_the_model(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = random.Random(seed)
    if seed % 2:  # as if the files were large
        monkeypatch.setattr("iotdb_cluster.storage.chunk.summary_writer.SEGMENT_ROWS_MIN", 1)
        monkeypatch.setattr("iotdb_cluster.storage.chunk.summary_writer.GROUP_ROWS_MIN", 1)
        monkeypatch.setattr("iotdb_cluster.storage.read.summarizer.REPLACED_ROWS_MIN", -1_000)
    disk = SimulatedDisk(random.Random(seed))
    store = Store.open(disk, "/s", OPTIONS)
    points: dict[Any, dict[int, float]] = {series: {} for series in SERIES}
    for shard in SHARDS:
        store.open_shard(shard, (1, 0))
    for index in range(1, 60):
        step = rng.random()
        if step < 0.6:
            write(rng, store, index, points)
        elif step < 0.68:
            low = rng.randrange(len(SHARDS) * SPAN)
            high = low + rng.choice([0, 30, 150])
            for shard in SHARDS:
                store.delete(shard, 1, index, r"root\.sg\.d0\..*", low, high)
            for series in SERIES[:2]:
                points[series] = {time: value for time, value in points[series].items() if not low <= time <= high}
        elif step < 0.72:
            before = rng.randrange(2 * SPAN)
            for shard in SHARDS:
                store.expire(shard, 1, index, before)
            points = {
                key: {time: value for time, value in series_points.items() if time >= before}
                for key, series_points in points.items()
            }
        elif step < 0.85:
            store_model.flush(store, rng.sample(SHARDS, 2))
        elif step < 0.95:
            store_model.compact(store)
        else:
            store_model.flush(store)
            store.close()
            store = Store.open(disk, "/s", OPTIONS)
        check(rng, store, points)
        check(rng, store, points)


@given(st.data())
def test_merged_summaries_equal_those_of_all_their_points(data: st.DataObject) -> None:
    kind = data.draw(st.sampled_from([DataType.INT32, DataType.INT64, DataType.FLOAT, DataType.DOUBLE]))
    width = 32 if kind in (DataType.INT32, DataType.FLOAT) else 64
    if kind in (DataType.INT32, DataType.INT64):
        cells = st.integers(-(1 << (width - 1)), (1 << (width - 1)) - 1)
    else:
        cells = st.one_of(st.sampled_from([0.0, -0.0]), st.floats(width=width, allow_nan=False, allow_infinity=False))
    values = np.array(data.draw(st.lists(cells, min_size=2, max_size=20)), kind.dtype)
    times = np.arange(len(values), dtype=np.int64)
    cuts = sorted(data.draw(st.sets(st.integers(1, len(values) - 1), max_size=5)))
    parts = segment_states(Column(kind, values), times, np.array([0, *cuts, len(values)])).partials
    exact = sum(map(Fraction, values.tolist()))
    with patch("iotdb_cluster.storage.statistics.sums.SCALAR_PAIRS_MAX", data.draw(st.sampled_from([0, 128]))):
        actual = merge_states(States(np.zeros(len(parts), np.int64), parts)).partials
    assert (actual.count[0], actual.first_time[0], actual.last_time[0]) == (len(values), 0, len(values) - 1)
    expected = values[:1], values[-1:], *segment_bounds(values, np.zeros(1, np.int64))
    assert np.array([actual.first, actual.last, actual.low, actual.high]).tobytes() == np.array(expected).tobytes()
    if not np.isfinite(actual.sum_hi[0]):
        assert abs(exact) > 1e308 or not np.isfinite(parts.sum_hi).all()
        return
    error = abs(Fraction(actual.sum_hi.item()) + Fraction(actual.sum_lo.item()) - exact)
    assert error <= Fraction(1, 1 << 80) * sum(abs(Fraction(cell)) for cell in values.tolist())
