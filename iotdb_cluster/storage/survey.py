"""Reads file indexes for compaction: how much of each file deletions hide, and which files lack statistics."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.columns import Float64Array
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.storage.chunk.reader import ChunkFile
from iotdb_cluster.storage.chunk.rewrite import gets_row_groups
from iotdb_cluster.storage.reader import UnitReader
from iotdb_cluster.storage.shared.parts import UnitFile, whole_file
from iotdb_cluster.storage.tombstones import Tombstone
from iotdb_cluster.storage.types import FileInfo, UnitId
from iotdb_cluster.storage.unit import HiddenShare, Unit, settled_at

SURVEY_UNITS_MAX = 1_024  # shards that one survey pins


def _applying(info: FileInfo, stones: Sequence[Tombstone]) -> list[Tombstone]:
    since = settled_at(info)
    return [s for s in stones if s.position > since and s.low <= info.last_time and s.high >= info.first_time]


def unsurveyed(unit: Unit, *, versions: bool) -> list[UnitFile]:
    """Return a shard's files that have new deletions to estimate or, with `versions`, an unchecked format version."""
    deletions = [stone for stone in unit.tombstones if stone.pattern is not None]
    files = []
    for file in unit.files:
        stones, known = _applying(file.info, deletions), unit.hidden.get(file)
        is_touched = stones and (known is None or known.position < stones[-1].position)
        if is_touched or (versions and file not in unit.outdated):
            files.append(file)
    return files


def _is_outdated(file: ChunkFile) -> bool:
    """Return whether an older file has devices that a rewrite would store in multi-device groups with statistics."""
    index = file.outdated_index()
    if index is None:
        return False
    rows = np.bincount(index.groups["device"], index.groups["rows"]).astype(np.int64)
    return bool(index.tables) or not gets_row_groups(rows).all()


class _Series:
    """The time range and number of points of each column of each group of a chunk file."""

    def __init__(self, file: ChunkFile) -> None:
        extents = list(file.extents())
        self._paths = [path for path, *_ in extents]
        self._columns = [(table, key) for table in file.tables() for key in table.keys]
        numbers = [numbers for _, *numbers in extents]
        numbers += [[table.first_time, table.last_time, table.cell_count(key)] for table, key in self._columns]
        # Floats, because differences of 64-bit timestamps can overflow.
        self._first, self._last, self._points = np.array(numbers, float).reshape(-1, 3).T
        self._covered: dict[str | None, Float64Array] = {}

    def _covered_shares(self, stone: Tombstone) -> Float64Array:
        """Return the share of each column's rows that belong to series which the tombstone covers."""
        shares = list(map(float, map(stone.covers, self._paths)))
        for table, (name, _) in self._columns:
            (indexes,) = table.names.covered(stone, table.devices, [name])
            shares.append(int(np.diff(table.starts)[indexes].sum()) / table.starts.item(-1))
        return np.array(shares)

    def hidden_share(self, info: FileInfo, stones: Sequence[Tombstone]) -> float:
        """Estimate the share of the points in `info`'s time range that are hidden, assuming evenly spaced points."""
        first, last = np.maximum(self._first, float(info.first_time)), np.minimum(self._last, float(info.last_time))
        length = np.maximum(last - first + 1, 0)
        hidden = np.zeros_like(length)
        for stone in stones:
            if stone.pattern not in self._covered:
                self._covered[stone.pattern] = self._covered_shares(stone)
            overlap = np.minimum(last, float(stone.high)) - np.maximum(first, float(stone.low)) + 1
            hidden += np.maximum(overlap, 0) * self._covered[stone.pattern]
        density = self._points / (self._last - self._first + 1)
        total = float((length * density).sum())
        return float((np.minimum(hidden, length) * density).sum()) / total if total else 0.0


class Subject(NamedTuple):
    """A shard whose files are to be examined, and the reader that pins them."""

    unit: Unit
    reader: UnitReader


class Survey:
    """A job that finds files worth compacting because of deletions or an old format, by reading their indexes.

    Call `run` on a worker, then `finish` on the event loop, even after a failure.
    """

    def __init__(self, subjects: Sequence[Subject], *, versions: bool) -> None:
        self._versions = versions
        self._outdated: list[tuple[Unit, UnitFile, bool]] = []
        self._subjects = subjects
        self._shares: list[tuple[Unit, UnitFile, HiddenShare]] = []
        self._corrupt: list[tuple[Unit, str]] = []

    def run(self) -> None:
        """Read the file indexes to estimate deletions and check versions. Raises SystemFault if the disk fails."""
        by_file: dict[ChunkFile, list[tuple[Subject, UnitFile]]] = {}
        for subject in self._subjects:
            for file in subject.reader.snapshot.files:
                by_file.setdefault(whole_file(file), []).append((subject, file))
        for whole, members in by_file.items():
            try:
                self._examine(whole, members)
            except CorruptData as error:
                self._corrupt += [(subject.unit, str(error)) for subject, _ in members]

    def _examine(self, whole: ChunkFile, members: Sequence[tuple[Subject, UnitFile]]) -> None:
        if self._versions:
            is_outdated = _is_outdated(whole)
            self._outdated += [(subject.unit, file, is_outdated) for subject, file in members]
        series = None
        for (unit, reader), file in members:
            stones = _applying(file.info, reader.snapshot.tombstones)
            if any(stone.pattern is not None for stone in stones):
                series = series or _Series(whole)
                self._shares.append(
                    (unit, file, HiddenShare(stones[-1].position, series.hidden_share(file.info, stones)))
                )

    def finish(self) -> dict[UnitId, str]:
        """Record the results and unpin the files; return the corrupt shards with the reason."""
        for unit, file, is_outdated in self._outdated:
            if file in unit.files:
                unit.outdated[file] = is_outdated
                unit.tidy = unit.tidy and not is_outdated
        for unit, file, share in self._shares:
            if file in unit.files:
                unit.hidden[file] = share
                unit.tidy = False
        for subject in self._subjects:
            subject.reader.close()
        return {unit.id: reason for unit, reason in self._corrupt if not unit.dropped}
