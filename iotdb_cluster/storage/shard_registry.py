"""Opens, drops, adopts and repairs the shards of one replica."""

from __future__ import annotations

import posixpath
import threading
from collections.abc import Callable, Mapping
from typing import Self

from iotdb_cluster.common.errors import CorruptData, SystemFault, check
from iotdb_cluster.common.shard_keys import key_bucket
from iotdb_cluster.runtime.world import FileSystem, read_file
from iotdb_cluster.storage.chunk.caches import FileCache
from iotdb_cluster.storage.chunk.reader import ChunkFile
from iotdb_cluster.storage.disk.durable import disk_faults, make_directory, open_file, replace_atomically
from iotdb_cluster.storage.disk.filenames import (
    ABSENT,
    GENERATION_SHIFT,
    MANIFEST,
    MANIFEST_NEW,
    directory_number,
    parse_shard_name,
    shard_name,
)
from iotdb_cluster.storage.disk.manifest import Manifest, ManifestState, manifest_bytes
from iotdb_cluster.storage.memory.memtable import Memtable
from iotdb_cluster.storage.read.latest_cache import LatestCache
from iotdb_cluster.storage.shards.copies import RepairedShard
from iotdb_cluster.storage.shards.shard import SealedMemtable, Shard
from iotdb_cluster.storage.shared.files import SharedFiles
from iotdb_cluster.storage.shared.parts import ShardFile
from iotdb_cluster.storage.types import Position, ShardId, StoreOptions

_BEFORE_ALL: Position = (0, 0)


class ShardRegistry:
    """Tracks a store's shards, their directories and their corruption. `Store` adds reading and writing."""

    def __init__(self, files: FileSystem, directory: str, options: StoreOptions) -> None:
        self.files = files
        self.directory = directory
        self.options = options
        self.cache = FileCache(options.cache_bytes_max)
        self.shared = SharedFiles(files, directory, self.cache)
        # The number of a database's sparse shards from which a flush writes a shared file. 0 disables sharing, for
        # older releases.
        self.shared_shards_min = 0
        # Whether every node that may receive this store's files can read version 4. Called from any thread.
        self.allows_page_statistics: Callable[[], bool] = lambda: True
        self.last_points = LatestCache()
        self.corrupt: dict[ShardId, str] = {}
        self.compaction_paused: set[ShardId] = set()  # shards that are being copied, for which no compaction starts
        self._shards: dict[ShardId, Shard] = {}
        self._bytes = 0
        self._pinned = 0
        self._next_directory: dict[ShardId, int] = {}
        self._first_directory = 1  # above the numbers of all dropped shards
        self._lock = threading.Lock()  # guards pin counts and garbage lists
        self._garbage_paths: list[str] = []
        self._garbage_files: list[ShardFile] = []
        self._garbage_shards: list[Shard] = []
        self._dropped: list[Shard] = []  # dropped shards whose manifest still exists
        self._drop_lock = threading.Lock()
        self._mark_lock = threading.Lock()
        self._marked: set[int] = set()  # instance ids of the shards that are durably marked as corrupt
        self._repairing: dict[ShardId, Shard] = {}  # corrupt shards for which a copy is being fetched
        self.repairs_finished = 0  # since the store was opened
        self._last_compacted: dict[int, ShardId] = {}  # the last compacted shard of each database, least recent first
        self._retired: set[int] = set()  # id() of flushed memtables that readers still pin

    @classmethod
    def open(cls, files: FileSystem, directory: str, options: StoreOptions | None = None) -> Self:
        """Open a store by reading its manifests, and remove the files that they do not list.

        A corrupt shard is listed in `corrupt` and does not affect the others. Raises SystemFault if the directory
        itself cannot be read or created.
        """
        store = cls(files, directory, options or StoreOptions())
        make_directory(files, directory)
        with disk_faults(directory):
            files.sync_directory(directory)  # makes the unsynced renames of an earlier process durable
            names = files.list(directory)
        store.shared = SharedFiles.open(files, directory, store.cache)
        for name in [*names, *store.shared.states.keys() - set(names)]:
            parsed = parse_shard_name(name)
            if parsed is None:
                continue
            shard_id, number = parsed[0], parsed[1] % (1 << GENERATION_SHIFT)
            store._next_directory[shard_id] = max(number + 1, store._next_directory.get(shard_id, 1))
            path = f"{directory}/{name}"
            if name in names and not store._keep_directory(path) and name not in store.shared.states:
                continue
            other = store._shards.pop(shard_id, None)
            if other is not None:  # a repair was interrupted before it removed the old directory
                older, path = sorted((other.directory, path), key=directory_number)
                store._close_shard(other)
                store.corrupt.pop(shard_id, None)
                store.shared.forget([posixpath.basename(older)])
                with disk_faults(older):
                    if files.exists(older):
                        files.remove_tree(older)
            store._shards[shard_id] = store._load_or_mark_corrupt(shard_id, path)
        store.shared.sweep(all_intact=not (store.corrupt or store.shared.corruption))
        return store

    def restore(self, generations: Mapping[ShardId, int]) -> None:
        """Open any shards that a checkpoint lists but the store lacks.

        They were either dropped after the checkpoint, or lost with the shared manifest. Lost shards are durably marked
        as corrupt before a new manifest is started. Raises SystemFault if the disk fails.
        """
        corruption = self.shared.corruption
        for shard_id, generation in generations.items():
            if self._reach_generation(shard_id, generation) is None:
                self.open_shard(shard_id, _BEFORE_ALL, generation)
                if corruption:
                    self.mark_corrupt(shard_id, corruption)
        if corruption:
            self.persist_corruption()
            self.shared.quarantine_manifest()

    def _keep_directory(self, path: str) -> bool:
        """Return whether a shard directory has a manifest. If it has none, delete the directory."""
        with disk_faults(path):
            if self.files.exists(f"{path}/{MANIFEST}"):
                self.shared.supersede(posixpath.basename(path))
                return True
            self.files.remove_tree(path)
            return False

    def _load_or_mark_corrupt(self, shard_id: ShardId, path: str) -> Shard:
        try:
            with disk_faults(path):
                if self.files.exists(f"{path}/{ABSENT}"):
                    raise CorruptData(read_file(self.files, f"{path}/{ABSENT}").decode(errors="replace"))
            return self._load_shard(shard_id, path)
        except SystemFault as error:
            self.corrupt[shard_id] = str(error)
            return Shard(shard_id, path, None, ManifestState())

    def _load_shard(self, shard_id: ShardId, path: str) -> Shard:
        """Load a shard from its manifest and files. Raises SystemFault, or CorruptData, on failure."""
        state = self.shared.states.get(posixpath.basename(path))
        if state is not None:
            opened = Shard(shard_id, path, None, state)
            opened.is_new = False
            opened.files.extend(self.shared.open_part(info) for info in state.files.values())
            opened.sort_files()
            return opened
        manifest = Manifest.open(self.files, path)
        opened = Shard(shard_id, path, manifest, manifest.state)
        for info in manifest.state.files.values():
            if info.part_of is not None:
                opened.files.append(self.shared.open_part(info))
                continue
            with open_file(self.files, info.path) as file:
                info.check_size(file.size())
            opened.files.append(ChunkFile(self.files, info, self.cache))
        opened.sort_files()
        listed = {MANIFEST, *(info.name for info in manifest.state.files.values() if info.part_of is None)}
        with disk_faults(path):
            for name in self.files.list(path):
                if name not in listed:
                    self.files.remove(f"{path}/{name}")
        return opened

    def close(self) -> None:
        """Close all files without flushing. Unflushed writes are recovered from the log."""
        for shard in self._shards.values():
            self._close_shard(shard)
        self.shared.close()

    def _close_shard(self, shard: Shard) -> None:
        for file in shard.files:
            if isinstance(file, ChunkFile):
                file.close()
        if shard.manifest is not None:
            shard.manifest.close()

    # --- shards -------------------------------------------------------------------------------------------------------

    def shards(self) -> list[ShardId]:
        """Return the sorted ids of all open shards, including corrupt ones."""
        return sorted(self._shards)

    def _shard(self, shard_id: ShardId) -> Shard:
        shard = self._shards.get(shard_id)
        check(shard is not None, "shard %s is not open", shard_id)
        return shard  # type: ignore[return-value]  # checked above

    def generation(self, shard_id: ShardId) -> int:
        """Return the generation that the shard's files belong to; always 0 for bucket 0."""
        return self._shard(shard_id).generation

    def _reach_generation(self, shard_id: ShardId, generation: int) -> Shard | None:
        """Record that the log has reached a generation of a shard, and drop the stored shard if it is older.

        Returns the shard if it is still open. A bucket above 0 can have another slot in each generation, and positions
        of different slots are not comparable.
        """
        stored = self._shards.get(shard_id)
        if stored is not None and key_bucket(shard_id.shard_key):
            is_repair_outdated = shard_id in self._repairing and stored.log_generation < generation
            if is_repair_outdated or stored.generation < generation:
                stored.log_generation = stored.generation
                self.drop_shard(shard_id)
            stored.log_generation = generation
        return self._shards.get(shard_id)

    def open_shard(self, shard_id: ShardId, position: Position, generation: int = 0) -> None:
        """Create an empty shard that starts at `position`. Does nothing if the shard is already open.

        The shard becomes durable with its first flush, for which `seal` returns a job even without writes.
        """
        if self._reach_generation(shard_id, generation) is not None:
            return
        state = ManifestState(opened=position, flushed=position)
        self._shards[shard_id] = Shard(shard_id, self._new_directory(shard_id, generation), None, state)

    def _new_directory(self, shard_id: ShardId, generation: int) -> str:
        """Allocate a path for a shard's directory that has not been used before."""
        number = self._next_directory.get(shard_id, self._first_directory)
        self._next_directory[shard_id] = number + 1
        if key_bucket(shard_id.shard_key):
            number += generation << GENERATION_SHIFT
        return f"{self.directory}/{shard_name(shard_id, number)}"

    def adopt_shard(
        self, shard_id: ShardId, epoch: int, index: int, staged: str | None, reason: str = "", generation: int = 0
    ) -> None:
        """Take over a shard that a slot move has staged, as of the log entry at (epoch, index).

        `MoveStage.finish` has made the directory `staged` durable, with `epoch` in its manifest. This method only
        renames it, which becomes durable with the shard's next flush; a crash leaves it under one of the two names. If
        `staged` is None or unreadable, the shard is marked as corrupt. A shard that is already here is kept.
        """
        begin = (epoch, 0)
        shard = self._reach_generation(shard_id, generation)
        if shard is not None and (shard_id in self.corrupt or shard.opened >= begin or shard.generation > generation):
            return
        check(shard is None, "shard %s is here, and is to come with (%d, %d)", shard_id, epoch, index)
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
        self._shards[shard_id] = adopted

    def drop_shard(self, shard_id: ShardId, position: Position | None = None) -> None:
        """Drop a shard. `persist_drops` makes that durable, and `collect_garbage` deletes its unpinned files.

        Does nothing if the shard is not open, or was opened at or after the drop's log `position`: a replayed drop must
        not remove a shard that was opened again.
        """
        shard = self._shards.get(shard_id)
        if shard is None or (position is not None and position <= shard.opened):
            return
        if shard.log_generation < shard.generation:
            return
        self._first_directory = max(self._first_directory, self._next_directory.pop(shard_id))
        shard.dropped = True
        del self._shards[shard_id]
        self.corrupt.pop(shard_id, None)
        self._marked.discard(shard.instance_id)
        for memtable in shard.memtables():
            self._release(memtable)
        with self._lock:
            self._dropped.append(shard)

    def persist_drops(self) -> None:
        """Make all shard drops durable. Call this on a worker, before publishing a checkpoint that includes them.

        Concurrent calls wait for each other. Raises SystemFault if the disk fails; the next call then retries.
        """
        with self._drop_lock:
            self._persist_drops()

    def _persist_drops(self) -> None:
        with self._lock:
            dropped, self._dropped = self._dropped, []
        try:
            self.shared.forget([shard.name for shard in dropped])
        except SystemFault:
            # The other shards need no write, so they can go even if the disk is full.
            recorded = {shard.name for shard in dropped if self.shared.has_entry(shard.name)}
            with self._lock:
                self._dropped[:0] = [shard for shard in dropped if shard.name in recorded]
            self._remove_manifests([shard for shard in dropped if shard.name not in recorded])
            raise
        self._remove_manifests(dropped)

    def _remove_manifests(self, dropped: list[Shard]) -> None:
        while dropped:
            shard = dropped[-1]
            try:
                with shard.lock:  # a shard that is corrupt, or new, has no manifest open
                    (shard.manifest or Manifest(self.files, shard.directory, shard.state)).remove()
            except SystemFault:
                with self._lock:
                    self._dropped[:0] = dropped
                raise
            with self._lock:
                self._garbage_shards.append(dropped.pop())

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

    def _mark_corrupt_if_current(self, shard: Shard, reason: str) -> None:
        """Mark a shard as corrupt unless it has been replaced, since readers of the old files may still exist."""
        if self._shards.get(shard.id) is shard:
            self.mark_corrupt(shard.id, reason)

    def persist_corruption(self) -> None:
        """Durably mark all corrupt shards, so that they stay corrupt after a restart.

        Runs on a worker, and may raise SystemFault.
        """
        with self._mark_lock:
            for shard_id, reason in list(self.corrupt.items()):
                shard = self._shards.get(shard_id)
                if shard is not None and shard_id in self.corrupt and shard.instance_id not in self._marked:
                    self._write_corruption_marker(shard, reason)
                    self._marked.add(shard.instance_id)

    def _write_corruption_marker(self, shard: Shard, reason: str) -> None:
        with shard.lock:
            if shard.dropped:
                return
            needs_directory = shard.manifest is None and (
                shard.adopted_index is not None or shard.name in self.shared.states or bool(self.shared.corruption)
            )
            if needs_directory:  # its directory may be missing or not durable
                make_directory(self.files, shard.directory)
            if self.files.exists(shard.directory):
                path = f"{shard.directory}/{ABSENT}"
                replace_atomically(self.files, path, f"{path}.new", reason.encode())
                path = f"{shard.directory}/{MANIFEST}"
                # a directory without a manifest is deleted at startup
                if needs_directory and not self.files.exists(path):
                    data = manifest_bytes(shard.state)
                    replace_atomically(self.files, path, f"{shard.directory}/{MANIFEST_NEW}", data)

    def is_durably_corrupt(self, shard_id: ShardId) -> bool:
        """Return whether a shard is durably marked as corrupt."""
        return shard_id in self.corrupt and self._shard(shard_id).instance_id in self._marked

    def begin_repair(self, shard_id: ShardId) -> str:
        """Start repairing a corrupt shard, and return the directory into which to fetch a copy.

        This seals the shard's memtable. The copy passed to `finish_repair` must include all writes up to now.
        """
        shard = self._shard(shard_id)
        if not shard.active.is_empty:
            shard.seal()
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
        old = self._shards.get(shard_id)
        if old is None or old is not self._repairing.get(shard_id):
            raise CorruptData(f"shard {shard_id} was dropped while it was mirrored")
        with old.lock:
            if old.dropped:
                raise CorruptData(f"shard {shard_id} was dropped while it was mirrored")
            replace_atomically(self.files, f"{directory}/{MANIFEST}", f"{directory}/{MANIFEST_NEW}", manifest)
            try:
                new = self._load_shard(shard_id, directory)
            except SystemFault:
                Manifest(self.files, directory, ManifestState()).remove()
                raise
            (old.manifest or Manifest(self.files, old.directory, old.state)).remove()
        self.shared.forget([old.name])
        return RepairedShard(new, old)

    def finish_repair(self, repaired: RepairedShard) -> None:
        """Replace a corrupt shard with its fetched copy, keeping newer writes. Call this on the event loop.

        Memtables that extend beyond the copy are kept whole, since repeating some of its writes is harmless. The others
        are dropped, even the active one: the copy may hold later overwrites, whose log entries will be skipped.
        """
        new, old = repaired
        self.end_repair(new.id)
        if self._shards.get(new.id) is not old:  # it was dropped meanwhile
            new.dropped = True
            with self._lock:
                self._dropped.append(new)
            return
        new.sequence = new.settled = old.sequence
        new.position = max(old.position, new.flushed)
        tombstones = {tombstone.position: tombstone for tombstone in new.tombstones}
        kept: list[Memtable] = []
        for memtable in old.memtables():
            if memtable.high > new.flushed:
                kept.append(memtable)
                tombstones.update((tombstone.position, tombstone) for tombstone in memtable.tombstones)
            else:
                self._release(memtable)
        if kept and kept[-1] is old.active:
            new.active = kept.pop()
        new.sealed = [SealedMemtable(memtable, new.sequence) for memtable in kept]
        new.tombstones = [tombstone for _, tombstone in sorted(tombstones.items())]
        old.dropped = True
        old.sealed, old.active = [], Memtable()
        self.corrupt.pop(new.id, None)  # first, so that a worker does not mark the new shard as corrupt
        self._marked.discard(old.instance_id)
        self._shards[new.id] = new
        self.repairs_finished += 1
        with self._lock:
            self._garbage_shards.append(old)

    def verify_file(self, shard_id: ShardId, name: str) -> None:
        """Verify a chunk file's checksum on a worker, and mark its shard as corrupt if that fails."""
        shard = self._shards.get(shard_id)
        for file in list(shard.files) if shard is not None else ():
            if file.info.name == name:
                try:
                    file.verify()
                except SystemFault as error:
                    if shard is not None:
                        self._mark_corrupt_if_current(shard, str(error))
