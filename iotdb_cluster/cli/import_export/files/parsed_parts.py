"""Keeps what the survey has parsed of a text file in a temporary file, so that later passes need not parse it again."""

from __future__ import annotations

import os
import shutil
import tempfile
import weakref
from collections.abc import Collection, Mapping
from typing import IO, Any

import numpy as np
import pyarrow as pa

from iotdb_cluster.cli.import_export.files.records import PartCells
from iotdb_cluster.common.columns import Int64Array

SORTED_TIMES_MAX = 10_000_000
KEPT_BYTES_MAX = 1 << 30  # for all files of a command; further parts are parsed again
FREE_SPACE_SHARE_MAX = 0.25  # the check for overwrites needs temporary space too


class PartFile:
    """A temporary file of Arrow record batches. It stops growing at its limit, or when the disk is full."""

    def __init__(self) -> None:
        self._file: IO[bytes] | None = None
        self._size = 0
        self._size_max = KEPT_BYTES_MAX

    @property
    def is_full(self) -> bool:
        return self._size >= self._size_max

    def append(self, batch: Any) -> slice | None:
        """Write a batch and return its bytes in the file, or None if there is no room."""
        sink = pa.FixedSizeBufferWriter(buffer := pa.allocate_buffer(_stream_bytes(batch)))
        with pa.ipc.new_stream(sink, batch.schema) as writer:
            writer.write_batch(batch)
        data, start = buffer[: sink.tell()], self._size
        try:
            descriptor = self._descriptor()
            is_written = start + data.size <= self._size_max and os.pwrite(descriptor, data, start) == data.size
        except OSError:  # only time is lost
            is_written = False
        self._size = start + data.size if is_written else self._size_max
        return slice(start, self._size) if is_written else None

    def read(self, place: slice) -> Any:
        data = os.pread(self._descriptor(), place.stop - place.start, place.start)
        return pa.ipc.open_stream(pa.py_buffer(data)).read_next_batch()

    def _descriptor(self) -> int:
        if self._file is None:
            self._file = tempfile.TemporaryFile(prefix="iotdb-import-")  # noqa: SIM115 - closed with this object
            weakref.finalize(self, self._file.close)
            free_bytes = shutil.disk_usage(tempfile.gettempdir()).free
            self._size_max = min(self._size_max, int(free_bytes * FREE_SPACE_SHARE_MAX))
        return self._file.fileno()


def _stream_bytes(batch: Any) -> int:
    """Return the size of a batch as a stream. A buffer that has to grow is copied several times."""
    with pa.ipc.new_stream(sink := pa.MockOutputStream(), batch.schema) as writer:
        writer.write_batch(batch)
    return int(sink.size())


class ParsedParts:
    """The parsed parts of one input, by their first line."""

    def __init__(self, file: PartFile) -> None:
        self._file = file
        self._places: dict[int, slice] = {}

    def keep(
        self, line: int, cells: PartCells, times: Int64Array, time_columns: Collection[int], numbers: Mapping[int, Any]
    ) -> None:
        """Keep a part in which every record is a row with a valid time. `numbers` replace the cells of some columns."""
        if self._file.is_full:
            return
        columns = [
            pa.nulls(len(times)) if index in time_columns else numbers.get(index, cells.encoded.get(index, column))
            for index, column in enumerate(cells.columns)
        ]
        batch = pa.record_batch([*columns, pa.array(times)], names=[""] * (len(columns) + 1))
        if (place := self._file.append(batch)) is not None:
            self._places[line] = place

    def sorted_times(self, rows: int) -> Int64Array | None:
        """Return the times of all of an input's `rows`. Return None if some were not kept, or there are too many."""
        if rows > SORTED_TIMES_MAX or not self._places:
            return None
        times = np.concatenate([np.array(self._file.read(place).columns[-1]) for place in self._places.values()])
        times.sort()
        return times if len(times) == rows else None

    def cells(self, line: int) -> PartCells | None:
        """Return a part with its times but without the cells of its time columns, or None if it was not kept."""
        if line not in self._places:
            return None
        *columns, times = self._file.read(self._places[line]).columns
        encoded = {index: column for index, column in enumerate(columns) if pa.types.is_dictionary(column.type)}
        columns = [column.dictionary_decode() if index in encoded else column for index, column in enumerate(columns)]
        return PartCells(columns, [], None, encoded, np.array(times, np.int64))
