"""Flushes and compacts many sparse shards of a database together, into one shared file.

Each shard ends up with the same content and durability as after a job of its own.
"""

from __future__ import annotations

import threading
from collections.abc import Generator, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import TypeAlias

import numpy as np

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.limits import COMPACTED_PAGE_ROWS, INT64_MAX, INT64_MIN, PAGE_ROWS
from iotdb_cluster.storage.chunk.rewrite import rewrite
from iotdb_cluster.storage.chunk.writer import ChunkWriter
from iotdb_cluster.storage.compaction import Choice
from iotdb_cluster.storage.filenames import chunk_name
from iotdb_cluster.storage.jobs import (
    CompactionJob,
    FlushJob,
    SteppedWork,
    Surroundings,
    WrittenFile,
    at_once,
    write_file,
    write_memtable,
)
from iotdb_cluster.storage.manifest import ManifestState
from iotdb_cluster.storage.memtable import Memtable
from iotdb_cluster.storage.reader import UnitReader
from iotdb_cluster.storage.shared.parts import FilePart, UnitFile
from iotdb_cluster.storage.types import FileInfo, Position, UnitId
from iotdb_cluster.storage.unit import Sealed, Unit, folded_after_merge


@dataclass(slots=True)
class _Rows:
    """The write positions, time range and row count of one shard's data in a new shared file."""

    low: Position
    high: Position
    folded: Position = (0, 0)
    first_time: int = INT64_MAX
    last_time: int = INT64_MIN
    count: int = 0

    def info(self, unit: Unit, number: int, written: WrittenFile, rows: int) -> tuple[int, FileInfo]:
        """Return the file number and manifest entry of a shard's part, in a shared file with `rows` rows in total."""
        own, share = unit.next_number(), max(1, written.bytes * self.count // rows)
        times, part_of = (self.first_time, self.last_time), (number, written.bytes)
        positions = self.low, self.high, self.folded
        return own, FileInfo(chunk_name(own), written.path, share, written.crc32c, *positions, *times, part_of)


@dataclass(slots=True)
class _Change:
    """An atomic change to a shard's manifest: added files, removed files and a flushed memtable."""

    unit: Unit
    added: dict[int, FileInfo] = field(default_factory=dict)
    removed: list[int] = field(default_factory=list)
    flushed: Memtable | None = None


def _parts(number: int, written: WrittenFile | None, units: Sequence[tuple[Unit, _Rows]]) -> list[dict[int, FileInfo]]:
    """Return each shard's manifest entry for a new shared file, by file number; empty if it has no rows."""
    rows = sum(found.count for _, found in units)
    if written is None:
        return [{} for _ in units]
    return [dict([found.info(unit, number, written, rows)] if found.count else []) for unit, found in units]


@contextmanager
def _all_held(locks: Sequence[threading.Lock]) -> Iterator[None]:
    """Hold all locks for the duration of a `with` block, acquiring them in the given order."""
    held = 0
    try:
        for lock in locks:
            lock.acquire()
            held += 1
        yield
    finally:
        for lock in locks[:held]:
            lock.release()


def _publish(store: Surroundings, changes: Sequence[_Change]) -> list[dict[int, FilePart] | None]:
    """Durably apply changes to the manifests. Return each shard's new parts, or None if it was dropped."""
    with store.shared.publishing, _all_held([change.unit.lock for change in changes]):
        states: list[ManifestState | None] = []
        for change in changes:
            if change.unit.dropped:
                states.append(None)
            else:
                states.append(change.unit.state_with(change.added, change.removed, change.flushed))
        together = {
            change.unit.name: state
            for change, state in zip(changes, states, strict=True)
            if state is not None and _needs_no_directory(change.unit, state)
        }
        if together:
            store.shared.publish(together)
        found: list[dict[int, FilePart] | None] = []
        for change, state in zip(changes, states, strict=True):
            if state is None:
                found.append(None)
                continue
            if change.unit.manifest is not None:
                if change.unit.name in together:
                    change.unit.manifest.remove()  # it takes precedence, with its old files, until it is removed
                    change.unit.manifest = None
                else:
                    change.unit.manifest.edit(state, change.removed, list(change.added))
            change.unit.state = state
            found.append({number: store.shared.part(info) for number, info in change.added.items()})
        return found


def _needs_no_directory(unit: Unit, state: ManifestState) -> bool:
    """Return whether a shard's state can live in the shared manifest. The next start removes its directory."""
    if unit.manifest is None:
        return True
    return unit.adopted is None and bool(state.files) and all(info.part_of for info in state.files.values())


class SharedFlushJob:
    """Writes the sealed memtables of several shards to one shared file. Has the interface of `FlushJob`."""

    def __init__(self, store: Surroundings, members: Sequence[tuple[Unit, Sealed]]) -> None:
        """Prepare the flush. `members` are sorted shards of one database, without earlier unflushed memtables."""
        self._store = store
        self._members = members
        self._ended = False
        for unit, sealed in members:
            sealed.has_job = True
            unit.busy += 1

    @property
    def bytes(self) -> int:
        """Memory that the job frees."""
        return sum(sealed.memtable.bytes for _, sealed in self._members)

    def run(self) -> None:
        """Sort, encode and durably write the memtables, on a worker. Raises SystemFault if the disk fails."""
        with _all_held([unit.flushing for unit, _ in self._members]):
            # The job of a later memtable may have run first, and flushed this one too.
            members = [(unit, sealed) for unit, sealed in self._members if not sealed.done and not unit.dropped]
            if members:
                self._flush(members)

    def _flush(self, members: Sequence[tuple[Unit, Sealed]]) -> None:
        store, memtables = self._store, [sealed.memtable for _, sealed in members]
        number, written = 0, None
        joined, times = Memtable.joined(memtables)
        if joined.has_rows:
            number, path = store.shared.new_file()
            options = store.options.flush_level, PAGE_ROWS
            fill = partial(write_memtable, unit=members[0][0].id, memtable=joined)
            written = at_once(write_file(store, path, *options, fill))
        units = list(zip((unit for unit, _ in members), _rows_of(memtables, times), strict=True))
        added = _parts(number, written, units)
        changes = [
            _Change(unit, parts, flushed=memtable)
            for (unit, _), parts, memtable in zip(units, added, memtables, strict=True)
        ]
        for (_, sealed), parts in zip(members, _publish(store, changes), strict=True):
            if parts is not None:
                sealed.file = next(iter(parts.values()), None)
                sealed.done = True

    def finish(self) -> None:
        """Replace the flushed memtables with their parts of the new file.

        Always call this once on the event loop, after `run` has returned or raised.
        """
        if self._ended:
            return
        self._ended = True
        for unit, sealed in self._members:
            sealed.has_job = False
            if sealed.done and not unit.dropped:
                self._store.flush_finished(unit, sealed)
            elif sealed.file is not None and sealed in unit.sealed:
                self._store.let_go(sealed.file)
            unit.busy -= 1

    give_up = finish


def _rows_of(memtables: Sequence[Memtable], times: Sequence[Sequence[Int64Array]]) -> list[_Rows]:
    """Return the row count and time range of each memtable, given its timestamps as a list of arrays."""
    found = [_Rows(memtable.low or memtable.high, memtable.high) for memtable in memtables]
    counts = np.array([sum(map(len, pieces)) for pieces in times])
    there = np.flatnonzero(counts)
    if len(there):
        flat = np.concatenate([piece for pieces in times for piece in pieces], dtype=np.int64)
        starts = (np.cumsum(counts) - counts)[there]
        bounds = np.minimum.reduceat(flat, starts).tolist(), np.maximum.reduceat(flat, starts).tolist()
        for at, count, first, last in zip(there.tolist(), counts[there].tolist(), *bounds, strict=True):
            found[at].count, found[at].first_time, found[at].last_time = count, first, last
    return found


@dataclass(slots=True)
class _Member:
    """One shard in a shared compaction. `reader` is None if its input files have no live points."""

    unit: Unit
    files: Sequence[UnitFile]
    reader: UnitReader | None
    rows: _Rows
    parts: dict[int, FilePart] | None = None  # the result; None until it is published, or if the shard was dropped

    @classmethod
    def of(cls, unit: Unit, chosen: Choice, reader: UnitReader | None) -> _Member:
        infos = [file.info for file in chosen.files]
        stones = () if reader is None else reader.snapshot.tombstones
        low, high = min(info.low for info in infos), max(info.high for info in infos)
        return cls(unit, chosen.files, reader, _Rows(low, high, folded_after_merge(stones, infos)))


class SharedCompactionJob(SteppedWork):
    """Compacts files of several shards of a database, writing their live points to one shared file."""

    def __init__(self, store: Surroundings, chosen: Sequence[tuple[Unit, Choice, UnitReader | None]]) -> None:
        """Prepare the compaction of the `chosen` files, which must be sorted by shard."""
        super().__init__()
        self._store = store
        self._members = [_Member.of(*one) for one in chosen]
        self._ended = False
        for member in self._members:
            member.unit.busy += 1
            member.unit.compacting = True

    @property
    def _current(self) -> Unit:
        failed = (member for member in self._members if member.reader is not None and member.reader.met_corruption)
        return next(failed, self._members[0]).unit

    @property
    def unit(self) -> UnitId:
        """The first shard, or the corrupt one if the job has failed with `CorruptData`."""
        return self._current.id

    @property
    def is_void(self) -> bool:
        """Whether the shard reported by the `shard` property has been dropped or replaced."""
        return self._current.dropped

    @property
    def files(self) -> int:
        """The number of distinct input files."""
        return len({file.info.path for member in self._members for file in member.files})

    @property
    def bytes(self) -> int:
        """Bytes that the job reads."""
        return sum(file.info.bytes for member in self._members for file in member.files)

    def _steps(self) -> Generator[int, None, None]:
        store, number, written = self._store, 0, None
        if any(member.reader is not None for member in self._members):
            number, path = store.shared.new_file()
            options = store.options.compaction_level, COMPACTED_PAGE_ROWS
            written = yield from write_file(store, path, *options, self._merge)
        added = _parts(number, written, [(member.unit, member.rows) for member in self._members])
        changes = []
        for member, parts in zip(self._members, added, strict=True):
            infos = {file.info for file in member.files}
            removed = [number for number, info in member.unit.state.files.items() if info in infos]
            changes.append(_Change(member.unit, parts, removed))
        for member, got in zip(self._members, _publish(store, changes), strict=True):
            member.parts = got
        self._written = 0 if written is None else written.bytes

    def _merge(self, writer: ChunkWriter) -> Iterator[None]:
        live = [(member, member.reader) for member in self._members if member.reader is not None]
        starts = np.array([min(file.info.first_time for file in member.files) for member, _ in live])

        def count(times: Int64Array) -> None:
            times = np.sort(times)
            bounds = np.append(times.searchsorted(starts), len(times))
            for number in np.flatnonzero(np.diff(bounds)).tolist():
                rows, (begin, end) = live[number][0].rows, bounds[number : number + 2].tolist()
                rows.first_time = min(rows.first_time, int(times[begin]))
                rows.last_time = max(rows.last_time, int(times[end - 1]))
                rows.count += end - begin

        low, high = min(member.rows.low for member in self._members), max(member.rows.high for member in self._members)
        return rewrite(writer, [reader for _, reader in live], (low, high), count)

    def finish(self) -> None:
        """Replace the input files with the new parts, or discard the work if the job is incomplete.

        Call this once on the event loop, while no `run` or `step` is in progress.
        """
        if self._ended:
            return
        self._ended = True
        self._end()
        for member in self._members:
            unit = member.unit
            unit.compacting = False
            if member.parts is not None:
                new = next(iter(member.parts.values()), None)
                if not unit.dropped:
                    self._store.compaction_finished(unit, member.files, new)
                elif new is not None:
                    self._store.let_go(new)
            if member.reader is not None:
                member.reader.close()
            unit.busy -= 1

    give_up = finish


AnyFlushJob: TypeAlias = FlushJob | SharedFlushJob
AnyCompactionJob: TypeAlias = CompactionJob | SharedCompactionJob
