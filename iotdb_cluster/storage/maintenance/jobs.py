"""Flush and compaction jobs. Each is created on the event loop, run on a worker and finished on the loop."""

from __future__ import annotations

import posixpath
from collections.abc import Callable, Collection, Generator, Iterator, Sequence
from datetime import tzinfo
from functools import partial
from typing import NamedTuple, Protocol

from iotdb_cluster.common.limits import COMPACTED_PAGE_ROWS, MIB, PAGE_ROWS
from iotdb_cluster.common.shard_keys import key_partition
from iotdb_cluster.runtime.world import FileSystem
from iotdb_cluster.storage.chunk.caches import FileCache
from iotdb_cluster.storage.chunk.reader import ChunkFile
from iotdb_cluster.storage.chunk.writer import ChunkWriter
from iotdb_cluster.storage.codecs.numbers import BIT_PACKING_LEVEL
from iotdb_cluster.storage.disk.durable import disk_faults, make_directory
from iotdb_cluster.storage.disk.filenames import chunk_name, parse_chunk_name
from iotdb_cluster.storage.maintenance.rewrite import rewrite
from iotdb_cluster.storage.memory.memtable import Memtable
from iotdb_cluster.storage.read.reader import ShardReader
from iotdb_cluster.storage.shards.shard import SealedMemtable, Shard, folded_after_merge
from iotdb_cluster.storage.shared.files import SharedFiles
from iotdb_cluster.storage.shared.parts import ShardFile
from iotdb_cluster.storage.types import NO_POSITION, FileInfo, Position, ShardId, StoreOptions

INTERIM_MEMTABLE_BYTES_MIN = 8 * MIB  # a smaller memtable of a finished partition has late rows rather than a load


class JobStore(Protocol):
    """The part of a `Store` that flush and compaction jobs use."""

    files: FileSystem
    directory: str
    options: StoreOptions
    cache: FileCache
    shared: SharedFiles
    ticks_per_second: int
    summary_zone: tzinfo
    current_partition: float

    def flush_finished(self, shard: Shard, upto: SealedMemtable) -> None: ...
    def compaction_finished(self, shard: Shard, old: Sequence[ShardFile], new: ShardFile | None) -> None: ...
    def discard(self, path: str) -> None: ...
    def release_file(self, file: ShardFile) -> None: ...


class WrittenFile(NamedTuple):
    """A synced chunk file that no manifest lists yet, with the time range of its rows."""

    path: str
    bytes: int
    crc32c: int
    first_time: int
    last_time: int


def write_file(
    store: JobStore,
    path: str,
    level: int,
    page_rows: int,
    fill: Callable[[ChunkWriter], Iterator[None]],
    *,
    sync_name: bool = True,
) -> Generator[int, None, WrittenFile | None]:
    """Write a chunk file through `fill` and make it durable. Return it, or None if `fill` wrote nothing.

    This generator yields the size so far whenever `fill` yields. Closing it early discards the file. Without
    `sync_name`, the caller must sync the directory before a manifest lists the file.
    """
    (written,) = yield from write_files(
        store, [path], level, page_rows, lambda writers: fill(writers[0]), sync_names=sync_name
    )
    return written


def write_files(
    store: JobStore,
    paths: Sequence[str],
    level: int,
    page_rows: int,
    fill: Callable[[Sequence[ChunkWriter]], Iterator[None]],
    *,
    sync_names: bool = True,
) -> Generator[int, None, list[WrittenFile | None]]:
    """Write several chunk files at the same time, each as `write_file` does. A failure discards all of them."""
    new_writer = partial(
        ChunkWriter,
        ticks_per_second=store.ticks_per_second,
        summary_zone=store.summary_zone,
        page_filters=True,
    )
    writers: list[ChunkWriter] = []
    written: list[WrittenFile | None] = []
    try:
        for path in paths:
            writers.append(new_writer(store.files, path, level, page_rows))  # noqa: PERF401 - a failure must close them
        for _ in fill(writers):
            yield sum(writer.size for writer in writers)
        for path, writer in zip(paths, writers, strict=True):
            written.append(_finish_file(store, path, writer, sync_name=sync_names))
    except Exception, GeneratorExit:  # a restore's writes can also raise NoRoom
        for writer in writers[len(written) :]:
            writer.abandon()
        for path in paths:
            store.discard(path)
        raise
    return written


def _finish_file(store: JobStore, path: str, writer: ChunkWriter, *, sync_name: bool) -> WrittenFile | None:
    if writer.is_empty:
        writer.abandon()
        store.discard(path)
        return None
    size, crc = writer.finish()
    if sync_name:
        with disk_faults(path):
            store.files.sync_directory(posixpath.dirname(path))
    return WrittenFile(path, size, crc, *writer.times)


class SteppedJob:
    """Base class of jobs that run on a worker, either at once or in steps so that their rate can be limited."""

    def __init__(self) -> None:
        self._work: Generator[int] | None = None
        self._written = 0

    @property
    def written(self) -> int:
        """Bytes that the job has written so far."""
        return self._written

    def run(self) -> None:
        """Run the whole job on a worker. Raises SystemFault if the disk fails."""
        while not self.step(1 << 62):
            pass

    def step(self, bytes_max: int, should_pause: Callable[[], bool] = lambda: False) -> bool:
        """Run the job until it has written about `bytes_max` more bytes or should pause. Return whether it is complete.

        The caller pauses between steps to limit the rate, or calls `finish` to abort the job.
        """
        if self._work is None:
            self._work = self._steps()
        target_size = self._written + bytes_max
        for size in self._work:
            self._written = size
            if size >= target_size or should_pause():
                return False
        return True

    def _steps(self) -> Generator[int]:
        raise NotImplementedError

    def _end(self) -> None:
        if self._work is not None:
            self._work.close()


def _manifest_entry(written: WrittenFile, low: Position, high: Position, folded: Position) -> tuple[int, FileInfo]:
    """Return the number and the manifest entry of a new file in a shard's directory."""
    name = posixpath.basename(written.path)
    return parse_chunk_name(name) or 0, FileInfo(name, low=low, high=high, folded=folded, **written._asdict())


class _FileJob:
    """Base class of jobs that write one chunk file of a shard and add it to the manifest."""

    def __init__(self, store: JobStore, shard: Shard) -> None:
        self._store = store
        self._shard = shard
        self._ended = False
        shard.job_count += 1

    @property
    def shard(self) -> ShardId:
        return self._shard.id

    def _prepare(self) -> None:
        """Create the directory of a shard that so far existed only in memory or in shared files."""
        if self._shard.manifest is None:
            make_directory(self._store.files, self._shard.directory)

    def _next_path(self) -> str:
        """Allocate the path of the shard's next chunk file."""
        return f"{self._shard.directory}/{chunk_name(self._shard.next_file_number())}"

    def _publish(
        self, written: tuple[int, FileInfo] | None, removed: Collection[int] = (), flushed: Memtable | None = None
    ) -> bool:
        """Record the new file, removed files and flushed memtable in the manifest. Return False for a dropped shard."""
        shard = self._shard
        added = dict([written] if written is not None else [])
        with shard.lock:
            if shard.dropped:
                return False
            state = shard.state_with(added, removed, flushed)
            manifest = shard.own_manifest(self._store.files)
            # Even a failed attempt can leave the file, which would hide later changes in the shared manifest. A shard
            # that was moved here makes none, and needs the log for as long as it has no manifest.
            if shard.adopted_index is None:
                shard.manifest = manifest
            manifest.edit(state, list(removed), list(added))
            shard.manifest = manifest
            self._store.shared.supersede(shard.name)
            shard.state = state
            return True


class FlushJob(_FileJob):
    """Writes a sealed memtable to a chunk file, after flushing any earlier sealed memtables of the shard."""

    def __init__(self, store: JobStore, shard: Shard, sealed: SealedMemtable) -> None:
        super().__init__(store, shard)
        self._sealed = sealed
        sealed.has_job = True
        # The files of a load into a finished partition are merged as soon as it ends, so their size matters little.
        is_interim = (
            key_partition(shard.id.shard_key) < store.current_partition
            and sealed.memtable.bytes >= INTERIM_MEMTABLE_BYTES_MIN
            and len(shard.files) + len(shard.sealed) > 1
        )
        self._level = BIT_PACKING_LEVEL if is_interim else store.options.flush_level

    @property
    def bytes(self) -> int:
        """Memory that the job frees."""
        return self._sealed.memtable.bytes

    def run(self) -> None:
        """Sort, encode and durably write the memtable, on a worker. Raises SystemFault if the disk fails."""
        shard = self._shard
        with shard.flushing:
            for sealed in list(shard.sealed):
                if not sealed.done and not shard.dropped:
                    self._flush(sealed)
                if sealed is self._sealed:
                    break

    def _flush(self, sealed: SealedMemtable) -> None:
        memtable = sealed.memtable
        self._prepare()
        written = None
        if memtable.low is not None:
            fill = partial(write_memtable, shard=self.shard, memtable=memtable)
            if file := run_to_completion(write_file(self._store, self._next_path(), self._level, PAGE_ROWS, fill)):
                written = _manifest_entry(file, memtable.low, memtable.high, NO_POSITION)

        if self._publish(written, flushed=memtable):
            if written is not None:
                sealed.file = ChunkFile(self._store.files, written[1], self._store.cache)
            sealed.done = True

    def finish(self) -> None:
        """Replace the memtable with its file if the flush succeeded.

        Always call this once on the event loop, after `run` has returned or raised.
        """
        if self._ended:
            return
        self._ended = True
        self._sealed.has_job = False
        if self._sealed.done and not self._shard.dropped:
            self._store.flush_finished(self._shard, self._sealed)
        self._shard.job_count -= 1

    abort = finish  # without a successful `run` the memtable stays, and the next seal creates a new job


def run_to_completion[T](work: Generator[int, None, T]) -> T:
    """Run a generator to its end and return its return value."""
    while True:
        try:
            next(work)
        except StopIteration as end:
            result: T = end.value
            return result


def write_memtable(writer: ChunkWriter, shard: ShardId, memtable: Memtable) -> Iterator[None]:
    """Write a frozen memtable to a chunk file, omitting the points that its own tombstones delete."""
    return rewrite(writer, [ShardReader.of_memtable(shard, memtable)])


class CompactionJob(SteppedJob, _FileJob):
    """Merges adjacent files of a shard into one and applies tombstones, or drops files that have expired."""

    def __init__(
        self,
        store: JobStore,
        shard: Shard,
        inputs: Sequence[ShardFile],
        reader: ShardReader | None,
        *,
        interim: bool = False,
    ) -> None:
        """Prepare the compaction of `inputs`. If `reader` is None, they have no live points and are only removed."""
        SteppedJob.__init__(self)
        _FileJob.__init__(self, store, shard)
        self._inputs = inputs
        self._level = BIT_PACKING_LEVEL if interim else store.options.compaction_level
        self._reader = reader
        self._new: ChunkFile | None = None
        self._done = False
        shard.compacting = True

    @property
    def input_paths(self) -> set[str]:
        """The paths of the input files."""
        return {file.info.path for file in self._inputs}

    @property
    def bytes(self) -> int:
        """Bytes that the job reads."""
        return sum(file.info.bytes for file in self._inputs)

    @property
    def is_obsolete(self) -> bool:
        """Whether the job's shard has been dropped or replaced."""
        return self._shard.dropped

    def _steps(self) -> Generator[int]:
        path = self.prepare_output()
        file = None
        if self._reader is not None:
            fill = partial(rewrite, readers=[self._reader])
            file = yield from write_file(self._store, path, self._level, COMPACTED_PAGE_ROWS, fill)
        self.publish_output(file)

    def prepare_output(self) -> str:
        """Return the path of the new file, whose directory then exists. Runs on a worker."""
        self._prepare()
        return self._next_path()

    def publish_output(self, file: WrittenFile | None) -> None:
        """Durably replace the inputs with the file that has their live points, if any. Runs on a worker."""
        infos = [old.info for old in self._inputs]
        written = None
        if file is not None and self._reader is not None:
            written = _manifest_entry(
                file,
                min(info.low for info in infos),
                max(info.high for info in infos),
                folded_after_merge(self._reader.snapshot.tombstones, infos),
            )
        removed = [number for number, info in self._shard.state.files.items() if info in infos]
        if self._publish(written, removed):
            if written is not None:
                self._new = ChunkFile(self._store.files, written[1], self._store.cache)
                self._written = written[1].bytes
            self._done = True

    def finish(self) -> None:
        """Replace the input files with the new one, or discard the work if the job is incomplete.

        Call this once on the event loop, while no `run` or `step` is in progress.
        """
        if self._ended:
            return
        self._ended = True
        self._end()
        self._shard.compacting = False
        if self._done and not self._shard.dropped:
            self._store.compaction_finished(self._shard, self._inputs, self._new)
        if self._reader is not None:
            self._reader.close()
        self._shard.job_count -= 1

    abort = finish
