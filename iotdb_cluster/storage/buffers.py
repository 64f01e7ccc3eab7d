"""A buffer of a memtable: rows of similar shapes as they were written, and the runs that they are sorted into."""

from __future__ import annotations

import threading
from array import array

import numpy as np

from iotdb_cluster.common.columns import Int64Array, Rows, Shape, Tablet
from iotdb_cluster.common.limits import INLINE_SORTED_MAX, MIB
from iotdb_cluster.runtime.cancellation import Abandoned, is_inline
from iotdb_cluster.storage.device_names import GrowingNames
from iotdb_cluster.storage.runs import Run, Written

JOIN_FACTOR = 2  # a run is merged with the one before it unless that has more than so many times its rows, ...
JOINED_ROWS_MAX = 1 << 18  # ... or the result would take a reader too long to make
WIDENING_MAX = 2  # a buffer has at most this many times the columns of its narrowest shape
PACKED_BYTES_MAX = 4 * MIB  # a larger array is not extended, because moving it would block the event loop
PICK_COST_ROWS = 1_500  # sorting this many rows costs as much as picking those of one device
PICKS_MAX = 64  # between two sorts, because each pick searches all unsorted rows
SEARCHED_BLOCKS_MAX = 64  # with more unsorted tablets or shapes, a reader of one device sorts instead of searching


class PackedRows:
    """Packed rows of one shape."""

    __slots__ = ("data", "devices", "nullable", "sequences", "shape", "texts")

    def __init__(self, shape: Shape) -> None:
        self.shape = shape
        self.data = bytearray()
        self.texts = bytearray()
        self.nullable = False
        self.devices = array("q")
        self.sequences = array("q")

    def append(self, rows: Rows, count: int, devices: int | Int64Array, sequence: int) -> None:
        self.data += rows.packed
        self.texts += rows.texts
        self.nullable |= rows.nullable
        self.devices += array("q", (devices,)) * count if isinstance(devices, int) else array("q", devices.tobytes())
        self.sequences += array("q", (sequence,)) * count

    def written(self) -> Written:
        devices, sequences = np.frombuffer(self.devices, np.int64), np.frombuffer(self.sequences, np.int64)
        return Written(Rows("", self.shape, self.data, self.texts, self.nullable).to_tablet(), devices, sequences)

    def rows_of(self, device: int) -> Written | None:
        """Copy the rows of a device. The caller holds the gate, because arrays cannot grow while numpy reads them."""
        (index,) = (np.frombuffer(self.devices, np.int64) == device).nonzero()
        if not len(index):
            return None
        shape = self.shape
        packed, texts = np.frombuffer(self.data, f"V{shape.row_bytes}")[index].tobytes(), b""
        if shape.has_text:
            width = len(shape.text_fields)
            cells = (index[:, None] * width + np.arange(width)).ravel()
            texts = Rows("", shape, self.data, self.texts).all_texts()[cells].packed()
        tablet = Rows("", shape, packed, texts, self.nullable).to_tablet()
        return Written(tablet, device, np.frombuffer(self.sequences, np.int64)[index])


class Buffer:
    """Rows of similar shapes. `device` is set for as long as all rows are from that device."""

    __slots__ = (
        *("_growing", "device", "keys", "narrowest", "newest", "oldest"),
        *("packed", "picks", "runs", "sorting", "tablets", "unsorted"),
    )

    def __init__(self, shape: Shape, device: int | None, sequence: int) -> None:
        self.keys = dict.fromkeys(shape.places)
        self.narrowest = len(shape)
        self.device = device
        self.oldest = self.newest = sequence
        self.tablets: list[Written] = []
        self.packed: list[PackedRows] = []
        self._growing: dict[Shape, PackedRows] = {}  # those of `packed` that take more rows
        self.unsorted = 0  # rows in `tablets` and `packed`
        self.sorting: tuple[list[Written], list[PackedRows]] = ([], [])  # those that are becoming a run
        self.picks = 0  # by `runs_of`, since the last sort
        self.runs: list[Run] = []  # replaced, never modified

    def accepts(self, shape: Shape) -> bool:
        """Whether adding the shape would leave most cells of every row in use."""
        width = len(self.keys) + sum(key not in self.keys for key in shape.places)
        return width <= WIDENING_MAX * min(self.narrowest, len(shape))

    def packed_rows(self, shape: Shape) -> PackedRows:
        """Return where to append packed rows of a shape; the caller holds the gate."""
        rows = self._growing.get(shape)
        if rows is None or len(rows.data) + len(rows.texts) > PACKED_BYTES_MAX:
            rows = self._growing[shape] = PackedRows(shape)
            self.packed.append(rows)
        return rows

    def written(self) -> list[Written]:
        """Return all rows of a frozen memtable's buffer without sorting them; the caller holds the sorting lock."""
        unsorted = self.tablets + [rows.written() for rows in self.packed]
        return [run.written() for run in self.runs] + unsorted

    def runs_of(self, device: int, names: GrowingNames, gate: threading.Lock) -> list[Run] | None:
        """Return runs that have all rows of a device, without waiting for a sort; None if it is time to sort.

        Its unsorted rows are picked into a temporary run, until that has cost as much as sorting all rows would.
        """
        with gate:
            runs, (sorted_tablets, sorted_packed) = self.runs, self.sorting
            blocks = len(self.tablets) + len(self.packed) + len(sorted_tablets) + len(sorted_packed)
            if not blocks:
                return runs
            if self.device is not None or blocks > SEARCHED_BLOCKS_MAX:
                return None
            tablets, packed = sorted_tablets + self.tablets, sorted_packed + self.packed
            picked = [own for rows in packed if (own := rows.rows_of(device)) is not None]
        picked += [own for item in tablets if (own := _rows_of(item, device)) is not None]
        if not picked:
            return runs
        self.picks += 1
        if self.unsorted and self.picks * max(PICK_COST_ROWS, self.unsorted // PICKS_MAX) > self.unsorted:
            return None
        return [*runs, Run.of(names, picked)]

    def sort(self, names: GrowingNames, gate: threading.Lock) -> list[Run]:
        """Return all rows as runs; the caller holds the sorting lock."""
        if not self.unsorted:
            return self.runs
        rows_max = JOINED_ROWS_MAX
        if is_inline():
            rows_max = INLINE_SORTED_MAX // (len(self.keys) + (0 if self.device is not None else 8))
            if self.unsorted > rows_max:
                raise Abandoned
        with gate:
            tablets, packed, count = self.tablets, self.packed, self.unsorted
            self.tablets, self.packed, self._growing, self.unsorted, self.picks = [], [], {}, 0, 0
            self.sorting = tablets, packed
        try:
            runs = [*self.runs, Run.of(names, tablets + [rows.written() for rows in packed])]
        except MemoryError:  # the query fails, but the rows must reach the flush
            with gate:
                self.tablets += tablets
                self.packed += packed
                self.unsorted += count
                self.sorting = [], []
            raise
        with gate:
            self.runs, self.sorting = runs, ([], [])
        begin, rows = len(runs) - 1, len(runs[-1])
        while begin > 0 and len(runs[begin - 1]) <= min(JOIN_FACTOR * rows, rows_max - rows):
            begin -= 1
            rows += len(runs[begin])
        if begin < len(runs) - 1:
            self.runs = [*runs[:begin], Run.joined(runs[begin:])]
        return self.runs


def _rows_of(written: Written, device: int) -> Written | None:
    tablet, devices, sequences = written
    if isinstance(devices, int):
        return written if devices == device else None
    (index,) = (devices == device).nonzero()
    if not len(index):
        return None
    rows = Tablet("", tablet.shape, tablet.times[index], [column[index] for column in tablet.columns])
    return Written(rows, device, sequences if isinstance(sequences, int) else sequences[index])
