"""The store, which opens, writes, flushes, reads, compacts and repairs the shards of one replica."""

from __future__ import annotations

import logging
import math
import re
import threading
from bisect import bisect_left
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from datetime import UTC, tzinfo
from functools import partial
from itertools import filterfalse
from typing import Self

from iotdb_cluster.common.blocks import Block
from iotdb_cluster.common.errors import CorruptData, SystemFault, check
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN, SHARED_MEMTABLE_BYTES
from iotdb_cluster.common.shard_keys import key_bucket
from iotdb_cluster.runtime.world import FileSystem, read_file
from iotdb_cluster.storage.chunk.caches import FileCache
from iotdb_cluster.storage.chunk.reader import ChunkFile
from iotdb_cluster.storage.disk.durable import disk_faults, make_directory, replace_atomically
from iotdb_cluster.storage.disk.filenames import (
    ABSENT,
    GENERATION_SHIFT,
    MANIFEST,
    MANIFEST_NEW,
    shard_name,
)
from iotdb_cluster.storage.disk.manifest import Manifest, ManifestState, manifest_bytes
from iotdb_cluster.storage.maintenance.compaction_policy import expired_up_to, is_expiry_worthwhile
from iotdb_cluster.storage.maintenance.jobs import CompactionJob, FlushJob
from iotdb_cluster.storage.maintenance.packing import ShardPacking, starts_packed
from iotdb_cluster.storage.maintenance.scheduler import CompactionScheduler, sharing_key
from iotdb_cluster.storage.maintenance.shared_jobs import AnyFlushJob, sparse_flush_jobs
from iotdb_cluster.storage.maintenance.spill_job import SpillJob
from iotdb_cluster.storage.memory.memtable import Memtable
from iotdb_cluster.storage.read.flushed_shard import FlushedShard
from iotdb_cluster.storage.read.packed_reader import PackedFiles, PackedShardReader
from iotdb_cluster.storage.read.pinned_section import PinnedSection
from iotdb_cluster.storage.read.pinned_store import PinnedStore
from iotdb_cluster.storage.read.reader import ShardReader
from iotdb_cluster.storage.row_keys import RowKeys
from iotdb_cluster.storage.sections import SectionKey, section_of
from iotdb_cluster.storage.shards.copies import PinnedShard, RepairedShard
from iotdb_cluster.storage.shards.fingerprint import ShardFingerprint, fingerprint_of
from iotdb_cluster.storage.shards.garbage import Garbage
from iotdb_cluster.storage.shards.latest_cache import LatestCache
from iotdb_cluster.storage.shards.loading import ShardLoader
from iotdb_cluster.storage.shards.packed import PackedShard
from iotdb_cluster.storage.shards.positions import FlushedPositions
from iotdb_cluster.storage.shards.remains import OUTVOTED, StoredShard
from iotdb_cluster.storage.shards.shard import SealedMemtable, Shard
from iotdb_cluster.storage.shards.snapshot import ShardSnapshot
from iotdb_cluster.storage.shards.spill import SpillDirectory
from iotdb_cluster.storage.shards.table import AnyShard, ShardTable
from iotdb_cluster.storage.shared.files import SharedFiles
from iotdb_cluster.storage.shared.parts import FilePart, ShardFile
from iotdb_cluster.storage.tombstones import ALL_SERIES, Tombstone
from iotdb_cluster.storage.types import (
    NO_POSITION,
    ExpectedShard,
    FileExtent,
    FileInfo,
    Position,
    ShardId,
    StoreOptions,
)

logger = logging.getLogger(__name__)


class Store:
    """The shards of one replica. Create it with `Store.open`; the package docstring has the threading rules."""

    def __init__(self, files: FileSystem, directory: str, options: StoreOptions) -> None:
        self.files = files
        self.directory = directory
        self.options = options
        self.cache = FileCache(options.cache_bytes_max)
        self.shared = SharedFiles(files, directory, self.cache)
        self.pool = self.shared.pool
        # The number of a database's sparse shards from which a flush writes a shared file. 0 disables sharing, for
        # older releases.
        self.shared_shards_min = 0
        self.ticks_per_second = 1_000  # the unit of the timestamps
        self.summary_zone: tzinfo = UTC  # the segments of new files also end at its midnights
        self.current_partition: float = -math.inf  # by the clock; earlier time partitions get only late rows or imports
        self.last_points = LatestCache()
        self.corrupt: dict[ShardId, str] = {}
        self.missing: set[ShardId] = set()  # the corrupt shards of which no manifest was found at startup or adoption
        self.disputed: list[ShardId] = []  # shards that release 0.7.0 has outvoted, until they are compared again
        # Each is called with a shard and a log index, before that entry first changes the shard.
        self.change_observers: list[Callable[[ShardId, int], None]] = []
        self.compaction_paused: set[ShardId] = set()  # shards that are being copied, for which no compaction starts
        self.kept_for_snapshot: set[ShardId] = set()  # not compacted: a staged snapshot would retain their old files
        self._sealing: set[ShardId] = set()  # open shards, among them all that have sealed memtables
        self._spills = SpillDirectory(files, directory)
        self._shards = ShardTable(files, directory, self.cache, self.shared)
        self._garbage = Garbage(files, directory, self.shared, self.corrupt, self._spills.path)
        self._packing = ShardPacking(self._shards, self.corrupt)
        self._bytes = 0
        self._pinned = 0
        self._next_directory: dict[ShardId, int] = {}  # of the shards that have had a directory besides their own
        self._first_directory = 1  # above the numbers of all dropped shards
        self._lock = threading.Lock()  # guards pin counts
        self._mark_lock = threading.Lock()
        self._marked: set[int] = set()  # instance ids of the shards that are durably marked as corrupt
        self._repairing: dict[ShardId, Shard] = {}  # corrupt shards for which a copy is being fetched
        self.repairs_finished = 0  # since the store was opened
        self._read_and_written: dict[ShardId, None] = {}  # an ordered set
        self.compaction = CompactionScheduler(self, self._shards)
        self._retired: set[int] = set()  # id() of flushed memtables that readers still pin

    @classmethod
    def open(
        cls,
        files: FileSystem,
        directory: str,
        options: StoreOptions | None = None,
        expected: Mapping[ShardId, ExpectedShard] | None = None,
    ) -> Self:
        """Open a store by reading its manifests, and remove what a crash has left behind.

        A shard is listed in `corrupt` if its files are invalid, or lack what is `expected` of them. Its files are kept,
        and it does not affect the others. Raises SystemFault if the directory itself cannot be read or created.
        """
        expected = expected or {}
        store = cls(files, directory, options or StoreOptions())
        make_directory(files, directory)
        with disk_faults(directory):
            files.sync_directory(directory)  # makes the unsynced renames of an earlier process durable
            names = files.list(directory)
        store.shared.load()
        spills, spill_paths = store._spills.load(expected)
        stored = store._loader.load_all(names, expected, spills, store._add_loaded)
        store.corrupt.update(stored.corrupt)
        store.disputed = stored.disputed
        store._next_directory = stored.next_directory
        store._packing.examine_all()
        for shard_id, expected_shard in expected.items():
            if not store._reach_generation(shard_id, expected_shard.generation):
                store._open_missing(shard_id, expected_shard)
        for shard_id, spill in spills.items():
            if shard_id in store.corrupt and store._shards[shard_id].required == spill.state.flushed:
                store._shards[shard_id].spill = spill
                spill_paths.remove(spill.directory)
        if store.shared.corruption:
            store.shared.quarantine_manifest()
        store._garbage.leftovers = [*stored.leftovers, *spill_paths, *store.shared.unused_files()]
        store._garbage.remove_leftovers()
        return store

    def _add_loaded(self, shard: Shard, shard_count: int) -> None:
        if starts_packed(shard, shard_count):
            self._shards.add_packed(shard)
        else:
            self._register(shard)

    @property
    def _loader(self) -> ShardLoader:
        return ShardLoader(self.files, self.directory, self.shared, self.cache)

    def _open_missing(self, shard_id: ShardId, expected: ExpectedShard) -> None:
        """Open a shard that a checkpoint lists but the disk lacks. It is corrupt, unless the log goes on to drop it."""
        self.open_shard(shard_id, NO_POSITION, expected.generation)
        self._shards[shard_id].required = expected.flushed
        pattern = f"{self.directory}/{shard_id.database_id}.{shard_id.shard_key}.*"
        self.corrupt[shard_id] = self.shared.corruption or (
            f"{pattern}: the shard's directory or manifest is missing, and {self.shared.directory} does not have it"
        )
        self.missing.add(shard_id)

    def close(self) -> None:
        """Close all files without flushing. Unflushed writes are recovered from the log."""
        for shard in self._unpacked():
            self._close_shard(shard)
        self._garbage.close()
        self.shared.close()

    def _close_shard(self, shard: Shard) -> None:
        for file in shard.files:
            if isinstance(file, ChunkFile):
                file.close()
        if shard.manifest is not None:
            shard.manifest.close()

    # --- shards -------------------------------------------------------------------------------------------------------

    def shards(self) -> list[ShardId]:
        """Return the sorted ids of all open shards, including corrupt ones. The event loop must use `iterate`."""
        return list(self._shards)

    def iterate(self, start: ShardId | None = None) -> Iterator[ShardId]:
        """Yield the ids of the open shards in ascending order, from `start` on. The store may change meanwhile."""
        keys = self._shards.section_keys()
        for key in keys[0 if start is None else bisect_left(keys, section_of(start)) :]:
            yield from (shard_id for shard_id in self._shards.ids_in(key) if start is None or shard_id >= start)

    def has_shard(self, shard_id: ShardId) -> bool:
        return shard_id in self._shards

    @property
    def shard_count(self) -> int:
        return len(self._shards)

    def database_ids(self) -> list[int]:
        """Return the ids of the databases that have an open shard."""
        return self._shards.database_ids()

    def shards_of(self, database_id: int) -> list[ShardId]:
        """Return the ids of a database's open shards, by ascending time partition."""
        return self._shards.ids_of(database_id)

    def shards_up_to(self, database_id: int, partition: int) -> list[ShardId]:
        """Return the ids of a database's open shards in this time partition and in earlier ones."""
        return self._shards.ids_of(database_id, last=partition)

    def shards_from(self, database_id: int, partition: int) -> list[ShardId]:
        """Return the ids of a database's open shards in this time partition and in later ones, in that order."""
        return self._shards.ids_of(database_id, first=partition)

    def unpacked_shards(self) -> list[ShardId]:
        """Return the ids of the shards that may have something to flush or to compact."""
        return list(self._shards.unpacked.copy())

    def unflushed_shards(self) -> list[ShardId]:
        """Return the ids of the shards for which `oldest_unflushed` may not be None. May be called from any thread."""
        return [shard.id for shard in self._unflushed()]

    def _unpacked(self) -> list[Shard]:
        return list(self._shards.unpacked.values())

    def _unflushed(self) -> list[Shard]:
        return [
            shard
            for shard in self._unpacked()
            if shard.active.low or shard.sealed or (shard.manifest is None and shard.adopted_index is not None)
        ]

    def pack_idle(self) -> bool:
        """Pack some shards that have no work, and unpack some that compaction has not seen since the start.

        Call this regularly on the event loop. Returns whether another call could do more at once.
        """
        return self._packing.step()

    @property
    def has_unexamined(self) -> bool:
        """Whether `pack_idle` has yet to show some shards to compaction."""
        return self._packing.has_unexamined

    def _register(self, shard: Shard) -> None:
        """Add an open shard, or replace the one with its id."""
        self._shards.add(shard)
        if shard.sealed:
            self._sealing.add(shard.id)
        shard.report_outdated()
        shard.mark_changed()

    def _find(self, shard_id: ShardId) -> AnyShard:
        """Return an open shard without unpacking it."""
        shard = self._shards.find(shard_id)
        check(shard is not None, "shard %s is not open", shard_id)
        return shard  # type: ignore[return-value]  # checked above

    def _shard(self, shard_id: ShardId) -> Shard:
        shard = self._shards.unpacked.get(shard_id) or self._shards.get(shard_id)
        check(shard is not None, "shard %s is not open", shard_id)
        return shard  # type: ignore[return-value]  # checked above

    def _memtables(self, shard_id: ShardId) -> list[Memtable]:
        shard = self._find(shard_id)
        return shard.memtables() if isinstance(shard, Shard) else []

    def generation(self, shard_id: ShardId) -> int:
        """Return the generation that the shard's files belong to; always 0 for bucket 0."""
        return self._find(shard_id).generation

    def _reach_generation(self, shard_id: ShardId, generation: int) -> bool:
        """Record that the log has reached a generation of a shard, and drop the stored shard if it is older.

        Returns whether the shard is still open. A bucket above 0 can have another slot in each generation, and
        positions of different slots are not comparable.
        """
        shard = self._shards.find(shard_id)
        if shard is None or not key_bucket(shard_id.shard_key):
            return shard is not None
        if isinstance(shard, Shard) or shard.generation != generation:
            stored = self._shard(shard_id)
            is_repair_outdated = shard_id in self._repairing and stored.log_generation < generation
            if is_repair_outdated or stored.generation < generation:
                stored.log_generation = stored.generation
                self.drop_shard(shard_id)
            stored.log_generation = generation
        return shard_id in self._shards

    def drop_outdated(self, shard_id: ShardId, position: Position, generation: int = 0) -> None:
        """Drop the stored shard if it is older than `position`, at which the log opens a new one with its id.

        Only files that were put back from an old copy can be older. They would bring back deleted points.
        """
        if self._reach_generation(shard_id, generation):
            self.drop_shard(shard_id, position)

    def drop_unlisted(self, listed: Container[ShardId], index: int) -> None:
        """Drop the shards that were open at log index `index` or earlier, but that its checkpoint does not list."""
        for shard_id in filterfalse(listed.__contains__, self._shards):
            shard = self._find(shard_id)
            known_index = shard.opened[1] or shard.flushed[1]  # a shard that a move has brought is opened at index 0
            if 0 < known_index <= index:
                self.drop_shard(shard_id)

    def open_shard(self, shard_id: ShardId, position: Position, generation: int = 0) -> None:
        """Create an empty shard that starts at `position`. Does nothing if the shard is already open.

        The shard becomes durable with its first flush, for which `seal` returns a job even without writes.
        """
        if self._reach_generation(shard_id, generation):
            return
        state = ManifestState(opened=position, flushed=position)
        self._register(Shard(shard_id, self._new_directory(shard_id, generation), None, state))

    def _new_directory(self, shard_id: ShardId, generation: int) -> str:
        """Allocate a path for a shard's directory that has not been used before."""
        if (shard := self._shards.find(shard_id)) is None:
            number = self._next_directory.pop(shard_id, self._first_directory)
        else:
            number = self._unused_directory_number(shard_id, shard)
            self._next_directory[shard_id] = number + 1
        if key_bucket(shard_id.shard_key):
            number += generation << GENERATION_SHIFT
        return f"{self.directory}/{shard_name(shard_id, number)}"

    def _unused_directory_number(self, shard_id: ShardId, shard: AnyShard) -> int:
        return max(self._next_directory.get(shard_id, 0), shard.directory_number % (1 << GENERATION_SHIFT) + 1)

    def adopt_shard(
        self, shard_id: ShardId, epoch: int, index: int, staged: str | None, reason: str = "", generation: int = 0
    ) -> None:
        """Take over a shard that a slot move has staged, as of the log entry at (epoch, index).

        `MoveStage` has made the directory `staged` durable, with `epoch` in its manifest. This method only
        renames it, which becomes durable with the shard's next flush; a crash leaves it under one of the two names. If
        `staged` is None or unreadable, the shard is marked as corrupt. A shard that is already here is kept,
        unless it is from before the move.
        """
        begin = (epoch, 0)
        shard = self._shard(shard_id) if self._reach_generation(shard_id, generation) else None
        if shard is not None and (shard_id in self.corrupt or shard.opened >= begin or shard.generation > generation):
            if shard_id in self.corrupt and shard.generation <= generation:
                shard.required = max(shard.required, begin)
            return
        self.drop_outdated(shard_id, begin, generation)
        directory = self._new_directory(shard_id, generation)
        state = ManifestState(opened=begin, flushed=begin)
        if staged is None:
            self.corrupt[shard_id] = reason
        else:
            try:
                with disk_faults(staged):
                    state = Manifest.read(directory, read_file(self.files, f"{staged}/{MANIFEST}"))
                    self.files.rename(staged, directory)
            except SystemFault as error:
                self.corrupt[shard_id] = str(error)
        adopted = Shard(shard_id, directory, None, state)
        adopted.adopted_index = index
        if shard_id not in self.corrupt:
            adopted.files.extend(ChunkFile(self.files, info, self.cache) for info in state.files.values())
            adopted.sort_files()
        else:  # in a replay, a later entry may have removed the files
            self.missing.add(shard_id)
        self._register(adopted)

    def drop_shard(self, shard_id: ShardId, position: Position | None = None) -> None:
        """Drop a shard. `persist_drops` makes that durable, and `collect_garbage` deletes its unpinned files.

        Does nothing if the shard is not open, or was opened at or after the drop's log `position`: a replayed drop must
        not remove a shard that was opened again.
        """
        shard = self._shards.find(shard_id)
        if shard is None or (position is not None and position <= shard.opened):
            return
        if isinstance(shard, Shard) and shard.log_generation < shard.generation:
            return
        shard = self._shards.remove(shard_id) or shard  # a worker may just have unpacked it
        self._first_directory = max(self._first_directory, self._unused_directory_number(shard_id, shard))
        self._next_directory.pop(shard_id, None)
        self._sealing.discard(shard_id)
        self.corrupt.pop(shard_id, None)
        self.missing.discard(shard_id)
        self._marked.discard(shard.instance_id)
        if isinstance(shard, Shard):
            shard.dropped = True
            for memtable in shard.memtables():
                self._release(memtable)
        self._garbage.add_shard(shard_id, shard)

    def persist_drops(self) -> None:
        """Make all shard drops durable. Call this on a worker, before publishing a checkpoint that includes them.

        Concurrent calls wait for each other. Raises SystemFault if the disk fails; the next call then retries.
        """
        self._garbage.persist_drops()

    def _release(self, memtable: Memtable) -> None:
        """Account for a memtable that its shard no longer needs. Its memory counts until no reader pins it."""
        with self._lock:
            if memtable.pins:
                self._retired.add(id(memtable))
                self._pinned += memtable.bytes
            else:
                self._bytes -= memtable.bytes

    # --- corruption and repair ----------------------------------------------------------------------------------------

    def mark_corrupt(self, shard_id: ShardId, reason: str) -> None:
        """Record in memory that a shard is corrupt. May be called from any thread."""
        self.corrupt.setdefault(shard_id, reason)

    def mark_instance_corrupt(self, shard_id: ShardId, instance_id: int, reason: str) -> None:
        """Mark a shard as corrupt unless it has been replaced, since readers of the old files may still exist."""
        if (shard := self._shards.find(shard_id)) is not None and shard.instance_id == instance_id:
            self.mark_corrupt(shard_id, reason)

    def persist_corruption(self) -> None:
        """Durably mark all corrupt shards, so that they stay corrupt after a restart.

        Runs on a worker, and may raise SystemFault.
        """
        with self._mark_lock:
            for shard_id, reason in list(self.corrupt.items()):
                with self._shards.held(shard_id) as shard:
                    if shard is not None and shard_id in self.corrupt and shard.instance_id not in self._marked:
                        self._write_corruption_marker(shard, reason)
                        self._marked.add(shard.instance_id)

    def _write_corruption_marker(self, shard: Shard, reason: str) -> None:
        with shard.lock:
            if shard.dropped:
                return
            needs_directory = shard.manifest is None and (
                shard.adopted_index is not None or shard.name in self.shared.states
            )
            if needs_directory:  # its directory may be missing or not durable
                make_directory(self.files, shard.directory)
            if self.files.exists(shard.directory):
                path = f"{shard.directory}/{ABSENT}"
                replace_atomically(self.files, path, f"{path}.new", reason.encode())
                path = f"{shard.directory}/{MANIFEST}"
                if shard.adopted_index is not None and not self.files.exists(path):
                    # Without a manifest, the next start would not find the shard.
                    data = manifest_bytes(ManifestState())
                    replace_atomically(self.files, path, f"{shard.directory}/{MANIFEST_NEW}", data)

    def spill(self, shards: Iterable[ShardId]) -> list[SpillJob]:
        """Freeze the memtables of corrupt shards, and return the jobs that write them to the shards' spills.

        None of the shards may be in repair, because its copy may lack these changes.
        """
        jobs = []
        for shard in map(self._shard, sorted(shards)):
            check(shard.id not in self._repairing, "shard %s is spilled during its repair", shard.id)
            if not shard.active.is_empty:
                self._seal_active(shard)
            if shard.sealed:
                begin = max(shard.flushed, shard.required)
                shard.spill = shard.spill or self._spills.new_spill(shard.id, shard.generation, begin)
                jobs.append(SpillJob(self, shard, shard.spill, self._release))
        return jobs

    def stored_shard(self, shard_id: ShardId, pinned: PinnedShard | None = None) -> StoredShard:
        """Return where the files of a corrupt shard are, or those of an intact one that is `pinned`."""
        shard = self._shard(shard_id)
        if pinned is not None:
            return StoredShard(shard.directory, Manifest.read(shard.directory, pinned.manifest), pinned.flushed, None)
        is_outvoted = self.corrupt[shard_id].startswith(OUTVOTED)
        required = max(shard.flushed, shard.required) if shard.spill is None else shard.spill.state.opened
        return StoredShard(shard.directory, self.shared.states.get(shard.name), required, shard.spill, is_outvoted)

    def replace_with_empty(self, shard_id: ShardId) -> None:
        """Give up the points of a corrupt shard. Call this before the log is replayed, which adds the later ones."""
        generation = self._shard(shard_id).log_generation
        self._shard(shard_id).log_generation = self.generation(shard_id)
        self.drop_shard(shard_id)
        self.open_shard(shard_id, NO_POSITION, generation)

    def is_durably_corrupt(self, shard_id: ShardId) -> bool:
        """Return whether a shard is durably marked as corrupt."""
        return shard_id in self.corrupt and self._find(shard_id).instance_id in self._marked

    def is_confirmed(self, shard_id: ShardId) -> bool:
        """Return whether a comparison with other replicas has found a shard complete since it was loaded."""
        return self._find(shard_id).is_confirmed

    def set_confirmed(self, shard_id: ShardId, is_confirmed: bool) -> None:
        self._shards.set_confirmed(shard_id, is_confirmed)

    def begin_repair(self, shard_id: ShardId) -> str:
        """Start repairing a corrupt shard, and return the directory into which to fetch a copy.

        This seals the shard's memtable. The copy passed to `finish_repair` must include all writes up to now.
        """
        shard = self._shard(shard_id)
        if not shard.active.is_empty:
            self._seal_active(shard)
        self._repairing[shard_id] = shard
        return self._new_directory(shard_id, shard.log_generation)

    def end_repair(self, shard_id: ShardId) -> None:
        """End an attempt to repair a shard. Call this after every `begin_repair`, whether or not it succeeded."""
        self._repairing.pop(shard_id, None)

    @property
    def is_repairing(self) -> bool:
        """Whether a copy of any corrupt shard is being fetched.

        The copy may lack the writes since the repair began. They must stay in the log until they are flushed into it.
        """
        return bool(self._repairing)

    def open_repaired(self, shard_id: ShardId, directory: str, manifest: bytes) -> RepairedShard:
        """Durably make a fully fetched copy the shard's directory, and open it. Runs on a worker.

        Raises SystemFault if the disk fails, and CorruptData if the copy is invalid or the shard was dropped. That
        includes a shard that was opened again under the same id, whose writes the copy would lack.
        """
        old = self._shards.unpacked.get(shard_id)
        if old is None or old is not self._repairing.get(shard_id):
            raise CorruptData(f"shard {shard_id} was dropped during its repair")
        with old.lock:
            if old.dropped:
                raise CorruptData(f"shard {shard_id} was dropped during its repair")
            try:
                replace_atomically(self.files, f"{directory}/{MANIFEST}", f"{directory}/{MANIFEST_NEW}", manifest)
                new = self._loader.load(shard_id, directory)
            except SystemFault:
                Manifest(self.files, directory, ManifestState()).remove()
                raise
        try:
            self.shared.forget([old.name])
            self._garbage.remove_manifest(old)
        except SystemFault as error:  # the old manifest may be gone, so that another salvage would find no points
            logger.warning("the corrupt files of shard %s will be removed later: %s", shard_id, error)
        return RepairedShard(new, old)

    def finish_repair(self, repaired: RepairedShard) -> None:
        """Replace a corrupt shard with its fetched copy, keeping newer writes. Call this on the event loop.

        Memtables that extend beyond the copy are kept whole, since repeating some of its writes is harmless. The others
        are dropped, even the active one: the copy may hold later overwrites, whose log entries will be skipped.
        """
        new, old = repaired
        self.end_repair(new.id)
        if self._shards.find(new.id) is not old:  # it was dropped meanwhile
            new.dropped = True
            self._garbage.add_shard(new.id, new)
            return
        new.sequence = new.settled = old.sequence
        new.position = max(old.position, new.flushed)
        tombstones = {tombstone.identity: tombstone for tombstone in new.tombstones}
        kept: list[Memtable] = []
        for memtable in old.memtables():
            if memtable.high > new.flushed:
                kept.append(memtable)
                tombstones.update((tombstone.identity, tombstone) for tombstone in memtable.tombstones)
            else:
                self._release(memtable)
        if kept and kept[-1] is old.active:
            new.active = kept.pop()
        new.sealed = [SealedMemtable(memtable, new.sequence) for memtable in kept]
        new.tombstones = sorted(tombstones.values(), key=lambda tombstone: tombstone.position)
        old.dropped = True
        old.sealed, old.active = [], Memtable()
        self.corrupt.pop(new.id, None)  # first, so that a worker does not mark the new shard as corrupt
        self.missing.discard(new.id)
        self._marked.discard(old.instance_id)
        self._register(new)
        self.repairs_finished += 1
        self._garbage.add_shard(old.id, old)  # `open_repaired` may have failed to remove it from the manifests

    def verify_manifest(self, shard_id: ShardId) -> int:
        """Check a shard's own manifest on disk, if it has one, and return its size. Raises SystemFault. Blocks."""
        with self._intact_manifest(shard_id) as manifest:
            return 0 if manifest is None else manifest.verify()

    def rewrite_manifest(self, shard_id: ShardId) -> None:
        """Write a shard's own manifest again, from memory. Raises SystemFault. Blocks."""
        with self._intact_manifest(shard_id) as manifest:
            if manifest is not None:
                make_directory(self.files, manifest.directory)
                manifest.rewrite()

    @contextmanager
    def _intact_manifest(self, shard_id: ShardId) -> Iterator[Manifest | None]:
        """Lock the manifest in a shard's directory. The result is None if it has none, or is corrupt or dropped."""
        if (found := self._shards.find(shard_id)) is None or found.manifest is None:
            yield None
            return
        with self._shards.held(shard_id) as shard, nullcontext() if shard is None else shard.lock:
            yield None if shard is None or shard.dropped or shard_id in self.corrupt else shard.manifest

    # --- writes -------------------------------------------------------------------------------------------------------

    def _accept(self, shard_id: ShardId, epoch: int, index: int) -> Shard | None:
        """Advance a shard to a log position and return it. Return None if the entry is already in its files."""
        shard = self._shard(shard_id)
        position = (epoch, index)
        if position <= shard.flushed or shard.log_generation < shard.generation:
            return None
        check(
            position >= shard.position,
            "shard %s: position %s is out of order after %s",
            shard_id,
            position,
            shard.position,
        )
        if self.change_observers and position > shard.position:
            for observer in self.change_observers:
                observer(shard_id, index)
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
            if shard.active.read_buffers:
                self._read_and_written[shard_id] = None

    def untidy_memtables(self) -> list[Memtable]:
        """Return the memtables that were written since the last call, and whose readers would gain from `tidy`."""
        shard_ids, self._read_and_written = self._read_and_written, {}
        return [shard.active for shard in map(self._shards.unpacked.get, shard_ids) if shard and shard.active.is_untidy]

    def delete(self, shard_id: ShardId, epoch: int, index: int, pattern: str, low: int, high: int) -> None:
        """Delete the existing points with low <= time <= high of the series that match `pattern`.

        `pattern` is a regular expression for the whole of "device.measurement". Raises re.error if it is invalid.
        """
        self._add_tombstone(shard_id, epoch, index, pattern, low, high)

    def delete_rows(self, shard_id: ShardId, epoch: int, index: int, measurement: str | None, rows: RowKeys) -> None:
        """Delete the existing points of one measurement, or of all, in these rows. Paths must not be quoted."""
        pattern = ALL_SERIES if measurement is None else rf"(?s:.*\.{re.escape(measurement)})"
        self._add_tombstone(shard_id, epoch, index, pattern, rows.times.item(0), rows.times.item(-1), rows)

    def expire(self, shard_id: ShardId, epoch: int, index: int, before: int) -> None:
        """Delete all existing points of a shard with time < `before`."""
        shard = self._find(shard_id)
        hides = shard_id in self.corrupt or any(file.first_time < before for file in shard.file_extents())
        if hides or self.unflushed_floor(shard_id) < before:
            self._add_tombstone(shard_id, epoch, index, None, INT64_MIN, before - 1)
        elif isinstance(shard, Shard):
            # A needless tombstone would cost a flush, and keep the shard's rows out of shared files.
            self._accept(shard_id, epoch, index)

    def _add_tombstone(
        self,
        shard_id: ShardId,
        epoch: int,
        index: int,
        pattern: str | None,
        low: int,
        high: int,
        rows: RowKeys | None = None,
    ) -> None:
        shard = self._accept(shard_id, epoch, index)
        if shard is None or low > high:
            return
        shard.sequence += 1
        shard.settled = shard.sequence
        tombstone = Tombstone((epoch, index), pattern, low, high, shard.sequence, rows)
        if pattern is not None:
            tombstone.covers("")
        shard.tombstones.append(tombstone)
        shard.mark_changed()
        before = shard.active.bytes
        shard.active.add_tombstone(tombstone)
        self._bytes += shard.active.bytes - before

    def flushed(self, shard_id: ShardId) -> Position:
        """Return the position up to which a shard is flushed. Replayed entries at or below it are ignored."""
        return self._find(shard_id).flushed

    def position_after_flush(self, shard_id: ShardId) -> Position:
        """Return the position that a shard's files must reach once its memtables are flushed, or it is repaired."""
        shard = self._find(shard_id)
        return shard.position_after_flush() if isinstance(shard, Shard) else shard.flushed

    def positions_after_flush(self) -> FlushedPositions:
        """Capture `position_after_flush` of all shards, without visiting the packed ones."""
        return FlushedPositions(self._shards)

    def position(self, shard_id: ShardId) -> Position:
        """Return the position of a shard's latest write."""
        return self._find(shard_id).position

    def memory_bytes(self) -> int:
        """Return the size of all memtables, including sealed ones and flushed ones that readers still pin."""
        return self._bytes

    def cached_bytes(self) -> int:
        """Return the size of the cached file indexes and decoded pages."""
        return self.cache.bytes

    def pinned_bytes(self) -> int:
        """Return the size of the flushed memtables that only readers keep in memory."""
        return self._pinned

    def unflushed_bytes(self) -> int:
        """Return the size of the memtables that still have to be written to files."""
        return self._bytes - self._pinned

    def sealed_count(self) -> int:
        """Return the number of sealed memtables that are being flushed or waiting for a flush."""
        sealing = [shard for shard in map(self._shards.unpacked.get, self._sealing) if shard and shard.sealed]
        self._sealing = {shard.id for shard in sealing}
        return sum(len(shard.sealed) for shard in sealing)

    def shard_memory(self, shard_id: ShardId) -> int:
        return sum(memtable.bytes for memtable in self._memtables(shard_id))

    def shard_bytes(self, shard_id: ShardId) -> int:
        """Return the total size of a shard's files and memtables."""
        return sum(file.bytes for file in self._find(shard_id).file_extents()) + self.shard_memory(shard_id)

    def file_bytes(self) -> int:
        """Return the size of the files of all shards, without visiting the packed ones."""
        return self._shards.file_bytes()

    def file_extents(self, database_ids: Container[int] | None = None) -> Iterator[FileExtent]:
        """Yield the files of the shards of some databases, or of all. Call this on a worker."""
        for key in self._shards.section_keys():
            if database_ids is None or key.database_id in database_ids:
                for shard in self._shards.section(key):
                    yield from () if shard is None else shard.file_extents()

    def memtable_sizes(self) -> list[tuple[ShardId, int]]:
        """Return the size in bytes of the memtables that are in use. May be called from any thread."""
        return [
            (shard.id, memtable.bytes)
            for shard in self._unflushed()
            for memtable in (*(sealed.memtable for sealed in list(shard.sealed)), shard.active)
        ]

    def oldest_unflushed(self, shard_id: ShardId) -> int | None:
        """Return the log index of a shard's oldest change that is not durable in the store, or None.

        That is its first unflushed write, or the entry that moved it here.
        """
        shard = self._find(shard_id)
        if isinstance(shard, PackedShard):
            return None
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
        if shards is None:
            shards = [shard.id for shard in self._unpacked() if shard.active.low or shard.sealed or shard.is_new]
        for shard_id in sorted(shards):
            shard = self._find(shard_id)
            if isinstance(shard, PackedShard) or shard_id in self.corrupt:
                continue
            if not shard.active.is_empty or shard.is_new:
                self._seal_active(shard)
            for sealed in shard.sealed:
                if sealed.has_job:
                    continue
                if self._may_share(shard, sealed):
                    sparse.setdefault(sharing_key(shard_id), []).append((shard, sealed))
                else:
                    jobs.append(FlushJob(self, shard, sealed))
        return [*jobs, *sparse_flush_jobs(self, list(sparse.values()), self.shared_shards_min)]

    def _seal_active(self, shard: Shard) -> None:
        shard.seal()
        self._sealing.add(shard.id)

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
            shard.lineage = sealed.memtable.changes.extend_lineage(shard.lineage, shard.flushed)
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
        if isinstance(shard, Shard):
            return self._open_reader(shard, shard.files, shard.memtables())
        files = PackedFiles(self, self._garbage.pin({section_of(shard_id): (shard,)}))
        return PackedShardReader(files, *shard_id, shard)

    def reader_before(self, shard_id: ShardId, position: Position) -> ShardReader | None:
        """Pin a shard before an entry is applied. Return None if it is corrupt, or its files reflect that entry."""
        shard = self._shard(shard_id)
        applied = max([shard.flushed, *(file.info.folded for file in shard.files)])
        if shard_id in self.corrupt or position <= applied or shard.log_generation < shard.generation:
            return None
        return self.reader(shard_id)

    def readers(self, database_id: int, keys: Sequence[int], pins: ExitStack) -> list[ShardReader]:
        """Return readers of a database's shards, which are valid until `pins` is closed. Raises CorruptData.

        For a packed shard this takes about a microsecond, so a request may name years of them.
        """
        if self.corrupt:
            for key in keys:
                self._intact_shard(ShardId(database_id, key))
        shards, sections = self._shards.find_many(database_id, keys)
        files = None
        readers: list[ShardReader] = []
        for key, shard in zip(keys, shards, strict=True):
            if not isinstance(shard, PackedShard):
                readers.append(pins.enter_context(self.reader(ShardId(database_id, key))))
                continue
            if files is None:
                files = PackedFiles(self, self._garbage.pin(sections))
                pins.callback(files.close)
            readers.append(PackedShardReader(files, database_id, key, shard))
        return readers

    def pin_all(self) -> PinnedStore:
        """Pin the current state of all shards, without visiting the packed ones. Corrupt ones must not be read."""
        sections, unpacked = self._shards.snapshot()
        readers = {shard.id: self._open_reader(shard, shard.files, shard.memtables()) for shard in unpacked}
        return PinnedStore(self, sections, readers, self._garbage.pin(sections))

    def is_readable(self, shard_id: ShardId) -> bool:
        """Return whether a shard is open and not corrupt."""
        return shard_id in self._shards and shard_id not in self.corrupt

    def instance_id(self, shard_id: ShardId) -> int | None:
        """Return a number that changes whenever a shard is loaded or opened again, or None if it is not readable."""
        return self._find(shard_id).instance_id if self.is_readable(shard_id) else None

    def version(self, shard_id: ShardId) -> tuple[int, int]:
        """Return the current version of a shard's content, which changes with every write and deletion."""
        shard = self._intact_shard(shard_id)
        return shard.instance_id, shard.sequence

    def fingerprint(self, shard_id: ShardId) -> ShardFingerprint | None:
        """Return a shard's fingerprint, including its memtables, or None if it is corrupt or not open."""
        if not self.is_readable(shard_id):
            return None
        shard = self._find(shard_id)
        return shard.fingerprint() if isinstance(shard, Shard) else fingerprint_of(*shard.decode(self.directory))

    def _intact_shard(self, shard_id: ShardId) -> AnyShard:
        shard = self._find(shard_id)
        if shard_id in self.corrupt:
            raise CorruptData(self.corrupt[shard_id])
        return shard

    def _open_reader(
        self,
        shard: Shard,
        files: Sequence[ShardFile],
        memtables: Sequence[Memtable],
        tombstones: Sequence[Tombstone] | None = None,
    ) -> ShardReader:
        deletions = tuple(shard.tombstones if tombstones is None else tombstones)
        filled = tuple(memtable for memtable in memtables if not memtable.is_empty)
        snapshot = ShardSnapshot(
            shard.id, tuple(files), filled, deletions, shard.sequence, shard.settled, shard.instance_id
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
            partial(self.mark_instance_corrupt, shard.id, shard.instance_id),
            self.last_points,
        )

    def _unpin(self, shard: Shard, snapshot: ShardSnapshot) -> None:
        with self._lock:
            shard.readers -= 1
            for file in snapshot.files:
                self._unpin_file(shard, file)
            for memtable in snapshot.memtables:
                memtable.pins -= 1
                if not memtable.pins and id(memtable) in self._retired:
                    self._retired.remove(id(memtable))
                    self._pinned -= memtable.bytes
                    self._bytes -= memtable.bytes

    def _unpin_file(self, shard: Shard, file: ShardFile) -> None:
        file.pins -= 1
        if not file.pins:
            self._garbage.add_file(shard, file)

    def digest(self, shard_id: ShardId) -> int:
        """Return a 64-bit hash of a shard's live points. On a worker, use `ShardReader.digest` instead."""
        with self.reader(shard_id) as reader:
            return reader.digest()

    def files_of(self, shard_id: ShardId) -> list[FileInfo]:
        """Return a shard's files in write order."""
        shard = self._find(shard_id)
        if isinstance(shard, PackedShard):
            return list(shard.decode(self.directory).state.files.values())
        return [file.info for file in shard.files]

    def unflushed_floor(self, shard_id: ShardId) -> int:
        """Return a time that no row in a shard's memtables precedes; INT64_MAX if there are none."""
        return min((memtable.time_floor for memtable in self._memtables(shard_id)), default=INT64_MAX)

    def tombstones_of(self, shard_id: ShardId) -> list[Tombstone]:
        """Return a shard's active tombstones, oldest first."""
        shard = self._find(shard_id)
        return list(shard.tombstones) if isinstance(shard, Shard) else []

    def pin_files(self, shard_id: ShardId) -> PinnedShard:
        """Pin a shard's flushed files for copying, on the event loop. Raises CorruptData if it is corrupt.

        Parts of shared files (`FileInfo.part_of`) are only usable in a copy of the whole store; see `separate`.
        """
        _, name, state, reader = self.pin_flushed(shard_id)
        return PinnedShard(name, state.flushed, manifest_bytes(state), tuple(state.files.values()), reader.close)

    def pin_flushed(self, shard_id: ShardId) -> FlushedShard:
        """Pin a shard as of its last flush, on the event loop. Raises CorruptData if it is corrupt."""
        shard = self._intact_shard(shard_id)
        if isinstance(shard, Shard):
            return self._pin_unpacked(shard)
        decoded = shard.decode(self.directory)
        return FlushedShard(shard_id, decoded.name, decoded.state, self.reader(shard_id))

    def _pin_unpacked(self, shard: Shard) -> FlushedShard:
        state = shard.flushed_state()
        return FlushedShard(shard.id, shard.name, state, self._open_reader(shard, shard.files, (), state.tombstones))

    def section_keys(self) -> list[SectionKey]:
        """Return the sorted keys of the sections that have shards."""
        return self._shards.section_keys()

    def pin_section(self, key: SectionKey) -> PinnedSection:
        """Pin a section's shards as of their last flush, on the event loop. Corrupt ones must not be used."""
        section = self._shards.section(key)
        members = [self._pin_unpacked(shard) if isinstance(shard, Shard) else shard for shard in section if shard]
        return PinnedSection(self, key, members, self._garbage.pin({key: section}))

    @property
    def idle(self) -> bool:
        """Whether no job or reader is using the store's directory."""
        return not (self._garbage.is_in_use or any(shard.job_count or shard.readers for shard in self._unpacked()))

    def uses_shared_files(self, shard_id: ShardId) -> bool:
        """Return whether a shard has data in shared files, so that it cannot be copied by itself."""
        return any(info.part_of is not None for info in self.files_of(shard_id))

    def separate(self, shard_id: ShardId) -> CompactionJob | None:
        """Return a job that moves a shard's data out of shared files.

        Returns None if it has no such data, is corrupt or is being compacted.
        """
        if not self.uses_shared_files(shard_id) or shard_id in self.corrupt:
            return None
        shard = self._shard(shard_id)
        if shard.compacting:
            return None
        indexes = [index for index, file in enumerate(shard.files) if isinstance(file, FilePart)]
        files = shard.files[indexes[0] : indexes[-1] + 1]
        return CompactionJob(self, shard, files, self._open_reader(shard, files, ()))

    # --- compaction ---------------------------------------------------------------------------------------------------

    def may_compact(self, shard: Shard) -> bool:
        is_paused = shard.id in self.compaction_paused or shard.id in self.kept_for_snapshot
        return not (is_paused or shard.id in self.corrupt or shard.compacting)

    def pin_for_job(self, shard: Shard, files: Sequence[ShardFile]) -> ShardReader:
        """Return a reader of some of a shard's files, without its memtables."""
        return self._open_reader(shard, files, ())

    def is_expiry_worthwhile(self, shard_id: ShardId, before: int) -> bool:
        """Return whether expiring the points before a timestamp would let compaction rewrite or drop another file."""
        tombstones = self.tombstones_of(shard_id)
        for info in self.files_of(shard_id):
            upto = expired_up_to(info, tombstones)
            if is_expiry_worthwhile(info, before - 1) and not is_expiry_worthwhile(info, upto):
                return True
            if upto is not None and before > info.last_time > upto:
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
                self._unpin_file(shard, file)

    # --- garbage ------------------------------------------------------------------------------------------------------

    def release_file(self, file: ShardFile) -> None:
        """Schedule the removal of a file or part that a job completed after its shard was dropped."""
        self._garbage.add_never_listed(file)

    def discard(self, path: str) -> None:
        """Schedule the removal of a file that no manifest lists."""
        self._garbage.add_path(path)

    @property
    def has_garbage(self) -> bool:
        """Whether any obsolete files or dropped shards are waiting to be removed."""
        return self._garbage.is_waiting

    def collect_garbage(self) -> int:
        """Remove obsolete files and directories, and return their number. Runs on a worker.

        The next start removes whatever a crash leaves behind. Raises SystemFault if the disk fails.
        """
        return self._garbage.collect()
