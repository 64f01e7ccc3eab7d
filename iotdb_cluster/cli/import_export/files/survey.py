"""The pass over an input file that collects the statistics for its import plan."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.cli.import_export.files.day_ends import LateMidnights
from iotdb_cluster.cli.import_export.files.day_hours import DayHourEvidence
from iotdb_cluster.cli.import_export.files.evidence import ColumnEvidence
from iotdb_cluster.cli.import_export.files.headers import parse_header
from iotdb_cluster.cli.import_export.files.input_table import InputPart, InputTable, ProgressCallback
from iotdb_cluster.cli.import_export.files.options import DataFileError
from iotdb_cluster.cli.import_export.files.parsed_parts import ParsedParts
from iotdb_cluster.cli.import_export.files.prefetch import prefetch_map
from iotdb_cluster.cli.import_export.files.records import PartCells, quoted_mask
from iotdb_cluster.cli.import_export.files.redundant_columns import RedundantColumn
from iotdb_cluster.cli.import_export.files.repeated_hour import RepeatedHourEvidence, RepeatedHourPositions
from iotdb_cluster.cli.import_export.files.rounding import is_identifier_name, rounded_cells
from iotdb_cluster.cli.import_export.files.stated_orders import DateComparison
from iotdb_cluster.cli.import_export.files.tag_types import TagTypes
from iotdb_cluster.cli.import_export.files.tags import RowsByTags, TagColumns, TagKey, group_rows
from iotdb_cluster.cli.import_export.files.time_reader import TimeColumns, TimeReader
from iotdb_cluster.cli.import_export.files.times import TimeEvidence, add_time_evidence
from iotdb_cluster.cli.import_export.files.values import CellFormat, trim_cells
from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.tables.catalog import HIDDEN_TIME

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
        if key_count > 1:
            order = np.argsort(keys.astype(np.min_scalar_type(key_count)), kind="stable")  # a radix sort up to 16 bits
            times, keys = times.take(order), keys.take(order)
        is_same_key = keys[1:] == keys[:-1]
        if (is_same_key & (times[1:] <= times[:-1])).any():
            times = times[np.lexsort((times, keys))]
            self.are_unique &= not (is_same_key & (times[1:] == times[:-1])).any()
        first, last = np.flatnonzero(np.append(True, ~is_same_key)), np.flatnonzero(np.append(~is_same_key, True))
        if self.are_unique and (times[first] <= self.high[keys[first]]).any():
            self.are_unique = not ((times <= self.high.take(keys)) & (times >= self.low.take(keys))).any()
        self.low[keys[first]] = np.minimum(self.low[keys[first]], times[first])
        self.high[keys[last]] = np.maximum(self.high[keys[last]], times[last])


@dataclass(slots=True)
class FileSurvey:
    """One pass over a file that collects statistics. The fields up to `parsed` are inputs, and the rest results.

    Without a `time_reader`, the format of the times is examined but they are not parsed, and `spans` stays empty.
    """

    table: InputTable
    time: TimeColumns
    time_reader: TimeReader | None
    tags: TagColumns
    cell_formats: Mapping[int, CellFormat]  # by index of the value column
    formulas: bool
    tag_types: dict[int, TagTypes]  # for the columns that get one type per key
    redundant: dict[int, RedundantColumn]  # columns are removed when they turn out not to be redundant
    suspects: dict[int, dict[TagKey, str]]  # columns that may be tags, with their first cell for each key
    other_dates: dict[int, DateComparison]  # the columns that may show the order of the time's dates
    equal_times: dict[int, int]  # columns of other times, while their cells equal those of this column of the time
    parsed: ParsedParts | None  # receives the parts
    varying: dict[int, tuple[str, str]] = field(default_factory=dict)  # suspects with two cells for one key
    columns: dict[int, ColumnEvidence] = field(default_factory=dict)
    rounded: dict[tuple[int, int], str] = field(default_factory=dict)  # see `rounded_cells`; by key number and column
    time_evidence: TimeEvidence = field(default_factory=TimeEvidence)
    hour_evidence: DayHourEvidence = field(default_factory=DayHourEvidence)
    skipped_time: str = ""  # see `TimeReader.skipped_time`
    late_midnights: LateMidnights = field(default_factory=LateMidnights)
    repeated_hours: RepeatedHourEvidence = field(default_factory=RepeatedHourEvidence)
    keys: dict[TagKey, int] = field(default_factory=dict)  # numbered in order of appearance
    spans: TimeSpans = field(default_factory=TimeSpans)
    # by the first line of a part, if there are any
    positions: dict[int, RepeatedHourPositions] = field(default_factory=dict)
    rows: int = 0
    time_in_quotes: bool = False
    _positions: RepeatedHourPositions = field(default_factory=dict)

    def run(self, progress: ProgressCallback, *, sample: bool = False) -> FileSurvey:
        """Collect statistics from the whole file, or from only its first part if `sample` is set. Return self."""
        parts = self.table.parts(progress)
        for part, (cells, groups) in prefetch_map(islice(parts, 1) if sample else parts, self._split):
            self._add(part, cells, groups)
        return self

    def _split(self, part: InputPart) -> tuple[PartCells, RowsByTags]:
        cells = part.cells(self.table.layout.width)
        if self.parsed is not None:
            cells = replace(
                cells, encoded={index: cells.columns[index].dictionary_encode() for index in self.tags.indexes}
            )
        return cells, group_rows(cells, self.tags.indexes, formulas=self.formulas)

    def _add(self, part: InputPart, cells: PartCells, groups: RowsByTags) -> None:
        key_numbers = np.array([self.keys.setdefault(key, len(self.keys)) for key in groups.keys], np.int64)[
            groups.codes
        ]
        if len(self.keys) > KEYS_MAX:
            names = ", ".join(self.table.layout.names[index] for index in self.tags.indexes)
            raise DataFileError(f"{names} has more than {KEYS_MAX:,} different tags: split the file, or use --wide")
        numbers = {}
        for index, cell_format in self.cell_formats.items():
            column = cells.columns[index]
            evidence = self.columns.setdefault(index, ColumnEvidence())
            plain = evidence.add(column, cell_format, self.rows, self.table.layout.dialect.separator)
            is_kept = self.parsed is not None and plain is not None and not (evidence.has_codes or cell_format.nulls)
            if is_kept and _converts_exactly(plain, column):
                numbers[index] = plain
            is_identifier = is_identifier_name(parse_header(self.table.layout.names[index]).text)
            for number, cell in rounded_cells(column, cell_format, key_numbers, is_identifier=is_identifier).items():
                self.rounded.setdefault((number, index), cell)
            if index in self.tag_types and pa.types.is_string(column.type):
                self.tag_types[index].add(column, cell_format, key_numbers, len(self.keys))
            else:
                self.tag_types.pop(index, None)
        times = self._add_times(part, cells, groups, key_numbers)
        if self.parsed is not None and times is not None and cells.rows is None and not cells.malformed:
            self.parsed.keep(part.line, cells, times, self.time.indexes, numbers)
        for index in self.suspects.keys() - self.varying.keys():
            self._check_suspect(index, cells)
        self.rows += len(key_numbers) + len(cells.malformed)

    def _add_times(
        self, part: InputPart, cells: PartCells, groups: RowsByTags, key_numbers: Int64Array
    ) -> Int64Array | None:
        """Examine the times of a part, and return them if the server accepts them all."""
        strings: Any = self.time.strings(cells)
        add_time_evidence(strings, self.time_evidence)
        for index, comparison in self.other_dates.items() if self.time_evidence.dates else ():
            comparison.add(cells.columns[index], strings)
        first = cells.columns[self.time.indexes[0]][:1]
        if self.rows == 0 and pa.types.is_string(first.type):
            self.time_in_quotes = quoted_mask(first) is not None
        self.time_in_quotes |= self.time.names == (HIDDEN_TIME,)  # the values alone show whether all cells have quotes
        self.redundant = {
            index: repeat
            for index, repeat in self.redundant.items()
            if repeat.is_still_redundant(cells.columns[index], strings)
        }
        self.equal_times = {
            index: other
            for index, other in self.equal_times.items()
            if _repeats(cells.columns[index], cells.columns[other])
        }
        if self.time_reader is None:
            return None
        if self._positions:
            self.positions[part.line] = self._positions
        reader = self.time_reader
        parsed = reader.parse(cells)
        if self.time_evidence.without_zone or reader.is_local:
            self.skipped_time = self.skipped_time or reader.skipped_time(parsed)
        times, valid, self._positions = reader.resolve(parsed, groups, self._positions, self.repeated_hours)
        if reader.options.midnight is None and (reader.is_local or not self.time_evidence.numbers):
            self.late_midnights.add(strings, times, valid, key_numbers, reader.rule)
        if self.time.has_hours and self.time.zone is None:
            self.hour_evidence.add(self.time.day_hours(cells), self.time_reader.rule)
        if not valid.all():
            self.spans.add(times[valid], key_numbers[valid], len(self.keys))
            return None
        self.spans.add(times, key_numbers, len(self.keys))
        return times if times.max(initial=0) <= self.time_reader.latest_time else None

    def _check_suspect(self, index: int, cells: PartCells) -> None:
        for *key, cell in group_rows(cells, (*self.tags.indexes, index)).keys:
            first = self.suspects[index].setdefault(tuple(key), cell) if cell else cell
            if first != cell:
                self.varying[index] = first, cell
                return


def _repeats(column: Any, other: Any) -> bool:
    """Return whether each cell of a column is blank or has the text of the other column's."""
    cells, other_cells = (pc.fill_null(trim_cells(each), "") for each in (column, other))
    return not pc.any(pc.and_(pc.not_equal(cells, ""), pc.not_equal(cells, other_cells))).as_py()


def _converts_exactly(numbers: Any, cells: Any) -> bool:
    """Return whether numbers say all that their cells do. An overflow is an error, and the integer -0 has a sign."""
    values = np.asarray(numbers.fill_null(1) if numbers.null_count else numbers)
    if pa.types.is_floating(numbers.type):
        return not np.isinf(values).any()
    return not pc.any(pc.starts_with(cells.take(np.flatnonzero(values == 0)), "-")).as_py()
