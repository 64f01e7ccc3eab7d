"""Yields the points of a TsFile that have not been deleted, a few pages at a time."""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from itertools import pairwise, zip_longest
from pathlib import Path
from typing import NamedTuple

import numpy as np

from iotdb_cluster.cli.tsfile.binary import TsFileError, corruption_error
from iotdb_cluster.cli.tsfile.deletions import Interval, Segments, TsFileDeletions
from iotdb_cluster.cli.tsfile.index import TIME_COLUMN, VALUE_COLUMN, TsFile, TsFileChunk, TsFileDevice
from iotdb_cluster.cli.tsfile.pages import TsFilePage, decode_page, decode_time_page, decode_value_page, read_pages
from iotdb_cluster.cli.tsfile.paths import names_of
from iotdb_cluster.common.columns import BoolArray, Column, Int64Array
from iotdb_cluster.common.value_types import ClientType

OPEN_POINTS_MAX, OPEN_CHUNKS_MAX = 2_000_000, 200  # limits on the chunks that are in memory together


class TsFileField(NamedTuple):
    """The values of one measurement in a block of rows."""

    name: str
    type: ClientType
    column: Column


class TsFileBlock(NamedTuple):
    """Rows of one device in time order. `device` is a path as the file spells it, or a table name and its tags.

    `device_number` counts the devices of the file. If blocks have values for the same series and time, the one that
    wins has a higher `generation`.
    """

    device: str | Segments
    is_aligned: bool
    times: Int64Array
    fields: list[TsFileField]
    device_number: int
    generation: int


class _OpenChunk(NamedTuple):
    chunk: TsFileChunk
    type: ClientType
    pages: list[TsFilePage | None]
    deleted: list[Interval]


def _surviving(times: Int64Array, deleted: list[Interval]) -> BoolArray:
    keep = np.ones(len(times), np.bool_)
    for start, end in deleted:
        keep[times.searchsorted(start) : times.searchsorted(end, "right")] = False
    return keep


def _batches(chunks: Iterable[TsFileChunk]) -> Iterator[list[TsFileChunk]]:
    batch: list[TsFileChunk] = []
    points = 0
    for chunk in chunks:
        if batch and (points + chunk.statistics.points > OPEN_POINTS_MAX or len(batch) == OPEN_CHUNKS_MAX):
            yield batch
            batch, points = [], 0
        batch.append(chunk)
        points += chunk.statistics.points
    yield batch


def _overlap(chunks: list[TsFileChunk]) -> bool:
    return any(before.statistics.end >= after.statistics.start for before, after in pairwise(chunks))


class TsFileReader:
    """Reads one TsFile. An invalid index raises `TsFileError`; an invalid chunk or page is reported and skipped."""

    def __init__(self, path: Path, report: Callable[[str], None], prefix_paths: bool | None = None) -> None:
        self.file = TsFile(path)
        try:
            self._deletions = TsFileDeletions(path, self.file.format, prefix_paths)
        except BaseException:
            self.file.close()
            raise
        self._report = report
        self._device: str | Segments = ""
        self._names: tuple[str, ...] = ()
        self._number = self._generation = 0
        self.bytes_read = 0  # an estimate for progress bars

    def close(self) -> None:
        self.file.close()

    def device_name(self, device: TsFileDevice) -> str | Segments:
        """Return a device of the index as `TsFileBlock.device` names it."""
        first, segments = str(device.segments[0]), device.segments
        if first not in self.file.tables or first == "root" or first.startswith("root."):
            return ".".join(map(str, segments))
        while segments[-1] is None:  # only the C++ and Python libraries store trailing null tags
            segments = segments[:-1]
        return segments

    def blocks(self, skip_devices: int = 0) -> Iterator[TsFileBlock]:
        for number, device in self.file.devices(skip_devices):
            self._number = number
            self._device = self.device_name(device)
            if isinstance(self._device, str):
                self._names = names_of(self._device)
            yield from self._unaligned_blocks([chunks for chunks in device.series if not chunks[0].role])
            if any(chunks[0].role for chunks in device.series):
                yield from self._aligned_blocks(device)

    def _report_skipped(self, chunk: TsFileChunk, start: int, end: int, error: TsFileError) -> None:
        name = f"{self._device}.{chunk.name}" if chunk.name else self._device
        self._report(f"{name}, times {start} to {end}: {error}")

    def _deleted_intervals(self, chunk: TsFileChunk) -> list[Interval]:
        if isinstance(self._device, tuple):
            return self._deletions.in_table(self._device, chunk)
        return [] if chunk.role == TIME_COLUMN else self._deletions.in_series(self._names, chunk)

    def _open(self, chunks: list[TsFileChunk]) -> list[_OpenChunk]:
        """Read the pages of the chunks that are neither empty nor completely deleted."""
        opened = []
        for chunk in chunks:
            points, start, end = chunk.statistics[:3]
            self.bytes_read = max(self.bytes_read, chunk.offset)
            try:
                deleted = self._deleted_intervals(chunk)
                if points and not any(first <= start and end <= last for first, last in deleted):
                    kind = ClientType.INT64 if chunk.type is None else chunk.type
                    opened.append(_OpenChunk(chunk, kind, read_pages(self.file, chunk), deleted))
            except TsFileError as error:
                self._report_skipped(chunk, start, end, error)
        return opened

    def _unaligned_blocks(self, series: list[list[TsFileChunk]]) -> Iterator[TsFileBlock]:
        chunks = [chunk for chunks in series for chunk in chunks]
        if any(map(_overlap, series)):
            for chunk in sorted(chunks, key=lambda chunk: chunk.offset):
                self._generation += 1
                yield from self._unaligned_pages(self._open([chunk]))
            return
        for batch in _batches(sorted(chunks, key=lambda chunk: chunk.statistics.start)):
            yield from self._unaligned_pages(self._open(batch))

    def _unaligned_pages(self, chunks: list[_OpenChunk]) -> Iterator[TsFileBlock]:
        """Decode the pages of unaligned series into blocks. Series with equal timestamps share a block."""
        for pages in zip_longest(*(chunk.pages for chunk in chunks)):
            known_times: dict[bytes, Int64Array] = {}
            by_times: dict[int, list[tuple[_OpenChunk, Column]]] = defaultdict(list)
            for chunk, page in zip(chunks, pages, strict=True):
                if page is not None:
                    try:
                        times, column = decode_page(page, chunk.type.stored_type, known_times)
                        by_times[id(times)].append((chunk, column))
                    except TsFileError as error:
                        self._report_skipped(chunk.chunk, page.statistics.start, page.statistics.end, error)
            for times in known_times.values():
                yield from self._block(times, by_times[id(times)], None)

    def _aligned_blocks(self, device: TsFileDevice) -> Iterator[TsFileBlock]:
        time_columns = [chunks for chunks in device.series if chunks[0].type is None]
        value_columns = [chunks for chunks in device.series if chunks[0].role and chunks[0].type is not None]
        if len(time_columns) != 1 or any(chunks[0].role != VALUE_COLUMN for chunks in value_columns):
            raise corruption_error(f"the aligned device {self._device} does not have exactly one time column")
        time_chunks = time_columns[0]
        offsets = [chunk.offset for chunk in time_chunks]
        groups: list[list[TsFileChunk]] = [[] for _ in time_chunks]
        for chunks in value_columns:
            # Compaction may write a series long after its time chunks, but then it has a chunk for each of them.
            for index, chunk in enumerate(chunks):
                groups[index if len(chunks) == len(offsets) else bisect_left(offsets, chunk.offset) - 1].append(chunk)
        overlap = _overlap(time_chunks)
        for time_chunk, group in zip(time_chunks, groups, strict=True):
            self._generation += overlap
            if not time_chunk.statistics.points and any(chunk.statistics.points for chunk in group):
                raise corruption_error(f"the aligned device {self._device} has values without timestamps")
            for opened in self._open([time_chunk]):
                for batch in _batches(group):
                    yield from self._aligned_pages(opened, self._open(batch))

    def _aligned_pages(self, time_chunk: _OpenChunk, chunks: list[_OpenChunk]) -> Iterator[TsFileBlock]:
        for time_page, *pages in zip_longest(time_chunk.pages, *(chunk.pages for chunk in chunks)):
            if time_page is None:
                if any(pages):
                    raise corruption_error(f"the aligned device {self._device} has values without timestamps")
                continue
            try:
                times = decode_time_page(time_page)
            except TsFileError as error:
                self._report_skipped(time_chunk.chunk, time_page.statistics.start, time_page.statistics.end, error)
                continue
            columns = []
            for chunk, page in zip(chunks, pages, strict=True):
                if page is not None:
                    try:
                        columns.append((chunk, decode_value_page(page, chunk.type.stored_type, times)))
                    except TsFileError as error:
                        self._report_skipped(chunk.chunk, page.statistics.start, page.statistics.end, error)
            yield from self._block(times, columns, time_chunk)

    def _block(
        self, times: Int64Array, columns: list[tuple[_OpenChunk, Column]], time_chunk: _OpenChunk | None
    ) -> Iterator[TsFileBlock]:
        """Apply deletions to decoded columns and yield the remaining rows. Only a table keeps rows without values."""
        fields = []
        for chunk, column in columns:
            if chunk.deleted:
                column.valid = column.mask() & _surviving(times, chunk.deleted)
            if column.valid is None or column.valid.any():
                fields.append(TsFileField(chunk.chunk.name, chunk.type, column))
        rows = None
        if isinstance(self._device, tuple) and time_chunk is not None:
            rows = _surviving(times, time_chunk.deleted)
        elif not fields:
            return
        elif all(field.column.valid is not None for field in fields):
            rows = np.logical_or.reduce([field.column.mask() for field in fields])
        if rows is not None and not rows.all():
            times, fields = times[rows], [field._replace(column=field.column[rows]) for field in fields]
        if len(times):
            yield TsFileBlock(self._device, time_chunk is not None, times, fields, self._number, self._generation)
