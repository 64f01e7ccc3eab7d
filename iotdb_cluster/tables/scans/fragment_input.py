"""Reads the input of a fragment from the shards of a data group, as Arrow batches."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import numpy as np
import pyarrow as pa
from msgspec import structs

from iotdb_cluster.common.columns import Column, DictionaryText, Int64Array, offsets_of
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.query.requests import DevicePart
from iotdb_cluster.query.shard_reads.cursors import ReadableShard
from iotdb_cluster.query.shard_reads.rows import groups_of, part_read, part_rows, slice_cells_max
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.storage import DeviceRows, ScanCounters, ValueBounds, scan_cost, scan_devices, scan_shards
from iotdb_cluster.storage.rows.name_lists import name_range
from iotdb_cluster.tables.arrays import ARROW_TYPES, LABEL_TYPE, integer_array, labels_at, to_arrow, to_int64
from iotdb_cluster.tables.catalog import Category
from iotdb_cluster.tables.scans.fragments import DEVICE, FragmentRequest, Spans, deserialize_table
from iotdb_cluster.tables.scans.row_scans import key_of, source_keys, stored_column
from iotdb_cluster.tables.scans.tallies import tally_rows

# More devices are read shard by shard, so that each page is decoded once, ...
SPANNING_DEVICES_MAX = tunable(16, tests=(1,))
SPANNED_BYTES_MAX = MIB  # ... unless the shards share their pages, or their files are this small together
TALLIED_TEXT_SLICES = 3  # read at once, because each call of a tally has a high fixed cost
MEMTABLE_COMPRESSION = 16  # the usual size of a memtable, relative to its file


class InputRegion(NamedTuple):
    """A portion of a fragment's input: a range of the devices of one `DevicePart`, and an inclusive time range."""

    part: int
    devices: range
    low: int
    high: int


@dataclass(frozen=True)
class InputSlice:
    """A batch of rows from one input region, which is converted for DuckDB when that is first needed.

    `indexes` are the positions of its devices in the request. `columns` are the time and the fields among the inputs.
    """

    region: int
    rows: DeviceRows
    indexes: Int64Array
    columns: dict[str, Column]
    source: FragmentInput

    @cached_property
    def batch(self) -> pa.RecordBatch:
        return self.source.batch_of(self)

    @cached_property
    def classes(self) -> pa.RecordBatch | None:
        """The input of the fragment's tally, or None if it has none or the rows do not suit it."""
        return self.source.classes_of(self)

    def parts(self) -> list[InputSlice]:
        """Divide the slice so that the strings of each part have a bounded size once their codes are expanded."""
        size = sum(column.nbytes for column in self.columns.values() if isinstance(column.values, DictionaryText))
        step = max(1, len(self.rows) * 8 * slice_cells_max() // max(1, size))
        if 2 * step > len(self.rows):
            return [self]
        return [self._part(slice(begin, begin + step)) for begin in range(0, len(self.rows), step)]

    def _part(self, kept: slice) -> InputSlice:
        whole = self.rows
        counts = np.diff(whole.starts.clip(kept.start, kept.stop))
        (present,) = counts.nonzero()
        series = [column[kept] for column in whole.columns]
        rows = DeviceRows(whole.devices[present], offsets_of(counts[present]), whole.times[kept], series)
        columns = {name: column[kept] for name, column in self.columns.items()}
        return InputSlice(self.region, rows, self.indexes[present], columns, self.source)

    def regions_after(self, regions: Sequence[InputRegion], row: int) -> list[InputRegion]:
        """Return the regions that remain unread if an ordered scan stops after this row of the slice."""
        region, time = regions[self.region], int(self.rows.times[row])
        device = int(self.rows.devices[self.rows.starts.searchsorted(row, "right") - 1])
        rest = (
            region._replace(devices=region.devices[device : device + 1], low=time + 1),
            region._replace(devices=region.devices[device + 1 :]),
        )
        return [
            *(remaining for remaining in rest if remaining.devices and remaining.low <= remaining.high),
            *regions[self.region + 1 :],
        ]


class _GroupColumn:
    """The group of each device, in the type by which DuckDB groups fastest.

    It hashes neither single bytes nor the rows of a small dictionary that is the only key.
    """

    def __init__(self, groups: Int64Array, is_only_key: bool) -> None:
        is_byte = groups.max() <= np.iinfo(np.uint8).max
        self._groups = groups.astype(np.uint8 if is_byte else np.int32)
        self._is_encoded = is_only_key and not is_byte
        plain = pa.from_numpy_dtype(self._groups.dtype)
        self.type = pa.dictionary(pa.int32(), plain) if self._is_encoded else plain

    def of_runs(self, devices: Int64Array, counts: Int64Array) -> pa.Array:
        """Return the group of `devices[i]` `counts[i]` times."""
        groups = self._groups[devices]
        if self._is_encoded:
            runs = integer_array(np.arange(len(devices), dtype=np.int32).repeat(counts), ClientType.INT32)
            return pa.DictionaryArray.from_arrays(runs, integer_array(groups, ClientType.INT32), safe=False)
        repeated = groups.repeat(counts)
        return pa.Array.from_buffers(self.type, len(repeated), [None, pa.py_buffer(repeated)])


class FragmentInput:
    """Reads the rows that a fragment request selects from a data group's shards."""

    def __init__(
        self,
        shards: Sequence[ReadableShard],
        parts: Sequence[DevicePart],
        request: FragmentRequest,
        counters: ScanCounters,
    ) -> None:
        self._shards, self._parts, self._counters = shards, parts, counters
        fragment = self._fragment = request.fragment
        (devices,) = deserialize_table(request.devices).to_batches()
        self._devices = devices
        numbers = [np.divmod(groups_of(part), devices.num_rows) for part in parts]
        self._spans = [request.spans[span[0]] for span, _ in numbers]
        self._indexes = [indexes for _, indexes in numbers]
        self._labels = {name: devices[name] for name in devices.schema.names[1:]}
        self._groups = _GroupColumn(to_int64(devices[DEVICE]), fragment.is_grouped and not fragment.has_keys)
        columns = [
            (name, LABEL_TYPE if name in self._labels else ARROW_TYPES[column.type])
            for name, column in fragment.inputs.items()
        ]
        self.schema = pa.schema([(DEVICE, self._groups.type), *columns])
        self._keys = {
            name: source_keys(column) for name, column in fragment.inputs.items() if column.category is Category.FIELD
        }

    def regions(self) -> list[InputRegion]:
        """Return the whole input as regions, which also cover the shards of other data groups."""
        return [
            InputRegion(number, range(len(part.devices)), max(low, part.visible_from), high)
            for number, part in enumerate(self._parts)
            for low, high in self._spans[number]
        ]

    def regions_by_shard(self) -> list[InputRegion]:
        """Return the whole input as regions that no other data group has a row of: one shard, or adjacent ones."""
        regions = []
        for region in interruptible(self.regions()):
            spans: Spans = []
            span_bytes = 0
            span_files: set[str] = set()
            for shard in self._shards:
                if (low := max(region.low, shard.low)) > (high := min(region.high, shard.high)):
                    continue
                snapshot = shard.reader.snapshot
                size = sum(file.info.bytes for file in snapshot.files if file.info.path not in span_files)
                size += sum(memtable.bytes for memtable in snapshot.memtables) // MEMTABLE_COMPRESSION
                is_cheap = len(region.devices) <= SPANNING_DEVICES_MAX or span_bytes + size <= SPANNED_BYTES_MAX
                if is_cheap and spans and spans[-1][1] == low - 1:
                    low = spans.pop()[0]
                else:
                    span_bytes = 0
                    span_files.clear()
                spans.append((low, high))
                span_bytes += size
                span_files.update(file.info.path for file in snapshot.files)
            regions += [region._replace(low=low, high=high) for low, high in spans]
        return regions

    def exceeds_cost(self, rows: int) -> bool:
        """Return whether reading the whole input may visit more than this many rows."""
        for part, _, low, high in self.regions():
            read = part_read(self._shards, self._parts[part], (low, high), self._counters)
            rows -= scan_cost(read, rows)
        return rows < 0

    def encode_regions(self, regions: Sequence[InputRegion]) -> list[tuple[list[int], Spans]]:
        """Convert regions to the (device indexes, time ranges) pairs of `FragmentResponse.unread`."""
        spans: dict[tuple[int, range], Spans] = {}
        for part, devices, low, high in regions:
            times = spans.setdefault((part, devices), [])
            times.append((times.pop()[0] if times and times[-1][1] == low - 1 else low, high))
        return [
            (self._indexes[part][devices.start : devices.stop].tolist(), times)
            for (part, devices), times in spans.items()
        ]

    def slices(self, regions: Sequence[InputRegion], *, ordered: bool) -> Iterator[InputSlice]:
        """Yield the rows region by region; if `ordered`, by device and time within each, which is slower."""
        for number, region in interruptible(enumerate(regions)):
            for rows in self._scan(region, ordered):
                indexes = self._indexes[region.part][rows.devices + region.devices.start]
                series = dict(zip(map(key_of, self._parts[region.part].measurements), rows.columns, strict=True))
                inputs = self._fragment.stored_inputs
                columns = {name: stored_column(column, rows.times, series) for name, column in inputs.items()}
                yield InputSlice(number, rows, indexes, columns, self)

    def _scan(self, region: InputRegion, ordered: bool) -> Iterator[DeviceRows]:
        part = self._parts[region.part]
        decoded = {key for keys in self._keys.values() for key in keys}
        bounds = [
            ValueBounds(number, *pair, item.decimals)
            for name, pair in self._fragment.bounds.items()
            for number, item in enumerate(part.measurements)
            if key_of(item) in self._keys[name]
        ]
        bounds += [
            ValueBounds(number, patterns=patterns)
            for name, patterns in (self._fragment.patterns or {}).items()
            for number, item in enumerate(part.measurements)
            if key_of(item) in self._keys[name]
        ]
        part = structs.replace(part, devices=name_range(part.devices, region.devices.start, region.devices.stop))
        read = part_read(self._shards, part, (region.low, region.high), self._counters)
        read.with_times = any(column.category is Category.TIME for column in self._fragment.inputs.values())
        read.presence_only = [number for number, item in enumerate(part.measurements) if key_of(item) not in decoded]
        read.bounds = bounds
        has_strings = any(not column.type.stored_type.width for column in self._fragment.stored_inputs.values())
        if self._fragment.tally and has_strings and not ordered:
            read.slice_cells *= TALLIED_TEXT_SLICES
            read.takes_codes = True
        return part_rows(read, part, scan_devices if ordered else scan_shards)

    def batch_of(self, piece: InputSlice) -> pa.RecordBatch:
        counts = np.diff(piece.rows.starts)
        arrays = [self._groups.of_runs(piece.indexes, counts)]
        arrays += [
            labels_at(self._labels[name], piece.indexes, counts)
            if name in self._labels
            else to_arrow(piece.columns[name], column.type)
            for name, column in self._fragment.inputs.items()
        ]
        return pa.RecordBatch.from_arrays(arrays, schema=self.schema)

    def classes_of(self, piece: InputSlice) -> pa.RecordBatch | None:
        if not (tally := self._fragment.tally):
            return None
        return tally_rows(tally, self._devices, piece.indexes, np.diff(piece.rows.starts), piece.columns)
