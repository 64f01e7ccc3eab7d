"""The device directory of a chunk file: which devices each group has, and where their rows begin.

An *entry* is one device of one group. Entries are numbered through all groups, and so are their rows. Three arrays
describe them, and each is stored only if the records of the groups do not imply it:

* `starts`: the first row of each entry, followed by the number of all rows;
* `by_group`: group number * names + device number, for each entry;
* `by_device`: device number * groups + group number, sorted.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.columns import Int64Array, offsets_of
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.storage.chunk import layout
from iotdb_cluster.storage.chunk.directory_blocks import AscendingIntegers, BlockReader, append_integers
from iotdb_cluster.storage.chunk.file_names import FileNames, NamesRecord
from iotdb_cluster.storage.chunk.pages import FieldReader
from iotdb_cluster.storage.rows.device_names import NO_DEVICES, DeviceNames, number_range
from iotdb_cluster.storage.rows.name_lists import NameList

SMALL_GROUP_DEVICES_MAX = tunable(4_096, tiny_pages=0)  # decoding these at once costs no more than a part
LOOKED_UP_DEVICES_MAX = tunable(64, tests=(1,))  # for more devices, groups are found by the range of the names


def encode_directory(
    names: tuple[bytes, bytes], devices: Int64Array, counts: Int64Array, sizes: Sequence[int]
) -> tuple[bytes, bytes]:
    """Return the blocks of a directory, and its part of the file's index.

    `names` is the result of `encode_names`. `devices` and `counts` are the device number and the row count of each
    entry. Group i has `sizes[i]` entries.
    """
    name_blocks, names_record = names
    section = bytearray(name_blocks)
    _, name_count, _ = layout.DIRECTORY_NAMES.unpack_from(names_record)
    bounds = offsets_of(np.array(sizes, np.int64))
    firsts, lasts = devices[bounds[:-1]], devices[bounds[1:] - 1]
    is_regular = np.minimum.reduceat(counts, bounds[:-1]) == np.maximum.reduceat(counts, bounds[:-1])
    arrays = [NO_DEVICES if is_regular.all() else offsets_of(counts), NO_DEVICES, NO_DEVICES]
    if not np.array_equal(lasts - firsts + 1, sizes):
        groups = np.arange(len(sizes)).repeat(sizes)
        arrays[1:] = groups * name_count + devices, np.sort(devices * len(sizes) + groups)
    records = map(layout.DIRECTORY_GROUP.pack, firsts.tolist(), lasts.tolist(), is_regular.tolist())
    index = b"".join([names_record, *records, *(append_integers(section, values) for values in arrays)])
    return bytes(section), index


class GroupEntries(NamedTuple):
    """What the index says about the entries of one group."""

    device_count: int
    row_count: int
    first_device: int
    last_device: int
    is_regular: bool  # all devices have equally many rows
    first_entry: int = 0
    first_row: int = 0
    first_key: int = 0  # what `by_group` adds to the numbers of its devices

    @property
    def is_range(self) -> bool:
        """Whether the group has all devices from its first to its last."""
        return self.last_device - self.first_device + 1 == self.device_count


class DirectoryIndex:
    """The part of a file's index that describes its directory. See `BlockReader` for `section`."""

    def __init__(
        self, fields: FieldReader, records: Sequence[layout.MultiDeviceRecord], section: int | bytes, path: str
    ) -> None:
        """Parse the index from `encode_directory`. Raises CorruptData."""
        self.section = section
        self.names = NamesRecord.parse(fields)
        self.groups: list[GroupEntries] = []
        entries = rows = 0
        stored = layout.DIRECTORY_GROUP.iter_unpack(fields.take(len(records) * layout.DIRECTORY_GROUP.size))
        for record, (first, last, is_regular) in zip(records, stored, strict=True):
            key = len(self.groups) * self.names.length
            self.groups.append(GroupEntries(record.devices, record.rows, first, last, is_regular, entries, rows, key))
            entries += record.devices
            rows += record.rows
        self.starts = AscendingIntegers.parse("row offsets", fields)
        self.by_group = AscendingIntegers.parse("device numbers", fields)
        self.by_device = AscendingIntegers.parse("group numbers", fields)
        if not self._is_valid(entries):
            raise CorruptData(f"{path}: the device directory refers to devices or rows that do not exist")

    def _is_valid(self, entries: int) -> bool:
        if not all(part.block_length for part in (self.names, self.starts, self.by_group, self.by_device)):
            return False
        return all(
            group.first_device < group.first_device + group.device_count <= group.last_device + 1 <= self.names.length
            and (group.row_count % group.device_count == 0 if group.is_regular else self.starts.length == entries + 1)
            and (group.is_range or self.by_group.length == self.by_device.length == entries)
            for group in self.groups
        )

    @cached_property
    def device_bounds(self) -> tuple[Int64Array, Int64Array]:
        """The first and the last device number of each group."""
        firsts = np.array([group.first_device for group in self.groups])
        return firsts, np.array([group.last_device for group in self.groups])


class DeviceDirectory:
    """Finds devices in the groups of a file. It keeps no decoded blocks, and creating one reads nothing."""

    def __init__(self, index: DirectoryIndex, reader: BlockReader) -> None:
        self.index = index
        self.reader = reader
        self.names = FileNames(reader, index.names)

    def groups_of(self, device: str) -> list[int]:
        """Return the numbers of the groups that have rows of a device."""
        number = self.names.find(device)
        return [] if number < 0 else self._groups_between(number, number + 1)

    def candidate_groups(self, devices: Sequence[str]) -> list[int]:
        """Return the numbers of the groups that may have rows of any of these devices."""
        if len(devices) == 1:
            return self.groups_of(devices[0])
        if len(self.index.groups) == 1 and len(devices) > 1:
            return [0]
        if len(devices) <= LOOKED_UP_DEVICES_MAX:
            return sorted({number for device in devices for number in self.groups_of(device)})
        lowest, highest = NameList.of(devices).bounds()
        return self._groups_between(self.names.count_below(lowest), self.names.count_below(f"{highest}\0"))

    def _groups_between(self, low: int, high: int) -> list[int]:
        """Return the groups that have a device with low <= number < high. For a long range, others may be included."""
        count = len(self.index.groups)
        if count == 1:
            return [0]
        keys = self.index.by_device
        if keys.length and high - low <= keys.block_length:
            begin, end = (keys.count_below(self.reader, number * count) for number in (low, high))
            return sorted(set((keys.part(self.reader, begin, end) % count).tolist()))
        firsts, lasts = self.index.device_bounds
        numbers: list[int] = ((firsts < high) & (lasts >= low)).nonzero()[0].tolist()
        return numbers


class GroupDevices:
    """The devices of one group of a file and their rows: that part of `DeviceSetRows`. Methods raise CorruptData.

    `devices` and `starts` decode the whole group on first use, and the methods only the blocks that they need.
    """

    _devices: Int64Array | None = None
    _starts: Int64Array | None = None

    def __init__(self, names: DeviceNames, entries: GroupEntries, directory: DeviceDirectory | None = None) -> None:
        """A regular range of devices needs no `directory`."""
        self.names = names
        self.device_count = entries.device_count
        self.row_count = entries.row_count
        self.device_bounds = entries.first_device, entries.last_device
        self._entries = entries
        self._number_blocks = None if entries.is_range else directory
        self._start_blocks = None if entries.is_regular else directory

    @property
    def devices(self) -> Int64Array:
        if self._devices is None:
            self._devices = self._numbers(0, self.device_count)
        return self._devices

    @property
    def starts(self) -> Int64Array:
        if self._starts is None:
            self._starts = self._first_rows(0, self.device_count + 1)
        return self._starts

    def devices_between(self, low: int, high: int) -> tuple[int, Int64Array]:
        begin = self._count_below(low)
        return begin, self._numbers(begin, self._count_below(high))

    def numbers_at(self, indexes: Int64Array) -> Int64Array:
        if (blocks := self._number_blocks) is None:
            return indexes + self._entries.first_device
        if self._devices is not None or self._needs_all(indexes):
            return self.devices[indexes]
        return blocks.index.by_group.take(blocks.reader, indexes + self._entries.first_entry) - self._entries.first_key

    def row_bounds(self, indexes: Int64Array) -> tuple[Int64Array, Int64Array]:
        if (blocks := self._start_blocks) is None:
            rows = self.row_count // self.device_count
            begins = indexes * rows
            return begins, begins + rows
        if self._starts is not None or self._needs_all(indexes):
            return self.starts[indexes], self.starts[1:][indexes]
        entries = np.concatenate((indexes, indexes + 1)) + self._entries.first_entry
        bounds = blocks.index.starts.take(blocks.reader, entries) - self._entries.first_row
        return bounds[: len(indexes)], bounds[len(indexes) :]

    def rows_of(self, device: str) -> slice:
        """Return the rows of one of the group's devices."""
        index = self._count_below(self.names.find(device))
        if self._start_blocks is None:
            rows = self.row_count // self.device_count
            return slice(index * rows, (index + 1) * rows)
        return slice(*self._first_rows(index, index + 2).tolist())

    def _needs_all(self, indexes: Int64Array) -> bool:
        return self.device_count <= SMALL_GROUP_DEVICES_MAX or not 0 < 2 * len(indexes) < self.device_count

    def _count_below(self, number: int) -> int:
        """Return how many of the group's devices have a lower number."""
        entries = self._entries
        if (blocks := self._number_blocks) is None or not entries.first_device < number <= entries.last_device:
            return min(max(0, number - entries.first_device), self.device_count)
        return blocks.index.by_group.count_below(blocks.reader, entries.first_key + number) - entries.first_entry

    def _numbers(self, begin: int, end: int) -> Int64Array:
        """Return `devices[begin:end]`."""
        entries = self._entries
        if (blocks := self._number_blocks) is None:
            return number_range(entries.first_device + begin, entries.first_device + end)
        numbers = blocks.index.by_group.part(blocks.reader, entries.first_entry + begin, entries.first_entry + end)
        numbers -= entries.first_key
        if len(numbers) and (numbers.item(0) < entries.first_device or numbers.item(-1) > entries.last_device):
            raise blocks.reader.corruption("refers to devices that do not exist")
        return numbers

    def _first_rows(self, begin: int, end: int) -> Int64Array:
        """Return `starts[begin:end]`, which must not be empty."""
        entries = self._entries
        if (blocks := self._start_blocks) is None:
            rows = self.row_count // self.device_count
            return np.arange(begin * rows, end * rows, rows)
        starts = blocks.index.starts.part(blocks.reader, entries.first_entry + begin, entries.first_entry + end)
        starts -= entries.first_row
        rows_before, rows_after = starts.item(0), self.row_count - starts.item(-1)
        is_complete = (begin > 0 or not rows_before) and (end <= self.device_count or not rows_after)
        if rows_before < 0 or rows_after < 0 or not is_complete:
            raise blocks.reader.corruption(f"does not match a group of {self.row_count} rows")
        return starts
