"""The batches that every import format produces: tablets, and the source record of each row."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import astuple, dataclass, field, replace
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.blocks import Devices, Tablet, client_shape
from iotdb_cluster.common.columns import BoolArray, Column, Int64Array
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.sql.names import display_path
from iotdb_cluster.tables.catalog import Category, TableColumn

ALL_COLUMNS = -1  # instead of a column index


@dataclass(slots=True)
class ValueCounts:
    """The numbers of values that an import read, and of each of their outcomes.

    A value is a cell outside the time and tag columns. `read` is counted independently, as a cross-check.
    """

    read: int = 0
    stored: int = 0
    empty: int = 0
    rejected: int = 0
    excluded: int = 0  # left out because of an option
    skipped: int = 0  # in a column that repeats the time or numbers the rows

    def __add__(self, other: ValueCounts) -> ValueCounts:
        return ValueCounts(*(left + right for left, right in zip(astuple(self), astuple(other), strict=True)))

    @property
    def is_balanced(self) -> bool:
        return self.read == self.stored + self.empty + self.rejected + self.excluded + self.skipped

    def __str__(self) -> str:
        return (
            f"{self.read:,} values read = {self.stored:,} stored + {self.empty:,} empty + {self.rejected:,} rejected"
            f" + {self.excluded:,} excluded by an option"
        ) + (f" + {self.skipped:,} skipped" if self.skipped else "")


@dataclass(slots=True)
class TableTablet(Tablet):
    """A tablet for the table model. `device` holds the name of the table."""

    database: str = ""
    categories: tuple[Category, ...] = ()

    @classmethod
    def of(
        cls, database: str, table: str, schema: Sequence[TableColumn], times: Int64Array, columns: list[Column]
    ) -> TableTablet:
        shape = client_shape(tuple(column.name for column in schema), tuple(column.type for column in schema))
        return cls(Devices([table]), shape, times, columns, None, database, tuple(column.category for column in schema))


def tag_indexes(tablet: Tablet) -> list[int]:
    categories = tablet.categories if isinstance(tablet, TableTablet) else ()
    return [index for index, category in enumerate(categories) if category is Category.TAG]


def value_indexes(tablet: Tablet) -> Sequence[int]:
    if not isinstance(tablet, TableTablet):
        return range(len(tablet.columns))
    return [index for index, category in enumerate(tablet.categories) if category is not Category.TAG]


def count_points(tablet: Tablet) -> int:
    masks = (tablet.columns[index].valid for index in value_indexes(tablet))
    return sum(len(tablet) if mask is None else int(np.count_nonzero(mask)) for mask in masks)


def take_rows(tablet: Tablet, rows: slice | Int64Array) -> Tablet:
    return replace(tablet, times=tablet.times[rows], columns=[column[rows] for column in tablet.columns])


def take_columns(tablet: Tablet, indexes: Sequence[int]) -> Tablet:
    if isinstance(tablet, TableTablet):
        tablet = replace(tablet, categories=tuple(tablet.categories[index] for index in indexes))
    names, types = tablet.shape.measurements, tablet.shape.client_types
    shape = client_shape(tuple(names[index] for index in indexes), tuple(types[index] for index in indexes))
    return replace(tablet, shape=shape, columns=[tablet.columns[index] for index in indexes])


def destination_name(tablet: Tablet, column: int = ALL_COLUMNS) -> str:
    """Return the name of the device or table, or of one of its series or columns, for a message."""
    name = tablet.device + ("" if column == ALL_COLUMNS else f".{tablet.shape.measurements[column]}")
    return f"{tablet.database}.{name}" if isinstance(tablet, TableTablet) else display_path(name)


class RefusedRecord(NamedTuple):
    """An input record with a value that was not stored. `context` holds lines that must precede it in a file."""

    line: int
    reason: str
    record: str
    context: str = ""


class RejectedValues(NamedTuple):
    """Values that the server rejects permanently. `series_type` is set if the reason is their type."""

    tablet: int
    column: int  # or ALL_COLUMNS
    rows: Int64Array
    reason: str
    series_type: ClientType | None


class TabletOrigin(NamedTuple):
    """The source of a tablet: the row of the batch for each row, and a source column number for each column.

    `remainders` are the nanoseconds that were cut off the times, if the format keeps such times apart.
    """

    rows: Int64Array
    targets: tuple[int, ...]
    remainders: Int64Array | None = None


@dataclass(kw_only=True)
class ImportBatch:
    """The tablets from one part of an input. `counts` assumes that the server accepts them; `reject` corrects it."""

    position: int = 0  # once this batch is confirmed, the import can resume at `position + 1`
    generation: int = 0  # a batch is sent only after those of other generations are confirmed
    rows: int = 0  # source records that are not blank
    counts: ValueCounts = field(default_factory=ValueCounts)
    tablets: list[Tablet] = field(default_factory=list)
    origins: list[TabletOrigin] = field(default_factory=list)
    is_refused: BoolArray = field(default_factory=lambda: np.zeros(0, np.bool_))  # by row
    refusals: list[RefusedRecord] = field(default_factory=list)
    convert_again: Callable[[], ImportBatch] | None = None  # redoes the conversion with updated series types

    def refusal(self, row: int, reason: str) -> RefusedRecord:
        """Return the source record of a row. `reason` is the text that follows its line number."""
        raise NotImplementedError

    @property
    def refused(self) -> list[RefusedRecord]:
        """The refused records in the order of the file, each with its first reason."""
        return sorted(self.refusals, key=lambda refusal: refusal.line)

    def add(self, tablet: Tablet, origin: TabletOrigin) -> None:
        self.tablets.append(tablet)
        self.origins.append(origin)
        self.counts.stored += count_points(tablet)

    def refuse_rows(self, rows: Int64Array, reason: Callable[[int], str]) -> None:
        self.refusals += [self.refusal(row, reason(row)) for row in rows[~self.is_refused[rows]].tolist()]
        self.is_refused[rows] = True

    def reject(self, rejection: RejectedValues) -> None:
        """Count values of a tablet as rejected instead of stored, and refuse their records."""
        points = len(rejection.rows)
        if rejection.column == ALL_COLUMNS:
            points = count_points(take_rows(self.tablets[rejection.tablet], rejection.rows))
        self.counts.stored -= points
        self.counts.rejected += points
        self._refuse_rejected(rejection, points)

    def _refuse_rejected(self, rejection: RejectedValues, _points: int, /) -> None:
        self.refuse_rows(self.origins[rejection.tablet].rows[rejection.rows], lambda _: f": {rejection.reason}")

    def remove_rows(self, rows: Int64Array, reason: str) -> None:
        """Remove source rows from the batch before it is sent, and count their values as rejected."""
        is_removed = np.zeros(len(self.is_refused), np.bool_)
        is_removed[rows] = True
        for index, (tablet, origin) in enumerate(zip(self.tablets, self.origins, strict=True)):
            if (mask := is_removed[origin.rows]).any():
                self.reject(RejectedValues(index, ALL_COLUMNS, np.flatnonzero(mask), reason, None))
                self.tablets[index] = take_rows(tablet, np.flatnonzero(~mask))
                self.origins[index] = TabletOrigin(origin.rows[~mask], origin.targets)
        self._prune()

    def exclude(self, rows: Int64Array, targets: Int64Array) -> None:
        """Remove the values in these cells, and count them as excluded by an option."""
        masks = {
            target: np.bincount(rows[targets == target], minlength=len(self.is_refused)) > 0
            for target in np.unique(targets).tolist()
        }
        for tablet, origin in zip(self.tablets, self.origins, strict=True):
            for index, (column, target) in enumerate(zip(tablet.columns, origin.targets, strict=True)):
                if target in masks and (excluded := masks[target][origin.rows] & column.mask()).any():
                    tablet.columns[index] = Column(column.type, column.values, column.mask() & ~excluded)
                    self.counts.stored -= int(excluded.sum())
                    self.counts.excluded += int(excluded.sum())
        self._prune()

    def _prune(self) -> None:
        """Drop tablets without rows, and series without values. In a table, a row of nulls is still a row."""
        pairs, self.tablets, self.origins = zip(self.tablets, self.origins, strict=True), [], []
        for tablet, origin in pairs:
            is_table = isinstance(tablet, TableTablet)
            kept = [index for index, column in enumerate(tablet.columns) if is_table or column.mask().any()]
            if kept and len(tablet):
                self.tablets.append(take_columns(tablet, kept))
                self.origins.append(origin._replace(targets=tuple(origin.targets[index] for index in kept)))
