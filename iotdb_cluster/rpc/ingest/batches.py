"""Decodes many records or small tablets into a few blocks of many devices.

All items advance through their values together, one cell per step. Then the cells of all blocks are copied to packed
rows at once, so the Python code runs per position in a row, and neither per row nor per column of each block.
Items that turn out to be irregular go to the readers in `values`, which have the error messages.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import compress, pairwise, repeat
from typing import Any, NamedTuple, cast

import numpy as np

from iotdb_cluster.common.blocks import NULL, Block, Devices, RowBlock, devices_of
from iotdb_cluster.common.columns import Array, BoolArray, Int64Array, TextColumn, offsets_of, pick
from iotdb_cluster.common.limits import MIB, TABLET_COLUMNS_MAX
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.rpc.codec.wire import Buffer
from iotdb_cluster.rpc.ingest.layouts import RowGrouping, RowLayout, RowLayoutCache
from iotdb_cluster.rpc.ingest.lists import Extents, unaligned
from iotdb_cluster.rpc.ingest.record_formats import has_valid_strings
from iotdb_cluster.rpc.ingest.row_order import device_keys
from iotdb_cluster.rpc.ingest.values import InsertCall, RecordReader, add_tablet, loggable

BATCH_ITEMS_MIN = 8  # fewer irregular items are faster to read one by one
BATCH_ITEMS_MAX = 16_384  # these two bound the temporary arrays, and the time for which one call holds the GIL
BATCH_BYTES_MAX = 2 * MIB
SMALL_TABLET_ROWS_MAX = 128  # larger tablets get a block of their own
_PADDING = 16  # zero bytes after the values, so that reads near the end stay within the buffer
_INVALID = 1 << 40  # a width that leads beyond any frame
_WIDTHS = np.full(256, _INVALID, np.int64)  # by type code: size of a value, or of a string's length prefix
_WIDTHS[list(ClientType)] = [kind.stored_type.width or 4 for kind in ClientType]
_WIDTHS[NULL] = 0
_STEPS = _WIDTHS + 1  # from one type byte of a record to the next, without a string's contents
_IS_TEXT = np.zeros(256, np.bool_)
_IS_TEXT[list(ClientType)] = [kind.stored_type is DataType.TEXT for kind in ClientType]
type _NameLists = Sequence[tuple[str, ...]]


class RecordLists(NamedTuple):
    """The lists of an insertRecords call, all of one length."""

    devices: Sequence[str]
    names: _NameLists
    values: Extents
    times: Int64Array


class TabletLists(NamedTuple):
    """The lists of an insertTablets call, all of one length."""

    devices: Sequence[str]
    names: _NameLists
    values: Extents
    times: Extents
    codes: Sequence[tuple[int, ...]]
    sizes: Int64Array


class _Section:
    """A padded copy of the values of some items. Offsets are relative to it; `end` is beyond every item."""

    def __init__(self, frame: Buffer, values: Extents) -> None:
        first, last = int(values.starts[0]), int(values.stops[-1])
        self.data = b"".join((memoryview(frame)[first:last], bytes(_PADDING)))
        self.starts, self.stops, self.end = values.starts - first, values.stops - first, last - first + 1
        self.bytes = np.frombuffer(self.data, np.uint8)
        self.lengths = unaligned(self.data, ">u4")

    def strings(self, offsets: Int64Array) -> TextColumn:
        """Return the length-prefixed strings at these offsets."""
        return TextColumn.gather(self.data, offsets + 4, self.lengths[offsets].astype(np.int64))

    def invalid_strings(self, offsets: Int64Array, codes: Array) -> Int64Array:
        """Return the indexes of the cells that should be UTF-8 and are not."""
        cells = np.flatnonzero(_IS_TEXT[codes] & (codes != ClientType.BLOB))
        strings = self.strings(offsets[cells])
        if not strings.utf8_error():
            return cells[:0]
        return cells[[text.decode(errors="ignore").encode() != text for text in strings.tolist()]]


def _batches(values: Extents, start: int, stop: int) -> Iterator[slice]:
    """Split the items from `start` to `stop` into slices of bounded count and size."""
    while start < stop:
        end = min(stop, start + BATCH_ITEMS_MAX)
        if values.stops[end - 1] - values.starts[start] > BATCH_BYTES_MAX:
            end = max(start + 1, int(values.stops.searchsorted(values.starts[start] + BATCH_BYTES_MAX)))
        yield slice(start, end)
        start = end


def _lengths(lists: Sequence[Sequence[Any]]) -> Int64Array:
    return np.fromiter(map(len, lists), np.int64, len(lists))


def _packed_blocks(
    section: _Section, grouping: RowGrouping, offsets: Int64Array, codes: Array, times: Int64Array
) -> list[RowBlock]:
    """Build the blocks, with a device name per row. `offsets` (of values) and `codes` have an element per cell."""
    forms, named, columns, _, _ = grouping.place_cells()
    data = bytearray().join([form.null_row * size for form, size in zip(forms, grouping.sizes.tolist(), strict=True)])
    row_offsets = offsets_of(np.array([len(form.null_row) for form in forms]).repeat(grouping.sizes))
    unaligned(data, ">i8")[row_offsets[:-1]] = times.take(grouping.order)
    heads = grouping.per_cell(row_offsets[:-1]) + np.concatenate([form.heads for form in forms]).take(columns)
    output = np.frombuffer(data, np.uint8)
    output[heads] = codes
    heads += 1
    widths = _WIDTHS.take(codes)
    for width, dtype in ((8, "u8"), (4, "u4")):
        cells = (widths == width).nonzero()[0]
        unaligned(data, dtype)[heads.take(cells)] = unaligned(section.data, dtype)[offsets.take(cells)]
    cells = (widths == 1).nonzero()[0]
    output[heads.take(cells)] = section.bytes.take(offsets.take(cells)) == 1
    edges = row_offsets.take([*(start for start, _ in grouping.bounds), len(times)])
    strings, string_edges = b"", [0] * len(edges)
    if any(form.shape.has_text for form in forms):
        cells = _IS_TEXT.take(codes).nonzero()[0]
        cells = cells.take(heads.take(cells).argsort())
        column = section.strings(offsets.take(cells))
        strings, string_edges = column.packed(), column.offsets.take(heads.take(cells).searchsorted(edges)).tolist()
    has_nulls, view = NULL in codes.tobytes(), memoryview(data)
    return [
        RowBlock(
            devices_of(grouping.devices[slice(*rows)]),
            form.shape,
            view[slice(*extent)],
            strings[slice(*string_extent)],
            has_nulls or cell_order is not None,
            cell_order,
        )
        for form, cell_order, rows, extent, string_extent in zip(
            forms, named, grouping.bounds, pairwise(edges.tolist()), pairwise(string_edges), strict=True
        )
    ]


# --- records ----------------------------------------------------------------------------------------------------------


def read_records(
    insert: InsertCall, frame: Buffer, call: RecordLists, reader: RecordReader, layouts: RowLayoutCache
) -> None:
    """Add all records of a call to `insert`."""
    for batch in _batches(call.values, 0, len(call.devices)):
        records = call if batch.stop - batch.start == insert.count else RecordLists(*(field[batch] for field in call))  # type: ignore[arg-type]
        irregular: Sequence[int] = range(len(records.devices))
        block = _uniform_block(frame, records, reader)
        if block is not None:
            insert.blocks.append(block)
            insert.block_items += range(batch.start, batch.stop)
            continue
        if len(records.devices) >= BATCH_ITEMS_MIN:
            irregular = _read_mixed_records(insert, frame, records, batch.start, layouts)
        for row in irregular:
            start, stop = records.values.of(row)
            device, names, time = records.devices[row], records.names[row], int(records.times[row])
            reader.add(insert, batch.start + row, device, names, frame[start:stop], time)


def _uniform_block(frame: Buffer, records: RecordLists, reader: RecordReader) -> Block | None:
    """Return one block of packed rows if all records have the same measurements and types, and no nulls."""
    devices, names, values, times = records
    if names[0] != names[-1] or names.count(names[0]) != len(names):
        return None
    start, stop = values.of(0)
    row_format = reader.format_of(names[0], frame[start:stop])
    block = None if row_format is None else row_format.pack_all(devices_of(devices), frame, values, times)
    return loggable(block) if block is not None and has_valid_strings(block) else None


def _walk_records(section: _Section, counts: Int64Array) -> tuple[Int64Array, BoolArray]:
    """Return the offset of each cell's type byte, record after record, and which records end where they should."""
    first_cells = offsets_of(counts)
    heads = np.empty(first_cells[-1], np.int64)
    order = (-counts).argsort(kind="stable")  # so that the records with cells left are a prefix
    offsets, cells, lengths = section.starts.take(order), first_cells.take(order), section.lengths[1:]
    for position, active in enumerate((len(counts) - np.bincount(counts).cumsum()[:-1]).tolist()):
        current = offsets[:active]
        heads[position:][cells[:active]] = current
        codes = section.bytes.take(current, mode="clip")  # the padding beyond the end is not a string type
        strings = _IS_TEXT.take(codes).nonzero()[0]
        if len(strings):
            starts = current.take(strings)
            current[strings] = starts + lengths[starts]
        current += _STEPS.take(codes)
    complete = np.empty(len(counts), np.bool_)
    complete[order] = offsets == section.stops[order]
    return heads, complete


def _read_mixed_records(
    insert: InsertCall, frame: Buffer, records: RecordLists, first_item: int, cache: RowLayoutCache
) -> list[int]:
    """Add the valid, typed records to `insert`, and return the indexes of the other records.

    `first_item` is the index of the first record within the client's call.
    """
    devices, names, values, times = records
    section, counts = _Section(frame, values), _lengths(names)
    counts[counts > np.minimum(values.stops - values.starts, TABLET_COLUMNS_MAX)] = 0  # these are refused later
    heads, regular = _walk_records(section, counts)
    codes, first_cells = section.bytes.take(heads, mode="clip"), offsets_of(counts)
    bounds = first_cells.tolist()
    layouts = cache.of(names, list(map(codes.tobytes().__getitem__, map(slice, bounds, bounds[1:]))))
    if not all(layouts):
        regular &= np.fromiter(map(bool, layouts), np.bool_, len(layouts))
    while len(rows := regular.nonzero()[0]):
        cells: slice | Int64Array = slice(None)
        regular_layouts, regular_devices = cast(Sequence[RowLayout], layouts), devices
        if len(rows) < len(regular) or NULL in codes.tobytes():
            cells = (regular.repeat(counts) & (codes != NULL)).nonzero()[0]
            regular_layouts, regular_devices = pick(regular_layouts, rows), pick(devices, rows)
        grouping, offsets = RowGrouping(regular_layouts, regular_devices, times[rows]), heads[cells] + 1
        blocks = _packed_blocks(section, grouping, offsets, codes[cells], times[rows])
        # Strings are checked last, when they have been gathered anyway. If some are invalid, repeat without their rows.
        is_ascii = all(bytes(block.strings).isascii() for block in blocks)
        if is_ascii or not len(invalid := section.invalid_strings(offsets, codes[cells])):
            insert.blocks += map(loggable, blocks)
            insert.block_items += (first_item + rows.take(grouping.order)).tolist()
            break
        regular[rows.repeat(grouping.counts)[invalid]] = False
    return np.flatnonzero(~regular).tolist()


# --- tablets ----------------------------------------------------------------------------------------------------------


def read_tablets(insert: InsertCall, frame: Buffer, call: TabletLists, layouts: RowLayoutCache) -> None:
    """Add all tablets of a call to `insert`. Small ones share blocks."""
    is_large = call.sizes > SMALL_TABLET_ROWS_MAX
    # A large tablet may come after small ones that followed it, unless its device occurs again.
    barriers: list[int] = []
    if is_large.any():
        _, numbers, occurrences = np.unique(device_keys(call.devices), return_inverse=True, return_counts=True)
        barriers = np.flatnonzero(is_large & (occurrences[numbers] > 1)).tolist()
    start = 0
    for stop in [*barriers, len(is_large)]:
        singles: list[int] = []
        for batch in _batches(call.values, start, stop):
            small = batch.start + np.flatnonzero(~is_large[batch])
            if len(small) >= BATCH_ITEMS_MIN:
                singles = _read_small_tablets(insert, frame, call, small, layouts)
                singles += (batch.start + np.flatnonzero(is_large[batch])).tolist()
            else:
                singles = list(range(batch.start, batch.stop))
            _add_tablets(insert, frame, call, singles)
        _add_tablets(insert, frame, call, range(stop, min(stop + 1, len(is_large))))
        start = stop + 1


def _add_tablets(insert: InsertCall, frame: Buffer, call: TabletLists, items: Sequence[int]) -> None:
    devices, names, values, times, codes, sizes = call
    for item in items:
        extents = values.of(item), times.of(item)
        add_tablet(insert, item, frame, devices[item], names[item], codes[item], *extents, int(sizes[item]))


class _TabletCells:
    """Locates the cells of small tablets. They are numbered tablet after tablet, and in a tablet row after row."""

    def __init__(self, section: _Section, codes: Array, counts: Int64Array, sizes: Int64Array) -> None:
        """Locate all cells. Tablet i has `counts[i]` columns and `sizes[i]` rows; `codes` has each column's type."""
        self._section, self._counts, self._sizes = section, counts, sizes
        self._first_columns, self.first_cells = offsets_of(counts), offsets_of(counts * sizes)
        row_counts = counts.repeat(sizes)
        first_cells = offsets_of(row_counts)
        first_columns = self._first_columns[:-1].repeat(sizes)
        self._columns = np.arange(first_cells[-1]) - (first_cells[:-1] - first_columns).repeat(row_counts)
        self._rows = (np.arange(len(row_counts)) - offsets_of(sizes)[:-1].repeat(sizes)).repeat(row_counts)
        self.codes = codes[self._columns]
        self.offsets = np.zeros(len(self.codes), np.int64)
        self.valid: BoolArray = np.ones(len(self.codes), np.bool_)
        self._next = section.starts.copy()
        self._walk_values(codes)
        if (self._next < section.stops).any():
            self._walk_bitmaps()
        self.complete: BoolArray = self._next == section.stops

    def _walk_values(self, codes: Array) -> None:
        """Compute the offset of every value, advancing through all tablets one column at a time."""
        section, offsets, counts, sizes = self._section, self._next, self._counts, self._sizes
        starts = np.zeros(len(codes), np.int64)
        widths = np.where(_IS_TEXT[codes], 0, _WIDTHS[codes])
        for position in range(int(counts.max())):
            tablets = np.flatnonzero(counts > position)
            columns = self._first_columns[tablets] + position
            starts[columns] = offsets[tablets]
            offsets[tablets] = np.minimum(offsets[tablets] + widths[columns] * sizes[tablets], section.end)
            tablets, row = tablets[widths[columns] == 0], 0
            while len(tablets):
                current = offsets[tablets]
                self.offsets[self.first_cells[tablets] + row * counts[tablets] + position] = current
                offsets[tablets] = np.minimum(current + 4 + section.lengths[current], section.end)
                row += 1
                tablets = tablets[sizes[tablets] > row]
        starts[widths == 0] = 0
        self.offsets += starts[self._columns] + widths[self._columns] * self._rows

    def _walk_bitmaps(self) -> None:
        """Read the null bitmaps. Each column has a flag byte, followed by its bitmap if the flag is 1."""
        section, offsets = self._section, self._next
        bitmaps = np.full(self._first_columns[-1], -1, np.int64)
        tablets = np.flatnonzero(offsets < section.stops)
        for position in range(int(self._counts.max())):
            tablets = tablets[self._counts[tablets] > position]
            current = offsets[tablets]
            flags = section.bytes[current]
            bitmaps[self._first_columns[tablets] + position] = np.where(flags == 1, current + 1, -1)
            steps = np.where(flags > 1, _INVALID, 1 + flags * (self._sizes[tablets] // 8 + 1))
            offsets[tablets] = np.minimum(current + steps, section.end)
        starts = bitmaps[self._columns]
        bits = section.bytes.take(starts + (self._rows >> 3), mode="clip") >> (self._rows & 7) & 1
        self.valid = (starts < 0) | (bits == 0)


def _read_small_tablets(
    insert: InsertCall, frame: Buffer, call: TabletLists, items: Int64Array, cache: RowLayoutCache
) -> list[int]:
    """Add the tablets at the indexes `items` to `insert`. Return the indexes of those skipped as invalid or empty."""
    type_lists = pick(call.codes, items)
    layouts = cache.of(pick(call.names, items), type_lists)
    counts, sizes, values, times = _lengths(type_lists), call.sizes[items], call.values[items], call.times[items]
    regular = np.fromiter(map(bool, layouts), np.bool_, len(items))
    regular &= (
        (sizes > 0) & (times.stops - times.starts == 8 * sizes) & (counts * sizes <= values.stops - values.starts)
    )
    type_bytes = list(map(getattr, layouts, repeat("codes"), repeat(b"")))
    regular &= _lengths(type_bytes) == counts  # unlike records, tablets have no type code for "no value"
    counts, sizes = counts * regular, sizes * regular
    section = _Section(frame, values)
    cells = _TabletCells(
        section, np.frombuffer(b"".join(compress(type_bytes, regular.tolist())), np.uint8), counts, sizes
    )
    regular &= cells.complete
    cells.codes[~regular.repeat(counts * sizes)] = NULL
    regular[cells.first_cells.searchsorted(section.invalid_strings(cells.offsets, cells.codes), side="right") - 1] = (
        False
    )
    if regular.any():
        # one per row
        regular_cells, tablets = regular.repeat(counts * sizes), np.arange(len(items)).repeat(sizes * regular)
        rows = np.arange(len(tablets)) - offsets_of(sizes * regular)[tablets]
        row_times = unaligned(frame, ">i8")[times.starts[tablets] + 8 * rows].astype(np.int64)
        grouping = RowGrouping(
            cast(Sequence[RowLayout], pick(layouts, tablets)), pick(call.devices, items[tablets]), None
        )
        codes = np.where(cells.valid, cells.codes, NULL)[regular_cells]
        blocks = _packed_blocks(section, grouping, cells.offsets[regular_cells], codes, row_times)
        is_first, row_items = rows[grouping.order] == 0, items[tablets[grouping.order]]
        for (start, stop), block in zip(grouping.bounds, blocks, strict=True):
            block_items = row_items[start:stop][is_first[start:stop]]
            if len(block_items) < stop - start or len(block.devices.names) == 1:  # errors are reported by tablet
                index = is_first[start:stop].cumsum(dtype=np.int32) - 1
                block.devices = Devices(pick(call.devices, block_items), index if len(block_items) > 1 else None)
            insert.blocks.append(loggable(block))
            insert.block_items += block_items.tolist()
    return cast(list[int], items[~regular].tolist())
