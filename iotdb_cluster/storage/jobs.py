"""Flush and compaction jobs. Each is created on the event loop, run on a worker and finished on the loop."""

from __future__ import annotations

import posixpath
from collections.abc import Callable, Collection, Generator, Iterator, Sequence
from typing import NamedTuple, Protocol, TypeVar

from iotdb_cluster.common.errors import SystemFault
from iotdb_cluster.common.limits import COMPACTED_PAGE_ROWS, PAGE_ROWS
from iotdb_cluster.runtime.world import FileSystem
from iotdb_cluster.storage.caches import Cache
from iotdb_cluster.storage.chunk.index import cache_directory
from iotdb_cluster.storage.chunk.reader import ChunkFile
from iotdb_cluster.storage.chunk.rewrite import rewrite
from iotdb_cluster.storage.chunk.writer import ChunkWriter
from iotdb_cluster.storage.durable import disk_faults, make_directory
from iotdb_cluster.storage.filenames import chunk_name
from iotdb_cluster.storage.manifest import Manifest
from iotdb_cluster.storage.memtable import Memtable
from iotdb_cluster.storage.reader import UnitReader
from iotdb_cluster.storage.shared.files import SharedFiles
from iotdb_cluster.storage.shared.parts import UnitFile
from iotdb_cluster.storage.types import FileInfo, Position, StoreOptions, UnitId
from iotdb_cluster.storage.unit import Sealed, Unit, folded_after_merge

T = TypeVar("T")


class Surroundings(Protocol):
    """The part of a `Store` that flush and compaction jobs use."""

    files: FileSystem
    options: StoreOptions
    cache: Cache
    shared: SharedFiles
    allows_page_statistics: Callable[[], bool]

    def flush_finished(self, unit: Unit, upto: Sealed) -> None: ...
    def compaction_finished(self, unit: Unit, old: Sequence[UnitFile], new: UnitFile | None) -> None: ...
    def discard(self, path: str) -> None: ...
    def let_go(self, file: UnitFile) -> None: ...


class WrittenFile(NamedTuple):
    """A synced chunk file that no manifest lists yet, with the time range of its rows."""

    path: str
    bytes: int
    crc32c: int
    first_time: int
    last_time: int


def write_file(
    store: Surroundings, path: str, level: int, page_rows: int, fill: Callable[[ChunkWriter], Iterator[None]]
) -> Generator[int, None, WrittenFile | None]:
    """Write a chunk file through `fill` and make it durable. Return it, or None if `fill` wrote nothing.

    This generator yields the size so far whenever `fill` yields. Closing it early discards the file.
    """
    writer = ChunkWriter(store.files, path, level, page_rows, page_statistics=store.allows_page_statistics())
    try:
        for _ in fill(writer):
            yield writer.size
        if writer.is_empty:
            writer.abandon()
            store.discard(path)
            return None
        size, crc = writer.finish()
        with disk_faults(path):
            store.files.sync_directory(posixpath.dirname(path))
    except (SystemFault, GeneratorExit):
        writer.abandon()
        store.discard(path)
        raise
    cache_directory(store.cache, path, *writer.directory)
    return WrittenFile(path, size, crc, *writer.times)


class SteppedWork:
    """Base class of jobs that run on a worker, either at once or in steps so that their rate can be limited."""

    def __init__(self) -> None:
        self._work: Generator[int, None, None] | None = None
        self._written = 0

    @property
    def written(self) -> int:
        """Bytes that the job has written so far."""
        return self._written

    def run(self) -> None:
        """Run the whole job on a worker. Raises SystemFault if the disk fails."""
        while not self.step(1 << 62):
            pass

    def step(self, bytes_max: int) -> bool:
        """Run the job until it has written about `bytes_max` more bytes. Return whether it is complete.

        The caller pauses between steps to limit the rate, or calls `finish` to abort the job.
        """
        if self._work is None:
            self._work = self._steps()
        upto = self._written + bytes_max
        for size in self._work:
            self._written = size
            if size >= upto:
                return False
        return True

    def _steps(self) -> Generator[int, None, None]:
        raise NotImplementedError

    def _end(self) -> None:
        if self._work is not None:
            self._work.close()


class _FileJob:
    """Base class of jobs that write one chunk file of a shard and add it to the manifest."""

    def __init__(self, store: Surroundings, unit: Unit) -> None:
        self._store = store
        self._unit = unit
        self._ended = False
        unit.busy += 1

    @property
    def unit(self) -> UnitId:
        return self._unit.id

    def _prepare(self) -> None:
        """Create the directory of a shard that so far existed only in memory or in shared files."""
        if self._unit.manifest is None:
            make_directory(self._store.files, self._unit.directory)

    def _write(
        self,
        level: int,
        page_rows: int,
        fill: Callable[[ChunkWriter], Iterator[None]],
        low: Position,
        high: Position,
        folded: Position,
    ) -> Generator[int, None, tuple[int, FileInfo] | None]:
        """Write the shard's next chunk file, yielding its size so far. Return (number, info), or None if empty."""
        number = self._unit.next_number()
        name = chunk_name(number)
        found = yield from write_file(self._store, f"{self._unit.directory}/{name}", level, page_rows, fill)
        if found is None:
            return None
        times = found.first_time, found.last_time
        return number, FileInfo(name, found.path, found.bytes, found.crc32c, low, high, folded, *times)

    def _publish(
        self, written: tuple[int, FileInfo] | None, removed: Collection[int] = (), flushed: Memtable | None = None
    ) -> bool:
        """Record the new file, removed files and flushed memtable in the manifest. Return False for a dropped shard."""
        unit = self._unit
        added = dict([written] if written is not None else [])
        with unit.lock:
            if unit.dropped:
                return False
            state = unit.state_with(added, removed, flushed)
            if unit.manifest is None:
                unit.manifest = Manifest.create(self._store.files, unit.directory, state)
                self._store.shared.supersede(unit.name)
            else:
                unit.manifest.edit(state, list(removed), list(added))
            unit.state = state
            return True


class FlushJob(_FileJob):
    """Writes a sealed memtable to a chunk file, after flushing any earlier sealed memtables of the shard."""

    def __init__(self, store: Surroundings, unit: Unit, sealed: Sealed) -> None:
        super().__init__(store, unit)
        self._sealed = sealed
        sealed.has_job = True

    @property
    def bytes(self) -> int:
        """Memory that the job frees."""
        return self._sealed.memtable.bytes

    def run(self) -> None:
        """Sort, encode and durably write the memtable, on a worker. Raises SystemFault if the disk fails."""
        unit = self._unit
        with unit.flushing:
            for sealed in list(unit.sealed):
                if not sealed.done and not unit.dropped:
                    self._flush(sealed)
                if sealed is self._sealed:
                    break

    def _flush(self, sealed: Sealed) -> None:
        memtable = sealed.memtable
        self._prepare()
        written = None
        if memtable.low is not None:
            written = at_once(
                self._write(
                    self._store.options.flush_level,
                    PAGE_ROWS,
                    lambda writer: write_memtable(writer, self.unit, memtable),
                    memtable.low,
                    memtable.high,
                    (0, 0),
                )
            )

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
        if self._sealed.done and not self._unit.dropped:
            self._store.flush_finished(self._unit, self._sealed)
        self._unit.busy -= 1

    give_up = finish  # without a successful `run` the memtable stays, and the next seal creates a new job


def at_once(work: Generator[int, None, T]) -> T:
    """Run a generator to its end and return its return value."""
    while True:
        try:
            next(work)
        except StopIteration as end:
            result: T = end.value
            return result


def write_memtable(writer: ChunkWriter, unit: UnitId, memtable: Memtable) -> Iterator[None]:
    """Write a frozen memtable to a chunk file, omitting the points that its own tombstones delete."""
    return rewrite(writer, [UnitReader.of_memtable(unit, memtable)], (memtable.low or memtable.high, memtable.high))


class CompactionJob(SteppedWork, _FileJob):
    """Merges adjacent files of a shard into one and applies tombstones, or drops files that have expired."""

    def __init__(self, store: Surroundings, unit: Unit, inputs: Sequence[UnitFile], reader: UnitReader | None) -> None:
        """Prepare the compaction of `inputs`. If `reader` is None, they have no live points and are only removed."""
        SteppedWork.__init__(self)
        _FileJob.__init__(self, store, unit)
        self._inputs = inputs
        self._reader = reader
        self._new: ChunkFile | None = None
        self._done = False
        unit.compacting = True

    @property
    def files(self) -> int:
        """The number of input files."""
        return len(self._inputs)

    @property
    def bytes(self) -> int:
        """Bytes that the job reads."""
        return sum(file.info.bytes for file in self._inputs)

    @property
    def is_void(self) -> bool:
        """Whether the job's shard has been dropped or replaced."""
        return self._unit.dropped

    def _steps(self) -> Generator[int, None, None]:
        self._prepare()
        infos = [file.info for file in self._inputs]
        written = None
        if self._reader is not None:
            written = yield from self._write(
                self._store.options.compaction_level,
                COMPACTED_PAGE_ROWS,
                self._merge,
                min(info.low for info in infos),
                max(info.high for info in infos),
                folded_after_merge(self._reader.snapshot.tombstones, infos),
            )
        removed = [number for number, info in self._unit.state.files.items() if info in infos]
        if self._publish(written, removed):
            if written is not None:
                self._new = ChunkFile(self._store.files, written[1], self._store.cache)
                self._written = written[1].bytes
            self._done = True

    def _merge(self, writer: ChunkWriter) -> Iterator[None]:
        reader = self._reader
        if reader is None:
            return
        infos = [file.info for file in self._inputs]
        low, high = min(info.low for info in infos), max(info.high for info in infos)
        yield from rewrite(writer, [reader], (low, high))

    def finish(self) -> None:
        """Replace the input files with the new one, or discard the work if the job is incomplete.

        Call this once on the event loop, while no `run` or `step` is in progress.
        """
        if self._ended:
            return
        self._ended = True
        self._end()
        self._unit.compacting = False
        if self._done and not self._unit.dropped:
            self._store.compaction_finished(self._unit, self._inputs, self._new)
        if self._reader is not None:
            self._reader.close()
        self._unit.busy -= 1

    give_up = finish
