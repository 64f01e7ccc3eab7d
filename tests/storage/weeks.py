"""A store with a shard for each week, a dict of its live cells, and a reader of everything that its files hold."""

from __future__ import annotations

import random
import re
from collections.abc import Iterable, Sequence
from itertools import count, product
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.blocks import Devices, Tablet, shape_of
from iotdb_cluster.common.columns import Column, factorize
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage import AnyCompactionJob, RowKeys, ShardId, Store
from tests.simulator.disk import SimulatedDisk
from tests.support.simulated_backups import files_below
from tests.support.stored_values import open_chunk_file

WEEK = 100
WEEKS = range(6)
NAMES = ["d0", "d1", "d2", "d3", "d4"]


class Cell(NamedTuple):
    device: str
    measurement: str
    time: int


class FileContent(NamedTuple):
    """The values in a chunk file, and the devices and measurements that it names."""

    cells: dict[Cell, float]
    names: set[str]


def _read_content(data: bytes) -> FileContent:
    content = FileContent({}, set())
    for group in open_chunk_file(data).multi_device_groups():
        rows = slice(0, group.row_count)
        devices = [group.names.names[number] for number in group.devices.repeat(np.diff(group.starts))]
        content.names.update(group.names.names, (name for name, _ in group.keys))
        for (name, _), column in zip(group.keys, group.columns(list(group.keys), rows), strict=True):
            for device, time, value in zip(devices, group.times(rows).tolist(), column.tolist(), strict=True):
                if value is not None:
                    content.cells[Cell(device, name, time)] = value
    return content


class Weeks:
    """Every written value is unique. `deleted` has those that a deletion has matched, even if they were overwritten."""

    def __init__(self, seed: int = 1, *, shared: bool) -> None:
        self.rng = random.Random(seed)
        self.disk = SimulatedDisk(random.Random(seed))
        self.live: dict[Cell, float] = {}
        self.deleted: set[float] = set()
        self._written: dict[float, Cell] = {}
        self._shared = shared
        self._indexes = count(1)
        self._now_ms = 0.0
        self.restart()

    def restart(self) -> None:
        self.store = Store.open(self.disk, "/s")
        self.store.shared_shards_min = 2 * self._shared

    def write(
        self,
        devices: Sequence[str],
        measurements: Sequence[str],
        weeks: Iterable[int],
        offsets: Sequence[int] = (0, 2, 4),
        nulls: float = 0,
    ) -> None:
        shape = shape_of(tuple(measurements), (DataType.DOUBLE,) * len(measurements))
        for week in weeks:
            rows = list(product(devices, [week * WEEK + offset for offset in offsets]))
            columns = [
                Column.of(DataType.DOUBLE, [self._new_value(Cell(device, name, time), nulls) for device, time in rows])
                for name in measurements
            ]
            owners, times = zip(*rows, strict=True)
            self.store.open_shard(ShardId(1, week), (1, 0))
            tablet = Tablet(Devices(owners), shape, np.array(times), columns)
            self.store.write(ShardId(1, week), 1, next(self._indexes), [tablet])

    def _new_value(self, cell: Cell, nulls: float) -> float | None:
        if self.rng.random() < nulls:
            return None
        value = self.live[cell] = float(len(self._written))
        self._written[value] = cell
        return value

    def delete(self, pattern: str, low: int = INT64_MIN, high: int = INT64_MAX) -> None:
        for shard in self.store.shards():
            self.store.delete(shard, 1, next(self._indexes), pattern, low, high)
        cells = (cell for cell in self._written.values() if low <= cell.time <= high)
        self._erase({cell for cell in cells if re.fullmatch(pattern, f"{cell.device}.{cell.measurement}")})

    def delete_rows(self, measurement: str | None, rows: Sequence[tuple[str, int]]) -> None:
        devices, times = zip(*rows, strict=True)
        keys = RowKeys.of(*factorize(devices), np.array(times))
        for shard in self.store.shards():
            self.store.delete_rows(shard, 1, next(self._indexes), measurement, keys)
        cells = (cell for cell in self._written.values() if measurement in (None, cell.measurement))
        self._erase({cell for cell in cells if (cell.device, cell.time) in rows})

    def _erase(self, cells: set[Cell]) -> None:
        self.deleted.update(value for value, cell in self._written.items() if cell in cells)
        self.live = {cell: value for cell, value in self.live.items() if cell not in cells}

    def write_at_random(self) -> None:
        rng = self.rng
        weeks = sorted(rng.sample(WEEKS, rng.randint(2, len(WEEKS))))
        offsets = sorted(rng.sample(range(8), rng.randint(1, 5)))
        self.write(rng.sample(NAMES, rng.randint(1, 3)), rng.sample("abc", 2), weeks, offsets, rng.choice([0, 0.5]))

    def delete_at_random(self) -> None:
        """Delete a little, often next to a value or in a null cell."""
        rng = self.rng
        times = [rng.choice(WEEKS) * WEEK + rng.randrange(8) for _ in range(3)]
        if rng.random() < 0.3:
            self.delete_rows(rng.choice([None, "a"]), list(set(zip(rng.sample(NAMES, 3), times, strict=True))))
            return
        device = rng.choice(NAMES)
        pattern = rng.choice([rf"{device}\..*", rf"{device}\.{rng.choice('abc')}", r".*\.c"])
        bounds = [(times[0], times[0] + rng.randrange(2)), (INT64_MIN, times[0]), (INT64_MIN, INT64_MAX)]
        self.delete(pattern, *rng.choices(bounds, [4, 1, 1])[0])

    def change_at_random(self) -> None:
        if not self.live or self.rng.random() < 0.6:
            self.write_at_random()
        else:
            self.delete_at_random()

    def settle(self) -> list[AnyCompactionJob]:
        """Run all compactions, however long they must wait, and return their jobs."""
        jobs = []
        for _ in range(4):
            self._now_ms += 1e8
            if (survey := self.store.compaction.survey()) is not None:
                survey.run()
                assert not survey.finish()
            while (job := self.store.compaction.pick(self._now_ms)) or self.store.compaction.is_search_incomplete:
                if job is not None:
                    try:
                        job.run()
                    finally:
                        job.finish()
                    self.store.collect_garbage()
                    jobs.append(job)
        return jobs

    def point_count(self, shard: ShardId) -> int:
        return sum(cell.time // WEEK == shard.shard_key for cell in self.live)

    def files(self) -> dict[str, FileContent]:
        """Return the content of each chunk file on the disk, including any that no manifest lists."""
        return {path: _read_content(data) for path, data in files_below(self.disk, "/s") if path.endswith(".chunk")}
