"""LAST over many devices: a request for each chunk of devices, and columns built without a loop over series."""

from __future__ import annotations

from itertools import pairwise

import numpy as np

from iotdb_cluster.common.columns import (
    Column,
    DataType,
    Int64Array,
    RowBatch,
    TextColumn,
    bytes_of_text,
    concat_values,
)
from iotdb_cluster.common.limits import INT64_MAX, SCAN_BATCH_ROWS
from iotdb_cluster.dialects import Dialect
from iotdb_cluster.query.budget import Reservation, batch_bytes, scaled
from iotdb_cluster.query.device_sets import MeasurementSet
from iotdb_cluster.query.device_states import StatesByKind, run_starts
from iotdb_cluster.query.operators.basic import Operator
from iotdb_cluster.query.planner.matching import CHUNK_DEVICES_MAX, Matched, shown_devices
from iotdb_cluster.query.planner.merged_states import states_of_windows
from iotdb_cluster.query.planner.series import by_alias
from iotdb_cluster.query.requests import AggregateDevices, DevicePart, Needs, Output, Steps
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.schema import split_path
from iotdb_cluster.schema.java_columns import java_column
from iotdb_cluster.sql.intervals import Intervals
from iotdb_cluster.sql.names import shown_node

CHUNK_SERIES_MAX = 50_000  # of one request
CHUNK_SERIES_FIRST = 100  # of the first request for a small LIMIT
TEXT_SERIES_FIRST = 1_000  # strings of the first request, whose length is not known yet
CHUNK_TEXT_BYTES = 4 << 20  # that later requests aim at
GROWTH = 4
HELD_SERIES_MAX = 500_000  # of a statement whose later items are read together with its first


def can_hold_items(matched: Matched) -> bool:
    """Return whether all items can be read at once: their rows are few and short, and each series has one name."""
    sets, names = matched.fleet.sets, {split_path(path)[-1] for path in matched.paths}
    widths = np.array([len(members.measurements) for members in sets], np.int64)
    return widths[matched.fleet.set_of].sum() <= scaled(HELD_SERIES_MAX) and not any(
        one.type is DataType.TEXT or one.alias in names for members in sets for one in members.measurements
    )


class LastOfDevices(Operator):
    """A row for each series that has a point within the intervals, device by device.

    Each series has a slot, which orders the rows. Where the dialect lists one item after another, the slots of item i
    are shifted by i times the number of series, and its rows are held until those of earlier items are returned.
    """

    def __init__(self, matched: Matched, intervals: Intervals, wanted: int | None, dialect: Dialect) -> None:
        """`wanted`: only so many first rows are likely to be read."""
        self.types = (DataType.TEXT,) * 3
        self._fleet, self._intervals, self._quoted = matched.fleet, intervals, dialect.backquoted_names
        self._positions: list[list[int]] = []  # by set: its measurements in the order of the statement
        self._items: list[dict[int, int]] = []  # by set: the first item that matches each position
        suffixes, types, by_item = [], [], dialect.query.last_in_select_order
        for members in interruptible(self._fleet.sets):
            names = _shown_names(members, matched.paths, by_item)
            self._items.append({at: item * by_item for item, some in reversed(members.matches) for at in some})
            self._positions.append(list(names))
            suffixes += [f".{shown_node(name) if self._quoted else name}".encode() for name in names.values()]
            types += [members.measurements[position].declared_type.encode() for position in names]
        # These three have an entry for each measurement of each set.
        self._suffixes, self._type_names = TextColumn.of(suffixes), TextColumn.of(types)
        self._blobs = np.array([name == b"BLOB" for name in types], np.bool_)
        widths = np.array(list(map(len, self._positions)), np.int64)
        self._first_entries = np.cumsum(widths) - widths  # by set
        self._first_slots = np.concatenate(([0], np.cumsum(widths[self._fleet.set_of])))  # by device
        self._total = int(self._first_slots[-1])
        texts = sum(name in (b"TEXT", b"STRING", b"BLOB") for name in types)
        self._size = CHUNK_SERIES_MAX if wanted is None else max(wanted, CHUNK_SERIES_FIRST)
        self._size = min(self._size, TEXT_SERIES_FIRST * len(types) // texts) if texts else self._size
        self._position = 0 if intervals else len(self._fleet)
        self._held: list[tuple[Int64Array, RowBatch]] = []  # slots with times and values, not returned yet; sorted
        self._reservation = Reservation("the last values")

    def pull(self) -> Steps[RowBatch | None]:
        while self._position < len(self._fleet) and not (self._held and self._held[0][0][0] < self._total):
            self._reserve()
            yield from self._read()
        if not self._held:
            self._reservation.release()
            return None
        (slots, rows), count = self._held.pop(0), scaled(SCAN_BATCH_ROWS)
        if len(slots) > count:
            self._held.insert(0, (slots[count:], rows[count:]))
            slots, rows = slots[:count], rows[:count]
        devices, entries = self._located(slots)
        begin = run_starts(devices)
        labels = shown_devices(self._fleet.names(devices[begin]), self._quoted)
        index = np.repeat(np.arange(len(begin)), np.diff(begin, append=len(slots)))
        names = _concatenated(labels, index, self._suffixes, entries)
        types = Column(DataType.TEXT, self._type_names[entries])
        return RowBatch(rows.times, [Column(DataType.TEXT, names), rows.columns[0], types])

    def _located(self, slots: Int64Array) -> tuple[Int64Array, Int64Array]:
        """Return the device and the entry of each slot."""
        slots = slots % self._total if slots[-1] >= self._total else slots
        devices = np.searchsorted(self._first_slots, slots, "right") - 1
        return devices, self._first_entries[self._fleet.set_of[devices]] + slots - self._first_slots[devices]

    def _read(self) -> Steps[None]:
        low, size = self._position, min(self._size, scaled(CHUNK_SERIES_MAX))
        high = int(np.searchsorted(self._first_slots, self._first_slots[low] + size, "right")) - 1
        self._position = min(max(high, low + 1), low + CHUNK_DEVICES_MAX)
        parts = [self._part(number, positions) for number, positions in self._fleet.by_set(low, self._position)]
        start, end = (np.array([bound]) for bound in (self._intervals[0][0], self._intervals[-1][1]))
        if len(self._intervals) == 1 and end[0] == INT64_MAX:
            answer: StatesByKind = yield AggregateDevices(tuple(parts), True, True, start, end)
        else:
            answer = yield from states_of_windows(parts, start, end, self._intervals, True)
        self._size = GROWTH * size
        if not answer:
            return
        slots = np.concatenate([states.keys for states in answer.values()])
        times = np.concatenate([states.partials.last_time for states in answer.values()])
        texts = []
        for (kind, _), states in interruptible(answer.items()):
            texts.append(java_column(states.partials.last, kind))  # type: ignore[arg-type]
            if kind is DataType.TEXT:
                self._reservation.resize(3 * texts[-1].nbytes)
                self._size = max(1, min(16 * size, size * CHUNK_TEXT_BYTES // texts[-1].nbytes))
                texts[-1] = _with_hex(texts[-1], self._blobs[self._located(states.keys)[1]])
        rows = RowBatch(times, [Column(DataType.TEXT, concat_values(texts) if len(texts) > 1 else texts[0])])
        if len(texts) > 1:
            order = np.argsort(slots, kind="stable")
            slots, rows = slots[order], rows[order]
        bounds = np.searchsorted(slots, np.arange(slots[-1] // self._total + 2) * self._total).tolist()
        self._held += [(slots[low:high], rows[low:high]) for low, high in pairwise(bounds) if low < high]
        self._held.sort(key=lambda piece: piece[0][0])
        self._reserve()

    def _reserve(self) -> None:
        self._reservation.resize(sum(batch_bytes(rows) + slots.nbytes for slots, rows in self._held))

    def _part(self, number: int, devices: Int64Array) -> DevicePart:
        members = self._fleet.sets[number]
        measurements = tuple(members.measurements[position] for position in self._positions[number])
        shifts = [self._items[number][position] * self._total for position in self._positions[number]]
        return DevicePart(
            members.database_id,
            members.visible_from,
            self._fleet.names(devices),
            measurements,
            outputs=tuple(Output(index, Needs.ENDS, shift + index) for index, shift in enumerate(shifts)),
            groups=self._first_slots[devices].tolist(),
        )

    def close(self) -> Steps[None]:
        self._position, self._held = len(self._fleet), []
        self._reservation.release()
        yield from ()


def _shown_names(members: MeasurementSet, paths: list[str], aliases: bool) -> dict[int, str]:
    """Return the name of each measurement, by position, in the order in which the statement first matches them."""
    return {
        position: by_alias(members.series("root", position), paths[group] if aliases else "").removeprefix("root.")
        for group, positions in members.matches
        for position in positions
    }


def _concatenated(heads: TextColumn, head_index: Int64Array, tails: TextColumn, tail_index: Int64Array) -> TextColumn:
    """Return heads[head_index[i]] + tails[tail_index[i]] for each i."""
    pieces = concat_values([heads, tails])[np.column_stack((head_index, tail_index + len(heads))).ravel()]
    return TextColumn(pieces.offsets[::2].copy(), pieces.data) if isinstance(pieces, TextColumn) else heads


def _with_hex(texts: TextColumn, blobs: np.ndarray[tuple[int], np.dtype[np.bool_]]) -> TextColumn:
    """Write the marked cells as 0x and hexadecimal digits."""
    if not blobs.any():
        return texts
    cells = texts.tolist()
    for index, blob in zip(np.flatnonzero(blobs).tolist(), bytes_of_text(texts[blobs]).tolist(), strict=True):
        cells[index] = b"0x" + blob.hex().encode()
    return TextColumn.of(cells)
