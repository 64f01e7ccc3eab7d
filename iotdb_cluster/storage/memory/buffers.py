"""A buffer of a memtable: rows of similar shapes as they were written, and the runs that they are sorted into."""

from __future__ import annotations

import threading
from array import array
from collections.abc import Iterator
from itertools import chain

import numpy as np

from iotdb_cluster.common.blocks import RowBlock, Shape, Tablet
from iotdb_cluster.common.columns import Int64Array, TextColumn, coded_text
from iotdb_cluster.common.limits import INLINE_SORTED_MAX, MIB
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.runtime.cancellation import Abandoned, is_inline
from iotdb_cluster.storage.codecs.strings import WORD_HASHED_BYTES_MAX, with_dictionary
from iotdb_cluster.storage.memory.runs import SortedRun, WrittenRows, is_wide_and_sparse
from iotdb_cluster.storage.rows.device_names import GrowingNames

MERGE_FACTOR = 2  # a run is merged into its predecessor if that has at most this many times its rows
MERGED_ROWS_MAX = tunable(1 << 18, tiny_pages=50)  # larger merged runs would take a reader too long to build
# Merging with a smaller run costs less than reading one more run a few times.
SMALL_RUN_ROWS = tunable(2_048, tiny_pages=2)
TIDY_MERGE_FACTOR = 8  # the merge factor in the background, once reads have paid for it
READ_COST_ROWS = 2_000  # merging this many rows costs as much as one more run adds to a read
# A sort copies its rows and needs half as much again, so more are sorted into several runs, one after another.
SORTED_BYTES_MAX = tunable(80 * MIB, tests=(5_000,), tiny_pages=20_000)
WIDENING_MAX = 2  # a buffer has at most this many times the columns of its narrowest shape
# A larger array is not extended, because moving it would block the event loop.
PACKED_BYTES_MAX = tunable(4 * MIB, tiny_pages=100)
# Sorting this many rows costs as much as extracting those of one device.
EXTRACTION_COST_ROWS = tunable(1_500, tiny_pages=2)
EXTRACTIONS_MAX = tunable(64, tests=(1,))  # extractions between two sorts; each one searches all unsorted rows
# With more unsorted tablets or shapes, a reader of one device sorts instead of searching.
SEARCHED_BLOCKS_MAX = tunable(64, tests=(1,))
# The same for the columns of those tablets, each of which costs as much as in a sort.
SEARCHED_COLUMNS_MAX = tunable(2_048, tests=(2,))
# The same for the strings of packed rows, whose lengths a search adds up while it blocks writes.
SEARCHED_STRINGS_MAX = tunable(1 << 18, tests=(4,))
CODED_STRINGS_MIN = tunable(16_384, tiny_pages=2)  # fewer strings are moved faster than a dictionary is built
CODED_BYTES_MAX = 16 * MIB  # of the strings padded to the longest, as they are while a dictionary is built


def _coded_if_repeated(strings: TextColumn) -> TextColumn:
    """Give many short strings a dictionary if they repeat, so that sorts and the flush move only their codes."""
    if len(strings) < CODED_STRINGS_MIN:
        return strings
    are_short = strings.lengths.max() <= min(WORD_HASHED_BYTES_MAX, CODED_BYTES_MAX // len(strings))
    if not are_short or (coded := with_dictionary(strings)) is None:
        return strings
    return coded_text(coded.dictionary, coded.codes.astype(np.min_scalar_type(len(coded.dictionary))))


class PackedRows:
    """A growing array of unsorted packed rows of one shape, with the device and sequence number of each."""

    __slots__ = ("data", "devices", "nullable", "sequences", "shape", "strings")

    def __init__(self, shape: Shape) -> None:
        self.shape = shape
        self.data = bytearray()
        self.strings = bytearray()
        self.nullable = False
        self.devices = array("q")
        self.sequences = array("q")

    def append(self, rows: RowBlock, count: int, devices: int | Int64Array, sequence: int) -> None:
        self.data += rows.packed
        self.strings += rows.strings
        self.nullable |= rows.nullable
        self.devices += array("q", (devices,)) * count if isinstance(devices, int) else array("q", devices.tobytes())
        self.sequences += array("q", (sequence,)) * count

    def written(self) -> WrittenRows:
        devices, sequences = np.frombuffer(self.devices, np.int64), np.frombuffer(self.sequences, np.int64)
        rows = RowBlock("", self.shape, self.data, self.strings, self.nullable)
        strings = _coded_if_repeated(rows.all_strings()) if self.shape.has_text else None
        return WrittenRows(rows.to_tablet(strings), devices, sequences)

    def rows_of(self, device: int) -> WrittenRows | None:
        """Copy the rows of a device, or return None if it has none.

        The caller holds the append lock, because the arrays cannot grow while numpy reads them.
        """
        (index,) = (np.frombuffer(self.devices, np.int64) == device).nonzero()
        if not len(index):
            return None
        shape = self.shape
        packed, strings = np.frombuffer(self.data, f"V{shape.row_bytes}")[index].tobytes(), b""
        if shape.has_text:
            width = len(shape.text_fields)
            cells = (index[:, None] * width + np.arange(width)).ravel()
            strings = RowBlock("", shape, self.data, self.strings).all_strings()[cells].packed()
        tablet = RowBlock("", shape, packed, strings, self.nullable).to_tablet()
        return WrittenRows(tablet, device, np.frombuffer(self.sequences, np.int64)[index])


class WriteBuffer:
    """A memtable's rows of similar shapes, both unsorted and in sorted runs.

    `device` is set for as long as all rows belong to that device.
    """

    __slots__ = (
        *("_growing", "device", "keys", "narrowest", "newest", "oldest"),
        *("packed", "picks", "read_cost", "runs", "sorting", "tablets", "unsorted", "unsorted_bytes"),
    )

    def __init__(self, shape: Shape, device: int | None, sequence: int) -> None:
        self.keys = dict.fromkeys(shape.column_indexes)
        self.narrowest = len(shape)
        self.device = device
        self.oldest = self.newest = sequence
        self.tablets: list[WrittenRows] = []
        self.packed: list[PackedRows] = []
        self._growing: dict[Shape, PackedRows] = {}  # the arrays in `packed` that accept more rows
        self.unsorted = 0  # rows in `tablets` and `packed`
        self.unsorted_bytes = 0
        self.sorting: tuple[list[WrittenRows], list[PackedRows]] = ([], [])  # rows that are being sorted into a run
        self.picks = 0  # calls of `runs_of` that extracted rows since the last sort
        self.read_cost = 0  # rows that reads have paid to merge; see `READ_COST_ROWS`
        self.runs: list[SortedRun] = []  # replaced, never modified

    def accepts(self, shape: Shape) -> bool:
        """Return whether the buffer can take rows of a shape, with every row still using at least half the columns."""
        width = len(self.keys) + sum(key not in self.keys for key in shape.column_indexes)
        return width <= WIDENING_MAX * min(self.narrowest, len(shape))

    def packed_rows(self, shape: Shape) -> PackedRows:
        """Return the array to which packed rows of a shape are appended. The caller holds the append lock."""
        rows = self._growing.get(shape)
        if rows is None or len(rows.data) + len(rows.strings) > PACKED_BYTES_MAX:
            rows = self._growing[shape] = PackedRows(shape)
            self.packed.append(rows)
        return rows

    def written(self) -> Iterator[WrittenRows]:
        """Return all rows of a frozen memtable's buffer. Call this with the sorting lock, and iterate without it."""
        unsorted = self.tablets + [rows.written() for rows in self.packed]
        return chain(map(SortedRun.written, self.runs), unsorted)

    def runs_of(self, device: int, names: GrowingNames, append_lock: threading.Lock) -> list[SortedRun] | None:
        """Return runs with all rows of a device without sorting the buffer, or None if it should be sorted.

        The device's unsorted rows are extracted into a temporary run, until that has cost as much as a full sort.
        """
        with append_lock:
            runs, (sorted_tablets, sorted_packed) = self.runs, self.sorting
            blocks = len(self.tablets) + len(self.packed) + len(sorted_tablets) + len(sorted_packed)
            if not blocks:
                return runs
            if self.device is not None or blocks > SEARCHED_BLOCKS_MAX:
                return None
            tablets, packed = sorted_tablets + self.tablets, sorted_packed + self.packed
            if sum([len(item.tablet.columns) for item in tablets]) > SEARCHED_COLUMNS_MAX:
                return None
            if sum([len(rows.devices) * len(rows.shape.text_fields) for rows in packed]) > SEARCHED_STRINGS_MAX:
                return None
            if any(map(is_wide_and_sparse, tablets)):  # a sort leaves the columns that are not read
                return None
            extracted = [device_rows for rows in packed if (device_rows := rows.rows_of(device)) is not None]
        extracted += [device_rows for item in tablets if (device_rows := _rows_of(item, device)) is not None]
        if not extracted:
            return runs
        self.picks += 1
        if self.unsorted and self.picks * max(EXTRACTION_COST_ROWS, self.unsorted // EXTRACTIONS_MAX) > self.unsorted:
            return None
        return [*runs, SortedRun.of(names, extracted)]

    def sort(self, names: GrowingNames, append_lock: threading.Lock, *, briefly: bool = False) -> list[SortedRun]:
        """Sort the new rows, merge runs of similar size, and return all runs.

        The caller holds the sorting lock. On the event loop, or with `briefly`, large merges are left to `merge_due`.
        """
        if not self.unsorted:
            return self.runs
        if is_inline() and self.unsorted > self._inline_rows_max:
            raise Abandoned
        with append_lock:
            count = self.unsorted
            size = self.unsorted_bytes
            self.sorting = self.tablets, self.packed
            self.tablets, self.packed, self._growing = [], [], {}
            self.unsorted = self.unsorted_bytes = self.picks = 0
        run_count = 1 + size // SORTED_BYTES_MAX
        remaining = count
        try:
            while any(self.sorting):
                remaining -= self._sort_next(names, append_lock, count / run_count if run_count > 1 else None)
        except MemoryError:  # the query fails, but the rows must reach the flush
            with append_lock:
                self.tablets += self.sorting[0]
                self.packed += self.sorting[1]
                self.unsorted += remaining
                self.unsorted_bytes += size * remaining // count
                self.sorting = [], []
            raise
        rows_max = self._inline_rows_max // 2 if briefly or is_inline() else MERGED_ROWS_MAX
        if run_count == 1 and (inputs := _last_similar_runs(self.runs, MERGE_FACTOR, min(rows_max, MERGED_ROWS_MAX))):
            self.replace_runs(inputs, SortedRun.merge(inputs))
        return self.runs

    def _sort_next(self, names: GrowingNames, append_lock: threading.Lock, rows: float | None) -> int:
        """Replace the first blocks of `sorting` with a run of about this many rows (None: all); return its length."""
        tablets, packed = self.sorting
        blocks = len(tablets) + len(packed)
        if rows is not None:
            lengths = [len(item.tablet.times) for item in tablets] + [len(item.sequences) for item in packed]
            blocks = 1 + int(np.cumsum(lengths).searchsorted(rows))
        packed_blocks = max(0, blocks - len(tablets))
        run = SortedRun.of(names, tablets[:blocks] + [item.written() for item in packed[:packed_blocks]])
        with append_lock:
            self.runs, self.sorting = [*self.runs, run], (tablets[blocks:], packed[packed_blocks:])
        return len(run)

    @property
    def _inline_rows_max(self) -> int:
        return INLINE_SORTED_MAX // (len(self.keys) + (0 if self.device is not None else 8))

    @property
    def is_sort_due(self) -> bool:
        """Whether the unsorted rows will soon be too many for a reader on the event loop."""
        return self.unsorted > self._inline_rows_max // 4

    def merge_due(self) -> list[SortedRun]:
        """Return adjacent runs that are worth merging in the background. The last run is left to readers."""
        runs = self.runs[:-1]
        while len(runs) > 1:
            inputs = _last_similar_runs(runs, TIDY_MERGE_FACTOR, min(self.read_cost, MERGED_ROWS_MAX))
            if inputs := inputs or _last_similar_runs(runs, MERGE_FACTOR, MERGED_ROWS_MAX):
                return inputs
            runs.pop()
        return []

    def replace_runs(self, inputs: list[SortedRun], merged: SortedRun) -> None:
        """Replace adjacent runs, unless a reader has merged any of them. The caller holds the sorting lock."""
        runs = self.runs
        if all(run in runs for run in inputs):
            begin = runs.index(inputs[0])
            self.runs = [*runs[:begin], merged, *runs[begin + len(inputs) :]]


def _last_similar_runs(runs: list[SortedRun], factor: int, rows_max: int) -> list[SortedRun]:
    """Return the last runs, as far as each has at most `factor` times the rows of those after it; [] if only one."""
    begin, rows = len(runs) - 1, len(runs[-1])
    while begin > 0 and len(runs[begin - 1]) <= min(max(factor * rows, SMALL_RUN_ROWS), rows_max - rows):
        begin -= 1
        rows += len(runs[begin])
    return runs[begin:] if begin < len(runs) - 1 else []


def _rows_of(written: WrittenRows, device: int) -> WrittenRows | None:
    tablet, devices, sequences = written
    if isinstance(devices, int):
        return written if devices == device else None
    (index,) = (devices == device).nonzero()
    if not len(index):
        return None
    rows = Tablet("", tablet.shape, tablet.times[index], [column[index] for column in tablet.columns])
    return WrittenRows(rows, device, sequences if isinstance(sequences, int) else sequences[index])
