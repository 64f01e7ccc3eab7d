"""Flushes and compacts many sparse shards of a database together, into one shared file.

Each shard ends up with the same content and durability as after a job of its own.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Sequence
from dataclasses import dataclass
from functools import partial

import numpy as np

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.errors import SystemFault
from iotdb_cluster.common.limits import (
    COMPACTED_PAGE_ROWS,
    INT64_MAX,
    INT64_MIN,
    PAGE_ROWS,
    SHARED_FLUSH_BYTES,
    SHARED_SHARDS_MAX,
)
from iotdb_cluster.storage.chunk.writer import ChunkWriter
from iotdb_cluster.storage.disk.durable import disk_faults
from iotdb_cluster.storage.disk.filenames import chunk_name
from iotdb_cluster.storage.maintenance.compaction_policy import CompactionInput
from iotdb_cluster.storage.maintenance.deletion_check import DeletionCheck
from iotdb_cluster.storage.maintenance.jobs import (
    CompactionJob,
    FlushJob,
    JobStore,
    SteppedJob,
    WrittenFile,
    run_to_completion,
    write_file,
    write_memtable,
)
from iotdb_cluster.storage.maintenance.manifest_changes import ManifestChange, added_paths, holding_all, publish_changes
from iotdb_cluster.storage.maintenance.rewrite import rewrite
from iotdb_cluster.storage.maintenance.separation_job import SeparationJob
from iotdb_cluster.storage.memory.memtable import Memtable
from iotdb_cluster.storage.read.reader import ShardReader
from iotdb_cluster.storage.shards.shard import SealedMemtable, Shard, folded_after_merge
from iotdb_cluster.storage.shared.parts import ShardFile
from iotdb_cluster.storage.types import FileInfo, Position, ShardId

SHARED_DATABASES_MIN = 16  # databases with small shards from which a flush shares its syncs among them
JOB_FILES_MAX = 64  # files of one flush job
type _FileMembers = Sequence[tuple[Shard, SealedMemtable]]  # sorted shards of one database and bucket


@dataclass(slots=True)
class _PartExtent:
    """The write positions, time range and row count of one shard's data in a new shared file."""

    low: Position
    high: Position
    folded: Position = (0, 0)
    first_time: int = INT64_MAX
    last_time: int = INT64_MIN
    count: int = 0

    def info(self, shard: Shard, number: int, written: WrittenFile, share: int) -> tuple[int, FileInfo]:
        """Return the file number and manifest entry of a shard's part, which counts as `share` bytes."""
        file_number = shard.next_file_number()
        times, part_of = (self.first_time, self.last_time), (number, written.bytes)
        positions = self.low, self.high, self.folded
        return file_number, FileInfo(
            chunk_name(file_number), written.path, share, written.crc32c, *positions, *times, part_of
        )


def _part_infos(
    number: int, written: WrittenFile | None, shards: Sequence[tuple[Shard, _PartExtent]]
) -> list[dict[int, FileInfo]]:
    """Return each shard's manifest entry for a new shared file, by file number; empty if it has no rows.

    The bytes are divided by rows. Each part gets at least one and none is left over, so a dead part shows in the sum.
    """
    if written is None:
        return [{} for _ in shards]
    rows_left = sum(extent.count for _, extent in shards)
    spare_bytes = written.bytes - sum(extent.count > 0 for _, extent in shards)
    entries: list[dict[int, FileInfo]] = []
    for shard, extent in shards:
        share = spare_bytes * extent.count // max(1, rows_left)
        entries.append(dict([extent.info(shard, number, written, 1 + share)] if extent.count else []))
        spare_bytes -= share
        rows_left -= extent.count
    return entries


def _fill_shared(fill: Callable[[ChunkWriter], Iterator[None]], part_count: int, writer: ChunkWriter) -> Iterator[None]:
    """Write a shared file through `fill`, with at least one byte for each part however well its rows compress."""
    yield from fill(writer)
    writer.pad_to(part_count)


def sparse_flush_jobs(store: JobStore, groups: Sequence[_FileMembers], shards_min: int) -> Iterator[AnyFlushJob]:
    """Yield the jobs that flush groups of small memtables. A group with at least `shards_min` shares its files.

    If there are many smaller groups, those without directories get a file each, and share all other syncs.
    """
    shares_syncs = len(groups) >= max(SHARED_DATABASES_MIN, shards_min)
    files: list[_FileMembers] = []
    shard_count = size = 0
    for group in groups:
        if len(group) < shards_min and not (shares_syncs and all(shard.manifest is None for shard, _ in group)):
            yield from (FlushJob(store, *member) for member in group)
            continue
        members: list[tuple[Shard, SealedMemtable]] = []
        for shard, sealed in group:
            is_full = shard_count == SHARED_SHARDS_MAX or size + sealed.memtable.bytes > SHARED_FLUSH_BYTES
            if files and (is_full or (not members and len(files) == JOB_FILES_MAX)):
                yield SharedFlushJob(store, files)
                files = []
                members = []
                shard_count = size = 0
            if not members:
                files.append(members)
            members.append((shard, sealed))
            shard_count += 1
            size += sealed.memtable.bytes
    if files:
        yield SharedFlushJob(store, files)


class SharedFlushJob:
    """Writes sealed memtables to shared files, and publishes them at once. Has the interface of `FlushJob`."""

    def __init__(self, store: JobStore, files: Sequence[_FileMembers]) -> None:
        """Prepare the flush of each file's shards, which must have no earlier unflushed memtables."""
        self._store = store
        self._files = files
        self._members = [member for members in files for member in members]
        self._ended = False
        for shard, sealed in self._members:
            sealed.has_job = True
            shard.job_count += 1

    @property
    def bytes(self) -> int:
        """Memory that the job frees."""
        return sum(sealed.memtable.bytes for _, sealed in self._members)

    def run(self) -> None:
        """Sort, encode and durably write the memtables, on a worker. Raises SystemFault if the disk fails."""
        with holding_all([shard.flushing for shard, _ in self._members]):
            # The job of a later memtable may have run first, and flushed this one too.
            files = [
                [(shard, sealed) for shard, sealed in members if not sealed.done and not shard.dropped]
                for members in self._files
            ]
            publish_changes(self._store, self._write_files(list(filter(None, files))))

    def _write_files(self, files: Sequence[_FileMembers]) -> list[ManifestChange]:
        """Durably write all files or none, and return the change of each shard."""
        store = self._store
        changes: list[ManifestChange] = []
        try:
            for members in files:
                changes += self._write_file(members)
            if any(change.added for change in changes):
                with disk_faults(store.shared.directory):
                    store.files.sync_directory(store.shared.directory)
        except SystemFault:
            for path in sorted(added_paths(changes)):
                store.discard(path)
            raise
        return changes

    def _write_file(self, members: _FileMembers) -> list[ManifestChange]:
        store, memtables = self._store, [sealed.memtable for _, sealed in members]
        number, written = 0, None
        combined, times = Memtable.combine(memtables)
        if combined.has_rows:
            number, path = store.shared.new_file()
            options = store.options.flush_level, PAGE_ROWS
            fill = partial(
                _fill_shared, partial(write_memtable, shard=members[0][0].id, memtable=combined), len(members)
            )
            written = run_to_completion(write_file(store, path, *options, fill, sync_name=False))
        shards = list(zip((shard for shard, _ in members), _memtable_extents(memtables, times), strict=True))
        added = _part_infos(number, written, shards)
        return [
            ManifestChange(shard, sealed, parts, flushed=sealed.memtable)
            for (shard, sealed), parts in zip(members, added, strict=True)
        ]

    def finish(self) -> None:
        """Replace the flushed memtables with their parts of the new file.

        Always call this once on the event loop, after `run` has returned or raised.
        """
        if self._ended:
            return
        self._ended = True
        for shard, sealed in self._members:
            sealed.has_job = False
            if sealed.done and not shard.dropped:
                self._store.flush_finished(shard, sealed)
            elif sealed.file is not None and sealed in shard.sealed:
                self._store.release_file(sealed.file)
            shard.job_count -= 1

    abort = finish


def _memtable_extents(memtables: Sequence[Memtable], times: Sequence[Sequence[Int64Array]]) -> list[_PartExtent]:
    """Return the row count and time range of each memtable, given its timestamps as a list of arrays."""
    extents = [_PartExtent(memtable.low or memtable.high, memtable.high) for memtable in memtables]
    counts = np.array([sum(map(len, pieces)) for pieces in times])
    non_empty = np.flatnonzero(counts)
    if len(non_empty):
        flat = np.concatenate([piece for pieces in times for piece in pieces], dtype=np.int64)
        starts = (np.cumsum(counts) - counts)[non_empty]
        bounds = np.minimum.reduceat(flat, starts).tolist(), np.maximum.reduceat(flat, starts).tolist()
        for index, count, first, last in zip(non_empty.tolist(), counts[non_empty].tolist(), *bounds, strict=True):
            extents[index].count, extents[index].first_time, extents[index].last_time = count, first, last
    return extents


@dataclass(slots=True)
class _Member:
    """One shard in a shared compaction. `reader` is None if its input files have no live points."""

    shard: Shard
    files: Sequence[ShardFile]
    reader: ShardReader | None
    extent: _PartExtent
    done: bool = False  # the result is published
    file: ShardFile | None = None  # the result; None if no points remained

    @classmethod
    def of(cls, shard: Shard, chosen: CompactionInput, reader: ShardReader | None) -> _Member:
        infos = [file.info for file in chosen.files]
        tombstones = () if reader is None else reader.snapshot.tombstones
        low, high = min(info.low for info in infos), max(info.high for info in infos)
        return cls(shard, chosen.files, reader, _PartExtent(low, high, folded_after_merge(tombstones, infos)))


class SharedCompactionJob(SteppedJob):
    """Compacts files of several shards of a database, writing their live points to one shared file."""

    def __init__(self, store: JobStore, chosen: Sequence[tuple[Shard, CompactionInput, ShardReader | None]]) -> None:
        """Prepare the compaction of the `chosen` files, which must be sorted by shard."""
        super().__init__()
        self._store = store
        self._members = [_Member.of(*item) for item in chosen]
        self._ended = False
        for member in self._members:
            member.shard.job_count += 1
            member.shard.compacting = True

    @property
    def _current(self) -> Shard:
        failed = (member for member in self._members if member.reader is not None and member.reader.met_corruption)
        return next(failed, self._members[0]).shard

    @property
    def shard(self) -> ShardId:
        """The shard that identifies this job: its first, or the corrupt one if it has failed with `CorruptData`."""
        return self._current.id

    @property
    def is_obsolete(self) -> bool:
        """Whether the shard reported by the `shard` property has been dropped or replaced."""
        return self._current.dropped

    @property
    def input_paths(self) -> set[str]:
        """The paths of the input files."""
        return {file.info.path for member in self._members for file in member.files}

    @property
    def bytes(self) -> int:
        """Bytes that the job reads."""
        return sum(file.info.bytes for member in self._members for file in member.files)

    def _steps(self) -> Generator[int]:
        store, number, written = self._store, 0, None
        if any(member.reader is not None for member in self._members):
            number, path = store.shared.new_file()
            options = store.options.compaction_level, COMPACTED_PAGE_ROWS
            written = yield from write_file(
                store, path, *options, partial(_fill_shared, self._merge, len(self._members))
            )
        added = _part_infos(number, written, [(member.shard, member.extent) for member in self._members])
        changes = []
        for member, parts in zip(self._members, added, strict=True):
            infos = {file.info for file in member.files}
            removed = [number for number, info in member.shard.state.files.items() if info in infos]
            changes.append(ManifestChange(member.shard, member, parts, removed))
        publish_changes(store, changes)
        self._written = 0 if written is None else written.bytes

    def _merge(self, writer: ChunkWriter) -> Iterator[None]:
        live = [(member, member.reader) for member in self._members if member.reader is not None]
        starts = np.array([min(file.info.first_time for file in member.files) for member, _ in live])

        def count(times: Int64Array) -> None:
            times = np.sort(times)
            bounds = np.append(times.searchsorted(starts), len(times))
            for number in np.flatnonzero(np.diff(bounds)).tolist():
                rows, (begin, end) = live[number][0].extent, bounds[number : number + 2].tolist()
                rows.first_time = min(rows.first_time, int(times[begin]))
                rows.last_time = max(rows.last_time, int(times[end - 1]))
                rows.count += end - begin

        return rewrite(writer, [reader for _, reader in live], count)

    def finish(self) -> None:
        """Replace the input files with the new parts, or discard the work if the job is incomplete.

        Call this once on the event loop, while no `run` or `step` is in progress.
        """
        if self._ended:
            return
        self._ended = True
        self._end()
        for member in self._members:
            shard = member.shard
            shard.compacting = False
            if member.done and not shard.dropped:
                self._store.compaction_finished(shard, member.files, member.file)
            elif member.file is not None:
                self._store.release_file(member.file)
            if member.reader is not None:
                member.reader.close()
            shard.job_count -= 1

    abort = finish


type AnyFlushJob = FlushJob | SharedFlushJob
type AnyCompactionJob = CompactionJob | SharedCompactionJob | SeparationJob | DeletionCheck
