"""The job that moves the memtables of a corrupt shard to its spill."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial

from iotdb_cluster.common.limits import PAGE_ROWS
from iotdb_cluster.storage.disk.durable import disk_faults, make_directory
from iotdb_cluster.storage.disk.filenames import chunk_name, parse_chunk_name
from iotdb_cluster.storage.disk.manifest import Manifest
from iotdb_cluster.storage.maintenance.jobs import JobStore, run_to_completion, write_file, write_memtable
from iotdb_cluster.storage.memory.memtable import Memtable
from iotdb_cluster.storage.shards.shard import Shard
from iotdb_cluster.storage.shards.spill import Spill
from iotdb_cluster.storage.types import NO_POSITION, FileInfo


class SpillJob:
    """Appends a shard's sealed memtables to its spill. It is used like a `FlushJob`, but not concurrently with one."""

    def __init__(self, store: JobStore, shard: Shard, spill: Spill, release: Callable[[Memtable], None]) -> None:
        self._store = store
        self._shard = shard
        self._spill = spill
        self._release = release
        self._memtables = [sealed.memtable for sealed in shard.sealed]
        self._result: Spill | None = None
        self.bytes = sum(memtable.bytes for memtable in self._memtables)
        shard.job_count += 1

    def run(self) -> None:
        """Durably write the memtables, on a worker. Raises SystemFault if the disk fails."""
        store = self._store
        directory, old = self._spill
        make_directory(store.files, directory)
        with disk_faults(directory):  # a failed attempt may have left files, which are deleted later
            numbers = [parse_chunk_name(name) or 0 for name in store.files.list(directory)]
        state = replace(old, files=dict(old.files), tombstones=list(old.tombstones))
        for number, memtable in enumerate(self._memtables, max(old.next_file, max(numbers, default=0) + 1)):
            if memtable.low is None:
                continue
            name = chunk_name(number)
            fill = partial(write_memtable, shard=self._shard.id, memtable=memtable)
            steps = write_file(store, f"{directory}/{name}", store.options.flush_level, PAGE_ROWS, fill)
            if (written := run_to_completion(steps)) is not None:
                state.files[number] = FileInfo(
                    name, *written[:3], memtable.low, memtable.high, NO_POSITION, written.first_time, written.last_time
                )
            state.tombstones += memtable.tombstones  # all of them, because they also apply to the shard's own files
            state.flushed = max(state.flushed, memtable.high)
            state.next_file = number + 1
        Manifest.create(store.files, directory, state).close()
        self._result = Spill(directory, state)

    def finish(self) -> None:
        """Free the memtables if they were written. Always call this once, on the event loop."""
        shard = self._shard
        if self._result is not None and not shard.dropped:
            shard.spill = self._result
            shard.required = max(shard.required, self._result.state.flushed)
            for _ in self._memtables:
                self._release(shard.sealed.pop(0).memtable)
            shard.prune_tombstones()
        shard.job_count -= 1

    abort = finish
