"""Opens chunk files and finds their groups."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import cached_property
from operator import itemgetter

import numpy as np

from iotdb_cluster.common.columns import Column, TextColumn
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.old_formats import row_groups, whole_directory
from iotdb_cluster.runtime.cancellation import Abandoned, interruptible
from iotdb_cluster.runtime.world import FileSystem
from iotdb_cluster.storage.chunk import layout
from iotdb_cluster.storage.chunk.caches import FileCache
from iotdb_cluster.storage.chunk.counters import ReadPath, ScanCounters
from iotdb_cluster.storage.chunk.directory import DeviceDirectory
from iotdb_cluster.storage.chunk.directory_blocks import BlockReader, CorruptionHandler
from iotdb_cluster.storage.chunk.extents import EXTENT_BYTES, Extent, find_extents
from iotdb_cluster.storage.chunk.index import FileIndex, load_index
from iotdb_cluster.storage.chunk.multi_device_reader import DeviceSource, MultiDeviceGroup, MultiDeviceHead, cached_head
from iotdb_cluster.storage.chunk.pages import PageReader
from iotdb_cluster.storage.disk.durable import open_listed_file
from iotdb_cluster.storage.rows.device_set import device_shape
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.storage.rows.packed_names import names_at
from iotdb_cluster.storage.tombstones import TimeRangeSet
from iotdb_cluster.storage.types import FileInfo


class ChunkFile:
    """A reader of one immutable chunk file, which is opened on first use. Thread-safe.

    `pins` counts the readers that may still use the file, plus one for its shard. Only `Store` changes it.
    """

    def __init__(self, files: FileSystem, info: FileInfo, cache: FileCache, *, keeps_descriptor: bool = True) -> None:
        self.info = info
        self.pins = 1
        self._files = files
        self.cache = cache
        self.pages = PageReader(files, info.path, cache, keeps_descriptor=keeps_descriptor)
        self._index: FileIndex | None = None

    def __repr__(self) -> str:
        return f"ChunkFile({self.info.path})"

    def close(self) -> None:
        self.pages.close()
        self.cache.evict((self.info.path, "directory"))

    def close_descriptor(self) -> None:
        """Close the file until its next read, but keep what is cached of it."""
        self.pages.close()

    @property
    def has_index(self) -> bool:
        return self._index is not None

    @property
    def index(self) -> FileIndex:
        if self._index is None:
            self._index = load_index(self._files, self.info, self.pages)
        return self._index

    def is_outdated(self) -> bool:
        """Return whether the file has an earlier version than the latest. This reads at most its header."""
        if self._index is not None:
            return self._index.version < layout.VERSIONS[-1]
        with open_listed_file(self._files, self.info.path) as file:
            return file.read(0, layout.HEADER.size) != layout.HEADER.pack(layout.MAGIC, layout.VERSIONS[-1])

    @cached_property
    def _row_groups(self) -> row_groups.RowGroups:
        return row_groups.RowGroups(self.pages, self.index)

    def has_device(self, device: str) -> bool:
        index = self.index
        return device in index.row_groups or (
            bool(index.multi_device_groups) and self.directory().names.find(device) >= 0
        )

    def last_span(self, device: str) -> tuple[int, int] | None:
        """Return the time range of the latest-ending group that has rows of a device, or None if there is none."""
        index = self.index
        spans = self._row_groups.spans(device) if index.row_groups else []
        numbers = self.directory().groups_of(device) if index.multi_device_groups else []
        spans += [
            (index.multi_device_groups[number].first_time, index.multi_device_groups[number].last_time)
            for number in numbers
        ]
        return max(spans, key=itemgetter(1), default=None)

    def time_range_of(self, devices: Iterable[str]) -> tuple[int, int]:
        """Return the first and the last time of these devices' rows. Without rows, the first is the greater one."""
        first_time = INT64_MAX
        last_time = INT64_MIN
        for device in interruptible(filter(self.has_device, devices)):
            for group in self._groups_of(device, INT64_MIN, INT64_MAX):
                rows = group.rows_of(device)
                first_time = min(first_time, int(group.times(slice(rows.start, rows.start + 1))[0]))
                last_time = max(last_time, int(group.times(slice(rows.stop - 1, rows.stop))[0]))
        return first_time, last_time

    def directory(self, on_corruption: CorruptionHandler | None = None) -> DeviceDirectory:
        """Return a reader of the device directory. The file must have multi-device groups."""
        index = self.index
        directory_index = index.directory_index or self.cache.get(
            (self.info.path, "directory"),
            lambda: whole_directory.convert_whole_directory(self.pages, index.directory, index.multi_device_groups),
        )
        return DeviceDirectory(directory_index, BlockReader(self.pages, directory_index.section, on_corruption))

    def multi_device_groups(
        self,
        devices: Sequence[str] | None = None,
        low: int = INT64_MIN,
        high: int = INT64_MAX,
        on_corruption: CorruptionHandler | None = None,
    ) -> list[MultiDeviceGroup]:
        """Return the multi-device groups that may hold rows of these devices (None for all) in a time range.

        The groups read their devices on demand, and call `on_corruption` before they raise CorruptData for them.
        """
        groups = self._listed_groups(devices, low, high, on_corruption)
        return [*self._row_groups.select(devices, low, high), *groups] if self.index.row_groups else groups

    def _groups_of(self, device: str, low: int, high: int) -> Sequence[MultiDeviceGroup]:
        """Return the groups in a time range that have rows of a device."""
        if device in self.index.row_groups:  # it is then not in the directory
            return self._row_groups.select((device,), low, high)
        return self._listed_groups((device,), low, high)

    def _listed_groups(
        self, devices: Sequence[str] | None, low: int, high: int, on_corruption: CorruptionHandler | None = None
    ) -> list[MultiDeviceGroup]:
        records = self.index.multi_device_groups
        if not records:
            return []
        directory = self.directory(on_corruption)
        numbers = range(len(records)) if devices is None else directory.candidate_groups(devices)
        return [
            MultiDeviceGroup(self.pages, number, records[number], directory, self.index.version)
            for number in interruptible(numbers)
            if records[number].first_time <= high and records[number].last_time >= low
        ]

    def count_reads(self, group: MultiDeviceGroup, counters: ScanCounters | None) -> None:
        """Let one of this file's groups count the pages that are read from it."""
        group.counters = counters
        if counters is not None and self.is_outdated():
            counters.paths.add(ReadPath.OLD_FILES)

    def extents(self, device: str) -> list[Extent]:
        """Return where a device's rows are. Raises Abandoned for row groups, which only early releases wrote."""
        if (extents := self.cache.extents.get(key := (self.info.path, device))) is None:
            if device in self.index.row_groups:
                raise Abandoned
            extents = find_extents(self._listed_groups((device,), INT64_MIN, INT64_MAX), device)
            self.cache.extents.put(key, extents, EXTENT_BYTES * (1 + len(extents)) + len(device))
        return extents

    def head(self, group: int) -> MultiDeviceHead:
        """Return the head of the multi-device group with this number."""
        index = self.index
        return cached_head(self.pages, group, index.multi_device_groups[group], index.version)

    def shapes(self, device: str) -> Iterator[tuple[Collection[SeriesKey], int, int]]:
        """Yield (series, row count, value count) of a device for each group that has rows of it."""
        if self.has_device(device):
            for group in self._groups_of(device, INT64_MIN, INT64_MAX):
                yield device_shape(group, group.rows_of(device))

    def device_spans(self) -> list[tuple[str, int, int, int]]:
        """Return (device, first time, last time, rows) for each device of each group."""
        result: list[tuple[str, int, int, int]] = []
        for group in self.multi_device_groups():
            names = names_at(group.names.names, group.devices)
            firsts, lasts = group.spans(np.arange(len(group.devices)))
            result += zip(names, firsts.tolist(), lasts.tolist(), np.diff(group.starts).tolist(), strict=True)
        return result

    def rows_around(self, device: str, low: int, high: int) -> int:
        """Return how many rows a device has in the pages that overlap a time range, without decoding any."""
        return sum([group.count_rows_around(device, low, high) for group in self._groups_of(device, low, high)])

    def row_sources(
        self,
        device: str,
        wanted: Sequence[SeriesKey],
        hidden: Sequence[TimeRangeSet],
        low: int,
        high: int,
        counters: ScanCounters | None,
    ) -> Iterator[DeviceSource]:
        """Yield a row source for each group that has wanted series of a device with low <= time <= high.

        `hidden[i]` are the deleted time ranges of `wanted[i]`.
        """
        for group in self._groups_of(device, low, high):
            self.count_reads(group, counters)
            rows = DeviceSource.of(group, device, wanted, hidden, low, high)
            if rows is not None:
                yield rows


def text_presence(group: MultiDeviceGroup, key: SeriesKey, rows: slice) -> Column | None:
    """Return a column of empty strings that has the nulls of a TEXT column."""
    if key not in group.keys:
        return None
    return Column(DataType.TEXT, TextColumn.full(rows.stop - rows.start, b""), group.presence(key, rows))
