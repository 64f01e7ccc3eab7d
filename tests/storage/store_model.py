"""A dict model of a shard, random data for it, and checks that compare a store with the model."""

from __future__ import annotations

import random
import re
import struct
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from hashlib import blake2b
from typing import Any
from unittest.mock import patch

import numpy as np

from iotdb_cluster.common.blocks import Block, Devices, RowBlock, Tablet, shape_of
from iotdb_cluster.common.columns import Column, TextColumn
from iotdb_cluster.common.sparse_columns import compact as compact_column
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage import ReadInterface, ShardId, ShardRead, ShardReader, Store, digest_of, scan_devices
from iotdb_cluster.storage.latest.search import SCALAR_DEVICES_MAX
from iotdb_cluster.storage.maintenance.deletion_check import DeletionCheck
from iotdb_cluster.storage.read.point_count import count_points
from iotdb_cluster.storage.statistics.states import Needs
from tests.simulator.thresholds import preset, use_thresholds
from tests.storage.edge_times import EdgeTimes
from tests.storage.latest_lookup import latest_by_series, latest_of
from tests.storage.scan_checks import ScanCheck
from tests.storage.window_statistics import statistics_of

MIN, MAX = -(1 << 63), (1 << 63) - 1
KINDS = list(DataType)
FLOATS = [0.0, -0.0, 1.5, -2.25, 0.1, float("nan"), float("inf"), float("-inf"), 1e300, 5e-324, 1e-3, 123456.789]
DEVICES = ["root.sg.d0", "root.sg.d1", "root.sg.d10", "root.sg.d1.x"]
Series = tuple[str, str, DataType]


def bits(kind: DataType, value: Any) -> bytes:
    """Return the bytes of a value, for exact comparison."""
    if kind is DataType.TEXT:
        return bytes(value)
    return np.array([value], kind.dtype).tobytes()


def random_value(rng: random.Random, kind: DataType) -> Any:
    if kind is DataType.BOOLEAN:
        return rng.random() < 0.5
    if kind is DataType.INT32:
        return rng.choice([0, 1, -1, 2**31 - 1, -(2**31), rng.randint(-1000, 1000)])
    if kind is DataType.INT64:
        return rng.choice([0, 1, MIN, MAX, 2**53 + 1, rng.randint(-1000, 1000)])
    if kind is DataType.TEXT:
        return rng.choice([b"", b"a", "später".encode(), bytes([rng.randrange(97, 123)]) * rng.randrange(40)])
    value = rng.choice(FLOATS)
    if kind is DataType.FLOAT:
        return struct.unpack("<f", np.float32(np.clip(value, -3e38, 3e38) if abs(value) < 1e301 else value).tobytes())[
            0
        ]
    return value


def devices_of_rows(tablet: Tablet) -> list[str]:
    device = tablet.devices
    if len(device.names) == 1:
        return [tablet.device] * len(tablet)
    return list(device.names) if device.index is None else [device.names[number] for number in device.index]


def random_devices(rng: random.Random, rows: int) -> str | Devices:
    """Return one of the first two devices, which thus get long histories, or a random device for each row."""
    if rng.random() < 0.6:
        return rng.choice(DEVICES[:2])
    names = rng.choices(DEVICES, k=rows)
    if rng.random() < 0.5:
        return Devices(names)
    distinct = list(dict.fromkeys(names))
    return Devices(distinct, np.array([distinct.index(name) for name in names], np.int32))


class Model:
    """The points of one shard in plain dicts, and the edges that its operations have left."""

    def __init__(self) -> None:
        self.points: dict[Series, dict[int, Any]] = {}
        self.edges = EdgeTimes()

    def write(self, blocks: Sequence[Block]) -> None:
        for block in blocks:
            tablet = block.to_tablet() if isinstance(block, RowBlock) else block
            times, devices = tablet.times.tolist(), devices_of_rows(tablet)
            self.edges.record_write(times)
            for name, column in zip(tablet.shape.measurements, tablet.columns, strict=True):
                for device, time, cell in zip(devices, times, column.tolist(), strict=True):
                    series = self.points.setdefault((device, name, column.type), {})
                    if cell is not None:
                        series[time] = cell

    def delete(self, pattern: str | None, low: int, high: int) -> None:
        self.edges.record_deletion(low, high)
        for (device, name, _), points in self.points.items():
            if pattern is None or re.fullmatch(pattern, f"{device}.{name}"):
                for time in [time for time in points if low <= time <= high]:
                    del points[time]

    def series(self) -> list[Series]:
        return sorted(series for series, points in self.points.items() if points)


def random_blocks(rng: random.Random, edges: EdgeTimes) -> list[Block]:
    blocks: list[Block] = []
    for _ in range(rng.choice([1, 1, 2])):
        names = rng.sample(["a", "b", "c", "d", "e", "f"], rng.randint(1, 4))
        if rng.random() < 0.5:  # recurring shapes, so that rows with equal times share an unsorted buffer
            names = [["a"], ["b", "c"], ["e", "f"]][rng.randrange(3)]
        # each name has its own type nearly always, so that devices have columns of every type
        kinds = [KINDS["abcdef".index(name)] if rng.random() < 0.9 else rng.choice(KINDS) for name in names]
        count = rng.choice([1, 1, 3, 10, 30])
        times = [edges.time(rng) for _ in range(count)]
        if rng.random() < 0.4:
            times = list(range(edges.time(rng), MAX + 1, 1 + rng.randrange(3))[:count])
        if rng.random() < 0.05:
            times[0] = rng.choice([MIN, MAX, MIN + 1, MAX - 1])
        count = len(times)
        device = random_devices(rng, count)
        shape = shape_of(tuple(names), tuple(kinds))
        nulls = rng.choice([0.0, 0.0, 0.4])
        columns = []
        for kind in kinds:
            cells = [None if rng.random() < nulls else random_value(rng, kind) for _ in range(count)]
            column = Column.of(kind, cells)
            if kind is not DataType.TEXT and rng.random() < 0.5:
                column = Column(kind, column.values.astype(kind.wire_dtype), column.valid)
            columns.append(compact_column(column))
        if DataType.TEXT not in kinds and nulls == 0.0 and rng.random() < 0.6:
            table = np.zeros(count, shape.row_dtype)
            table["time"] = times
            for index, column in enumerate(columns):
                table[f"c{index}"] = column.values
            blocks.append(RowBlock(device, shape, table.tobytes()))
        else:
            blocks.append(Tablet(device, shape, np.array(times, rng.choice(["<i8", ">i8"])), columns))
    return blocks


def expected_statistics(kind: DataType, points: dict[int, Any], inside: list[int]) -> dict[str, Any] | None:
    """Return the statistics of the points at these ascending times, or None if there are none."""
    if not inside:
        return None
    values = [points[time] for time in inside]
    statistics: dict[str, Any] = {
        "count": len(inside),
        "times": (inside[0], inside[-1]),
        "ends": (values[0], values[-1]),
    }
    if kind.is_numeric:

        def key(value: Any) -> Any:
            if value != value:
                return (2, 0.0, 0)
            return (1, value, 0 if str(value).startswith("-") else 1)

        statistics["bounds"] = (min(values, key=key), max(values, key=key))
    return statistics


def check_reader(reader: ShardReader, model: Model, rng: random.Random) -> None:
    """Check every read method of a shard reader against the model."""
    assert reader.series() == model.series()
    assert count_points(reader) == sum(map(len, model.points.values()))
    check_devices([reader], model.points, rng, model.edges)
    for (device, name, kind), points in model.points.items():
        if device in DEVICES[2:] and rng.random() < 0.7:  # `check_devices` has compared their points
            continue
        low, high = rng.choice([(MIN, MAX), model.edges.bounds(rng)])
        expected = [(time, bits(kind, points[time])) for time in sorted(points) if low <= time <= high]
        for ascending in (True, False):
            rows = rng.choice([1, 3, 1000])
            actual = []
            for times, values in reader.read(device, name, kind, low, high, ascending, rows):
                assert 0 < len(times) == len(values) <= rows
                assert times.dtype == np.int64
                if not isinstance(values, TextColumn):
                    assert values.dtype == kind.dtype
                    assert values.flags.c_contiguous
                actual += zip(times.tolist(), [bits(kind, value) for value in values.tolist()], strict=True)
            # The NaN values used here keep their payload as Python floats.
            assert actual == (expected if ascending else expected[::-1])
        check_points(reader, (device, name, kind), model, rng)
        check_windows(reader, (device, name, kind), model, rng)
    check_rows(reader, model, rng)


def check_time(reader: ShardReader, model: Model, time: int, rng: random.Random) -> None:
    """Check the digest, and the reads that have this time as both bounds. This costs far less than `check_reader`."""
    assert reader.digest() == expected_digest(model.points)
    keys = sorted({series[1:] for series in model.points})
    check_scan([reader], model.points, DEVICES, keys, (time, time), rng)
    for series, points in model.points.items():
        actual = [bits(series[2], value) for _, values in reader.read(*series, time, time) for value in values.tolist()]
        assert actual == ([bits(series[2], points[time])] if time in points else [])


def check_points(reader: ReadInterface, series: Series, model: Model, rng: random.Random) -> None:
    kind = series[2]
    points = model.points[series]
    low = rng.choice([MIN, model.edges.time(rng)])
    last = latest_of(reader, series, low)
    wanted = max((time for time in points if time >= low), default=None)
    assert (last and (last[0], bits(kind, last[1]))) == (
        None if wanted is None else (wanted, bits(kind, points[wanted]))
    )
    center, reach = model.edges.time(rng), rng.randrange(10)
    low, high = max(MIN, center - reach), min(MAX, center + reach)
    before, after = (
        latest_of(reader, series, low, center),
        latest_of(reader, series, center, high, earliest=True),
    )
    assert (before and before[0]) == max((time for time in points if low <= time <= center), default=None)
    assert (after and after[0]) == min((time for time in points if center <= time <= high), default=None)


def check_windows(reader: ReadInterface, series: Series, model: Model, rng: random.Random) -> None:
    kind = series[2]
    points = model.points[series]
    step = rng.choice([1, 3, 7, 50])
    origin = rng.randrange(-5, 20)
    origin -= (origin - model.edges.time(rng)) % step  # aligns the windows with the drawn time
    edges = list(range(origin, 200, step))
    starts = [MIN, *edges[1:]]
    ends = [edges[1] - 1 - rng.randrange(2), *[edge + rng.randrange(step) for edge in edges[1:-1]], MAX]
    if rng.random() < 0.3:
        starts, ends = [MIN], [MAX]
    with_values, with_sums = rng.random() < 0.8, rng.random() < 0.8
    needs = None if with_sums or not kind.is_numeric else Needs.ENDS | Needs.EXTREMES
    actual = statistics_of(
        [reader], [series], np.array(starts, np.int64), np.array(ends, np.int64), needs if with_values else Needs.COUNT
    )
    times = sorted(points)
    for index, (low, high) in enumerate(zip(starts, ends, strict=True)):
        expected = expected_statistics(kind, points, times[bisect_left(times, low) : bisect_right(times, high)])
        assert int(actual.count[index]) == (expected["count"] if expected else 0)
        if expected is None:
            continue
        assert (int(actual.first_time[index]), int(actual.last_time[index])) == expected["times"]
        if not with_values:
            continue
        assert actual.first is not None
        assert actual.last is not None
        ends_got = actual.first[index], actual.last[index]
        assert [bits(kind, value) for value in ends_got] == [bits(kind, value) for value in expected["ends"]]
        if kind.is_numeric:
            assert actual.low is not None
            assert actual.high is not None
            for bound, expected_bound in zip((actual.low[index], actual.high[index]), expected["bounds"], strict=True):
                assert bits(kind, bound) == bits(kind, expected_bound) or (
                    bound != bound and expected_bound != expected_bound
                )


def check_rows(reader: ReadInterface, model: Model, rng: random.Random) -> None:
    for device in DEVICES:
        keys = [(name, kind) for owner, name, kind in model.points if owner == device]
        if not keys:
            continue
        wanted = rng.sample(keys, rng.randint(1, len(keys)))
        maps = [model.points[(device, *key)] for key in wanted]
        low, high = rng.choice([(MIN, MAX), model.edges.bounds(rng)])
        times = sorted(time for time in set().union(*maps) if low <= time <= high)
        expected = [
            (
                time,
                [
                    bits(kind, points[time]) if time in points else None
                    for (_, kind), points in zip(wanted, maps, strict=True)
                ],
            )
            for time in times
        ]
        ascending = rng.random() < 0.5
        actual = []
        for batch in reader.read_device(device, wanted, low, high, ascending, rng.choice([2, 1000])):
            cells = [
                [None if cell is None else bits(kind, cell) for cell in column.tolist()]
                for (_, kind), column in zip(wanted, batch.columns, strict=True)
            ]
            actual += [
                (time, list(row)) for time, row in zip(batch.times.tolist(), zip(*cells, strict=True), strict=True)
            ]
        assert actual == (expected if ascending else expected[::-1])


def check_devices(
    readers: Sequence[ShardReader],
    points: dict[Series, dict[int, Any]],
    rng: random.Random,
    edges: EdgeTimes | None = None,
) -> None:
    """Check the digest and the multi-device reads of some shards against their expected points."""
    assert digest_of(readers) == expected_digest(points)
    keys = sorted({series[1:] for series in points}) or [("a", DataType.BOOLEAN)]
    names = sorted({"root.sg.none", *(series[0] for series in points)})
    times = sorted({time for series in points.values() for time in series}) or [0]
    for _ in range(len(readers) // 2 + 1):
        devices = rng.sample(names, rng.randint(1, len(names)))
        devices = sorted(devices) if rng.random() < 0.7 else devices
        wanted = rng.sample(keys, rng.randint(1, len(keys)))
        low, high = rng.choice([(MIN, MAX), (edges or EdgeTimes()).bounds(rng, times)])
        check_scan(readers, points, devices, wanted, (low, high), rng)
        if rng.random() < 0.2:
            ScanCheck(readers, devices, wanted, low, high, rng).run(points)
        check_latest(readers, points, devices, wanted, (low, MAX), earliest=False)
        check_latest(readers, points, devices, wanted, (low, high), earliest=rng.random() < 0.6)


def check_latest(
    readers: Sequence[ShardReader],
    points: dict[Series, dict[int, Any]],
    devices: list[str],
    wanted: list[tuple[str, DataType]],
    bounds: tuple[int, int],
    earliest: bool,
) -> None:
    expected = {}
    for series in [(device, *key) for device in devices for key in wanted]:
        if times := [time for time in points.get(series, ()) if bounds[0] <= time <= bounds[1]]:
            time = min(times) if earliest else max(times)
            expected[series] = time, bits(series[2], points[series][time])
    absent = [f"root.sg.z{number}" for number in range(SCALAR_DEVICES_MAX)]  # so that tables are read as arrays
    actual = latest_by_series(readers, devices + absent, wanted, *bounds, earliest=earliest)
    assert {series: (time, bits(series[2], value)) for series, (time, value) in actual.items()} == expected


def check_scan(
    readers: Sequence[ShardReader],
    points: dict[Series, dict[int, Any]],
    devices: list[str],
    wanted: list[tuple[str, DataType]],
    bounds: tuple[int, int],
    rng: random.Random,
) -> None:
    undecoded = {number for number in range(len(wanted)) if rng.random() < 0.3}

    def cell(number: int, value: Any) -> bytes | None:
        return None if value is None else b"" if number in undecoded else bits(wanted[number][1], value)

    expected = []
    for device in devices:
        columns = [points.get((device, *key), {}) for key in wanted]
        expected += [
            (device, time, [cell(number, column.get(time)) for number, column in enumerate(columns)])
            for time in sorted(set().union(*columns))
            if bounds[0] <= time <= bounds[1]
        ]
    actual = []
    slice_cells = rng.choice([1, 60, 300, 1 << 20])
    for rows in scan_devices(
        ShardRead(readers, devices, wanted, *bounds, presence_only=undecoded, slice_cells=slice_cells)
    ):
        assert len(rows)
        assert (np.diff(rows.starts) > 0).all()
        assert [column.type for column in rows.columns] == [kind for _, kind in wanted]
        owners = np.repeat(rows.devices, np.diff(rows.starts)).tolist()
        for owner, time, *values in zip(owners, rows.times.tolist(), *map(Column.tolist, rows.columns), strict=True):
            actual.append((devices[owner], time, [cell(*item) for item in enumerate(values)]))
    assert actual == expected


def expected_digest(points: dict[Series, dict[int, Any]]) -> int:
    """Compute the content digest of points independently.

    Its definition is fixed, because backups record it and nodes of different releases compare it.
    """
    total = blake2b(digest_size=8)
    for (device, name, kind), series in sorted(points.items()):
        if series:
            cells = [bits(kind, series[time]) for time in sorted(series)]
            is_text = kind is DataType.TEXT
            numbers = [len(cell).to_bytes(8, "little") if is_text else cell.ljust(8, b"\0") for cell in cells]
            label = f"{device}\0{name}\0{int(kind)}\0".encode()
            total.update(len(label).to_bytes(4, "little") + label)
            for parts in ([struct.pack("<q", time) for time in sorted(series)], numbers, cells if is_text else []):
                total.update(blake2b(b"".join(parts), digest_size=16).digest())
    return int.from_bytes(total.digest(), "big")


@contextmanager
def tiny_pages() -> Iterator[None]:
    """Shrink pages to 8 rows (12 if compacted), so that small data has many.

    Other limits shrink too, so that a few rows take every path.
    """
    base = "iotdb_cluster.storage."
    with ExitStack() as stack:
        for module in ("rows.merge", "maintenance.jobs"):
            stack.enter_context(patch(f"{base}{module}.PAGE_ROWS", 8))
        stack.enter_context(patch(f"{base}maintenance.jobs.COMPACTED_PAGE_ROWS", 12))
        stack.enter_context(patch(f"{base}read.shard_scan.PAGE_CACHE_BYTES", 600))
        stack.enter_context(patch(f"{base}latest.multi_device.SLICE_CELLS", 20))
        stack.enter_context(use_thresholds(preset("tiny_pages")))
        yield


def sparse_limits() -> AbstractContextManager[None]:
    """Make stores treat a column with a few nulls as sparse, and a device with three such columns as wide."""
    return use_thresholds(preset("sparse"))


def flush(store: Store, shards: Sequence[ShardId] | None = None) -> None:
    for job in store.seal(shards):
        job.run()
        job.finish()


def compact(store: Store) -> bool:
    """Run the next job that changes files, and the checks of deletions before it. Return whether any job ran."""
    has_run = False
    while (job := store.compaction.pick()) is not None:
        job.run()
        job.finish()
        store.collect_garbage()
        has_run = True
        if not isinstance(job, DeletionCheck):
            break
    return has_run
