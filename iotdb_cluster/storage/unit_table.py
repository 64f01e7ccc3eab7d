"""Opens, drops, adopts and repairs the shards of one replica."""

from __future__ import annotations

import posixpath
import threading
from collections.abc import Callable, Mapping
from typing import Self

from iotdb_cluster.common.errors import CorruptData, SystemFault, check
from iotdb_cluster.common.shard_keys import key_bucket
from iotdb_cluster.runtime.world import FileSystem, read_file
from iotdb_cluster.storage.caches import Cache
from iotdb_cluster.storage.chunk.reader import ChunkFile
from iotdb_cluster.storage.copies import MirroredUnit
from iotdb_cluster.storage.durable import disk_faults, make_directory, open_file, replace_atomically
from iotdb_cluster.storage.filenames import (
    ABSENT,
    GENERATION_SHIFT,
    MANIFEST,
    MANIFEST_NEW,
    number_of,
    parse_unit_name,
    unit_name,
)
from iotdb_cluster.storage.latest.cache import LatestCache
from iotdb_cluster.storage.manifest import Manifest, ManifestState, manifest_bytes
from iotdb_cluster.storage.memtable import Memtable
from iotdb_cluster.storage.shared.files import SharedFiles
from iotdb_cluster.storage.shared.parts import UnitFile
from iotdb_cluster.storage.types import Position, StoreOptions, UnitId
from iotdb_cluster.storage.unit import Sealed, Unit

_BEFORE_ALL: Position = (0, 0)


class UnitTable:
    """Tracks a store's shards, their directories and their corruption. `Store` adds reading and writing."""

    def __init__(self, files: FileSystem, directory: str, options: StoreOptions) -> None:
        self.files = files
        self.directory = directory
        self.options = options
        self.cache = Cache(options.cache_bytes_max)
        self.shared = SharedFiles(files, directory, self.cache)
        # The number of a database's sparse shards from which a flush writes a shared file. 0 disables sharing, for
        # older releases.
        self.shared_units_min = 0
        # Whether every node that may receive this store's files can read version 4. Called from any thread.
        self.allows_page_statistics: Callable[[], bool] = lambda: True
        self.last_points = LatestCache()
        self.corrupt: dict[UnitId, str] = {}
        self.resting: set[UnitId] = set()  # shards that are being copied, for which no compaction starts
        self._units: dict[UnitId, Unit] = {}
        self._bytes = 0
        self._pinned = 0
        self._next_directory: dict[UnitId, int] = {}
        self._first_directory = 1  # above the numbers of all dropped shards
        self._lock = threading.Lock()  # guards pin counts and garbage lists
        self._garbage_paths: list[str] = []
        self._garbage_files: list[UnitFile] = []
        self._garbage_units: list[Unit] = []
        self._leaving: list[Unit] = []  # dropped shards whose manifest still exists
        self._settling = threading.Lock()
        self._marking = threading.Lock()
        self._marked: set[int] = set()  # instance ids of the shards that are durably marked as corrupt
        self._mirrored: dict[UnitId, Unit] = {}  # corrupt shards for which a copy is being fetched
        self.mirrors_finished = 0  # since the store was opened
        self._turns: dict[int, UnitId] = {}  # the last compacted shard of each database, least recent first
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
            parsed = parse_unit_name(name)
            if parsed is None:
                continue
            unit, number = parsed[0], parsed[1] % (1 << GENERATION_SHIFT)
            store._next_directory[unit] = max(number + 1, store._next_directory.get(unit, 1))
            path = f"{directory}/{name}"
            if name in names and not store._keep_directory(path) and name not in store.shared.states:
                continue
            other = store._units.pop(unit, None)
            if other is not None:  # a repair was interrupted before it removed the old directory
                older, path = sorted((other.directory, path), key=number_of)
                store._close_unit(other)
                store.corrupt.pop(unit, None)
                store.shared.forget([posixpath.basename(older)])
                with disk_faults(older):
                    if files.exists(older):
                        files.remove_tree(older)
            store._units[unit] = store._open_unit(unit, path)
        store.shared.sweep(all_whole=not (store.corrupt or store.shared.damage))
        return store

    def restore(self, generations: Mapping[UnitId, int]) -> None:
        """Open any shards that a checkpoint lists but the store lacks.

        They were either dropped after the checkpoint, or lost with the shared manifest. Lost shards are durably marked
        as corrupt before a new manifest is started. Raises SystemFault if the disk fails.
        """
        damage = self.shared.damage
        for unit, generation in generations.items():
            if self._reach_generation(unit, generation) is None:
                self.open_unit(unit, _BEFORE_ALL, generation)
                if damage:
                    self.note_damage(unit, damage)
        if damage:
            self.mark_absent()
            self.shared.set_damage_aside()

    def _keep_directory(self, path: str) -> bool:
        """Return whether a shard directory has a manifest. If it has none, delete the directory."""
        with disk_faults(path):
            if self.files.exists(f"{path}/{MANIFEST}"):
                self.shared.supersede(posixpath.basename(path))
                return True
            self.files.remove_tree(path)
            return False

    def _open_unit(self, unit: UnitId, path: str) -> Unit:
        try:
            with disk_faults(path):
                if self.files.exists(f"{path}/{ABSENT}"):
                    raise CorruptData(read_file(self.files, f"{path}/{ABSENT}").decode(errors="replace"))
            return self._open_whole(unit, path)
        except SystemFault as error:
            self.corrupt[unit] = str(error)
            return Unit(unit, path, None, ManifestState())

    def _open_whole(self, unit: UnitId, path: str) -> Unit:
        """Load a shard from its manifest and files. Raises SystemFault, or CorruptData, on failure."""
        state = self.shared.states.get(posixpath.basename(path))
        if state is not None:
            opened = Unit(unit, path, None, state)
            opened.is_new = False
            opened.files.extend(self.shared.part(info) for info in state.files.values())
            opened.sort_files()
            return opened
        manifest = Manifest.open(self.files, path)
        opened = Unit(unit, path, manifest, manifest.state)
        for info in manifest.state.files.values():
            if info.part_of is not None:
                opened.files.append(self.shared.part(info))
                continue
            with open_file(self.files, info.path) as file:
                info.check_size(file.size())
            opened.files.append(ChunkFile(self.files, info, self.cache))
        opened.sort_files()
        named = {MANIFEST, *(info.name for info in manifest.state.files.values() if info.part_of is None)}
        with disk_faults(path):
            for name in self.files.list(path):
                if name not in named:
                    self.files.remove(f"{path}/{name}")
        return opened

    def close(self) -> None:
        """Close all files without flushing. Unflushed writes are recovered from the log."""
        for unit in self._units.values():
            self._close_unit(unit)
        self.shared.close()

    def _close_unit(self, unit: Unit) -> None:
        for file in unit.files:
            if isinstance(file, ChunkFile):
                file.close()
        if unit.manifest is not None:
            unit.manifest.close()

    # --- shards -------------------------------------------------------------------------------------------------------

    def units(self) -> list[UnitId]:
        """Return the sorted ids of all open shards, including corrupt ones."""
        return sorted(self._units)

    def _unit(self, unit: UnitId) -> Unit:
        found = self._units.get(unit)
        check(found is not None, "shard %s is not open", unit)
        return found  # type: ignore[return-value]  # checked above

    def generation(self, unit: UnitId) -> int:
        """Return the generation that the shard's files belong to; always 0 for bucket 0."""
        return self._unit(unit).generation

    def _reach_generation(self, unit: UnitId, generation: int) -> Unit | None:
        """Record that the log has reached a generation of a shard, and drop the stored shard if it is older.

        Returns the shard if it is still open. A bucket above 0 can have another slot in each generation, and positions
        of different slots are not comparable.
        """
        stored = self._units.get(unit)
        if stored is not None and key_bucket(unit.partition):
            is_repair_outdated = unit in self._mirrored and stored.log_generation < generation
            if is_repair_outdated or stored.generation < generation:
                stored.log_generation = stored.generation
                self.drop_unit(unit)
            stored.log_generation = generation
        return self._units.get(unit)

    def open_unit(self, unit: UnitId, position: Position, generation: int = 0) -> None:
        """Create an empty shard that starts at `position`. Does nothing if the shard is already open.

        The shard becomes durable with its first flush, for which `seal` returns a job even without writes.
        """
        if self._reach_generation(unit, generation) is not None:
            return
        state = ManifestState(opened=position, flushed=position)
        self._units[unit] = Unit(unit, self._new_directory(unit, generation), None, state)

    def _new_directory(self, unit: UnitId, generation: int) -> str:
        """Allocate a path for a shard's directory that has not been used before."""
        number = self._next_directory.get(unit, self._first_directory)
        self._next_directory[unit] = number + 1
        if key_bucket(unit.partition):
            number += generation << GENERATION_SHIFT
        return f"{self.directory}/{unit_name(unit, number)}"

    def adopt_unit(
        self, unit: UnitId, epoch: int, index: int, staged: str | None, reason: str = "", generation: int = 0
    ) -> None:
        """Take over a shard that a slot move has staged, as of the log entry at (epoch, index).

        `MoveStage.finish` has made the directory `staged` durable, with `epoch` in its manifest. This method only
        renames it, which becomes durable with the shard's next flush; a crash leaves it under one of the two names. If
        `staged` is None or unreadable, the shard is marked as corrupt. A shard that is already here is kept.
        """
        begin = (epoch, 0)
        found = self._reach_generation(unit, generation)
        if found is not None and (unit in self.corrupt or found.opened >= begin or found.generation > generation):
            return
        check(found is None, "shard %s is here, and is to come with (%d, %d)", unit, epoch, index)
        directory = self._new_directory(unit, generation)
        state = ManifestState(opened=begin, flushed=begin)
        if staged is None:
            self.corrupt[unit] = reason
        else:
            try:
                with disk_faults(staged):
                    state = Manifest.read(directory, read_file(self.files, f"{staged}/{MANIFEST}"))
                    self.files.rename(staged, directory)
            except SystemFault as error:
                self.corrupt[unit] = str(error)
        adopted = Unit(unit, directory, None, state)
        adopted.adopted = index
        if unit not in self.corrupt:
            adopted.files.extend(ChunkFile(self.files, info, self.cache) for info in state.files.values())
            adopted.sort_files()
        self._units[unit] = adopted

    def drop_unit(self, unit: UnitId, position: Position | None = None) -> None:
        """Drop a shard. `persist_drops` makes that durable, and `collect_garbage` deletes its unpinned files.

        Does nothing if the shard is not open, or was opened at or after the drop's log `position`: a replayed drop must
        not remove a shard that was opened again.
        """
        found = self._units.get(unit)
        if found is None or (position is not None and position <= found.opened):
            return
        if found.log_generation < found.generation:
            return
        self._first_directory = max(self._first_directory, self._next_directory.pop(unit))
        found.dropped = True
        del self._units[unit]
        self.corrupt.pop(unit, None)
        self._marked.discard(found.number)
        for memtable in found.memtables():
            self._release(memtable)
        with self._lock:
            self._leaving.append(found)

    def settle(self) -> None:
        """Make all shard drops durable. Call this on a worker, before publishing a checkpoint that includes them.

        Concurrent calls wait for each other. Raises SystemFault if the disk fails; the next call then retries.
        """
        with self._settling:
            self._settle()

    def _settle(self) -> None:
        with self._lock:
            leaving, self._leaving = self._leaving, []
        try:
            self.shared.forget([unit.name for unit in leaving])
        except SystemFault:
            # The other shards need no write, so they can go even if the disk is full.
            recorded = {unit.name for unit in leaving if self.shared.records(unit.name)}
            with self._lock:
                self._leaving[:0] = [unit for unit in leaving if unit.name in recorded]
            self._remove_manifests([unit for unit in leaving if unit.name not in recorded])
            raise
        self._remove_manifests(leaving)

    def _remove_manifests(self, leaving: list[Unit]) -> None:
        while leaving:
            unit = leaving[-1]
            try:
                with unit.lock:  # a shard that is corrupt, or new, has no manifest open
                    (unit.manifest or Manifest(self.files, unit.directory, unit.state)).remove()
            except SystemFault:
                with self._lock:
                    self._leaving[:0] = leaving
                raise
            with self._lock:
                self._garbage_units.append(leaving.pop())

    def _release(self, memtable: Memtable) -> None:
        """Account for a memtable that its shard no longer needs. Its memory counts until no reader pins it."""
        with self._lock:
            if memtable.pins:
                self._retired.add(id(memtable))
                self._pinned += memtable.bytes
            else:
                self._bytes -= memtable.bytes

    # --- corruption and repair ----------------------------------------------------------------------------------------

    def note_damage(self, unit: UnitId, reason: str) -> None:
        """Record in memory that a shard is corrupt. May be called from any thread."""
        self.corrupt.setdefault(unit, reason)

    def _note_damage_of(self, unit: Unit, reason: str) -> None:
        """Mark a shard as corrupt unless it has been replaced, since readers of the old files may still exist."""
        if self._units.get(unit.id) is unit:
            self.note_damage(unit.id, reason)

    def mark_absent(self) -> None:
        """Durably mark all corrupt shards, so that they stay corrupt after a restart.

        Runs on a worker, and may raise SystemFault.
        """
        with self._marking:
            for unit, reason in list(self.corrupt.items()):
                found = self._units.get(unit)
                if found is not None and unit in self.corrupt and found.number not in self._marked:
                    self._mark(found, reason)
                    self._marked.add(found.number)

    def _mark(self, unit: Unit, reason: str) -> None:
        with unit.lock:
            if unit.dropped:
                return
            homeless = unit.manifest is None and (
                unit.adopted is not None or unit.name in self.shared.states or bool(self.shared.damage)
            )
            if homeless:  # its directory may be missing or not durable
                make_directory(self.files, unit.directory)
            if self.files.exists(unit.directory):
                path = f"{unit.directory}/{ABSENT}"
                replace_atomically(self.files, path, f"{path}.new", reason.encode())
                path = f"{unit.directory}/{MANIFEST}"
                if homeless and not self.files.exists(path):  # a directory without a manifest is deleted at startup
                    data = manifest_bytes(unit.state)
                    replace_atomically(self.files, path, f"{unit.directory}/{MANIFEST_NEW}", data)

    def is_absent(self, unit: UnitId) -> bool:
        """Return whether a shard is durably marked as corrupt."""
        return unit in self.corrupt and self._unit(unit).number in self._marked

    def begin_mirror(self, unit: UnitId) -> str:
        """Start repairing a corrupt shard, and return the directory into which to fetch a copy.

        This seals the shard's memtable. The copy passed to `finish_repair` must include all writes up to now.
        """
        found = self._unit(unit)
        if not found.active.is_empty:
            found.seal()
        self._mirrored[unit] = found
        return self._new_directory(unit, found.log_generation)

    def end_mirror(self, unit: UnitId) -> None:
        """End an attempt to repair a shard. Call this after every `begin_repair`, whether or not it succeeded."""
        self._mirrored.pop(unit, None)

    @property
    def mirroring(self) -> bool:
        """Whether a copy of any corrupt shard is being fetched.

        The copy may lack the writes since the repair began. They must stay in the log until they are flushed into it.
        """
        return bool(self._mirrored)

    def open_mirror(self, unit: UnitId, directory: str, manifest: bytes) -> MirroredUnit:
        """Durably make a fully fetched copy the shard's directory, and open it. Runs on a worker.

        Raises SystemFault if the disk fails, and CorruptData if the copy is invalid or the shard was dropped. That
        includes a shard that was opened again under the same id, whose writes the copy would lack.
        """
        old = self._units.get(unit)
        if old is None or old is not self._mirrored.get(unit):
            raise CorruptData(f"shard {unit} was dropped while it was mirrored")
        with old.lock:
            if old.dropped:
                raise CorruptData(f"shard {unit} was dropped while it was mirrored")
            replace_atomically(self.files, f"{directory}/{MANIFEST}", f"{directory}/{MANIFEST_NEW}", manifest)
            try:
                new = self._open_whole(unit, directory)
            except SystemFault:
                Manifest(self.files, directory, ManifestState()).remove()
                raise
            (old.manifest or Manifest(self.files, old.directory, old.state)).remove()
        self.shared.forget([old.name])
        return MirroredUnit(new, old)

    def finish_mirror(self, mirrored: MirroredUnit) -> None:
        """Replace a corrupt shard with its fetched copy, keeping newer writes. Call this on the event loop.

        Memtables that extend beyond the copy are kept whole, since repeating some of its writes is harmless. The others
        are dropped, even the active one: the copy may hold later overwrites, whose log entries will be skipped.
        """
        new, old = mirrored
        self.end_mirror(new.id)
        if self._units.get(new.id) is not old:  # it was dropped meanwhile
            new.dropped = True
            with self._lock:
                self._leaving.append(new)
            return
        new.sequence = new.settled = old.sequence
        new.position = max(old.position, new.flushed)
        stones = {stone.position: stone for stone in new.tombstones}
        kept: list[Memtable] = []
        for memtable in old.memtables():
            if memtable.high > new.flushed:
                kept.append(memtable)
                stones.update((stone.position, stone) for stone in memtable.tombstones)
            else:
                self._release(memtable)
        if kept and kept[-1] is old.active:
            new.active = kept.pop()
        new.sealed = [Sealed(memtable, new.sequence) for memtable in kept]
        new.tombstones = [stone for _, stone in sorted(stones.items())]
        old.dropped = True
        old.sealed, old.active = [], Memtable()
        self.corrupt.pop(new.id, None)  # first, so that a worker does not mark the new shard as corrupt
        self._marked.discard(old.number)
        self._units[new.id] = new
        self.mirrors_finished += 1
        with self._lock:
            self._garbage_units.append(old)

    def verify_file(self, unit: UnitId, name: str) -> None:
        """Verify a chunk file's checksum on a worker, and mark its shard as corrupt if that fails."""
        found = self._units.get(unit)
        for file in list(found.files) if found is not None else ():
            if file.info.name == name:
                try:
                    file.verify()
                except SystemFault as error:
                    if found is not None:
                        self._note_damage_of(found, str(error))
