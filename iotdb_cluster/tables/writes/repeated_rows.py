"""Finds the rows of a bulk write that have the same time and tags, and those that would overwrite each other.

Memory does not depend on the number of rows. One pass sorts a 64-bit key of each row. Only if keys repeat does a second
pass sort digests of those rows' values, and a last one reads the two rows that the error names.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import pairwise
from typing import NamedTuple, Protocol

import numpy as np

from iotdb_cluster.common.blocks import Devices
from iotdb_cluster.common.columns import Array, Column, TextColumn
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.runtime.cancellation import interruption_point
from iotdb_cluster.sql.source import abbreviate
from iotdb_cluster.tables.catalog import Category, Table, TableColumn
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.statements import CellKind
from iotdb_cluster.tables.writes.batches import TableBatch
from iotdb_cluster.tables.writes.inserts import cell_of, row_keys

RUN_BYTES = tunable(8_388_608, tests=(64, 4_096))  # of the records that are sorted at once
FILTER_BITS_MAX = 23  # the filter of repeated keys has a byte for each value of this many leading bits
_MIXERS = np.uint64(0xBF58476D1CE4E5B9), np.uint64(0x94D049BB133111EB)
_OFFSET = np.uint64(0x9E3779B97F4A7C15)


class ScratchFile(Protocol):
    """A temporary file. `append` returns the offset of its data."""

    def append(self, data: bytes) -> int: ...
    def read(self, offset: int, length: int) -> bytes: ...


class _Cell(NamedTuple):
    """A row of a batch that gives a column a value. `number` counts from 1 among all compared rows."""

    number: int
    row: TableBatch
    digest: int


def _reduce_by_key(
    parts: Iterable[Array], bytes_max: int, reduce: Callable[[Array], Array], scratch: ScratchFile
) -> None:
    """Pass records to `reduce` in groups of about `RUN_BYTES`, so that those with the same key meet in some group.

    A record is a row of uint64 that begins with an evenly distributed key, and all of them take at most `bytes_max`.
    `reduce` returns one record for each key, in ascending order.
    """
    range_count = bytes_max // RUN_BYTES + 1
    bounds = np.arange(1, range_count, dtype=np.uint64) * np.uint64((2**64 - 1) // range_count)
    runs: list[Array] = []  # for each sorted run, the offsets in the file at which the ranges of keys begin and end
    pending: list[Array] = []

    def write_run() -> None:
        run = reduce(np.concatenate(pending))
        pending.clear()
        starts = np.concatenate([[0], run[:, 0].searchsorted(bounds), [len(run)]])
        runs.append(scratch.append(run.tobytes()) + starts * 8 * run.shape[1])

    width = 0
    for part in filter(len, parts):
        if sum(records.nbytes for records in pending) >= RUN_BYTES:
            write_run()
        pending.append(part)
        width = part.shape[1]
    if not runs:
        if pending:
            reduce(np.concatenate(pending))
        return
    write_run()
    for starts, ends in pairwise(zip(*runs, strict=True)):
        interruption_point()
        extents = zip(map(int, starts), map(int, ends), strict=True)
        if data := b"".join(scratch.read(start, end - start) for start, end in extents):
            reduce(np.frombuffer(data, np.uint64).reshape(-1, width))


def _mixed(words: Array) -> Array:
    """Scramble 64-bit words one-to-one."""
    words = words + _OFFSET
    for mixer in _MIXERS:
        words = (words ^ (words >> np.uint64(31))) * mixer
    return words


def _value_words(column: Column) -> Array:
    """Return a word for each cell that is equal for equal values, including all NaNs and both zeros."""
    values = column.values
    if isinstance(values, TextColumn):
        return np.fromiter(map(hash, values.tolist()), np.int64, len(values)).view(np.uint64)
    if values.dtype.kind == "f":
        canonical: Array = np.where(np.isnan(values), np.nan, values).astype(np.float64) + 0.0
        return canonical.view(np.uint64)
    return values.astype(np.int64).view(np.uint64)


class RowComparison:
    """Compares rows for one version of a table with each other. Each call of `batches` yields the same `count` rows.

    Two rows with the same time and tags conflict if both have a value for a field, and their times differed before they
    were truncated. If it `compares_values`, they also conflict if they have different values for a column.
    """

    def __init__(
        self,
        table: Table,
        batches: Callable[[], Iterator[TableBatch]],
        count: int,
        scratch: ScratchFile,
        precision: str,
        *,
        compares_values: bool,
    ) -> None:
        self._table = table
        self._batches = batches
        self._count = count
        self._scratch = scratch
        self._precision = precision
        self._compares_values = compares_values
        bits = min(count.bit_length() + 3, FILTER_BITS_MAX)
        self._filter_shift = np.uint64(64 - bits)
        self._may_repeat = np.zeros(1 << bits, np.bool_)
        self._columns: dict[TableColumn, None] = {}
        self._has_remainders = False
        self._repeated = 0

    def run(self, check: Callable[[TableBatch], Devices]) -> int:
        """Return the number of rows that repeat the time and tags of another. Raises CallerError for a conflict.

        `check` is called once for each batch, and returns its devices.
        """

        def keys() -> Iterator[Array]:
            for batch in self._batches():
                self._columns |= {column: None for column in batch.values if column.category is not Category.TAG}
                self._has_remainders |= batch.remainders is not None
                yield row_keys(check(batch), batch.times).view(np.uint64)[:, None]

        _reduce_by_key(keys(), 8 * self._count, self._distinct_keys, self._scratch)
        if self._repeated and self._columns and (self._compares_values or self._has_remainders):
            bytes_max = 8 * self._count * (1 + len(self._columns))
            _reduce_by_key(map(self._records, self._batches()), bytes_max, self._merge_records, self._scratch)
        return self._repeated

    def _distinct_keys(self, records: Array) -> Array:
        keys = np.sort(records[:, 0])
        repeats = np.flatnonzero(keys[1:] == keys[:-1])
        self._repeated += len(repeats)
        self._may_repeat[keys[repeats] >> self._filter_shift] = True
        return (np.delete(keys, repeats) if len(repeats) else keys)[:, None]

    def _keys(self, batch: TableBatch) -> Array:
        devices = batch.rows().devices_in(self._table)
        return row_keys(devices, batch.times).view(np.uint64)

    def _records(self, batch: TableBatch) -> Array:
        """Return the key and the digests of each row whose key may occur twice."""
        keys = self._keys(batch)
        rows = np.flatnonzero(self._may_repeat[keys >> self._filter_shift])
        selected = batch.take(rows)
        return np.column_stack([keys[rows], *(self._digests(selected, column) for column in self._columns)])

    def _digests(self, batch: TableBatch, column: TableColumn) -> Array:
        """Return a number for each cell that differs between conflicting cells, or 0 if it never conflicts."""
        digests = np.zeros(len(batch), np.uint64)
        if (cells := batch.values.get(column)) is None:
            return digests
        if column.category is Category.FIELD:
            digests = _mixed(batch.all_remainders().astype(np.uint64))
        if self._compares_values:
            digests = _mixed(digests ^ _value_words(cells))
        return np.where(cells.mask(), np.maximum(digests, np.uint64(1)), np.uint64(0))

    def _merge_records(self, records: Array) -> Array:
        order = np.argsort(records[:, 0], kind="stable")
        records = records[order]
        starts = np.flatnonzero(np.append(True, records[1:, 0] != records[:-1, 0]))
        merged: Array = np.maximum.reduceat(records, starts)
        differs = ((records != merged.repeat(np.diff(starts, append=len(records)), axis=0)) & (records != 0)).any(
            axis=1
        )
        if differs.any():
            # The first key nearly always raises. Rows at different times can share a key by chance.
            first_positions = order[starts][np.logical_or.reduceat(differs, starts)]
            for key in records[np.argsort(order)[np.sort(first_positions)], 0]:
                self._refuse_conflict(key)
        return merged

    def _refuse_conflict(self, key: np.uint64) -> None:
        """Raise the error for the first two rows with this key that conflict, if there are any."""
        earliest: dict[tuple[int, TableColumn], _Cell] = {}
        first_number = 1
        for batch in self._batches():
            rows = np.flatnonzero(self._keys(batch) == key)
            selected = batch.take(rows)
            for column in self._columns if len(rows) else ():
                digests = self._digests(selected, column)
                pairs = np.column_stack([selected.times.view(np.uint64), digests])
                distinct = np.sort(np.unique(pairs, return_index=True, axis=0)[1])
                for index in distinct[digests[distinct] != 0].tolist():
                    cell = _Cell(first_number + int(rows[index]), selected.take(np.array([index])), int(digests[index]))
                    earlier = earliest.setdefault((int(selected.times[index]), column), cell)
                    if earlier.digest != cell.digest:
                        raise self._conflict_error(column, earlier, cell)
            first_number += len(batch)

    def _conflict_error(self, column: TableColumn, first: _Cell, second: _Cell) -> CallerError:
        rows = f"rows {first.number} and {second.number} for {self._table.name}"
        values = f"{_literal(first.row, column)} and {_literal(second.row, column)} for '{column.name}'"
        key = key_text(first.row, self._precision)
        if first.row.all_remainders()[0] != second.row.all_remainders()[0] and column.category is Category.FIELD:
            return semantic_error(
                f"{rows} would overwrite each other, because their times differ only below the cluster's "
                f"timestamp_precision: both have {key}, with {values}. No row was stored. Add a tag that tells them "
                "apart, or keep one row for each time and tags",
                "22008",
            )
        identity = "key" if self._table.is_undated else "time and tags"
        return semantic_error(
            f"{rows} would overwrite each other: both have {key}, with {values}. No row was stored. Add a tag that "
            f"tells them apart, or keep one row for each {identity}, as GROUP BY does",
            "23505",
        )


def key_text(row: TableBatch, precision: str) -> str:
    """Describe the time and the tags of a batch with one row."""
    time = np.datetime_as_string(row.times.astype(f"datetime64[{precision}]"), timezone="UTC")[0]
    tags = (f"{tag.name} = {_literal(row, tag)}" for tag in row.table.tags)
    times = [] if row.table.is_undated else [f"{row.table.time.name} = {time}"]
    return ", ".join([*times, *tags]) or "no key"


def _literal(row: TableBatch, column: TableColumn) -> str:
    kind, text = cell_of(row.values[column].tolist()[0] if column in row.values else None, column.type)
    if kind is CellKind.NULL:
        return "null"
    return abbreviate(text) if kind is CellKind.NUMBER else f"'{abbreviate(text)}'"
