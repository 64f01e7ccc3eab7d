"""Reads file indexes for compaction: how much of each file deletions hide, its version, and its rows."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from functools import cached_property
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.columns import Float64Array
from iotdb_cluster.common.errors import CorruptData, SystemFault
from iotdb_cluster.storage.chunk.reader import ChunkFile
from iotdb_cluster.storage.maintenance.file_runs import TIER_BYTES
from iotdb_cluster.storage.maintenance.sharing import has_grown
from iotdb_cluster.storage.read.reader import ShardReader
from iotdb_cluster.storage.shards.shard import HiddenShare, Shard, applicable_tombstones, applied_position
from iotdb_cluster.storage.shared.parts import ShardFile, whole_file
from iotdb_cluster.storage.tombstones import Tombstone
from iotdb_cluster.storage.types import FileInfo, ShardId

logger = logging.getLogger(__name__)

SURVEY_SHARDS_MAX = 512  # shards that one survey examines


def unsurveyed_files(shard: Shard) -> list[ShardFile]:
    """Return a shard's files that have new deletions to estimate or an unchecked format version."""
    deletions = [tombstone for tombstone in shard.tombstones if tombstone.pattern is not None]
    files = []
    for file in shard.files:
        tombstones, estimate = applicable_tombstones(file.info, deletions), shard.hidden.get(file)
        is_touched = tombstones and (estimate is None or estimate.position < tombstones[-1].position)
        if is_touched or file not in shard.outdated:
            files.append(file)
    return files


def _row_count(file: ChunkFile) -> int:
    """Return the rows of a file, or 0 if its index cannot be read.

    That is left to scrubbing, which keeps the other files of an only replica readable.
    """
    try:
        return sum(group.rows for group in file.index.multi_device_groups)
    except SystemFault as error:
        logger.warning("cannot count the rows of a data file: %s", error)
        return 0


class _ColumnExtents:
    """The time range and number of points of each column of each group of a chunk file."""

    def __init__(self, file: ChunkFile) -> None:
        self._groups = file.multi_device_groups()
        self._columns = [(group, key) for group in self._groups for key in group.keys]
        numbers = [[group.first_time, group.last_time, group.cell_count(key)] for group, key in self._columns]
        # Floats, because differences of 64-bit timestamps can overflow.
        self._first, self._last, self._points = np.array(numbers, float).reshape(-1, 3).T
        self._covered: dict[str | None, Float64Array] = {}

    def _covered_shares(self, tombstone: Tombstone) -> Float64Array:
        """Return the share of each column's rows that belong to series which the tombstone covers."""
        shares = []
        for group in self._groups:
            rows = np.diff(group.starts)
            covered = group.names.covered(tombstone, group.devices, [name for name, _ in group.keys])
            shares += [int(rows[indexes].sum()) / group.row_count for indexes in covered]
        return np.array(shares)

    def hidden_share(self, info: FileInfo, tombstones: Sequence[Tombstone]) -> float:
        """Estimate the share of the points in `info`'s time range that are hidden, assuming evenly spaced points."""
        first, last = np.maximum(self._first, float(info.first_time)), np.minimum(self._last, float(info.last_time))
        length = np.maximum(last - first + 1, 0)
        hidden, listed_points = np.zeros_like(length), 0
        for tombstone in tombstones:
            if tombstone.rows is not None:
                listed_points += len(tombstone.rows) * sum(map(tombstone.covers, self._endings))
                continue
            if tombstone.pattern not in self._covered:
                self._covered[tombstone.pattern] = self._covered_shares(tombstone)
            overlap = np.minimum(last, float(tombstone.high)) - np.maximum(first, float(tombstone.low)) + 1
            hidden += np.maximum(overlap, 0) * self._covered[tombstone.pattern]
        density = self._points / (self._last - self._first + 1)
        total = float((length * density).sum())
        hidden_points = float((np.minimum(hidden, length) * density).sum()) + listed_points
        return min(1.0, hidden_points / total) if total else 0.0

    @cached_property
    def _endings(self) -> set[str]:
        """The file's measurements, each after a dot."""
        return {f".{name}" for _, (name, _) in self._columns}


class SurveyTarget(NamedTuple):
    """A shard whose files are to be examined, and the reader that pins them."""

    shard: Shard
    reader: ShardReader


class CompactionSurvey:
    """A job that finds files worth compacting because of deletions or an old format, by reading their indexes.

    Call `run` on a worker, then `finish` on the event loop, even after a failure.
    """

    def __init__(self, targets: Sequence[SurveyTarget]) -> None:
        self._outdated: list[tuple[Shard, ShardFile, bool]] = []
        self._rows: list[tuple[Shard, ShardFile, int]] = []
        self._targets = targets
        self._shares: list[tuple[Shard, ShardFile, HiddenShare]] = []
        self._corrupt: list[tuple[Shard, str]] = []

    def run(self) -> None:
        """Read the file indexes to estimate deletions and check versions. Raises SystemFault if the disk fails."""
        by_file: dict[ChunkFile, list[tuple[SurveyTarget, ShardFile]]] = {}
        for target in self._targets:
            for file in target.reader.snapshot.files:
                by_file.setdefault(whole_file(file), []).append((target, file))
        for chunk_file, members in by_file.items():
            try:
                self._examine(chunk_file, members)
            except CorruptData as error:
                self._corrupt += [(target.shard, str(error)) for target, _ in members]

    def _examine(self, chunk_file: ChunkFile, members: Sequence[tuple[SurveyTarget, ShardFile]]) -> None:
        is_outdated = chunk_file.is_outdated()
        self._outdated += [(target.shard, file, is_outdated) for target, file in members]
        if small := [(target.shard, file) for target, file in members if file.info.bytes <= TIER_BYTES]:
            rows = _row_count(chunk_file)
            self._rows += [(shard, file, rows * file.info.bytes // chunk_file.info.bytes) for shard, file in small]
        extents = None
        for (shard, reader), file in members:
            tombstones = applicable_tombstones(file.info, reader.snapshot.tombstones)
            if any(tombstone.pattern is not None for tombstone in tombstones):
                extents = extents or _ColumnExtents(chunk_file)
                self._shares.append(
                    (shard, file, HiddenShare(tombstones[-1].position, extents.hidden_share(file.info, tombstones)))
                )

    def finish(self) -> dict[ShardId, str]:
        """Record the results and unpin the files; return the corrupt shards with the reason."""
        for shard, file, is_outdated in self._outdated:
            if file in shard.files:
                shard.outdated[file] = is_outdated
                shard.report_outdated()
        for shard, file, rows in self._rows:
            if file in shard.files:
                was_grown = has_grown(shard)
                shard.rows[file] = rows
                if has_grown(shard) and not was_grown:
                    shard.mark_changed()
        for shard, file, share in self._shares:
            if file in shard.files and share.position > applied_position(file.info):  # a check may have ended since
                shard.hidden[file] = share
                shard.mark_changed()
        for target in self._targets:
            target.reader.close()
        return {shard.id: reason for shard, reason in self._corrupt if not shard.dropped}
