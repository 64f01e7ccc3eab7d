"""A store with two small shards on a simulated disk, which runs named steps and is compared with a dict."""

from __future__ import annotations

import errno
import random
from unittest.mock import patch

import numpy as np

from iotdb_cluster.common.blocks import Tablet, shape_of
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.errors import SystemFault
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.runtime.world import disk_is_full
from iotdb_cluster.storage import MergeRequest, ShardId, Store
from iotdb_cluster.storage.disk.durable import make_directory
from iotdb_cluster.storage.disk.manifest import manifest_bytes
from iotdb_cluster.storage.maintenance import sharing
from iotdb_cluster.storage.maintenance.salvage import plan_salvage, write_salvaged
from iotdb_cluster.storage.maintenance.shared_jobs import AnyCompactionJob, AnyFlushJob
from iotdb_cluster.storage.maintenance.spill_job import SpillJob
from iotdb_cluster.storage.types import ExpectedShard
from tests.simulator.disk import SimulatedDisk
from tests.storage.store_model import MAX, MIN
from tests.support.store_contents import all_files

SHARDS = [ShardId(1, 0), ShardId(1, 1)]
SHAPE = shape_of(("s",), (DataType.INT64,))
INTERVAL = 1_000


class ScriptedStore:
    """A store and the points that it must have. A value is the log index of its write."""

    def __init__(self) -> None:
        self.disk = SimulatedDisk()
        self.store = Store.open(self.disk, "/s")
        self.points: dict[ShardId, dict[int, int]] = {shard: {} for shard in SHARDS}
        self.index = 1
        for shard in SHARDS:
            self.store.open_shard(shard, (1, self.index))

    def run(self, steps: str) -> None:
        """Call the methods with these names, each at a new log index."""
        for step in steps.split():
            self.index += 1
            getattr(self, step)()

    def run_with_fault(self, steps: str, call: int) -> bool:
        """Run steps with a disk that is full at one mutating call. Return False if they end before that call."""
        failing = self.disk.calls + call
        errors = {failing: errno.ENOSPC}
        self.disk.fault = lambda *_: errors.pop(self.disk.calls, None)
        try:
            self.run(steps)
        except SystemFault as error:
            if not disk_is_full(error):  # a node stops after other faults of a job
                raise
        self.disk.fault = None
        return not errors

    def write(self) -> None:
        for shard, points in self.points.items():
            times = np.array([0, self.index, 100 + self.index]) + shard.shard_key * INTERVAL
            column = Column(DataType.INT64, np.full(len(times), self.index))
            self.store.write(shard, 1, self.index, [Tablet("root.d", SHAPE, times, [column])])
            points.update(dict.fromkeys(times.tolist(), self.index))

    def delete(self) -> None:
        for shard, points in self.points.items():
            low = shard.shard_key * INTERVAL + 100
            self.store.delete(shard, 1, self.index, ".*", low, MAX)
            self.points[shard] = {time: value for time, value in points.items() if time < low}

    def drop(self) -> None:
        for shard in SHARDS:
            self.store.drop_shard(shard)
        self.points = {}

    def drop_first(self) -> None:
        self.store.drop_shard(SHARDS[0])
        del self.points[SHARDS[0]]

    def collect(self) -> None:
        self.store.collect_garbage()

    def flush(self) -> None:
        self.store.shared_shards_min = 0
        self._run_jobs(*self.store.seal())

    def flush_shared(self) -> None:
        self.store.shared_shards_min = 1
        self._run_jobs(*self.store.seal())

    def merge(self) -> None:
        self.store.shared_shards_min = 0
        self.store.compaction.request_merge(MergeRequest.FULL)
        while (job := self.store.compaction.pick()) is not None:
            self._run_jobs(job)

    def merge_shared(self) -> None:
        """Let the shards be idle until compaction has moved them into a shared file."""
        self.store.shared_shards_min = 1
        for now_ms in (self.index * 2e9, self.index * 2e9 + 1e9):
            while (job := self.store.compaction.pick(now_ms)) is not None:
                self._run_jobs(job)
        assert all(map(self.store.uses_shared_files, SHARDS))

    def separate(self) -> None:
        """Let compaction treat the shards as grown, so that one job gives each a file of its own."""
        with patch.object(sharing, "TIER_BYTES", 0):
            self.store.compaction.request_merge(MergeRequest.FULL)
            while (job := self.store.compaction.pick()) is not None:
                self._run_jobs(job)
        assert not any(map(self.store.uses_shared_files, SHARDS))

    def mark_corrupt(self) -> None:
        self.store.mark_corrupt(SHARDS[0], "planted")

    def spill(self) -> None:
        self._run_jobs(*self.store.spill(self.store.corrupt))

    def salvage(self) -> None:
        store = self.store
        for shard in list(store.corrupt):
            plan = plan_salvage([store.stored_shard(shard).inspect(self.disk)])
            directory = store.begin_repair(shard)
            make_directory(self.disk, directory)
            state = write_salvaged(store, shard, directory, plan, plan.lost_ranges())
            store.finish_repair(store.open_repaired(shard, directory, manifest_bytes(state)))

    def _run_jobs(self, *jobs: AnyFlushJob | AnyCompactionJob | SpillJob) -> None:
        try:
            for job in jobs:
                job.run()
        finally:
            for job in jobs:
                job.finish()

    def power_cut(self) -> None:
        self.disk.power_cut(random.Random(1))  # this seed undoes every unsynced change of a directory
        self.restart()

    def reopen(self) -> None:
        """Open the store again, with a checkpoint that includes all changes."""
        expected = {shard: ExpectedShard(0, self.store.position_after_flush(shard)) for shard in self.points}
        self.store = Store.open(self.disk, "/s", expected=expected)

    def restart(self) -> None:
        """Open the store again, and check that its manifests list the files that it had in memory."""
        files = sorted(all_files(self.store))
        self.reopen()
        assert self.store.corrupt == {}
        assert sorted(all_files(self.store)) == files

    def check(self) -> None:
        assert self.store.shards() == list(self.points)
        for shard, points in self.points.items():
            with self.store.reader(shard) as reader:
                batches = reader.read("root.d", "s", DataType.INT64, MIN, MAX, True, 1_000)
                stored = [point for times, values in batches for point in zip(times, values.tolist(), strict=True)]
            assert stored == sorted(points.items())
