"""The store, which writes, flushes, reads and compacts the shards of one replica."""

from __future__ import annotations

import posixpath
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import groupby, islice

from iotdb_cluster.common.blocks import Block
from iotdb_cluster.common.errors import CorruptData, check
from iotdb_cluster.common.limits import (
    INT64_MIN,
    SHARED_COMPACTED_MAX,
    SHARED_FLUSH_BYTES,
    SHARED_MEMTABLE_BYTES,
    SHARED_SHARDS_MAX,
)
from iotdb_cluster.common.shard_keys import key_bucket
from iotdb_cluster.storage.chunk.reader import ChunkFile
from iotdb_cluster.storage.disk.durable import disk_faults
from iotdb_cluster.storage.disk.filenames import parse_chunk_name
from iotdb_cluster.storage.disk.manifest import ManifestState, manifest_bytes
from iotdb_cluster.storage.maintenance.compaction_policy import (
    CompactionInput,
    choose_files,
    expired_up_to,
    is_expiry_worthwhile,
    stranded_parts,
)
from iotdb_cluster.storage.maintenance.jobs import CompactionJob, FlushJob
from iotdb_cluster.storage.maintenance.shared_jobs import (
    AnyCompactionJob,
    AnyFlushJob,
    SharedCompactionJob,
    SharedFlushJob,
)
from iotdb_cluster.storage.maintenance.survey import SURVEY_SHARDS_MAX, CompactionSurvey, SurveyTarget, unsurveyed_files
from iotdb_cluster.storage.memory.memtable import Memtable
from iotdb_cluster.storage.read.reader import ShardReader
from iotdb_cluster.storage.shard_registry import ShardRegistry
from iotdb_cluster.storage.shards.copies import PinnedShard
from iotdb_cluster.storage.shards.shard import SealedMemtable, Shard, active_tombstones
from iotdb_cluster.storage.shards.snapshot import ShardSnapshot
from iotdb_cluster.storage.shared.parts import FilePart, ShardFile
from iotdb_cluster.storage.tombstones import Tombstone
from iotdb_cluster.storage.types import FileInfo, MergeRequest, Position, ShardId


def _sharing_key(shard_id: ShardId) -> tuple[int, int]:
    """Return a shard's (database id, bucket). Only shards with equal pairs, so disjoint times, may share a file."""
    return shard_id.database_id, key_bucket(shard_id.shard_key)


def _flush_batches(members: Sequence[tuple[Shard, SealedMemtable]]) -> Iterator[Sequence[tuple[Shard, SealedMemtable]]]:
    """Split sealed memtables into batches that are each flushed to one shared file."""
    begin = size = 0
    for index, (_, sealed) in enumerate(members):
        size += sealed.memtable.bytes
        if index > begin and (index - begin == SHARED_SHARDS_MAX or size > SHARED_FLUSH_BYTES):
            yield members[begin:index]
            begin, size = index, sealed.memtable.bytes
    yield members[begin:]


class Store(ShardRegistry):
    """The shards of one replica. Create it with `Store.open`; the package docstring has the threading rules."""

    # --- writes -------------------------------------------------------------------------------------------------------

    def _accept(self, shard_id: ShardId, epoch: int, index: int) -> Shard | None:
        """Advance a shard to a log position and return it. Return None if the entry is already in its files."""
        shard = self._shard(shard_id)
        position = (epoch, index)
        if position <= shard.flushed or shard.log_generation < shard.generation:
            return None
        check(position >= shard.position, "shard %s: position %s comes after %s", shard_id, position, shard.position)
        shard.position = position
        return shard

    def write(self, shard_id: ShardId, epoch: int, index: int, blocks: Sequence[Block]) -> None:
        """Add the points of one log entry to a shard's memtable. For equal timestamps, the later block or row wins.

        Does nothing if (epoch, index) is already flushed. The blocks' buffers are not copied, so never modify them.
        """
        shard = self._accept(shard_id, epoch, index)
        if shard is not None:
            self._bytes += shard.active.write((epoch, index), blocks, shard.sequence + 1)
            shard.sequence += len(blocks)

    def delete(self, shard_id: ShardId, epoch: int, index: int, pattern: str, low: int, high: int) -> None:
        """Delete the existing points with low <= time <= high of the series that match `pattern`.

        `pattern` is a regular expression for the whole of "device.measurement". Raises re.error if it is invalid.
        """
        self._add_tombstone(shard_id, epoch, index, pattern, low, high)

    def expire(self, shard_id: ShardId, epoch: int, index: int, before: int) -> None:
        """Delete all existing points of a shard with time < `before`."""
        shard = self._shard(shard_id)
        hides = shard_id in self.corrupt or any(file.info.first_time < before for file in shard.files)
        if hides or any(memtable.time_floor < before for memtable in shard.memtables()):
            self._add_tombstone(shard_id, epoch, index, None, INT64_MIN, before - 1)
        else:  # a needless tombstone would cost a flush, and keep the shard's rows out of shared files
            self._accept(shard_id, epoch, index)

    def _add_tombstone(
        self, shard_id: ShardId, epoch: int, index: int, pattern: str | None, low: int, high: int
    ) -> None:
        shard = self._accept(shard_id, epoch, index)
        if shard is None or low > high:
            return
        shard.sequence += 1
        shard.settled = shard.sequence
        tombstone = Tombstone((epoch, index), pattern, low, high, shard.sequence)
        if pattern is not None:
            tombstone.covers("")
        shard.tombstones.append(tombstone)
        shard.is_compacted = False
        before = shard.active.bytes
        shard.active.add_tombstone(tombstone)
        self._bytes += shard.active.bytes - before

    def flushed(self, shard_id: ShardId) -> Position:
        """Return the position up to which a shard is flushed. Replayed entries at or below it are ignored."""
        return self._shard(shard_id).flushed

    def position(self, shard_id: ShardId) -> Position:
        """Return the position of a shard's latest write."""
        return self._shard(shard_id).position

    def memory_bytes(self) -> int:
        """Return the size of all memtables, including sealed ones and flushed ones that readers still pin."""
        return self._bytes

    def cached_bytes(self) -> int:
        """Return the size of the cached file indexes and decoded pages."""
        return self.cache.bytes

    def pinned_bytes(self) -> int:
        """Return the size of the flushed memtables that only readers keep in memory."""
        return self._pinned

    def sealed_count(self) -> int:
        """Return the number of sealed memtables that are being flushed or waiting for a flush."""
        return sum(len(shard.sealed) for shard in self._shards.values())

    def shard_memory(self, shard_id: ShardId) -> int:
        return sum(memtable.bytes for memtable in self._shard(shard_id).memtables())

    def shard_bytes(self, shard_id: ShardId) -> int:
        """Return the total size of a shard's files and memtables."""
        return sum(info.bytes for info in self.files_of(shard_id)) + self.shard_memory(shard_id)

    def all_files(self) -> list[tuple[ShardId, FileInfo]]:
        """Return the files of all shards. May be called from any thread."""
        return [(shard.id, file.info) for shard in list(self._shards.values()) for file in list(shard.files)]

    def oldest_unflushed(self, shard_id: ShardId) -> int | None:
        """Return the log index of a shard's oldest change that is not durable in the store, or None.

        That is its first unflushed write, or the entry that moved it here.
        """
        shard = self._shard(shard_id)
        if shard.adopted_index is not None and shard.manifest is None:
            return shard.adopted_index
        for sealed in shard.sealed:
            if sealed.memtable.low is not None:
                return sealed.memtable.low[1]
        return None if shard.active.low is None else shard.active.low[1]

    # --- flush --------------------------------------------------------------------------------------------------------

    def seal(self, shards: Iterable[ShardId] | None = None) -> list[AnyFlushJob]:
        """Freeze the memtables of some shards (None for all), and return their flush jobs. Skips corrupt shards.

        A shard gets a job if it is new or has unflushed changes; sparse shards of a database share one. Call each job's
        `run` on a worker and then, even after an exception, `finish` on the event loop. After a failure, the next seal
        returns a new job.
        """
        jobs: list[AnyFlushJob] = []
        sparse: dict[tuple[int, int], list[tuple[Shard, SealedMemtable]]] = {}
        for shard_id in self.shards() if shards is None else sorted(shards):
            shard = self._shard(shard_id)
            if shard_id in self.corrupt:
                continue
            if not shard.active.is_empty or shard.is_new:
                shard.seal()
            for sealed in shard.sealed:
                if sealed.has_job:
                    continue
                if self._may_share(shard, sealed):
                    sparse.setdefault(_sharing_key(shard_id), []).append((shard, sealed))
                else:
                    jobs.append(FlushJob(self, shard, sealed))
        for members in sparse.values():
            if len(members) < self.shared_shards_min:
                jobs.extend(FlushJob(self, *member) for member in members)
            else:
                jobs.extend(SharedFlushJob(self, batch) for batch in _flush_batches(members))
        return jobs

    def _may_share(self, shard: Shard, sealed: SealedMemtable) -> bool:
        """Return whether a memtable may be flushed to a shared file: it is small and has no deletions to apply."""
        memtable = sealed.memtable
        return (
            self.shared_shards_min > 0
            and memtable.bytes <= SHARED_MEMTABLE_BYTES
            and not (memtable.tombstones and memtable.has_rows)
            and len(shard.sealed) == 1
            and (shard.adopted_index is None or shard.manifest is not None)
            and shard.id not in self.compaction_paused
        )

    def flush_finished(self, shard: Shard, upto: SealedMemtable) -> None:
        """Replace a shard's sealed memtables, up to and including `upto`, with their files. Called by flush jobs."""
        while upto in shard.sealed:
            sealed = shard.sealed.pop(0)
            shard.flushed = max(shard.flushed, sealed.memtable.high)
            shard.settled = max(shard.settled, sealed.sequence)
            if sealed.file is not None:
                shard.files.append(sealed.file)
            self._release(sealed.memtable)
        shard.sort_files()
        shard.prune_tombstones()

    # --- reading ------------------------------------------------------------------------------------------------------

    def reader(self, shard_id: ShardId) -> ShardReader:
        """Return a reader that pins the current state of a shard. Raises CorruptData if the shard is corrupt."""
        shard = self._intact_shard(shard_id)
        return self._open_reader(shard, shard.files, shard.memtables())

    def is_readable(self, shard_id: ShardId) -> bool:
        """Return whether a shard is open and not corrupt."""
        return shard_id in self._shards and shard_id not in self.corrupt

    def version(self, shard_id: ShardId) -> tuple[int, int]:
        """Return the current version of a shard's content, which changes with every write and deletion."""
        shard = self._intact_shard(shard_id)
        return shard.instance_id, shard.sequence

    def _intact_shard(self, shard_id: ShardId) -> Shard:
        shard = self._shard(shard_id)
        if shard_id in self.corrupt:
            raise CorruptData(self.corrupt[shard_id])
        return shard

    def _open_reader(self, shard: Shard, files: Sequence[ShardFile], memtables: Sequence[Memtable]) -> ShardReader:
        filled = tuple(memtable for memtable in memtables if not memtable.is_empty)
        snapshot = ShardSnapshot(
            shard.id, tuple(files), filled, tuple(shard.tombstones), shard.sequence, shard.settled, shard.instance_id
        )
        with self._lock:
            shard.readers += 1
            for file in files:
                file.pins += 1
            for memtable in filled:
                memtable.pins += 1
        return ShardReader(
            snapshot,
            lambda reader: self._unpin(shard, reader.snapshot),
            lambda reason: self._mark_corrupt_if_current(shard, reason),
            self.last_points,
        )

    def _unpin(self, shard: Shard, snapshot: ShardSnapshot) -> None:
        with self._lock:
            shard.readers -= 1
            for file in snapshot.files:
                self._unpin_file(file)
            for memtable in snapshot.memtables:
                memtable.pins -= 1
                if not memtable.pins and id(memtable) in self._retired:
                    self._retired.remove(id(memtable))
                    self._pinned -= memtable.bytes
                    self._bytes -= memtable.bytes

    def _unpin_file(self, file: ShardFile) -> None:
        file.pins -= 1
        if not file.pins:
            self._garbage_files.append(file)

    def digest(self, shard_id: ShardId) -> int:
        """Return a 64-bit hash of a shard's live points. On a worker, use `ShardReader.digest` instead."""
        with self.reader(shard_id) as reader:
            return reader.digest()

    def files_of(self, shard_id: ShardId) -> list[FileInfo]:
        """Return a shard's files in write order."""
        return [file.info for file in self._shard(shard_id).files]

    def tombstones_of(self, shard_id: ShardId) -> list[Tombstone]:
        """Return a shard's active tombstones, oldest first."""
        return list(self._shard(shard_id).tombstones)

    def pin_files(self, shard_id: ShardId) -> PinnedShard:
        """Pin a shard's flushed files for copying, on the event loop. Raises CorruptData if it is corrupt.

        Parts of shared files (`FileInfo.part_of`) are only usable in a copy of the whole store; see `separate`.
        """
        shard = self._shard(shard_id)
        if shard_id in self.corrupt:
            raise CorruptData(self.corrupt[shard_id])
        infos = {parse_chunk_name(file.info.name) or 0: file.info for file in shard.files}
        durable = [tombstone for tombstone in shard.tombstones if tombstone.position <= shard.flushed]
        tombstones = active_tombstones(durable, infos.values())
        next_file = max(infos, default=0) + 1
        state = ManifestState(shard.opened, shard.flushed, next_file, infos, tombstones)
        reader = self._open_reader(shard, shard.files, ())
        name = posixpath.basename(shard.directory)
        return PinnedShard(name, shard.flushed, manifest_bytes(state), tuple(infos.values()), reader.close)

    @property
    def idle(self) -> bool:
        """Whether no job or reader is using the store's directory."""
        return not any(
            shard.job_count or shard.readers
            for shard in (*self._shards.values(), *self._garbage_shards, *self._dropped)
        )

    def uses_shared_files(self, shard_id: ShardId) -> bool:
        """Return whether a shard has data in shared files, so that it cannot be copied by itself."""
        return any(isinstance(file, FilePart) for file in self._shard(shard_id).files)

    def separate(self, shard_id: ShardId) -> CompactionJob | None:
        """Return a job that moves a shard's data out of shared files.

        Returns None if it has no such data, is corrupt or is being compacted.
        """
        shard = self._shard(shard_id)
        indexes = [index for index, file in enumerate(shard.files) if isinstance(file, FilePart)]
        if not indexes or shard.compacting or shard_id in self.corrupt:
            return None
        files = shard.files[indexes[0] : indexes[-1] + 1]
        return CompactionJob(self, shard, files, self._open_reader(shard, files, ()))

    # --- compaction ---------------------------------------------------------------------------------------------------

    def survey(self) -> CompactionSurvey | None:
        """Return a job that estimates deleted data and checks file versions for compaction, or None if none is due."""
        versions = self.allows_page_statistics()
        changed = (
            shard
            for shard in self._shards.values()
            if not shard.is_compacted or (versions and len(shard.outdated) < len(shard.files))
        )
        shards = (shard for shard in changed if not (shard.compacting or shard.id in self.corrupt))
        due = ((shard, files) for shard in shards if (files := unsurveyed_files(shard, versions=versions)))
        targets = [
            SurveyTarget(shard, self._open_reader(shard, files, ())) for shard, files in islice(due, SURVEY_SHARDS_MAX)
        ]
        return CompactionSurvey(targets, versions=versions) if targets else None

    def abandon(self, is_dropped: Callable[[int], bool]) -> None:
        """Let compaction delete the files of databases whose drop is committed but not yet applied by this replica."""
        for shard in self._shards.values():
            if not shard.abandoned and is_dropped(shard.id.database_id):
                shard.abandoned, shard.is_compacted = True, False

    def pick_compaction(self, now_ms: float = 0.0) -> AnyCompactionJob | None:
        """Return the next compaction job, or None. Run it on a worker, then call `finish` on the event loop.

        `now_ms` comes from any monotonic clock. Databases, and the shards of each, are served round-robin. Work on
        shared files is combined across the shards of a database.
        """
        if self.shared.take_shrunk():
            for shard in self._shards.values():
                shard.is_compacted = shard.is_compacted and not stranded_parts(shard)
        for _, shards in groupby(self._compaction_order(), _sharing_key):
            shared_inputs: list[tuple[Shard, CompactionInput]] = []
            fallback: tuple[Shard, CompactionInput] | None = None  # the first shard that can be compacted by itself
            for shard_id in shards:
                shard = self._shards[shard_id]
                if shard_id in self.corrupt or shard_id in self.compaction_paused or shard.compacting:
                    continue
                chosen = choose_files(shard, self.options, now_ms)
                if chosen is None:
                    continue
                if chosen.sparse or all(isinstance(file, FilePart) for file in chosen.files):
                    shared_inputs.append((shard, chosen))
                elif fallback is None:
                    return self._single_shard_job(shard, chosen)
                if not chosen.sparse:
                    fallback = fallback or (shard, chosen)
                if len(shared_inputs) == SHARED_COMPACTED_MAX:
                    break
            if self.shared_shards_min and len(shared_inputs) >= self.shared_shards_min:
                self._record_compacted(shared_inputs[-1][0].id)
                shared_inputs.sort(key=lambda item: item[0].id)
                return SharedCompactionJob(self, [(*item, self._reader_for(*item)) for item in shared_inputs])
            if fallback is not None:
                return self._single_shard_job(*fallback)
        return None

    def _single_shard_job(self, shard: Shard, chosen: CompactionInput) -> CompactionJob:
        self._record_compacted(shard.id)
        return CompactionJob(self, shard, chosen.files, self._reader_for(shard, chosen))

    def _record_compacted(self, shard_id: ShardId) -> None:
        self._last_compacted.pop(shard_id.database_id, None)
        self._last_compacted[shard_id.database_id] = shard_id

    def _reader_for(self, shard: Shard, chosen: CompactionInput) -> ShardReader | None:
        return None if chosen.expired else self._open_reader(shard, chosen.files, ())

    def _compaction_order(self) -> list[ShardId]:
        """Return the shards that may need compaction, in round-robin order.

        The least recently served database comes first, starting after its last compacted shard.
        """
        present = {shard.database_id for shard in self._shards}
        self._last_compacted = {
            database_id: shard for database_id, shard in self._last_compacted.items() if database_id in present
        }
        order = {database_id: index for index, database_id in enumerate(self._last_compacted, 1)}

        def priority(shard: ShardId) -> tuple[int, int, bool, int, bool, int]:
            last = self._last_compacted.get(shard.database_id)
            served = last is not None and shard <= last
            database, bucket = _sharing_key(shard)
            bucket_served = last is not None and bucket <= key_bucket(last.shard_key)
            return order.get(database, 0), database, bucket_served, bucket, served, shard.shard_key

        return sorted([shard_id for shard_id, shard in self._shards.items() if not shard.is_compacted], key=priority)

    def request_merge(self, request: MergeRequest) -> None:
        """Request a MERGE or FULL MERGE of all shards. `pick_compaction` then returns the necessary jobs."""
        for shard in self._shards.values():
            shard.merge = max(shard.merge, request)
            shard.is_compacted = False

    def pending_merges(self) -> list[ShardId]:
        """Return the sorted ids of the shards with an unfinished MERGE request."""
        return [shard_id for shard_id in self.shards() if self._shards[shard_id].merge and shard_id not in self.corrupt]

    def is_expiry_worthwhile(self, shard_id: ShardId, before: int) -> bool:
        """Return whether expiring the points before a timestamp would let compaction rewrite or drop another file."""
        shard = self._shard(shard_id)
        for file in shard.files:
            upto = expired_up_to(file.info, shard.tombstones)
            if is_expiry_worthwhile(file.info, before - 1) and not is_expiry_worthwhile(file.info, upto):
                return True
            if upto is not None and before > file.info.last_time > upto:
                return True
        return False

    def compaction_finished(self, shard: Shard, old: Sequence[ShardFile], new: ShardFile | None) -> None:
        """Replace a shard's `old` files with the `new` one. Called by compaction jobs."""
        shard.files = [file for file in shard.files if file not in old]
        if new is not None:
            shard.files.append(new)
        shard.sort_files()
        shard.prune_tombstones()
        with self._lock:
            for file in old:
                self._unpin_file(file)

    # --- garbage ------------------------------------------------------------------------------------------------------

    def release_file(self, file: ShardFile) -> None:
        """Schedule the removal of a file or part that a job completed after its shard was dropped."""
        with self._lock:
            self._garbage_files.append(file)

    def discard(self, path: str) -> None:
        """Schedule the removal of a file that no manifest lists."""
        with self._lock:
            self._garbage_paths.append(path)

    @property
    def has_garbage(self) -> bool:
        """Whether any obsolete files or dropped shards are waiting to be removed."""
        with self._lock:
            unused = any(not shard.job_count and not shard.readers for shard in self._garbage_shards)
            return bool(unused or self._dropped or self._garbage_files or self._garbage_paths)

    def collect_garbage(self) -> int:
        """Remove obsolete files and directories, and return their number. Runs on a worker.

        The next start removes whatever a crash leaves behind. Raises SystemFault if the disk fails.
        """
        try:
            self.persist_drops()
        finally:  # on a full disk, this frees the space that the next `persist_drops` needs
            removed = self._remove_garbage()
        return removed

    def _remove_garbage(self) -> int:
        with self._lock:
            paths, self._garbage_paths = self._garbage_paths, []
            files, self._garbage_files = self._garbage_files, []
            ready = [shard for shard in self._garbage_shards if not shard.job_count and not shard.readers]
            self._garbage_shards = [shard for shard in self._garbage_shards if shard not in ready]
        for file in [*files, *(file for shard in ready for file in shard.files)]:
            if isinstance(file, FilePart):
                paths += self.shared.release_part(file)
            else:
                file.close()
        paths += [file.info.path for file in files if isinstance(file, ChunkFile)]
        for path in paths:
            with disk_faults(path):
                if self.files.exists(path):
                    self.files.remove(path)
        for shard in ready:
            with disk_faults(shard.directory):
                if self.files.exists(shard.directory):
                    self.files.remove_tree(shard.directory)
        return len(paths) + len(ready)
