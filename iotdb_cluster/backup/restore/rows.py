"""Converts the shards of a backup into inserts, and computes the checksum of their points."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass

import numpy as np

from iotdb_cluster.common.blocks import Tablet
from iotdb_cluster.common.columns import Int64Array, factorize, pick
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.data.blocks import encoded_bytes
from iotdb_cluster.schema import SchemaTree
from iotdb_cluster.storage import ShardReader
from iotdb_cluster.storage.read.checksum import CHECKSUM_MODULUS, piece_checksum
from iotdb_cluster.storage.read.inventory import Inventory
from iotdb_cluster.storage.read.piece_tablets import (
    INSERT_BYTES,
    as_tablets,
    combine_small,
    keep_rows,
    select_cells,
    written_together,
)
from iotdb_cluster.storage.read.sources import ScanPiece
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.tables.layout import ROW_MARKER

type TypedSeries = tuple[str, str, DataType]  # device, measurement, type


@dataclass(slots=True)
class RestoredCounts:
    """The amount of restored data. `expired` counts the rows of a table, or else the points, past their TTL."""

    points: int = 0
    rows: int = 0
    expired: int = 0

    def add(self, other: RestoredCounts) -> None:
        self.points += other.points
        self.rows += other.rows
        self.expired += other.expired


@dataclass(eq=False, repr=False)
class RowReader:
    """Reads points for the database at `path`, and adds up their number and checksum. Runs on a worker.

    Series that have points but are not in `schema` were created or deleted during the backup, and go to `left_out`.
    `fields` are the measurements of a table's fields, or None for the tree. `valid_from` returns the oldest unexpired
    timestamp of a device in the backup; it is None if no TTL applies.
    """

    _schema: SchemaTree
    _path: str
    _left_out: set[TypedSeries]
    _fields: Collection[str] | None
    _valid_from: Callable[[str], int] | None

    def __post_init__(self) -> None:
        self.counts = RestoredCounts()
        self.checksum = 0

    def inserts(self, readers: Sequence[ShardReader], gaps: Sequence[tuple[int, int]]) -> Iterator[list[Tablet]]:
        """Yield the tablets of each insert, for shards with disjoint time ranges.

        Rows in the inclusive time ranges `gaps` are skipped: a lost file may have overwritten or completed them.
        """
        batch, batch_bytes = list[Tablet](), 0
        for tablet in self._tablets(Inventory(readers), gaps):
            size = encoded_bytes(tablet)
            if batch and batch_bytes + size > INSERT_BYTES:
                yield batch
                batch, batch_bytes = [], 0
            batch.append(tablet)
            batch_bytes += size
        if batch:
            yield batch

    def _tablets(self, inventory: Inventory, gaps: Sequence[tuple[int, int]]) -> Iterator[Tablet]:
        prefix = len(self._schema.database)
        devices = [self._path + name[prefix:] for name in inventory.names]
        cutoffs = None if self._valid_from is None else np.fromiter(map(self._valid_from, inventory.names), np.int64)
        for group in inventory.groups():
            for piece in combine_small(_outside(inventory.scan(group), gaps)):
                for keys, part in self._declared_parts(inventory.names, group.keys, piece):
                    self.checksum = (self.checksum + piece_checksum(devices, keys, part)) % CHECKSUM_MODULUS
                    self._count(keys, part, cutoffs)
                    yield from as_tablets(devices, keys, part)

    def _count(self, keys: Sequence[SeriesKey], piece: ScanPiece, cutoffs: Int64Array | None) -> None:
        is_expired = None if cutoffs is None else piece.times < cutoffs[piece.positions].repeat(piece.counts)
        for (name, _), column in zip(keys, piece.columns, strict=True):
            valid = None if column is None else column.valid
            count = len(piece.times) if valid is None else int(np.count_nonzero(valid))
            is_row_marker = self._fields is not None and name == ROW_MARKER
            if is_row_marker:
                self.counts.rows += count
            elif self._fields is None or name in self._fields:
                self.counts.points += count
            if is_expired is not None and (is_row_marker or self._fields is None):
                self.counts.expired += int(np.count_nonzero(is_expired if valid is None else is_expired & valid))

    def _declared_parts(
        self, devices: Sequence[str], keys: Sequence[SeriesKey], piece: ScanPiece
    ) -> Iterator[tuple[list[SeriesKey], ScanPiece]]:
        """Split rows so that each part has only columns that all of its devices declare; others would be created."""
        sets = list(map(self._schema.measurements, pick(devices, piece.positions)))
        filled = [index for index, column in enumerate(piece.columns) if column is not None]
        declared_by_set = {
            identity: tuple(
                index
                for index in filled
                if (series := measurements.items.get(keys[index][0])) and series.type == keys[index][1]
            )
            for identity, measurements in dict(zip(map(id, sets), sets, strict=True)).items()
        }
        variants, numbers = factorize(list(map(declared_by_set.__getitem__, map(id, sets))))
        for number, declared in enumerate(variants):
            members = numbers == number
            for index in set(filled).difference(declared):
                undeclared = select_cells(piece, members, [index]).positions.tolist()
                self._left_out.update((devices[position], *keys[index]) for position in undeclared)
            for indexes in written_together(keys, declared):
                if len((part := select_cells(piece, members, indexes)).times):
                    yield [keys[index] for index in indexes], part


def _outside(pieces: Iterator[ScanPiece], gaps: Sequence[tuple[int, int]]) -> Iterator[ScanPiece]:
    """Yield the rows that lie in none of the inclusive time ranges."""
    for piece in pieces:
        if not gaps:
            yield piece
        elif (kept := np.logical_and.reduce([(piece.times < low) | (piece.times > high) for low, high in gaps])).any():
            yield keep_rows(piece, piece.columns, kept)
