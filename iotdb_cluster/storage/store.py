"""The store, which writes, flushes, reads and compacts the shards of one replica."""

from __future__ import annotations

import posixpath
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import groupby, islice

from iotdb_cluster.common.columns import Block
from iotdb_cluster.common.errors import CorruptData, check
from iotdb_cluster.common.limits import (
    INT64_MIN,
    SHARED_COMPACTED_MAX,
    SHARED_FLUSH_BYTES,
    SHARED_MEMTABLE_BYTES,
    SHARED_UNITS_MAX,
)
from iotdb_cluster.common.shard_keys import key_bucket
from iotdb_cluster.storage.chunk.reader import ChunkFile
from iotdb_cluster.storage.compaction import Choice, choose, expiry_pays, hidden_upto, stranded_parts
from iotdb_cluster.storage.copies import PinnedUnit
from iotdb_cluster.storage.durable import disk_faults
from iotdb_cluster.storage.filenames import parse_chunk_name
from iotdb_cluster.storage.jobs import CompactionJob, FlushJob
from iotdb_cluster.storage.manifest import ManifestState, manifest_bytes
from iotdb_cluster.storage.memtable import Memtable
from iotdb_cluster.storage.reader import UnitReader
from iotdb_cluster.storage.shared.jobs import (
    AnyCompactionJob,
    AnyFlushJob,
    SharedCompactionJob,
    SharedFlushJob,
)
from iotdb_cluster.storage.shared.parts import FilePart, UnitFile
from iotdb_cluster.storage.snapshot import Snapshot
from iotdb_cluster.storage.survey import SURVEY_UNITS_MAX, Subject, Survey, unsurveyed
from iotdb_cluster.storage.tombstones import Tombstone
from iotdb_cluster.storage.types import FileInfo, MergeRequest, Position, UnitId
from iotdb_cluster.storage.unit import Sealed, Unit, in_force
from iotdb_cluster.storage.unit_table import UnitTable


def _sharing_class(unit: UnitId) -> tuple[int, int]:
    """Return a shard's (database id, bucket). Only shards with equal pairs, so disjoint times, may share a file."""
    return unit.storage_group_id, key_bucket(unit.partition)


def _cut(members: Sequence[tuple[Unit, Sealed]]) -> Iterator[Sequence[tuple[Unit, Sealed]]]:
    """Split sealed memtables into batches that are each flushed to one shared file."""
    begin = size = 0
    for at, (_, sealed) in enumerate(members):
        size += sealed.memtable.bytes
        if at > begin and (at - begin == SHARED_UNITS_MAX or size > SHARED_FLUSH_BYTES):
            yield members[begin:at]
            begin, size = at, sealed.memtable.bytes
    yield members[begin:]


class Store(UnitTable):
    """The shards of one replica. Create it with `Store.open`; the package docstring has the threading rules."""

    # --- writes -------------------------------------------------------------------------------------------------------

    def _accept(self, unit: UnitId, epoch: int, index: int) -> Unit | None:
        """Advance a shard to a log position and return it. Return None if the entry is already in its files."""
        found = self._unit(unit)
        position = (epoch, index)
        if position <= found.flushed or found.log_generation < found.generation:
            return None
        check(position >= found.position, "shard %s: position %s comes after %s", unit, position, found.position)
        found.position = position
        return found

    def write(self, unit: UnitId, epoch: int, index: int, blocks: Sequence[Block]) -> None:
        """Add the points of one log entry to a shard's memtable. For equal timestamps, the later block or row wins.

        Does nothing if (epoch, index) is already flushed. The blocks' buffers are not copied, so never modify them.
        """
        found = self._accept(unit, epoch, index)
        if found is not None:
            self._bytes += found.active.write((epoch, index), blocks, found.sequence + 1)
            found.sequence += len(blocks)

    def delete(self, unit: UnitId, epoch: int, index: int, pattern: str, low: int, high: int) -> None:
        """Delete the existing points with low <= time <= high of the series that match `pattern`.

        `pattern` is a regular expression for the whole of "device.measurement". Raises re.error if it is invalid.
        """
        self._add_tombstone(unit, epoch, index, pattern, low, high)

    def expire(self, unit: UnitId, epoch: int, index: int, before: int) -> None:
        """Delete all existing points of a shard with time < `before`."""
        found = self._unit(unit)
        hides = unit in self.corrupt or any(file.info.first_time < before for file in found.files)
        if hides or any(memtable.time_floor < before for memtable in found.memtables()):
            self._add_tombstone(unit, epoch, index, None, INT64_MIN, before - 1)
        else:  # a needless tombstone would cost a flush, and keep the shard's rows out of shared files
            self._accept(unit, epoch, index)

    def _add_tombstone(self, unit: UnitId, epoch: int, index: int, pattern: str | None, low: int, high: int) -> None:
        found = self._accept(unit, epoch, index)
        if found is None or low > high:
            return
        found.sequence += 1
        found.settled = found.sequence
        stone = Tombstone((epoch, index), pattern, low, high, found.sequence)
        if pattern is not None:
            stone.covers("")
        found.tombstones.append(stone)
        found.tidy = False
        before = found.active.bytes
        found.active.add_tombstone(stone)
        self._bytes += found.active.bytes - before

    def flushed(self, unit: UnitId) -> Position:
        """Return the position up to which a shard is flushed. Replayed entries at or below it are ignored."""
        return self._unit(unit).flushed

    def position(self, unit: UnitId) -> Position:
        """Return the position of a shard's latest write."""
        return self._unit(unit).position

    def memory_bytes(self) -> int:
        """Return the size of all memtables, including sealed ones and flushed ones that readers still pin."""
        return self._bytes

    def cached_bytes(self) -> int:
        """Return the size of the cached file indexes and decoded pages."""
        return self.cache.bytes

    def pinned_bytes(self) -> int:
        """Return the size of the flushed memtables that only readers keep in memory."""
        return self._pinned

    def sealed(self) -> int:
        """Return the number of sealed memtables that are being flushed or waiting for a flush."""
        return sum(len(unit.sealed) for unit in self._units.values())

    def unit_memory(self, unit: UnitId) -> int:
        return sum(memtable.bytes for memtable in self._unit(unit).memtables())

    def unit_bytes(self, unit: UnitId) -> int:
        """Return the total size of a shard's files and memtables."""
        return sum(info.bytes for info in self.files_of(unit)) + self.unit_memory(unit)

    def all_files(self) -> list[tuple[UnitId, FileInfo]]:
        """Return the files of all shards. May be called from any thread."""
        return [(unit.id, file.info) for unit in list(self._units.values()) for file in list(unit.files)]

    def oldest_unflushed(self, unit: UnitId) -> int | None:
        """Return the log index of a shard's oldest change that is not durable in the store, or None.

        That is its first unflushed write, or the entry that moved it here.
        """
        found = self._unit(unit)
        if found.adopted is not None and found.manifest is None:
            return found.adopted
        for sealed in found.sealed:
            if sealed.memtable.low is not None:
                return sealed.memtable.low[1]
        return None if found.active.low is None else found.active.low[1]

    # --- flush --------------------------------------------------------------------------------------------------------

    def seal(self, units: Iterable[UnitId] | None = None) -> list[AnyFlushJob]:
        """Freeze the memtables of some shards (None for all), and return their flush jobs. Skips corrupt shards.

        A shard gets a job if it is new or has unflushed changes; sparse shards of a database share one. Call each job's
        `run` on a worker and then, even after an exception, `finish` on the event loop. After a failure, the next seal
        returns a new job.
        """
        jobs: list[AnyFlushJob] = []
        thin: dict[tuple[int, int], list[tuple[Unit, Sealed]]] = {}
        for unit in self.units() if units is None else sorted(units):
            found = self._unit(unit)
            if unit in self.corrupt:
                continue
            if not found.active.is_empty or found.is_new:
                found.seal()
            for sealed in found.sealed:
                if sealed.has_job:
                    continue
                if self._may_share(found, sealed):
                    thin.setdefault(_sharing_class(unit), []).append((found, sealed))
                else:
                    jobs.append(FlushJob(self, found, sealed))
        for members in thin.values():
            if len(members) < self.shared_units_min:
                jobs.extend(FlushJob(self, *member) for member in members)
            else:
                jobs.extend(SharedFlushJob(self, some) for some in _cut(members))
        return jobs

    def _may_share(self, unit: Unit, sealed: Sealed) -> bool:
        """Return whether a memtable may be flushed to a shared file: it is small and has no deletions to apply."""
        memtable = sealed.memtable
        return (
            self.shared_units_min > 0
            and memtable.bytes <= SHARED_MEMTABLE_BYTES
            and not (memtable.tombstones and memtable.has_rows)
            and len(unit.sealed) == 1
            and (unit.adopted is None or unit.manifest is not None)
            and unit.id not in self.resting
        )

    def flush_finished(self, unit: Unit, upto: Sealed) -> None:
        """Replace a shard's sealed memtables, up to and including `upto`, with their files. Called by flush jobs."""
        while upto in unit.sealed:
            sealed = unit.sealed.pop(0)
            unit.flushed = max(unit.flushed, sealed.memtable.high)
            unit.settled = max(unit.settled, sealed.sequence)
            if sealed.file is not None:
                unit.files.append(sealed.file)
            self._release(sealed.memtable)
        unit.sort_files()
        unit.forget_tombstones()

    # --- reading ------------------------------------------------------------------------------------------------------

    def reader(self, unit: UnitId) -> UnitReader:
        """Return a reader that pins the current state of a shard. Raises CorruptData if the shard is corrupt."""
        found = self._whole_unit(unit)
        return self._reader(found, found.files, found.memtables())

    def is_readable(self, unit: UnitId) -> bool:
        """Return whether a shard is open and not corrupt."""
        return unit in self._units and unit not in self.corrupt

    def version(self, unit: UnitId) -> tuple[int, int]:
        """Return the current version of a shard's content, which changes with every write and deletion."""
        found = self._whole_unit(unit)
        return found.number, found.sequence

    def _whole_unit(self, unit: UnitId) -> Unit:
        found = self._unit(unit)
        if unit in self.corrupt:
            raise CorruptData(self.corrupt[unit])
        return found

    def _reader(self, unit: Unit, files: Sequence[UnitFile], memtables: Sequence[Memtable]) -> UnitReader:
        filled = tuple(memtable for memtable in memtables if not memtable.is_empty)
        snapshot = Snapshot(
            unit.id, tuple(files), filled, tuple(unit.tombstones), unit.sequence, unit.settled, unit.number
        )
        with self._lock:
            unit.readers += 1
            for file in files:
                file.pins += 1
            for memtable in filled:
                memtable.pins += 1
        return UnitReader(
            snapshot,
            lambda reader: self._unpin(unit, reader.snapshot),
            lambda reason: self._note_damage_of(unit, reason),
            self.last_points,
        )

    def _unpin(self, unit: Unit, snapshot: Snapshot) -> None:
        with self._lock:
            unit.readers -= 1
            for file in snapshot.files:
                self._unpin_file(file)
            for memtable in snapshot.memtables:
                memtable.pins -= 1
                if not memtable.pins and id(memtable) in self._retired:
                    self._retired.remove(id(memtable))
                    self._pinned -= memtable.bytes
                    self._bytes -= memtable.bytes

    def _unpin_file(self, file: UnitFile) -> None:
        file.pins -= 1
        if not file.pins:
            self._garbage_files.append(file)

    def digest(self, unit: UnitId) -> int:
        """Return a 64-bit hash of a shard's live points. On a worker, use `ShardReader.digest` instead."""
        with self.reader(unit) as reader:
            return reader.digest()

    def files_of(self, unit: UnitId) -> list[FileInfo]:
        """Return a shard's files in write order."""
        return [file.info for file in self._unit(unit).files]

    def tombstones_of(self, unit: UnitId) -> list[Tombstone]:
        """Return a shard's active tombstones, oldest first."""
        return list(self._unit(unit).tombstones)

    def pin_files(self, unit: UnitId) -> PinnedUnit:
        """Pin a shard's flushed files for copying, on the event loop. Raises CorruptData if it is corrupt.

        Parts of shared files (`FileInfo.part_of`) are only usable in a copy of the whole store; see `separate`.
        """
        found = self._unit(unit)
        if unit in self.corrupt:
            raise CorruptData(self.corrupt[unit])
        infos = {parse_chunk_name(file.info.name) or 0: file.info for file in found.files}
        durable = [stone for stone in found.tombstones if stone.position <= found.flushed]
        stones = in_force(durable, infos.values())
        following = max(infos, default=0) + 1
        state = ManifestState(found.opened, found.flushed, following, infos, stones)
        reader = self._reader(found, found.files, ())
        name = posixpath.basename(found.directory)
        return PinnedUnit(name, found.flushed, manifest_bytes(state), tuple(infos.values()), reader.close)

    @property
    def idle(self) -> bool:
        """Whether no job or reader is using the store's directory."""
        return not any(
            unit.busy or unit.readers for unit in (*self._units.values(), *self._garbage_units, *self._leaving)
        )

    def shares(self, unit: UnitId) -> bool:
        """Return whether a shard has data in shared files, so that it cannot be copied by itself."""
        return any(isinstance(file, FilePart) for file in self._unit(unit).files)

    def separate(self, unit: UnitId) -> CompactionJob | None:
        """Return a job that moves a shard's data out of shared files.

        Returns None if it has no such data, is corrupt or is being compacted.
        """
        found = self._unit(unit)
        places = [place for place, file in enumerate(found.files) if isinstance(file, FilePart)]
        if not places or found.compacting or unit in self.corrupt:
            return None
        files = found.files[places[0] : places[-1] + 1]
        return CompactionJob(self, found, files, self._reader(found, files, ()))

    # --- compaction ---------------------------------------------------------------------------------------------------

    def survey(self) -> Survey | None:
        """Return a job that estimates deleted data and checks file versions for compaction, or None if none is due."""
        versions = self.allows_page_statistics()
        changed = (
            unit
            for unit in self._units.values()
            if not unit.tidy or (versions and len(unit.outdated) < len(unit.files))
        )
        units = (unit for unit in changed if not (unit.compacting or unit.id in self.corrupt))
        due = ((unit, files) for unit in units if (files := unsurveyed(unit, versions=versions)))
        subjects = [Subject(unit, self._reader(unit, files, ())) for unit, files in islice(due, SURVEY_UNITS_MAX)]
        return Survey(subjects, versions=versions) if subjects else None

    def abandon(self, is_dropped: Callable[[int], bool]) -> None:
        """Let compaction delete the files of databases whose drop is committed but not yet applied by this replica."""
        for unit in self._units.values():
            if not unit.abandoned and is_dropped(unit.id.storage_group_id):
                unit.abandoned, unit.tidy = True, False

    def pick(self, now_ms: float = 0.0) -> AnyCompactionJob | None:
        """Return the next compaction job, or None. Run it on a worker, then call `finish` on the event loop.

        `now_ms` comes from any monotonic clock. Databases, and the shards of each, are served round-robin. Work on
        shared files is combined across the shards of a database.
        """
        if self.shared.take_shrunk():
            for unit in self._units.values():
                unit.tidy = unit.tidy and not stranded_parts(unit)
        for _, units in groupby(self._in_turn(), _sharing_class):
            together: list[tuple[Unit, Choice]] = []
            waiting: tuple[Unit, Choice] | None = None  # the first shard that can be compacted by itself
            for identity in units:
                unit = self._units[identity]
                if identity in self.corrupt or identity in self.resting or unit.compacting:
                    continue
                chosen = choose(unit, self.options, now_ms)
                if chosen is None:
                    continue
                if chosen.thin or all(isinstance(file, FilePart) for file in chosen.files):
                    together.append((unit, chosen))
                elif waiting is None:
                    return self._alone(unit, chosen)
                if not chosen.thin:
                    waiting = waiting or (unit, chosen)
                if len(together) == SHARED_COMPACTED_MAX:
                    break
            if self.shared_units_min and len(together) >= self.shared_units_min:
                self._note_turn(together[-1][0].id)
                together.sort(key=lambda one: one[0].id)
                return SharedCompactionJob(self, [(*one, self._reader_for(*one)) for one in together])
            if waiting is not None:
                return self._alone(*waiting)
        return None

    def _alone(self, unit: Unit, chosen: Choice) -> CompactionJob:
        self._note_turn(unit.id)
        return CompactionJob(self, unit, chosen.files, self._reader_for(unit, chosen))

    def _note_turn(self, unit: UnitId) -> None:
        self._turns.pop(unit.storage_group_id, None)
        self._turns[unit.storage_group_id] = unit

    def _reader_for(self, unit: Unit, chosen: Choice) -> UnitReader | None:
        return None if chosen.expired else self._reader(unit, chosen.files, ())

    def _in_turn(self) -> list[UnitId]:
        """Return the shards that may need compaction, in round-robin order.

        The least recently served database comes first, starting after its last compacted shard.
        """
        present = {unit.storage_group_id for unit in self._units}
        self._turns = {group: unit for group, unit in self._turns.items() if group in present}
        order = {group: place for place, group in enumerate(self._turns, 1)}

        def turn(unit: UnitId) -> tuple[int, int, bool, int, bool, int]:
            last = self._turns.get(unit.storage_group_id)
            served = last is not None and unit <= last
            database, bucket = _sharing_class(unit)
            bucket_served = last is not None and bucket <= key_bucket(last.partition)
            return order.get(database, 0), database, bucket_served, bucket, served, unit.partition

        return sorted([identity for identity, unit in self._units.items() if not unit.tidy], key=turn)

    def request_merge(self, request: MergeRequest) -> None:
        """Request a MERGE or FULL MERGE of all shards. `pick_compaction` then returns the necessary jobs."""
        for unit in self._units.values():
            unit.merge = max(unit.merge, request)
            unit.tidy = False

    def merges_asked(self) -> list[UnitId]:
        """Return the sorted ids of the shards with an unfinished MERGE request."""
        return [unit for unit in self.units() if self._units[unit].merge and unit not in self.corrupt]

    def expiry_pays(self, unit: UnitId, before: int) -> bool:
        """Return whether expiring the points before a timestamp would let compaction rewrite or drop another file."""
        found = self._unit(unit)
        for file in found.files:
            upto = hidden_upto(file.info, found.tombstones)
            if expiry_pays(file.info, before - 1) and not expiry_pays(file.info, upto):
                return True
            if upto is not None and before > file.info.last_time > upto:
                return True
        return False

    def compaction_finished(self, unit: Unit, old: Sequence[UnitFile], new: UnitFile | None) -> None:
        """Replace a shard's `old` files with the `new` one. Called by compaction jobs."""
        unit.files = [file for file in unit.files if file not in old]
        if new is not None:
            unit.files.append(new)
        unit.sort_files()
        unit.forget_tombstones()
        with self._lock:
            for file in old:
                self._unpin_file(file)

    # --- garbage ------------------------------------------------------------------------------------------------------

    def let_go(self, file: UnitFile) -> None:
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
            unused = any(not unit.busy and not unit.readers for unit in self._garbage_units)
            return bool(unused or self._leaving or self._garbage_files or self._garbage_paths)

    def collect(self) -> int:
        """Remove obsolete files and directories, and return their number. Runs on a worker.

        The next start removes whatever a crash leaves behind. Raises SystemFault if the disk fails.
        """
        try:
            self.settle()
        finally:  # on a full disk, this frees the space that the next `persist_drops` needs
            removed = self._remove_garbage()
        return removed

    def _remove_garbage(self) -> int:
        with self._lock:
            paths, self._garbage_paths = self._garbage_paths, []
            files, self._garbage_files = self._garbage_files, []
            ready = [unit for unit in self._garbage_units if not unit.busy and not unit.readers]
            self._garbage_units = [unit for unit in self._garbage_units if unit not in ready]
        for file in [*files, *(file for unit in ready for file in unit.files)]:
            if isinstance(file, FilePart):
                paths += self.shared.let_go(file)
            else:
                file.close()
        paths += [file.info.path for file in files if isinstance(file, ChunkFile)]
        for path in paths:
            with disk_faults(path):
                if self.files.exists(path):
                    self.files.remove(path)
        for unit in ready:
            with disk_faults(unit.directory):
                if self.files.exists(unit.directory):
                    self.files.remove_tree(unit.directory)
        return len(paths) + len(ready)
