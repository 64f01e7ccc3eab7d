"""The pass over an input file that collects the statistics for its import plan."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import islice
from typing import Any

import numpy as np
import pyarrow as pa

from iotdb_cluster.cli.import_export.files.ahead import ahead
from iotdb_cluster.cli.import_export.files.clock import Clock, TimeColumns
from iotdb_cluster.cli.import_export.files.evidence import ColumnEvidence
from iotdb_cluster.cli.import_export.files.names import named
from iotdb_cluster.cli.import_export.files.options import Unclear
from iotdb_cluster.cli.import_export.files.records import Cells, quoted
from iotdb_cluster.cli.import_export.files.repeated_hour import Positions
from iotdb_cluster.cli.import_export.files.repeats import Repeat
from iotdb_cluster.cli.import_export.files.rounding import is_identifier_name, rounded_cells
from iotdb_cluster.cli.import_export.files.tables import Part, Progress, Table
from iotdb_cluster.cli.import_export.files.tag_types import TagTypes
from iotdb_cluster.cli.import_export.files.tags import Groups, Key, TagColumns, group_rows
from iotdb_cluster.cli.import_export.files.times import TimeEvidence, look
from iotdb_cluster.cli.import_export.files.values import Reading
from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN

KEYS_MAX = 1_000_000  # different combinations of tags in one file


class TimeSpans:
    """The time range of each combination of tags (key), and whether all times are provably unique within their key."""

    def __init__(self) -> None:
        self.low = np.zeros(0, np.int64)
        self.high = np.zeros(0, np.int64)
        self.are_unique = True

    def add(self, times: Int64Array, keys: Int64Array, key_count: int) -> None:
        """Add the rows of a part. Times are unique if they are so within the part, and outside the earlier range."""
        self.low = np.pad(self.low, (0, key_count - len(self.low)), constant_values=INT64_MAX)
        self.high = np.pad(self.high, (0, key_count - len(self.high)), constant_values=INT64_MIN)
        if not len(times):
            return
        if key_count > 1 or not (times[1:] > times[:-1]).all():
            order = np.lexsort((times, keys))
            times, keys = times[order], keys[order]
        is_same_key = keys[1:] == keys[:-1]
        is_inside = (times >= self.low[keys]) & (times <= self.high[keys])
        self.are_unique &= not (is_inside.any() or (is_same_key & (times[1:] == times[:-1])).any())
        first, last = np.flatnonzero(np.append(True, ~is_same_key)), np.flatnonzero(np.append(~is_same_key, True))
        self.low[keys[first]] = np.minimum(self.low[keys[first]], times[first])
        self.high[keys[last]] = np.maximum(self.high[keys[last]], times[last])


@dataclass(slots=True)
class Survey:
    """One pass over a file that collects statistics. The fields up to `suspects` are inputs, and the rest results.

    Without a `time_reader`, the format of the times is examined but they are not parsed, and `spans` stays empty.
    """

    table: Table
    time: TimeColumns
    clock: Clock | None
    tags: TagColumns
    readings: Mapping[int, Reading]  # by index of the value column
    formulas: bool
    tag_types: dict[int, TagTypes]  # for the columns that get one type per key
    repeats: dict[int, Repeat]  # columns are removed when they turn out not to be redundant
    suspects: dict[int, dict[Key, str]]  # columns that may be tags, with their first cell for each key
    varying: dict[int, tuple[str, str]] = field(default_factory=dict)  # suspects with two cells for one key
    columns: dict[int, ColumnEvidence] = field(default_factory=dict)
    rounded: dict[tuple[int, int], str] = field(default_factory=dict)  # see `rounded_cells`; by key number and column
    moments: TimeEvidence = field(default_factory=TimeEvidence)
    keys: dict[Key, int] = field(default_factory=dict)  # numbered in order of appearance
    spans: TimeSpans = field(default_factory=TimeSpans)
    positions: dict[int, Positions] = field(default_factory=dict)  # by the first line of a part, if there are any
    rows: int = 0
    time_in_quotes: bool = False
    _positions: Positions = field(default_factory=dict)

    def run(self, progress: Progress, *, sample: bool = False) -> Survey:
        """Collect statistics from the whole file, or from only its first part if `sample` is set. Return self."""
        parts = self.table.parts(progress)
        for part, (cells, groups) in ahead(islice(parts, 1) if sample else parts, self._split):
            self._add(part, cells, groups)
        return self

    def _split(self, part: Part) -> tuple[Cells, Groups]:
        cells = part.cells(self.table.layout.width)
        return cells, group_rows(cells, self.tags.places, formulas=self.formulas)

    def _add(self, part: Part, cells: Cells, groups: Groups) -> None:
        numbers = np.array([self.keys.setdefault(key, len(self.keys)) for key in groups.keys], np.int64)[groups.codes]
        if len(self.keys) > KEYS_MAX:
            names = ", ".join(self.table.layout.names[place] for place in self.tags.places)
            raise Unclear(f"{names} has more than {KEYS_MAX:,} different tags: split the file, or use --wide")
        for place, reading in self.readings.items():
            column = cells.columns[place]
            evidence = self.columns.setdefault(place, ColumnEvidence())
            evidence.look(column, reading, self.rows, self.table.layout.dialect.separator)
            is_identifier = is_identifier_name(named(self.table.layout.names[place]).text)
            for number, cell in rounded_cells(column, reading, numbers, is_identifier=is_identifier).items():
                self.rounded.setdefault((number, place), cell)
            if place in self.tag_types and pa.types.is_string(column.type):
                self.tag_types[place].look(column, reading, numbers, len(self.keys))
            else:
                self.tag_types.pop(place, None)
        self._add_times(part, cells, groups, numbers)
        for place in self.suspects.keys() - self.varying.keys():
            self._compare(place, cells)
        self.rows += len(numbers) + len(cells.broken)

    def _add_times(self, part: Part, cells: Cells, groups: Groups, numbers: Int64Array) -> None:
        texts: Any = self.time.texts(cells)
        look(texts, self.moments)
        first = cells.columns[self.time.places[0]][:1]
        if self.rows == 0 and pa.types.is_string(first.type):
            self.time_in_quotes = quoted(first) is not None
        self.repeats = {at: repeat for at, repeat in self.repeats.items() if repeat.holds(cells.columns[at], texts)}
        if self.clock is not None:
            if self._positions:
                self.positions[part.line] = self._positions
            times, valid, self._positions = self.clock.read(cells, groups, self._positions)
            self.spans.add(times[valid], numbers[valid], len(self.keys))

    def _compare(self, place: int, cells: Cells) -> None:
        for *key, cell in group_rows(cells, (*self.tags.places, place)).keys:
            first = self.suspects[place].setdefault(tuple(key), cell) if cell else cell
            if first != cell:
                self.varying[place] = first, cell
                return
