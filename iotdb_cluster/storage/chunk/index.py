"""The index at the end of a chunk file, and the directory of the devices in its multi-device groups."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from functools import cache, cached_property
from itertools import pairwise
from typing import NamedTuple

import msgspec
import numpy as np
from crc32c import crc32c

from iotdb_cluster.common.columns import Array, Int64Array, offsets_of
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.runtime.cancellation import Abandoned, is_inline
from iotdb_cluster.runtime.world import FileSystem, file_checksum
from iotdb_cluster.storage.chunk import layout
from iotdb_cluster.storage.chunk.caches import FileCache
from iotdb_cluster.storage.chunk.file_names import names_of_file
from iotdb_cluster.storage.chunk.pages import FieldReader, PageReader
from iotdb_cluster.storage.codecs.compression import THOROUGH_LEVEL, decode_bytes, encode_bytes
from iotdb_cluster.storage.codecs.ids import pack_nested
from iotdb_cluster.storage.codecs.pages import encode_values
from iotdb_cluster.storage.disk.durable import open_listed_file
from iotdb_cluster.storage.rows.device_names import NAMES_PER_STEP, DeviceNames
from iotdb_cluster.storage.rows.name_lists import NameList
from iotdb_cluster.storage.rows.packed_names import PackedNames
from iotdb_cluster.storage.types import FileInfo

INLINE_DEVICES_MAX = tunable(20_000, tiny_pages=3)  # a larger directory is not loaded on the event loop
LOOKED_UP_DEVICES_MAX = tunable(64, tests=(1,))  # for more devices, groups are found by the range of the names
# A small file is verified as a whole, because an old or foreign one with its name can easily have its size too.
VERIFIED_FILE_BYTES_MAX = 16 * 1024
STARTS_BYTES = 8  # memory per device and group
NAME_INDEX_BYTES = 32  # in addition, unless the names are packed; their strings are shared between files
LOOKUP_BYTES = 32  # in addition, unless the groups list the devices in the order of their numbers


@cache
def _consecutive_numbers() -> Int64Array:
    """Return the read-only device numbers that are shared by all files whose groups list their devices in order."""
    numbers: Int64Array = np.arange(1 << 19)
    numbers.flags.writeable = False
    return numbers


class FileIndex(NamedTuple):
    """The parsed index of a chunk file, which locates its row groups and multi-device groups."""

    version: int
    row_groups: dict[str, list[int]]  # by device, in the order of time
    groups: Array  # GROUP records
    multi_device_groups: list[layout.MultiDeviceRecord]
    directory: tuple[int, ...]  # location of the device directory, if there are multi-device groups


def load_index(files: FileSystem, info: FileInfo, pages: PageReader) -> FileIndex:
    """Read and verify a chunk file's header, trailer and index. Raises CorruptData."""
    path, length = info.path, layout.TRAILER.size + 4
    with open_listed_file(files, path) as file:
        info.check_size(file.size())
        header = file.read(0, layout.HEADER.size)
        trailer = file.read(max(0, info.bytes - length), length)
        is_foreign = info.bytes <= VERIFIED_FILE_BYTES_MAX and file_checksum(file) != info.crc32c
    supported = " or ".join(map(str, layout.VERSIONS))
    if header not in [layout.HEADER.pack(layout.MAGIC, version) for version in layout.VERSIONS]:
        raise CorruptData(f"{path}: not a chunk file of version {supported}: it begins with {header.hex()}")
    if len(trailer) != length or crc32c(trailer[:-4]) != int.from_bytes(trailer[-4:], "little"):
        raise CorruptData(f"{path}: the trailer does not match its checksum")
    offset, packed_bytes, size, crc, version, magic = layout.TRAILER.unpack(trailer[:-4])
    if magic != layout.END_MAGIC or header != layout.HEADER.pack(layout.MAGIC, version):
        raise CorruptData(f"{path}: the trailer has version {version}, but the file begins with {header.hex()}")
    if is_foreign:
        raise CorruptData(f"{path}: does not match its checksum in the manifest")
    fields = FieldReader.of_lz4(pages.read(offset, packed_bytes, crc, "the index"), size, path)
    device_count, group_count, _ = layout.INDEX.unpack(fields.take(layout.INDEX.size))
    names = fields.names(device_count)
    groups = fields.array(layout.GROUP, group_count)
    row_groups: dict[str, list[int]] = {name: [] for name in names}
    for number, device in enumerate(groups["device"].tolist()):
        row_groups[names[device]].append(number)
    if version < layout.MULTI_DEVICE_VERSION:
        return FileIndex(version, row_groups, groups, [], ())
    record_count, *directory = layout.DIRECTORY.unpack(fields.take(layout.DIRECTORY.size))
    records = list(
        map(
            layout.MultiDeviceRecord._make,
            layout.MULTI_DEVICE_RECORD.iter_unpack(fields.take(record_count * layout.MULTI_DEVICE_RECORD.size)),
        )
    )
    return FileIndex(version, row_groups, groups, records, tuple(directory))


class DeviceDirectory:
    """Lists the devices of each multi-device group in a chunk file, and where their rows begin."""

    def __init__(self, names: DeviceNames, devices: Int64Array, counts: Int64Array, sizes: Sequence[int]) -> None:
        """Split the concatenated device numbers and row counts of all groups. Group i has `sizes[i]` devices."""
        bounds = offsets_of(np.array(sizes, np.int64))
        self.names = names
        consecutive = _consecutive_numbers()[: len(devices)]
        self.is_consecutive = len(devices) == len(names) and np.array_equal(devices, consecutive)
        devices = consecutive if self.is_consecutive else devices
        self.devices = np.split(devices, bounds[1:-1])
        self.starts = [offsets_of(part) for part in np.split(counts, bounds[1:-1])]
        self._all_devices, self._bounds = devices, bounds

    @cached_property
    def _by_device(self) -> tuple[Int64Array, Int64Array]:
        """An index (starts, groups) in which the groups of device n are `groups[starts[n]:starts[n + 1]]`."""
        groups = np.repeat(np.arange(len(self.devices)), np.diff(self._bounds))
        starts = offsets_of(np.bincount(self._all_devices, minlength=len(self.names)))
        return starts, groups[np.argsort(self._all_devices, kind="stable")]

    def groups_of(self, device: str) -> list[int]:
        """Return the numbers of the multi-device groups that have rows of a device."""
        number = self.names.find(device)
        if number < 0 or len(self.devices) == 1:
            return [] if number < 0 else [0]
        if self.is_consecutive:
            return [int(self._bounds.searchsorted(number, "right")) - 1]
        starts, groups = self._by_device
        numbers: list[int] = groups[starts.item(number) : starts.item(number + 1)].tolist()
        return numbers

    @cached_property
    def _keys(self) -> Int64Array:
        """The sorted search keys of all entries: the group number in the high 32 bits, the device in the low."""
        return np.repeat(np.arange(len(self.devices)) << 32, np.diff(self._bounds)) | self._all_devices

    def candidate_groups(self, devices: Sequence[str]) -> list[int]:
        """Return the numbers of the multi-device groups that may have rows of any of these devices."""
        if len(self.devices) == 1:
            return [0]
        if len(devices) <= LOOKED_UP_DEVICES_MAX:
            return sorted({number for device in devices for number in self.groups_of(device)})
        lowest, highest = NameList.of(devices).bounds()
        low, high = self.names.count_below(lowest), self.names.count_below(f"{highest}\0")
        if self.is_consecutive:
            return [group for group, (first, end) in enumerate(pairwise(self._bounds)) if first < high and low < end]
        groups = np.arange(len(self.devices)) << 32
        numbers: list[int] = np.flatnonzero(
            self._keys.searchsorted(groups + low) < self._keys.searchsorted(groups + high)
        ).tolist()
        return numbers


def encode_directory(names: Sequence[str], devices: Int64Array, counts: Int64Array, level: int) -> bytes:
    """Serialize a device directory: the sorted names, then the device numbers and row counts of all groups."""
    steps = (names[begin : begin + NAMES_PER_STEP] for begin in range(0, len(names), NAMES_PER_STEP))
    text = b"[%b]" % b",".join([msgspec.json.encode(step)[1:-1] for step in steps])  # other threads run in between
    pages = [
        encode_bytes(text, THOROUGH_LEVEL),
        *(encode_values(DataType.INT64, part, level) for part in (devices, counts)),
    ]
    return struct.pack("<Q", len(text)) + b"".join(map(pack_nested, pages))


def load_directory(index: FileIndex, pages: PageReader) -> tuple[DeviceDirectory, int]:
    """Read a chunk file's device directory. Return it with its size in memory, or raise CorruptData."""
    sizes = [record.devices for record in index.multi_device_groups]
    if sum(sizes) > INLINE_DEVICES_MAX and is_inline():
        raise Abandoned
    offset, length, crc = index.directory
    return _decode_directory(pages.read(offset, length, crc, "the device directory"), sizes, pages.path)


def cache_directory(cache: FileCache, path: str, data: bytes, sizes: Sequence[int]) -> None:
    """Cache a new file's device directory if it is so large that loading it would delay the first query."""
    if sum(sizes) > INLINE_DEVICES_MAX:
        cache.get((path, "directory"), lambda: _decode_directory(data, sizes, path))


def _decode_directory(data: bytes, sizes: Sequence[int], path: str) -> tuple[DeviceDirectory, int]:
    fields = FieldReader(data, path)
    (text_bytes,) = struct.unpack("<Q", fields.take(8))
    codec, version, packed = fields.nested()
    names = names_of_file(packed, lambda: decode_bytes(codec, version, packed, text_bytes), path)
    devices, counts = fields.integers(sum(sizes)), fields.integers(sum(sizes))
    if int(devices.min()) < 0 or int(devices.max()) >= len(names) or int(counts.min()) < 1:
        raise CorruptData(f"{path}: the device directory refers to devices or rows that do not exist")
    directory = DeviceDirectory(names, devices, counts, sizes)
    size = (STARTS_BYTES + (0 if directory.is_consecutive else LOOKUP_BYTES)) * len(devices) + 400 * len(sizes)
    size += names.names.nbytes if isinstance(names.names, PackedNames) else NAME_INDEX_BYTES * len(devices)
    return directory, size
