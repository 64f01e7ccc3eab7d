"""Checksums of rows, by which the two ends of a link find where they differ.

They depend only on the center's column names, tag values, times and values. Edges and centers of different releases
compare them, so the functions of a released message version must not change. They are not cryptographic.
"""

from __future__ import annotations

from collections.abc import Mapping

import mmh3
import numpy as np
import numpy.typing as npt

from iotdb_cluster.common.columns import Array, Column, DictionaryText, Int64Array, TextColumn, Values, text_words
from iotdb_cluster.links.messages import VERSION, VERSION_1
from iotdb_cluster.links.rows import LinkRows, TableMapping
from iotdb_cluster.links.slices import Grid
from iotdb_cluster.storage.codecs.string_hashes import HASHED_BYTES_MAX, string_hashes
from iotdb_cluster.storage.statistics.states import run_starts

type UInt64Array = npt.NDArray[np.uint64]

_MIXED_AT_ONCE = 16_384  # these stay in the CPU's cache
_ROUNDS = ((np.uint64(30), np.uint64(0xBF58476D1CE4E5B9)), (np.uint64(27), np.uint64(0x94D049BB133111EB)))
_TIME_FACTOR = np.uint64(0x9E3779B97F4A7C15)
_UINT64_MAX = (1 << 64) - 1


def _mix(numbers: Array) -> UInt64Array:
    """Scramble uint64 numbers in place with the finalizer of SplitMix64, which is a bijection."""
    for start in range(0, len(numbers), _MIXED_AT_ONCE):
        part = numbers[start : start + _MIXED_AT_ONCE]
        for shift, factor in _ROUNDS:
            part ^= part >> shift
            part *= factor
        part ^= part >> np.uint64(31)
    return numbers


def _hash(text: str | bytes) -> np.uint64:
    return np.uint64(mmh3.hash64(text, signed=False)[0])


def _chained_hashes(strings: TextColumn) -> UInt64Array:
    """Return a hash of the length and the first bytes of each string, in which no word can cancel another."""
    lengths = strings.lengths
    hashes = _mix(lengths.astype(np.uint64) + _TIME_FACTOR)
    for number, word in enumerate(text_words(strings, min(int(lengths.max(initial=0)), HASHED_BYTES_MAX))):
        np.copyto(hashes, _mix((hashes ^ word) + _TIME_FACTOR), where=lengths > 8 * number)
    return hashes


def value_bits(values: Values, version: int = VERSION) -> Array:
    """Return an unsigned number for each value: a hash of a string, or the bits of a number, alike for all NaN."""
    if isinstance(values, DictionaryText):
        return value_bits(values.dictionary, version).take(values.codes)
    if isinstance(values, TextColumn):
        hashes = string_hashes(values) if version == VERSION_1 else _chained_hashes(values)
        (long,) = (values.lengths > HASHED_BYTES_MAX).nonzero()
        hashes[long] = list(map(_hash, values[long].tolist()))
        return hashes
    if values.dtype.kind == "f" and (is_nan := np.isnan(values)).any():
        values = np.where(is_nan, values.dtype.type("nan"), values)
    return values.view(f"u{values.itemsize}")


def device_hashes(tags: Mapping[str, Column], count: int, version: int = VERSION_1) -> UInt64Array:
    """Return a hash for each of `count` devices. A null tag counts like one that does not exist.

    All message versions assign devices to slices and cells by the hash of version 1, where a collision is harmless.
    """
    hashes = np.zeros(count, np.uint64)
    for name, column in tags.items():
        hashes += _mix(value_bits(column.values, version) ^ _hash(name)) * column.mask()
    return _mix(hashes)


def _cells(rows: LinkRows, hashes: UInt64Array, grid: Grid) -> Int64Array:
    groups = _mix(hashes + _TIME_FACTOR) % np.uint64(grid.groups)  # mixed again, because a slice selects by remainder
    last = max(grid.first, grid.last)
    offsets = (rows.times.clip(grid.first, last) - grid.first).view(np.uint64)
    steps = offsets // np.uint64(min(_UINT64_MAX, (last - grid.first) // grid.steps + 1))
    cells: Int64Array = (groups.view(np.int64) * grid.steps).repeat(rows.counts)
    cells += np.minimum(steps.view(np.int64), grid.steps - 1)
    return cells


def cells_of(mapping: TableMapping, rows: LinkRows, grid: Grid) -> Int64Array:
    """Return the cell of each row."""
    if not len(rows):
        return np.zeros(0, np.int64)
    return _cells(rows, device_hashes(mapping.tags_of(rows.names), rows.device_count), grid)


def cell_checksums(mapping: TableMapping, rows: LinkRows, grid: Grid, version: int = VERSION) -> UInt64Array:
    """Return for each cell the sum of a hash of each row and each value in it. That of an empty cell is 0."""
    checksums = np.zeros(grid.cells, np.uint64)
    if not len(rows):
        return checksums
    tags = mapping.tags_of(rows.names)
    hashes = device_hashes(tags, rows.device_count, version)
    keys = _mix(hashes.repeat(rows.counts) + (rows.times.view(np.uint64) + np.uint64(1)) * _TIME_FACTOR)
    totals = np.zeros_like(keys) if rows.of_attributes else keys.copy()  # a device without attributes is no difference
    for name, column in rows.fields.items():
        present, values = column.present()
        selected = slice(None) if present is None else present
        totals[selected] += _mix((keys[selected] + _hash(name)) ^ value_bits(values, version))
    cells = _cells(rows, device_hashes(tags, rows.device_count), grid)
    starts = run_starts(cells)
    np.add.at(checksums, cells[starts], np.add.reduceat(totals, starts))
    return checksums
