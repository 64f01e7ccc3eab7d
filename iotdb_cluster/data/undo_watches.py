"""What a data group remembers about the cells that undoable statements have written; see docs/design/undo.md.

A *watch* lists the steps of one statement in one shard. A later write that may concern its cells leaves a *note*, so
that an undo keeps that write even if it has the statement's own value. Both are replicated state since cluster level
12, and a stored format.
"""

from __future__ import annotations

import zlib
from collections.abc import Container, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import msgspec
import numpy as np
from msgspec.structs import replace

from iotdb_cluster.common.blocks import Block, Tablet, device_numbers, span_of, times_of
from iotdb_cluster.common.columns import BoolArray, Int64Array
from iotdb_cluster.common.limits import INT64_MIN, MIB
from iotdb_cluster.common.packing import convert_json
from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.common.widened_series import earlier_series
from iotdb_cluster.data.link_selections import CellSelection, selections_of_cells
from iotdb_cluster.data.splitting import as_tablet
from iotdb_cluster.data.undo_attributes import PLAIN
from iotdb_cluster.storage.statistics.states import run_starts
from iotdb_cluster.storage.types import Position

NOTES_BYTES_MAX = 4 * MIB  # in a group, once for plain inserts and once for statements that have a record
WATCHED_DEVICES_MAX = 100_000  # in a group; with more, the watches of the oldest rows apply to all devices
SEPARATE_WATCHES_MAX = 16  # a write within more is tested against their union, which may note further cells
_DEVICE_END = np.dtype([("hash", "<u4"), ("time", "<i8")])

type _ShardKey = tuple[int, int]


class WatchedStep(msgspec.Struct, frozen=True, array_like=True):
    """The `number` and `step` in the key of a step's copy, and the place of its entry in the shard's log."""

    number: int
    step: int
    position: Position


class Watch(msgspec.Struct, frozen=True, array_like=True):
    """The steps of a statement in one shard, oldest first, whose times are within [low, high].

    `device_ends` has the last of those times for each hash of a device, and is empty if that is not known.
    `unnoted_writers` are the records, or `PLAIN`, that have written there when no further note fitted.
    """

    undo: int
    steps: tuple[WatchedStep, ...]
    low: int
    high: int
    device_ends: bytes
    unnoted_writers: tuple[int, ...] = ()

    def may_cover(self, hashes: Int64Array, times: Int64Array) -> BoolArray:
        """Return a mask of the rows that the statement may have written, given the hash of each one's device."""
        is_covered: BoolArray = (times >= self.low) & (times <= self.high)
        if len(ends := np.frombuffer(self.device_ends, _DEVICE_END)):
            found = ends.take(ends["hash"].searchsorted(hashes), mode="clip")
            is_covered &= (found["hash"] == hashes) & (times <= found["time"])
        return is_covered


class Note(msgspec.Struct, frozen=True, array_like=True):
    """Cells that the record `writer`, or a `PLAIN` insert, has last written at a position in the shard's log."""

    writer: int
    position: Position
    cells: CellSelection


class LaterWrites(NamedTuple):
    """The cells that were written after a step. Unless it `is_complete`, there are others."""

    cells: Sequence[CellSelection]
    is_complete: bool

    def mask(self, tablet: Tablet) -> BoolArray:
        """Return for each column of a tablet the rows that are among the cells."""
        is_noted = np.zeros((len(tablet.columns), len(tablet)), np.bool_)
        if not self.cells:
            return is_noted
        names, devices = device_numbers(tablet)
        numbers = dict(zip(names, range(len(names)), strict=True))
        times, ranks = np.unique(tablet.times.astype(np.int64), return_inverse=True)
        row_ids, positions = np.unique(devices * len(times) + ranks, return_inverse=True)
        field_of = _first_series if is_table_path(names[0]) else str
        columns = {field_of(name): number for number, name in enumerate(tablet.shape.measurements)}
        for cells in self.cells:
            if cells.low > times[-1] or cells.high < times[0] or numbers.keys().isdisjoint(cells.devices):
                continue
            indexes, noted_times = cells.rows()
            noted_ranks = times.searchsorted(noted_times)
            ids = np.array([numbers.get(name, -1) for name in cells.devices])[indexes] * len(times) + noted_ranks
            found = row_ids.searchsorted(ids)
            matches = (times.take(noted_ranks, mode="clip") == noted_times) & (row_ids.take(found, mode="clip") == ids)
            for name in columns.keys() & map(field_of, cells.series or ()):
                is_noted[columns[name], found[matches]] = True
        return is_noted[:, positions]


def _first_series(measurement: str) -> str:
    """Return the name that a series of a table has in common with those of the field's other types."""
    return [measurement, *earlier_series(measurement)][-1]


@dataclass(slots=True)
class ShardWatches:
    """The watches of a shard by record, and its notes by writer and content."""

    watches: dict[int, Watch] = field(default_factory=dict)
    notes: dict[tuple[int, str], Note] = field(default_factory=dict)
    high: int = INT64_MIN  # of all watches, so that new rows are recognized at once

    def has_writer(self, undo: int) -> bool:
        """Return whether a statement counts as a later write for the watch of another."""
        noted = (note.writer for note in self.notes.values())
        return undo in noted or any(undo in watch.unnoted_writers for watch in self.watches.values())

    def writes_after(self, undo: int, number: int, step: int) -> LaterWrites | None:
        """Return what others have written since a step of a statement, or None if the step is not watched."""
        steps = self.watches[undo].steps if undo in self.watches else ()
        position = next((item.position for item in steps if (item.number, item.step) == (number, step)), None)
        if position is None:
            return None
        cells = [note.cells for note in self.notes.values() if note.position > position and note.writer != undo]
        return LaterWrites(cells, is_complete=not self.watches[undo].unnoted_writers)


def _hashes(block: Block) -> Int64Array:
    """Return the hash of each device name of a block. It is stored, so it must be the same everywhere."""
    names = block.devices.joined.split(b"\0")
    return np.fromiter(map(zlib.crc32, names), np.int64, len(names))


def _device_ends(earlier: bytes, blocks: Sequence[Block]) -> bytes:
    parts = [np.frombuffer(earlier, _DEVICE_END)]
    for block in blocks:
        times = np.full(count := len(block.devices.names), INT64_MIN)
        np.maximum.at(times, block.devices.per_row(np.arange(count), len(block)), times_of(block).astype(np.int64))
        parts.append(np.rec.fromarrays([_hashes(block), times], _DEVICE_END))
    ends = np.concatenate(parts, dtype=_DEVICE_END)
    ends = ends[ends["hash"].argsort(kind="stable")]
    merged = ends[starts := run_starts(ends["hash"])]
    merged["time"] = np.maximum.reduceat(ends["time"], starts)
    return merged.tobytes()


def _enclosing(watches: Sequence[Watch]) -> list[Watch]:
    """Return at most two watches that cover whatever one of these does."""
    groups = ([watch for watch in watches if bool(watch.device_ends) is has_devices] for has_devices in (False, True))
    enclosing = []
    for group in filter(None, groups):
        ends = b"".join(watch.device_ends for watch in group)
        low, high = min(watch.low for watch in group), max(watch.high for watch in group)
        enclosing.append(Watch(PLAIN, (), low, high, ends and _device_ends(ends, ())))
    return enclosing


class UndoWatches:
    """The watches and notes of a data group, by database id and shard key."""

    def __init__(self) -> None:
        self.by_shard: dict[_ShardKey, ShardWatches] = {}
        self._note_bytes = {False: 0, True: 0}  # by whether the writer has a record
        self._device_bytes = 0

    def _recount(self) -> None:
        self._note_bytes = {False: 0, True: 0}
        self._device_bytes = 0
        for shard in self.by_shard.values():
            shard.high = max(watch.high for watch in shard.watches.values())
            self._device_bytes += sum(len(watch.device_ends) for watch in shard.watches.values())
            for note in shard.notes.values():
                self._note_bytes[note.writer != PLAIN] += note.cells.size

    # --- writes -------------------------------------------------------------------------------------------------------

    def watch(self, key: _ShardKey, undo: int, step: WatchedStep, blocks: Sequence[Block]) -> None:
        """Record that a step of a statement has written the cells of these blocks."""
        shard = self.by_shard.setdefault(key, ShardWatches())
        lows, highs = zip(*map(span_of, blocks), strict=True)
        old = shard.watches.get(undo) or Watch(undo, (), lows[0], highs[0], b"")
        ends = _device_ends(old.device_ends, blocks) if old.device_ends or not old.steps else b""
        low, high = min(old.low, *lows), max(old.high, *highs)
        shard.watches[undo] = Watch(undo, (*old.steps, step), low, high, ends, old.unnoted_writers)
        shard.high = max(shard.high, high)
        self._device_bytes += len(ends) - len(old.device_ends)
        if self._device_bytes > WATCHED_DEVICES_MAX * _DEVICE_END.itemsize:
            self._forget_oldest_devices()

    def _forget_oldest_devices(self) -> None:
        """Make room for devices. They matter most near the present, where some devices lag behind others."""
        by_age = sorted(
            (watch.high, key, watch.undo)
            for key, shard in self.by_shard.items()
            for watch in shard.watches.values()
            if watch.device_ends
        )
        for _, key, undo in by_age:
            if self._device_bytes <= WATCHED_DEVICES_MAX * _DEVICE_END.itemsize:
                return
            watches = self.by_shard[key].watches
            self._device_bytes -= len(watches[undo].device_ends)
            watches[undo] = replace(watches[undo], device_ends=b"")

    def note(
        self, key: _ShardKey, writer: int, position: Position, blocks: Sequence[Block], *, writes_nulls: bool = False
    ) -> None:
        """Record the cells of a write that another statement may have written before."""
        if (shard := self.by_shard.get(key)) is None:
            return
        for block in blocks:
            low, high = span_of(block)
            if low > shard.high:
                continue
            watches = [
                watch
                for watch in shard.watches.values()
                if low <= watch.high and watch.low <= high and watch.undo != writer
                if writer not in watch.unnoted_writers
            ]
            if watches:
                self._note_block(shard, watches, writer, position, as_tablet(block), writes_nulls)

    def _note_block(
        self,
        shard: ShardWatches,
        watches: Sequence[Watch],
        writer: int,
        position: Position,
        tablet: Tablet,
        writes_nulls: bool,
    ) -> None:
        hashes, times = tablet.devices.per_row(_hashes(tablet), len(tablet)), tablet.times.astype(np.int64)
        tested = watches if len(watches) <= SEPARATE_WATCHES_MAX else _enclosing(watches)
        is_covered = np.logical_or.reduce([watch.may_cover(hashes, times) for watch in tested])
        for cells in selections_of_cells(tablet, is_covered, with_nulls=writes_nulls) if is_covered.any() else ():
            added = 0 if (writer, cells.id) in shard.notes else cells.size
            if self._note_bytes[writer != PLAIN] + added > NOTES_BYTES_MAX:
                for watch in [watch for watch in watches if watch.may_cover(hashes, times).any()]:
                    shard.watches[watch.undo] = replace(watch, unnoted_writers=(*watch.unnoted_writers, writer))
                return
            self._note_bytes[writer != PLAIN] += added
            shard.notes[writer, cells.id] = Note(writer, position, cells)

    # --- removing -----------------------------------------------------------------------------------------------------

    def undos(self) -> set[int]:
        """Return the ids of the records that have a watch."""
        return {undo for shard in self.by_shard.values() for undo in shard.watches}

    def retract(self, keys: Iterable[_ShardKey], writer: int) -> None:
        """Remove the notes of a statement that has been undone, since its writes no longer count."""
        for shard in filter(None, map(self.by_shard.get, keys)):
            shard.notes = {key: note for key, note in shard.notes.items() if note.writer != writer}
            for undo, watch in shard.watches.items():
                others = tuple(other for other in watch.unnoted_writers if other != writer)
                shard.watches[undo] = replace(watch, unnoted_writers=others)
        self._recount()

    def forget(self, undos: Container[int]) -> None:
        """Remove the watches of some records, and the notes that are older than all other watches."""
        for key, shard in list(self.by_shard.items()):
            kept = [watch for watch in shard.watches.values() if watch.undo not in undos]
            if not kept:
                del self.by_shard[key]
            elif len(kept) < len(shard.watches):
                first = min(watch.steps[0].position for watch in kept)
                shard.watches = {watch.undo: watch for watch in kept}
                shard.notes = {name: note for name, note in shard.notes.items() if note.position > first}
        self._recount()

    def drop_shards(self, keys: Iterable[_ShardKey]) -> None:
        for key in keys:
            self.by_shard.pop(key, None)
        self._recount()

    # --- checkpoints and slot moves -----------------------------------------------------------------------------------

    def adopt(self, arriving: UndoWatches, shards: Container[_ShardKey]) -> None:
        """Add the watches that a slot move brings for these shards."""
        self.by_shard |= {key: shard for key, shard in arriving.by_shard.items() if key in shards}
        self._recount()

    def capture(self, keys: Iterable[_ShardKey]) -> list[tuple[_ShardKey, list[Watch], list[Note]]]:
        """Return an immutable copy of the state of those of these shards that have any, for `serialize`."""
        shards = [(key, self.by_shard[key]) for key in sorted(filter(self.by_shard.__contains__, keys))]
        return [(key, list(shard.watches.values()), list(shard.notes.values())) for key, shard in shards]

    @staticmethod
    def serialize(captured: Iterable[tuple[_ShardKey, list[Watch], list[Note]]]) -> Iterator[list[Any]]:
        """Yield the JSON value of each shard as a list of one element."""
        return ([msgspec.to_builtins(shard)] for shard in captured)

    @classmethod
    def from_json(cls, value: Any) -> UndoWatches:
        state = cls()
        for key, watches, notes in convert_json(value, list[tuple[_ShardKey, list[Watch], list[Note]]]):
            by_content = {(note.writer, note.cells.id): note for note in notes}
            state.by_shard[key] = ShardWatches({watch.undo: watch for watch in watches}, by_content)
        state._recount()
        return state
