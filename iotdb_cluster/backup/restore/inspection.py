"""Checks that the files of a backup's shard fit their target, and counts their points, mostly from metadata."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Hashable, Sequence
from functools import cached_property
from itertools import compress

import numpy as np

from iotdb_cluster.common.columns import Int64Array, factorize
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.common.shard_keys import BUCKETS_MAX
from iotdb_cluster.data.entries import InstalledCounts
from iotdb_cluster.meta import DatabaseRecord
from iotdb_cluster.partition.buckets import BucketLayout, FirstDevices, bucket_hashes
from iotdb_cluster.schema import MeasurementSet, SchemaTree
from iotdb_cluster.storage import ShardReader
from iotdb_cluster.storage.chunk.file_names import FileNames
from iotdb_cluster.storage.chunk.multi_device_reader import MultiDeviceGroup
from iotdb_cluster.storage.chunk.reader import ChunkFile
from iotdb_cluster.storage.read.inventory import Inventory
from iotdb_cluster.storage.read.point_count import count_by_measurement, count_device_points
from iotdb_cluster.storage.rows.device_names import DeviceNames
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.tables.layout import ROW_MARKER

KEPT_DEVICES_MAX = 4_000_000  # of recent lists of names, at up to 20 bytes each


class _ListedDevices:
    """What the backup says about each device in a file's list of names."""

    def __init__(self, names: Sequence[str], inspector: ShardInspector) -> None:
        self.sets, self.set_numbers = factorize(list(map(inspector.schema.measurements, names)))
        self.hashes = np.array(bucket_hashes(inspector.database, names), np.int32)
        self.cutoffs = inspector.cutoffs(names)


class ShardInspector:
    """Inspects the standalone files of one database of a backup, before they are renamed. Methods block.

    `fields` and `valid_from` are as for a `RowReader`.
    """

    def __init__(
        self,
        database: DatabaseRecord,
        schema: SchemaTree,
        fields: Collection[str] | None,
        valid_from: Callable[[str], int] | None,
    ) -> None:
        self.database = database
        self.schema = schema
        self._fields = fields
        self._valid_from = valid_from
        self._lists: dict[Hashable, _ListedDevices] = {}  # replaced instead of changed, because threads share it

    def cutoffs(self, names: Sequence[str]) -> Int64Array:
        """Return the oldest unexpired timestamp of each device."""
        if self._valid_from is None:
            return np.full(len(names), INT64_MIN)
        return np.fromiter((max(self._valid_from(name), INT64_MIN) for name in names), np.int64)

    def groups_of(self, files: Sequence[ChunkFile]) -> list[InspectedGroup]:
        """Return the groups of some files, for the other methods."""
        groups = []
        for file in files:
            by_names: dict[DeviceNames, _ListedDevices] = {}
            for group in file.multi_device_groups():
                if group.names not in by_names:
                    by_names[group.names] = self._listed(file, group.names)
                groups.append(InspectedGroup(group, by_names[group.names]))
        return groups

    def _listed(self, file: ChunkFile, names: DeviceNames) -> _ListedDevices:
        """Look up a list of devices. The files of a stable fleet have the same one, so it is kept."""
        if not isinstance(names, FileNames):
            return _ListedDevices(names.names, self)
        digest = file.directory().index.names.digest
        if (listed := self._lists.get(digest)) is None:
            listed = _ListedDevices(list(names.names), self)
            kept_devices = sum(len(other.hashes) for other in self._lists.values()) + len(names)
            has_room = kept_devices <= KEPT_DEVICES_MAX and len(self._lists) < BUCKETS_MAX
            self._lists = {**(self._lists if has_room else {}), digest: listed}
        return listed

    def count(self, original: ShardReader, groups: Sequence[InspectedGroup]) -> InstalledCounts:
        """Count the points of a shard as the backup has it, so that a comparison covers all changes to its files."""
        live = count_by_measurement(original)
        if all(group.is_expired is False for group in groups):
            expired = Counter[str]()
        else:
            expired = live if all(group.is_expired for group in groups) else self._count_expired(original)
        if self._fields is None:
            return InstalledCounts(live.total(), live.total(), 0, expired.total())
        points = sum(live[name] for name in self._fields if name != ROW_MARKER)
        return InstalledCounts(live.total(), points, live[ROW_MARKER], expired[ROW_MARKER])

    def _count_expired(self, reader: ShardReader) -> Counter[str]:
        names = Inventory([reader]).names
        cutoffs = self.cutoffs(names)
        expired = Counter[str]()
        for cutoff in np.unique(cutoffs[cutoffs > INT64_MIN]).tolist():
            expired.update(count_device_points(reader, list(compress(names, cutoffs == cutoff)), cutoff - 1))
        return expired


class InspectedGroup:
    """A group of a chunk file, with what the backup says about its devices."""

    def __init__(self, rows: MultiDeviceGroup, listed: _ListedDevices) -> None:
        self.rows = rows
        self._listed = listed

    def is_declared(self) -> bool:
        """Return whether the schema has every series that has a point here, with the same type."""
        numbers = self._listed.set_numbers[self.rows.devices]
        used = np.flatnonzero(np.bincount(numbers)).tolist()
        for key in self.rows.keys:
            lacking = [number for number in used if not _declares(self._listed.sets[number], key)]
            if lacking and self.rows.cell_counts(key)[np.isin(numbers, lacking)].any():
                return False
        return True

    def is_in_bucket(self, bucket: int, layout: BucketLayout, first_devices: FirstDevices) -> bool:
        """Return whether reads and writes will always look for all of the devices in this bucket."""
        if layout.buckets == 1:
            return True
        hashes = self._listed.hashes[self.rows.devices].tolist()
        is_final = not first_devices.unplaced(hashes, layout)
        return is_final and bool(np.all(first_devices.buckets_of(hashes, layout) == bucket))

    @cached_property
    def is_expired(self) -> bool | None:
        """Whether the rows are past their TTLs, or None if only some of them may be."""
        cutoffs = self._listed.cutoffs[self.rows.devices]
        if cutoffs.max() <= self.rows.first_time:
            return False
        return True if cutoffs.min() > self.rows.last_time else None


def _declares(measurements: MeasurementSet, key: SeriesKey) -> bool:
    declaration = measurements.items.get(key[0])
    return declaration is not None and declaration.type == key[1]
