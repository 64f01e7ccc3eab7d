"""Writes chunk files."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, tzinfo
from itertools import compress

import numpy as np
from crc32c import crc32c

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.runtime.world import FileSystem
from iotdb_cluster.storage.chunk import layout
from iotdb_cluster.storage.chunk.directory import encode_directory
from iotdb_cluster.storage.chunk.file_names import encode_names
from iotdb_cluster.storage.chunk.index import encode_file_end
from iotdb_cluster.storage.chunk.multi_device_statistics import StatisticsWriter
from iotdb_cluster.storage.chunk.multi_device_writer import (
    LONG_PAGE_SECONDS_MAX,
    DeviceSlice,
    LongPages,
    MultiDeviceWriter,
)
from iotdb_cluster.storage.chunk.page_filters import TextPages
from iotdb_cluster.storage.chunk.stored_devices import StoredDevices
from iotdb_cluster.storage.chunk.summary_writer import SummaryWriter
from iotdb_cluster.storage.codecs.numbers import EncodingHints
from iotdb_cluster.storage.disk.durable import SyncedWriter


class _ChunkOutput:
    """Appends to a new file and computes its checksum.

    The parts of a `ChunkWriter` refer to this and not to the writer, because a reference cycle would keep the device
    names of every written file in memory until the next full garbage collection.
    """

    def __init__(self, files: FileSystem, path: str) -> None:
        self.file = SyncedWriter(files, path)
        self.crc = 0

    def append(self, data: bytes) -> int:
        """Append bytes to the file and return their offset."""
        offset = self.file.position
        self.crc = crc32c(data, self.crc)
        self.file.append(data)
        return offset


class ChunkWriter:
    """Writes one chunk file. Add multi-device groups, then call `finish`.

    With `page_filters`, pages of strings get filters. `page_rows` limits the pages of devices that write often.
    """

    version = layout.VERSIONS[-1]
    _new_group = MultiDeviceWriter

    def __init__(
        self,
        files: FileSystem,
        path: str,
        level: int,
        page_rows: int,
        *,
        ticks_per_second: int = 1_000,
        summary_zone: tzinfo = UTC,
        page_filters: bool = False,
    ) -> None:
        self.ticks_per_second = ticks_per_second  # the unit of the timestamps
        self._summary_zone = summary_zone
        self._long_pages = LongPages(page_rows, LONG_PAGE_SECONDS_MAX * ticks_per_second)
        self._out = _ChunkOutput(files, path)
        self.level = level
        self.hints: EncodingHints = {}
        self._summary_hints: EncodingHints = {}
        self.text_pages = TextPages(self._out.append, with_filters=page_filters)
        self._multi_device_groups: list[tuple[layout.MultiDeviceRecord, Int64Array, Int64Array]] = []
        self._directory_names: Sequence[str] = ()
        self._out.append(layout.HEADER.pack(layout.MAGIC, self.version))

    @property
    def is_empty(self) -> bool:
        return not self._multi_device_groups

    @property
    def size(self) -> int:
        return self._out.file.position

    @property
    def times(self) -> tuple[int, int]:
        """The first and last timestamp of all written rows. The file must not be empty."""
        spans = [(record.first_time, record.last_time) for record, _, _ in self._multi_device_groups]
        return min(first for first, _ in spans), max(last for _, last in spans)

    def write_multi_device_groups(
        self,
        names: Sequence[str],
        series: Sequence[tuple[str, DataType]],
        slices: Iterable[DeviceSlice],
        *,
        with_summaries: bool,
        density: float = 1.0,
    ) -> Iterator[None]:
        """Write rows of many devices as multi-device groups. Yields after each slice.

        `names` are sorted, and the same in every call. A slice is (devices as ascending indexes into `names`, their
        row counts, the rows). `density` is the share of the cells that have a value, if pages should grow with it.
        """
        self._directory_names = names
        group: MultiDeviceWriter | None = None
        for piece in slices:
            if group is not None and group.ends_before(piece):
                self._multi_device_groups.append(group.finish())
                group = None
            # A group is started only when there is a slice for it, because an empty one would have no time range.
            if group is None:
                group = self._new_group(
                    self._out.append,
                    series,
                    self.level,
                    self.hints,
                    self._statistics_writer(series, with_summaries, density),
                    density,
                    self.text_pages,
                    self._long_pages,
                )

            if isinstance(piece, StoredDevices):
                yield from group.copy(piece)
            else:
                group.append(*piece)
            yield

        if group is not None:
            self._multi_device_groups.append(group.finish())

    def pad_to(self, size: int) -> None:
        """Extend the file to at least this size, with bytes that nothing refers to."""
        self._out.append(bytes(max(0, size - self.size)))

    def _statistics_writer(
        self, series: Sequence[tuple[str, DataType]], with_summaries: bool, density: float
    ) -> StatisticsWriter:
        if with_summaries:
            summaries = SummaryWriter(series, self.ticks_per_second, self._summary_zone, density, self._summary_hints)
            return StatisticsWriter(series, summaries)
        return StatisticsWriter(series, None)

    def _write_directory(self) -> bytes:
        """Write the device directory; return the part of the index that describes the multi-device groups."""
        if not self._multi_device_groups:
            return layout.DIRECTORY.pack(0, 0, 0, 0)
        records, devices, counts = zip(*self._multi_device_groups, strict=True)
        numbers = np.concatenate(devices)
        used = np.bincount(numbers, minlength=len(self._directory_names)) > 0
        names = self._directory_names if used.all() else list(compress(self._directory_names, used.tolist()))
        entries = (np.cumsum(used) - 1)[numbers], np.concatenate(counts)
        data, index = self._encode_directory(names, *entries, list(map(len, devices)))
        head = layout.DIRECTORY.pack(len(records), self._out.append(data), len(data), crc32c(data))
        return head + b"".join([layout.MULTI_DEVICE_RECORD.pack(*record) for record in records]) + index

    def _encode_directory(
        self, names: Sequence[str], devices: Int64Array, counts: Int64Array, sizes: list[int]
    ) -> tuple[bytes, bytes]:
        return encode_directory(encode_names(names), devices, counts, sizes)

    def _encode_index(self) -> bytes:
        return layout.INDEX.pack(0, 0, 0) + self._write_directory()  # no row groups

    def finish(self) -> tuple[int, int]:
        """Write the index and sync the file. Return its size and CRC32C."""
        index = self._encode_index()
        self._out.append(encode_file_end(index, self.size, self.version))
        self._out.file.close_synced()
        return self.size, self._out.crc

    def abandon(self) -> None:
        """Close the unfinished file. It is removed at the next start, if not earlier."""
        self._out.file.abandon()
