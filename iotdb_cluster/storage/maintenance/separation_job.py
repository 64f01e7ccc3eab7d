"""Moves several grown shards out of their shared files in one pass over these."""

from __future__ import annotations

from collections import deque
from collections.abc import Generator, Sequence
from functools import partial

from iotdb_cluster.common.limits import COMPACTED_PAGE_ROWS
from iotdb_cluster.storage.codecs.numbers import BIT_PACKING_LEVEL
from iotdb_cluster.storage.maintenance.jobs import CompactionJob, JobStore, SteppedJob, write_files
from iotdb_cluster.storage.maintenance.rewrite import split
from iotdb_cluster.storage.read.reader import ShardReader
from iotdb_cluster.storage.shards.shard import Shard
from iotdb_cluster.storage.types import ShardId


class SeparationJob(SteppedJob):
    """The compactions of several shards of one database and bucket, which read their inputs together.

    Each shard gets a file of its own and publishes it by itself, so a crash can leave some of them done.
    """

    def __init__(self, store: JobStore, inputs: Sequence[tuple[Shard, ShardReader]], *, interim: bool) -> None:
        """Prepare the compaction of the files that each reader pins. `inputs` must be sorted by shard."""
        super().__init__()
        self._store = store
        self._level = BIT_PACKING_LEVEL if interim else store.options.compaction_level
        self._readers = [reader for _, reader in inputs]
        self._jobs = [CompactionJob(store, shard, reader.snapshot.files, reader) for shard, reader in inputs]

    @property
    def _current(self) -> CompactionJob:
        failed = (job for job, reader in zip(self._jobs, self._readers, strict=True) if reader.met_corruption)
        return next(failed, self._jobs[0])

    @property
    def shard(self) -> ShardId:
        """The shard that identifies this job: its first, or the corrupt one if it has failed with `CorruptData`."""
        return self._current.shard

    @property
    def is_obsolete(self) -> bool:
        """Whether the shard reported by the `shard` property has been dropped or replaced."""
        return self._current.is_obsolete

    @property
    def input_paths(self) -> set[str]:
        """The paths of the input files."""
        return {file.info.path for reader in self._readers for file in reader.snapshot.files}

    @property
    def bytes(self) -> int:
        """Bytes that the job reads."""
        return sum(job.bytes for job in self._jobs)

    def _steps(self) -> Generator[int]:
        paths = [job.prepare_output() for job in self._jobs]
        fill = partial(split, readers=self._readers)
        unpublished = deque((yield from write_files(self._store, paths, self._level, COMPACTED_PAGE_ROWS, fill)))
        try:
            for job in self._jobs:
                job.publish_output(unpublished.popleft())  # if this fails, the manifest may still list the file
        finally:
            for file in filter(None, unpublished):
                self._store.discard(file.path)
        self._written = sum(job.written for job in self._jobs)

    def finish(self) -> None:
        """Replace the inputs of the shards that are done, and discard any other work.

        Call this on the event loop, while no `run` or `step` is in progress.
        """
        self._end()
        for job in self._jobs:
            job.finish()

    abort = finish
