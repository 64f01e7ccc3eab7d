"""64-bit hashes that identify devices, series and values within one process."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator
from itertools import pairwise

import numpy as np
import pyarrow as pa

from iotdb_cluster.cli.import_export.files.batch import TableTablet, tag_indexes
from iotdb_cluster.common.blocks import Tablet
from iotdb_cluster.common.columns import Array, Column, TextColumn

RUN_HASHES_MAX = 2_000_000  # sorted in memory at once
_RANGE_STARTS = np.arange(4_096, dtype=np.uint64) << np.uint64(52)


def name_hash(*names: object) -> np.uint64:
    return np.uint64(hash(names) % 2**64)


def mix_hashes(hashes: Array) -> Array:
    """Scramble unsigned 64-bit integers, so that sums of the results are unlikely to collide."""
    for factor in (0x9E3779B97F4A7C15, 0xD6E8FEB86659FD93):
        hashes = hashes * np.uint64(factor)
        hashes ^= hashes >> np.uint64(32)
    return hashes


def string_hashes(strings: TextColumn, distinct: set[bytes] | None = None) -> Array:
    """Return a hash of each string, and add the strings to `distinct`."""
    buffers = [None, pa.py_buffer(np.ascontiguousarray(strings.offsets, np.int64)), pa.py_buffer(strings.data)]
    encoded = pa.Array.from_buffers(pa.large_binary(), len(strings), buffers).dictionary_encode()
    dictionary = encoded.dictionary.to_pylist()
    if distinct is not None:
        distinct.update(dictionary)
    hashes = np.fromiter(map(hash, dictionary), np.int64).view(np.uint64)
    # Arrow's own conversion to NumPy loads pandas, which takes half a second.
    return hashes.take(np.frombuffer(encoded.indices.buffers()[1] or b"", np.int32, len(strings)))


def value_hashes(column: Column) -> Array:
    values = column.values
    if isinstance(values, TextColumn):
        return string_hashes(values)
    return np.ascontiguousarray(values).view(f"u{values.itemsize}").astype(np.uint64)


def device_hashes(tablet: Tablet) -> Array:
    """Return a hash of each row's device. It does not depend on the order of the tags, or on those that are null."""
    hashes = np.full(len(tablet), name_hash(tablet.device, isinstance(tablet, TableTablet) and tablet.database))
    for index in tag_indexes(tablet):
        column = tablet.columns[index]
        hashes += mix_hashes(value_hashes(column) + name_hash(tablet.shape.measurements[index])) * column.mask()
    return hashes


class RepeatedHashes:
    """Finds the hashes that are added twice. Sorted runs go to a temporary file, at 8 bytes per hash."""

    def __init__(self, run_hashes: int | None = None) -> None:
        self._run_hashes = run_hashes or RUN_HASHES_MAX
        self._file = tempfile.TemporaryFile(prefix="iotdb-import-")  # noqa: SIM115 - closed by `close`
        self._runs: list[Array] = []  # the file offsets of each run's ranges of hashes
        self._buffer: list[Array] = []
        self._buffered = 0

    def close(self) -> None:
        self._file.close()

    def add(self, hashes: Array) -> None:
        self._buffer.append(hashes)
        self._buffered += len(hashes)
        if self._buffered >= self._run_hashes:
            self._write_run()

    def _write_run(self) -> None:
        run = np.concatenate(self._buffer)
        run.sort()
        self._runs.append(self._file.tell() + run.itemsize * np.append(run.searchsorted(_RANGE_STARTS), len(run)))
        self._file.write(run.data)
        self._buffer, self._buffered = [], 0

    def has_duplicates(self) -> bool:
        return any((hashes[1:] == hashes[:-1]).any() for hashes in self._sorted_ranges())

    def count_distinct(self) -> int:
        ranges = (hashes for hashes in self._sorted_ranges() if len(hashes))
        return sum(1 + int(np.count_nonzero(hashes[1:] != hashes[:-1])) for hashes in ranges)

    def _sorted_ranges(self) -> Iterator[Array]:
        if self._buffered:
            self._write_run()
        self._file.flush()
        for first, last in pairwise(np.linspace(0, len(_RANGE_STARTS), len(self._runs) + 1).astype(int)):
            pieces = (os.pread(self._file.fileno(), run[last] - run[first], run[first]) for run in self._runs)
            yield np.sort(np.frombuffer(b"".join(pieces), np.uint64))
