"""Decodes many records or small tablets into a few blocks of many devices.

All items advance through their values together, one cell per step, so the Python code runs per column and not per row.
Items that turn out to be irregular go to the readers in `values`, which have the error messages.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import compress
from typing import Any, NamedTuple, TypeAlias, cast

import numpy as np

from iotdb_cluster.columns import (
    LONG_TEXT,
    Array,
    Block,
    BoolArray,
    ClientType,
    Column,
    DataType,
    Devices,
    Int64Array,
    Tablet,
    TextColumn,
    Values,
    offsets_of,
    pick,
    text_of_bytes,
)
from iotdb_cluster.limits import MIB
from iotdb_cluster.rpc.layouts import Cells, Grouping, Layout, Layouts, devices_of
from iotdb_cluster.rpc.lists import Extents, unaligned
from iotdb_cluster.rpc.row_order import device_keys
from iotdb_cluster.rpc.values import NULL, Insert, Plan, RecordReader, add_tablet, packed_block, plan_of
from iotdb_cluster.rpc.wire import Buffer

BATCH_ITEMS_MIN = 8  # fewer irregular items are faster to read one by one
BATCH_ITEMS_MAX = 16_384  # these two bound the temporary arrays, and the time for which one call holds the GIL
BATCH_BYTES_MAX = 2 * MIB
SMALL_TABLET_ROWS_MAX = 128  # larger tablets stay views on the frame
_PADDING = 16  # zero bytes after the values: absent cells point here, and reads near the end stay within the buffer
_INVALID = 1 << 40  # a width that leads beyond any frame
_WIDTHS = np.full(256, _INVALID, np.int64)  # by type code: bytes of a value, or of the length of a text
_WIDTHS[list(ClientType)] = [kind.kept.width or 4 for kind in ClientType]
_WIDTHS[NULL] = 0
_IS_TEXT = np.zeros(256, np.bool_)
_IS_TEXT[list(ClientType)] = [kind.kept is DataType.TEXT for kind in ClientType]
_NameLists: TypeAlias = Sequence[tuple[str, ...]]


class Records(NamedTuple):
    """The lists of an insertRecords call, all of one length."""

    devices: Sequence[str]
    names: _NameLists
    values: Extents
    times: Int64Array


class Tablets(NamedTuple):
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

    def texts(self, offsets: Int64Array) -> TextColumn:
        """Return the length-prefixed texts at these offsets."""
        lengths, starts = self.lengths[offsets].astype(np.int64), offsets + 4
        ends = offsets_of(lengths)
        if ends[-1] > LONG_TEXT * len(offsets):
            pieces = map(self.data.__getitem__, map(slice, starts.tolist(), (starts + lengths).tolist()))
            return TextColumn(ends, b"".join(pieces))
        return TextColumn(ends, self.bytes[(starts - ends[:-1]).repeat(lengths) + np.arange(ends[-1])].tobytes())

    def invalid_texts(self, offsets: Int64Array, codes: Array) -> Int64Array:
        """Return the numbers of the cells that should be UTF-8 and are not."""
        cells = np.flatnonzero(_IS_TEXT[codes] & (codes != ClientType.BLOB))
        texts = self.texts(offsets[cells])
        if not texts.utf8_fault():
            return cells[:0]
        return cells[[text.decode(errors="ignore").encode() != text for text in texts.tolist()]]


def _batches(values: Extents, start: int, stop: int) -> Iterator[slice]:
    while start < stop:
        end = min(stop, start + BATCH_ITEMS_MAX)
        if values.stops[end - 1] - values.starts[start] > BATCH_BYTES_MAX:
            end = max(start + 1, int(values.stops.searchsorted(values.starts[start] + BATCH_BYTES_MAX)))
        yield slice(start, end)
        start = end


def _lengths(lists: Sequence[Sequence[Any]]) -> Int64Array:
    return np.fromiter(map(len, lists), np.int64, len(lists))


def _columns(
    section: _Section, offsets: Int64Array, blocks: Sequence[Cells], sizes: Sequence[int], valid: BoolArray
) -> Iterator[list[Column]]:
    """Yield the columns of blocks with `sizes` rows. `offsets` and `valid` have an element per slot."""
    words = unaligned(section.data, "u8")[offsets]  # each value, and whatever follows it
    halves, first_bytes = words.view(">i4")[::2], words.view(np.uint8)[::8]
    numbers: dict[DataType, Array] = {DataType.DOUBLE: words.view(">f8"), DataType.INT64: words.view(">i8")}
    types = {kind for cells in blocks for kind in cells.shape.types}
    if DataType.BOOLEAN in types:
        numbers[DataType.BOOLEAN] = first_bytes == 1
    if DataType.INT32 in types or DataType.FLOAT in types:
        numbers[DataType.INT32] = np.ascontiguousarray(halves)
        numbers[DataType.FLOAT] = numbers[DataType.INT32].view(">f4")
    text_slots = [
        offsets[slot : slot + size]
        for cells, size in zip(blocks, sizes, strict=True)
        if cells.shape.has_text
        for slot, kind in zip(cells.slots, cells.shape.types, strict=True)
        if kind is DataType.TEXT
    ]
    texts, first_text = section.texts(np.concatenate(text_slots)) if text_slots else TextColumn.empty(), 0
    for (shape, slots, has_gaps, _), size in zip(blocks, sizes, strict=True):
        columns = []
        for kind, declared, slot, has_gap in zip(shape.types, shape.client_types, slots, has_gaps, strict=True):
            values: Values
            if kind in numbers:
                values = numbers[kind][slot : slot + size]
            else:
                values = TextColumn(texts.offsets[first_text : first_text + size + 1], texts.data)
                values = text_of_bytes(values) if declared is ClientType.BLOB else values
                first_text += size
            columns.append(Column(kind, values, valid[slot : slot + size] if has_gap else None))
        yield columns


# --- records ----------------------------------------------------------------------------------------------------------


def read_records(insert: Insert, frame: Buffer, call: Records, reader: RecordReader, layouts: Layouts) -> None:
    """Add all records of a call to `insert`."""
    for batch in _batches(call.values, 0, len(call.devices)):
        records = call if batch.stop - batch.start == insert.count else Records(*(field[batch] for field in call))  # type: ignore[arg-type]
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


def _uniform_block(frame: Buffer, records: Records, reader: RecordReader) -> Block | None:
    """Return one block of packed rows if all records have the same measurements and types, and no texts."""
    devices, names, values, times = records
    if names[0] != names[-1] or names.count(names[0]) != len(names):
        return None
    start, stop = values.of(0)
    plan = reader.plan(names[0], frame[start:stop])
    if plan is None or (values.stops - values.starts != plan.length).any():
        return None
    packed = _pack(plan, frame, values.starts, times)
    for head, code in zip(plan.heads, plan.shape.client_types, strict=True):
        if packed[8 + head :: 8 + plan.length].count(code) != len(times):
            return None
    return packed_block(devices_of(devices), plan.shape, packed)


def _pack(plan: Plan, data: Buffer, starts: Int64Array, times: Int64Array) -> bytes:
    """Return the records at these offsets as packed rows."""
    table = np.empty((len(starts), 8 + plan.length), np.uint8)
    table[:, :8] = times.astype(">i8").view(np.uint8).reshape(-1, 8)
    table[:, 8:] = unaligned(data, f"V{plan.length}")[starts].view(np.uint8).reshape(-1, plan.length)
    for offset in plan.booleans:
        table[:, 8 + offset] = table[:, 8 + offset] == 1
    return table.tobytes()


def _walk_records(section: _Section, counts: Int64Array) -> tuple[Int64Array, BoolArray]:
    """Return the offset of each cell's type byte, record after record, and which records end where they should."""
    first_cells = offsets_of(counts)
    heads = np.empty(first_cells[-1], np.int64)
    order = (-counts).argsort(kind="stable")  # so that the records with cells left are a prefix
    offsets, cells, lengths, steps = section.starts[order], first_cells[order], section.lengths[1:], _WIDTHS + 1
    for position, active in enumerate((len(counts) - np.bincount(counts).cumsum()[:-1]).tolist()):
        current = offsets[:active]
        heads[cells[:active] + position] = current
        codes = section.bytes.take(current)
        texts = _IS_TEXT.take(codes).nonzero()[0]
        if len(texts):
            current[texts] += lengths[current[texts]]
        current += steps.take(codes)
        np.minimum(current, section.end, out=current)
    complete = np.empty(len(counts), np.bool_)
    complete[order] = offsets == section.stops[order]
    return heads, complete


def _read_mixed_records(insert: Insert, frame: Buffer, records: Records, first: int, cache: Layouts) -> list[int]:
    """Add the valid, typed records to `insert`; `first` is the item number of the first. Return the other rows."""
    devices, names, values, times = records
    section, counts = _Section(frame, values), _lengths(names)
    counts[counts > values.stops - values.starts] = 0
    heads, regular = _walk_records(section, counts)
    codes, first_cells = section.bytes.take(heads), offsets_of(counts)
    bounds = first_cells.tolist()
    layouts = cache.of(names, list(map(codes.tobytes().__getitem__, map(slice, bounds, bounds[1:]))))
    if not all(layouts):
        regular &= np.fromiter(map(bool, layouts), np.bool_, len(layouts))
    if not regular.all():
        codes[~regular.repeat(counts)] = NULL
    regular[first_cells.searchsorted(section.invalid_texts(heads + 1, codes), side="right") - 1] = False
    rows, starts = np.flatnonzero(regular), section.starts
    if len(rows) < len(regular):
        heads, counts, starts, times = heads[regular.repeat(counts)], counts[rows], starts[rows], times[rows]
        devices, layouts = pick(devices, rows), list(pick(layouts, rows))
    if len(rows):
        grouping = Grouping(cast(list[Layout], layouts), devices, times)
        insert.blocks += _record_blocks(section, grouping, starts, heads, counts, times[grouping.order])
        insert.block_items += (first + rows[grouping.order]).tolist()
    return np.flatnonzero(~regular).tolist()


def _record_blocks(
    section: _Section, grouping: Grouping, starts: Int64Array, heads: Int64Array, counts: Int64Array, times: Int64Array
) -> list[Block]:
    """Build the blocks; `times` are in their order. Complete rows without texts stay packed."""
    blocks: dict[int, Block] = {}
    for number, (layout, (start, stop)) in enumerate(zip(grouping.widest, grouping.bounds, strict=True)):
        if grouping.is_uniform[number] and not layout.shape.has_text and counts[grouping.order[start]] == layout.size:
            packed = _pack(plan_of(layout.shape), section.data, starts[grouping.order[start:stop]], times[start:stop])
            blocks[number] = packed_block(devices_of(grouping.devices[start:stop]), layout.shape, packed)
    others = [number for number in range(len(grouping.bounds)) if number not in blocks]
    if others:
        sources, cells = grouping.place(counts)
        offsets = np.append(heads + 1, section.end)[sources]
        sizes = [grouping.bounds[number][1] - grouping.bounds[number][0] for number in others]
        all_columns = _columns(section, offsets, [cells[number] for number in others], sizes, sources >= 0)
        for number, columns in zip(others, all_columns, strict=True):
            rows, (shape, _, _, named) = slice(*grouping.bounds[number]), cells[number]
            blocks[number] = Tablet(devices_of(grouping.devices[rows]), shape, times[rows], columns, named)
    return [blocks[number] for number in range(len(blocks))]


# --- tablets ----------------------------------------------------------------------------------------------------------


def read_tablets(insert: Insert, frame: Buffer, call: Tablets, layouts: Layouts) -> None:
    """Add all tablets of a call to `insert`. Small ones share blocks."""
    is_large = call.sizes > SMALL_TABLET_ROWS_MAX
    # A large tablet may come after small ones that followed it, unless its device occurs again.
    barriers: list[int] = []
    if is_large.any() and (keys := device_keys(call.devices)) is not None:
        barriers = np.flatnonzero(is_large & (np.bincount(keys)[keys] > 1)).tolist()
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


def _add_tablets(insert: Insert, frame: Buffer, call: Tablets, items: Sequence[int]) -> None:
    devices, names, values, times, codes, sizes = call
    for item in items:
        extents = values.of(item), times.of(item)
        add_tablet(insert, item, frame, devices[item], names[item], codes[item], *extents, int(sizes[item]))


class _TabletCells:
    """Locates the cells of small tablets. They are numbered tablet after tablet, and in a tablet row after row."""

    def __init__(self, section: _Section, codes: Array, counts: Int64Array, sizes: Int64Array) -> None:
        """`codes` has the type of each column; tablet i has `counts[i]` columns and `sizes[i]` rows."""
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
        """Read the null bitmaps: a flag per column, and after a 1 its bits."""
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


def _read_small_tablets(insert: Insert, frame: Buffer, call: Tablets, items: Int64Array, cache: Layouts) -> list[int]:
    """Add the valid ones of these tablets to `insert`. Return the others, which are invalid or empty."""
    type_lists = pick(call.codes, items)
    layouts = cache.of(pick(call.names, items), type_lists)
    counts, sizes, values, times = _lengths(type_lists), call.sizes[items], call.values[items], call.times[items]
    regular = np.fromiter(map(bool, layouts), np.bool_, len(items))
    regular &= (
        (sizes > 0) & (times.stops - times.starts == 8 * sizes) & (counts * sizes <= values.stops - values.starts)
    )
    encoded = {layout: b"" if layout is None else bytes(layout.codes) for layout in dict.fromkeys(layouts)}
    type_bytes = list(map(encoded.__getitem__, layouts))
    regular &= _lengths(type_bytes) == counts  # unlike records, tablets have no type code for "no value"
    counts, sizes = counts * regular, sizes * regular
    section = _Section(frame, values)
    cells = _TabletCells(
        section, np.frombuffer(b"".join(compress(type_bytes, regular.tolist())), np.uint8), counts, sizes
    )
    regular &= cells.complete
    cells.codes[~regular.repeat(counts * sizes)] = NULL
    regular[cells.first_cells.searchsorted(section.invalid_texts(cells.offsets, cells.codes), side="right") - 1] = False
    if regular.any():
        kept, tablets = regular.repeat(counts * sizes), np.arange(len(items)).repeat(sizes * regular)  # one per row
        rows = np.arange(len(tablets)) - offsets_of(sizes * regular)[tablets]
        row_times = unaligned(frame, ">i8")[times.starts[tablets] + 8 * rows].astype(np.int64)
        grouping = Grouping(cast(Sequence[Layout], pick(layouts, tablets)), pick(call.devices, items[tablets]), None)
        sources, placed = grouping.place(counts[tablets])
        offsets = np.append(cells.offsets[kept], section.end)[sources]
        valid = np.append(cells.valid[kept], False)[sources]
        if not cells.valid.all():
            placed = [_with_nulls(block, valid, *bounds) for block, bounds in zip(placed, grouping.bounds, strict=True)]
        all_columns = _columns(section, offsets, placed, [stop - start for start, stop in grouping.bounds], valid)
        for (start, stop), block, columns in zip(grouping.bounds, placed, all_columns, strict=True):
            order = grouping.order[start:stop]
            is_first = rows[order] == 0
            own = items[tablets[order[is_first]]]
            index = None if len(own) == len(order) else is_first.cumsum(dtype=np.int32) - 1
            devices = call.devices[int(own[0])] if len(own) == 1 else Devices(pick(call.devices, own), index)
            insert.blocks.append(Tablet(devices, block.shape, row_times[order], columns, block.named))
            insert.block_items += own.tolist()
    return cast(list[int], items[~regular].tolist())


def _with_nulls(block: Cells, valid: BoolArray, start: int, stop: int) -> Cells:
    return block._replace(has_gaps=[not valid[slot : slot + stop - start].all() for slot in block.slots])
